//! The sources of one repository or bucket: its mirrors or its proxy, and the registry or store itself.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nydus_host::sync::lock;
use nydus_rafs::BlobId;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::hidden::Missing;
use super::lineup::{Lineup, Setup};
use super::renewal::Renewal;
use super::source::{Common, RouteSource, SourceRequest};
use super::{Avoid, RouteOptions, SourceError};
use crate::config::{Backend, BackendKind, Registry};
use crate::credentials::Credential;
use crate::hosts::{self, Hosts};
use crate::registry::RegistryError;
use crate::registry::objects::Objects;

/// The sources of one repository's blobs.
pub(super) struct Sources {
    pub(super) kind: BackendKind,
    /// The registry and repository, for messages.
    pub(super) place: Arc<str>,
    pub(super) host: String,
    pub(super) repository: String,
    setup: Setup,
    current: Mutex<Current>,
    pub(super) renewal: Option<Renewal>,
    pub(super) missing: Missing,
    /// The blobs that one of them has served.
    pub(super) served: Mutex<HashSet<BlobId>>,
    /// A host that has not answered in time, while no other source has served.
    pub(super) late: watch::Sender<Option<Arc<RouteSource>>>,
    /// How often the credential was replaced.
    pub(super) replaced: AtomicU64,
    /// When the first failed round since the last success ended.
    unanswered: Mutex<Option<Instant>>,
}

/// The sources in use, and what they were opened with.
struct Current {
    lineup: Lineup,
    table: Option<Arc<Hosts>>,
    credential: Credential,
}

impl Sources {
    /// Checks the configuration of a registry or an object store, and creates the clients for its mirrors and hosts.
    pub(super) fn open(backend: &Backend, route: &RouteOptions) -> Result<Self, SourceError> {
        let refuse = SourceError::Config;
        let kind = backend.kind().name();
        let wrong = |key: &str, error: &dyn std::fmt::Display| refuse(format!("backend `{kind}`: `{key}`: {error}"));
        let objects = Objects::of(backend).map_err(|(key, why)| wrong(key, &why))?;
        // An object store (`objects`) has the same connection settings as a registry, but no host or repository.
        let config = &match backend {
            Backend::Registry(registry) => Registry::clone(registry),
            other => other.store().map(crate::config::Store::connection).unwrap_or_default(),
        };
        for (key, value) in [("host", &config.host), ("repo", &config.repo)] {
            if value.is_empty() && objects.is_none() {
                return Err(refuse(format!(
                    "backend `registry` needs `{key}`: a snapshotter fills it in per image"
                )));
            }
        }
        if !config.mirrors.is_empty() && !config.proxy.url.is_empty() {
            return Err(refuse(format!(
                "backend `{kind}` has both `mirrors` and `proxy`: remove one of them"
            )));
        }

        let credential = match route.credential.clone() {
            Some(credential) => credential,
            None => configured_credential(config).map_err(|error| wrong("auth", &error))?,
        };
        let common = Arc::new(Common {
            used: Mutex::new(Instant::now()),
            revived: Notify::new(),
        });
        let setup = Setup {
            config: config.clone(),
            objects: objects.clone(),
            route: route.clone(),
            common,
        };

        // The table has the hosts from containerd's configuration, and the lineup is the resulting list of sources.
        let table = hosts::of_node();
        let lineup = setup
            .open(table.as_deref(), &credential)
            .map_err(|why| refuse(format!("backend `{kind}`: {why}")))?;

        let Lineup { all, origin } = &lineup;
        let (place, host) = match &objects {
            Some(objects) => (objects.place.clone(), origin.host().to_owned()),
            None => (
                format!("registry {}, repository {}", config.host, config.repo),
                config.host.clone(),
            ),
        };
        Self::log_mirrors(all, &host, config);

        // A store has no pull credential.
        let renewal = route.renewal.clone().filter(|_| objects.is_none()).map(Renewal::new);
        Ok(Self {
            kind: backend.kind(),
            place: place.into(),
            host,
            repository: config.repo.clone(),
            setup,
            current: Mutex::new(Current {
                lineup,
                table,
                credential,
            }),
            renewal,
            missing: Missing::default(),
            served: Mutex::default(),
            replaced: AtomicU64::new(0),
            late: watch::Sender::default(),
            unanswered: Mutex::default(),
        })
    }

    fn log_mirrors(all: &[Arc<RouteSource>], host: &str, config: &Registry) {
        let in_force: Vec<&str> = all
            .iter()
            .filter(|source| source.is_mirror())
            .map(|source| &*source.name)
            .collect();
        if in_force.is_empty() {
            tracing::debug!(registry = %host, repo = %config.repo, "blobs come from the registry itself");
        } else {
            let mirrors = in_force.join(", ");
            tracing::info!(registry = %host, repo = %config.repo, "mirrors in force, in this order: {mirrors}");
        }
    }

    pub(super) fn is_made_by_mirror(&self) -> bool {
        self.setup.mirror_at(&self.host).is_some()
    }

    pub(super) fn note_served(&self, blob: &BlobId) {
        lock(&self.served).insert(blob.clone());
    }

    /// Returns all sources in their order. They are opened anew if the node's hosts of the registry have changed.
    pub(super) fn all(&self) -> Vec<Arc<RouteSource>> {
        let mut current = lock(&self.current);
        if let Some(table) = hosts::recent().filter(|_| self.kind == BackendKind::Registry) {
            let is_same = current.table.replace(table.clone()).is_some_and(|before| {
                Arc::ptr_eq(&before, &table)
                    || (before.of(&self.host) == table.of(&self.host) && before.accounts == table.accounts)
            });
            if !is_same {
                match self.setup.open(Some(&table), &current.credential) {
                    Ok(lineup) => current.lineup = lineup,
                    Err(why) => tracing::warn!(place = %self.place, why, "the earlier hosts stay; correct hosts.toml"),
                }
            }
        }
        current.lineup.all.clone()
    }

