//! The files of the cached blobs: their allocated bytes, and the descriptors of those in use.
//!
//! ```text
//!     blobs/<digest>.data       the blob, with holes; its modification time is that of the last read
//!     blobs/<digest>.pieces     the piece map
//!     blobs/<digest>.vouches    the attestations
//!     blobs/<digest>.offload    the pieces that only nydusd's cache has
//! ```
//!
//! Each file takes at least a block. So a blob of one piece has only its data, and its digest serves as the checksum,
//! unless it has no check.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::resource::{Resource, getrlimit};
use nix::unistd::{Whence, lseek};
use nydus_host::input::if_exists;
use nydus_host::private;
use nydus_host::sync::lock;
use nydus_host::uncached::Direct;
use nydus_rafs::Digest;
use nydus_scheduler::Object;

use super::map::Map;
use super::pieces::PIECE;
use super::recent::RecentPieces;

/// The map comes first: a start removes data that has no map.
const EXTENSIONS: [&str; 4] = ["pieces", "vouches", "offload", "data"];
/// Blobs with open files; at most a quarter of the process's descriptors.
const MAX_OPEN: u64 = 1024;

/// Microseconds since 1970.
pub(crate) type Stamp = u64;

pub(super) fn stamp(time: SystemTime) -> Stamp {
    time.duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_micros() as Stamp
}

/// Returns the allocated bytes of a file; 0 if it is missing.
pub(super) fn allocated(path: &Path) -> u64 {
    path.symlink_metadata().map_or(0, |found| found.blocks() * 512)
}

/// Whether a blob has no file but its data.
pub(crate) fn is_small(digest: Digest, size: u64) -> bool {
    size <= PIECE && Object(digest).has_hash()
}

/// Whether the process or the system has no descriptor left.
pub(super) fn lacks_descriptors(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error().map(Errno::from_raw),
        Some(Errno::EMFILE | Errno::ENFILE)
    )
}

/// The directory `blobs/`.
#[derive(Debug)]
pub(crate) struct BlobDir {
    pub path: PathBuf,
    /// Bytes of ready pieces.
    pub cached: AtomicU64,
    /// Allocated bytes of the blobs and spools.
    pub(super) allocated: AtomicU64,
    /// Set when a file turns out to be deleted.
    pub(super) lost_files: AtomicBool,
    pub recent: RecentPieces,
    open: Mutex<HashMap<Digest, Arc<OpenFiles>>>,
    max_open: usize,
    epoch: (Instant, Stamp),
}

impl BlobDir {
    pub(crate) fn new(path: PathBuf) -> Arc<Self> {
        let descriptors = getrlimit(Resource::RLIMIT_NOFILE).map_or(1024, |(soft, _)| soft);
        let max_open = (descriptors / 12).clamp(1, MAX_OPEN) as usize;
        let (cached, allocated, lost_files, recent, open) = Default::default();
        let epoch = (Instant::now(), stamp(SystemTime::now()));
        Arc::new(Self {
            path,
            cached,
            allocated,
            lost_files,
            recent,
            open,
            max_open,
            epoch,
        })
    }

    /// Returns the time, which never goes back while the process runs.
    pub(crate) fn now(&self) -> Stamp {
        self.epoch.1 + self.epoch.0.elapsed().as_micros() as Stamp
    }

    pub(crate) fn file(&self, digest: &Digest, extension: &str) -> PathBuf {
        self.path.join(format!("{digest}.{extension}"))
    }

    /// Closes the files of the blobs that were last read before `time`. A running read keeps its own reference.
    pub(super) fn close_older(&self, time: Stamp) {
        let closed: Vec<_> = lock(&self.open)
            .extract_if(|_, files| files.last_read() < time)
            .collect();
        drop(closed);
    }

    /// Whether an open file was deleted, and so takes space that no listing shows.
    pub(super) fn holds_deleted(&self) -> bool {
        let open: Vec<_> = lock(&self.open).values().cloned().collect();
        open.iter()
            .any(|files| files.data.metadata().is_ok_and(|found| found.nlink() == 0))
    }

    /// Removes the files of a blob.
    pub(crate) fn remove(&self, digest: &Digest) {
        for path in EXTENSIONS.map(|extension| self.file(digest, extension)) {
            if let Err(error) = if_exists(std::fs::remove_file(&path)) {
                tracing::warn!(
                    path = %path.display(),
                    %error,
                    "could not remove a cache file; check the disk of data_dir"
                );
            }
        }
    }
}

/// The descriptors of a blob.
#[derive(Debug)]
pub(super) struct OpenFiles {
    pub data: File,
    pub direct: Direct,
    /// None for a blob of one piece.
    pub map: Option<File>,
    last_read: Arc<AtomicU64>,
}

impl OpenFiles {
    fn last_read(&self) -> Stamp {
        self.last_read.load(Ordering::Relaxed)
    }

    /// Whether the data file has more than a hole in the place of a piece.
    pub(super) fn has_blocks(&self, piece: u64) -> io::Result<bool> {
        match lseek(&self.data, (piece * PIECE).cast_signed(), Whence::SeekData) {
            Ok(data) => Ok(data.cast_unsigned() / PIECE == piece),
            Err(Errno::ENXIO) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Frees the blocks of these pieces.
    pub(super) fn punch(&self, pieces: Range<u64>) -> io::Result<()> {
        let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        let bytes = |pieces: u64| i64::try_from(pieces * PIECE).map_err(io::Error::other);
        let length = bytes(pieces.end - pieces.start)?;
        Ok(fallocate(&self.data, flags, bytes(pieces.start)?, length)?)
    }
}

impl Drop for OpenFiles {
    fn drop(&mut self) {
        if let Err(error) = self
            .data
            .set_modified(SystemTime::UNIX_EPOCH + Duration::from_micros(self.last_read()))
        {
            tracing::debug!(%error, "could not record when a blob was last read");
        }
    }
}

/// What opening a blob does if it has no files yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IfMissing {
    Create,
    Fail,
}

/// What becomes of a blob's files when the cache drops it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disposal {
    KeepFiles,
    UnlinkFiles,
}

