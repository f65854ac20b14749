//! The pieces that have last bypassed the page cache. Their readers and the peers of a crowd are usually a few pieces behind.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use nydus_host::sync::lock;

use super::files::Stamp;
use super::pieces::Sum;

/// More than a caller's first read-ahead.
const MIN_CAPACITY: usize = 40;
/// A caller that is further behind reads the disk.
const MAX_CAPACITY: usize = 128;

/// Pieces by their sum, so none can be out of date.
#[derive(Debug, Default)]
pub(super) struct RecentPieces {
    /// The newest is last.
    pieces: Mutex<VecDeque<(Sum, Bytes, Stamp)>>,
    read_ahead: AtomicUsize,
}

impl RecentPieces {
    pub(super) fn get(&self, sum: &Sum) -> Option<Bytes> {
        lock(&self.pieces).iter().rfind(|(own, ..)| own == sum).map(|(_, bytes, _)| bytes.clone())
    }

    pub(super) fn put(&self, sum: Sum, bytes: Bytes, now: Stamp) {
        let capacity = self.read_ahead.load(Ordering::Relaxed).clamp(MIN_CAPACITY, MAX_CAPACITY);
        let mut pieces = lock(&self.pieces);
        while pieces.len() >= capacity {
            pieces.pop_front();
        }
        pieces.push_back((sum, bytes, now));
    }

    /// Keeps so many pieces, until all have expired.
    pub(super) fn widen(&self, pieces: usize) {
        self.read_ahead.fetch_max(pieces, Ordering::Relaxed);
    }

    pub(super) fn drop_older(&self, time: Stamp) {
        let mut pieces = lock(&self.pieces);
        pieces.retain(|(.., added)| *added >= time);
        if pieces.is_empty() {
            self.read_ahead.store(0, Ordering::Relaxed);
        }
    }
}
