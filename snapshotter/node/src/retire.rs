//! `retire`, in two phases, because running containers have their files on the snapshotter.
//!
//! The first sends new pods to overlayfs. The second is a unit that waits for the last container, and removes Shoal. A
//! retirement is under way exactly while that unit's file exists.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use nydus_control::socket::unshared::has_chart;
use nydus_node::config::Config;
use tonic::Code;

use crate::client::{self, CRI_NAMESPACE, Client};
use crate::containerd::{Containerd, kinds};
use crate::differ;
use crate::docker;
use crate::edits::Edits;
use crate::files;
use crate::files::Change;
use crate::images::{self, SNAPSHOT_REF};
use crate::journal::{self, Lock};
use crate::kubelet::{self, Kubelet};
use crate::node::Node;
use crate::pulls::{Plan, engines};
use crate::purge;
use crate::records;
use crate::records::{Journal, Retirement, Selection};
use crate::reload;
use crate::retirement::{UNIT, UNIT_FILE, cancel, is_under_way};
use crate::service::{self, systemctl};
use crate::settings::{Dump, NYDUS, OVERLAYFS, Stage};
use crate::sources::{self, Addresses};
use crate::transaction::{Restart, Transaction};

const POLL: Duration = Duration::from_secs(2);
/// How long kubelet gets to finish with containers that have just ended, before they lose their snapshots.
const GRACE: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Neither edit nor restart containerd, but print the changes and wait for them
    #[arg(long)]
    no_containerd: bool,
    /// Also delete this directory in the end, such as a custom cache. Can be repeated
    #[arg(long, value_name = "DIR")]
    remove: Vec<PathBuf>,
    /// Return only when Shoal is removed
    #[arg(long)]
    wait: bool,
    /// Stop a retirement and keep Shoal. `install` then selects the snapshotter again
    #[arg(long, conflicts_with_all = ["no_containerd", "remove", "wait"])]
    cancel: bool,
    /// Continue a retirement: what its unit runs
    #[arg(long, hide = true)]
    finish: bool,
}

/// Runs `shoal-node retire`: sends new pods to overlayfs, and leaves the removal of Shoal to a systemd unit.
pub(crate) async fn run(node: &Node, options: &Options) -> Result<()> {
    if options.finish {
        return finish(node).await;
    }
    if options.cancel {
        let _lock = Lock::take()?;
        return cancel();
    }
    if !node.config.exists() && !is_under_way() {
        say!("Shoal is not installed");
        return Ok(());
    }
    reload::when_possible(async || begin(node, options).await).await?;
    if options.wait { finish(node).await } else { Ok(()) }
}

/// Schedules the second phase, and runs the first.
async fn begin(node: &Node, options: &Options) -> Result<()> {
    let _lock = Lock::take()?;
    check_preconditions(options)?;
    docker::ensure_independent().await?;
    ensure!(
        !node.config.exists() || Containerd::find_if_any(node).await?.is_some(),
        "this host has no containerd, so nothing has to be waited for: purge Shoal's package, which also restores \
         the settings of Docker and podman"
    );
    // Only a reload of systemd takes the flag from kubelet.
    if Kubelet::find()?.is_some_and(|kubelet| kubelet.has_own_flag()) {
        reload::ensure_possible()?;
    }

    let mut journal = records::open()?;
    journal.retirement = Retirement {
        no_containerd: options.no_containerd,
        remove: options.remove.clone(),
    };
    journal.save()?;
    // The unit waits for the lock, and so completes this run if it is killed.
    let was_under_way = is_under_way();
    schedule(node)?;
    if let Err(error) = deselect(node, &mut journal).await {
        return if was_under_way {
            Err(error)
        } else {
            cancel().and(Err(error))
        };
    }
    say!("{UNIT} removes Shoal when its last container has gone; `shoal-node install` cancels that");
    Ok(())
}

