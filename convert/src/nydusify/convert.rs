//! `nydusify convert`: converts an image, or an artifact of files, to RAFS. Source and target are in a registry or an
//! OCI layout.
//!
//! Each platform is pushed and verified in turn. The manifest is tagged last, so clients never see a partial image.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use nydus_rafs::Algorithm;
use nydus_registry::registry::Reference;
use nydus_registry::store::Bucket;
use serde::Serialize;

pub use super::cache::BuildCache;
use super::cache::Cache;
use super::conversion::Conversion;
use super::dictionary::ChunkDict;
use super::draft::join;
pub use super::fetch::PlatformFilter;
use super::layer::BuildContext;
use super::location::Location;
use super::marker::UploadMarker;
use super::progress::Progress;
use super::push::Destination;
use super::store::{Blobs, Store};
use super::{artifact, copy, fetch, lost_profile};
pub use crate::compat::fetch::*;
use crate::oci::{Descriptor, Platform, names};
use crate::recipe::Recipe;

pub(super) const VERIFY_FAILED: &str =
    "verification failed: the pushed image differs from the source; nothing was tagged";

/// The arguments of [`convert`].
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
    /// The chunk settings.
    pub recipe: Recipe,
    /// An existing directory for spool files.
    pub work_dir: PathBuf,
    /// The chunk dictionary.
    pub dictionary: Option<ChunkDict>,
    /// References the original layers instead of repacking them.
    pub refer: bool,
    /// Converts Docker media types to OCI ones.
    pub oci: bool,
    /// Lists the original images beside the converted ones in the target's index.
    pub merge_platform: bool,
    /// Sets the source manifest as the subject of the converted one.
    pub referrer: bool,
    /// The prefetch patterns. If empty, the startup files are predicted from the image's command.
    pub prefetch: Vec<PathBuf>,
    /// Checks the layers' diff IDs, and reads the pushed image back to compare it with the source.
    pub verify: bool,
}

/// The further arguments of [`convert_with`].
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The build cache.
    pub cache: Option<BuildCache>,
    /// The object store with the blobs of a Nydus source.
    pub source_store: Option<Bucket>,
    /// The object store that receives the blobs.
    pub store: Option<Store>,
}

/// Sizes and timings of a conversion.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Metrics {
    /// Bytes of the source's layers, as stored.
    pub source_image_size: u64,
    /// Bytes of the target's layers, as stored.
    pub target_image_size: u64,
    /// Nanoseconds until the source's manifests were read; layers are read while they are converted.
    pub source_pull_elapsed: u64,
    /// Nanoseconds from then until all layers were converted and their blobs pushed.
    pub conversion_elapsed: u64,
    /// Nanoseconds for everything that was pushed after that.
    pub target_push_elapsed: u64,
    /// Nanoseconds spent only on verification, at the end; 0 without verification.
    pub verify_elapsed: u64,
    /// CPU nanoseconds of verification, most of them overlapped with conversion.
    pub verify_cpu: u64,
}

pub(super) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Converts and pushes an image, and returns its digest.
///
/// # Errors
///
/// If the source cannot be read, a push fails, or the pushed image differs from the source.
pub async fn convert(request: &Request, progress: &Progress, metrics: &mut Metrics) -> anyhow::Result<String> {
    convert_with(request, &Options::default(), progress, metrics).await
}

/// Like [`convert`], with options.
pub async fn convert_with(
    request: &Request,
    options: &Options,
    progress: &Progress,
    metrics: &mut Metrics,
) -> anyhow::Result<String> {
    let start = Instant::now();
    if request.target.digest().is_some() {
        bail!("the target {} names a digest; name a tag", request.target);
    }
    let (found, index) = fetch::manifests(&request.origin, request.source.target(), &request.wanted, false)
        .await
        .with_context(|| format!("reading {}", request.source))?;
    metrics.source_pull_elapsed = nanos(start.elapsed());
    if found.iter().any(|found| artifact::is_artifact(&found.manifest)) {
        if request.refer {
            bail!("--oci-ref needs the gzip layers of an image, and the source is an artifact: remove the flag");
        }
        if request.merge_platform {
            bail!("--merge-platform would make containerd pull the artifact instead of the image: remove the flag");
        }
    }
    let found = found
        .into_iter()
        .map(|found| artifact::per_platform(found, &request.wanted));
    let found = found.collect::<anyhow::Result<Vec<_>>>()?;
    let mut kept: Vec<_> = found.iter().flatten().map(|found| found.descriptor.clone()).collect();
    let build = BuildContext::of(request).await?;
    let cache = match &options.cache {
        Some(settings) => Cache::open(settings, options.store.as_ref().map(|store| store.bucket.place())).await?,
        None => None,
    };
    let destination = Destination::new(request.destination.clone(), request.target.clone(), &request.origin);
    let destination = Destination {
        store: options.store.clone(),
        ..destination
    };
    let source_blobs = Blobs::of(&request.origin, options.source_store.as_ref());
    // Uploads start before the digest is known only if the target cannot have the blob yet, and the marker for the next
    // run was written.
    let marker = UploadMarker::new(&request.work_dir, &request.destination);
    let may_stream = !request.refer && options.store.is_none();
    let upload_early = may_stream && !marker.exists() && destination.is_new().await && marker.create().is_ok();
    let mut manifests = Vec::new();
    let mut originals = Vec::new();
    for mut found in found.into_iter().flatten() {
        if request.merge_platform {
            copy::image(&request.origin, &destination, &found, &request.work_dir, progress).await?;
            destination
                .put(&found.descriptor.digest, &found.descriptor.media_type, &found.bytes)
                .await?;
            if found.descriptor.platform.is_none() {
                let config = fetch::config(&request.origin, &found.manifest.config).await?;
                found.descriptor.platform = serde_json::from_value(config).ok();
            }
            originals.push(found.descriptor.clone());
        }
        let platform = found
            .descriptor
            .platform
            .as_ref()
            .map_or_else(String::new, Platform::to_string);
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
        manifests.push(converted.with_context(|| {
            if platform.is_empty() {
                "converting".to_owned()
            } else {
                format!("converting {platform}")
            }
        })?);
    }
    let pushing = Instant::now();
    match cache {
        Some(cache) if request.verify => cache.save(&destination, &request.work_dir).await,
        Some(_) => tracing::warn!("build cache not updated: it records only verified layers (--no-verify)"),
        None => {}
    }
    // An attestation describes the original, so it stays only where that does.
    let attestations = copy::attestations(
        &request.origin,
        &destination,
        index.as_ref(),
        &originals,
        &request.work_dir,
        progress,
    )
    .await?;
    kept.extend_from_slice(&attestations);
    copy::name_omissions(index.as_ref(), &kept);
    let (media_type, bytes) = match (manifests.as_slice(), originals.is_empty()) {
        ([one], true) => (one.descriptor.media_type.clone(), one.bytes.clone()),
        (several, _) => {
            for one in several {
                destination
                    .put(&one.descriptor.digest, &one.descriptor.media_type, &one.bytes)
                    .await?;
            }
            // The originals come first: clients without Nydus support take the first match for their platform.
            let converted = several.iter().map(|one| match request.merge_platform {
                true => Descriptor {
                    artifact_type: Some(names::NYDUS_MANIFEST.to_owned()),
                    ..one.descriptor.clone()
                },
                false => one.descriptor.clone(),
            });
            let entries = originals.into_iter().chain(converted).chain(attestations).collect();
            join(entries, index, request.oci || request.merge_platform)?
        }
    };
    lost_profile::warn_of_replaced(request, &kept).await;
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
