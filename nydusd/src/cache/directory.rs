//! A cache directory, and the blobs that this process has open in it.

pub(super) mod donors;
pub(super) mod eviction;
mod evictor;
mod inventory;
mod maintenance;
mod peers;

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::{Duration, Instant};

use nydus_control::jobs::Jobs;
use nydus_host::space::{Limits, Meter, Role};
use nydus_host::sync::lock;
use nydus_host::{input, private};
use nydus_rafs::{Algorithm, BlobId, BlobInfo, ChunkTable};
use nydusd_api::cache_files::{DirectoryError, Usage};

use super::blob::BlobCache;
use super::export_lock::is_exported_at;
use super::file::{self, CacheFile, allocated};
use super::history::History;
use super::identity::Scope;
use super::memory;
use super::shared::Shared;
use super::view::CachedBlob;
use donors::Donors;
use eviction::{Checks, Images};
use inventory::{Entry, Inventory};

/// Time for a killed process to release its lock on a cache file.
const LOCK_WAIT: Duration = Duration::from_millis(500);

/// An error that prevents a mount, or the removal of a blob.
#[derive(Debug, thiserror::Error)]
pub enum CacheError {
    /// The cache directory is unusable.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// A blob's chunk table is inconsistent.
    #[error("invalid chunk table of blob {blob}: {why}")]
    Table {
        /// The blob.
        blob: BlobId,
        /// The inconsistency.
        why: String,
    },
    /// The blob is open in this or another process.
    #[error("could not remove blob {0} from the cache: it is in use")]
    InUse(BlobId),
}

#[derive(Debug)]
pub(crate) struct CacheDir {
    shared: Arc<Shared>,
    jobs: Jobs,
    /// Images whose chunk tables conflict have separate caches for one blob.
    blobs: Mutex<HashMap<BlobId, Vec<Weak<BlobCache>>>>,
    /// The donors of the loaded images.
    donors: Mutex<Vec<Weak<Donors>>>,
    /// Set when the evictor starts.
    images: OnceLock<Box<dyn Images>>,
    /// Locked during an eviction.
    checks: Mutex<Checks>,
    /// When an eviction has last found that an idle blob could not be fetched again.
    irreplaceable: Mutex<HashMap<BlobId, Instant>>,
    /// Zero after the first timeout: daemons that share a directory must not delay each other's mounts.
    pub(crate) lock_wait: Mutex<Duration>,
}

/// Whether opening a cache file waits for its lock.
#[derive(Debug, Clone, Copy, PartialEq)]
enum LockWait {
    /// This process holds no lock on the blob, but a killed predecessor may still hold one.
    ForKilledPredecessor,
    Never,
}

impl CacheDir {
    /// Creates `path` if needed. A full, read-only or failing disk is no error: blobs are then read through memory.
    pub(crate) fn open(path: PathBuf, verify: bool, jobs: Jobs) -> Result<Self, CacheError> {
        match private::create_dir(&path).and_then(|()| std::fs::read_dir(&path).map(drop)) {
            Err(error) if is_disk_fault(&error) => {
                tracing::warn!(dir = %path.display(), %error, "cache directory unusable; caching is disabled");
            }
            other => other.map_err(|source| DirectoryError {
                dir: path.clone(),
                source,
            })?,
        }
        private::check_dir(&path);
        Ok(Self::new(Some(path), verify, jobs))
    }

    pub(crate) fn in_memory(verify: bool, jobs: Jobs) -> Self {
        Self::new(None, verify, jobs)
    }

    fn new(path: Option<PathBuf>, verify: bool, jobs: Jobs) -> Self {
        Self {
            shared: Arc::new(Shared {
                meter: path.as_deref().map(|path| Meter::new(path, Role::Member)),
                path,
                verify,
                ..Shared::default()
            }),
            jobs,
            blobs: Mutex::default(),
            donors: Mutex::default(),
            images: OnceLock::new(),
            checks: Mutex::default(),
            irreplaceable: Mutex::default(),
            lock_wait: Mutex::new(LOCK_WAIT),
        }
    }

