//! `nydusctl profile`: lists the files of an image's startup profile.

use clap::Args;
use nydusd::api::Client;

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Mountpoint inside the daemon, if it has several images
    #[arg(long, value_name = "MOUNTPOINT")]
    id: Option<String>,
}

pub(super) async fn run(client: &Client, options: Options) -> anyhow::Result<()> {
    let id = super::select_mountpoint(client, options.id).await?;
    super::print(&serde_json::to_string_pretty(&client.profile(Some(&id)).await?)?)
}
