//! MicroK8s generates containerd's main file, and has no drop-ins.

use std::path::{Path, PathBuf};

use anyhow::Result;

use super::{Facts, Kind};
use crate::containerd::Containerd;
use crate::files;
use crate::service::Service;

#[derive(Debug)]
pub(super) struct MicroK8s;

pub(super) fn generates(config: &Path) -> bool {
    config.starts_with("/var/snap/microk8s")
}

impl Kind for MicroK8s {
    fn facts(&self) -> Facts {
        Facts {
            is_generated: true,
            ..Facts::default()
        }
    }

    fn manual_step(&self, containerd: &Containerd) -> Option<String> {
        Some(format!(
            "MicroK8s regenerates {}: make these changes in containerd-template.toml beside it, and restart MicroK8s",
            containerd.config.display()
        ))
    }
}

/// Returns the file that has kubelet's flags, if it is part of kubelite.
pub(crate) fn flags_file(kubelet: &Service) -> Option<PathBuf> {
    kubelet.path_flag(&["kubelet-args-file"])
}

/// Returns the kubelet of MicroK8s, whose flags are in a file. Its unit also runs the control plane, and is left to the
/// operator.
pub(super) fn kubelet() -> Result<Option<Service>> {
    let Some(mut kubelite) = Service::of_root("kubelite")? else {
        return Ok(None);
    };
    if let Some(file) = flags_file(&kubelite) {
        let flags = files::read(&file)?.unwrap_or_default();
        kubelite.args.extend(nydus_host::kubelet::config::words(&flags));
    }
    Ok(Some(kubelite))
}
