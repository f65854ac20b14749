//! Fetches manifests, indexes and configurations, and verifies their digests.

use anyhow::{Context as _, bail};
use bytes::Bytes;
use nydus_rafs::Algorithm;
use nydus_registry::registry::Manifest as Document;
use nydus_registry::registry::Reference;

use super::location::Location;
use super::retry::with_retry;
use crate::layer::stream::LayerCompression;
use crate::oci::{Descriptor, Index, Manifest, Platform, names};

/// The size limit of an image configuration. Some have long histories, but no known one reaches 1 MiB.
pub(crate) const MAX_CONFIG: u64 = 16 << 20;

/// The limit of index entries without a platform whose configuration is fetched.
const MAX_PLATFORM_LOOKUPS: usize = 16;
/// The limit of nested indexes.
pub(crate) const MAX_DEPTH: usize = 8;

/// A manifest and its descriptor.
#[derive(Debug, Clone)]
pub(crate) struct FetchedManifest {
    pub(crate) descriptor: Descriptor,
    pub(crate) manifest: Manifest,
    /// The raw manifest.
    pub(crate) bytes: Bytes,
}

impl FetchedManifest {
    pub(crate) fn of(document: Document) -> anyhow::Result<Self> {
        let descriptor = Descriptor::new(&document.media_type, &document.digest, document.bytes.len() as u64);
        let manifest = parse(&document.media_type, &document.bytes)?;
        Ok(Self {
            descriptor,
            manifest,
            bytes: document.bytes,
        })
    }
}

/// Whether a selection from an image index takes its Nydus images too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NydusImages {
    Include,
    Exclude,
}

/// Reads the manifest or index that a tag or digest names.
pub(crate) async fn document(location: &Location, target: &str) -> anyhow::Result<Document> {
    with_retry("reading the source's manifest", async || {
        location.manifest(target).await
    })
    .await
}

/// Reads the manifest of an image, or those of an index that `wanted` selects.
pub(crate) async fn manifests(
    location: &Location,
    target: &str,
    wanted: &PlatformFilter,
    nydus: NydusImages,
) -> anyhow::Result<(Vec<FetchedManifest>, Option<Index>)> {
    select(location, document(location, target).await?, wanted, nydus).await
}

/// Returns the wanted images of a name, Nydus images included, and their index if it has one.
pub(crate) async fn images(
    location: &Location,
    name: &Reference,
    wanted: &PlatformFilter,
) -> anyhow::Result<(Vec<FetchedManifest>, Option<Index>)> {
    let found = manifests(location, name.target(), wanted, NydusImages::Include).await;
    found.with_context(|| format!("reading {name}"))
}

/// Returns the manifests of the wanted platforms in `document`, and its index if it is one, like [`manifests`].
pub(crate) async fn select(
    location: &Location,
    document: Document,
    wanted: &PlatformFilter,
    nydus: NydusImages,
) -> anyhow::Result<(Vec<FetchedManifest>, Option<Index>)> {
    if !document.is_index() {
        return Ok((vec![FetchedManifest::of(document)?], None));
    }
    let mut index = parse_index(&document.bytes)?;
    flatten(location, &mut index).await?;

    let mut guessed = Vec::new();
    // Single-image indexes, and those of simple tools, may omit the platform.
    for entry in index
        .manifests
        .iter_mut()
        .filter(|entry| entry.platform.is_none())
        .take(MAX_PLATFORM_LOOKUPS)
    {
        entry.platform = platform(location, entry).await;
        guessed.push(entry.digest.clone());
    }
    let mut offered = index.clone();
    if matches!(wanted, PlatformFilter::Platforms(_)) {
        // containerd prefers an entry that states its platform.
        offered.manifests.sort_by_key(|entry| guessed.contains(&entry.digest));
    }

    let chosen = wanted.choose(&offered, nydus)?;
    let mut found = Vec::new();
    for descriptor in chosen {
        found.push(listed_manifest(location, descriptor).await?);
    }

    // Other tools list their artifacts beside the images, and with the same platforms.
    if found.iter().any(|found| has_image_config(&found.manifest)) {
        found.retain(|found| {
            let manifest = &found.manifest;
            let has_tars = !manifest.layers.is_empty() && reject_artifact(manifest).is_ok();
            has_image_config(manifest) || is_nydus(found) || has_tars
        });
    }
    Ok((found, Some(index)))
}

