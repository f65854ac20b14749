//! Lets a node start on overlayfs while its snapshotter is down. Otherwise kubelet would exit, and no pod could start,
//! not even the installer.
//!
//! The way back is a whole `install`, because the layers that overlayfs unpacks meanwhile must be adopted.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nydus_host::text;

use super::{is_leaving, node, open};
use crate::client::Client;
use crate::containerd::Containerd;
use crate::install;
use crate::journal::{Lock, Reader};
use crate::kubelet::{self, Kubelet};
use crate::node;
use crate::node::Node;
use crate::records::Journal;
use crate::retirement;
use crate::service::{self, Service, is_active};
use crate::settings::Stage;

const UNIT: &str = "shoal-fallback.service";
/// Well within systemd's 90 s for a start.
const MAX_WAIT: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_secs(5);
/// A failed installation may have restarted containerd, so the pause after each grows fourfold up to this.
const MAX_PAUSE: Duration = Duration::from_secs(3600);

/// Before containerd starts, switches new pods to overlayfs unless the snapshotter runs.
pub(super) async fn check(journal: &mut Journal, containerd: &Service) -> Result<()> {
    if !journal.kept.has_snapshotter || is_leaving(journal) {
        return Ok(());
    }
    let client = Client::at(&journal.kept.socket).impatient();
    let runs = async || {
        if is_active(node::SNAPSHOTTER_UNIT)? {
            Ok(())
        } else {
            client.ping_snapshotter().await
        }
    };
    if !journal.kept.is_falling_back && service::retry(MAX_WAIT, |_| true, runs).await.is_ok() {
        return Ok(());
    }
    let containerd = Containerd::of(containerd.clone(), None)?;

    // No fallback is needed if the operator has selected another snapshotter. The dump fails where k0s has not written
    // its files yet.
    let is_by_choice = match containerd.dump() {
        Ok(dump) => dump.stage() < Stage::Selected && !super::has_lost_snapshotter(&containerd, journal, &dump)?,
        Err(_) => false,
    };
    if is_by_choice && !journal.kept.is_falling_back {
        return Ok(());
    }

    // This also starts a unit that selects the snapshotter again when it answers.
    begin(journal)?;
    journal.apply(Reader::Containerd, &containerd.removals(journal, Stage::Registered)?)
}

/// Notes that pods use overlayfs for now, and starts the unit that ends this.
pub(super) fn begin(journal: &mut Journal) -> Result<()> {
    say!("new pods use overlayfs; {UNIT} selects the snapshotter again when it answers");
    journal.kept.is_falling_back = true;
    journal.save()?;
    if is_active(UNIT)? {
        return Ok(());
    }
    let program = std::env::current_exe().context("finding this program")?;
    let mut command = std::process::Command::new("systemd-run");
    command.args(["--quiet", "--collect", "--no-block", "--unit", UNIT]);
    command
        .args(["--property=Restart=on-failure", "--property=RestartSec=30"])
        .arg(program)
        .args(["reapply", "snapshotter"]);
    service::output(&mut command).map(drop)
}

pub(super) fn release_kubelet(journal: &mut Journal, kubelet: &Kubelet) -> Result<()> {
    // The flag with which it last ran has gone at an earlier start.
    if !kubelet.has_own_flag() && !kubelet.has_endpoint()? {
        return Ok(());
    }
    let changes = kubelet::removals(Some(kubelet), journal, &journal.kept.socket)?;
    kubelet::ensure_changeable(journal, &changes)?;
    journal.apply(Reader::Kubelet, &changes)?;
    kubelet::reload_unit(journal)
}

/// Ends a fallback to overlayfs. Waits until the snapshotter answers and the services have started, and installs until
/// that succeeds. Gives way to any other `install` or `retire`.
pub(super) async fn end() -> Result<()> {
    let mut pause = POLL;
    let mut next_try = Instant::now();
    loop {
        tokio::time::sleep(POLL).await;
        let journal = open()?;
        if !journal.kept.is_falling_back {
            return Ok(());
        }
        if Instant::now() < next_try {
            continue;
        }
        // The logs of those services say why they are down.
        let Ok(node) = started_node(&journal).await else {
            continue;
        };
        let _lock = Lock::take()?;
        if open()?.kept.is_falling_back && !retirement::is_under_way() {
            let Err(error) = install::repeat(&node, journal.kept.kubelet.is_some()).await else {
                return Ok(());
            };
            pause = (4 * pause).min(MAX_PAUSE);
            next_try = Instant::now() + pause;
            say!(
                "{}; trying again in {}",
                text::report(&*error),
                humantime::format_duration(pause)
            );
        }
    }
}

async fn started_node(journal: &Journal) -> Result<Node> {
    Client::at(&journal.kept.socket).impatient().ping_snapshotter().await?;
    let services = journal.kept.containerd.iter().chain(&journal.kept.kubelet);
    for unit in services.flat_map(|kept| &kept.unit) {
        anyhow::ensure!(is_active(unit)?, "{unit} has not started");
    }
    if journal.kept.kubelet.is_some() {
        Kubelet::find()?
            .and_then(|kubelet| kubelet.service.pid)
            .context("kubelet has not started")?;
    }
    let containerd = Containerd::of(journal.kept.containerd.clone().context("no containerd is known")?, None)?;
    containerd.has_cri().await?;
    Ok(Node {
        containerd: Some(containerd.socket),
        ..node(journal)
    })
}
