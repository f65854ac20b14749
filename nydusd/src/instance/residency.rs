//! Holds an image's [`Loaded`] parts while it is used, and drops them when it is idle.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, RwLock, TryLockError};
use std::time::Instant;

use nydus_host::sync::{lock, read_lock, write_lock};
use nydus_rafs::Bootstrap;

use super::InstanceError;
use super::bootstrap::BootstrapFile;
use super::loaded::Loaded;
use super::timer::IdleTimer;
use crate::cache::OpenFiles;
use crate::prefetch::{History, PrefetchMetrics};

#[derive(Debug)]
pub(super) struct Residency {
    /// Locked for writing only to swap the pointer.
    loaded: RwLock<Option<Arc<Loaded>>>,
    /// Whether a request has needed the image since the last sweep.
    used: AtomicBool,
    /// Locked while the image is loaded or unloaded.
    loader: Mutex<Loader>,
    remains: Mutex<Remains>,
}

#[derive(Debug)]
struct Loader {
    file: BootstrapFile,
    timer: IdleTimer,
    /// [`Usage::fetched`] at the last sweep.
    fetched: u64,
    /// The last load has failed.
    failing: bool,
}

/// What earlier loads have left.
#[derive(Debug, Default)]
struct Remains {
    history: History,
    /// The cache files that stay open, by the index of their blob.
    files: Vec<Option<OpenFiles>>,
}

/// The facts about an image that a sweep depends on.
#[derive(Debug, Clone, Copy)]
pub(super) struct Usage {
    pub(super) containers: Option<u32>,
    /// A counter that rises while read-ahead makes progress.
    pub(super) fetched: u64,
    /// The daemon shares its cache directory with one daemon for each other image, which would take over closed files.
    pub(super) is_dedicated: bool,
}

impl Residency {
    pub(super) fn new(file: BootstrapFile, loaded: Option<Loaded>) -> Self {
        Self {
            loaded: RwLock::new(loaded.map(Arc::new)),
            used: AtomicBool::new(false),
            loader: Mutex::new(Loader {
                file,
                timer: IdleTimer::new(Instant::now()),
                fetched: 0,
                failing: false,
            }),
            remains: Mutex::default(),
        }
    }

    /// Returns the parts if they are loaded. Never blocks, and does not count as a use.
    pub(super) fn peek(&self) -> Option<Arc<Loaded>> {
        read_lock(&self.loaded).clone()
    }

    /// Returns the loaded image, and has `open` load it if it is not in memory. Concurrent callers wait for one load.
    pub(super) fn get(
        &self,
        mountpoint: &str,
        open: impl FnOnce(Bootstrap<Vec<u8>>) -> Result<Loaded, InstanceError>,
    ) -> Result<Arc<Loaded>, InstanceError> {
        // The flag keeps the image loaded. Testing it first spares a busy image a write on every request.
        if !self.used.load(Ordering::Relaxed) {
            self.used.store(true, Ordering::Relaxed);
        }
        if let Some(loaded) = self.peek() {
            return Ok(loaded);
        }
        let mut loader = lock(&self.loader);
        if let Some(loaded) = self.peek() {
            return Ok(loaded);
        }
        let began = Instant::now();
        let opened = loader.file.read_again().and_then(open);
        let failed_before = std::mem::replace(&mut loader.failing, opened.is_err());

        // The kernel gets only an error number, so the cause is logged here, once for a series of failures.
        let loaded = Arc::new(opened.inspect_err(|error| {
            if !failed_before {
                tracing::error!(
                    mountpoint,
                    %error,
                    "cannot load an idle image again; its reads fail until the bootstrap is restored or the \
                     image is pulled again"
                );
            }
        })?);
        // This restarts the idle timer, with a longer timeout if the image is used periodically.
        loader.timer.restart_after_reload(Instant::now());
        *write_lock(&self.loaded) = Some(loaded.clone());
        tracing::debug!(mountpoint, took = ?began.elapsed(), "image loaded");
        Ok(loaded)
    }

