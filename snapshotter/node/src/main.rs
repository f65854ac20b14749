//! `shoal-node`: sets a node up for Shoal, checks it, and returns it to overlayfs.
#![forbid(unsafe_code)]

/// Prints a line. A closed output must not stop a run between two steps.
macro_rules! say {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        if !cfg!(test) {
            drop(writeln!(std::io::stdout(), "{}", $crate::text::printable(&format!($($text)*))));
        }
    }};
}

mod adopt;
mod block;
mod caveats;
mod client;
mod config_path;
mod containerd;
mod differ;
mod docker;
mod doctor;
mod document;
mod edits;
mod files;
mod hold_ports;
mod http;
mod images;
mod install;
mod journal;
mod kubelet;
mod node;
mod pod;
mod providers;
mod proxy;
mod pull_mode;
mod pulls;
mod purge;
mod reapply;
mod records;
mod reload;
mod retire;
mod retirement;
mod root;
mod selinux;
mod service;
mod settings;
mod sources;
mod starts;
#[cfg(test)]
mod tests;
mod transaction;
mod upgrade;

use std::process::ExitCode;

use anyhow::Result;
use clap::{CommandFactory as _, Parser, Subcommand};
use nydus_host::text;

use crate::node::Node;

/// Sets a node up for Shoal, checks it, and returns it to overlayfs.
#[derive(Debug, Parser)]
#[command(name = "shoal-node", version)]
struct Cli {
    #[command(flatten)]
    node: Node,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Make containerd use the snapshotter, and keep the images on the node working
    Install(install::Options),
    /// Let the snapshotter use the layers that overlayfs has unpacked
    Adopt,
    /// Send the pulls of containerd, Docker, podman and CRI-O through the mirror, from some registries or from all
    Mirror(pulls::Options),
    /// Make pip, hf and optionally uv on this node download through the mirror, from its first source of each kind
    Sources(sources::Options),
    /// Return to overlayfs, and remove Shoal once its last container has gone
    Retire(retire::Options),
    /// Check the node, and print each problem with its fix
    Doctor(doctor::Options),
    /// Put Shoal's settings back into a generated file: what the service's unit runs before it starts
    #[command(hide = true)]
    Reapply { target: reapply::Target },
    /// Keep the mirror's ports from other users: what nydus-p2p-ports.service runs
    #[command(hide = true)]
    HoldPorts(hold_ports::Options),
    /// Serve containerd's diff service: what shoal-differ.service runs
    #[command(hide = true)]
    Differ(differ::Options),
    /// Fail while Docker or a `nydusctl mount` needs Shoal: what the package runs before its removal
    #[command(hide = true)]
    CheckRemoval,
    /// Fail if systemd should not be reloaded: what the package runs before it does that
    #[command(hide = true)]
    CheckReload {
        /// The services cannot start without the reload, so wait until it is possible
        #[arg(long)]
        wait: bool,
    },
    /// Bring the files of an earlier release up to date: what the package runs before it restarts the services
    #[command(hide = true)]
    Upgrade(upgrade::Options),
    /// What the pods of the Helm chart run
    #[command(hide = true, subcommand)]
    Pod(pod::Command),
}

#[expect(clippy::print_stderr, reason = "the error goes to the terminal")]
fn main() -> ExitCode {
    if let Some(exit) = nydus_package::generate_if_requested(Cli::command) {
        return exit;
    }
    match run(Cli::try_parse().unwrap_or_else(nydus_package::usage::exit)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("shoal-node: {}", text::report(&*error));
            ExitCode::FAILURE
        }
    }
}

#[tokio::main]
async fn run(Cli { node, command }: Cli) -> Result<()> {
    match command {
        Command::Install(options) => install::run(&node, &options).await,
        Command::Pod(command) => pod::run(command, node.containerd).await,
        Command::Reapply { target } => reapply::run(&node, target).await,
        Command::HoldPorts(options) => hold_ports::run(&options).await,
        Command::Differ(options) => differ::run(&options).await,
        Command::CheckRemoval => purge::check_removal().await,
        Command::CheckReload { wait: false } => reload::ensure_harmless(),
        Command::CheckReload { wait: true } => reload::when_possible(async || reload::ensure_possible()).await,
        Command::Upgrade(options) => upgrade::run(&node, &options).await,
        Command::Adopt => adopt::run(&node).await,
        Command::Mirror(options) => pulls::run(&node, &options).await,
        Command::Sources(options) => sources::run(&node, &options).await,
        Command::Retire(options) => retire::run(&node, &options).await,
        Command::Doctor(options) => doctor::run(&node, &options).await,
    }
}
