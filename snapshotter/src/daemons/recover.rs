//! Adopts running daemons at startup, and restarts those that die.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use nydus_host::mounts::is_mounted;
use nydusd::api::client::ClientError;
use nydusd::api::types::DaemonState;
use nydusd::failover::HolderClient;
use tokio::sync::OwnedRwLockWriteGuard;

use super::successor::query_holder;
use super::{Daemon, Daemons, Inner, Mode, Process, Recovery, SHARED, Scope, ServeError};
use crate::meta::Instance;

/// How often a daemon's process is checked. Including its start, a dead daemon is replaced well within five seconds.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The longest delay between attempts to restart a daemon.
const MAX_RESTART_DELAY: Duration = Duration::from_secs(5);

impl Daemons {
    /// Locks the daemons of the previous run. The returned future adopts or restarts them, and mounts every recorded image.
    ///
    /// Requests may be served as soon as this returns: each waits until its daemon is recovered, and then only for its own image.
    pub async fn begin_recovery(&self) -> BoxFuture<'static, ()> {
        let inner = &self.inner;
        let instances = match inner.meta.instances() {
            Ok(instances) => instances,
            Err(error) => {
                tracing::error!(
                    error = error.full_text(),
                    "recovery failed: cannot list the images of the previous run"
                );
                return std::future::ready(()).boxed();
            }
        };
        inner.sweep(&instances);
        if inner.template.extensions().erofs || inner.layout.erofs().exists() {
            tokio::spawn(inner.clone().keep_sweeping_erofs());
        }
        let mut names: BTreeSet<String> = instances.into_iter().map(|instance| instance.daemon).collect();
        inner.select_mode(&names);
        if inner.layout.api_socket(SHARED).exists() {
            names.insert(SHARED.to_owned());
        }
        let mut daemons = Vec::new();
        for name in names {
            let daemon = inner.daemon(&name);
            let op_lock = daemon.op_lock.clone().write_owned().await;
            daemons.push(inner.clone().recover_one(daemon, op_lock));
        }
        let daemons = futures::future::join_all(daemons);
        let all = self.clone();
        async move {
            daemons.await;
            all.start_ahead();
            all.release_orphans().await;
        }
        .boxed()
    }
}

impl Inner {
    /// Removes the configurations of unrecorded images, which a kill just before or after the record's lifetime leaves.
    fn sweep(&self, instances: &[Instance]) {
        // The snapshotter creates only numeric names.
        let unused = |image: &str, daemon: &str| {
            let recorded = |id| instances.iter().any(|instance| instance.daemon == daemon && instance.id == id);
            image.parse().is_ok_and(|id: u64| !recorded(id))
        };
        for daemon in directories_in(&self.layout.configurations()) {
            let directory = self.layout.daemon_config(&daemon);
            for image in directories_in(&directory).into_iter().filter(|image| unused(image, &daemon)) {
                let path = directory.join(image);
                if let Err(error) = std::fs::remove_dir_all(&path) {
                    tracing::warn!(path = %path.display(), %error, "cannot delete unused nydusd configuration");
                }
                if daemon != SHARED {
                    // A dedicated daemon's directory is now empty. If it is not, it stays.
                    let _ = std::fs::remove_dir(&directory);
                }
            }
        }
    }

    /// The mountpoints of the two modes overlap, so the mode changes only when no image of the old one is left.
    fn select_mode(&self, names: &BTreeSet<String>) {
        let used = match names.iter().next().map(String::as_str) {
            None => return,
            Some(SHARED) => Mode::Shared,
            Some(_) => Mode::Dedicated,
        };
        if used != self.settings.mode {
            tracing::warn!(wanted = ?self.settings.mode, ?used, "daemon_mode change postponed until all images of the old mode are removed");
            *self.mode.lock().expect("not poisoned") = used;
        }
    }

    async fn recover_one(self: Arc<Self>, daemon: Arc<Daemon>, op_lock: OwnedRwLockWriteGuard<()>) {
        match self.adopt(&daemon).await {
            Some(process) => {
                tracing::info!(daemon = daemon.name, pid = process.pid(), "adopted running nydusd");
                daemon.lock().process = Some(process);
                if daemon.serves == Scope::All && self.mode() == Mode::Dedicated {
                    // It has no image, and its mount covers the mountpoints of dedicated daemons.
                    super::spawn::stop(&daemon).await;
                    return;
                }
                if self.settings.recovery == Recovery::None {
                    // It may have been started under another policy.
                    query_holder(&daemon, HolderClient::close).await;
                }
                drop(op_lock);
                self.watch(&daemon);
                self.clone().mount_recorded(daemon.clone()).await;
                self.upgrade_if_outdated(&daemon).await;
                self.stop_if_outdated(&daemon).await;
            }
            None => {
                // Its holder may be restarting a broken program, which the installed one may fix.
                if query_holder(&daemon, HolderClient::status).await.is_some() {
                    self.upgrade_if_outdated(&daemon).await;
                }
                if let Err(error) = self.restart(&daemon, op_lock).await {
                    // Plain images must still work. A request for one of this daemon's images retries the start and returns the error.
                    tracing::error!(daemon = daemon.name, %error, "cannot restart nydusd");
                    self.watch(&daemon);
                }
            }
        }
    }

