//! Reads the plain bytes of a blob. The top of the data path: `cache` <- `fetch` <- `prefetch` <- `reader`.
//!
//! A read that a source can serve never fails because of the cache.

mod store;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nydus_rafs::BlobId;

use crate::cache::{CacheDir, CachedBlob, ChunkBytes, ChunkState};
use crate::fetch::{Counters, Fetcher, ReadError};
use crate::prefetch::Prefetcher;
use crate::prefetch::readahead::{ReadAhead, continues_file};
use crate::trace::TRACE;
pub(crate) use store::{Options, Store};

/// Attempts of a read while the cache file fails. Refetched chunks are served from memory, so the second one usually
/// succeeds.
const MAX_ATTEMPTS: usize = 4;

/// One blob of one image.
#[derive(Debug)]
pub(crate) struct BlobReader {
    pub(crate) fetcher: Arc<Fetcher>,
    prefetcher: Arc<Prefetcher>,
    readahead: ReadAhead,
}

impl BlobReader {
    /// Returns the blob's id.
    pub(crate) fn id(&self) -> &BlobId {
        self.fetcher.id()
    }

    /// Returns the image's counters.
    pub(crate) fn counters(&self) -> &Arc<Counters> {
        &self.fetcher.context.counters
    }

    /// Returns the names of the blob's files in the cache directory.
    pub(crate) fn file_names(&self) -> Vec<String> {
        CacheDir::file_names(self.id(), self.fetcher.try_cached())
    }

    /// Returns whether `plain` is on disk, verified or not. Never blocks.
    pub(crate) fn is_local(&self, plain: &Range<u64>) -> bool {
        self.fetcher.try_cached().is_some_and(|cached| {
            cached
                .layout
                .covering(plain)
                .all(|at| matches!(cached.state(at), ChunkState::Ready | ChunkState::Unverified))
        })
    }

    /// Fills `buf` from `offset` on if all of it is cached; returns whether it did. Never waits for a source.
    pub(crate) fn try_read(&self, buf: &mut [u8], offset: u64) -> bool {
        let (Some(cached), Some(end)) = (self.fetcher.try_cached(), offset.checked_add(buf.len() as u64)) else {
            return false;
        };
        let plain = offset..end;
        let pin = cached.pin(&plain);
        let is_hit = pin.try_read(buf);
        if is_hit {
            self.counters().reads.add(1);
            self.counters().whole_hits.add(1);
            self.note_read(cached, pin.chunks(), &plain);
        }
        is_hit
    }

    /// Fills `buf` from `offset` on, and returns its length. Decodes on the polling thread; dropping the future
    /// releases its claims.
    pub(crate) async fn read(&self, buf: &mut [u8], offset: u64) -> Result<usize, ReadError> {
        let outside = || ReadError::Outside {
            blob: self.id().clone(),
            plain: offset..u64::MAX,
        };
        let plain = offset..offset.checked_add(buf.len() as u64).ok_or_else(outside)?;
        let read = async {
            let cached = self.cached(&plain).await?;
            self.note_read(cached, cached.layout.covering(&plain), &plain);
            let mut fetched = ChunkBytes::new();
            for _ in 0..MAX_ATTEMPTS {
                let pin = cached.pin(&plain);
                fetched.extend(self.fetch(cached, pin.chunks()).await?);
                if pin.read(buf, &fetched) {
                    return Ok(buf.len());
                }
            }
            Err(ReadError::Uncached {
                blob: self.id().clone(),
                plain: plain.clone(),
            })
        };
        self.within_deadline(&plain, read).await
    }

    /// The same with an earlier deadline, if there is one.
    pub(crate) async fn read_until(
        &self,
        buf: &mut [u8],
        offset: u64,
        until: Option<Instant>,
    ) -> Result<usize, ReadError> {
        let Some(until) = until else {
            return self.read(buf, offset).await;
        };
        let expired = ReadError::Deadline {
            blob: self.id().clone(),
            plain: offset..offset.saturating_add(buf.len() as u64),
            after: self.fetcher.context.deadline,
        };
        tokio::time::timeout_at(until.into(), self.read(buf, offset))
            .await
            .unwrap_or(Err(expired))
    }

