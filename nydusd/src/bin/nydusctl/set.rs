//! `nydusctl set`: changes a setting of the daemon.

use clap::{Args, ValueEnum};
use nydusd_api::Client;

#[derive(Debug, Args)]
pub(super) struct Options {
    /// What to change
    #[arg(value_name = "KIND")]
    kind: Kind,
    /// The new value: trace, debug, info, warn, error
    value: String,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Kind {
    LogLevel,
}

pub(super) async fn run(client: &Client, options: Options) -> anyhow::Result<()> {
    match options.kind {
        Kind::LogLevel => Ok(client.set_log_level(&options.value).await?),
    }
}
