//! The installer's pod. Its start brings the node into the wanted state, and its end changes nothing.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use nydus_host::space::{Meter, Role};
use nydus_host::text;

use super::hosts::Courier;
use super::settings::{Containerd, Settings, State};
use super::{api, files, host, indexer, mirror, package, ports, pulls, requirements};
use crate::doctor;
use crate::install::REFUSED;
use crate::pull_mode::{self, Idle};
use crate::records;
use crate::reload;
use crate::selinux;
use crate::settings::Stage;
use crate::sources::{self, Addresses};

/// Exists while the pod is ready. Its directory is in memory, so that a full disk does not matter.
const READY: &str = "/run/shoal/ready";
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
const DRIFT_INTERVAL: Duration = Duration::from_secs(60);
/// A node pool may put the taint back.
const TAINT_INTERVAL: Duration = Duration::from_secs(15);
/// How long the taint waits for the mirror, without which pods run too.
const MIRROR_WAIT: Duration = Duration::from_secs(60);
const UNSHARED: &str = "this node has all of Shoal, but does not share ordinary images";

pub(super) async fn run(settings: Settings, node: &str, state: State) -> Result<()> {
    set_ready(false)?;
    let allows_reload = settings.allows_systemd_reload;
    host::enter(move || permit_reload(allows_reload)).await?;
    if state == State::Absent {
        return retire(settings).await;
    }
    if let Some(snapshotter) = settings.snapshotter.clone() {
        host::enter(requirements::check).await?;
        let containerd = settings.containerd.clone();
        host::enter(move || package::check_node(&snapshotter, &containerd).context(REFUSED)).await?;
    }
    provide(&settings).await?;
    let wanted = settings.clone();
    let name = node.to_owned();
    host::enter(move || set_up(&wanted, &name)).await?;
    say!("the node is set up");
    let courier = Courier::default();
    if settings.snapshotter.is_none() {
        let data_dir = mirror::data_dir(&settings).await?;
        courier.start_tag_check(data_dir.clone());
        tokio::spawn(mirror::lend_providers(data_dir));
    }

    keep_up(settings, node, courier).await
}

/// Keeps checking the node, sets the pod's readiness, and lifts the taint once the node is in order. Prints a problem
/// only when it changes.
async fn keep_up(settings: Settings, node: &str, mut courier: Courier) -> Result<()> {
    let started = Instant::now();
    let mut lifted: Option<Instant> = None;
    let mut reported = None;
    let mut compared = started;

    // These two say why containerd does not pull through the mirror, and which settings the node has lost.
    let mut unshared = share_pulls(&settings).await;
    let mut drift = find_drift(&settings).await;
    let mut stage = if settings.containerd.configure {
        Stage::Selected
    } else {
        Stage::Absent
    };
    loop {
        // This comes before the readiness, so that the first pods of a new node start lazily.
        let delivered = indexer::deliver(&settings).await;

        // Where the operator configures containerd, each stage that it reaches needs the node's layers adopted.
        if let Some(snapshotter) = settings.snapshotter.clone().filter(|_| stage < Stage::Selected) {
            let containerd = settings.containerd.clone();
            let reached = host::enter(move || package::follow_operator(&snapshotter, &containerd, stage)).await;
            match reached {
                Ok(reached) => {
                    stage = reached;
                    drift = None;
                }
                Err(error) => drift = Some(text::report(&*error)),
            }
        }
        if compared.elapsed() > DRIFT_INTERVAL {
            compared = Instant::now();
            unshared = share_pulls(&settings).await;
            drift = find_drift(&settings).await;
        }

        let mut outcome = check(&settings).await.and(fail_with(drift.as_deref()));
        // Pods run without sharing. It is the whole purpose only of a node without the snapshotter.
        if settings.snapshotter.is_none() {
            outcome = outcome.and(fail_with(unshared.as_deref()));
        }
        let is_in_order = outcome.is_ok();

        // The taint is lifted repeatedly, because a node pool may put it back. It waits only a while for the mirror.
        if let Some(key) = settings.taint.as_deref().filter(|_| is_in_order)
            && lifted.is_none_or(|at| at.elapsed() > TAINT_INTERVAL)
            && (started.elapsed() > MIRROR_WAIT || mirror::members().await.is_ok())
        {
            outcome = api::lift_taint(node, key).await;
            if outcome.is_ok() {
                lifted = Some(Instant::now());
            }
        }
        set_ready(is_in_order && (settings.taint.is_none() || lifted.is_some()))?;

        // Every step runs even after a failure, and the first error is reported.
        // The steps renew the snapshotter's token and the mirror's directory, hand containerd's hosts to the mirror,
        // and give that directory its SELinux label.
        let problem = outcome
            .and(provide(&settings).await)
            .and(courier.deliver(&settings).await)
            .and(delivered)
            .and(label(&settings).await)
            .and(fail_with(unshared.as_deref()).context(UNSHARED))
            .err()
            .map(|error| text::report(&*error));
        if problem != reported {
            say!("{}", problem.as_deref().unwrap_or("the node is in order again"));
            reported = problem;
        }
        tokio::time::sleep(UPKEEP_INTERVAL).await;
    }
}

