//! Reads a cache file by the offsets of the stored blob, where chunks are stored as they are read.

use std::ops::Range;

use nydus_control::offload::Presence;
use nydus_host::buffer::Buffer;
use nydus_rafs::{Chunk, Codec};

use super::layout::BLOCK;
use super::ranges;
use super::state::ChunkState;
use super::view::CachedBlob;

impl CachedBlob {
    /// Returns the sorted ranges of the stored blob that [`Self::read_stored`] can supply.
    pub(crate) fn stored_ranges(&self) -> Vec<Range<u64>> {
        let chunks = self.layout.chunks();
        let verbatim = self
            .all()
            .filter(|&at| self.layout.is_in_stored_order() && self.has_verbatim(at));
        ranges::merge(verbatim.map(|at| chunks[at].stored.clone()).collect())
    }

    /// Returns whether [`Self::read_stored`] can supply a range for good, or may soon.
    pub(crate) fn presence(&self, stored: &Range<u64>) -> Presence {
        let Some(mut chunks) = self.verbatim_chunks(stored).filter(|_| self.cache.is_lasting()) else {
            return Presence::Absent;
        };
        if chunks.clone().all(|at| self.has_verbatim(at)) {
            Presence::Cached
        } else if chunks.any(|at| self.state(at) != ChunkState::Absent) {
            Presence::Expected
        } else {
            Presence::Absent
        }
    }

    /// Rebuilds a range of the blob as the registry stores it. That works only if its chunks are cached and were stored
    /// verbatim. The caller must verify the bytes. Blocks.
    pub(crate) fn read_stored(&self, stored: Range<u64>) -> Option<Vec<u8>> {
        let plain_part = |at: usize| {
            let chunk = self.layout.chunk(at);
            let before = stored.start.saturating_sub(chunk.stored.start);
            let after = chunk.stored.end.saturating_sub(stored.end);
            chunk.plain.start + before..chunk.plain.end - after
        };
        let mut bytes = Vec::with_capacity(usize::try_from(stored.end - stored.start).ok()?);
        let mut chunks = self.verbatim_chunks(&stored)?.peekable();
        while let Some(first) = chunks.next() {
            let mut plain = plain_part(first);
            // A chunk that has just arrived may still be waiting in memory for its write.
            if let Some(whole) = self.unwritten(first) {
                bytes.extend_from_slice(ranges::slice(&whole, self.layout.chunk(first).plain.start, &plain));
                continue;
            }
            if !self.is_in_file(first) {
                return None;
            }
            while let Some(next) = chunks.next_if(|&next| self.is_in_file(next) && plain_part(next).start == plain.end)
            {
                plain.end = plain_part(next).end;
            }
            self.append_from_file(&plain, &mut bytes)?;
        }
        Some(bytes)
    }

    /// It reads whole blocks, which need not pass through the page cache.
    fn append_from_file(&self, plain: &Range<u64>, bytes: &mut Vec<u8>) -> Option<()> {
        let end_of_blob = self.layout.chunks().last()?.plain.end;
        let start = plain.start / BLOCK * BLOCK;
        let length = (plain.end.next_multiple_of(BLOCK).min(end_of_blob) - start) as usize;
        let mut blocks = Buffer::with_capacity(length);
        self.cache.file()?.read_uncached(blocks.grow(length), start).ok()?;
        bytes.extend_from_slice(ranges::slice(&blocks, start, plain));
        Some(())
    }

    /// Returns the chunks of a stored range, if they leave no gap and all are verbatim.
    fn verbatim_chunks(&self, stored: &Range<u64>) -> Option<Range<usize>> {
        if !self.layout.is_in_stored_order() {
            return None;
        }
        let chunks = self.layout.chunks();
        let first = chunks.partition_point(|chunk| chunk.stored.end <= stored.start);
        let mut next = first;
        let mut covered = stored.start;
        while covered < stored.end {
            let chunk = chunks
                .get(next)
                .filter(|chunk| chunk.stored.contains(&covered) && is_verbatim(chunk))?;
            covered = chunk.stored.end;
            next += 1;
        }
        Some(first..next)
    }

    fn has_verbatim(&self, at: usize) -> bool {
        // In this order, because the write may end between the two looks.
        is_verbatim(self.layout.chunk(at)) && (self.unwritten(at).is_some() || self.is_in_file(at))
    }

    fn is_in_file(&self, at: usize) -> bool {
        matches!(self.state(at), ChunkState::Ready | ChunkState::Unverified)
    }
}

/// Returns whether a chunk's stored bytes are its plain ones.
pub(crate) fn is_verbatim(chunk: &Chunk) -> bool {
    chunk.codec == Codec::Plain
        && chunk.container.is_none()
        && chunk.stored.end - chunk.stored.start == chunk.plain_len()
}
