//! Checks containerd and kubelet.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nydus_node::config::Config;
use nydus_node::layout::Layout;

use super::Findings;
use crate::adopt;
use crate::caveats;
use crate::client::{self, Client};
use crate::config_path;
use crate::containerd::Containerd;
use crate::differ::unit::{self, SOCKET_UNIT};
use crate::document::Document;
use crate::files;
use crate::images;
use crate::journal::Reader;
use crate::kubelet::{self, Kubelet};
use crate::node::Node;
use crate::providers::{self, ProviderPaths};
use crate::proxy;
use crate::pull_mode::{self, Idle};
use crate::records;
use crate::records::Journal;
use crate::service;
use crate::settings::{Dump, NYDUS, OVERLAYFS, Stage};

const INSTALL: &str = "run `shoal-node install`";

/// Checks containerd's version, configuration and running state. Returns `None` if a problem ends the check early.
pub(super) async fn containerd(found: &mut Findings, node: &Node, config: &Config) -> Option<()> {
    let containerd = found.check(Containerd::find(node).await, "run `systemctl start containerd`")?;
    let (major, minor) = containerd.version;
    found.note(format!("{major}.{minor}, {}", containerd.config.display()));
    found.check(containerd.check_version(), "install a newer containerd")?;
    let journal = found.check(records::open(), INSTALL)?;
    journal_state(found, &journal);
    let missing = found.check(proxy::missing(&containerd.service), "run this command again");
    if let Some((what, fix)) = missing.flatten() {
        found.problem(what, fix);
    }

    let dump = found.check(
        containerd.dump(),
        "correct that file, or containerd will not start again",
    )?;
    let lacks_plugin = dump.stage() == Stage::Absent || dump.other_plugin(&[&config.address]).is_some();

    // A node that was set up with the mirror alone needs none of the snapshotter's settings.
    if lacks_plugin && journal.kept.pulls.is_some() && !journal.kept.has_snapshotter {
        found.note("it uses only the mirror");
        if config_path::is_missing(&dump) {
            found.problem(
                "CRI reads no hosts.toml, and so pulls past the mirror",
                "repeat `shoal-node mirror`",
            );
        }
        return verifiers(found, &containerd, &dump, &journal);
    }

    let missing = dump.missing(&config.address, Stage::Selected);
    if !missing.is_empty() {
        found.problem(format!("its configuration lacks {}", missing.join(", ")), INSTALL);
    }
    verifiers(found, &containerd, &dump, &journal);
    for caveat in found.check(caveats::list(&containerd, &dump, &dump, config), "correct that setting")? {
        found.note(caveat);
    }
    if missing.is_empty() {
        unpacking(found, &containerd, &dump, config).await;
    }
    running_state(found, &containerd, config, missing.is_empty()).await
}

/// Says whether Shoal unpacks ordinary layers while they download.
async fn unpacking(found: &mut Findings, containerd: &Containerd, dump: &Dump, config: &Config) {
    // A containerd that does not answer has its own finding.
    let is_loaded = containerd.client().impatient().has_differ().await.unwrap_or(false);
    if (is_loaded || dump.names_differ()) && service::is_active(SOCKET_UNIT).is_ok_and(|is_active| !is_active) {
        return found.problem(
            format!("it needs {SOCKET_UNIT} for its pulls, which is not active"),
            INSTALL,
        );
    }
    let cause = if !config.snapshot.unpack_while_downloading {
        "snapshot.unpack_while_downloading is off"
    } else if !dump.has_hook_for_differ(containerd.version) {
        "this containerd lacks the hook for that"
    } else if is_loaded && dump.pulls_through_differ() {
        return found.note("Shoal unpacks ordinary layers while they download");
    } else if dump.names_differ() && !dump.pulls_through_differ() {
        "its configuration names another differ"
    } else if unit::is_installed() {
        "containerd has not been restarted since Shoal's differ was installed"
    } else {
        "Shoal's differ is not installed, which `shoal-node install` does on a node with systemd"
    };
    found.note(format!(
        "layers are unpacked only after their download, because {cause}"
    ));
}

/// Reports an unfinished run, a fallback to overlayfs, and another program at the mirror's address.
fn journal_state(found: &mut Findings, journal: &Journal) {
    if journal.is_pending(Reader::Containerd) || journal.is_pending(Reader::Kubelet) {
        found.problem("a run of shoal-node has not finished", "wait for it, or repeat it");
    }
    if journal.kept.is_falling_back {
        found.problem(
            "it has started without the snapshotter, so pods use overlayfs",
            "that ends when the snapshotter runs; if not, read `journalctl -u shoal-fallback`",
        );
    }
    if let Some(selection) = &journal.kept.pulls {
        let fix = "on a host, repeat `shoal-node mirror`, which takes the address out of hosts.toml meanwhile";
        found.check(crate::pulls::port::ensure_not_taken(selection.mirror), fix);
    }
}

