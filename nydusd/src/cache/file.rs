//! The files of one blob: `<blob id>.blob.data` (its plain address space, sparse) and its [`ChunkMap`].
//!
//! *Shared directories.* Upstream runs one daemon per image on one directory, so ownership is per blob: the holder of
//! the flock on the data file writes it. A second process, or an image with a conflicting chunk table, takes the first
//! free one of `<blob id>.blob.data.1`, `.2` and so on. A killed process and its forked children hold their locks for a
//! moment, so the first lock is waited for; otherwise a restarted daemon would fetch everything again. A numbered copy
//! is marked with its daemon's command line, so that successors of daemons that were killed together do not swap files.
//!
//! A file of another program is never truncated, because that program may still serve from it. Its bytes are used only
//! if they match a digest.
//!
//! *Foreign writes.* Programs that ignore the lock may punch holes, overwrite or truncate the file, all of which change
//! its modification time. The time after this process's last write is compared before each write and after each read,
//! and a difference invalidates the file. While a write of this process is in flight, only a truncation is noticed.

use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, RwLock, TryLockError as Contended};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, PosixFadviseAdvice, fallocate, posix_fadvise};
use nix::unistd::{Whence, lseek};
use nydus_host::input::if_exists;
use nydus_host::sync;
use nydus_host::uncached::Direct;
use nydus_host::{private, uncached};
use nydus_rafs::{Algorithm, BlobId, Chunk};
use nydusd_api::cache_files::{DATA, IfMissing, lock};
use xattr::FileExt as _;

use super::chunk_map::{ChunkMap, Record, pack_checksum};
use super::export_lock::is_exported;
use super::identity::Identity;
use super::state::millis;

/// Copies of one blob in a directory. Further users read through memory.
pub(super) const MAX_COPIES: u32 = 16;
const OWNER_ATTRIBUTE: &str = "user.shoal.owner";
/// The logged reason for an invalidation after a foreign write.
pub(super) const MODIFIED: &str = "another program changed it";
/// Longer ids leave no room for the extension, and are hashed.
const MAX_NAME: usize = 200;
/// How far the time of the last read on disk may lag, in milliseconds.
const LAST_READ_LAG: u64 = 10_000;

/// The locked data file and its chunk map.
#[derive(Debug)]
pub(super) struct CacheFile {
    data: File,
    direct: Direct,
    map: Option<ChunkMap>,
    path: PathBuf,
    /// The copy without a number.
    first: bool,
    /// A smaller size means that the file was truncated.
    size: u64,
    plain_size: u64,
    /// The data file's modification time after this process's last change.
    mtime: Mutex<SystemTime>,
    /// The writes in flight, during which the modification time says nothing. It changes under the lock of `mtime`.
    writers: AtomicUsize,
    /// Shared by writes, and exclusive for any other change. It is taken before `mtime`.
    changing: RwLock<()>,
    /// Chunks were added since the last seal.
    unsealed: AtomicBool,
    /// The last read in milliseconds since the epoch: before the file was opened, now, and as last saved.
    read_before: u64,
    last_read: AtomicU64,
    saved_read: AtomicU64,
}

#[derive(Debug)]
pub(super) enum Written {
    Yes,
    /// Another program has modified the file, so earlier chunks may be lost.
    Modified,
    /// The kernel reads other bytes at this place.
    Exported,
}

/// Returns the part of a blob's file names before the extension.
pub(super) fn stem(blob: &BlobId) -> String {
    let name = blob.as_str();
    if name.len() <= MAX_NAME {
        name.to_owned()
    } else {
        Algorithm::Blake3.digest(name.as_bytes()).to_string()
    }
}

/// Returns the path of the `n`th copy of a blob's data file.
pub(super) fn data_path(dir: &Path, blob: &BlobId, n: u32) -> PathBuf {
    let name = format!("{}{DATA}", stem(blob));
    dir.join(if n == 0 { name } else { format!("{name}.{n}") })
}

/// Returns the path of a data file's map: `.chunk_map` in place of `.blob.data`.
///
/// Upstream's snapshotter deletes this name with the data file, and upstream's nydusd has not used it since 2.1. Its
/// own map is `<id>.blob.data.chunk_map`, where it refuses other formats.
pub(super) fn map_path(data: &Path) -> PathBuf {
    let name = data.file_name().unwrap_or_default().to_string_lossy();
    let (id, copy) = name.rsplit_once(DATA).unwrap_or((&name, ""));
    data.with_file_name(format!("{id}.chunk_map{copy}"))
}

