//! The pieces of a blob that readers are about to read. They are not evicted, and stay in memory if there is room.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use nydus_host::sync::lock;

/// Those of one blob, by the ID of each [`Hold`].
#[derive(Debug, Default)]
pub struct Holds(Mutex<HashMap<u64, Range<u64>>>);

impl Holds {
    pub(super) fn contain(&self, piece: u64) -> bool {
        lock(&self.0).values().any(|pieces| pieces.contains(&piece))
    }

    pub fn ranges(&self) -> Vec<Range<u64>> {
        lock(&self.0).values().cloned().collect()
    }
}

/// Protects pieces until it is dropped.
#[derive(Debug)]
pub(crate) struct Hold {
    holds: Arc<Holds>,
    id: u64,
}

impl Hold {
    pub(crate) fn new(holds: &Arc<Holds>, pieces: Range<u64>) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let hold = Self {
            holds: holds.clone(),
            id: NEXT.fetch_add(1, Ordering::Relaxed),
        };
        hold.move_to(pieces);
        hold
    }

    pub(crate) fn move_to(&self, pieces: Range<u64>) {
        lock(&self.holds.0).insert(self.id, pieces);
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        lock(&self.holds.0).remove(&self.id);
    }
}
