//! `nydusify`: converts container images in registries to RAFS images.

mod build;
mod certificates;
mod check;
mod chunkdict;
mod commit;
mod convert;
mod copy;
mod endpoint;
mod flags;
mod index;
mod indexer;
mod mount;
mod optimize;
mod profile;

use std::io::{self, IsTerminal as _, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::builder::{BoolishValueParser, Resettable};
use clap::error::ErrorKind;
use clap::{ArgAction, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use nydus_convert::nydusify::progress::Progress;
use nydus_host::text::{self, OneLine};
use nydus_registry::go_flags::{self, Takes, Word};
use tokio::signal::unix::{SignalKind, signal};

/// Convert container images to the Nydus (RAFS) format.
#[derive(Debug, Parser)]
#[command(name = "nydusify", version, disable_version_flag = true)]
struct Cli {
    /// Log at debug level
    #[arg(short = 'D', long, env = "DEBUG_LOG_LEVEL")]
    debug: bool,
    /// Log level: trace, debug, info, warn, error
    #[arg(short = 'l', long, env = "LOG_LEVEL", default_value = "info", global = true)]
    log_level: String,
    /// Append the log to this file instead of standard error
    #[arg(long, env = "LOG_FILE")]
    log_file: Option<PathBuf>,
    /// Timeout in seconds for the first byte of a blob; raise it for registries that proxy or scan blobs
    #[arg(
        long,
        env = "BLOB_TIMEOUT",
        default_value_t = 180,
        global = true,
        value_parser = clap::value_parser!(u64).range(1..=3600)
    )]
    blob_timeout: u64,
    /// Folder with CAs (*.crt) and client certificates (*.cert, *.key) for the registries; default
    /// /etc/docker/certs.d/HOST
    #[arg(long, value_name = "DIR", global = true)]
    cert_dir: Option<PathBuf>,
    /// Print version
    #[arg(short = 'v', short_alias = 'V', long, action = ArgAction::Version)]
    version: (),
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Convert an image in a registry or archive to a RAFS image
    Convert(Box<convert::Convert>),
    /// Attach signed layer indexes to an image, so that it starts lazily without a change
    Index(Box<index::Index>),
    /// Ask the Helm chart's indexer for an index; inspect it and clean up after it, in its pod
    #[command(subcommand)]
    Indexer(indexer::Indexer),
    /// Attach a startup profile to an image, so that every node knows what a start reads
    Profile(Box<profile::Profile>),
    /// Check an image, and compare it with another
    Check(Box<check::Check>),
    /// Mount a RAFS image until interrupted
    #[command(alias = "view")]
    Mount(Box<mount::Mount>),
    /// Copy an image as it is, between registries, archives and OCI layouts
    Copy(Box<copy::Copy>),
    /// Build a RAFS image from a directory
    #[command(alias = "pack")]
    Build(Box<build::Build>),
    /// Copy the startup files of a RAFS image into a separate blob
    Optimize(Box<optimize::Optimize>),
    /// Make a RAFS image of a container, with its changes
    Commit(Box<commit::Commit>),
    /// Create chunk dictionaries
    Chunkdict(Box<chunkdict::Chunkdict>),
}

fn main() -> ExitCode {
    if let Some(exit) = nydus_package::generate_if_requested(Cli::command) {
        return exit;
    }
    nydus_convert::allocator::limit_malloc_arenas();
    let cli = match parse() {
        Ok(cli) => cli,
        Err(error) => {
            // Upstream exits with 0 or 1 only.
            let failed = error.use_stderr();
            drop(nydus_package::usage::print(&error));
            return if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS };
        }
    };
    let progress = Progress::on_stderr();
    if let Err(error) = log_to(&cli, &progress) {
        // Logging is not set up.
        drop(writeln!(io::stderr(), "Error: {}", text::report(&*error)));
        return ExitCode::FAILURE;
    }
    match run(cli, &progress) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{}", text::report(&*error));
            ExitCode::FAILURE
        }
    }
}

