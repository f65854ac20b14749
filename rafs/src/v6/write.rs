//! Writes v6 bootstraps, byte for byte as upstream does.
//!
//! Directories refer to inodes by position, so [`Placements`] assigns all positions before anything is written.

use std::ffi::OsStr;
use std::io::{Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;

use zerocopy::FromZeros as _;
use zerocopy::IntoBytes;

use super::format::*;
use super::placement::{Placement, Placements, inode_size, with_dots, xattr_count};
use crate::blob::format::features;
use crate::chunk::Compressor;
use crate::digest::Digest;
use crate::flags::Flags;
use crate::metadata::BlobInfo;
use crate::record::ChunkRecord;
use crate::tree::{ChunkRef, Node, NodeId, NodeKind, Tree};
use crate::write::input::{Chunks, Options, WriteError, xattr_name};
use crate::write_cache::WriteCache;

/// EROFS devices are numbered from 1 in one byte, and the highest number is unused.
const MAX_BLOBS: usize = 254;
/// The size of a record in the chunk table.
const RECORD_SIZE: u64 = size_of::<ChunkRecord>() as u64;
/// Blobs are mapped into the linear device at multiples of this.
const MAPPING_ALIGNMENT: u64 = 512 << 10;

/// Writes a tree as a RAFS v6 bootstrap, and returns its size.
pub(crate) fn write<F: Read + Write + Seek>(
    tree: &Tree,
    blobs: &[BlobInfo],
    chunks: &Chunks<'_>,
    options: &Options,
    out: WriteCache<F>,
) -> Result<u64, WriteError> {
    if blobs.len() > MAX_BLOBS {
        return Err(WriteError::TooMany(
            "blobs for RAFS v6, which holds 254: use fewer layers, or v5",
        ));
    }
    let bits = if options.tarfs { TARFS_BITS } else { PAGE_BITS };
    let placements = Placements::assign(tree, 1 << bits, options.chunk_size)?;
    let layout = OutputLayout::new(
        blobs.len(),
        if blobs.is_empty() { 0 } else { options.prefetch.len() },
        placements.end,
    );
    let mut writer = Writer {
        tree,
        options,
        bits,
        layout,
        root: 0,
        placements,
        chunks,
        has_xattrs: options.claim_xattrs,
        record_bytes: 0,
        out,
    };

    for visit in 0..writer.placements.visited.len() {
        writer.inode(writer.placements.visited[visit])?;
    }
    writer.prefetch_table()?;
    writer.root = writer.placement(Tree::ROOT).nid() as u16;

    // The placements are freed, because the chunk table needs as much memory and does not use them.
    (writer.placements.by_node, writer.placements.links) = Default::default();
    writer.chunk_table()?;
    writer.blobs(blobs)?;
    writer.superblocks(blobs)?;
    Ok(writer.out.finish()?)
}

/// The offsets of the file's parts.
struct OutputLayout {
    blob_table: u64,
    prefetch: u64,
    meta: u64,
    chunk_table: u64,
}

impl OutputLayout {
    fn new(blobs: usize, prefetch: usize, inodes_end: u64) -> Self {
        let blob_table = (DEVICES_AT + 128 * blobs as u64).next_multiple_of(PAGE);
        let tables_end = blob_table + 256 * blobs as u64;
        let meta = if blobs == 0 {
            0
        } else {
            (tables_end + 4 * prefetch as u64).next_multiple_of(PAGE)
        };
        let prefetch = if prefetch == 0 { 0 } else { tables_end };
        Self {
            blob_table,
            prefetch,
            meta,
            chunk_table: (meta + inodes_end).next_multiple_of(PAGE),
        }
    }
}

struct Writer<'a, F> {
    tree: &'a Tree,
    options: &'a Options,
    bits: u8,
    layout: OutputLayout,
    placements: Placements,
    /// The number of the root's inode.
    root: u16,
    chunks: &'a Chunks<'a>,
    has_xattrs: bool,
    record_bytes: u64,
    out: WriteCache<F>,
}

