//! Chunks: the unit in which blobs are fetched, decoded, verified and cached.

use std::ops::Range;
use std::sync::Arc;

use crate::cipher::Cipher;
use crate::digest::{Algorithm, Digest};
use crate::pack::Pack;

/// The position of a chunk in its blob's chunk table (0 to 2^24 - 1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ChunkIndex(pub u32);

/// The compressor of a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Compressor {
    /// No compression.
    None,
    /// Raw LZ4 blocks, without a size prefix.
    Lz4Block,
    /// gzip, in images that refer to original OCI layers.
    Gzip,
    /// One zstd frame per chunk.
    Zstd,
}

impl Compressor {
    /// Returns the compressor with this number in blob tables.
    pub fn from_code(code: u32) -> Option<Self> {
        Some(match code {
            0 => Self::None,
            1 => Self::Lz4Block,
            2 => Self::Gzip,
            3 => Self::Zstd,
            _ => return None,
        })
    }

    /// Returns the number of the compressor in blob tables.
    pub fn code(self) -> u32 {
        match self {
            Self::None => 0,
            Self::Lz4Block => 1,
            Self::Gzip => 2,
            Self::Zstd => 3,
        }
    }

    /// Returns the codec of a chunk that this compressor shrank.
    pub fn codec(self) -> Codec {
        match self {
            Self::None => Codec::Plain,
            Self::Lz4Block => Codec::Lz4Block,
            Self::Gzip => Codec::Gzip,
            Self::Zstd => Codec::Zstd,
        }
    }
}

/// The encoding of one chunk's stored bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Codec {
    /// Uncompressed.
    Plain,
    /// One raw LZ4 block.
    Lz4Block,
    /// One zstd frame.
    Zstd,
    /// The beginning of one gzip member, or all of it.
    Gzip,
    /// A part of a gzip stream, `offset` plain bytes after seek point `context`.
    Zran {
        /// Index of the seek point.
        context: u32,
        /// The chunk's offset in the point's output.
        offset: u32,
    },
    /// A part of a batch of small chunks compressed together.
    Batch {
        /// Index of the batch.
        batch: u32,
        /// The chunk's offset in the decoded batch.
        offset: u32,
    },
}

/// Chunks that were compressed together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// The stored size. The batch starts at its members' stored offset.
    pub stored_size: u32,
    /// The total plain size of its members.
    pub plain_size: u32,
}

/// A seek point in a gzip stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Point {
    /// The range of the gzip stream to inflate.
    pub stored: Range<u64>,
    /// The offset of the output in the uncompressed stream.
    pub plain_at: u64,
    /// The size of the output.
    pub plain_size: u32,
    /// The deflate window: the plain bytes before the point.
    pub dictionary: Vec<u8>,
    /// The byte before the point.
    pub byte: u8,
    /// The number of its upper bits that belong to the point (0 to 7).
    pub bits: u8,
}

/// The context that is needed to decode a chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Container {
    /// A single encrypted chunk.
    Encrypted(Cipher),
    /// A batch of small chunks.
    Batch {
        /// Its sizes.
        batch: Batch,
        /// Its codec; plain if compression did not shrink it.
        codec: Codec,
        /// The key, if it is encrypted.
        cipher: Option<Cipher>,
    },
    /// A part of a gzip stream.
    Point(Point),
    /// The chunk is itself a pack of small files.
    Pack(Pack),
}

/// The position, codec and digest of one chunk of a blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    /// Position in the blob's chunk table.
    pub index: ChunkIndex,
    /// Bytes in the blob's plain address space (that of the cache file).
    pub plain: Range<u64>,
    /// Bytes in the blob as stored.
    pub stored: Range<u64>,
    /// The encoding of the stored bytes.
    pub codec: Codec,
    /// Whether the stored bytes are encrypted with the blob's key.
    pub encrypted: bool,
    /// The algorithm of `digest`.
    pub algorithm: Algorithm,
    /// Digest of the plain bytes, from the bootstrap; `None` where the image carries none (tarfs). A pack has the
    /// digest of its payload and its members' lengths.
    pub digest: Option<Digest>,
    /// The decoding context. Chunks in one batch or gzip point share it, and have the same stored range.
    pub container: Option<Arc<Container>>,
    /// CRC-32C of the plain bytes or of a pack's payload, where the image carries one; the digest is the stronger check.
    pub crc32: Option<u32>,
}