    /// Returns the process behind a daemon's socket, if it is usable.
    async fn adopt(&self, daemon: &Daemon) -> Option<Process> {
        let pid = daemon.server().await?;
        let state = daemon.client().info().await.map(|info| info.state);
        if matches!(state, Err(ClientError::Connect { .. } | ClientError::Broken { .. })) {
            // It died during the request, and may have a successor.
            return None;
        }
        let usable = matches!(state, Ok(DaemonState::Running)) && is_mounted(&daemon.mountpoint).unwrap_or(false);
        if !usable {
            // It listens on a socket below the root, so it belongs to this snapshotter and may be stopped.
            let why = match state {
                Ok(DaemonState::Running) => "its mount is gone".to_owned(),
                Ok(state) => format!("its state is {state:?}"),
                Err(error) => error.to_string(),
            };
            tracing::warn!(daemon = daemon.name, pid, why, "running nydusd is unusable; replacing it");
            daemon.lock().process = Process::find(pid);
            super::spawn::stop(daemon).await;
            return None;
        }
        Process::find(pid)
    }

    /// Restarts a dead daemon with all its images. `op_lock` holds the daemon's `op_lock`.
    async fn restart(
        self: &Arc<Self>,
        daemon: &Arc<Daemon>,
        op_lock: OwnedRwLockWriteGuard<()>,
    ) -> Result<(), ServeError> {
        if let Scope::One(image) = daemon.serves {
            let Some(record) = self.meta.by_id(image)? else {
                super::spawn::stop(daemon).await;
                return Ok(());
            };
            let prepared = self.prepare(daemon, &record, crate::meta::Stage::Live).await?;
            self.start(daemon).await?;
            self.finish(daemon, prepared).await?;
            return Ok(());
        }
        let wanted = self.meta.instances()?.iter().any(|instance| instance.daemon == daemon.name);
        if !wanted {
            super::spawn::stop(daemon).await;
            return Ok(());
        }
        self.start(daemon).await?;
        drop(op_lock);
        self.clone().mount_recorded(daemon.clone()).await;
        Ok(())
    }

    /// Starts to monitor a daemon, unless it is monitored already, and reports to its new process.
    pub(super) fn watch(self: &Arc<Self>, daemon: &Arc<Daemon>) {
        self.report_all(daemon);
        {
            let mut state = daemon.lock();
            if state.watched {
                return;
            }
            state.watched = true;
        }
        let (inner, daemon) = (self.clone(), daemon.clone());
        tokio::spawn(async move {
            let closing = inner.closing.clone();
            tokio::select! {
                () = closing.cancelled() => {}
                () = inner.supervise(&daemon) => {}
                () = inner.keep_reporting(&daemon) => {}
            }
            daemon.lock().watched = false;
        });
    }

    async fn supervise(self: &Arc<Self>, daemon: &Arc<Daemon>) {
        let mut delay = POLL_INTERVAL;
        loop {
            tokio::time::sleep(delay).await;
            if daemon.alive() {
                delay = POLL_INTERVAL;
                continue;
            }
            let op_lock = daemon.op_lock.clone().write_owned().await;
            // A dedicated daemon is stopped after its snapshot is removed, but before its image is forgotten.
            let removed = matches!(daemon.serves, Scope::One(image) if matches!(self.meta.by_id(image), Ok(None)));
            let wanted = !removed && self.is_used(daemon);
            if daemon.alive() {
                continue;
            }
            if !wanted {
                // It has no image; the next image starts it.
                return;
            }
            if self.settings.recovery == Recovery::None {
                tracing::error!(
                    daemon = daemon.name,
                    "nydusd died; recover_policy is none, so it restarts only on demand"
                );
                return;
            }
            if self.adopt_successor(daemon).await {
                delay = POLL_INTERVAL;
                continue;
            }
            if delay == POLL_INTERVAL {
                tracing::warn!(daemon = daemon.name, "nydusd died; restarting it");
            }
            match self.restart(daemon, op_lock).await {
                Ok(()) => delay = POLL_INTERVAL,
                Err(error) => {
                    delay = (delay * 2).min(MAX_RESTART_DELAY);
                    tracing::error!(daemon = daemon.name, %error, again_in = ?delay, "cannot restart nydusd");
                }
            }
        }
    }
}

/// Returns the names of the subdirectories; none if the directory cannot be read.
fn directories_in(directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    directories.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}
