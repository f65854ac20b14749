//! Child processes of tests, and their logs.

pub mod kill_times;
pub mod memory;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
pub(crate) use nydus_test_support::process::reserve;
pub use nydus_test_support::process::{Process, free_port};
use nydus_test_support::wait;

/// A process that waits for a dead mount ends only with the unmount that follows.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the CPU time that a process has used.
pub fn cpu_seconds(pid: Pid) -> Result<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let fields = stat.rsplit(") ").next().unwrap_or_default();
    let ticks: Vec<f64> = fields
        .split(' ')
        .skip(11)
        .take(2)
        .filter_map(|field| field.parse().ok())
        .collect();
    // `USER_HZ` is 100 regardless of the kernel's tick rate.
    Ok(ticks.iter().sum::<f64>() / 100.0)
}

/// Returns the processes of `program` that have an argument below `dir`.
pub fn running_below(program: &str, dir: &Path) -> Vec<Pid> {
    let dir = format!("{}/", dir.display());
    let found = crate::procfs::find(|words| {
        Path::new(words[0]).ends_with(program) && words[1..].iter().any(|word| word.contains(&dir))
    });
    found.into_iter().map(Pid::from_raw).collect()
}

/// Kills the processes that belong to `dir`: those with a path below it on their command line, their failover holders,
/// and containers whose root file system is built from it.
pub fn kill_all_below(dir: &Path) {
    let dir = format!("{}/", dir.display());
    let me = std::process::id().to_string();
    let ended = wait::within(KILL_TIMEOUT, "the end of killed processes", || {
        let mut left = 0;
        for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let Some(pid) = entry
                .file_name()
                .to_str()
                .filter(|name| **name != *me)
                .and_then(|name| name.parse().ok())
            else {
                continue;
            };
            let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
            let named = String::from_utf8_lossy(&line).contains(&dir) || is_holder_below(&entry.path(), &dir);
            if (named || has_root_below(&entry.path(), &dir)) && kill(Pid::from_raw(pid), Signal::SIGKILL).is_ok() {
                left += 1;
            }
        }
        left == 0
    });
    if let Err(error) = ended {
        println!("{dir}: {error}");
    }
}

/// Returns whether a process is the failover holder of a nydusd below `dir`.
fn is_holder_below(process: &Path, dir: &str) -> bool {
    let read = |name| fs::read(process.join(name)).unwrap_or_default();
    read("comm") == b"nydus-holder\n" && String::from_utf8_lossy(&read("environ")).contains(dir)
}

/// Returns whether a process's root mount refers to `dir`, as the overlay of a container does.
fn has_root_below(process: &Path, dir: &str) -> bool {
    let table = fs::read_to_string(process.join("mountinfo")).unwrap_or_default();
    table
        .lines()
        .any(|line| line.split(' ').nth(4) == Some("/") && line.contains(dir))
}

/// Returns the path of a workspace binary, next to the running executable.
pub fn bin(name: &str) -> Result<PathBuf> {
    let me = std::env::current_exe()?;
    let found = me
        .ancestors()
        .skip(1)
        .take(2)
        .map(|dir| dir.join(name))
        .find(|file| file.is_file());
    found.with_context(|| format!("`{name}` is not built; run `cargo build --workspace --bins` first"))
}

/// Like [`bin`], but takes the program from the directory `SHOAL_PROGRAMS` if that is set, as the stages do for the
/// release build.
pub fn shipped(name: &str) -> Result<PathBuf> {
    std::env::var_os("SHOAL_PROGRAMS").map_or_else(|| bin(name), |dir| Ok(Path::new(&dir).join(name)))
}

/// Returns the command `nydusify VERB` from `source` to `target`, with the work directory `work`.
pub fn nydusify(verb: &str, source: &str, target: &str, work: &Path) -> Result<Command> {
    let mut command = Command::new(bin("nydusify")?);
    command
        .args([verb, "--source", source, "--target", target, "--work-dir"])
        .arg(work);
    Ok(command)
}

/// Returns the directory of the workspace's binaries.
pub fn programs() -> Result<PathBuf> {
    Ok(bin("nydus-p2p")?
        .parent()
        .context("a binary has a parent directory")?
        .to_owned())
}

/// Returns the directory name of the binaries' cargo profile: `debug`, `release` or `demo`.
pub fn profile() -> Result<String> {
    let program = bin("nydusd")?;
    let dir = program
        .parent()
        .and_then(Path::file_name)
        .context("a binary has a parent directory")?;
    Ok(dir.to_string_lossy().into_owned())
}

/// Runs a command and returns its standard output. Fails unless it succeeds.
pub fn run(command: &mut Command) -> Result<String> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("starting {:?}", command.get_program()))?;
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    if !output.status.success() {
        bail!(
            "{command:?} ended with {}:\n{printed}{}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(printed)
}
