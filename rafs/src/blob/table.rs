//! The chunk table of a blob: the position and codec of each chunk.
//!
//! The table is stored in the blob and has no digests, so it is only a hint until a decoded chunk matches its digest in
//! the bootstrap. [`BlobTable::with_digests`] joins the two.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use zerocopy::FromZeros as _;
use zerocopy::IntoBytes;

use super::format::{
    BatchContext, ChunkInfoV1, ChunkInfoV2, TABLE_HEADER_SIZE, TABLE_MAGIC, TableHeader, ZranContext, features,
};
pub use crate::chunk::{Batch, Point};
use crate::chunk::{Chunk, ChunkIndex, ChunkTable, Codec, Compressor, Container};
use crate::cipher::Cipher;
use crate::codec;
use crate::error::{FormatError, invalid};
use crate::metadata::{BlobInfo, TableLocation};
use crate::view::View;

mod file;

/// The size of deflate's window.
const MAX_DICTIONARY: u32 = 32768;
/// Contexts decode to at most this many bytes; builders stay below 4 MiB.
const MAX_CONTEXT: u32 = 64 << 20;

/// A blob's own table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BlobTable {
    chunks: Vec<Chunk>,
    /// Batches or points, in the order of their index.
    containers: Vec<Arc<Container>>,
}

impl TableLocation {
    /// Returns the stored range of the table and its header.
    pub fn with_header(&self) -> Range<u64> {
        self.stored.start..self.stored.end.saturating_add(TABLE_HEADER_SIZE)
    }
}

impl BlobTable {
    /// Parses the table of blob `info` from the bytes at [`TableLocation::with_header`].
    pub fn read(info: &BlobInfo, stored: &[u8]) -> Result<Self, FormatError> {
        let mut chunks = Vec::new();
        let containers = Self::visit(info, stored, |chunk| chunks.push(chunk))?;
        Ok(Self { chunks, containers })
    }

    /// Like [`Self::read`], but passes each chunk to `visit`. Returns the batches or points.
    pub fn visit(
        info: &BlobInfo,
        stored: &[u8],
        mut visit: impl FnMut(Chunk),
    ) -> Result<Vec<Arc<Container>>, FormatError> {
        let Some(location) = &info.table else {
            return Ok(Vec::new());
        };
        let (plain, header) = unpack(info, location, stored)?;
        Self::parse(info, View(&header).read("chunk table header", 0)?, &plain, &mut visit)
    }

    fn parse(
        info: &BlobInfo,
        header: &TableHeader,
        plain: &[u8],
        visit: &mut dyn FnMut(Chunk),
    ) -> Result<Vec<Arc<Container>>, FormatError> {
        let view = View(plain);
        let count = u64::from(info.chunk_count);
        let mut table = Self::default();
        if info.has(features::CHUNK_INFO_V2) {
            table.read_contexts(info, header, view)?;
            for (index, entry) in view.array::<ChunkInfoV2>("chunk table", 0, count)?.iter().enumerate() {
                visit(entry.chunk(info, index as u32, &table)?);
            }
        } else {
            for (index, entry) in view.array::<ChunkInfoV1>("chunk table", 0, count)?.iter().enumerate() {
                visit(entry.chunk(info, index as u32)?);
            }
        }
        Ok(table.containers)
    }

    fn read_contexts(&mut self, info: &BlobInfo, header: &TableHeader, view: View<'_>) -> Result<(), FormatError> {
        let at = header.contexts_at.get();
        let count = u64::from(header.context_count.get());
        if info.has(features::BATCH) {
            self.read_batches(info, view, at, count)?;
        } else if info.has(features::ZRAN) {
            self.read_points(view, at, count)?;
        }
        Ok(())
    }

    fn read_batches(&mut self, info: &BlobInfo, view: View<'_>, at: u64, count: u64) -> Result<(), FormatError> {
        for (index, context) in view.array::<BatchContext>("batches", at, count)?.iter().enumerate() {
            let stored_size = context.stored_size.get();
            let plain_size = context.plain_size.get();
            if stored_size > MAX_CONTEXT || plain_size > MAX_CONTEXT {
                return Err(invalid("batch", at + 40 * index as u64, "is too large"));
            }
            let batch = Batch {
                stored_size,
                plain_size,
            };
            let codec = codec_for(info.compressor, u64::from(stored_size), u64::from(plain_size));
            self.containers.push(Arc::new(Container::Batch {
                batch,
                codec,
                cipher: info.cipher.clone(),
            }));
        }
        Ok(())
    }

