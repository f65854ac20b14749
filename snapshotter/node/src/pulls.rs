//! `mirror`: sends the pulls of the host's engines through the mirror, and undoes that. The chart's installer does the
//! same for containerd.

pub(crate) mod daemon_json;
pub(crate) mod engines;
pub(crate) mod folders;
mod handover;
mod hosts_file;
mod hub_file;
pub(crate) mod port;
mod registries_conf;
mod signatures;
pub(crate) mod upkeep;

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use nydus_control::mirror_config::LISTEN;
use nydus_control::socket::unshared::has_chart;
use nydus_node::docker::CERTS;

use self::engines::Request;
use crate::config_path::{self, ConfigPath};
use crate::containerd::Containerd;
use crate::edits::Edits;
use crate::files::{Change, NO_CHANGE};
use crate::journal::{Lock, Reader};
use crate::node::Node;
use crate::records;
use crate::records::{Journal, PullMode, Selection};
use crate::service;
use crate::settings::{Dump, NO_ANNOTATIONS};
use crate::transaction::{Restart, Transaction};

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("selection").required(true))]
pub(crate) struct Options {
    /// The registries, as in the names of images. They replace those of an earlier run
    #[arg(value_name = "HOST[:PORT]", group = "selection", value_parser = registry_name)]
    registries: Vec<String>,
    /// Every registry; for Docker, podman and CRI-O, each that the mirror lists now
    #[arg(long, group = "selection")]
    all: bool,
    /// No registry: restore the files of all engines
    #[arg(long, group = "selection")]
    off: bool,
    /// The mirror's `listen`
    #[arg(long, value_name = "IP:PORT", default_value_t = LISTEN)]
    address: SocketAddr,
    /// Print the changes as a diff, and make none
    #[arg(long)]
    dry_run: bool,
    /// Write each hosts.toml, but neither edit containerd's configuration nor restart it: print the changes that it
    /// needs
    #[arg(long)]
    no_containerd: bool,
}

/// The name becomes that of a folder.
pub(crate) fn registry_name(text: &str) -> Result<String, &'static str> {
    let is_name = text.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '[')
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b".-:[]".contains(&byte));
    if is_name {
        Ok(text.to_owned())
    } else {
        Err("give a host and an optional port, or --all")
    }
}

/// Runs `shoal-node mirror`, which sends the pulls from the selected registries through the mirror.
pub(crate) async fn run(node: &Node, options: &Options) -> Result<()> {
    let _lock = if options.dry_run { None } else { Some(Lock::take()?) };
    let mut journal = records::open()?;
    let containerd = Containerd::find_if_any(node).await?;
    containerd.iter().try_for_each(Containerd::check_version)?;
    let dump = containerd.as_ref().map(Containerd::dump).transpose()?;

    let mut request = None;
    let mut taken = None;
    if !options.off {
        check_mirror_config(&node.mirror_config())?;
        let config = node.mirror()?;
        let named = (!options.all).then_some(&options.registries[..]);
        request = Some(Request::new(named, options.address, &config));
        taken = port::ensure_not_taken(options.address).err();
    }
    let others = engines::Plan::new(request.filter(|_| taken.is_none())).await?;
    ensure!(
        options.off || containerd.is_some() || others.docker.is_some() || others.podman.is_some(),
        "this host has no containerd, Docker, podman or CRI-O: install and start one"
    );

    let mut selection = Selection {
        mirror: options.address,
        docker: others.hosts_files.clone(),
        ..Selection::default()
    };
    if containerd.is_some() {
        selection.all = options.all;
        selection.named = options.registries.iter().map(|name| (name.clone(), None)).collect();
    }
    let mut plan = Plan::new(&selection, containerd.as_ref().zip(dump.as_ref()), &journal)?;
    plan.unusable.take().map_or(Ok(()), Err)?;

    // The error of a taken address is put off only if an earlier run has sent an engine there, which this one must
    // take back.
    let has_changes = !plan.hosts.is_empty() || others.changes().next().is_some();
    if let Some(error) = taken.take_if(|_| options.dry_run || !has_changes) {
        return Err(error);
    }
    if options.dry_run {
        let changes = plan.config.changes.iter().chain(&plan.hosts).chain(others.changes());
        let diffs: String = changes.map(Change::diff).collect();
        say!("{}", if diffs.is_empty() { NO_CHANGE } else { diffs.trim_end() });
        return Ok(());
    }

    // A failure with one engine does not keep the others at an address that is not the mirror's.
    let step = plan.apply(&mut journal, !options.no_containerd).await;
    let outcomes = if step.is_ok() || taken.is_some() {
        others.apply().await?
    } else {
        Vec::new()
    };
    let step = step?;
    taken.map_or(Ok(()), Err)?;
    if !options.off {
        // The mirror is told the engines' hosts and proxy, unless a snapshotter does that.
        handover::send(node, has_changes).await?;
    }

    for outcome in outcomes {
        if options.off {
            say!("{} pulls as it did before", outcome.name);
        } else {
            say!("{}", outcome.summary());
        }
    }
    match step {
        Some(step) => {
            say!("{step}");
            ensure!(options.no_containerd, "containerd is not configured yet");
        }
        None if containerd.is_none() => {}
        None if options.off => say!("containerd pulls as it did before"),
        None => say!("containerd pulls through the mirror at {}", options.address),
    }
    Ok(())
}

/// Fails if the mirror would not start with this file.
fn check_mirror_config(path: &Path) -> Result<()> {
    // The chart's file is only an extract, for a mirror in a pod.
    if let Some(program) =
        nydus_node::programs::companion("nydus-p2p".as_ref()).filter(|_| path.exists() && !has_chart())
    {
        let checked = service::output(Command::new(program).arg("--check-config").arg("--config").arg(path));
        checked.context("the mirror would not start with its configuration")?;
    }
    Ok(())
}

