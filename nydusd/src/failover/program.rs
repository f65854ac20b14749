//! The executables that a holder starts: which layouts they support, and whether a process runs one.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nydus_host::input;

use super::{LAYOUT_FLAG, VARIABLE};
use crate::fuse::requests::LAYOUT;

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// An open nydusd executable, which can be started even after its file is removed.
#[derive(Debug)]
pub(super) struct Program {
    pub(super) file: File,
    /// Whether it reads all slots, or only those of layout 1.
    pub(super) extended: bool,
}

impl Program {
    /// Opens a program if it can take over a connection of `layout`. Blocks while it runs the program.
    pub(super) fn open(path: &Path, layout: u64) -> io::Result<Self> {
        let named = |error: io::Error| io::Error::other(format!("{}: {error}", path.display()));
        let output = input::run(
            Command::new(path).args([LAYOUT_FLAG, "all"]).env_remove(VARIABLE),
            &[],
            PROBE_TIMEOUT,
        )
        .map_err(named)?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        let supports = |layout: u64| stdout.split_whitespace().any(|known| known == format!("{layout:#x}"));
        if !output.status.success() || !supports(layout) {
            return Err(io::Error::other(format!(
                "{} cannot take over from the running nydusd: stop its containers and nydusd first, as by a reboot",
                path.display()
            )));
        }
        Ok(Self {
            file: File::open(path).map_err(named)?,
            extended: supports(LAYOUT),
        })
    }
}

/// Returns whether a process runs the program at `path`, or a copy of it. It compares the files, because two builds of
/// one commit have the same version. Fails if the process has exited.
pub fn runs(pid: i32, path: &Path) -> io::Result<bool> {
    let running = File::open(format!("/proc/{pid}/exe"))?;
    let installed = File::open(path)?;
    let one = running.metadata()?;
    let other = installed.metadata()?;
    if (one.dev(), one.ino()) == (other.dev(), other.ino()) || one.len() != other.len() {
        return Ok(one.len() == other.len());
    }
    let [mut running, mut installed] = [running, installed].map(|file| BufReader::with_capacity(256 << 10, file));
    loop {
        let one = running.fill_buf()?;
        let other = installed.fill_buf()?;
        let common = one.len().min(other.len());
        if common == 0 || one[..common] != other[..common] {
            return Ok(one.is_empty() && other.is_empty());
        }
        running.consume(common);
        installed.consume(common);
    }
}