    /// Returns the daemon's tracker of background work.
    pub(crate) fn jobs(&self) -> &Jobs {
        &self.jobs
    }

    pub(crate) fn path(&self) -> Option<&Path> {
        self.shared.path.as_deref()
    }

    /// Returns whether chunks are checked against their digests.
    pub(crate) fn verifies(&self) -> bool {
        self.shared.verify
    }

    pub(crate) fn limits(&self) -> Limits {
        self.shared.room.limits()
    }

    /// From the first call on, chunks are cached only while the evictor runs.
    pub(crate) fn set_limits(&self, limits: Limits) {
        if self.path().is_some() {
            self.shared.room.set_limits(limits, self.shared.measure());
        }
    }

    /// Makes the evictor look at the images again.
    pub(crate) fn review(&self) {
        self.shared.room.request_measurement();
    }

    /// The same after a change of the containers or images, but possibly later.
    pub(crate) fn note_use(&self) {
        self.shared.room.note_use();
    }

    /// Starts the evictor unless it runs.
    pub(crate) fn enforce_limits(self: &Arc<Self>, images: impl Images + 'static) -> io::Result<()> {
        match self.path() {
            Some(path) if self.images.set(Box::new(images)).is_ok() => evictor::spawn(self, path),
            _ => Ok(()),
        }
    }

    /// Sets how long a writer waits for the evictor.
    #[cfg(test)]
    pub(crate) fn set_credit_timeout(&self, timeout: Duration) {
        self.shared.room.set_timeout(timeout);
    }

    /// Returns whether the quota allows any file.
    pub(crate) fn keeps_files(&self) -> bool {
        self.path().is_some() && self.limits().quota != Some(0)
    }

    /// Returns how many stored bytes one kind of prefetch may be ahead of its reader. More would be evicted before it
    /// is read: the plain bytes are larger, and there may be several readers.
    pub(crate) fn max_ahead(&self) -> u64 {
        let is_on_disk = self.path().is_some() && self.shared.room.admits();
        (if is_on_disk {
            self.shared.room.capacity()
        } else {
            memory::CAPACITY as u64
        }) / 8
    }

    /// Returns the bytes that prefetch of whole images may add.
    pub(crate) fn spare_room(&self) -> u64 {
        self.shared.room.spare()
    }

    /// Measures the disk, and returns the bytes that may be added now to complete images. Blocks briefly.
    pub(crate) fn completion_room(&self) -> u64 {
        self.shared.room.observe(self.shared.measure());
        self.shared.room.for_completion()
    }

    /// The same without evicting anything.
    pub(crate) fn free_room(&self) -> u64 {
        self.shared.room.observe(self.shared.measure());
        self.shared.room.free()
    }

    /// Whether there is room for a completion of `bytes`, or may be once others have given way.
    pub(crate) fn may_complete(&self, bytes: u64) -> bool {
        bytes <= self.shared.room.for_completion_at_best()
    }

    /// Tells an operator how to make room for a completion of `bytes`.
    pub(crate) fn remedy(&self, bytes: u64) -> String {
        self.shared.room.remedy(bytes)
    }

    /// Returns the allocated bytes of a blob's data file, also if it is closed.
    pub(crate) fn allocated(&self, blob: &BlobId) -> u64 {
        self.path()
            .and_then(|dir| file::data_path(dir, blob, 0).metadata().ok())
            .map_or(0, |file| allocated(&file))
    }

    /// Fails if the exported files take more than half of what the cache can hold. Blocks.
    pub(crate) fn check_exported_share(&self) -> io::Result<()> {
        let dir = self.path().ok_or(io::ErrorKind::NotFound)?;
        let entries = Inventory::of(dir)?
            .entries
            .into_iter()
            .filter(|(name, _)| is_exported_at(&dir.join(name)));
        if entries.map(|(_, entry)| entry.used).sum::<u64>() > self.shared.room.capacity() / 2 {
            return Err(io::Error::other(
                "images on EROFS would take more than half of the cache: raise its limits, or free some space",
            ));
        }
        Ok(())
    }

    pub(crate) fn history(&self) -> &History {
        &self.shared.history
    }

