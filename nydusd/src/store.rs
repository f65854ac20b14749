//! The blobs of this node: what of them is in the cache directory, and how the rest gets there.
//!
//! A [`Store`] is one directory and what all its blobs share. A [`Blob`] is one blob as one image sees it; below, images
//! share what they agree on:
//!
//! ```text
//!   Store -- Blob (image A) --+-- Layout --- slots --+
//!        \-- Blob (image B) --+-- Layout --- slots --+-- Cache -- CacheFile  <id>.blob.data
//!                                                          |          \----- ReadyMap  <id>.chunk_map
//!                                                          \-- Claims, and those who wait
//! ```
//!
//! The promise: bytes are read, from file or memory, only after they matched the digest that *this* image names; no
//! failure is remembered; a read that a source can serve does not fail because of the cache.

#[path = "prefetch/window.rs"]
mod ahead;
#[path = "fetch/stream.rs"]
mod arrivals;
#[path = "reader.rs"]
mod blob;
#[path = "cache/view.rs"]
mod bound;
#[path = "cache/blob.rs"]
mod cache;
#[path = "cache/file.rs"]
mod cache_file;
#[path = "cache/claim.rs"]
mod claim;
#[path = "fetch/counters.rs"]
mod counters;
#[path = "fetch/error.rs"]
mod error;
#[path = "fetch/transfer.rs"]
mod fill;
#[path = "prefetch/recorder.rs"]
mod first_reads;
#[path = "prefetch/forecast.rs"]
mod forecast;
#[path = "prefetch/metrics.rs"]
mod hits;
#[path = "cache/layout.rs"]
mod layout;
#[path = "fetch/queue.rs"]
mod link;
#[path = "prefetch/bulk.rs"]
mod prefetch;
#[path = "cache/chunk_map.rs"]
mod ready;
#[path = "prefetch/related/fetcher.rs"]
mod related;
#[path = "cache/ranges.rs"]
mod runs;
#[path = "cache/memory.rs"]
mod shelf;
#[path = "fetch/source.rs"]
mod source;
#[path = "prefetch/startup.rs"]
mod startup;
#[cfg(test)]
#[path = "reader/tests.rs"]
mod tests;
#[path = "cache/usage.rs"]
mod usage;

use std::collections::HashMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use nydus_rafs::{BlobId, BlobInfo, ChunkTable};
use nydus_registry::Route;
use nydus_registry::private;
use tokio::runtime::Handle;

pub use blob::Blob;
pub use counters::{Counter, Counters, Stamp};
pub use error::{ReadError, StoreError};
pub use prefetch::{Hint, PrefetchOptions, prefetch};
pub use usage::Usage;

use bound::CachedBlob;
use cache::BlobCache;
use cache_file::CacheFile;
pub(crate) use first_reads::Recorder;
use forecast::Forecast;
pub(crate) use hits::prefetch_metrics;
use link::FetchQueue;
pub(crate) use related::{RelatedFetcher, Relation};
use shelf::MemoryFallback;
use source::Source;
pub(crate) use startup::stream_startup;

/// How long a process that had a blob open may take to die.
const LOCK_WAIT: Duration = Duration::from_millis(500);

/// How an image's blobs are read; the default is what a configuration without a word about it means.
#[derive(Debug, Clone)]
pub struct Options {
    /// How long a reader waits at most, but for a moment (2 %, at most 0.5 s) in which a route with the same deadline
    /// can say what went wrong.
    pub deadline: Duration,
    /// How many chunks are fetched ahead of a sequential reader; 0: none.
    pub readahead: u32,
    /// How many stored bytes one request for neighbouring chunks has at most, and how many are fetched after a
    /// chunk that was missed (`batch_size`, `amplify_io`); 0: only what is read.
    pub amplify: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self { deadline: Duration::from_secs(60), readahead: 8, amplify: 1 << 20 }
    }
}

/// A cache directory and the blobs open in it, as one image uses it. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Store {
    inner: Arc<Inner>,
    options: Options,
    counters: Arc<Counters>,
    reads: Arc<Recorder>,
    forecast: Arc<Forecast>,
}

/// What the blobs of a store share.
#[derive(Debug)]
struct Inner {
    /// Empty where nothing is kept.
    dir: PathBuf,
    /// Whether chunks are kept in files; else a few of them stay at hand in memory.
    keeps: bool,
    /// Whether chunks are checked against their digests.
    verify: bool,
    runtime: Handle,
    caches: Mutex<HashMap<BlobId, Vec<Weak<BlobCache>>>>,
    shelf: Arc<MemoryFallback>,
    /// By registry: a silent one must not hold up the images of others.
    links: Mutex<HashMap<String, Arc<FetchQueue>>>,
    /// How long to wait for a locked cache file. Zero once another process was seen to use the directory.
    lock_wait: Mutex<Duration>,
}

