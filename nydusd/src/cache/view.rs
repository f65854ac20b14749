//! An image's chunks bound to a cache file, and how bytes are copied out of it.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use nydus_rafs::Chunk;

use super::ahead::MAX_CHUNKS;
use super::cache::BlobCache;
use super::claim::ChunkState;
use super::fill::{ChunkBytes, read_verified};
use super::layout::{self, Layout};
use super::runs;

/// The image's chunks and the cache that it shares.
#[derive(Debug, Clone)]
pub(super) struct CachedBlob {
    pub(super) cache: Arc<BlobCache>,
    pub(super) layout: Arc<Layout>,
}

impl CachedBlob {
    /// Returns whether the chunk at position `at` is ready or being fetched.
    pub(super) fn readable_or_claimed(&self, at: usize) -> bool {
        matches!(self.layout.slot(at).state(), ChunkState::Ready | ChunkState::Claimed)
    }

    /// Returns the stored bytes from the first to the last of the chunks at these positions.
    pub(super) fn span(&self, at: impl Iterator<Item = usize>) -> Range<u64> {
        runs::span(at.map(|at| self.layout.chunk(at).stored.clone()))
    }

    /// Estimates the stored bytes of a file that follow its chunk at `at`, up to about `most`. All chunks of a file but the last have the
    /// image's chunk size, which is a power of two.
    pub(super) fn rest_of_file(&self, at: usize, most: u64) -> u64 {
        let chunks = &self.layout.chunks()[at..];
        let distance = |chunk: &Chunk| chunk.stored.end.saturating_sub(chunks[0].stored.end);
        let is_full = |chunk: &Chunk| chunk.plain_len().is_power_of_two() && chunk.plain_len() >= layout::BLOCK;
        let last = chunks.iter().take(MAX_CHUNKS).find(|chunk| !is_full(chunk) || distance(chunk) >= most);
        last.map_or(most, distance)
    }

    /// Groups the chunks that are still to be fetched into requests of at most `max` stored bytes.
    pub(super) fn missing_groups(&self, wanted: Range<usize>, max: u64) -> Vec<Vec<usize>> {
        let missing = wanted.filter(|&at| !self.readable_or_claimed(at)).collect();
        runs::group(missing, |&at| self.layout.chunk(at).stored.clone(), max)
    }

    /// Fills `buf` from the cache file if all of `plain` is there; returns whether it did.
    pub(super) fn serve(&self, buf: &mut [u8], plain: &Range<u64>) -> bool {
        let invalidations = self.cache.invalidations();
        self.layout.ready(plain)
            && self.copy(buf, plain, self.layout.covering(plain), &ChunkBytes::new()).is_ok()
            && self.is_valid(invalidations)
            && self.zeroed_chunks(buf, plain, self.layout.covering(plain), &ChunkBytes::new()).is_empty()
    }

    /// Returns the chunks of which the cache file gave zeros that it should not have given. A device that fails need
    /// not say so: a loop device whose file was cut gives zeros where others give errors. So zeros are only believed
    /// of a chunk that matches its digest with them.
    pub(super) fn zeroed_chunks(
        &self,
        buf: &mut [u8],
        plain: &Range<u64>,
        at: Range<usize>,
        fetched: &ChunkBytes,
    ) -> Vec<usize> {
        let zeros = |at: &usize| {
            let chunk = self.layout.chunk(*at);
            let (start, end) = (chunk.plain.start.max(plain.start), chunk.plain.end.min(plain.end));
            !fetched.contains_key(at)
                && chunk.digest.is_some()
                && has_empty_block(part(buf, plain, start..end), start)
                && read_verified(&self.cache, chunk).is_none()
        };
        at.filter(zeros).collect()
    }

    /// Returns whether what was read from the cache file since it had seen `invalidations` is what we wrote there.
    pub(super) fn is_valid(&self, invalidations: u64) -> bool {
        self.cache.is_intact() && self.cache.invalidations() == invalidations
    }

    /// Fills `buf` with `plain` from `fetched` and from the cache file; the error names the chunk that could not be read.
    /// Bytes in no chunk are zeros, whatever the file holds there.
    pub(super) fn copy(
        &self,
        buf: &mut [u8],
        plain: &Range<u64>,
        at: Range<usize>,
        fetched: &ChunkBytes,
    ) -> Result<(), (usize, io::Error)> {
        let mut done = plain.start;
        let mut at = at.peekable();
        // Bytes that follow each other in the file are read at once.
        while let Some(first) = at.next() {
            let chunk = self.layout.chunk(first);
            let (start, mut end) = (chunk.plain.start.max(plain.start), chunk.plain.end.min(plain.end));
            part(buf, plain, done..start).fill(0);
            if let Some(bytes) = fetched.get(&first) {
                let from = place(start - chunk.plain.start);
                let into = part(buf, plain, start..end);
                into.copy_from_slice(&bytes[from..from + into.len()]);
            } else {
                while let Some(next) =
                    at.next_if(|&next| self.layout.chunk(next).plain.start == end && !fetched.contains_key(&next))
                {
                    end = self.layout.chunk(next).plain.end.min(plain.end);
                }
                let file = self.cache.file().ok_or_else(|| (first, io::ErrorKind::NotFound.into()))?;
                file.read(part(buf, plain, start..end), start).map_err(|error| (first, error))?;
            }
            done = end;
        }
        part(buf, plain, done..plain.end).fill(0);
        Ok(())
    }
}

/// Returns whether `bytes`, which lie at `start`, hold a whole block of zeros; where they hold no whole block, whether they
/// are nothing but zeros.
fn has_empty_block(bytes: &[u8], start: u64) -> bool {
    let first = place(start.next_multiple_of(layout::BLOCK) - start);
    let empty = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
    match bytes.get(first..) {
        Some(blocks) if blocks.len() >= place(layout::BLOCK) => blocks.chunks_exact(place(layout::BLOCK)).any(empty),
        _ => empty(bytes),
    }
}

fn place(at: u64) -> usize {
    // Differences within one buffer or one chunk fit.
    usize::try_from(at).unwrap_or(usize::MAX)
}

/// Returns the part of `buf`, which holds `plain`, that holds `wanted`.
fn part<'b>(buf: &'b mut [u8], plain: &Range<u64>, wanted: Range<u64>) -> &'b mut [u8] {
    &mut buf[place(wanted.start - plain.start)..place(wanted.end - plain.start)]
}