/// Returns `false` if `path` is known not to name `file` any more.
pub(super) fn is_named(file: &File, path: &Path) -> bool {
    match (std::fs::symlink_metadata(path), file.metadata()) {
        (Ok(named), Ok(own)) => (named.dev(), named.ino()) == (own.dev(), own.ino()),
        (Err(error), _) => !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory),
        (Ok(_), Err(_)) => true,
    }
}

/// Returns whether a process has the data file at `path` open.
pub(super) fn is_locked(path: &Path) -> bool {
    lock(path, IfMissing::Fail).is_ok_and(|lock| lock.is_none())
}

pub(super) fn locked() -> io::Error {
    io::Error::new(io::ErrorKind::WouldBlock, "another process has it open")
}

/// Identifies this daemon and its successors.
fn owner() -> [u8; 32] {
    let arguments: Vec<_> = std::env::args_os().skip(1).map(OsString::into_encoded_bytes).collect();
    Algorithm::Blake3.digest(&arguments.join(&0)).0
}

/// Returns the bytes that a file takes on disk, without its holes.
pub(super) fn allocated(file: &Metadata) -> u64 {
    file.blocks() * 512
}

impl CacheFile {
    /// Opens the copy of a predecessor, or else the first unlocked one, waiting up to `lock_wait` for copy 0. `None` if
    /// all are locked.
    pub(super) fn open(dir: &Path, blob: &BlobId, plain_size: u64, lock_wait: Duration) -> io::Result<Option<Self>> {
        let began = Instant::now();
        let is_inherited = |n: &u32| {
            xattr::get(data_path(dir, blob, *n), OWNER_ATTRIBUTE)
                .is_ok_and(|found| found.is_some_and(|it| it == owner()))
        };
        for n in (1..MAX_COPIES).filter(is_inherited).chain(0..MAX_COPIES) {
            let path = data_path(dir, blob, n);
            let mut locked = lock(&path, IfMissing::Create)?;
            while locked.is_none() && n == 0 && began.elapsed() < lock_wait {
                std::thread::sleep(Duration::from_millis(5));
                locked = lock(&path, IfMissing::Create)?;
            }
            if let Some(data) = locked {
                if n > 0
                    && let Err(error) = data.set_xattr(OWNER_ATTRIBUTE, &owner())
                {
                    tracing::debug!(path = %path.display(), %error, "cannot mark a separate cache file");
                }
                return Self::new(data, path, n == 0, blob, plain_size).map(Some);
            }
        }
        Ok(None)
    }

    /// Opens copy 0 if it exists. Fails with `WouldBlock` if it is locked.
    pub(super) fn open_existing(dir: &Path, blob: &BlobId, plain_size: u64) -> io::Result<Self> {
        let path = data_path(dir, blob, 0);
        let data = lock(&path, IfMissing::Fail)?.ok_or_else(locked)?;
        Self::new(data, path, true, blob, plain_size)
    }

