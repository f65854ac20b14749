//! All blobs of the cache, within their quota.
//!
//! A lock file restricts the directory to one process. Blobs are evicted whole, least recently used first, and never
//! while a reader or fetch holds a [`Pin`]. If nothing can be evicted, or the disk is full or broken, bytes are passed
//! through uncached.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::{Deref, Range};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use nix::fcntl::{Flock, FlockArg};
use nydus_rafs::Digest;
use nydus_registry::private;
use tokio::sync::mpsc;

use crate::cache::blob::Blob;
use crate::mirror::metrics::Metrics;

/// The files beside `blobs/` that earlier releases created with the umask's mode.
const STATE_FILES: [&str; 4] = ["lock", "members", "forgotten", "healthy"];

/// Why the cache cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The directory cannot be made, read or written.
    #[error("{}: {source}; check data_dir, its owner and its disk", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// Another process holds the lock.
    #[error("{} is in use by another nydus-p2p; stop that one or give another data_dir", path.display())]
    Taken {
        /// The directory.
        path: PathBuf,
    },
}

/// The blobs of one data directory.
#[derive(Debug)]
pub(crate) struct Store {
    dir: PathBuf,
    quota: u64,
    usage: Arc<AtomicU64>,
    blobs: Mutex<HashMap<Digest, Arc<Blob>>>,
    clock: AtomicU64,
    metrics: Arc<Metrics>,
    /// The subscriber to evictions.
    evicted: OnceLock<mpsc::UnboundedSender<Digest>>,
    data_dir: PathBuf,
    /// None while the disk has no room for the directory or the lock file; nothing is cached until then.
    lock: Mutex<Option<Flock<File>>>,
}

impl Store {
    /// Opens or creates `data_dir`, and loads the existing blobs. Blocks.
    pub(crate) fn open(data_dir: &Path, quota: u64, metrics: Arc<Metrics>) -> Result<Arc<Self>, StoreError> {
        for name in STATE_FILES {
            private::tighten(&data_dir.join(name));
        }
        let store = Self {
            dir: data_dir.join("blobs"),
            quota,
            usage: Arc::default(),
            blobs: Mutex::default(),
            clock: AtomicU64::new(1),
            metrics,
            evicted: OnceLock::new(),
            data_dir: data_dir.to_owned(),
            lock: Mutex::default(),
        };
        match store.lock_dir() {
            Ok(()) => store.load_blobs().map_err(failed(&store.dir))?,
            Err(StoreError::Io { path, source }) if private::is_full(&source) => {
                tracing::warn!(path = %path.display(), error = %source, "disk full: serving reads without the cache until there is room; free some space");
            }
            Err(error) => return Err(error),
        }
        store.report();
        Ok(Arc::new(store))
    }

