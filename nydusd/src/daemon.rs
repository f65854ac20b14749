//! The daemon: one FUSE mount, its images and its life cycle.
//!
//! The states are upstream's: INIT without a mount, READY during a takeover, RUNNING while it serves, STOPPED at
//! shutdown. Mount, unmount and remount block, so callers run them on a blocking thread. They are serialized per
//! mountpoint.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, Once, OnceLock};
use std::time::Duration;

use nydus_control::jobs::Jobs;
use nydus_control::timeouts::RUNTIME_REQUEST;
use nydus_host::space::Limits;
use nydus_host::sync::lock;
use nydus_registry::http::Pools;
use nydusd_api::types::{DaemonInfo, DaemonState, MountInfo};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::backend_source::{BackendSource, Responses};
use crate::build;
use crate::clock;
use crate::events::EventLog;
use crate::failover::{Inheritance, Link};
use crate::fuse::namespace::saved::{RuntimeSettings, Saved};
use crate::fuse::namespace::{Changed, TreeError};
use crate::fuse::{Namespace, Session};
use crate::instance::{Instance, InstanceError};
use crate::log::LevelControl;
use crate::reader::Store;

mod cache;
mod mounts;
mod offload;
mod reopen;
mod sharing;
mod sweeper;
mod takeover;

pub use takeover::Termination;

/// How long shutdown waits for reads in progress. The whole shutdown stays below 5 s.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long an operation waits for the previous one on the same mountpoint.
const MOUNTPOINT_LOCK_TIMEOUT: Duration = RUNTIME_REQUEST;

/// How long shutdown waits for the cache to be synced.
const SYNC_TIMEOUT: Duration = Duration::from_millis(1000);

/// A failed daemon operation.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The image cannot be opened.
    #[error(transparent)]
    Instance(Box<InstanceError>),
    /// The mountpoint is invalid, in use or not mounted.
    #[error(transparent)]
    Tree(#[from] TreeError),
    /// The filesystem type is unknown.
    #[error("invalid argument `only 'rafs' and 'passthrough_fs' are supported, but {0} was specified`")]
    FsType(String),
    /// The filesystem type is upstream's `passthrough_fs`, which is not supported.
    #[error("invalid argument `passthrough_fs is not supported by this daemon`")]
    Passthrough,
    /// Another image uses the cache directory with a different verification setting.
    #[error(
        "RAFS failed to handle request, Failed to configure device: cache directory {} is in use with chunk \
         verification switched {}: give this image another work_dir",
        dir.display(),
        if *verified { "on" } else { "off" }
    )]
    Verification {
        /// The directory.
        dir: PathBuf,
        /// Whether verification is on for it.
        verified: bool,
    },
    /// The event is not valid in the current state.
    #[error("UnexpectedEvent(\"{0}\")")]
    Unexpected(&'static str),
    /// The daemon has no mount yet.
    #[error("NotReady")]
    NotReady,
    /// Another operation on the mountpoint is still in progress.
    #[error("another operation on {0} is in progress: try again")]
    Busy(String),
    /// The operation needs a supervisor or a holder.
    #[error("Unsupported")]
    Unsupported,
    /// The log level is invalid.
    #[error("`{0}` is not a log level")]
    LogLevel(String),
    /// The FUSE mount or its takeover failed.
    #[error("could not mount at {}: {source}", mountpoint.display())]
    Kernel {
        /// The mountpoint.
        mountpoint: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
}

impl From<InstanceError> for DaemonError {
    fn from(error: InstanceError) -> Self {
        Self::Instance(Box::new(error))
    }
}

/// A daemon's startup settings.
#[derive(Debug, Clone)]
pub struct Settings {
    /// `--id`.
    pub id: Option<String>,
    /// `--supervisor`.
    pub supervisor: Option<PathBuf>,
    /// `--backend-source`.
    pub backend_source: Option<BackendSource>,
    /// The directory for the lists of files that images have in common. Without it they share none.
    pub shared_files: Option<PathBuf>,
    /// Options of the FUSE session.
    pub session: crate::fuse::session::Options,
    /// Changes the log level.
    pub log: LevelControl,
}

/// The shutdown mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// Unmount and exit.
    Stop,
    /// Exit and leave the mount to a successor.
    Leave,
}

/// A running daemon. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Daemon(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    settings: Settings,
    runtime: Handle,
    jobs: Jobs,
    namespace: Namespace,
    events: Arc<EventLog>,
    /// Connections and certificates, shared by all images.
    pools: Pools,
    state: Mutex<State>,
    stores: Mutex<HashMap<PathBuf, Store>>,
    /// By directory, for a successor.
    cache_limits: Mutex<BTreeMap<String, Limits>>,
    /// Mountpoints with an operation in progress. `changed` is notified when one ends.
    busy_mountpoints: Mutex<HashSet<String>>,
    changed: Condvar,
    dynamic: Mutex<RuntimeSettings>,
    certificates: Mutex<reopen::Certificates>,
    /// The snapshotter's responses, by mountpoint.
    responses: Mutex<BTreeMap<String, Responses>>,
    /// The connection to the holder.
    link: OnceLock<Arc<Link>>,
    /// The socket of the holder to take over from, in state READY.
    takeover_socket: Mutex<Option<PathBuf>>,
    /// Notified when the session starts.
    session_started: Notify,
    /// Whether an image has a mirror on this machine.
    has_local_mirror: AtomicBool,
    /// Starts to serve the mirror.
    offloading: Once,
    ending: CancellationToken,
}