/// Refuses a removal that could not finish, or would delete a top-level directory.
fn check_preconditions(options: &Options) -> Result<()> {
    ensure!(
        service::has_systemd(),
        "retire needs systemd: remove the snapshotter's containers and images, take it out of containerd's and \
         kubelet's configuration, and purge the package"
    );
    for path in &options.remove {
        let is_plain = path.is_absolute() && path.components().all(|part| part.as_os_str() != "..");
        ensure!(
            is_plain && path.components().count() > 2,
            "--remove {}: name an absolute path below the top level",
            path.display()
        );
    }
    Ok(())
}

fn schedule(node: &Node) -> Result<()> {
    let mut words = vec![
        std::env::current_exe().context("finding this program")?,
        "retire".into(),
        "--finish".into(),
    ];
    words.extend(["--config".into(), std::path::absolute(&node.config)?]);
    if let Some(socket) = &node.containerd {
        words.extend(["--containerd".into(), std::path::absolute(socket)?]);
    }
    let words: Vec<String> = words
        .iter()
        .map(|word| format!("{word:?}").replace('%', "%%"))
        .collect();
    let unit = format!(
        "[Unit]\nDescription=Removes Shoal when its last container has gone\nDocumentation=man:shoal-node(1)\n\n\
         [Service]\nExecStart={}\nRestart=on-failure\nRestartSec=30\n\n[Install]\nWantedBy=multi-user.target\n",
        words.join(" ")
    );
    files::replace(Path::new(UNIT_FILE), Some(&unit), 0o644)?;
    systemctl(&["enable", "--no-reload", UNIT])?;
    reload::if_changed(UNIT)?;
    systemctl(&["restart", "--no-block", UNIT]).map(drop)
}

/// Runs the first phase, after which new pods do not use the snapshotter.
/// kubelet comes first, because it does not start without its image endpoint.
async fn deselect(node: &Node, journal: &mut Journal) -> Result<()> {
    // The purge was interrupted, after containerd and kubelet were done.
    if !node.config.exists() {
        return Ok(());
    }
    let snapshotter = node.snapshotter()?;
    let containerd = Containerd::find(node).await?;
    let kubelet = Kubelet::find()?;
    let ours = [&*snapshotter.address, &journal.kept.socket];
    if let Some(address) = containerd.dump()?.other_plugin(&ours) {
        bail!(
            "containerd's proxy_plugins.nydus is another product's, at {address}, and would lose its snapshots: run \
             `shoal-node mirror --off`, and purge Shoal's package instead"
        );
    }

    let changes = kubelet::removals(kubelet.as_ref(), journal, &snapshotter.address)?;
    // A kubelet in containerd's unit is changed together with containerd, so that one restart serves both.
    let restarts_both = manual_step(&containerd, journal).is_none()
        && kubelet.as_ref().is_some_and(|kubelet| kubelet.shares_unit(&containerd));
    if !restarts_both {
        kubelet::apply(kubelet.as_ref(), &containerd, journal, &changes).await?;
    }

    // `kept` is what `reapply` would restore at the next start of each service.
    journal.kept.kubelet = None;
    journal.kept.has_snapshotter &= !journal.retirement.no_containerd;
    journal.save()?;

    let of_kubelet = restarts_both.then_some(&changes[..]);
    let step = step_back(&containerd, &snapshotter, journal, Stage::Registered, of_kubelet).await?;
    journal.kept.is_falling_back = false;
    journal.kept.is_deselected = true;
    journal.save()?;
    match step {
        Some(step) => say!("waiting for {step}"),
        // Images that only the snapshotter can run are removed, so that kubelet pulls them again.
        None => remove_stranded(&containerd).await?,
    }
    Ok(())
}

fn manual_step(containerd: &Containerd, journal: &Journal) -> Option<String> {
    let by_request = journal
        .retirement
        .no_containerd
        .then(|| "make these changes, and restart containerd".to_owned());
    containerd.manual_step().or(by_request)
}

