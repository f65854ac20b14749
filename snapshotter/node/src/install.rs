//! `install`: plans all changes, and then makes the snapshotter that of pods, with as few restarts as the node's images
//! allow.

mod nydus3;
pub(crate) mod refusals;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nydus_control::socket::unshared::has_chart;
use nydus_node::config::Config;

use self::refusals::Request;
use crate::adopt;
use crate::caveats;
use crate::client::{self, Client};
use crate::containerd::{self, Containerd};
use crate::differ;
use crate::document::Document;
use crate::edits::{Edits, wants_differ};
use crate::files;
use crate::files::{Change, NO_CHANGE};
use crate::journal::{Lock, Reader};
use crate::kubelet::{self, Kubelet};
use crate::node::{Node, SNAPSHOTTER_UNIT};
use crate::providers::ProviderPaths;
use crate::proxy;
use crate::purge;
use crate::records;
use crate::records::Journal;
use crate::reload;
use crate::retirement;
use crate::root;
use crate::service;
use crate::settings::{Dump, NYDUS, Stage};
use crate::starts;
use crate::transaction::{Restart, Transaction};

/// The snapshotter's key for containerd's socket.
pub(crate) const IMAGE_SERVICE: &[&str] = &["remote", "auth", "image_service_address"];
/// Begins the message of a refusal.
pub(crate) const REFUSED: &str = "the node is left as it is";
/// How long services that are starting, as after a boot, may take to answer.
const STARTUP: Duration = Duration::from_secs(60);

#[derive(Debug, Default, clap::Args)]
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
    /// Replace another product's snapshotter, plugin `nydus` or image endpoint, instead of refusing the node
    #[arg(long)]
    take_over: bool,
}

pub(crate) async fn run(node: &Node, options: &Options) -> Result<()> {
    reload::when_possible(async || {
        let _lock = if options.dry_run { None } else { Some(Lock::take()?) };
        configure(node, options).await
    })
    .await
}

/// Installs again. The caller holds the lock.
pub(crate) async fn repeat(node: &Node, kubelet: bool) -> Result<()> {
    let options = Options {
        kubelet,
        ..Options::default()
    };
    configure(node, &options).await
}

async fn configure(node: &Node, options: &Options) -> Result<()> {
    let mut journal = records::open()?;
    let plan = Plan::new(node, options, &journal).await.context(REFUSED)?;
    let installed = plan.containerd.after(&plan.edits.changes).dump()?;
    for caveat in caveats::list(&plan.containerd, &plan.dump, &installed, &plan.snapshotter)? {
        say!("note: {caveat}");
    }
    if options.dry_run {
        if plan.replaces_nydus3 {
            nydus3::print_images(&plan.containerd.client()).await?;
        }
        plan.print();
        return Ok(());
    }
    kubelet::ensure_changeable(&journal, plan.kubelet_changes())?;
    journal.kept.config = std::path::absolute(&node.config)?;
    plan.carry_out(&mut journal).await
}

/// All that a run changes. A node that is refused gets no plan.
#[derive(Debug)]
struct Plan<'a> {
    options: &'a Options,
    snapshotter: Config,
    /// The root that the snapshotter leaves for one on containerd's disk.
    old_root: Option<PathBuf>,
    containerd: Containerd,
    dump: Dump,
    replaces_nydus3: bool,
    edits: Edits,
    /// What the operator has to do with `edits`, if they cannot be made here.
    manual_step: Option<String>,
    /// The change of the snapshotter's own configuration.
    keychain: Option<Change>,
    kubelet: Option<Kubelet>,
    /// The changes of kubelet's files, or `None` if only the operator can set its endpoint.
    endpoint: Option<Vec<Change>>,
}

