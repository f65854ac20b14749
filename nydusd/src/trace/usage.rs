//! Compares the bytes that each cause has fetched with those that were then read.
//!
//! All figures are stored bytes. A read counts for the same share of them as it has of the plain bytes.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;

use nydus_control::offload::PIECE;
use nydus_rafs::{BlobId, Chunk};
use serde_json::{Value, json};

use super::cause::Cause;

/// Bounds the memory of a recording that is never stopped.
const MAX_CHUNKS: usize = 500_000;
/// Reads are recorded in so many parts of a chunk.
const PARTS: u64 = u64::BITS as u64;

const CHUNK_ROUNDING: &str = "rounding to chunks";
const PIECE_ROUNDING: &str = "rounding to pieces";

#[derive(Debug, Default)]
pub(super) struct Usage {
    blobs: HashMap<BlobId, BlobUsage>,
    chunks: usize,
}

#[derive(Debug, Default)]
struct BlobUsage {
    /// The parts of each chunk that were read, by its plain offset.
    read: HashMap<u64, u64>,
    fetched: Vec<Fetched>,
    /// Bytes between the chunks of requests.
    gaps: u64,
    /// The pieces that a mirror has fetched whole, and the bytes that were requested of them.
    pieces: HashSet<u64>,
    requested_in_pieces: u64,
    stored_size: u64,
}

#[derive(Debug)]
struct Fetched {
    cause: Cause,
    plain_offset: u64,
    /// Its share of the stored bytes, which a batch or a gzip segment has for several chunks.
    stored: u64,
    /// The parts that readers had asked for when it arrived.
    awaited: u64,
}

/// One request that has been answered.
#[derive(Debug)]
pub(crate) struct Request<'r> {
    pub(crate) cause: Cause,
    pub(crate) blob: &'r BlobId,
    /// In the order of the blob.
    pub(crate) chunks: &'r [&'r Chunk],
    pub(crate) stored: Range<u64>,
    /// The size of the blob, if a mirror fetches the whole pieces of the request.
    pub(crate) pieces_of: Option<u64>,
}

#[derive(Debug, Default)]
struct Sum {
    fetched: u64,
    read: u64,
}

impl Usage {
    pub(super) fn is_full(&self) -> bool {
        self.chunks >= MAX_CHUNKS
    }

    /// Notes a read of the bytes `plain`, which lie in `chunks`.
    pub(super) fn add_read(&mut self, blob: &BlobId, chunks: &[Chunk], plain: &Range<u64>) {
        let read = &mut self.blobs.entry(blob.clone()).or_default().read;
        let before = read.len();
        for chunk in chunks {
            *read.entry(chunk.plain.start).or_default() |= parts(chunk, plain);
        }
        self.chunks += read.len() - before;
    }

    pub(super) fn add_request(&mut self, request: &Request<'_>) {
        let blob = self.blobs.entry(request.blob.clone()).or_default();
        let requested = request.stored.end - request.stored.start;
        let mut end = request.stored.start;
        let mut in_chunks = 0;
        for segment in request.chunks.chunk_by(|a, b| a.stored == b.stored) {
            // The segments of a gzip layer overlap.
            let own = &segment[0].stored;
            let stored = own.end.saturating_sub(own.start.max(end));
            end = end.max(own.end);
            in_chunks += stored;
            let plain: u64 = segment.iter().map(|chunk| chunk.plain_len()).sum();
            blob.fetched.extend(segment.iter().map(|chunk| Fetched {
                cause: request.cause,
                plain_offset: chunk.plain.start,
                stored: stored * chunk.plain_len() / plain,
                awaited: blob.read.get(&chunk.plain.start).copied().unwrap_or(0),
            }));
        }
        blob.gaps += requested.saturating_sub(in_chunks);
        self.chunks += request.chunks.len();

        if let Some(size) = request.pieces_of {
            let pieces = request.stored.start / PIECE..request.stored.end.div_ceil(PIECE);
            blob.pieces.extend(pieces);
            blob.requested_in_pieces += requested;
            blob.stored_size = size;
        }
    }

