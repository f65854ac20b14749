//! Stages the lowest layers of an image from the indexes that other nodes have built.

use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::try_join_all;
use nydus_node::unconverted::cluster::{claims_of, find_claims, indexed_layers, transfer_size};
use nydus_node::unconverted::layers::blobs_of;
use nydus_node::unconverted::{READ_TIMEOUT, check_readable};

use super::Attempt;
use crate::snapshots::skipped::files::Staged;

/// The transfer of an image's indexes may take this long, and a second for each [`MIN_RATE`] bytes.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
const MIN_RATE: u64 = 2 << 20;

/// Fetches the layer indexes that other nodes have built for an image's lowest layers, and merges them into a
/// bootstrap.
pub(super) async fn stage(attempt: &Attempt<'_>) -> Result<Staged> {
    let Attempt {
        skipped, pulled, image, ..
    } = *attempt;
    let mut found = find_claims(&skipped.mirror, pulled, image).await?;
    // A claim counts only with the diff ID that the image states, from which containerd derives the chain ID.
    for (claim, layer) in found.iter_mut().zip(&pulled.layers) {
        claim.take_if(|claim| claim.diff_id != layer.diff_id);
    }
    let layers = indexed_layers(pulled, found)?;
    let claims = claims_of(&layers);
    let size = transfer_size(&layers);

    // nydusd starts while the indexes arrive.
    skipped.daemons.start_ahead();
    let staged = Staged::new(&skipped.builder.scratch, &layers).await?;
    let fetch = async {
        let fetches: Vec<_> = claims
            .values()
            .map(|claim| skipped.mirror.fetch(claim, staged.index(&claim.layer)))
            .collect();
        let limit = TRANSFER_TIMEOUT + Duration::from_secs(size / MIN_RATE);
        let fetched = tokio::time::timeout(limit, try_join_all(fetches)).await;
        fetched
            .with_context(|| format!("its layer indexes have not arrived within {limit:?}"))?
            .context("fetching a layer index")
            .map(drop)
    };

    let check = async { check_readable(&attempt.route(READ_TIMEOUT).await?, blobs_of(&layers)).await };
    skipped.builder.merge_fetched(&staged, &layers, fetch, check).await?;
    staged.sync().await
}