/// How a chunk table is fetched.
pub type FetchTable = dyn Fn() -> BoxFuture<'static, Result<ChunkTable, ReadError>> + Send + Sync;

/// The chunks of a blob, known or still to be fetched.
pub enum Table {
    /// The bootstrap has them all.
    Known(ChunkTable),
    /// They come from the blob, by the first read; a failure is not remembered, the next read tries again.
    Lazy(Box<FetchTable>),
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Known(table) => write!(f, "Known({} chunks)", table.all().len()),
            Self::Lazy(_) => f.write_str("Lazy"),
        }
    }
}

impl From<ChunkTable> for Table {
    fn from(table: ChunkTable) -> Self {
        Self::Known(table)
    }
}

impl Store {
    /// Uses `dir` (made if missing) as cache directory; requests run on `runtime`.
    ///
    /// A directory that cannot be used because its disk is in trouble is no error: blobs are then read through memory.
    pub fn open(dir: impl Into<PathBuf>, runtime: Handle) -> Result<Self, StoreError> {
        Self::with(dir.into(), true, runtime)
    }

    /// Like [`Store::open`], but chunks are not checked against their digests: any source can change an image.
    pub fn unverified(dir: impl Into<PathBuf>, runtime: Handle) -> Result<Self, StoreError> {
        let dir = dir.into();
        tracing::warn!(dir = %dir.display(), "chunks are NOT verified: a registry or mirror can alter file contents; unset skip_verification");
        Self::with(dir, false, runtime)
    }

    /// A store without files: every chunk is fetched again once it is no more among the last few.
    pub fn without_files(verify: bool, runtime: Handle) -> Self {
        tracing::info!("no cache configured; every read fetches its chunks");
        if !verify {
            tracing::warn!(
                "chunks are NOT verified: a registry or mirror can alter file contents; unset skip_verification"
            );
        }
        Self::of(PathBuf::new(), false, verify, runtime)
    }

    fn with(dir: PathBuf, verify: bool, runtime: Handle) -> Result<Self, StoreError> {
        let usable = private::create_dir(&dir).and_then(|()| std::fs::read_dir(&dir).map(drop));
        match usable {
            Err(error) if is_disk_trouble(&error) => {
                tracing::warn!(dir = %dir.display(), %error, "cache directory unusable; caching is disabled");
            }
            other => other.map_err(|source| StoreError::Directory { dir: dir.clone(), source })?,
        }
        Ok(Self::of(dir, true, verify, runtime))
    }

    fn of(dir: PathBuf, keeps: bool, verify: bool, runtime: Handle) -> Self {
        let inner = Inner {
            dir,
            keeps,
            verify,
            runtime,
            caches: Mutex::default(),
            shelf: Arc::default(),
            links: Mutex::default(),
            lock_wait: Mutex::new(LOCK_WAIT),
        };
        Self {
            inner: Arc::new(inner),
            options: Options::default(),
            counters: Arc::default(),
            reads: Arc::default(),
            forecast: Arc::default(),
        }
    }

    /// Returns the same store as another image uses it, with counters of its own.
    pub fn image(&self, options: Options, counters: Arc<Counters>) -> Self {
        Self { inner: self.inner.clone(), options, counters, reads: Arc::default(), forecast: Arc::default() }
    }

    /// Returns whether chunks are checked against their digests.
    pub fn verifies(&self) -> bool {
        self.inner.verify
    }

    /// Returns whether what is fetched is kept: else fetching ahead is in vain.
    pub fn keeps(&self) -> bool {
        self.inner.keeps
    }

    /// Returns the cache directory.
    pub fn dir(&self) -> &Path {
        &self.inner.dir
    }

    /// Returns the counters.
    pub fn counters(&self) -> &Arc<Counters> {
        &self.counters
    }

    /// Returns where the image's first reads are noted.
    pub(crate) fn first_reads(&self) -> &Arc<Recorder> {
        &self.reads
    }

    pub(crate) fn forecast(&self) -> &Forecast {
        &self.forecast
    }

    /// Opens a blob for an image. Opens no connection. Images share what is in the cache as far as they agree.
    ///
    /// A cache file that cannot be made or locked is no error: the blob is then read through memory.
    pub fn blob(&self, info: &BlobInfo, table: impl Into<Table>, route: Route) -> Result<Arc<Blob>, StoreError> {
        self.blob_from(info, table.into(), route.into())
    }

