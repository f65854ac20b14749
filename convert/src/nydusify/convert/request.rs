//! What a conversion in either direction takes and reports.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use nydus_rafs::Programs32;
use nydus_registry::registry::Reference;
use serde::Serialize;

use super::dictionary::ChunkDict;
use crate::nydusify::source::layer::BuildContext;
use crate::nydusify::transfer::fetch::PlatformFilter;
use crate::nydusify::transfer::location::Location;
use crate::oci::Descriptor;
use crate::pack::Pool;
use crate::recipe::Recipe;

pub(crate) const VERIFY_FAILED: &str =
    "verification failed: the pushed image differs from the source; nothing was tagged";

/// The arguments of [`convert`](super::convert).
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

impl BuildContext {
    /// Starts the worker threads of a conversion, and loads its chunk dictionary.
    pub(crate) async fn of(request: &Request) -> anyhow::Result<Self> {
        Ok(Self {
            pool: Arc::new(Pool::for_this_machine().context("starting worker threads")?),
            recipe: request.recipe,
            refer: request.refer,
            dictionary: match &request.dictionary {
                Some(known) => Arc::new(known.load(request.recipe).await?),
                None => Arc::default(),
            },
            work_dir: Arc::from(request.work_dir.as_path()),
            runnable: Programs32::ALL,
        })
    }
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

impl Metrics {
    /// Records the time until the blobs were pushed, and the rest of `total` as the push of what follows them.
    pub(super) fn record_conversion(&mut self, blobs_pushed: Duration, total: Duration) {
        self.conversion_elapsed += nanos(blobs_pushed);
        self.target_push_elapsed += nanos(total.saturating_sub(blobs_pushed));
    }
}

pub(super) fn total_size(layers: &[Descriptor]) -> u64 {
    layers.iter().map(|layer| layer.size).sum()
}

pub(super) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
