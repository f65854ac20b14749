//! Collects verified chunks that their readers have got already, and writes adjacent ones together.

use bytes::Bytes;
use nydus_rafs::Verified;

use super::blob::{Fill, Published, Stored};
use super::claim::Claim;
use super::view::CachedBlob;

/// The plain bytes from which on a batch is full.
const MAX_BYTES: u64 = 8 << 20;
/// A batch needs its room all at once, so it takes only this part of a small cache.
const CACHE_SHARE: u64 = 64;

/// The chunks stay claimed until they are written. Dropping the batch makes them absent again.
#[derive(Debug)]
pub(crate) struct WriteBatch {
    cached: CachedBlob,
    chunks: Vec<Published>,
    bytes: u64,
    max_bytes: u64,
    has_bulk: bool,
}

impl WriteBatch {
    pub(crate) fn new(cached: &CachedBlob) -> Self {
        let max_bytes = MAX_BYTES.min(cached.cache.capacity() / CACHE_SHARE);
        Self {
            cached: cached.clone(),
            chunks: Vec::new(),
            bytes: 0,
            max_bytes,
            has_bulk: false,
        }
    }

    /// Answers the claim's waiters, and returns the chunk's bytes. It never waits for the disk.
    pub(crate) fn add(&mut self, claim: Claim, verified: Verified<'_, Bytes>, fill: Fill) -> Bytes {
        let (bytes, published) = self.cached.cache.publish(claim, verified, fill);
        self.chunks.extend(published);
        self.bytes += bytes.len() as u64;
        self.has_bulk |= fill != Fill::Buffered;
        bytes
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether to write it now: it is full, or the page cache takes it at once. Beside a bulk write, even that may wait
    /// for the disk.
    pub(crate) fn is_due(&self) -> bool {
        let may_wait = self.has_bulk || self.cached.cache.has_bulk_writes();
        self.bytes >= self.max_bytes || !may_wait
    }

    /// Empties the batch, and returns the position and the place of each chunk. Blocks.
    pub(crate) fn write(&mut self) -> Vec<(usize, Stored)> {
        let mut places = Vec::new();
        self.bytes = 0;
        self.has_bulk = false;
        self.chunks.sort_by_key(Published::at);
        let mut chunks = self.chunks.drain(..).peekable();
        while let Some(first) = chunks.next() {
            let mut run = vec![first];
            while let Some(next) = chunks.next_if(|next| next.continues(&run[run.len() - 1])) {
                run.push(next);
            }
            let positions: Vec<usize> = run.iter().map(Published::at).collect();
            let place = self.cached.cache.store_fetched(run);
            places.extend(positions.into_iter().map(|at| (at, place)));
        }
        places
    }
}