    /// Reads the random-access points of a gzip stream. Their dictionaries follow the array of points.
    fn read_points(&mut self, view: View<'_>, at: u64, count: u64) -> Result<(), FormatError> {
        let dictionaries = at.saturating_add(40 * count);
        let mut budget = view.len();
        for (index, context) in view
            .array::<ZranContext>("random-access points", at, count)?
            .iter()
            .enumerate()
        {
            let bad = |why: &str| invalid("random-access point", at + 40 * index as u64, why);
            let dictionary_size = context.dictionary_size.get();
            if dictionary_size > MAX_DICTIONARY || context.bits > 7 {
                return Err(bad("its dictionary is too large or its bits are too many"));
            }
            if context.plain_size.get() > MAX_CONTEXT || context.stored_size.get() > MAX_CONTEXT {
                return Err(bad("is too large"));
            }
            let start = context.stored_at.get();
            let end = start
                .checked_add(u64::from(context.stored_size.get()))
                .ok_or_else(|| bad("offset out of range"))?;

            // The budget bounds the total size of the dictionaries, since overlapping ones would multiply memory use.
            budget = budget
                .checked_sub(u64::from(dictionary_size))
                .ok_or_else(|| bad("its dictionary is shared"))?;
            let dictionary_at = dictionaries.saturating_add(context.dictionary_at.get());
            let dictionary = view
                .bytes("dictionary", dictionary_at, u64::from(dictionary_size))?
                .to_vec();
            self.containers.push(Arc::new(Container::Point(Point {
                stored: start..end,
                plain_at: context.plain_at.get(),
                plain_size: context.plain_size.get(),
                dictionary,
                byte: context.byte,
                bits: context.bits,
            })));
        }
        Ok(())
    }

    /// Returns the chunks in the order of their index; none has a digest.
    pub fn chunks(&self) -> &[Chunk] {
        &self.chunks
    }

    /// Returns the batches or points, in the order of their index.
    pub fn containers(&self) -> &[Arc<Container>] {
        &self.containers
    }

    /// Adds the digests from a bootstrap.
    ///
    /// Chunks that the image does not refer to get none. Fails if a chunk's length differs from the bootstrap's.
    pub fn with_digests(self, bootstrap: &ChunkTable) -> Result<ChunkTable, FormatError> {
        let mut chunks = self.chunks;
        for chunk in &mut chunks {
            if let Some(record) = bootstrap.at(chunk.index, chunk.plain.start) {
                if record.plain != chunk.plain {
                    let why = format!(
                        "chunk {} ends at {}, not at {}",
                        chunk.index.0, chunk.plain.end, record.plain.end
                    );
                    return Err(invalid("chunk table", 16 * u64::from(chunk.index.0), why));
                }
                chunk.digest = record.digest;
                chunk.algorithm = record.algorithm;
            }
        }
        Ok(ChunkTable::new(chunks))
    }

    /// Writes the chunks of a native blob as a table of version 1, uncompressed.
    pub(crate) fn to_v1(chunks: &[Chunk]) -> Vec<u8> {
        let mut plain = Vec::with_capacity(chunks.len() * size_of::<ChunkInfoV1>());
        for chunk in chunks.iter() {
            plain.extend_from_slice(ChunkInfoV1::new(chunk).as_bytes());
        }
        plain
    }

    /// Writes chunks and their batches or points as a table of version 2, uncompressed.
    pub(crate) fn to_v2(chunks: &[Chunk], containers: &[Arc<Container>]) -> EncodedTable {
        let mut plain = Vec::with_capacity(chunks.len() * size_of::<ChunkInfoV2>());
        for chunk in chunks.iter() {
            plain.extend_from_slice(ChunkInfoV2::new(chunk).as_bytes());
        }
        let at = plain.len() as u64;
        let mut dictionaries = Vec::new();
        for container in containers {
            match &**container {
                Container::Batch { batch, .. } => {
                    let context = BatchContext {
                        stored_size: batch.stored_size.into(),
                        plain_size: batch.plain_size.into(),
                        reserved: [0; 32],
                    };
                    plain.extend_from_slice(context.as_bytes());
                }
                Container::Point(point) => {
                    plain.extend_from_slice(ZranContext::new(point, dictionaries.len() as u64).as_bytes());
                    dictionaries.extend_from_slice(&point.dictionary);
                }
                Container::Encrypted(_) | Container::Pack(_) => {}
            }
        }
        plain.extend_from_slice(&dictionaries);
        let size = plain.len() as u64 - at;
        EncodedTable {
            plain,
            at,
            size,
            count: containers.len() as u32,
        }
    }
}