impl<F: Read + Write + Seek> Writer<'_, F> {
    fn put(&mut self, at: u64, bytes: &[u8]) -> Result<(), WriteError> {
        Ok(self.out.put(at, bytes)?)
    }

    /// Writes a node's inode and extended attributes, with its directory entries, link target or chunk list.
    fn inode(&mut self, id: NodeId) -> Result<(), WriteError> {
        let node = self.tree.node(id);
        let placement = self.placement(id);
        let links = match &node.kind {
            NodeKind::Directory(children) => {
                2 + children
                    .values()
                    .filter(|child| self.tree.children(**child).is_some())
                    .count() as u32
            }
            _ => self.placements.links[id.0].saturating_add(node.stat.hidden_links),
        };

        // The field `union` depends on the file type: the first data block, the chunk format or the device number.
        let blocks = (self.layout.meta + placement.blocks_at()) >> self.bits;
        let (size, union) = match &node.kind {
            NodeKind::Directory(_) => {
                let data = self.directory(id, &placement);
                let size = data.len() as u64;
                self.flat(node, &placement, &data)?;
                (size, blocks)
            }
            NodeKind::Symlink(target) => {
                self.flat(node, &placement, target.as_bytes())?;
                (target.len() as u64, blocks)
            }
            NodeKind::Regular { size, chunks } => (*size, u64::from(self.chunk_list(node, &placement, *size, chunks)?)),
            NodeKind::CharDevice(number) | NodeKind::BlockDevice(number) => (0, u64::from(*number)),
            NodeKind::Fifo | NodeKind::Socket => (0, 0),
        };

        let inode = ExtendedInode {
            format: (EXTENDED | placement.layout << 1).into(),
            xattr_count: xattr_count(node)?.into(),
            mode: (node.kind.kind().mode() as u16 | node.stat.permissions & 0o7777).into(),
            size: size.into(),
            union: u32::try_from(union).map_err(|_| WriteError::TooMany("blocks"))?.into(),
            number: placement.number.get().into(),
            uid: node.stat.uid.into(),
            gid: node.stat.gid.into(),
            mtime: node.stat.mtime.into(),
            mtime_nsec: node.stat.mtime_nsec.into(),
            nlink: links.into(),
            ..ExtendedInode::new_zeroed()
        };
        let at = self.layout.meta + placement.at();
        self.put(at, inode.as_bytes())?;
        let xattrs = xattr_area(node)?;

        // The superblock, which is written last, has a flag for this.
        self.has_xattrs |= !xattrs.is_empty();
        self.put(at + 64, &xattrs)?;
        Ok(())
    }

    fn placement(&self, id: NodeId) -> Placement {
        self.placements.by_node[id.0].expect("every node with a name was placed")
    }

    /// Writes the data of a directory or symbolic link.
    fn flat(&mut self, node: &Node, placement: &Placement, data: &[u8]) -> Result<(), WriteError> {
        let tail = if placement.layout == FLAT_INLINE {
            data.len() % (1 << self.bits)
        } else {
            0
        };
        let (blocks, tail) = data.split_at(data.len() - tail);
        if !blocks.is_empty() {
            self.put(self.layout.meta + placement.blocks_at(), blocks)?;
        }
        self.put(self.layout.meta + placement.at() + inode_size(node)?, tail)?;
        Ok(())
    }

    /// Encodes a directory as EROFS blocks. Each has as many 12-byte entries as fit, followed by their names.
    fn directory(&self, id: NodeId, placement: &Placement) -> Vec<u8> {
        let children = self.tree.children(id).expect("only directories are asked for");
        let names = with_dots(children.keys().map(|name| &**name));
        let block = 1 << self.bits;
        let mut data = Vec::new();
        let mut rest = &names[..];
        while !rest.is_empty() {
            let mut used = 0;
            let fits = |name: &&&OsStr| {
                used += 12 + name.len();
                used <= block
            };
            let (now, later) = rest.split_at(rest.iter().take_while(fits).count());
            // Pads the previous block with zeros.
            data.resize(data.len().next_multiple_of(block), 0);
            let mut name_at = 12 * now.len();
            for name in now {
                let child = match name.as_bytes() {
                    b"." => id,
                    b".." => placement.parent(),
                    _ => children[*name],
                };
                let dirent = Dirent {
                    nid: self.placement(child).nid().into(),
                    name_at: (name_at as u16).into(),
                    kind: self.tree.node(child).kind.kind().code(),
                    reserved: 0,
                };
                data.extend_from_slice(dirent.as_bytes());
                name_at += name.len();
            }
            for name in now.iter() {
                data.extend_from_slice(name.as_bytes());
            }
            rest = later;
        }
        data
    }

    /// Writes the chunk list of a file and returns its format.
    fn chunk_list(
        &mut self,
        node: &Node,
        placement: &Placement,
        size: u64,
        list: &[ChunkRef],
    ) -> Result<u32, WriteError> {
        let chunk_size = u64::from(self.options.chunk_size);
        if size.div_ceil(chunk_size) != list.len() as u64 {
            return Err(WriteError::Chunks {
                size,
                chunks: list.len(),
            });
        }

        let mut bytes = Vec::with_capacity(8 * list.len());
        let mut contiguous = true;
        let mut expected = None;
        for chunk_ref in list {
            let chunk = self.chunks.get(*chunk_ref)?;
            let at = chunk.plain.start;
            let block = u32::try_from(at >> self.bits)
                .ok()
                .filter(|_| at % (1 << self.bits) == 0);
            let block = block.ok_or(WriteError::Address(*chunk_ref))?;
            contiguous &= expected.is_none_or(|expected| expected == (chunk_ref.blob, at));
            expected = Some((chunk_ref.blob, at + chunk_size));
            let entry = ChunkEntry {
                index_low: (chunk_ref.chunk.0 as u16).into(),
                // EROFS device 0 is the bootstrap itself, so blobs count from 1.
                device: chunk_ref.blob as u8 + 1,
                index_high: (chunk_ref.chunk.0 >> 16) as u8,
                block: block.into(),
            };
            bytes.extend_from_slice(entry.as_bytes());
        }
        let at = (placement.at() + inode_size(node)?).next_multiple_of(8);
        self.put(self.layout.meta + at, &bytes)?;
        // A single extent lets the kernel read a contiguous file with large requests.
        let extent = if contiguous && size > chunk_size {
            size.checked_next_power_of_two()
        } else {
            None
        };
        let extent = extent
            .filter(|extent| extent.trailing_zeros() < 31 + u32::from(self.bits))
            .unwrap_or(chunk_size);
        Ok(CHUNK_INDEXES | (extent.trailing_zeros() - u32::from(self.bits)))
    }

    /// Returns all chunk references in traversal order, each with its index in its file.
    fn chunk_uses(&self) -> Result<Vec<(ChunkRef, u32)>, WriteError> {
        let lists = self
            .placements
            .visited
            .iter()
            .map(|&id| match &self.tree.node(id).kind {
                NodeKind::Regular { chunks, .. } => &chunks[..],
                _ => &[],
            });
        let mut chunk_uses = Vec::with_capacity(lists.clone().map(<[ChunkRef]>::len).sum());
        for list in lists {
            u32::try_from(list.len()).map_err(|_| WriteError::TooMany("chunks of a file"))?;
            chunk_uses.extend(list.iter().copied().zip(0..));
        }
        Ok(chunk_uses)
    }

    /// Writes one record per digest and blob, sorted by digest. The last use of a chunk wins.
    fn chunk_table(&mut self) -> Result<(), WriteError> {
        let chunk_uses = self.chunk_uses()?;
        let digest = |(chunk_ref, _): (ChunkRef, u32)| self.chunks.get(chunk_ref).ok().and_then(|chunk| chunk.digest);
        let key = |number: u32| {
            let (chunk_ref, position) = chunk_uses[number as usize];
            (
                digest((chunk_ref, position)).map_or([0; 32], |digest| digest.0),
                chunk_ref.blob,
                number,
            )
        };
        // Sorts by digest prefix, which almost always decides. Full keys would take four times the memory.
        let digest_prefix = |digest: Option<Digest>| {
            digest
                .and_then(|digest| digest.0.first_chunk().copied())
                .map_or(0, u64::from_be_bytes)
        };
        let count = u32::try_from(chunk_uses.len()).map_err(|_| WriteError::TooMany("chunks"))?;
        let mut order: Vec<(u64, u32)> = (0..count)
            .zip(&chunk_uses)
            .map(|(number, &chunk_uses)| (digest_prefix(digest(chunk_uses)), number))
            .collect();
        order.sort_unstable_by(|one, other| one.0.cmp(&other.0).then_with(|| key(one.1).cmp(&key(other.1))));

        // The uses of one chunk are adjacent after sorting, and all but the last are skipped.
        let mut at = self.layout.chunk_table;
        let mut chunk_uses = order
            .into_iter()
            .map(|(_, number)| chunk_uses[number as usize])
            .peekable();
        while let Some((chunk_ref, position)) = chunk_uses.next() {
            let chunk = self.chunks.get(chunk_ref)?;
            if let Some(&(next, _)) = chunk_uses.peek()
                && next.blob == chunk_ref.blob
                && self.chunks.get(next)?.digest == chunk.digest
            {
                continue;
            }
            let file_offset = u64::from(position) * u64::from(self.options.chunk_size);
            self.put(
                at,
                ChunkRecord::new(chunk, u32::from(chunk_ref.blob), file_offset).as_bytes(),
            )?;
            at += RECORD_SIZE;
        }
        self.record_bytes = at - self.layout.chunk_table;
        self.put(at, &[0; PAGE as usize][..(at.next_multiple_of(PAGE) - at) as usize])?;
        Ok(())
    }

    /// Describes each blob twice: in an EROFS device slot for the kernel, and in the RAFS blob table.
    fn blobs(&mut self, blobs: &[BlobInfo]) -> Result<(), WriteError> {
        let mut mapped = self.out.len();
        for (index, blob) in blobs.iter().enumerate() {
            let name = blob.id.as_str().as_bytes();
            if name.len() > 64 || blobs[..index].iter().any(|earlier| earlier.id == blob.id) {
                return Err(WriteError::BlobName(blob.id.clone()));
            }
            let mut id = [0; 64];
            id[..name.len()].copy_from_slice(name);
            // When the image is a single block device, the uncompressed blobs follow the bootstrap at aligned offsets.
            let start = mapped.next_multiple_of(MAPPING_ALIGNMENT) >> self.bits;
            let blocks = blob.plain_size >> self.bits;
            mapped = (start + blocks) << self.bits;
            let block = |count: u64| u32::try_from(count).map_err(|_| WriteError::TooMany("blocks"));
            let slot = DeviceSlot {
                id,
                blocks: block(blocks)?.into(),
                mapped_block: block(start)?.into(),
                reserved: [0; 56],
            };
            self.put(DEVICES_AT + 128 * index as u64, slot.as_bytes())?;
            let entry = BlobEntry::new(blob, id, index as u32, self.options.chunk_size);
            self.put(self.layout.blob_table + 256 * index as u64, entry.as_bytes())?;
        }
        Ok(())
    }

    fn prefetch_table(&mut self) -> Result<(), WriteError> {
        if self.layout.prefetch != 0 {
            for (index, &id) in self.options.prefetch.iter().enumerate() {
                let placement = self
                    .placements
                    .by_node
                    .get(id.0)
                    .copied()
                    .flatten()
                    .ok_or(WriteError::Prefetch(id))?;
                let nid = u32::try_from(placement.nid()).map_err(|_| WriteError::TooMany("inodes"))?;
                self.put(self.layout.prefetch + 4 * index as u64, &nid.to_le_bytes())?;
            }
        }
        Ok(())
    }

    /// Writes the EROFS superblock, and the RAFS superblock that locates the blob, chunk and prefetch tables.
    fn superblocks(&mut self, blobs: &[BlobInfo]) -> Result<(), WriteError> {
        let flags = self.superblock_flags(blobs);
        let blocks: u64 = blobs.iter().map(|blob| blob.plain_size >> self.bits).sum();
        let erofs = ErofsSuper {
            magic: MAGIC.into(),
            feature_compat: COMPAT_RAFS.into(),
            block_bits: self.bits,
            root_nid: self.root.into(),
            inos: (self.placements.visited.len() as u64).into(),
            blocks: u32::try_from(blocks).map_err(|_| WriteError::TooMany("blocks"))?.into(),
            meta_block: ((self.layout.meta >> self.bits) as u32).into(),
            feature_incompat: INCOMPAT.into(),
            extra_devices: (blobs.len() as u16).into(),
            device_slot: DEVICES_SLOT.into(),
            ..ErofsSuper::new_zeroed()
        };
        self.put(SUPER_AT, erofs.as_bytes())?;

        let prefetch = if self.layout.prefetch == 0 {
            0
        } else {
            4 * self.options.prefetch.len() as u32
        };
        let rafs = RafsSuper {
            flags: flags.into(),
            blob_table_at: self.layout.blob_table.into(),
            blob_table_size: (256 * blobs.len() as u32).into(),
            chunk_size: self.options.chunk_size.into(),
            chunk_table_at: self.layout.chunk_table.into(),
            chunk_table_size: self.record_bytes.into(),
            prefetch_at: self.layout.prefetch.into(),
            prefetch_size: prefetch.into(),
            ..RafsSuper::new_zeroed()
        };
        self.put(RAFS_SUPER_AT, rafs.as_bytes())?;
        Ok(())
    }

    fn superblock_flags(&self, blobs: &[BlobInfo]) -> u64 {
        let mut flags = Flags::of(self.options.compressor, self.options.algorithm).0;
        flags |= self.tree.programs32.to_flags();
        if self.options.explicit_ids {
            flags |= Flags::EXPLICIT_IDS;
        }
        if self.has_xattrs {
            flags |= Flags::HAS_XATTR;
        }
        if blobs.iter().all(|blob| blob.has(features::INLINED_CHUNK_DIGEST)) {
            flags |= Flags::INLINED_CHUNK_DIGEST;
        }
        if self.options.tarfs {
            flags |= Flags::TARFS;
        }
        if blobs.iter().any(|blob| blob.cipher.is_some()) {
            flags |= Flags::ENCRYPTION_AES_XTS;
        } else {
            flags |= Flags::ENCRYPTION_NONE;
        }
        flags
    }
}

