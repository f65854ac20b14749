//! Inode attributes for the kernel.

use fuse_backend_rs::abi::fuse_abi::{self as abi, stat64};
use nydus_rafs::{Attr, Ino, Kind};
use nydusd_api::backend_source::BACKEND_SOURCE;

use crate::fuse::inodes::{NodeId, ROOT, USERNS};
use crate::fuse::namespace::ImageRef;
use crate::fuse::noxattr;

pub(super) fn stat_of(instance: ImageRef<'_>, ino: Ino, attr: &Attr) -> stat64 {
    let uid = attr.uid.unwrap_or(instance.owner().0);
    let gid = attr.gid.unwrap_or(instance.owner().1);
    let (uid, gid) = instance
        .owners
        .map_or((uid, gid), |owners| (owners.user(uid), owners.group(gid)));
    // An image stores only mtime. It also stands for atime and ctime, much as in an unpacked layer.
    let seconds = attr.mtime.cast_unsigned();
    abi::Attr {
        ino: instance.number(ino),
        size: attr.size,
        blocks: blocks(attr),
        atime: seconds,
        mtime: seconds,
        ctime: seconds,
        atimensec: attr.mtime_nsec,
        mtimensec: attr.mtime_nsec,
        ctimensec: attr.mtime_nsec,
        mode: attr.kind.mode() | u32::from(attr.permissions),
        nlink: attr.nlink,
        uid,
        gid,
        rdev: attr.rdev,
        blksize: 4096,
        flags: 0,
    }
    .into()
}

/// Returns the sectors that a file takes on ext4 and XFS: whole blocks, and none for an inline symlink.
fn blocks(attr: &Attr) -> u64 {
    const INLINE_LINK: u64 = 60;
    if attr.kind == Kind::Symlink && attr.size < INLINE_LINK {
        0
    } else {
        attr.size.div_ceil(4096) * 8
    }
}

pub(super) fn pseudo_stat(number: u64) -> stat64 {
    // The root hides the mode of the snapshotter's `mnt/`. Containers never traverse it: overlayfs holds the images'
    // roots directly.
    let private = number == USERNS.0 || number == ROOT.0 && std::env::var_os(BACKEND_SOURCE).is_some();
    let permissions = if private { 0o700 } else { 0o755 };
    abi::Attr {
        ino: number,
        mode: Kind::Directory.mode() | permissions,
        nlink: 2,
        blksize: 4096,
        ..abi::Attr::default()
    }
    .into()
}

/// Returns the attributes of `node` if it is one of [`nydusd_api::mount::NOXATTR_LINK`].
pub(super) fn link_stat(node: NodeId) -> Option<stat64> {
    let target = noxattr::target_of(node)?;
    let attr = abi::Attr {
        ino: node.0,
        size: target.len() as u64,
        mode: Kind::Symlink.mode() | 0o777,
        nlink: 1,
        blksize: 4096,
        ..abi::Attr::default()
    };
    Some(attr.into())
}