/// Takes containerd back to `stage`, with the changes of a kubelet in its unit. Returns what the operator has to do
/// instead, if anything.
async fn step_back(
    containerd: &Containerd,
    snapshotter: &Config,
    journal: &mut Journal,
    stage: Stage,
    of_kubelet: Option<&[Change]>,
) -> Result<Option<String>> {
    let mut edits = Edits::retire(containerd, journal, stage)?;
    let running = async || containerd.running_stage(&snapshotter.root).await;
    let running = service::retry(Duration::from_secs(60), |_| true, running).await?;
    if let Some(step) = manual_step(containerd, journal) {
        let is_due = running > stage || containerd.dump()?.stage() > stage;
        return Ok(is_due.then(|| format!("the operator:\n{}{step}", edits.diff())));
    }
    // containerd does not call a plugin that has no snapshots, so it may keep that until its next start.
    let changes_template = edits.changes.iter().any(|change| kinds::is_template(&change.path));
    if stage == Stage::Absent && !changes_template && !containerd.dump_needs_restart()? {
        edits.needs_restart = false;
    }
    let check = |dump: &Dump| {
        ensure!(
            dump.stage() <= stage,
            "containerd's files still name nydus: remove it from them by hand"
        );
        Ok(())
    };
    let steps = Transaction::run(containerd, journal, async |change| {
        if let Some(changes) = of_kubelet {
            change.include_kubelet(changes)?;
        }

        // A containerd whose CRI still uses the snapshotter restarts even if its files need no change.
        let restart = if running == Stage::Selected {
            Restart::Always
        } else {
            Restart::IfEditsNeedIt
        };
        change.apply(&edits, restart, check).await
    });
    steps.await.map(|()| None)
}

/// Removes the images of pods that only the snapshotter can run, so that kubelet pulls them again. Containers keep
/// their files.
async fn remove_stranded(containerd: &Containerd) -> Result<()> {
    let client = containerd.client();
    let dump = containerd.dump()?;
    let next = dump
        .cri_snapshotter()
        .filter(|name| !name.is_empty())
        .unwrap_or(OVERLAYFS);
    let mut stranded = Vec::new();
    for image in images::stranded(&client, next).await? {
        // containerd has not downloaded the base of an image if that was adopted.
        if image.holders.iter().all(|holder| holder == NYDUS) && !image.hold_base(&client, next).await? {
            client.remove_image(&image.name).await?;
            stranded.push(image);
        }
    }
    if !stranded.is_empty() {
        say!("removed the images that need Shoal: {}", images::summary(&stranded));
    }
    Ok(())
}

/// What the second phase remembers between its looks at containerd.
#[derive(Debug)]
struct Watch {
    has_removed_images: bool,
    /// When a container was last seen alive, or the watch began.
    last_use: Instant,
}

