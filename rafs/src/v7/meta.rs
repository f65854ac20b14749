//! The file `<blob id>.blob.meta` of version 7: a header, and tables that describe the blob's groups.
//!
//! It must come from the bootstrap layer, which the manifest's digest covers. The copy in the blob has only a CRC.

use std::io;
use std::sync::Arc;

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::{later_format, native_layers, unsupported};
use crate::blob::table::{BlobTable, codec_for};
use crate::chunk::{Chunk, ChunkIndex, ChunkTable, Compressor, Container};
use crate::digest::{Algorithm, Digest};
use crate::error::{FormatError, invalid};
use crate::metadata::BlobInfo;
use crate::pack::Pack;
use crate::v6::format::{PAGE, on_disk};
use crate::view::View;

/// The size limit of an image's metas together. A million files take about 4 MB.
pub const MAX_METAS_SIZE: u64 = 128 << 20;
/// The groups of an image's metas together. With the builder's defaults they hold 2 TiB or more.
const MAX_GROUPS: u64 = 1 << 20;

/// Returns the file of this name beside a bootstrap, unless it has more than so many bytes.
pub type ReadMeta<'r> = dyn FnMut(&str, u64) -> io::Result<Vec<u8>> + 'r;

const MAGIC: [u8; 8] = *b"NDBLMETA";
/// The only known incompatible feature. It marks a blob without a bootstrap of its own, which no reader needs.
const INCREMENTAL: u32 = 0x1;
/// The code of BLAKE3 in the table of digests.
const BLAKE3: u8 = 1;

/// The types of tables. Type 3 is an index, which a binary search replaces.
const GROUPS: u16 = 1;
const LENGTHS: u16 = 2;
const DIGESTS: u16 = 4;
const REDIRECTS: u16 = 5;

on_disk!(Header {
    magic: [u8; 8],
    compatible: U32,
    incompatible: U32,
    crc: U32,
    tables: U16,
    reserved: U16,
});

on_disk!(TableHeader {
    kind: U16,
    size: U16,
    compatible: U16,
    incompatible: U16,
    entry_size: U32,
    entries: U32,
});

on_disk!(
    /// A group ends where the next entry begins.
    GroupEntry {
        stored_at: U64,
        block: U32,
        first_length: U32,
        payload_size: U32,
        crc: U32,
    }
);

on_disk!(
    /// The original of a group in an ondemand blob. Devices count from 1.
    Redirect { device: U16, reserved: U16, group: U32 }
);

/// A table whose entries lie within the file.
#[derive(Clone, Copy)]
struct Table<'a> {
    file: View<'a>,
    at: u64,
    header: &'a TableHeader,
}

impl<'a> Table<'a> {
    fn len(self) -> u64 {
        self.header.entries.get().into()
    }

    fn offset(self, index: u64) -> u64 {
        self.at + u64::from(self.header.size.get()) + index * u64::from(self.header.entry_size.get())
    }

    /// Returns a byte of the header beyond the common fields.
    fn setting(self, at: u64) -> Result<u8, FormatError> {
        let header = self.file.bytes("table", self.at, self.header.size.get().into())?;
        View(header).read("table header", at).copied()
    }

    /// Returns the beginning of an entry, which a later builder may have made longer.
    fn entry<T: FromBytes + KnownLayout + Immutable + Unaligned>(self, index: u64) -> Result<&'a T, FormatError> {
        if index >= self.len() || (self.header.entry_size.get() as usize) < size_of::<T>() {
            return Err(invalid("table", self.at, format!("it lacks entry {index}")));
        }
        self.file.read("table entry", self.offset(index))
    }
}

/// The groups of one blob.
#[derive(Debug)]
pub(super) struct Meta {
    /// A group's index is its position here.
    pub(super) groups: ChunkTable,
    /// In an ondemand blob, the number of the blob and of the group that each group repeats.
    pub(super) originals: Vec<(u16, usize)>,
    compressor: Compressor,
}

impl Meta {
    /// Reads and parses the meta of each blob.
    pub(super) fn read_all(blobs: &[BlobInfo], read: &mut ReadMeta<'_>) -> Result<Vec<Self>, FormatError> {
        let mut bytes_left = MAX_METAS_SIZE;
        let mut groups_left = MAX_GROUPS;
        let mut metas = Vec::new();
        for blob in blobs {
            let name = BlobTable::file_name(&blob.id);
            let failed = |why: &dyn ToString| FormatError::BlobMeta {
                name: name.clone(),
                why: why.to_string(),
            };
            let bytes = read(&name, bytes_left).map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => {
                    native_layers(format_args!("or a damaged bootstrap layer, which lacks {name}"))
                }
                _ => failed(&error),
            })?;
            let meta = Self::parse(View(&bytes), groups_left).map_err(|error| match error {
                FormatError::Refused { .. } => error,
                _ => failed(&error),
            })?;
            bytes_left = bytes_left.saturating_sub(bytes.len() as u64);
            groups_left -= meta.groups.all().len() as u64;
            metas.push(meta);
        }
        Ok(metas)
    }

    fn parse(file: View<'_>, max_groups: u64) -> Result<Self, FormatError> {
        let tables = tables(file)?;
        let find = |kind: u16| tables.iter().find(|table| table.header.kind.get() == kind).copied();
        let require = |kind| find(kind).ok_or_else(|| invalid("header", 0, format!("table {kind} is missing")));
        let entries = require(GROUPS)?;
        let lengths = require(LENGTHS)?;
        // Digests of an unknown algorithm count as none.
        let digests = find(DIGESTS).filter(|table| table.setting(16).is_ok_and(|algorithm| algorithm == BLAKE3));
        let compressor = match entries.setting(17)? {
            0 => Compressor::None,
            1 => Compressor::Zstd,
            2 => Compressor::Lz4Block,
            code => return Err(later_format(format_args!("compressor number {code}"))),
        };

        // The last entry has only the totals.
        let count = entries.len().saturating_sub(1);
        if count > max_groups {
            let what = format_args!("more than {MAX_GROUPS} groups");
            return Err(unsupported(what, "convert it again with the default chunk size"));
        }
        let mut groups = Vec::new();
        let mut originals = Vec::new();
        for index in 0..count {
            let digest = digests.map(|table| table.entry(index)).transpose()?;
            groups.push(group(entries, lengths, index, compressor, digest.copied().map(Digest))?);
            if let Some(redirects) = find(REDIRECTS) {
                let Redirect { device, group, .. } = redirects.entry(index)?;
                originals.push((device.get().wrapping_sub(1), group.get() as usize));
            }
        }
        Ok(Self {
            groups: ChunkTable::new(groups),
            originals,
            compressor,
        })
    }

    /// Fills in what the bootstrap does not say about the blob.
    pub(super) fn describe(&self, blob: &mut BlobInfo) {
        let last = self.groups.all().last();
        blob.stored_size = last.map_or(0, |group| group.stored.end);
        blob.plain_size = last.map_or(0, |group| group.plain.end.next_multiple_of(PAGE));
        blob.chunk_count = self.groups.all().len() as u32;
        blob.compressor = self.compressor;
    }
}

