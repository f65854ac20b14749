//! Collections: the files at a URL, such as a model, an OCI artifact, a folder of a bucket, or what a caller has put.
//!
//! A [`Listing`] names each file's object and origin, so the ordinary download path reads it. On that rest images (`image`, `sums`,
//! `registry`), uploads (`put`, `replicas`), `preheat` and the life cycle (`ledger`, `upkeep`). A listing grants nothing: each file is admitted.

mod address;
mod artifact;
mod error;
mod image;
mod indexes;
mod ledger;
mod listing;
pub(crate) mod preheat;
pub(crate) mod put;
mod reading;
mod registry;
pub(crate) mod replicas;
mod revisions;
mod spelling;
mod sums;
mod upkeep;
mod weights;

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nydus_scheduler::AuthKeys;

use crate::cache::store::Store;
use crate::counters::Metrics;
use crate::documents::Documents;
use crate::origin::{Credential, Listener};
use crate::peers::Peers;
use crate::proxy::Proxy;
use crate::scope::Scopes;
use crate::services::Services;
use crate::settings::Settings;
use crate::sources::catalog::Catalog;
use crate::tasks::Tasks;
use crate::transfer::Driver;
use crate::upstream::Upstreams;
use preheat::order::Worker;

pub(crate) use error::Error;
pub(crate) use listing::Listing;

#[derive(Debug)]
pub(crate) struct Collections {
    driver: Arc<Driver>,
    store: Arc<Store>,
    upstreams: Arc<Upstreams>,
    documents: Arc<Documents>,
    peers: Arc<Peers>,
    scopes: Arc<Scopes>,
    metrics: Arc<Metrics>,
    tasks: Tasks,
    keys: AuthKeys,
    worker: Arc<Worker>,
    proxy: Arc<Proxy>,
    sources: Arc<Catalog>,

    /// The address by which images are named.
    listen: SocketAddr,
    stall: Duration,
    trusts_sums: bool,
    /// The `weights` of each hub.
    weights: HashMap<String, Vec<String>>,
    ledger: Arc<ledger::Ledger>,
    /// The most recently used first.
    listings: Mutex<VecDeque<Arc<Listing>>>,
    logins: artifact::Logins,
    revisions: revisions::Revisions,
    proofs: sums::Proofs,
    uploads: put::Uploads,
    replicas: replicas::Replicas,
}

/// The credential and listener of a request. It stays in memory.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    credential: Credential,
    /// Decides which accounts are lent.
    listener: Listener,
    /// Of the images that it wants; none: this machine's.
    platform: Option<artifact::Platform>,
}

impl Caller {
    /// Images are for pods, so their callers count as [`Listener::Pods`].
    pub(crate) fn new(headers: &http::HeaderMap, listener: Listener) -> Self {
        let mut authorization = headers.get(http::header::AUTHORIZATION).cloned();
        authorization.iter_mut().for_each(|value| value.set_sensitive(true));
        Self { credential: Credential { authorization, ..Credential::default() }, listener, platform: None }
    }

    /// The mirror itself.
    fn node() -> Self {
        Self { credential: Credential::default(), listener: Listener::Node, platform: None }
    }
}

/// Bytes of a long task.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    done: AtomicU64,
    total: AtomicU64,
}

impl Progress {
    /// Returns the bytes that are done, and all.
    pub(crate) fn get(&self) -> (u64, u64) {
        (self.done.load(Ordering::Relaxed), self.total.load(Ordering::Relaxed))
    }

    fn set(&self, (done, total): (u64, u64)) {
        self.done.store(done, Ordering::Relaxed);
        self.total.store(total, Ordering::Relaxed);
    }
}

impl Collections {
    /// Call it before the driver starts, which would evict what the ledger retains.
    pub(crate) async fn new(
        settings: &Settings,
        mut listen: SocketAddr,
        services: &Services,
        proxy: &Arc<Proxy>,
        sources: &Arc<Catalog>,
    ) -> Arc<Self> {
        let store = services.store.clone();
        if listen.ip().is_unspecified() {
            listen.set_ip(std::net::Ipv4Addr::LOCALHOST.into());
        }
        let own = Arc::new(Self {
            ledger: services.tasks.blocking(move || ledger::Ledger::load(store)).await,
            driver: services.driver.clone(),
            store: services.store.clone(),
            upstreams: services.upstreams.clone(),
            documents: services.documents.clone(),
            peers: services.peers.clone(),
            scopes: services.scopes.clone(),
            metrics: services.metrics.clone(),
            tasks: services.tasks.clone(),
            keys: services.keys,
            worker: Worker::new(services),
            proxy: proxy.clone(),
            sources: sources.clone(),
            listen,
            stall: settings.timeouts.stall,
            trusts_sums: settings.trust_peer_sums,
            weights: settings.sources.iter().map(|source| (source.name.clone(), source.weights.clone())).collect(),
            listings: Mutex::default(),
            logins: Default::default(),
            revisions: Default::default(),
            proofs: Default::default(),
            uploads: Default::default(),
            replicas: Default::default(),
        });
        own.scope_records().await;

        own
    }

    pub(crate) fn proxy(&self) -> &Arc<Proxy> {
        &self.proxy
    }
}

/// Parses arbitrary bytes as each thing that callers, registries and peers send about collections. For fuzzing only.
pub(crate) fn read_names(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Some(name) = spelling::plain(&text) {
        assert_eq!(spelling::plain(&spelling::spelled(&name)), Some(name), "the spelling names another repository");
    }
    drop((text.parse::<put::PutId>(), artifact::read_manifest(bytes), put::read_index(bytes)));
}
