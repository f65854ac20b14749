//! `nydusify copy`: copies images unchanged.
//!
//! Blobs that the target has are skipped, and those in another repository of the same registry are mounted. A layer
//! that references an original layer is copied together with it. An index of which all platforms are wanted is copied
//! byte for byte, with all its entries.

mod attachments;

use std::collections::{BTreeSet, HashSet};
use std::path::Path;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use nydus_rafs::BlobInfo;
use nydus_registry::registry::{Manifest as Document, Reference};
use nydus_registry::signed_index::ARTIFACT_TYPE;
use nydus_registry::store::Bucket;

use super::transfer::draft::join;
use super::transfer::fetch::{self, FetchedManifest, NydusImages, PlatformFilter};
use super::transfer::layout::LayoutError;
use super::transfer::location::{Location, LocationError};
use super::transfer::progress::Progress;
use super::transfer::push::Destination;
use super::transfer::readback;
use super::transfer::referrers::Repository;
use super::transfer::store::Blobs;
use crate::oci::{Descriptor, Index, names};

/// On an attestation in an index, as BuildKit writes it: the digest of the image that it describes.
const ATTESTED: &str = "vnd.docker.reference.digest";

/// The arguments of [`copy`].
#[derive(Debug, Clone)]
pub struct Request {
    /// The source image.
    pub source: Reference,
    /// The location of the source.
    pub origin: Location,
    /// The target image; must be a tag.
    pub target: Reference,
    /// The location of the target.
    pub destination: Location,
    /// The platforms to select from an index.
    pub wanted: PlatformFilter,
    /// An existing directory for temporary files.
    pub work_dir: std::path::PathBuf,
}

/// Copies an image and returns its digest. The blobs of Nydus images are read from `store`, and become layers.
///
/// # Errors
///
/// If something of the image is missing or damaged, or cannot be pushed.
pub async fn copy(request: &Request, store: Option<&Bucket>, progress: &Progress) -> anyhow::Result<String> {
    let (source, copied) = copy_image(request, store, progress).await?;
    if request.origin.to_string() != request.destination.to_string() {
        let mut subjects = BTreeSet::from([source, copied.digest.clone()]);
        // Signed indexes are attached to the manifest of each platform.
        if copied.is_index() {
            let entries = fetch::parse_index(&copied.bytes)?.manifests;
            subjects.extend(entries.into_iter().map(|entry| entry.digest));
        }
        for digest in &subjects {
            name_attachments(
                &request.origin,
                digest,
                "--referrers copies those whose subject keeps its digest",
            )
            .await;
        }
    }
    Ok(copied.digest)
}

/// Like [`copy`] between two registries, with the signatures and other referrers of each manifest that keeps its
/// digest.
pub async fn copy_with_referrers(
    request: &Request,
    store: Option<&Bucket>,
    progress: &Progress,
) -> anyhow::Result<String> {
    let Request { origin, work_dir, .. } = request;
    // This fails before anything is copied if either side is an archive.
    Repository::of(origin)
        .and(Repository::of(&request.destination))
        .context("--referrers")?;
    let (source, copied) = copy_image(request, store, progress).await?;

    let destination = &Destination::new(request.destination.clone(), request.target.clone(), origin);
    let root = Descriptor::of(&copied.media_type, &copied.bytes);
    let copier = Copier::new(origin, destination, work_dir, progress);
    copier.copy_below(root).await?;

    // Referrers name their subject by digest, so those of a changed root are left out, with a warning.
    if source != copied.digest {
        name_attachments(
            origin,
            &source,
            "the copy has another digest, which --all-platforms avoids",
        )
        .await;
    }
    Ok(copied.digest)
}

