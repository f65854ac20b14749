//! Reuses the buffers of large reads and writes. A new one would be zeroed, and often faulted in page by page.

use std::ops::{Deref, Range};
use std::sync::Mutex;

use crate::sync::lock;

/// Of offsets, lengths and buffers in direct I/O.
pub(crate) const ALIGNMENT: usize = 4096;
/// Bytes of the buffers that wait for their next use.
const MAX_FREE: usize = 40 << 20;
/// Capacities are rounded up to this, so that they recur. Smaller buffers are not reused.
const UNIT: usize = 64 << 10;

/// The most recently used is last.
static FREE: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// Bytes that the disk can take without another copy.
#[derive(Debug, Default)]
pub struct Buffer {
    memory: Vec<u8>,
    used: Range<usize>,
}

impl Buffer {
    /// Returns an empty one. It may lose its alignment if it grows beyond `capacity`.
    pub fn with_capacity(capacity: usize) -> Self {
        let length = ALIGNMENT + if capacity < UNIT { capacity } else { capacity.next_multiple_of(UNIT) };
        let mut free = lock(&FREE);
        let reused = free.iter().rposition(|memory| memory.len() == length).map(|at| free.remove(at));
        drop(free);
        let memory = reused.unwrap_or_else(|| vec![0; length]);
        let start = memory.as_ptr().addr().next_multiple_of(ALIGNMENT) - memory.as_ptr().addr();
        Self { memory, used: start..start }
    }

    /// Appends bytes.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.grow(bytes.len()).copy_from_slice(bytes);
    }

    /// Appends bytes, all of which the caller must write: they may be those of an earlier use.
    pub fn grow(&mut self, more: usize) -> &mut [u8] {
        let start = self.used.end;
        self.used.end += more;
        self.memory.resize(self.memory.len().max(self.used.end), 0);
        &mut self.memory[start..self.used.end]
    }

    /// Frees the buffers that are not in use. A daemon calls it from time to time.
    pub fn release_unused() {
        lock(&FREE).clear();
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
            while free.iter().map(Vec::len).sum::<usize>() > MAX_FREE {
                free.remove(0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
