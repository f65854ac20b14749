//! Cache files that the kernel reads directly, as devices of an EROFS mount.
//!
//! EROFS serves whatever the file has, and a hole as zeros. So nothing is evicted from an exported file, and no data in
//! it is overwritten: the file is deleted instead, which the mount does not notice.
//!
//! The mark is a lock of the open file description that the loop device holds. It outlives nydusd, and ends with the
//! mount. Each image locks a byte of its own.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;

use nix::fcntl::{FcntlArg, fcntl};
use nydus_host::input;

use super::directory::CacheDir;
use super::file::CacheFile;
use super::inventory::Inventory;
use super::layout::BLOCK;
use super::state::ChunkState;
use super::view::CachedBlob;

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

impl CachedBlob {
    pub(crate) fn is_exported_for(&self, image: u64) -> bool {
        self.cache.is_intact()
            && self
                .cache
                .file()
                .is_some_and(|file| is_exported(file.data(), Some(image)))
    }

    /// Returns the data file for reading, or `WouldBlock` unless all chunks are ready. It is exported while that
    /// description is open. Blocks.
    pub(crate) fn export(&self, image: u64) -> io::Result<File> {
        // After a failed write-back the disk has holes.
        self.seal();
        self.cache.is_intact();
        self.cache.exclusively(|_| {
            let is_ready = self.all().all(|at| self.state(at) == ChunkState::Ready);
            let file = self
                .cache
                .file()
                .filter(|_| is_ready)
                .ok_or(io::ErrorKind::WouldBlock)?;
            if !file.is_first() {
                return Err(io::Error::other("another nydusd has the cache file of a shared layer"));
            }
            open_exported(&file, image)
        })
    }
}

fn open_exported(file: &CacheFile, image: u64) -> io::Result<File> {
    // A loop device ends with the last whole sector.
    file.grow(file.len()?.next_multiple_of(BLOCK))?;
    let exported = File::open(format!("/proc/self/fd/{}", file.data().as_raw_fd()))?;
    fcntl(&exported, FcntlArg::F_OFD_SETLK(&range(libc::F_RDLCK, Some(image))))?;
    Ok(exported)
}

impl CacheDir {
    /// Fails if the exported files take more than half of what the cache can hold. Blocks.
    pub(crate) fn check_exported_share(&self) -> io::Result<()> {
        let dir = self.path().ok_or(io::ErrorKind::NotFound)?;
        let entries = Inventory::of(dir)?
            .entries
            .into_iter()
            .filter(|(name, _)| is_exported_at(&dir.join(name)));
        if entries.map(|(_, entry)| entry.used).sum::<u64>() > self.shared.room.capacity() / 2 {
            return Err(io::Error::other(
                "images on EROFS would take more than half of the cache: raise its limits, or free some space",
            ));
        }
        Ok(())
    }
}