/// Copies the wanted platforms and tags the result. Returns the digest of the source, and the tagged document.
async fn copy_image(
    request: &Request,
    store: Option<&Bucket>,
    progress: &Progress,
) -> anyhow::Result<(String, Document)> {
    let Request { origin, source, .. } = request;
    let destination = Destination::new(request.destination.clone(), request.target.clone(), origin);
    let copier = Copier::new(origin, &destination, &request.work_dir, progress);
    let root = fetch::document(origin, source.target())
        .await
        .with_context(|| format!("reading {source}"))?;

    // If no platform is left out and no blob comes from a store, the root is copied as it is and keeps its digest.
    let (media_type, bytes) = if store.is_none() && (request.wanted == PlatformFilter::All || !root.is_index()) {
        copier.contents(&root).await?;
        (root.media_type.clone(), root.bytes.clone())
    } else {
        let found = fetch::select(origin, root.clone(), &request.wanted, NydusImages::Include).await;
        let (mut found, index) = found.with_context(|| format!("reading {source}"))?;
        let mut kept: Vec<_> = found.iter().map(|found| found.descriptor.clone()).collect();
        for found in &mut found {
            match store.filter(|_| fetch::is_nydus(found)) {
                Some(store) => *found = copier.with_blobs(store, found).await?,
                None => copier.image(found).await?,
            }
        }

        // A single manifest is tagged itself. Several get a new index, with their attestations.
        match <[_; 1]>::try_from(found) {
            Ok([FetchedManifest { descriptor, bytes, .. }]) => {
                warn_of_omitted_entries(index.as_ref(), &kept);
                (descriptor.media_type, bytes)
            }
            Err(several) => {
                for FetchedManifest { descriptor, bytes, .. } in &several {
                    destination
                        .put(&descriptor.digest, &descriptor.media_type, bytes)
                        .await?;
                }
                let mut entries: Vec<_> = several.into_iter().map(|found| found.descriptor).collect();
                entries.extend(copier.attestations(index.as_ref(), &entries).await?);
                kept.extend_from_slice(&entries);
                warn_of_omitted_entries(index.as_ref(), &kept);
                // With `false`, the new index is not forced to OCI's media type.
                join(entries, index, false)?
            }
        }
    };

    destination.tag(&media_type, &bytes).await?;
    let digest = Descriptor::of(&media_type, &bytes).digest;
    Ok((
        root.digest,
        Document {
            bytes,
            media_type,
            digest,
        },
    ))
}

/// Copies images, and what is attached to them, from one location to another.
#[derive(Clone, Copy)]
pub(super) struct Copier<'c> {
    pub(super) origin: &'c Location,
    pub(super) destination: &'c Destination,
    work_dir: &'c Path,
    progress: &'c Progress,
}

impl<'c> Copier<'c> {
    pub(super) fn new(
        origin: &'c Location,
        destination: &'c Destination,
        work_dir: &'c Path,
        progress: &'c Progress,
    ) -> Self {
        Self {
            origin,
            destination,
            work_dir,
            progress,
        }
    }

    /// Copies everything that a manifest or index refers to.
    pub(super) async fn contents(self, root: &Document) -> anyhow::Result<()> {
        let mut open = vec![root.clone()];
        let mut indexes = Vec::new();
        let mut seen = HashSet::new();
        while let Some(document) = open.pop() {
            if !document.is_index() {
                self.image(&FetchedManifest::of(document.clone())?).await?;
                if document.digest != root.digest {
                    self.destination
                        .put(&document.digest, &document.media_type, &document.bytes)
                        .await?;
                }
                continue;
            }

            if indexes.len() > fetch::MAX_DEPTH {
                bail!(
                    "the source's image index has more than {} nested indexes, including {}",
                    fetch::MAX_DEPTH,
                    document.digest
                );
            }
            let entries = fetch::parse_index(&document.bytes)?.manifests;
            for entry in &entries {
                // An index that is listed again is visited again, which keeps it behind all that list it.
                if entry.is_index() || seen.insert(entry.digest.clone()) {
                    let listed = fetch::document(self.origin, &entry.digest).await;
                    open.push(listed.with_context(|| format!("reading {} of the index", describe(entry)))?);
                }
            }
            indexes.push(document);
        }

        // A registry accepts an index only after its entries. The caller pushes the root.
        for index in indexes.iter().skip(1).rev() {
            self.destination
                .put(&index.digest, &index.media_type, &index.bytes)
                .await?;
        }
        Ok(())
    }

