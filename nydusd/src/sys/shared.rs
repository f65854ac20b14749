//! Shared memory that holds FUSE requests until they are answered, and descriptor passing.
//!
//! The memory is a memfd whose first blocks are mapped by the server, and again by a successor. Each request slot is
//! one block of 4 KiB: the request, followed by a few words.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};

use memmap2::{Mmap, MmapOptions, MmapRaw};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::unistd::{Whence, lseek};
use rustix::process::{Pid, PidfdFlags};

pub(crate) const BLOCK: usize = 4096;

/// Bytes of a request that a block holds. Only batch forgets and writes are longer.
pub(crate) const REQUEST: usize = 3968;

/// Words after the request.
const WORDS: usize = (BLOCK - REQUEST) / size_of::<u64>();

/// The offset of the request id in a FUSE header.
const UNIQUE: usize = 8;
/// The offset of the node id.
const NODE: usize = 16;
/// The offset of the calling thread's ID.
const THREAD: usize = 32;

/// The mapped blocks. Threads share only atomics; the bytes of a request are written by the thread that owns its block.
#[derive(Debug)]
pub(crate) struct Shared {
    memory: MmapRaw,
    file: File,
}

impl Shared {
    /// Creates a memfd and maps its first `blocks`.
    pub(crate) fn new(blocks: usize) -> io::Result<Self> {
        let file = File::from(memfd_create(
            c"nydusd-requests",
            MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING,
        )?);
        file.set_len((blocks * BLOCK) as u64)?;
        // Truncation would kill the processes that map it with SIGBUS.
        fcntl(&file, FcntlArg::F_ADD_SEALS(SealFlag::F_SEAL_SHRINK))?;
        Self::map(file, blocks)
    }

    /// Maps the first `blocks` of a memfd.
    pub(crate) fn map(file: File, blocks: usize) -> io::Result<Self> {
        if file.metadata()?.len() < (blocks * BLOCK) as u64 {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "shared request memory is truncated",
            ));
        }
        let memory = MmapOptions::new().len(blocks * BLOCK).map_raw(&file)?;
        Ok(Self { memory, file })
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Returns those of `blocks` that take memory. The others are zero, and reading them through the mapping would
    /// allocate them.
    pub(crate) fn allocated(&self, blocks: std::ops::Range<usize>) -> Vec<usize> {
        let seek = |block: usize, whence| lseek(&self.file, (block * BLOCK) as i64, whence).map(|at| at as usize);
        let mut found = Vec::new();
        let mut next = blocks.start;
        while next < blocks.end {
            let first = match seek(next, Whence::SeekData) {
                Err(Errno::ENXIO) => break,
                data => data.map_or(next, |at| at / BLOCK),
            };
            next = seek(first, Whence::SeekHole)
                .map_or(blocks.end, |at| at.div_ceil(BLOCK))
                .max(first + 1);
            found.extend(first..next.min(blocks.end));
        }
        found
    }

    /// Returns one of the words after a request.
    pub(crate) fn word(&self, block: usize, word: usize) -> &AtomicU64 {
        assert!(word < WORDS, "a block has {WORDS} words");
        self.at(block, REQUEST + word * size_of::<u64>())
    }

    /// Returns the id field of a request.
    pub(crate) fn unique(&self, block: usize) -> &AtomicU64 {
        self.at(block, UNIQUE)
    }

    /// Returns the opcode of a request, which follows its length.
    pub(crate) fn opcode(&self, block: usize) -> u32 {
        let [_, _, _, _, opcode @ ..] = self.at(block, 0).load(Ordering::Acquire).to_ne_bytes();
        u32::from_ne_bytes(opcode)
    }

    /// Returns the node id of a request.
    pub(crate) fn node(&self, block: usize) -> u64 {
        self.at(block, NODE).load(Ordering::Acquire)
    }

    /// Returns the thread that has made a request.
    pub(crate) fn thread(&self, block: usize) -> u32 {
        let [id @ .., _, _, _, _] = self.at(block, THREAD).load(Ordering::Acquire).to_ne_bytes();
        u32::from_ne_bytes(id)
    }

    fn at(&self, block: usize, offset: usize) -> &AtomicU64 {
        assert!(offset.is_multiple_of(8) && offset + 8 <= BLOCK);
        // SAFETY: the word is inside the mapping (checked), which outlives the borrow, and is aligned because mappings
        // start on a page. It is accessed only atomically, except by the kernel, which writes while the block's owner
        // waits in `readv`.
        unsafe { AtomicU64::from_ptr(self.start(block).add(offset).cast()) }
    }

    /// Locks a block in memory: a request is lost if the process is killed while the kernel copies it to a page that is
    /// swapped out.
    pub(crate) fn pin(&self, block: usize) -> io::Result<()> {
        // SAFETY: the block is inside the mapping.
        Ok(unsafe { rustix::mm::mlock(self.start(block).cast(), BLOCK) }?)
    }

    /// Reads a FUSE request into a block, and its overflow into `rest`. Returns its length.
    pub(crate) fn receive(&self, block: usize, device: &File, rest: &mut [u8]) -> Result<usize, Errno> {
        // Also faults the page in.
        self.unique(block).store(0, Ordering::Release);
        let parts = [
            libc::iovec {
                iov_base: self.start(block).cast(),
                iov_len: REQUEST,
            },
            libc::iovec {
                iov_base: rest.as_mut_ptr().cast(),
                iov_len: rest.len(),
            },
        ];
        // SAFETY: the calling thread owns the block, and `rest` is borrowed exclusively.
        let length = unsafe { libc::readv(device.as_raw_fd(), parts.as_ptr(), 2) };
        usize::try_from(length).map_err(|_| Errno::last())
    }

    /// Copies the bytes of a request out of its block.
    pub(crate) fn copy(&self, block: usize, into: &mut [u8; REQUEST]) {
        // SAFETY: the bytes are inside the mapping, and the calling thread owns the block.
        unsafe { std::ptr::copy_nonoverlapping(self.start(block), into.as_mut_ptr(), REQUEST) }
    }

    fn start(&self, block: usize) -> *mut u8 {
        assert!(block < self.memory.len() / BLOCK);
        self.memory.as_mut_ptr().wrapping_add(block * BLOCK)
    }
}

/// Maps a private file of this program, which is written once.
pub(crate) fn map_unchanging(file: &File) -> io::Result<Mmap> {
    // SAFETY: nothing changes or shortens such a file.
    unsafe { Mmap::map(file) }
}

/// Returns a pidfd, which becomes readable when the process exits.
pub(crate) fn pidfd_open(pid: i32) -> io::Result<OwnedFd> {
    let pid = Pid::from_raw(pid.max(0)).ok_or(io::ErrorKind::InvalidInput)?;
    Ok(rustix::process::pidfd_open(pid, PidfdFlags::empty())?)
}

/// Returns a duplicate of stdin, which carries the handover socket.
pub(crate) fn standard_input() -> io::Result<OwnedFd> {
    io::stdin().as_fd().try_clone_to_owned()
}
