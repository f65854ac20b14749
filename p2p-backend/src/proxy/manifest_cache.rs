//! An in-memory cache of recent manifests.
//!
//! Manifests are immutable by digest. A tag is resolved upstream every time; its last digest is kept per caller for an
//! hour, to bridge a registry outage. Nothing persists across restarts: mounted images need no manifests, and a pull
//! starts at the registry.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::HeaderValue;
use nydus_rafs::Digest;

/// How long a tag's last digest is served during a registry outage.
const TAG_LIFE: Duration = Duration::from_secs(3600);
/// Capacity in bytes, with LRU eviction.
const MOST_BYTES: usize = 32 << 20;
/// Remembered tags.
const MOST_TAGS: usize = 4096;
/// The largest manifest that is read into memory; registries allow 4 MiB.
pub(crate) const LARGEST: usize = 8 << 20;

/// A manifest or index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Manifest {
    pub(crate) digest: Digest,
    pub(crate) media_type: HeaderValue,
    pub(crate) body: Bytes,
}

#[derive(Debug)]
struct Kept {
    manifest: Manifest,
    used: u64,
}

/// Manifests by digest, digests by tag.
#[derive(Debug, Default)]
pub(crate) struct Manifests {
    kept: HashMap<Digest, Kept>,
    bytes: usize,
    clock: u64,
    tags: HashMap<[u8; 32], (Digest, Instant)>,
    /// Hashes of the tags requested so far.
    asked: HashSet<[u8; 32]>,
}

impl Manifests {
    /// Returns the manifest of this digest.
    pub(crate) fn get(&mut self, digest: &Digest) -> Option<Manifest> {
        self.clock += 1;
        let kept = self.kept.get_mut(digest)?;
        kept.used = self.clock;
        Some(kept.manifest.clone())
    }

    /// Caches a manifest; its digest must have been verified.
    pub(crate) fn keep(&mut self, manifest: Manifest) {
        self.clock += 1;
        let (digest, used) = (manifest.digest, self.clock);
        self.bytes += manifest.body.len();
        if let Some(old) = self.kept.insert(digest, Kept { manifest, used }) {
            self.bytes -= old.manifest.body.len();
        }
        while self.bytes > MOST_BYTES {
            let oldest = self.kept.iter().min_by_key(|(_, kept)| kept.used).map(|(digest, _)| *digest);
            let Some(old) = oldest.and_then(|digest| self.kept.remove(&digest)) else { return };
            self.bytes -= old.manifest.body.len();
        }
    }

    /// Records a tag's digest; `key` hashes tag, repository, registry, caller and accepted types.
    pub(crate) fn name(&mut self, key: [u8; 32], digest: Digest, now: Instant) {
        if self.tags.len() >= MOST_TAGS {
            self.tags.retain(|_, (_, at)| now.saturating_duration_since(*at) < TAG_LIFE);
            if self.tags.len() >= MOST_TAGS {
                self.tags.clear();
            }
        }
        self.tags.insert(key, (digest, now));
    }

    /// Marks a tag as requested and returns whether it already was; `place` hashes tag, repository and registry.
    pub(crate) fn was_asked(&mut self, place: [u8; 32]) -> bool {
        if self.asked.len() >= MOST_TAGS {
            self.asked.clear();
        }
        !self.asked.insert(place)
    }

    /// Forgets a tag, because the registry now refuses it.
    pub(crate) fn forget(&mut self, key: &[u8; 32]) {
        self.tags.remove(key);
    }

    /// Returns a tag's last manifest, unless the entry has expired.
    pub(crate) fn last(&mut self, key: &[u8; 32], now: Instant) -> Option<Manifest> {
        let (digest, at) = *self.tags.get(key)?;
        if now.saturating_duration_since(at) < TAG_LIFE { self.get(&digest) } else { None }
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
    fn memory_is_bounded_and_the_least_used_goes() {
        let mut all = Manifests::default();
        for number in 0..4 {
            all.keep(manifest(number, LARGEST));
        }
        assert!(all.get(&Digest([0; 32])).is_some());
        all.keep(manifest(9, 1));
        assert!(all.get(&Digest([1; 32])).is_none());
        assert!(all.get(&Digest([0; 32])).is_some() && all.get(&Digest([9; 32])).is_some());
    }

    #[test]
    fn a_tag_stands_for_an_hour() {
        let mut all = Manifests::default();
        let now = Instant::now();
        all.keep(manifest(1, 1));
        all.name([5; 32], Digest([1; 32]), now);
        assert_eq!(all.last(&[5; 32], now + Duration::from_secs(3599)), Some(manifest(1, 1)));
        assert_eq!(all.last(&[5; 32], now + Duration::from_secs(3600)), None);
        assert_eq!(all.last(&[6; 32], now), None);
        all.forget(&[5; 32]);
        assert_eq!(all.last(&[5; 32], now), None);
    }
}
