//! What the manifests of an image say about each of its layers.

use nydus_rafs::Digest;
use serde::Deserialize;

use super::{ScanError, chain, name_of};
use crate::containerd::{Containerd, Target};
use crate::labels::{self, Content, Labels};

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

/// The fields of an index, a manifest and an image configuration that lead to the layers.
#[derive(Default, Deserialize)]
struct Document {
    manifests: Option<Vec<Link>>,
    config: Option<Link>,
    layers: Option<Vec<Link>>,
    rootfs: Option<RootFs>,
}

#[derive(Deserialize)]
struct Link {
    /// Absent in the `config` of an image configuration.
    digest: Option<String>,
    annotations: Option<Labels>,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Vec<String>,
}

/// Returns all layers of the platforms that containerd has.
pub(super) async fn read(containerd: &Containerd, target: &Target) -> Result<Vec<Description>, ScanError> {
    let mut found = Vec::new();
    let mut waiting = vec![target.digest.clone()];
    for _ in 0..MAX_DOCUMENTS {
        let Some(digest) = waiting.pop() else { break };
        let Document { manifests, config, layers, .. } = document(containerd, target, &digest).await?;
        waiting.extend(manifests.into_iter().flatten().filter_map(|link| link.digest));
        let Some(config) = config.and_then(|link| link.digest) else { continue };
        let Some(rootfs) = document(containerd, target, &config).await?.rootfs else { continue };
        let mut parent = None;
        for (layer, chain_id) in layers.into_iter().flatten().zip(chain(rootfs.diff_ids)).take(MAX_LAYERS - found.len())
        {
            let mut annotations = layer.annotations.unwrap_or_default();
            annotations.remove(labels::STARGZ_LAYER);
            found.push(Description {
                manifest: digest.clone(),
                parent: parent.replace(chain_id.clone()),
                chain_id,
                content: labels::content(&annotations),
                blob: layer.digest.as_deref().and_then(labels::hex_of),
                toc: labels::toc_digest(&annotations),
                named_repository: labels::reference(&annotations).as_ref().map(name_of),
            });
        }
    }
    Ok(found)
}

/// Returns an empty document for content that is absent, or of another kind.
async fn document(containerd: &Containerd, target: &Target, digest: &str) -> Result<Document, ScanError> {
    let Some(bytes) = containerd.document(&target.namespace, digest).await? else { return Ok(Document::default()) };
    Ok(serde_json::from_slice(&bytes).unwrap_or_else(|error| {
        tracing::debug!(digest, %error, "skipping content that does not describe an image");
        Document::default()
    }))
}
