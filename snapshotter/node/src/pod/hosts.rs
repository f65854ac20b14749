//! Tells the mirror containerd's hosts and the registries of its images, on a node that has no snapshotter to do it.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nydus_host::sync::lock;
use nydus_node::hosts::tag_check::{self, View};
use nydus_node::hosts::{Cri, Handover, Survey};
use nydus_node::registries;

use super::settings::Settings;
use super::{host, mirror};

/// How often containerd's own configuration is read, which starts its program.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Courier {
    cri: Cri,
    view: Arc<Mutex<View>>,
    inspected: Option<Instant>,
}

impl Courier {
    /// Answers the mirror's questions about tags from now on.
    pub(super) fn start_tag_check(&self, data_dir: PathBuf) {
        let view = self.view.clone();
        tokio::spawn(tag_check::serve(data_dir, move || lock(&view).clone()));
    }

    /// On a node without the snapshotter, hands containerd's hosts and registries to the mirror.
    /// Also fails for a file that was passed over.
    pub(super) async fn deliver(&mut self, settings: &Settings) -> Result<()> {
        if settings.snapshotter.is_some() {
            return Ok(());
        }
        let data_dir = mirror::data_dir(settings).await?;

        // Reading containerd's configuration starts its program, so that is done only at intervals.
        let mut socket = None;
        if self.inspected.is_none_or(|at| at.elapsed() > INSPECTION_INTERVAL) {
            self.inspected = Some(Instant::now());
            let containerd = settings.containerd.clone();
            let inspect = move || {
                let Some((found, dump)) = containerd.inspect() else {
                    return Ok(None);
                };
                let cri = Cri::of_dump(&dump.0.text())?.with_proxy_of(found.service.pid)?;
                Ok(Some((cri, host::from_pod(&found.socket)?)))
            };
            // `host::enter` runs a closure in the node's mount namespace.
            if let Some((cri, path)) = host::enter(inspect).await? {
                lock(&self.view).headers = cri.headers();
                self.cri = cri;
                socket = Some(path);
                lock(&self.view).socket.clone_from(&socket);
            }
        }

        // The `hosts.toml` files are read each time. One that has become invalid keeps its earlier hosts.
        let cri = self.cri.clone();
        let earlier = lock(&self.view).hosts.clone();
        let hosts = Arc::new(host::enter(move || Ok(Survey::take("", &cri, &earlier))).await?.hosts);
        lock(&self.view).hosts = hosts.clone();
        let handover = Handover::of(&hosts, settings.lends_hosts);
        handover
            .send(&data_dir)
            .await
            .context("handing containerd's hosts to the mirror")?;
        if let Some(socket) = socket {
            registries::report(&socket, &data_dir)
                .await
                .context("telling the mirror containerd's registries")?;
        }
        anyhow::ensure!(hosts.problems.is_empty(), hosts.problems.join("; "));
        Ok(())
    }
}
