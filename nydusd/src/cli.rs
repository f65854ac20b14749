//! The command line, with upstream's flags.
//!
//! `fuse`, or no subcommand, starts a FUSE server. The other subcommands are parsed only to report that they are not
//! supported.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};

use crate::backend_source::BackendSource;
use crate::build;

/// Mount Nydus images with FUSE, and fetch their chunks on demand.
#[derive(Debug, Clone, Parser)]
#[command(name = "nydusd", version = build::VERSION, max_term_width = 120)]
struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(flatten)]
    fuse: Fuse,
    #[command(subcommand)]
    command: Option<Command>,
}

/// Options of all subcommands.
#[derive(Debug, Clone, Args)]
pub struct Global {
    /// Path to the daemon's administration API socket
    #[arg(short = 'A', long, value_name = "PATH", global = true)]
    pub apisock: Option<PathBuf>,

    /// Path to the configuration file (JSON version 1 or 2, or TOML version 2)
    #[arg(short = 'C', long, value_name = "FILE", global = true)]
    pub config: Option<PathBuf>,

    /// Service instance identifier
    #[arg(long, value_name = "ID", global = true)]
    pub id: Option<String>,

    /// Path to the supervisor's socket, for live upgrade and failover
    #[arg(long, value_name = "PATH", global = true)]
    pub supervisor: Option<PathBuf>,

    /// Where to request a new pull credential when a registry rejects the current one: the path of the
    /// snapshotter's socket, followed by /api/v1/daemons/ID/backend [env: NYDUSD_BACKEND_SOURCE]
    #[arg(long, value_name = "ADDRESS", global = true)]
    pub backend_source: Option<BackendSource>,

    /// Start without mounting and wait for a takeover
    #[arg(long, global = true)]
    pub upgrade: bool,

    /// Log level
    #[arg(short, long, value_name = "LEVEL", default_value = "info", global = true,
          value_parser = ["trace", "debug", "info", "warn", "error"])]
    pub log_level: String,

    /// Log messages to the file; `.log` is appended if the name has no extension
    #[arg(short = 'L', long, value_name = "PATH", global = true)]
    pub log_file: Option<PathBuf>,

    /// Rotate the log file at this size in MB; 0 disables rotation
    #[arg(long, value_name = "MB", default_value_t = 0, global = true)]
    pub log_rotation_size: u64,

    /// Open file limit; 0 keeps the current limit
    #[arg(long, value_name = "N", default_value_t = 1_000_000, global = true)]
    pub rlimit_nofile: u64,
}

/// How pending FUSE requests are handled at a takeover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum FailoverPolicy {
    /// Leave them pending.
    None,
    /// Resend them.
    Resend,
    /// Fail them.
    Flush,
}

/// Options of the FUSE server.
#[derive(Debug, Clone, Args)]
pub struct Fuse {
    /// Directory for the FUSE mount
    #[arg(short = 'M', long, value_name = "DIR")]
    pub mountpoint: Option<PathBuf>,

    /// Initial number of FUSE threads; more start when all are busy
    #[arg(long, alias = "thread-num", value_name = "N", default_value_t = 4,
          value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub fuse_threads: u32,

    /// How to handle pending FUSE requests at a takeover
    #[arg(long, value_name = "POLICY", value_enum, default_value_t = FailoverPolicy::Resend)]
    pub failover_policy: FailoverPolicy,

    /// Not supported: writable mount
    #[arg(long)]
    pub writable: bool,

    /// Bootstrap of an image to mount at startup
    #[arg(short = 'B', long, value_name = "FILE")]
    pub bootstrap: Option<PathBuf>,

    /// Directory of blobs that is also the cache, instead of a configuration file
    #[arg(short = 'D', long, value_name = "DIR")]
    pub localfs_dir: Option<PathBuf>,

    /// Not supported: pass a host directory through
    #[arg(short = 's', long, value_name = "DIR", conflicts_with = "bootstrap")]
    pub shared_dir: Option<PathBuf>,

    /// File with absolute paths to prefetch, one per line
    #[arg(long, value_name = "FILE", requires = "bootstrap")]
    pub prefetch_files: Option<PathBuf>,

    /// Path inside the mount at which the image appears
    #[arg(short = 'm', long, value_name = "PATH", default_value = "/")]
    pub virtual_mountpoint: String,

    /// Ignored: chunk deduplication database
    #[arg(long, value_name = "FILE")]
    pub dedup_db: Option<PathBuf>,
}

#[derive(Debug, Clone, Subcommand)]
enum Command {
    /// Run as a FUSE server (the same as no subcommand)
    Fuse(Fuse),
    /// Not supported: virtio-fs server
    #[command(disable_help_flag = true)]
    Virtiofs(Rest),
    /// Not supported: host of blobcache and fscache services
    #[command(disable_help_flag = true)]
    Singleton(Rest),
    /// Not supported: image as a network block device
    #[command(disable_help_flag = true)]
    Nbd(Rest),
    /// Not supported: image as a block device through userfaultfd
    #[command(disable_help_flag = true)]
    Uffd(Rest),
}

#[derive(Debug, Clone, Args)]
struct Rest {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    rest: Vec<OsString>,
}

/// A validated command line for the FUSE server.
#[derive(Debug, Clone)]
pub struct Invocation {
    /// Options of all subcommands.
    pub global: Global,
    /// Options of the FUSE server.
    pub fuse: Fuse,
    /// The directory of the FUSE mount.
    pub mountpoint: PathBuf,
}

