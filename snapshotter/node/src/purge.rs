//! Removes Shoal from a node whose containerd no longer knows it, as the packages' purge does, but without a shell.
//!
//! Every step can be repeated, and this program and the unit that runs it go last.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, Result, bail};
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_host::input::if_exists;
use nydus_host::mounts::{self, Mount};
use nydus_host::processes::{self, Process};
use nydus_node::log_link;

use crate::docker;
use crate::files;
use crate::files::remove_if_empty;
use crate::retirement;
use crate::service::{self, systemctl};

const UNITS: [&str; 4] = [
    "nydus-snapshotter.socket",
    "nydus-snapshotter.service",
    "nydus-p2p.service",
    "nydus-p2p-ports.service",
];
const STATE: [&str; 5] = [
    "/var/lib/containerd/io.containerd.snapshotter.v1.nydus",
    "/var/lib/nydus-p2p",
    MOUNTS,
    "/run/containerd-nydus",
    "/etc/nydus",
];
const PREFIX: &str = "/usr/local";
/// The tarball's files, relative to [`PREFIX`].
const MANIFEST: &str = "/usr/local/lib/shoal/manifest";
const PROGRAM: &str = "bin/shoal-node";
/// The default `--work-dir` of `nydusctl mount`.
const MOUNTS: &str = "/var/lib/nydusctl";
/// A file of the Debian package.
const DEBIAN: &str = "/usr/lib/shoal/lifecycle";

fn mounts() -> Result<Vec<Mount>> {
    mounts::list().context("reading the mount table")
}

/// Lists the mountpoints inside a directory, in the order of the mount table.
fn mounts_below(directory: &Path) -> Result<Vec<PathBuf>> {
    let real = directory.canonicalize().unwrap_or_else(|_| directory.to_owned());
    let paths = mounts()?.into_iter().map(|mount| mount.path);
    Ok(paths.filter(|path| path.starts_with(&real) && *path != real).collect())
}

/// Returns an overlay that has a layer below `root`.
pub(crate) fn user_of(root: &Path) -> Result<Option<PathBuf>> {
    let uses_root = |mount: &Mount| mount.lowers().chain(mount.upper()).any(|layer| layer.starts_with(root));
    Ok(mounts()?.into_iter().find(uses_root).map(|mount| mount.path))
}

/// Returns the command that ends a `nydusctl mount` that is still served. Its reads need the mirror. Each has a folder,
/// in any `--work-dir`, with its nydusd's socket and a link to its mountpoint.
pub(crate) fn host_mount() -> Result<Option<String>> {
    for daemon in daemons_in(Path::new("/"))? {
        // The process may have ended meanwhile.
        let args = daemon.arguments().unwrap_or_default();
        let mut states = args.iter().filter_map(|arg| Path::new(arg).parent());
        // `nydusctl umount` deletes the link.
        let link = |state: &Path| {
            let mountpoint = fs::read_link(state.join("mountpoint")).ok()?;
            let work_dir = state.parent().filter(|_| state.is_absolute())?;
            Some(umount_command(&mountpoint, work_dir))
        };
        if let Some(command) = states.find_map(link) {
            return Ok(Some(command));
        }
    }
    Ok(None)
}

fn umount_command(mountpoint: &Path, work_dir: &Path) -> String {
    let command = format!("nydusctl umount {}", shell_word(mountpoint));
    if work_dir == Path::new(MOUNTS) {
        command
    } else {
        format!("{command} --work-dir {}", shell_word(work_dir))
    }
}

