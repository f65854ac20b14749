//! Records a start on this machine: a nydusd of its own serves the image, and lists what the container has read.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use nix::mount::{MsFlags, mount};
use nydus_control::client::Client;
use nydus_control::launch::{Launch, Service};
use nydus_host::private;
use nydus_registry::Credential;
use nydus_registry::store::Bucket;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::bundle::Bundle;
use super::container::Container;
use crate::image::index::BOOTSTRAP;
use crate::nydusify::mount::backend;
use crate::nydusify::transfer::location::Location;
use crate::prefetch::file_list::PrefetchFile;

/// A start that neither exits nor announces itself is over after this time without a read.
const IDLE: Duration = Duration::from_secs(30);
/// nydusd ends a recording after these.
const MAX_PAUSE: Duration = Duration::from_secs(180);
const MAX_DURATION: Duration = Duration::from_secs(900);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// For nydusd's start, and for each of its answers.
const TIMEOUT: Duration = Duration::from_secs(120);

/// How a start is recorded.
#[derive(Debug)]
pub struct Recording {
    /// What to run.
    pub container: Container,
    /// The nydusd executable.
    pub nydusd: PathBuf,
    /// Skips certificate verification.
    pub insecure: bool,
    /// The credential for the registry.
    pub credential: Credential,
    /// Has the blobs in place of the registry.
    pub store: Option<Bucket>,
}

impl Recording {
    /// Returns the files that a start reads. `directory` has the image's bootstrap, and `config` is the image's
    /// configuration.
    pub(super) async fn run(
        &self,
        location: &Location,
        directory: &Path,
        config: &Value,
    ) -> anyhow::Result<Vec<PrefetchFile>> {
        ensure!(
            nix::unistd::geteuid().is_root(),
            "a container can be recorded only by root: run this with sudo"
        );
        let bundle = Bundle::create(&self.container.runtime)?;
        let lower = bundle.directory("lower")?;
        let socket = bundle.path.join("api.sock");
        let nydusd = self.serve(location, directory, &lower, &socket).await?;
        let files = self
            .record(&bundle, &lower, &Client::unix(socket).with_timeout(TIMEOUT), config)
            .await;
        // The container goes before its files.
        drop((bundle, nydusd));
        files
    }

    /// Runs the container on an overlay of the mounted image `lower`, and returns what nydusd saw it read.
    async fn record(
        &self,
        bundle: &Bundle,
        lower: &Path,
        api: &Client,
        config: &Value,
    ) -> anyhow::Result<Vec<PrefetchFile>> {
        let mut running = self.container.start(config, &overlay(lower, bundle)?, bundle).await?;
        // The start ends when the container prints the awaited text. Without one, it ends when reads stop or it exits.
        let awaited = self.container.until.as_ref();
        let pause = if awaited.is_some() { MAX_PAUSE } else { IDLE };
        tokio::select! {
            ready = running.until_ready() => ready?,
            idle = until_idle(api, pause) => match (idle?, awaited) {
                ((), Some(text)) => bail!(
                    "the container has read nothing for {} s, and has not printed {text:?}",
                    pause.as_secs()
                ),
                ((), None) => tracing::info!(
                    "the container has read nothing for {} s, so its start is over",
                    pause.as_secs()
                ),
            },
            () = tokio::time::sleep(MAX_DURATION) => {
                bail!("the container has not become ready within {} minutes", MAX_DURATION.as_secs() / 60)
            }
        }

        let list = api
            .get("/api/v1/profile")
            .await
            .context("asking nydusd for the profile")?;
        Ok(PrefetchFile::list(list.as_bytes())?)
    }

    /// Starts a nydusd, which ends when the child is dropped.
    async fn serve(
        &self,
        location: &Location,
        directory: &Path,
        mountpoint: &Path,
        socket: &Path,
    ) -> anyhow::Result<tokio::process::Child> {
        let backend = match (&self.store, location) {
            (Some(bucket), _) => serde_json::to_value(bucket.backend())?,
            (None, Location::Repository { client, name }) => {
                json!({"type": "registry", "config": backend(client, name, self.insecure, &self.credential).await?})
            }
            (None, Location::Layout(_)) => bail!("only images in a registry can be recorded"),
        };
        let cache = json!({"type": "blobcache", "config": {"work_dir": directory.join("cache")}});
        let settings = json!({"device": {"backend": backend, "cache": cache}, "mode": "direct", "enable_xattr": true});
        let config = socket.with_file_name("nydusd.json");
        let log = socket.with_file_name("nydusd.log");
        private::write(&config, settings.to_string()).with_context(|| format!("writing {}", config.display()))?;

        // Inherited variables must neither turn the recording of profiles off nor start a holder process for failover.
        let mut launch = Launch::new(&self.nydusd, mountpoint);
        launch.image(&directory.join(BOOTSTRAP), &config);
        launch
            .command()
            .env_remove("NYDUSD_NO_PROFILES")
            .env_remove("NYDUSD_FAILOVER")
            .kill_on_drop(true);
        let service = Service {
            socket,
            log: &log,
            log_rotation: 0,
            start_timeout: TIMEOUT,
        };
        launch
            .detached(&service, async {})
            .await
            .with_context(|| format!("starting {}", self.nydusd.display()))
    }
}

/// Mounts a writable view of `lower`.
fn overlay(lower: &Path, bundle: &Bundle) -> anyhow::Result<PathBuf> {
    let upper = bundle.directory("upper")?;
    let work = bundle.directory("work")?;
    let root = bundle.directory("root")?;
    let copied = lower
        .metadata()
        .and_then(|lower| std::fs::set_permissions(&upper, lower.permissions()));
    copied.context("copying the mode of the root directory")?;
    let options = format!(
        "lowerdir={},upperdir={},workdir={}",
        lower.display(),
        upper.display(),
        work.display()
    );
    mount(
        Some("overlay"),
        &root,
        Some("overlay"),
        MsFlags::empty(),
        Some(&*options),
    )
    .context("mounting overlayfs")?;
    Ok(root)
}

async fn until_idle(api: &Client, pause: Duration) -> anyhow::Result<()> {
    let mut read = Value::Null;
    let mut since = Instant::now();
    while since.elapsed() < pause {
        tokio::time::sleep(POLL_INTERVAL).await;
        let metrics = api
            .get("/api/v1/metrics")
            .await
            .context("asking nydusd for its metrics")?;
        let now = serde_json::from_str::<Value>(&metrics)?["data_read"].take();
        let is_waiting = !api
            .get("/api/v1/metrics/inflight")
            .await
            .context("asking nydusd for its reads")?
            .is_empty();
        if now != read || is_waiting {
            read = now;
            since = Instant::now();
        }
    }
    Ok(())
}
