//! Holds recent chunks that cannot be written: the cache has no room, or its disk is read-only or failing.
//!
//! Reads have 4 to 128 KiB, and without this each would fetch its whole chunk again.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nydus_host::sync::lock;
use nydus_rafs::BlobId;

use super::identity::Identity;

/// Bytes, for all blobs of a directory.
pub(super) const CAPACITY: usize = 32 << 20;
/// What an entry takes besides its bytes.
const OVERHEAD: usize = 208;
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// The address of the `BlobCache`, and the chunk's plain range and identity: an entry outlives the image that has read
/// it.
pub(super) type Key = (usize, Range<u64>, Identity);
/// Plain bytes, and whether they were compared with a digest.
type Value = (Bytes, bool);

/// A FIFO of chunks.
#[derive(Debug, Default)]
pub(super) struct MemoryFallback(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    chunks: HashMap<Key, Value>,
    order: VecDeque<Key>,
    bytes: usize,
    last_warning: Option<Instant>,
}

impl MemoryFallback {
    fn lock(&self) -> MutexGuard<'_, Entries> {
        lock(&self.0)
    }

    pub(super) fn put(&self, key: Key, value: Value) {
        let mut entries = self.lock();
        if entries.chunks.contains_key(&key) {
            return;
        }
        entries.bytes += value.0.len() + OVERHEAD;
        entries.chunks.insert(key.clone(), value);
        entries.order.push_back(key);
        while entries.bytes > CAPACITY
            && entries.order.len() > 1
            && let Some((old, _)) = entries.order.pop_front().and_then(|key| entries.chunks.remove(&key))
        {
            entries.bytes -= old.len() + OVERHEAD;
        }
    }

    pub(super) fn get(&self, key: &Key) -> Option<Value> {
        self.lock().chunks.get(key).cloned()
    }

    pub(super) fn invalidate(&self, cache: usize) {
        let mut entries = self.lock();
        entries.order.retain(|(other, ..)| *other != cache);
        entries.chunks.retain(|(other, ..), _| *other != cache);
        entries.chunks.shrink_to_fit();
        entries.bytes = entries.chunks.values().map(|(bytes, _)| bytes.len() + OVERHEAD).sum();
    }

    pub(super) fn warn_throttled(&self, blob: &BlobId, error: &io::Error) {
        let now = Instant::now();
        let mut entries = self.lock();
        if entries.last_warning.is_none_or(|last| now - last >= WARN_INTERVAL) {
            entries.last_warning = Some(now);
            drop(entries);
            tracing::warn!(
                %blob,
                %error,
                "cannot write cache file; serving reads without the cache: check the disk and its free space"
            );
        }
    }
}