#[derive(Debug)]
struct State {
    reported: DaemonState,
    session: Option<Arc<Session>>,
    ending: Ending,
}

impl Daemon {
    /// Creates a daemon in state INIT.
    pub fn new(settings: Settings, runtime: Handle) -> Self {
        if let Some(source) = &settings.backend_source {
            // From here on, the whole process reaches registries at the hosts that the snapshotter lists in a file.
            source.use_registry_hosts_file();
        }
        let state = State {
            reported: DaemonState::Init,
            session: None,
            ending: Ending::Stop,
        };
        let inner = Arc::new(Inner {
            settings,
            runtime,
            jobs: Jobs::default(),
            namespace: Namespace::default(),
            events: Arc::new(EventLog::default()),
            pools: Pools::default(),
            state: Mutex::new(state),
            stores: Mutex::default(),
            cache_limits: Mutex::default(),
            busy_mountpoints: Mutex::default(),
            changed: Condvar::new(),
            dynamic: Mutex::default(),
            certificates: Mutex::default(),
            responses: Mutex::default(),
            link: OnceLock::new(),
            takeover_socket: Mutex::default(),
            session_started: Notify::new(),
            has_local_mirror: AtomicBool::new(false),
            offloading: Once::new(),
            ending: CancellationToken::new(),
        });
        sweeper::start(Arc::downgrade(&inner));
        Self(inner)
    }

    /// Mounts and serves: INIT to RUNNING.
    pub fn run(&self) -> Result<(), DaemonError> {
        self.run_with(|_| ())
    }

    /// The same, with [a second connection](crate::fuse::noxattr) if that can be mounted. Blocks.
    pub fn run_with_noxattr(&self) -> Result<(), DaemonError> {
        self.run_with(|session| {
            if let Err(error) = session.mount_noxattr() {
                tracing::warn!(%error, "cannot mount the second FUSE connection; containers look files up more slowly");
            }
        })
    }

    fn run_with(&self, extend: impl FnOnce(&mut Session)) -> Result<(), DaemonError> {
        let mut state = self.state();
        if state.reported != DaemonState::Init {
            return Err(DaemonError::Unexpected("Mount"));
        }
        let options = self.0.settings.session.clone();
        let mountpoint = options.mountpoint.clone();
        let mut session = Session::mount(options, self.0.namespace.clone(), self.0.runtime.clone())
            .map_err(|source| DaemonError::Kernel { mountpoint, source })?;
        extend(&mut session);
        state.session = Some(Arc::new(session));
        state.reported = DaemonState::Running;
        self.0.session_started.notify_one();
        Ok(())
    }

    /// Handles the Start event: READY to RUNNING. Blocks until the previous daemon has exited.
    pub(crate) fn start(&self) -> Result<(), DaemonError> {
        // READY occurs only during a takeover.
        let reported = self.state().reported;
        match reported {
            DaemonState::Ready => self.finish_takeover(),
            _ => Err(DaemonError::Unexpected("Start")),
        }
    }

    /// Handles the Takeover event: loads the state from the supervisor. Blocks.
    pub(crate) fn take_over(&self) -> Result<(), DaemonError> {
        let reported = self.state().reported;
        match (reported, &self.0.settings.supervisor) {
            (DaemonState::Init, Some(supervisor)) => self.prepare_takeover(supervisor),
            (DaemonState::Init, None) => Err(DaemonError::Unsupported),
            _ => Err(DaemonError::Unexpected("Takeover")),
        }
    }

    /// Sends the state for a successor to the supervisor. Blocks.
    pub(crate) fn send_fd(&self) -> Result<(), DaemonError> {
        let reported = self.state().reported;
        match (reported, &self.0.settings.supervisor) {
            (DaemonState::Init, _) => Err(DaemonError::NotReady),
            (_, Some(supervisor)) => self.send_to_supervisor(supervisor),
            _ => Err(DaemonError::Unsupported),
        }
    }

    /// Requests shutdown, which [`Daemon::ended`] performs.
    pub fn end(&self, ending: Ending) {
        self.state().ending = ending;
        self.0.ending.cancel();
    }

    /// Returns a token that is cancelled when shutdown is requested.
    #[cfg(test)]
    pub(crate) fn ending(&self) -> CancellationToken {
        self.0.ending.clone()
    }

