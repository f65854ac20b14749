//! Names the images that a refused start concerns.

use std::collections::BTreeSet;

use nydus_node::labels;

use crate::meta::Record;
use crate::repositories::{Description, ScannedImage};

/// Images in one part of a message.
const MAX_NAMED: usize = 3;
/// Precedes the advice to remove images where an outage may be the only fault.
pub(super) const TRY_AGAIN: &str = "try again first; only if that lasts while the registry works,";

/// Images by namespace and name.
pub(super) type Names<'i> = BTreeSet<(&'i str, &'i str)>;

/// Returns the images that have a layer, each with its description of it.
pub(super) fn holders<'i>(images: &'i [ScannedImage], chain_id: &str) -> Vec<(&'i ScannedImage, &'i Description)> {
    let layers = images
        .iter()
        .flat_map(|image| image.layers.iter().map(move |layer| (image, layer)));
    layers.filter(|(_, layer)| layer.chain_id == chain_id).collect()
}

pub(super) fn name(image: &ScannedImage) -> (&str, &str) {
    (&image.target.namespace, &image.name)
}

pub(super) fn pulled_for(record: &Record) -> String {
    labels::reference(&record.labels).map_or_else(|| "an unknown image".to_owned(), |image| image.to_string())
}

/// Returns the advice that frees a snapshot, which any one image or container keeps.
pub(super) fn removal(holders: &[&Names<'_>]) -> String {
    let named = Vec::from_iter(holders.iter().copied().filter_map(list));
    let images = if named.is_empty() {
        "all images with that layer, in every namespace".to_owned()
    } else {
        named.join(" and ")
    };
    format!("remove {images}, with their containers; then pull again only what you trust")
}

pub(super) fn list(names: &Names<'_>) -> Option<String> {
    let first = names
        .iter()
        .take(MAX_NAMED)
        .map(|(namespace, name)| format!("{name} (namespace {namespace})"));
    let first = Vec::from_iter(first).join(", ");
    match names.len() {
        0 => None,
        1..=MAX_NAMED => Some(first),
        count => Some(format!("{first} and {} more with that layer", count - MAX_NAMED)),
    }
}
