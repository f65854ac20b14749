//! Reads from the cache file, which are possible only under a [`Pin`].

use std::collections::HashMap;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use nydus_host::uncached;

use super::blob::BlobCache;
use super::layout::{BLOCK, ChunkLayout};

/// Verified plain bytes in memory, by chunk position. A read takes them in preference to the cache file.
pub(crate) type ChunkBytes = HashMap<usize, Bytes>;

/// Protects the chunks of one read from eviction until it is dropped. Take it before looking at their state.
#[derive(Debug)]
pub(crate) struct Pin<'b> {
    cache: &'b BlobCache,
    layout: &'b ChunkLayout,
    plain: Range<u64>,
    chunks: Range<usize>,
    invalidations: u64,
}

impl<'b> Pin<'b> {
    pub(super) fn new(cache: &'b BlobCache, layout: &'b ChunkLayout, plain: Range<u64>) -> Self {
        let chunks = layout.covering(&plain);
        let slots = layout.slots()[chunks.clone()].iter();
        for slot in slots.clone() {
            slot.pin();
        }
        cache.touch(slots.map(|slot| &**slot));
        Self {
            cache,
            layout,
            plain,
            chunks,
            invalidations: cache.invalidations(),
        }
    }

    pub(crate) fn chunks(&self) -> Range<usize> {
        self.chunks.clone()
    }

    /// Fills `buf` from the cache file if all chunks are ready and none has a read-ahead mark; returns whether it did.
    pub(crate) fn try_read(&self, buf: &mut [u8]) -> bool {
        let is_ready = self.layout.slots()[self.chunks()]
            .iter()
            .all(|slot| slot.is_ready_unmarked());
        if !is_ready || self.layout.outside(&self.plain).is_some() {
            return false;
        }
        let unread = self.unread();
        self.copy(buf, &unread).is_ok() && self.is_valid() && self.zeroed_chunks(buf, &unread).is_empty()
    }

    /// Returns the chunks that are still in memory, and counts this read of them.
    fn unread(&self) -> ChunkBytes {
        let take = |at| {
            let part = self.part_of(at);
            Some((
                at,
                self.cache.unread().take(self.layout.slot(at), part.end - part.start)?,
            ))
        };
        self.chunks().filter_map(take).collect()
    }

    /// Fills `buf` from `fetched` and from chunks that were seen ready. Returns `false` if the cache file failed; the
    /// affected chunks are then no longer ready.
    pub(crate) fn read(&self, buf: &mut [u8], fetched: &ChunkBytes) -> bool {
        let fetched: &ChunkBytes = &self.unread().into_iter().chain(fetched.clone()).collect();
        let (failed, error) = match self.copy(buf, fetched) {
            Ok(()) if fetched.len() == self.chunks.len() => return true,
            Ok(()) if !self.is_valid() => return false,
            Ok(()) => (
                self.zeroed_chunks(buf, fetched),
                io::Error::other("a cached chunk was zeroed"),
            ),
            Err((at, error)) => (vec![at], error),
        };
        for &at in failed.iter() {
            self.cache.mark_unreadable(self.layout.slot(at), &error);
        }
        failed.is_empty()
    }

    /// Like [`Self::read`], but does not notice a damaged cache file. Only for bytes that steer prefetch.
    pub(crate) fn peek(&self, fetched: &ChunkBytes) -> Option<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(self.plain.end - self.plain.start).ok()?];
        self.copy(&mut bytes, fetched).ok().map(|()| bytes)
    }

    /// Returns whether the cache file was neither modified by another program nor invalidated since the pin was taken.
    fn is_valid(&self) -> bool {
        self.cache.is_intact() && self.cache.invalidations() == self.invalidations
    }

    /// Returns the chunks that read as zeros and do not match their digest. A failing device may return zeros instead
    /// of an error, as a loop device does whose file was truncated.
    fn zeroed_chunks(&self, buf: &[u8], fetched: &ChunkBytes) -> Vec<usize> {
        let is_zeroed = |at: &usize| {
            let chunk = self.layout.chunk(*at);
            let part = self.part_of(*at);
            !fetched.contains_key(at)
                && chunk.digest.is_some()
                && has_zero_block(&buf[self.in_buffer(&part)], part.start)
                && !self.matches_digest(*at)
        };
        self.chunks().filter(is_zeroed).collect()
    }

    fn matches_digest(&self, at: usize) -> bool {
        let Some(bytes) = self.cache.read_verified(self.layout.chunk(at)) else {
            return false;
        };
        // Each further read of the chunk would take all of it from the disk again.
        let part = self.part_of(at);
        if bytes.len() >= uncached::MIN_SIZE && part.end < self.layout.chunk(at).plain.end {
            self.cache.unread().put(self.layout.slot(at), bytes);
        }
        true
    }

    /// Fills `buf` with the pinned range, from `fetched` where that has the chunk, and otherwise from the cache file.
    /// Bytes between chunks read as zeros, regardless of the file. The error names the position of the unreadable
    /// chunk.
    fn copy(&self, buf: &mut [u8], fetched: &ChunkBytes) -> Result<(), (usize, io::Error)> {
        let mut done = self.plain.start;
        let mut chunks = self.chunks().peekable();
        while let Some(first) = chunks.next() {
            let mut part = self.part_of(first);
            buf[self.in_buffer(&(done..part.start))].fill(0);
            if let Some(bytes) = fetched.get(&first) {
                let into = &mut buf[self.in_buffer(&part)];
                into.copy_from_slice(&bytes[index(part.start - self.layout.chunk(first).plain.start)..][..into.len()]);
            } else {
                // One pread for adjacent chunks.
                while let Some(next) =
                    chunks.next_if(|next| self.part_of(*next).start == part.end && !fetched.contains_key(next))
                {
                    part.end = self.part_of(next).end;
                }
                let file = self
                    .cache
                    .file()
                    .ok_or_else(|| (first, io::ErrorKind::NotFound.into()))?;
                file.read(&mut buf[self.in_buffer(&part)], part.start)
                    .map_err(|error| (first, error))?;
            }
            done = part.end;
        }
        buf[self.in_buffer(&(done..self.plain.end))].fill(0);
        Ok(())
    }

    /// Returns the plain bytes of a chunk that belong to the read.
    fn part_of(&self, at: usize) -> Range<u64> {
        let chunk = &self.layout.chunk(at).plain;
        chunk.start.max(self.plain.start)..chunk.end.min(self.plain.end)
    }

    fn in_buffer(&self, plain: &Range<u64>) -> Range<usize> {
        index(plain.start - self.plain.start)..index(plain.end - self.plain.start)
    }
}

impl Drop for Pin<'_> {
    fn drop(&mut self) {
        for slot in self.layout.slots()[self.chunks()].iter() {
            slot.unpin();
        }
    }
}

/// Returns whether `bytes`, at offset `start`, contain an aligned block of zeros, or are all zeros if they span no
/// whole block.
fn has_zero_block(bytes: &[u8], start: u64) -> bool {
    let is_zero = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
    match bytes.get(index(start.next_multiple_of(BLOCK) - start)..) {
        Some(blocks) if blocks.len() >= index(BLOCK) => blocks.chunks_exact(index(BLOCK)).any(is_zero),
        _ => is_zero(bytes),
    }
}

/// Offsets within a buffer or a chunk always fit.
fn index(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}
