//! The flags of `nydusify mount`.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use nydus_convert::nydusify::mount::{self, Request};
use nydus_host::private;
use nydus_registry::registry::Reference;

use crate::endpoint::{self, Endpoint, WorkDir, with_auth_hint};
use crate::flags::{Backend, OnePlatform};

#[derive(Debug, Args)]
pub(crate) struct Mount {
    /// Image to mount
    #[arg(long, env = "TARGET")]
    target: Reference,
    /// Do not check the certificate of the registry; plain HTTP is tried as well
    #[arg(long, env = "TARGET_INSECURE")]
    target_insecure: bool,
    /// Prefetch the image in the background
    #[arg(long, env = "PREFETCH")]
    prefetch: bool,
    /// Mountpoint
    #[arg(long, env = "MOUNT_PATH", default_value = "./image-fs")]
    mount_path: PathBuf,
    #[command(flatten)]
    platform: OnePlatform,
    /// Directory for metadata and cache; cleaned up at exit
    #[arg(long, env = "WORK_DIR", default_value = "./tmp")]
    work_dir: PathBuf,
    /// The nydusd program [default: beside this program, else on PATH]
    #[arg(long, env = "NYDUSD")]
    nydusd: Option<PathBuf>,
    #[command(flatten)]
    backend: Backend,
}

/// Returns the program beside this one, or else its name, for a search on `PATH`.
pub(crate) fn sibling(name: &str) -> PathBuf {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(name));
    beside.filter(|path| path.is_file()).unwrap_or_else(|| name.into())
}

/// Runs `nydusify mount`, which serves an image through nydusd until it is interrupted.
pub(crate) async fn run(flags: &Mount) -> anyhow::Result<()> {
    let store = flags.backend.bucket()?;
    let nydusd = flags.nydusd.clone().unwrap_or_else(|| sibling("nydusd"));
    let target = Endpoint::registry(&flags.target, flags.target_insecure);
    let work_dir = WorkDir::create(&flags.work_dir).context("--work-dir")?;

    // The directory is private because nydusd's configuration, with the credential, is written into it.
    let own = tempfile::Builder::new()
        .prefix("nydusify-mount-")
        .permissions(private::directory_permissions())
        .tempdir_in(&work_dir.path)
        .context("--work-dir")?;
    let request = Request {
        place: target.target().await.context("--target")?,
        target: target.name.clone(),
        wanted: flags.platform.wanted(),
        mount_path: flags.mount_path.clone(),
        prefetch: flags.prefetch,
        insecure: flags.target_insecure,
        credential: endpoint::account(&flags.target).await,
        work_dir: std::path::absolute(own.path()).context("--work-dir")?,
        nydusd,
    };
    let mounted = mount::mount(&request, store.as_ref(), crate::shutdown()?).await;
    mounted
        .map_err(|error| with_auth_hint(error, &[&target]))
        .with_context(|| format!("mounting {}", flags.target))
}
