//! `nydusify mount`: serves an image with a dedicated nydusd until interrupted.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use nydus_control::launch::Launch;
use nydus_registry::Credential;
use nydus_registry::registry::{Client, Reference};
use nydus_registry::store::Bucket;
use serde_json::{Value, json};

use super::transfer::fetch::{self, PlatformFilter, bootstrap_layer};
use super::transfer::location::Location;
use super::transfer::readback;
use crate::spool::scratch_dir;

/// The time that nydusd has to exit after SIGTERM.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The arguments of [`mount`].
#[derive(Debug)]
pub struct Request {
    /// The location of the image; must be a repository.
    pub place: Location,
    /// The image.
    pub target: Reference,
    /// The platform to select from an index.
    pub wanted: PlatformFilter,
    /// The mountpoint.
    pub mount_path: PathBuf,
    /// Enables prefetch in nydusd.
    pub prefetch: bool,
    /// Skips certificate verification.
    pub insecure: bool,
    /// The credential for the registry.
    pub credential: Credential,
    /// A directory for the bootstrap and the cache.
    pub work_dir: PathBuf,
    /// The nydusd executable.
    pub nydusd: PathBuf,
}

/// Mounts an image with a child nydusd until `shutdown`. `store` has the blobs, if the registry does not.
///
/// # Errors
///
/// If the image cannot be read or mounted, or nydusd exits early.
pub async fn mount(
    request: &Request,
    store: Option<&Bucket>,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let Location::Repository { client, name } = &request.place else {
        bail!("only images in a registry can be mounted")
    };

    let (found, _) = fetch::images(&request.place, &request.target, &request.wanted).await?;
    let bootstrap = found.iter().find_map(bootstrap_layer);
    let bootstrap = bootstrap.with_context(|| format!("{} is not a nydus image", request.target))?;
    let layer = scratch_dir("nydusify-bootstrap-", &request.work_dir)
        .with_context(|| format!("writing to the work directory {}", request.work_dir.display()))?;
    readback::unpack(&request.place, bootstrap, layer.path().to_owned())
        .await
        .context("the bootstrap cannot be read")?;

    // nydusd reads its bootstrap and configuration from files, which are private because of the credentials.
    let boot = layer.path().join(nydusd_api::bootstrap::FILE_NAME);
    let config = request.work_dir.join("nydusd.json");
    let backend = match store {
        Some(bucket) => serde_json::to_value(bucket.backend())?,
        None => {
            json!({"type": "registry", "config": backend(client, name, request.insecure, &request.credential).await?})
        }
    };
    let document = json!({
        "device": {
            "backend": backend,
            "cache": {"type": "blobcache", "config": {"work_dir": request.work_dir.join("cache")}},
        },
        "mode": "direct", "digest_validate": true, "enable_xattr": true,
        "fs_prefetch": {"enable": request.prefetch, "threads_count": 10},
    });
    write_private(&config, document.to_string().as_bytes())?;
    std::fs::create_dir_all(&request.mount_path)
        .with_context(|| format!("creating the directory {}", request.mount_path.display()))?;

    let mut launch = Launch::new(&request.nydusd, &request.mount_path);
    launch.image(&boot, &config);
    launch.log_level("warn");
    let mut nydusd = launch
        .attached()
        .with_context(|| format!("starting {}", request.nydusd.display()))?;
    tracing::info!(image = %request.target, path = %request.mount_path.display(), "mounting until interrupted");
    tokio::select! {
        ended = nydusd.wait() => {
            bail!("nydusd exited with {}: see its output above", ended.context("waiting for nydusd")?);
        }
        () = shutdown => {}
    }

    if let Some(pid) = nydusd.id().and_then(|pid| i32::try_from(pid).ok()) {
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGTERM)
            .context("ending nydusd")?;
    }
    let ended = tokio::time::timeout(EXIT_TIMEOUT, nydusd.wait()).await;
    ended
        .context("nydusd did not stop: the mount is busy")?
        .context("waiting for nydusd")?;
    Ok(())
}

/// Returns nydusd's backend configuration for a repository.
pub(super) async fn backend(
    client: &Client,
    repository: &str,
    insecure: bool,
    credential: &Credential,
) -> anyhow::Result<Value> {
    let plain = client
        .is_plain()
        .await
        .with_context(|| format!("asking {}", client.host()))?;
    let auth = credential.basic_header();
    Ok(json!({
        "scheme": if plain { "http" } else { "https" }, "host": client.host(), "repo": repository,
        "skip_verify": insecure, "auth": auth.as_deref().map(|header| header.trim_start_matches("Basic ")),
    }))
}

/// Writes a file that only its owner can read: the configuration holds the credential.
fn write_private(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    nydus_host::private::write(path, bytes).with_context(|| format!("writing {}", path.display()))
}
