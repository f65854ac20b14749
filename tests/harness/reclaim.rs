//! Has the kernel forget what memory pressure would take. `drop_caches` would slow down everything else on the machine.

use std::fs::File;
use std::path::Path;

use anyhow::{Context as _, Result};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::mount::{MsFlags, mount};
use nix::sys::statvfs::{FsFlags, statvfs};

/// Evicts a file from the page cache.
pub fn drop_pages(path: &Path) -> Result<()> {
    let file = File::open(path).with_context(|| format!("opening {}", path.display()))?;
    Ok(posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)
}

/// Frees the unused dentries of the file system at `mountpoint`, which a remount does. FUSE's inodes and their pages go
/// with them.
pub fn drop_dentries(mountpoint: &Path) -> Result<()> {
    let current = statvfs(mountpoint)?.flags();
    let mut flags = MsFlags::MS_REMOUNT;
    flags.set(MsFlags::MS_RDONLY, current.contains(FsFlags::ST_RDONLY));
    flags.set(MsFlags::MS_NOSUID, current.contains(FsFlags::ST_NOSUID));
    flags.set(MsFlags::MS_NODEV, current.contains(FsFlags::ST_NODEV));
    let none = None::<&str>;
    mount(none, mountpoint, none, flags, none).with_context(|| format!("remounting {}", mountpoint.display()))
}
