//! The nydusd processes and the images that they mount.
//!
//! By default one shared daemon runs from the start and mounts each image as soon as it is pulled (`premount`). In dedicated mode, an
//! image's daemon starts when the first snapshot on the image is prepared. An image stays mounted until its bootstrap snapshot is removed,
//! with or without containers. If a daemon dies, a successor takes over its mount (`successor`).
//!
//! Concurrent requests for an image share one mount attempt. Each waits at most 19 seconds; the attempt continues, so a retry finds it
//! further along. A daemon mounts images concurrently, and only its start and stop are exclusive.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use nydusd::api::address::Address;
use nydusd::api::client::Client;
use nydusd::config::Template;
use tokio::net::UnixStream;
use tokio::sync::{RwLock, watch};
use tokio_util::sync::CancellationToken;

use crate::auth::keychain::Keychain;
use crate::auth::search::Search;
use crate::blocking;
use crate::layout::Layout;
use crate::meta::{Meta, Record};
use crate::repositories::Repositories;
use crate::status::SnapshotError;

pub mod bootstrap;
mod cache;
mod equivalents;
mod erofs;
mod error;
pub(crate) mod failures;
mod instance;
mod lower;
mod premount;
mod process;
mod recover;
mod renewal;
mod routes;
mod sources;
mod spawn;
mod successor;
pub mod template;
pub mod tls_probe;
mod upgrade;

pub use error::ServeError;
pub(crate) use lower::Lower;
pub use process::Process;
use tls_probe::TlsProbe;

/// How long a call waits for its image, including the start of nydusd. The whole call, with database and directories, has 20 s.
const SERVE_TIMEOUT: Duration = Duration::from_secs(19);

/// The limit for one mount or unmount request to nydusd.
const API_TIMEOUT: Duration = Duration::from_secs(5);

/// Name of the daemon that serves all images.
const SHARED: &str = "shared";

/// How images are assigned to daemons.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// One daemon for all images.
    Shared,
    /// One daemon per image.
    Dedicated,
}

/// The policy for a daemon that dies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recovery {
    /// A successor takes over while reads wait. If that fails, the daemon is restarted and its images are remounted.
    Restart,
    /// The daemon is restarted only when one of its images is requested.
    None,
}

/// The settings of all daemons.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The program.
    pub nydusd: PathBuf,
    /// How images are assigned to daemons.
    pub mode: Mode,
    /// The policy for a daemon that dies.
    pub recovery: Recovery,
    /// The number of FUSE threads; `None` uses nydusd's default.
    pub threads: Option<u32>,
    /// nydusd's log level.
    pub log_level: String,
    /// The size at which nydusd rotates its log, in MB; 0 disables rotation.
    pub log_rotation: u64,
    /// Whether daemons stop with the snapshotter.
    pub end_on_close: bool,
    /// The blob cache directory.
    pub work_dir: PathBuf,
    /// Whether to skip the verification of registry certificates.
    pub skip_verify: bool,
    /// kubelet's pull secrets.
    pub keychain: Keychain,
}

/// UID and GID of an image's root directory.
type Owner = (u32, u32);

type MountAttempt = Shared<BoxFuture<'static, Result<Owner, Arc<ServeError>>>>;

/// All daemons of one root. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Daemons {
    inner: Arc<Inner>,
}

struct Inner {
    layout: Layout,
    settings: Settings,
    template: Template,
    meta: Arc<Meta>,
    /// Differs from the settings if images of the other mode were still mounted at startup.
    mode: Mutex<Mode>,
    /// The program of the settings, or that of the last upgrade.
    program: Mutex<PathBuf>,
    daemons: Mutex<HashMap<String, Arc<Daemon>>>,
    attempts: Mutex<HashMap<u64, MountAttempt>>,
    /// The credentials that the registry rejected, by image.
    rejected_credentials: Mutex<HashMap<u64, Search>>,
    tried_credentials: sources::TriedCredentials,
    outlines: sources::Outlines,
    repositories: Arc<Repositories>,
    tls_probe: TlsProbe,
    erofs: erofs::ErofsMounts,
    /// Signals that a daemon may have to be told something about its cache.
    unreported: watch::Sender<()>,
    closing: CancellationToken,
}

impl std::fmt::Debug for Inner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The template may hold credentials.
        f.debug_struct("Daemons").field("settings", &self.settings).finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    All,
    One(u64),
}

/// One nydusd, running or not.
#[derive(Debug)]
struct Daemon {
    name: String,
    serves: Scope,
    mountpoint: PathBuf,
    socket: PathBuf,
    /// Held exclusively to start or stop the daemon, and shared to mount or unmount an image.
    op_lock: Arc<RwLock<()>>,
    state: Mutex<State>,
}

