//! Sends the pulls of Docker, podman and CRI-O through the mirror, and undoes that.
//!
//! Unlike containerd, they get the mirror only for registries that are named. podman has no default entry, and
//! Docker's would hide `insecure-registries` and `registry-mirrors`.

mod docker;
mod podman;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;

use anyhow::Result;
use nydus_control::mirror_config::{LISTEN, MirrorConfig, canonical};
use nydus_node::docker::HUB;
use serde::{Deserialize, Serialize};

use self::docker::Docker;
use self::podman::Podman;
use super::daemon_json::Addition;
use super::registry_name;
use crate::files::Change;
use crate::journal::{self, Lock, Reader};
use crate::node::Node;
use crate::records::Security;
use crate::service;

type Journal = journal::Journal<Notes>;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Notes {
    pulls: Pulls,
}

/// What is known of these engines' pulls through the mirror.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Pulls {
    /// What `shoal-node mirror` was last asked for.
    request: Option<Request>,
    /// The edit that has given Docker the mirror.
    docker: Option<Addition>,
    /// The registries that have got a `hosts.toml` for Docker.
    docker_hosts: BTreeMap<String, Security>,
    /// Docker has got its file for Docker Hub.
    has_hub_file: bool,
    /// The requested registries that podman's own settings keep from the mirror for now.
    withheld: BTreeSet<String>,
}

/// The pulls that these engines are to share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Request {
    /// `registries` follows the mirror's configuration.
    pub(super) is_all: bool,
    pub(super) registries: BTreeSet<String>,
    /// That of the mirror, which then takes no registry from a path.
    pub(super) default_registry: Option<String>,
    pub(super) mirror: SocketAddr,
}

impl Request {
    /// Without `named`, it is for the registries that the mirror lists.
    pub(super) fn new(named: Option<&[String]>, mirror: SocketAddr, config: &MirrorConfig) -> Self {
        let listed = config.registry.iter().map(|entry| canonical(&entry.name));
        let registries = match named {
            Some(named) => named.iter().map(|name| canonical(name)).collect(),
            // A name becomes that of a folder.
            None => listed
                .chain([HUB.to_owned()])
                .filter(|name| registry_name(name).is_ok())
                .collect(),
        };
        Self {
            is_all: named.is_none(),
            registries,
            default_registry: Some(canonical(&config.default_registry)).filter(|name| !name.is_empty()),
            mirror,
        }
    }

    /// Returns what the last run would ask for with the mirror's present configuration.
    pub(crate) fn last(config: &MirrorConfig) -> Result<Option<Self>> {
        Ok(open_journal()?.pulls.request.take().map(|last| {
            let named = Vec::from_iter(last.registries);
            Self::new((!last.is_all).then_some(&named), last.mirror, config)
        }))
    }

    /// Returns the command that asks for it.
    pub(crate) fn command(&self) -> String {
        let selection = if self.is_all {
            "--all".to_owned()
        } else {
            list(&self.registries, " ")
        };
        let address = (self.mirror != LISTEN).then(|| format!(" --address {}", self.mirror));
        format!("shoal-node mirror {selection}{}", address.unwrap_or_default())
    }

    fn url(&self) -> String {
        format!("http://{}", self.mirror)
    }
}

/// What one engine will do.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) name: String,
    pub(crate) shared: BTreeSet<String>,
    /// Why it shares no more.
    pub(crate) limits: Vec<String>,
    /// Its files, or the running engine, are not as planned yet.
    pub(crate) is_due: bool,
}

impl Outcome {
    pub(crate) fn summary(&self) -> String {
        let shared = if self.shared.is_empty() {
            "no image".to_owned()
        } else {
            format!("the public images of {}", list(&self.shared, ", "))
        };
        let first = format!("{} shares {shared}", self.name);
        [&[first], &self.limits[..]].concat().join("; ")
    }
}

/// What a plan may share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Extent {
    Requested,
    /// Only what the engines' files send to the mirror already, or would but for the operator's settings.
    Present,
}

