//! Reads v6 bootstraps, and the trees of v7 ones.
//!
//! [`V6Layout`] holds the superblocks, validated once. [`Image`] follows offsets in the bytes and checks each on use.
//! Opening copies and indexes nothing, so an open image allocates only its blob list.

mod directory;
mod layout;

use std::ffi::{OsStr, OsString};
use std::ops::Range;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use super::format::*;
use crate::chunk::{Chunk, ChunkIndex};
use crate::error::{FormatError, invalid};
use crate::flags::Flags;
use crate::metadata::{Attr, BlobInfo, Device, Extent, Ino, Kind};
use crate::record::ChunkRecord;
use crate::view::View;
use crate::write::input::XATTR_PREFIXES;
use directory::Directory;
pub(crate) use directory::Entries;
pub(crate) use layout::V6Layout;

/// Symbolic links are at most this long, as with `PATH_MAX`.
const MAX_SYMLINK: u64 = 4096;
/// A chunk of version 7 has at most 2^19 blocks.
const MAX_CHUNK_BITS: u32 = 19;
/// A prefix of extended attributes that only Nydus 3 writes.
const LUSTRE: (u8, &[u8]) = (5, b"lustre.");

/// A bootstrap and its layout.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Image<'a> {
    pub(crate) bytes: View<'a>,
    pub(crate) layout: &'a V6Layout,
}

/// An inode of either size.
#[derive(Debug, Clone)]
struct Inode {
    at: u64,
    /// The range of its extended attributes, which its data follows.
    xattrs: Range<u64>,
    layout: u16,
    kind: Kind,
    union: u32,
    attr: Attr,
}

/// The fields of an inode of either size, not yet checked.
struct InodeFields {
    mode: u16,
    xattr_count: u16,
    union: u32,
    /// The size of the inode itself, in bytes.
    len: u64,
    /// Lacks what follows from `mode` and `union`.
    attr: Attr,
}

impl<'a> Image<'a> {
    /// Returns the ranges of `blobs` on the device.
    pub(crate) fn device(self, blobs: &[BlobInfo]) -> Result<Device, FormatError> {
        let bits = self.layout.block_bits;
        let slots: &[DeviceSlot] = self.bytes.array("device slots", DEVICES_AT, blobs.len() as u64)?;
        let mut end = self.bytes.len();
        let mut ranges = Vec::with_capacity(blobs.len());
        for (index, (slot, blob)) in slots.iter().zip(blobs).enumerate() {
            let start = u64::from(slot.mapped_block.get()) << bits;
            if start < end {
                let at = DEVICES_AT + 128 * index as u64 + 68;
                let why = format!("byte {start} overlaps the preceding structure");
                return Err(invalid("device slot", at, why));
            }
            end = start + (blob.plain_size >> bits << bits);
            ranges.push(start..end);
        }
        Ok(Device {
            block: self.layout.block(),
            blobs: ranges,
        })
    }

    /// Reads and validates an EROFS inode, and locates its extended attributes.
    fn inode(self, ino: Ino) -> Result<Inode, FormatError> {
        let at = self.inode_offset(ino)?;
        let format = self.bytes.read::<zerocopy::little_endian::U16>("inode", at)?.get();

        // Bit 0 selects the compact or extended form, and the next three bits the data layout.
        if format >> 4 != 0 {
            return Err(invalid("inode", at, format!("format {format:#x} is unknown")));
        }

        let fields = self.inode_fields(ino, at, format)?;
        let InodeFields { mode, union, .. } = fields;
        let mut attr = fields.attr;

        attr.kind = Kind::from_mode(u32::from(mode))
            .ok_or_else(|| invalid("inode", at + 4, format!("mode {mode:#o} has no file type")))?;
        attr.permissions = mode & 0o7777;
        // Nydus 3 shows every root so, whatever its builder has stored.
        if self.is_v7_root(ino) {
            attr.permissions = 0o755;
        }
        if matches!(attr.kind, Kind::CharDevice | Kind::BlockDevice) {
            attr.rdev = union;
        }
        if attr.mtime_nsec >= 1_000_000_000 {
            return Err(invalid("inode", at + 40, format!("{} nanoseconds", attr.mtime_nsec)));
        }

        // The extended attributes follow. Their count is 1 for the header of 12 bytes, plus 1 for every 4 bytes.
        let start = at + fields.len;
        let area = match fields.xattr_count {
            0 => 0,
            count => 12 + 4 * (u64::from(count) - 1),
        };
        self.bytes.bytes("extended attributes", start, area)?;
        Ok(Inode {
            at,
            xattrs: start..start + area,
            layout: format >> 1,
            kind: attr.kind,
            union,
            attr,
        })
    }

