//! Memory that outlives its process: requests of the kernel stand in it until they are answered.
//!
//! The memory is a file without a name. Its first pages are mapped by the process that serves; a successor that is handed the file maps
//! them again. Each request slot is one block of 4 KiB: the request, followed by a few words.

use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::num::NonZeroUsize;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::mman::{MapFlags, ProtFlags, mlock, mmap, munmap};

/// Bytes of a block.
pub(crate) const BLOCK: usize = 4096;

/// Bytes of a request that a block holds. The kernel sends longer ones only to forget many inodes at once, and to write.
pub(crate) const REQUEST: usize = 3968;

/// Words behind the request.
const WORDS: usize = (BLOCK - REQUEST) / size_of::<u64>();

/// Where a request says which one it is.
const UNIQUE: usize = 8;

/// The mapped blocks.
#[derive(Debug)]
pub(crate) struct Shared {
    start: NonNull<u8>,
    blocks: usize,
    file: File,
}

// SAFETY: the mapping belongs to the value and moves with it. What threads share of it are atomics; the bytes of a request are
// written by the one thread that has its block.
unsafe impl Send for Shared {}
// SAFETY: as above.
unsafe impl Sync for Shared {}

impl Shared {
    /// Makes a file and maps its first `blocks`.
    pub(crate) fn new(blocks: usize) -> io::Result<Self> {
        let file = File::from(memfd_create(c"nydusd-requests", MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING)?);
        file.set_len((blocks * BLOCK) as u64)?;
        // Who maps it must not be killed because it became shorter.
        fcntl(&file, FcntlArg::F_ADD_SEALS(SealFlag::F_SEAL_SHRINK))?;
        Self::map(file, blocks)
    }

    /// Maps the first `blocks` of such a file.
    pub(crate) fn map(file: File, blocks: usize) -> io::Result<Self> {
        let wrong = || io::Error::new(io::ErrorKind::InvalidData, "shared request memory is truncated");
        let length = NonZeroUsize::new(blocks * BLOCK).ok_or_else(wrong)?;
        if file.metadata()?.len() < length.get() as u64 {
            return Err(wrong());
        }
        // SAFETY: the kernel chooses the place, so nothing of ours is there. Nobody shortens the file.
        let start = unsafe {
            mmap(None, length, ProtFlags::PROT_READ | ProtFlags::PROT_WRITE, MapFlags::MAP_SHARED, file.as_fd(), 0)?
        };
        Ok(Self { start: start.cast(), blocks, file })
    }

    /// Returns the file.
    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Returns a word behind a request.
    pub(crate) fn word(&self, block: usize, word: usize) -> &AtomicU64 {
        assert!(word < WORDS, "a block has {WORDS} words");
        self.at(block, REQUEST + word * size_of::<u64>())
    }

    /// Returns the word by which a request says which one it is.
    pub(crate) fn unique(&self, block: usize) -> &AtomicU64 {
        self.at(block, UNIQUE)
    }

    fn at(&self, block: usize, offset: usize) -> &AtomicU64 {
        assert!(block < self.blocks && offset.is_multiple_of(8) && offset + 8 <= BLOCK);
        // SAFETY: the word lies in the mapping (checked), which lives as long as the borrow, and is aligned, since mappings begin with a
        // page. It is only used as an atomic, but for the kernel, which writes while the thread that has the block waits for it.
        unsafe { AtomicU64::from_ptr(self.start.add(block * BLOCK + offset).cast().as_ptr()) }
    }

    /// Keeps a block from being swapped out: a request that the kernel copies to a page that is not there is lost if the process is
    /// killed meanwhile.
    pub(crate) fn pin(&self, block: usize) -> io::Result<()> {
        assert!(block < self.blocks);
        // SAFETY: the block lies in the mapping.
        unsafe { mlock(self.start.add(block * BLOCK).cast(), BLOCK)? };
        Ok(())
    }

    /// Reads a request of the kernel into a block, and what it has no room for into `rest`. Returns its length.
    pub(crate) fn receive(&self, block: usize, device: &File, rest: &mut [u8]) -> Result<usize, Errno> {
        // Also makes the page present.
        self.unique(block).store(0, Ordering::Release);
        let parts = [
            libc::iovec { iov_base: self.start(block).cast().as_ptr(), iov_len: REQUEST },
            libc::iovec { iov_base: rest.as_mut_ptr().cast(), iov_len: rest.len() },
        ];
        // SAFETY: both parts are ours: the block of the calling thread, and what was borrowed.
        let length = unsafe { libc::readv(device.as_raw_fd(), parts.as_ptr(), 2) };
        usize::try_from(length).map_err(|_| Errno::last())
    }

    /// Copies the bytes of a request out of its block.
    pub(crate) fn copy(&self, block: usize, into: &mut [u8; REQUEST]) {
        // SAFETY: the bytes lie in the mapping, and the thread that has the block is the one that calls.
        unsafe { std::ptr::copy_nonoverlapping(self.start(block).as_ptr(), into.as_mut_ptr(), REQUEST) }
    }

    fn start(&self, block: usize) -> NonNull<u8> {
        assert!(block < self.blocks);
        // SAFETY: the block lies in the mapping.
        unsafe { self.start.add(block * BLOCK) }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        // SAFETY: nothing borrows the mapping any more.
        if let Err(error) = unsafe { munmap(self.start.cast(), self.blocks * BLOCK) } {
            tracing::debug!(%error, "cannot unmap shared request memory");
        }
    }
}

/// Returns a descriptor of a process, which is readable once the process is gone.
pub(crate) fn process(pid: i32) -> io::Result<OwnedFd> {
    // SAFETY: the call takes two numbers and returns a descriptor that is nobody else's.
    unsafe {
        let descriptor = libc::syscall(libc::SYS_pidfd_open, pid, 0);
        if descriptor < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(OwnedFd::from_raw_fd(i32::try_from(descriptor).map_err(io::Error::other)?))
    }
}

/// Takes descriptors over that the kernel has just put into this process.
pub(crate) fn received(descriptors: &[RawFd]) -> Vec<OwnedFd> {
    // SAFETY: they came with a message to this process, and nobody else here knows of them.
    descriptors.iter().map(|descriptor| unsafe { OwnedFd::from_raw_fd(*descriptor) }).collect()
}

/// Returns a copy of the standard input, which a process was given for this purpose.
pub(crate) fn standard_input() -> io::Result<OwnedFd> {
    // SAFETY: the descriptor is open as long as the process lives, and the borrowed value does not close it.
    ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(libc::STDIN_FILENO) }).try_clone()
}
