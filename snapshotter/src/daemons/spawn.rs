//! Starts and stops one nydusd.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_control::launch::{self, Launch, Service};
use nydus_host::mounts::is_mounted;
use nydus_host::private;
use nydusd::backend_source::BACKEND_SOURCE;
use nydusd::{activation, failover};

use super::{Daemon, Inner, Process, Recovery, Scope, ServeError, successor};
use crate::daemons::bootstrap;

const START_TIMEOUT: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long a daemon may take to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

impl Inner {
    /// Starts a daemon whose process is gone, and removes its stale mount and socket. The caller holds its `op_lock`.
    pub(super) async fn start(self: &Arc<Self>, daemon: &Arc<Daemon>) -> Result<(), ServeError> {
        if self.adopt_successor(daemon).await {
            self.watch(daemon);
            return Ok(());
        }
        self.log_lost_containers(daemon);
        {
            let mut state = daemon.lock();
            state.process = None;
            state.mounted.clear();
        }
        clear(daemon)?;
        let log = self.layout.daemon_log(&daemon.name);
        private_directory(&daemon.mountpoint)?;
        for file in [&log, &daemon.socket] {
            private_directory(file.parent().expect("the path has a parent"))?;
        }
        private_directory(&self.settings.work_dir)?;

        let program = self.program();
        let mut launch = Launch::new(&program, &daemon.mountpoint);
        launch.log_level(&self.settings.log_level);
        if let Scope::One(image) = daemon.serves {
            let found = bootstrap::find(&self.layout.upper(image))?;
            launch.image(&found.path, &self.layout.image_config(&daemon.name, image));
        }
        let command = launch.command();
        // At shutdown systemd spares processes whose name starts with `@`. nydusd exits once the containers that read through it have
        // exited and its mount is gone.
        let mut name = std::ffi::OsString::from("@");
        name.push(&program);
        command.arg0(name);
        if let Some(threads) = self.settings.threads {
            command.arg("--thread-num").arg(threads.to_string());
        }
        let source = format!("{}/api/v1/daemons/{}/backend", self.layout.own_socket().display(), daemon.name);
        command.env(BACKEND_SOURCE, source);
        for variable in activation::VARIABLES {
            command.env_remove(variable);
        }
        match self.settings.recovery {
            Recovery::Restart => command.env(failover::VARIABLE, failover::ON),
            Recovery::None => command.env_remove(failover::VARIABLE),
        };

        let service = Service {
            socket: &daemon.socket,
            log: &log,
            log_rotation: self.settings.log_rotation,
            start_timeout: START_TIMEOUT,
        };
        let failed = |why: String| ServeError::Start { program: program.clone(), why };
        let mut child =
            launch.detached(&service, successor::stop_holder(daemon)).await.map_err(|error| match error {
                launch::Error::Log { path, error } => ServeError::io("opening", &path)(error),
                other => failed(other.to_string()),
            })?;
        let pid =
            child.id().and_then(|pid| i32::try_from(pid).ok()).ok_or_else(|| failed("it exited immediately".into()))?;
        daemon.lock().process = Process::find(pid);
        tracing::info!(daemon = daemon.name, pid, "nydusd started");
        // Reaps the child, which would otherwise stay a zombie.
        tokio::spawn(async move {
            let ended = child.wait().await;
            tracing::debug!(pid, ?ended, "nydusd stopped");
        });
        self.watch(daemon);
        Ok(())
    }
}

/// Stops an unused daemon and removes its mount. The caller holds its `op_lock`.
pub(super) async fn stop(daemon: &Daemon) {
    let process = {
        let mut state = daemon.lock();
        state.mounted.clear();
        state.process.take()
    };
    if let Some(process) = process.filter(Process::alive) {
        // With a holder, SIGTERM only pauses the service if a container is left.
        successor::query_holder(daemon, failover::HolderClient::close).await;
        let error = kill(Pid::from_raw(process.pid()), Signal::SIGTERM).err().map(tracing::field::display);
        tracing::info!(daemon = daemon.name, pid = process.pid(), error, "stopping nydusd");
        let started = tokio::time::Instant::now();
        while process.alive() && started.elapsed() < STOP_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        if process.alive() {
            successor::stop_holder(daemon).await;
            let killed = kill(Pid::from_raw(process.pid()), Signal::SIGKILL);
            tracing::warn!(daemon = daemon.name, ?killed, "nydusd did not stop in time and was killed");
        }
    }
    // A daemon that has just died may have a successor.
    successor::stop_holder(daemon).await;
    if let Err(error) = clear(daemon) {
        tracing::warn!(daemon = daemon.name, %error, "cannot clean up after stopped nydusd");
    }
}

/// Removes the mount and socket of a dead daemon without a successor. Files that containers have open return errors from then on.
pub(super) fn clear(daemon: &Daemon) -> Result<(), ServeError> {
    // Mounts may be stacked after an interrupted start.
    while is_mounted(&daemon.mountpoint).map_err(ServeError::io("reading the mounts for", &daemon.mountpoint))? {
        umount2(&daemon.mountpoint, MntFlags::MNT_DETACH)
            .map_err(|error| ServeError::io("unmounting", &daemon.mountpoint)(error.into()))?;
        tracing::info!(path = %daemon.mountpoint.display(), "detaching stale mount");
    }
    match fs::remove_file(&daemon.socket) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(ServeError::io("removing", &daemon.socket)(error)),
        _ => Ok(()),
    }
}

fn private_directory(path: &Path) -> Result<(), ServeError> {
    private::create_dir(path).map_err(ServeError::io("creating", path))
}
