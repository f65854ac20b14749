//! On-disk constants and structures of data blobs.

/// Bits of [`BlobInfo::features`](crate::BlobInfo::features).
pub mod features {
    /// Each chunk begins at a multiple of 4,096 in the plain address space.
    pub const ALIGNED: u32 = 0x1;
    /// The bootstrap is inside the blob.
    pub const INLINED_FS_META: u32 = 0x2;
    /// Chunk infos have 24 bytes.
    pub const CHUNK_INFO_V2: u32 = 0x4;
    /// The chunk table holds gzip random-access points.
    pub const ZRAN: u32 = 0x8;
    /// Data and chunk table are different objects.
    pub const SEPARATE: u32 = 0x10;
    /// The blob carries the digests of its chunks.
    pub const INLINED_CHUNK_DIGEST: u32 = 0x20;
    /// The blob is a raw tar.
    pub const TARFS: u32 = 0x40;
    /// The chunk table holds batches of small chunks.
    pub const BATCH: u32 = 0x80;
    /// Chunks, chunk table and its header are encrypted.
    pub const ENCRYPTED: u32 = 0x100;
    /// Built by a chunk dictionary generator.
    pub const CHUNKDICT_GENERATED: u32 = 0x200;
    /// Holds copies of the chunks that the image reads at startup.
    pub const PREFETCH_BLOB: u32 = 0x400;
    /// The data is in an external backend.
    pub const EXTERNAL: u32 = 0x800;
    /// Each section is followed by a tar header.
    pub const HAS_TAR_HEADER: u32 = 0x1000_0000;
    /// The blob ends with a table of contents.
    pub const HAS_TOC: u32 = 0x2000_0000;
    /// The builder supports tar headers and tables of contents.
    pub const CAP_TAR_TOC: u32 = 0x4000_0000;
    /// Never on disk in v6.
    pub(crate) const V5_WITHOUT_EXTENDED_TABLE: u32 = 0x8000_0000;
    /// Incompatible features: a reader must reject those that it does not know.
    pub(crate) const MUST_KNOW: u32 = 0xf000;
}

use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// The magic number at both ends of a chunk table's header.
pub(crate) const TABLE_MAGIC: u32 = 0xb10b_b10b;
/// Size of the header that follows a chunk table.
pub const TABLE_HEADER_SIZE: u64 = 4096;

/// The header after a chunk table.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(crate) struct TableHeader {
    pub(crate) magic: U32,
    pub(crate) features: U32,
    pub(crate) compressor: U32,
    pub(crate) chunk_count: U32,
    pub(crate) at: U64,
    pub(crate) stored_size: U64,
    pub(crate) plain_size: U64,
    /// Where batches or random-access points begin in the plain table.
    pub(crate) contexts_at: U64,
    pub(crate) contexts_size: U64,
    pub(crate) context_count: U32,
    pub(crate) reserved: [u8; 4032],
    pub(crate) magic_again: U32,
}

/// A chunk in a table of version 1.
///
/// Sizes are stored minus one, with their upper 4 bits separate from the lower 20. Offsets are stored unshifted; plain
/// offsets leave room for that because they are multiples of 4,096.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(crate) struct ChunkInfoV1 {
    pub(crate) plain: U64,
    pub(crate) stored: U64,
}

/// A chunk in a table of version 2.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(crate) struct ChunkInfoV2 {
    pub(crate) plain: U64,
    pub(crate) stored: U64,
    /// Context and offset in it, or the CRC of the plain bytes.
    pub(crate) data: U64,
}

/// A batch of small chunks that were compressed together.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(crate) struct BatchContext {
    pub(crate) stored_size: U32,
    pub(crate) plain_size: U32,
    pub(crate) reserved: [u8; 32],
}

/// A seek point in a gzip stream.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(crate) struct ZranContext {
    pub(crate) stored_at: U64,
    pub(crate) plain_at: U64,
    pub(crate) dictionary_at: U64,
    pub(crate) stored_size: U32,
    pub(crate) plain_size: U32,
    pub(crate) dictionary_size: U32,
    pub(crate) byte: u8,
    pub(crate) bits: u8,
    pub(crate) reserved: [u8; 2],
}

/// An entry of the table of contents.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(crate) struct TocEntry {
    pub(crate) flags: U32,
    pub(crate) reserved: U32,
    pub(crate) name: [u8; 16],
    pub(crate) digest: [u8; 32],
    pub(crate) stored_at: U64,
    pub(crate) stored_size: U64,
    pub(crate) plain_size: U64,
    pub(crate) reserved2: [u8; 48],
}

const _: () = {
    assert!(size_of::<TableHeader>() as u64 == TABLE_HEADER_SIZE);
    assert!(size_of::<ChunkInfoV1>() == 16);
    assert!(size_of::<ChunkInfoV2>() == 24);
    assert!(size_of::<BatchContext>() == 40);
    assert!(size_of::<ZranContext>() == 40);
    assert!(size_of::<TocEntry>() == 128);
};