/// Replaces each nested index with its entries.
async fn flatten(location: &Location, index: &mut Index) -> anyhow::Result<()> {
    for _ in 0..MAX_DEPTH {
        let Some(at) = index.manifests.iter().position(Descriptor::is_index) else {
            break;
        };
        let inner = index.manifests.remove(at);
        let digest = inner.digest.as_str();
        let document = with_retry("reading a nested index", async || location.manifest(digest).await).await?;
        if !document.is_index() {
            bail!("{digest} is a manifest, and the source's image index calls it an index: one of the two is damaged");
        }
        let listed = parse_index(&document.bytes)?.manifests;
        index.manifests.splice(at..at, listed);
    }
    if let Some(left) = index.manifests.iter().find(|entry| entry.is_index()) {
        bail!(
            "the source's image index has more than {MAX_DEPTH} nested indexes, including {}",
            left.digest
        );
    }
    Ok(())
}

/// Fetches the manifest that an entry of an index names.
async fn listed_manifest(location: &Location, descriptor: Descriptor) -> anyhow::Result<FetchedManifest> {
    let digest = descriptor.digest.as_str();
    let document = with_retry("reading a manifest of the index", async || {
        location.manifest(digest).await
    })
    .await?;
    if document.is_index() {
        bail!("{digest} is an index, and the source's image index calls it a manifest: one of the two is damaged");
    }
    Ok(FetchedManifest {
        descriptor,
        ..FetchedManifest::of(document)?
    })
}

fn has_image_config(manifest: &Manifest) -> bool {
    [names::OCI_CONFIG, names::DOCKER_CONFIG].contains(&manifest.config.media_type.as_str())
}

/// Returns whether an entry of an index is an image with a platform.
fn is_image_entry(entry: &Descriptor, nydus: NydusImages) -> bool {
    let attestation = entry.annotations.contains_key("vnd.docker.reference.type")
        || entry.platform.as_ref().is_some_and(|platform| platform.os == "unknown");
    let is_nydus = entry.artifact_type.as_deref() == Some("application/vnd.nydus.image.manifest.v1+json")
        || entry.platform.as_ref().is_some_and(|platform| {
            platform
                .os_features
                .iter()
                .any(|feature| feature == "nydus.remoteimage.v1")
        });
    !attestation && (nydus == NydusImages::Include || !is_nydus) && entry.platform.is_some()
}

/// Returns the platform from an image's configuration; `None` if the entry is not an image.
async fn platform(location: &Location, entry: &Descriptor) -> Option<Platform> {
    let read = async {
        let document = location.manifest(&entry.digest).await?;
        let manifest = parse(&document.media_type, &document.bytes)?;
        reject_artifact(&manifest)?;
        anyhow::Ok(serde_json::from_value::<Platform>(
            config(location, &manifest.config).await?,
        )?)
    };
    match read.await {
        Ok(platform) => Some(platform).filter(|platform| !platform.os.is_empty() && platform.os != "unknown"),
        Err(error) => {
            tracing::debug!(
                digest = entry.digest,
                error = format!("{error:#}"),
                "an entry of the index has no platform"
            );
            None
        }
    }
}

/// Rejects a document that is both an index and a manifest, since clients would disagree on its meaning.
fn reject_ambiguous(bytes: &[u8]) -> anyhow::Result<()> {
    #[derive(serde::Deserialize)]
    struct TopLevelKeys {
        #[serde(default)]
        manifests: Option<serde::de::IgnoredAny>,
        #[serde(default)]
        config: Option<serde::de::IgnoredAny>,
        #[serde(default)]
        layers: Option<serde::de::IgnoredAny>,
    }
    let keys: TopLevelKeys = serde_json::from_slice(bytes).context("the source's document is not a JSON object")?;
    if keys.manifests.is_some() && (keys.config.is_some() || keys.layers.is_some()) {
        bail!("the source's document is ambiguous: it is both an index and a manifest");
    }
    Ok(())
}

pub(crate) fn parse_index(bytes: &[u8]) -> anyhow::Result<Index> {
    reject_ambiguous(bytes)?;
    serde_json::from_slice(bytes).context("the source's image index is invalid")
}

fn parse(media_type: &str, bytes: &[u8]) -> anyhow::Result<Manifest> {
    if media_type.contains("manifest.v1+") && media_type.contains("docker") {
        bail!(
            "the source is a docker schema 1 image, which cannot be converted; pull and push it with a \
             current docker first"
        );
    }
    reject_ambiguous(bytes)?;
    let mut manifest: Manifest = serde_json::from_slice(bytes).context("the source's manifest is invalid")?;
    if manifest.media_type.is_empty() {
        manifest.media_type = media_type.to_owned();
    }
    Ok(manifest)
}

