//! `nydusctl umount`: unmounts a directory, or an image inside a running daemon.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use nydusd_api::Client;

use crate::mount::host;

#[derive(Debug, Args)]
pub(super) struct Options {
    /// A directory of `nydusctl mount URL DIR`
    dir: Option<PathBuf>,
    /// As for `mount`
    #[arg(long, value_name = "DIR", default_value = host::WORK_DIR)]
    work_dir: PathBuf,
    /// Mountpoint inside the daemon of --sock
    #[arg(short, long, required_unless_present = "dir", conflicts_with = "dir")]
    mountpoint: Option<String>,
}

pub(super) async fn run(client: impl FnOnce() -> Client, options: Options) -> anyhow::Result<()> {
    match options.mountpoint {
        Some(mountpoint) => client()
            .umount(&mountpoint)
            .await
            .with_context(|| format!("could not unmount {mountpoint}")),
        None => host::umount(&options.dir.unwrap_or_default(), &options.work_dir).await,
    }
}
