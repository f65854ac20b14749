//! `install`: registers the snapshotter, adopts the node's layers, and only then makes it the snapshotter of pods.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nydus_snapshotter::config::Config;

use crate::client::{self, Client};
use crate::containerd::{self, Containerd, Transaction};
use crate::document::Document;
use crate::journal::{self, Change, Journal, Lock, Reader};
use crate::kubelet::{self, Kubelet};
use crate::providers::ProviderPaths;
use crate::settings::{Dump, NYDUS, Stage};
use crate::{Node, adopt, images, proxy, retire, service};

pub(crate) const SNAPSHOTTER_UNIT: &str = "nydus-snapshotter.service";
/// The snapshotter's key for containerd's socket.
pub(crate) const IMAGE_SERVICE: &[&str] = &["remote", "auth", "image_service_address"];
/// What `--dry-run` prints on a node that is configured.
pub(crate) const NO_CHANGE: &str = "no file would change";
/// How long services that are starting, as after a boot, may take to answer.
const STARTUP: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Print the changes as a diff, and make none
    #[arg(long)]
    dry_run: bool,
    /// Also make the snapshotter kubelet's image endpoint, so that lazy images work with pull secrets
    #[arg(long)]
    kubelet: bool,
    /// Undo --kubelet. Without either flag kubelet stays as it is
    #[arg(long, conflicts_with = "kubelet")]
    no_kubelet: bool,
    /// Neither edit nor restart containerd, but print the changes that it needs
    #[arg(long)]
    no_containerd: bool,
}

pub(crate) async fn run(node: &Node, options: &Options) -> Result<()> {
    let _lock = if options.dry_run { None } else { Some(Lock::take()?) };
    configure(node, options).await
}

/// Installs again. The caller holds the lock.
pub(crate) async fn repeat(node: &Node, kubelet: bool) -> Result<()> {
    configure(node, &Options { dry_run: false, kubelet, no_kubelet: false, no_containerd: false }).await
}

async fn configure(node: &Node, options: &Options) -> Result<()> {
    let mut journal = Journal::open(Path::new(journal::DIRECTORY))?;
    let (snapshotter, containerd) = (node.snapshotter()?, Containerd::find(node).await?);

    refuse_second(&containerd, &journal)?;

    // Everything is planned first, so that a file that cannot be edited stops the run before it changes another.
    let changes = containerd.additions(&snapshotter, Stage::Selected)?;
    let concerns_kubelet = options.kubelet || options.no_kubelet || journal.is_pending(Reader::Kubelet);
    let kubelet = if concerns_kubelet { Kubelet::find()? } else { None };
    let before = journal::read(&node.config)?;
    let mut file = Document::parse(before.as_deref().unwrap_or_default())?;
    if let Some(providers) = ProviderPaths::find() {
        providers.add_to(&mut file, journal.history(Reader::Snapshotter, &node.config))?;
    }
    let mut kubelet_step = None;
    let endpoint = if options.kubelet {
        set_image_service(&mut file, &snapshotter, Some(&containerd.socket))?;
        let changes = kubelet.as_ref().map(|kubelet| kubelet.additions(&snapshotter.address)).transpose()?.flatten();
        kubelet_step = changes.is_none().then(|| flag_advice(kubelet.is_some(), &snapshotter.address));
        changes.unwrap_or_default()
    } else if options.no_kubelet {
        // A kubelet that is built into another program may still depend on the image service.
        if kubelet.is_some() {
            set_image_service(&mut file, &snapshotter, None)?;
        }
        kubelet::removals(kubelet.as_ref(), &journal, &snapshotter.address)?
    } else {
        Vec::new()
    };
    let keychain = Change::new(&node.config, before, Some(file.text()));
    let manual = containerd.manual_step();
    let manual = manual.or(options.no_containerd.then(|| "make these changes, and restart containerd".to_owned()));
    if options.dry_run {
        let diffs: String = changes.iter().chain(&keychain).chain(&endpoint).map(Change::diff).collect();
        say!("{}", if diffs.is_empty() { NO_CHANGE } else { diffs.trim_end() });
        if (manual.is_some() && !changes.is_empty()) || kubelet_step.is_some() {
            say!(
                "some changes are left to you; without --dry-run this command prepares the node, and prints them in a safe order"
            );
        }
        return Ok(());
    }

    retire::cancel()?;
    start_snapshotter(&snapshotter).await?;
    proxy::missing(&containerd.service)?.inspect(|(what, fix)| say!("{what}: {fix}"));
    journal.kept.config = std::path::absolute(&node.config)?;
    journal.kept.socket.clone_from(&snapshotter.address);
    journal.kept.has_snapshotter &= manual.is_none();
    journal.kept.is_falling_back &= manual.is_none();
    journal.kept.kubelet.take_if(|_| options.no_kubelet);
    if journal.kept.containerd.is_some() || options.no_kubelet {
        journal.save()?;
    }
    let mut is_complete = true;
    match manual {
        None => {
            containerd.transaction(&mut journal, async |edits| switch(edits, &containerd, &snapshotter).await).await?;
            journal.kept.containerd = Some(containerd.service.clone());
            journal.kept.has_snapshotter = true;
            journal.kept.is_deselected = false;
            // Otherwise its unit still has to give kubelet the endpoint.
            journal.kept.is_falling_back &= journal.kept.kubelet.is_some() && !options.kubelet;
            journal.save()?;
        }
        Some(step) => {
            let is_registered = containerd.client().has_snapshotter(NYDUS).await?;
            if is_registered {
                adopt::all(&containerd.client()).await?;
            }
            if !changes.is_empty() {
                advise(&containerd, &snapshotter, is_registered, &step)?;
                ensure!(options.no_containerd, "containerd is not configured yet");
                is_complete = false;
            }
        }
    }

    if options.kubelet {
        enable_keychain(&mut journal, keychain.as_slice(), &snapshotter).await?;
    }
    kubelet::apply(kubelet.as_ref(), &mut journal, &endpoint).await?;
    if !options.kubelet {
        reconfigure(&mut journal, keychain.as_slice(), false, &snapshotter).await?;
    } else if let Some(step) = kubelet_step {
        say!("{step}");
    } else if let Some(restarted) = Kubelet::find()? {
        ensure!(restarted.uses(&snapshotter.address)?, flag_advice(true, &snapshotter.address));
        journal.kept.kubelet = Some(restarted.service);
        journal.save()?;
    }
    if is_complete {
        say!("containerd is configured for Shoal; `shoal-node doctor` checks the node");
    }
    Ok(())
}

