//! Temporary directories that unmount everything below them when dropped.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use nix::mount::{MntFlags, umount2};

/// A temporary directory. Its path is short, because it holds Unix sockets.
#[derive(Debug)]
pub struct Scratch {
    path: PathBuf,
}

impl Scratch {
    /// Creates a directory below `TMPDIR`, which `tests/run.py` removes even if the test was killed.
    pub fn new(purpose: &str) -> io::Result<Self> {
        let dir = tempfile::Builder::new()
            .prefix(&format!("shoal-{purpose}-"))
            .tempdir()?;
        Ok(Self { path: dir.keep() })
    }

    /// Returns its path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Creates a subdirectory and returns its path.
    pub fn dir(&self, name: &str) -> io::Result<PathBuf> {
        let path = self.path.join(name);
        fs::create_dir_all(&path)?;
        Ok(path)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        unmount_below(&self.path);
        if std::env::var_os("SHOAL_KEEP").is_some() {
            println!("kept {}", self.path.display());
        } else if let Err(error) = fs::remove_dir_all(&self.path) {
            println!("could not remove {}: {error}", self.path.display());
        }
    }
}

/// Lists the mount points below `dir` that the calling thread sees, the deepest first.
pub fn mounts_below(dir: &Path) -> Vec<PathBuf> {
    let Ok(table) = fs::read_to_string("/proc/thread-self/mountinfo") else {
        return Vec::new();
    };
    let mut points: Vec<PathBuf> = table
        .lines()
        .filter_map(|line| line.split(' ').nth(4))
        .map(|point| PathBuf::from(point.replace("\\040", " ")))
        .filter(|point| point.starts_with(dir))
        .collect();
    points.sort();
    points.reverse();
    points
}

fn unmount_below(dir: &Path) {
    for point in mounts_below(dir) {
        if let Err(error) = umount2(&point, MntFlags::MNT_DETACH) {
            println!("could not unmount {}: {error}", point.display());
        }
    }
}

/// Returns the one file below `dir` that `is_wanted` accepts, without entering other file systems.
///
/// Unlike `find`, this does not fail if a daemon removes a directory meanwhile.
pub fn only_file(dir: &Path, is_wanted: impl Fn(&Path, &fs::Metadata) -> bool) -> Result<PathBuf> {
    let device = dir.metadata()?.dev();
    let mut found = Vec::new();
    let mut pending = vec![dir.to_owned()];
    while let Some(path) = pending.pop() {
        let mut visit = || -> io::Result<()> {
            let metadata = path.symlink_metadata()?;
            if metadata.is_dir() && metadata.dev() == device {
                for entry in path.read_dir()? {
                    pending.push(entry?.path());
                }
            } else if metadata.is_file() && is_wanted(&path, &metadata) {
                found.push(path.clone());
            }
            Ok(())
        };
        match visit() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result.with_context(|| format!("could not read {}", path.display()))?,
        }
    }
    ensure!(found.len() == 1, "expected one file below {}: {found:?}", dir.display());
    Ok(found.remove(0))
}