    fn blob_from(&self, info: &BlobInfo, table: Table, source: Source) -> Result<Arc<Blob>, StoreError> {
        let (table, cached) = match table {
            // The layout has the chunks now; a second copy would only take memory.
            Table::Known(known) => (Table::Known(ChunkTable::default()), Some(self.inner.bind(info, &known)?)),
            lazy @ Table::Lazy(_) => (lazy, None),
        };
        Ok(Blob::new(info, table, cached, source, self))
    }

    /// Brings the cache to the disk, so that the next process need not check it. Blocks for as long as that takes.
    pub fn close(&self) {
        let living: Vec<Arc<BlobCache>> = self.inner.caches().values().flatten().filter_map(Weak::upgrade).collect();
        for cache in living {
            cache.close();
        }
    }
}

/// Returns whether an error tells of a disk in trouble rather than of a wrong path.
fn is_disk_trouble(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    matches!(error.kind(), QuotaExceeded | ReadOnlyFilesystem | StorageFull) || error.raw_os_error() == Some(libc::EIO)
}

impl Inner {
    fn dir(&self) -> &Path {
        &self.dir
    }

    fn verifies(&self) -> bool {
        self.verify
    }

    fn runtime(&self) -> &Handle {
        &self.runtime
    }

    fn link(&self, source: &Source) -> Arc<FetchQueue> {
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        links.retain(|_, link| Arc::strong_count(link) > 1);
        links.entry(source.host()).or_default().clone()
    }

    fn caches(&self) -> std::sync::MutexGuard<'_, HashMap<BlobId, Vec<Weak<BlobCache>>>> {
        self.caches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Finds or makes the cache that an image with this chunk table shares.
    fn bind(&self, info: &BlobInfo, table: &ChunkTable) -> Result<CachedBlob, StoreError> {
        let chunks = layout::checked(table).map_err(|why| StoreError::Table { blob: info.id.clone(), why })?;
        let mut caches = self.caches();
        caches.retain(|_, same| {
            same.retain(|cache| cache.strong_count() > 0);
            !same.is_empty()
        });
        let same = caches.entry(info.id.clone()).or_default();
        for cache in same.iter().filter_map(Weak::upgrade) {
            if let Ok(layout) = cache.adopt(&chunks) {
                return Ok(CachedBlob { cache, layout });
            }
        }
        if !same.is_empty() {
            tracing::warn!(blob = %info.id,
                "conflicting chunk tables or unusable cache for this blob; using a separate cache file");
        }
        let size = chunks.last().map_or(0, |chunk| chunk.plain.end).max(info.plain_size);
        // In vain only once: where daemons share a directory, mounts are not to wait for each other.
        let mut lock_wait = self.lock_wait.lock().unwrap_or_else(PoisonError::into_inner);
        let wait = if same.is_empty() { *lock_wait } else { Duration::ZERO };
        let opened = if self.keeps { CacheFile::open(&self.dir, &info.id, size, wait) } else { Ok(None) };
        let file = match opened {
            Ok(Some(file)) => {
                if same.is_empty() && !file.is_first() {
                    *lock_wait = Duration::ZERO;
                    tracing::info!(blob = %info.id, path = %file.path().display(),
                        "cache file locked by another process; using a separate cache file");
                }
                Some(file)
            }
            Ok(None) if !self.keeps => None,
            Ok(None) => {
                tracing::warn!(blob = %info.id, dir = %self.dir.display(), "too many cache files for this blob; caching is disabled for it");
                None
            }
            Err(error) => {
                tracing::warn!(blob = %info.id, dir = %self.dir.display(), %error, "cannot open cache file; caching is disabled for this blob");
                None
            }
        };
        let kept = file.is_some();
        let fresh = |file| Arc::new(BlobCache::new(info.id.clone(), file, self.shelf.clone(), self.verify));
        let cache = fresh(file);
        if let Ok(layout) = cache.adopt(&chunks) {
            if kept {
                same.push(Arc::downgrade(&cache));
            }
            return Ok(CachedBlob { cache, layout });
        }
        // Its map can be neither read nor changed; without a file nothing stands in the way.
        let cache = fresh(None);
        match cache.adopt(&chunks) {
            Ok(layout) => Ok(CachedBlob { cache, layout }),
            Err(_) => Err(StoreError::Table { blob: info.id.clone(), why: "it is inconsistent".into() }),
        }
    }
}