    fn images(&self) -> Option<&dyn Images> {
        self.images.get().map(|images| &**images)
    }

    fn checks(&self) -> MutexGuard<'_, Checks> {
        lock(&self.checks)
    }

    fn blobs(&self) -> MutexGuard<'_, HashMap<BlobId, Vec<Weak<BlobCache>>>> {
        lock(&self.blobs)
    }

    /// Opens a blob for an image with this chunk table. A cache file that cannot be created or locked is no error: the
    /// blob is then read through memory.
    pub(crate) fn open_blob(
        &self,
        info: &BlobInfo,
        table: &ChunkTable,
        scope: Scope,
    ) -> Result<CachedBlob, CacheError> {
        let invalid = |why| CacheError::Table {
            blob: info.id.clone(),
            why,
        };
        let chunks = table.validate().map_err(invalid)?;
        let size = chunks.last().map_or(0, |chunk| chunk.plain.end).max(info.plain_size);
        let mut blobs = self.blobs();
        blobs.retain(|_, caches| {
            caches.retain(|cache| cache.strong_count() > 0);
            !caches.is_empty()
        });
        let caches = blobs.entry(info.id.clone()).or_default();

        // The image shares the first open cache whose chunks do not conflict with its own.
        let view = |cache: Arc<BlobCache>| {
            cache
                .adopt(&chunks, scope)
                .ok()
                .map(|layout| CachedBlob { cache, layout })
        };
        if let Some(shared) = caches.iter().filter_map(Weak::upgrade).find_map(view) {
            if shared.cache.file().is_none()
                && let Some(file) = self.open_file(&info.id, size, LockWait::Never)
            {
                shared.cache.attach(file);
            }
            return Ok(shared);
        }

        if !caches.is_empty() {
            tracing::warn!(blob = %info.id,
                "conflicting chunk tables or unusable cache for this blob; using a separate cache file");
        }
        let cache = Arc::new(BlobCache::new(info.id.clone(), size, self.shared.clone()));
        let cached = view(cache).ok_or_else(|| invalid("it is inconsistent".into()))?;
        let lock_wait = if caches.is_empty() {
            LockWait::ForKilledPredecessor
        } else {
            LockWait::Never
        };
        if let Some(file) = self.open_file(&info.id, size, lock_wait) {
            cached.cache.attach(file);
        }
        caches.push(Arc::downgrade(&cached.cache));
        Ok(cached)
    }

    /// Opens the existing file of a blob that no image has open. An image that is opened meanwhile shares the result.
    fn open_unused_blob(&self, stem: &str) -> io::Result<Arc<BlobCache>> {
        let blob: BlobId = stem.parse().map_err(io::Error::other)?;
        let mut blobs = self.blobs();
        let file = CacheFile::open_existing(self.path().ok_or(io::ErrorKind::NotFound)?, &blob, 0)?;
        let cache = Arc::new(BlobCache::new(blob.clone(), file.len()?, self.shared.clone()));
        cache.attach(file);
        blobs.entry(blob).or_default().push(Arc::downgrade(&cache));
        Ok(cache)
    }

    /// Deletes files that no process has open.
    fn remove(&self, entry: &Entry) -> io::Result<()> {
        // An image that is opened meanwhile must not find the file locked.
        let _blobs = self.blobs();
        let files = Usage {
            blob: entry.stem.clone(),
            bytes: entry.used,
            files: entry.files.clone(),
        };
        let is_removed = files.remove().map_err(io::Error::other)?;
        if is_removed { Ok(()) } else { Err(file::locked()) }
    }

    /// Returns the open blobs by the names of their data files.
    fn open_files(&self) -> HashMap<String, Arc<BlobCache>> {
        let open: Vec<Arc<BlobCache>> = self.blobs().values().flatten().filter_map(Weak::upgrade).collect();
        let named = |cache: Arc<BlobCache>| Some((cache.file()?.path().file_name()?.to_str()?.to_owned(), cache));
        open.into_iter().filter_map(named).collect()
    }

    /// Opens and locks a cache file for a blob; `None` leaves the blob uncached.
    fn open_file(&self, blob: &BlobId, size: u64, waits: LockWait) -> Option<CacheFile> {
        let dir = self.path()?;
        if !self.keeps_files() {
            // What was cached before is still served, in case it cannot be evicted.
            return CacheFile::open_existing(dir, blob, size).ok();
        }
        let mut lock_wait = lock(&self.lock_wait);
        let wait = match waits {
            LockWait::ForKilledPredecessor => *lock_wait,
            LockWait::Never => Duration::ZERO,
        };
        // An operator may have deleted the directory.
        match private::create_dir(dir).and_then(|()| CacheFile::open(dir, blob, size, wait)) {
            Ok(Some(file)) => {
                // A lock that outlasts the wait belongs to a running daemon, so later blobs do not wait.
                if waits == LockWait::ForKilledPredecessor && !file.is_first() {
                    *lock_wait = Duration::ZERO;
                    tracing::info!(
                        %blob,
                        path = %file.path().display(),
                        "cache file locked by another process; using a separate cache file"
                    );
                }
                return Some(file);
            }
            Ok(None) => {
                tracing::warn!(
                    %blob,
                    dir = %dir.display(),
                    "too many cache files for this blob; caching is disabled for it"
                );
            }
            Err(error) => {
                tracing::warn!(
                    %blob,
                    dir = %dir.display(),
                    %error,
                    "cannot open cache file; caching is disabled for this blob"
                );
            }
        }
        None
    }

    /// Returns the names of a blob's data file and chunk map.
    pub(crate) fn file_names(blob: &BlobId, cached: Option<&CachedBlob>) -> Vec<String> {
        let open = cached.and_then(|cached| cached.cache.file()?.path().file_name().map(PathBuf::from));
        let data = open.unwrap_or_else(|| file::data_path(Path::new(""), blob, 0));
        [&data, &file::map_path(&data)]
            .map(|name| name.to_string_lossy().into_owned())
            .into()
    }

    /// Opens the file that [`Self::save_table`] wrote.
    pub(crate) fn open_table(&self, blob: &BlobId, scope: Scope) -> Option<File> {
        self.open_by_name(&table_name(blob, scope))
    }

    pub(super) fn open_by_name(&self, name: &str) -> Option<File> {
        Some(input::open(&self.path()?.join(name)).ok()?.0)
    }

    /// Returns the table of `size` bytes in such a file; `None` if it is damaged.
    pub(crate) fn read_table(file: File, size: u64) -> Option<Vec<u8>> {
        let bytes = input::read_stream(file, 32 + size).ok()?;
        let (checksum, table) = bytes.split_first_chunk::<32>()?;
        (Algorithm::Blake3.digest(table).0 == *checksum).then(|| table.to_vec())
    }

    /// Writes `<id>.table.<scope>`: the BLAKE3 of a blob's chunk table, then the table as stored in the blob.
    pub(crate) fn save_table(&self, blob: &BlobId, scope: Scope, table: &[u8]) -> io::Result<()> {
        let Some(dir) = self.path().filter(|_| self.keeps_files()) else {
            return Ok(());
        };
        // With this prefix, a leftover is removed with the blob's other files.
        let mut file = tempfile::Builder::new()
            .prefix(&format!("{blob}.table."))
            .tempfile_in(dir)?;
        file.write_all(&Algorithm::Blake3.digest(table).0)?;
        file.write_all(table)?;
        file.persist(dir.join(table_name(blob, scope)))
            .map(drop)
            .map_err(|error| error.error)
    }

    /// Ends the evictor, and syncs and seals all open blobs, so that the next process need not verify them. Blocks.
    pub(crate) fn close(&self) {
        self.shared.room.close();
        for cache in self.open_files().values() {
            cache.close();
        }
    }
}

fn table_name(blob: &BlobId, scope: Scope) -> String {
    format!("{blob}.table.{scope}")
}

/// Distinguishes a faulty disk from a wrong path.
fn is_disk_fault(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    matches!(error.kind(), QuotaExceeded | ReadOnlyFilesystem | StorageFull) || error.raw_os_error() == Some(libc::EIO)
}
