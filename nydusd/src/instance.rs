//! One mounted image: its bootstrap, its blob readers and its prefetch.
//!
//! Opening an image reads only the local bootstrap, so it can be mounted and listed while its registry is down. An idle
//! image keeps only a summary of it, and the next request that needs more loads it again.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Instant, SystemTime};

use nydus_control::jobs::Jobs;
use nydus_host::sync::lock;
use nydus_rafs::{BlobId, Ino};
use nydus_registry::http::Pools;
use nydus_registry::{Credential, CredentialSource, Route, RouteOptions};
use nydusd_api::config::Config;
use serde_json::value::RawValue;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::cache::{self, CacheDir};
use crate::events::EventLog;
use crate::fetch::{Counters, Reuse, blocking};
use crate::metrics::FsCounters;
use crate::prefetch::{Image, PrefetchMetrics, Scope};
use crate::reader::{Options, Store};
use bootstrap::BootstrapFile;
use completion::CompletionTimer;
pub(crate) use error::InstanceError;
pub(crate) use loaded::Loaded;
use residency::{Residency, Usage};
pub(crate) use saved::{Progress, SavedSpec};
pub(crate) use summary::Summary;

mod attributes;
mod bootstrap;
mod completion;
pub(crate) mod equal_files;
mod erofs;
mod error;
mod loaded;
mod paths;
mod residency;
mod saved;
mod seeding;
mod summary;
mod timer;

/// The description of a mount.
#[derive(Debug, Clone)]
pub struct Spec {
    /// The path below the daemon's FUSE mount.
    pub mountpoint: String,
    /// The bootstrap, or a blob that holds one.
    pub source: PathBuf,
    /// Backend, cache and prefetch settings.
    pub config: Config,
    /// Replaces the image's prefetch table.
    pub prefetch_files: Option<Vec<String>>,
}

/// One mounted image.
#[derive(Debug)]
pub(crate) struct Instance {
    spec: Spec,
    summary: Summary,
    residency: Residency,
    route: Route,
    store: Store,
    counters: FsCounters,
    events: Arc<EventLog>,
    mounted_at: SystemTime,
    owner: (u32, u32),
    stop: CancellationToken,
    progress: Mutex<Progress>,
    /// The progress at the last call of [`Self::has_unsaved_progress`].
    saved_progress: Mutex<Progress>,
    /// Whether this process has begun to record the profile.
    records: AtomicBool,
    completion_timer: Mutex<CompletionTimer>,
    erofs_lock: tokio::sync::Mutex<()>,
    /// When a read has last failed.
    failed_at: Mutex<Option<Instant>>,
    /// These two are computed on first use.
    any_xattrs: OnceLock<bool>,
    saved_spec: OnceLock<Arc<RawValue>>,
}

