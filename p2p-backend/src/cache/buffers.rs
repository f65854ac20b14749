//! Reuses the buffers of reads and writes. A new one would be zeroed, and often faulted in page by page.

use std::sync::Mutex;

use bytes::Bytes;
use nydus_host::sync::lock;

const MAX_FREE: usize = 8;
/// Sizes that recur are multiples of this.
const UNIT: usize = 64 << 10;

static FREE: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

struct Buffer(Vec<u8>);

/// Returns `length` bytes, all of which `fill` must write: they may be those of an earlier read.
pub(super) fn filled<E>(length: usize, fill: impl FnOnce(&mut [u8]) -> Result<(), E>) -> Result<Bytes, E> {
    let mut free = lock(&FREE);
    let reused = free.iter().rposition(|buffer| buffer.len() == length).map(|at| free.remove(at));
    drop(free);
    let mut buffer = Buffer(reused.unwrap_or_else(|| vec![0; length]));
    fill(&mut buffer.0).map(|()| Bytes::from_owner(buffer))
}

pub(super) fn release_all() {
    lock(&FREE).clear();
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if self.0.len().is_multiple_of(UNIT) {
            let mut free = lock(&FREE);
            if free.len() == MAX_FREE {
                free.remove(0);
            }
            free.push(std::mem::take(&mut self.0));
        }
    }
}
