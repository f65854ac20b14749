//! `nydusctl mount`: mounts a URL on a directory, or an image inside a running daemon.

pub(super) mod host;

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use nydus_host::input;
use nydusd_api::{Client, MountRequest};
use serde_json::json;

use crate::cache::terminal;
use crate::filter::Filter;
use crate::mirror::{Login, Place, url_of};

pub(super) const USAGE: &str = "\
nydusctl mount [OPTIONS] <URL> <DIR>
       nydusctl --sock <PATH> mount --source <SOURCE> --config <CONFIG> --mountpoint <MOUNTPOINT> --type <KIND>";

#[derive(Debug, Args)]
pub(super) struct Options {
    /// A model, an artifact, an upload, or the name of a Nydus image
    #[arg(requires = "dir", value_parser = url_of, conflicts_with_all = ["source", "mountpoint", "kind"])]
    url: Option<String>,
    /// Where its files appear
    dir: Option<PathBuf>,
    #[command(flatten)]
    filter: Filter,
    /// Configuration file of the image [default with URL: the snapshotter's template]
    #[arg(short, long, required_unless_present = "url")]
    config: Option<PathBuf>,
    /// Directory for the state and the cache of each mount
    #[arg(long, value_name = "DIR", default_value = host::WORK_DIR)]
    work_dir: PathBuf,
    #[command(flatten)]
    login: Login,
    /// Path of the bootstrap
    #[arg(short, long, required_unless_present = "url", help_heading = "In a running daemon")]
    source: Option<String>,
    /// Mountpoint inside the daemon
    #[arg(short, long, required_unless_present = "url", help_heading = "In a running daemon")]
    mountpoint: Option<String>,
    /// Kind of filesystem
    #[arg(
        short = 't',
        long = "type",
        value_parser = ["rafs", "passthrough_fs"],
        required_unless_present = "url",
        help_heading = "In a running daemon"
    )]
    kind: Option<String>,
    #[command(flatten)]
    place: Place,
}

/// Runs `nydusctl mount`. A URL is mounted on the host by a new nydusd. Without one, a running nydusd mounts `source`.
pub(super) async fn run(client: impl FnOnce() -> Client, options: Options, raw: bool) -> anyhow::Result<()> {
    let Options { login, filter, .. } = options;
    if let Some((url, dir)) = options.url.zip(options.dir) {
        let mirror = options.place.mirror()?;
        let image = host::mount(mirror, &login, url, &filter, &dir, options.config, &options.work_dir).await?;
        let text = terminal::escape(&format!("{} is mounted at {}", image.url, dir.display()));
        return terminal::output(&if raw { terminal::json(&json!(image)) } else { text });
    }
    let client = client();
    let config = options.config.unwrap_or_default();
    let mountpoint = options.mountpoint.unwrap_or_default();
    let text = input::read_text(&config, input::MAX_CONFIG)
        .with_context(|| format!("could not read configuration {}", config.display()))?;
    let request = MountRequest {
        fs_type: options.kind.unwrap_or_default(),
        ..MountRequest::rafs(options.source.unwrap_or_default(), text)
    };
    client
        .mount(&mountpoint, &request)
        .await
        .with_context(|| format!("could not mount at {mountpoint}"))
}