/// The platforms to select from an index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlatformFilter {
    /// All platforms.
    All,
    /// These platforms.
    Platforms(Vec<Platform>),
}

impl PlatformFilter {
    /// Selects all platforms, the `named` ones, or by default the host's.
    pub fn of(all: bool, named: &[Platform]) -> Self {
        match (all, named.is_empty()) {
            (true, _) => Self::All,
            (false, true) => Self::Platforms(vec![Platform::host()]),
            (false, false) => Self::Platforms(named.to_vec()),
        }
    }

    /// Selects the entries of `index` that match the wanted platforms most closely.
    pub(crate) fn choose(&self, index: &Index, nydus: NydusImages) -> anyhow::Result<Vec<Descriptor>> {
        let images = || index.manifests.iter().filter(|entry| is_image_entry(entry, nydus));
        let offered = || {
            let all: Vec<_> = images()
                .filter_map(|entry| entry.platform.as_ref())
                .map(Platform::to_string)
                .collect();
            if all.is_empty() {
                "none".to_owned()
            } else {
                all.join(", ")
            }
        };

        // A model needs no platform. Next to an image it is an attachment, as signatures are.
        let is_model = |entry: &&Descriptor| entry.artifact_type.as_deref() == Some(names::MODEL_MANIFEST);
        if images().next().is_none()
            && let [model] = index.manifests.iter().filter(is_model).collect::<Vec<_>>()[..]
        {
            return Ok(vec![Descriptor {
                platform: None,
                ..model.clone()
            }]);
        }

        match self {
            Self::All => {
                let all: Vec<_> = images().cloned().collect();
                if all.is_empty() {
                    bail!("the source's image index lists no image");
                }
                Ok(all)
            }
            Self::Platforms(platforms) => {
                let mut chosen: Vec<Descriptor> = Vec::new();
                for platform in platforms {
                    let distance = |entry: &Descriptor| platform.distance(entry.platform.as_ref()?);
                    let nearest = images().filter_map(distance).min();
                    if nearest.is_none() {
                        if images().next().is_none() && index.manifests.iter().any(|entry| entry.platform.is_none()) {
                            bail!("the source's image index has no platforms; select a manifest by its digest");
                        }
                        bail!("the source has no image for {platform}; it has {}", offered());
                    }
                    // A platform may have both an original and a Nydus image.
                    let accepted = images().filter(|entry| distance(entry) == nearest);
                    for entry in accepted.take(if nydus == NydusImages::Include { usize::MAX } else { 1 }) {
                        if !chosen.contains(entry) {
                            chosen.push(entry.clone());
                        }
                    }
                }
                Ok(chosen)
            }
        }
    }
}

/// Rejects artifacts that are not container images. An unknown configuration type is accepted if all layers are file
/// system layers.
pub(crate) fn reject_artifact(manifest: &Manifest) -> anyhow::Result<()> {
    let kind = manifest.config.media_type.as_str();
    let invalid = manifest
        .layers
        .iter()
        .find(|layer| declared_compression(&layer.media_type).is_err());
    match invalid {
        Some(layer) if !has_image_config(manifest) => bail!(
            "the source is not a container image: its configuration has the type `{kind}`, and layer {} the type `{}`; \
             to convert it as a file, push it with the annotation org.opencontainers.image.title",
            layer.digest,
            layer.media_type
        ),
        _ => Ok(()),
    }
}

/// Reads an image's configuration.
pub(crate) async fn config(location: &Location, descriptor: &Descriptor) -> anyhow::Result<serde_json::Value> {
    let bytes = blob(location, descriptor, MAX_CONFIG)
        .await
        .context("reading the image's configuration")?;
    serde_json::from_slice(&bytes).context("the image's configuration is invalid")
}

/// Reads a blob into memory and checks its digest.
pub(crate) async fn blob(location: &Location, descriptor: &Descriptor, limit: u64) -> anyhow::Result<Bytes> {
    let digest = descriptor.digest.as_str();
    let bytes = with_retry("reading a blob", async || {
        location.blob(digest, None).await?.read(limit).await
    })
    .await?;
    if bytes.len() as u64 != descriptor.size {
        bail!(
            "size mismatch: blob {digest} of {location} has {} bytes, the manifest says {}",
            bytes.len(),
            descriptor.size
        );
    }
    let found = format!("sha256:{}", Algorithm::Sha256.digest(&bytes));
    if found != digest {
        bail!("digest mismatch: blob {digest} of {location} has the digest {found}; push it again");
    }
    Ok(bytes)
}