/// A serialized table of version 2, and the position of its batches or points.
pub(crate) struct EncodedTable {
    pub(crate) plain: Vec<u8>,
    at: u64,
    size: u64,
    count: u32,
}

impl ZranContext {
    fn new(point: &Point, dictionary_at: u64) -> Self {
        Self {
            stored_at: point.stored.start.into(),
            plain_at: point.plain_at.into(),
            dictionary_at: dictionary_at.into(),
            // Points are closed long before these exceed 32 bits.
            stored_size: ((point.stored.end - point.stored.start) as u32).into(),
            plain_size: point.plain_size.into(),
            dictionary_size: (point.dictionary.len() as u32).into(),
            byte: point.byte,
            bits: point.bits,
            reserved: [0; 2],
        }
    }
}

/// Decrypts and decompresses a table and its header, and checks the header against the bootstrap.
fn unpack<'s>(
    info: &BlobInfo,
    location: &TableLocation,
    stored: &'s [u8],
) -> Result<(Vec<u8>, Cow<'s, [u8]>), FormatError> {
    let view = View(stored);
    let table_size = location.stored.end - location.stored.start;
    let table = view.bytes("chunk table", 0, table_size)?;
    let header = view.bytes("chunk table header", table_size, TABLE_HEADER_SIZE)?;
    let table = decrypt(info.cipher.as_ref(), table)?;
    let header = decrypt(info.cipher.as_ref(), header)?;
    View(&header)
        .read::<TableHeader>("chunk table header", 0)?
        .check(info, location, table_size)?;
    // Entries differ at least in their offsets, so a valid table does not compress this well. The declared size must
    // not cause a large allocation.
    if location.plain_size > table_size.saturating_mul(1024) {
        return Err(invalid("chunk table", 0, "implausible compression ratio"));
    }
    let codec = codec_for(location.compressor, table_size, location.plain_size);
    let plain = codec::decode(codec, &table, location.plain_size as usize)
        .map_err(|error| invalid("chunk table", 0, error.to_string()))?;
    Ok((plain, header))
}

fn decrypt<'a>(cipher: Option<&Cipher>, stored: &'a [u8]) -> Result<Cow<'a, [u8]>, FormatError> {
    let Some(cipher) = cipher else {
        return Ok(Cow::Borrowed(stored));
    };
    let plain = cipher.decrypt(stored).map(Cow::Owned);
    plain.map_err(|error| invalid("chunk table", 0, error.to_string()))
}

/// Equal sizes mean that the data is stored uncompressed.
pub(crate) fn codec_for(compressor: Compressor, stored_size: u64, plain_size: u64) -> Codec {
    if stored_size == plain_size {
        Codec::Plain
    } else {
        compressor.codec()
    }
}

impl TableHeader {
    /// Records the position of the batches or points of a table of version 2.
    pub(crate) fn with(mut self, contexts: &EncodedTable) -> Self {
        if contexts.count > 0 {
            self.contexts_at = contexts.at.into();
            self.contexts_size = contexts.size.into();
            self.context_count = contexts.count.into();
        }
        self
    }

    /// Creates the header of a table of version 1.
    pub(crate) fn new(features: u32, chunk_count: u32, location: &TableLocation) -> Self {
        Self {
            magic: TABLE_MAGIC.into(),
            features: features.into(),
            compressor: location.compressor.code().into(),
            chunk_count: chunk_count.into(),
            at: location.stored.start.into(),
            stored_size: (location.stored.end - location.stored.start).into(),
            plain_size: location.plain_size.into(),
            magic_again: TABLE_MAGIC.into(),
            ..Self::new_zeroed()
        }
    }

    fn check(&self, info: &BlobInfo, location: &TableLocation, at: u64) -> Result<(), FormatError> {
        let bad = |why: &str| Err(invalid("chunk table header", at, why));
        if self.magic.get() != TABLE_MAGIC || self.magic_again.get() != TABLE_MAGIC {
            return bad("wrong magic number");
        }
        let same = self.chunk_count.get() == info.chunk_count
            && self.compressor.get() == location.compressor.code()
            && self.at.get() == location.stored.start
            && self.stored_size.get() == at
            && self.plain_size.get() == location.plain_size;
        if same {
            Ok(())
        } else {
            bad("it differs from what the bootstrap says")
        }
    }
}