/// Checks the header, and returns the first table of each known type.
fn tables(file: View<'_>) -> Result<Vec<Table<'_>>, FormatError> {
    let header: &Header = file.read("header", 0)?;
    if header.magic != MAGIC {
        return Err(invalid("header", 0, "wrong magic number"));
    }
    let unsummed = Header {
        crc: 0.into(),
        ..*header
    };
    let rest = &file.0[size_of::<Header>()..];
    if crc32c::crc32c_append(crc32c::crc32c(unsummed.as_bytes()), rest) != header.crc.get() {
        return Err(invalid("header", 16, "wrong checksum"));
    }
    let features = header.incompatible.get() & !INCREMENTAL;
    if features != 0 {
        return Err(later_format(format_args!("a blob with the features {features:#x}")));
    }

    let mut tables = Vec::<Table<'_>>::new();
    let mut at = size_of::<Header>() as u64;
    for _ in 0..header.tables.get() {
        let header: &TableHeader = file.read("table", at)?;
        let TableHeader { kind, incompatible, .. } = *header;
        if incompatible.get() != 0 {
            let what = format_args!("the features {incompatible:#x} in table {kind} of a blob");
            return Err(later_format(what));
        }
        if usize::from(header.size.get()) < size_of::<TableHeader>() {
            return Err(invalid("table", at, "its header is too short"));
        }
        let table = Table { file, at, header };
        let entries = table.len() * u64::from(header.entry_size.get());
        file.bytes("table", table.offset(0), entries)?;
        at = table.offset(table.len()).next_multiple_of(8);
        if kind.get() <= REDIRECTS && tables.iter().all(|earlier| earlier.header.kind != kind) {
            tables.push(table);
        }
    }
    Ok(tables)
}

/// Returns group `index` as a chunk. `digest` is that of its payload.
fn group(
    entries: Table<'_>,
    lengths: Table<'_>,
    index: u64,
    compressor: Compressor,
    digest: Option<Digest>,
) -> Result<Chunk, FormatError> {
    let bad = |why| invalid("group", entries.offset(index), why);
    let entry: &GroupEntry = entries.entry(index)?;
    let next: &GroupEntry = entries.entry(index + 1)?;
    let stored = entry.stored_at.get()..next.stored_at.get();
    let padded = u64::from(entry.block.get()) * PAGE..u64::from(next.block.get()) * PAGE;
    let members = u64::from(entry.first_length.get())..u64::from(next.first_length.get());
    if stored.is_empty() || padded.is_empty() || members.is_empty() || stored.end > i64::MAX as u64 {
        return Err(bad("it does not end after it begins"));
    }
    let size = padded.end - padded.start;
    if size > Chunk::MAX_PLAIN {
        let what = format_args!("a group of {size} bytes, above the limit of {}", Chunk::MAX_PLAIN);
        return Err(unsupported(what, "convert it again with the default chunk size"));
    }

    let lengths = members.map(|member| lengths.entry(member).map(|length: &U32| length.get()));
    let pack = Pack::new(lengths.collect::<Result<_, _>>()?).ok_or_else(|| bad("one of its chunks is empty"))?;
    let payload = pack.payload_len();
    if payload != u64::from(entry.payload_size.get()) || pack.plain_len().next_multiple_of(PAGE) != size {
        return Err(bad("the lengths of its chunks do not add up"));
    }

    let plain = padded.start..padded.start + pack.plain_len();
    let codec = codec_for(compressor, stored.end - stored.start, payload);
    let mut chunk = Chunk::new(ChunkIndex(index as u32), plain, stored, codec, Algorithm::Blake3);
    chunk.crc32 = Some(entry.crc.get());
    chunk.digest = digest;
    // Without padding, the payload is the plain bytes, as in any other chunk.
    if payload != pack.plain_len() {
        chunk.digest = digest.map(|digest| pack.identity(digest));
        chunk.container = Some(Arc::new(Container::Pack(pack)));
    }
    Ok(chunk)
}
