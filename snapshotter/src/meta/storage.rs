//! The database's file, which accepts removals on a full disk.
//!
//! redb copies pages on write, so even a removal needs free pages, and it doubles the file when it has none. The file
//! therefore has blocks for twice its length, the second half beyond its end. It never shrinks: truncation would give
//! them up, and another program that is filling the disk would take them. redb accepts a file that is longer than it
//! expects, as after a crash before a truncation.
//!
//! That reserve does not help on a copy-on-write file system, or if the disk was full before it could be made. Then
//! operations wait in memory, and reach the file later in their order, syncs included. At any moment the file is as a
//! crash could have left it.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Bound;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::{Arc, Mutex, MutexGuard};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nydus_host::private::is_full;
use nydus_host::sync::lock;
use redb::backends::FileBackend;
use redb::{BackendError, DatabaseError, StorageBackend};

/// Reserved in addition, in bytes: a small file may double more than once in one transaction.
const MARGIN: u64 = 256 << 10;
/// The limit of waiting operations. Most write one page of 4 KiB, and a removal takes some tens.
const MAX_BACKLOG: usize = 1 << 16;

/// The file. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Storage {
    file: Arc<File>,
    locks: Arc<FileBackend>,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// The length that redb has set, if it has.
    len: Option<u64>,
    backlog: VecDeque<Operation>,
}

#[derive(Debug)]
enum Operation {
    Write(u64, Vec<u8>),
    /// Makes the file at least so long.
    Extend(u64),
    Sync,
    /// A sync has failed.
    Fail,
}

impl Storage {
    pub(super) fn new(file: File) -> Result<Self, DatabaseError> {
        let locks = Arc::new(FileBackend::new(file.try_clone()?)?);
        Ok(Self {
            file: Arc::new(file),
            locks,
            state: Arc::default(),
        })
    }

    /// Allocates the blocks that the file lacks for its content and its next growth.
    pub(super) fn reserve(&self) -> io::Result<()> {
        let found = self.file.metadata()?;
        let wanted = found.len().saturating_mul(2).saturating_add(MARGIN);
        // On a full XFS, the call fails even if all blocks are there.
        if found.blocks() * 512 >= wanted {
            return Ok(());
        }
        let wanted = wanted.try_into().map_err(|_| Errno::EFBIG)?;
        match fallocate(&self.file, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, wanted) {
            Ok(()) | Err(Errno::EOPNOTSUPP) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Carries out the waiting operations.
    pub(super) fn flush(&self) -> io::Result<()> {
        let mut state = self.lock();
        while let Some(operation) = state.backlog.front() {
            match (self.apply(operation), operation) {
                // It may have dropped its pages, so nothing may follow it.
                (Err(error), Operation::Sync) => {
                    state.backlog.push_front(Operation::Fail);
                    return Err(io::Error::other(error));
                }
                (result, _) => result?,
            }
            state.backlog.pop_front();
        }
        Ok(())
    }

    fn apply(&self, operation: &Operation) -> io::Result<()> {
        match operation {
            Operation::Write(offset, data) => self.file.write_all_at(data, *offset),
            Operation::Extend(len) if *len > self.file.metadata()?.len() => self.file.set_len(*len),
            Operation::Extend(_) => Ok(()),
            Operation::Sync => self.file.sync_data(),
            Operation::Fail => Err(Errno::EIO.into()),
        }
    }

    fn submit(&self, operation: Operation) -> io::Result<()> {
        if self.lock().backlog.is_empty() {
            match self.apply(&operation) {
                // A failed sync may have dropped its pages, so it cannot be repeated.
                Err(error) if is_full(&error) && !matches!(operation, Operation::Sync) => {}
                result => return result,
            }
        }
        let mut state = self.lock();
        if state.backlog.len() >= MAX_BACKLOG {
            return Err(Errno::ENOSPC.into());
        }
        state.backlog.push_back(operation);
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl StorageBackend for Storage {
    fn len(&self) -> io::Result<u64> {
        self.lock().len.map_or_else(|| Ok(self.file.metadata()?.len()), Ok)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let before = self.len()?;
        let real = self.file.metadata()?.len();
        self.submit(Operation::Extend(len))?;
        // redb expects zeros in a new part.
        let stale = if self.lock().backlog.is_empty() {
            len.min(real)
        } else {
            len
        };
        if before < stale {
            self.submit(Operation::Write(before, vec![0; (stale - before) as usize]))?;
        }
        self.lock().len = Some(len);
        Ok(())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let state = self.lock();
        if state.backlog.is_empty() {
            return self.file.read_exact_at(out, offset);
        }
        let end = offset + out.len() as u64;
        let (present, beyond) = out.split_at_mut((self.file.metadata()?.len().clamp(offset, end) - offset) as usize);
        self.file.read_exact_at(present, offset)?;
        beyond.fill(0);
        for operation in &state.backlog {
            let Operation::Write(at, data) = operation else {
                continue;
            };
            let from = offset.max(*at);
            let to = end.min(at + data.len() as u64);
            if from < to {
                let part = |start: u64| (from - start) as usize..(to - start) as usize;
                out[part(offset)].copy_from_slice(&data[part(*at)]);
            }
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.submit(Operation::Write(offset, data.to_vec()))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.submit(Operation::Sync)
    }

    fn close(&self) -> io::Result<()> {
        self.flush().and(self.locks.close())
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.locks.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.locks.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.locks.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.locks.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.locks.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.locks.query_lock_range(start, end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_writes_are_read_and_flushed() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let storage = Storage::new(file.reopen().expect("opened")).expect("a backend");
        storage
            .set_len(4)
            .and_then(|()| storage.write(0, b"abcd"))
            .and_then(|()| storage.set_len(2))
            .expect("written");
        // As after a write that found the disk full.
        storage.lock().backlog.push_back(Operation::Write(1, b"B".into()));
        storage
            .set_len(8)
            .and_then(|()| storage.write(3, b"xyz"))
            .and_then(|()| storage.write(4, b"Y"))
            .expect("queued");
        let mut read = [9; 6];
        storage.read(1, &mut read).expect("read");
        assert_eq!((&read, storage.len().expect("known")), (b"B\0xYz\0", 8));
        assert_eq!(std::fs::read(&file).expect("read"), b"abcd");
        storage.flush().expect("flushed");
        assert_eq!(std::fs::read(&file).expect("read"), b"aB\0xYz\0\0");
    }
}
