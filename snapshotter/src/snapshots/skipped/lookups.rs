//! Searches for signed indexes with the node's keys, and knows whether the index repository fails.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Result;
use nydus_host::sync::lock;
use nydus_host::text;
use nydus_node::index_repository::IndexRepository;
use nydus_node::jobs;
use nydus_node::labels::{self, Labels};
use nydus_node::layout::Layout;
use nydus_node::unconverted::apart::Apart;
use nydus_node::unconverted::manifest::Pulled;
use nydus_node::unconverted::signed::{Artifact, Lookup, TRANSFER_TIMEOUT};
use nydus_node::unconverted::{NotLazy, Options, READ_TIMEOUT, attached, within};
use nydus_registry::Route;
use nydus_registry::registry::Reference;
use tokio::task::JoinHandle;

use super::files::read_layers;
use super::{read_pulled, signers};
use crate::blocking;
use crate::daemons::Daemons;
use crate::meta::Record;
use crate::snapshots::early::Early;
use crate::status::SnapshotError;

/// Between two tries of an index repository that has failed.
const PROBE_PAUSE: Duration = Duration::from_secs(45);

/// A search that has begun before its pull's first Prepare.
type Search = JoinHandle<Result<(Lookup, Result<Artifact>)>>;

#[derive(Debug)]
pub(crate) struct Lookups {
    pub(crate) options: Options,
    searches: Early<Search>,
    layout: Layout,
    daemons: Daemons,
    /// When the index repository has last failed, unless it has answered since.
    index_failure: Mutex<Option<Instant>>,
}

impl Lookups {
    pub(crate) fn new(options: Options, layout: Layout, daemons: Daemons) -> Self {
        Self {
            options,
            searches: Early::new(daemons.routes().clone()),
            layout,
            daemons,
            index_failure: Mutex::default(),
        }
    }

    pub(crate) fn search_early(self: &Arc<Self>, labels: &Labels, pulled: Pulled) {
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
    pub(crate) async fn for_pull(&self, labels: &Labels) -> Result<(Lookup, Option<Result<Artifact>>)> {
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
    pub(crate) async fn along(&self, route: Route) -> Result<Lookup> {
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

    pub(crate) fn note_index_failure(&self) {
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

    /// Returns the IDs of the keys on which a skipped layer rests, and which the node no longer has. Blocks.
    pub(crate) fn removed_keys(&self, id: u64) -> Result<Vec<String>, SnapshotError> {
        signers::removed(&self.layout, id, &self.options.keys())
    }

    /// Whether the node's current keys have also signed the indexes of a layer whose key was removed. The layer then
    /// rests on those keys.
    pub(crate) async fn is_signed_again(&self, record: &Record) -> bool {
        let renew = async {
            let route = self.daemons.routes().route(record, within(READ_TIMEOUT)).await?;
            signers::renew(&self.layout, record, &self.along(route).await?).await
        };
        let image = record.labels.get(labels::IMAGE_REF);
        let log = |error: &anyhow::Error| {
            tracing::info!(
                image,
                reason = text::report(&**error),
                "no current key has signed a layer of a removed key"
            );
        };
        Box::pin(renew).await.inspect_err(log).is_ok()
    }

    /// Whether the lazy `base` was skipped by a signature, for an image of this repository. Blocks.
    pub(crate) fn is_signed_base_of(&self, image: &Reference, base: &Record) -> Result<bool, SnapshotError> {
        let is_own = labels::reference(&base.labels).is_some_and(|own| own.name() == image.name());
        Ok(is_own && labels::is_skipped(&base.labels) && !signers::removed(&self.layout, base.id, &[])?.is_empty())
    }

    /// Fails unless the image with these labels would be lazy on a node without its `base`, which was skipped for
    /// another image.
    pub(crate) async fn check_lazy_alone(
        &self,
        labels: &Labels,
        image: &Reference,
        base: &Record,
    ) -> Result<(), NotLazy> {
        if self.options.cluster_index && labels::is_skipped(&base.labels) {
            let layers = read_layers(&self.layout, base).await?;
            // The indexes of other nodes serve every image that has their layers.
            let mut claims = layers.iter().flat_map(|layer| &layer.claim);
            if claims.any(|claim| claim.signer.is_some()) {
                return Ok(());
            }
        }

        // Otherwise the image needs a signed index or an attached Nydus image of its own.
        let pulled = read_pulled(&self.daemons, labels).await?;
        let route = self
            .daemons
            .routes()
            .route_for_pull(labels, within(READ_TIMEOUT))
            .await?;
        let mut reason = NotLazy::Off;
        if self.options.uses_signatures() {
            let lookup = self.along(route.clone()).await?;
            let Err(error) = Box::pin(lookup.find(&pulled)).await else {
                return Ok(());
            };
            reason = error.into();
        }
        let attached = Box::pin(attached::find(&self.options, &route, &pulled, image)).await?;
        attached.map(drop).ok_or(reason)
    }

    async fn open_apart(&self, repository: &IndexRepository) -> Result<Apart> {
        let routes = self.daemons.routes();
        let opening = routes.route_to_indexes(repository.clone(), within(TRANSFER_TIMEOUT));
        Apart::open(repository, opening).await
    }
}
