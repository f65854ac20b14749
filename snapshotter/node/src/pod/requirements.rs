//! Whether a node can take the snapshotter. Bottlerocket, Container-Optimized OS and Talos cannot.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use nix::sys::statvfs::{FsFlags, statvfs};

use super::host;
use crate::service;

/// Fails if the node's operating system cannot run the snapshotter. Runs on the node, before anything there is changed.
pub(super) fn check() -> Result<()> {
    let mut obstacles = Vec::new();
    if !service::has_systemd() {
        obstacles.push("it has no systemd".to_owned());
    }
    if !Path::new("/bin/sh").exists() {
        obstacles.push("it has no /bin/sh".to_owned());
    }
    let state = host::state("");
    for (path, has_programs) in [
        (Path::new("/usr/local/bin"), true),
        (&state, true),
        (Path::new("/etc/systemd/system"), false),
    ] {
        let existing = path.ancestors().find(|path| path.exists()).unwrap_or(path);
        let flags = statvfs(existing)
            .with_context(|| format!("inspecting {}", existing.display()))?
            .flags();
        if flags.contains(FsFlags::ST_RDONLY) {
            obstacles.push(format!("{} is read-only", existing.display()));
        } else if has_programs && flags.contains(FsFlags::ST_NOEXEC) {
            obstacles.push(format!("{} is mounted noexec", existing.display()));
        }
    }
    ensure!(
        obstacles.is_empty(),
        "this node cannot run the snapshotter, and is left as it is: {}. Leave it out with nodeSelector. Or run \
         only the mirror, which shares unconverted images, models and packages: set snapshotter.enabled=false and \
         containerd.configure=false, and add http://127.0.0.1:4001 as a registry mirror in the settings of the \
         node's operating system",
        obstacles.join(", ")
    );
    Ok(())
}