impl Instance {
    /// Opens an image, with connections from `pools`. `renewal` supplies a new credential when one is refused. Blocks
    /// while the bootstrap is read. With the summary of a previous daemon, that happens only when it is needed.
    pub(crate) fn open(
        spec: Spec,
        summary: Option<Summary>,
        store: &Store,
        events: Arc<EventLog>,
        pools: Pools,
        renewal: Option<CredentialSource>,
    ) -> Result<Self, InstanceError> {
        if let Some(wrong) = spec.prefetch_files.iter().flatten().find(|path| !path.starts_with('/')) {
            return Err(InstanceError::PrefetchPath(wrong.clone()));
        }
        let (file, summary, bootstrap) = match summary {
            Some(summary) => (
                BootstrapFile::inherit(&spec.source, summary.fingerprint)?,
                summary,
                None,
            ),
            None => {
                let (file, bootstrap) = BootstrapFile::read(&spec.source)?;
                let summary = Summary::of(&bootstrap, file.fingerprint());
                (file, summary, Some(bootstrap))
            }
        };

        let deadline = spec.config.request_deadline();
        let has_snapshotter = renewal.is_some();

        // With an object store, all images of a node have the same bucket, but each falls back on its own repository.
        // So each gets its own cache scope, and they share no unverified data.
        let has_fallback = has_snapshotter && spec.config.backend.store().is_some();
        let options = RouteOptions {
            deadline,
            pools,
            renewal,
            ..RouteOptions::default()
        };
        let route =
            Route::open(&spec.config.backend, options).map_err(|error| InstanceError::Backend(Box::new(error)))?;
        if spec.config.extensions.local_first {
            route.prefer_local();
        }

        let reading = Options {
            deadline: spec.config.request_deadline(),
            amplify: spec.config.rafs.batch_size,
            ..Options::default()
        };
        let mut store = store.image(reading, Arc::new(Counters::default()));
        store.context.own_scope = has_fallback.then(|| cache::Scope::of(&spec.source.to_string_lossy()));

        // With a cache on disk, the image may copy chunks from other cached blobs of its repository.
        let repository = route.repository().filter(|_| store.context.dir.path().is_some());
        store.context.reuse = repository.map(|name| Arc::new(Reuse::new(cache::Scope::of(&name), has_snapshotter)));

        if spec.source.with_file_name(nydus_rafs::profile::PARTIAL_MARK).exists() {
            store.prefetcher.recorder.set_partial();
        }

        let stop = CancellationToken::new();
        let load = |bootstrap| Loaded::open(bootstrap, &spec.source, &store, &route, stop.child_token());
        let residency = Residency::new(file, bootstrap.map(load).transpose()?);
        let rafs = &spec.config.rafs;
        Ok(Self {
            counters: FsCounters::new(rafs.iostats_files, rafs.access_pattern, rafs.latest_read_files),
            summary,
            residency,
            route,
            store,
            events,
            mounted_at: SystemTime::now(),
            owner: (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw()),
            stop,
            progress: Mutex::default(),
            saved_progress: Mutex::default(),
            records: AtomicBool::new(false),
            completion_timer: Mutex::default(),
            erofs_lock: tokio::sync::Mutex::default(),
            failed_at: Mutex::default(),
            any_xattrs: OnceLock::new(),
            saved_spec: OnceLock::new(),
            spec,
        })
    }

    /// Sets the original spec of an image that was opened with substitutes.
    pub(crate) fn described_as(mut self, spec: Spec) -> Self {
        self.spec = spec;
        self
    }

    pub(crate) fn has_small_inode_numbers(&self) -> bool {
        self.spec.config.extensions.small_inode_numbers || self.summary.has_32_bit_program
    }

    /// Returns the bootstrap and the readers. Blocks while an idle image is loaded; a failure of that is logged.
    pub(crate) fn load(&self) -> Result<Arc<Loaded>, InstanceError> {
        self.residency.get(self.mountpoint(), |bootstrap| {
            let runtime = &self.store.context.runtime;
            let loaded = Loaded::open(
                bootstrap,
                &self.spec.source,
                &self.store,
                &self.route,
                self.stop.child_token(),
            )?;
            loaded.prefetcher.start_related_prefetch(self.image(&loaded), runtime);
            if self.progress().unread {
                self.record(&loaded, runtime);
            }
            Ok(loaded)
        })
    }

    /// Returns the bootstrap and the readers if they are in memory. Never blocks.
    pub(crate) fn loaded(&self) -> Option<Arc<Loaded>> {
        self.residency.peek()
    }

    /// Unloads the image if it is idle, and returns whether it did. To be called a few times a second.
    pub(crate) fn sweep(&self, now: Instant) -> bool {
        let fetched = self.store.counters().prefetch_bytes.get();
        let usage = Usage {
            containers: self.containers(),
            fetched,
            is_dedicated: self.is_root(),
        };
        self.residency
            .sweep(self.mountpoint(), usage, now, |loaded| self.note_completeness(loaded))
    }