    /// Opens the sources once more with another credential, which no read uses.
    pub(super) fn open_with(&self, credential: &Credential) -> Vec<Arc<RouteSource>> {
        let table = lock(&self.current).table.clone();
        self.setup
            .open(table.as_deref(), credential)
            .map(|lineup| lineup.all)
            .unwrap_or_else(|why| {
                tracing::warn!(place = %self.place, why, "cannot try another credential; correct hosts.toml");
                Vec::new()
            })
    }

    /// Has a host that has sent corrupt data asked after the others.
    pub(super) fn put_last(&self, name: &Arc<str>) {
        tracing::warn!(place = %self.place, source = %name, "corrupt data; trying the registry's other hosts");
        lock(&self.current)
            .lineup
            .all
            .sort_by_key(|source| !source.is_mirror() && Arc::ptr_eq(&source.name, name));
    }

    pub(super) fn set_credential(&self, credential: Credential) {
        let mut current = lock(&self.current);
        current.credential = credential.clone();
        current.lineup.origin.set_credential(credential.clone());
        for source in &current.lineup.all {
            if let Some(host) = &source.host {
                host.offer(&source.client, &credential);
            }
            // The mirrors share the identity, but cache their own redirects and challenges.
            source.client.forget();
            lock(&source.health).end_pause();
        }
        self.replaced.fetch_add(1, Ordering::Release);
    }

    /// Returns whether this is the credential in use.
    pub(super) fn uses(&self, credential: &Credential) -> bool {
        lock(&self.current).credential == *credential
    }

    pub(super) fn note_traffic(&self) {
        *lock(&self.setup.common.used) = Instant::now();
        for source in self.all() {
            if source.down_since().is_some() {
                source.probe();
            }
        }
    }

    /// Waits until a source recovers.
    pub(super) async fn revived(&self) {
        self.setup.common.revived.notified().await;
    }

    /// Records that a round has succeeded.
    pub(super) fn end_outage(&self) {
        *lock(&self.unanswered) = None;
    }

    /// Records that a round has failed.
    pub(super) fn begin_or_continue_outage(&self) {
        lock(&self.unanswered).get_or_insert_with(Instant::now);
    }

    /// Returns since when all reads have failed. A mirror may be healthy meanwhile, yet have nothing to serve without
    /// the registry.
    pub(super) fn down_since(&self) -> Option<Instant> {
        *lock(&self.unanswered)
    }

    /// Returns the sources to try, in order.
    pub(super) fn choose(&self, avoid: Avoid) -> Vec<Arc<RouteSource>> {
        Self::choose_among(&self.all(), avoid)
    }

    /// Returns all sources that may answer `request`, in their order.
    pub(super) fn admitted(&self, request: &SourceRequest<'_>) -> Vec<Arc<RouteSource>> {
        let mut all = self.all();
        all.retain(|source| request.admits(source));
        all
    }

    /// Returns those of `all` to try, in order.
    pub(super) fn choose_among(all: &[Arc<RouteSource>], avoid: Avoid) -> Vec<Arc<RouteSource>> {
        let now = Instant::now();
        // A source is paused after it has answered 429.
        let open: Vec<_> = all
            .iter()
            .filter(|source| lock(&source.health).paused(now).is_none())
            .collect();
        let healthy = open.iter().filter(|source| source.down_since().is_none());
        let mut chosen: Vec<Arc<RouteSource>> = healthy.map(|source| Arc::clone(source)).collect();
        if chosen.is_empty() {
            // No source is healthy. Those that fail quickly cost nothing to try; if there are none, all are tried.
            let quick = open.iter().filter(|source| !lock(&source.health).is_silent());
            chosen = quick.map(|source| Arc::clone(source)).collect();
        }
        if chosen.is_empty() {
            chosen = open.into_iter().cloned().collect();
        }
        if avoid == Avoid::Mirrors {
            // The registry comes first even if it is unhealthy: the mirrors' caches are suspect.
            chosen.retain(|source| source.is_mirror());
            let origin = all.iter().filter(|source| !source.is_mirror());
            chosen = origin.cloned().chain(chosen).collect();
        }
        chosen
    }

    /// Returns how long all sources of `request` remain paused, and the response of the first to resume.
    pub(super) fn pause(&self, request: &SourceRequest<'_>, now: Instant) -> (Duration, Option<RegistryError>) {
        let mut pauses = Vec::new();
        for source in self.admitted(request) {
            let Some(pause) = lock(&source.health).paused(now).cloned() else {
                return (Duration::ZERO, None);
            };
            pauses.push(pause);
        }
        match pauses.into_iter().min_by_key(|pause| pause.until) {
            Some(pause) => (pause.until.duration_since(now), Some(pause.response)),
            None => (Duration::ZERO, None),
        }
    }
}

fn configured_credential(config: &Registry) -> Result<Credential, crate::credentials::CredentialError> {
    let token = config.registry_token.as_deref().unwrap_or("").trim();
    let basic = Credential::from_auth(config.auth.as_deref().unwrap_or(""))?;
    // The password wins over a token: it can get new tokens, while the token would only save the first request.
    Ok(if token.is_empty() || basic != Credential::Anonymous {
        basic
    } else {
        Credential::Bearer(token.to_owned())
    })
}
