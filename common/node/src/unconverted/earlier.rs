//! Finds signed indexes for the lower layers of an image that has no artifact yet, in those of its other versions.

use std::cmp::Reverse;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::future::{Either, join_all, select, try_join_all};
use nydus_host::text;
use nydus_rafs::Digest;
use nydus_registry::Route;
use nydus_registry::image::{Manifest, host_architecture};
use nydus_registry::registry::Reference;
use nydus_registry::route::Hint;
use nydus_registry::signed_index::related::{Release, landmarks};
use nydus_registry::signed_index::{Blob, image_of};
use tokio::time::{Instant, timeout_at};

use super::apart::Apart;
use super::layers::Layer;
use super::manifest::Pulled;
use super::signed::{Artifact, Lookup, MAX_TAGS, Signed, signed};
use super::{MIN_REMAINING, NotLazy, READ_TIMEOUT};
use crate::jobs;

/// For the cluster's answer. It leaves the rest of the lookup's time to the search.
const PEER_TIMEOUT: Duration = Duration::from_millis(1500);

impl Lookup {
    /// Returns what [`Self::finish`] does, or else the lowest layers that other versions have signed. Without enough of
    /// those, it fails as that does.
    pub async fn find_lowest(
        &self,
        early: Option<Result<Artifact>>,
        pulled: &Pulled,
        image: &Reference,
    ) -> Result<(Signed, Option<&Apart>)> {
        let unsigned = match self.finish(early, pulled).await {
            Ok(found) => return Ok(found),
            Err(error) => error,
        };
        let is_absent = match unsigned.downcast_ref() {
            Some(NotLazy::Unsigned | NotLazy::NotIndexed(_) | NotLazy::OtherKey(_)) => true,
            // Tags may lead to what is needed although the index repository or the list of referrers fails.
            Some(NotLazy::Failed(_) | NotLazy::IndexRepository(..)) => Instant::now() < self.deadline,
            _ => false,
        };
        if !is_absent || pulled.remaining(pulled.layers.len()) < MIN_REMAINING {
            return Err(unsigned);
        }

        let release = Release {
            name: image,
            architecture: host_architecture(),
            layers: blobs(&pulled.layers),
            keys: &self.keys[..self.keys.len().min(MAX_TAGS)],
        };
        let beside = pin!(async {
            let signed = self.lowest_of(self.beside(&release), &release, pulled).await?;
            anyhow::Ok(signed.map(|signed| (signed, None)))
        });
        let apart = pin!(async {
            let Some(apart) = &self.apart else { return Ok(None) };
            let signed = self.lowest_of(tagged(&apart.route, &release), &release, pulled).await?;
            Ok(signed.map(|signed| (signed.apart(), Some(apart))))
        });
        let outcomes = match select(beside, apart).await {
            Either::Left((Ok(Some(found)), _)) | Either::Right((Ok(Some(found)), _)) => return Ok(found),
            Either::Left((first, other)) => (first, other.await),
            Either::Right((first, other)) => (first, other.await),
        };
        match outcomes {
            (_, Ok(Some(found))) => Ok(found),
            (Err(error), _) | (_, Err(error)) if !unsigned.downcast_ref().is_some_and(NotLazy::is_fault) => {
                let cause = text::report(&*error);
                let why = format!("{unsigned}; the search among its other versions has failed: {cause}");
                Err(NotLazy::Failed(why).into())
            }
            _ => Err(unsigned),
        }
    }

