//! Sends the pulls of Docker, podman and CRI-O through the mirror, and undoes that.
//!
//! Unlike containerd, they get the mirror only for registries that are named. podman has no default entry, and
//! Docker's would hide `insecure-registries` and `registry-mirrors`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;

use anyhow::Result;
use nydus_host::text;
use nydus_snapshotter::docker::{CERTS, HUB};
use serde::{Deserialize, Serialize};

use super::daemon_json::Addition;
use super::folders::{self, Security};
use super::hub_file::{self, HubFile};
use super::registries_conf;
use super::signatures::Signatures;
use crate::Node;
use crate::docker::{Engine, Info};
use crate::doctor::MirrorConfig;
use crate::journal::{self, Change, Journal, Lock, Reader};
use crate::service::{self, systemctl};

/// The programs that read `registries.conf`, each with its name.
const PODMAN_FAMILY: [(&str, &str); 3] = [("podman", "podman"), ("buildah", "buildah"), ("crio", "CRI-O")];
const CRIO_UNIT: &str = "crio.service";
/// Has the `daemon.json` of Docker's snap.
const SNAPS: &str = "/var/snap";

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
        let registries = match named {
            Some(named) => named.iter().map(|name| MirrorConfig::canonical(name)).collect(),
            None => config.registries(),
        };
        Self {
            is_all: named.is_none(),
            registries,
            default_registry: config.default_registry(),
            mirror,
        }
    }

    /// Returns what the last run would ask for with the mirror's present configuration.
    pub(crate) fn last(config: &MirrorConfig) -> Result<Option<Self>> {
        Ok(open_journal()?.pulls.request.map(|last| {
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
        let address = (self.mirror != super::ADDRESS).then(|| format!(" --address {}", self.mirror));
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
    /// Only what the engines' files send to the mirror already.
    Present,
}

/// What Docker's files are to have.
#[derive(Default)]
struct DockerRoute {
    addition: Option<Addition>,
    hub_file: Option<HubFile>,
    hosts_files: BTreeMap<String, Security>,
}

/// The changes that bring them to a [`Request`], or to none, from any earlier one.
pub(crate) struct Plan {
    journal: Journal,
    request: Option<Request>,
    extent: Extent,
    engine: Option<Engine>,
    /// The edit of `daemon.json` that is in force afterwards.
    addition: Option<Addition>,
    daemon_json: Option<Change>,
    /// The file for Docker Hub that is in force afterwards.
    hub_file: Option<HubFile>,
    hub_change: Option<Change>,
    /// Its settings cannot be read, so its file for Docker Hub stays as it is.
    is_docker_unknown: bool,
    drop_in: Option<Change>,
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
    async fn renewal(config: &MirrorConfig) -> Result<Self> {
        // Without a request, the operator may still have put the mirror into `registry-mirrors`.
        let by_hand = || Request::new(Some(&[]), config.listen, config);
        let request = open_journal()?.pulls.request.unwrap_or_else(by_hand);
        Self::with_extent(Some(request), Extent::Present).await
    }

    async fn with_extent(request: Option<Request>, extent: Extent) -> Result<Self> {
        let mut plan = Self {
            journal: open_journal()?,
            request,
            extent,
            engine: Engine::find()?,
            addition: None,
            daemon_json: None,
            hub_file: None,
            hub_change: None,
            is_docker_unknown: false,
            drop_in: None,
            hosts_files: BTreeMap::new(),
            docker: None,
            podman: None,
        };
        plan.add_docker().await?;
        plan.add_podman()?;
        Ok(plan)
    }

    /// Plans Docker's files. One that cannot be read keeps only this engine from sharing.
    async fn add_docker(&mut self) -> Result<()> {
        let mut outcome = Outcome {
            name: "Docker".to_owned(),
            ..Outcome::default()
        };
        if let Some((engine, request)) = self.engine.as_ref().zip(self.request.as_ref()) {
            let earlier = self.journal.pulls.docker.as_ref();
            match route_docker(engine, request, self.extent, earlier, &mut outcome).await {
                Ok(route) => {
                    self.addition = route.addition;
                    self.hub_file = route.hub_file;
                    self.hosts_files = route.hosts_files;
                }
                Err(error) => {
                    outcome.shared.clear();
                    outcome.limits = vec![format!("{}: correct that, and repeat this", text::report(&*error))];
                    self.addition.clone_from(&self.journal.pulls.docker);
                    self.is_docker_unknown = true;
                    self.docker = Some(outcome);
                    return Ok(());
                }
            }
        }

        if let Some(addition) = self.addition.as_ref().or(self.journal.pulls.docker.as_ref()) {
            let path = &addition.change.path;
            let current = journal::read(path)?;
            let wanted = match &self.addition {
                Some(addition) => addition.change.after.clone(),
                None => addition.undone(current.as_deref())?,
            };
            self.daemon_json = Change::new(path, current, wanted);
        }
        if self.hub_file.is_some() || self.journal.pulls.has_hub_file {
            self.hub_change = hub_file::change(self.hub_file.as_ref())?;
        }
        // An earlier release has listed Docker Hub here too.
        self.journal.pulls.docker_hosts.remove(HUB);
        outcome.is_due |= self.daemon_json.is_some() || self.hub_change.is_some();
        outcome.is_due |= self.journal.pulls.docker_hosts != self.hosts_files;
        for name in self.hosts_files.keys() {
            outcome.is_due |= folders::has_outdated_certificates(&Path::new(CERTS).join(name))?;
        }
        self.docker = self.engine.is_some().then_some(outcome);
        Ok(())
    }

    fn add_podman(&mut self) -> Result<()> {
        let installed = PODMAN_FAMILY
            .iter()
            .filter(|(program, _)| service::is_installed(program));
        let names = Vec::from_iter(installed.map(|(_, name)| *name));
        let mut outcome = Outcome {
            name: names.first().copied().unwrap_or_default().to_owned(),
            ..Outcome::default()
        };
        let directory = Path::new(registries_conf::DIRECTORY);
        let path = registries_conf::path(directory);
        let current = journal::read(&path)?;
        let mut wanted = None;
        if let Some(mut request) = self.request.clone().filter(|_| !names.is_empty()) {
            if self.extent == Extent::Present {
                let text = current.as_deref().unwrap_or_default();
                request
                    .registries
                    .retain(|registry| registries_conf::has(text, registry));
            }
            let planned = Signatures::find(Path::new("/"))
                .and_then(|signatures| registries_conf::plan(directory, &request, &signatures));
            let drop_in = planned.unwrap_or_else(|error| {
                outcome
                    .limits
                    .push(format!("{}: correct that, and repeat this", text::report(&*error)));
                Default::default()
            });
            if names.len() > 1 && !drop_in.shared.is_empty() {
                outcome.limits.push(format!("so does {}", names[1..].join(" and ")));
            }
            for (registry, file) in &drop_in.left_alone {
                outcome
                    .limits
                    .push(format!("{registry} keeps its own entry in {}", file.display()));
            }
            for (registry, file) in &drop_in.signed {
                outcome.limits.push(format!(
                    "{registry} is not shared, because the signatures that {} asks for would not be found at a mirror",
                    file.display()
                ));
            }
            let explained = drop_in.shared.len() + drop_in.left_alone.len() + drop_in.signed.len();
            if request.default_registry.is_some() && request.registries.len() > explained {
                outcome
                    .limits
                    .push("the mirror's default_registry keeps it from naming another".to_owned());
            }
            if has_proxy() && !drop_in.shared.is_empty() {
                outcome
                    .limits
                    .push("if it needs this shell's proxy, set that with `systemctl edit nydus-p2p` too".to_owned());
            }
            (wanted, outcome.shared) = (drop_in.text, drop_in.shared);
        }
        self.drop_in = Change::new(&path, current, wanted);
        outcome.is_due = self.drop_in.is_some();
        self.podman = (!names.is_empty()).then_some(outcome);
        Ok(())
    }

    pub(super) fn changes(&self) -> impl Iterator<Item = &Change> {
        self.daemon_json.iter().chain(&self.hub_change).chain(&self.drop_in)
    }

    /// Writes the files, has the engines read them, and returns what each one does then.
    pub(crate) async fn apply(mut self) -> Result<Vec<Outcome>> {
        self.journal.apply(Reader::Hosts, self.drop_in.as_slice())?;
        if self.drop_in.is_some() && service::has_systemd() && service::property(CRIO_UNIT, "ActiveState")? == "active"
        {
            say!("reloading CRI-O");
            systemctl(&["reload", CRIO_UNIT])?;
        }

        // The file for Docker Hub comes before the entry in `registry-mirrors`, and goes after it.
        if self.hub_file.is_some() {
            self.journal.pulls.has_hub_file = true;
            self.journal.save()?;
            hub_file::write(self.hub_file.as_ref())?;
        }

        let earlier = self.journal.pulls.docker.clone();
        let url_of = |addition: &Option<Addition>| addition.as_ref().map(|addition| addition.url.clone());
        if let Some(earlier) = earlier.as_ref().filter(|_| url_of(&earlier) != url_of(&self.addition)) {
            self.withdraw_from_docker(earlier).await?;
        }
        // An addition is on record before it is made, and until it is undone.
        if let Some(addition) = self.addition.clone().filter(|_| self.addition != earlier) {
            self.journal.pulls.docker = Some(addition);
            self.journal.save()?;
        }
        if let Some(Change { path, after, .. }) = self.daemon_json.clone() {
            let change = Change::new(&path, journal::read(&path)?, after);
            self.journal.apply(Reader::Hosts, change.as_slice())?;
        }
        self.journal.remove_empty_directories()?;
        self.journal.settle(Reader::Hosts)?;
        if self.hub_file.is_none() && self.journal.pulls.has_hub_file && !self.is_docker_unknown {
            hub_file::write(None)?;
            if earlier.is_none() {
                say!(
                    "if you have given Docker the mirror yourself, take it out too: with it, Docker 28 and newer \
                     accepts any certificate for Docker Hub"
                );
            }
            self.journal.pulls.has_hub_file = false;
            self.journal.save()?;
        }
        if self.extent == Extent::Present {
            return self.end_renewal();
        }

        // A host without these engines gets no journal for them.
        let request = self
            .request
            .clone()
            .filter(|_| self.docker.is_some() || self.podman.is_some());
        if request.is_some() || self.journal.pulls.request.is_some() || earlier.is_some() {
            self.journal.pulls.request = request;
            self.journal.pulls.docker.clone_from(&self.addition);
            self.journal.pulls.docker_hosts.clone_from(&self.hosts_files);
            self.journal.save()?;
        }

        let asks_for_hub = self.docker.as_ref().is_some_and(|docker| docker.shared.contains(HUB));
        if let Some((engine, request)) = self.engine.as_ref().zip(self.request.as_ref()).filter(|_| asks_for_hub) {
            engine.reload(&request.url(), true).await?;
        }
        Ok(self.docker.into_iter().chain(self.podman).collect())
    }

    /// Leaves the request on record as it is.
    fn end_renewal(mut self) -> Result<Vec<Outcome>> {
        if self.journal.pulls.docker != self.addition {
            self.journal.pulls.docker = self.addition;
            self.journal.save()?;
        }
        Ok(self.docker.into_iter().chain(self.podman).collect())
    }

    async fn withdraw_from_docker(&mut self, earlier: &Addition) -> Result<()> {
        let path = &earlier.change.path;
        let current = journal::read(path)?;
        let Some(engine) = &self.engine else { return Ok(()) };
        let emptied = earlier.without_entry(current.as_deref())?;
        // An operator who has deleted the key has left dockerd its mirrors until it restarts.
        if emptied == current {
            return Ok(());
        }
        journal::replace(path, emptied.as_deref(), 0o644)?;
        let reloaded = engine.reload(&earlier.url, false).await;
        journal::replace(path, current.as_deref(), 0o644)?;
        reloaded
    }
}

/// podman takes its proxy from the shell that starts it, of which the mirror knows nothing.
fn has_proxy() -> bool {
    let is_set = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    ["HTTPS_PROXY", "https_proxy"].iter().any(is_set)
}

/// Brings the engines' files up to date with this release and with the operator's settings.
pub(crate) async fn renew(node: &Node) -> Result<()> {
    let config = MirrorConfig::load(&node.config.with_file_name("nydus-p2p.toml"))?.unwrap_or_default();
    // Most runs change nothing, and must not wait for another.
    if Plan::renewal(&config).await?.changes().next().is_none() {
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
    let pulls = open_journal()?.pulls;
    Ok(pulls.request.is_some() || pulls.has_hub_file)
}

pub(crate) fn is_any_installed() -> bool {
    service::is_installed("dockerd") || PODMAN_FAMILY.iter().any(|(program, _)| service::is_installed(program))
}

/// Returns the edit of `daemon.json` and the `hosts.toml` files that Docker needs, and describes them in `outcome`.
async fn route_docker(
    engine: &Engine,
    request: &Request,
    extent: Extent,
    earlier: Option<&Addition>,
    outcome: &mut Outcome,
) -> Result<DockerRoute> {
    if engine.launch().config().starts_with(SNAPS) {
        outcome.limits.push(format!(
            "its snap does not read {CERTS}, without which it would accept any certificate for Docker Hub"
        ));
        return Ok(DockerRoute::default());
    }
    let mut settings = engine.settings()?;
    // A renewal does not depend on a Docker that answers.
    let info = match extent {
        Extent::Requested => engine.info().await?,
        Extent::Present => None,
    };
    let url = request.url();
    let mut hosts_files = BTreeMap::new();
    for registry in request.registries.iter().filter(|registry| *registry != HUB) {
        let security = if settings.is_insecure(registry) {
            Security::Insecure
        } else {
            Security::Verified
        };
        hosts_files.insert(registry.clone(), security);
    }
    match info.as_ref().map(Info::reads_hosts_files) {
        _ if hosts_files.is_empty() || extent == Extent::Present => {}
        Some(true) => outcome.shared.extend(hosts_files.keys().cloned()),
        Some(false) => outcome.limits.push(
            "for other registries than Docker Hub, it needs Docker 28 or newer with the containerd image store".into(),
        ),
        None => outcome.limits.push(format!(
            "it is not running; with the containerd image store, it will share those of {} too",
            list(hosts_files.keys(), ", ")
        )),
    }

    let is_in_place = settings
        .mirrors
        .iter()
        .any(|mirror| mirror.trim_end_matches('/') == url);
    let mut is_wanted = request.registries.contains(HUB) && (is_in_place || extent == Extent::Requested);
    if is_wanted && request.default_registry.as_ref().is_some_and(|default| default != HUB) {
        outcome
            .limits
            .push("the mirror would look for Docker Hub's images at its default_registry".into());
        is_wanted = false;
    }
    // The entry of an earlier run, for another address, is about to go.
    let is_earlier = |mirror: &str| earlier.is_some_and(|earlier| earlier.url == mirror.trim_end_matches('/'));
    settings.mirrors.retain(|mirror| !is_earlier(mirror));
    // An entry of the operator's stays, and needs the file as ours does.
    let needs_file = is_wanted || (is_in_place && earlier.is_none());
    let mut route = DockerRoute {
        addition: None,
        hub_file: needs_file
            .then(|| HubFile::new(request.mirror, &mut settings))
            .transpose()?,
        hosts_files,
    };
    if needs_file && is_in_place {
        outcome.shared.insert(HUB.to_owned());
    }
    if !is_wanted {
        return Ok(route);
    }
    if engine.launch().has_mirror_flag() {
        if !is_in_place {
            outcome.limits.push(format!(
                "dockerd has its mirrors as flags, so for Docker Hub put `--registry-mirror {url}` before them"
            ));
        }
        return Ok(route);
    }

    let path = earlier.map_or_else(|| engine.launch().config(), |earlier| earlier.change.path.clone());
    let current = journal::read(&path)?;
    route.addition = match earlier {
        // The operator's later edits stay as they are.
        Some(earlier) if earlier.url == url && is_in_place => {
            let before = earlier.undone(current.as_deref())?;
            Change::new(&path, before, current).map(|change| Addition {
                change,
                url: url.clone(),
            })
        }
        Some(earlier) => Addition::new(&path, earlier.undone(current.as_deref())?, &url)?,
        None => Addition::new(&path, current, &url)?,
    };
    outcome.shared.insert(HUB.to_owned());
    outcome.is_due = info.is_some_and(|info| !info.has_mirror(&url));
    Ok(route)
}

/// Apart from the other journals, whose readers take each file in them for containerd's.
fn open_journal() -> Result<Journal> {
    Journal::open(&Path::new(journal::DIRECTORY).join("engines"))
}

fn list<'n>(names: impl IntoIterator<Item = &'n String>, separator: &str) -> String {
    Vec::from_iter(names.into_iter().cloned()).join(separator)
}
