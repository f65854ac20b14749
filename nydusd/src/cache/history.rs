//! Counts what eviction costs, and what reuse saves.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use nydus_host::sync::lock;
use nydus_rafs::BlobId;

use super::ranges;

/// A monotonic counter.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The counters are in bytes since the process started.
#[derive(Debug, Default)]
pub(crate) struct History {
    pub(crate) evicted: Counter,
    /// The part of that which went for lack of room, and not by an operator's command.
    pub(crate) displaced: Counter,
    pub(crate) refetched: Counter,
    /// Fetched without room in the cache.
    pub(crate) uncached: Counter,
    /// Copied from donors.
    pub(crate) reused: Counter,
    /// The plain bytes that were ever evicted from the blobs of mounted images, merged.
    ranges: Mutex<HashMap<BlobId, Vec<Range<u64>>>>,
}

impl History {
    fn ranges(&self) -> MutexGuard<'_, HashMap<BlobId, Vec<Range<u64>>>> {
        lock(&self.ranges)
    }

    pub(super) fn note_eviction(&self, blob: &BlobId, plain: &[Range<u64>]) {
        self.evict_with(blob, || plain.to_vec());
    }

    /// Notes and returns the ranges that `evict` makes absent. A fetch of one of them cannot be noted in between.
    pub(super) fn evict_with(&self, blob: &BlobId, evict: impl FnOnce() -> Vec<Range<u64>>) -> Vec<Range<u64>> {
        let mut all = self.ranges();
        let plain = evict();
        let ranges = all.entry(blob.clone()).or_default();
        *ranges = ranges::merge([ranges, &plain[..]].concat());
        plain
    }

    pub(super) fn note_fetch(&self, blob: &BlobId, plain: &Range<u64>) {
        if self
            .ranges()
            .get(blob)
            .is_some_and(|evicted| ranges::overlaps(evicted, plain))
        {
            self.refetched.add(plain.end - plain.start);
        }
    }

    pub(crate) fn has_evicted(&self, blob: &BlobId) -> bool {
        self.ranges().get(blob).is_some_and(|evicted| !evicted.is_empty())
    }

    pub(super) fn retain(&self, is_mounted: impl Fn(&BlobId) -> bool) {
        self.ranges().retain(|blob, _| is_mounted(blob));
    }
}
