//! `nydusctl mount`: mounts an image.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use nydus_registry::input;
use nydusd::api::{Client, MountRequest};

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Path of the bootstrap
    #[arg(short, long)]
    source: String,
    /// Configuration file of the image
    #[arg(short, long)]
    config: PathBuf,
    /// Mountpoint inside the daemon
    #[arg(short, long)]
    mountpoint: String,
    /// Kind of filesystem
    #[arg(short = 't', long = "type", value_parser = ["rafs", "passthrough_fs"])]
    kind: String,
}

pub(super) async fn run(client: &Client, Options { source, config, mountpoint, kind }: Options) -> anyhow::Result<()> {
    let text = input::read_text(&config, input::MAX_CONFIG)
        .with_context(|| format!("could not read configuration {}", config.display()))?;
    let request = MountRequest { fs_type: kind, source, config: text, prefetch_files: None };
    client.mount(&mountpoint, &request).await.with_context(|| format!("could not mount at {mountpoint}"))
}
