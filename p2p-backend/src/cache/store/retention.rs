//! Blobs that are pinned or put, and so are neither evicted nor offloaded.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nydus_rafs::Digest;
use nydus_registry::space::Size;

use super::room::BLOCK;
use super::{Pin, Store};
use crate::cache::eviction::fits;
use crate::cache::lock;

/// Blobs with their sizes.
pub(crate) type Retained = HashMap<Digest, u64>;

fn cost(blobs: &Retained) -> u64 {
    blobs.values().fold(0, |sum, size| sum.saturating_add(size.div_ceil(BLOCK).saturating_mul(BLOCK)))
}

impl Store {
    pub(crate) fn retained(&self) -> Arc<Retained> {
        lock(&self.retained).clone()
    }

    /// Replaces the retained blobs. No eviction that has chosen one of them is running afterwards. Blocks.
    pub(crate) fn retain(&self, blobs: Retained) {
        let _alone = lock(&self.evicting);
        *lock(&self.retained) = Arc::new(blobs);
    }

    /// Returns why these blobs cannot be retained in place of the present ones, if they cannot. Blocks.
    pub(crate) fn refuses_to_retain(&self, blobs: &Retained) -> Option<String> {
        let (all, before, space) = (cost(blobs), cost(&self.retained()), self.measure());
        let (more, held) = (Size(all.saturating_sub(before)), Size(before));
        let (half, on_disk) =
            (self.limits.quota.map_or(u64::MAX, |quota| quota / 2), self.used().saturating_add(space.disk.available));
        if all <= before {
            None
        } else if all > half {
            let limit =
                format!("pinned and put data may take half of the mirror's quota, {}, and takes {held}", Size(half));
            Some(format!("no room for {more}: {limit}; raise `quota`, or use `nydusctl cache unpin` or `rm`"))
        } else if !self.is_locked() || !fits(all, space.budget.hard.min(on_disk)) {
            let (path, free) = (self.data_dir.path.display(), Size(space.disk.available));
            Some(format!(
                "no room for {more} in {path}: its disk has {free} free, and min_free is {}; free some space",
                self.limits.min_free
            ))
        } else {
            None
        }
    }

    /// Drops the pieces of a blob that only nydusd has, so that they are fetched again. Blocks.
    pub(crate) fn reclaim(&self, pin: &Pin) {
        let pieces = pin.offloaded();
        if !pieces.is_empty() {
            pin.evict(&pieces, |gone| self.notify(pin.digest(), gone.to_vec()));
        }
    }

    pub(super) fn warn_of_retained(&self) {
        let (retained, space) = (cost(&self.retained()), *lock(&self.space));
        let breaks = retained > 0 && self.used() > space.budget.soft && self.is_short_of_disk(0);
        if breaks && !self.warned_of_retained.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                path = %self.data_dir.path.display(), retained, available = space.disk.available, keep_free = %self.limits.keep_free,
                "pinned and put data is not evicted, and the disk has less than keep_free; free some space, or use `nydusctl cache unpin` or `rm`"
            );
        } else if !self.is_short_of_disk(0) {
            self.warned_of_retained.store(false, Ordering::Relaxed);
        }
    }
}
