//! Docker, which gets the mirror for Docker Hub in `daemon.json`, and for other registries in `hosts.toml` files.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;
use nydus_host::text;
use nydus_node::docker::{CERTS, HUB};

use super::{Extent, Journal, Outcome, Pulls, Request, list};
use crate::docker::{self, Info};
use crate::files::{self, Change};
use crate::journal::Reader;
use crate::pulls::daemon_json::Addition;
use crate::pulls::folders;
use crate::pulls::hub_file::{self, HubFile};
use crate::records::Security;

/// Has the `daemon.json` of Docker's snap.
const SNAPS: &str = "/var/snap";

/// What Docker's files are to have.
#[derive(Default)]
pub(super) struct Route {
    /// The edit of `daemon.json`.
    addition: Option<Addition>,
    hub_file: Option<HubFile>,
    /// The registries that get a `hosts.toml`. containerd may read those too, so its plan writes them.
    pub(super) hosts_files: BTreeMap<String, Security>,
}

#[derive(Default)]
pub(super) struct Docker {
    engine: Option<docker::Engine>,
    pub(super) route: Route,
    daemon_json: Option<Change>,
    hub_change: Option<Change>,
    /// Its settings cannot be read, so its file for Docker Hub stays as it is.
    is_unknown: bool,
    /// The mirror that the running engine is to have afterwards.
    announced: Option<String>,
}

impl Docker {
    /// A file that cannot be read keeps only this engine from sharing.
    pub(super) async fn plan(
        request: Option<&Request>,
        extent: Extent,
        earlier: &mut Pulls,
    ) -> Result<(Self, Option<Outcome>)> {
        let mut this = Self {
            engine: docker::Engine::find()?,
            ..Self::default()
        };
        // A refresh of the snap copies the file, and our entry with it, into the folder of the new revision.
        let current = this.engine.as_ref().map(|engine| engine.launch().config());
        if let Some((addition, current)) = earlier.docker.as_mut().zip(current)
            && addition.change.path.starts_with(SNAPS)
            && current.starts_with(SNAPS)
        {
            addition.change.path = current;
        }
        let mut outcome = Outcome {
            name: "Docker".to_owned(),
            ..Outcome::default()
        };
        if let Some((engine, request)) = this.engine.as_ref().zip(request) {
            match route(engine, request, extent, earlier.docker.as_ref(), &mut outcome).await {
                Ok(route) => this.route = route,
                Err(error) => {
                    outcome.shared.clear();
                    outcome.limits = vec![format!("{}: correct that, and repeat this", text::report(&*error))];
                    this.route.addition.clone_from(&earlier.docker);
                    this.is_unknown = true;
                    return Ok((this, Some(outcome)));
                }
            }
            this.announced = (extent == Extent::Requested && outcome.shared.contains(HUB)).then(|| request.url());
        }

        let Route { addition, hub_file, .. } = &this.route;
        let hosts_files = &this.route.hosts_files;
        if let Some(known) = addition.as_ref().or(earlier.docker.as_ref()) {
            let path = &known.change.path;
            let current = files::read(path)?;
            let wanted = match addition {
                Some(addition) => addition.change.after.clone(),
                None => known.undone(current.as_deref())?,
            };
            this.daemon_json = Change::new(path, current, wanted);
        }
        if hub_file.is_some() || earlier.has_hub_file {
            this.hub_change = hub_file::change(hub_file.as_ref())?;
        }
        // A journal that 0.1.4 has stored lists Docker Hub here too.
        let earlier_hosts = earlier.docker_hosts.iter().filter(|(name, _)| *name != HUB);
        outcome.is_due |= !this.changes().is_empty() || !earlier_hosts.eq(hosts_files);
        for name in hosts_files.keys() {
            outcome.is_due |= folders::has_outdated_certificates(&Path::new(CERTS).join(name))?;
        }
        let outcome = this.engine.is_some().then_some(outcome);
        Ok((this, outcome))
    }

    pub(super) async fn apply(&self, journal: &mut Journal) -> Result<()> {
        let Route { addition, hub_file, .. } = &self.route;
        // The file for Docker Hub comes before the entry in `registry-mirrors`, and goes after it.
        if hub_file.is_some() {
            journal.pulls.has_hub_file = true;
            journal.save()?;
            hub_file::write(hub_file.as_ref())?;
        }

        let earlier = journal.pulls.docker.clone();
        let url_of = |addition: &Option<Addition>| addition.as_ref().map(|addition| addition.url.clone());
        if let Some(earlier) = earlier.as_ref().filter(|_| url_of(&earlier) != url_of(addition)) {
            self.withdraw(earlier).await?;
        }
        // An addition is on record before it is made, and until it is undone.
        if addition.is_some() && *addition != earlier {
            journal.pulls.docker.clone_from(addition);
            journal.save()?;
        }
        if let Some(Change { path, after, .. }) = self.daemon_json.clone() {
            let change = Change::new(&path, files::read(&path)?, after);
            journal.apply(Reader::Hosts, change.as_slice())?;
        }
        if hub_file.is_none() && journal.pulls.has_hub_file && !self.is_unknown {
            hub_file::write(None)?;
            if earlier.is_none() {
                say!(
                    "if you have given Docker the mirror yourself, take it out too: with it, Docker 28 and newer \
                     accepts any certificate for Docker Hub"
                );
            }
            journal.pulls.has_hub_file = false;
            journal.save()?;
        }
        if journal.pulls.docker != *addition {
            journal.pulls.docker.clone_from(addition);
            journal.save()?;
        }
        Ok(())
    }

    async fn withdraw(&self, earlier: &Addition) -> Result<()> {
        let path = &earlier.change.path;
        let current = files::read(path)?;
        let Some(engine) = &self.engine else { return Ok(()) };
        let emptied = earlier.without_entry(current.as_deref())?;
        // An operator who has deleted the key has left dockerd its mirrors until it restarts.
        if emptied == current {
            return Ok(());
        }
        files::replace(path, emptied.as_deref(), 0o644)?;
        let reloaded = engine.reload(&earlier.url, false).await;
        files::replace(path, current.as_deref(), 0o644)?;
        reloaded
    }

    pub(super) fn changes(&self) -> Vec<&Change> {
        self.daemon_json.iter().chain(&self.hub_change).collect()
    }

    /// Tells the running engine of the mirror, once the request is on record.
    pub(super) async fn announce(&self) -> Result<()> {
        match self.engine.as_ref().zip(self.announced.as_ref()) {
            Some((engine, url)) => engine.reload(url, true).await,
            None => Ok(()),
        }
    }
}

/// Returns the edit of `daemon.json` and the `hosts.toml` files that Docker needs, and describes them in `outcome`.
async fn route(
    engine: &docker::Engine,
    request: &Request,
    extent: Extent,
    earlier: Option<&Addition>,
    outcome: &mut Outcome,
) -> Result<Route> {
    if engine.launch().config().starts_with(SNAPS) {
        outcome.limits.push(format!(
            "its snap does not read {CERTS}, without which it would accept any certificate for Docker Hub"
        ));
        return Ok(Route::default());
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
    let mut route = Route {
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
    let current = files::read(&path)?;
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
