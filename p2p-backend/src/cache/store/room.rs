//! Keeps the cache within its limits.
//!
//! Every write measures the disk, because other programs fill it too. Eviction looks at all pieces, and so frees a batch at a time.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nydus_rafs::Digest;
use nydus_registry::private;
use nydus_registry::space::{Budget, Disk, lacks_inodes};

use super::{Pin, Store};
use crate::cache::eviction::{Candidate, Load, choose, fits};
use crate::cache::files::BlobDir;
use crate::cache::lock;
use crate::cache::pieces::{Claim, PieceSource};

/// A batch is this fraction of the cache, up to this many bytes.
const BATCH: (u64, u64) = (32, 64 << 20);
/// The block size of common file systems.
pub(super) const BLOCK: u64 = 4096;
/// Evictions for one piece that does not fit on the disk.
const FULL_DISK_TRIES: u32 = 3;

fn batch(size: u64) -> u64 {
    (size / BATCH.0).min(BATCH.1)
}

/// The last measurement.
#[derive(Debug, Clone, Copy)]
pub(super) struct Space {
    pub(super) disk: Disk,
    pub(super) budget: Budget,
}

impl Store {
    /// Returns the allocated bytes of the data directory.
    pub(crate) fn used(&self) -> u64 {
        self.dir.allocated.load(Ordering::Relaxed) + self.overhead.load(Ordering::Relaxed)
    }

    /// Returns the bytes that may be cached for good; never blocks.
    pub(crate) fn room(&self) -> u64 {
        let Space { disk, budget } = *lock(&self.space);
        let room = budget.soft.min(self.used().saturating_add(disk.available));
        if self.data_dir.is_locked() { room } else { 0 }
    }

    /// Whether this many bytes can be cached at once.
    pub(crate) fn fits(&self, size: u64) -> bool {
        fits(size, self.room())
    }

    /// Whether the disk has less than `keep_free`, or would have with `more` bytes.
    pub(crate) fn is_short_of_disk(&self, more: u64) -> bool {
        let disk = lock(&self.space).disk;
        Disk { available: disk.available.saturating_sub(more), ..disk }.is_below(self.limits.keep_free)
    }

    /// Measures the disk; the last measurement stands if the directory is gone. Blocks.
    pub(super) fn measure(&self) -> Space {
        let used = self.used();
        let disk = Disk::of(&self.dir.path).inspect_err(|error| tracing::debug!(%error, "could not measure the disk"));
        let mut space = lock(&self.space);
        if let Ok(disk) = disk {
            *space = Space { disk, budget: self.limits.budget(disk, used) };
        }
        *space
    }

    /// Stores a fully received piece if there is room, and returns whether it did. `also` writes what belongs to it. Blocks.
    pub(crate) fn keep(&self, pin: &Pin, mut claim: Claim, source: PieceSource, also: impl Fn()) -> io::Result<bool> {
        let length = pin.length(claim.piece());
        if lock(&self.evicted).remove(&pin.digest(), claim.piece()) {
            self.metrics.refetched.inc_by(length);
        }
        if pin.is_small() && lacks_inodes(&self.dir.path, self.limits.keep_free).unwrap_or(false) {
            self.free_inodes();
        }
        // A block each for the map, the attestations and the extents.
        let cost = length.next_multiple_of(BLOCK) + if pin.is_small() { 0 } else { 3 * BLOCK };
        let Some(_room) = self.make_room(cost) else {
            claim.pass();
            return Ok(false);
        };
        let mut tries = 0..FULL_DISK_TRIES;
        loop {
            let Err((returned, error)) = pin.commit(claim, source, &also) else { return Ok(true) };
            claim = returned;
            if !(private::is_full(&error) && tries.next().is_some() && self.give_up(cost)) {
                claim.pass();
                return if private::is_full(&error) { Ok(false) } else { Err(error) };
            }
        }
    }