    /// Opens the chunk map of the locked file `data`, and extends the file to the blob's size. `first` means that it is
    /// the blob's main file, and no numbered copy.
    fn new(data: File, path: PathBuf, first: bool, blob: &BlobId, plain_size: u64) -> io::Result<Self> {
        // Upstream nydusd leaves them world-readable.
        private::tighten(&path);
        private::tighten(&map_path(&path));

        // The time of the last read is saved as the map's modification time.
        let read_before = map_path(&path)
            .metadata()
            .and_then(|map| map.modified())
            .map_or(0, millis);

        // The map is opened before the file grows, because it trusts its records only at the size that it noted.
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
        let unsealed = false.into();
        let last_read = read_before.into();
        let saved_read = read_before.into();
        let mtime = Mutex::new(data.metadata()?.modified()?);
        let plain_size = if plain_size > 0 { plain_size } else { size };
        Ok(Self {
            direct: Direct::open(&data),
            data,
            map,
            path,
            first,
            size,
            plain_size,
            mtime,
            writers: AtomicUsize::new(0),
            changing: RwLock::default(),
            unsealed,
            read_before,
            last_read,
            saved_read,
        })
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

    /// Writes the plain bytes of adjacent chunks, which the caller then [records](Self::record).
    pub(super) fn write(&self, start: u64, chunks: &[&[u8]], is_bulk: bool) -> io::Result<Written> {
        let _shared = sync::read_lock(&self.changing);
        let mtime = self.mtime();
        // A write beyond a truncation would turn the lost bytes into a hole, so the size is checked before and after.
        if self.is_modified(&mtime)? {
            return Ok(Written::Modified);
        }

        // An EROFS mount reads an exported file directly, so the data in it must not change.
        if self.is_exported() && self.would_overwrite_any(start, chunks)? {
            return Ok(Written::Exported);
        }

        // While this count is raised, a new modification time is not taken for another program's write.
        self.writers.fetch_add(1, Ordering::Relaxed);
        drop(mtime);

        let written = if is_bulk {
            uncached::write_parts(&self.data, &self.direct, chunks, start)
        } else {
            uncached::write_buffered(&self.data, chunks, start)
        };

        let mut mtime = self.mtime();
        self.writers.fetch_sub(1, Ordering::Relaxed);
        let after = self.data.metadata()?;
        *mtime = after.modified()?;
        drop(mtime);
        written?;
        Ok(if after.len() < self.size {
            Written::Modified
        } else {
            Written::Yes
        })
    }

    fn would_overwrite_any(&self, mut start: u64, chunks: &[&[u8]]) -> io::Result<bool> {
        for bytes in chunks {
            let end = start + bytes.len() as u64;
            if self.would_overwrite(&(start..end), bytes)? {
                return Ok(true);
            }
            start = end;
        }
        Ok(false)
    }

    pub(super) fn is_exported(&self) -> bool {
        is_exported(&self.data, None)
    }

    /// Returns whether the file has other data than `bytes` at `plain`.
    fn would_overwrite(&self, plain: &Range<u64>, bytes: &[u8]) -> io::Result<bool> {
        match lseek(&self.data, plain.start.cast_signed(), Whence::SeekData) {
            Ok(data) if data.cast_unsigned() < plain.end => {}
            Ok(_) | Err(Errno::ENXIO) => return Ok(false),
            Err(error) => return Err(error.into()),
        }
        let mut present = vec![0; bytes.len()];
        self.read(&mut present, plain.start).map(|()| present != bytes)
    }

    /// Extends the file to `size` bytes, unless another program has modified it.
    pub(super) fn grow(&self, size: u64) -> io::Result<()> {
        let _alone = sync::write_lock(&self.changing);
        let mut mtime = self.mtime();
        if self.is_modified(&mtime)? {
            return Err(io::Error::other(MODIFIED));
        }
        if self.len()? < size {
            self.data.set_len(size)?;
            self.unsealed.store(true, Ordering::Release);
            *mtime = self.data.metadata()?.modified()?;
        }
        Ok(())
    }

    /// Frees whole blocks, whose records must be erased.
    pub(super) fn punch(&self, hole: Range<u64>) -> io::Result<()> {
        let _alone = sync::write_lock(&self.changing);
        let mut mtime = self.mtime();
        // A foreign change stays visible to the next check.
        let was_modified = self.is_modified(&mtime)?;
        let mode = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        let punched = fallocate(
            &self.data,
            mode,
            hole.start.cast_signed(),
            (hole.end - hole.start).cast_signed(),
        );
        self.unsealed.store(true, Ordering::Release);
        if !was_modified {
            *mtime = self.data.metadata()?.modified()?;
        }
        Ok(punched?)
    }

    pub(super) fn allocated(&self) -> io::Result<u64> {
        Ok(allocated(&self.data.metadata()?))
    }

    pub(super) fn len(&self) -> io::Result<u64> {
        Ok(self.data.metadata()?.len())
    }

    pub(super) fn is_deleted(&self) -> bool {
        !is_named(&self.data, &self.path)
    }

    /// Returns whether the bytes of a record are readable and match its digest; `None` if it has none.
    pub(super) fn holds(&self, record: &Record) -> Option<bool> {
        let read = || {
            let mut bytes = vec![0; (record.plain.end - record.plain.start).min(Chunk::MAX_PLAIN) as usize];
            self.read(&mut bytes, record.plain.start).map(|()| bytes)
        };
        match record.identity {
            Identity::Digest(algorithm, digest) => Some(read().is_ok_and(|bytes| algorithm.digest(&bytes) == digest)),
            Identity::Pack(_) => Some(read().is_ok_and(|bytes| pack_checksum(&bytes) == record.pack_checksum)),
            Identity::Scope(_) => None,
        }
    }

    /// Drops the clean pages of the data file from the page cache.
    pub(super) fn drop_pages(&self) {
        if let Err(error) = posix_fadvise(&self.data, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED) {
            tracing::debug!(path = %self.path.display(), %error, "cannot drop cached pages");
        }
    }

    /// `now` is in milliseconds since the epoch.
    pub(super) fn touch(&self, now: u64) {
        if self.last_read.load(Ordering::Relaxed) != now {
            self.last_read.store(now, Ordering::Relaxed);
        }
    }

    /// Returns the last read before the file was opened, and the last of all.
    pub(super) fn read_times(&self) -> (u64, u64) {
        (self.read_before, self.last_read.load(Ordering::Relaxed))
    }

    pub(super) fn save_last_read(&self) {
        let last_read = self.last_read.load(Ordering::Relaxed);
        self.saved_read.store(last_read, Ordering::Relaxed);
        if let Some(Err(error)) = self
            .map()
            .map(|map| map.file().set_modified(UNIX_EPOCH + Duration::from_millis(last_read)))
        {
            tracing::debug!(path = %self.path.display(), %error, "cannot save the time of the last read");
        }
    }

    pub(super) fn save_last_read_if_old(&self) {
        if self
            .last_read
            .load(Ordering::Relaxed)
            .abs_diff(self.saved_read.load(Ordering::Relaxed))
            > LAST_READ_LAG
        {
            self.save_last_read();
        }
    }

    /// Records that the data file holds a chunk.
    pub(super) fn record(&self, chunk: &Chunk, bytes: &[u8], identity: Identity, verified: bool) {
        self.unsealed.store(true, Ordering::Release);
        if let Some(map) = &self.map
            && let Err(error) = map.append(chunk, bytes, identity, verified)
        {
            // The next process fetches the chunk again.
            tracing::debug!(path = %self.path.display(), chunk = chunk.index.0, %error, "cannot write chunk map");
        }
    }

    fn mtime(&self) -> MutexGuard<'_, SystemTime> {
        sync::lock(&self.mtime)
    }

