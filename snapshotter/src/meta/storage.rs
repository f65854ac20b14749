//! The database's file, with disk space reserved for removals.
//!
//! redb copies pages on write, so even a removal needs free pages, and it doubles the file when it has none. The file therefore has blocks
//! for twice its length, the second half beyond its end. It never shrinks: truncation would give them up, and another program that is
//! filling the disk would take them. redb accepts a file that is longer than it expects, as after a crash before a truncation.

use std::fs::File;
use std::io;
use std::ops::Bound;
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use redb::backends::FileBackend;
use redb::{BackendError, DatabaseError, StorageBackend};

/// Reserved in addition, in bytes: a small file may double more than once in one transaction.
const MARGIN: u64 = 256 << 10;

/// Allocates the blocks that `file` lacks for its content and its next growth.
pub(super) fn reserve(file: &File) -> io::Result<()> {
    let found = file.metadata()?;
    let wanted = found.len().saturating_mul(2).saturating_add(MARGIN);
    // On a full XFS, the call fails even if all blocks are there.
    if found.blocks() * 512 >= wanted {
        return Ok(());
    }
    match fallocate(file, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, wanted.try_into().map_err(|_| Errno::EFBIG)?) {
        Ok(()) | Err(Errno::EOPNOTSUPP) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// A file that only appears to shrink.
#[derive(Debug)]
pub(super) struct Storage {
    file: FileBackend,
    /// The length that redb has set, or `u64::MAX` for that of the file.
    len: AtomicU64,
}

impl Storage {
    pub(super) fn new(file: File) -> Result<Self, DatabaseError> {
        Ok(Self { file: FileBackend::new(file)?, len: AtomicU64::new(u64::MAX) })
    }
}

impl StorageBackend for Storage {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.len()?.min(self.len.load(Ordering::Acquire)))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        const ZEROS: &[u8] = &[0; 16 << 10];
        let real = self.file.len()?;
        // redb expects zeros in a new part.
        let reused = self.len()?..len.min(real);
        for at in reused.clone().step_by(ZEROS.len()) {
            self.file.write(at, &ZEROS[..(reused.end - at).min(ZEROS.len() as u64) as usize])?;
        }
        if len > real {
            self.file.set_len(len)?;
        }
        self.len.store(len, Ordering::Release);
        Ok(())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.file.write(offset, data)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn close(&self) -> io::Result<()> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}