    /// Copies the entries of `index` that attest one of `images`, and returns them.
    pub(super) async fn attestations(
        self,
        index: Option<&Index>,
        images: &[Descriptor],
    ) -> anyhow::Result<Vec<Descriptor>> {
        let mut copied = Vec::new();
        for entry in index.iter().flat_map(|index| &index.manifests) {
            if images
                .iter()
                .any(|image| entry.annotations.get(ATTESTED) == Some(&image.digest))
            {
                let copying = async {
                    let document = fetch::document(self.origin, &entry.digest).await?;
                    self.contents(&document).await?;
                    self.destination
                        .put(&document.digest, &document.media_type, &document.bytes)
                        .await
                };
                copying.await.with_context(|| format!("copying {}", describe(entry)))?;
                copied.push(entry.clone());
            }
        }
        Ok(copied)
    }

    /// Copies the layers and configuration of a manifest.
    pub(super) async fn image(self, found: &FetchedManifest) -> anyhow::Result<()> {
        let FetchedManifest { manifest, .. } = found;
        if manifest
            .layers
            .first()
            .is_some_and(|lowest| lowest.annotations.contains_key(names::ANNOTATION_BOOTSTRAP))
        {
            tracing::warn!("blobs in an object store are left out; --source-backend-type makes them layers");
        }
        self.layers(&manifest.layers).await?;
        let config = fetch::blob(self.origin, &manifest.config, fetch::MAX_CONFIG).await?;
        self.destination.push_bytes(&manifest.config.digest, config).await
    }

    /// Copies a Nydus image whose blobs are in `store`, and returns its manifest with a layer for each.
    async fn with_blobs(self, store: &Bucket, found: &FetchedManifest) -> anyhow::Result<FetchedManifest> {
        // The Nydus layers come first and end in the bootstrap. Unconverted layers may follow them.
        let (bootstrap, listed) = fetch::split_layers(found)?
            .nydus
            .split_last()
            .context("the source has no bootstrap")?;
        let boot = readback::any_bootstrap(self.origin, bootstrap)
            .await
            .context("the bootstrap cannot be read")?;
        let blobs = Blobs::Store(store.clone());
        let mut manifest = found.manifest.clone();
        let below = data_layers(&blobs, listed, boot.blobs()).await?;
        self.data(&blobs, &below).await?;
        self.layers(&manifest.layers[listed.len()..]).await?;

        // The configuration needs a diff ID for each layer, and that of a Nydus blob is its digest.
        let mut config = fetch::config(self.origin, &manifest.config).await?;
        let mut diff_ids = fetch::diff_ids(&config, manifest.layers.len())?;
        diff_ids.splice(..listed.len(), below.iter().map(|layer| layer.digest.clone()));
        config["rootfs"]["diff_ids"] = diff_ids.into();
        let config = Bytes::from(config.to_string());
        manifest.config = Descriptor::of(&manifest.config.media_type, &config);
        self.destination.push_bytes(&manifest.config.digest, config).await?;

        manifest.layers.splice(..listed.len(), below);
        let bytes = Bytes::from(serde_json::to_vec(&manifest).context("writing the manifest")?);
        let Descriptor { digest, size, .. } = Descriptor::of("", &bytes);
        Ok(FetchedManifest {
            descriptor: Descriptor {
                digest,
                size,
                ..found.descriptor.clone()
            },
            manifest,
            bytes,
        })
    }

    /// Copies data layers.
    pub(super) async fn data(self, source: &Blobs, layers: &[Descriptor]) -> anyhow::Result<()> {
        for layer in layers {
            let bar = self.progress.layer(&layer.digest, layer.size);
            bar.set_status("copying");
            let sent = self
                .destination
                .copy_data(source, layer, self.work_dir)
                .await
                .with_context(|| format!("copying {layer}"))?;
            bar.end(if sent { "copied" } else { "was there" });
        }
        Ok(())
    }

    /// Copies layers, and the original layers that they reference.
    pub(super) async fn layers(self, layers: &[Descriptor]) -> anyhow::Result<()> {
        for layer in layers {
            let bar = self.progress.layer(&layer.digest, layer.size);
            bar.set_status("copying");
            if let Location::Layout(layout) = self.origin
                && layer.media_type == names::NYDUS_BLOB
                && let Err(error @ LocationError::Layout(LayoutError::Missing { .. })) =
                    self.origin.size(&layer.digest).await
            {
                let path = layout.path().display();
                return Err(error).context(format!(
                    "{path} lacks data, which `docker save` omits; make it with `nydusify copy`"
                ));
            }

            let copy_blob = async |blob: &Descriptor| {
                let named = || format!("copying {blob}");
                self.destination
                    .copy_blob(self.origin, blob, self.work_dir)
                    .await
                    .with_context(named)
            };
            let sent = copy_blob(layer).await?;
            if let Some(original) = unlisted_original(layer, layers) {
                let size = self
                    .origin
                    .size(original)
                    .await
                    .with_context(|| format!("the original layer {original}"))?;
                copy_blob(&Descriptor::new(names::OCI_LAYER_GZIP, original, size)).await?;
            }
            bar.end(if sent { "copied" } else { "was there" });
        }
        Ok(())
    }
}

