//! One image's chunks in a blob, each with its [`Slot`].
//!
//! The chunk table is untrusted, and validated once when the image is opened. After that a chunk is identified by its
//! position here, and by its plain offset in the cache file.

use std::ops::Range;
use std::sync::Arc;

use nydus_rafs::Chunk;

use super::identity::{Identity, Scope};
use super::state::Slot;

/// Files begin at multiples of this in the plain address space. The padding reads as zeros.
pub(crate) const BLOCK: u64 = 4096;

/// Chunks by plain offset, and their slots.
#[derive(Debug)]
pub(crate) struct ChunkLayout {
    chunks: Box<[Chunk]>,
    slots: Box<[Arc<Slot>]>,
    scope: Scope,
    is_in_stored_order: bool,
}

impl ChunkLayout {
    pub(super) fn new(chunks: Vec<Chunk>, slots: Vec<Arc<Slot>>, scope: Scope) -> Self {
        debug_assert_eq!(chunks.len(), slots.len());
        let is_in_stored_order = chunks.is_sorted_by_key(|chunk| chunk.stored.end);
        Self {
            chunks: chunks.into(),
            slots: slots.into(),
            scope,
            is_in_stored_order,
        }
    }

    /// Whether the chunks can be searched by their stored offsets too.
    pub(super) fn is_in_stored_order(&self) -> bool {
        self.is_in_stored_order
    }

    pub(super) fn identity(&self, at: usize) -> Identity {
        Identity::of(self.chunk(at), self.scope)
    }

    /// Returns whether an image of `scope` may use all these chunks.
    pub(super) fn is_open_to(&self, scope: Scope) -> bool {
        self.scope == scope || self.chunks.iter().all(|chunk| chunk.digest.is_some())
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (&Chunk, Identity, &Arc<Slot>)> {
        (0..self.chunks.len()).map(|at| (self.chunk(at), self.identity(at), self.slot(at)))
    }

    pub(crate) fn chunks(&self) -> &[Chunk] {
        &self.chunks
    }

    pub(crate) fn chunk(&self, at: usize) -> &Chunk {
        &self.chunks[at]
    }

    pub(crate) fn slot(&self, at: usize) -> &Arc<Slot> {
        &self.slots[at]
    }

    pub(crate) fn slots(&self) -> &[Arc<Slot>] {
        &self.slots
    }

    /// Returns the chunks around `at` that are decoded from the same stored bytes.
    pub(crate) fn segment(&self, at: usize) -> Range<usize> {
        let (before, after) = self.chunks().split_at(at);
        let is_member = |other: &&Chunk| other.stored == after[0].stored;
        at - before.iter().rev().take_while(is_member).count()..at + after.iter().take_while(is_member).count()
    }

    /// Returns the positions of the chunks that hold at least one byte of `plain`.
    pub(crate) fn covering(&self, plain: &Range<u64>) -> Range<usize> {
        if plain.is_empty() {
            return 0..0;
        }
        let from = self.chunks.partition_point(|chunk| chunk.plain.end <= plain.start);
        let mut to = from;
        // A read covers few chunks: walking is cheaper than a second search.
        while to < self.chunks.len() && self.chunks[to].plain.start < plain.end {
            to += 1;
        }
        from..to
    }

    /// Returns the first bytes of `plain` that are neither in a chunk nor in its padding.
    pub(crate) fn outside(&self, plain: &Range<u64>) -> Option<Range<u64>> {
        let at = self.covering(plain);
        let padded = |end: u64| end.next_multiple_of(BLOCK);
        let mut known = match at.start.checked_sub(1) {
            Some(before) if !plain.is_empty() => padded(self.chunks[before].plain.end).max(plain.start),
            _ => plain.start,
        };
        for chunk in &self.chunks[at] {
            if chunk.plain.start > known {
                return Some(known..chunk.plain.start);
            }
            known = padded(chunk.plain.end);
        }
        (known < plain.end).then_some(known..plain.end)
    }
}
