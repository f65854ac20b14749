//! The flags of `nydus-image chunkdict`.

use std::io::Write;
use std::path::PathBuf;

use anyhow::bail;
use clap::{ArgAction, Args, Subcommand};
use nydus_convert::image::chunkdict;

use crate::{PrefetchPolicy, command, log_report, patterns};

#[derive(Debug, Args)]
pub(crate) struct Chunkdict {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a dictionary of the chunks that images share
    Generate(Generate),
}

#[derive(Debug, Args)]
struct Generate {
    /// Bootstraps of the images
    #[arg(value_name = "SOURCE", required = true)]
    sources: Vec<PathBuf>,
    /// Ignored: no database is used
    #[arg(long, value_parser = database)]
    database: Option<String>,
    /// File for the dictionary
    #[arg(short = 'B', long)]
    bootstrap: Option<PathBuf>,
    /// Directory for the dictionary if it has no file
    #[arg(short = 'D', long)]
    blob_dir: Option<PathBuf>,
    /// How to store the prefetch patterns on standard input
    #[arg(long, default_value = "none")]
    prefetch_policy: PrefetchPolicy,
    /// File for the result, as JSON
    #[arg(short = 'J', long)]
    output_json: Option<PathBuf>,
    /// Ignored: configuration of a storage backend
    #[arg(short = 'C', long)]
    config: Option<PathBuf>,
    /// Ignored
    #[arg(short = 'v', long, action = ArgAction::SetTrue)]
    verbose: bool,
}

/// Rejects URLs that upstream does not accept either.
fn database(url: &str) -> Result<String, String> {
    match url.split_once("://") {
        Some(("sqlite", path)) if path.starts_with(['/', ':']) => Ok(url.to_owned()),
        _ => Err("expected `sqlite:///PATH`".to_owned()),
    }
}

pub(crate) fn run(flags: Chunkdict, out: &mut impl Write) -> anyhow::Result<()> {
    let Some(Command::Generate(flags)) = flags.command else {
        let mut cli = command();
        let Some(own) = cli.find_subcommand_mut("chunkdict") else {
            bail!("missing subcommand: use `nydus-image chunkdict generate`")
        };
        return Ok(write!(out, "{}", own.render_help())?);
    };
    let prefetch = patterns(flags.prefetch_policy)?;
    let report = chunkdict::generate(&chunkdict::Request {
        sources: flags.sources,
        bootstrap: flags.bootstrap,
        blob_dir: flags.blob_dir,
        prefetch,
    })?;
    report.save(flags.output_json.as_ref())?;
    log_report(&report);
    Ok(())
}
