//! `reapply`: puts Shoal's settings back into files that were generated anew, as at each boot of EKS and GKE.
//!
//! The units of containerd and kubelet run it when they start, and ignore its failure. If the snapshotter is down it
//! takes the settings out instead: see [`fallback`].

mod fallback;

use std::time::Duration;

use anyhow::{Context, Result};

use crate::client::Client;
use crate::config_path;
use crate::containerd::drop_ins::{self, DropIns};
use crate::containerd::{Containerd, kinds};
use crate::differ;
use crate::edits::{Edits, wants_differ};
use crate::files::Change;
use crate::journal::{Lock, Reader};
use crate::kubelet::{self, Kubelet};
use crate::node::Node;
use crate::pulls::{self, Plan, engines};
use crate::records::{Journal, PullMode, open};
use crate::retirement;
use crate::service;
use crate::service::Service;
use crate::settings::{self, Dump, NO_ANNOTATIONS, Stage};

/// For another run, and for the image service. The unit's start has a timeout too.
const MAX_WAIT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum Target {
    Containerd,
    Kubelet,
    /// After the start of k3s or RKE2, which write containerd's files only then
    Generated,
    /// After the start or reload of Docker, whose own mirrors may have changed
    Docker,
    /// Wait for the snapshotter, and select it again
    Snapshotter,
    /// Regularly, for the files that send pulls to the mirror
    Pulls,
}

pub(crate) async fn run(node: &Node, target: Target) -> Result<()> {
    match target {
        Target::Containerd => edit(Reader::Containerd, containerd).await,
        Target::Kubelet => edit(Reader::Kubelet, kubelet).await,
        Target::Generated => edit(Reader::Containerd, generated).await,
        Target::Docker => engines::renew(node).await,
        Target::Snapshotter => fallback::end().await,
        Target::Pulls => pulls::upkeep::renew(node).await,
    }
}

fn node(journal: &Journal) -> Node {
    Node {
        containerd: None,
        config: journal.kept.config.clone(),
    }
}

fn is_leaving(journal: &Journal) -> bool {
    journal.kept.is_deselected || retirement::is_under_way()
}

/// Runs `steps` under the lock while the service `reader` starts, if Shoal has settings to keep in its files.
async fn edit(reader: Reader, steps: impl AsyncFnOnce(&mut Journal) -> Result<()>) -> Result<()> {
    let journal = open()?;
    let kept = if reader == Reader::Kubelet {
        &journal.kept.kubelet
    } else {
        &journal.kept.containerd
    };
    let is_being_changed = journal.is_pending(Reader::Containerd) || journal.is_pending(Reader::Kubelet);

    // A run that holds the lock with pending changes is waiting for this very start, so it must not be waited for.
    if kept.is_none() || (is_being_changed && Lock::try_take().is_err()) {
        return Ok(());
    }
    let _lock = service::retry(MAX_WAIT, |_| true, async || Lock::try_take()).await?;
    let mut journal = open()?;
    let was_pending = journal.is_pending(reader);
    let outcome = steps(&mut journal).await;

    // Changes that a killed run has left stay pending, so that its repetition completes them.
    if was_pending {
        outcome
    } else {
        journal.settle(reader).and(outcome)
    }
}

async fn containerd(journal: &mut Journal) -> Result<()> {
    let Some(mut service) = journal.kept.containerd.clone() else {
        return Ok(());
    };
    // An upgrade may have pointed the unit, or a link in its command, to another program than the one that ran last.
    if let Some(next) = service.unit.as_deref().map(Service::of_unit).transpose()?.flatten()
        && next.program.ends_with("containerd")
    {
        service.program = next.program;
        journal.kept.containerd = Some(service.clone());
    }
    let checked = fallback::check(journal, &service).await;
    checked.and(renew(journal, service).await)
}

