//! The pieces that have last bypassed the page cache. Their readers and the peers of a crowd are usually a few pieces
//! behind, and a piece that was fetched ahead of a reader stays until that has passed it.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use nydus_host::sync::lock;

use super::files::Stamp;
use super::holds::Holds;
use super::pieces::Sum;

/// More than a caller's first read-ahead.
const USUAL: usize = 40;
/// Pieces that stay for readers. A reader that is further behind reads the rest from the disk.
pub(crate) const MAX_HELD: usize = 120;
/// Pieces that stay beside those.
const MIN_OTHERS: usize = 8;

/// Pieces by their sum, so none can be out of date. The newest is last.
#[derive(Debug, Default)]
pub struct RecentPieces(Mutex<VecDeque<Entry>>);

#[derive(Debug)]
struct Entry {
    sum: Sum,
    bytes: Bytes,
    added: Stamp,
    /// Those of its blob, and its number there.
    holds: Weak<Holds>,
    piece: u64,
}

impl RecentPieces {
    pub fn get(&self, sum: &Sum) -> Option<Bytes> {
        let entries = lock(&self.0);
        let entry = entries.iter().rfind(|entry| entry.sum == *sum)?;
        Some(entry.bytes.clone())
    }

    /// Adds a piece of the blob with these `holds`, and drops the oldest ones that no reader is about to read.
    pub fn put(&self, sum: Sum, bytes: Bytes, holds: &Arc<Holds>, piece: u64, now: Stamp) {
        let mut entries = lock(&self.0);
        entries.push_back(Entry {
            sum,
            bytes,
            added: now,
            holds: Arc::downgrade(holds),
            piece,
        });

        let mut held = 0;
        let mut others = Vec::new();
        for (at, entry) in entries.iter().enumerate() {
            if held < MAX_HELD && entry.is_held() {
                held += 1;
            } else {
                others.push(at);
            }
        }
        let kept = USUAL.saturating_sub(held).max(MIN_OTHERS);
        for at in others.into_iter().rev().skip(kept) {
            entries.remove(at);
        }
    }

    pub(super) fn drop_older(&self, time: Stamp) {
        lock(&self.0).retain(|entry| entry.added >= time);
    }
}

impl Entry {
    fn is_held(&self) -> bool {
        self.holds.upgrade().is_some_and(|holds| holds.contain(self.piece))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::holds::Hold;

    fn fill(recent: &RecentPieces, holds: &Arc<Holds>, pieces: std::ops::Range<u8>) {
        for piece in pieces {
            recent.put([piece; 32], Bytes::new(), holds, piece.into(), 1);
        }
    }

    fn kept(recent: &RecentPieces) -> Vec<u8> {
        (0..=u8::MAX)
            .filter(|piece| recent.get(&[*piece; 32]).is_some())
            .collect()
    }

    #[test]
    fn pieces_ahead_of_a_reader_outlast_newer_ones() {
        let recent = RecentPieces::default();
        let slow = Arc::default();
        let other = Arc::default();
        let hold = Hold::new(&slow, 10..70);
        fill(&recent, &slow, 0..70);
        fill(&recent, &other, 100..250);
        assert_eq!(kept(&recent), Vec::from_iter((10..70).chain(242..250)));

        drop(hold);
        fill(&recent, &other, 250..251);
        assert_eq!(kept(&recent).len(), USUAL);
    }

    #[test]
    fn reader_far_behind_keeps_its_nearest_pieces() {
        let recent = RecentPieces::default();
        let holds = Arc::default();
        let _hold = Hold::new(&holds, 0..1000);
        fill(&recent, &holds, 0..250);
        assert_eq!(kept(&recent), Vec::from_iter((0..120).chain(242..250)));
    }
}
