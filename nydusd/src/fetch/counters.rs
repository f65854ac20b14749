//! Counters for `/api/v1/metrics/blobcache`.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::cache::{Counter, Stored};

/// The counters of one image.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// All reads.
    pub reads: Counter,
    /// Reads with all chunks cached.
    pub whole_hits: Counter,
    /// Reads with some chunks cached.
    pub partial_hits: Counter,
    /// Failed reads.
    pub failed_reads: Counter,
    /// Reads that joined a fetch in flight.
    pub joined: Counter,
    /// Chunks written to the cache file.
    pub chunks: Counter,
    /// Requests for waiting readers.
    pub demand_requests: Counter,
    /// Their stored bytes.
    pub demand_bytes: Counter,
    /// Requests of prefetch and read-ahead.
    pub prefetch_requests: Counter,
    /// Their stored bytes.
    pub prefetch_bytes: Counter,
    /// Their total duration.
    pub prefetch_millis: Counter,
    /// Their chunks.
    pub prefetch_chunks: Counter,
    /// Failed requests.
    pub failed_requests: Counter,
    /// Fetched chunks that failed verification.
    pub corrupt_chunks: Counter,
    /// Unverified chunks of the cache file that were checked.
    pub checked_chunks: Counter,
    /// Those of them that failed, and were fetched again.
    pub stale_chunks: Counter,
    /// Verified chunks that could not be written to the cache file.
    pub unwritten_chunks: Counter,
    /// The start of prefetch.
    pub prefetch_began: Stamp,
    /// The end of prefetch.
    pub prefetch_ended: Stamp,
}

impl Counters {
    /// Counts a fetched chunk by the place where it was stored.
    pub(crate) fn count_chunk(&self, place: Stored) {
        match place {
            Stored::File => self.chunks.add(1),
            Stored::Memory => self.unwritten_chunks.add(1),
            Stored::ByOther => {}
        }
    }
}

/// A Unix time in milliseconds; 0 if unset.
#[derive(Debug, Default)]
pub(crate) struct Stamp(AtomicU64);

impl Stamp {
    /// Sets it to now.
    pub(crate) fn mark(&self) {
        let now = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .unwrap_or_default();
        self.0
            .store(u64::try_from(now.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Sets it to now if it is unset.
    pub(crate) fn mark_once(&self) {
        if self.get() == 0 {
            self.mark();
        }
    }

    /// Returns the time.
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
