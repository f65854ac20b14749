//! Asks a nydusd on the disk for its version.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nydus_host::input;
pub(super) use nydusd_api::types::Version;

use crate::blocking;

pub(super) async fn version(program: &Path) -> Result<Version, String> {
    const TIMEOUT: Duration = Duration::from_secs(10);
    let mut command = Command::new(program);
    let output = blocking::spawn(move || input::run(command.arg("--version"), &[], TIMEOUT)).await;
    let output = output.unwrap_or_else(|error| Err(error.into()));
    let output = output.map_err(|error| format!("{}: {error}", program.display()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    Version::parse(&text).ok_or_else(|| {
        format!(
            "unexpected output of {} --version: {:?}",
            program.display(),
            text.trim()
        )
    })
}
