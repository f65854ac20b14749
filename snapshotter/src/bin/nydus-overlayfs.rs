//! `nydus-overlayfs`: a mount helper that removes the options of VM runtimes from an overlay mount.
//!
//! For mounts of type `fuse.nydus-overlayfs`, `mount.fuse` runs `nydus-overlayfs overlay TARGET -o OPTIONS`. The kernel
//! accepts one page of options, so a long list of lower directories is made relative to their common parent.
#![forbid(unsafe_code)]

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use nix::mount::{MsFlags, mount};

/// Prefixes of the options that the kernel must not see.
const VM_OPTION_PREFIXES: [&str; 2] = ["extraoption=", "io.katacontainers."];

/// The kernel's limit for mount options, including the final NUL.
const PAGE_SIZE: usize = 4096;

#[expect(clippy::print_stderr, reason = "mount.fuse shows what its helpers print")]
fn main() -> ExitCode {
    match run(std::env::args_os().skip(1)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("nydus-overlayfs: {}", nydus_host::text::report(&*error));
            ExitCode::FAILURE
        }
    }
}

fn run(args: impl Iterator<Item = OsString>) -> Result<()> {
    let request = Request::parse(args)?;
    let target = std::path::absolute(&request.target);
    let target = target.with_context(|| format!("finding {}", request.target.display()))?;
    let Options { flags, data, directory } = Options::parse(&request.options)?;
    if let Some(directory) = &directory {
        std::env::set_current_dir(directory)
            .with_context(|| format!("changing to directory {}", directory.display()))?;
    }
    mount(Some(&*request.source), &target, Some("overlay"), flags, Some(&*data))
        .with_context(|| format!("mounting an overlay on {} with {data}", target.display()))
}

#[derive(Debug, PartialEq, Eq)]
struct Request {
    source: String,
    target: PathBuf,
    options: String,
}

impl Request {
    fn parse(mut args: impl Iterator<Item = OsString>) -> Result<Self> {
        let usage = "usage: nydus-overlayfs overlay TARGET -o OPTIONS";
        let mut positional = Vec::new();
        let mut options = Vec::new();
        while let Some(arg) = args.next() {
            match arg.to_str() {
                Some("-o") => {
                    let Some(list) = args.next().and_then(|list| list.into_string().ok()) else {
                        bail!("-o needs options in UTF-8; {usage}");
                    };
                    options.push(list);
                }
                // mount(8) passes these to its helpers; they have no effect here.
                Some("-n" | "-s" | "-v" | "-f") => {}
                Some(flag) if flag.starts_with('-') => bail!("unknown flag {flag}; {usage}"),
                _ => positional.push(arg),
            }
        }
        let [source, target] = <[OsString; 2]>::try_from(positional).ok().context(usage)?;
        let source = source.into_string().ok().context("the source is not UTF-8")?;
        if options.is_empty() {
            bail!("an overlay needs -o lowerdir=...; {usage}");
        }
        Ok(Self {
            source,
            target: target.into(),
            options: options.join(","),
        })
    }
}

/// Mount options, split into flags and data.
#[derive(Debug, PartialEq, Eq)]
struct Options {
    flags: MsFlags,
    data: String,
    /// The working directory for the mount call.
    directory: Option<PathBuf>,
}

impl Options {
    /// Splits mount options into flags and data, without those that are meant for VM runtimes.
    fn parse(text: &str) -> Result<Self> {
        let mut flags = MsFlags::empty();
        let mut data = Vec::new();
        for option in text.split(',').filter(|option| !option.is_empty()) {
            if VM_OPTION_PREFIXES.iter().any(|prefix| option.starts_with(prefix)) {
                continue;
            }
            match flag(option) {
                Some((bit, true)) => flags |= bit,
                Some((bit, false)) => flags -= bit,
                None => data.push(option.to_owned()),
            }
        }
        if !data.iter().any(|option| option.starts_with("lowerdir=")) {
            bail!("the options name no lowerdir: {text}");
        }

        // The kernel reads one page of options, so longer ones get lower directories relative to their common parent.
        let joined = data.join(",");
        let (data, directory) = if joined.len() < PAGE_SIZE {
            (joined, None)
        } else {
            relative(data)
        };
        if data.len() >= PAGE_SIZE {
            bail!(
                "the options take {} bytes, and the kernel reads {}: this image has too many layers",
                data.len(),
                PAGE_SIZE - 1
            );
        }
        Ok(Self { flags, data, directory })
    }
}