/// Each containerd deletes the snapshots that it does not know.
fn refuse_second(containerd: &Containerd, journal: &Journal) -> Result<()> {
    let served =
        journal.kept.containerd.as_ref().filter(|_| journal.kept.has_snapshotter).and_then(|kept| kept.unit.as_ref());
    if let Some(unit) = served.filter(|unit| containerd.service.unit.as_ref() != Some(unit)) {
        ensure!(
            service::property(unit, "ActiveState")? != "active",
            "the snapshotter serves the containerd of {unit}, and cannot serve two: name that one's socket with --containerd"
        );
    }
    Ok(())
}

/// Also for the next boot, since no pod starts without it.
async fn start_snapshotter(snapshotter: &Config) -> Result<()> {
    if service::is_disabled(SNAPSHOTTER_UNIT)? {
        service::systemctl(&["enable", SNAPSHOTTER_UNIT])?;
    }
    let client = Client::at(&snapshotter.address).impatient();
    if client.ping_snapshotter().await.is_ok() {
        return Ok(());
    }
    ensure!(service::has_systemd(), "the snapshotter does not answer on {}: start it", snapshotter.address.display());
    service::restart(SNAPSHOTTER_UNIT, async || client.ping_snapshotter().await).await
}

async fn switch(edits: &mut Transaction<'_>, containerd: &Containerd, snapshotter: &Config) -> Result<()> {
    let (client, dump) = (containerd.client(), containerd.dump()?);
    let running = async || match containerd.service.pid {
        Some(_) => service::retry(STARTUP, |_| true, async || containerd.running_stage(&snapshotter.root).await).await,
        None => bail!("containerd is not running"),
    };
    let reaches = |stage| {
        move |dump: &Dump| match &dump.missing(&snapshotter.address, stage)[..] {
            [] => Ok(()),
            missing => bail!("containerd does not take {} from its files: set that by hand", missing.join(", ")),
        }
    };

    // One that does not answer is restarted, too.
    let stale = !matches!(running().await, Ok(Stage::Registered | Stage::Selected));
    edits.apply(&containerd.additions(snapshotter, Stage::Registered)?, stale, reaches(Stage::Registered)).await?;
    adopt::collect_unknown(&client, &snapshotter.root).await?;
    adopt::all(&client).await?;
    if let Some(other) = dump.other_snapshotter() {
        let mut stranded = images::stranded(&client, NYDUS).await?;
        stranded.retain(|image| image.holders.contains(other));
        ensure!(
            stranded.is_empty(),
            "the layers of {} exist only in the snapshotter {other}, and only those of overlayfs can be adopted: drain the \
             node and run `crictl rmi --all` first",
            images::summary(&stranded)
        );
    }

    let is_selected = async || {
        anyhow::Ok(
            !containerd.has_cri().await? || containerd.running_stage(&snapshotter.root).await? == Stage::Selected,
        )
    };
    let changes = containerd.additions(snapshotter, Stage::Selected)?;
    edits.apply(&changes, !is_selected().await?, reaches(Stage::Selected)).await?;
    ensure!(
        is_selected().await?,
        "CRI does not use the snapshotter after the restart: does containerd read {}?",
        containerd.config.display()
    );
    // For the images that were pulled before the restart.
    adopt::all(&client).await.map(drop)
}

