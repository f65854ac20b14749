//! Validates the superblocks and tables of a v6 bootstrap.

use std::ops::Range;

use super::super::format::*;
use super::Image;
use crate::blob::format::features;
use crate::chunk::Compressor;
use crate::cipher::Cipher;
use crate::digest::{Algorithm, Digest};
use crate::error::{FormatError, invalid};
use crate::flags::Flags;
use crate::metadata::{BlobInfo, Ino, Kind, TableLocation};
use crate::record::MAX_CHUNK_SIZE;
use crate::view::View;

/// The validated fields of the superblocks.
#[derive(Debug, Clone)]
pub(crate) struct V6Layout {
    /// Whether the bootstrap is of [version 7](crate::v7).
    pub(crate) is_v7: bool,
    pub(crate) flags: Flags,
    pub(crate) chunk_size: u32,
    pub(crate) root: Ino,
    pub(crate) inos: u64,
    pub(crate) block_bits: u8,
    /// The offset of nid 0.
    pub(crate) meta: u64,
    /// The seconds and nanoseconds of all compact inodes.
    pub(crate) compact_mtime: (i64, u32),
    pub(crate) chunk_table: Range<u64>,
    pub(crate) prefetch: Range<u64>,
}

impl V6Layout {
    /// Checks the superblocks and tables of a bootstrap.
    pub(crate) fn open(bytes: View<'_>) -> Result<(Self, Vec<BlobInfo>), FormatError> {
        let erofs: &ErofsSuper = bytes.read("EROFS superblock", SUPER_AT)?;
        let rafs: &RafsSuper = bytes.read("RAFS superblock", RAFS_SUPER_AT)?;
        let flags = Flags(rafs.flags.get()).check(RAFS_SUPER_AT)?;
        let bits = erofs.block_bits;
        check_erofs(bytes, erofs, flags)?;
        let layout = Self {
            is_v7: false,
            flags,
            chunk_size: rafs.chunk_size.get(),
            root: Ino(u64::from(erofs.root_nid.get())),
            inos: erofs.inos.get(),
            block_bits: bits,
            meta: u64::from(erofs.meta_block.get()) << bits,
            compact_mtime: (0, 0),
            chunk_table: table(
                bytes,
                "chunk table",
                rafs.chunk_table_at.get(),
                rafs.chunk_table_size.get(),
                80,
            )?,
            // Old builders wrote a size without a table.
            prefetch: match rafs.prefetch_at.get() {
                0 => 0..0,
                at => table(bytes, "prefetch table", at, u64::from(rafs.prefetch_size.get()), 4)?,
            },
        };
        let chunk_size = layout.chunk_size;
        if !chunk_size.is_power_of_two() || !(4096..=MAX_CHUNK_SIZE).contains(&chunk_size) {
            let why = format!("{chunk_size} is not a power of two from 4096 to {MAX_CHUNK_SIZE}");
            return Err(invalid("chunk size", RAFS_SUPER_AT + 20, why));
        }
        if layout.meta > bytes.len() {
            return Err(bytes.truncated("inode area", layout.meta));
        }
        let blobs = read_blobs(bytes, erofs, rafs, flags)?;
        let image = Image { bytes, layout: &layout };
        if image.attr(layout.root)?.kind != Kind::Directory {
            return Err(invalid("root inode", layout.meta, "is not a directory"));
        }
        Ok((layout, blobs))
    }

    /// Returns the blobs, and the range of the chunk table, of a bootstrap of `size` bytes that begins with `head`.
    pub(crate) fn blobs(head: View<'_>, size: u64) -> Result<(Flags, Vec<BlobInfo>, Range<u64>), FormatError> {
        let erofs: &ErofsSuper = head.read("EROFS superblock", SUPER_AT)?;
        let rafs: &RafsSuper = head.read("RAFS superblock", RAFS_SUPER_AT)?;
        let flags = Flags(rafs.flags.get()).check(RAFS_SUPER_AT)?;
        check_erofs(head, erofs, flags)?;
        let blobs = read_blobs(head, erofs, rafs, flags)?;

        let at = rafs.chunk_table_at.get();
        let length = rafs.chunk_table_size.get();
        if length == 0 || flags.has(Flags::TARFS) {
            return Ok((flags, blobs, 0..0));
        }
        match at.checked_add(length) {
            Some(end) if end <= size && length.is_multiple_of(80) => Ok((flags, blobs, at..end)),
            _ => Err(invalid(
                "chunk table",
                at,
                format!("{length} bytes are no table of this file"),
            )),
        }
    }

