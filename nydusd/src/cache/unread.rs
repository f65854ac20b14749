//! Holds chunks that have bypassed the page cache until they are read, so that a stream does not come back from the
//! disk.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nydus_host::buffer::Buffer;
use nydus_host::sync::lock;

use super::state::Slot;

/// Bytes, for all blobs of a directory: a read-ahead of 128 MiB, all of which arrives if its reader is slower than the
/// link. With less, each chunk would be displaced just before it is read.
const CAPACITY: usize = 136 << 20;
const LIFETIME: Duration = Duration::from_secs(2);

/// A FIFO of verified chunks.
#[derive(Debug, Default)]
pub(super) struct Unread {
    entries: Mutex<VecDeque<Entry>>,
    /// Changed under the lock.
    size: AtomicUsize,
}

#[derive(Debug)]
struct Entry {
    slot: Arc<Slot>,
    bytes: Bytes,
    /// The kernel's reads arrive in any order, so they are only counted.
    left: u64,
    added: Instant,
}

impl Unread {
    fn entries(&self) -> MutexGuard<'_, VecDeque<Entry>> {
        lock(&self.entries)
    }

    pub(super) fn put(&self, slot: &Arc<Slot>, bytes: Bytes) {
        let mut entries = self.entries();
        self.size.fetch_add(bytes.len(), Ordering::Relaxed);
        entries.push_back(Entry {
            slot: slot.clone(),
            left: bytes.len() as u64,
            bytes,
            added: Instant::now(),
        });
        while self.size.load(Ordering::Relaxed) > CAPACITY {
            self.remove(&mut entries, 0);
        }
    }

    /// Returns a chunk of which `wanted` bytes are about to be read.
    pub(super) fn take(&self, slot: &Arc<Slot>, wanted: u64) -> Option<Bytes> {
        let mut entries = (self.size.load(Ordering::Relaxed) > 0).then(|| self.entries())?;
        let at = entries.iter().position(|entry| Arc::ptr_eq(&entry.slot, slot))?;
        entries[at].left = entries[at].left.saturating_sub(wanted);
        if entries[at].left == 0 {
            self.remove(&mut entries, at)
        } else {
            Some(entries[at].bytes.clone())
        }
    }

    /// Drops the chunks that no reader came for, and after the last one the spare buffers.
    pub(super) fn expire(&self) {
        let mut entries = self.entries();
        while entries.front().is_some_and(|entry| entry.added.elapsed() > LIFETIME) {
            self.remove(&mut entries, 0);
        }
        if entries.is_empty() {
            Buffer::release_unused();
        }
    }

    fn remove(&self, entries: &mut VecDeque<Entry>, at: usize) -> Option<Bytes> {
        let bytes = entries.remove(at)?.bytes;
        self.size.fetch_sub(bytes.len(), Ordering::Relaxed);
        Some(bytes)
    }
}
