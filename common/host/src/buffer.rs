//! Reuses the buffers of large reads and writes. A new one would be zeroed, and often faulted in page by page.

use std::ops::{Deref, DerefMut, Range};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use memmap2::{Advice, MmapMut};

use crate::sync::lock;

/// Of offsets, lengths and buffers in direct I/O.
pub(crate) const ALIGNMENT: usize = 4096;
/// Bytes of the buffers that wait for their next use. The requests of a read-ahead window end together.
const MAX_FREE: usize = 128 << 20;
/// Beyond so many of them, a buffer of another size replaces some, so that they add little to the peak.
const MAX_UNSUITABLE: usize = 32 << 20;
/// Capacities are rounded up to this, so that they recur. Smaller buffers are not reused.
const UNIT: usize = 64 << 10;
/// The unit of buffers that fill most of a huge page. In ordinary pages, a direct write is split into many requests,
/// and a virtual disk took three times as long.
const HUGE_PAGE: usize = 2 << 20;
const MIN_HUGE: usize = HUGE_PAGE / 4 * 3;

/// The most recently used is last.
static FREE: Mutex<Vec<Memory>> = Mutex::new(Vec::new());
/// The bytes of the buffers that were taken since the last [`Buffer::release_unused`].
static TAKEN: AtomicUsize = AtomicUsize::new(0);

/// Bytes that the disk can take without another copy.
#[derive(Debug, Default)]
pub struct Buffer {
    memory: Memory,
    used: Range<usize>,
}

impl Buffer {
    /// Returns an empty one. Its bytes are copied if it grows beyond `capacity`.
    pub fn with_capacity(capacity: usize) -> Self {
        let length = match capacity {
            ..UNIT => ALIGNMENT + capacity,
            UNIT..MIN_HUGE => ALIGNMENT + capacity.next_multiple_of(UNIT),
            MIN_HUGE.. => capacity.next_multiple_of(HUGE_PAGE),
        };
        TAKEN.fetch_add(length, Ordering::Relaxed);
        let mut free = lock(&FREE);
        let reused = free
            .iter()
            .rposition(|memory| memory.len() == length)
            .map(|at| free.remove(at));
        if reused.is_none() && capacity >= UNIT {
            let limit = size_of_all(&free).saturating_sub(length).max(MAX_UNSUITABLE);
            shrink(&mut free, limit);
        }
        drop(free);
        let memory = reused.unwrap_or_else(|| Memory::new(length));
        let start = memory.as_ptr().addr().next_multiple_of(ALIGNMENT) - memory.as_ptr().addr();
        Self {
            memory,
            used: start..start,
        }
    }

    /// Appends bytes.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.grow(bytes.len()).copy_from_slice(bytes);
    }

    /// Appends bytes, all of which the caller must write: they may be those of an earlier use.
    pub fn grow(&mut self, more: usize) -> &mut [u8] {
        if self.used.end + more > self.memory.len() {
            let mut larger = Self::with_capacity(self.len() + more.max(self.len()));
            larger.extend_from_slice(self);
            *self = larger;
        }
        let start = self.used.end;
        self.used.end += more;
        &mut self.memory[start..self.used.end]
    }

    /// Frees the buffers that are not in use, unless a transfer has gone through many since the last call. A daemon
    /// calls it from time to time.
    pub fn release_unused() {
        if TAKEN.swap(0, Ordering::Relaxed) < MAX_UNSUITABLE {
            lock(&FREE).clear();
        }
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.used.clone()]
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if self.memory.len() >= UNIT + ALIGNMENT {
            let mut free = lock(&FREE);
            free.push(std::mem::take(&mut self.memory));
            shrink(&mut free, MAX_FREE);
        }
    }
}

fn size_of_all(free: &[Memory]) -> usize {
    free.iter().map(|memory| memory.len()).sum()
}

/// Frees the least recently used buffers beyond `limit` bytes.
fn shrink(free: &mut Vec<Memory>, limit: usize) {
    let mut size = size_of_all(free);
    while size > limit {
        size -= free.remove(0).len();
    }
}

#[derive(Debug, smart_default::SmartDefault)]
enum Memory {
    #[default]
    Heap(Vec<u8>),
    Mapped(MmapMut),
}

impl Memory {
    fn new(length: usize) -> Self {
        if !length.is_multiple_of(HUGE_PAGE) {
            return Self::Heap(vec![0; length]);
        }
        // Linux 6.7 and newer align a mapping of such a length. Without that, only some of its pages are huge.
        let Ok(mapped) = MmapMut::map_anon(length) else {
            return Self::Heap(vec![0; ALIGNMENT + length]);
        };
        if let Err(error) = mapped.advise(Advice::HugePage) {
            tracing::trace!(%error, "the kernel has no transparent huge pages");
        }
        Self::Mapped(mapped)
    }
}

impl Deref for Memory {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Heap(bytes) => bytes,
            Self::Mapped(bytes) => bytes,
        }
    }
}

impl DerefMut for Memory {
    fn deref_mut(&mut self) -> &mut [u8] {
        match self {
            Self::Heap(bytes) => bytes,
            Self::Mapped(bytes) => bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_keeps_bytes_and_alignment() {
        let mut buffer = Buffer::default();
        let mut expected = Vec::new();
        for (value, more) in (1..).zip([1, UNIT, MIN_HUGE, 3 * HUGE_PAGE]) {
            buffer.grow(more).fill(value);
            expected.extend(vec![value; more]);
            assert!(*buffer == *expected);
            assert!(buffer.as_ptr().addr().is_multiple_of(ALIGNMENT));
        }
    }

    #[test]
    fn is_aligned_and_shows_only_its_own_bytes() {
        for (byte, length) in [(1, 3 * UNIT), (2, 5), (3, 4 * UNIT)] {
            let mut buffer = Buffer::with_capacity(3 * UNIT);
            assert!(buffer.as_ptr().addr().is_multiple_of(ALIGNMENT));
            buffer.extend_from_slice(&vec![byte; length]);
            assert!(*buffer == vec![byte; length]);
        }
    }
}