    fn is_modified(&self, mtime: &SystemTime) -> io::Result<bool> {
        let now = self.data.metadata()?;
        let is_at_rest = self.writers.load(Ordering::Relaxed) == 0;
        Ok(now.len() < self.size || (is_at_rest && now.modified()? != *mtime))
    }

    /// Returns whether the data file is unmodified by others; `false` on errors. Never blocks: while another thread
    /// checks, it returns `true`.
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
        let _alone = sync::write_lock(&self.changing);
        let mut mtime = self.mtime();
        if self.data.metadata()?.len() < self.size {
            self.data.set_len(self.size)?;
        }
        *mtime = self.data.metadata()?.modified()?;
        Ok(())
    }

    /// A large read bypasses the page cache: FUSE keeps its bytes.
    pub(super) fn read(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        if buf.len() < uncached::MIN_SIZE {
            self.data.read_exact_at(buf, offset)
        } else {
            self.read_uncached(buf, offset)
        }
    }

    pub(super) fn read_uncached(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        uncached::read(&self.data, &self.direct, buf, offset)
    }

    /// Syncs the files, so that the next process need not verify them.
    pub(super) fn seal(&self) -> io::Result<()> {
        let Some(map) = &self.map else { return Ok(()) };
        let is_unsealed = self.unsealed.swap(false, Ordering::AcqRel);
        let sealed = if is_unsealed {
            map.seal(&self.data, self.plain_size, |time| self.stamp(time))
        } else {
            Ok(())
        };
        if is_unsealed || self.last_read.load(Ordering::Relaxed) != self.saved_read.load(Ordering::Relaxed) {
            self.save_last_read();
        }
        sealed.inspect_err(|_| self.unsealed.store(true, Ordering::Release))
    }

    /// Deletes a numbered copy, because upstream's cleanup does not know such names.
    pub(super) fn discard_copy(&self) {
        if !self.first {
            self.unlink();
        }
    }

    /// Deletes the files; descriptors keep working.
    pub(super) fn unlink(&self) {
        // The lock protects the name only if it still refers to this file.
        if self.is_deleted() {
            return;
        }
        for path in [map_path(&self.path), self.path.clone()] {
            if let Err(error) = if_exists(std::fs::remove_file(&path)) {
                tracing::warn!(path = %path.display(), %error, "cannot delete cache file");
            }
        }
    }

    /// Sets the modification time, unless another program has modified the file.
    fn stamp(&self, time: SystemTime) -> io::Result<Metadata> {
        let _alone = sync::write_lock(&self.changing);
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
