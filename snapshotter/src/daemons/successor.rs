//! Follows nydusd's failover.
//!
//! The holder of a dead nydusd starts a successor by itself ([`nydusd::failover`]): the mount stays, and reads wait. So the holder is
//! queried before a dead daemon is restarted. A mount without a server is never accessed, because the access would block.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_host::mounts::is_mounted;
use nydusd::api::client::{Client, ClientError};
use nydusd::api::types::{DaemonInfo, DaemonState};
use nydusd::failover::{HolderClient, HolderStatus, Takeover};

use super::{Daemon, Inner, Process, process};
use crate::blocking;

/// How often the holder is polled for a successor.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How often a call is retried after nydusd died during it.
const MAX_RETRIES: usize = 5;

/// How long the API of a running nydusd may be unresponsive before another nydusd is started.
const API_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a holder may take to exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

impl Inner {
    /// Waits for the successor of a dead daemon, and adopts it. Returns false if no holder has its mount.
    pub(super) async fn adopt_successor(&self, daemon: &Daemon) -> bool {
        let mut unresponsive_since = None;
        loop {
            let status = query_holder(daemon, HolderClient::status).await;
            let process = match &status {
                Some(status) => status.pid.filter(|_| status.serving).and_then(Process::find),
                // A holder exits when it gives up. One that died is replaced by the running nydusd.
                None if !process::serves(&daemon.socket) => return false,
                None => daemon.server().await.and_then(Process::find),
            };
            if let Some(process) = process
                && let Ok(info) = daemon.client().info().await
                && info.state == DaemonState::Running
            {
                let known = daemon.lock().process.replace(process);
                self.report_all(daemon);
                let upgraded = status.is_some_and(|status| status.takeover == Takeover::Upgrade);
                let lost = forget_lost(daemon, &info);
                if !lost.is_empty() {
                    tracing::error!(
                        daemon = daemon.name,
                        images = ?lost,
                        "the new nydusd cannot open these images: their containers get I/O errors while it retries, see its log"
                    );
                } else if known != Some(process) && !upgraded {
                    tracing::warn!(
                        daemon = daemon.name,
                        pid = process.pid(),
                        "nydusd failover completed; containers keep running"
                    );
                }
                return true;
            }
            if status.is_some() && process.is_none() {
                unresponsive_since = None;
            } else if unresponsive_since.get_or_insert_with(tokio::time::Instant::now).elapsed() > API_TIMEOUT {
                return false;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Calls a daemon, and retries if it dies during the call. A retry is safe: nydusd reports an operation that is already done.
    pub(super) async fn call<F: Future<Output = Result<(), ClientError>>>(
        &self,
        daemon: &Daemon,
        call: impl Fn(Client) -> F,
    ) -> Result<(), ClientError> {
        let mut result = call(daemon.client()).await;
        for _ in 0..MAX_RETRIES {
            let died = matches!(&result, Err(ClientError::Connect { .. } | ClientError::Broken { .. }));
            if !died || !self.adopt_successor(daemon).await {
                break;
            }
            result = call(daemon.client()).await;
        }
        result
    }

    /// Logs the containers whose mount has lost its server.
    pub(super) fn log_lost_containers(&self, daemon: &Daemon) {
        if !is_mounted(&daemon.mountpoint).unwrap_or(false) {
            return;
        }
        let found = self.users_of(daemon).unwrap_or_else(|error| vec![format!("unknown ({})", error.full_text())]);
        if !found.is_empty() {
            tracing::error!(
                daemon = daemon.name,
                containers = found.join(" "),
                "nydusd and its holder died: these containers lost their files and must be restarted"
            );
        }
    }

    /// Returns the snapshot keys of the containers on a daemon's images.
    fn users_of(&self, daemon: &Daemon) -> Result<Vec<String>, crate::status::SnapshotError> {
        let instances = self.meta.instances()?.into_iter().filter(|instance| instance.daemon == daemon.name);
        let images: Vec<u64> = instances.map(|instance| instance.id).collect();
        Ok(self.meta.containers(&images)?.concat())
    }
}

/// Forgets and returns the images that a successor does not serve. The next container on one of them retries the mount.
fn forget_lost(daemon: &Daemon, info: &DaemonInfo) -> Vec<u64> {
    let is_served =
        |image| info.backend_collection.as_ref().is_none_or(|mounts| mounts.contains_key(&daemon.path_of(image)));
    daemon.lock().mounted.extract_if(|image, _| !is_served(*image)).map(|(image, _)| image).collect()
}

/// Stops a daemon's holder and kills its nydusd, so that no successor takes over.
pub(super) async fn stop_holder(daemon: &Daemon) {
    let started = tokio::time::Instant::now();
    while started.elapsed() < STOP_TIMEOUT {
        let Some(status) = query_holder(daemon, HolderClient::close).await else { return };
        if let Some(process) = status.pid.and_then(Process::find) {
            let killed = kill(Pid::from_raw(process.pid()), Signal::SIGKILL);
            tracing::debug!(daemon = daemon.name, pid = process.pid(), ?killed, "killing unused nydusd");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    tracing::warn!(daemon = daemon.name, "nydus-holder did not stop in time");
}

/// Sends a request to a daemon's holder; `None` if there is no holder.
pub(super) async fn query_holder(
    daemon: &Daemon,
    request: impl FnOnce(&HolderClient) -> std::io::Result<HolderStatus> + Send + 'static,
) -> Option<HolderStatus> {
    let holder = HolderClient::of(&daemon.socket);
    match blocking::spawn(move || request(&holder)).await {
        Ok(Ok(status)) => Some(status),
        Ok(Err(error)) => {
            tracing::debug!(daemon = daemon.name, %error, "nydus-holder unreachable");
            None
        }
        Err(error) => {
            tracing::warn!(daemon = daemon.name, %error, "cannot query nydus-holder");
            None
        }
    }
}
