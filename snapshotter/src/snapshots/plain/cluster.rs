//! Stages the lowest layers of an image for which the cluster has indexes.
//!
//! The layers that are unpacked already need indexes too, which tell what the others hide of them.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use nydus_control::socket::plain::Claim;
use nydus_registry::registry::Reference;

use super::manifest::Pulled;
use super::stack::{Layer, Staged, blobs_of};
use super::{MIN_REMAINING, Mirror, NotLazy, Options, PlainImages, READ_TIMEOUT, check_readable};
use crate::labels::Labels;

/// The transfer of an image's indexes may take this long, and a second for each [`MIN_RATE`] bytes.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
const MIN_RATE: u64 = 2 << 20;
/// How long a pull waits for a merge at least and at most, before its layers are unpacked instead.
const MERGE_TIMEOUTS: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(240));
/// So many bytes of indexes add a second to the first. To unpack the files that they list would take longer.
const MIN_MERGE_RATE: u64 = 256 << 10;
/// What remains to download must be this many times larger than the indexes that replace it.
const MIN_SAVING: u64 = 4;

/// Returns what the cluster knows of the lowest layers. Fails with [`NotLazy`] if no answer could help.
pub(super) async fn find_claims(
    options: &Options,
    mirror: &Mirror,
    pulled: &Pulled,
    image: &Reference,
) -> Result<Vec<Option<Claim>>> {
    ensure!(options.cluster_index, NotLazy::Off);
    ensure!(pulled.remaining(pulled.layers.len()) >= MIN_REMAINING, NotLazy::Small);
    ensure!(
        pulled.remaining(pulled.plain) >= MIN_REMAINING,
        NotLazy::NotGzip(pulled.layers[pulled.plain].digest.clone())
    );
    let digests = pulled.layers[..pulled.plain]
        .iter()
        .map(|layer| layer.digest.clone())
        .collect();
    mirror.find_for_pull(digests, image.registry()).await
}

/// Returns the layers to skip, each with its claim.
pub(super) fn indexed_layers(pulled: &Pulled, claims: Vec<Option<Claim>>) -> Result<Vec<Layer>, NotLazy> {
    let claimed = |(layer, claim): (&Layer, Option<Claim>)| {
        Some(Layer {
            claim: Some(claim?),
            ..layer.clone()
        })
    };
    let layers: Vec<Layer> = pulled.layers.iter().zip(claims).map_while(claimed).collect();
    if pulled.remaining(layers.len()) >= MIN_REMAINING.max(transfer_size(&layers) * MIN_SAVING) {
        return Ok(layers);
    }
    let unindexed = pulled.layers[..pulled.plain].get(layers.len());
    Err(unindexed.map_or(NotLazy::LargeIndexes, |layer| NotLazy::NoIndex(layer.digest.clone())))
}

pub(super) fn claims_of(layers: &[Layer]) -> BTreeMap<&String, &Claim> {
    layers
        .iter()
        .flat_map(|layer| &layer.claim)
        .map(|claim| (&claim.layer, claim))
        .collect()
}

/// Returns the bytes of the indexes that the node's mirror lacks.
fn transfer_size(layers: &[Layer]) -> u64 {
    claims_of(layers)
        .values()
        .filter(|claim| !claim.is_held)
        .map(|claim| claim.size)
        .sum()
}

impl PlainImages {
    /// Fetches the layer indexes that other nodes have built for an image's lowest layers, and merges them into a
    /// bootstrap.
    pub(super) async fn stage_indexed(&self, pulled: &Pulled, labels: &Labels, image: &Reference) -> Result<Staged> {
        let mut found = find_claims(&self.options, &self.mirror, pulled, image).await?;
        // A claim is a node's description of an index. It counts only with the diff ID that the image states, from
        // which containerd derives the chain ID.
        for (claim, layer) in found.iter_mut().zip(&pulled.layers) {
            claim.take_if(|claim| claim.diff_id != layer.diff_id);
        }
        let layers = indexed_layers(pulled, found)?;
        let claims = claims_of(&layers);
        let size = transfer_size(&layers);

        // nydusd starts while the indexes arrive.
        self.daemons.start_ahead();
        let staged = Staged::new(&self.tools.scratch, &layers).await?;
        let fetch = async {
            let fetches: Vec<_> = claims
                .values()
                .map(|claim| self.mirror.fetch(claim, staged.index(&claim.layer)))
                .collect();
            let limit = TRANSFER_TIMEOUT + Duration::from_secs(size / MIN_RATE);
            let fetched = tokio::time::timeout(limit, try_join_all(fetches)).await;
            fetched
                .with_context(|| format!("its layer indexes have not arrived within {limit:?}"))?
                .context("fetching a layer index")
                .map(drop)
        };

        let check = async { check_readable(&self.route(labels, READ_TIMEOUT).await?, blobs_of(&layers)).await };
        self.merge_fetched(&staged, &layers, fetch, check).await?;
        staged.sync().await
    }

    /// Merges the indexes that `fetch` brings into `staged`, while `check` makes sure that nydusd can read their data.
    pub(super) async fn merge_fetched(
        &self,
        staged: &Staged,
        layers: &[Layer],
        fetch: impl Future<Output = Result<()>>,
        check: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let merge = async {
            fetch.await?;
            let size: u64 = claims_of(layers).values().map(|claim| claim.size).sum();
            let limit = (MERGE_TIMEOUTS.0 + Duration::from_secs(size / MIN_MERGE_RATE)).min(MERGE_TIMEOUTS.1);
            let merged = tokio::time::timeout(limit, self.merge(layers, staged.path(), &staged.image())).await;
            merged.context("merging its layer indexes takes too long")?
        };
        tokio::try_join!(merge, check).map(drop)
    }
}
