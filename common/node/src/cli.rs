//! The command line of `containerd-nydus-grpc`, including the flags of older upstream releases.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::{CommandFactory as _, Parser};
use nydus_registry::go_flags::{self, Takes, Word};

/// Snapshotter for containerd that loads Nydus and eStargz images lazily.
#[derive(Debug, Default, Parser)]
#[command(name = "containerd-nydus-grpc", version, disable_version_flag = true)]
pub struct Cli {
    /// Directory of all state [default: /var/lib/containerd/io.containerd.snapshotter.v1.nydus]
    #[arg(long, value_name = "DIR")]
    pub root: Option<PathBuf>,
    /// Socket that containerd connects to [default: /run/containerd-nydus/containerd-nydus-grpc.sock]
    #[arg(long, value_name = "SOCKET")]
    pub address: Option<PathBuf>,
    /// Configuration file, TOML; flags override it
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The nydus-image program, which indexes eStargz layers [default: beside this program, else on PATH]
    #[arg(long, value_name = "FILE")]
    pub nydus_image: Option<PathBuf>,
    /// The nydusd program [default: beside this program, else on PATH]
    #[arg(long, value_name = "FILE")]
    pub nydusd: Option<PathBuf>,
    /// Template of nydusd's configuration, JSON [default: /etc/nydus/nydusd-config.json]
    #[arg(long, alias = "config-path", value_name = "FILE")]
    pub nydusd_config: Option<PathBuf>,
    /// The mount helper of enable_nydus_overlayfs [default: nydus-overlayfs on the PATH of containerd]
    #[arg(long, value_name = "FILE")]
    pub nydus_overlayfs_path: Option<PathBuf>,
    /// One nydusd for all images (shared) or for each (dedicated) [default: shared]
    #[arg(long, value_name = "MODE")]
    pub daemon_mode: Option<String>,
    /// File system driver; fscache is served like fusedev
    #[arg(long, value_name = "DRIVER")]
    pub fs_driver: Option<String>,
    /// trace, debug, info, warn or error [default: info]
    #[arg(long, short = 'l', value_name = "LEVEL")]
    pub log_level: Option<String>,
    /// Log to standard output instead of ROOT/logs/nydus-snapshotter.log
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_name = "BOOL",
        value_parser = BoolishValueParser::new()
    )]
    pub log_to_stdout: Option<bool>,
    /// Print the version
    #[arg(long, short = 'V', short_alias = 'v')]
    pub version: bool,
}

/// A flag of older releases.
struct RetiredFlag {
    name: &'static str,
    takes_value: bool,
    /// The flag that replaces it, if any.
    replacement: Option<&'static str>,
}

const fn retired(name: &'static str, takes_value: bool, replacement: Option<&'static str>) -> RetiredFlag {
    RetiredFlag {
        name,
        takes_value,
        replacement,
    }
}

const RETIRED: [RetiredFlag; 18] = [
    retired("shared-daemon", false, Some("daemon-mode=shared")),
    retired("cache-dir", true, None),
    retired("enable-stargz", false, None),
    retired("recover-policy", true, None),
    retired("async-remove", false, None),
    retired("sync-remove", false, None),
    retired("nydusd-path", true, Some("nydusd")),
    retired("nydusimg-path", true, Some("nydus-image")),
    retired("log-dir", true, None),
    retired("validate-signature", false, None),
    retired("publickey-file", true, None),
    retired("convert-vpc-registry", false, None),
    retired("enable-metrics", false, None),
    retired("metrics-file", true, None),
    retired("enable-nydus-overlayfs", false, None),
    retired("kubeconfig-path", true, None),
    retired("disable-cache-manager", false, None),
    retired("gc-period", true, None),
];

/// Rewrites Go-style flags, retired ones included, into the form that clap parses.
///
/// # Errors
/// If a boolean flag has an invalid value.
pub fn normalize_go_flags(args: impl IntoIterator<Item = OsString>) -> Result<Vec<OsString>, String> {
    let command = Cli::command();
    go_flags::normalized(args, |word| {
        let Word::Flag(name) = word else { return None };
        if let Some(retired) = RETIRED.iter().find(|flag| flag.name == name) {
            return Some(if retired.takes_value {
                Takes::Value
            } else {
                Takes::OwnValue
            });
        }
        let named = |arg: &&clap::Arg| {
            let short = arg.get_short().is_some_and(|short| name == short.to_string());
            short || arg.get_long() == Some(name) || arg.get_all_aliases().is_some_and(|all| all.contains(&name))
        };
        let flag = command.get_arguments().find(named)?;
        Some(match flag.get_action().takes_values() {
            true if flag.is_require_equals_set() => Takes::OwnValue,
            true => Takes::Value,
            false => Takes::Nothing,
        })
    })
}

