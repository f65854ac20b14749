//! `nydus-image`: builds, merges, checks and unpacks RAFS images in local files.

mod backend;
mod chunkdict;
mod compact;
mod create;
mod export;
mod extract;
mod index;
mod merge;
mod optimize;

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use clap::{ArgAction, Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand, ValueEnum};
use nydus_convert::image::inspect::{HELP, InspectError, Inspector};
use nydus_convert::image::merge::Incompatible;
use nydus_convert::image::report::Report;
use nydus_convert::image::{self, check, report, unpack};
use nydus_convert::prefetch::patterns;
use nydus_host::text::{self, OneLine};

use backend::BlobSource;

/// Build, merge and check RAFS images
#[derive(Debug, Parser)]
#[command(name = "nydus-image", disable_version_flag = true)]
struct Cli {
    /// Append the log to this file
    #[arg(short = 'L', long, global = true)]
    log_file: Option<PathBuf>,
    /// Log level
    #[arg(
        short = 'l',
        long,
        global = true,
        default_value = "info",
        value_parser = ["trace", "debug", "info", "warn", "error"]
    )]
    log_level: String,
    /// Print version
    #[arg(short = 'V', long)]
    version: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Build an image from a directory or a tar
    Create(Box<create::Create>),
    /// Merge the bootstraps of layers, lowest first, into one
    Merge(Box<merge::Merge>),
    /// Check a bootstrap and list its blobs
    Check(Check),
    /// Browse a bootstrap interactively
    Inspect(Inspect),
    /// Print how many files and chunks bootstraps have
    Stat(Stat),
    /// Write the files of an image into a tar
    Unpack(Unpack),
    /// Export an image as a block device
    Export(export::Export),
    /// Drop unused chunks and merge small blobs
    Compact(Box<compact::Compact>),
    /// Copy the startup files into a separate blob
    Optimize(Box<optimize::Optimize>),
    /// Create chunk dictionaries
    Chunkdict(chunkdict::Chunkdict),
    /// Index unconverted layers, for the snapshotter
    #[command(hide = true, subcommand)]
    Index(index::Index),
    /// Unpack the layer on standard input, for the snapshotter
    #[command(hide = true)]
    Extract(extract::Extract),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum PrefetchPolicy {
    Fs,
    Blob,
    None,
}

/// The image that a command is about, named with a flag or without one.
#[derive(Debug, Args)]
struct Image {
    /// Bootstrap, or blob with a bootstrap inside
    #[arg(value_name = "BOOTSTRAP", required_unless_present = "bootstrap_flag")]
    bootstrap: Option<PathBuf>,
    /// Bootstrap, instead of the positional argument
    #[arg(short = 'B', long = "bootstrap", id = "bootstrap_flag", conflicts_with = "bootstrap")]
    bootstrap_flag: Option<PathBuf>,
}

impl Image {
    fn path(self) -> anyhow::Result<PathBuf> {
        self.bootstrap.or(self.bootstrap_flag).context("a bootstrap is needed")
    }
}

