//! What the pods of the Helm chart run.

mod api;
mod deployment;
mod files;
mod hooks;
mod host;
mod hosts;
mod indexer;
mod installer;
mod intent;
mod key;
mod mirror;
mod package;
mod ports;
mod pulls;
mod requirements;
mod settings;

use std::path::PathBuf;

use anyhow::{Result, bail};

use clap::Subcommand;
use tokio::signal::unix::{SignalKind, signal};

use self::settings::{Settings, State};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Bring the pod's node into a state, and stay
    Installer {
        #[arg(long, env = "NODE_NAME")]
        node: String,
        #[arg(long, env = "SHOAL_STATE")]
        state: State,
    },
    /// Install the files that an installer has left on the node; run there by its unit
    Deploy,
    /// Succeed if the installer of this pod is ready
    Ready,
    /// Write the mirror's configuration, once the installer has made its directory
    Mirror(mirror::Options),
    /// Wait for SIGTERM, in a pod whose init containers do the work
    Pause,
    /// Run `doctor` on the pod's node
    Doctor { image: Option<String> },
    /// Make all nodes retire, and wait for them
    Uninstall {
        #[command(flatten)]
        release: hooks::Release,
        /// The pod's Job, which must be a hook of this release
        #[arg(long, env = "SHOAL_JOB")]
        job: Option<String>,
    },
    /// Check the DaemonSets, the cluster of mirrors, and the pod's node
    Test(hooks::Release),
    /// Retire a node that the chart no longer reaches; run on the node itself
    Leave {
        /// containerd's configuration was not the chart's to edit
        #[arg(long)]
        no_containerd: bool,
    },
}

pub(crate) async fn run(command: Command, containerd: Option<PathBuf>) -> Result<()> {
    let is_pause = matches!(command, Command::Pause);
    let work = async {
        match command {
            Command::Installer { node, state } => installer::run(Settings::load()?, &node, state).await,
            Command::Deploy => deployment::run(),
            Command::Pause => std::future::pending().await,
            Command::Ready => installer::ready(),
            Command::Mirror(options) => mirror::configure(&options).await,
            Command::Doctor { image } => installer::doctor(&Settings::load()?, image).await,
            Command::Uninstall { release, job } => hooks::uninstall(&release, job.as_deref()).await,
            Command::Test(release) => hooks::test(&release, &Settings::load()?).await,
            Command::Leave { no_containerd } => installer::leave(&settings::Containerd {
                configure: !no_containerd,
                socket: containerd,
                take_over: false,
            }),
        }
    };
    // The first process of a container has no default action for signals.
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        result = work => result,
        _ = terminate.recv() => {
            if is_pause { Ok(()) } else { bail!("stopped by SIGTERM") }
        }
    }
}