/// Runs the second phase: waits until nothing uses the snapshotter, unregisters it, and deletes Shoal's files.
async fn finish(node: &Node) -> Result<()> {
    if node.config.exists() {
        // At boot containerd may not answer yet. This waits without the lock, which its unit needs for `reapply`.
        let answers = async || Containerd::find(node).await?.has_cri().await;
        service::retry(Duration::from_secs(60), |_| true, answers)
            .await
            .context("waiting for containerd")?;
    }

    let mut reported = String::new();
    let mut found = None;
    let mut watch = Watch {
        has_removed_images: false,
        last_use: Instant::now(),
    };
    loop {
        let lock = Lock::take()?;
        if !is_under_way() {
            // Another run has ended the removal. With `--wait`, that is usually the unit.
            if node.config.exists() {
                say!("the removal was canceled");
            } else {
                say!("Shoal is removed");
            }
            return Ok(());
        }
        let mut journal = records::open()?;
        if node.config.exists() {
            // The first round repeats the first phase, which may have been killed.
            let (containerd, snapshotter) = match found.take() {
                Some(found) => found,
                None => {
                    deselect(node, &mut journal).await?;
                    (Containerd::find(node).await?, node.snapshotter()?)
                }
            };
            if let Some(reason) = unregister(&containerd, &snapshotter, &mut journal, &mut watch).await? {
                if reason != reported {
                    say!("waiting for {reason}");
                }
                reported = reason;
                found = Some((containerd, snapshotter));
                drop(lock);
                tokio::time::sleep(POLL).await;
                continue;
            }

            // The Helm chart's mirror outlives the snapshotter, so its settings and the journal stay.
            if !journal.pulls.are_the_charts {
                remove_mirror(&containerd, &mut journal).await?;
            }
            if !has_chart() {
                sources::set(&Addresses::default())?;
                engines::Plan::new(None).await?.apply().await?;
            }
            // An operator who edits containerd's files by hand may have left the differ in them.
            if !containerd.dump()?.names_differ() && !containerd.client().has_differ().await? {
                differ::unit::remove()?;
            }
            journal.remove_empty_directories()?;
            purge::stop(&snapshotter.root).await?;
        }

        let state = (!journal.pulls.are_the_charts).then(|| journal::DIRECTORY.into());
        purge::delete(&journal.retirement.remove, state)?;
        say!("Shoal is removed");
        return Ok(());
    }
}

/// Stops containerd from pulling through the mirror.
async fn remove_mirror(containerd: &Containerd, journal: &mut Journal) -> Result<()> {
    let may_configure = !journal.retirement.no_containerd;
    let plan = Plan::new(&Selection::default(), Some((containerd, &containerd.dump()?)), journal)?;
    if let Some(step) = plan.apply(journal, may_configure).await? {
        say!("{step}");
    }
    Ok(())
}

/// Takes the snapshotter out of containerd, or returns what that waits for.
async fn unregister(
    containerd: &Containerd,
    snapshotter: &Config,
    journal: &mut Journal,
    watch: &mut Watch,
) -> Result<Option<String>> {
    let client = containerd.client();
    let mut ended = Vec::new();
    let look = remaining_user(containerd, &client, snapshotter, watch, &mut ended);
    // containerd may be restarting.
    let reason = look
        .await
        .unwrap_or_else(|error| Some(format!("containerd: {error:#}")));
    if let Some(reason) = reason {
        return Ok(Some(reason));
    }

    // kubelet keeps ended containers for their logs for as long as their pod exists.
    for id in ended {
        // The container forgets its snapshot, so that it can be deleted without the snapshotter.
        client.detach(&id).await?;
    }
    remove_stranded(containerd).await?;
    // A purge that was interrupted has stopped the snapshotter, whose name the running containerd still knows.
    let is_registered = client.has_snapshotter(NYDUS).await?
        && (journal.kept.has_snapshotter || containerd.dump()?.stage() > Stage::Absent);
    for client in client.namespaces().await? {
        if let Some(name) = remove_snapshots(&client, NYDUS, is_registered).await? {
            return Ok(Some(format!(
                "whatever still refers to the snapshot {name} of namespace {}",
                client.namespace
            )));
        }
    }

    // This keeps `reapply` from registering the snapshotter again.
    if std::mem::take(&mut journal.kept.has_snapshotter) {
        journal.save()?;
    }
    step_back(containerd, snapshotter, journal, Stage::Absent, None).await
}

/// Returns what still uses the snapshotter, worded to follow "waiting for". Adds CRI's ended containers to `ended`.
async fn remaining_user(
    containerd: &Containerd,
    client: &Client,
    snapshotter: &Config,
    watch: &mut Watch,
    ended: &mut Vec<String>,
) -> Result<Option<String>> {
    if containerd.running_stage(&snapshotter.root).await? == Stage::Selected {
        return Ok(Some("CRI to use another snapshotter".to_owned()));
    }
    // An image is stranded if CRI's next snapshotter cannot unpack it, because a layer is missing or in the Nydus
    // format. Such images are removed here too, because the operator may have switched CRI.
    if !watch.has_removed_images {
        remove_stranded(containerd).await?;
        watch.has_removed_images = true;
    }

    let living = living_containers(containerd, client, ended).await?;
    if !living.is_empty() {
        watch.last_use = Instant::now();
    }
    Ok(match living.first() {
        None if !ended.is_empty() && watch.last_use.elapsed() < GRACE => Some("kubelet to clean up".to_owned()),
        Some(first) => Some(format!(
            "{} containers on the snapshotter, such as {first}",
            living.len()
        )),
        None => remaining_mount(snapshotter)?,
    })
}

