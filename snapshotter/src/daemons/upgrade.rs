//! Upgrades nydusd under running containers.
//!
//! The daemon's holder starts the new program and hands over to it, or rolls back if it fails to serve. No program file is changed.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nydus_host::input;
use nydusd::api::types::BuildInfo;
use nydusd::failover::{self, HolderClient};

use super::successor::query_holder;
use super::{Daemon, Daemons, Inner, spawn};
use crate::blocking;

impl Daemons {
    /// Replaces every running nydusd with `program`, and uses it for new daemons.
    ///
    /// # Errors
    /// Stops at the first daemon whose upgrade fails.
    pub async fn upgrade(&self, program: &Path) -> Result<(), String> {
        let program = program.canonicalize().map_err(|error| format!("{}: {error}", program.display()))?;
        version(&program).await?;
        // Set first, so that a daemon that starts meanwhile runs it.
        let previous = self.inner.set_program(program.clone());
        let all: Vec<_> = self.inner.daemons.lock().expect("not poisoned").values().cloned().collect();
        for daemon in all {
            // A dead daemon has a holder, too; one that is being started has none yet.
            if query_holder(&daemon, HolderClient::status).await.is_none() {
                let _guard = daemon.op_lock.read().await;
                if !daemon.alive() && !self.inner.adopt_successor(&daemon).await {
                    continue;
                }
            }
            if let Err(error) = self.inner.replace(&daemon, &program).await {
                self.inner.set_program(previous);
                return Err(format!("daemon {}: {error}", daemon.name));
            }
            tracing::info!(daemon = daemon.name, to = %program.display(), "nydusd upgraded under running containers");
        }
        Ok(())
    }
}

impl Inner {
    /// Returns the program for new daemons.
    pub(super) fn program(&self) -> PathBuf {
        self.program.lock().expect("not poisoned").clone()
    }

    fn set_program(&self, program: PathBuf) -> PathBuf {
        std::mem::replace(&mut self.program.lock().expect("not poisoned"), program)
    }

    /// Replaces an adopted daemon if the installed program differs or the daemon does not respond.
    pub(super) async fn upgrade_if_outdated(&self, daemon: &Daemon) {
        let program = self.program();
        let installed = match version(&program).await {
            Ok(installed) => installed,
            Err(error) => {
                return tracing::warn!(%error, "upgrade skipped: cannot get the version of the installed nydusd");
            }
        };
        let running = daemon.client().info().await.map(|info| Version::of(&info.version));
        if running.as_ref().is_ok_and(|running| *running == installed) && !is_another_build(daemon, &program).await {
            return;
        }
        let from = running.map_or_else(|error| format!("unknown ({error})"), |running| running.to_string());
        let to = installed.to_string();
        if query_holder(daemon, HolderClient::status).await.is_none() {
            tracing::info!(
                daemon = daemon.name,
                from,
                to,
                "upgrade postponed: nydusd has no holder, and runs until its last image is removed"
            );
            daemon.lock().outdated = true;
            return;
        }
        match self.replace(daemon, &program).await {
            Ok(()) => tracing::info!(daemon = daemon.name, from, to, "nydusd upgraded under running containers"),
            Err(error) => tracing::warn!(daemon = daemon.name, from, to, error, "nydusd upgrade failed"),
        }
    }

    /// Stops an outdated daemon once it has no image. The next image starts the installed program.
    pub(super) async fn stop_if_outdated(&self, daemon: &Daemon) {
        if !daemon.lock().outdated {
            return;
        }
        let _guard = daemon.op_lock.write().await;
        if !self.is_used(daemon) && std::mem::take(&mut daemon.lock().outdated) {
            tracing::info!(daemon = daemon.name, "stopping outdated nydusd: its last image was removed");
            spawn::stop(daemon).await;
        }
    }

    /// Replaces a daemon's program. Reads of containers wait meanwhile.
    async fn replace(&self, daemon: &Daemon, program: &Path) -> Result<(), String> {
        // A rollback needs the directory, and older releases do not recreate it.
        if let Err(error) = nydusd::crashed::restore_parent_dir(&self.layout.daemon_log(&daemon.name)) {
            tracing::warn!(daemon = daemon.name, %error, "cannot create the directory of nydusd's log");
        }
        let (holder, program) = (HolderClient::of(&daemon.socket), program.to_path_buf());
        let replaced = blocking::spawn(move || holder.upgrade(&program)).await;
        replaced.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        if self.adopt_successor(daemon).await { Ok(()) } else { Err("nydusd exited after the upgrade".to_owned()) }
    }
}

/// Whether the daemon runs a different file than `program`. A wrapper script is compared by version only.
async fn is_another_build(daemon: &Daemon, program: &Path) -> bool {
    let (Some(pid), program) = (daemon.server().await, program.to_owned()) else { return true };
    let compared = blocking::spawn(move || {
        let mut magic = [0; 2];
        std::fs::File::open(&program)?.read_exact(&mut magic)?;
        Ok(magic != *b"#!" && !failover::runs(pid, &program)?)
    });
    compared.await.map_err(std::io::Error::other).flatten().unwrap_or_else(|error| {
        tracing::warn!(daemon = daemon.name, %error, "cannot compare the running nydusd with the installed one");
        false
    })
}

/// Identifies a build of nydusd.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Version {
    release: String,
    commit: String,
    built: String,
}

impl Version {
    fn of(info: &BuildInfo) -> Self {
        Self { release: info.package_ver.clone(), commit: info.git_commit.clone(), built: info.build_time.clone() }
    }

    /// Parses the output of `nydusd --version`.
    fn parse(text: &str) -> Option<Self> {
        let field =
            |name: &str| text.lines().find_map(|line| line.split_once(name)).map(|(_, value)| value.trim().to_owned());
        Some(Self { release: field("Version:")?, commit: field("Git Commit:")?, built: field("Build Time:")? })
    }
}

impl std::fmt::Display for Version {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({}, {})", self.release, self.commit, self.built)
    }
}

async fn version(program: &Path) -> Result<Version, String> {
    const TIMEOUT: Duration = Duration::from_secs(10);
    let mut command = Command::new(program);
    let output = blocking::spawn(move || input::run(command.arg("--version"), &[], TIMEOUT)).await;
    let output = output.unwrap_or_else(|error| Err(error.into()));
    let output = output.map_err(|error| format!("{}: {error}", program.display()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    Version::parse(&text)
        .ok_or_else(|| format!("unexpected output of {} --version: {:?}", program.display(), text.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_output_matches_api() {
        let output = Version::parse(&format!("nydusd {}", nydusd::build::VERSION)).expect("it has all three");
        assert_eq!(output, Version::of(&nydusd::build::info()));
        assert_eq!(Version::parse("Version: v1"), None);
    }
}