    /// Adds bytes that were read through another image to this one's profile.
    pub(crate) fn record_read(&self, plain: &Range<u64>) {
        if let Some(cached) = self.fetcher.try_cached() {
            self.prefetcher.on_read(cached, cached.layout.covering(plain));
        }
    }

    fn note_read(&self, cached: &CachedBlob, chunks: Range<usize>, plain: &Range<u64>) {
        TRACE.record_read(self.id(), cached.chunks(chunks.clone()), plain);
        for at in chunks.clone() {
            self.fetcher.context.ledger.note_read(cached, at);
        }
        self.prefetcher.on_read(cached, chunks);
    }

    /// Fetches the chunk table if needed, and checks that it covers `plain`.
    pub(crate) async fn cached(&self, plain: &Range<u64>) -> Result<&CachedBlob, ReadError> {
        let cached = self.fetcher.cached().await?;
        if let Some(plain) = cached.layout.outside(plain) {
            return Err(ReadError::Outside {
                blob: self.id().clone(),
                plain,
            });
        }
        Ok(cached)
    }

    /// Counts a hit or miss, reports it to the prefetcher, and returns the chunks that were not ready.
    pub(crate) async fn fetch(&self, cached: &CachedBlob, chunks: Range<usize>) -> Result<ChunkBytes, ReadError> {
        // The fetch counts as a background job, because the kernel's read-ahead outlasts the system call behind it.
        let _job = self.fetcher.context.dir.jobs().begin();
        let missing = chunks
            .clone()
            .filter(|&at| cached.state(at) != ChunkState::Ready)
            .count();
        self.count_hit(missing, chunks.len());

        // If a hit in memory counted, each would move the read-ahead window by one chunk, with a request of its own.
        let is_cached =
            |at| cached.unwritten(at).is_some() || cached.state(at) == ChunkState::Ready || cached.is_in_memory(at);

        // A small file that can be copied from an older version causes no read-ahead, which would download only what
        // that version has not needed.
        let is_at_hand = |at| self.fetcher.has_donor(at) && !continues_file(cached.layout.chunk(at));
        let waits = chunks.clone().any(|at| !is_cached(at) && !is_at_hand(at));
        let miss = self.prefetcher.on_miss(&self.readahead, chunks.clone(), waits);
        let mut fetched = Ok(ChunkBytes::new());
        if missing > 0 {
            let began = Instant::now();
            fetched = self.fetcher.fetch_missing(chunks.clone()).await;
            TRACE.record_wait(self.id(), chunks, began);
        }

        // Deferred read-ahead starts here, so that it does not compete with the reader's own chunks.
        if let Some(miss) = miss.filter(|_| fetched.is_ok()) {
            miss.served();
        }
        fetched
    }

    fn count_hit(&self, missing: usize, total: usize) {
        if missing == 0 {
            self.counters().whole_hits.add(1);
        } else if missing < total {
            self.counters().partial_hits.add(1);
        }
    }

    /// Runs and counts a read. Its deadline moves on for as long as the recovery of a lost blob makes progress.
    pub(crate) async fn within_deadline<T>(
        &self,
        plain: &Range<u64>,
        read: impl Future<Output = Result<T, ReadError>>,
    ) -> Result<T, ReadError> {
        self.counters().reads.add(1);
        let deadline = self.fetcher.context.deadline;
        // The route has the same deadline and the better error, which names the sources.
        let grace = (deadline / 50).min(Duration::from_millis(500));
        let limit = deadline + grace;
        let expired = async {
            tokio::time::sleep(limit).await;
            while let Some(left) = self
                .fetcher
                .recovery_progress()
                .and_then(|last| limit.checked_sub(last.elapsed()))
            {
                tokio::time::sleep(left).await;
            }
        };
        let result = tokio::select! {
            biased;
            result = read => result,
            () = expired => Err(ReadError::Deadline { blob: self.id().clone(), plain: plain.clone(), after: deadline }),
        };
        if result.is_err() {
            self.counters().failed_reads.add(1);
        }
        result
    }
}
