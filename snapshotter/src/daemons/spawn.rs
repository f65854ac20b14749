//! Starts and stops one nydusd.

use std::fs;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_host::private;
use nydusd::api::types::DaemonState;
use nydusd::backend_source::BACKEND_SOURCE;
use nydusd::{activation, failover};
use tokio::process::Command;

use super::{Daemon, Inner, Process, Recovery, Scope, ServeError, successor};
use crate::daemons::bootstrap;
use crate::mountinfo::is_mounted;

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
        let output =
            private::options().create(true).append(true).open(&log).map_err(ServeError::io("opening", &log))?;
        let errors = output.try_clone().map_err(ServeError::io("opening", &log))?;

        let program = self.program();
        let mut command = Command::new(&program);
        // At shutdown systemd spares processes whose name starts with `@`. nydusd exits once the containers that read through it have
        // exited and its mount is gone.
        let mut name = std::ffi::OsString::from("@");
        name.push(&program);
        command.arg0(name).arg("fuse");
        if let Some(threads) = self.settings.threads {
            command.arg("--thread-num").arg(threads.to_string());
        }
        command.arg("--mountpoint").arg(&daemon.mountpoint).arg("--apisock").arg(&daemon.socket);
        command.arg("--log-level").arg(&self.settings.log_level).arg("--log-file").arg(&log);
        if self.settings.log_rotation > 0 {
            command.arg("--log-rotation-size").arg(self.settings.log_rotation.to_string());
        }
        if let Scope::One(image) = daemon.serves {
            let found = bootstrap::find(&self.layout.upper(image))?;
            command.arg("--bootstrap").arg(found.path);
            command.arg("--config").arg(self.layout.image_config(&daemon.name, image));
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
        // A separate process group: Ctrl-C must stop only the snapshotter, because containers outlive it.
        command.stdin(Stdio::null()).stdout(output).stderr(errors).process_group(0);
        let failed = |why: String| ServeError::Start { program: program.clone(), why };
        let mut child = command.spawn().map_err(|error| failed(error.to_string()))?;
        let pid =
            child.id().and_then(|pid| i32::try_from(pid).ok()).ok_or_else(|| failed("it exited immediately".into()))?;

        let started = tokio::time::Instant::now();
        let client = daemon.client().with_timeout(Duration::from_secs(1));
        loop {
            if let Ok(Some(status)) = child.try_wait() {
                return Err(failed(format!("it exited with {status}; {}", last_line(&log))));
            }
            match client.info().await {
                Ok(info) if info.state == DaemonState::Running => break,
                _ if started.elapsed() < START_TIMEOUT => tokio::time::sleep(POLL_INTERVAL).await,
                _ => {
                    successor::stop_holder(daemon).await;
                    let ended = child.kill().await;
                    tracing::debug!(?ended, pid, "killing nydusd, which did not become ready");
                    return Err(failed(format!("not ready after {} s; {}", START_TIMEOUT.as_secs(), last_line(&log))));
                }
            }
        }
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

/// Describes the last line of a log, for an error message.
fn last_line(log: &Path) -> String {
    const TAIL: u64 = 2048;
    let mut end = Vec::new();
    let read = nydus_host::input::open(log).and_then(|(mut file, size)| {
        file.seek(SeekFrom::Start(size.saturating_sub(TAIL)))?;
        file.take(TAIL).read_to_end(&mut end)
    });
    if let Err(error) = read {
        return format!("its log {} cannot be read: {error}", log.display());
    }
    let end = String::from_utf8_lossy(&end);
    match end.lines().rev().find(|line| !line.trim().is_empty()) {
        Some(line) => format!("its log {} ends with: {}", log.display(), line.trim()),
        None => format!("its log {} is empty", log.display()),
    }
}