    fn is_v7_root(self, ino: Ino) -> bool {
        self.layout.is_v7 && ino == self.layout.root
    }

    pub(crate) fn inode_offset(self, ino: Ino) -> Result<u64, FormatError> {
        let at = ino
            .0
            .checked_mul(SLOT)
            .and_then(|offset| offset.checked_add(self.layout.meta));
        at.ok_or(self.bytes.truncated("inode", u64::MAX))
    }

    /// Reads an inode in its compact form of 32 bytes, without a time, or its extended form of 64 bytes.
    fn inode_fields(self, ino: Ino, at: u64, format: u16) -> Result<InodeFields, FormatError> {
        let ids = self.layout.flags.has(Flags::EXPLICIT_IDS);
        let base = Attr {
            ino,
            kind: Kind::Regular,
            permissions: 0,
            nlink: 0,
            uid: None,
            gid: None,
            rdev: 0,
            size: 0,
            mtime: 0,
            mtime_nsec: 0,
        };
        if format & EXTENDED != 0 {
            let inode: &ExtendedInode = self.bytes.read("inode", at)?;
            Ok(InodeFields {
                mode: inode.mode.get(),
                xattr_count: inode.xattr_count.get(),
                union: inode.union.get(),
                len: 64,
                attr: Attr {
                    nlink: inode.nlink.get(),
                    uid: ids.then_some(inode.uid.get()),
                    gid: ids.then_some(inode.gid.get()),
                    size: inode.size.get(),
                    mtime: inode.mtime.get(),
                    mtime_nsec: inode.mtime_nsec.get(),
                    ..base
                },
            })
        } else {
            let inode: &CompactInode = self.bytes.read("inode", at)?;
            Ok(InodeFields {
                mode: inode.mode.get(),
                xattr_count: inode.xattr_count.get(),
                union: inode.union.get(),
                len: 32,
                attr: Attr {
                    nlink: u32::from(inode.nlink.get()),
                    uid: ids.then_some(u32::from(inode.uid.get())),
                    gid: ids.then_some(u32::from(inode.gid.get())),
                    size: u64::from(inode.size.get()),
                    mtime: self.layout.compact_mtime.0,
                    mtime_nsec: self.layout.compact_mtime.1,
                    ..base
                },
            })
        }
    }

    pub(crate) fn attr(self, ino: Ino) -> Result<Attr, FormatError> {
        Ok(self.inode(ino)?.attr)
    }

