//! Opens the lower half of the mirror: cache, documents, upstreams and the driver.

use std::sync::Arc;

use nydus_scheduler::AuthKeys;

use crate::cache::store::Store;
use crate::cluster::identity::Identity;
use crate::counters::Metrics;
use crate::documents::Documents;
use crate::names::Names;
use crate::peers::Peers;
use crate::scope::Scopes;
use crate::settings::{PrepareError, Settings};
use crate::tasks::Tasks;
use crate::totals::Totals;
use crate::transfer::Driver;
use crate::upstream::links::Links;
use crate::upstream::{OtherOrigin, Upstreams};

/// What all sources of a node use.
#[derive(Debug, Clone)]
pub struct Facilities {
    pub documents: Arc<Documents>,
    pub peers: Arc<Peers>,
    pub scopes: Arc<Scopes>,
    pub metrics: Arc<Metrics>,
    pub tasks: Tasks,
    pub keys: AuthKeys,
}

/// What front ends and features are built from. Each keeps the parts that it uses.
#[derive(Debug, Clone)]
pub struct Services {
    pub driver: Arc<Driver>,
    pub store: Arc<Store>,
    pub upstreams: Arc<Upstreams>,
    pub documents: Arc<Documents>,
    pub names: Arc<Names>,
    pub(crate) totals: Arc<Totals>,
    pub peers: Arc<Peers>,
    pub scopes: Arc<Scopes>,
    pub metrics: Arc<Metrics>,
    pub tasks: Tasks,
    pub keys: AuthKeys,
}

impl Services {
    /// Builds the services that all front ends share, and loads cached metadata and display names. Opens no connection.
    pub async fn open(
        settings: &Settings,
        store: Arc<Store>,
        links: Links,
        identity: Option<Arc<Identity>>,
        metrics: Arc<Metrics>,
        keys: AuthKeys,
        open_sources: impl FnOnce(&Links, &Facilities) -> Result<Vec<Arc<dyn OtherOrigin>>, PrepareError>,
    ) -> Result<Self, PrepareError> {
        let tasks = Tasks::default();
        let scopes = Arc::new(Scopes::new(settings));
        let peers = Peers::new(identity, settings.decisions().trust);

        let documents = Documents::new(store.clone(), peers.clone(), tasks.clone());
        let loading = documents.clone();
        tasks.blocking(move || loading.disk().load()).await;
        let names = Arc::new(Names::default());
        names.load(&documents).await;
        let totals = Totals::load(metrics.clone(), documents.clone()).await;

        let shared = Facilities {
            peers: peers.clone(),
            documents: documents.clone(),
            scopes: scopes.clone(),
            metrics: metrics.clone(),
            tasks: tasks.clone(),
            keys,
        };
        let sources = open_sources(&links, &shared)?;
        let upstreams = Upstreams::new(
            settings,
            links,
            &sources,
            metrics.clone(),
            store.clone(),
            tasks.jobs().clone(),
        );
        let driver = Driver::new(
            settings,
            store.clone(),
            upstreams.clone(),
            peers.clone(),
            scopes.clone(),
            metrics.clone(),
            tasks.clone(),
        );
        Ok(Self {
            driver,
            store,
            upstreams,
            documents,
            names,
            totals,
            peers,
            scopes,
            metrics,
            tasks,
            keys,
        })
    }

    /// Stores what was served until `end`, then ends all tasks and closes the cache.
    pub async fn close(&self, end: tokio::time::Instant) {
        self.names.save(&self.documents).await;
        self.totals.save().await;
        self.driver.finish(end).await;
        self.tasks.stop().await;
        self.store.close();
    }
}
