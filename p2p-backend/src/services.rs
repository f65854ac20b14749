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
use crate::upstream::Upstreams;
use crate::upstream::links::Links;
use crate::upstream::source::{Facilities, Source};

/// What front ends and features are built from. Each keeps the parts that it uses.
#[derive(Debug, Clone)]
pub(crate) struct Services {
    pub(crate) driver: Arc<Driver>,
    pub(crate) store: Arc<Store>,
    pub(crate) upstreams: Arc<Upstreams>,
    pub(crate) documents: Arc<Documents>,
    pub(crate) names: Arc<Names>,
    pub(crate) totals: Arc<Totals>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) scopes: Arc<Scopes>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) tasks: Tasks,
    pub(crate) keys: AuthKeys,
    /// In the order of the configuration.
    pub(crate) sources: Vec<Arc<Source>>,
}

impl Services {
    /// Builds the services that all front ends share, and loads cached metadata and display names. Opens no connection.
    pub(crate) async fn open(
        settings: &Settings,
        store: Arc<Store>,
        links: Links,
        identity: Option<Arc<Identity>>,
        metrics: Arc<Metrics>,
        keys: AuthKeys,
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
        let source = |entry| Source::new(entry, settings, &links, &shared);
        let sources = settings.sources.iter().map(source).collect::<Result<Vec<_>, _>>()?;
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
            sources,
        })
    }

    /// Stores what was served until `end`, then ends all tasks and closes the cache.
    pub(crate) async fn close(&self, end: tokio::time::Instant) {
        self.names.save(&self.documents).await;
        self.totals.save().await;
        self.driver.finish(end).await;
        self.tasks.stop().await;
        self.store.close();
    }
}
