//! The pieces that have last bypassed the page cache. Their readers and the peers of a crowd are usually a few pieces
//! behind.

use std::collections::VecDeque;
use std::sync::Mutex;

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
    /// The most pieces that a caller needs, and when it has last said so.
    needed: Mutex<(usize, Stamp)>,
}

impl RecentPieces {
    pub(super) fn get(&self, sum: &Sum) -> Option<Bytes> {
        lock(&self.pieces)
            .iter()
            .rfind(|(own, ..)| own == sum)
            .map(|(_, bytes, _)| bytes.clone())
    }

    pub(super) fn put(&self, sum: Sum, bytes: Bytes, now: Stamp) {
        let capacity = lock(&self.needed).0.clamp(MIN_CAPACITY, MAX_CAPACITY);
        let mut pieces = lock(&self.pieces);
        while pieces.len() >= capacity {
            pieces.pop_front();
        }
        pieces.push_back((sum, bytes, now));
    }

    /// Keeps so many pieces, for as long as one that is put now.
    pub(super) fn raise_capacity(&self, pieces: usize, now: Stamp) {
        let mut needed = lock(&self.needed);
        *needed = (*needed).max((pieces.min(MAX_CAPACITY), now));
    }

    pub(super) fn drop_older(&self, time: Stamp) {
        lock(&self.pieces).retain(|(.., added)| *added >= time);
        let mut needed = lock(&self.needed);
        if needed.1 < time {
            needed.0 = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capacity_returns_while_pieces_keep_coming() {
        let recent = RecentPieces::default();
        let fill = |now| {
            (0..=u8::MAX).for_each(|byte| recent.put([byte; 32], Bytes::new(), now));
            lock(&recent.pieces).len()
        };
        recent.raise_capacity(1000, 1);
        assert_eq!(fill(2), MAX_CAPACITY);
        recent.drop_older(2);
        assert_eq!(fill(3), MIN_CAPACITY);
    }
}