/// Only for a node whose image service answers, because kubelet exits without it.
fn flag_advice(has_kubelet: bool, socket: &Path) -> String {
    let obstacle =
        if has_kubelet { "this kubelet's image endpoint cannot be set from here" } else { "found no kubelet" };
    let endpoint = kubelet::endpoint(socket);
    format!("{obstacle}: start it with --image-service-endpoint={endpoint}, or lazy images get no pull secrets")
}

/// Prints what the operator has to do next. No pod starts from discarded layers that were not adopted, so those take two rounds.
fn advise(containerd: &Containerd, snapshotter: &Config, has_adopted: bool, step: &str) -> Result<()> {
    let is_early = !has_adopted && containerd.dump()?.cri_switch("discard_unpacked_layers") == Some(true);
    let changes = containerd.additions(snapshotter, if is_early { Stage::Registered } else { Stage::Selected })?;
    say!("{}{step}", changes.iter().map(Change::diff).collect::<String>());
    let rest = if is_early { "; it then prints the remaining changes" } else { "" };
    say!("then run this command again, so that the images on the node keep working{rest}");
    Ok(())
}

/// Makes the snapshotter serve kubelet's image service from `containerd`, or stop that.
fn set_image_service(file: &mut Document, snapshotter: &Config, containerd: Option<&Path>) -> Result<()> {
    if containerd.is_some() != snapshotter.image_service.is_some() {
        file.set(&["remote", "auth", "enable_cri_keychain"], containerd.is_some().into())?;
    }
    let current = snapshotter.image_service.as_deref().unwrap_or(Path::new(containerd::SOCKET));
    if let Some(socket) = containerd.filter(|socket| current.canonicalize().ok() != socket.canonicalize().ok()) {
        file.set(IMAGE_SERVICE, (&*socket.to_string_lossy()).into())?;
    }
    Ok(())
}

/// Changes the snapshotter's configuration, and restarts it if that changed or it is `stale`. Containers keep running.
async fn reconfigure(journal: &mut Journal, changes: &[Change], stale: bool, snapshotter: &Config) -> Result<()> {
    journal.apply(Reader::Snapshotter, changes)?;
    if stale || journal.is_pending(Reader::Snapshotter) {
        let client = Client::at(&snapshotter.address).impatient();
        service::restart(SNAPSHOTTER_UNIT, async || client.ping_snapshotter().await).await?;
    }
    journal.settle(Reader::Snapshotter)
}

/// Returns once the image service answers, because kubelet exits without it.
async fn enable_keychain(journal: &mut Journal, changes: &[Change], snapshotter: &Config) -> Result<()> {
    let proxy = Client::at(&snapshotter.address).impatient();
    let is_off =
        proxy.image_directory().await.is_err_and(|error| client::code(&error) == Some(tonic::Code::Unimplemented));
    reconfigure(journal, changes, is_off, snapshotter).await?;
    let answers = service::retry(STARTUP, |_| true, async || proxy.image_directory().await).await;
    answers.map(drop).context("kubelet was not changed, because the snapshotter's image service does not reach CRI")
}
