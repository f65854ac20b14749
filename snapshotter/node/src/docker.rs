//! The host's Docker: its settings, and what the running dockerd says of itself.

mod environment;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_control::client::Client;
use nydus_host::text;
use nydus_node::docker::{Docker, Launch};
use serde::Deserialize;

use crate::service::{self, Service};
use crate::settings::NYDUS;

const UNIT: &str = "docker.service";
/// dockerd counts its images for the answer.
const INFO_TIMEOUT: Duration = Duration::from_secs(30);
const RELOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// From this release on, Docker with containerd's store reads `hosts.toml` files.
const READS_HOSTS_FILES: (u32, u32) = (28, 0);

/// A Docker that is installed.
pub(crate) struct Engine {
    launch: Launch,
    pid: Option<i32>,
}

/// The answer to `GET /info`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Info {
    pub(crate) server_version: String,
    driver: String,
    driver_status: Option<Vec<Vec<String>>>,
    registry_config: RegistryConfig,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RegistryConfig {
    mirrors: Option<Vec<String>>,
}

impl Info {
    pub(crate) fn has_containerd_store(&self) -> bool {
        let mut words = self.driver_status.iter().flatten().flatten();
        words.any(|word| word == "io.containerd.snapshotter.v1")
    }

    pub(crate) fn uses_snapshotter(&self) -> bool {
        self.driver == NYDUS
    }

    pub(crate) fn reads_hosts_files(&self) -> bool {
        // A build without a release's number is a recent one.
        let is_recent = service::version(&self.server_version).is_none_or(|version| version >= READS_HOSTS_FILES);
        self.has_containerd_store() && is_recent
    }

    pub(crate) fn has_mirror(&self, url: &str) -> bool {
        let mut mirrors = self.registry_config.mirrors.iter().flatten();
        mirrors.any(|mirror| mirror.trim_end_matches('/') == url)
    }
}

impl Engine {
    /// Finds root's dockerd: the one that runs, or else the one of its unit or on the path.
    pub(crate) fn find() -> Result<Option<Self>> {
        if let Some(pid) = Service::of_root("dockerd")?.and_then(|running| running.pid) {
            return Ok(Some(Self {
                launch: Launch::of_process(pid).with_context(|| format!("inspecting process {pid}"))?,
                pid: Some(pid),
            }));
        }
        let unit = Service::of_unit(UNIT)?;
        let is_installed = unit.is_some() || service::is_installed("dockerd");
        let args = unit.map(|unit| environment::expand(UNIT, unit.args)).transpose()?;
        Ok(is_installed.then(|| Self {
            launch: Launch::with_args(args.unwrap_or_default()),
            pid: None,
        }))
    }

    pub(crate) fn launch(&self) -> &Launch {
        &self.launch
    }

    pub(crate) fn settings(&self) -> Result<Docker> {
        Docker::of(self.launch.clone())
    }

    /// Returns `None` if dockerd does not run. A request would have systemd start it.
    pub(crate) async fn info(&self) -> Result<Option<Info>> {
        if self.pid.is_none() {
            return Ok(None);
        }
        let socket = self.settings().unwrap_or_default().socket();
        let answer = Client::unix(&socket).with_timeout(INFO_TIMEOUT).get("/info").await;
        let answer = answer.with_context(|| format!("Docker does not answer at {}", socket.display()))?;
        Ok(Some(text::from_json(answer).context("reading Docker's answer")?))
    }

    /// Has a running dockerd read its file again, which stops no container, and waits until `url` is among its mirrors
    /// or is not.
    pub(crate) async fn reload(&self, url: &str, is_wanted: bool) -> Result<()> {
        let is_done = async || anyhow::Ok(self.info().await?.is_none_or(|info| info.has_mirror(url) == is_wanted));
        // The signal would end a dockerd that is too young to answer.
        let (false, Some(pid)) = (is_done().await?, self.pid) else {
            return Ok(());
        };
        say!("reloading Docker");
        if self.launch.has_download_limit_flag() {
            say!(
                "Docker then forgets --max-concurrent-downloads until its next start; set that in daemon.json to keep it"
            );
        }
        kill(Pid::from_raw(pid), Signal::SIGHUP).with_context(|| format!("signaling process {pid}"))?;
        let has_reloaded = async || {
            ensure!(
                is_done().await?,
                "Docker has not taken {}: correct what `journalctl -u docker` reports, and repeat this command",
                self.launch.config().display()
            );
            Ok(())
        };
        service::retry(RELOAD_TIMEOUT, |_| true, has_reloaded).await
    }
}

/// Fails while Docker's storage driver is the snapshotter, or will be at its next start.
pub(crate) async fn ensure_independent() -> Result<()> {
    let Some(engine) = Engine::find()? else { return Ok(()) };
    // A Docker with an invalid file does not start, and one that does not answer is judged by its file.
    let is_configured = engine.settings().is_ok_and(|settings| settings.uses_snapshotter);
    let is_running = matches!(engine.info().await, Ok(Some(info)) if info.uses_snapshotter());
    ensure!(
        !is_configured && !is_running,
        "Docker uses the snapshotter: remove its containers and images, remove \"storage-driver\" from {}, and \
         restart Docker",
        engine.launch.config().display()
    );
    Ok(())
}

/// Whether a restart of `unit` restarts a running Docker too, as the unit of Docker 20.10 has it.
pub(crate) fn restarts_with(unit: &str) -> bool {
    // Without an answer of systemd, the restart fails too.
    let property = |unit: &str, name: &str| service::property(unit, name).unwrap_or_default();
    let has_docker = |name: &str| property(unit, name).split(' ').any(|other| other == UNIT);
    property(UNIT, "ActiveState") == "active" && ["RequiredBy", "BoundBy", "ConsistsOf"].into_iter().any(has_docker)
}
