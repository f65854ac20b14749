//! Shares the limits of a cache directory with the other daemons that use it.
//!
//! Only the daemon that has a file open can evict from it. Each daemon therefore keeps a locked status file in
//! `daemons/`, with its credit and the age of what it could evict. From these all daemons compute the same order. One
//! that needs another to act changes the modification time of that daemon's file. The files are hints for running
//! daemons, and an unreadable one counts as empty.

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use nydus_host::{input, private};
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use super::eviction::Rank;
use crate::cache::file::is_named;

pub(super) const DIRECTORY: &str = "daemons";
/// A stopped process may hold the directory's lock.
const LOCK_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_STATUS_SIZE: u64 = 16 << 20;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Status {
    /// The bytes that the daemon may write, or waits to write.
    pub(super) credit: u64,
    /// The data files that it has open, or that its images in use need.
    pub(super) files: BTreeSet<String>,
    /// The bytes that it could evict from those; `None` while it knows no other daemon.
    pub(super) evictable: Option<Vec<(Rank, u64)>>,
}

/// Another daemon.
#[derive(Debug)]
pub(super) struct Peer {
    path: PathBuf,
    pub(super) status: Status,
}

impl Peer {
    pub(super) fn is_own(&self) -> bool {
        self.path
            .file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with(&own_prefix()))
    }

    /// Asks the daemon to measure and evict.
    pub(super) fn wake(&self) {
        if let Err(error) = File::open(&self.path).and_then(|file| file.set_modified(SystemTime::now())) {
            tracing::debug!(path = %self.path.display(), %error, "cannot wake another daemon");
        }
    }
}

/// This daemon's status file, deleted on drop.
#[derive(Debug)]
pub(super) struct Member {
    file: NamedTempFile,
    /// The modification time that was last seen.
    seen: SystemTime,
    pub(super) status: Status,
}

/// Locks the status files of the cache directory `dir`, until the result is dropped. Does not create `dir`.
pub(super) fn lock(dir: &Path) -> io::Result<File> {
    dir.metadata()?;
    private::create_dir(&dir.join(DIRECTORY))?;
    let lock = File::open(dir.join(DIRECTORY))?;
    let began = Instant::now();
    loop {
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) if began.elapsed() < LOCK_TIMEOUT => {
                std::thread::sleep(Duration::from_millis(1));
            }
            Ok(()) | Err(TryLockError::WouldBlock) => return Ok(lock),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}

/// Returns the running daemons other than `me`, and deletes the files of dead ones.
pub(super) fn list(dir: &Path, me: Option<&Member>) -> io::Result<Vec<Peer>> {
    let read = |path: PathBuf| {
        if File::open(&path)?.try_lock_shared().is_ok() {
            return std::fs::remove_file(&path).map(|()| None);
        }
        let status = serde_json::from_slice(&input::read(&path, MAX_STATUS_SIZE)?).unwrap_or_default();
        Ok(Some(Peer { path, status }))
    };
    let mut peers = Vec::new();
    for entry in std::fs::read_dir(dir.join(DIRECTORY))? {
        let entry = entry?;
        if entry.file_type()?.is_file() && me.is_none_or(|me| me.file.path().file_name() != Some(&entry.file_name())) {
            match read(entry.path()) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                peer => peers.extend(peer?),
            }
        }
    }
    Ok(peers)
}

fn own_prefix() -> String {
    format!("{}.", std::process::id())
}

impl Member {
    pub(super) fn join(dir: &Path) -> io::Result<Self> {
        let file = NamedTempFile::with_prefix_in(own_prefix(), dir.join(DIRECTORY))?;
        file.as_file().lock()?;
        Ok(Self {
            seen: file.as_file().metadata()?.modified()?,
            file,
            status: Status::default(),
        })
    }

    pub(super) fn is_deleted(&self) -> bool {
        !is_named(self.file.as_file(), self.file.path())
    }

    /// Writes the status in place, which also works on a full disk unless it has grown.
    pub(super) fn publish(&mut self) -> io::Result<()> {
        let file = self.file.as_file();
        let json = serde_json::to_vec(&self.status)?;
        let written = file
            .write_all_at(&json, 0)
            .and_then(|()| file.set_len(json.len() as u64));
        self.seen = file.metadata()?.modified()?;
        written
    }

    /// Returns whether another daemon has called [`Peer::wake`] since the last call.
    pub(super) fn was_woken(&mut self) -> bool {
        let now = self
            .file
            .as_file()
            .metadata()
            .and_then(|file| file.modified())
            .unwrap_or(self.seen);
        std::mem::replace(&mut self.seen, now) != now
    }
}
