//! Tells the mirror the hosts and proxy of the host's engines, on a host where no snapshotter does that.

use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{Context as _, Result};
use nydus_node::config::ADDRESS;
use nydus_node::docker::Docker;
use nydus_node::hosts::{Cri, Handover, INTERVAL, Survey};
use nydus_registry::hosts::Hosts;

use crate::containerd::Containerd;
use crate::node::Node;

/// Tells the mirror those hosts and that proxy, unless a snapshotter runs, which does that itself. If files
/// `have_changed`, it then waits for the snapshotter's next look at them.
pub(super) async fn send(node: &Node, have_changed: bool) -> Result<()> {
    let settings = node.config.exists().then(|| node.snapshotter()).transpose()?;
    let snapshotter = settings
        .as_ref()
        .map_or(Path::new(ADDRESS), |settings| &settings.address);
    if UnixStream::connect(snapshotter).is_ok() {
        if have_changed {
            tokio::time::sleep(INTERVAL * 3 / 2).await;
        }
        return Ok(());
    }
    let mirror = node.mirror()?;
    // It may have been restarted just now.
    let cri = match Containerd::find_if_any(node).await? {
        Some(containerd) => Cri::of_dump(&containerd.dump()?.0.text())?.with_proxy_of(containerd.service.pid)?,
        None => Cri::default(),
    };
    let mut survey = Survey::take("", &cri, &Hosts::default());
    survey.follow_docker(&mut Docker::default());
    survey.follow_podman();
    let lends = settings.is_some_and(|settings| settings.mirror.lend_hosts);
    Handover::without_tag_check(survey.of_mirror(), lends)
        .send(&mirror.data_dir)
        .await
        .context("handing containerd's hosts to the mirror")
}