    pub(super) fn block(&self) -> u64 {
        1 << self.block_bits
    }
}

/// Checks that the superblock describes the subset of EROFS that RAFS v6 uses. Errors name the field's offset.
fn check_erofs(bytes: View<'_>, erofs: &ErofsSuper, flags: Flags) -> Result<(), FormatError> {
    let bad = |field: u64, why: String| Err(invalid("EROFS superblock", SUPER_AT + field, why));
    let expected_bits = if flags.has(Flags::TARFS) { TARFS_BITS } else { PAGE_BITS };
    if erofs.magic.get() != MAGIC {
        return bad(0, format!("magic {:#x} is not that of EROFS", erofs.magic));
    }
    if erofs.checksum.get() != 0 {
        return bad(4, "a checksum is not expected".into());
    }
    if erofs.feature_compat.get() & COMPAT_RAFS == 0 {
        return bad(8, "it is not marked as a RAFS image".into());
    }
    if erofs.block_bits != expected_bits {
        let why = format!("blocks of 2^{} bytes, expected 2^{expected_bits}", erofs.block_bits);
        return bad(12, why);
    }
    if erofs.ext_slots != 0 || erofs.xattr_block.get() != 0 || erofs.union.get() != 0 {
        return bad(13, "extension slots and shared attributes are not expected".into());
    }
    if erofs.feature_incompat.get() != INCOMPAT {
        let why = format!("features {:#x}, expected {INCOMPAT:#x}", erofs.feature_incompat);
        return bad(80, why);
    }
    if erofs.device_slot.get() != DEVICES_SLOT {
        let why = format!("devices at slot {}, expected {DEVICES_SLOT}", erofs.device_slot);
        return bad(88, why);
    }
    if erofs.inos.get() == 0 {
        return bad(16, "no inodes".into());
    }
    if !bytes.len().is_multiple_of(1 << expected_bits) {
        return bad(0, format!("{} bytes are not whole blocks", bytes.len()));
    }
    Ok(())
}

fn table(bytes: View<'_>, what: &'static str, at: u64, size: u64, entry: u64) -> Result<Range<u64>, FormatError> {
    if size == 0 {
        return Ok(0..0);
    }
    if !size.is_multiple_of(entry) {
        return Err(invalid(what, at, format!("size {size} is not a multiple of {entry}")));
    }
    bytes.bytes(what, at, size)?;
    Ok(at..at + size)
}

/// Reads the RAFS blob table, and checks it against the EROFS device table, which the kernel uses.
fn read_blobs(
    bytes: View<'_>,
    erofs: &ErofsSuper,
    rafs: &RafsSuper,
    flags: Flags,
) -> Result<Vec<BlobInfo>, FormatError> {
    let at = rafs.blob_table_at.get();
    let count = u64::from(rafs.blob_table_size.get()) / 256;
    if u64::from(rafs.blob_table_size.get()) % 256 != 0 || count != u64::from(erofs.extra_devices.get()) {
        let why = format!(
            "{} bytes do not describe {} devices",
            rafs.blob_table_size, erofs.extra_devices
        );
        return Err(invalid("blob table", at, why));
    }
    let slots: &[DeviceSlot] = bytes.array("device slots", DEVICES_AT, count)?;
    let entries: &[BlobEntry] = bytes.array("blob table", at, count)?;
    let mut blobs = Vec::with_capacity(entries.len());
    for (index, (entry, slot)) in entries.iter().zip(slots).enumerate() {
        let at = at + 256 * index as u64;
        if entry.id != slot.id {
            // Kernel and daemon would read different blobs for one file.
            let why = "names another blob than the blob table";
            return Err(invalid("device slot", DEVICES_AT + 128 * index as u64, why));
        }
        if entry.index.get() as usize != index || entry.chunk_size != rafs.chunk_size {
            let why = "index or chunk size differ from what is expected";
            return Err(invalid("blob table entry", at + 64, why));
        }
        blobs.push(entry.info(at, flags)?);
    }
    Ok(blobs)
}

