//! `nydusify convert`: converts an image, or an artifact of files, to RAFS. Source and target are in a registry or an
//! OCI layout.
//!
//! Each platform is pushed and verified in turn. The manifest is tagged last, so clients never see a partial image.

pub(super) mod assembly;
mod cache;
pub(super) mod conversion;
pub mod dictionary;
mod marker;
mod profiles;
mod request;
pub mod reverse;

use std::time::Instant;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use nydus_rafs::Algorithm;
use nydus_registry::store::Bucket;

pub use self::cache::BuildCache;
use self::cache::Cache;
use self::conversion::{Conversion, Converted};
use self::marker::UploadMarker;
use self::request::nanos;
pub use self::request::{Metrics, Request};
use super::copy::{self, Copier};
use super::source::artifact;
use super::source::layer::BuildContext;
use super::transfer::draft::join;
use super::transfer::fetch::{self, NydusImages};
use super::transfer::progress::Progress;
use super::transfer::push::Destination;
use super::transfer::store::{Blobs, Store};
use crate::oci::{Descriptor, Index, Platform, names};

/// The further arguments of [`convert`].
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The build cache.
    pub cache: Option<BuildCache>,
    /// The object store with the blobs of a Nydus source.
    pub source_store: Option<Bucket>,
    /// The object store that receives the blobs.
    pub store: Option<Store>,
}

/// Converts and pushes each wanted platform of the source, tags the result and returns its digest.
///
/// # Errors
///
/// If the source cannot be read, a push fails, or the pushed image differs from the source.
pub async fn convert(
    request: &Request,
    options: &Options,
    progress: &Progress,
    metrics: &mut Metrics,
) -> anyhow::Result<String> {
    let start = Instant::now();
    if request.target.digest().is_some() {
        bail!("the target {} names a digest; name a tag", request.target);
    }

    let (found, index) = fetch::manifests(
        &request.origin,
        request.source.target(),
        &request.wanted,
        NydusImages::Exclude,
    )
    .await
    .with_context(|| format!("reading {}", request.source))?;
    metrics.source_pull_elapsed = nanos(start.elapsed());

    let found = per_platform(request, found)?;
    let mut kept: Vec<_> = found.iter().map(|found| found.descriptor.clone()).collect();

    let build = BuildContext::of(request).await?;
    let cache = match &options.cache {
        Some(settings) => Cache::open(settings, options.store.as_ref().map(|store| store.bucket.place())).await?,
        None => None,
    };
    let mut destination = Destination::new(request.destination.clone(), request.target.clone(), &request.origin);
    destination.store = options.store.clone();
    let copier = Copier::new(&request.origin, &destination, &request.work_dir, progress);
    let source_blobs = Blobs::of(&request.origin, options.source_store.as_ref());

    // Uploading during the conversion rules out asking whether the target has the blob, so it is done only for a new
    // target. The marker file tells a later run that an unfinished one may have left blobs there.
    let marker = UploadMarker::new(&request.work_dir, &request.destination);
    let may_stream = !request.refer && options.store.is_none();
    let upload_early = may_stream && !marker.exists() && destination.is_new().await && marker.create().is_ok();

    let mut manifests = Vec::new();
    let mut originals = Vec::new();
    for mut found in found {
        if request.merge_platform {
            copy_original(copier, &mut found).await?;
            originals.push(found.descriptor.clone());
        }
        let context = error_context(&found.descriptor);
        let build = build.clone();
        let cache = cache.as_ref();
        let conversion = Conversion {
            request,
            build,
            source_blobs: &source_blobs,
            destination: &destination,
            cache,
            upload_early,
            progress,
        };
        let converted = conversion.run(found, None, metrics).await;
        manifests.push(converted.context(context)?);
    }

    let pushing = Instant::now();
    match cache {
        Some(cache) if request.verify => cache.save(&destination, &request.work_dir).await,
        Some(_) => tracing::warn!("build cache not updated: it records only verified layers (--no-verify)"),
        None => {}
    }

    // An attestation describes the original, so it stays only where that does.
    let attestations = copier.attestations(index.as_ref(), &originals).await?;
    kept.extend_from_slice(&attestations);

    copy::warn_of_omitted_entries(index.as_ref(), &kept);

    let (media_type, bytes) =
        manifest_or_index(request, &destination, &manifests, originals, attestations, index).await?;

    destination.tag(&media_type, &bytes).await?;
    marker.remove();
    if request.referrer {
        for one in manifests {
            destination.refer(one.descriptor, &one.bytes).await?;
        }
    }
    metrics.target_push_elapsed += nanos(pushing.elapsed());
    Ok(format!("sha256:{}", Algorithm::Sha256.digest(&bytes)))
}

