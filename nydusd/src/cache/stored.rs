//! Reads a cache file by the offsets of the stored blob, where chunks are stored as they are read.

use std::ops::Range;

use nydus_rafs::{Chunk, Codec};

use super::ranges;
use super::state::ChunkState;
use super::view::CachedBlob;

impl CachedBlob {
    /// Returns the sorted ranges of the stored blob that [`Self::read_stored`] can supply.
    pub(crate) fn stored_ranges(&self) -> Vec<Range<u64>> {
        let chunks = self.layout.chunks();
        let is_searchable = chunks.is_sorted_by_key(|chunk| chunk.stored.end);
        let verbatim = self.all().filter(|&at| is_searchable && self.has_verbatim(at));
        ranges::merge(verbatim.map(|at| chunks[at].stored.clone()).collect())
    }

    /// Returns bytes of the stored blob, which the caller must check. Blocks.
    pub(crate) fn read_stored(&self, stored: Range<u64>) -> Option<Vec<u8>> {
        let (chunks, file) = (self.layout.chunks(), self.cache.file()?);
        let (mut bytes, mut done) = (vec![0; usize::try_from(stored.end - stored.start).ok()?], stored.start);
        let first = chunks.partition_point(|chunk| chunk.stored.end <= stored.start);
        for (at, Chunk { stored: own, plain, .. }) in (first..).zip(&chunks[first..]) {
            if done == stored.end || !own.contains(&done) || !self.has_verbatim(at) {
                break;
            }
            let end = own.end.min(stored.end);
            let part = &mut bytes[(done - stored.start) as usize..(end - stored.start) as usize];
            file.read_uncached(part, plain.start + (done - own.start)).ok()?;
            done = end;
        }
        (done == stored.end).then_some(bytes)
    }

    fn has_verbatim(&self, at: usize) -> bool {
        matches!(self.state(at), ChunkState::Ready | ChunkState::Unverified) && is_verbatim(self.layout.chunk(at))
    }
}

/// Returns whether a chunk's stored bytes are its plain ones.
pub(crate) fn is_verbatim(chunk: &Chunk) -> bool {
    chunk.codec == Codec::Plain
        && chunk.container.is_none()
        && chunk.stored.end - chunk.stored.start == chunk.plain_len()
}
