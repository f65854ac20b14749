//! Prepares the searches for signed indexes, and knows whether the index repository fails.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Result;
use nydus_host::sync::lock;
use nydus_host::text;
use nydus_registry::Route;
use tokio::task::JoinHandle;

use super::apart::Apart;
use super::manifest::Pulled;
use super::signed::{Artifact, Lookup, TRANSFER_TIMEOUT};
use super::{Options, READ_TIMEOUT, within};
use crate::daemons::Daemons;
use crate::daemons::index_repository::IndexRepository;
use crate::labels::Labels;
use crate::snapshots::early::Early;
use crate::{blocking, jobs};

/// Between two tries of an index repository that has failed.
const PROBE_PAUSE: Duration = Duration::from_secs(45);

/// A search that has begun before its pull's first Prepare.
type Search = JoinHandle<Result<(Lookup, Result<Artifact>)>>;

#[derive(Debug)]
pub(crate) struct Lookups {
    pub(super) options: Options,
    searches: Early<Search>,
    daemons: Daemons,
    /// When the index repository has last failed, unless it has answered since.
    index_failure: Mutex<Option<Instant>>,
}

impl Lookups {
    pub(super) fn new(options: Options, daemons: Daemons) -> Self {
        Self {
            options,
            searches: Early::new(daemons.routes().clone()),
            daemons,
            index_failure: Mutex::default(),
        }
    }

    pub(super) fn search_early(self: &Arc<Self>, labels: &Labels, pulled: Pulled) {
        let this = self.clone();
        let own = labels.clone();
        let search = async move {
            let lookup = this.open(&own).await?;
            let found = Box::pin(lookup.find_artifact(&pulled)).await;
            Ok((lookup, found))
        };
        self.searches.begin(labels, || jobs::spawn(search));
    }

    /// Returns the lookup for the pull with these labels, and the outcome of its early search if it has had one. It then
    /// goes on with the connections and tokens of that.
    pub(super) async fn for_pull(&self, labels: &Labels) -> Result<(Lookup, Option<Result<Artifact>>)> {
        let Some(search) = self.searches.take(labels) else {
            return Ok((self.open(labels).await?, None));
        };
        let deadline = tokio::time::Instant::now() + READ_TIMEOUT;
        let (mut lookup, found) = search.await??;
        lookup.deadline = deadline;
        if let Some(apart) = &mut lookup.apart {
            apart.deadline = deadline;
        }
        Ok((lookup, Some(found)))
    }

    async fn open(&self, labels: &Labels) -> Result<Lookup> {
        let route = self.daemons.routes().route_for_pull(labels, within(TRANSFER_TIMEOUT));
        self.along(route.await?).await
    }

    /// Prepares the search for the artifact of the image that `route` leads to.
    pub(super) async fn along(&self, route: Route) -> Result<Lookup> {
        let options = self.options.clone();
        let keys = blocking::run(move || Ok(options.keys())).await?;
        let mut apart = None;
        if let Some(repository) = &self.options.index_repository {
            // The image may have an artifact of its own.
            let warn = |error: &anyhow::Error| {
                tracing::warn!(error = text::report(&**error), "cannot open the index repository");
                self.note_index_failure();
            };
            apart = self.open_apart(repository).await.inspect_err(warn).ok();
        }
        Ok(Lookup::new(&self.options, keys, route, apart))
    }

    pub(super) fn note_index_failure(&self) {
        *lock(&self.index_failure) = Some(Instant::now());
    }

    /// Whether the index repository has failed a pull, and fails still.
    pub(crate) async fn lacks_index_repository(&self) -> bool {
        let failure = *lock(&self.index_failure);
        let Some((failed, repository)) = failure.zip(self.options.index_repository.as_ref()) else {
            return false;
        };
        if failed.elapsed() < PROBE_PAUSE {
            return true;
        }
        let probe = async { self.open_apart(repository).await?.probe().await };
        let fails = probe.await.is_err();
        *lock(&self.index_failure) = fails.then(Instant::now);
        fails
    }

    async fn open_apart(&self, repository: &IndexRepository) -> Result<Apart> {
        let routes = self.daemons.routes();
        let opening = routes.route_to_indexes(repository.clone(), within(TRANSFER_TIMEOUT));
        Apart::open(repository, opening).await
    }
}
