//! Lists, prunes and verifies the cache for an operator.

use std::collections::{BTreeMap, HashSet};

use nydus_control::socket::{Cache, CachedBlob, Pruned, VerifiedBlob};
use nydus_host::space::Budget;
use nydus_host::sync::lock;
use nydus_rafs::Digest;

use super::Store;
use crate::cache::index::Summary;
use crate::cache::quota;

fn describe(blob: Summary, cached: u64) -> CachedBlob {
    CachedBlob {
        size: blob.size,
        cached,
        used: blob.allocated,
        last_read: (blob.last_read > 0).then_some(blob.last_read / 1_000_000),
    }
}

/// The operator's view of a store.
#[derive(Debug)]
pub struct Inspector<'s> {
    store: &'s Store,
}

impl<'s> Inspector<'s> {
    pub fn of(store: &'s Store) -> Self {
        Self { store }
    }

    /// Returns each blob with pieces, and whether it matched its digest.
    pub fn list(&self) -> Vec<(Digest, CachedBlob, bool)> {
        let index = self.store.index();
        let awake: Vec<_> = index.awake.values().filter(|blob| !blob.is_empty()).cloned().collect();
        let asleep = index
            .asleep
            .iter()
            .map(|(digest, blob)| (*digest, describe(*blob, blob.size), true));
        let mut all: Vec<_> = asleep.collect();
        drop(index);
        all.extend(
            awake
                .iter()
                .map(|blob| (blob.digest(), describe(blob.summary(), blob.stored()), blob.proved())),
        );
        all
    }

    /// Blocks.
    pub fn describe(&self) -> Cache {
        let blobs = self
            .list()
            .into_iter()
            .map(|(digest, blob, _)| (digest.to_string(), blob))
            .collect();
        let path = self.store.data_dir.path.clone();
        let disk = self.store.space.measure().space.disk;
        let mut limits = self.store.space.limits;
        limits.quota = Some(quota::of(limits, disk));
        Cache {
            path,
            limits,
            disk,
            used: self.store.space().used(),
            blobs,
            sources: BTreeMap::new(),
            items: Vec::new(),
            thresholds: None,
        }
    }

    /// Evicts from `blobs`, or from all, until the cache uses at most `to` bytes. Blocks.
    pub fn prune(&self, blobs: Option<&HashSet<Digest>>, to: u64) -> Pruned {
        let _alone = lock(&self.store.evicting);
        let selects = |digest: &Digest| blobs.is_none_or(|blobs| blobs.contains(digest));
        let mut freed = self
            .store
            .evict(self.store.space().used(), Budget { soft: to, hard: to }, 0, selects)
            .freed_bytes;

        // Pieces whose bytes are in nydusd's cache (offloaded) free only their records, so they go last.
        let awake: Vec<_> = self
            .store
            .index()
            .awake
            .values()
            .filter(|blob| selects(&blob.digest()))
            .cloned()
            .collect();
        for (digest, pieces) in awake.into_iter().map(|blob| (blob.digest(), blob.offloaded())) {
            if !pieces.is_empty() && self.store.space().used() > to {
                freed += self.store.evict_from(digest, pieces);
            }
        }

        // If the target was missed, the operator is told why each selected blob has stayed.
        let left = if self.store.space().used() > to {
            self.list()
        } else {
            Vec::new()
        };
        let kept = left.into_iter().filter(|(digest, ..)| selects(digest));
        let retained = self.store.retained();
        let reason = |digest| match retained.contains_key(&digest) {
            true => "it is pinned or put: see `cache unpin` and `cache rm`",
            false => "it is being read",
        };
        Pruned {
            freed,
            kept: kept
                .map(|(digest, ..)| (digest.to_string(), reason(digest).into()))
                .collect(),
        }
    }

    /// Compares the pieces of a blob with their checksums, and drops corrupt ones; none if it has no pieces. Blocks.
    pub fn verify(&self, digest: &Digest) -> Option<VerifiedBlob> {
        // A sleeping blob has one piece and is not loaded. Its file is compared with its digest, and removed if wrong.
        let asleep = self.store.index().asleep.get(digest).copied();
        if let Some(blob) = asleep {
            let checked = self.store.check_asleep(digest, blob);
            let corrupt = matches!(checked, Ok(None)).into();
            let error = checked.err().map(|error| error.to_string());
            return Some(VerifiedBlob {
                pieces: 1,
                bytes: blob.size,
                corrupt,
                error,
            });
        }

        let pin = self.store.pin_if_awake(digest).filter(|pin| !pin.is_empty())?;
        let mut result = VerifiedBlob::default();
        let mut corrupt = Vec::new();
        for (piece, _) in pin.ready_pieces() {
            match pin.is_sound(piece) {
                // The piece was evicted meanwhile, or its bytes are in nydusd's cache.
                Ok(None) => continue,
                Ok(Some(true)) => {}
                Ok(Some(false)) => corrupt.push(piece),
                Err(error) => {
                    result.error = Some(error.to_string());
                    break;
                }
            }
            result.pieces += 1;
            result.bytes += pin.length(piece);
        }

        if !corrupt.is_empty() {
            tracing::warn!(blob = %digest, pieces = corrupt.len(), "corrupt pieces dropped; they are fetched again");
            pin.evict(&corrupt, |gone| self.store.notify(*digest, gone.to_vec()));
        }
        Some(VerifiedBlob {
            corrupt: corrupt.len() as u64,
            ..result
        })
    }
}
