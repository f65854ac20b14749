//! The flags of `nydusify indexer`.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use nydus_convert::nydusify::index::parser;
use nydus_convert::nydusify::indexer::{self, Ask, Prune, Settings};
use nydus_convert::nydusify::progress::Progress;
use nydus_registry::registry::Reference;
use tokio::runtime::Runtime;

#[derive(Debug, Subcommand)]
pub(crate) enum Indexer {
    /// List each image of the cluster as indexed, waiting or refused
    Status(Config),
    /// Ask for the index of an image, and wait for it; for a pipeline, with its kubeconfig
    Request {
        /// Image that has been pushed, by tag or digest
        image: Reference,
        /// Namespace of Shoal's release
        #[arg(short, long, default_value = "shoal")]
        namespace: String,
        /// Name of the indexer's Deployment
        #[arg(long, default_value = "shoal-indexer")]
        name: String,
        /// Fail after this time, such as 90s or 1h
        #[arg(long, default_value = "15m", value_parser = humantime::parse_duration)]
        timeout: Duration,
    },
    /// Delete the indexes of images that no workload or node has had for a while
    Prune {
        /// Keep those that were used this recently, such as 12h or 30d
        #[arg(long, default_value = "30d", value_parser = humantime::parse_duration)]
        grace: Duration,
        /// Also delete those of other keys, such as an earlier installation's; not if another cluster shares the repository
        #[arg(long)]
        all_keys: bool,
        /// Only list them
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        config: Config,
    },
    /// Run the container that has the key
    #[command(hide = true)]
    Signer(Config),
    /// Run the container that parses layers
    #[command(hide = true)]
    Parser {
        #[arg(long)]
        sockets: PathBuf,
        #[arg(long)]
        work_dir: PathBuf,
    },
    /// Do one job of the parser
    #[command(hide = true)]
    Job,
}

#[derive(Debug, Args)]
pub(crate) struct Config {
    /// The settings that the chart has written
    #[arg(long, value_name = "FILE", default_value = "/etc/shoal/indexer.json")]
    config: PathBuf,
}

pub(crate) fn run(command: Indexer, runtime: Runtime, progress: &Progress) -> anyhow::Result<()> {
    match command {
        Indexer::Status(Config { config }) => {
            let table = runtime.block_on(indexer::status(&Settings::read(&config)?))?;
            Ok(io::stdout().write_all(table.as_bytes())?)
        }
        Indexer::Request {
            image,
            namespace,
            name,
            timeout,
        } => runtime.block_on(
            Ask {
                image,
                namespace,
                name,
                timeout,
            }
            .run(),
        ),
        Indexer::Prune {
            grace,
            all_keys,
            dry_run,
            config: Config { config },
        } => {
            let prune = Prune {
                grace,
                all_keys,
                dry_run,
            };
            runtime.block_on(prune.run(&Settings::read(&config)?, &mut io::stdout()))
        }
        Indexer::Signer(Config { config }) => {
            let settings = Settings::read(&config)?;
            await_authorities();
            let outcome = runtime.block_on(async {
                let stopped = crate::shutdown()?;
                tokio::select! {
                    outcome = Box::pin(indexer::run(&settings, progress)) => outcome,
                    () = stopped => Ok(()),
                }
            });
            // A thread may be waiting for the parser.
            runtime.shutdown_background();
            outcome
        }
        Indexer::Parser { sockets, work_dir } => {
            drop(runtime);
            let mut job = Command::new(std::env::current_exe().context("finding this program")?);
            parser::serve(&sockets, &work_dir, job.args(["indexer", "job"]))
        }
        Indexer::Job => parser::do_job(),
    }
}

/// The node's CAs are read only once, and its installer may not have written them yet.
fn await_authorities() {
    let Some(path) = std::env::var_os("SSL_CERT_FILE")
        .map(PathBuf::from)
        .filter(|path| !path.exists())
    else {
        return;
    };
    tracing::info!(path = %path.display(), "waiting for the installer of this node");
    while !path.exists() {
        std::thread::sleep(Duration::from_secs(1));
    }
}
