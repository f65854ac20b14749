//! All blobs of the cache, within their limits.
//!
//! Pieces are evicted least recently read first (`room`). If nothing can be evicted, or the disk is full or broken, bytes are passed
//! through uncached.

mod inspection;
mod renaming;
mod retention;
mod room;
mod upkeep;

use std::collections::HashMap;
use std::io;
use std::ops::{Deref, Range};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use bytes::Bytes;
use nydus_rafs::Digest;
use nydus_registry::space::{Disk, Limits};
use nydus_registry::{input, private};
use nydus_scheduler::Object;
use tokio::sync::mpsc;

use super::blob::Blob;
use super::data_dir::DataDir;
use super::eviction::Evicted;
use super::files::{BlobDir, Stamp, lacks_descriptors};
use super::hash::WholeHash;
use super::index::{Index, MAX_AWAKE, Summary};
use super::lock;
use super::pieces::{PIECE, Sum};
use crate::counters::Metrics;
use room::Space;

pub(crate) use retention::Retained;
pub(crate) use room::Allocation;
pub(crate) use upkeep::Condition;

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

impl StoreError {
    pub(super) fn at(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { path, source }
    }
}

/// Pieces that the cache no longer has; none if the blob has only left the memory.
#[derive(Debug)]
pub(crate) struct Loss {
    pub(crate) digest: Digest,
    pub(crate) pieces: Vec<u64>,
}

/// The blobs of one data directory.
#[derive(Debug)]
pub(crate) struct Store {
    data_dir: DataDir,
    dir: Arc<BlobDir>,
    index: Mutex<Index>,
    /// False if the disk had no room for the lock at the start.
    is_loaded: AtomicBool,
    limits: Limits,
    space: Mutex<Space>,
    /// Allocated bytes of the directories and the state files.
    overhead: AtomicU64,
    /// Bytes that are being written.
    reserved: Arc<AtomicU64>,
    /// Held while room is made.
    evicting: Mutex<()>,
    evicted: Mutex<Evicted>,
    /// The warning about `min_free` was given, and the disk has not recovered since.
    warned: AtomicBool,
    retained: Mutex<Arc<Retained>>,
    /// The same for the warning that retained blobs break `keep_free`.
    warned_of_retained: AtomicBool,
    losses: OnceLock<mpsc::UnboundedSender<Loss>>,
    metrics: Arc<Metrics>,
}

impl Store {
    /// Opens or creates `data_dir`, and loads the existing blobs. Blocks.
    pub(crate) fn open(data_dir: &Path, limits: Limits, metrics: Arc<Metrics>) -> Result<Arc<Self>, StoreError> {
        let store = Self {
            data_dir: DataDir::new(data_dir),
            dir: BlobDir::new(data_dir.join("blobs")),
            index: Mutex::default(),
            is_loaded: AtomicBool::new(false),
            limits,
            space: Mutex::new(Space { disk: Disk::default(), budget: limits.budget(Disk::default(), 0) }),
            overhead: AtomicU64::new(0),
            reserved: Arc::default(),
            evicting: Mutex::default(),
            evicted: Mutex::default(),
            warned: AtomicBool::new(false),
            retained: Mutex::default(),
            warned_of_retained: AtomicBool::new(false),
            losses: OnceLock::new(),
            metrics,
        };
        match store.set_up() {
            Err(StoreError::Io { path, source }) if private::is_full(&source) => {
                tracing::warn!(path = %path.display(), error = %source, "disk full: serving reads without the cache until there is room; free some space");
            }
            outcome => outcome?,
        }
        store.overhead.store(store.data_dir.overhead(), Ordering::Relaxed);
        store.measure();
        store.report();
        Ok(Arc::new(store))
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        lock(&self.index)
    }

    /// Subscribes to losses; only the first call has an effect.
    pub(crate) fn watch_losses(&self) -> mpsc::UnboundedReceiver<Loss> {
        let (sender, receiver) = mpsc::unbounded_channel();
        drop(self.losses.set(sender));
        receiver
    }

