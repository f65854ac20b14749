//! Stages the lowest layers of an image for which the cluster has indexes.
//!
//! A lazy image lies below all unpacked layers. So those that are unpacked already are merged too, from their indexes.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::try_join_all;

use super::manifest::Pulled;
use super::stack::{Layer, Staged};
use super::{MIN_REMAINING, PlainImages, READ_TIMEOUT, check_readable};
use crate::labels::{self, Labels};

/// The transfer of an image's indexes may take this long, and a second for each [`MIN_RATE`] bytes.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
const MIN_RATE: u64 = 2 << 20;
/// What remains to download must be this many times larger than the indexes that replace it.
const MIN_SAVING: u64 = 4;

impl PlainImages {
    pub(super) async fn stage_indexed(&self, pulled: &Pulled, labels: &Labels) -> Result<Option<Staged>> {
        if !self.options.cluster_index || pulled.remaining(pulled.plain) < MIN_REMAINING {
            return Ok(None);
        }
        let digests = pulled.layers[..pulled.plain].iter().map(|layer| layer.digest.clone()).collect();
        let reference = labels::reference(labels).context("its labels name no image")?;
        let claims = self.mirror.find_for_pull(digests, reference.registry()).await?;
        // The diff IDs give the chain ID that containerd asks for.
        let claimed = |(layer, claim): (&Layer, Option<_>)| {
            let layer = Layer { claim, ..layer.clone() };
            layer.claim.as_ref().is_some_and(|claim| claim.diff_id == layer.diff_id).then_some(layer)
        };
        let layers: Vec<Layer> = pulled.layers.iter().zip(claims).map_while(claimed).collect();
        let claims: BTreeMap<_, _> = layers.iter().flat_map(|layer| &layer.claim).map(|it| (&it.layer, it)).collect();
        let size: u64 = claims.values().filter(|claim| !claim.is_held).map(|claim| claim.size).sum();
        if pulled.remaining(layers.len()) < MIN_REMAINING.max(size * MIN_SAVING) {
            tracing::debug!(manifest = pulled.digest, indexed = layers.len(), "too few layers have an index");
            return Ok(None);
        }
        self.daemons.start_ahead();
        let staged = Staged::new(&self.tools.scratch, &layers).await?;
        let fetch = async {
            let fetches: Vec<_> =
                claims.values().map(|claim| self.mirror.fetch(claim, staged.index(&claim.layer))).collect();
            let limit = TRANSFER_TIMEOUT + Duration::from_secs(size / MIN_RATE);
            let fetched = tokio::time::timeout(limit, try_join_all(fetches)).await;
            fetched
                .with_context(|| format!("its layer indexes have not arrived within {limit:?}"))?
                .context("fetching a layer index")?;
            self.merge(&layers, staged.path(), &staged.image()).await
        };
        let blobs = claims.keys().copied().cloned().collect();
        let check = async { check_readable(&self.route(labels, None, READ_TIMEOUT).await?, blobs).await };
        tokio::try_join!(fetch, check)?;
        staged.sync().await.map(Some)
    }
}