/// Leaves the node, and keeps it clean until the pod ends.
async fn retire(settings: Settings) -> Result<()> {
    let containerd = settings.containerd;
    host::enter(move || leave(&containerd).and_then(|()| permit_reload(false))).await?;
    say!("the node has retired");
    loop {
        // Each start of a container that mounts it makes it: the mirror's on a refused node, or a preheat that tries
        // again.
        let directory = settings.mirror_directory.clone();
        host::enter(move || {
            if directory.exists() {
                crate::files::remove_if_empty(&directory)
            } else {
                Ok(())
            }
        })
        .await?;
        set_ready(true)?;
        tokio::time::sleep(SWEEP_INTERVAL).await;
    }
}

/// A step that an earlier pod has left waiting sees the change too.
fn permit_reload(is_allowed: bool) -> Result<()> {
    files::set(Path::new(reload::PERMIT), is_allowed.then_some(""))
}

fn set_up(settings: &Settings, node: &str) -> Result<()> {
    // Pods run without sharing, and `share_pulls` keeps reporting it.
    let report = |error: anyhow::Error| say!("{}", text::report(&*error));
    if settings.snapshotter.is_some() || package::is_installed() {
        pulls::prepare(&settings.pulls(), &settings.containerd).unwrap_or_else(report);
    }
    match &settings.snapshotter {
        Some(snapshotter) => package::install(snapshotter, &settings.containerd, node)?,
        None => package::retire(&settings.containerd, host::state("package"))?,
    }
    pulls::set(&settings.pulls(), &settings.containerd).unwrap_or_else(report);
    sources::set(&settings.clients).unwrap_or_else(report);
    hold_ports(settings).unwrap_or_else(report);
    pulls::set_boot_hook(settings.snapshotter.is_none())
}

/// The package has its own service for this. Without it, one is needed if the node's programs are sent to the mirror.
fn hold_ports(settings: &Settings) -> Result<()> {
    let is_mirror_used = !settings.pulls().is_empty() || settings.clients != Addresses::default();
    if settings.snapshotter.is_none() && is_mirror_used {
        ports::install(&settings.mirror_directory.join("data"))
    } else {
        ports::remove()
    }
}

/// Removes what the chart has put on the node; the snapshotter stays until its last container has gone. Runs on the
/// node.
pub(super) fn leave(containerd: &Containerd) -> Result<()> {
    sources::set(&Addresses::default())?;
    pulls::remove(containerd)?;
    files::remove(&host::state("kubeconfig"))?;
    mirror::remove()?;
    ports::remove()?;
    package::retire(containerd, host::state(""))
}