impl<'a> Plan<'a> {
    /// Inspects the node, and plans the changes for containerd, the snapshotter and kubelet.
    async fn new(node: &Node, options: &'a Options, journal: &Journal) -> Result<Self> {
        let mut snapshotter = node.snapshotter()?;
        let containerd = Containerd::find(node).await?;
        let dump = containerd.dump()?;
        let concerns_kubelet = options.kubelet || options.no_kubelet || journal.is_pending(Reader::Kubelet);
        let kubelet = if concerns_kubelet { Kubelet::find()? } else { None };
        let request = Request {
            socket: &snapshotter.address,
            kubelet: kubelet.as_ref().filter(|_| options.kubelet),
            edits_containerd: !options.no_containerd,
            takes_over: options.take_over,
        };
        request.check(&containerd, &dump, journal).await?;
        let replaces_nydus3 = request.replaces_nydus3(&dump, journal);

        let new_root = root::replacement(&containerd, &dump, &snapshotter.root)?;
        let old_root = new_root.map(|new| std::mem::replace(&mut snapshotter.root, new));
        let edits = Edits::install(&containerd, journal, &snapshotter, Stage::Selected)?;
        let by_request = options
            .no_containerd
            .then(|| "make these changes, and restart containerd".to_owned());
        let manual_step = containerd.manual_step().or(by_request);

        // containerd loads copies of the edited files, so that a bad edit fails before anything is written.
        if manual_step.is_none() {
            edits.rehearse(&containerd, reaches(&snapshotter, Stage::Selected))?;
        }

        // The snapshotter's own configuration gets kubelet's credential providers and the image service.
        let before = files::read(&node.config)?;
        let mut file = Document::parse(before.as_deref().unwrap_or_default())?;
        if old_root.is_some() {
            file.set(&["root"], (&*snapshotter.root.to_string_lossy()).into())?;
        }
        if let Some(providers) = ProviderPaths::find() {
            providers.add_to(&mut file, journal.history(Reader::Snapshotter, &node.config))?;
        }

        // These are the changes of kubelet's files, or `None` if only the operator can set its image endpoint.
        let endpoint = if options.kubelet {
            set_image_service(&mut file, &snapshotter, Some(&containerd.socket))?;
            let additions = kubelet.as_ref().map(|kubelet| kubelet.additions(&snapshotter.address));
            additions.transpose()?.flatten()
        } else if options.no_kubelet {
            // A kubelet that is built into another program may still depend on the image service.
            if kubelet.is_some() {
                set_image_service(&mut file, &snapshotter, None)?;
            }
            Some(kubelet::removals(kubelet.as_ref(), journal, &snapshotter.address)?)
        } else {
            Some(Vec::new())
        };
        let keychain = Change::new(&node.config, before, Some(file.text()));
        Ok(Self {
            options,
            snapshotter,
            old_root,
            containerd,
            dump,
            replaces_nydus3,
            edits,
            manual_step,
            keychain,
            kubelet,
            endpoint,
        })
    }

    fn kubelet_changes(&self) -> &[Change] {
        self.endpoint.as_deref().unwrap_or_default()
    }

    /// Whether containerd's restart also brings kubelet's changes into force.
    fn restarts_both(&self) -> bool {
        let shares_unit = |kubelet: &Kubelet| kubelet.shares_unit(&self.containerd);
        self.manual_step.is_none() && self.kubelet.as_ref().is_some_and(shares_unit)
    }

    fn print(&self) {
        let changes = self.edits.changes.iter().chain(&self.keychain);
        let changes = changes.chain(self.kubelet_changes());
        let diffs: String = changes.map(Change::diff).collect();
        say!("{}", if diffs.is_empty() { NO_CHANGE } else { diffs.trim_end() });
        if (self.manual_step.is_some() && self.edits.needs_restart) || self.endpoint.is_none() {
            say!(
                "some changes are left to you; without --dry-run this command prepares the node, and prints them \
                 in a safe order"
            );
        }
    }

    /// Applies the plan to the snapshotter, containerd and kubelet.
    ///
    /// `--kubelet` makes the snapshotter kubelet's image endpoint, and `--no-kubelet` undoes that. Without either flag
    /// the endpoint stays as it is.
    async fn carry_out(&self, journal: &mut Journal) -> Result<()> {
        let options = self.options;
        let containerd = &self.containerd;
        retirement::cancel()?;
        start_snapshotter(&self.snapshotter).await?;
        if wants_differ(&self.snapshotter) {
            differ::unit::install()?;
        }
        if self.replaces_nydus3 {
            nydus3::remove_images(&containerd.client()).await?;
        }
        // This warns if containerd's proxy is not an HTTP proxy, and the snapshotter has none of its own.
        if let Some((what, fix)) = proxy::missing(&containerd.service)? {
            say!("{what}: {fix}");
        }

        // This keeps `reapply` from restoring what this run takes back or leaves to the operator.
        self.record_intent_for_reapply(journal)?;

        // The snapshotter restarts before pods depend on it, but its image service ends only after kubelet has left it.
        if !options.no_kubelet || self.old_root.is_some() {
            self.reconfigure(journal).await?;
        }
        if let Some(root) = &self.old_root {
            purge::stop_daemons(root).await?;
        }
        match &self.manual_step {
            None => {
                Transaction::run(containerd, journal, async |change| self.switch(change).await).await?;
                // `kept` tells `reapply` what to restore if the node generates its files anew.
                journal.kept.containerd = Some(containerd.service.clone());
                journal.kept.has_snapshotter = true;
                // Pods use the snapshotter again, even if a retirement had deselected it.
                journal.kept.is_deselected = false;
                // A fallback to overlayfs, begun while the snapshotter was down, lasts until kubelet has its endpoint
                // again.
                journal.kept.is_falling_back &= journal.kept.kubelet.is_some();
                journal.save()?;
            }
            Some(step) => self.advise(journal, step).await?,
        }

        // A kubelet in containerd's unit was changed with it. Any other exits unless its image service answers.
        if !self.restarts_both() {
            self.await_image_service().await?;
            kubelet::apply(self.kubelet.as_ref(), containerd, journal, self.kubelet_changes()).await?;
        }
        if options.no_kubelet {
            self.reconfigure(journal).await?;
        } else if options.kubelet {
            self.verify_and_keep_kubelet_endpoint(journal)?;
        }
        if self.manual_step.is_none() || !self.edits.needs_restart {
            say!("containerd is configured for Shoal; `shoal-node doctor` checks the node");
        }
        Ok(())
    }