    /// Returns block `index` of the data of a directory or symbolic link.
    fn flat_block(self, inode: &Inode, index: u64) -> Result<&'a [u8], FormatError> {
        let block = self.layout.block();
        let whole = inode.attr.size / block;
        let at = if inode.layout == FLAT_INLINE && index == whole {
            inode.xattrs.end
        } else {
            (u64::from(inode.union) << self.layout.block_bits).saturating_add(index.saturating_mul(block))
        };
        let rest = inode.attr.size.saturating_sub(index.saturating_mul(block));
        self.bytes.bytes("directory or symbolic link", at, rest.min(block))
    }

    /// Checks the type and layout of an inode, and that its size fits the bootstrap, before its blocks are counted.
    fn check_flat(self, inode: &Inode, kind: Kind) -> Result<(), FormatError> {
        if inode.kind != kind {
            let why = format!("found {:?}, expected {kind:?}", inode.kind);
            return Err(invalid("inode", inode.at, why));
        }
        if inode.layout != FLAT_PLAIN && inode.layout != FLAT_INLINE {
            let why = format!("data layout {} of a {kind:?}", inode.layout);
            return Err(invalid("inode", inode.at, why));
        }
        if inode.attr.size > self.bytes.len() {
            return Err(self.bytes.truncated("directory or symbolic link", inode.at));
        }
        Ok(())
    }

    fn directory(self, ino: Ino) -> Result<Directory<'a>, FormatError> {
        let inode = self.inode(ino)?;
        self.check_flat(&inode, Kind::Directory)?;
        Ok(Directory::new(self, inode))
    }

    pub(crate) fn lookup(self, dir: Ino, name: &OsStr) -> Result<Option<Ino>, FormatError> {
        self.directory(dir)?.find(name.as_bytes())
    }

    pub(crate) fn entries(self, dir: Ino, from: u64) -> Result<Entries<'a>, FormatError> {
        self.directory(dir)?.entries(from)
    }

    pub(crate) fn readlink(self, ino: Ino) -> Result<OsString, FormatError> {
        let inode = self.inode(ino)?;
        self.check_flat(&inode, Kind::Symlink)?;
        if inode.attr.size > MAX_SYMLINK {
            let why = format!(
                "a target of {} bytes, at most {MAX_SYMLINK} are possible",
                inode.attr.size
            );
            return Err(invalid("symbolic link", inode.at, why));
        }
        let mut target = Vec::with_capacity(inode.attr.size as usize);
        for index in 0..inode.attr.size.div_ceil(self.layout.block()) {
            target.extend_from_slice(self.flat_block(&inode, index)?);
        }
        Ok(OsString::from_vec(target))
    }

    /// Returns the names and values of the extended attributes that follow an inode.
    pub(crate) fn xattrs(self, ino: Ino) -> Result<Vec<(OsString, Vec<u8>)>, FormatError> {
        let inode = self.inode(ino)?;
        let mut found = Vec::new();
        if inode.xattrs.is_empty() {
            return Ok(found);
        }
        let header: &XattrHeader = self.bytes.read("extended attributes", inode.xattrs.start)?;
        if header.shared_count != 0 {
            return Err(FormatError::Unsupported(
                "an image with shared extended attributes".into(),
            ));
        }

        // An entry has a header of 4 bytes, the name and the value. A code replaces the name's prefix, such as `user.`.
        let mut at = inode.xattrs.start + size_of::<XattrHeader>() as u64;
        while at < inode.xattrs.end {
            let entry: &XattrEntry = self.bytes.read("extended attribute", at)?;
            let name_len = u64::from(entry.name_len);
            let value_len = u64::from(entry.value_len.get());
            let end = at + 4 + name_len + value_len;
            if end > inode.xattrs.end {
                let why = "reaches beyond its inode's attributes";
                return Err(invalid("extended attribute", at, why));
            }
            let mut prefixes = XATTR_PREFIXES.into_iter().chain([LUSTRE]);
            let Some((_, prefix)) = prefixes.find(|(code, _)| *code == entry.prefix) else {
                let why = format!("prefix {} is unknown", entry.prefix);
                return Err(invalid("extended attribute", at, why));
            };
            let mut name = prefix.to_vec();
            name.extend_from_slice(self.bytes.bytes("extended attribute", at + 4, name_len)?);
            if name.contains(&0) {
                return Err(invalid("extended attribute", at, "a NUL in its name"));
            }
            let value = self.bytes.bytes("extended attribute", at + 4 + name_len, value_len)?;
            if !(self.is_v7_root(ino) && name.starts_with(crate::v7::PRIVATE_XATTRS)) {
                found.push((OsString::from_vec(name), value.to_vec()));
            }
            at = end.next_multiple_of(4);
        }
        Ok(found)
    }

    /// Returns the size of an inode's attributes and chunk list, which bounds the cost of copying it.
    pub(crate) fn weight(self, ino: Ino) -> Result<u64, FormatError> {
        let inode = self.inode(ino)?;
        let chunks = if inode.kind == Kind::Regular {
            inode.attr.size.div_ceil(self.chunk_size(&inode)?)
        } else {
            0
        };
        Ok((inode.xattrs.end - inode.xattrs.start).saturating_add(chunks.saturating_mul(8)))
    }

    /// Returns the size of a regular file's chunks.
    fn chunk_size(self, inode: &Inode) -> Result<u64, FormatError> {
        if !self.layout.is_v7 || inode.layout != CHUNK_BASED || inode.attr.size == 0 {
            return Ok(u64::from(self.layout.chunk_size));
        }
        match inode.union.checked_sub(CHUNK_INDEXES) {
            Some(bits @ ..=MAX_CHUNK_BITS) => Ok(PAGE << bits),
            _ => Err(invalid("inode", inode.at, format!("chunk format {:#x}", inode.union))),
        }
    }

    /// Maps a byte range of a file to ranges of uncompressed blob data, one per chunk. Holes are left out.
    pub(crate) fn extents(
        self,
        ino: Ino,
        range: Range<u64>,
        blobs: &'a [BlobInfo],
    ) -> Result<impl Iterator<Item = Result<Extent, FormatError>> + 'a, FormatError> {
        let inode = self.inode(ino)?;
        if inode.kind != Kind::Regular {
            return Err(invalid("inode", inode.at, format!("{:?} has no data", inode.kind)));
        }
        let size = inode.attr.size;
        let chunk_size = self.chunk_size(&inode)?;
        if inode.layout != CHUNK_BASED && size > 0 {
            return Err(FormatError::Unsupported(format!(
                "a regular file with data layout {}",
                inode.layout
            )));
        }

        let list_at = inode.xattrs.end.next_multiple_of(8);
        let list: &[ChunkEntry] = self.bytes.array("chunk list", list_at, size.div_ceil(chunk_size))?;
        let start = range.start.min(size);
        let end = range.end.min(size);
        // An empty range has no chunks, even in the middle of one.
        let first = if start < end { start / chunk_size } else { 0 };
        let last = if start < end { end.div_ceil(chunk_size) } else { 0 };
        let bits = self.layout.block_bits;
        let is_v7 = self.layout.is_v7;
        // `last` is at most the length of the list, which fits into memory.
        let stored = (first..last).filter(move |position| !is_v7 || list[*position as usize].block.get() != HOLE);
        Ok(stored.map(move |position| {
            let entry = &list[position as usize];
            let index_low = u32::from(entry.index_low.get());
            let (device, index) = match is_v7 {
                true => (u16::from_le_bytes([entry.device, entry.index_high]), 0),
                false => (entry.device.into(), index_low | u32::from(entry.index_high) << 16),
            };
            // EROFS device 0 is the bootstrap itself, so blobs count from 1.
            let Some(blob) = device.checked_sub(1).filter(|&blob| usize::from(blob) < blobs.len()) else {
                let why = format!("device {device} of {}", blobs.len());
                return Err(invalid("chunk list", list_at + 8 * position, why));
            };
            let chunk = position * chunk_size;
            let file = start.max(chunk)..end.min(chunk + chunk_size);
            let plain_at = u64::from(entry.block.get()) << bits;
            Ok(Extent {
                blob,
                chunk: ChunkIndex(index),
                plain: plain_at + (file.start - chunk)..plain_at + (file.end - chunk),
                file,
            })
        }))
    }

    /// Visits every record of the blob's chunks.
    pub(crate) fn visit_chunks(
        self,
        blob: u16,
        info: &BlobInfo,
        visit: &mut dyn FnMut(Chunk),
    ) -> Result<(), FormatError> {
        let range = self.layout.chunk_table.clone();
        let records: &[ChunkRecord] = self
            .bytes
            .array("chunk table", range.start, (range.end - range.start) / 80)?;
        for (position, record) in records.iter().enumerate() {
            if record.blob_index.get() == u32::from(blob) {
                visit(record.chunk(info, range.start + 80 * position as u64)?);
            }
        }
        Ok(())
    }

    pub(crate) fn prefetch(self) -> Result<Vec<Ino>, FormatError> {
        let range = self.layout.prefetch.clone();
        let nids: &[zerocopy::little_endian::U32] =
            self.bytes
                .array("prefetch table", range.start, (range.end - range.start) / 4)?;
        Ok(nids
            .iter()
            .map(|nid| Ino(u64::from(nid.get())))
            .take_while(|ino| ino.0 != 0)
            .collect())
    }
}
