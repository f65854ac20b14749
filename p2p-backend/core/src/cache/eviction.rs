//! Chooses the pieces to evict, and recognizes those that come back.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};

use nydus_host::space::Budget;
use nydus_rafs::Digest;

use super::files::Stamp;

/// Evicted pieces that are remembered at least: 56 GiB of whole ones.
const REMEMBERED: usize = 57_344;

/// Whether a blob of `size` bytes can be cached whole in `room`, with its map and the mirror's state.
pub(super) fn fits(size: u64, room: u64) -> bool {
    size <= usable(room)
}

/// Returns the part of `room` that blobs can fill.
pub(super) fn usable(room: u64) -> u64 {
    room - room / 10
}

/// Returns the least room into which `size` bytes fit.
pub(super) fn needed_room(size: u64) -> u64 {
    size.saturating_add(size.div_ceil(9))
}

/// A ready piece that no reader is about to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Candidate {
    pub last_read: Stamp,
    pub digest: Digest,
    pub piece: u64,
    /// What its eviction frees.
    pub bytes: u64,
    /// Its blob cannot be cached whole.
    pub(super) is_oversized: bool,
    /// Its blob is being read, or is likely to be soon.
    pub(super) is_in_use: bool,
}

/// The bytes of a cache.
#[derive(Debug, Clone, Copy)]
pub(super) struct Load {
    pub used: u64,
    /// Those of blobs that cannot be cached whole, and of running writes.
    pub(super) oversized: u64,
}

/// Returns the pieces to evict, so that the cache is `slack` below each limit that it exceeds. The least recently read
/// go first, in turn
///
/// 1. of oversized blobs, while these take more than half of the room: one pass over such a blob would displace
///    everything else;
/// 2. of blobs that are not being read;
/// 3. of any blob, if the hard limit is still exceeded.
pub(crate) fn choose(mut candidates: Vec<Candidate>, load: Load, budget: Budget, slack: u64) -> Vec<Candidate> {
    candidates.sort_unstable_by_key(|candidate| (candidate.last_read, candidate.piece));
    let mut used = load.used;
    let mut chosen = Vec::new();
    let mut take = |used: &mut u64, to: u64, may_go: fn(&Candidate) -> bool| {
        candidates.retain(|candidate| {
            let goes = *used > to && may_go(candidate);
            if goes {
                *used = used.saturating_sub(candidate.bytes);
                chosen.push(*candidate);
            }
            !goes
        });
    };
    let below = |limit: u64| limit.saturating_sub(slack);

    if used > budget.soft {
        let excess = load.oversized.saturating_sub(budget.soft / 2);
        take(
            &mut used,
            below(budget.soft).max(load.used.saturating_sub(excess)),
            |piece| piece.is_oversized,
        );
    }
    if used > budget.soft {
        take(&mut used, below(budget.soft), |piece| !piece.is_in_use);
    }
    if used > budget.hard {
        take(&mut used, below(budget.hard), |_| true);
    }
    chosen
}

/// The hashes of recently evicted pieces.
#[derive(Debug, Default)]
pub(super) struct Evicted {
    hasher: RandomState,
    newer: HashSet<u64>,
    older: HashSet<u64>,
}

impl Evicted {
    pub(crate) fn insert(&mut self, digest: &Digest, piece: u64) {
        if self.newer.len() >= REMEMBERED {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(self.hasher.hash_one((digest, piece)));
    }

    /// Returns whether the piece was among them.
    pub(crate) fn remove(&mut self, digest: &Digest, piece: u64) -> bool {
        let hash = self.hasher.hash_one((digest, piece));
        self.newer.remove(&hash) | self.older.remove(&hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pieces of one byte, oldest first: `i` is idle, `u` in use, `o` oversized and in use. Returns the numbers of the
    /// evicted ones.
    fn evicted(pieces: &str, soft: u64, hard: u64, slack: u64) -> Vec<u64> {
        let candidate = |(piece, kind)| Candidate {
            last_read: piece,
            digest: Digest([0; 32]),
            piece,
            bytes: 1,
            is_oversized: kind == 'o',
            is_in_use: kind != 'i',
        };
        let load = Load {
            used: pieces.len() as u64,
            oversized: pieces.matches('o').count() as u64,
        };
        let chosen = choose(
            (0..).zip(pieces.chars()).map(candidate).collect(),
            load,
            Budget { soft, hard },
            slack,
        );
        chosen.iter().map(|candidate| candidate.piece).collect()
    }

    #[test]
    fn idle_pieces_go_before_those_in_use() {
        assert_eq!(evicted("uiui", 4, 4, 2), [0; 0]);
        assert_eq!(evicted("uiui", 3, 3, 0), [1]);
        assert_eq!(evicted("uiui", 3, 3, 1), [1, 3]);
        assert_eq!(
            evicted("uiui", 0, 2, 0),
            [1, 3],
            "only the hard limit takes what is being read"
        );
        assert_eq!(evicted("uiui", 0, 1, 0), [1, 3, 0]);
    }

    #[test]
    fn oversized_blobs_get_half_of_the_room() {
        assert_eq!(evicted("iiiiioo", 6, 6, 0), [0]);
        assert_eq!(evicted("iiioooo", 6, 6, 2), [3]);
        assert_eq!(evicted("ioooooo", 6, 6, 1), [1, 2]);
    }
}
