//! `containerd-nydus-grpc`, the snapshotter's executable.
#![forbid(unsafe_code)]

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser as _};
use nydus_host::private;
use nydus_host::text::{self, OneLine};
use nydus_node::cli::{self, Cli};
use nydus_node::config::Config;
use nydus_snapshotter::run;
use tracing_subscriber::Layer as _;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

#[expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the version and startup errors go to the terminal"
)]
fn main() -> ExitCode {
    if let Some(exit) = nydus_package::generate_if_requested(Cli::command) {
        return exit;
    }
    let (args, warnings) = match cli::normalize_go_flags(std::env::args_os()) {
        Ok(args) => cli::without_retired(args),
        Err(why) => nydus_package::usage::exit(Cli::command().error(ErrorKind::InvalidValue, why)),
    };
    let cli = Cli::try_parse_from(args).unwrap_or_else(nydus_package::usage::exit);
    if cli.version {
        // Tools parse these two lines.
        println!("Version:     v{}", env!("CARGO_PKG_VERSION"));
        println!("Git Commit:  {}", env!("SHOAL_COMMIT"));
        return ExitCode::SUCCESS;
    }
    match start(&cli, warnings) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("containerd-nydus-grpc: {}", text::report(&*error));
            ExitCode::FAILURE
        }
    }
}

fn start(cli: &Cli, mut warnings: Vec<String>) -> Result<()> {
    let (config, more) = Config::load(cli).with_context(|| match &cli.config {
        Some(path) => format!("loading {}", path.display()),
        None => "reading the flags".to_owned(),
    })?;
    warnings.extend(more);
    let log_directory = config.log_directory();
    open_log(log_directory.as_deref(), config.log.level.into())?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    // Each blocking thread would otherwise leave its freed buffers in an arena of its own.
    nydus_host::heap::limit_arenas(1);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("starting the runtime")?;
    let result = runtime.block_on(run::serve(config));
    // A blocked file system must not prevent the exit.
    runtime.shutdown_background();
    // Only for a log file: standard output shares the journal with standard error, where `main` prints the error.
    if log_directory.is_some()
        && let Err(error) = &result
    {
        tracing::error!("{}", text::report(&**error));
    }
    result
}

fn open_log(directory: Option<&Path>, level: tracing::Level) -> Result<()> {
    let filter = log_filter(level);
    let log = tracing_subscriber::fmt::layer().with_ansi(false);
    let registry = tracing_subscriber::registry();
    match directory {
        None => registry
            .with(log.with_writer(|| OneLine::new(std::io::stdout())).with_filter(filter))
            .init(),
        Some(directory) => {
            let path = directory.join("nydus-snapshotter.log");
            let opened =
                private::create_dir(directory).and_then(|()| private::options().create(true).append(true).open(&path));
            // Only a running snapshotter can free space.
            if opened.as_ref().is_err_and(private::is_full) {
                open_log(None, level)?;
                tracing::warn!(path = %path.display(), "disk is full: logging to standard output instead");
                return Ok(());
            }
            let file = opened.with_context(|| format!("opening the log {}", path.display()))?;
            let writer = std::sync::Mutex::new(OneLine::new(file));
            registry.with(log.with_writer(writer).with_filter(filter)).init();
            private::tighten(&path);
        }
    }
    Ok(())
}

fn log_filter(level: tracing::Level) -> Targets {
    // Libraries log every frame at debug level, so only their warnings are kept.
    let own_crates = [
        "nydus_snapshotter",
        "containerd_nydus_grpc",
        "nydus_control",
        "nydus_host",
        "nydus_node",
        "nydus_registry",
        "nydusd_api",
    ];
    Targets::new()
        .with_default(LevelFilter::from_level(level).min(LevelFilter::WARN))
        .with_targets(own_crates.map(|target| (target, level)))
}