/// The mask of the plain offset in a table of version 1.
const PLAIN_OFFSET: u64 = 0xfff_ffff_f000;
const STORED_OFFSET: u64 = 0xff_ffff_ffff;

impl ChunkInfoV1 {
    fn new(chunk: &Chunk) -> Self {
        let plain = chunk.plain_len() - 1;
        let stored = chunk.stored.end - chunk.stored.start - 1;
        let plain = (plain & 0xf_ffff) << 44 | (plain >> 20 & 0xf) << 8 | chunk.plain.start & PLAIN_OFFSET;
        let stored = (stored & 0xf_ffff) << 44 | (stored >> 20 & 0xf) << 40 | chunk.stored.start & STORED_OFFSET;
        Self {
            plain: plain.into(),
            stored: stored.into(),
        }
    }

    fn chunk(&self, info: &BlobInfo, index: u32) -> Result<Chunk, FormatError> {
        let plain = self.plain.get();
        let stored = self.stored.get();
        let plain_size = (plain >> 44 | (plain >> 8 & 0xf) << 20) + 1;
        let stored_size = (stored >> 44 | (stored >> 40 & 0xf) << 20) + 1;
        let plain_at = plain & PLAIN_OFFSET;
        let stored_at = stored & STORED_OFFSET;
        let plain = plain_at..plain_at + plain_size;
        let stored = stored_at..stored_at + stored_size;
        let codec = codec_for(info.compressor, stored_size, plain_size);
        Ok(Chunk::new(ChunkIndex(index), plain, stored, codec, info.algorithm))
    }
}

const V2_COMPRESSED: u64 = 1;
const V2_ZRAN: u64 = 2;
const V2_BATCH: u64 = 4;
const V2_ENCRYPTED: u64 = 8;
const V2_CRC32: u64 = 0x10;

impl ChunkInfoV2 {
    /// Packs a chunk into an entry of the version 2 table.
    fn new(chunk: &Chunk) -> Self {
        let stored_size = chunk.stored.end - chunk.stored.start;
        let place = |context: u32, offset: u32| u64::from(context) << 32 | u64::from(offset);
        // Readers treat a CRC of zero as absent.
        let crc32 = chunk.crc32.filter(|&crc32| crc32 != 0).map(u64::from);
        let with_crc32 = crc32.map_or(0, |_| V2_CRC32);

        // `data` locates the chunk in its batch or gzip range. For any other chunk it holds the CRC32.
        let (mut flags, stored_size, data) = match chunk.codec {
            Codec::Plain => (with_crc32, stored_size, crc32.unwrap_or(0)),
            Codec::Lz4Block | Codec::Zstd | Codec::Gzip => {
                (V2_COMPRESSED | with_crc32, stored_size, crc32.unwrap_or(0))
            }
            Codec::Zran { context, offset } => (V2_COMPRESSED | V2_ZRAN, stored_size, place(context, offset)),
            // Upstream marks a batch as compressed even if it is not.
            Codec::Batch { batch, offset } => (V2_COMPRESSED | V2_BATCH, 0, place(batch, offset)),
        };
        if chunk.encrypted {
            flags |= V2_ENCRYPTED;
        }

        // From the top, `plain` packs 8 bits of flags, 24 of the size minus one, and 32 of the offset in 4 KiB blocks.
        // `stored` packs 24 bits of size and 40 of offset.
        let plain = flags << 56 | (chunk.plain_len() - 1) << 32 | chunk.plain.start >> 12;
        let stored = stored_size << 40 | chunk.stored.start & STORED_OFFSET;
        Self {
            plain: plain.into(),
            stored: stored.into(),
            data: data.into(),
        }
    }

