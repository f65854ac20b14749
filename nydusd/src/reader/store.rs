//! Assembles the cache, the fetchers and the prefetcher of an image into readers.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nydus_control::jobs::Jobs;
use nydus_rafs::BlobInfo;
use nydus_registry::Route;
use tokio::runtime::Handle;

use super::BlobReader;
use crate::cache::{CacheDir, CacheError};
use crate::fetch::{ChunkSource, Counters, FetchContext, Fetcher, Table};
use crate::prefetch::Prefetcher;

const UNVERIFIED: &str =
    "chunks are NOT verified: a registry or mirror can alter file contents; unset skip_verification";

/// Read settings of one image.
#[derive(Debug, Clone, smart_default::SmartDefault)]
pub(crate) struct Options {
    /// Timeout of a read. A grace of 2 %, at most 0.5 s, lets a route with the same deadline report its error.
    #[default(Duration::from_secs(60))]
    pub deadline: Duration,
    /// Chunks to fetch ahead of a sequential reader.
    #[default(8)]
    pub readahead: u32,
    /// Stored bytes of a request for adjacent chunks, and of the read-ahead after a miss (`batch_size`, `amplify_io`).
    #[default(1 << 20)]
    pub amplify: u64,
}

/// A cache directory, with the settings, counters and prefetcher of one image. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Store {
    pub(crate) context: FetchContext,
    pub(crate) prefetcher: Arc<Prefetcher>,
}

impl Store {
    pub(crate) fn on_disk(dir: PathBuf, verify: bool, runtime: Handle, jobs: Jobs) -> Result<Self, CacheError> {
        if !verify {
            tracing::warn!(dir = %dir.display(), "{UNVERIFIED}");
        }
        Ok(Self::new(CacheDir::open(dir, verify, jobs)?, runtime))
    }

    pub(crate) fn in_memory(verify: bool, runtime: Handle, jobs: Jobs) -> Self {
        tracing::info!("no cache configured; every read fetches its chunks");
        if !verify {
            tracing::warn!("{UNVERIFIED}");
        }
        Self::new(CacheDir::in_memory(verify, jobs), runtime)
    }

    fn new(dir: CacheDir, runtime: Handle) -> Self {
        let options = Options::default();
        let context = FetchContext {
            dir: Arc::new(dir),
            queues: Arc::default(),
            runtime,
            counters: Arc::default(),
            deadline: options.deadline,
            max_request: options.amplify,
            own_scope: None,
            reuse: None,
            reused: Arc::default(),
            ledger: Arc::default(),
            delays: Arc::default(),
            hedge: Arc::default(),
            ondemand: Arc::default(),
        };
        Self {
            context,
            prefetcher: Arc::new(Prefetcher::new(options.readahead, options.amplify)),
        }
    }

    /// Returns a store for another image, which shares the directory and the fetch queues.
    pub(crate) fn image(&self, options: Options, counters: Arc<Counters>) -> Self {
        let context = FetchContext {
            counters,
            deadline: options.deadline,
            max_request: options.amplify,
            reuse: None,
            reused: Arc::default(),
            ledger: Arc::default(),
            delays: Arc::default(),
            hedge: Arc::default(),
            ..self.context.clone()
        };
        Self {
            context,
            prefetcher: Arc::new(Prefetcher::new(options.readahead, options.amplify)),
        }
    }

    /// Returns whether chunks are checked against their digests.
    pub(crate) fn verifies(&self) -> bool {
        self.context.dir.verifies()
    }

    /// Returns the cache directory; empty without one.
    pub(crate) fn dir(&self) -> &Path {
        self.context.dir.path().unwrap_or(Path::new(""))
    }

    /// Returns the image's counters.
    pub(crate) fn counters(&self) -> &Arc<Counters> {
        &self.context.counters
    }

    /// Opens one of the image's blobs, without connecting to its source.
    pub(crate) fn blob(
        &self,
        info: &BlobInfo,
        table: impl Into<Table>,
        route: Route,
    ) -> Result<Arc<BlobReader>, CacheError> {
        self.blob_from(info, table.into(), Arc::new(route))
    }

    pub(super) fn blob_from(
        &self,
        info: &BlobInfo,
        table: Table,
        source: Arc<dyn ChunkSource>,
    ) -> Result<Arc<BlobReader>, CacheError> {
        let fetcher = Fetcher::open(self.context.clone(), info, table, source)?;
        let readahead = self.prefetcher.readahead(&fetcher);
        Ok(Arc::new(BlobReader {
            fetcher,
            prefetcher: self.prefetcher.clone(),
            readahead,
        }))
    }

    /// Syncs the cache, so that the next process need not verify it. Blocks.
    pub(crate) fn close(&self) {
        self.context.dir.close();
    }
}