/// Logs the entries of `index` that are not among `kept`.
pub(super) fn warn_of_omitted_entries(index: Option<&Index>, kept: &[Descriptor]) {
    if let Some(omitted) = omissions(index, kept) {
        tracing::warn!("left out of the source's image index: {omitted}");
    }
}

/// Describes those entries, if there are any.
pub(super) fn omissions(index: Option<&Index>, kept: &[Descriptor]) -> Option<String> {
    let entries = index.iter().flat_map(|index| &index.manifests);
    let omitted: Vec<_> = entries
        .filter(|entry| kept.iter().all(|kept| kept.digest != entry.digest))
        .map(describe)
        .collect();
    (!omitted.is_empty()).then(|| omitted.join(", "))
}

/// Logs the signatures and other artifacts that refer to the source, which are no part of it.
async fn name_attachments(origin: &Location, digest: &str, advice: &str) {
    let Location::Repository { client, name } = origin else {
        return;
    };
    // The tag under which cosign stores signatures.
    let tag = format!("{}.sig", digest.replace(':', "-"));
    match tokio::try_join!(client.referrers(name, digest, None), client.has_manifest(name, &tag)) {
        Ok((referrers, signature)) => {
            let referrers = referrers.into_iter().map(|entry| match &*entry.artifact_type {
                ARTIFACT_TYPE => format!("{} (a signed index, with any startup profile)", entry.digest),
                _ => entry.digest,
            });
            let omitted: Vec<_> = referrers.chain(signature.map(|_| tag.clone())).collect();
            if !omitted.is_empty() {
                tracing::warn!(
                    "signatures and referrers of the source are left out: {}; {advice}",
                    omitted.join(", ")
                );
            }
        }
        Err(error) => {
            tracing::info!(%error, "signatures and referrers of the source are left out, and cannot be listed");
        }
    }
}

/// Names an entry of an index.
fn describe(entry: &Descriptor) -> String {
    let digest = &entry.digest;
    match (entry.annotations.get(ATTESTED), &entry.platform) {
        (Some(_), _) => format!("the attestation {digest}"),
        (None, Some(platform)) => format!("the image {digest} for {platform}"),
        (None, None) => format!("the entry {digest}"),
    }
}

/// Returns the `listed` data layers of an image, and one for each of its `blobs` that they lack.
pub(super) async fn data_layers(
    origin: &Blobs,
    listed: &[Descriptor],
    blobs: impl IntoIterator<Item = &BlobInfo>,
) -> anyhow::Result<Vec<Descriptor>> {
    let mut layers = listed.to_vec();
    for info in blobs {
        let [table, data] = [&info.table_object(), &info.id].map(|id| format!("sha256:{id}"));
        for digest in [&table, &data] {
            if layers.iter().all(|layer| layer.digest != *digest) {
                let size = origin
                    .size(digest)
                    .await
                    .context("a blob is missing; if it is in an object store, name that")?;
                let mut layer = Descriptor::blob(digest, size);
                if *digest != data {
                    layer.annotate(names::ANNOTATION_REF, &data);
                }
                layers.push(layer);
            }
        }
    }
    Ok(layers)
}

/// Returns the digest of the original that `layer` references, with a warning, if it is not among the image's `layers`.
pub(super) fn unlisted_original<'l>(layer: &'l Descriptor, layers: &[Descriptor]) -> Option<&'l str> {
    let original = layer.annotations.get(names::ANNOTATION_REF)?;
    if layers.iter().any(|layer| layer.digest == *original) {
        return None;
    }
    tracing::warn!(
        layer = original,
        "the manifest does not list this original layer, so a garbage collection of the registry may delete it; \
         convert the original image again"
    );
    Some(original)
}
