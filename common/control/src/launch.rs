//! Starts a nydusd, for the snapshotter, `nydusctl mount` and `nydusify mount`.

use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use nydus_host::private;
use serde_json::Value;
use tokio::process::{Child, Command};
use tokio::time::Instant;

use crate::client::Client;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Why nydusd does not run. The caller names the program.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot open {}: {error}", path.display())]
    Log { path: PathBuf, error: io::Error },
    #[error(transparent)]
    Process(#[from] io::Error),
    #[error("it exited with {status}; {log}")]
    Exited { status: ExitStatus, log: String },
    #[error("not ready after {} s; {log}", after.as_secs())]
    Timeout { after: Duration, log: String },
}

/// What a nydusd needs to outlive the program that starts it.
#[derive(Debug)]
pub struct Service<'a> {
    pub socket: &'a Path,
    pub log: &'a Path,
    /// In MiB; with 0 the log is not rotated.
    pub log_rotation: u64,
    pub start_timeout: Duration,
}

/// The command line of a nydusd.
#[derive(Debug)]
pub struct Launch(Command);

impl Launch {
    pub fn new(program: &Path, mountpoint: &Path) -> Self {
        let mut command = Command::new(program);
        command.arg("fuse").arg("--mountpoint").arg(mountpoint);
        // In its own process group, Ctrl-C does not reach it: the caller decides when the mount ends.
        command.stdin(Stdio::null()).process_group(0);
        Self(command)
    }

    /// Has it serve this one image. Otherwise images are mounted through its API.
    pub fn image(&mut self, bootstrap: &Path, config: &Path) {
        self.0.arg("--bootstrap").arg(bootstrap).arg("--config").arg(config);
    }

    pub fn log_level(&mut self, level: &str) {
        self.0.arg("--log-level").arg(level);
    }

    /// For the environment, and for flags that only one caller has.
    pub fn command(&mut self) -> &mut Command {
        &mut self.0
    }

    /// Starts it with the caller's output. Dropping the child kills it.
    pub fn attached(mut self) -> io::Result<Child> {
        self.0.kill_on_drop(true).spawn()
    }

    /// Starts nydusd as a service, and waits until it runs. If it is late, it is killed. `stop_holder` runs first,
    /// because the holder, its failover process, would restart it.
    pub async fn detached(
        mut self,
        service: &Service<'_>,
        stop_holder: impl Future<Output = ()>,
    ) -> Result<Child, Error> {
        let Service { socket, log, .. } = *service;
        let output = private::options().create(true).append(true).open(log);
        let output = output.map_err(|error| Error::Log {
            path: log.to_owned(),
            error,
        })?;
        self.0.arg("--apisock").arg(socket).arg("--log-file").arg(log);
        if service.log_rotation > 0 {
            self.0.arg("--log-rotation-size").arg(service.log_rotation.to_string());
        }
        let mut child = self.0.stdout(output.try_clone()?).stderr(output).spawn()?;

        let started = Instant::now();
        loop {
            if let Some(status) = child.try_wait()? {
                return Err(Error::Exited {
                    status,
                    log: last_line(log),
                });
            }
            if is_running(socket).await {
                return Ok(child);
            }
            if started.elapsed() >= service.start_timeout {
                stop_holder.await;
                let ended = child.kill().await;
                tracing::debug!(?ended, "killing nydusd, which did not become ready");
                return Err(Error::Timeout {
                    after: service.start_timeout,
                    log: last_line(log),
                });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

async fn is_running(socket: &Path) -> bool {
    let info = Client::unix(socket)
        .with_timeout(POLL_TIMEOUT)
        .get("/api/v1/daemon")
        .await;
    info.is_ok_and(|info| serde_json::from_str::<Value>(&info).is_ok_and(|info| info["state"] == "RUNNING"))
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