    fn notify(&self, digest: Digest, pieces: Vec<u64>) {
        // The receiver is gone during shutdown.
        drop(self.losses.get().map(|losses| losses.send(Loss { digest, pieces })));
    }

    /// Returns the directory of the blobs' files.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir.path
    }

    pub(crate) fn is_locked(&self) -> bool {
        self.data_dir.is_locked()
    }

    /// Whether the data directory exists, and is locked by this process. Blocks briefly.
    pub(crate) fn owns_dir(&self) -> bool {
        self.data_dir.is_intact()
    }

    /// Pins all blobs that are awake.
    pub(crate) fn all(&self) -> Vec<Pin> {
        self.index().awake.values().map(Pin::new).collect()
    }

    /// Pins a blob if it is cached and awake.
    pub(crate) fn held(&self, digest: &Digest) -> Option<Pin> {
        self.index().awake.get(digest).map(Pin::new)
    }

    pub(crate) fn is_asleep(&self, digest: &Digest) -> bool {
        self.index().asleep.contains_key(digest)
    }

    /// Returns as many of the most recently read sleeping blobs as may stay awake.
    pub(crate) fn recent_asleep(&self) -> Vec<Digest> {
        let mut all: Vec<_> = self.index().asleep.iter().map(|(digest, blob)| (blob.last_read, *digest)).collect();
        all.sort_unstable_by_key(|(last_read, _)| std::cmp::Reverse(*last_read));
        all.into_iter().take(MAX_AWAKE).map(|(_, digest)| digest).collect()
    }

    /// Pins a sleeping blob if it matches its digest; `is_read` if that counts as a use. Blocks.
    pub(crate) fn wake(&self, digest: &Digest, is_read: bool) -> Option<Pin> {
        let asleep = self.index().asleep.get(digest).copied()?;
        let checked = self.check_asleep(digest, asleep);
        let sum =
            checked.inspect_err(|error| tracing::debug!(blob = %digest, %error, "could not open a blob")).ok()??;
        let mut index = self.index();
        // Another caller may have woken it meanwhile.
        if let Some(asleep) = index.asleep.remove(digest) {
            index.awake.insert(*digest, Arc::new(Blob::awaken(&self.dir, *digest, asleep, sum)));
        }
        index.awake.get(digest).inspect(|blob| _ = is_read.then(|| blob.touch(0))).map(Pin::new)
    }

    /// Returns the sum of a sleeping blob. Removes it if it cannot be read or does not match its digest.
    fn check_asleep(&self, digest: &Digest, asleep: Summary) -> io::Result<Option<Sum>> {
        let matches = |bytes: &[u8]| WholeHash::new(*digest, asleep.size).is_some_and(|mut hash| hash.update(bytes));
        match input::read(&self.dir.file(digest, "data"), PIECE) {
            Ok(bytes) if bytes.len() as u64 == asleep.size && matches(&bytes) => {
                return Ok(Some(blake3::hash(&bytes).into()));
            }
            Err(error) if lacks_descriptors(&error) => {
                self.dir.close_older(Stamp::MAX);
                return Err(error);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.dir.lost_files.store(true, Ordering::Relaxed),
            Err(error) => tracing::warn!(blob = %digest, %error, "could not read a cached piece; it is fetched again"),
            Ok(_) => tracing::warn!(blob = %digest, "checksum mismatch in a cached piece; it is fetched again"),
        }
        if self.index().remove_asleep(&self.dir, digest, true).is_some() {
            self.notify(*digest, vec![0]);
        }
        Ok(None)
    }

    /// Removes a blob unless it is pinned; blocks briefly.
    pub(crate) fn unlink(&self, digest: &Digest) {
        let mut index = self.index();
        index.remove_asleep(&self.dir, digest, true);
        if index.awake.get(digest).is_some_and(|blob| !blob.is_pinned()) {
            index.awake.remove(digest).inspect(|blob| _ = blob.clear(true));
        }
        drop(index);
        self.report();
    }

    fn remove_if_empty(&self, digest: Digest) {
        if self.index().remove_if_empty(&digest) {
            self.notify(digest, Vec::new());
        }
    }

    /// Whether any part of a blob is cached or in flight.
    pub(crate) fn has(&self, digest: &Digest) -> bool {
        let index = self.index();
        index.awake.contains_key(digest) || index.asleep.contains_key(digest)
    }

    /// Returns the names of the scoped copies of some content. It hashes every scoped name, and so blocks.
    pub(crate) fn copies(&self, sha256: &Digest) -> Vec<Digest> {
        let mut names = self.index().digests();
        names.retain(|name| Object(*name).is_copy_of(sha256));
        names
    }

    /// Returns the digests of the scoped blobs that are awake by their names, as far as callers have stated them.
    pub(crate) fn stated(&self) -> HashMap<Digest, Digest> {
        let index = self.index();
        index.awake.iter().map(|(name, blob)| (*name, blob.stated())).filter(|(name, stated)| name != stated).collect()
    }

    /// Returns the bytes of all ready pieces.
    pub(crate) fn cached(&self) -> u64 {
        self.dir.cached.load(Ordering::Relaxed)
    }

    /// Pins blob `digest` of `size` bytes, creating it if needed; its files are created with its first piece.
    ///
    /// A blob cached with a different size is reset; none if that blob is in use. So is one that was not woken first.
    pub(crate) fn pin(&self, digest: Digest, size: u64) -> Option<Pin> {
        let mut index = self.index();
        match index.awake.get(&digest) {
            Some(blob) if blob.size() == size => return Some(Pin::new(blob)),
            Some(other) if other.is_pinned() => return None,
            Some(other) => {
                tracing::debug!(blob = %digest, was = other.size(), now = size, "resetting a cached blob");
                self.notify(digest, other.clear(true));
            }
            None => _ = index.remove_asleep(&self.dir, &digest, true),
        }
        let blob = Arc::new(Blob::create(&self.dir, digest, size));
        let pin = Pin::new(&blob);
        index.awake.insert(digest, blob);
        Some(pin)
    }

    /// Closes all files, which records when their blobs were last read. Blocks.
    pub(crate) fn close(&self) {
        self.dir.close_older(Stamp::MAX);
    }

    /// Updates the gauges.
    pub(crate) fn report(&self) {
        let gauge = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        self.metrics.blobs.set(gauge(self.index().len() as u64));
        self.metrics.disk_usage.set(gauge(self.cached()));
        self.metrics.allocated.set(gauge(self.used()));
    }
}

/// Marks a blob as being read until dropped: it stays awake, and its pieces are evicted last.
#[derive(Debug)]
pub(crate) struct Pin {
    blob: Arc<Blob>,
}

impl Pin {
    fn new(blob: &Arc<Blob>) -> Self {
        blob.pins.fetch_add(1, Ordering::AcqRel);
        Self { blob: blob.clone() }
    }

    pub(crate) fn blob(&self) -> &Arc<Blob> {
        &self.blob
    }

    /// Like [`Blob::read`], on a blocking thread if I/O is needed. `is_long` if the caller reads much in sequence.
    pub(crate) async fn bytes(&self, piece: u64, within: Range<u64>, is_long: bool) -> Option<Bytes> {
        let access = self.begin_read(piece, within.start, is_long);
        // Most reads are served from memory, and a thread handoff costs as much as the copy.
        if let Some(bytes) = self.read_cached(piece, &within, access) {
            return Some(bytes);
        }
        let pin = self.clone();
        tokio::task::spawn_blocking(move || pin.read(piece, within, access)).await.ok().flatten()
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
        Self::new(&self.blob)
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.blob.pins.fetch_sub(1, Ordering::AcqRel);
    }
}
