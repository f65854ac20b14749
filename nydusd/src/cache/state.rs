//! The state of one chunk, in one atomic word.
//!
//! ```text
//!                 claim            commit
//!   absent ------------> claimed ---------> ready
//!   unverified ---^         |                 | read error, invalidation
//!       ^                   |                 v
//!       +------ drop -------+          absent or unverified
//! ```

use std::sync::atomic::{AtomicU32, Ordering};

const STATE: u32 = 0x03;
const MARK: u32 = 0x80;
/// The bits from here on count pins.
const PIN: u32 = 0x100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChunkState {
    Absent = 0,
    /// Recorded without a valid seal, e.g. by a killed process: the cache file's bytes are checked before use.
    Unverified = 1,
    /// Being fetched or checked.
    Claimed = 2,
    /// Verified and in the cache file; read without a lock.
    Ready = 3,
}

/// Flags for metrics, set since the chunk was opened.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Event {
    Prefetched = 0x10,
    /// Fetched by a reader's own request.
    Demanded = 0x20,
    Read = 0x40,
}

/// A chunk's state, events, read-ahead mark and pin count. Images that share the chunk share its slot.
#[derive(Debug)]
pub(crate) struct Slot(AtomicU32);

impl Slot {
    pub(super) fn new(state: ChunkState) -> Self {
        Self(AtomicU32::new(state as u32))
    }

    pub(crate) fn state(&self) -> ChunkState {
        match self.0.load(Ordering::Acquire) & STATE {
            0 => ChunkState::Absent,
            1 => ChunkState::Unverified,
            2 => ChunkState::Claimed,
            _ => ChunkState::Ready,
        }
    }

    /// Only under the lock of `Claims`.
    pub(super) fn set(&self, state: ChunkState) {
        let _ = self.0.fetch_update(Ordering::AcqRel, Ordering::Acquire, |old| Some(old & !STATE | state as u32));
    }

    pub(super) fn is_ready_unmarked(&self) -> bool {
        self.0.load(Ordering::Acquire) & (STATE | MARK) == ChunkState::Ready as u32
    }

    pub(crate) fn note(&self, event: Event) {
        // Spares hot chunks a write.
        if !self.has(event) {
            self.0.fetch_or(event as u32, Ordering::AcqRel);
        }
    }

    pub(crate) fn has(&self, event: Event) -> bool {
        self.0.load(Ordering::Relaxed) & event as u32 != 0
    }

    /// Sends the next read down the slow path, even if the chunk is ready.
    pub(crate) fn mark(&self) {
        self.0.fetch_or(MARK, Ordering::AcqRel);
    }

    /// Clears the mark; returns whether it was set.
    pub(crate) fn unmark(&self) -> bool {
        self.0.fetch_and(!MARK, Ordering::AcqRel) & MARK != 0
    }

    /// The count shares a word with the state, so one compare-and-swap can take a chunk that is both ready and unpinned.
    pub(super) fn pin(&self) {
        self.0.fetch_add(PIN, Ordering::AcqRel);
    }

    pub(super) fn unpin(&self) {
        self.0.fetch_sub(PIN, Ordering::AcqRel);
    }

    #[cfg(test)]
    pub(crate) fn pins(&self) -> u32 {
        self.0.load(Ordering::Acquire) / PIN
    }
}
