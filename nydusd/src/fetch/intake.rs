//! Turns the bytes of a response into verified chunks, hands those to their readers, and then writes them.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use nydus_host::buffer::Buffer;
use nydus_host::uncached;
use nydus_rafs::verified::{ChunkError, Decoder, Verified};
use nydus_rafs::{BlobId, Chunk, Codec, codec};

use super::counters::Counters;
use crate::cache::{CachedBlob, ChunkBytes, Claim, Event, Fill, WriteBatch, is_verbatim, ranges};
use crate::trace::{Activity, TRACE};

/// The largest response whose chunks share its buffer. Each of them keeps all of it in memory.
pub(super) const MAX_SHARED: u64 = 4 << 20;

/// The chunks that a reader gets from memory, and those that failed verification.
pub(super) type Decoded = (ChunkBytes, Vec<(Claim, ChunkError)>);

pub(super) struct Intake {
    pub(super) batch: WriteBatch,
    pub(super) cached: CachedBlob,
    pub(super) counters: Arc<Counters>,
    pub(super) blob: BlobId,
    pub(super) verifies: bool,
    pub(super) is_demand: bool,
    /// The chunks are fetched only to complete their image.
    pub(super) completes: bool,
    /// For large chunks.
    pub(super) fill: Fill,
}

impl Intake {
    /// Decodes and verifies the claimed chunks in `stored`, which begins at offset `start` of the blob. Returns the
    /// bytes for a reader, and the claims that failed. The last chunks may be left to [`Self::write`]. Blocks.
    pub(super) fn take(&mut self, claims: Vec<Claim>, start: u64, stored: &Bytes) -> Decoded {
        let mut valid = ChunkBytes::new();
        let mut invalid = Vec::new();
        // Small files of an OCI layer share a segment of its gzip stream, which one decoder inflates once.
        let mut decoder = Decoder::default();

        // Chunks that need no decoding can stay in the response's buffer, which saves a copy.
        let may_share = self.verifies && (claims.len() == 1 || self.fill != Fill::Buffered);
        let shares = may_share && can_share(&claims, stored.len() as u64);
        let layout = self.cached.layout.clone();

        // Chunks that a reader waits for go first.
        let (awaited, others): (Vec<_>, Vec<_>) = claims.into_iter().partition(Claim::is_awaited);
        for claim in awaited.into_iter().chain(others) {
            let began = Instant::now();
            let at = claim.at();
            let chunk = layout.chunk(at);
            let own = ranges::slice(stored, start, &chunk.stored);
            let verified = if shares {
                Verified::check_in(chunk, stored.slice_ref(own))
            } else {
                self.decode(&mut decoder, chunk, own)
            };
            let verified = match verified {
                Ok(verified) => verified,
                Err(error) => {
                    invalid.push((claim, error));
                    continue;
                }
            };
            self.trace(Activity::Decoding, at, began);
            self.note_arrival(at);
            let bytes = self.batch.add(claim, verified, self.fill_of(chunk));
            if self.is_demand {
                valid.insert(at, bytes);
            }
            if self.batch.is_due() {
                self.write();
            }
        }
        (valid, invalid)
    }

    /// Writes the chunks that were taken so far. Blocks.
    pub(super) fn write(&mut self) {
        let began = Instant::now();
        for (at, place) in self.batch.write() {
            self.counters.count_chunk(place);
            if !self.is_demand {
                self.counters.prefetch_chunks.add(1);
            }
            self.trace(Activity::Disk, at, began);
        }
    }

    fn fill_of(&self, chunk: &Chunk) -> Fill {
        if chunk.plain_len() < uncached::MIN_SIZE as u64 {
            Fill::Buffered
        } else {
            self.fill
        }
    }

    /// Decodes a chunk, and checks its digest if it has one and verification is on.
    fn decode<'c>(
        &self,
        decoder: &mut Decoder,
        chunk: &'c Chunk,
        stored: &[u8],
    ) -> Result<Verified<'c, Bytes>, ChunkError> {
        if !self.verifies || chunk.digest.is_none() {
            return decoder.trusting(chunk, stored).map(Verified::into_buffer);
        }
        let is_simple = chunk.container.is_none() && matches!(chunk.codec, Codec::Plain | Codec::Zstd);
        if !is_simple || self.fill_of(chunk) == Fill::Buffered {
            return decoder.decode(chunk, stored).map(Verified::into_buffer);
        }

        // This chunk bypasses the page cache, so it is decoded into an aligned buffer, which saves a copy.
        let length = chunk.plain_len() as usize;
        let mut plain = Buffer::with_capacity(length);
        if chunk.codec == Codec::Zstd {
            let decoded = codec::decode_zstd_into(stored, plain.grow(length));
            decoded.map_err(|source| ChunkError::Decode {
                chunk: chunk.index,
                source,
            })?;
        } else {
            plain.extend_from_slice(stored);
        }
        Verified::check_in(chunk, Bytes::from_owner(plain))
    }

    fn note_arrival(&self, at: usize) {
        let slot = self.cached.layout.slot(at);
        slot.note(if self.is_demand {
            Event::Demanded
        } else {
            Event::Prefetched
        });
        if self.completes {
            slot.note(Event::Completed);
        }
    }

    fn trace(&self, activity: Activity, at: usize, began: Instant) {
        TRACE.record_work(
            activity,
            self.is_demand,
            &self.blob,
            at..at + 1,
            (began, Instant::now()),
        );
    }
}

/// Whether chunks can stay in the buffer of their response, which has `length` bytes: they need no decoding, and fill
/// it.
fn can_share(claims: &[Claim], length: u64) -> bool {
    let chunks = || claims.iter().map(Claim::chunk);
    let are_large = length <= MAX_SHARED && chunks().all(|chunk| chunk.plain_len() >= uncached::MIN_SIZE as u64);
    (claims.len() == 1 || are_large)
        && chunks().all(|chunk| is_verbatim(chunk) && chunk.digest.is_some())
        && chunks().map(Chunk::plain_len).sum::<u64>() == length
}