    /// Returns the fetched and the read bytes by source, and the size of the fetched chunks of which any part was read.
    pub(super) fn report(&self) -> (Value, u64) {
        let mut sums: BTreeMap<&str, Sum> = BTreeMap::new();
        let mut add = |source: &'static str, fetched: u64, read: u64| {
            let sum = sums.entry(source).or_default();
            sum.fetched += fetched;
            sum.read += read;
        };
        let mut read_chunks = 0;
        for blob in self.blobs.values() {
            for chunk in &blob.fetched {
                let read_parts = blob.read.get(&chunk.plain_offset).copied().unwrap_or(0);
                let read = chunk.share(read_parts);
                if read_parts != 0 {
                    read_chunks += chunk.stored;
                }
                if chunk.cause == Cause::Miss {
                    let awaited = chunk.share(chunk.awaited);
                    add(Cause::Miss.name(), awaited, awaited);
                    add(CHUNK_ROUNDING, chunk.stored - awaited, read - awaited);
                } else {
                    add(chunk.cause.name(), chunk.stored, read);
                }
            }
            add(CHUNK_ROUNDING, blob.gaps, 0);
            add(PIECE_ROUNDING, blob.rest_of_pieces(), 0);
        }
        let sources = sums
            .into_iter()
            .filter(|(_, sum)| sum.fetched > 0)
            .map(|(source, Sum { fetched, read })| (source.to_owned(), json!({"fetched": fetched, "read": read})));
        (Value::Object(sources.collect()), read_chunks)
    }
}

impl BlobUsage {
    /// Returns the bytes of whole pieces that no request has asked for.
    fn rest_of_pieces(&self) -> u64 {
        let length = |piece: &u64| self.stored_size.saturating_sub(piece * PIECE).min(PIECE);
        let whole: u64 = self.pieces.iter().map(length).sum();
        whole.saturating_sub(self.requested_in_pieces)
    }
}

impl Fetched {
    fn share(&self, parts: u64) -> u64 {
        self.stored * u64::from(parts.count_ones()) / PARTS
    }
}

/// Returns a bit for each part of `chunk` that has a byte of `plain`.
fn parts(chunk: &Chunk, plain: &Range<u64>) -> u64 {
    let offset = |at: u64| at.clamp(chunk.plain.start, chunk.plain.end) - chunk.plain.start;
    let first = offset(plain.start) * PARTS / chunk.plain_len();
    let end = (offset(plain.end) * PARTS).div_ceil(chunk.plain_len());
    (first..end).fold(0, |bits, part| bits | 1 << part)
}

#[cfg(test)]
mod tests {
    use nydus_rafs::{Algorithm, ChunkIndex, Compressor, codec};

    use super::*;

    /// A chunk of 64 KiB.
    fn chunk(index: u32, stored: Range<u64>) -> Chunk {
        let start = u64::from(index) << 16;
        Chunk {
            index: ChunkIndex(index),
            plain: start..start + (1 << 16),
            stored,
            codec: codec::encode(Compressor::None, &[]).0,
            encrypted: false,
            algorithm: Algorithm::Blake3,
            digest: None,
            container: None,
            crc32: None,
        }
    }

    fn blob() -> BlobId {
        "ab".repeat(32).parse().unwrap()
    }

    fn fetch(usage: &mut Usage, cause: Cause, chunks: &[&Chunk], pieces_of: Option<u64>) {
        usage.add_request(&Request {
            cause,
            blob: &blob(),
            chunks,
            stored: chunks[0].stored.start..chunks[chunks.len() - 1].stored.end,
            pieces_of,
        });
    }

    #[test]
    fn every_fetched_byte_has_one_source() {
        let chunks = [chunk(0, 0..6400), chunk(1, 6400..7040), chunk(2, 8000..9280)];
        let size = Some(3 * PIECE);
        let mut usage = Usage::default();
        // A reader waits for a quarter of the first chunk, and later reads another.
        usage.add_read(&blob(), &chunks[..1], &(0..1 << 14));
        fetch(&mut usage, Cause::Miss, &[&chunks[0]], size);
        usage.add_read(&blob(), &chunks[..1], &(1 << 13..1 << 15));
        // It reads half of the first guess, and nothing of the second.
        fetch(&mut usage, Cause::Neighbours, &[&chunks[1], &chunks[2]], size);
        usage.add_read(&blob(), &chunks[1..2], &(1 << 16..3 << 15));

        let expected = json!({
            "miss": {"fetched": 1600, "read": 1600},
            "neighbors": {"fetched": 640 + 1280, "read": 320},
            "rounding to chunks": {"fetched": 4800 + 960, "read": 1600},
            "rounding to pieces": {"fetched": PIECE - 9280, "read": 0},
        });
        assert_eq!(usage.report(), (expected, 6400 + 640));
    }

    #[test]
    fn chunks_of_a_gzip_segment_share_its_bytes() {
        let chunks = [chunk(0, 0..1280), chunk(1, 0..1280), chunk(2, 1270..1920)];
        let mut usage = Usage::default();
        fetch(&mut usage, Cause::Table, &chunks.each_ref(), None);
        usage.add_read(&blob(), &chunks[..1], &chunks[0].plain);

        let expected = json!({"prefetch table": {"fetched": 1920, "read": 640}});
        assert_eq!(usage.report(), (expected, 640));
    }
}