#[derive(Debug, Args)]
struct Check {
    #[command(flatten)]
    image: Image,
    /// Directory of the blobs
    #[arg(short = 'D', long, conflicts_with = "config")]
    blob_dir: Option<PathBuf>,
    /// Configuration of a storage backend
    #[arg(short = 'C', long)]
    config: Option<PathBuf>,
    /// Print every inode
    #[arg(short = 'v', long, action = ArgAction::SetTrue)]
    verbose: bool,
    /// File for the result, as JSON
    #[arg(short = 'J', long)]
    output_json: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct Inspect {
    #[command(flatten)]
    image: Image,
    /// Ignored: directory of the blobs
    #[arg(short = 'D', long, conflicts_with = "config")]
    blob_dir: Option<PathBuf>,
    /// Ignored: configuration of a storage backend
    #[arg(short = 'C', long)]
    config: Option<PathBuf>,
    /// Run one command and exit
    #[arg(short = 'R', long)]
    request: Option<String>,
}

#[derive(Debug, Args)]
struct Stat {
    /// Bootstrap
    #[arg(short = 'B', long, required_unless_present = "blob_dir")]
    bootstrap: Option<PathBuf>,
    /// Directory of bootstraps; files with an extension are skipped
    #[arg(short = 'D', long, conflicts_with = "bootstrap")]
    blob_dir: Option<PathBuf>,
    /// Bootstrap of an image to compare with the others
    #[arg(short = 'T', long)]
    target: Option<PathBuf>,
    /// Ignored: the digest algorithm is read from each bootstrap
    #[arg(long)]
    digester: Option<String>,
    /// Ignored: configuration of a storage backend
    #[arg(short = 'C', long)]
    config: Option<PathBuf>,
    /// File for the result, as JSON
    #[arg(short = 'J', long)]
    output_json: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct Unpack {
    #[command(flatten)]
    image: Image,
    /// File or pipe for the tar
    #[arg(short = 'o', long)]
    output: PathBuf,
    #[command(flatten)]
    backend: BlobSource,
}

/// Builds the command line. Values are named after their flags, because callers match the usage errors.
fn command() -> clap::Command {
    fn name_values(command: clap::Command) -> clap::Command {
        let command = command.mut_args(|arg| match arg.get_long().map(str::to_owned) {
            // Leaks each flag name once.
            Some(long) if arg.get_action().takes_values() => arg.value_name(&*long.leak()),
            _ => arg,
        });
        command.mut_subcommands(name_values)
    }
    Cli::command().mut_subcommands(name_values)
}

fn main() -> ExitCode {
    if let Some(exit) = nydus_package::generate_if_requested(command) {
        return exit;
    }
    nydus_convert::allocator::limit_malloc_arenas();
    let cli = command()
        .try_get_matches()
        .and_then(|matches| Cli::from_arg_matches(&matches))
        .unwrap_or_else(nydus_package::usage::exit);
    match run(cli) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Layers that cannot be merged have their own exit status.
            if let Some(incompatible) = error.downcast_ref::<Incompatible>() {
                tracing::error!("message:{incompatible}");
                return ExitCode::from(2);
            }

            let mut causes = text::causes(&*error);
            let mut text = format!("Error: {}\n", causes.remove(0));
            if !causes.is_empty() {
                text.push_str("\nCaused by:\n");
                for (number, cause) in causes.iter().enumerate() {
                    text.push_str(&format!("    {number}: {cause}\n"));
                }
            }
            drop(io::stderr().write_all(text.as_bytes()));
            ExitCode::FAILURE
        }
    }
}

fn run(cli: Cli) -> anyhow::Result<()> {
    let mut out = io::stdout().lock();
    if cli.version {
        // Callers look for the line `Version: v…`.
        writeln!(out, "Version: \t{}", report::version())?;
        return Ok(());
    }
    let Some(command) = cli.command else {
        write!(out, "{}", command().render_help())?;
        return Ok(());
    };
    log_to(cli.log_file.as_deref(), &cli.log_level)?;
    match command {
        Command::Create(flags) => create::run(*flags),
        Command::Merge(flags) => merge::run(*flags),
        Command::Check(flags) => check::check(
            &flags.image.path()?,
            flags.verbose,
            &mut out,
            flags.output_json.as_ref(),
        ),
        Command::Inspect(flags) => inspect(flags, &mut out),
        Command::Stat(flags) => stat(flags, &mut out),
        Command::Unpack(flags) => {
            let path = flags.image.path()?;
            unpack::unpack(image::open(&path)?, &flags.backend.config(&path)?, &flags.output)
        }
        Command::Export(flags) => export::run(flags, &mut out),
        Command::Compact(flags) => compact::run(*flags),
        Command::Optimize(flags) => optimize::run(*flags),
        Command::Chunkdict(flags) => chunkdict::run(flags, &mut out),
        Command::Extract(flags) => extract::run(&flags, &mut out),
        Command::Index(command) => index::run(command, &mut out),
    }
}

fn inspect(flags: Inspect, out: &mut impl io::Write) -> anyhow::Result<()> {
    let path = flags.image.path()?;
    let mut inspector = Inspector::new(image::open(&path)?);
    let Some(request) = flags.request else {
        return Ok(inspector.converse(io::stdin().lock(), out)?);
    };
    match inspector.request(&request) {
        Ok(answer) => Ok(write!(out, "{answer}")?),
        Err(error) => {
            if error.downcast_ref::<InspectError>().is_some() {
                write!(out, "{HELP}")?;
            }
            Err(error)
        }
    }
}

fn stat(flags: Stat, out: &mut impl io::Write) -> anyhow::Result<()> {
    let base = match (flags.bootstrap, &flags.blob_dir) {
        (Some(path), _) => vec![path],
        (None, Some(dir)) => {
            let context = || format!("reading {}", dir.display());
            let files = std::fs::read_dir(dir).with_context(context)?;
            let paths = files
                .map(|entry| entry.map(|entry| entry.path()))
                .collect::<io::Result<Vec<_>>>();
            let mut paths = paths.with_context(context)?;
            paths.retain(|path| path.is_file() && path.extension().is_none());
            paths.sort();
            paths
        }
        (None, None) => bail!("--bootstrap or --blob-dir is needed"),
    };
    let statistics = image::stat::stat(&base, flags.target.as_deref())?;
    match flags.output_json {
        Some(path) => std::fs::write(&path, serde_json::to_vec(&statistics)?)
            .with_context(|| format!("writing {}", path.display())),
        None => Ok(statistics.print(out)?),
    }
}