    /// Unloads the image if it is idle, and returns whether it did. Skips an image that is being loaded. `last_look`
    /// precedes an unload.
    pub(super) fn sweep(&self, mountpoint: &str, usage: Usage, now: Instant, last_look: impl FnOnce(&Loaded)) -> bool {
        let mut loader = match self.loader.try_lock() {
            Ok(loader) => loader,
            Err(TryLockError::Poisoned(loader)) => loader.into_inner(),
            Err(TryLockError::WouldBlock) => return false,
        };
        let is_shared = read_lock(&self.loaded).as_ref().map(is_shared);
        let is_idle = is_shared.is_some_and(|is_shared| self.is_idle(&mut loader, is_shared, usage, now));
        if let Some(loaded) = self.peek().filter(|_| is_idle) {
            last_look(&loaded);
        }
        let unloads = is_idle && self.unload(mountpoint, &mut loader, usage, now);
        // A snapshotter that reports containers keeps the file until the unmount.
        if usage.containers == Some(0) && (unloads || is_shared.is_none()) {
            loader.file.close();
        }
        unloads
    }

    fn is_idle(&self, loader: &mut Loader, is_shared: bool, usage: Usage, now: Instant) -> bool {
        let fetches = std::mem::replace(&mut loader.fetched, usage.fetched) != usage.fetched;
        if usage.containers.is_some_and(|containers| containers > 0) {
            loader.timer = IdleTimer::new(now);
        } else if self.used.swap(false, Ordering::Relaxed) || is_shared || fetches {
            loader.timer.touch(now);
        }
        loader.timer.has_expired(now)
    }

    fn unload(&self, mountpoint: &str, loader: &mut Loader, usage: Usage, now: Instant) -> bool {
        if let Err(error) = loader.file.check() {
            tracing::debug!(mountpoint, %error, "idle image stays in memory");
            loader.timer.postpone(now);
            return false;
        }
        let mut remains = lock(&self.remains);
        let taken = write_lock(&self.loaded).take_if(|loaded| !is_shared(loaded));
        let Some(loaded) = taken else { return false };
        remains.history.update(loaded.fetchers());
        remains.files.resize_with(loaded.blobs.len(), || None);
        for (kept, blob) in remains.files.iter_mut().zip(loaded.fetchers()) {
            if let Some(cached) = blob.try_cached() {
                *kept = Some(cached.open_files()).filter(|files| usage.is_dedicated || files.is_copy());
            }
        }
        drop(remains);
        drop(loaded);
        tracing::debug!(mountpoint, "idle image unloaded");
        true
    }

    /// Returns the file of the bootstrap, if it is unchanged since the mount.
    pub(super) fn bootstrap_file(&self) -> Result<std::fs::File, InstanceError> {
        lock(&self.loader).file.duplicate()
    }

    /// Closes the bootstrap of an image that is not loaded.
    pub(super) fn close_file(&self) {
        let mut loader = lock(&self.loader);
        if self.peek().is_none() {
            loader.file.close();
        }
    }

    /// Returns the metrics of all loads so far.
    pub(super) fn prefetch_metrics(&self) -> PrefetchMetrics {
        let mut remains = lock(&self.remains);
        if let Some(loaded) = self.peek() {
            remains.history.update(loaded.fetchers());
        }
        remains.history.metrics()
    }

    /// Returns the names of a blob's cache files, if they are open.
    pub(super) fn file_names(&self, blob: usize) -> Option<Vec<String>> {
        match self.peek() {
            Some(loaded) => Some(loaded.blobs.get(blob)?.file_names()),
            None => lock(&self.remains).files.get(blob)?.as_ref()?.names(),
        }
    }
}

fn is_shared(loaded: &Arc<Loaded>) -> bool {
    Arc::strong_count(loaded) > 1
}