/// Describes a mount that needs Shoal and belongs to no container, worded to follow "waiting for".
fn remaining_mount(snapshotter: &Config) -> Result<Option<String>> {
    if let Some(overlay) = purge::user_of(&snapshotter.root)? {
        return Ok(Some(format!("the mount {}", overlay.display())));
    }
    Ok(purge::host_mount()?.map(|command| format!("`{command}`")))
}

/// Describes the containers on the snapshotter, except CRI's ended ones, whose IDs it adds to `ended`.
async fn living_containers(containerd: &Containerd, client: &Client, ended: &mut Vec<String>) -> Result<Vec<String>> {
    let in_cri = if containerd.has_cri().await? {
        Some(client.living_in_cri().await?)
    } else {
        None
    };
    let mut living = Vec::new();
    for client in client.namespaces().await? {
        let mut ours = client.containers().await?;
        ours.retain(|one| one.snapshotter == NYDUS && !one.snapshot.is_empty());
        for container in ours {
            let label = |name| container.labels.get(name);
            // CRI forgets a container that it cannot load, and nothing would ever remove that.
            let is_of_cri = client.namespace == CRI_NAMESPACE && label("io.cri-containerd.kind").is_some();
            if is_of_cri && in_cri.as_ref().is_some_and(|living| !living.contains(&container.id)) {
                ended.push(container.id);
            } else if let Some((namespace, pod)) =
                label("io.kubernetes.pod.namespace").zip(label("io.kubernetes.pod.name"))
            {
                living.push(format!("those of the pod {namespace}/{pod}"));
            } else {
                living.push(format!("{}/{:.12}", client.namespace, container.id));
            }
        }
    }
    Ok(living)
}

/// Leaves no trace of the snapshots in containerd, which would break a later installation. Returns one that has to stay
/// for now.
///
/// containerd's collector leaves the names of the snapshots that it removes in their parent, and `Remove` refuses that
/// parent for good. So the references go, and the collector does the work.
async fn remove_snapshots(client: &Client, snapshotter: &str, is_registered: bool) -> Result<Option<String>> {
    let label = format!("{SNAPSHOT_REF}{snapshotter}");
    for (digest, labels) in client.blobs().await? {
        // A suffix after a slash lets one blob keep several snapshots.
        for key in labels.keys().filter(|key| key.split('/').take(2).eq(label.split('/'))) {
            // An empty value removes the label.
            client.label(&digest, key, "").await?;
        }
    }

    // Leases and the mark as a root of garbage collection keep snapshots too.
    client.unlease(snapshotter, |_| false).await?;
    if is_registered {
        client.unroot(snapshotter).await?;
    }
    loop {
        // Deleting a lease makes containerd collect garbage, and waits for that.
        client.lease().await?.release().await?;
        let left = if is_registered {
            client.snapshots(snapshotter).await?
        } else {
            Default::default()
        };
        if left.is_empty() {
            return Ok(None);
        }
        // An object of another kind refers to these.
        for leaf in left.keys().filter(|name| !left.values().any(|parent| parent == *name)) {
            match client.remove_snapshot(snapshotter, leaf).await {
                Err(error) if client::code(&error) == Some(Code::FailedPrecondition) => return Ok(Some(leaf.clone())),
                other => other.with_context(|| format!("removing the snapshot {leaf}"))?,
            }
        }
    }
}

#[cfg(test)]
mod tests;