/// Parses the command line and the environment as upstream does.
fn parse() -> Result<Cli, clap::Error> {
    let mut command = Cli::command();
    // Flags in Go's style are rewritten for clap, which requires knowing whether each takes a value. `at` is the
    // subcommand reached so far.
    let mut at = command.clone();
    let args = go_flags::normalized(std::env::args_os(), |word| match word {
        Word::Flag(name) => {
            let named = |arg: &&clap::Arg| {
                let short = arg.get_short().is_some_and(|short| name == short.to_string());
                short || arg.get_long() == Some(name) || arg.get_all_aliases().is_some_and(|all| all.contains(&name))
            };
            let flag = at.get_arguments().chain(command.get_arguments()).find(named)?;
            Some(if flag.get_action().takes_values() {
                Takes::Value
            } else {
                Takes::Nothing
            })
        }
        Word::Other(name) => {
            if let Some(inner) = at.find_subcommand(name) {
                at = inner.clone();
            }
            None
        }
    });
    let args = args.map_err(|why| command.error(ErrorKind::InvalidValue, why))?;
    Cli::from_arg_matches(&from_environment(command).try_get_matches_from(args)?)
}

/// Applies upstream's rules to environment variables: an empty one is unset, and a boolean may be 1 or 0.
fn from_environment(command: clap::Command) -> clap::Command {
    let command = command.mut_args(|arg| {
        let empty = arg
            .get_env()
            .and_then(std::env::var_os)
            .is_some_and(|value| value.is_empty());
        let arg = if empty { arg.env(Resettable::Reset) } else { arg };
        match arg.get_action() {
            ArgAction::SetTrue => arg.value_parser(BoolishValueParser::new()),
            _ => arg,
        }
    });
    command.mut_subcommands(from_environment)
}

fn run(cli: Cli, progress: &Progress) -> anyhow::Result<()> {
    drop(rustls::crypto::ring::default_provider().install_default());
    if let Some(folder) = &cli.cert_dir {
        certificates::set_folder(folder)?;
    }
    endpoint::set_blob_timeout(Duration::from_secs(cli.blob_timeout));
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("starting the runtime")?;
    match cli.command {
        Command::Convert(flags) => runtime.block_on(convert::run(&flags, progress)),
        Command::Index(flags) => runtime.block_on(index::run(&flags, progress)),
        Command::Indexer(command) => indexer::run(command, runtime, progress),
        Command::Profile(flags) => runtime.block_on(profile::run(&flags, progress)),
        Command::Check(flags) => runtime.block_on(check::run(&flags, progress)),
        Command::Mount(flags) => runtime.block_on(mount::run(&flags)),
        Command::Copy(flags) => runtime.block_on(copy::run(&flags, progress)),
        Command::Build(flags) => runtime.block_on(build::run(&flags, progress)),
        Command::Optimize(flags) => runtime.block_on(optimize::run(&flags, progress)),
        Command::Commit(flags) => runtime.block_on(commit::run(&flags, progress)),
        Command::Chunkdict(flags) => runtime.block_on(chunkdict::run(&flags, progress)),
    }
}

/// Returns a future that completes at SIGINT, SIGTERM or SIGHUP, which no longer end the process.
fn shutdown() -> anyhow::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate()).context("catching SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("catching SIGINT")?;
    // Under nohup it must stay ignored. It is the lowest bit of that mask.
    let status = nydus_host::processes::Process::own().and_then(|own| own.status());
    let ignored = status.context("reading /proc/self/status")?.sigign;
    let hangup = (ignored & 1 == 0).then(|| signal(SignalKind::hangup()));
    let mut hangup = hangup.transpose().context("catching SIGHUP")?;
    Ok(async move {
        tokio::select! {
            Some(()) = async { hangup.as_mut()?.recv().await } => {}
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

/// Starts logging to the log file, or else to the terminal through `progress`.
fn log_to(cli: &Cli, progress: &Progress) -> anyhow::Result<()> {
    let level = if cli.debug {
        "debug".to_owned()
    } else {
        cli.log_level.to_ascii_lowercase()
    };
    let level = match level.as_str() {
        "warning" => "warn",
        "fatal" | "panic" => "error",
        level => level,
    };
    let known = ["trace", "debug", "info", "warn", "error"].contains(&level);

    let filter = tracing_subscriber::EnvFilter::new(if known { level } else { "info" });
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_target(false);
    match &cli.log_file {
        Some(path) => {
            let file = std::fs::File::options().create(true).append(true).open(path);
            let file = file.with_context(|| format!("opening the log file {}", path.display()))?;
            builder
                .with_ansi(false)
                .with_writer(std::sync::Mutex::new(OneLine::new(file)))
                .init();
        }
        None => {
            let writer = progress.log_writer();
            let colors = io::stderr().is_terminal();
            builder
                .with_ansi(colors)
                .with_writer(move || OneLine::with_colors(writer.clone(), colors))
                .init();
        }
    }

    // This warning has to wait until the logger exists.
    if !known {
        tracing::warn!(level, "unknown log level, using info");
    }
    Ok(())
}