    fn is_root(&self) -> bool {
        self.mountpoint().trim_matches('/').is_empty()
    }

    /// Returns what is known without the bootstrap.
    pub(crate) fn summary(&self) -> &Summary {
        &self.summary
    }

    /// Returns the parts that prefetch works on.
    pub(crate) fn image(&self, loaded: &Loaded) -> Image {
        Image {
            bootstrap: loaded.bootstrap.clone(),
            blobs: loaded.fetchers().cloned().collect(),
            route: self.route.clone(),
            cache_dir: self
                .store
                .context
                .dir
                .path()
                .filter(|_| self.store.context.dir.keeps_files())
                .map(Path::to_owned),
            config: self.spec.config.rafs.prefetch,
            startup_prefetch: self.spec.config.extensions.startup_prefetch,
            files: self.spec.prefetch_files.clone(),
            attached_profile: self.spec.source.with_file_name(nydus_rafs::profile::FILE_NAME),
            stop: loaded.stop.clone(),
            jobs: self.jobs().clone(),
        }
    }

    /// Logs the mount. The route has logged its mirrors when it was opened.
    pub(crate) fn announce(&self) {
        let blobs: Vec<&str> = self.blob_sizes().map(|(id, _)| id.as_str()).collect();
        tracing::info!(
            mountpoint = %self.spec.mountpoint,
            bootstrap = %self.spec.source.display(),
            backend = self.route.kind(),
            image = self.route.place(),
            ?blobs,
            "mounted"
        );
    }

    /// Notes that a start may read files past this image, so that its recording lacks them.
    pub(crate) fn misses_reads(&self) {
        self.store.prefetcher.recorder.set_partial();
    }

    /// Has the first start of a newly mounted image recorded, however late it comes.
    pub(crate) fn record_profile(&self, runtime: &Handle) {
        lock(&self.progress).unread = true;
        if let Some(loaded) = self.loaded() {
            self.record(&loaded, runtime);
        }
    }

    fn record(&self, loaded: &Loaded, runtime: &Handle) {
        if !self.records.swap(true, Ordering::Relaxed) {
            loaded
                .prefetcher
                .record(&self.image(loaded), self.stop.clone(), runtime);
        }
    }

    /// Starts prefetch in the background.
    pub(crate) fn start_prefetch(self: &Arc<Self>, runtime: &Handle) {
        self.prefetch(Scope::Mount, runtime);
    }

    /// Loads the image and prefetches, in the background. A start is prefetched once for each load: its data may have
    /// been evicted.
    fn prefetch(self: &Arc<Self>, scope: Scope, runtime: &Handle) {
        let handle = runtime.clone();
        self.when_loaded(runtime, move |instance, loaded| {
            if loaded.prefetches.swap(true, Ordering::Relaxed) && scope == Scope::Start {
                return;
            }
            loaded
                .prefetcher
                .start_related_prefetch(instance.image(&loaded), &handle);
            let stages = loaded.prefetcher.stages(instance.image(&loaded), scope);
            let jobs = instance.jobs();
            let instance = Arc::downgrade(instance);
            handle.spawn(jobs.track(async move {
                stages.await;
                // `loaded` has kept the image in memory until here.
                if let Some(instance) = instance.upgrade().filter(|_| !loaded.stop.is_cancelled()) {
                    lock(&instance.progress).prefetched |= scope == Scope::Mount;
                }
            }));
        });
    }

    /// Calls `then` at once, or after a load in the background.
    fn when_loaded(self: &Arc<Self>, runtime: &Handle, then: impl FnOnce(&Arc<Self>, Arc<Loaded>) + Send + 'static) {
        /// After a failover, loads that no request waits for must leave the processors to those that one does.
        static BACKGROUND_LOADS: Semaphore = Semaphore::const_new(2);
        if let Some(loaded) = self.loaded() {
            return then(self, loaded);
        }
        let instance = self.clone();
        let load = self.stop.clone().run_until_cancelled_owned(async move {
            let _permit = BACKGROUND_LOADS.acquire().await;
            // A failure is logged, and the next request tries again.
            blocking(move || instance.load().map(|loaded| then(&instance, loaded))).await
        });
        runtime.spawn(self.jobs().track(load));
    }

