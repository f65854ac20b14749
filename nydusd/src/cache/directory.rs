//! A cache directory, and the blobs that this process has open in it.

use std::collections::HashMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use nydus_rafs::{Algorithm, BlobId, BlobInfo, ChunkTable};
use nydus_registry::{input, private};

use super::blob::BlobCache;
use super::file::{self, CacheFile};
use super::layout;
use super::memory::MemoryFallback;
use super::view::CachedBlob;

/// Time for a killed process to release its lock on a cache file.
const LOCK_WAIT: Duration = Duration::from_millis(500);

/// An error that prevents a mount, or the removal of a blob.
#[derive(Debug, thiserror::Error)]
pub enum CacheError {
    /// The cache directory is unusable.
    #[error("could not use {} as cache directory (work_dir): {source}", dir.display())]
    Directory {
        /// The directory.
        dir: PathBuf,
        /// The cause.
        source: io::Error,
    },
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
    /// `None`: caching is off, and only the memory fallback holds chunks.
    path: Option<PathBuf>,
    verify: bool,
    /// Images whose chunk tables conflict have separate caches for one blob.
    blobs: Mutex<HashMap<BlobId, Vec<Weak<BlobCache>>>>,
    memory: Arc<MemoryFallback>,
    /// Zero after the first timeout: daemons that share a directory must not delay each other's mounts.
    pub(crate) lock_wait: Mutex<Duration>,
}

impl CacheDir {
    /// Creates `path` if needed. A full, read-only or failing disk is no error: blobs are then read through memory.
    pub(crate) fn open(path: PathBuf, verify: bool) -> Result<Self, CacheError> {
        match private::create_dir(&path).and_then(|()| std::fs::read_dir(&path).map(drop)) {
            Err(error) if is_disk_fault(&error) => {
                tracing::warn!(dir = %path.display(), %error, "cache directory unusable; caching is disabled");
            }
            other => other.map_err(|source| CacheError::Directory { dir: path.clone(), source })?,
        }
        Ok(Self { path: Some(path), ..Self::in_memory(verify) })
    }

    pub(crate) fn in_memory(verify: bool) -> Self {
        Self { path: None, verify, blobs: Mutex::default(), memory: Arc::default(), lock_wait: Mutex::new(LOCK_WAIT) }
    }

    pub(crate) fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    /// Returns whether chunks are checked against their digests.
    pub(crate) fn verifies(&self) -> bool {
        self.verify
    }

    fn blobs(&self) -> MutexGuard<'_, HashMap<BlobId, Vec<Weak<BlobCache>>>> {
        self.blobs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens a blob for an image with this chunk table. A cache file that cannot be created or locked is no error: the blob is then read
    /// through memory.
    pub(crate) fn open_blob(&self, info: &BlobInfo, table: &ChunkTable) -> Result<CachedBlob, CacheError> {
        let invalid = |why| CacheError::Table { blob: info.id.clone(), why };
        let chunks = layout::validate(table).map_err(invalid)?;
        let mut blobs = self.blobs();
        blobs.retain(|_, caches| {
            caches.retain(|cache| cache.strong_count() > 0);
            !caches.is_empty()
        });
        let caches = blobs.entry(info.id.clone()).or_default();
        let view = |cache: Arc<BlobCache>| cache.adopt(&chunks).ok().map(|layout| CachedBlob { cache, layout });
        if let Some(shared) = caches.iter().filter_map(Weak::upgrade).find_map(view) {
            return Ok(shared);
        }
        if !caches.is_empty() {
            tracing::warn!(blob = %info.id,
                "conflicting chunk tables or unusable cache for this blob; using a separate cache file");
        }
        let size = chunks.last().map_or(0, |chunk| chunk.plain.end).max(info.plain_size);
        let create = |file| view(Arc::new(BlobCache::new(info.id.clone(), file, self.memory.clone(), self.verify)));
        // This fails if the chunk map can be neither read nor updated.
        if let Some(cached) = self.open_file(&info.id, size, caches.is_empty()).and_then(|file| create(Some(file))) {
            caches.push(Arc::downgrade(&cached.cache));
            return Ok(cached);
        }
        create(None).ok_or_else(|| invalid("it is inconsistent".into()))
    }

    /// `is_first`: this process holds no lock on the blob, so waiting for one may succeed.
    fn open_file(&self, blob: &BlobId, size: u64, is_first: bool) -> Option<CacheFile> {
        let dir = self.path()?;
        let mut lock_wait = self.lock_wait.lock().unwrap_or_else(PoisonError::into_inner);
        match CacheFile::open(dir, blob, size, if is_first { *lock_wait } else { Duration::ZERO }) {
            Ok(Some(file)) => {
                if is_first && !file.is_first() {
                    *lock_wait = Duration::ZERO;
                    tracing::info!(%blob, path = %file.path().display(), "cache file locked by another process; using a separate cache file");
                }
                return Some(file);
            }
            Ok(None) => {
                tracing::warn!(%blob, dir = %dir.display(), "too many cache files for this blob; caching is disabled for it");
            }
            Err(error) => {
                tracing::warn!(%blob, dir = %dir.display(), %error, "cannot open cache file; caching is disabled for this blob");
            }
        }
        None
    }

    /// Returns the names of a blob's data file and chunk map.
    pub(crate) fn file_names(blob: &BlobId, cached: Option<&CachedBlob>) -> Vec<String> {
        let open = cached.and_then(|cached| cached.cache.file()?.path().file_name());
        let data = open.map_or_else(|| file::data_path(Path::new(""), blob, 0), PathBuf::from);
        [&data, &file::map_path(&data)].map(|name| name.to_string_lossy().into_owned()).into()
    }

    /// Returns the table of `size` bytes that [`Self::save_table`] wrote; `None` if it is missing or damaged.
    pub(crate) fn load_table(&self, blob: &BlobId, size: u64) -> Option<Vec<u8>> {
        let bytes = input::read(&self.path()?.join(format!("{blob}.table")), 32 + size).ok()?;
        let (checksum, table) = bytes.split_first_chunk::<32>()?;
        (Algorithm::Blake3.digest(table).0 == *checksum).then(|| table.to_vec())
    }

    /// Writes `<id>.table`: the BLAKE3 of a blob's chunk table, then the table as stored in the blob.
    pub(crate) fn save_table(&self, blob: &BlobId, table: &[u8]) -> io::Result<()> {
        let Some(dir) = self.path() else { return Ok(()) };
        // With this prefix, a leftover is removed with the blob's other files.
        let mut file = tempfile::Builder::new().prefix(&format!("{blob}.table.")).tempfile_in(dir)?;
        file.write_all(&Algorithm::Blake3.digest(table).0)?;
        file.write_all(table)?;
        file.persist(dir.join(format!("{blob}.table"))).map(drop).map_err(|error| error.error)
    }

    /// Syncs and seals all open blobs, so that the next process need not verify them. Blocks.
    pub(crate) fn close(&self) {
        let open: Vec<Arc<BlobCache>> = self.blobs().values().flatten().filter_map(Weak::upgrade).collect();
        open.iter().for_each(|cache| cache.close());
    }
}

/// Distinguishes a faulty disk from a wrong path.
fn is_disk_fault(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    matches!(error.kind(), QuotaExceeded | ReadOnlyFilesystem | StorageFull) || error.raw_os_error() == Some(libc::EIO)
}
