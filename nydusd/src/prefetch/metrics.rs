//! Hit and waste metrics of prefetch.

use std::collections::HashSet;
use std::sync::Arc;

use nydusd_api::types::PrefetchMetrics;

use super::startup::PIECE;
use crate::cache::{CachedBlob, Event};
use crate::fetch::Fetcher;

/// The events of an image's chunks, which outlast its chunk tables. Images that share a chunk share its events while
/// both are loaded.
#[derive(Debug, Default)]
pub(crate) struct History(Vec<BlobHistory>);

#[derive(Debug, Default)]
struct BlobHistory {
    /// The chunks in order, as runs with equal events: a length and a set of [`Event`] bits.
    runs: Box<[(u32, u8)]>,
    sums: PrefetchMetrics,
}

impl History {
    /// Adds the events of the image's loaded blobs.
    pub(crate) fn update<'b>(&mut self, blobs: impl IntoIterator<Item = &'b Arc<Fetcher>>) {
        for (index, blob) in blobs.into_iter().enumerate() {
            self.0.resize_with(self.0.len().max(index + 1), BlobHistory::default);
            if let Some(cached) = blob.try_cached() {
                self.0[index].update(cached);
            }
        }
    }

    pub(crate) fn metrics(&self) -> PrefetchMetrics {
        let sum = |field: fn(&PrefetchMetrics) -> u64| self.0.iter().map(|blob| field(&blob.sums)).sum();
        PrefetchMetrics {
            hit_chunks: sum(|sums| sums.hit_chunks),
            hit_bytes: sum(|sums| sums.hit_bytes),
            unused_chunks: sum(|sums| sums.unused_chunks),
            unused_bytes: sum(|sums| sums.unused_bytes),
            missed_chunks: sum(|sums| sums.missed_chunks),
            missed_bytes: sum(|sums| sums.missed_bytes),
            read_pieces: sum(|sums| sums.read_pieces),
        }
    }
}

impl BlobHistory {
    fn update(&mut self, cached: &CachedBlob) {
        let mut earlier = self
            .runs
            .iter()
            .flat_map(|&(length, events)| (0..length).map(move |_| events));
        let merge = |at| {
            let all = [Event::Prefetched, Event::Demanded, Event::Read].into_iter();
            let noted = all.filter(|event| cached.layout.slot(at).has(*event));
            noted.fold(earlier.next().unwrap_or(0), |events, event| events | event as u8)
        };
        let events: Vec<u8> = cached.all().map(merge).collect();
        let runs = events
            .chunk_by(|a, b| a == b)
            .map(|run| (run.len() as u32, run[0]))
            .collect();
        *self = Self {
            runs,
            sums: count(cached, &events),
        };
    }
}

/// Sums a blob's chunks as missed (fetched on demand), hit (prefetched and read) or unused (only prefetched). `events`
/// has the `Event` bits of each chunk.
fn count(cached: &CachedBlob, events: &[u8]) -> PrefetchMetrics {
    let mut sums = PrefetchMetrics::default();
    let mut events = events.iter();
    let mut pieces = HashSet::new();
    // The chunks of a batch share their stored bytes, and count as one.
    for batch in cached.layout.chunks().chunk_by(|a, b| a.stored == b.stored) {
        let events = events.by_ref().take(batch.len()).fold(0, |all, events| all | events);
        let [demanded, prefetched, read] =
            [Event::Demanded, Event::Prefetched, Event::Read].map(|event| events & event as u8 != 0);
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
    PrefetchMetrics {
        read_pieces: pieces.len() as u64,
        ..sums
    }
}

#[cfg(test)]
impl History {
    pub(crate) fn metrics_of<'b>(blobs: impl IntoIterator<Item = &'b Arc<Fetcher>>) -> PrefetchMetrics {
        let mut history = History::default();
        history.update(blobs);
        history.metrics()
    }
}