    /// Waits for a shutdown request or an external unmount, then shuts down within 5 s.
    pub async fn ended(&self) {
        let session = self.wait_for_session().await;
        let gone = match &session {
            Some(session) => tokio::select! {
                biased;
                () = session.ended() => {
                    tracing::info!("unmounted externally");
                    true
                }
                () = self.0.ending.cancelled() => false,
            },
            None => false,
        };

        self.0.ending.cancel();
        let ending = {
            let mut state = self.state();
            state.reported = DaemonState::Stopped;
            state.ending
        };
        for instance in self.0.namespace.all() {
            instance.stop();
        }

        // Only a stop unmounts. `Ending::Leave` keeps the mount in place for a successor.
        if let Some(session) = session
            && ending == Ending::Stop
            && !gone
        {
            session.umount(DRAIN_TIMEOUT).await;
        }

        // The holder process must learn that this exit is no crash.
        self.end_link(ending);

        // Closing a store syncs it to disk, which must not delay the exit without limit.
        let stores: Vec<Store> = self.stores().values().cloned().collect();
        let closing = tokio::task::spawn_blocking(move || {
            for store in &stores {
                store.close();
            }
        });
        if tokio::time::timeout(SYNC_TIMEOUT, closing).await.is_err() {
            tracing::warn!("cache sync timed out; its chunks are verified again at the next start");
        }
    }

    /// Runs [`Session::tune`], if there is a session.
    pub fn tune(&self) {
        let session = self.state().session.clone();
        if let Some(session) = session {
            session.tune();
        }
    }

    /// Returns the FUSE requests in progress.
    pub(crate) fn inflight(&self) -> Vec<nydusd_api::types::Inflight> {
        let session = self.state().session.clone();
        session.map(|session| session.inflight()).unwrap_or_default()
    }

    pub(crate) fn jobs(&self) -> &Jobs {
        &self.0.jobs
    }

    /// Returns the log of recent errors.
    pub(crate) fn events(&self) -> &EventLog {
        &self.0.events
    }

    /// Returns the tree of mounts.
    pub(crate) fn namespace(&self) -> &Namespace {
        &self.0.namespace
    }

    /// Changes the log level.
    pub(crate) fn set_log_level(&self, level: &str) -> Result<(), DaemonError> {
        if self.0.settings.log.set(level) {
            Ok(())
        } else {
            Err(DaemonError::LogLevel(level.to_owned()))
        }
    }

    /// Describes the daemon and, with `mounts`, its images.
    pub fn info(&self, mounts: bool) -> DaemonInfo {
        let state = self.state().reported;
        let collection = mounts && state != DaemonState::Init;
        DaemonInfo {
            version: build::info(),
            id: self.0.settings.id.clone(),
            supervisor: self
                .0
                .settings
                .supervisor
                .as_ref()
                .map(|path| path.to_string_lossy().into_owned()),
            state,
            backend_collection: collection.then(|| self.mounts()),
        }
    }

    fn mounts(&self) -> BTreeMap<String, MountInfo> {
        let describe = |instance: Arc<Instance>| {
            let info = MountInfo {
                backend_type: "Rafs".to_owned(),
                mountpoint: instance.mountpoint().to_owned(),
                mounted_time: clock::for_api(instance.mounted_at()),
                config: instance.description().config.echo(),
            };
            (instance.mountpoint().to_owned(), info)
        };
        self.0.namespace.all().into_iter().map(describe).collect()
    }

    /// Returns the runtime settings of one mount, or those of all mounts with keys of the form `mountpoint:key`.
    pub(crate) fn dynamic(&self, id: Option<&str>) -> BTreeMap<String, String> {
        let all = lock(&self.0.dynamic);
        match id {
            Some(id) => all.get(id).cloned().unwrap_or_default(),
            None => all
                .iter()
                .flat_map(|(id, values)| {
                    values
                        .iter()
                        .map(move |(key, value)| (format!("{id}:{key}"), value.clone()))
                })
                .collect(),
        }
    }

    /// Changes runtime settings of a mount. Returns false if a key is unknown, or if `id` does not select one mount.
    pub(crate) fn set_dynamic(&self, id: Option<&str>, values: &BTreeMap<String, String>) -> bool {
        const KNOWN: [&str; 4] = [
            "registry_auth",
            "local_first",
            "proxy_url",
            "dragonfly_scheduler_endpoint",
        ];
        let instance = match (id, self.0.namespace.all().as_slice()) {
            (Some(id), _) => self.0.namespace.get(id),
            (None, [only]) => Some(only.clone()),
            (None, _) => None,
        };
        let Some(instance) = instance else { return false };
        if values.keys().any(|key| !KNOWN.contains(&key.as_str())) {
            return false;
        }
        for (key, value) in values {
            instance.change(key, value);
        }

        // The values are saved, so that a successor applies them again after a failover.
        lock(&self.0.dynamic)
            .entry(instance.mountpoint().to_owned())
            .or_default()
            .extend(values.clone());
        self.0.namespace.save();
        true
    }

    /// Invalidates names in the kernel's cache.
    fn invalidate(&self, changed: &[Changed]) {
        let session = self.state().session.clone();
        if let Some(session) = session {
            session.invalidate(changed);
        }
        self.0.namespace.mark_invalidated(changed);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0.state)
    }

    fn stores(&self) -> MutexGuard<'_, HashMap<PathBuf, Store>> {
        lock(&self.0.stores)
    }
}
