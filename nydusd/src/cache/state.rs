//! The state of one chunk in one atomic word, and the time of its last read.
//!
//! ```text
//!                 claim            commit
//!   absent ------------> claimed ---------> ready
//!   unverified ---^         |                 | read error, invalidation, eviction
//!       ^                   |                 v
//!       +------ drop -------+          absent or unverified
//! ```

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

const STATE: u32 = 0x03;
const MARK: u32 = 0x80;
const TAG_SHIFT: u32 = 8;
const TAG: u32 = 0x0f << TAG_SHIFT;
/// The bits from here on count pins.
const PIN: u32 = 0x1000;

/// The resolution of read times, in milliseconds. 32 bits of it last for eight years.
const TIME_UNIT: u64 = 64;
/// Read times count from here, in milliseconds since the epoch.
static TIME_BASE: LazyLock<u64> = LazyLock::new(|| millis(SystemTime::now()).saturating_sub(TIME_UNIT));

/// Returns milliseconds since the epoch.
pub(super) fn millis(time: SystemTime) -> u64 {
    u64::try_from(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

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

/// Flags for metrics and eviction, set since the chunk was opened.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Event {
    /// Fetched only to complete its image.
    Completed = 0x08,
    Prefetched = 0x10,
    /// Fetched by a reader's own request.
    Demanded = 0x20,
    Read = 0x40,
}

/// A chunk's state, events, read-ahead mark, tag and pin count. Images that share the chunk share its slot.
#[derive(Debug)]
pub(crate) struct Slot {
    word: AtomicU32,
    /// In [`TIME_UNIT`] since [`TIME_BASE`]; 0 if the chunk was not read or fetched since it was opened.
    last_read: AtomicU32,
}

impl Slot {
    pub(super) fn new(state: ChunkState) -> Self {
        Self {
            word: AtomicU32::new(state as u32),
            last_read: AtomicU32::new(0),
        }
    }

    pub(crate) fn state(&self) -> ChunkState {
        match self.word.load(Ordering::Acquire) & STATE {
            0 => ChunkState::Absent,
            1 => ChunkState::Unverified,
            2 => ChunkState::Claimed,
            _ => ChunkState::Ready,
        }
    }

    /// Only under the lock of `Claims`.
    pub(super) fn set(&self, state: ChunkState) {
        let _ = self.word.fetch_update(Ordering::AcqRel, Ordering::Acquire, |old| {
            Some(old & !STATE | state as u32)
        });
    }

    pub(super) fn is_evictable(&self) -> bool {
        is_evictable(self.word.load(Ordering::Acquire))
    }

    /// Makes a cached, unpinned chunk absent; returns whether it did. Only under the lock of `Claims`.
    pub(super) fn evict(&self) -> bool {
        self.word
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, |old| {
                is_evictable(old).then_some(old & !STATE)
            })
            .is_ok()
    }

    /// `now` is in milliseconds since the epoch.
    pub(super) fn touch(&self, now: u64) {
        let time = u32::try_from(now.saturating_sub(*TIME_BASE) / TIME_UNIT)
            .unwrap_or(u32::MAX)
            .max(1);
        if self.last_read.load(Ordering::Relaxed) != time {
            self.last_read.store(time, Ordering::Relaxed);
        }
    }

    pub(super) fn last_read(&self) -> Option<u64> {
        let time = u64::from(self.last_read.load(Ordering::Relaxed));
        (time > 0).then(|| *TIME_BASE + time * TIME_UNIT)
    }

    pub(super) fn is_ready_unmarked(&self) -> bool {
        self.word.load(Ordering::Acquire) & (STATE | MARK) == ChunkState::Ready as u32
    }

    pub(crate) fn note(&self, event: Event) {
        // Spares hot chunks a write.
        if !self.has(event) {
            self.word.fetch_or(event as u32, Ordering::AcqRel);
        }
    }

    pub(crate) fn has(&self, event: Event) -> bool {
        self.word.load(Ordering::Relaxed) & event as u32 != 0
    }

    /// Leaves a number from 1 to 15 for the next read.
    pub(crate) fn set_tag(&self, tag: u8) {
        let tag = (u32::from(tag) << TAG_SHIFT) & TAG;
        let _ = self
            .word
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, |old| Some(old & !TAG | tag));
    }

    /// Clears the tag and returns it; 0 if there was none.
    pub(crate) fn take_tag(&self) -> u8 {
        // Spares hot chunks a write.
        if self.word.load(Ordering::Relaxed) & TAG == 0 {
            return 0;
        }
        ((self.word.fetch_and(!TAG, Ordering::AcqRel) & TAG) >> TAG_SHIFT) as u8
    }

    /// Sends the next read down the slow path, even if the chunk is ready.
    pub(crate) fn mark(&self) {
        self.word.fetch_or(MARK, Ordering::AcqRel);
    }

    /// Clears the mark; returns whether it was set.
    pub(crate) fn unmark(&self) -> bool {
        self.word.fetch_and(!MARK, Ordering::AcqRel) & MARK != 0
    }

    /// The count shares a word with the state, so one compare-and-swap can take a chunk that is both ready and
    /// unpinned.
    pub(super) fn pin(&self) {
        self.word.fetch_add(PIN, Ordering::AcqRel);
    }

    pub(super) fn unpin(&self) {
        self.word.fetch_sub(PIN, Ordering::AcqRel);
    }

    #[cfg(test)]
    pub(crate) fn pins(&self) -> u32 {
        self.word.load(Ordering::Acquire) / PIN
    }
}

fn is_evictable(word: u32) -> bool {
    word < PIN && [ChunkState::Ready as u32, ChunkState::Unverified as u32].contains(&(word & STATE))
}
