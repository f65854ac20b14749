//! `nydusctl profile`: lists the files of an image's startup profile.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use clap::Args;
use nydusd_api::Client;
use serde_json::{Value, json};

use crate::cache::places::{self, Places};
use crate::cache::survey::Survey;

#[derive(Debug, Args)]
pub(super) struct Options {
    /// An image that has run on this node, named as for `nydusctl cache`; needs no --sock
    image: Option<String>,
    /// Mountpoint inside the daemon of --sock, if it has several images
    #[arg(long, value_name = "MOUNTPOINT", conflicts_with = "image")]
    id: Option<String>,
    #[command(flatten)]
    places: places::Flags,
}

pub(super) async fn run(options: Options, sock: Option<PathBuf>) -> anyhow::Result<()> {
    let files = match (options.image, sock) {
        (Some(image), sock) => of_image(&image, Places::find(options.places, sock)?).await?,
        (None, sock) => {
            let client = Client::new(sock.context("name an image, or a nydusd with --sock")?);
            let id = super::select_mountpoint(&client, options.id).await?;
            client.profile(Some(&id)).await?
        }
    };
    super::print(&serde_json::to_string_pretty(&files)?)
}

async fn of_image(name: &str, mut places: Places) -> anyhow::Result<Value> {
    places.mirror = None;
    let survey = Survey::take(&places).await;
    survey.print_notes();
    let not_run = || format!("{name} has no startup profile on this node: run a container of it until that is ready");
    let (socket, mountpoint) = survey
        .named(name)?
        .into_iter()
        .find_map(|image| image.mount.as_ref())
        .with_context(not_run)?;
    let files = Client::new(socket).profile(Some(mountpoint)).await?;
    ensure!(files["files"] != json!([]), not_run());
    Ok(files)
}