/// The files of one blob, which exist from its first piece to its last.
#[derive(Debug)]
pub(super) struct BlobFiles {
    pub dir: Arc<BlobDir>,
    digest: Digest,
    size: u64,
    /// Held while the files are opened, measured or removed.
    exist: Mutex<bool>,
    allocated: AtomicU64,
    pub last_read: Arc<AtomicU64>,
}

impl BlobFiles {
    /// `found` are the allocated bytes of existing files, which the directory counts already.
    pub(crate) fn new(dir: Arc<BlobDir>, digest: Digest, size: u64, found: Option<u64>, last_read: Stamp) -> Self {
        let exist = Mutex::new(found.is_some());
        let allocated = AtomicU64::new(found.unwrap_or(0));
        Self {
            dir,
            digest,
            size,
            exist,
            allocated,
            last_read: Arc::new(last_read.into()),
        }
    }

    pub(super) fn allocated(&self) -> u64 {
        self.allocated.load(Ordering::Relaxed)
    }

    /// Returns the descriptors if they are open; never blocks.
    pub(super) fn if_open(&self) -> Option<Arc<OpenFiles>> {
        lock(&self.dir.open).get(&self.digest).cloned()
    }

    /// Opens the files. Blocks.
    pub(crate) fn open(&self, if_missing: IfMissing) -> io::Result<Arc<OpenFiles>> {
        let mut exist = lock(&self.exist);
        if let Some(files) = self.if_open() {
            return Ok(files);
        }
        if !*exist && if_missing == IfMissing::Fail {
            return Err(io::ErrorKind::NotFound.into());
        }

        let opened = match self.open_anew(!*exist) {
            // The process is out of descriptors, so the files of all other blobs are closed for a second try.
            Err(error) if lacks_descriptors(&error) => {
                self.dir.close_older(Stamp::MAX);
                self.open_anew(!*exist)
            }
            opened => opened,
        };
        let files = Arc::new(opened.inspect_err(|error| {
            // A missing file makes the periodic upkeep look for other deleted ones.
            self.dir
                .lost_files
                .fetch_or(error.kind() == io::ErrorKind::NotFound, Ordering::Relaxed);
            // A failed creation must not leave some of the files behind.
            if !*exist {
                self.dir.remove(&self.digest);
            }
        })?);
        *exist = true;

        // At the limit of open blobs, the least recently read one is closed.
        let mut open = lock(&self.dir.open);
        let oldest = || {
            open.iter()
                .min_by_key(|(_, files)| files.last_read())
                .map(|(digest, _)| *digest)
        };
        let closed = (open.len() >= self.dir.max_open)
            .then(oldest)
            .flatten()
            .and_then(|digest| open.remove(&digest));
        open.insert(self.digest, files.clone());
        // Closing a file writes its modification time, which must not happen under the lock.
        drop(open);
        drop(closed);
        Ok(files)
    }

    /// Opens the blob's data file and its piece map. With `create` it makes both anew, with no pieces.
    fn open_anew(&self, create: bool) -> io::Result<OpenFiles> {
        let open = |extension| {
            let path = self.dir.file(&self.digest, extension);
            private::options()
                .read(true)
                .write(true)
                .create(create)
                .truncate(create)
                .open(path)
        };
        // A blob of one piece needs no map, because its digest serves as the checksum.
        let map = (!is_small(self.digest, self.size))
            .then(|| open("pieces"))
            .transpose()?;
        let data = open("data")?;
        if create {
            data.set_len(self.size)?;
            map.iter()
                .try_for_each(|map| Map::create(map, &self.digest, self.size))?;
        }
        Ok(OpenFiles {
            direct: Direct::open(&data),
            data,
            map,
            last_read: self.last_read.clone(),
        })
    }

    pub(crate) fn close(&self) {
        let closed = lock(&self.dir.open).remove(&self.digest);
        drop(closed);
    }

    /// Counts the allocated bytes again. They are at least `written`: some file systems report new blocks only after a
    /// flush.
    pub(super) fn measure(&self, written: u64) {
        let exist = lock(&self.exist);
        let found = EXTENSIONS
            .iter()
            .map(|extension| allocated(&self.dir.file(&self.digest, extension)));
        self.count(if *exist { found.sum::<u64>().max(written) } else { 0 });
    }

    fn count(&self, now: u64) {
        let before = self.allocated.swap(now, Ordering::Relaxed);
        self.dir
            .allocated
            .fetch_add(now.wrapping_sub(before), Ordering::Relaxed);
    }

    /// Whether something else has deleted one of them.
    pub(super) fn are_deleted(&self) -> bool {
        let exist = lock(&self.exist);
        let is_missing = |extension| matches!(self.dir.file(&self.digest, extension).try_exists(), Ok(false));
        let is_unlinked = |files: Arc<OpenFiles>| files.data.metadata().is_ok_and(|found| found.nlink() == 0);
        *exist
            && (is_missing("data")
                || (!is_small(self.digest, self.size) && is_missing("pieces"))
                || self.if_open().is_some_and(is_unlinked))
    }

    /// Closes them and no longer counts them.
    pub(crate) fn release(&self, disposal: Disposal) {
        let mut exist = lock(&self.exist);
        if std::mem::take(&mut *exist) && disposal == Disposal::UnlinkFiles {
            self.dir.remove(&self.digest);
        }
        self.close();
        self.count(0);
    }
}
