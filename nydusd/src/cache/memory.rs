//! Holds recent chunks that cannot be written to a full, read-only or failing disk.
//!
//! Reads have 4 to 128 KiB, and without this each would fetch its whole chunk again.

use std::collections::VecDeque;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nydus_rafs::BlobId;

/// Bytes, for all blobs of a directory.
const CAPACITY: usize = 32 << 20;
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// The address of the `BlobCache`, and the chunk's plain offset.
type Key = (usize, u64);
/// Plain bytes, and whether they were compared with a digest.
type Value = (Bytes, bool);

/// A FIFO of chunks.
#[derive(Debug, Default)]
pub(super) struct MemoryFallback(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    chunks: VecDeque<(Key, Value)>,
    bytes: usize,
    last_warning: Option<Instant>,
}

impl MemoryFallback {
    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn put(&self, key: Key, value: Value) {
        let mut entries = self.lock();
        if entries.chunks.iter().any(|(other, _)| *other == key) {
            return;
        }
        entries.bytes += value.0.len();
        entries.chunks.push_back((key, value));
        while entries.bytes > CAPACITY
            && let Some((_, (old, _))) = entries.chunks.pop_front()
        {
            entries.bytes -= old.len();
        }
    }

    pub(super) fn get(&self, key: Key) -> Option<Value> {
        // A linear search: there are a few dozen entries, and only while the disk fails.
        self.lock().chunks.iter().find(|(other, _)| *other == key).map(|(_, value)| value.clone())
    }

    pub(super) fn invalidate(&self, cache: usize) {
        let mut entries = self.lock();
        entries.chunks.retain(|((other, _), _)| *other != cache);
        entries.bytes = entries.chunks.iter().map(|(_, (bytes, _))| bytes.len()).sum();
    }

    pub(super) fn warn_throttled(&self, blob: &BlobId, error: &io::Error) {
        let now = Instant::now();
        let mut entries = self.lock();
        if entries.last_warning.is_none_or(|last| now - last >= WARN_INTERVAL) {
            entries.last_warning = Some(now);
            drop(entries);
            tracing::warn!(%blob, %error, "cannot write cache file; serving reads without the cache: check the disk and its free space");
        }
    }
}
