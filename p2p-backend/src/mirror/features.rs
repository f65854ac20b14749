//! Builds the upper half of the mirror, and gives it its peer routes and its periodic work.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use nydus_backend_core::cluster::PeerRoutes;
use nydus_backend_core::documents;
use nydus_backend_core::documents::Documents;
use nydus_backend_core::orders::{DEMAND, ORDER, Worker};
use nydus_backend_core::proxy::Proxy;
use nydus_backend_core::proxy::logins::Logins;
use nydus_backend_core::proxy::request::RequestParser;
use nydus_backend_core::services::Services;
use nydus_backend_core::settings::Settings;
use nydus_backend_core::status;
use nydus_backend_core::status::Status;
use nydus_backend_core::status::registries::Registries;
use nydus_backend_core::tasks::Tasks;
use nydus_backend_core::transfer::{leftovers, refutation};
use nydus_control::jobs::idle;

use super::hosts::HostsFile;
use crate::collections::Collections;
use crate::layers::indexes::Indexes;
use crate::models::Models;
use crate::models::registry::ModelRegistry;
use crate::pins::Pins;
use crate::preheat::Preheater;
use crate::puts::replicas::{KEEP, Replicas};
use crate::puts::{Puts, SWEEP_INTERVAL};
use crate::sources::catalog::Catalog;
use crate::sources::hub::shortcut;
use crate::sources::source::Source;

/// What is done for each record of the ledger, again and again.
#[derive(Clone, Copy)]
enum Duty {
    /// Ends what has expired.
    Expire,
    /// Follows pending proofs, and replaces lost replicas.
    Repair,
    /// Fetches missing blobs, and deletes stray ones.
    Refill,
}

impl Duty {
    fn interval(self) -> Duration {
        match self {
            Self::Expire => Duration::from_secs(1),
            Self::Repair => Duration::from_secs(5),
            Self::Refill => SWEEP_INTERVAL,
        }
    }
}

/// All that answers callers, peers and the operator.
#[derive(Debug)]
pub(super) struct Features {
    pub(super) hosts: Arc<HostsFile>,
    sources: Arc<[Arc<Source>]>,
    pub(super) proxy: Arc<Proxy>,
    pub(super) catalog: Arc<Catalog>,
    pub(super) logins: Arc<Logins>,
    pub(super) collections: Collections,
    pub(super) models: Arc<Models>,
    pub(super) registry: Arc<ModelRegistry>,
    pub(super) replicas: Arc<Replicas>,
    pub(super) puts: Arc<Puts>,
    pub(super) pins: Arc<Pins>,
    pub(super) worker: Arc<Worker>,
    pub(super) preheater: Arc<Preheater>,
    pub(super) indexes: Arc<Indexes>,
    pub(super) status: Arc<Status>,
}

impl Features {
    /// Builds the components that answer callers, peers and the operator. `listen` is the bound address for requests.
    pub(super) async fn open(
        services: &Services,
        sources: Arc<[Arc<Source>]>,
        settings: &Settings,
        parser: RequestParser,
        listen: SocketAddr,
    ) -> Arc<Self> {
        let proxy = Proxy::new(services, settings, parser);
        let registries = Arc::new(Registries::new(proxy.clone(), services.metrics.clone(), listen));
        let hosts = HostsFile::open(services, &settings.data_dir, registries.clone());
        let catalog = Catalog::new(services, &sources, settings);
        let logins = Logins::new(services);
        let collections = Collections::open(services, settings, listen, &proxy, &catalog, &logins).await;
        let models = Models::new(services, &collections, settings.trust_peer_sums);
        let registry = ModelRegistry::new(services, &collections, &proxy, &catalog, &models);
        let replicas = Replicas::new(services, &collections);
        let puts = Puts::new(services, &collections, &replicas);
        let pins = Pins::new(services, &collections, &replicas);
        let worker = Worker::new(services);
        let preheater = Preheater::new(services, &collections, &proxy, &catalog, &worker);
        let indexes = Indexes::new(services, &collections, &proxy);
        let status = Status::new(services, &proxy, registries);

        // The cache name of a blob depends on the configuration, which may have changed since it was pinned.
        pins.scope_records().await;
        Arc::new(Self {
            hosts,
            sources,
            proxy,
            catalog,
            logins,
            collections,
            models,
            registry,
            replicas,
            puts,
            pins,
            worker,
            preheater,
            indexes,
            status,
        })
    }

    pub(super) fn peer_routes(&self, services: &Services) -> PeerRoutes {
        PeerRoutes::default()
            .with(documents::GET, &services.documents, Documents::answer_get)
            .with(documents::OFFER, &services.documents, Documents::answer_offer)
            .with(shortcut::LOCATE, &self.sources, shortcut::answer_peer)
            .with(refutation::REFUTED, &services.driver, refutation::answer_peer)
            .with(leftovers::LEFTOVERS, &services.driver, leftovers::answer_peer)
            .with(KEEP, &self.replicas, Replicas::answer_peer)
            .with(ORDER, &self.worker, Worker::answer_order)
            .with(DEMAND, &self.worker, Worker::answer_demand)
            .with(status::SUMMARY, &self.status, Status::answer_peer)
    }

    pub(super) fn start(self: &Arc<Self>, tasks: &Tasks) {
        for duty in [Duty::Expire, Duty::Repair, Duty::Refill] {
            tasks.spawn(self.clone().repeat(duty, tasks.clone()));
        }
        tasks.spawn_service(self.status.clone().tend());
        tasks.spawn_service(self.replicas.clone().follow_removals());
    }

    /// Performs one maintenance duty at its interval, for every record of the ledger. Never returns.
    async fn repeat(self: Arc<Self>, duty: Duty, tasks: Tasks) {
        // A record that keeps failing is logged only once.
        let mut failing = HashSet::new();
        loop {
            idle(tokio::time::sleep(duty.interval())).await;
            for record in self.collections.ledger.records() {
                let done = match duty {
                    Duty::Expire => self.pins.expire(&record).await,
                    // An image that was made from a peer's checksums has yet to be verified on this node.
                    Duty::Repair if record.awaits_proof() => Box::pin(self.models.follow_claim(&record.url)).await,
                    Duty::Repair => Box::pin(self.replicas.repair(&record)).await,
                    Duty::Refill => Box::pin(self.pins.refill(&record)).await,
                };
                match done {
                    Ok(()) => drop(failing.remove(&record.url)),
                    Err(error) if failing.insert(record.url.clone()) => {
                        tracing::warn!(
                            url = record.url,
                            %error,
                            "could not look after pinned, uploaded or unchecked data; retrying"
                        );
                    }
                    Err(_) => {}
                }
            }
            match duty {
                Duty::Expire => {
                    self.puts.end_idle_uploads();
                    let ledger = self.collections.ledger.clone();
                    // Blobs whose reservation was dropped can be evicted again. Live reservations stay.
                    tasks.blocking(move || ledger.release_reservations()).await;
                }
                Duty::Repair => {}
                // The sweep deletes uploaded blobs that no record names, such as those of broken uploads.
                Duty::Refill => self.puts.sweep().await,
            }
        }
    }
}
