//! The installer's pod. Its start brings the node into the wanted state, and its end changes nothing.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nydus_host::text;

use super::hosts::Courier;
use super::settings::{Containerd, Settings, State};
use super::{api, files, host, mirror, package, pulls};

/// Exists while the pod is ready. Its directory is in memory, so that a full disk does not matter.
const READY: &str = "/run/shoal/ready";
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
const DRIFT_INTERVAL: Duration = Duration::from_secs(60);
/// How long the taint waits for the mirror, without which pods run too.
const MIRROR_WAIT: Duration = Duration::from_secs(60);

pub(super) async fn run(settings: Settings, node: &str, state: State) -> Result<()> {
    set_ready(false)?;
    if state == State::Absent {
        host::enter(move || leave(&settings.containerd)).await?;
        say!("the node has retired");
        set_ready(true)?;
        return std::future::pending().await;
    }
    provide(&settings).await?;
    let (wanted, name) = (settings.clone(), node.to_owned());
    host::enter(move || set_up(&wanted, &name)).await?;
    say!("the node is set up");

    let (started, mut taint, mut reported) = (Instant::now(), settings.taint.as_deref(), None);
    let (mut compared, mut drift) = (started, find_drift(&settings).await);
    let mut courier = Courier::default();
    let mut has_adopted = settings.containerd.configure || settings.snapshotter.is_none();
    loop {
        if !has_adopted {
            let containerd = settings.containerd.clone();
            let adopted = host::enter(move || package::adopt_if_selected(&containerd)).await;
            (has_adopted, drift) = (matches!(adopted, Ok(true)), adopted.err().map(|error| text::report(&*error)));
        }
        if compared.elapsed() > DRIFT_INTERVAL {
            (compared, drift) = (Instant::now(), find_drift(&settings).await);
        }
        let mut outcome =
            check(&settings).await.and(drift.clone().map_or(Ok(()), |drift| Err(anyhow::Error::msg(drift))));
        if let (Ok(()), Some(key)) = (&outcome, taint)
            && (started.elapsed() > MIRROR_WAIT || mirror::members().await.is_ok())
        {
            outcome = api::lift_taint(node, key).await.inspect(|()| taint = None);
        }
        set_ready(outcome.is_ok() && taint.is_none())?;
        let problem = outcome
            .and(provide(&settings).await)
            .and(courier.deliver(&settings).await)
            .err()
            .map(|error| text::report(&*error));
        if problem != reported {
            say!("{}", problem.as_deref().unwrap_or("the node is in order again"));
            reported = problem;
        }
        tokio::time::sleep(UPKEEP_INTERVAL).await;
    }
}

fn set_up(settings: &Settings, node: &str) -> Result<()> {
    // Pods run without it, and `find_drift` keeps this one from becoming ready.
    if let Err(error) = pulls::set(&settings.pulls(), &settings.containerd) {
        say!("{}", text::report(&*error));
    }
    match &settings.snapshotter {
        Some(snapshotter) => package::install(snapshotter, &settings.containerd, node),
        None => package::retire(&settings.containerd, host::state("package")),
    }
}

/// Removes what the chart has put on the node; the snapshotter stays until its last container has gone. Runs on the node.
pub(super) fn leave(containerd: &Containerd) -> Result<()> {
    pulls::remove(containerd)?;
    files::remove(&host::state("kubeconfig"))?;
    mirror::remove()?;
    package::retire(containerd, host::state(""))
}

/// Renews what can expire or be deleted: the snapshotter's token, and the mirror's directory.
async fn provide(settings: &Settings) -> Result<()> {
    let has_access = settings.snapshotter.as_ref().is_some_and(|snapshotter| snapshotter.api_access);
    let (kubeconfig, directory) = (has_access.then(api::kubeconfig).transpose()?, settings.mirror_directory.clone());
    host::enter(move || {
        match kubeconfig {
            Some(text) => files::write(&host::state("kubeconfig"), text.as_bytes(), 0o600)?,
            None => files::remove(&host::state("kubeconfig"))?,
        }
        mirror::prepare(&directory)
    })
    .await
}

async fn check(settings: &Settings) -> Result<()> {
    if settings.snapshotter.is_some() {
        let state = host::enter(|| host::unit_state("nydus-snapshotter.service")).await?;
        ensure!(state == "active", "the snapshotter is {state}: see `journalctl -u nydus-snapshotter` on the node");
    }
    Ok(())
}

/// Renews each `hosts.toml`, but only reports the rest: to restart containerd after each run of a configuration manager would harm more.
async fn find_drift(settings: &Settings) -> Option<String> {
    let settings = Some(settings.clone()).filter(|settings| settings.containerd.configure)?;
    let compare = move || {
        if !settings.pulls().is_empty() {
            pulls::set(&settings.pulls(), &Containerd { configure: false, ..settings.containerd.clone() })?;
        }
        settings.snapshotter.map_or(Ok(()), |snapshotter| package::check_files(&snapshotter, &settings.containerd))
    };
    host::enter(compare).await.err().map(|error| text::report(&*error))
}

fn set_ready(ready: bool) -> Result<()> {
    if ready { files::write(Path::new(READY), b"", 0o600) } else { files::remove(Path::new(READY)) }
}

pub(super) fn ready() -> Result<()> {
    ensure!(Path::new(READY).exists(), "the node is not ready: see this pod's log");
    Ok(())
}

pub(super) async fn doctor(settings: &Settings, image: Option<String>) -> Result<()> {
    if settings.snapshotter.is_none() {
        say!("this node runs only the mirror, which counts {} members", mirror::members().await?);
        return find_drift(settings).await.map_or(Ok(()), |drift| Err(anyhow::Error::msg(drift)));
    }
    let address = settings.containerd.address();
    let status = host::enter(move || {
        let status = host::command(package::PROGRAM).arg("doctor").args(address).args(image).status();
        status.with_context(|| format!("running {} on the node; see the installer's log", package::PROGRAM))
    });
    ensure!(
        status.await?.success(),
        "the node has a problem; see above. Only if the advice is to run `shoal-node install`, delete this pod instead"
    );
    Ok(())
}
