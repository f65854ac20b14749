//! `nydusctl`: queries and controls nydusd and nydus-p2p.

mod cache;
mod filter;
mod get;
mod image;
mod info;
mod metrics;
mod mirror;
mod mount;
mod preheat;
mod profile;
mod progress;
mod put;
mod set;
mod swarm;
mod top;
mod trace;
mod umount;
mod upgrade;

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser, Subcommand};
use nix::sched::{CloneFlags, setns};
use nydus_host::text;
use nydusd::build;
use nydusd_api::Client;

const NAMESPACE_VARIABLE: &str = "NYDUSCTL_MOUNT_NAMESPACE";

/// Query and control nydusd and nydus-p2p
#[derive(Debug, Parser)]
#[command(name = "nydusctl", version = build::VERSION, max_term_width = 120)]
struct Cli {
    /// Path to the daemon's API socket
    #[arg(short = 'S', long, global = true, value_name = "PATH")]
    sock: Option<PathBuf>,

    /// Print JSON
    #[arg(short, long, global = true)]
    raw: bool,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the daemon's version, state and mounts
    Info,
    /// Change a setting of the running daemon
    Set(set::Options),
    /// Show metrics
    Metrics(metrics::Options),
    /// Mount a model or an image on a directory, or an image in a running daemon
    #[command(override_usage = mount::USAGE, after_help = mirror::URLS)]
    Mount(mount::Options),
    /// Download a file or a directory through the cluster
    #[command(after_help = mirror::URLS)]
    Get(get::Options),
    /// Upload a file or a directory to the cluster, and print its name
    Put(put::Options),
    /// Bring an image, a model or a file onto the nodes of the cluster
    #[command(after_help = preheat::AFTER_HELP)]
    Preheat(preheat::Options),
    /// Watch the cluster's health, traffic and contents, and this node's images
    Top(top::Options),
    /// Print the image name and digest of a model, an artifact or an upload
    #[command(after_help = mirror::URLS)]
    Image(image::Options),
    /// List the files of an image's startup profile, for `nydusify profile` and `nydusify optimize`
    Profile(profile::Options),
    /// Trace what reads wait for, and why bytes are fetched, while containers start
    Trace(trace::Options),
    /// List, pin, verify or prune the caches of nydusd and nydus-p2p
    #[command(after_help = cache::AFTER_HELP)]
    Cache(cache::Options),
    /// Inspect the P2P cluster, or delete a blob from it
    Swarm(swarm::Options),
    /// Replace the running nydusd without stopping containers
    Upgrade(upgrade::Options),
    /// Unmount a directory, or an image in a running daemon
    Umount(umount::Options),
}

impl Cli {
    /// Returns `--sock`, which the commands for one nydusd require.
    fn socket(&self) -> Result<&Path, clap::Error> {
        let missing = "the following required arguments were not provided:\n  --sock <PATH>";
        self.sock
            .as_deref()
            .ok_or_else(|| Cli::command().error(ErrorKind::MissingRequiredArgument, missing))
    }
}

#[expect(clippy::print_stderr, reason = "reports the final error")]
#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    if let Some(exit) = nydus_package::generate_if_requested(Cli::command) {
        return exit;
    }
    match run(Cli::try_parse().unwrap_or_else(nydus_package::usage::exit)).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("Error: {}", text::report(&*error));
            ExitCode::FAILURE
        }
    }
}

/// In the chart's installer, the daemons and their files are the node's. This must precede any other thread.
fn enter_namespace() -> anyhow::Result<()> {
    let Some(path) = std::env::var_os(NAMESPACE_VARIABLE).filter(|path| !path.is_empty()) else {
        return Ok(());
    };
    let context = || format!("cannot enter {}, which {NAMESPACE_VARIABLE} names", path.display());
    setns(File::open(&path).with_context(context)?, CloneFlags::CLONE_NEWNS).with_context(context)
}

