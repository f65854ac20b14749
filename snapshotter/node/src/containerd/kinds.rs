//! The kinds of node. Each knows what generates the files of containerd and kubelet there, and so where Shoal's
//! settings go.

pub(crate) mod k0s;
mod microk8s;
pub(crate) mod rancher;

use std::fmt::Debug;
use std::path::{Path, PathBuf};

use anyhow::Result;

use super::Containerd;
use super::drop_ins::DropIns;
use crate::files::{self, Change};
use crate::records::Journal;
use crate::service::Service;
use crate::settings::Stage;
pub(crate) use microk8s::flags_file;
pub(crate) use rancher::HIDDEN_PROVIDERS;
pub(crate) use rancher::template::{IMPORTS, is_template};

const CONFIG: &str = "/etc/containerd/config.toml";

/// The defaults are those of a node whose files are edited in place. If a boot writes them anew, it does so before
/// containerd's unit starts.
pub(crate) trait Kind: Debug + Sync {
    fn facts(&self) -> Facts;

    /// Returns the main file of a containerd that shows no flag for it.
    fn config(&self, _program: &Path) -> PathBuf {
        CONFIG.into()
    }

    /// Returns the root of such a containerd, unless that is the usual one.
    fn root(&self, _config: &Path) -> Option<String> {
        None
    }

    /// Returns where Shoal's settings go, if not into the main file.
    fn drop_ins(&self, _containerd: &Containerd) -> Result<Option<DropIns>> {
        Ok(None)
    }

    /// Says what the operator has to do with Shoal's lines, if they cannot be written here.
    fn manual_step(&self, _containerd: &Containerd) -> Option<String> {
        None
    }

    /// Returns the changes that take what generates the main file back to `stage`.
    fn removals(&self, _containerd: &Containerd, _stage: Stage) -> Result<Vec<Change>> {
        Ok(Vec::new())
    }

    /// Returns the changes that are due before the unit starts; `None` if the main file is there to be edited by then.
    fn renewals(&self, _containerd: &Service, _config: &Path, _journal: &Journal) -> Result<Option<Vec<Change>>> {
        Ok(None)
    }

    /// Returns the command of kubelet's unit with one more flag for kubelet.
    fn with_kubelet_flag(&self, command: &str, flag: &str) -> String {
        format!("{command} {flag}")
    }
}

#[derive(Debug, Default)]
pub(crate) struct Facts {
    /// containerd's main file is generated.
    pub(crate) is_generated: bool,
    /// containerd is restarted as soon as a drop-in changes.
    pub(crate) restarts_for_drop_ins: bool,
    /// containerd's socket, if it may show no flag for it.
    pub(crate) socket: Option<&'static str>,
    pub(crate) kubelet: KubeletSettings,
    /// kubelet is part of another process, which shows none of its flags.
    pub(crate) hides_kubelet: bool,
}

/// Where a setting of kubelet survives a restart.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KubeletSettings {
    #[default]
    InItsFiles,
    /// Or else as a flag, if it reads no directory.
    InDropIn,
    AsFlag,
}

#[derive(Debug)]
struct Standard;

impl Kind for Standard {
    fn facts(&self) -> Facts {
        Facts::default()
    }
}

/// Returns the kind whose unit runs `service`.
pub(crate) fn of_unit(service: &Service) -> &'static dyn Kind {
    match service.distribution() {
        Some("k3s") => &rancher::K3S,
        Some("rke2") => &rancher::RKE2,
        Some("k0s") => &k0s::K0s,
        _ => &Standard,
    }
}

/// Returns the kind that generates containerd's main file, and that file. Runs no program, because a distribution may
/// not have unpacked its containerd yet.
pub(crate) fn of_config(containerd: &Service) -> Result<(&'static dyn Kind, PathBuf)> {
    let named = containerd.path_flag(&["config", "c"]);
    let config = named.unwrap_or_else(|| of_unit(containerd).config(&containerd.program));
    let kind: &dyn Kind = if k0s::generates(containerd, files::read(&config)?.as_deref()) {
        &k0s::K0s
    } else if rancher::generates(&config) {
        &rancher::K3S
    } else if microk8s::generates(&config) {
        &microk8s::MicroK8s
    } else {
        &Standard
    };
    Ok((kind, config))
}

/// Returns a kubelet that has no process of its own.
pub(crate) fn built_in_kubelet() -> Result<Option<Service>> {
    Ok(rancher::kubelet()?.or(microk8s::kubelet()?))
}
