//! What became of the chunks that were fetched ahead of readers.

use std::collections::HashSet;
use std::sync::Arc;

use super::blob::Blob;
use super::claim::Event;
use super::startup::PIECE;
use crate::api::types::PrefetchMetrics;

/// Counts the chunks of an image's blobs. Images that share a chunk share what is known of it.
pub(crate) fn prefetch_metrics(blobs: &[Arc<Blob>]) -> PrefetchMetrics {
    let mut sums = PrefetchMetrics::default();
    for cached in blobs.iter().filter_map(|blob| blob.try_cached()) {
        let (mut slots, mut pieces) = (cached.layout.slots().iter(), HashSet::new());
        // The chunks of a batch have their stored bytes in common, and count as one.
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
