//! `nydusify copy`: copies images unchanged.
//!
//! Blobs that the target has are skipped, and those in another repository of the same registry are mounted. A layer that references an
//! original layer is copied together with it.

use std::path::Path;

use anyhow::Context as _;
use nydus_registry::registry::Reference;

use super::draft::join;
use super::fetch::{self, FetchedManifest, PlatformFilter};
use super::location::Location;
use super::progress::Progress;
use super::push::Destination;
use crate::oci::{Descriptor, names};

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

/// Copies an image and returns its digest.
///
/// # Errors
///
/// If something of the image is missing or damaged, or cannot be pushed.
pub async fn copy(request: &Request, progress: &Progress) -> anyhow::Result<String> {
    let (found, index) = fetch::manifests(&request.origin, request.source.target(), &request.wanted, true)
        .await
        .with_context(|| format!("reading {}", request.source))?;
    let destination = Destination::new(request.destination.clone(), request.target.clone(), &request.origin);
    for found in &found {
        image(&request.origin, &destination, found, &request.work_dir, progress).await?;
    }
    let (media_type, bytes) = match (<[_; 1]>::try_from(found), index) {
        (Ok([FetchedManifest { descriptor, bytes, .. }]), _) => (descriptor.media_type, bytes),
        (Err(several), index) => {
            for FetchedManifest { descriptor, bytes, .. } in &several {
                destination.put(&descriptor.digest, &descriptor.media_type, bytes).await?;
            }
            join(several.into_iter().map(|found| found.descriptor).collect(), index, false)?
        }
    };
    destination.tag(&media_type, &bytes).await?;
    Ok(Descriptor::of(&media_type, &bytes).digest)
}

/// Copies the layers and configuration of a manifest.
pub(super) async fn image(
    origin: &Location,
    destination: &Destination,
    found: &FetchedManifest,
    work_dir: &Path,
    progress: &Progress,
) -> anyhow::Result<()> {
    let FetchedManifest { manifest, .. } = found;
    layers(origin, destination, &manifest.layers, work_dir, progress).await?;
    let config = fetch::blob(origin, &manifest.config, fetch::MAX_CONFIG).await?;
    destination.push_bytes(&manifest.config.digest, config).await
}

/// Copies layers, and the original layers that they reference.
pub(super) async fn layers(
    origin: &Location,
    destination: &Destination,
    layers: &[Descriptor],
    work_dir: &Path,
    progress: &Progress,
) -> anyhow::Result<()> {
    for layer in layers {
        let bar = progress.layer(&layer.digest, layer.size);
        bar.set_status("copying");
        let copy_blob = async |blob: &Descriptor| {
            let named = || format!("copying {blob}");
            destination.copy_blob(origin, blob, work_dir).await.with_context(named)
        };
        let sent = copy_blob(layer).await?;
        if let Some(original) = unlisted_original(layer, layers) {
            let size = origin.size(original).await.with_context(|| format!("the original layer {original}"))?;
            copy_blob(&Descriptor::new(names::OCI_LAYER_GZIP, original, size)).await?;
        }
        bar.end(if sent { "copied" } else { "was there" });
    }
    Ok(())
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