async fn run(cli: Cli) -> anyhow::Result<()> {
    enter_namespace()?;
    let client = cli.socket().map(Client::new);
    let client = || client.unwrap_or_else(|missing| missing.exit());
    match cli.command {
        Command::Info => info::run(&client(), cli.raw).await,
        Command::Set(options) => set::run(&client(), options).await,
        Command::Metrics(options) => metrics::run(&client(), options, cli.raw).await,
        Command::Mount(options) => mount::run(client, options, cli.raw).await,
        Command::Get(options) => get::run(options, cli.raw).await,
        Command::Put(options) => put::run(options, cli.raw).await,
        Command::Preheat(options) => preheat::run(options, cli.raw).await,
        Command::Top(options) => top::run(options, cli.sock, cli.raw).await,
        Command::Image(options) => image::run(options, cli.raw).await,
        Command::Profile(options) => profile::run(options, cli.sock).await,
        Command::Trace(options) => print(&trace::run(&client(), &options, cli.raw).await?),
        Command::Cache(options) => cache::run(options, cli.sock, cli.raw).await,
        Command::Swarm(options) => print(&swarm::run(&options, cli.raw).await?),
        Command::Upgrade(options) => upgrade::run(&client(), options).await,
        Command::Umount(options) => umount::run(client, options).await,
    }
}

/// Prints lines of text or JSON. Exits quietly on a broken pipe.
fn print(text: &str) -> anyhow::Result<()> {
    let mut out = std::io::stdout();
    match writeln!(out, "{}", cache::terminal::escape_as_json(text)).and_then(|()| out.flush()) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => std::process::exit(0),
        other => Ok(other?),
    }
}

async fn mountpoints(client: &Client) -> anyhow::Result<Vec<String>> {
    let all: Vec<String> = client
        .info()
        .await?
        .backend_collection
        .unwrap_or_default()
        .into_keys()
        .collect();
    if all.is_empty() {
        bail!("nothing is mounted in this daemon");
    }
    Ok(all)
}

/// Returns `id`, or the only mountpoint.
async fn select_mountpoint(client: &Client, id: Option<String>) -> anyhow::Result<String> {
    match id {
        Some(id) => Ok(id),
        None => match mountpoints(client).await?.as_slice() {
            [only] => Ok(only.clone()),
            several => bail!(
                "several images are mounted: choose one with --id ({})",
                several.join(", ")
            ),
        },
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn upstream_command_lines_parse() {
        Cli::command().debug_assert();
        for line in [
            "nydusctl -S /s info",
            "nydusctl --sock /s -r info",
            "nydusctl -S /s info --raw",
            "nydusctl -S /s set log-level debug",
            "nydusctl -S /s metrics backend -I 2",
            "nydusctl -S /s metrics fsstats --id /1",
            "nydusctl -S /s mount -s /b -c /c -m /m -t rafs",
            "nydusctl -S /s umount -m /m",
            "nydusctl -S /s trace -s 5 -o /t",
            "nydusctl -S /s profile --id /1",
        ] {
            Cli::try_parse_from(line.split_whitespace()).unwrap().socket().unwrap();
        }
        let without = Cli::try_parse_from(["nydusctl", "info"]).unwrap();
        assert!(without.socket().is_err(), "the socket is required");
        Cli::try_parse_from(["nydusctl", "swarm", "status"]).unwrap();
    }

    #[test]
    fn prune_needs_exactly_one_goal() {
        let parses =
            |rest: &str| Cli::try_parse_from(format!("nydusctl cache prune {rest}").split_whitespace()).is_ok();
        assert_eq!(
            ["nginx", "--unused --raw", "--to 1.5GiB --sock /s"].map(parses),
            [true; 3]
        );
        assert_eq!(
            ["", "nginx --unused", "--unused --to 0", "--to 20%"].map(parses),
            [false; 4]
        );
    }
}
