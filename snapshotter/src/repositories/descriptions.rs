//! What the manifests of an image say about each of its layers.

use nydus_rafs::Digest;
use nydus_registry::image::{Configuration, Manifest};
use serde::de::DeserializeOwned;

use super::{ScanError, chain, name_of};
use crate::containerd::{Containerd, Target};
use crate::labels::{self, Content};

/// The limit of indexes and manifests that are read for one image.
const MAX_DOCUMENTS: usize = 256;
/// The limit of layers of all its platforms together.
const MAX_LAYERS: usize = 16_384;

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
        let Manifest { manifests, config, layers } = document(containerd, target, &digest).await?;
        waiting.extend(manifests.into_iter().map(|child| child.digest).filter(|digest| !digest.is_empty()));
        let Some(config) = config.filter(|config| !config.digest.is_empty()) else { continue };
        let Configuration { rootfs } = document(containerd, target, &config.digest).await?;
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
                toc: labels::toc_digest(&annotations),
                named_repository: labels::reference(&annotations).as_ref().map(name_of),
            });
        }
    }
    Ok(found)
}

/// Returns an empty document for content that is absent, or of another kind.
async fn document<T: DeserializeOwned + Default>(
    containerd: &Containerd,
    target: &Target,
    digest: &str,
) -> Result<T, ScanError> {
    let Some(bytes) = containerd.document(&target.namespace, digest).await? else { return Ok(T::default()) };
    Ok(serde_json::from_slice(&bytes).unwrap_or_else(|error| {
        tracing::debug!(digest, %error, "skipping content that does not describe an image");
        T::default()
    }))
}
