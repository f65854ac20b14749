//! `nydusctl umount`: unmounts an image.

use anyhow::Context as _;
use clap::Args;
use nydusd::api::Client;

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Mountpoint inside the daemon
    #[arg(short, long)]
    mountpoint: String,
}

pub(super) async fn run(client: &Client, Options { mountpoint }: Options) -> anyhow::Result<()> {
    client.umount(&mountpoint).await.with_context(|| format!("could not unmount {mountpoint}"))
}