fn log_to(file: Option<&std::path::Path>, level: &str) -> anyhow::Result<()> {
    let filter = tracing_subscriber::EnvFilter::new(level);
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_target(false)
        .with_ansi(false);
    match file {
        Some(path) => {
            let file = std::fs::File::options().create(true).append(true).open(path);
            let file = file.with_context(|| format!("opening the log file {}", path.display()))?;
            builder.with_writer(std::sync::Mutex::new(OneLine::new(file))).init();
        }
        None => builder.with_writer(|| OneLine::new(io::stderr())).init(),
    }
    Ok(())
}

fn patterns(policy: PrefetchPolicy) -> anyhow::Result<Vec<PathBuf>> {
    match policy {
        PrefetchPolicy::None => Ok(Vec::new()),
        PrefetchPolicy::Fs | PrefetchPolicy::Blob => {
            let patterns =
                patterns::read(io::stdin().lock()).context("reading prefetch patterns from standard input")?;
            // Empty input prefetches everything.
            Ok(if patterns.is_empty() {
                vec![PathBuf::from("/")]
            } else {
                patterns
            })
        }
    }
}

/// Returns the file that `--chunk-dict` names.
fn dictionary(flag: Option<String>) -> anyhow::Result<Option<PathBuf>> {
    match flag
        .as_deref()
        .map(|flag| flag.split_once('=').unwrap_or(("bootstrap", flag)))
    {
        None => Ok(None),
        Some(("bootstrap", path)) => Ok(Some(path.into())),
        Some((kind, _)) => bail!("invalid chunk dictionary type: {kind} (expected bootstrap=PATH)"),
    }
}

fn log_report(report: &Report) {
    tracing::info!(
        "successfully built RAFS filesystem: \nmeta blob path: {}\ndata blobs: {:?}",
        report.bootstrap,
        report.blobs
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn create_help_lists_probed_flags() {
        let mut cli = command();
        let help = cli
            .find_subcommand_mut("create")
            .expect("the command is declared above")
            .render_help()
            .to_string();
        for expected in ["--batch-size", "--encrypt", "--type", "tar-rafs"] {
            assert!(help.contains(expected), "{expected} is not in\n{help}");
        }
    }

    #[test]
    fn flag_conflicts_use_upstream_wording() {
        let conflicts = [
            ("--blob-dir d", "'--blob-dir <blob-dir>'"),
            ("--blob b", "'--blob <blob>'"),
            ("--blob-inline-meta", "'--blob-inline-meta'"),
            ("--compressor zstd", "'--compressor <compressor>'"),
        ];
        for (flag, name) in conflicts {
            let line = format!("nydus-image create -t targz-ref {flag} --blob-cache-dir c in");
            let error = command()
                .try_get_matches_from(line.split(' '))
                .expect_err("they exclude each other")
                .to_string();
            let expected = format!("argument {name} cannot be used with '--blob-cache-dir <blob-cache-dir>'");
            assert!(error.contains(&expected), "{error}");
        }
    }

    #[test]
    fn go_converter_command_lines_parse() {
        let lines = [
            "nydus-image create --log-level warn --prefetch-policy fs --blob out --whiteout-spec none --fs-version 6 --type tar-rafs --blob-inline-meta --features blob-toc --compressor zstd --chunk-size 0x100000 --batch-size 0 in",
            "nydus-image create --log-level warn --type targz-ref --blob-inline-meta --features blob-toc --blob out in",
            "nydus-image merge --log-level warn --prefetch-policy fs --output-json j --bootstrap b l1 l2 --blob-digests d1,d2 --blob-toc-digests t1,t2 --blob-sizes 1,2",
            "nydus-image check --log-level warn --output-json j --bootstrap b",
            "nydus-image create --source-type directory --inline-bootstrap --blob out in",
            "nydus-image chunkdict generate --log-level warn --bootstrap b --database sqlite:///d --output-json j s1 s2",
            "nydus-image compact --bootstrap b --blob-dir d --min-used-ratio 5 --compact-blob-size 10485760 --max-compact-size 104857600 --layers-to-compact 32 --backend-type oss --backend-config-file f --log-level info --output-json j --output-bootstrap o --chunk-dict bootstrap=c",
            "nydus-image optimize --log-level warn --prefetch-files f --bootstrap b --output-blob-dir d --output-bootstrap o --output-json j --backend-type registry --backend-config {}",
            "nydus-image optimize --log-level warn --prefetch-files f --bootstrap b --output-blob-dir d --output-bootstrap o --output-json j --blob-dir d",
        ];
        for line in lines {
            Cli::try_parse_from(line.split(' ')).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }
}
