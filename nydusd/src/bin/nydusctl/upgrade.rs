//! `nydusctl upgrade`: replaces a running nydusd through its holder.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use nydusd_api::Client;
use nydusd_api::holder::HolderClient;

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Path of the new nydusd
    program: PathBuf,
}

/// Replaces the daemon, and returns once the new program serves.
pub(super) async fn run(client: &Client, Options { program }: Options) -> anyhow::Result<()> {
    let program = program
        .canonicalize()
        .with_context(|| format!("could not use {}", program.display()))?;
    client.check_upgrade().await.map_err(anyhow::Error::msg)?;
    let holder = HolderClient::of(client.socket());
    holder
        .status()
        .context("cannot upgrade under running containers: this nydusd has no holder")?;
    tokio::task::spawn_blocking(move || holder.upgrade(&program)).await??;
    let version = client.info().await?.version;
    super::print(&format!(
        "nydusd upgraded to {} ({})",
        version.package_ver, version.git_commit
    ))
}
