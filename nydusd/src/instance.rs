//! One mounted image: its bootstrap, its blob readers and its prefetch.
//!
//! Opening an image reads only the local bootstrap, so it can be mounted and listed while its registry is down.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::SystemTime;

use nydus_rafs::blob::section::SectionError;
use nydus_rafs::{BlobId, Bootstrap, FormatError, Ino};
use nydus_registry::http::Pools;
use nydus_registry::{Credential, CredentialSource, Route, RouteOptions, SourceError};
use serde_json::value::RawValue;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::cache::CacheError;
use crate::config::{Config, ConfigError, Extensions};
use crate::events::EventLog;
use crate::fetch::{Counters, Table};
use crate::metrics::FsCounters;
use crate::prefetch::Image;
use crate::reader::{BlobReader, Options, Store};

pub(crate) use saved::SavedSpec;

mod attributes;
mod bootstrap;
mod paths;
mod saved;

/// A failed mount. The messages begin like upstream's, which tools may match.
#[derive(Debug, thiserror::Error)]
pub enum InstanceError {
    /// The configuration is not usable.
    #[error("RAFS failed to handle request, Failed to load config: {0}")]
    Config(#[from] ConfigError),
    /// The bootstrap cannot be read.
    #[error("RAFS failed to handle request, Failed to fill superBlock: {source} ({})", path.display())]
    ReadBootstrap {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The file is too large for a bootstrap.
    #[error("RAFS failed to handle request, Failed to fill superBlock: {} is {size} bytes long", path.display())]
    TooLarge {
        /// The file.
        path: PathBuf,
        /// Its size.
        size: u64,
    },
    /// The bootstrap is invalid.
    #[error("RAFS failed to handle request, Failed to fill superBlock: {source} ({})", path.display())]
    Bootstrap {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: FormatError,
    },
    /// The blob does not hold a bootstrap.
    #[error("RAFS failed to handle request, Failed to fill superBlock: {source} ({})", path.display())]
    Inlined {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: Box<SectionError>,
    },
    /// The bootstrap takes its blob's id from the file name, which is not a valid id.
    #[error("RAFS failed to handle request, Failed to fill superBlock: {} does not name a blob", path.display())]
    Unnamed {
        /// The file.
        path: PathBuf,
    },
    /// The cache cannot be used.
    #[error("RAFS failed to handle request, Failed to configure device: {0}")]
    Store(#[from] CacheError),
    /// The backend cannot be used.
    #[error("RAFS failed to handle request, Failed to configure device: {0}")]
    Backend(Box<SourceError>),
    /// A path to prefetch is not absolute.
    #[error("RAFS failed to handle request, prefetch file path `{0}` is not absolute")]
    PrefetchPath(String),
}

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
pub struct Instance {
    spec: Spec,
    extensions: Extensions,
    bootstrap: Arc<Bootstrap<Vec<u8>>>,
    blobs: Vec<Arc<BlobReader>>,
    route: Route,
    store: Store,
    counters: FsCounters,
    events: Arc<EventLog>,
    mounted_at: SystemTime,
    owner: (u32, u32),
    stop: CancellationToken,
    containers: Mutex<Option<u32>>,
    /// These three are computed on first use.
    any_xattrs: OnceLock<bool>,
    paths: OnceLock<paths::Paths>,
    saved_spec: OnceLock<Arc<RawValue>>,
}

impl Instance {
    /// Opens an image, with connections from `pools`. `renewal` supplies a new credential when one is refused. Blocks while the bootstrap
    /// is read.
    pub fn open(
        spec: Spec,
        store: &Store,
        events: Arc<EventLog>,
        pools: Pools,
        renewal: Option<CredentialSource>,
    ) -> Result<Self, InstanceError> {
        if let Some(wrong) = spec.prefetch_files.iter().flatten().find(|path| !path.starts_with('/')) {
            return Err(InstanceError::PrefetchPath(wrong.clone()));
        }
        let bootstrap = bootstrap::load(&spec.source)?;
        let deadline = spec.config.request_deadline();
        let options = RouteOptions { deadline, pools, renewal, ..RouteOptions::default() };
        let route =
            Route::open(&spec.config.backend, options).map_err(|error| InstanceError::Backend(Box::new(error)))?;
        let reading = Options {
            deadline: spec.config.request_deadline(),
            amplify: spec.config.rafs.batch_size,
            ..Options::default()
        };
        let store = store.image(reading, Arc::new(Counters::default()));
        let mut blobs = Vec::new();
        for (index, info) in (0u16..).zip(bootstrap.blobs()) {
            let damaged = |source| InstanceError::Bootstrap { path: spec.source.clone(), source };
            let known = bootstrap.chunks(index).map_err(damaged)?;
            let table = Table::of(info, known, &spec.source, &store.context.dir, &route);
            blobs.push(store.blob(info, table, route.clone())?);
        }
        let rafs = &spec.config.rafs;
        Ok(Self {
            counters: FsCounters::new(rafs.iostats_files, rafs.access_pattern, rafs.latest_read_files),
            bootstrap: Arc::new(bootstrap),
            blobs,
            route,
            store,
            events,
            mounted_at: SystemTime::now(),
            owner: (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw()),
            stop: CancellationToken::new(),
            containers: Mutex::default(),
            any_xattrs: OnceLock::new(),
            paths: OnceLock::new(),
            saved_spec: OnceLock::new(),
            extensions: Extensions::default(),
            spec,
        })
    }

    pub(crate) fn with(mut self, extensions: Extensions) -> Self {
        self.extensions = extensions;
        self
    }

    /// Sets the original spec of an image that was opened with substitutes.
    pub(crate) fn described_as(mut self, spec: Spec) -> Self {
        self.spec = spec;
        self
    }

    pub(crate) fn has_small_inode_numbers(&self) -> bool {
        self.extensions.small_inode_numbers
    }

    /// Returns the parts that prefetch works on.
    pub(crate) fn image(&self) -> Image {
        Image {
            bootstrap: self.bootstrap.clone(),
            blobs: self.blobs.iter().map(|blob| blob.fetcher.clone()).collect(),
            route: self.route.clone(),
            cache_dir: self
                .store
                .context
                .dir
                .path()
                .filter(|_| self.store.context.dir.keeps_files())
                .map(Path::to_owned),
            config: self.spec.config.rafs.prefetch,
            startup_prefetch: self.extensions.startup_prefetch,
            files: self.spec.prefetch_files.clone(),
            stop: self.stop.clone(),
        }
    }

    /// Logs the mount. The route has logged its mirrors when it was opened.
    pub fn announce(&self) {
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

    pub(crate) fn record_profile(&self, runtime: &Handle) {
        self.store.prefetcher.record(&self.image(), runtime);
    }

    /// Starts prefetch in the background.
    pub fn start_prefetch(self: &Arc<Self>, runtime: &Handle) {
        self.store.prefetcher.start(self.image(), runtime);
    }

    /// Changes a setting while mounted. Only `registry_auth`, the base64 of `user:password`, is supported; other keys are logged.
    pub fn change(&self, key: &str, value: &str) {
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
            _ => tracing::warn!(mountpoint, key, "this value cannot be changed while mounted"),
        }
    }

    /// Stops prefetch. Running reads complete.
    pub fn stop(&self) {
        self.stop.cancel();
    }

    /// Returns the path below the daemon's FUSE mount.
    pub fn mountpoint(&self) -> &str {
        &self.spec.mountpoint
    }

    /// Returns the description of the mount.
    pub fn spec(&self) -> &Spec {
        &self.spec
    }

    /// Returns the serialized spec, for a successor process.
    pub(crate) fn saved_spec(&self) -> serde_json::Result<Arc<RawValue>> {
        if let Some(known) = self.saved_spec.get() {
            return Ok(known.clone());
        }
        let made: Arc<RawValue> = serde_json::value::to_raw_value(&SavedSpec::of(&self.spec, self.extensions))?.into();
        Ok(self.saved_spec.get_or_init(|| made).clone())
    }

    /// Returns the metadata.
    pub fn bootstrap(&self) -> &Bootstrap<Vec<u8>> {
        &self.bootstrap
    }

    /// Returns the root directory.
    pub fn root(&self) -> Ino {
        self.bootstrap.root()
    }

    /// Returns a path of an inode, from the root. The first call walks the tree.
    pub(crate) fn path_of(&self, ino: Ino) -> Option<PathBuf> {
        let paths = self.paths.get_or_init(|| {
            paths::Paths::of(&self.bootstrap).unwrap_or_else(|error| {
                tracing::warn!(mountpoint = self.mountpoint(), %error, "damaged bootstrap; file handles do not resolve");
                paths::Paths::default()
            })
        });
        paths.find(&self.bootstrap, ino)
    }

    /// Returns the blob with this index in the bootstrap.
    pub fn blob(&self, index: u16) -> Option<&Arc<BlobReader>> {
        self.blobs.get(usize::from(index))
    }

    /// Returns the blobs.
    pub fn blobs(&self) -> &[Arc<BlobReader>] {
        &self.blobs
    }

    /// Returns the id and the plain size of each blob.
    pub(crate) fn blob_sizes(&self) -> impl Iterator<Item = (&BlobId, u64)> {
        self.bootstrap.blobs().iter().map(|blob| (&blob.id, blob.plain_size))
    }

    /// Returns the number of containers that use the image; `None` unless a snapshotter has reported it.
    pub(crate) fn containers(&self) -> Option<u32> {
        *self.containers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the number of containers that use the image. The caller saves the namespace.
    pub(crate) fn set_containers(&self, containers: u32) {
        *self.containers.lock().unwrap_or_else(PoisonError::into_inner) = Some(containers);
    }

    /// Returns the backend.
    pub fn route(&self) -> &Route {
        &self.route
    }

    /// Returns the cache.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the counters of the filesystem.
    pub fn counters(&self) -> &FsCounters {
        &self.counters
    }

    /// Returns the log of recent failures.
    pub fn events(&self) -> &EventLog {
        &self.events
    }

    /// Returns the time of the mount.
    pub fn mounted_at(&self) -> SystemTime {
        self.mounted_at
    }

    /// Returns uid and gid for files whose owner the image does not record.
    pub fn owner(&self) -> (u32, u32) {
        self.owner
    }

    /// Returns whether extended attributes are shown.
    pub fn xattrs(&self) -> bool {
        self.spec.config.rafs.enable_xattr || self.bootstrap.has_xattrs()
    }

    /// Returns whether any inode may have extended attributes. The first call scans the image for up to about 30 ms.
    pub fn any_xattrs(&self) -> bool {
        *self.any_xattrs.get_or_init(|| attributes::any(&self.bootstrap))
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}
