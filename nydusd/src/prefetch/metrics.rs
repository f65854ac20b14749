//! Hit and waste metrics of prefetch.

use std::collections::HashSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::startup::PIECE;
use crate::cache::Event;
use crate::fetch::Fetcher;

/// The chunks that were fetched since an image was mounted, by their use. Bytes are stored bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PrefetchMetrics {
    /// Prefetched chunks that were read.
    pub hit_chunks: u64,
    /// Their bytes.
    pub hit_bytes: u64,
    /// Prefetched chunks that were not read so far.
    pub unused_chunks: u64,
    /// Their bytes.
    pub unused_bytes: u64,
    /// Chunks that were fetched on demand.
    pub missed_chunks: u64,
    /// Their bytes.
    pub missed_bytes: u64,
    /// The pieces of 1 MiB that contain hits and misses, which a mirror fetches whole.
    pub read_pieces: u64,
}

impl PrefetchMetrics {
    /// Counts the chunks of an image's blobs. Images that share a chunk share its events.
    pub(crate) fn of<'b>(blobs: impl IntoIterator<Item = &'b Arc<Fetcher>>) -> Self {
        let mut sums = Self::default();
        for cached in blobs.into_iter().filter_map(|blob| blob.try_cached()) {
            let (mut slots, mut pieces) = (cached.layout.slots().iter(), HashSet::new());
            // The chunks of a batch share their stored bytes, and count as one.
            for batch in cached.layout.chunks().chunk_by(|a, b| a.stored == b.stored) {
                let (mut prefetched, mut demanded, mut read) = (false, false, false);
                for slot in slots.by_ref().take(batch.len()) {
                    prefetched |= slot.has(Event::Prefetched);
                    demanded |= slot.has(Event::Demanded);
                    read |= slot.has(Event::Read);
                }
                let stored = &batch[0].stored;
                let (chunks, bytes) = match (demanded, prefetched, read) {
                    (true, ..) => (&mut sums.missed_chunks, &mut sums.missed_bytes),
                    (false, true, true) => (&mut sums.hit_chunks, &mut sums.hit_bytes),
                    (false, true, false) => (&mut sums.unused_chunks, &mut sums.unused_bytes),
                    (false, false, _) => continue,
                };
                *chunks += 1;
                *bytes += stored.end - stored.start;
                if read {
                    pieces.extend(stored.start / PIECE..stored.end.div_ceil(PIECE));
                }
            }
            sums.read_pieces += pieces.len() as u64;
        }
        sums
    }
}