/// Returns the compression if the media type determines it, by containerd's rules.
pub(crate) fn declared_compression(media_type: &str) -> anyhow::Result<Option<LayerCompression>> {
    let plain = [
        "application/vnd.oci.image.layer.v1.tar",
        "application/vnd.oci.image.layer.nondistributable.v1.tar",
    ];
    if plain.contains(&media_type) {
        return Ok(Some(LayerCompression::Plain));
    }
    let docker = media_type.starts_with("application/vnd.docker.image.rootfs.");
    if !docker
        && !plain
            .iter()
            .any(|plain| media_type.strip_prefix(plain).is_some_and(|rest| rest.starts_with('+')))
    {
        bail!("unsupported layer media type `{media_type}`");
    }
    Ok(None)
}

/// Returns the diff IDs of a configuration, and checks that there is one per layer.
pub(crate) fn diff_ids(config: &serde_json::Value, layers: usize) -> anyhow::Result<Vec<String>> {
    let listed = config.pointer("/rootfs/diff_ids").and_then(serde_json::Value::as_array);
    // An image without layers may omit the list.
    let listed = listed.map_or(&[][..], Vec::as_slice);
    let ids: Option<Vec<String>> = listed.iter().map(|id| id.as_str().map(str::to_owned)).collect();
    let ids = ids.context("rootfs.diff_ids of the image's configuration is not a list of strings")?;
    if ids.len() != layers {
        bail!(
            "the manifest has {layers} layers and rootfs.diff_ids of the image's configuration has {}: one of \
             the two is damaged",
            ids.len()
        );
    }
    Ok(ids)
}

/// Returns the bootstrap layer of a nydus image.
pub(crate) fn bootstrap_layer(found: &FetchedManifest) -> Option<&Descriptor> {
    found
        .manifest
        .layers
        .last()
        .filter(|layer| layer.annotations.contains_key(names::ANNOTATION_BOOTSTRAP))
}

/// The layers of an image, by kind.
#[derive(Debug)]
pub(crate) struct SplitLayers<'m> {
    /// Empty, or ends in the bootstrap.
    pub(crate) nydus: &'m [Descriptor],
    /// They lie on top of the Nydus layers.
    pub(crate) unconverted: &'m [Descriptor],
}

/// Splits the layers of an image into its Nydus part and the unconverted layers on top.
pub(crate) fn split_layers(found: &FetchedManifest) -> anyhow::Result<SplitLayers<'_>> {
    let layers = &found.manifest.layers;
    let bootstrap = layers
        .iter()
        .rposition(|layer| layer.annotations.contains_key(names::ANNOTATION_BOOTSTRAP));
    let (nydus, unconverted) = layers.split_at(bootstrap.map_or(0, |at| at + 1));
    if let Some(layer) = unconverted.iter().find(|layer| layer.is_nydus()) {
        bail!(
            "layer {} is a Nydus data layer, and no layer above it has the annotation {}, which BuildKit drops after \
             FROM a Nydus image; `nydusify convert` repairs such an image",
            layer.digest,
            names::ANNOTATION_BOOTSTRAP
        );
    }
    if let Some(layer) = nydus.iter().find(|layer| !layer.is_nydus()) {
        bail!(
            "layer {} is a plain layer below the bootstrap, so the image lacks data; BuildKit needs \
             force-compression=true with compression=nydus",
            layer.digest
        );
    }
    Ok(SplitLayers { nydus, unconverted })
}

/// Marks the data layers of an image whose annotations were dropped, and the next layer as its bootstrap. Returns
/// whether it did.
pub(crate) fn restore_annotations(found: &mut FetchedManifest) -> bool {
    let layers = &mut found.manifest.layers;
    let blobs = layers
        .iter()
        .take_while(|layer| layer.media_type == names::NYDUS_BLOB)
        .count();
    let is_marked = layers
        .iter()
        .any(|layer| layer.annotations.contains_key(names::ANNOTATION_BOOTSTRAP));
    if is_marked || blobs == 0 || blobs == layers.len() {
        return false;
    }
    tracing::warn!("the source's Nydus layers have lost their annotations; restoring them");
    for (number, layer) in layers.iter_mut().enumerate().take(blobs + 1) {
        let key = if number == blobs {
            names::ANNOTATION_BOOTSTRAP
        } else {
            names::ANNOTATION_BLOB
        };
        layer.annotate(key, "true");
    }
    true
}

/// Returns whether an image has a Nydus layer.
pub(crate) fn is_nydus(found: &FetchedManifest) -> bool {
    found.manifest.layers.iter().any(Descriptor::is_nydus)
}
