//! The parts of a mounted image that prefetch works on.

use std::ffi::OsStr;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use nydus_control::jobs::Jobs;
use nydus_rafs::profile::paths;
use nydus_rafs::{Bootstrap, FormatError, Ino, Kind};
use nydus_registry::Route;
use nydusd_api::config::Prefetch;
use tokio_util::sync::CancellationToken;

use super::profile::{self, Profiles, Ranks, Run};
use crate::fetch::{Fetcher, MIN_WORTH, blocking};

/// Turns profiles off if set to a non-empty value.
const NO_PROFILES: &str = "NYDUSD_NO_PROFILES";

#[derive(Debug)]
pub(crate) struct Image {
    pub(crate) bootstrap: Arc<Bootstrap<Vec<u8>>>,
    pub(crate) blobs: Vec<Arc<Fetcher>>,
    pub(crate) route: Route,
    /// `None` if caching is off, which makes prefetch useless.
    pub(crate) cache_dir: Option<PathBuf>,
    pub(crate) config: Prefetch,
    pub(crate) startup_prefetch: bool,
    /// Replaces the image's prefetch table.
    pub(crate) files: Option<Vec<String>>,
    /// Where the image has a profile, if it brings one along.
    pub(crate) attached_profile: PathBuf,
    pub(crate) stop: CancellationToken,
    pub(crate) jobs: Jobs,
}

/// Plain bytes of a blob. Those outside its chunks are ignored.
#[derive(Debug, Clone)]
pub(crate) struct BlobRange {
    pub(crate) blob: Arc<Fetcher>,
    pub(crate) plain: Range<u64>,
}

impl Image {
    /// Returns whether starts are recorded and streamed. Local blobs gain nothing from that.
    pub(super) fn prefetches_startup(&self) -> bool {
        let is_enabled = self.startup_prefetch && self.config != Prefetch::REFUSED;
        is_enabled && self.cache_dir.is_some() && self.route.backend_kind().is_remote()
    }

    pub(super) fn profiles(&self) -> Option<Profiles> {
        let is_enabled = self.prefetches_startup() && std::env::var_os(NO_PROFILES).is_none_or(|off| off.is_empty());
        self.cache_dir.as_deref().filter(|_| is_enabled).map(Profiles::below)
    }

    /// Returns what earlier starts have read, on this node and in its cluster. Blocks.
    pub(super) fn recorded_runs(&self) -> Vec<Run> {
        self.profiles()
            .map(|profiles| profiles.runs(&self.route.place()))
            .unwrap_or_default()
    }

    /// Returns the ranks of the chunks in those runs and in the image's own profile. Blocks.
    pub(super) fn profile(&self) -> Ranks {
        let attached = self
            .profiles()
            .map(|_| profile::read_attached(&self.attached_profile))
            .unwrap_or_default();
        let mut ranks = nydus_rafs::profile::ranks(self.recorded_runs().into_iter().chain(attached));
        if let Err(error) = paths::follow(&self.bootstrap, &mut ranks) {
            tracing::debug!(%error, "a profile applies only to unchanged chunks");
        }
        ranks
    }

    /// Lets the queue begin at the width that the link has last allowed. It would need several round trips to get there.
    /// Blocks.
    pub(super) fn resume_link(&self) {
        if let Some((profiles, blob)) = self.profiles().zip(self.blobs.first())
            && let Some(product) = profiles.product(&blob.source.host())
        {
            blob.queue.resume(product);
        }
    }

    /// Blocks.
    pub(super) fn save_link(&self) {
        if let Some((profiles, blob)) = self.profiles().zip(self.blobs.first())
            && let Err(error) = profiles.save_product(&blob.source.host(), blob.queue.bandwidth_delay_product())
        {
            tracing::debug!(%error, "cannot save the width of the link");
        }
    }

    /// Returns the stored bytes that are worth fetching to save a reader one round trip. All blobs have the same link.
    pub(super) fn round_trip_bytes(&self) -> u64 {
        self.blobs.first().map_or(MIN_WORTH, |blob| blob.round_trip_bytes())
    }

    /// Resolves an absolute path without following symbolic links.
    pub(super) fn resolve(&self, path: &str) -> Result<Option<Ino>, FormatError> {
        let mut ino = self.bootstrap.root();
        for name in path.split('/').filter(|name| !name.is_empty()) {
            if self.bootstrap.attr(ino)?.kind != Kind::Directory {
                return Ok(None);
            }
            let Some(child) = self.bootstrap.lookup(ino, OsStr::new(name))? else {
                return Ok(None);
            };
            ino = child;
        }
        Ok(Some(ino))
    }

    /// Maps bytes of a file to its blobs.
    pub(super) fn ranges(&self, file: Ino, bytes: Range<u64>) -> Result<Vec<BlobRange>, FormatError> {
        let mut ranges = Vec::new();
        for extent in self.bootstrap.extents(file, bytes.start.min(bytes.end)..bytes.end)? {
            let extent = extent?;
            let blob = self.blobs.get(usize::from(extent.blob));
            ranges.extend(blob.map(|blob| BlobRange {
                blob: blob.clone(),
                plain: extent.plain,
            }));
        }
        Ok(ranges)
    }

    /// Runs `work`, which may walk a large tree, on a blocking thread.
    pub(super) async fn compute<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let image = self.clone();
        match blocking(move || work(&image)).await {
            Some(done) => done,
            // The runtime shuts down, and drops this task next.
            None => std::future::pending().await,
        }
    }
}
