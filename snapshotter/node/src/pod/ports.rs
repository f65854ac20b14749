//! The service that [holds the mirror's ports](crate::hold_ports) on a node without the package.

use std::path::Path;

use anyhow::Result;

use super::{files, host, requirements};
use crate::reload;
use crate::service::{self, systemctl};

const PACKAGED_UNIT: &str = include_str!("../../../../systemd/nydus-p2p-ports.service");
const NAME: &str = "shoal-chart-ports.service";
const UNIT: &str = "/etc/systemd/system/shoal-chart-ports.service";
const PROGRAM: &str = "ports/shoal-node";

/// Installs the service for the mirror in `data_dir`, unless the node cannot run it. Runs on the node.
pub(super) fn install(data_dir: &Path) -> Result<()> {
    if requirements::check().is_err() {
        say!("this node cannot run a service that keeps the mirror's ports from its users while the mirror is down");
        return Ok(());
    }
    let program = host::state(PROGRAM);
    let program_name = program.display();
    let data_dir = data_dir.to_string_lossy().replace('%', "%%").replace('$', "$$");
    let command = format!("ExecStart={program_name} hold-ports --while-exists {program_name} --data-dir {data_dir:?}");
    let adapt = |line: &'static str| match line.split_once('=') {
        Some(("ExecStart", _)) => Some(command.clone()),
        // The packaged condition names a file that only the package has.
        Some(("ConditionPathExists", _)) => Some(format!("ConditionPathExists={program_name}")),
        Some(("Documentation", _)) => None,
        _ => Some(line.to_owned()),
    };
    let lines = Vec::from_iter(PACKAGED_UNIT.lines().filter_map(adapt));
    let unit = lines.join("\n") + "\n\n[Install]\nWantedBy=multi-user.target\n";

    std::fs::create_dir_all(host::state("ports"))?;
    files::copy_own_program(&program)?;
    // A restart opens the ports for a moment, and the mirror's pod may be restarting too.
    let verb = if files::holds(Path::new(UNIT), unit.as_bytes()) {
        "start"
    } else {
        "restart"
    };
    files::write(Path::new(UNIT), unit.as_bytes(), 0o644)?;
    if service::is_disabled(NAME)? {
        systemctl(&["enable", "--no-reload", NAME])?;
    }
    reload::if_changed(NAME)?;
    systemctl(&[verb, NAME]).map(drop)
}

/// Runs on the node.
pub(super) fn remove() -> Result<()> {
    if Path::new(UNIT).exists() {
        systemctl(&["disable", "--no-reload", "--now", NAME])?;
        files::remove(Path::new(UNIT))?;
        reload::if_harmless()?;
    }
    files::remove(&host::state("ports"))
}