/// Encodes a node's extended attributes in EROFS's inline form, where a code replaces each name's prefix.
fn xattr_area(node: &Node) -> Result<Vec<u8>, WriteError> {
    let mut area = Vec::new();
    if node.xattrs.is_empty() {
        return Ok(area);
    }
    area.extend_from_slice(XattrHeader::new_zeroed().as_bytes());
    for (name, value) in &node.xattrs {
        let (prefix, suffix) = xattr_name(name, value)?;
        let entry = XattrEntry {
            name_len: suffix.len() as u8,
            prefix,
            value_len: (value.len() as u16).into(),
        };
        area.extend_from_slice(entry.as_bytes());
        area.extend_from_slice(suffix);
        area.extend_from_slice(value);
        area.resize(area.len().next_multiple_of(4), 0);
    }
    Ok(area)
}

impl BlobEntry {
    /// Encodes a blob's entry in the blob table.
    fn new(blob: &BlobInfo, id: [u8; 64], index: u32, chunk_size: u32) -> Self {
        let (at, stored_size, plain_size, compressor) = match &blob.table {
            Some(table) => (
                table.stored.start,
                table.stored.end - table.stored.start,
                table.plain_size,
                table.compressor,
            ),
            // Upstream's values for a blob without a table.
            None => (0, 0, 0, Compressor::Lz4Block),
        };
        let mut entry = Self {
            id,
            index: index.into(),
            chunk_size: chunk_size.into(),
            chunk_count: blob.chunk_count.into(),
            compressor: blob.compressor.code().into(),
            algorithm: blob.algorithm.code().into(),
            features: blob.features.into(),
            stored_size: blob.stored_size.into(),
            plain_size: blob.plain_size.into(),
            toc_size: blob.toc_size.into(),
            table_compressor: compressor.code().into(),
            table_at: at.into(),
            table_stored_size: stored_size.into(),
            table_plain_size: plain_size.into(),
            toc_digest: blob.toc_digest.0,
            meta_digest: blob.meta_digest.0,
            meta_size: blob.meta_size.to_le_bytes(),
            iv_second_half: [0; 8],
            cipher: 0.into(),
            reserved: [0; 36],
        };

        // The format stores the key and the first half of the IV in the fields of the metadata object.
        if let Some(cipher) = &blob.cipher {
            entry.meta_digest = cipher.key;
            entry.meta_size.copy_from_slice(&cipher.iv[..8]);
            entry.iv_second_half.copy_from_slice(&cipher.iv[8..]);
            entry.cipher = 1.into();
        }
        entry
    }
}
