//! `reapply`: puts Shoal's settings back into files that were generated anew, as at each boot of EKS and GKE.
//!
//! The units of containerd and kubelet run it when they start, and ignore its failure. If the snapshotter is down it takes the settings out
//! instead: see [`fallback`].

mod fallback;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use nydus_host::text;

use crate::client::Client;
use crate::containerd::drop_ins::{self, DropIns};
use crate::containerd::layout::Layout;
use crate::containerd::{Containerd, template};
use crate::journal::{self, Change, Journal, Lock, Reader};
use crate::kubelet::{self, Kubelet};
use crate::pulls::Plan;
use crate::pulls::config_path::{self, ConfigPath};
use crate::service::Service;
use crate::settings::{Dump, Stage};
use crate::{Node, retire, service};

/// For another run, and for the image service. The unit's start has a timeout too.
const MAX_WAIT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum Target {
    Containerd,
    Kubelet,
    /// After the start of k3s or RKE2, which write containerd's files only then
    Generated,
    /// Wait for the snapshotter, and select it again
    Snapshotter,
}

pub(crate) async fn run(target: Target) -> Result<()> {
    match target {
        Target::Containerd => edit(Reader::Containerd, containerd).await,
        Target::Kubelet => edit(Reader::Kubelet, kubelet).await,
        Target::Generated => edit(Reader::Containerd, generated).await,
        Target::Snapshotter => fallback::end().await,
    }
}

fn open() -> Result<Journal> {
    Journal::open(Path::new(journal::DIRECTORY))
}

fn node(journal: &Journal) -> Node {
    Node { containerd: None, config: journal.kept.config.clone() }
}

fn is_leaving(journal: &Journal) -> bool {
    journal.kept.is_deselected || retire::is_under_way()
}

async fn edit(reader: Reader, steps: impl AsyncFnOnce(&mut Journal) -> Result<()>) -> Result<()> {
    let journal = open()?;
    let kept = if reader == Reader::Kubelet { &journal.kept.kubelet } else { &journal.kept.containerd };
    let is_being_changed = [Reader::Containerd, Reader::Kubelet].into_iter().any(|reader| journal.is_pending(reader));
    // The run that holds the lock is waiting for this start.
    if kept.is_none() || (is_being_changed && Lock::try_take().is_err()) {
        return Ok(());
    }
    let _lock = service::retry(MAX_WAIT, |_| true, async || Lock::try_take()).await?;
    let mut journal = open()?;
    let was_pending = journal.is_pending(reader);
    let outcome = steps(&mut journal).await;
    // The rest of a killed run is for its repetition.
    if was_pending { outcome } else { journal.settle(reader).and(outcome) }
}

async fn containerd(journal: &mut Journal) -> Result<()> {
    let Some(service) = journal.kept.containerd.clone() else { return Ok(()) };
    let checked = fallback::check(journal, &service).await;
    let (layout, config) = Layout::find(&service)?;
    let edited = match layout {
        Layout::K0s => before_k0s(journal, &service, &config),
        Layout::Rancher => before_rancher(journal, service),
        Layout::Plain | Layout::MicroK8s => before_containerd(journal, service).await,
    };
    checked.and(edited)
}

/// Whether the selection has gone with its file or section. One key that names another snapshotter was changed on purpose.
fn has_lost_snapshotter(journal: &Journal, dump: &Dump) -> bool {
    let is_lost = match dump.stage() {
        Stage::Absent => true,
        Stage::Registered => dump.cri_switch("disable_snapshot_annotations") == Some(true),
        Stage::Selected => false,
    };
    is_lost && journal.kept.has_snapshotter && dump.other_snapshotter().is_none()
}

async fn before_containerd(journal: &mut Journal, service: Service) -> Result<()> {
    let containerd = Containerd::of(service, None)?;
    let dump = containerd.dump()?;
    if !journal.pulls.config.is_empty() && config_path::is_missing(&dump) {
        let changes = ConfigPath::of(Some((&containerd, &dump))).additions(&containerd, &dump)?;
        journal.pulls.config.retain(|earlier| changes.iter().all(|change| change.path != earlier.path));
        journal.pulls.config.extend(changes.clone());
        write(&containerd, journal, &changes)?;
    }
    if has_lost_snapshotter(journal, &dump) && !journal.kept.is_falling_back {
        // A retirement needs the plugin to remove its snapshots.
        let stage = if is_leaving(journal) { Stage::Registered } else { Stage::Selected };
        write(&containerd, journal, &containerd.additions(&node(journal).snapshotter()?, stage)?)?;
    }
    hosts(&containerd, journal).await
}

