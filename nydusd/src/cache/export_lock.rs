//! Marks a cache file as exported to an EROFS mount.
//!
//! The mark is a lock of the open file description that the loop device holds. It outlives nydusd, and ends with the
//! mount. Each image locks a byte of its own.

use std::fs::File;
use std::io;
use std::path::Path;

use nix::fcntl::{FcntlArg, fcntl};
use nydus_host::input;

/// Marks `file` for `image` until its open file description is closed.
pub(super) fn mark_exported(file: &File, image: u64) -> io::Result<()> {
    fcntl(file, FcntlArg::F_OFD_SETLK(&range(libc::F_RDLCK, Some(image))))?;
    Ok(())
}

/// Any byte, or that of one image.
fn range(kind: libc::c_int, image: Option<u64>) -> libc::flock {
    let (l_start, l_len) = image.map_or((0, 0), |image| ((image >> 2).cast_signed(), 1));
    libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start,
        l_len,
        l_pid: 0,
    }
}

/// Returns whether a mount of `image`, or of any, has the file. One that cannot be locked was not exported either.
pub(super) fn is_exported(file: &File, image: Option<u64>) -> bool {
    let mut lock = range(libc::F_WRLCK, image);
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok() && lock.l_type != libc::F_UNLCK as libc::c_short
}

pub(super) fn is_exported_at(path: &Path) -> bool {
    input::open(path).is_ok_and(|(file, _)| is_exported(&file, None))
}