/// Whether an engine has been sent to the mirror.
pub(crate) fn is_any_routed() -> Result<bool> {
    Ok(records::open()?.kept.pulls.is_some() || engines::is_any_routed()?)
}

/// The changes that bring a node to a [`Selection`], from any earlier one.
#[derive(Debug)]
pub(crate) struct Plan<'a> {
    containerd: Option<&'a Containerd>,
    selection: Selection,
    hosts: Vec<Change>,
    hosts_journal: Journal,
    config: Edits,
    /// Set if another program has the mirror's address. No `hosts.toml` then names it.
    port: Option<anyhow::Error>,
    /// Set if a `hosts.toml` cannot be edited, and is left out.
    unusable: Option<anyhow::Error>,
}

impl<'a> Plan<'a> {
    /// Plans the changes after which exactly the registries of `selection` are pulled through the mirror. Without a
    /// containerd to inspect, it is taken to read the usual directories.
    pub(crate) fn new(
        selection: &Selection,
        containerd: Option<(&'a Containerd, &Dump)>,
        journal: &Journal,
    ) -> Result<Self> {
        let mut setting = ConfigPath::usual();
        let mut config = Edits::default();
        match containerd {
            None => {}
            Some((containerd, dump)) if selection.is_empty() => {
                // `Local` yields every directory of `config_path`, so that the mirror is removed from all of them.
                setting = ConfigPath::of(containerd, dump, PullMode::Local);
                // This takes back the edits that made CRI read the `hosts.toml` files.
                config.unshare(containerd, journal)?;
            }
            Some((containerd, dump)) => {
                // The mode says whether CRI will pull by itself or through containerd's transfer service, which reads
                // only one directory.
                let mode = sharing_mode(containerd, dump, journal)?;
                setting = ConfigPath::of(containerd, dump, mode);
                // These edits make CRI read the `hosts.toml` files.
                config.share(containerd, dump, mode)?;
            }
        }

        let mut hosts_journal = folders::open_journal()?;
        // If another program has the mirror's address, no `hosts.toml` may name it.
        let port = if selection.is_empty() {
            None
        } else {
            port::ensure_not_taken(selection.mirror).err()
        };
        let routed = if port.is_some() {
            &Selection::default()
        } else {
            selection
        };
        let (mut hosts, unusable) =
            folders::changes(&setting.directories(), Path::new(CERTS), routed, &mut hosts_journal)?;
        // That file may only go after Docker's entry in `registry-mirrors`, so Docker's plan looks after it.
        if engines::has_hub_file()? {
            let path = folders::hub_path(Path::new(CERTS));
            hosts.retain(|change| change.path != path);
        }
        Ok(Self {
            containerd: containerd.map(|found| found.0),
            selection: selection.clone(),
            hosts,
            hosts_journal,
            config,
            port,
            unusable,
        })
    }

    /// Makes all changes or none. Returns what the operator has to do, if CRI needs a change that may not be made here.
    pub(crate) async fn apply(mut self, journal: &mut Journal, may_configure: bool) -> Result<Option<String>> {
        let mut outcome = self.hosts_journal.apply(Reader::Hosts, &self.hosts).map(|()| None);
        if outcome.is_ok() {
            outcome = self.configure(journal, may_configure).await;
        }
        if outcome.is_err() {
            self.hosts_journal.roll_back(Reader::Hosts)?;
        }
        self.hosts_journal.remove_empty_directories()?;
        journal.remove_empty_directories()?;
        self.hosts_journal.settle(Reader::Hosts)?;
        let kept = Some(self.selection).filter(|selection| !selection.is_empty());
        if outcome.is_ok() && journal.kept.pulls != kept {
            journal.kept.pulls = kept;
            if let Some(containerd) = self.containerd {
                journal.kept.containerd = Some(containerd.service.clone());
            }
            journal.save()?;
        }
        outcome.and_then(|step| self.port.or(self.unusable).map_or(Ok(step), Err))
    }

    /// Applies the planned change of CRI's `config_path`. Returns instructions instead if the operator has to make it.
    async fn configure(&self, journal: &mut Journal, may_configure: bool) -> Result<Option<String>> {
        let Some(containerd) = self.containerd else {
            return Ok(None);
        };
        let by_request = (!may_configure).then(|| "make these changes, and restart containerd".to_owned());
        if let Some(step) = containerd.manual_step().or(by_request) {
            let config = &self.config;
            return Ok(config.needs_restart.then(|| format!("{}{step}", config.diff())));
        }

        // There is nothing to do if neither this run nor an earlier one has edited the configuration.
        if journal.pulls.config.is_empty() && self.config.changes.is_empty() {
            return Ok(None);
        }
        let goal = |dump: &Dump| {
            ensure!(
                self.selection.is_empty() || !config_path::is_missing(dump),
                "containerd does not take CRI's config_path from its files: set that by hand"
            );
            Ok(())
        };
        journal.kept.containerd = Some(containerd.service.clone());
        Transaction::run(containerd, journal, async |change| {
            change.apply(&self.config, Restart::IfEditsNeedIt, goal).await
        })
        .await?;
        Ok(None)
    }
}

/// Returns the mode for a change of sharing alone. The snapshotter's key keeps pulls local until `install` or `reapply`
/// takes it back.
pub(crate) fn sharing_mode(containerd: &Containerd, dump: &Dump, journal: &Journal) -> Result<PullMode> {
    Ok(match PullMode::choose(containerd, dump, journal)? {
        PullMode::Transfer if dump.cri_switch(NO_ANNOTATIONS) == Some(false) => PullMode::LocalForHosts,
        mode => mode,
    })
}
