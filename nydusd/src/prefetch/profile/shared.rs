//! Exchanges profiles with the cluster, through the mirror.

use std::sync::Arc;
use std::time::Duration;

use nydus_rafs::BlobId;
use nydus_rafs::profile::{decode, encode, with_run};
use nydus_registry::Route;
use nydus_registry::route::Hint;

use super::{Profiles, Run};
use crate::fetch::blocking;
use crate::prefetch::Image;

/// For one exchange. No start waits for it.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The profile of one repository in the cluster.
#[derive(Debug)]
pub(crate) struct SharedProfile {
    route: Route,
    /// Authorizes the requests.
    blob: BlobId,
}

impl SharedProfile {
    pub(crate) fn of(image: &Image) -> Option<Self> {
        Some(Self {
            route: image.route.clone(),
            blob: image.blobs.first()?.id().clone(),
        })
    }

    /// Returns the runs, and the blob that has authorized the request. Returns `None` unless there is a mirror that
    /// shares profiles.
    async fn runs(&self) -> Option<(Vec<Run>, BlobId)> {
        // Recompressed chunks may be in an index repository. The image's own has the layer that they were made from.
        let equivalents = self.route.equivalents(&self.blob);
        let own = equivalents.iter().filter(|source| !source.is_elsewhere);
        let layers = Vec::from_iter(own.filter_map(|source| source.layer.blob.parse().ok()));
        for blob in [self.blob.clone()].into_iter().chain(layers) {
            if let Some(runs) = self.runs_by(&blob).await {
                return Some((runs, blob));
            }
        }
        None
    }

    async fn runs_by(&self, blob: &BlobId) -> Option<Vec<Run>> {
        match tokio::time::timeout(TIMEOUT, self.route.hint(Hint::Profile, blob)).await {
            Ok(Ok(bytes)) => Some(decode(&bytes?).unwrap_or_default()),
            failure => {
                tracing::debug!(?failure, "the mirror has not sent a startup profile");
                None
            }
        }
    }

    /// Adds a run, unless the cluster knows its chunks. Between nodes, the last writer wins.
    pub(crate) async fn add(&self, run: Run) {
        let Some((runs, blob)) = self.runs().await else { return };
        let Some(runs) = with_run(runs, run) else { return };
        let outcome = tokio::time::timeout(
            TIMEOUT,
            self.route.share_hint(Hint::Profile, &blob, encode(&runs).into()),
        )
        .await;
        tracing::debug!(?outcome, "startup profile sent to the mirror");
    }
}

/// Saves the cluster's profile; returns whether it has chunks that were in none here.
pub(crate) async fn learn(image: &Arc<Image>) -> bool {
    let Some((profiles, shared)) = image.profiles().zip(SharedProfile::of(image)) else {
        return false;
    };
    let Some((runs, _)) = shared.runs().await.filter(|(runs, _)| !runs.is_empty()) else {
        return false;
    };
    let repository = image.route.place();
    blocking(move || save(&profiles, &repository, &runs))
        .await
        .unwrap_or(false)
}

fn save(profiles: &Profiles, repository: &str, runs: &[Run]) -> bool {
    let known = profiles.ranks(repository);
    let is_news = runs.iter().flatten().any(|chunk| !known.contains_key(chunk));
    let write = || profiles.save_shared(repository, runs);
    is_news
        && write()
            .inspect_err(|error| tracing::debug!(%error, "cannot save the cluster's startup profile"))
            .is_ok()
}