/// Removes or replaces the retired flags in `args`, and returns a warning for each.
pub fn without_retired(args: impl IntoIterator<Item = OsString>) -> (Vec<OsString>, Vec<String>) {
    let mut kept = Vec::new();
    let mut warnings = Vec::new();
    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        let text = arg.to_string_lossy().into_owned();
        let body = text.strip_prefix("--").unwrap_or_default();
        let (name, inline) = match body.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (body, None),
        };
        let Some(flag) = RETIRED.iter().find(|flag| flag.name == name) else {
            kept.push(arg);
            continue;
        };
        let value = match (flag.takes_value, inline) {
            (true, None) => args.next().map(|value| value.to_string_lossy().into_owned()),
            (_, inline) => inline,
        };
        match flag.replacement {
            Some(replacement) => {
                warnings.push(format!("flag --{name} is retired: use --{replacement}"));
                match (flag.takes_value, value.as_deref()) {
                    (true, Some(value)) => kept.push(format!("--{replacement}={value}").into()),
                    (false, Some("false")) | (true, None) => {}
                    (false, _) => kept.push(format!("--{replacement}").into()),
                }
            }
            None => {
                warnings.push(format!(
                    "flag --{name} is retired and ignored: see the keys of the configuration file"
                ));
            }
        }
    }
    (kept, warnings)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(args: &[&str]) -> (Cli, Vec<String>) {
        let args = std::iter::once("containerd-nydus-grpc")
            .chain(args.iter().copied())
            .map(OsString::from);
        let (kept, warnings) = without_retired(normalize_go_flags(args).expect("good flags"));
        (Cli::try_parse_from(kept).expect("accepted"), warnings)
    }

    #[test]
    fn upstream_command_line_parses() {
        let (cli, warnings) = parsed(&[
            "--nydusd-config",
            "/etc/nydus/config.json",
            "--log-to-stdout",
            "--log-level=debug",
            "--root",
            "/r",
        ]);
        assert_eq!(cli.nydusd_config, Some("/etc/nydus/config.json".into()));
        assert_eq!(
            (cli.log_to_stdout, cli.log_level.as_deref()),
            (Some(true), Some("debug"))
        );
        assert!(warnings.is_empty());
        let (old, _) = parsed(&["--config-path", "/x", "--log-to-stdout=false"]);
        assert_eq!((old.nydusd_config, old.log_to_stdout), (Some("/x".into()), Some(false)));
    }

    #[test]
    fn go_style_flags_parse() {
        let (cli, warnings) = parsed(&[
            "-root",
            "/r",
            "-log-to-stdout=1",
            "-log-level=warning",
            "--version=false",
        ]);
        assert_eq!(
            (cli.root, cli.log_to_stdout, cli.version),
            (Some("/r".into()), Some(true), false)
        );
        assert_eq!((cli.log_level.as_deref(), warnings.len()), (Some("warning"), 0));
        assert_eq!(
            parsed(&["-shared-daemon", "-nydusd-path", "/x"]).0.nydusd,
            Some("/x".into())
        );
        assert!(normalize_go_flags(["x", "--version=maybe"].map(OsString::from)).is_err());
    }

    #[test]
    fn retired_flags_warn_once() {
        for flag in &RETIRED {
            let long = format!("--{}", flag.name);
            let mut ways = vec![vec![format!("{long}=true")]];
            ways.push(if flag.takes_value {
                vec![long, "value".to_owned()]
            } else {
                vec![long]
            });
            for way in ways {
                let way: Vec<&str> = way.iter().map(String::as_str).chain(["--root", "/r"]).collect();
                let (cli, warnings) = parsed(&way);
                assert_eq!(cli.root, Some("/r".into()), "{way:?}");
                assert_eq!(warnings.len(), 1, "{way:?}");
                assert!(warnings[0].contains(flag.name));
            }
        }
    }

    #[test]
    fn renamed_flags_still_work() {
        assert_eq!(
            parsed(&["--nydusd-path", "/x/nydusd"]).0.nydusd,
            Some("/x/nydusd".into())
        );
        assert_eq!(parsed(&["--shared-daemon"]).0.daemon_mode.as_deref(), Some("shared"));
        assert_eq!(parsed(&["--shared-daemon=false"]).0.daemon_mode, None);
    }

    #[test]
    fn unknown_flag_is_rejected() {
        let (kept, _) = without_retired(["x", "--no-such-flag"].map(OsString::from));
        Cli::try_parse_from(kept).expect_err("a misspelt flag must not be ignored");
    }
}