    /// Unpacks this entry of a version 2 table, and checks that the chunk lies within its batch or gzip range.
    fn chunk(&self, info: &BlobInfo, index: u32, table: &BlobTable) -> Result<Chunk, FormatError> {
        let bad = |why: &str| invalid("chunk table", 24 * u64::from(index), why);
        let plain = self.plain.get();
        let stored = self.stored.get();
        let data = self.data.get();

        // From the top, `plain` packs 8 bits of flags, 24 of the size minus one, and 32 of the offset in 4 KiB blocks.
        let flags = plain >> 56;
        let plain_size = (plain >> 32 & 0xff_ffff) + 1;
        let plain_at = (plain & 0xffff_ffff) << 12;
        let mut stored_range = stored & STORED_OFFSET..(stored & STORED_OFFSET) + (stored >> 40);

        // `data` locates the chunk in its batch or gzip range. For any other chunk it may hold a CRC32.
        let context = (data >> 32) as u32;
        let offset = data as u32;
        let inside = |size: u32| u64::from(offset) + plain_size <= u64::from(size);
        let encrypted = flags & V2_ENCRYPTED != 0;
        let mut crc32 = None;
        let container;
        let codec = if flags & (V2_ZRAN | V2_BATCH) != 0 {
            let found = table
                .containers
                .get(context as usize)
                .ok_or_else(|| bad("its batch or gzip seek point is missing"))?;
            container = Some(Arc::clone(found));
            match &**found {
                Container::Point(point) if flags & V2_ZRAN != 0 && inside(point.plain_size) => {
                    stored_range = point.stored.clone();
                    Codec::Zran { context, offset }
                }
                Container::Batch { batch, .. } if flags & V2_BATCH != 0 && inside(batch.plain_size) => {
                    stored_range.end = stored_range.start + u64::from(batch.stored_size);
                    Codec::Batch { batch: context, offset }
                }
                _ => return Err(bad("it is outside its batch or gzip seek range")),
            }
        } else {
            let cipher = info.cipher.as_ref().filter(|_| encrypted);
            container = cipher.map(|cipher| Arc::new(Container::Encrypted(cipher.clone())));
            if flags & V2_CRC32 != 0 {
                crc32 = Some(data as u32);
            }
            if flags & V2_COMPRESSED != 0 {
                info.compressor.codec()
            } else {
                Codec::Plain
            }
        };
        Ok(Chunk {
            index: ChunkIndex(index),
            plain: plain_at..plain_at + plain_size,
            stored: stored_range,
            codec,
            encrypted,
            algorithm: info.algorithm,
            digest: None,
            container,
            crc32,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::digest::Algorithm;

    fn info(bits: u32, chunk_count: u32, plain_size: u64, stored_size: u64) -> BlobInfo {
        let mut info = BlobInfo::new("b".parse().expect("a name"), Compressor::Zstd, Algorithm::Blake3);
        info.features |= bits;
        info.chunk_count = chunk_count;
        info.table = Some(TableLocation {
            stored: 0..stored_size,
            plain_size,
            compressor: Compressor::Zstd,
        });
        info
    }

    proptest! {
        #[test]
        fn v1_table_round_trips(
            chunks in prop::collection::vec((0u64..1 << 31, 1u64..=1 << 24, 0u64..1 << 40, 1u64..=1 << 24), 1..20)
        ) {
            let chunks: Vec<Chunk> = chunks.into_iter().enumerate().map(|(index, (page, plain, at, stored))| Chunk {
                index: ChunkIndex(index as u32),
                plain: page << 12..(page << 12) + plain,
                stored: at..at + stored,
                codec: if plain == stored { Codec::Plain } else { Codec::Zstd },
                encrypted: false,
                algorithm: Algorithm::Blake3,
                digest: None,
                container: None,
                crc32: None,
            }).collect();
            let plain = BlobTable::to_v1(&chunks);
            let info = info(0, chunks.len() as u32, plain.len() as u64, plain.len() as u64);
            let header = TableHeader::new(info.features, info.chunk_count, info.table.as_ref().expect("set"));
            let mut stored = plain;
            stored.extend_from_slice(header.as_bytes());
            let table = BlobTable::read(&info, &stored).expect("own bytes");
            prop_assert_eq!(table.chunks(), &chunks[..]);
            for cut in [0, 15, stored.len() / 2, stored.len() - 1] {
                prop_assert!(BlobTable::read(&info, &stored[..cut]).is_err());
            }
        }

        #[test]
        fn random_v2_tables_never_panic(
            plain in prop::collection::vec(any::<u8>(), 0..400),
            bits in prop_oneof![Just(features::BATCH), Just(features::ZRAN), Just(0)],
            (count, contexts_at, context_count) in (0u32..8, 0u64..300, 0u32..8),
        ) {
            let info = info(bits | features::CHUNK_INFO_V2, count, plain.len() as u64, plain.len() as u64);
            let mut header = TableHeader::new(info.features, count, info.table.as_ref().expect("set"));
            header.contexts_at = contexts_at.into();
            header.context_count = context_count.into();
            let mut visited = 0;
            if BlobTable::parse(&info, &header, &plain, &mut |_| visited += 1).is_ok() {
                prop_assert_eq!(visited, count);
            }
        }
    }
}