/// The mutable state of a daemon. Its lock is held only briefly.
#[derive(Debug, Default)]
struct State {
    process: Option<Process>,
    mounted: HashMap<u64, Owner>,
    reported: cache::Reported,
    watched: bool,
    /// A different program is installed, but could not take over.
    outdated: bool,
}

impl Daemon {
    fn alive(&self) -> bool {
        self.lock().process.as_ref().is_some_and(Process::alive)
    }

    /// Returns the owner of an image's root, if a running process has the image mounted.
    fn serving(&self, image: u64) -> Option<Owner> {
        let state = self.lock();
        let owner = state.mounted.get(&image)?;
        state.process.as_ref()?.alive().then_some(*owner)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    /// Returns an image's mountpoint in nydusd's API.
    fn path_of(&self, image: u64) -> String {
        if self.serves == Scope::All { format!("/{image}") } else { "/".to_owned() }
    }

    fn client(&self) -> Client {
        Client::new(&self.socket).with_timeout(API_TIMEOUT)
    }

    /// Returns the process that listens on the socket.
    async fn server(&self) -> Option<i32> {
        let connection = UnixStream::connect(Address::of(&self.socket).ok()?.path()).await.ok()?;
        connection.peer_cred().ok()?.pid()
    }
}

/// The status of a daemon, for the system API and metrics.
#[derive(Debug, Clone)]
pub struct Report {
    /// The daemon's name.
    pub name: String,
    /// Its process ID, if it is running.
    pub pid: Option<i32>,
    /// Its API socket.
    pub socket: PathBuf,
    /// Its mountpoint.
    pub mountpoint: PathBuf,
    /// The bootstrap snapshots that it serves.
    pub images: Vec<u64>,
}

impl Daemons {
    /// Starts nothing; [`Daemons::begin_recovery`] finds the daemons of the previous run.
    pub fn new(layout: Layout, settings: Settings, template: Template, meta: Arc<Meta>) -> Self {
        let (mode, program) = (Mutex::new(settings.mode), Mutex::new(settings.nydusd.clone()));
        let tls_probe = TlsProbe::new(&template, settings.skip_verify);
        let repositories = Arc::new(Repositories::new(meta.clone(), settings.keychain.clone()));
        let inner = Inner {
            layout,
            settings,
            template,
            meta,
            mode,
            program,
            daemons: Mutex::default(),
            attempts: Mutex::default(),
            rejected_credentials: Mutex::default(),
            tried_credentials: sources::TriedCredentials::default(),
            outlines: sources::Outlines::default(),
            repositories,
            tls_probe,
            erofs: erofs::ErofsMounts::default(),
            unreported: watch::Sender::default(),
            closing: CancellationToken::new(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Mounts the image of the bootstrap snapshot `record` if necessary, and returns the owner of its root.
    ///
    /// # Errors
    /// `Unavailable` if nydusd does not start or the mount takes more than 19 seconds; otherwise the image's error.
    pub async fn serve(&self, record: &Record) -> Result<Owner, SnapshotError> {
        let image = record.id;
        let refused = self.inner.tls_probe.refuses(&record.labels);
        let served = async {
            if let Some(owner) = self.inner.daemon_of(image).and_then(|daemon| daemon.serving(image)) {
                return Ok(Ok(owner));
            }
            tokio::time::timeout(SERVE_TIMEOUT, self.inner.attempt(record)).await
        };
        let (refused, served) = tokio::join!(refused, served);
        if let Some(reason) = refused
            && self.inner.alternatives(record.clone()).await?.is_empty()
        {
            return Err(SnapshotError::Image(format!("image of snapshot {image}: {reason}")));
        }
        match served {
            Ok(Ok(owner)) => Ok(owner),
            Ok(Err(error)) => Err(error.status(image)),
            Err(_) => Err(SnapshotError::Unavailable(format!(
                "mount of snapshot {image} timed out after {} s and continues in the background: retry, or check \
                 nydusd's log",
                SERVE_TIMEOUT.as_secs()
            ))),
        }
    }

    /// Starts the TLS probe for an image that is being pulled, so that no container waits for it.
    pub fn expect(&self, image: &str) {
        self.inner.tls_probe.ask(image);
    }

    /// Unmounts the image of a removed bootstrap snapshot. [`Daemons::release_orphans`] retries after a failure.
    pub async fn release(&self, image: u64) {
        self.inner.outlines.forget(image);
        self.inner.sweep_erofs().await;
        if let Err(error) = self.inner.unmount(image).await {
            tracing::warn!(image, %error, "cannot unmount unused image");
        }
    }

    /// Unmounts images whose bootstrap snapshot is gone.
    pub async fn release_orphans(&self) {
        let meta = self.inner.meta.clone();
        let found = blocking::spawn(move || -> Result<Vec<u64>, SnapshotError> {
            let mut orphans = Vec::new();
            for instance in meta.instances()? {
                if meta.by_id(instance.id)?.is_none() {
                    orphans.push(instance.id);
                }
            }
            Ok(orphans)
        })
        .await;
        match found {
            Ok(Ok(orphans)) => {
                for image in orphans {
                    self.release(image).await;
                }
            }
            Ok(Err(error)) => tracing::warn!(error = error.full_text(), "cannot list unused images"),
            Err(error) => tracing::warn!(%error, "cannot list unused images"),
        }
    }

    /// Returns the status of all daemons, sorted by name.
    pub fn report(&self) -> Vec<Report> {
        let daemons = self.inner.daemons.lock().expect("not poisoned");
        let mut reports: Vec<Report> = daemons
            .values()
            .map(|daemon| {
                let state = daemon.lock();
                let mut images: Vec<u64> = state.mounted.keys().copied().collect();
                images.sort_unstable();
                Report {
                    name: daemon.name.clone(),
                    pid: state.process.as_ref().filter(|process| process.alive()).map(|process| process.pid()),
                    socket: daemon.socket.clone(),
                    mountpoint: daemon.mountpoint.clone(),
                    images,
                }
            })
            .collect();
        reports.sort_by(|one, other| one.name.cmp(&other.name));
        reports
    }

    /// Stops monitoring. Daemons keep running, unless they have no image or `end_on_close` is set.
    pub async fn close(&self) {
        self.inner.closing.cancel();
        if self.inner.settings.end_on_close
            && let Err(error) = self.inner.blocking(|inner| inner.unmount_erofs(|_| Ok(None))).await
        {
            tracing::warn!(error = error.full_text(), "cannot unmount EROFS mounts");
        }
        let daemons: Vec<_> = {
            let daemons = self.inner.daemons.lock().expect("not poisoned");
            daemons.values().cloned().collect()
        };
        for daemon in daemons {
            let ends = || self.inner.settings.end_on_close || !self.inner.is_used(&daemon);
            if ends() {
                let _guard = daemon.op_lock.write().await;
                if ends() {
                    spawn::stop(&daemon).await;
                }
            }
        }
    }
}

impl Inner {
    /// Starts to mount an image, or joins the running attempt.
    fn attempt(self: &Arc<Self>, record: &Record) -> MountAttempt {
        let image = record.id;
        let mut attempts = self.attempts.lock().expect("not poisoned");
        if let Some(running) = attempts.get(&image) {
            return running.clone();
        }
        let inner = self.clone();
        let record = record.clone();
        // A separate task, so that it outlives the call that started it.
        let task = tokio::spawn(async move {
            let result = inner.mount(&record).await.map_err(Arc::new);
            inner.attempts.lock().expect("not poisoned").remove(&record.id);
            result
        });
        let joined =
            task.map(|ended| ended.unwrap_or_else(|error| Err(Arc::new(ServeError::Records(error.to_string())))));
        let attempt = joined.boxed().shared();
        attempts.insert(image, attempt.clone());
        attempt
    }

    /// Whether an image is recorded for the daemon; true if the database cannot be read.
    fn is_used(&self, daemon: &Daemon) -> bool {
        match self.meta.instances() {
            Ok(instances) => instances.iter().any(|instance| instance.daemon == daemon.name),
            Err(error) => {
                tracing::warn!(error = error.full_text(), "cannot check whether nydusd is in use");
                true
            }
        }
    }

    fn mode(&self) -> Mode {
        *self.mode.lock().expect("not poisoned")
    }

    fn name_for(&self, image: u64) -> String {
        match self.mode() {
            Mode::Shared => SHARED.to_owned(),
            Mode::Dedicated => format!("image-{image}"),
        }
    }

    fn daemon_of(&self, image: u64) -> Option<Arc<Daemon>> {
        let name = self.name_for(image);
        self.daemons.lock().expect("not poisoned").get(&name).cloned()
    }

    /// Returns the daemon with this name, and registers it if it is new.
    fn daemon(&self, name: &str) -> Arc<Daemon> {
        let mut daemons = self.daemons.lock().expect("not poisoned");
        let known = daemons.entry(name.to_owned()).or_insert_with(|| {
            let serves = match name.strip_prefix("image-").and_then(|number| number.parse().ok()) {
                Some(image) => Scope::One(image),
                None => Scope::All,
            };
            let mountpoint = match serves {
                Scope::All => self.layout.mounts(),
                Scope::One(image) => self.layout.rafs(image),
            };
            Arc::new(Daemon {
                name: name.to_owned(),
                serves,
                mountpoint,
                socket: self.layout.api_socket(name),
                op_lock: Arc::default(),
                state: Mutex::default(),
            })
        });
        known.clone()
    }
}