/// Renews what can expire or be deleted: the snapshotter's token, and the mirror's directory.
async fn provide(settings: &Settings) -> Result<()> {
    let has_access = settings
        .snapshotter
        .as_ref()
        .is_some_and(|snapshotter| snapshotter.api_access);
    let kubeconfig = has_access.then(api::kubeconfig).transpose()?;
    let directory = settings.mirror_directory.clone();
    host::enter(move || {
        files::set(&host::state("kubeconfig"), kubeconfig.as_deref())?;
        mirror::prepare(&directory)
    })
    .await
}

async fn label(settings: &Settings) -> Result<()> {
    let directory = settings.mirror_directory.clone();
    host::enter(move || selinux::label_for_pods(&directory)).await
}

async fn check(settings: &Settings) -> Result<()> {
    if settings.snapshotter.is_some() {
        let state = host::enter(|| host::unit_state("nydus-snapshotter.service")).await?;
        ensure!(
            state == "active",
            "the snapshotter is {state}: see `journalctl -u nydus-snapshotter` on the node"
        );
    }
    Ok(())
}

fn fail_with(problem: Option<&str>) -> Result<()> {
    problem.map_or(Ok(()), |problem| Err(anyhow::Error::msg(problem.to_owned())))
}

/// Renews each `hosts.toml`. Returns why containerd does not pull through the mirror, if it should.
async fn share_pulls(settings: &Settings) -> Option<String> {
    let selection =
        Some(settings.pulls()).filter(|selection| settings.containerd.configure && !selection.is_empty())?;
    let containerd = Containerd {
        configure: false,
        ..settings.containerd.clone()
    };
    let outcome = host::enter(move || pulls::set(&selection, &containerd)).await;
    outcome.err().map(|error| text::report(&*error))
}

/// Only reports lost settings: to restart containerd after each run of a configuration manager would harm more.
async fn find_drift(settings: &Settings) -> Option<String> {
    let snapshotter = settings.snapshotter.clone().filter(|_| settings.containerd.configure)?;
    let containerd = settings.containerd.clone();
    let outcome = host::enter(move || package::check_files(&snapshotter, &containerd)).await;
    outcome.err().map(|error| text::report(&*error))
}

fn set_ready(ready: bool) -> Result<()> {
    files::set(Path::new(READY), ready.then_some(""))
}

pub(super) fn ready() -> Result<()> {
    ensure!(Path::new(READY).exists(), "the node is not ready: see this pod's log");
    Ok(())
}

/// Runs on a node that has no `shoal-node` of its own.
fn check_verifiers(containerd: &Containerd) -> Result<()> {
    let Some((containerd, dump)) = containerd.inspect() else {
        return Ok(());
    };
    match pull_mode::idle_verifiers(&containerd, &dump, &records::open()?)? {
        Some(Idle { what, fix: Some(fix) }) => bail!("{what}: {fix}. In place of that command, delete this pod"),
        Some(Idle { what, fix: None }) => say!("{what}"),
        None => {}
    }
    Ok(())
}

/// Runs `shoal-node doctor` on the node. A node with only the mirror lacks that program, and is checked from here.
pub(super) async fn doctor(settings: &Settings, image: Option<String>) -> Result<()> {
    if settings.snapshotter.is_none() {
        say!(
            "this node runs only the mirror, which counts {} members",
            mirror::members().await?
        );
        let meter = Meter::new(&settings.mirror_directory, Role::Member);
        say!("for its cache, {}", host::enter(move || Ok(meter.report()?)).await?);
        let containerd = settings.containerd.clone();
        host::enter(move || check_verifiers(&containerd)).await?;
        doctor::sharing::print(&mirror::data_dir(settings).await?, image.as_deref()).await;
        return fail_with(share_pulls(settings).await.as_deref());
    }
    let containerd = settings.containerd.clone();
    let status = host::enter(move || {
        let status = host::command(package::PROGRAM)
            .arg("doctor")
            .args(containerd.address())
            .args(image)
            .status();
        status.with_context(|| format!("running {} on the node; see the installer's log", package::PROGRAM))
    });
    ensure!(
        status.await?.success(),
        "the node has a problem; see above. Only if the advice is to run `shoal-node install`, delete this pod instead"
    );
    Ok(())
}