    fn jobs(&self) -> &Jobs {
        self.store.context.dir.jobs()
    }

    /// Returns the state that a successor continues from.
    pub(crate) fn progress(&self) -> Progress {
        let progress = *lock(&self.progress);
        let unread = progress.unread && self.store.counters().reads.get() == 0;
        Progress {
            unread,
            reused: self.store.context.reused.get(),
            ..progress
        }
    }

    /// Returns whether the progress has changed since the last call.
    pub(crate) fn has_unsaved_progress(&self) -> bool {
        let progress = self.progress();
        std::mem::replace(&mut *lock(&self.saved_progress), progress) != progress
    }

    /// Sets the state that a previous daemon has saved.
    pub(crate) fn inherit(&self, progress: Progress) {
        // A start may have begun since the save, and its remainder would make a poor profile.
        let unread = progress.unread && progress.containers.unwrap_or(0) == 0;
        *lock(&self.progress) = Progress { unread, ..progress };
        self.store.context.reused.add(progress.reused);
        if progress.containers == Some(0) {
            self.residency.close_file();
        }
    }

    /// Continues the work of a previous daemon in the background. An idle image has none, but a root mount locks its
    /// cache files again.
    pub(crate) fn resume(self: &Arc<Self>, runtime: &Handle) {
        let Progress {
            containers, prefetched, ..
        } = self.progress();
        if !prefetched {
            self.prefetch(Scope::Mount, runtime);
        } else if containers.unwrap_or(0) > 0 {
            self.prefetch(Scope::Start, runtime);
        } else if self.is_root() {
            self.when_loaded(runtime, |_, _| ());
        }
    }

    /// Returns the hits and the waste of prefetch since the mount.
    pub(crate) fn prefetch_metrics(&self) -> PrefetchMetrics {
        self.residency.prefetch_metrics()
    }

    /// Returns the names of the blobs' files in the cache directory.
    pub(crate) fn file_names(&self) -> impl Iterator<Item = String> {
        let names = |(index, (id, _))| {
            self.residency
                .file_names(index)
                .unwrap_or_else(|| CacheDir::file_names(id, None))
        };
        self.blob_sizes().enumerate().flat_map(names)
    }

    /// Changes a setting while mounted. Only `registry_auth`, the base64 of `user:password`, and `local_first` are
    /// supported; other keys are logged.
    pub(crate) fn change(&self, key: &str, value: &str) {
        let mountpoint = self.mountpoint();
        match key {
            "registry_auth" if value.is_empty() => self.route.set_credential(Credential::Anonymous),
            "registry_auth" => match Credential::from_auth(value) {
                Ok(credential) => {
                    self.route.set_credential(credential);
                    tracing::info!(mountpoint, "pull credential renewed");
                }
                Err(error) => tracing::warn!(mountpoint, %error, "cannot renew the pull credential"),
            },
            "local_first" if value == "true" => self.route.prefer_local(),
            _ => tracing::warn!(mountpoint, key, "this value cannot be changed while mounted"),
        }
    }

    /// Stops prefetch. Running reads complete.
    pub(crate) fn stop(&self) {
        self.stop.cancel();
    }

    /// Returns the path below the daemon's FUSE mount.
    pub(crate) fn mountpoint(&self) -> &str {
        &self.spec.mountpoint
    }

    /// Returns the description of the mount.
    pub(crate) fn description(&self) -> &Spec {
        &self.spec
    }

