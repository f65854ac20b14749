//! Released paths and methods that nydusd itself does not use.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use nydus_rafs::{BlobId, BlobInfo};
use nydus_registry::Urgency;

use crate::api::client::{Client, ClientError, with_id};
use crate::api::types::FileMetrics;
use crate::cache::{self, CacheError, ChunkState, Usage};
use crate::daemon::Daemon;
use crate::fetch::{Cause, FetchPriority, ReadError};
use crate::fuse::Session;
use crate::fuse::namespace::Changed;
use crate::instance::{AnySpec, Instance, Spec};
use crate::reader::{BlobReader, Store};

pub(crate) mod api {
    /// The former home of [`server`](crate::server).
    #[deprecated(note = "use `nydusd::server`")]
    pub mod server {
        pub use crate::server::{Api, is_valid_request as understands, serve};
    }
}

pub(crate) mod cli {
    #[deprecated(note = "use `Action`")]
    pub use crate::cli::Action as Asked;
}

pub(crate) mod limits {
    #[deprecated(note = "use `limit_malloc_arenas`")]
    pub use crate::limits::limit_malloc_arenas as hoard_less_memory;
}

/// The former home of [`cache`], [`fetch`](crate::fetch) and [`reader`](crate::reader).
#[deprecated(note = "use `cache`, `fetch` and `reader`")]
pub mod store {
    use std::ops::Range;
    use std::sync::Arc;

    use tokio_util::sync::CancellationToken;

    pub use crate::cache::{CacheError as StoreError, Usage};
    use crate::config::Prefetch;
    pub use crate::fetch::{Counter, Counters, FetchTable, ReadError, Stamp, Table};
    use crate::prefetch::{BlobRange, bulk};
    pub use crate::reader::{BlobReader as Blob, Options, Store};

    /// Plain bytes of a blob to prefetch.
    #[derive(Debug, Clone)]
    pub struct Hint {
        /// The blob.
        pub blob: Arc<Blob>,
        /// The bytes.
        pub plain: Range<u64>,
    }

    /// Limits of [`prefetch`].
    #[derive(Debug, Clone)]
    pub struct PrefetchOptions {
        /// Concurrent requests.
        pub threads: usize,
        /// Stored bytes of one request, from 128 KiB to 4 MiB.
        pub merging_size: u64,
        /// Stored bytes per second, at least 16 MiB; 0 for no limit.
        pub bandwidth_rate: u64,
    }

    /// Fetches `hints` in order at the lowest priority, until done or cancelled.
    pub async fn prefetch(hints: Vec<Hint>, options: PrefetchOptions, stop: CancellationToken) {
        let PrefetchOptions {
            threads,
            merging_size: batch_size,
            bandwidth_rate: bandwidth_limit,
        } = options;
        let ranges = hints.into_iter().map(|Hint { blob, plain }| BlobRange {
            blob: blob.fetcher.clone(),
            plain,
        });
        bulk::run(
            ranges.collect(),
            Prefetch {
                threads,
                batch_size,
                bandwidth_limit,
                ..Prefetch::OFF
            },
            stop,
        )
        .await;
    }
}

#[expect(deprecated, missing_docs, reason = "the notes say what replaces them")]
impl BlobReader {
    #[deprecated(note = "use `try_read`")]
    pub fn serve(&self, buf: &mut [u8], offset: u64) -> bool {
        self.try_read(buf, offset)
    }

    #[deprecated(note = "use `try_read`, then `read`")]
    pub fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize, ReadError> {
        if self.serve(buf, offset) {
            Ok(buf.len())
        } else {
            self.fetcher.context.runtime.block_on(self.read(buf, offset))
        }
    }

    #[deprecated(note = "use `read`, which also works when the cache file fails")]
    pub fn ensure(&self, plain: Range<u64>) -> Result<(), ReadError> {
        if self.ready(plain.clone()) {
            self.counters().reads.add(1);
            self.counters().whole_hits.add(1);
            return Ok(());
        }
        self.fetcher.context.runtime.block_on(self.fill(plain, Urgency::Demand))
    }

    #[deprecated(note = "use `read`")]
    pub async fn fill(&self, plain: Range<u64>, urgency: Urgency) -> Result<(), ReadError> {
        if urgency == Urgency::Prefetch {
            let chunks = self.cached(&plain).await?.layout.covering(&plain);
            return self
                .fetcher
                .prefetch(
                    chunks,
                    self.fetcher.context.max_request,
                    FetchPriority::Bulk,
                    Cause::Whole,
                )
                .await;
        }
        let fill = async {
            let cached = self.cached(&plain).await?;
            self.fetch(cached, cached.layout.covering(&plain)).await?;
            let uncached = || ReadError::Uncached {
                blob: self.id().clone(),
                plain: plain.clone(),
            };
            self.ready(plain.clone()).then_some(()).ok_or_else(uncached)
        };
        self.within_deadline(&plain, fill).await
    }