impl BlobEntry {
    /// Validates the blob table entry at offset `at`, and converts it.
    fn info(&self, at: u64, flags: Flags) -> Result<BlobInfo, FormatError> {
        let bad = |field: u64, why: String| Err(invalid("blob table entry", at + field, why));
        let len = self.id.iter().position(|&byte| byte == 0).unwrap_or(64);
        let Some(id) = std::str::from_utf8(&self.id[..len]).ok().and_then(|id| id.parse().ok()) else {
            return bad(0, "invalid blob ID".into());
        };
        let Some(compressor) = Compressor::from_code(self.compressor.get()) else {
            return bad(76, format!("compressor {} is unknown", self.compressor));
        };
        let Some(algorithm) = Algorithm::from_code(self.algorithm.get()) else {
            return bad(80, format!("digest {} is unknown", self.algorithm));
        };
        let bits = self.checked_features(at, flags)?;
        if self.stored_size.get() > 1 << 40 || self.plain_size.get() > 1 << 44 || self.chunk_count.get() > 1 << 24 {
            return bad(88, "the blob is too large".into());
        }

        let table = self.table_location(at)?;
        let cipher = self.parse_cipher(at)?;
        // An encrypted blob uses these two fields for its key and half of its IV.
        let (meta_digest, meta_size) = match cipher {
            Some(_) => ([0; 32], [0; 8]),
            None => (self.meta_digest, self.meta_size),
        };
        Ok(BlobInfo {
            id,
            stored_size: self.stored_size.get(),
            plain_size: self.plain_size.get(),
            chunk_count: self.chunk_count.get(),
            compressor,
            algorithm,
            features: bits,
            table,
            toc_size: self.toc_size.get(),
            toc_digest: Digest(self.toc_digest),
            meta_digest: Digest(meta_digest),
            meta_size: u64::from_le_bytes(meta_size),
            cipher,
            prefetch_size: 0,
        })
    }

    /// Returns the feature bits, if they are known and agree with each other and with the image.
    fn checked_features(&self, at: u64, flags: Flags) -> Result<u32, FormatError> {
        let bad = |field: u64, why: String| Err(invalid("blob table entry", at + field, why));
        let bits = self.features.get();
        if bits & (features::MUST_KNOW | features::V5_WITHOUT_EXTENDED_TABLE) != 0 {
            return bad(84, format!("features {bits:#x} are unknown"));
        }
        let tarfs = flags.has(Flags::TARFS);
        if (bits & features::ALIGNED == 0) != tarfs {
            return bad(84, "chunks are aligned in all images but tarfs ones".into());
        }
        let needs_v2 = features::BATCH | features::ZRAN | features::ENCRYPTED;
        if bits & needs_v2 != 0 && bits & features::CHUNK_INFO_V2 == 0 {
            return bad(84, format!("features {bits:#x} need chunk infos of 24 bytes"));
        }
        Ok(bits)
    }

    /// Returns where the blob stores its chunk table, if it has one.
    fn table_location(&self, at: u64) -> Result<Option<TableLocation>, FormatError> {
        let bad = |field: u64, why: String| Err(invalid("blob table entry", at + field, why));
        let plain_size = self.table_plain_size.get();
        if plain_size == 0 {
            return Ok(None);
        }

        let Some(compressor) = Compressor::from_code(self.table_compressor.get()) else {
            return bad(108, format!("compressor {} is unknown", self.table_compressor));
        };
        let start = self.table_at.get();
        let stored_size = self.table_stored_size.get();
        let Some(end) = start.checked_add(stored_size).filter(|&end| end <= 1 << 41) else {
            return bad(112, "chunk table offset out of range".into());
        };
        // Every chunk needs 24 bytes at most; contexts and dictionaries of gzip streams come on top.
        if stored_size > plain_size || plain_size > 1 << 32 {
            return bad(120, format!("a chunk table of {plain_size} bytes in {stored_size}"));
        }
        Ok(Some(TableLocation {
            stored: start..end,
            plain_size,
            compressor,
        }))
    }

    /// Returns the key and IV of an encrypted blob, which reuse the fields `meta_digest` and `meta_size`.
    fn parse_cipher(&self, at: u64) -> Result<Option<Cipher>, FormatError> {
        let bad = |field: u64, why: String| Err(invalid("blob table entry", at + field, why));
        let cipher = match (self.cipher.get(), self.features.get() & features::ENCRYPTED != 0) {
            (1, true) => {
                let mut iv = [0; 16];
                iv[..8].copy_from_slice(&self.meta_size);
                iv[8..].copy_from_slice(&self.iv_second_half);
                Some(Cipher {
                    key: self.meta_digest,
                    iv,
                })
            }
            (_, false) => None,
            (code, true) => return bad(216, format!("cipher {code} is unknown")),
        };
        Ok(cipher)
    }
}
