//! Hands containerd's hosts of registries to the mirror, on a node that has no snapshotter to do it.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nydus_registry::hosts::Hosts;
use nydus_snapshotter::hosts::{Cri, Handover, Survey};

use super::host;
use super::settings::Settings;

/// How often containerd's own configuration is read, which starts its program.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Courier {
    cri: Cri,
    hosts: Hosts,
    inspected: Option<Instant>,
}

impl Courier {
    /// Also fails for a file that was passed over.
    pub(super) async fn deliver(&mut self, settings: &Settings) -> Result<()> {
        if settings.snapshotter.is_some() {
            return Ok(());
        }
        if self.inspected.is_none_or(|at| at.elapsed() > INSPECTION_INTERVAL) {
            self.inspected = Some(Instant::now());
            let containerd = settings.containerd.clone();
            let inspect = move || containerd.inspect().map(|(_, dump)| Cri::of_dump(&dump.0.text())).transpose();
            if let Some(cri) = host::enter(inspect).await? {
                self.cri = cri;
            }
        }
        let cri = self.cri.clone();
        let earlier = self.hosts.clone();
        let data_dir = settings.mirror_directory.join("data");
        let (survey, data_dir) =
            host::enter(move || Ok((Survey::take("", &cri, &earlier), data_dir.canonicalize()?))).await?;
        // This thread sees the pod's files.
        let data_dir = Path::new("/proc/1/root").join(data_dir.strip_prefix("/")?);
        self.hosts = survey.hosts;
        let handover = Handover::of(&self.hosts, settings.lends_hosts);
        handover.send(&data_dir).await.context("handing containerd's hosts to the mirror")?;
        anyhow::ensure!(self.hosts.problems.is_empty(), self.hosts.problems.join("; "));
        Ok(())
    }
}