    #[deprecated(note = "use `try_read`")]
    pub fn ready(&self, plain: Range<u64>) -> bool {
        let cached = self
            .fetcher
            .try_cached()
            .filter(|cached| cached.layout.outside(&plain).is_none());
        cached.is_some_and(|cached| {
            cached
                .layout
                .covering(&plain)
                .all(|at| cached.state(at) == ChunkState::Ready)
        })
    }

    #[deprecated(note = "use `counters`")]
    pub fn progress(&self) -> Option<(usize, usize)> {
        let cached = self.fetcher.try_cached()?;
        Some((
            cached.all().len(),
            cached.all().filter(|&at| cached.state(at) == ChunkState::Ready).count(),
        ))
    }

    #[deprecated(note = "use `read`: bytes from the file itself are not checked")]
    pub fn file(&self) -> Option<BorrowedFd<'_>> {
        Some(self.fetcher.try_cached()?.file()?.as_fd())
    }

    #[deprecated(note = "use `Bootstrap::blobs`")]
    pub fn info(&self) -> &BlobInfo {
        &self.fetcher.info
    }
}

#[expect(missing_docs, reason = "the notes say what replaces them")]
impl Store {
    #[deprecated(note = "`dir` is empty without a cache directory")]
    pub fn keeps(&self) -> bool {
        self.context.dir.path().is_some()
    }

    #[deprecated(note = "use `cache::usage`")]
    pub fn usage(&self) -> Result<Vec<Usage>, CacheError> {
        cache::usage(self.dir())
    }

    #[deprecated(note = "use `Usage::remove`")]
    pub fn remove(&self, blob: &BlobId) -> Result<(), CacheError> {
        let blobs = if self.dir().exists() {
            cache::usage(self.dir())?
        } else {
            Vec::new()
        };
        let files = blobs.into_iter().find(|usage| usage.is_of(blob));
        files
            .map_or(Ok(true), |files| files.remove())?
            .then_some(())
            .ok_or_else(|| CacheError::InUse(blob.clone()))
    }
}

#[expect(missing_docs, reason = "the notes say what replaces them")]
impl Client {
    #[deprecated(note = "use `profile`")]
    pub async fn learned_files(&self, id: Option<&str>) -> Result<serde_json::Value, ClientError> {
        self.profile(id).await
    }

    #[deprecated(note = "use `raw` with `/api/v1/metrics/files`")]
    pub async fn files_metrics(&self, id: Option<&str>) -> Result<BTreeMap<String, FileMetrics>, ClientError> {
        self.get(&with_id("/api/v1/metrics/files", id)).await
    }
}

#[expect(missing_docs, reason = "the notes say what replaces them")]
impl ClientError {
    #[deprecated(note = "use `is_unreachable`")]
    pub fn nobody_there(&self) -> bool {
        self.is_unreachable()
    }
}

#[expect(missing_docs, reason = "the notes say what replaces them")]
impl Daemon {
    #[deprecated(note = "use `start_holder`")]
    pub fn provide_for_death(&self, apisock: Option<&Path>) -> io::Result<()> {
        self.start_holder(apisock)
    }

    #[deprecated(note = "use `confirm_takeover`")]
    pub fn confirm_succession(&self) {
        self.confirm_takeover();
    }
}

#[expect(missing_docs, reason = "the notes say what replaces them")]
impl Instance {
    #[deprecated(note = "use `description`: here an object store appears as a registry without settings")]
    pub fn spec(&self) -> &Spec {
        self.released_spec.get_or_init(|| {
            let AnySpec {
                mountpoint,
                source,
                config,
                prefetch_files,
            } = self.description().clone();
            let blank = |_| nydus_registry::Config::Registry(Box::default());
            let config = config.map(|backend| backend.try_into().unwrap_or_else(blank));
            Box::new(Spec {
                mountpoint,
                source,
                config,
                prefetch_files,
            })
        })
    }
}

#[expect(missing_docs, reason = "the notes say what replaces them")]
impl Session {
    #[deprecated(note = "use `invalidate`")]
    pub fn revoke(&self, changed: &[Changed]) {
        self.invalidate(changed);
    }
}