/// The changes that bring them to a [`Request`], or to none, from any earlier one.
pub(crate) struct Plan {
    journal: Journal,
    request: Option<Request>,
    extent: Extent,
    for_docker: Docker,
    for_podman: Podman,
    /// The registries that get a `hosts.toml` for Docker. containerd may read those too, so its plan writes them.
    pub(super) hosts_files: BTreeMap<String, Security>,
    pub(crate) docker: Option<Outcome>,
    pub(crate) podman: Option<Outcome>,
}

impl Plan {
    pub(crate) async fn new(request: Option<Request>) -> Result<Self> {
        Self::with_extent(request, Extent::Requested).await
    }

    /// Plans the present files anew, and shares nothing that they do not.
    pub(super) async fn renewal(config: &MirrorConfig) -> Result<Self> {
        // Without a request, the operator may still have put the mirror into `registry-mirrors`.
        let by_hand = || Request::new(Some(&[]), config.listen, config);
        let request = open_journal()?.pulls.request.take().unwrap_or_else(by_hand);
        Self::with_extent(Some(request), Extent::Present).await
    }

    async fn with_extent(request: Option<Request>, extent: Extent) -> Result<Self> {
        let mut journal = open_journal()?;
        let (for_docker, docker) = Docker::plan(request.as_ref(), extent, &mut journal.pulls).await?;
        let (for_podman, podman) = Podman::plan(request.as_ref(), extent, &journal.pulls)?;
        Ok(Self {
            journal,
            request,
            extent,
            hosts_files: for_docker.route.hosts_files.clone(),
            for_docker,
            for_podman,
            docker,
            podman,
        })
    }

    pub(super) fn mirror(&self) -> SocketAddr {
        self.request.as_ref().map_or(LISTEN, |request| request.mirror)
    }

    pub(super) fn changes(&self) -> impl Iterator<Item = &Change> {
        self.for_docker.changes().into_iter().chain(&self.for_podman.drop_in)
    }

    /// Writes the files, has the engines read them, and returns what each one does then.
    pub(crate) async fn apply(mut self) -> Result<Vec<Outcome>> {
        self.for_podman.apply(&mut self.journal)?;
        self.for_docker.apply(&mut self.journal).await?;
        self.journal.remove_empty_directories()?;
        self.journal.settle(Reader::Hosts)?;

        // A host without these engines gets no journal for them, and a renewal leaves the request as it is.
        let request = self.request.filter(|_| self.docker.is_some() || self.podman.is_some());
        let had_request = self.journal.pulls.request.is_some();
        if self.extent == Extent::Requested {
            self.journal.pulls.request = request;
        }
        if had_request || self.journal.pulls.request.is_some() {
            self.journal.pulls.docker_hosts = self.hosts_files;
            self.journal.pulls.withheld = self.for_podman.withheld;
            self.journal.save()?;
        }
        self.for_docker.announce().await?;
        Ok(self.docker.into_iter().chain(self.podman).collect())
    }
}

/// Brings the engines' files up to date with this release and with the operator's settings.
pub(crate) async fn renew(node: &Node) -> Result<()> {
    let config = node.mirror()?;
    // Most runs change nothing, and must not wait for another.
    let plan = Plan::renewal(&config).await?;
    if plan.changes().next().is_none() && plan.hosts_files == plan.journal.pulls.docker_hosts {
        return Ok(());
    }
    let _lock = Lock::take()?;
    for outcome in Plan::renewal(&config).await?.apply().await? {
        for limit in outcome.limits {
            say!("{}: {limit}", outcome.name);
        }
    }
    Ok(())
}

/// Whether Docker has got its file for Docker Hub.
pub(crate) fn has_hub_file() -> Result<bool> {
    Ok(open_journal()?.pulls.has_hub_file)
}

pub(super) fn is_any_routed() -> Result<bool> {
    let pulls = &open_journal()?.pulls;
    Ok(pulls.request.is_some() || pulls.has_hub_file)
}

pub(crate) fn is_any_installed() -> bool {
    service::is_installed("dockerd") || !podman::installed().is_empty()
}

/// Apart from the other journals, whose readers take each file in them for containerd's.
fn open_journal() -> Result<Journal> {
    Journal::open(&Path::new(journal::DIRECTORY).join("engines"))
}

fn list<'n>(names: impl IntoIterator<Item = &'n String>, separator: &str) -> String {
    Vec::from_iter(names.into_iter().cloned()).join(separator)
}
