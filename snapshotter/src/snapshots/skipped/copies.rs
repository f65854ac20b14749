//! The places from which the snapshotter can read a skipped layer whole. They are those that nydusd has.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use nydus_control::timeouts::RUNTIME_REQUEST;
use nydus_host::text;
use nydus_node::unconverted::layers::Layer;
use nydus_rafs::BlobId;
use nydus_registry::{Route, Urgency};

use super::builder::{Builder, Built, Input};
use crate::snapshots::fetcher::{Pace, Transfer};

/// For finding out whether a source still has a layer, before the next is tried.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// A layer's blob, or another that an image names for its diff ID. The reader checks digest and diff ID.
#[derive(Clone)]
pub(super) struct LayerCopy {
    pub(super) route: Route,
    pub(super) digest: String,
    pub(super) size: u64,
}

impl LayerCopy {
    pub(super) fn transfer(&self, urgency: Urgency) -> Result<Transfer> {
        Ok(Transfer {
            pace: Pace { urgency, rate: 0 },
            ..Transfer::awaited(&self.route, self.digest.parse()?, self.size)
        })
    }
}

/// Asks sources whether they have a layer.
pub(super) struct Finder {
    limit: Duration,
    has_timed_out: AtomicBool,
}

impl Finder {
    /// For the first round, in which a silent source must not hold up the others.
    pub(super) fn brief() -> Self {
        Self {
            limit: LOOKUP_TIMEOUT,
            has_timed_out: false.into(),
        }
    }

    /// For the last round, when only slow sources are left.
    pub(super) fn patient() -> Self {
        Self {
            limit: RUNTIME_REQUEST,
            ..Self::brief()
        }
    }

    /// Whether a source was passed over only because it was slow.
    pub(super) fn has_timed_out(&self) -> bool {
        self.has_timed_out.load(Ordering::Relaxed)
    }

    /// Fails unless `route` has the blob.
    pub(super) async fn at(&self, route: Route, digest: String) -> Result<LayerCopy> {
        let size = tokio::time::timeout(self.limit, route.size(&digest.parse()?)).await;
        self.has_timed_out.fetch_or(size.is_err(), Ordering::Relaxed);
        let size = size.with_context(|| format!("{} has not answered in time", route.place()))??;
        Ok(LayerCopy { route, digest, size })
    }

    /// Returns the blob at each alternative of `route`, because one that sends wrong bytes must not block the others;
    /// then its equivalents.
    pub(super) async fn others(&self, route: &Route, digest: &str) -> Result<Vec<LayerCopy>> {
        let blob: BlobId = digest.parse()?;
        let routes = route
            .other_routes(&blob, tokio::time::Instant::now() + self.limit)
            .await;
        let same = join_all(routes.into_iter().map(|route| self.at(route, digest.to_owned())));
        let sources = route.equivalents(&blob).into_iter();
        let equivalent =
            join_all(sources.map(|source| async move { self.at(source.route().await?, source.layer.blob).await }));
        let (same, equivalent) = tokio::join!(same, equivalent);
        let log =
            |error: &anyhow::Error| tracing::debug!(digest, error = text::report(&**error), "a source lacks a layer");
        let copies = same.into_iter().chain(equivalent);
        Ok(copies.filter_map(|copy| copy.inspect_err(log).ok()).collect())
    }
}

/// The index to build of a layer.
pub(super) struct IndexJob<'j> {
    pub(super) layer: &'j Layer,
    pub(super) urgency: Urgency,
    pub(super) output: &'j Path,
    /// An index to compare it with.
    pub(super) other: Option<&'j Path>,
}

impl Builder {
    /// Builds a layer's index from the first source that delivers the right bytes. `unlisted` is a source that `route`
    /// cannot know yet.
    pub(super) async fn index_any_copy(
        &self,
        job: &IndexJob<'_>,
        route: &Route,
        unlisted: Option<LayerCopy>,
    ) -> Result<Built> {
        let brief = Finder::brief();
        match self.index_found_copy(job, route, unlisted, &brief).await {
            Err(_) if brief.has_timed_out() => self.index_found_copy(job, route, None, &Finder::patient()).await,
            outcome => outcome,
        }
    }

    /// The same with the sources that `finder` finds.
    async fn index_found_copy(
        &self,
        job: &IndexJob<'_>,
        route: &Route,
        unlisted: Option<LayerCopy>,
        finder: &Finder,
    ) -> Result<Built> {
        let digest = &job.layer.digest;
        let mut outcome = match finder.at(route.clone(), digest.clone()).await {
            Ok(own) => self.index_copy(job, &own).await,
            Err(error) => Err(error),
        };
        if outcome.is_err() {
            for copy in unlisted.into_iter().chain(finder.others(route, digest).await?) {
                let Err(error) = &outcome else { break };
                tracing::info!(
                    layer = digest,
                    error = text::report(&**error),
                    next = copy.route.place(),
                    "trying another source"
                );
                outcome = self.index_copy(job, &copy).await;
            }
        }
        outcome
    }

    async fn index_copy(&self, job: &IndexJob<'_>, copy: &LayerCopy) -> Result<Built> {
        let LayerCopy { route, digest, .. } = copy;
        let is_equivalent = *digest != job.layer.digest;
        if is_equivalent {
            let magic = route
                .read(&digest.parse()?, 0..GZIP_MAGIC.len() as u64, job.urgency)
                .await?;
            ensure!(magic[..] == GZIP_MAGIC, "sha256:{digest} is not gzip");
        }
        let built = self
            .build(Input::Blob(copy, job.urgency), job.output, job.other)
            .await?;
        ensure!(built.layer == *digest, "sha256:{digest} has arrived damaged");
        ensure!(
            !is_equivalent || built.require_index()? == job.layer.diff_id,
            "sha256:{digest} does not match its diff ID"
        );
        Ok(built)
    }
}