impl Chunk {
    /// The most plain bytes that a reader takes: twice the limit of RAFS, for builders that round up.
    pub const MAX_PLAIN: u64 = 32 << 20;
    /// Incompressible chunks grow a little.
    const MAX_STORED: u64 = 64 << 20;

    /// Returns a chunk that is decoded by itself, is not encrypted, and has no digest or CRC.
    pub fn new(index: ChunkIndex, plain: Range<u64>, stored: Range<u64>, codec: Codec, algorithm: Algorithm) -> Self {
        Self {
            index,
            plain,
            stored,
            codec,
            encrypted: false,
            algorithm,
            digest: None,
            container: None,
            crc32: None,
        }
    }

    /// Returns whether two chunks of one blob have the same plain range and content: the same digest or, without digests,
    /// the same stored bytes.
    pub fn has_bytes_of(&self, other: &Self) -> bool {
        self.plain == other.plain
            && match (self.digest, other.digest) {
                (Some(x), Some(y)) => x == y && self.algorithm == other.algorithm,
                (None, None) => {
                    self.stored == other.stored && self.codec == other.codec && self.encrypted == other.encrypted
                }
                _ => false,
            }
    }

    /// Returns the members, if the chunk is a pack.
    pub fn pack(&self) -> Option<&Pack> {
        match self.container.as_deref()? {
            Container::Pack(pack) => Some(pack),
            _ => None,
        }
    }

    /// Returns the number of plain bytes.
    pub fn plain_len(&self) -> u64 {
        self.plain.end.saturating_sub(self.plain.start)
    }
}

/// The chunks of one blob that an image refers to, in the order of their plain bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChunkTable {
    chunks: Vec<Chunk>,
}

impl AsRef<[Chunk]> for ChunkTable {
    fn as_ref(&self) -> &[Chunk] {
        &self.chunks
    }
}

impl ChunkTable {
    /// Builds a table from chunks in any order.
    pub fn new(mut chunks: Vec<Chunk>) -> Self {
        chunks.sort_by_key(|chunk| (chunk.plain.start, chunk.index));
        Self { chunks }
    }

    /// Returns the chunks that hold at least one byte of `plain`.
    pub fn covering(&self, plain: Range<u64>) -> &[Chunk] {
        let from = self.chunks.partition_point(|chunk| chunk.plain.end <= plain.start);
        let to = self.chunks.partition_point(|chunk| chunk.plain.start < plain.end);
        &self.chunks[from..to.max(from)]
    }

    /// Returns the chunk with this index that begins at `plain` in the plain address space.
    pub fn at(&self, index: ChunkIndex, plain: u64) -> Option<&Chunk> {
        let from = self.chunks.partition_point(|chunk| chunk.plain.start < plain);
        self.chunks[from..]
            .iter()
            .take_while(|chunk| chunk.plain.start == plain)
            .find(|chunk| chunk.index == index)
    }

    /// Removes empty and duplicate chunks, and rejects overlapping and oversized ones.
    pub fn validate(&self) -> Result<Vec<Chunk>, String> {
        let mut chunks: Vec<Chunk> = Vec::with_capacity(self.all().len());
        for chunk in self.all() {
            let plain = &chunk.plain;
            let stored = &chunk.stored;
            if plain.start > plain.end || stored.start > stored.end || plain.end > i64::MAX as u64 {
                return Err(format!(
                    "chunk {} has an invalid range: plain bytes {plain:?}, stored bytes {stored:?}",
                    chunk.index.0
                ));
            }
            if plain.is_empty() {
                continue;
            }
            if plain.end - plain.start > Chunk::MAX_PLAIN || stored.end - stored.start > Chunk::MAX_STORED {
                return Err(format!(
                    "chunk {} is too large: plain bytes {plain:?}, stored bytes {stored:?}",
                    chunk.index.0
                ));
            }
            match chunks.last() {
                // A chunk that two layers share may be listed once for each.
                Some(last) if last.has_bytes_of(chunk) => continue,
                Some(last) if last.plain.end > plain.start => {
                    return Err(format!(
                        "chunks {} and {} overlap: plain bytes {:?} and {plain:?}",
                        last.index.0, chunk.index.0, last.plain
                    ));
                }
                _ => chunks.push(chunk.clone()),
            }
        }
        Ok(chunks)
    }

    /// Returns all chunks, ordered by their plain bytes.
    pub fn all(&self) -> &[Chunk] {
        &self.chunks
    }
}
