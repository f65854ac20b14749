//! Finds the lowest layers of an image for which the cluster has indexes.
//!
//! The layers that are unpacked already need indexes too, which tell what the others hide of them.

use std::collections::BTreeMap;

use anyhow::Result;
use nydus_control::socket::layers::Claim;
use nydus_registry::registry::Reference;

use super::layers::Layer;
use super::manifest::Pulled;
use super::{MIN_REMAINING, NotLazy};
use crate::mirror::MirrorClient;

/// What remains to download must be this many times larger than the indexes that replace it.
const MIN_SAVING: u64 = 4;

/// Returns the cluster's claim for each of the lowest gzip layers. A claim is a node's description of a layer's index.
pub async fn find_claims(mirror: &MirrorClient, pulled: &Pulled, image: &Reference) -> Result<Vec<Option<Claim>>> {
    let digests = pulled.layers[..pulled.gzip_layers]
        .iter()
        .map(|layer| layer.digest.clone())
        .collect();
    mirror.find_for_pull(digests, image.registry()).await
}

/// Returns the layers to skip, each with its claim.
pub fn indexed_layers(pulled: &Pulled, claims: Vec<Option<Claim>>) -> Result<Vec<Layer>, NotLazy> {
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
    let unindexed = pulled.layers[..pulled.gzip_layers].get(layers.len());
    Err(unindexed.map_or(NotLazy::LargeIndexes, |layer| NotLazy::NoIndex(layer.digest.clone())))
}

pub fn claims_of(layers: &[Layer]) -> BTreeMap<&String, &Claim> {
    layers
        .iter()
        .flat_map(|layer| &layer.claim)
        .map(|claim| (&claim.layer, claim))
        .collect()
}

/// Returns the bytes of the indexes that the node's mirror lacks.
pub fn transfer_size(layers: &[Layer]) -> u64 {
    claims_of(layers)
        .values()
        .filter(|claim| !claim.is_held)
        .map(|claim| claim.size)
        .sum()
}