/// An upgraded k0s has not unpacked its containerd yet, but tells its version.
fn before_k0s(journal: &mut Journal, containerd: &Service, config: &Path) -> Result<()> {
    let Some(k0s) = containerd.unit.as_deref().map(Service::of_unit).transpose()?.flatten() else { return Ok(()) };
    let parts: serde_json::Value =
        text::from_json(service::output(Command::new(k0s.program).args(["version", "--json"]))?)?;
    let (major, _) =
        parts["containerd"].as_str().and_then(service::version).context("k0s names no version of containerd")?;
    let changes = drop_ins::for_k0s(config, major)?;
    journal.pulls.config.extend(changes.iter().filter(|change| change.path.ends_with(drop_ins::PULLS)).cloned());
    journal.apply(Reader::Containerd, &changes)
}

fn before_rancher(journal: &mut Journal, service: Service) -> Result<()> {
    let edited = journal.with_edited(Reader::Containerd, Vec::new());
    if journal.kept.has_snapshotter && edited.iter().any(|path| template::is_template(path)) {
        journal.apply(Reader::Containerd, &template::renewals(&Containerd::of(service, None)?)?)?;
    }
    Ok(())
}

async fn generated(journal: &mut Journal) -> Result<()> {
    let Some(service) = Service::of_distribution("containerd")? else { return Ok(()) };
    // Each release has its programs in another directory.
    journal.kept.containerd = Some(service.clone());
    journal.save()?;
    let containerd = Containerd::of(service, None)?;
    if has_lost_snapshotter(journal, &containerd.dump()?) && !is_leaving(journal) {
        fallback::begin(journal)?;
    } else if let Some(drop_ins) = DropIns::of(&containerd)?
        && let Some(change) = drop_ins.renewal(&containerd)?
        && let Some(unit) = &containerd.service.unit
    {
        write(&containerd, journal, &[change])?;
        // The restart ends this process, and runs another.
        journal.settle(Reader::Containerd)?;
        say!("restarting {unit}, because Shoal's copy of CRI's settings was out of date");
        return service::systemctl(&["restart", "--no-block", unit]).map(drop);
    }
    hosts(&containerd, journal).await
}

async fn hosts(containerd: &Containerd, journal: &mut Journal) -> Result<()> {
    let Some(selection) = journal.kept.pulls.clone() else { return Ok(()) };
    let plan = Plan::new(&selection, Some((containerd, &containerd.dump()?)), journal)?;
    plan.apply(journal, false).await?.inspect(|step| say!("{step}"));
    Ok(())
}

fn write(containerd: &Containerd, journal: &mut Journal, changes: &[Change]) -> Result<()> {
    let outcome = journal.apply(Reader::Containerd, changes).and_then(|()| containerd.dump());
    if outcome.is_err() {
        journal.roll_back(Reader::Containerd)?;
    }
    outcome.map(drop)
}

async fn kubelet(journal: &mut Journal) -> Result<()> {
    let Some(kubelet) = journal.kept.kubelet.clone().map(Kubelet::of) else { return Ok(()) };
    if journal.kept.is_falling_back {
        return fallback::release_kubelet(journal, &kubelet);
    }
    let socket = node(journal).snapshotter()?.address;
    let changes = kubelet.additions(&socket)?.unwrap_or_default();
    if changes.is_empty() || retire::is_under_way() {
        return Ok(());
    }
    if !kubelet.has_own_flag() {
        if kubelet.has_endpoint()? {
            return Ok(());
        }
        let client = Client::at(&socket).impatient();
        let answers = async || match kubelet.service.distribution() {
            // Its containerd does not run yet.
            Some(_) => client.ping_snapshotter().await,
            None => client.image_directory().await.map(drop),
        };
        let answer = service::retry(MAX_WAIT, |_| true, answers).await;
        answer.context("kubelet starts without the snapshotter's image service, which does not answer")?;
    }
    journal.apply(Reader::Kubelet, &changes)?;
    kubelet::reload_unit(journal)
}
