//! Records what each image says about the lazy layers that it shares: its own blobs for them, and its labels.

use std::collections::{BTreeSet, HashMap};

use nydus_node::containerd::Containerd;
use nydus_node::labels::parse_complete_after;
use nydus_registry::registry::Reference;

use super::descriptions::{COMPLETE_AFTER, by_manifest};
use super::{Description, LazySnapshot, PULLED_FROM, Repositories, ScanError, ScannedImage, was_pulled};
use crate::meta::{LayerBlob, Sharers};

impl Repositories {
    /// Records for each lazy snapshot what the images that share it say: which blobs they name for its layers, and
    /// after what time they are to be fetched whole.
    pub(super) async fn record_sharers(
        &self,
        containerd: &Containerd,
        snapshots: &[LazySnapshot],
        images: &[ScannedImage],
    ) -> Result<(), ScanError> {
        let mut by_chain: HashMap<&str, Vec<&LazySnapshot>> = HashMap::new();
        for snapshot in snapshots {
            by_chain.entry(&snapshot.chain).or_default().push(snapshot);
        }

        let mut found: HashMap<u64, Sharers> = HashMap::new();
        for image in images {
            let mut unrecorded = Vec::new();
            let repository = image.name.parse().ok().as_ref().map(Reference::name);
            for layers in by_manifest(&image.layers) {
                let top = layers.iter().rposition(|layer| by_chain.contains_key(&*layer.chain_id));
                for (position, layer) in layers.iter().enumerate() {
                    for snapshot in by_chain.get(&*layer.chain_id).into_iter().flatten() {
                        if top == Some(position) {
                            add_complete_after(&mut found, snapshot, image, layer);
                        }
                        // Another manifest may name other blobs for the same eStargz or unconverted layers, which can replace
                        // missing ones.
                        let shared = &layers[..=position];
                        let is_recorded = || blobs(shared, repository.as_ref()).is_subset(&snapshot.sharers.blobs);
                        if snapshot.is_indexed && snapshot.manifest.as_ref() != Some(&layer.manifest) && !is_recorded()
                        {
                            unrecorded.push((snapshot.id, shared));
                        }
                    }
                }
            }
            if unrecorded.is_empty() {
                continue;
            }

            let labels = containerd.labels(&image.target.namespace, &image.target.digest).await?;
            let reference = image.name.parse();
            let is_pulled = reference.is_ok_and(|reference| was_pulled(&image.name, &reference, &labels));
            // A pulled manifest may name any blob, so it gives no access to the content store.
            let is_loaded = !labels.keys().any(|key| key.starts_with(PULLED_FROM));
            for (id, shared) in unrecorded.into_iter().filter(|_| is_pulled || is_loaded) {
                let blobs = blobs(shared, repository.as_ref().filter(|_| is_pulled));
                found.entry(id).or_default().blobs.extend(blobs);
            }
        }

        let changed = changed_sharers(snapshots, found);
        if !changed.is_empty() {
            self.with_meta(move |meta| meta.set_sharers(&changed)).await?;
        }
        Ok(())
    }
}

/// Notes an image's `complete_after` for its topmost lazy snapshot. An invalid value is logged only when it is new.
fn add_complete_after(
    found: &mut HashMap<u64, Sharers>,
    snapshot: &LazySnapshot,
    image: &ScannedImage,
    layer: &Description,
) {
    let label = layer.complete_after.as_deref().map(str::to_owned);
    let is_known = [&snapshot.sharers]
        .into_iter()
        .chain(found.get(&snapshot.id))
        .any(|known| known.complete_after.contains(&label));
    if !is_known {
        warn_of_invalid_label(image, layer);
    }
    found.entry(snapshot.id).or_default().complete_after.insert(label);
}

/// Merges what a scan has `found` with the recorded sharers, and returns those that differ, by snapshot.
fn changed_sharers(snapshots: &[LazySnapshot], mut found: HashMap<u64, Sharers>) -> Vec<(u64, Sharers)> {
    let mut changed = Vec::new();
    for snapshot in snapshots {
        let Some(mut now) = found.remove(&snapshot.id) else {
            continue;
        };
        let before = &snapshot.sharers;
        // Containers outlive the records of their images.
        now.blobs.extend(before.blobs.iter().cloned());
        if now.complete_after.is_empty() {
            now.complete_after.clone_from(&before.complete_after);
        }
        if now != *before {
            changed.push((snapshot.id, now));
        }
    }
    changed
}

fn warn_of_invalid_label(image: &ScannedImage, layer: &Description) {
    if let Some(Err(value)) = layer.complete_after.as_deref().map(parse_complete_after) {
        tracing::warn!(image = %image.name, label = COMPLETE_AFTER, value, "label ignored: give seconds, or `never`");
    }
}

fn blobs(layers: &[Description], repository: Option<&String>) -> BTreeSet<LayerBlob> {
    let blob = |(position, layer): (usize, &Description)| {
        Some(LayerBlob {
            position,
            digest: layer.blob.clone()?,
            size: layer.size?,
            repository: repository.cloned(),
        })
    };
    layers.iter().enumerate().filter_map(blob).collect()
}
