//! The files of one blob: `<blob id>.blob.data` (its plain address space, sparse) and its [`ChunkMap`].
//!
//! *Shared directories.* Upstream runs one daemon per image on one directory, so ownership is per blob: the holder of the flock on the data
//! file writes it. A second process, or an image with a conflicting chunk table, takes the first free one of `<blob id>.blob.data.1`, `.2`
//! and so on. A killed process and its forked children hold their locks for a moment, so the first lock is waited for; otherwise a
//! restarted daemon would fetch everything again.
//!
//! A file of another program is never truncated, because that program may still serve from it. Its bytes are used only if they match a
//! digest.
//!
//! *Foreign writes.* Programs that ignore the lock may punch holes, overwrite or truncate the file, all of which change its modification
//! time. The time after this process's last write is compared before each write and after each read, and a difference invalidates the file.
//! A foreign write between a writer's check and the end of its write goes unnoticed.

use std::fs::{File, Metadata, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, TryLockError as Contended};
use std::time::{Duration, Instant, SystemTime};

use nydus_rafs::{Algorithm, BlobId, Chunk};
use nydus_registry::private;

use super::chunk_map::ChunkMap;

/// Copies of one blob in a directory. Further users read through memory.
const MAX_COPIES: u32 = 16;
/// The logged reason for an invalidation after a foreign write.
pub(super) const MODIFIED: &str = "another program changed it";
/// Longer ids leave no room for the extension, and are hashed.
const MAX_NAME: usize = 200;

/// The locked data file and its chunk map.
#[derive(Debug)]
pub(super) struct CacheFile {
    data: File,
    map: Option<ChunkMap>,
    path: PathBuf,
    /// The copy without a number.
    first: bool,
    /// A smaller size means that the file was truncated.
    size: u64,
    plain_size: u64,
    /// The data file's modification time after this process's last change.
    mtime: Mutex<SystemTime>,
    /// Chunks were added since the last seal.
    unsealed: AtomicBool,
}

#[derive(Debug)]
pub(super) enum Written {
    Yes,
    /// Another program has modified the file, so earlier chunks may be lost.
    Modified,
}

const DATA: &str = ".blob.data";

/// Returns the part of a blob's file names before the extension.
pub(super) fn stem(blob: &BlobId) -> String {
    let name = blob.as_str();
    if name.len() <= MAX_NAME { name.to_owned() } else { Algorithm::Blake3.digest(name.as_bytes()).to_string() }
}

/// Returns whether `path` is a regular file with a name from [`data_path`].
pub(super) fn is_data_file(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_copy = |suffix: &str| suffix.strip_prefix('.').is_some_and(|n| n.parse::<u32>().is_ok());
    name.rsplit_once(DATA).is_some_and(|(_, suffix)| suffix.is_empty() || is_copy(suffix))
        && path.symlink_metadata().is_ok_and(|metadata| metadata.is_file())
}

/// Returns the path of the `n`th copy of a blob's data file.
pub(super) fn data_path(dir: &Path, blob: &BlobId, n: u32) -> PathBuf {
    let name = format!("{}{DATA}", stem(blob));
    dir.join(if n == 0 { name } else { format!("{name}.{n}") })
}

/// Returns the path of a data file's map: `.chunk_map` in place of `.blob.data`.
///
/// Upstream's snapshotter deletes this name with the data file, and upstream's nydusd has not used it since 2.1. Its own map is
/// `<id>.blob.data.chunk_map`, where it refuses other formats.
pub(super) fn map_path(data: &Path) -> PathBuf {
    let name = data.file_name().unwrap_or_default().to_string_lossy();
    let (id, copy) = name.rsplit_once(DATA).unwrap_or((&name, ""));
    data.with_file_name(format!("{id}.chunk_map{copy}"))
}

/// Opens and locks `path`; `None` if it is locked already.
pub(super) fn lock(path: &Path, create: bool) -> io::Result<Option<File>> {
    loop {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(create)
            .truncate(false)
            .mode(0o600)
            .custom_flags(libc::O_NOFOLLOW | libc::O_CLOEXEC | libc::O_NONBLOCK)
            .open(path)?;
        let opened = file.metadata()?;
        if !opened.is_file() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
        }
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Ok(None),
            Err(TryLockError::Error(error)) => return Err(error),
        }
        // A cleanup may have unlinked the file between open and lock.
        match std::fs::symlink_metadata(path) {
            Ok(named) if (named.dev(), named.ino()) == (opened.dev(), opened.ino()) => return Ok(Some(file)),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound && create => {}
            Err(error) => return Err(error),
        }
    }
}