    /// Creates and locks the directory, unless that is done. Blocks.
    fn lock_dir(&self) -> Result<(), StoreError> {
        let mut lock = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
        if lock.is_some() {
            return Ok(());
        }
        private::own_dir(&self.dir).map_err(failed(&self.dir))?;
        let path = self.data_dir.join("lock");
        let file = private::options().write(true).create(true).truncate(false).open(&path).map_err(failed(&path))?;
        *lock = Some(Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| match errno {
            nix::errno::Errno::EWOULDBLOCK => StoreError::Taken { path: self.data_dir.clone() },
            _ => StoreError::Io { path, source: errno.into() },
        })?);
        Ok(())
    }

    fn load_blobs(&self) -> io::Result<()> {
        let mut found = Vec::new();
        for entry in std::fs::read_dir(&self.dir)? {
            let path = entry?.path();
            private::tighten(&path);
            let digest = path.file_stem().and_then(|stem| stem.to_str()).and_then(|stem| stem.parse::<Digest>().ok());
            let is_map = path.extension().is_some_and(|extension| extension == "pieces");
            // The cache id belongs to the node's identity.
            if path.ends_with("id") {
                continue;
            }
            match digest {
                Some(digest) if is_map => {
                    let age = path.metadata().and_then(|meta| meta.modified()).ok();
                    found.push((age, digest));
                }
                // A data file is loaded together with its map.
                Some(_) if path.with_extension("pieces").exists() => {}
                _ => remove(&path),
            }
        }
        found.sort_unstable();
        let mut blobs = self.blobs();
        for (_, digest) in found {
            match Blob::reopen(&self.dir, digest, self.usage.clone()) {
                Some(blob) => {
                    blob.used.store(self.clock.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
                    blobs.insert(digest, Arc::new(blob));
                }
                None => {
                    for extension in ["data", "pieces"] {
                        remove(&self.dir.join(digest.to_string()).with_extension(extension));
                    }
                }
            }
        }
        Ok(())
    }

    fn blobs(&self) -> MutexGuard<'_, HashMap<Digest, Arc<Blob>>> {
        self.blobs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Subscribes to evictions; only the first call has an effect.
    pub(crate) fn watch_evictions(&self) -> mpsc::UnboundedReceiver<Digest> {
        let (sender, receiver) = mpsc::unbounded_channel();
        drop(self.evicted.set(sender));
        receiver
    }

    /// Returns the next eviction candidates if the cache is nearly full, least recently used first.
    pub(crate) fn eviction_candidates(&self) -> Vec<Digest> {
        let most = self.quota - self.quota / 10;
        let mut left = self.usage().saturating_sub(most);
        let blobs = self.blobs();
        let mut idle: Vec<&Arc<Blob>> = blobs.values().filter(|blob| blob.pins.load(Ordering::Acquire) == 0).collect();
        idle.sort_by_key(|blob| blob.used.load(Ordering::Relaxed));
        let mut leave = Vec::new();
        for blob in idle {
            if left == 0 {
                break;
            }
            left = left.saturating_sub(blob.stored());
            leave.push(blob.digest());
        }
        leave
    }

    /// Returns the directory of the blobs' files.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Pins all blobs.
    pub(crate) fn all(self: &Arc<Self>) -> Vec<Pin> {
        let digests: Vec<Digest> = self.blobs().keys().copied().collect();
        digests.iter().filter_map(|digest| self.held(digest)).collect()
    }

    /// Pins a blob if it is cached.
    pub(crate) fn held(self: &Arc<Self>, digest: &Digest) -> Option<Pin> {
        let blobs = self.blobs();
        let blob = blobs.get(digest)?.clone();
        blob.pins.fetch_add(1, Ordering::AcqRel);
        Some(Pin { blob })
    }

    /// Removes a blob unless it is pinned; blocks briefly.
    pub(crate) fn unlink(&self, digest: &Digest) {
        let mut blobs = self.blobs();
        if blobs.get(digest).is_some_and(|blob| blob.pins.load(Ordering::Acquire) == 0)
            && let Some(blob) = blobs.remove(digest)
        {
            blob.unlink();
        }
        drop(blobs);
        self.report();
    }

    /// Whether any part of a blob is cached or in flight.
    pub(crate) fn has(&self, digest: &Digest) -> bool {
        self.blobs().contains_key(digest)
    }

    /// Returns the bytes of all ready pieces.
    pub(crate) fn usage(&self) -> u64 {
        self.usage.load(Ordering::Relaxed)
    }

    /// Pins blob `digest` of `size` bytes, creating it if needed; its files are created with its first piece.
    ///
    /// A blob cached with a different size is reset; none if that blob is in use.
    pub(crate) fn pin(self: &Arc<Self>, digest: Digest, size: u64) -> Option<Pin> {
        let mut blobs = self.blobs();
        if let Some(other) = blobs.get(&digest)
            && other.size() != size
            && other.pins.load(Ordering::Acquire) > 0
        {
            return None;
        }
        // Retry a blob whose files could not be opened.
        let anew =
            |other: &Arc<Blob>| other.size() != size || (other.fileless() && other.pins.load(Ordering::Acquire) == 0);
        if let Some(other) = blobs.get(&digest).filter(|other| anew(other)) {
            tracing::debug!(blob = %digest, was = other.size(), now = size, "resetting a cached blob");
            other.unlink();
            blobs.remove(&digest);
        }
        let blob =
            blobs.entry(digest).or_insert_with(|| Arc::new(Blob::create(&self.dir, digest, size, self.usage.clone())));
        blob.pins.fetch_add(1, Ordering::AcqRel);
        blob.used.store(self.clock.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
        let pin = Pin { blob: blob.clone() };
        drop(blobs);
        self.report();
        Some(pin)
    }

    /// Evicts until `bytes` fit, and reserves them; blocks. None if they do not fit and must not be cached.
    pub(crate) fn make_room(&self, bytes: u64) -> Option<QuotaReservation> {
        self.lock_dir().inspect_err(|error| tracing::debug!(%error, "the cache is not open yet")).ok()?;
        // Reserve first, so that concurrent callers cannot both take the last free space.
        let room = QuotaReservation::new(self.usage.clone(), bytes);
        self.evict_to(self.quota).then_some(room)
    }

    /// Evicts at least `bytes` if possible, after ENOSPC; blocks.
    pub(crate) fn give_up(&self, bytes: u64) {
        self.evict_to(self.usage().saturating_sub(bytes));
    }

    fn evict_to(&self, most: u64) -> bool {
        if self.usage() <= most {
            return true;
        }
        let mut blobs = self.blobs();
        while self.usage() > most {
            let oldest = blobs
                .iter()
                .filter(|(_, blob)| blob.pins.load(Ordering::Acquire) == 0)
                .min_by_key(|(_, blob)| blob.used.load(Ordering::Relaxed))
                .map(|(digest, _)| *digest);
            let Some(blob) = oldest.and_then(|digest| blobs.remove(&digest)) else { return false };
            tracing::debug!(blob = %blob.digest(), bytes = blob.stored(), "evicted");
            // Under the lock: the same blob may come back as new files of the same names.
            blob.unlink();
            self.metrics.evictions.inc();
            if let Some(evicted) = self.evicted.get() {
                // The receiver is gone during shutdown.
                let _ = evicted.send(blob.digest());
            }
        }
        true
    }

    /// Updates the gauges.
    pub(crate) fn report(&self) {
        self.metrics.blobs.set(i64::try_from(self.blobs().len()).unwrap_or(i64::MAX));
        self.metrics.disk_usage.set(i64::try_from(self.usage()).unwrap_or(i64::MAX));
    }
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> StoreError {
    let path = path.to_owned();
    move |source| StoreError::Io { path, source }
}

fn remove(path: &Path) {
    tracing::debug!(path = %path.display(), "removing a stray file from the cache");
    if let Err(error) = std::fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "could not remove a stray file");
    }
}