/// Checks that the running containerd has loaded its configuration, has started CRI, and has its layers.
async fn running_state(
    found: &mut Findings,
    containerd: &Containerd,
    config: &Config,
    is_configured: bool,
) -> Option<()> {
    let running = containerd.running_stage(&config.root).await;
    let unit = containerd.service.own_unit("containerd").unwrap_or("containerd");
    let unit = unit.trim_end_matches(".service");
    let fix = format!("run `systemctl restart {unit}`, and read `journalctl -u {unit}`");
    let running = found.check(running.context("it does not answer"), fix)?;

    // Only CRI selects a snapshotter for pods. Without it, a registered plugin is enough.
    let wanted = if containerd.has_cri().await.is_ok_and(|has| has) {
        Stage::Selected
    } else {
        Stage::Registered
    };
    if is_configured && running < wanted {
        found.problem("it has not loaded its configuration for Shoal", INSTALL);
    }
    if let Ok(Some(error)) = containerd.cri_error().await {
        found.problem(
            format!("CRI has not started: {error}"),
            "correct that, and restart containerd",
        );
    }
    // containerd would wait for a snapshotter that is down, which has its own finding.
    if running != Stage::Absent && Client::at(&config.address).impatient().ping_snapshotter().await.is_ok() {
        let checked = layers(found, &containerd.client().impatient(), config, running).await;
        found.check(checked, format!("run `systemctl restart {unit}`"));
    }
    Some(())
}

fn verifiers(found: &mut Findings, containerd: &Containerd, dump: &Dump, journal: &Journal) -> Option<()> {
    let idle = pull_mode::idle_verifiers(containerd, dump, journal);
    match found.check(idle, "correct that, and run this command again")? {
        Some(Idle { what, fix: Some(fix) }) => found.problem(what, fix),
        Some(Idle { what, fix: None }) => found.note(what),
        None => {}
    }
    Some(())
}

/// Reports images whose snapshots are gone or belong to another snapshotter, and broken links to adopted layers.
async fn layers(found: &mut Findings, client: &Client, config: &Config, running: Stage) -> Result<()> {
    let mut lost = 0;
    for client in client.namespaces().await? {
        // containerd takes a moment to connect to a restarted snapshotter.
        let ask = async || adopt::lost(&client).await;
        lost += service::retry(Duration::from_secs(10), client::is_unavailable, ask)
            .await?
            .len();
    }
    if lost > 0 {
        let what = format!("it remembers {lost} images whose snapshots are gone, as after a forced purge");
        found.problem(what, "run `shoal-node adopt`");
    }

    // An image is stranded if only another snapshotter has unpacked it, and containerd lacks a layer to repeat that.
    let stranded = if running == Stage::Selected {
        images::stranded(client, NYDUS).await?
    } else {
        Vec::new()
    };
    let (adoptable, others): (Vec<_>, Vec<_>) = stranded
        .into_iter()
        .partition(|image| image.holders.contains(OVERLAYFS));
    for (images, fix) in [(adoptable, "run `shoal-node adopt`"), (others, images::RESTORE_LAYERS)] {
        if !images.is_empty() {
            let names = images::summary(&images);
            found.problem(
                format!("pods cannot start from {names}: only another snapshotter has their layers"),
                fix,
            );
        }
    }

    let snapshots = Layout::new(&config.root).snapshots();
    let entries = fs::read_dir(&snapshots).with_context(|| format!("reading {}", snapshots.display()))?;
    let mut targets = entries
        .flatten()
        .filter_map(|entry| fs::read_link(entry.path().join("fs")).ok());
    if let Some(target) = targets.find(|target| !target.exists()) {
        let fix = "if containerd's root has moved, link its old path to the new one; otherwise remove the images \
             and pull them again";
        found.problem(format!("the adopted layer {} is gone", target.display()), fix);
    }
    Ok(())
}

/// Checks that kubelet's credential providers and pull secrets reach the snapshotter.
pub(super) async fn kubelet(found: &mut Findings, kubelet: Option<&Kubelet>, node: &Node, config: &Config) {
    if found.check(lacks_providers(kubelet, node), "run this command again") == Some(true) {
        found.problem(
            "the snapshotter lacks its credential providers, so reads fail once a password expires",
            INSTALL,
        );
    }
    let Some(kubelet) = kubelet else {
        return found.note(match config.image_service() {
            Some(_) => format!(
                "none on this node; one within another program needs {}",
                kubelet::flag(&config.address)
            ),
            None => "none on this node".to_owned(),
        });
    };
    let Some(uses) = found.check(kubelet.uses(&config.address), "correct that file") else {
        return;
    };
    let install = "run `shoal-node install --kubelet`";
    let set_endpoint = if matches!(kubelet.additions(&config.address), Ok(None)) {
        format!(
            "Shoal cannot change this kubelet, so {}",
            kubelet.manual_step(&config.address)
        )
    } else {
        install.to_owned()
    };
    match (uses, config.image_service()) {
        (true, None) => found.problem(
            "its image endpoint is the snapshotter, whose image service is off",
            install,
        ),
        (true, Some(_)) => {
            let answer = Client::at(&config.address).impatient().image_directory().await;
            found.check(answer.context("its image endpoint does not work"), install);
        }
        (false, Some(_)) => found.problem(
            format!(
                "its image endpoint is not {}, so nydusd gets no pull secrets",
                kubelet::endpoint(&config.address)
            ),
            format!(
                "{set_endpoint}, or turn enable_cri_keychain off in {}",
                node.config.display()
            ),
        ),
        (false, None) => found.note("pull secrets do not reach nydusd: `shoal-node install --kubelet` changes that"),
    }
    if kubelet.service.pid.is_none() {
        found.note("not running");
    }
}

fn lacks_providers(kubelet: Option<&Kubelet>, node: &Node) -> Result<bool> {
    let file = Document::parse(&files::read(&node.config)?.unwrap_or_default())?;
    Ok(!providers::is_decided(&file) && ProviderPaths::of(kubelet.map(|kubelet| &kubelet.service))?.is_some())
}
