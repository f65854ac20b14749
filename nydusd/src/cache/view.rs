//! One image's view of a cached blob: the interface of the cache to the layers above.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use nydus_rafs::{Chunk, Verified};

use super::blob::{BlobCache, Fill, Stored};
use super::claim::{Claim, ClaimResult, Claimant, DemandSignal, ExpectedChunk};
use super::file;
use super::layout::ChunkLayout;
use super::pin::Pin;
use super::ranges;
use super::state::ChunkState;

/// An image's chunks in one blob, and the cache that it shares with other images. Chunks are addressed by their
/// position in the layout.
#[derive(Debug, Clone)]
pub(crate) struct CachedBlob {
    pub(super) cache: Arc<BlobCache>,
    pub(crate) layout: Arc<ChunkLayout>,
}

/// Keeps the cache files of a blob open and locked, without a chunk table.
#[derive(Debug)]
pub(crate) struct OpenFiles(Arc<BlobCache>);

impl OpenFiles {
    /// Returns whether they are a numbered copy, which is deleted when it is closed.
    pub(crate) fn is_copy(&self) -> bool {
        self.0.file().is_some_and(|file| !file.is_first())
    }

    /// Returns the names of the data file and the chunk map.
    pub(crate) fn names(&self) -> Option<Vec<String>> {
        let data = std::path::PathBuf::from(self.0.file()?.path().file_name()?);
        Some(
            [&data, &file::map_path(&data)]
                .map(|name| name.to_string_lossy().into_owned())
                .into(),
        )
    }
}

impl CachedBlob {
    pub(crate) fn open_files(&self) -> OpenFiles {
        OpenFiles(self.cache.clone())
    }

    pub(crate) fn state(&self, at: usize) -> ChunkState {
        self.layout.slot(at).state()
    }

    /// Returns whether a chunk is neither ready nor being fetched.
    pub(crate) fn is_missing(&self, at: usize) -> bool {
        matches!(self.state(at), ChunkState::Absent | ChunkState::Unverified)
    }

    /// Returns whether the memory fallback has a chunk.
    pub(crate) fn is_in_memory(&self, at: usize) -> bool {
        self.cache.is_in_memory(self.layout.chunk(at), self.layout.identity(at))
    }

    /// Returns the bytes of a chunk that only waits for its write.
    pub(crate) fn unwritten(&self, at: usize) -> Option<Bytes> {
        self.cache.claims().published(self.layout.chunk(at))
    }

    /// Returns the chunks that are worth prefetching: none without room in a cache file, and no unverified ones, which
    /// are checked when read.
    pub(crate) fn absent(&self, chunks: Range<usize>) -> impl Iterator<Item = usize> {
        let admits = self.cache.admits();
        chunks.filter(move |&at| admits && self.state(at) == ChunkState::Absent)
    }

    pub(crate) fn all(&self) -> Range<usize> {
        0..self.layout.chunks().len()
    }

    /// Returns the smallest stored range that contains `chunks`.
    pub(crate) fn span(&self, chunks: impl IntoIterator<Item = usize>) -> Range<u64> {
        ranges::span(chunks.into_iter().map(|at| self.layout.chunk(at).stored.clone()))
    }

    pub(crate) fn span_len(&self, chunks: impl IntoIterator<Item = usize>) -> u64 {
        let span = self.span(chunks);
        span.end - span.start
    }

    /// Groups the missing ones of `chunks` into requests of at most `max` stored bytes.
    pub(crate) fn missing_groups(&self, chunks: Range<usize>, max: u64) -> Vec<Vec<usize>> {
        let missing = chunks.filter(|&at| self.is_missing(at)).collect();
        ranges::group(missing, |&at| self.layout.chunk(at).stored.clone(), max)
    }

    /// Pins the chunks of `plain` for a read.
    pub(crate) fn pin(&self, plain: &Range<u64>) -> Pin<'_> {
        Pin::new(&self.cache, &self.layout, plain.clone())
    }

    pub(crate) fn claim(&self, at: usize, signal: &DemandSignal) -> ClaimResult {
        self.cache.claims().claim(&self.layout, at, signal)
    }

    /// Claims a chunk whose bytes the caller has at hand, even from a fetch. Returns `None` if it is ready or is being
    /// stored.
    pub(crate) fn take_over(&self, at: usize) -> Option<Claim> {
        self.cache.claims().take_over(&self.layout, at)
    }

    /// Returns a claim beside that of another image's fetch, unless `claimant` has one already.
    pub(crate) fn rival(&self, at: usize, claimant: Claimant) -> Option<Claim> {
        self.cache.claims().rival(&self.layout, at, claimant)
    }

    /// Joins the waiters of a chunk without claiming it. Returns `None` if it is ready.
    pub(crate) fn expect(&self, at: usize) -> Option<ExpectedChunk> {
        self.cache.claims().expect(&self.layout, at)
    }

    /// Returns whether a reader waits for any chunk of the blob.
    pub(crate) fn has_waiters(&self) -> bool {
        self.cache.claims().has_waiters()
    }

    /// Answers the claim's waiters and stores the chunk. Blocks.
    pub(crate) fn insert(&self, claim: Claim, verified: Verified<'_, Bytes>, fill: Fill) -> (Bytes, Stored) {
        self.cache.insert(claim, verified, fill)
    }

    /// Completes a claim from the memory fallback, and retries the write: the disk may have recovered.
    pub(crate) fn fill_from_memory(&self, claim: Claim) -> Result<Bytes, Claim> {
        self.cache.fill_from_memory(claim)
    }

    /// Completes the claim of an unverified chunk if the cache file's bytes match its digest. Blocks.
    pub(crate) fn revalidate(&self, claim: Claim) -> Result<Bytes, Claim> {
        self.cache.revalidate(claim)
    }

    /// Syncs and seals the cache file. Blocks.
    pub(crate) fn seal(&self) {
        self.cache.seal();
    }

    pub(crate) fn chunks(&self, chunks: Range<usize>) -> &[Chunk] {
        &self.layout.chunks()[chunks]
    }
}