fn shell_word(path: &Path) -> String {
    let text = path.to_string_lossy();
    if text.chars().all(|it| it.is_ascii_alphanumeric() || "/._-".contains(it)) {
        text.into_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Fails while something needs Shoal that the mount table does not show.
pub(crate) async fn check_removal() -> Result<()> {
    if let Some(command) = host_mount()? {
        bail!("a mount still uses Shoal: first run `{command}`");
    }
    docker::ensure_independent().await
}

/// Returns each nydusd and holder whose arguments name a path below `directory`.
fn daemons_in(directory: &Path) -> Result<Vec<Process>> {
    let names_directory = |args: Vec<String>| args.iter().any(|arg| Path::new(arg).starts_with(directory));
    let mut all = processes::named(&["nydusd", "nydus-holder"]).context("reading /proc")?;
    all.retain(|daemon| daemon.arguments().is_ok_and(names_directory));
    Ok(all)
}

fn on_units(words: &[&str]) -> Result<()> {
    for unit in UNITS {
        if service::property(unit, "LoadState")? == "loaded" {
            systemctl(&[words, &[unit]].concat())?;
        }
    }
    Ok(())
}

/// Stops the services, and nydusd, which outlives them.
pub(crate) async fn stop(root: &Path) -> Result<()> {
    on_units(&["stop"])?;
    stop_daemons(root).await
}

/// Stops the nydusd of a root that no snapshotter uses.
pub(crate) async fn stop_daemons(root: &Path) -> Result<()> {
    for mountpoint in mounts_below(root)?.iter().rev() {
        match umount2(mountpoint, MntFlags::MNT_DETACH) {
            // It went with another mount.
            Ok(()) | Err(nix::Error::EINVAL | nix::Error::ENOENT) => {}
            Err(error) => return Err(error).with_context(|| format!("unmounting {}", mountpoint.display())),
        }
    }
    let daemons = || daemons_in(&root.join("socket"));
    let are_gone = async || daemons()?.is_empty().then_some(()).context("nydusd does not exit");
    // nydusd ends with its mount, unless a pod that has mounted the host's directories holds a copy of it.
    if service::retry(Duration::from_secs(5), |_| true, are_gone)
        .await
        .is_err()
    {
        for daemon in daemons()? {
            kill(Pid::from_raw(daemon.pid()), Signal::SIGKILL)
                .or_else(|error| if error == nix::Error::ESRCH { Ok(()) } else { Err(error) })?;
        }
    }
    service::retry(Duration::from_secs(30), |_| true, are_gone).await
}

/// Deletes the state, the configuration, the programs, the `extra` directories and that of the `journal`.
pub(crate) fn delete(extra: &[PathBuf], journal: Option<PathBuf>) -> Result<()> {
    let state = STATE.map(Path::new).into_iter().chain(journal.as_deref());
    for directory in extra.iter().map(PathBuf::as_path).chain(state) {
        remove_tree(directory)?;
    }
    log_link::remove(Path::new(log_link::DIRECTORY)).with_context(|| format!("deleting {}", log_link::DIRECTORY))?;
    if Path::new(DEBIAN).exists() {
        service::output(Command::new("dpkg").args(["--purge", "shoal"]))?;
        return retirement::unschedule();
    }
    on_units(&["disable", "--no-reload", "--now"])?;
    // Once its file is gone, it no longer stops by itself.
    systemctl(&["stop", "nydus.slice"])?;
    let Some(manifest) = files::read(Path::new(MANIFEST))? else {
        say!("the programs came from no package, and stay");
        return retirement::unschedule();
    };

    // The manifest lists the tarball's files. This program and its unit go last, so that a killed run can be repeated.
    let prefix = Path::new(PREFIX);
    manifest
        .lines()
        .filter(|file| !file.is_empty() && *file != PROGRAM)
        .try_for_each(|file| remove_file(&prefix.join(file)))?;
    let directories = manifest.lines().filter_map(|file| Path::new(file).parent());
    for directory in directories.filter(|path| path.to_string_lossy().ends_with(".service.d")) {
        remove_if_empty(&prefix.join(directory))?;
    }
    ["share/shoal", "share/doc/shoal"]
        .iter()
        .try_for_each(|directory| remove_tree(&prefix.join(directory)))?;
    retirement::unschedule()?;
    remove_file(&prefix.join(PROGRAM))?;
    remove_tree(&prefix.join("lib/shoal"))
}

fn remove_file(path: &Path) -> Result<()> {
    if_exists(fs::remove_file(path))
        .map(drop)
        .with_context(|| format!("deleting {}", path.display()))
}

/// Follows no link, so the layers of overlayfs stay. A directory that is a mountpoint stays, empty.
fn remove_tree(path: &Path) -> Result<()> {
    if let Some(inner) = mounts_below(path)?.first() {
        bail!("cannot delete {}: unmount {}", path.display(), inner.display());
    }
    match fs::remove_dir_all(path) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ResourceBusy) => Ok(()),
        other => other.with_context(|| format!("deleting {}", path.display())),
    }
}
