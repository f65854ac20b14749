//! The requests in progress, for interrupts and for the API.
//!
//! A thread records its current request in its slot, with plain atomic stores. A parked read keeps the slot, and the
//! thread takes another.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

use nydus_host::sync::lock;
use nydusd_api::types::Inflight;

use super::requests::SharedSlot;

/// One request in progress.
#[derive(Debug, Default)]
pub(crate) struct Slot {
    unique: AtomicU64,
    node: AtomicU64,
    opcode: AtomicU32,
    since: AtomicU64,
    interrupted: AtomicU64,
    /// The request's copy in shared memory, if failover is possible.
    shared_slot: Option<SharedSlot>,
}

impl Slot {
    pub(crate) fn begin(&self, unique: u64, opcode: u32, node: u64) {
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs();
        self.opcode.store(opcode, Ordering::Relaxed);
        self.node.store(node, Ordering::Relaxed);
        self.since.store(now, Ordering::Relaxed);
        self.unique.store(unique, Ordering::Release);
    }

    /// Marks a request as answered.
    pub(crate) fn end(&self, unique: u64) {
        self.unique.store(0, Ordering::Release);
        if let Some(shared_slot) = &self.shared_slot {
            shared_slot.answered(unique);
        }
    }

    /// Keeps the holder from counting the request as hung while it is parked.
    pub(crate) fn stop_hang_timer(&self) {
        if let Some(shared_slot) = &self.shared_slot {
            shared_slot.stop_hang_timer();
        }
    }

    pub(crate) fn restart_hang_timer(&self) {
        if let Some(shared_slot) = &self.shared_slot {
            shared_slot.restart_hang_timer();
        }
    }

    pub(crate) fn shared_slot(&self) -> Option<&SharedSlot> {
        self.shared_slot.as_ref()
    }

    /// Returns whether the reader of the request `unique` got a signal.
    pub(crate) fn is_interrupted(&self, unique: u64) -> bool {
        self.interrupted.load(Ordering::Acquire) == unique
    }

    /// Records a signal if the request is in this slot, and returns whether it is.
    pub(crate) fn interrupt(&self, unique: u64) -> bool {
        if self.unique.load(Ordering::Acquire) != unique {
            return false;
        }
        if let Some(shared_slot) = &self.shared_slot {
            shared_slot.interrupted(unique);
        }
        self.interrupted.store(unique, Ordering::Release);
        true
    }
}

/// The slots of a session, keyed by address. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Slots(Arc<Mutex<HashMap<usize, Arc<Slot>>>>);

impl Slots {
    pub(crate) fn add(&self, shared_slot: Option<SharedSlot>) -> Arc<Slot> {
        let slot = Arc::new(Slot {
            shared_slot,
            ..Slot::default()
        });
        self.lock().insert(Arc::as_ptr(&slot).addr(), slot.clone());
        slot
    }

    pub(crate) fn remove(&self, slot: &Arc<Slot>) {
        self.lock().remove(&Arc::as_ptr(slot).addr());
    }

    /// Interrupts the request `unique`; returns whether it is in progress.
    pub(crate) fn interrupt(&self, unique: u64) -> bool {
        self.lock().values().any(|slot| slot.interrupt(unique))
    }

    /// Returns the requests in progress.
    pub(crate) fn inflight(&self) -> Vec<Inflight> {
        let busy = |slot: &Arc<Slot>| {
            let unique = slot.unique.load(Ordering::Acquire);
            (unique != 0).then(|| Inflight {
                inode: slot.node.load(Ordering::Relaxed),
                opcode: slot.opcode.load(Ordering::Relaxed),
                unique,
                timestamp_secs: slot.since.load(Ordering::Relaxed),
            })
        };
        self.lock().values().filter_map(busy).collect()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, HashMap<usize, Arc<Slot>>> {
        lock(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupt_hits_only_its_request() {
        let slots = Slots::default();
        let slot = slots.add(None);
        slot.begin(6, 15, 1);
        assert!(!slots.interrupt(4) && !slot.is_interrupted(6));
        assert!(slots.interrupt(6) && slot.is_interrupted(6));
        slot.end(6);
        slot.begin(8, 15, 1);
        assert!(!slot.is_interrupted(8));
        assert!(slots.interrupt(8) && slot.is_interrupted(8));
        assert_eq!(slots.inflight().len(), 1);
        slots.remove(&slot);
        assert_eq!(slots.inflight().len(), 0);
    }
}
