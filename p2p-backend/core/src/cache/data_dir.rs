//! The data directory: its lock, which restricts it to one process, and the files beside the blobs.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use nix::fcntl::{Flock, FlockArg};
use nydus_host::private;
use nydus_host::sync::lock;

use super::files::allocated;
use super::store::StoreError;

/// Two files of [`crate::migrate`].
pub const VERSION_FILE: &str = "version";
pub const DELIVERIES: &str = "deliveries";
/// The files beside the blobs. The directory may be shared, so others do not count.
const STATE_FILES: [&str; 14] = [
    "lock",
    "members",
    "forgotten",
    "healthy",
    "rights",
    "blobs/id",
    "identity",
    "documents",
    "resumes",
    "collections",
    "removed",
    VERSION_FILE,
    DELIVERIES,
    nydus_registry::hosts::FILE,
];

#[derive(Debug)]
pub struct DataDir {
    pub path: PathBuf,
    /// None while the directory or the lock file cannot be created.
    lock: Mutex<Option<Flock<File>>>,
}

impl DataDir {
    pub fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            lock: Mutex::default(),
        }
    }

    pub(super) fn is_locked(&self) -> bool {
        lock(&self.lock).is_some()
    }

    /// Whether `blobs/` exists, and the lock file is the one that this process has locked. Blocks.
    pub(super) fn is_intact(&self) -> bool {
        self.holds_lock_file() && self.path.join("blobs").is_dir()
    }

    fn holds_lock_file(&self) -> bool {
        let identity = |found: io::Result<std::fs::Metadata>| found.ok().map(|found| (found.dev(), found.ino()));
        let named = identity(self.path.join("lock").metadata());
        lock(&self.lock)
            .as_ref()
            .is_some_and(|held| named.is_some() && identity(held.metadata()) == named)
    }

    /// Creates and locks what is missing. Blocks.
    pub(super) fn set_up(&self) -> Result<(), StoreError> {
        let blobs = self.path.join("blobs");
        let path = self.path.join("lock");
        if !self.holds_lock_file() {
            *lock(&self.lock) = None;
        }
        private::own_dir(&blobs).map_err(StoreError::at(&blobs))?;
        if self.is_locked() {
            return Ok(());
        }
        let file = private::options().write(true).create(true).truncate(false).open(&path);
        let locked = Flock::lock(file.map_err(StoreError::at(&path))?, FlockArg::LockExclusiveNonblock);
        *lock(&self.lock) = Some(locked.map_err(|(_, errno)| match errno {
            nix::errno::Errno::EWOULDBLOCK => StoreError::Taken {
                path: self.path.clone(),
            },
            _ => StoreError::Io {
                path,
                source: errno.into(),
            },
        })?);
        Ok(())
    }

    /// Returns the allocated bytes of the directories and the state files. Blocks.
    pub(super) fn overhead(&self) -> u64 {
        ["", "blobs"]
            .iter()
            .chain(&STATE_FILES)
            .map(|name| allocated(&self.path.join(name)))
            .sum()
    }
}
