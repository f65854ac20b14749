//! k3s and RKE2 generate containerd's main file from a template while their unit starts.

pub(crate) mod template;

use std::path::{Path, PathBuf};

use anyhow::Result;
use nydus_node::programs::{self, RANCHER_CONFIG};

use super::{Facts, Kind, KubeletSettings};
use crate::containerd::drop_ins::{DropIns, Merge, SNAPSHOTTER};
use crate::containerd::{Containerd, imports};
use crate::files::Change;
use crate::journal::Reader;
use crate::records::Journal;
use crate::service::Service;
use crate::settings::{self, Stage};

/// Where the kubelet within k3s looks for credential providers by default.
pub(crate) const HIDDEN_PROVIDERS: &str = "/var/lib/rancher/credentialprovider";

pub(super) const K3S: Rancher = Rancher {
    data: "/var/lib/rancher/k3s",
    hides_kubelet: true,
};
pub(super) const RKE2: Rancher = Rancher {
    data: "/var/lib/rancher/rke2",
    hides_kubelet: false,
};

#[derive(Debug)]
pub(super) struct Rancher {
    /// The default data directory.
    data: &'static str,
    hides_kubelet: bool,
}

pub(super) fn generates(config: &Path) -> bool {
    config.ends_with(RANCHER_CONFIG)
}

impl Kind for Rancher {
    fn facts(&self) -> Facts {
        Facts {
            is_generated: true,
            restarts_for_drop_ins: false,
            socket: Some("/run/k3s/containerd/containerd.sock"),
            kubelet: KubeletSettings::InDropIn,
            hides_kubelet: self.hides_kubelet,
        }
    }

    fn config(&self, program: &Path) -> PathBuf {
        let own = programs::rancher_config(program).filter(|path| path.exists());
        own.unwrap_or(Path::new(self.data).join(RANCHER_CONFIG))
    }

    fn root(&self, config: &Path) -> Option<String> {
        let agent = config.ancestors().nth(3)?;
        Some(format!("{}/containerd", agent.display()))
    }

    /// There are none if the main file imports only single files, or has the snapshotter from a template that we cannot
    /// edit.
    fn drop_ins(&self, containerd: &Containerd) -> Result<Option<DropIns>> {
        let (_, main) = containerd.load(&containerd.config)?;
        let has_snapshotter = main.get(settings::PLUGIN).is_some();
        if has_snapshotter && !template::is_editable(&template::path(containerd))? {
            return Ok(None);
        }

        // A release that imports nothing needs a line in its template that imports the directory.
        let template = main.get(&["imports"]).is_none().then(|| template::path(containerd));
        let pattern = imports(&main)
            .into_iter()
            .rfind(|pattern| pattern.ends_with("*.toml") || pattern.ends_with(SNAPSHOTTER));
        let imported = pattern
            .as_deref()
            .and_then(Path::parent)
            .map(|path| containerd.config.with_file_name(path));
        let Some(directory) = template.as_deref().map(template::directory).or(imported.clone()) else {
            return Ok(None);
        };

        let acts_at_once = Some(&directory) == imported.as_ref() && !has_snapshotter;
        let mut drop_ins = DropIns::new(containerd, &main, directory, Merge::Never);
        drop_ins.import = template.as_deref().map(template::addition).transpose()?;
        drop_ins.acts_at_once = acts_at_once;
        Ok(Some(drop_ins))
    }

    fn manual_step(&self, containerd: &Containerd) -> Option<String> {
        // A file that cannot be read is reported by the step that needs it.
        matches!(self.drop_ins(containerd), Ok(None)).then(|| {
            format!(
                "k3s and RKE2 regenerate {} from your template beside it, which has the snapshotter or imports of its \
                 own: make these changes there, and restart {}",
                containerd.config.display(),
                containerd.service.unit.as_deref().unwrap_or("the distribution")
            )
        })
    }

    fn removals(&self, containerd: &Containerd, stage: Stage) -> Result<Vec<Change>> {
        template::removals(containerd, stage)
    }

    fn renewals(&self, containerd: &Service, _: &Path, journal: &Journal) -> Result<Option<Vec<Change>>> {
        let edited = journal.with_edited(Reader::Containerd, Vec::new());
        if !journal.kept.has_snapshotter || !edited.iter().any(|path| template::is_template(path)) {
            return Ok(Some(Vec::new()));
        }
        template::renewals(&Containerd::of(containerd.clone(), None)?).map(Some)
    }

    fn with_kubelet_flag(&self, command: &str, flag: &str) -> String {
        format!("{command} --kubelet-arg={}", flag.trim_start_matches('-'))
    }
}

/// Returns the kubelet within k3s, which from 1.32 on reads a directory beside containerd's. The process is that of
/// containerd.
pub(super) fn kubelet() -> Result<Option<Service>> {
    let Some(sibling) = Service::of_distribution("containerd")? else {
        return Ok(None);
    };
    let (_, config) = super::of_config(&sibling)?;
    let directory = config.parent().map(|own| own.with_file_name("kubelet.conf.d"));
    let flag = directory
        .filter(|path| path.is_dir())
        .map(|path| format!("--config-dir={}", path.display()));
    let is_known = flag.is_some() || sibling.distribution() == Some("k3s");
    Ok(is_known.then(|| Service {
        args: Vec::from_iter(flag),
        ..sibling
    }))
}