    /// Notes the socket, and clears what this run leaves to the operator or takes back.
    fn record_intent_for_reapply(&self, journal: &mut Journal) -> Result<()> {
        journal.kept.socket.clone_from(&self.snapshotter.address);
        journal.kept.has_snapshotter &= self.manual_step.is_none();
        journal.kept.is_falling_back &= self.manual_step.is_none();
        if self.options.no_kubelet {
            journal.kept.kubelet = None;
        }
        if journal.kept.containerd.is_some() || self.options.no_kubelet {
            journal.save()?;
        }
        Ok(())
    }

    /// Makes containerd use the snapshotter, and adopts its images. If they must be adopted before CRI switches, a
    /// first restart only registers the snapshotter.
    async fn switch(&self, change: &mut Transaction<'_>) -> Result<()> {
        let snapshotter = &self.snapshotter;
        let containerd = &self.containerd;
        let client = containerd.client();
        let stage = async || containerd.running_stage(&snapshotter.root).await;
        // A containerd that does not answer is restarted. Its images are unknown until then.
        let running = match containerd.service.pid {
            Some(_) => service::retry(STARTUP, |_| true, stage).await.ok(),
            None => None,
        };
        let reaches_snapshotter = self.reaches_snapshotter(running);

        // A restart is due, and the images of running pulls have a say in how many.
        if !reaches_snapshotter {
            starts::wait(&client.clone().impatient()).await;
        }
        let registers_first = !reaches_snapshotter
            && (running.is_none() || adopt::must_come_first(&client, &self.dump, &snapshotter.root).await?);
        let mut rest = None;
        if registers_first {
            let edits = Edits::install(containerd, change.journal, snapshotter, Stage::Registered)?;
            change
                .apply(&edits, Restart::Always, reaches(snapshotter, Stage::Registered))
                .await?;
            let edits = Edits::install(containerd, change.journal, snapshotter, Stage::Selected)?;
            rest = Some(edits);
        }
        if reaches_snapshotter || registers_first {
            // A containerd that was wiped must first delete its earlier snapshots, whose names it would use again.
            adopt::collect_unknown(&client, &snapshotter.root).await?;
            adopt::all(&client).await?;
        }

        // A kubelet in containerd's unit gets its changes now, so that one restart serves both.
        if self.restarts_both() {
            self.await_image_service().await?;
            change.include_kubelet(self.kubelet_changes())?;
        }
        let wanted = if containerd.has_cri().await? {
            Stage::Selected
        } else {
            Stage::Registered
        };

        // containerd also restarts if its files are right but it does not run with them yet.
        let edits = rest.as_ref().unwrap_or(&self.edits);
        let restart = if stage().await? < wanted {
            Restart::Always
        } else {
            Restart::IfEditsNeedIt
        };
        change
            .apply(edits, restart, reaches(snapshotter, Stage::Selected))
            .await?;
        ensure!(
            stage().await? >= wanted,
            "CRI does not use the snapshotter after the restart: does containerd read {}?",
            containerd.config.display()
        );
        // Images may have been pulled until the restart.
        adopt::all(&client).await?;
        Ok(())
    }

    /// Whether a containerd that runs in this stage can call this snapshotter.
    fn reaches_snapshotter(&self, running: Option<Stage>) -> bool {
        // A retired containerd knows the plugin until its next start, but perhaps with another socket.
        match running {
            Some(Stage::Selected) => self.dump.other_plugin(&[&self.snapshotter.address]).is_none(),
            Some(Stage::Registered) => self
                .dump
                .missing(&self.snapshotter.address, Stage::Registered)
                .is_empty(),
            Some(Stage::Absent) | None => false,
        }
    }

