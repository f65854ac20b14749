//! A layer of an unconverted image, as `layers.json` stores it.

use std::collections::BTreeSet;

use nydus_control::socket::layers::Claim;
use serde::{Deserialize, Serialize};

use crate::names::chain;

/// Digests are sha256 in hex.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Layer {
    pub digest: String,
    pub size: u64,
    pub diff_id: String,
    /// None if the image came with a bootstrap.
    pub claim: Option<Claim>,
    /// The blob of its recompressed chunks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chunks: Option<String>,
    /// Whether its artifact is in the index repository, and not beside its image.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_apart: bool,
    /// Whether it is of the unpacked base, which the bootstrap leaves out.
    #[serde(skip)]
    pub is_unpacked: bool,
}

/// Returns the number of layers in the unpacked base.
pub fn base_of(layers: &[Layer]) -> usize {
    layers.iter().take_while(|layer| layer.is_unpacked).count()
}

pub fn chain_ids(layers: &[Layer]) -> Vec<String> {
    chain(layers.iter().map(|layer| format!("sha256:{}", layer.diff_id)).collect())
}

/// Returns the blobs that nydusd reads for these layers, each once.
pub fn blobs_of(layers: &[Layer]) -> Vec<String> {
    smallest_first(layers, |layer| layer.chunks.as_ref().or(Some(&layer.digest)))
}

/// Returns the distinct blobs that `pick` gives, that of the smallest layer first.
pub(super) fn smallest_first(layers: &[Layer], pick: impl Fn(&Layer) -> Option<&String>) -> Vec<String> {
    let blobs = BTreeSet::from_iter(layers.iter().filter_map(|layer| Some((layer.size, pick(layer)?))));
    blobs.into_iter().map(|(_, blob)| blob.clone()).collect()
}
