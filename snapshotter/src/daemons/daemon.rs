//! One nydusd: its start, its stop, its failover and its upgrade.
//!
//! The holder of a dead nydusd starts a successor by itself: the mount stays, and reads wait. So
//! the holder is queried before a dead daemon is restarted. A mount without a server is never accessed, because the
//! access would block.
//!
//! For an upgrade, the holder starts the new program and hands over to it, or rolls back if it fails to serve. No
//! program file is changed.

use std::collections::HashMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io};

use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_control::address::Address;
use nydus_control::launch::{self, Launch, Service};
use nydus_control::timeouts::RUNTIME_REQUEST;
use nydus_host::activation;
use nydus_host::input::if_exists;
use nydus_host::mounts::is_mounted;
use nydus_host::private;
use nydus_host::sync::lock;
use nydus_node::layout::Layout;
use nydusd_api::backend_source::BACKEND_SOURCE;
use nydusd_api::client::{Client, ClientError};
use nydusd_api::holder::{self, HolderClient, HolderStatus, Takeover};
use nydusd_api::types::{DaemonInfo, DaemonState};
use tokio::net::UnixStream;
use tokio::sync::{RwLock, watch};

use super::{Owner, Process, Recovery, ServeError, Settings, bootstrap, cache, process};
use crate::blocking;
use crate::meta::{Instance, Meta, Record};
use crate::status::SnapshotError;

/// How long a daemon may take to exit after SIGTERM, and how often that is checked.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often the holder is polled for a successor.
const HOLDER_POLL: Duration = Duration::from_millis(10);
const HOLDER_STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a call is retried after nydusd died during it.
const MAX_RETRIES: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    All,
    One(u64),
}

/// One nydusd, running or not.
#[derive(Debug)]
pub(super) struct Daemon {
    pub(super) name: String,
    pub(super) serves: Scope,
    pub(super) mountpoint: PathBuf,
    pub(super) socket: PathBuf,
    /// Held exclusively to start or stop the daemon, and shared to mount or unmount an image.
    pub(super) op_lock: Arc<RwLock<()>>,
    state: Mutex<State>,
    /// Signals that it may have to be told something about its cache.
    unreported: watch::Sender<()>,
}

/// The mutable state of a daemon. Its lock is held only briefly.
#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) process: Option<Process>,
    pub(super) mounted: HashMap<u64, Owner>,
    pub(super) reported: cache::Reported,
    pub(super) watched: bool,
    /// A different program is installed, but could not take over.
    pub(super) outdated: bool,
}

impl Daemon {
    pub(super) fn new(name: &str, layout: &Layout, unreported: watch::Sender<()>) -> Self {
        let serves = match name.strip_prefix("image-").and_then(|number| number.parse().ok()) {
            Some(image) => Scope::One(image),
            None => Scope::All,
        };
        let mountpoint = match serves {
            Scope::All => layout.mounts(),
            Scope::One(image) => layout.rafs(image),
        };
        Self {
            name: name.to_owned(),
            serves,
            mountpoint,
            socket: layout.api_socket(name),
            op_lock: Arc::default(),
            state: Mutex::default(),
            unreported,
        }
    }

    pub(super) fn alive(&self) -> bool {
        self.lock().process.as_ref().is_some_and(Process::alive)
    }

    /// Returns the owner of an image's root, if a running process has the image mounted.
    pub(super) fn serving(&self, image: u64) -> Option<Owner> {
        let state = self.lock();
        let owner = state.mounted.get(&image)?;
        state.process.as_ref()?.alive().then_some(*owner)
    }

    pub(super) fn lock(&self) -> std::sync::MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Returns an image's mountpoint in nydusd's API.
    pub(super) fn path_of(&self, image: u64) -> String {
        if self.serves == Scope::All {
            format!("/{image}")
        } else {
            "/".to_owned()
        }
    }

    /// Returns a client that outwaits a slow daemon. The holder kills one that hangs, which ends the call.
    pub(super) fn client(&self) -> Client {
        Client::new(&self.socket).with_timeout(RUNTIME_REQUEST)
    }

    /// Returns the process that listens on the socket.
    pub(super) async fn server(&self) -> Option<i32> {
        let connection = UnixStream::connect(Address::of(&self.socket).ok()?.path()).await.ok()?;
        connection.peer_cred().ok()?.pid()
    }