    /// Prints what the operator has to do next. If containerd discards compressed layers, pods start only after the
    /// unpacked ones are adopted, so a first round only registers the snapshotter.
    async fn advise(&self, journal: &Journal, step: &str) -> Result<()> {
        let client = self.containerd.client();
        let is_registered =
            client.has_snapshotter(NYDUS).await? && self.dump.other_plugin(&[&self.snapshotter.address]).is_none();
        if is_registered {
            adopt::all(&client).await?;
        }
        if !self.edits.needs_restart {
            return Ok(());
        }
        let is_early = !is_registered && self.dump.cri_switch("discard_unpacked_layers") == Some(true);
        let stage = if is_early { Stage::Registered } else { Stage::Selected };
        say!(
            "{}{step}",
            Edits::install(&self.containerd, journal, &self.snapshotter, stage)?.diff()
        );
        let rest = if is_early {
            "; it then prints the remaining changes"
        } else {
            ""
        };
        let again = if has_chart() {
            "delete the installer's pod"
        } else {
            "run this command again"
        };
        say!("then {again}, so that the images on the node keep working{rest}");
        ensure!(self.options.no_containerd, "containerd is not configured yet");
        Ok(())
    }

    /// Changes the snapshotter's configuration, and restarts it unless it runs with that. Containers keep running.
    async fn reconfigure(&self, journal: &mut Journal) -> Result<()> {
        let client = Client::at(&self.snapshotter.address).impatient();
        let is_off = |error| client::code(&error) == Some(tonic::Code::Unimplemented);
        let lacks_image_service = self.options.kubelet && client.image_directory().await.is_err_and(is_off);
        journal.apply(Reader::Snapshotter, self.keychain.as_slice())?;
        if lacks_image_service || journal.is_pending(Reader::Snapshotter) {
            service::restart(SNAPSHOTTER_UNIT, async || client.ping_snapshotter().await).await?;
        }
        journal.settle(Reader::Snapshotter)
    }

    /// kubelet exits if its image service does not answer.
    async fn await_image_service(&self) -> Result<()> {
        if self.options.kubelet {
            let proxy = Client::at(&self.snapshotter.address).impatient();
            let answer = service::retry(STARTUP, |_| true, async || proxy.image_directory().await).await;
            answer.context("kubelet was not changed, because the snapshotter's image service does not reach CRI")?;
        }
        Ok(())
    }

    /// Checks that kubelet has the endpoint, and notes that `reapply` is to keep it.
    fn verify_and_keep_kubelet_endpoint(&self, journal: &mut Journal) -> Result<()> {
        let socket = &self.snapshotter.address;
        if self.endpoint.is_none() {
            say!("{}", flag_advice(self.kubelet.as_ref(), socket));
        } else if let Some(restarted) = Kubelet::find()? {
            ensure!(restarted.uses(socket)?, flag_advice(Some(&restarted), socket));
            journal.kept.kubelet = Some(restarted.service);
        }
        journal.kept.is_falling_back = false;
        journal.save()
    }
}

/// Returns the check that containerd reads the settings of `stage`.
fn reaches(snapshotter: &Config, stage: Stage) -> impl Fn(&Dump) -> Result<()> {
    move |dump| match &dump.missing(&snapshotter.address, stage)[..] {
        [] => Ok(()),
        missing => bail!(
            "containerd does not take {} from its files: set that by hand",
            missing.join(", ")
        ),
    }
}

/// Also for the next boot, since no pod starts without it.
async fn start_snapshotter(snapshotter: &Config) -> Result<()> {
    if service::is_disabled(SNAPSHOTTER_UNIT)? {
        service::systemctl(&["enable", "--no-reload", SNAPSHOTTER_UNIT])?;
        reload::if_harmless()?;
    }
    let client = Client::at(&snapshotter.address).impatient();
    if client.ping_snapshotter().await.is_ok() {
        return Ok(());
    }
    ensure!(
        service::has_systemd(),
        "the snapshotter does not answer on {}: start it",
        snapshotter.address.display()
    );
    service::restart(SNAPSHOTTER_UNIT, async || client.ping_snapshotter().await).await
}

/// Only for a node whose image service answers, because kubelet exits without it.
fn flag_advice(kubelet: Option<&Kubelet>, socket: &Path) -> String {
    let advice = match kubelet {
        Some(kubelet) => format!(
            "this kubelet's image endpoint cannot be set from here: {}",
            kubelet.manual_step(socket)
        ),
        None => format!("found no kubelet: start it with {}", kubelet::flag(socket)),
    };
    format!("{advice}, or lazy images get no pull secrets")
}

/// Makes the snapshotter serve kubelet's image service from `containerd`, or stop that.
fn set_image_service(file: &mut Document, snapshotter: &Config, containerd: Option<&Path>) -> Result<()> {
    if containerd.is_some() != snapshotter.image_service().is_some() {
        file.set(&["remote", "auth", "enable_cri_keychain"], containerd.is_some().into())?;
    }
    let current = snapshotter.image_service().unwrap_or(Path::new(containerd::SOCKET));
    if let Some(socket) = containerd.filter(|socket| current.canonicalize().ok() != socket.canonicalize().ok()) {
        file.set(IMAGE_SERVICE, (&*socket.to_string_lossy()).into())?;
    }
    Ok(())
}
