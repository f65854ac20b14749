//! Validates the superblock and the device slots of a v7 bootstrap.

use zerocopy::IntoBytes as _;

use super::{later_format, native_layers};
use crate::chunk::Compressor;
use crate::digest::Algorithm;
use crate::error::{FormatError, invalid};
use crate::flags::Flags;
use crate::metadata::{BlobInfo, Ino, Kind};
use crate::v6::format::{COMPAT_RAFS, DeviceSlot, ErofsSuper, INCOMPAT, MAGIC, PAGE, PAGE_BITS, SUPER_AT};
use crate::v6::read::{Image, V6Layout};
use crate::view::View;

/// The format allows 65,535 blobs. nydusd keeps files open for each.
const MAX_BLOBS: u16 = 4096;
/// The builder's default. Each file states its own.
const CHUNK_SIZE: u32 = 2 << 20;
/// The bit of `feature_compat` for the superblock's checksum.
const COMPAT_CHECKSUM: u32 = 0x1;
/// The bits of `feature_incompat` for EROFS's own compression.
const INCOMPAT_COMPRESSION: u32 = 0x1 | 0x2 | 0x20;

/// Returns whether a bootstrap begins as one of version 7. No annotation decides that, because no diff ID covers one.
pub(crate) fn is_v7(bytes: View<'_>) -> bool {
    bytes
        .read("EROFS superblock", SUPER_AT)
        .is_ok_and(|erofs: &ErofsSuper| {
            erofs.magic.get() == MAGIC
                && erofs.feature_compat.get() & (COMPAT_RAFS | COMPAT_CHECKSUM) == COMPAT_CHECKSUM
        })
}

/// Checks the superblock and the root. Of the blobs it knows only the IDs.
pub(crate) fn open(bytes: View<'_>) -> Result<(V6Layout, Vec<BlobInfo>), FormatError> {
    let (flags, blobs) = blobs(bytes)?;
    let erofs: &ErofsSuper = bytes.read("EROFS superblock", SUPER_AT)?;
    let layout = V6Layout {
        is_v7: true,
        flags,
        chunk_size: CHUNK_SIZE,
        root: Ino(u64::from(erofs.root_nid.get())),
        inos: erofs.inos.get(),
        block_bits: PAGE_BITS,
        meta: u64::from(erofs.meta_block.get()) * PAGE,
        compact_mtime: (erofs.build_time.get().cast_signed(), erofs.build_time_nsec.get()),
        chunk_table: 0..0,
        prefetch: 0..0,
    };
    let image = Image { bytes, layout: &layout };
    if image.attr(layout.root)?.kind != Kind::Directory {
        return Err(invalid("root inode", layout.meta, "is not a directory"));
    }
    Ok((layout, blobs))
}

/// Checks the superblock of a bootstrap that begins with `head`. Returns the flags that v6 would have, and the blobs.
pub(crate) fn blobs(head: View<'_>) -> Result<(Flags, Vec<BlobInfo>), FormatError> {
    let erofs: &ErofsSuper = head.read("EROFS superblock", SUPER_AT)?;
    check(head, erofs)?;

    let at = u64::from(erofs.device_slot.get()) * size_of::<DeviceSlot>() as u64;
    let slots: &[DeviceSlot] = head.array("device slots", at, erofs.extra_devices.get().into())?;
    let blob = |slot: &DeviceSlot| {
        let id = std::str::from_utf8(&slot.id).ok();
        let id = id.and_then(|id| id.trim_end_matches('\0').parse().ok());
        let id = id.ok_or_else(|| invalid("device slots", at, "invalid blob ID"))?;
        Ok(BlobInfo::new(id, Compressor::None, Algorithm::Blake3))
    };
    let flags = Flags::of(Compressor::Zstd, Algorithm::Blake3).0 | Flags::EXPLICIT_IDS | Flags::HAS_XATTR;
    Ok((Flags(flags), slots.iter().map(blob).collect::<Result<_, _>>()?))
}

fn check(head: View<'_>, erofs: &ErofsSuper) -> Result<(), FormatError> {
    // The checksum covers the rest of the first block, with its own field as zeros.
    let unsummed = ErofsSuper {
        checksum: 0.into(),
        ..*erofs
    };
    let end = SUPER_AT + size_of::<ErofsSuper>() as u64;
    let rest = head.bytes("EROFS superblock", end, PAGE - end)?;
    if !crc32c::crc32c_append(crc32c::crc32c(unsummed.as_bytes()), rest) != erofs.checksum.get() {
        return Err(invalid("EROFS superblock", SUPER_AT + 4, "wrong checksum"));
    }

    let features = erofs.feature_incompat.get() & !INCOMPAT;
    if features & !INCOMPAT_COMPRESSION != 0 {
        return Err(later_format(format_args!("the EROFS features {features:#x}")));
    }
    if features != 0 {
        return Err(native_layers("compressed files"));
    }
    if erofs.block_bits != PAGE_BITS {
        return Err(later_format(format_args!("blocks of 2^{} bytes", erofs.block_bits)));
    }
    if erofs.extra_devices.get() > MAX_BLOBS {
        let what = format_args!("more than {MAX_BLOBS} blobs");
        return Err(super::unsupported(
            what,
            "convert the original image again, with fewer layers",
        ));
    }
    Ok(())
}