    /// Returns the serialized spec, for a successor process.
    pub(crate) fn saved_spec(&self) -> serde_json::Result<Arc<RawValue>> {
        if let Some(known) = self.saved_spec.get() {
            return Ok(known.clone());
        }
        let saved = SavedSpec::of(&self.spec, &self.summary);
        let made: Arc<RawValue> = serde_json::value::to_raw_value(&saved)?.into();
        Ok(self.saved_spec.get_or_init(|| made).clone())
    }

    /// Returns the root directory.
    pub(crate) fn root(&self) -> Ino {
        self.summary.root()
    }

    /// Returns a path of an inode, from the root. The first call after a load walks the tree.
    pub(crate) fn path_of(&self, ino: Ino) -> Option<PathBuf> {
        self.load().ok()?.path_of(ino, self.mountpoint())
    }

    /// Returns the id and the plain size of each blob.
    pub(crate) fn blob_sizes(&self) -> impl Iterator<Item = (&BlobId, u64)> {
        self.summary.blobs.iter().map(|blob| (&blob.id, blob.plain_size))
    }

    /// Returns the number of containers that use the image; `None` unless a snapshotter has reported it.
    pub(crate) fn containers(&self) -> Option<u32> {
        lock(&self.progress).containers
    }

    /// Records the number of containers that use the image; the first one loads it in the background. The caller saves
    /// the namespace.
    pub(crate) fn set_containers(self: &Arc<Self>, containers: u32) {
        let before = lock(&self.progress).containers.replace(containers);
        if before.unwrap_or(0) == 0 && containers > 0 {
            self.prefetch(Scope::Start, &self.store.context.runtime);
            self.reconsider_completion();
        }
        if before.unwrap_or(0) < containers {
            // The new container may be the first of an image from another repository.
            self.when_loaded(&self.store.context.runtime, |instance, loaded| {
                let blobs = loaded.fetchers().map(Arc::downgrade).collect();
                instance
                    .store
                    .context
                    .spawn(crate::prefetch::reuse::offer_to_others(blobs));
            });
        }
        self.store.prefetcher.recorder.set_unused(containers == 0);
    }

    /// Takes over the number of containers from the instance that this one replaces.
    pub(crate) fn succeed(&self, old: &Self) {
        let containers = old.containers();
        lock(&self.progress).containers = containers;
    }

    /// Returns when a read has last failed.
    pub(crate) fn failed_at(&self) -> Option<Instant> {
        *lock(&self.failed_at)
    }

    pub(crate) fn note_failed_read(&self) {
        *lock(&self.failed_at) = Some(Instant::now());
    }

    /// Returns whether both images have the same bootstrap.
    pub(crate) fn has_files_of(&self, other: &Self) -> bool {
        self.summary.fingerprint == other.summary.fingerprint
    }

    /// Returns the backend.
    pub(crate) fn route(&self) -> &Route {
        &self.route
    }

    /// Returns the cache.
    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the counters of the filesystem.
    pub(crate) fn counters(&self) -> &FsCounters {
        &self.counters
    }

    /// Returns the log of recent failures.
    pub(crate) fn events(&self) -> &EventLog {
        &self.events
    }

    /// Returns the time of the mount.
    pub(crate) fn mounted_at(&self) -> SystemTime {
        self.mounted_at
    }

    /// Returns uid and gid for files whose owner the image does not record.
    pub(crate) fn owner(&self) -> (u32, u32) {
        self.owner
    }

    /// Returns whether extended attributes are shown.
    pub(crate) fn xattrs(&self) -> bool {
        self.spec.config.rafs.enable_xattr || self.summary.has_xattrs
    }

    /// Returns whether any inode may have extended attributes. The first call on a loaded image searches it.
    pub(crate) fn any_xattrs(&self) -> bool {
        let scan = |loaded: Arc<Loaded>| *self.any_xattrs.get_or_init(|| attributes::any(&loaded.bootstrap));
        self.any_xattrs
            .get()
            .copied()
            .or_else(|| self.loaded().map(scan))
            .unwrap_or(true)
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}
