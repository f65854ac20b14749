//! The node's other programs: where they are, and what `/proc` says about them.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// containerd's file, below the data directory of k3s and RKE2.
pub const RANCHER_CONFIG: &str = "agent/etc/containerd/config.toml";

/// Returns that file for a containerd that runs from `data/VERSION/bin` there. k3s hides its arguments.
pub fn rancher_config(program: &Path) -> Option<PathBuf> {
    program
        .ancestors()
        .nth(4)
        .map(|directory| directory.join(RANCHER_CONFIG))
}

/// Lists the processes of this PID namespace, without those of containers.
pub fn all() -> io::Result<Vec<i32>> {
    let own = fs::read_link("/proc/self/ns/pid")?;
    let all = fs::read_dir("/proc")?
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    Ok(all
        .filter(|pid| fs::read_link(format!("/proc/{pid}/ns/pid")).is_ok_and(|theirs| theirs == own))
        .collect())
}

/// Lists those with one of these names.
pub fn named(names: &[&str]) -> io::Result<Vec<i32>> {
    let mut found = all()?;
    found.retain(|pid| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| names.contains(&name.trim())));
    Ok(found)
}

/// Whether root has chosen the arguments and the environment of a process. Any user can start a set-user-ID program.
pub fn is_started_by_root(pid: i32) -> io::Result<bool> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let mode = fs::metadata(format!("/proc/{pid}/exe"))?.mode();
    Ok(status.lines().any(|line| line.starts_with("Uid:\t0\t")) && mode & nix::libc::S_ISUID == 0)
}

/// Whether a process has this one's root directory. That of a pod with `hostPID` does not.
pub(crate) fn has_same_root(pid: i32) -> io::Result<bool> {
    let identity = |path: &str| fs::metadata(path).map(|found| (found.dev(), found.ino()));
    Ok(identity(&format!("/proc/{pid}/root"))? == identity("/")?)
}

/// Finds a program: at `name` if that is a path, otherwise next to the executable `own`, then in the directories of
/// `search`.
pub fn find_program(name: &Path, own: Option<&Path>, search: Option<&std::ffi::OsStr>) -> Option<PathBuf> {
    if name.components().count() > 1 {
        return is_program(name).then(|| name.to_path_buf());
    }
    let beside = own.and_then(Path::parent).map(|directory| directory.join(name));
    let on_path = search
        .map(std::env::split_paths)
        .into_iter()
        .flatten()
        .map(|directory| directory.join(name));
    beside.into_iter().chain(on_path).find(|path| is_program(path))
}

fn is_program(path: &Path) -> bool {
    path.metadata()
        .is_ok_and(|found| found.is_file() && found.mode() & 0o111 != 0)
}
