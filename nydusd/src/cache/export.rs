//! Cache files that the kernel reads directly, as devices of an EROFS mount.
//!
//! EROFS serves whatever the file has, and a hole as zeros. So nothing is evicted from an exported file, and no data in
//! it is overwritten: the file is deleted instead, which the mount does not notice.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

use super::export_lock::{is_exported, mark_exported};
use super::file::CacheFile;
use super::layout::BLOCK;
use super::state::ChunkState;
use super::view::CachedBlob;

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
    mark_exported(&exported, image)?;
    Ok(exported)
}