    /// Returns the lowest layers that the artifacts of a `search` have signed, if they are worth skipping.
    async fn lowest_of(
        &self,
        search: impl Future<Output = Result<Vec<Bytes>>>,
        release: &Release<'_>,
        pulled: &Pulled,
    ) -> Result<Option<Signed>> {
        // A search that ends at the deadline by itself keeps what it has found.
        let searched = timeout_at(self.deadline, search).await.unwrap_or(Ok(Vec::new()))?;
        let parse = |bytes: Bytes| Some((serde_json::from_slice::<Manifest>(&bytes).ok()?, bytes));
        let mut artifacts = Vec::from_iter(searched.into_iter().filter_map(parse));
        artifacts.sort_by_cached_key(|(artifact, _)| Reverse(release.bytes_signed_by(artifact)));

        let by_any = |layer| {
            artifacts
                .iter()
                .find_map(|(artifact, _)| signed(layer, artifact, &self.keys).ok())
        };
        let layers = Vec::from_iter(pulled.layers.iter().map_while(by_any));
        // The start of the version with the most layers in common is the likeliest.
        let nearest = artifacts
            .first()
            .filter(|_| pulled.remaining(layers.len()) >= MIN_REMAINING);
        ensure!(
            nearest.is_some() || Instant::now() < self.deadline,
            "it has not ended within {READ_TIMEOUT:?}"
        );
        Ok(nearest.map(|(nearest, bytes)| {
            let mut signed = Signed::new(layers, nearest, bytes.clone(), image_of(nearest), &self.keys);
            signed.is_of_other_version = true;
            signed
        }))
    }

    /// Returns the artifacts in the image's own repository: those that nodes have used, or else those of a search.
    async fn beside(&self, release: &Release<'_>) -> Result<Vec<Bytes>> {
        if !self.searches_beside {
            return Ok(Vec::new());
        }
        let known = pin!(self.known_to_cluster(release));
        let search = pin!(self.route.related_artifacts(release, self.deadline));
        match select(known, search).await {
            Either::Left((Some(known), _)) => Ok(known),
            Either::Left((None, search)) => Ok(search.await?.unwrap_or_default()),
            // An ordinary pull must not wait for a peer.
            Either::Right((Ok(None), _)) => Ok(Vec::new()),
            Either::Right((found, known)) => match known.await {
                Some(known) => Ok(known),
                None => Ok(found?.unwrap_or_default()),
            },
        }
    }

    /// Returns `None` if no node has used an artifact with the image's lowest layer, or the mirror is not Shoal's.
    async fn known_to_cluster(&self, release: &Release<'_>) -> Option<Vec<Bytes>> {
        let ask = async |layer: Digest| self.route.hint(Hint::Artifact, &layer.into()).await;
        let answers = join_all(landmarks(&release.layers).into_iter().map(ask));
        let answers = timeout_at(self.deadline.min(Instant::now() + PEER_TIMEOUT), answers).await;
        let mut known = Vec::from_iter(answers.ok()?.into_iter().flatten().flatten());
        known.retain(|bytes| serde_json::from_slice(bytes).is_ok_and(|it| release.bytes_signed_by(&it) > 0));
        Some(known).filter(|known| !known.is_empty())
    }

    /// Tells the cluster of an artifact beside an image, which no tag may lead to.
    pub fn share(&self, layers: &[Layer], artifact: &Bytes) {
        for layer in landmarks(&blobs(layers)) {
            let route = self.route.clone();
            let artifact = artifact.clone();
            let deadline = self.deadline + super::signed::TRANSFER_TIMEOUT;
            jobs::spawn(async move {
                let outcome = timeout_at(deadline, route.share_hint(Hint::Artifact, &layer.into(), artifact)).await;
                tracing::debug!(?outcome, "artifact sent to the mirror");
            });
        }
    }
}

/// Returns the artifacts that the index repository has under the tags of an image's layers.
async fn tagged(route: &Route, release: &Release<'_>) -> Result<Vec<Bytes>> {
    let tags = release.layer_tags();
    let found = try_join_all(Vec::from_iter(tags.iter().map(|tag| route.signed_index(tag)))).await?;
    Ok(found.into_iter().flatten().map(|artifact| artifact.bytes).collect())
}

fn blobs(layers: &[Layer]) -> Vec<Blob> {
    let blob = |layer: &Layer| {
        Some(Blob {
            digest: layer.digest.parse().ok()?,
            size: layer.size,
        })
    };
    layers.iter().map_while(blob).collect()
}