    /// Notes that a daemon serves an image, and reports its containers.
    pub(super) fn set_mounted(&self, image: u64, owner: Owner) {
        let mut state = self.lock();
        state.mounted.insert(image, owner);
        state.reported.images.remove(&image);
        self.unreported.send_replace(());
    }

    /// Reports everything again, to a new process.
    pub(super) fn report_all(&self) {
        self.lock().reported = cache::Reported::default();
        self.unreported.send_replace(());
    }

    /// Starts a process in place of one that is gone, and removes its stale mount and socket. The caller holds
    /// `op_lock`.
    pub(super) async fn spawn(&self, program: &Path, layout: &Layout, settings: &Settings) -> Result<(), ServeError> {
        {
            let mut state = self.lock();
            state.process = None;
            state.mounted.clear();
        }
        self.clear()?;
        let log = layout.daemon_log(&self.name);
        private_directory(&self.mountpoint)?;
        for file in [&log, &self.socket] {
            private_directory(file.parent().expect("the path has a parent"))?;
        }
        private_directory(&settings.work_dir)?;

        let launch = self.launch(program, layout, settings)?;

        let service = Service {
            socket: &self.socket,
            log: &log,
            log_rotation: settings.log_rotation,
            start_timeout: RUNTIME_REQUEST,
        };
        let failed = |why: String| ServeError::Start {
            program: program.to_owned(),
            why,
        };

        // `stop_holder` runs only if the start times out, because the holder process would restart the killed nydusd.
        let mut child = launch
            .detached(&service, self.stop_holder())
            .await
            .map_err(|error| match error {
                launch::Error::Log { path, error } => ServeError::io("opening", &path)(error),
                other => failed(other.to_string()),
            })?;
        let pid = child
            .id()
            .and_then(|pid| i32::try_from(pid).ok())
            .ok_or_else(|| failed("it exited immediately".into()))?;
        self.lock().process = Process::find(pid);
        tracing::info!(daemon = self.name, pid, "nydusd started");
        // Reaps the child, which would otherwise stay a zombie.
        tokio::spawn(async move {
            let ended = child.wait().await;
            tracing::debug!(pid, ?ended, "nydusd stopped");
        });
        Ok(())
    }

    /// Returns nydusd's command line and environment.
    fn launch(&self, program: &Path, layout: &Layout, settings: &Settings) -> Result<Launch, ServeError> {
        let mut launch = Launch::new(program, &self.mountpoint);
        launch.log_level(&settings.log_level);
        if let Scope::One(image) = self.serves {
            let found = bootstrap::find(&layout.upper(image))?;
            launch.image(&found.path, &layout.image_config(&self.name, image));
        }
        let command = launch.command();
        // At shutdown systemd spares processes whose name starts with `@`. nydusd exits once the containers that read
        // through it have exited and its mount is gone.
        let mut name = std::ffi::OsString::from("@");
        name.push(program);
        command.arg0(name);
        if let Some(threads) = settings.threads {
            command.arg("--thread-num").arg(threads.to_string());
        }

        // nydusd asks there for new credentials, and for other sources of an image.
        let source = format!("{}/api/v1/daemons/{}/backend", layout.own_socket().display(), self.name);
        command.env(BACKEND_SOURCE, source);

        // A dedicated daemon stops the requests for attributes by itself.
        if self.serves == Scope::All {
            command.env(nydusd_api::mount::NOXATTR_VARIABLE, "on");
        }

        // systemd's socket activation is meant for the snapshotter alone.
        for variable in activation::VARIABLES {
            command.env_remove(variable);
        }
        match settings.recovery {
            Recovery::Restart => command.env(holder::VARIABLE, holder::ON),
            Recovery::None => command.env_remove(holder::VARIABLE),
        };
        Ok(launch)
    }