/// The action that a command line selects.
#[derive(Debug, Clone)]
pub enum Action {
    /// Run a FUSE server.
    Fuse(Box<Invocation>),
    /// An unsupported subcommand.
    Unsupported(&'static str),
}

/// Returns the clap command, for man pages and completions.
pub fn command() -> clap::Command {
    Cli::command()
}

/// Parses a command line that starts with the program's name.
pub fn parse(args: impl IntoIterator<Item = impl Into<OsString> + Clone>) -> Result<Action, clap::Error> {
    let mut command = Cli::command();
    let matches = command.try_get_matches_from_mut(args)?;
    let cli = Cli::from_arg_matches(&matches)?;

    // The FUSE flags are valid without a subcommand. Before one they would be lost, so they are refused.
    let fuse = match cli.command {
        None => cli.fuse,
        Some(chosen) => {
            let name = matches.subcommand_name().unwrap_or_default();
            for argument in Fuse::augment_args(clap::Command::new("fuse")).get_arguments() {
                let id = argument.get_id().as_str();
                if matches.value_source(id) == Some(ValueSource::CommandLine) {
                    let flag = argument.get_long().unwrap_or(id);
                    let text = format!("the argument '--{flag}' must follow the subcommand '{name}'\n");
                    return Err(command.error(ErrorKind::ArgumentConflict, text));
                }
            }
            match chosen {
                Command::Fuse(fuse) => fuse,
                Command::Virtiofs(_) => return Ok(Action::Unsupported("virtiofs")),
                Command::Singleton(_) => return Ok(Action::Unsupported("singleton")),
                Command::Nbd(_) => return Ok(Action::Unsupported("nbd")),
                Command::Uffd(_) => return Ok(Action::Unsupported("uffd")),
            }
        }
    };

    let mut reject = |kind, text: &str| Err(command.error(kind, format!("{text}\n")));
    if cli.global.id.is_some() != cli.global.supervisor.is_some() {
        return reject(
            ErrorKind::MissingRequiredArgument,
            "'--id' and '--supervisor' go together: give both or none",
        );
    }
    if fuse.localfs_dir.is_some() && cli.global.config.is_some() {
        return reject(
            ErrorKind::ArgumentConflict,
            "'--localfs-dir' cannot be used with '--config'",
        );
    }
    let Some(mountpoint) = fuse.mountpoint.clone() else {
        return reject(
            ErrorKind::MissingRequiredArgument,
            "the argument '--mountpoint <DIR>' is required",
        );
    };

    Ok(Action::Fuse(Box::new(Invocation {
        global: cli.global,
        fuse,
        mountpoint,
    })))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fuse(line: &str) -> Invocation {
        match parse(line.split_whitespace()).unwrap() {
            Action::Fuse(invocation) => *invocation,
            Action::Unsupported(name) => panic!("{name}"),
        }
    }

    #[test]
    fn command_is_well_formed() {
        command().debug_assert();
    }

    #[test]
    fn snapshotter_command_line_parses() {
        let line = "nydusd fuse --thread-num 8 --config /c.json --bootstrap /b --mountpoint /m --apisock /a.sock \
                    --log-level debug --log-rotation-size 100 --log-file /l.log --failover-policy flush \
                    --id one --supervisor /s.sock --prefetch-files /p";
        let got = fuse(line);
        assert_eq!(got.fuse.fuse_threads, 8);
        assert_eq!(got.mountpoint, PathBuf::from("/m"));
        assert_eq!(got.global.apisock, Some(PathBuf::from("/a.sock")));
        assert_eq!(got.fuse.failover_policy, FailoverPolicy::Flush);
        assert_eq!(got.global.id.as_deref(), Some("one"));
    }

    #[test]
    fn global_options_parse_in_any_position() {
        for line in [
            "nydusd -A /a fuse -M /m",
            "nydusd fuse -M /m -A /a",
            "nydusd -M /m -A /a",
        ] {
            let got = fuse(line);
            assert_eq!(
                (got.global.apisock, got.mountpoint),
                (Some("/a".into()), "/m".into()),
                "{line}"
            );
            assert_eq!(got.fuse.virtual_mountpoint, "/");
            assert_eq!(got.fuse.fuse_threads, 4);
        }
    }

    #[test]
    fn conflicting_flags_are_usage_errors() {
        for line in [
            "nydusd",
            "nydusd fuse",
            "nydusd -M /m fuse",
            "nydusd -M /m -B /b -s /s",
            "nydusd -M /m -B /b -D /d -C /c",
            "nydusd -M /m --id one",
            "nydusd -M /m --supervisor /s",
            "nydusd -M /m --prefetch-files /p",
            "nydusd -M /m --fuse-threads 0",
            "nydusd -M /m --log-level loud",
            "nydusd -M /m --no-such-flag",
        ] {
            assert_eq!(parse(line.split_whitespace()).unwrap_err().exit_code(), 2, "{line}");
        }
    }

    #[test]
    fn unsupported_subcommands_are_named() {
        let action = parse("nydusd singleton --fscache /dir --fscache-threads 4 -A /a".split_whitespace()).unwrap();
        assert!(matches!(action, Action::Unsupported("singleton")));
        let action = parse("nydusd virtiofs --sock /s -B /b".split_whitespace()).unwrap();
        assert!(matches!(action, Action::Unsupported("virtiofs")));
    }

    #[test]
    fn help_matches_snapshot() {
        insta::assert_snapshot!("help", command().term_width(100).render_long_help().to_string());
        let mut command = command().term_width(100);
        let fuse = command.find_subcommand_mut("fuse").unwrap();
        insta::assert_snapshot!("help_fuse", fuse.render_long_help().to_string());
    }

    #[test]
    fn version_has_git_commit_line() {
        assert!(build::VERSION.lines().any(|line| line.starts_with("Git Commit:")));
    }
}
