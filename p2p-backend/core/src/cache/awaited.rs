//! The files of models that a container waits for.
//!
//! The mirror reads such a model whole before nydusd reads any of it. Until then it has the node's only copy, which
//! counts as data in use: evicting it would only cause a second download.

use std::collections::HashMap;

use nydus_rafs::Digest;

use super::files::Stamp;
use super::index::Index;

/// A model stops counting when none of it has been read for this long. kubelet cannot free the mirror's cache, and
/// would go on evicting pods.
const PATIENCE: Stamp = 60_000_000;

#[derive(Debug, Default)]
pub(crate) struct Awaited(Vec<Model>);

#[derive(Debug)]
struct Model {
    /// The bytes of each file that are not offloaded to nydusd.
    blobs: HashMap<Digest, u64>,
    last_read: Stamp,
}

impl Awaited {
    /// Adds a model by the sizes of its files.
    pub(crate) fn insert(&mut self, blobs: HashMap<Digest, u64>, now: Stamp) {
        self.0.push(Model { blobs, last_read: now });
    }

    pub(crate) fn contains(&self, digest: &Digest) -> bool {
        self.0.iter().any(|model| model.blobs.contains_key(digest))
    }

    /// Returns the bytes that the models take in the mirror's cache once it has them.
    pub(crate) fn bytes(&self) -> u64 {
        let distinct: HashMap<_, _> = self.0.iter().flat_map(|model| &model.blobs).collect();
        distinct.into_values().sum()
    }

    /// Discounts what nydusd has taken over, and forgets the models that are no longer read.
    pub(super) fn discount_offloaded(&mut self, index: &Index, now: Stamp) {
        for model in &mut self.0 {
            for (digest, bytes) in &mut model.blobs {
                let Some(blob) = index.awake.get(digest) else { continue };
                *bytes = blob.size().saturating_sub(blob.offloaded_bytes());
                model.last_read = model.last_read.max(blob.summary().last_read);
            }
        }
        self.0.retain(|model| now < model.last_read + PATIENCE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_files_count_once_and_unread_models_expire() {
        let mut awaited = Awaited::default();
        awaited.insert([(Digest([1; 32]), 5), (Digest([2; 32]), 7)].into(), 0);
        awaited.insert([(Digest([2; 32]), 7)].into(), 1);
        assert_eq!(awaited.bytes(), 12);
        awaited.discount_offloaded(&Index::default(), PATIENCE);
        assert_eq!(awaited.bytes(), 7);
    }
}
