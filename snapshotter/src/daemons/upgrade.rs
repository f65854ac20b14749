//! Other versions of nydusd, under running containers.
//!
//! The holder of a daemon starts the new program and lets it take over; if that does not serve, the old one does again. No program file is
//! changed.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nydus_registry::input;
use nydusd::api::types::BuildInfo;
use nydusd::failover::HolderClient;

use super::successor::ask;
use super::{Daemon, Daemons, Inner, spawn};

impl Daemons {
    /// Has `program` serve in the place of every nydusd that runs, and of those that are started from now on.
    ///
    /// # Errors
    /// At the first daemon that it cannot take over from.
    pub async fn upgrade(&self, program: &Path) -> Result<(), String> {
        let all: Vec<_> = {
            let daemons = self.inner.daemons.lock().expect("no code panics while it holds this lock");
            daemons.values().filter(|daemon| daemon.alive()).cloned().collect()
        };
        for daemon in all {
            let replaced = self.inner.replace(&daemon, program).await;
            replaced.map_err(|error| format!("daemon {}: {error}", daemon.name))?;
            tracing::info!(daemon = daemon.name, to = %program.display(), "nydusd upgraded under running containers");
        }
        *self.inner.program.lock().expect("no code panics while it holds this lock") = program.to_path_buf();
        Ok(())
    }
}

impl Inner {
    /// The program that new daemons run.
    pub(super) fn program(&self) -> PathBuf {
        self.program.lock().expect("no code panics while it holds this lock").clone()
    }

    /// Replaces a daemon that ran already, if the program on the disk is another one.
    pub(super) async fn keep_up_to_date(&self, daemon: &Daemon) {
        let program = self.program();
        let (running, installed) = match (daemon.client().info().await, version(&program).await) {
            (Ok(info), Ok(installed)) => (Version::of(&info.version), installed),
            (Err(error), _) => {
                return tracing::warn!(%error, "upgrade skipped: cannot get the version of the running nydusd");
            }
            (_, Err(error)) => {
                return tracing::warn!(%error, "upgrade skipped: cannot get the version of the installed nydusd");
            }
        };
        if running == installed {
            return;
        }
        let (from, to) = (running.to_string(), installed.to_string());
        if ask(daemon, HolderClient::status).await.is_none() {
            tracing::info!(
                daemon = daemon.name,
                from,
                to,
                "upgrade postponed: nydusd has no holder, and runs until its last image is removed"
            );
            daemon.lock().outdated = true;
            return self.retire(daemon).await;
        }
        match self.replace(daemon, &program).await {
            Ok(()) => tracing::info!(daemon = daemon.name, from, to, "nydusd upgraded under running containers"),
            Err(error) => tracing::warn!(daemon = daemon.name, from, to, error, "nydusd upgrade failed"),
        }
    }

    /// Ends a daemon that could not be replaced, once it has no image: the next image starts the installed program.
    pub(super) async fn retire(&self, daemon: &Daemon) {
        if !daemon.lock().outdated {
            return;
        }
        let _turn = daemon.turn.write().await;
        let is_used = match self.meta.instances() {
            Ok(instances) => instances.iter().any(|instance| instance.daemon == daemon.name),
            Err(error) => {
                return tracing::warn!(error = error.full_text(), "cannot check whether the outdated nydusd is in use");
            }
        };
        if !is_used && std::mem::take(&mut daemon.lock().outdated) {
            tracing::info!(daemon = daemon.name, "stopping outdated nydusd: its last image was removed");
            spawn::stop(daemon).await;
        }
    }

    /// Replaces a daemon's program. Reads of containers wait meanwhile.
    async fn replace(&self, daemon: &Daemon, program: &Path) -> Result<(), String> {
        let (holder, program) = (HolderClient::of(&daemon.socket), program.to_path_buf());
        let replaced = tokio::task::spawn_blocking(move || holder.upgrade(&program)).await;
        replaced.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        if self.succeeded(daemon).await { Ok(()) } else { Err("nydusd exited after the upgrade".to_owned()) }
    }
}

/// Which build a program is.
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

    /// Reads what `nydusd --version` prints.
    fn read(text: &str) -> Option<Self> {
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
    let said = tokio::task::spawn_blocking(move || input::run(command.arg("--version"), &[], TIMEOUT)).await;
    let said = said.unwrap_or_else(|error| Err(error.into()));
    let said = said.map_err(|error| format!("{}: {error}", program.display()))?;
    let text = String::from_utf8_lossy(&said.stdout);
    Version::read(&text)
        .ok_or_else(|| format!("unexpected output of {} --version: {:?}", program.display(), text.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_program_says_of_itself_what_its_api_says() {
        let said = Version::read(&format!("nydusd {}", nydusd::build::VERSION)).expect("it has all three");
        assert_eq!(said, Version::of(&nydusd::build::info()));
        assert_eq!(Version::read("Version: v1"), None);
    }
}