    /// Evicts until `bytes` fit, and reserves them; blocks. None if they do not fit and must not be written.
    pub(crate) fn make_room(&self, bytes: u64) -> Option<Reservation> {
        let _alone = lock(&self.evicting);
        (self.data_dir.is_locked() && self.enforce(bytes)).then(|| {
            self.reserved.fetch_add(bytes, Ordering::Relaxed);
            Reservation { reserved: self.reserved.clone(), bytes }
        })
    }

    /// Evicts what exceeds the limits with `more` bytes, and returns whether these fit. The caller holds `evicting`.
    pub(super) fn enforce(&self, more: u64) -> bool {
        let Space { disk, budget } = self.measure();
        if more > 0 && more + self.overhead.load(Ordering::Relaxed) > budget.hard {
            return false;
        }
        // Running writes have made their room, and count twice just before they end. Only another write has to allow for them.
        let reserved = || if more > 0 { self.reserved.load(Ordering::SeqCst) } else { 0 };
        // In this order: a piece is counted as used before its reservation ends.
        let needed = || more + reserved() + self.used();
        let mut at_most = needed();
        let is_critical = disk.is_below(self.limits.min_free) && at_most > budget.hard;
        if at_most > budget.soft {
            let slack = if more > 0 { batch(budget.soft) } else { 0 };
            let (freed, took_used) = self.evict(at_most, budget, slack, |_| true);
            at_most = at_most.saturating_sub(freed);
            let is_for_disk = self.limits.quota.is_none_or(|quota| budget.hard < quota);
            if is_for_disk && (took_used || is_critical) && !self.warned.swap(true, Ordering::Relaxed) {
                tracing::warn!(
                    path = %self.data_dir.path.display(), available = disk.available, min_free = %self.limits.min_free,
                    "disk nearly full: evicting also from blobs that are being read; free some space, or lower min_free"
                );
            }
        } else if !self.is_short_of_disk(2 * batch(disk.size)) {
            self.warned.store(false, Ordering::Relaxed);
        }
        // A piece counts twice while it is being committed, so either reading may be too high.
        at_most.min(needed()) <= budget.hard
    }

    /// Evicts a batch after ENOSPC, so that the cache replaces its oldest pieces. Returns whether it could.
    fn give_up(&self, bytes: u64) -> bool {
        let _alone = lock(&self.evicting);
        let used = self.used();
        let most = used.saturating_sub(bytes);
        self.evict(used, Budget { soft: most, hard: most }, batch(used), |_| true).0 > 0
    }

    /// Evicts a batch of small blobs: each takes an inode, and they can use up those long before the bytes.
    fn free_inodes(&self) {
        let (_alone, index) = (lock(&self.evicting), self.index());
        let awake = index.awake.values().filter(|blob| blob.is_small()).map(|blob| blob.digest());
        let small: HashSet<Digest> = awake.chain(index.asleep.keys().copied()).collect();
        drop(index);
        let used = self.used();
        let budget = Budget { soft: used.saturating_sub(1), hard: u64::MAX };
        self.evict(used, budget, batch(small.len() as u64 * BLOCK), |digest| small.contains(digest));
    }

    /// Evicts pieces of the blobs that pass `selects`. Returns the freed bytes, and whether a blob in use lost some.
    pub(super) fn evict(
        &self,
        used: u64,
        budget: Budget,
        slack: u64,
        selects: impl Fn(&Digest) -> bool,
    ) -> (u64, bool) {
        let (mut candidates, mut load, retained) = (Vec::new(), Load { used, oversized: 0 }, self.retained());
        let selects = |digest: &Digest| selects(digest) && !retained.contains_key(digest);
        let index = self.index();
        let awake: Vec<_> = index.awake.values().filter(|blob| selects(&blob.digest())).cloned().collect();
        for (digest, blob) in index.asleep.iter().filter(|(digest, _)| selects(digest)) {
            let (last_read, digest, bytes) = (blob.last_read, *digest, blob.allocated);
            candidates.push(Candidate { last_read, digest, piece: 0, bytes, is_oversized: false, is_in_use: false });
        }
        drop(index);
        for blob in awake {
            let (digest, allocated) = (blob.digest(), blob.summary().allocated);
            let (is_oversized, is_in_use) = (!fits(blob.size(), budget.hard), blob.is_pinned());
            load.oversized += if is_oversized { allocated } else { 0 };
            if is_oversized || !is_in_use || used > budget.hard {
                candidates.extend(blob.evictable().into_iter().map(|(piece, last_read)| {
                    let bytes = if blob.is_small() { allocated } else { blob.length(piece).next_multiple_of(BLOCK) };
                    Candidate { last_read, digest, piece, bytes, is_oversized, is_in_use }
                }));
            }
        }
        let (mut by_blob, mut took_used) = (BTreeMap::<Digest, Vec<u64>>::new(), false);
        for candidate in choose(candidates, load, budget, slack) {
            by_blob.entry(candidate.digest).or_default().push(candidate.piece);
            took_used |= candidate.is_in_use;
        }
        let freed = by_blob.into_iter().map(|(digest, pieces)| self.evict_from(digest, pieces)).sum();
        self.report();
        (freed, took_used)
    }

