//! Installs the differ as a socket-activated service.
//!
//! containerd's configuration names its socket, and neither a rollback nor a removal by 0.2.0 takes that out. So the
//! units and a copy of this program lie where no package deletes them.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use nydus_host::input::if_exists;
use nydusd_api::holder::runs;

use crate::files;
use crate::service::{self, systemctl};

pub(crate) const SOCKET_UNIT: &str = "shoal-differ.socket";
const SERVICE_UNIT: &str = "shoal-differ.service";
const UNITS: [(&str, &str); 2] = [
    (
        SOCKET_UNIT,
        include_str!("../../../../systemd/differ/shoal-differ.socket"),
    ),
    (
        SERVICE_UNIT,
        include_str!("../../../../systemd/differ/shoal-differ.service"),
    ),
];
const UNIT_DIRECTORY: &str = "/etc/systemd/system";
const PROGRAM: &str = "/usr/local/libexec/shoal-differ";

pub(crate) fn is_installed() -> bool {
    Path::new(UNIT_DIRECTORY).join(SOCKET_UNIT).exists()
}

/// A differ that runs keeps its program, because a restart would fail the layers that it is applying.
pub(crate) fn install() -> Result<()> {
    copy_program().with_context(|| format!("writing {PROGRAM}"))?;
    for (name, text) in UNITS {
        let path = Path::new(UNIT_DIRECTORY).join(name);
        if files::read(&path)?.as_deref() != Some(text) {
            files::replace(&path, Some(text), 0o644)?;
        }
    }
    // systemd reads a unit that it does not know yet without a reload.
    systemctl(&["enable", "--quiet", "--no-reload", SOCKET_UNIT])?;
    systemctl(&["start", SOCKET_UNIT]).map(drop)
}

fn copy_program() -> io::Result<()> {
    let program = Path::new(PROGRAM);
    if if_exists(runs(std::process::id().cast_signed(), program))? == Some(true) {
        return Ok(());
    }
    let draft = program.with_extension("new");
    fs::create_dir_all(program.parent().unwrap_or(program))?;
    fs::copy("/proc/self/exe", &draft)?;
    fs::set_permissions(&draft, fs::Permissions::from_mode(0o755))?;
    File::open(&draft)?.sync_all()?;
    fs::rename(draft, program)
}

/// The caller has made sure that containerd no longer uses the differ.
pub(crate) fn remove() -> Result<()> {
    if !is_installed() || !service::has_systemd() {
        return Ok(());
    }
    systemctl(&["disable", "--quiet", "--no-reload", SOCKET_UNIT])?;
    systemctl(&["stop", SOCKET_UNIT, SERVICE_UNIT])?;
    if_exists(fs::remove_file(PROGRAM)).with_context(|| format!("deleting {PROGRAM}"))?;
    for (name, _) in UNITS.iter().rev() {
        let path = Path::new(UNIT_DIRECTORY).join(name);
        if_exists(fs::remove_file(&path)).with_context(|| format!("deleting {}", path.display()))?;
    }
    Ok(())
}