    /// Stops an unused daemon and removes its mount. The caller holds its `op_lock`.
    pub(super) async fn stop(&self) {
        let process = {
            let mut state = self.lock();
            state.mounted.clear();
            state.process.take()
        };
        if let Some(process) = process.filter(Process::alive) {
            // The holder process keeps the mount open for containers, so with it SIGTERM would only pause the service.
            self.query_holder(HolderClient::close).await;
            let error = kill(Pid::from_raw(process.pid()), Signal::SIGTERM)
                .err()
                .map(tracing::field::display);
            tracing::info!(daemon = self.name, pid = process.pid(), error, "stopping nydusd");
            let started = tokio::time::Instant::now();
            while process.alive() && started.elapsed() < STOP_TIMEOUT {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            if process.alive() {
                self.stop_holder().await;
                let killed = kill(Pid::from_raw(process.pid()), Signal::SIGKILL);
                tracing::warn!(
                    daemon = self.name,
                    ?killed,
                    "nydusd did not stop in time and was killed"
                );
            }
        }
        // A daemon that has just died may have a successor.
        self.stop_holder().await;
        if let Err(error) = self.clear() {
            tracing::warn!(daemon = self.name, %error, "cannot clean up after stopped nydusd");
        }
    }

    /// Removes the mount and socket of a dead daemon without a successor. Files that containers have open return errors
    /// from then on.
    fn clear(&self) -> Result<(), ServeError> {
        // Mounts may be stacked after an interrupted start.
        while is_mounted(&self.mountpoint).map_err(ServeError::io("reading the mounts for", &self.mountpoint))? {
            umount2(&self.mountpoint, MntFlags::MNT_DETACH)
                .map_err(|error| ServeError::io("unmounting", &self.mountpoint)(error.into()))?;
            tracing::info!(path = %self.mountpoint.display(), "detaching stale mount");
        }
        if_exists(fs::remove_file(&self.socket)).map_err(ServeError::io("removing", &self.socket))?;
        Ok(())
    }

    /// Returns the process behind a daemon's socket, if it is usable.
    pub(super) async fn adopt(&self) -> Option<Process> {
        let pid = self.server().await?;
        let state = self.client().info().await.map(|info| info.state);
        if state.as_ref().is_err_and(ClientError::is_lost) {
            // It died during the request, and may have a successor.
            return None;
        }
        let usable = matches!(state, Ok(DaemonState::Running)) && is_mounted(&self.mountpoint).unwrap_or(false);
        if !usable {
            // It listens on a socket below the root, so it belongs to this snapshotter and may be stopped.
            let why = match state {
                Ok(DaemonState::Running) => "its mount is gone".to_owned(),
                Ok(state) => format!("its state is {state:?}"),
                Err(error) => error.to_string(),
            };
            tracing::warn!(daemon = self.name, pid, why, "running nydusd is unusable; replacing it");
            self.lock().process = Process::find(pid);
            self.stop().await;
            return None;
        }
        Process::find(pid)
    }

    /// Waits for the successor of a dead daemon, and adopts it. Returns false if no holder has its mount. The holder is
    /// the process that keeps the mount open, and starts the successor.
    pub(super) async fn adopt_successor(&self) -> bool {
        let mut unresponsive_since = None;
        loop {
            let status = self.query_holder(HolderClient::status).await;
            let process = match &status {
                Some(status) => status.pid.filter(|_| status.serving).and_then(Process::find),
                // A holder exits when it gives up. One that died is replaced by the running nydusd.
                None if !process::serves(&self.socket) => return false,
                None => self.server().await.and_then(Process::find),
            };
            if let Some(process) = process
                && let Ok(info) = self.client().info().await
                && info.state == DaemonState::Running
            {
                let known = self.lock().process.replace(process);
                // The new process must be told the cache limits and the images in use.
                self.report_all();
                let upgraded = status.is_some_and(|status| status.takeover == Takeover::Upgrade);
                let lost = self.forget_lost(&info);
                if !lost.is_empty() {
                    tracing::error!(
                        daemon = self.name,
                        images = ?lost,
                        "the new nydusd cannot open these images: their containers get I/O errors while it \
                         retries, see its log"
                    );
                } else if known != Some(process) && !upgraded {
                    tracing::warn!(
                        daemon = self.name,
                        pid = process.pid(),
                        "nydusd failover completed; containers keep running"
                    );
                }
                return true;
            }

            // Starting another nydusd takes the files from all containers, so a slow one is waited for.
            // The timeout does not run while a holder answers and has no serving nydusd yet.
            if status.is_some() && process.is_none() {
                unresponsive_since = None;
            } else if unresponsive_since
                .get_or_insert_with(tokio::time::Instant::now)
                .elapsed()
                > RUNTIME_REQUEST
            {
                return false;
            }
            tokio::time::sleep(HOLDER_POLL).await;
        }
    }

    /// Forgets and returns the images that a successor does not serve. The next container on one of them retries the
    /// mount.
    fn forget_lost(&self, info: &DaemonInfo) -> Vec<u64> {
        let is_served = |image| {
            info.backend_collection
                .as_ref()
                .is_none_or(|mounts| mounts.contains_key(&self.path_of(image)))
        };
        self.lock()
            .mounted
            .extract_if(|image, _| !is_served(*image))
            .map(|(image, _)| image)
            .collect()
    }

    /// Calls a daemon, and retries if it dies during the call. A retry is safe: nydusd reports an operation that is
    /// already done.
    pub(super) async fn call<F: Future<Output = Result<(), ClientError>>>(
        &self,
        call: impl Fn(Client) -> F,
    ) -> Result<(), ClientError> {
        let mut result = call(self.client()).await;
        for _ in 0..MAX_RETRIES {
            let died = result.as_ref().is_err_and(ClientError::is_lost);
            if !died || !self.adopt_successor().await {
                break;
            }
            result = call(self.client()).await;
        }
        result
    }

    /// Replaces a daemon's program. Reads of containers wait meanwhile.
    pub(super) async fn replace(&self, program: &Path) -> Result<(), String> {
        self.client().check_upgrade().await?;
        let holder = HolderClient::of(&self.socket);
        let program = program.to_path_buf();
        let replaced = blocking::spawn(move || holder.upgrade(&program)).await;
        replaced
            .map_err(|error| error.to_string())?
            .map_err(|error| error.to_string())?;
        if self.adopt_successor().await {
            Ok(())
        } else {
            Err("nydusd exited after the upgrade".to_owned())
        }
    }

    /// Whether the daemon runs a different file than `program`. A wrapper script is compared by version only.
    pub(super) async fn is_another_build(&self, program: &Path) -> bool {
        let Some(pid) = self.server().await else {
            return true;
        };
        let program = program.to_owned();
        let compared = blocking::spawn(move || {
            let mut magic = [0; 2];
            fs::File::open(&program)?.read_exact(&mut magic)?;
            Ok(magic != *b"#!" && !holder::runs(pid, &program)?)
        });
        compared
            .await
            .map_err(io::Error::other)
            .flatten()
            .unwrap_or_else(|error| {
                tracing::warn!(daemon = self.name, %error, "cannot compare the running nydusd with the installed one");
                false
            })
    }

    /// Stops a daemon's holder and kills its nydusd, so that no successor takes over.
    async fn stop_holder(&self) {
        let started = tokio::time::Instant::now();
        while started.elapsed() < HOLDER_STOP_TIMEOUT {
            let Some(status) = self.query_holder(HolderClient::close).await else {
                return;
            };
            if let Some(process) = status.pid.and_then(Process::find) {
                let killed = kill(Pid::from_raw(process.pid()), Signal::SIGKILL);
                tracing::debug!(
                    daemon = self.name,
                    pid = process.pid(),
                    ?killed,
                    "killing unused nydusd"
                );
            }
            tokio::time::sleep(HOLDER_POLL).await;
        }
        tracing::warn!(daemon = self.name, "nydus-holder did not stop in time");
    }

    /// Sends a request to a daemon's holder; `None` if there is no holder.
    pub(super) async fn query_holder(
        &self,
        request: impl FnOnce(&HolderClient) -> io::Result<HolderStatus> + Send + 'static,
    ) -> Option<HolderStatus> {
        let holder = HolderClient::of(&self.socket);
        match blocking::spawn(move || request(&holder)).await {
            Ok(Ok(status)) => Some(status),
            Ok(Err(error)) => {
                tracing::debug!(daemon = self.name, %error, "nydus-holder unreachable");
                None
            }
            Err(error) => {
                tracing::warn!(daemon = self.name, %error, "cannot query nydus-holder");
                None
            }
        }
    }
}

/// Returns the image that the daemon `name` has at `mountpoint`.
pub(super) fn image_at(meta: &Meta, name: &str, mountpoint: &str) -> Result<Option<(Instance, Record)>, SnapshotError> {
    // A dedicated daemon mounts its image at its root.
    let number = mountpoint.trim_matches('/');
    let number = if number.is_empty() {
        name.strip_prefix("image-").unwrap_or_default()
    } else {
        number
    };
    let Ok(image) = number.parse::<u64>() else {
        return Ok(None);
    };
    let instance = meta.instance(image)?.filter(|instance| instance.daemon == name);
    Ok(instance.zip(meta.by_id(image)?))
}

fn private_directory(path: &Path) -> Result<(), ServeError> {
    private::create_dir(path).map_err(ServeError::io("creating", path))
}
