//! Finds the layers that can replace the blobs of an eStargz or skipped layer: those that other images name for the
//! same diff IDs.

use std::collections::{BTreeMap, BTreeSet};

use nydus_host::input;
use nydus_node::labels::{self, Content};
use nydus_node::layout::Layout;
use nydus_registry::route::Equivalent;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::meta::{LayerBlob, Meta, Record};
use crate::status::SnapshotError;

/// By repository; `None` is containerd's content store.
pub(super) type Equivalents = BTreeMap<Option<String>, Vec<Equivalent>>;

/// An entry of [`nydus_node::layout::Layout::skipped_layers`].
#[derive(Deserialize)]
pub(super) struct SkippedLayer {
    digest: String,
    size: u64,
    claim: Option<IgnoredAny>,
    pub(super) chunks: Option<String>,
    #[serde(default)]
    pub(super) is_apart: bool,
}

/// Returns the blobs that can replace those of the snapshot `record` and its ancestors. Blocks. Images can share a lazy
/// layer by its diff ID, and yet name different blobs for it.
pub(super) fn of(meta: &Meta, layout: &Layout, record: &Record) -> Result<Equivalents, SnapshotError> {
    if labels::content(&record.labels) != Content::Indexed {
        return Ok(Equivalents::new());
    }
    let below = meta.ancestors(&record.parent)?;
    let snapshots = Vec::from_iter(below.iter().rev().chain([record]));

    // `listed` says where each blob can be read, and `digests` has all known blobs of each layer, the lowest first.
    let mut listed = BTreeSet::new();
    let mut digests = vec![BTreeSet::new(); snapshots.len()];
    let mut is_converted = false;
    for (top, snapshot) in snapshots.into_iter().enumerate() {
        digests[top].extend(labels::indexed_blob(&snapshot.labels));
        listed.extend(meta.sharers(snapshot.id)?.blobs);

        // An unconverted layer whose download was skipped has also saved the layers of the image that it was pulled for.
        let Some(image) = labels::reference(&snapshot.labels).filter(|_| labels::is_skipped(&snapshot.labels)) else {
            continue;
        };
        let layers = skipped_layers(layout, snapshot.id)?;

        // A `claim` describes a layer's index. Without one, the bootstrap came from an attached Nydus image.
        is_converted = layers.len() == top + 1 && layers[top].claim.is_none();
        let repositories = meta.repositories(snapshot.id)?;
        for (position, layer) in (0..=top).zip(layers) {
            let blob_in = |repository| LayerBlob {
                position,
                digest: layer.digest.clone(),
                size: layer.size,
                repository,
            };

            // nydusd reads attached blobs here: recompressed `chunks`, or a Nydus image. A copy of the image in another
            // repository may lack them, so its unconverted layer is listed.
            if layer.chunks.is_some() || layer.claim.is_none() {
                for copy in &repositories {
                    listed.insert(blob_in(Some(copy.name.clone())));
                }
            }
            // The signature ties the chunks to this layer, so the image may read it in the content store.
            if layer.chunks.is_some() {
                listed.insert(blob_in(None));
            }
            digests[position].extend(layer.chunks);
            listed.insert(blob_in(Some(image.name())));
        }
    }

    listed.retain(|blob| blob.position < digests.len());
    for blob in &listed {
        digests[blob.position].insert(blob.digest.clone());
    }

    // An attached Nydus image does not say from which layer each of its blobs was made.
    let converted = meta
        .instance(record.id)?
        .filter(|_| is_converted)
        .and_then(|instance| instance.blobs);
    Ok(by_repository(listed, &digests, converted))
}

/// Groups the `listed` blobs by repository. Each replaces the other `digests` of its position, and all `converted`
/// blobs.
fn by_repository(
    listed: BTreeSet<LayerBlob>,
    digests: &[BTreeSet<String>],
    converted: Option<Vec<String>>,
) -> Equivalents {
    let mut found = Equivalents::new();
    for blob in listed {
        let others = digests[blob.position].iter().chain(converted.iter().flatten());
        let replaces = Vec::from_iter(others.filter(|other| **other != blob.digest).cloned());
        if !replaces.is_empty() {
            found.entry(blob.repository).or_default().push(Equivalent {
                blob: blob.digest,
                size: blob.size,
                replaces,
            });
        }
    }
    found
}

pub(super) fn skipped_layers(layout: &Layout, id: u64) -> Result<Vec<SkippedLayer>, SnapshotError> {
    let path = layout.skipped_layers(id);
    let layers = input::read(&path, input::MAX_STATE).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    layers.map_err(SnapshotError::io("reading", &path))
}
