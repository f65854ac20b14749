//! An in-memory cache of recent manifests.
//!
//! Manifests are immutable by digest. Nothing persists across restarts: mounted images need no manifests, and a pull
//! starts at the registry.

use bytes::Bytes;
use http::HeaderValue;
use nydus_host::lru::Lru;
use nydus_rafs::Digest;

/// Capacity in bytes, with LRU eviction.
const MAX_BYTES: usize = 32 << 20;
/// The largest manifest that is read into memory; registries allow 4 MiB.
pub(crate) const MAX_MANIFEST: usize = 8 << 20;

/// A manifest or index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Manifest {
    pub digest: Digest,
    pub media_type: HeaderValue,
    pub body: Bytes,
}

/// Manifests by the names of their objects.
#[derive(Debug, Default)]
pub(crate) struct ManifestCache {
    /// Limited by `bytes`, and not by their number.
    kept: Lru<Digest, Manifest, { usize::MAX }>,
    bytes: usize,
}

impl ManifestCache {
    /// Returns the manifest of this name.
    pub(crate) fn get(&mut self, digest: &Digest) -> Option<Manifest> {
        self.kept.get(digest).cloned()
    }

    /// Caches a manifest; its digest must have been verified.
    pub(crate) fn keep(&mut self, name: Digest, manifest: Manifest) {
        self.bytes += manifest.body.len();
        if let Some(old) = self.kept.insert(name, manifest) {
            self.bytes -= old.body.len();
        }
        while self.bytes > MAX_BYTES
            && let Some((_, old)) = self.kept.remove_lru()
        {
            self.bytes -= old.body.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(number: u8, size: usize) -> Manifest {
        Manifest {
            digest: Digest([number; 32]),
            media_type: HeaderValue::from_static("x/y"),
            body: vec![number; size].into(),
        }
    }

    #[test]
    fn cache_is_bounded_and_evicts_lru() {
        let mut all = ManifestCache::default();
        for number in 0..4 {
            all.keep(Digest([number; 32]), manifest(number, MAX_MANIFEST));
        }
        assert!(all.get(&Digest([0; 32])).is_some());
        all.keep(Digest([9; 32]), manifest(9, 1));
        assert!(all.get(&Digest([1; 32])).is_none());
        assert!(all.get(&Digest([0; 32])).is_some() && all.get(&Digest([9; 32])).is_some());
    }
}
