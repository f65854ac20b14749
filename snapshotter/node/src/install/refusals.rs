//! The nodes on which an installation would take something away. Nothing here changes the node.

use std::path::Path;

use anyhow::{Result, bail, ensure};

use super::nydus3;
use crate::containerd::Containerd;
use crate::images;
use crate::kubelet::Kubelet;
use crate::records::Journal;
use crate::service;
use crate::settings::{Dump, NYDUS, OVERLAYFS};

const MIRROR_ALONE: &str = "To keep it and still share images between nodes, run only the mirror: set the chart's \
     value snapshotter.enabled=false, or run `shoal-node mirror --all`";
const TAKE_OVER: &str = "set containerd.takeOver=true, or pass --take-over";

/// What an installation would put in place.
#[derive(Debug)]
pub(crate) struct Request<'a> {
    /// The snapshotter's socket.
    pub(crate) socket: &'a Path,
    /// The kubelet that is to use it.
    pub(crate) kubelet: Option<&'a Kubelet>,
    /// If not, the operator decides what containerd uses.
    pub(crate) edits_containerd: bool,
    pub(crate) takes_over: bool,
}

impl Request<'_> {
    pub(crate) async fn check(&self, containerd: &Containerd, dump: &Dump, journal: &Journal) -> Result<()> {
        containerd.check_version()?;
        refuse_second(containerd, journal)?;
        // A fallback has only handed back what an earlier run took over.
        if !self.takes_over && !journal.kept.is_falling_back {
            self.refuse_other_products(containerd, dump, journal)?;
        }
        if self.replaces_nydus3(dump, journal) {
            nydus3::ensure_unused(&containerd.client()).await?;
        }
        let Some(other) = dump.other_snapshotter().filter(|_| self.edits_containerd) else {
            return Ok(());
        };
        let mut stranded = images::stranded(&containerd.client(), NYDUS).await?;
        stranded.retain(|image| image.holders.contains(other) && !image.holders.contains(OVERLAYFS));
        ensure!(
            stranded.is_empty(),
            "the layers of {} exist only in the snapshotter {other}. {MIRROR_ALONE}. To replace it, first {}",
            images::summary(&stranded),
            images::RESTORE_LAYERS
        );
        Ok(())
    }

    /// Returns whether containerd's plugin `nydus` is that of Nydus 3.
    pub(super) fn replaces_nydus3(&self, dump: &Dump, journal: &Journal) -> bool {
        nydus3::is_plugin(dump, &[self.socket, &journal.kept.socket])
    }

    /// Fails if the installation would replace another product's snapshotter, plugin or image endpoint.
    fn refuse_other_products(&self, containerd: &Containerd, dump: &Dump, journal: &Journal) -> Result<()> {
        if let Some(other) = dump.other_snapshotter().filter(|_| self.edits_containerd) {
            let origin = if other == "soci" {
                " (on EKS, by the feature gate FastImagePull)"
            } else {
                ""
            };
            bail!("pods use the snapshotter {other}{origin}. {MIRROR_ALONE}. To replace it, {TAKE_OVER}");
        }
        if let Some(address) = dump.other_plugin(&[self.socket, &journal.kept.socket]) {
            let (owner, effect) = match self.replaces_nydus3(dump, journal) {
                true => (
                    "that of Nydus 3",
                    ". That removes its lazy images, so that they are pulled again",
                ),
                false => ("another product's", ""),
            };
            bail!(
                "containerd's proxy_plugins.nydus is {owner}, at {address}. {MIRROR_ALONE}. To replace it for good, \
                 remove its containers, and {TAKE_OVER}{effect}"
            );
        }
        if let Some(kubelet) = self.kubelet
            && let Some(endpoint) = kubelet.other_endpoint(&[self.socket, &journal.kept.socket, &containerd.socket])?
        {
            bail!(
                "kubelet's imageServiceEndpoint is another product's, {endpoint}. To keep it, set the chart's value \
                 snapshotter.kubeletEndpoint=false, or leave out --kubelet. To replace it, {TAKE_OVER}"
            );
        }
        Ok(())
    }
}

/// Each containerd deletes the snapshots that it does not know.
fn refuse_second(containerd: &Containerd, journal: &Journal) -> Result<()> {
    let served = journal.kept.containerd.as_ref();
    let served = served
        .filter(|_| journal.kept.has_snapshotter)
        .and_then(|kept| kept.unit.as_ref());
    if let Some(unit) = served.filter(|unit| containerd.service.unit.as_ref() != Some(unit)) {
        ensure!(
            !service::is_active(unit)?,
            "the snapshotter serves the containerd of {unit}, and cannot serve two: name that one's socket with \
             --containerd"
        );
    }
    Ok(())
}
