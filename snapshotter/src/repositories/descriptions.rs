//! What the manifests of an image say about each of its layers.

use std::sync::Arc;

use nydus_rafs::Digest;
use nydus_registry::image::{Configuration, Manifest};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::ScanError;
use crate::containerd::{Containerd, Target};
use crate::labels::{self, Content};
use crate::names::{chain, name_of};

/// The limit of indexes and manifests that are read for one image.
const MAX_DOCUMENTS: usize = 256;
/// The limit of layers of all its platforms together.
const MAX_LAYERS: usize = 16_384;
/// The label of an image that overrides `complete_after`.
pub(super) const COMPLETE_AFTER: &str = "shoal.complete-after";
/// The characters of its value that are kept. No valid one has more.
const MAX_LABEL: usize = 64;

/// Parsed apart from the layers, which a malformed label must not hide.
#[derive(Default, Deserialize)]
struct Labelled {
    #[serde(default)]
    config: Value,
}

/// A layer of a manifest.
#[derive(Debug, Clone)]
pub(crate) struct Description {
    /// The digest of the manifest.
    pub(crate) manifest: String,
    pub(crate) chain_id: String,
    /// The chain ID of the layer below.
    pub(crate) parent: Option<String>,
    pub(crate) content: Content,
    /// In hex.
    pub(crate) blob: Option<String>,
    pub(crate) size: Option<u64>,
    /// The label of its image.
    pub(crate) complete_after: Option<Arc<str>>,
    pub(crate) toc: Option<Digest>,
    /// The repository that its annotations name. They become the snapshot's labels if the client sets none.
    pub(crate) named_repository: Option<String>,
}

/// Returns all layers of the platforms that containerd has.
pub(super) async fn read(containerd: &Containerd, target: &Target) -> Result<Vec<Description>, ScanError> {
    let mut found = Vec::new();
    let mut waiting = vec![target.digest.clone()];
    for _ in 0..MAX_DOCUMENTS {
        let Some(digest) = waiting.pop() else { break };
        let bytes = containerd.document(&target.namespace, &digest).await?;
        let Manifest { manifests, config, layers } = parse(&digest, bytes.as_deref());
        waiting.extend(manifests.into_iter().map(|child| child.digest).filter(|digest| !digest.is_empty()));
        let Some(config) = config.filter(|config| !config.digest.is_empty()) else { continue };
        let bytes = containerd.document(&target.namespace, &config.digest).await?;
        let Configuration { rootfs } = parse(&config.digest, bytes.as_deref());
        let Labelled { config } = parse(&config.digest, bytes.as_deref());
        let complete_after =
            config["Labels"][COMPLETE_AFTER].as_str().map(|text| Arc::from(format!("{text:.MAX_LABEL$}")));
        let mut parent = None;
        for (layer, chain_id) in layers.into_iter().zip(chain(rootfs.diff_ids)).take(MAX_LAYERS - found.len()) {
            let mut annotations = layer.annotations;
            annotations.remove(labels::STARGZ_LAYER);
            found.push(Description {
                manifest: digest.clone(),
                parent: parent.replace(chain_id.clone()),
                chain_id,
                content: labels::content(&annotations),
                blob: labels::hex_of(&layer.digest),
                size: layer.size,
                complete_after: complete_after.clone(),
                toc: labels::toc_digest(&annotations),
                named_repository: labels::reference(&annotations).as_ref().map(name_of),
            });
        }
    }
    Ok(found)
}

/// Returns an empty document for content that is absent, or of another kind.
fn parse<T: DeserializeOwned + Default>(digest: &str, bytes: Option<&[u8]>) -> T {
    let Some(bytes) = bytes else { return T::default() };
    serde_json::from_slice(bytes).unwrap_or_else(|error| {
        tracing::debug!(digest, %error, "skipping content that does not describe an image");
        T::default()
    })
}