/// Makes the changes that are due before containerd's unit starts.
async fn renew(journal: &mut Journal, service: Service) -> Result<()> {
    let (kind, config) = kinds::of_config(&service)?;
    let Some(changes) = kind.renewals(&service, &config, journal)? else {
        return before_containerd(journal, service).await;
    };
    let for_pulls = changes.iter().filter(|change| change.path.ends_with(drop_ins::PULLS));
    journal.pulls.config.extend(for_pulls.cloned());
    journal.apply(Reader::Containerd, &changes)
}

/// Whether the selection has gone with its file or section. One key that names another snapshotter was changed on
/// purpose.
pub(crate) fn has_lost_snapshotter(containerd: &Containerd, journal: &Journal, dump: &Dump) -> Result<bool> {
    let has_other = dump.other_snapshotter().is_some() || dump.other_plugin(&[&journal.kept.socket]).is_some();
    if has_other || !journal.kept.has_snapshotter {
        return Ok(false);
    }
    match dump.stage() {
        Stage::Absent => Ok(true),
        Stage::Registered if journal.kept.pull_mode == Some(PullMode::Transfer) && containerd.version.0 > 1 => {
            has_lost_section(containerd, journal)
        }
        Stage::Registered => Ok(dump.cri_switch(NO_ANNOTATIONS) == Some(true)),
        Stage::Selected => Ok(false),
    }
}

/// With the transfer service Shoal changes no second value in CRI's section, so only the files show whether that was
/// replaced.
fn has_lost_section(containerd: &Containerd, journal: &Journal) -> Result<bool> {
    for path in containerd.files()?.iter().rev() {
        let (text, file) = containerd.load(path)?;
        if settings::has_cri_key(&file, "snapshotter") {
            // An operator changes the line that Shoal has written, or adds a file with that key alone.
            return Ok(match journal.history(Reader::Containerd, path) {
                Some(history) => history.original == text,
                None => settings::has_cri_key(&file, NO_ANNOTATIONS),
            });
        }
    }
    Ok(true)
}

/// Follows a containerd that was upgraded, or a key by which the operator has changed the way of pulling. Returns
/// whether files changed.
fn follow_mode(containerd: &Containerd, journal: &mut Journal) -> Result<bool> {
    let dump = containerd.dump()?;
    if !journal.kept.has_snapshotter || dump.stage() < Stage::Selected {
        return Ok(false);
    }
    let edits = Edits::follow_mode(containerd, &dump, journal)?;
    if edits.changes.is_empty() {
        return Ok(false);
    }
    write(containerd, journal, |journal| edits.write(journal))?;
    Ok(true)
}

/// Before containerd starts, adapts Shoal's settings to its version, and restores those that were lost.
async fn before_containerd(journal: &mut Journal, service: Service) -> Result<()> {
    let containerd = Containerd::of(service, None)?;
    if let Some(change) = containerd.version_change(journal)? {
        apply(&containerd, journal, &[change])?;
    }

    // After a downgrade, CRI would not start with the settings that Shoal has written for a newer containerd.
    let outdated = containerd.unknown_settings()?;
    if !outdated.is_empty() {
        apply(&containerd, journal, &outdated)?;
    }

    let dump = containerd.dump()?;
    let is_lost = has_lost_snapshotter(&containerd, journal, &dump)?;

    // A lost `config_path` is set again. The new edits replace the journal's earlier ones of the same files.
    if !journal.pulls.config.is_empty() && config_path::is_missing(&dump) {
        let mut edits = Edits::default();
        edits.share(&containerd, &dump, pulls::sharing_mode(&containerd, &dump, journal)?)?;
        journal
            .pulls
            .config
            .retain(|earlier| edits.changes.iter().all(|change| change.path != earlier.path));
        write(&containerd, journal, |journal| edits.write(journal))?;
    }

    // During a fallback, pods are meant to use overlayfs until the snapshotter answers.
    if is_lost && !journal.kept.is_falling_back {
        // A retirement needs the plugin to remove its snapshots.
        let stage = if is_leaving(journal) {
            Stage::Registered
        } else {
            Stage::Selected
        };
        let edits = Edits::install(&containerd, journal, &node(journal).snapshotter()?, stage)?;
        write(&containerd, journal, |journal| edits.write(journal))?;
    } else {
        // An upgrade or the operator may have changed whether CRI pulls through the transfer service.
        follow_mode(&containerd, journal)?;
    }

    follow_differ(&containerd, journal)?;

    // This puts the mirror back into the `hosts.toml` files of the selected registries.
    hosts(&containerd, journal).await
}

