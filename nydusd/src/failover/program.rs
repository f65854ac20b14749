//! The executables that a holder starts: which layouts they support, and whether a process runs one.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nydus_host::input;

use super::{LAYOUT_FLAG, VARIABLE};

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens a nydusd if it can take over a connection of `layout`. It can then be started even after its file is removed.
/// Blocks while it runs the program.
pub(super) fn open(path: &Path, layout: u64) -> io::Result<File> {
    let named = |error: io::Error| io::Error::other(format!("{}: {error}", path.display()));
    let output = input::run(
        Command::new(path).args([LAYOUT_FLAG, "all"]).env_remove(VARIABLE),
        &[],
        PROBE_TIMEOUT,
    )
    .map_err(named)?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let is_supported = stdout.split_whitespace().any(|known| known == format!("{layout:#x}"));
    if !output.status.success() || !is_supported {
        return Err(io::Error::other(format!(
            "{} cannot take over from the running nydusd: stop its containers and nydusd first, as by a reboot",
            path.display()
        )));
    }
    File::open(path).map_err(named)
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