/// Returns the mount flag of an option, and whether the option sets or clears it.
fn flag(option: &str) -> Option<(MsFlags, bool)> {
    Some(match option {
        "ro" => (MsFlags::MS_RDONLY, true),
        "rw" => (MsFlags::MS_RDONLY, false),
        "nosuid" => (MsFlags::MS_NOSUID, true),
        "suid" => (MsFlags::MS_NOSUID, false),
        "nodev" => (MsFlags::MS_NODEV, true),
        "dev" => (MsFlags::MS_NODEV, false),
        "noexec" => (MsFlags::MS_NOEXEC, true),
        "exec" => (MsFlags::MS_NOEXEC, false),
        "sync" => (MsFlags::MS_SYNCHRONOUS, true),
        "async" => (MsFlags::MS_SYNCHRONOUS, false),
        "dirsync" => (MsFlags::MS_DIRSYNC, true),
        "noatime" => (MsFlags::MS_NOATIME, true),
        "atime" => (MsFlags::MS_NOATIME, false),
        "nodiratime" => (MsFlags::MS_NODIRATIME, true),
        "diratime" => (MsFlags::MS_NODIRATIME, false),
        "relatime" => (MsFlags::MS_RELATIME, true),
        "norelatime" => (MsFlags::MS_RELATIME, false),
        "strictatime" => (MsFlags::MS_STRICTATIME, true),
        "defaults" => (MsFlags::empty(), true),
        _ => return None,
    })
}

/// Makes the lower directories relative to their common parent, unless that is `/`.
fn relative(data: Vec<String>) -> (String, Option<PathBuf>) {
    let Some(shared) = common_parent(&data) else {
        return (data.join(","), None);
    };
    let shorten = |path: &str| {
        let rest = Path::new(path)
            .strip_prefix(&shared)
            .map_or(path.to_owned(), |rest| rest.to_string_lossy().into_owned());
        if rest.is_empty() { ".".to_owned() } else { rest }
    };
    let options: Vec<String> = data
        .iter()
        .map(|option| match option.strip_prefix("lowerdir=") {
            Some(list) => format!(
                "lowerdir={}",
                list.split(':').map(shorten).collect::<Vec<_>>().join(":")
            ),
            None => option.clone(),
        })
        .collect();
    (options.join(","), Some(shared))
}

/// Returns the deepest directory that holds all lower directories, if it is absolute and not `/`.
fn common_parent(data: &[String]) -> Option<PathBuf> {
    let lowers: Vec<&Path> = data
        .iter()
        .filter_map(|option| option.strip_prefix("lowerdir="))
        .flat_map(|list| list.split(':'))
        .map(Path::new)
        .collect();
    let mut shared = lowers.first()?.parent()?;
    for path in &lowers[1..] {
        shared = shared.ancestors().find(|ancestor| path.starts_with(ancestor))?;
    }
    (shared.is_absolute() && shared != Path::new("/")).then(|| shared.to_path_buf())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(args: &[&str]) -> Result<Request> {
        Request::parse(args.iter().map(OsString::from))
    }

    #[test]
    fn helper_arguments_parse() {
        let got = request(&["overlay", "/t", "-n", "-o", "ro,lowerdir=/a", "-o", "x=y"]).expect("valid");
        let expected = Request {
            source: "overlay".into(),
            target: "/t".into(),
            options: "ro,lowerdir=/a,x=y".into(),
        };
        assert_eq!(got, expected);
        for bad in [
            &["overlay"][..],
            &["overlay", "/t"],
            &["overlay", "/t", "-o"],
            &["a", "b", "c", "-o", "x"],
            &["-z"],
        ] {
            request(bad).expect_err("incomplete");
        }
    }

    #[test]
    fn vm_options_are_dropped() {
        let options = Options::parse(
            "rw,nosuid,ro,workdir=/w,upperdir=/u,lowerdir=/a:/b,extraoption=eyJ4IjoxfQ==,io.katacontainers.volume=eyJ9,index=off",
        )
        .expect("valid");
        assert_eq!(options.data, "workdir=/w,upperdir=/u,lowerdir=/a:/b,index=off");
        assert_eq!(options.flags, MsFlags::MS_NOSUID | MsFlags::MS_RDONLY);
        assert_eq!(options.directory, None);
        Options::parse("ro,extraoption=x").expect_err("nothing to mount");
    }

    #[test]
    fn long_lowerdir_becomes_relative() {
        let lowers: Vec<String> = (0..100)
            .map(|layer| format!("/var/lib/somewhere/far/away/indeed/snapshots/{layer}/fs"))
            .collect();
        let text = format!(
            "upperdir=/u,lowerdir={}:/var/lib/somewhere/far/away/indeed/mnt/7",
            lowers.join(":")
        );
        let options = Options::parse(&text).expect("fits when shortened");
        assert_eq!(options.directory, Some("/var/lib/somewhere/far/away/indeed".into()));
        assert!(
            options
                .data
                .starts_with("upperdir=/u,lowerdir=snapshots/0/fs:snapshots/1/fs:")
        );
        assert!(options.data.ends_with(":mnt/7"));
        let apart = format!("lowerdir={}:/elsewhere", lowers.join(":"));
        Options::parse(&apart).expect_err("a truncated list would be mounted with layers missing");
    }
}