impl CacheFile {
    /// Opens the first unlocked copy, waiting up to `lock_wait` for copy 0. `None` if all are locked.
    pub(super) fn open(dir: &Path, blob: &BlobId, plain_size: u64, lock_wait: Duration) -> io::Result<Option<Self>> {
        let began = Instant::now();
        for n in 0..MAX_COPIES {
            let path = data_path(dir, blob, n);
            let mut locked = lock(&path, true)?;
            while locked.is_none() && n == 0 && began.elapsed() < lock_wait {
                std::thread::sleep(Duration::from_millis(5));
                locked = lock(&path, true)?;
            }
            let Some(data) = locked else { continue };
            // Upstream nydusd leaves them world-readable.
            private::tighten(&path);
            private::tighten(&map_path(&path));
            // Before the file grows: a seal is valid only for the size that it recorded.
            let map = match ChunkMap::open(&map_path(&path), blob, &data) {
                Ok(map) => Some(map),
                Err(error) => {
                    tracing::warn!(blob = %blob, path = %map_path(&path).display(), %error,
                        "cannot open chunk map; this blob's cache will not survive a restart");
                    None
                }
            };
            let mut size = data.metadata()?.len();
            if size < plain_size {
                data.set_len(plain_size)?;
                size = plain_size;
            }
            let unsealed = AtomicBool::new(false);
            let mtime = Mutex::new(data.metadata()?.modified()?);
            return Ok(Some(Self { data, map, path, first: n == 0, size, plain_size, mtime, unsealed }));
        }
        Ok(None)
    }

    pub(super) fn data(&self) -> &File {
        &self.data
    }

    pub(super) fn map(&self) -> Option<&ChunkMap> {
        self.map.as_ref()
    }

    pub(super) fn is_first(&self) -> bool {
        self.first
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Writes the plain bytes of a chunk and records it.
    pub(super) fn write(&self, chunk: &Chunk, bytes: &[u8], verified: bool) -> io::Result<Written> {
        // The kernel serializes writers too.
        let mut mtime = self.mtime();
        // A write beyond a truncation would turn the lost bytes into a hole, so the size is checked before and after.
        if self.is_modified(&mtime)? {
            return Ok(Written::Modified);
        }
        let written = self.data.write_all_at(bytes, chunk.plain.start);
        let after = self.data.metadata()?;
        *mtime = after.modified()?;
        drop(mtime);
        written?;
        if after.len() < self.size {
            return Ok(Written::Modified);
        }
        self.record(chunk, verified);
        Ok(Written::Yes)
    }

    /// Records that the data file holds a chunk.
    pub(super) fn record(&self, chunk: &Chunk, verified: bool) {
        self.unsealed.store(true, Ordering::Release);
        if let Some(map) = &self.map
            && let Err(error) = map.append(chunk, verified)
        {
            // The next process fetches the chunk again.
            tracing::debug!(path = %self.path.display(), chunk = chunk.index.0, %error, "cannot write chunk map");
        }
    }

    fn mtime(&self) -> MutexGuard<'_, SystemTime> {
        self.mtime.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_modified(&self, mtime: &SystemTime) -> io::Result<bool> {
        let now = self.data.metadata()?;
        Ok(now.len() < self.size || now.modified()? != *mtime)
    }

    /// Returns whether the data file is unmodified by others; `false` on errors. Never blocks: during a write it returns `true`, because
    /// the writer checks too.
    pub(super) fn is_intact(&self) -> bool {
        match self.mtime.try_lock() {
            Ok(mtime) => !self.is_modified(&mtime).unwrap_or(true),
            Err(Contended::Poisoned(mtime)) => !self.is_modified(&mtime.into_inner()).unwrap_or(true),
            Err(Contended::WouldBlock) => true,
        }
    }

    /// Accepts a foreign modification: restores the size and distrusts the chunk map.
    pub(super) fn restore(&self) -> io::Result<()> {
        if let Some(map) = &self.map {
            map.invalidate();
        }
        let mut mtime = self.mtime();
        if self.data.metadata()?.len() < self.size {
            self.data.set_len(self.size)?;
        }
        *mtime = self.data.metadata()?.modified()?;
        Ok(())
    }

    pub(super) fn read(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.data.read_exact_at(buf, offset)
    }

    /// Syncs the files, so that the next process need not verify them.
    pub(super) fn seal(&self) -> io::Result<()> {
        let Some(map) = &self.map else { return Ok(()) };
        if !self.unsealed.swap(false, Ordering::AcqRel) {
            return Ok(());
        }
        let sealed = map.seal(&self.data, self.plain_size, |time| self.stamp(time));
        sealed.inspect_err(|_| self.unsealed.store(true, Ordering::Release))
    }

    /// Deletes a numbered copy, because upstream's cleanup does not know such names.
    pub(super) fn discard_copy(&self) {
        if self.first {
            return;
        }
        // The lock protects the name only if it still refers to this file.
        let named = std::fs::symlink_metadata(&self.path).map(|named| (named.dev(), named.ino()));
        let own = self.data.metadata().map(|own| (own.dev(), own.ino()));
        if !matches!((named, own), (Ok(named), Ok(own)) if named == own) {
            return;
        }
        for path in [map_path(&self.path), self.path.clone()] {
            if let Err(error) = std::fs::remove_file(&path)
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(path = %path.display(), %error, "cannot delete separate cache file");
            }
        }
    }

    /// Sets the modification time, unless another program has modified the file.
    fn stamp(&self, time: SystemTime) -> io::Result<Metadata> {
        let mut mtime = self.mtime();
        if self.is_modified(&mtime)? {
            return Err(io::Error::other(MODIFIED));
        }
        self.data.set_modified(time)?;
        let metadata = self.data.metadata()?;
        *mtime = metadata.modified()?;
        Ok(metadata)
    }
}

impl Drop for CacheFile {
    fn drop(&mut self) {
        self.discard_copy();
    }
}
