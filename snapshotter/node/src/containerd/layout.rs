//! Finds containerd's main file, and what generates it.

use std::path::{Path, PathBuf};

use anyhow::Result;
use nydus_snapshotter::processes::{self, RANCHER_CONFIG};

use crate::journal;
use crate::service::{Distribution, Service};

const CONFIG: &str = "/etc/containerd/config.toml";
/// An operator takes the file over from k0s by deleting this line.
const K0S_HEADER: &str = "# k0s_managed=true";

/// Decides where Shoal's settings go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConfigLayout {
    /// The files are edited in place. If a boot writes them anew, it does so before containerd's unit starts.
    Plain,
    /// k3s and RKE2 generate the file from a template while their unit starts.
    Rancher,
    /// k0s generates the file, and imports a directory beside it.
    K0s,
    /// MicroK8s generates the file, and has no drop-ins.
    MicroK8s,
}

impl ConfigLayout {
    /// Returns the layout and the main file. Runs no program, because a distribution may not have unpacked its
    /// containerd yet.
    pub(crate) fn find(containerd: &Service) -> Result<(Self, PathBuf)> {
        let config = config_file(containerd);
        let is_of_k0s = match journal::read(&config)? {
            // k0s takes its mark on any line, and before 1.30 wrote an empty line first.
            Some(text) => text.lines().any(|line| line.starts_with(K0S_HEADER)),
            None => containerd.distribution() == Some(Distribution::K0s),
        };
        let layout = if is_of_k0s {
            Self::K0s
        } else if config.ends_with(RANCHER_CONFIG) {
            Self::Rancher
        } else if config.starts_with("/var/snap/microk8s") {
            Self::MicroK8s
        } else {
            Self::Plain
        };
        Ok((layout, config))
    }
}

fn config_file(containerd: &Service) -> PathBuf {
    containerd
        .path_flag(&["config", "c"])
        .unwrap_or_else(|| match containerd.distribution() {
            Some(rancher @ (Distribution::K3s | Distribution::Rke2)) => {
                let own = processes::rancher_config(&containerd.program);
                let default = Path::new("/var/lib/rancher").join(rancher.name()).join(RANCHER_CONFIG);
                own.filter(|path| path.exists()).unwrap_or(default)
            }
            Some(Distribution::K0s) | None => CONFIG.into(),
        })
}
