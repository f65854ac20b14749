//! The executables that a holder starts, and which layouts they support.

use std::fs::File;
use std::io;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nydus_host::input;
use nydusd_api::holder::VARIABLE;

use super::LAYOUT_FLAG;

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