/// Gives an upgraded node the differ, or takes it out after the operator has turned it off.
fn follow_differ(containerd: &Containerd, journal: &mut Journal) -> Result<()> {
    if !journal.kept.has_snapshotter {
        return Ok(());
    }
    let is_wanted = wants_differ(&node(journal).snapshotter()?) && differ::unit::is_installed();
    let changes = containerd.differ_changes(journal, is_wanted)?;
    if changes.is_empty() {
        return Ok(());
    }
    apply(containerd, journal, &changes)
}

async fn generated(journal: &mut Journal) -> Result<()> {
    let Some(service) = Service::of_distribution("containerd")? else {
        return Ok(());
    };
    // Each release has its programs in another directory.
    journal.kept.containerd = Some(service.clone());
    journal.save()?;
    let containerd = Containerd::of(service, None)?;
    if has_lost_snapshotter(&containerd, journal, &containerd.dump()?)? && !is_leaving(journal) {
        fallback::begin(journal)?;
    } else if let Some(unit) = &containerd.service.unit
        && renew_drop_in(&containerd, journal)?
    {
        // The restart ends this process, and runs another.
        journal.settle(Reader::Containerd)?;
        say!("restarting {unit}, because Shoal's drop-in was out of date");
        return service::systemctl(&["restart", "--no-block", unit]).map(drop);
    }
    hosts(&containerd, journal).await
}

/// Returns whether it has changed.
fn renew_drop_in(containerd: &Containerd, journal: &mut Journal) -> Result<bool> {
    let Some(drop_ins) = DropIns::of(containerd)? else {
        return Ok(false);
    };
    let renewal = drop_ins.renewal(containerd)?;
    if renewal.is_some() {
        apply(containerd, journal, renewal.as_slice())?;
    }
    Ok(follow_mode(containerd, journal)? || renewal.is_some())
}

async fn hosts(containerd: &Containerd, journal: &mut Journal) -> Result<()> {
    let Some(selection) = journal.kept.pulls.clone() else {
        return Ok(());
    };
    let plan = Plan::new(&selection, Some((containerd, &containerd.dump()?)), journal)?;
    if let Some(step) = plan.apply(journal, false).await? {
        say!("{step}");
    }
    Ok(())
}

/// Undoes the edit if containerd rejects the result.
fn write(containerd: &Containerd, journal: &mut Journal, edit: impl FnOnce(&mut Journal) -> Result<()>) -> Result<()> {
    let outcome = edit(journal).and_then(|()| containerd.dump());
    if outcome.is_err() {
        journal.roll_back(Reader::Containerd)?;
    }
    outcome.map(drop)
}

fn apply(containerd: &Containerd, journal: &mut Journal, changes: &[Change]) -> Result<()> {
    let edit = |journal: &mut Journal| journal.apply(Reader::Containerd, changes);
    write(containerd, journal, edit)
}

/// Before kubelet starts, makes the snapshotter its image endpoint again if that setting was lost.
async fn kubelet(journal: &mut Journal) -> Result<()> {
    let Some(kubelet) = journal.kept.kubelet.clone().map(Kubelet::of) else {
        return Ok(());
    };

    // During a fallback the snapshotter is down, and kubelet would exit with it as its endpoint.
    if journal.kept.is_falling_back {
        return fallback::release_kubelet(journal, &kubelet);
    }
    let socket = node(journal).snapshotter()?.address;
    let changes = kubelet.additions(&socket)?.unwrap_or_default();
    if changes.is_empty() || retirement::is_under_way() {
        return Ok(());
    }

    // Unless our systemd drop-in sets the endpoint already, it is set only if kubelet has no other and ours answers.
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