/// Quota reserved for a piece; released on drop.
#[derive(Debug)]
#[must_use = "dropping the reservation releases it"]
pub(crate) struct QuotaReservation {
    usage: Arc<AtomicU64>,
    bytes: u64,
}

impl QuotaReservation {
    /// Counts `bytes` into `usage`.
    pub(crate) fn new(usage: Arc<AtomicU64>, bytes: u64) -> Self {
        usage.fetch_add(bytes, Ordering::Relaxed);
        Self { usage, bytes }
    }

    /// Keeps the bytes counted, once the piece is stored.
    pub(crate) fn keep(mut self) {
        self.bytes = 0;
    }
}

impl Drop for QuotaReservation {
    fn drop(&mut self) {
        self.usage.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Protects a blob from eviction until dropped.
#[derive(Debug)]
pub(crate) struct Pin {
    blob: Arc<Blob>,
}

impl Pin {
    pub(crate) fn blob(&self) -> &Arc<Blob> {
        &self.blob
    }

    /// Like [`Blob::read`], on a blocking thread if disk I/O is needed.
    pub(crate) async fn bytes(&self, piece: u64, within: Range<u64>) -> Option<Bytes> {
        // Most reads hit the page cache, and a thread handoff costs as much as the copy.
        if let Some(bytes) = self.read_cached(piece, &within) {
            return Some(bytes);
        }
        let pin = self.clone();
        tokio::task::spawn_blocking(move || pin.read(piece, within)).await.ok().flatten()
    }
}

impl Deref for Pin {
    type Target = Blob;

    fn deref(&self) -> &Blob {
        &self.blob
    }
}

impl Clone for Pin {
    fn clone(&self) -> Self {
        self.blob.pins.fetch_add(1, Ordering::AcqRel);
        Self { blob: self.blob.clone() }
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.blob.pins.fetch_sub(1, Ordering::AcqRel);
    }
}
