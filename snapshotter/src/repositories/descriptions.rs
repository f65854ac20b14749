//! What the manifests of an image say about each of its layers.

use std::collections::VecDeque;
use std::sync::Arc;

use nydus_containerd::Status;
use nydus_node::containerd::Containerd;
use nydus_node::labels::{self, Content};
use nydus_node::names::chain;
use nydus_rafs::Digest;
use nydus_registry::image::{Configuration, Descriptor, Manifest};
use nydus_registry::registry::Reference;
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// The limit of indexes and manifests that are read for one image.
const MAX_DOCUMENTS: usize = 256;
/// The limits for an index or manifest, and for a configuration, in bytes. containerd has none for the second.
const MAX_MANIFEST: i64 = 8 << 20;
const MAX_CONFIGURATION: i64 = 64 << 20;
/// The limit of layers of all its platforms together.
const MAX_LAYERS: usize = 16_384;
/// The label of an image that overrides `complete_after`.
pub(super) const COMPLETE_AFTER: &str = "shoal.complete-after";
/// The characters of its value that are kept. No valid one has more.
const MAX_LABEL: usize = 64;
const NYDUS_BLOB: &str = "application/vnd.oci.image.layer.nydus.blob.v1";
/// The media types of the configurations that containerd takes for an image's.
const IMAGE_CONFIGS: [&str; 4] = [
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.docker.container.image.v1+json",
    "application/octet-stream",
    "",
];

/// Parsed apart from the layers, which a malformed label must not hide.
#[derive(Default, Deserialize)]
struct Labelled {
    config: Option<RunConfig>,
}

#[derive(Deserialize)]
struct RunConfig {
    #[serde(rename = "Labels")]
    labels: Option<ImageLabels>,
}

#[derive(Deserialize)]
struct ImageLabels {
    #[serde(rename = "shoal.complete-after")]
    complete_after: Option<String>,
}

/// A layer of a manifest.
#[derive(Debug, Clone)]
pub(crate) struct Description {
    /// The digest of the manifest.
    pub(crate) manifest: String,
    pub(crate) chain_id: String,
    /// The chain ID of the layer below.
    pub(crate) parent: Option<String>,
    pub(crate) diff_id: String,
    /// What its annotations announce.
    pub(crate) content: Content,
    /// Whether it has the media type of Nydus data, which containerd does not unpack.
    pub(crate) is_nydus_blob: bool,
    /// In hex.
    pub(crate) blob: Option<String>,
    pub(crate) size: Option<u64>,
    /// The annotation of a bootstrap, or else the label of its image.
    pub(crate) complete_after: Option<Arc<str>>,
    pub(crate) toc: Option<Digest>,
    /// The repository that its annotations name. They become the snapshot's labels if the client sets none.
    pub(crate) named_repository: Option<String>,
}

/// The layers of an index or manifest.
#[derive(Debug, Clone, Default)]
pub(crate) struct Described {
    /// Those of all platforms that containerd has. Each manifest begins with a layer that has no parent.
    pub(crate) layers: Arc<[Description]>,
    /// Whether a document is malformed or exceeds a limit, so that the image may have further layers.
    pub(crate) is_unreadable: bool,
}

/// Splits the layers of an image by manifest.
pub(crate) fn by_manifest(layers: &[Description]) -> impl Iterator<Item = &[Description]> {
    layers.chunk_by(|_, next| next.parent.is_some())
}

/// Reads the index or manifest `digest`, and the documents that it names.
pub(crate) async fn read(containerd: &Containerd, namespace: &str, digest: &str) -> Result<Described, Status> {
    let mut found = Vec::new();
    let mut is_unreadable = false;
    let mut waiting = VecDeque::from([digest.to_owned()]);
    for _ in 0..MAX_DOCUMENTS {
        let Some(digest) = waiting.pop_front() else { break };
        // The manifests of other platforms are usually absent.
        let Some(bytes) = containerd.document(namespace, &digest, MAX_MANIFEST).await? else {
            continue;
        };
        let Some(manifest) = parse::<Manifest>(&digest, &bytes) else {
            is_unreadable = true;
            continue;
        };
        let children = manifest.manifests.into_iter().map(|child| child.digest);
        waiting.extend(children.filter(|digest| !digest.is_empty()));
        let Some(config) = manifest.config.filter(|config| !config.digest.is_empty()) else {
            continue;
        };
        let document = containerd.document(namespace, &config.digest, MAX_CONFIGURATION);
        let Some(bytes) = document.await? else { continue };

        let configuration: Configuration = parse(&config.digest, &bytes).unwrap_or_default();
        let mut diff_ids = configuration.rootfs.diff_ids;
        let layers = manifest.layers;
        let is_image = IMAGE_CONFIGS.contains(&config.media_type.as_str());
        let room = MAX_LAYERS - found.len();
        // An image counts as unreadable if it may have layers that the result lacks.
        is_unreadable |= is_image && (diff_ids.len() != layers.len() || layers.len() > room);

        let label = complete_after_label(&config.digest, &bytes);
        diff_ids.truncate(room);
        found.extend(describe(&digest, layers, diff_ids, label));
    }
    Ok(Described {
        layers: found.into(),
        is_unreadable: is_unreadable || !waiting.is_empty(),
    })
}

/// Describes the layers of one manifest. `label` is its image's value of [`COMPLETE_AFTER`].
fn describe(
    manifest: &str,
    layers: Vec<Descriptor>,
    diff_ids: Vec<String>,
    label: Option<Arc<str>>,
) -> Vec<Description> {
    let mut found = Vec::new();
    let chain_ids = chain(diff_ids.clone());
    let mut parent = None;
    for ((layer, chain_id), diff_id) in layers.into_iter().zip(chain_ids).zip(diff_ids) {
        let mut annotations = layer.annotations;
        // Only the snapshotter may set this label, so an image's annotation of that name is ignored.
        annotations.remove(labels::STARGZ_LAYER);
        let content = labels::content(&annotations);

        // This is the time after which the image is fetched whole. A Nydus image states it on its bootstrap layer.
        let complete_after = match content {
            Content::Bootstrap => annotations.get(labels::COMPLETE_AFTER).map(|text| shortened(text)),
            _ => label.clone(),
        };
        found.push(Description {
            manifest: manifest.to_owned(),
            parent: parent.replace(chain_id.clone()),
            chain_id,
            diff_id,
            content,
            is_nydus_blob: layer.media_type == NYDUS_BLOB,
            blob: labels::hex_of(&layer.digest),
            size: layer.size,
            complete_after,
            toc: labels::toc_digest(&annotations),
            named_repository: labels::reference(&annotations).as_ref().map(Reference::name),
        });
    }
    found
}

/// Returns the label [`COMPLETE_AFTER`] of an image's configuration.
fn complete_after_label(digest: &str, bytes: &[u8]) -> Option<Arc<str>> {
    let Labelled { config } = parse(digest, bytes).unwrap_or_default();
    config?.labels?.complete_after.as_deref().map(shortened)
}

fn shortened(text: &str) -> Arc<str> {
    Arc::from(format!("{text:.MAX_LABEL$}"))
}

fn parse<T: DeserializeOwned>(digest: &str, bytes: &[u8]) -> Option<T> {
    let log = |error: &serde_json::Error| tracing::debug!(digest, %error, "some content does not describe an image");
    serde_json::from_slice(bytes).inspect_err(log).ok()
}
