//! Collections: the files at a URL, such as a model, an OCI artifact, a folder of a bucket, or what a caller has put.
//!
//! A [`listing`] names each file's object and origin, so the ordinary download path reads it.
//! A listing grants nothing: each file is admitted.

pub(crate) mod address;
pub(crate) mod artifact;
pub(crate) mod choice;
mod error;
pub(crate) mod ledger;
pub(crate) mod lister;
pub(crate) mod listing;
mod omissions;
pub(crate) mod providers;
pub(crate) mod put;
pub(crate) mod reading;
mod removals;
pub(crate) mod revisions;
pub(crate) mod spelling;
mod weights;
pub(crate) mod writing;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nydus_backend_core::origin::{Credential, Listener, secret_header};
use nydus_backend_core::proxy::Proxy;
use nydus_backend_core::proxy::logins::Logins;
use nydus_backend_core::services::Services;
use nydus_backend_core::settings::Settings;
use nydus_control::socket::collections::HUB_AUTHORIZATION;

use crate::sources::Failure;
use crate::sources::catalog::Catalog;
use address::Addresses;
use artifact::Artifacts;
pub(crate) use error::Error;
use ledger::Ledger;
use lister::Lister;
use providers::Providers;
use reading::Reader;
use revisions::Revisions;
use writing::Writer;

/// What models, puts, pins, preheat and unconverted images are built from. Each keeps the parts that it uses.
#[derive(Debug, Clone)]
pub(crate) struct Collections {
    pub(crate) addresses: Arc<Addresses>,
    pub(crate) lister: Arc<Lister>,
    pub(crate) reader: Arc<Reader>,
    pub(crate) writer: Arc<Writer>,
    pub(crate) ledger: Arc<Ledger>,
    pub(crate) revisions: Arc<Revisions>,
    pub(crate) providers: Arc<Providers>,
}

impl Collections {
    /// Loads the ledger, which records pins and uploads, and builds the components that list, read and write files.
    ///
    /// Call it before the upkeep starts, which would evict what the ledger retains.
    pub(crate) async fn open(
        services: &Services,
        settings: &Settings,
        listen: SocketAddr,
        proxy: &Arc<Proxy>,
        catalog: &Arc<Catalog>,
        logins: &Arc<Logins>,
    ) -> Self {
        let store = services.store.clone();
        let tasks = services.tasks.clone();
        let ledger = services.tasks.blocking(move || Ledger::load(store, tasks)).await;
        let addresses = Addresses::new(proxy, catalog, listen);
        let reader = Reader::new(services, proxy, catalog, logins, settings.timeouts.stall);
        let artifacts = Artifacts::new(services, proxy, logins, &reader);
        let revisions = Revisions::new(services);
        let lister = Lister::new(&addresses, catalog, &artifacts, &reader, &ledger, &revisions, settings);
        let providers = Providers::new(&addresses);
        Self {
            addresses,
            lister,
            reader,
            writer: Writer::new(services),
            ledger,
            revisions,
            providers,
        }
    }
}

/// The credential and listener of a request. It stays in memory.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    pub(crate) credential: Credential,
    /// Decides which accounts are lent.
    listener: Listener,
    /// Its `Authorization` if it has no other, and names a hub.
    for_hubs: Option<http::HeaderValue>,
    /// Of the images that it wants; none: this machine's.
    pub(crate) platform: Option<artifact::Platform>,
}

impl Caller {
    /// Images are for pods, so their callers count as [`Listener::Pods`].
    pub(crate) fn new(headers: &http::HeaderMap, listener: Listener) -> Self {
        let credential = Credential {
            authorization: secret_header(headers, http::header::AUTHORIZATION),
            ..Credential::default()
        };
        Self {
            credential,
            listener,
            for_hubs: secret_header(headers, HUB_AUTHORIZATION),
            platform: None,
        }
    }

    /// The mirror itself.
    pub(crate) fn node() -> Self {
        Self::new(&http::HeaderMap::new(), Listener::Node)
    }

    /// Returns what the caller presents to a source.
    fn credential_for(&self, catalog: &Catalog, source: &str) -> Result<Credential, Failure> {
        catalog.credential(source, &self.credential, self.listener)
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

    pub(crate) fn set(&self, (done, total): (u64, u64)) {
        self.done.store(done, Ordering::Relaxed);
        self.total.store(total, Ordering::Relaxed);
    }
}

/// Parses arbitrary bytes as each thing that callers, registries and peers send about collections. For fuzzing only.
pub(crate) fn read_names(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Some(name) = spelling::plain(&text) {
        assert_eq!(
            spelling::plain(&spelling::spelled(&name)),
            Some(name),
            "the spelling names another repository"
        );
    }
    drop((
        text.parse::<put::PutId>(),
        artifact::read_manifest(bytes),
        put::read_index(bytes),
    ));
}