    /// Returns the freed bytes.
    pub(super) fn evict_from(&self, digest: Digest, mut pieces: Vec<u64>) -> u64 {
        let note = |pieces: &[u64], bytes: u64| {
            self.metrics.evicted.inc_by(bytes);
            pieces.iter().for_each(|piece| lock(&self.evicted).insert(&digest, *piece));
            self.notify(digest, pieces.to_vec());
        };
        let asleep = self.index().remove_asleep(&self.dir, &digest, true);
        if let Some(blob) = asleep {
            note(&[0], blob.size);
            self.metrics.evictions.inc();
            return blob.allocated;
        }
        let Some(pin) = self.held(&digest) else { return 0 };
        pieces.sort_unstable();
        let freed = pin.evict(&pieces, |gone| note(gone, gone.iter().map(|piece| pin.length(*piece)).sum()));
        tracing::debug!(blob = %digest, pieces = pieces.len(), freed, "evicted");
        self.metrics.evictions.inc_by(pin.is_empty().into());
        drop(pin);
        self.remove_if_empty(digest);
        freed
    }

    /// Starts to count the bytes of a file that is not a blob's.
    pub(crate) fn allocation(&self) -> Allocation {
        Allocation { dir: self.dir.clone(), bytes: AtomicU64::new(0) }
    }
}

/// Room for bytes that are being written; released on drop.
#[derive(Debug)]
#[must_use = "dropping the reservation releases it"]
pub(crate) struct Reservation {
    reserved: Arc<AtomicU64>,
    bytes: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.reserved.fetch_sub(self.bytes, Ordering::SeqCst);
    }
}

/// Bytes on the disk that count as used until this is dropped.
#[derive(Debug)]
pub(crate) struct Allocation {
    dir: Arc<BlobDir>,
    bytes: AtomicU64,
}

impl Allocation {
    pub(crate) fn set(&self, bytes: u64) {
        self.dir.allocated.fetch_add(bytes.wrapping_sub(self.bytes.swap(bytes, Ordering::Relaxed)), Ordering::Relaxed);
    }
}

impl Drop for Allocation {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use nydus_registry::space::Limits;

    use super::*;
    use crate::cache::pieces::PIECE;
    use crate::cache::store::upkeep::Condition;

    #[test]
    fn upkeep_evicts_nothing_for_a_write_that_has_its_room() {
        let dir = tempfile::tempdir().unwrap();
        let limits = Limits { quota: Some(PIECE * 5 / 2), ..Limits::NONE };
        std::fs::create_dir(dir.path().join("blobs")).unwrap();
        let cached = Digest([1; 32]);
        std::fs::write(dir.path().join(format!("blobs/{cached}.data")), vec![1; PIECE as usize]).unwrap();
        let store = Store::open(dir.path(), limits, Arc::default()).unwrap();
        // The bytes are on the disk, and their reservation has not ended yet.
        let _room = store.make_room(PIECE).unwrap();
        let written = store.allocation();
        written.set(PIECE);
        assert!(store.is_asleep(&cached));
        store.tend(Condition::Intact);
        assert!(store.is_asleep(&cached));
    }
}