/// Returns the manifests to convert, with an artifact expanded to the wanted platforms.
fn per_platform(request: &Request, found: Vec<fetch::FetchedManifest>) -> anyhow::Result<Vec<fetch::FetchedManifest>> {
    if found.iter().any(|found| artifact::is_artifact(&found.manifest)) {
        reject_image_flags(request)?;
    }
    let found = found
        .into_iter()
        .map(|found| artifact::per_platform(found, &request.wanted));
    let found = found.collect::<anyhow::Result<Vec<_>>>()?;
    Ok(found.into_iter().flatten().collect())
}

/// Names the conversion of one manifest in an error.
fn error_context(manifest: &Descriptor) -> String {
    match manifest.platform.as_ref().map(Platform::to_string) {
        Some(platform) if !platform.is_empty() => format!("converting {platform}"),
        _ => "converting".to_owned(),
    }
}

/// Returns the media type and the bytes to tag. A single manifest is tagged itself. Several are pushed by digest here,
/// and their index is tagged.
async fn manifest_or_index(
    request: &Request,
    destination: &Destination,
    manifests: &[Converted],
    originals: Vec<Descriptor>,
    attestations: Vec<Descriptor>,
    index: Option<Index>,
) -> anyhow::Result<(String, Bytes)> {
    if let [one] = manifests
        && originals.is_empty()
    {
        return Ok((one.descriptor.media_type.clone(), one.bytes.clone()));
    }
    for one in manifests {
        destination
            .put(&one.descriptor.digest, &one.descriptor.media_type, &one.bytes)
            .await?;
    }

    // The originals come first: clients without Nydus support take the first match for their platform.
    let converted = manifests.iter().map(|one| index_entry(request, &one.descriptor));
    let entries = originals.into_iter().chain(converted).chain(attestations).collect();
    join(entries, index, request.oci || request.merge_platform)
}

/// Rejects the flags that do not apply to an artifact.
fn reject_image_flags(request: &Request) -> anyhow::Result<()> {
    if request.refer {
        bail!("--oci-ref needs the gzip layers of an image, and the source is an artifact: remove the flag");
    }
    if request.merge_platform {
        bail!("--merge-platform would make containerd pull the artifact instead of the image: remove the flag");
    }
    Ok(())
}

/// Copies a source image for `--merge-platform`, and fills in the platform for its entry in the target's index.
async fn copy_original(copier: Copier<'_>, found: &mut fetch::FetchedManifest) -> anyhow::Result<()> {
    copier.image(found).await?;
    copier
        .destination
        .put(&found.descriptor.digest, &found.descriptor.media_type, &found.bytes)
        .await?;
    if found.descriptor.platform.is_none() {
        let config = fetch::config(copier.origin, &found.manifest.config).await?;
        found.descriptor.platform = serde_json::from_value(config).ok();
    }
    Ok(())
}

/// Returns the index entry of a converted manifest. Beside its original, an artifact type tells the two apart.
fn index_entry(request: &Request, manifest: &Descriptor) -> Descriptor {
    let mut entry = manifest.clone();
    if request.merge_platform {
        entry.artifact_type = Some(names::NYDUS_MANIFEST.to_owned());
    }
    entry
}
