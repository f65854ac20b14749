//! Lists, prunes and verifies the cache for an operator.

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;

use nydus_rafs::Digest;
use nydus_registry::control::{Cache, CachedBlob, Pruned, VerifiedBlob};
use nydus_registry::space::Budget;

use super::Store;
use crate::cache::index::Summary;
use crate::cache::lock;

fn describe(Summary { size, allocated, last_read }: Summary, cached: u64) -> CachedBlob {
    CachedBlob { size, cached, used: allocated, last_read: (last_read > 0).then_some(last_read / 1_000_000) }
}

impl Store {
    /// Returns each blob with pieces, and whether it matched its digest.
    pub(crate) fn list(&self) -> Vec<(Digest, CachedBlob, bool)> {
        let index = self.index();
        let awake: Vec<_> = index.awake.values().filter(|blob| !blob.is_empty()).cloned().collect();
        let asleep = index.asleep.iter().map(|(digest, blob)| (*digest, describe(*blob, blob.size), true));
        let mut all: Vec<_> = asleep.collect();
        drop(index);
        all.extend(awake.iter().map(|blob| (blob.digest(), describe(blob.summary(), blob.stored()), blob.proved())));
        all
    }

    /// Blocks.
    pub(crate) fn describe(&self) -> Cache {
        let blobs = self.list().into_iter().map(|(digest, blob, _)| (digest.to_string(), blob)).collect();
        let (path, disk) = (self.data_dir.path.clone(), self.measure().disk);
        Cache { path, limits: self.limits, disk, used: self.used(), blobs, sources: BTreeMap::new(), items: Vec::new() }
    }

    /// Returns the bytes of a blob that are on this cache's disk. That is no read of it.
    pub(crate) fn ranges(&self, digest: &Digest) -> Vec<Range<u64>> {
        let Some(pin) = self.held(digest) else {
            return self.index().asleep.get(digest).map(|blob| 0..blob.size).into_iter().collect();
        };
        let mut pieces = pin.inventory().0;
        pieces.retain(|(piece, _)| !pin.is_offloaded(*piece));
        let runs = pieces.chunk_by(|piece, next| piece.0 + 1 == next.0);
        runs.map(|run| pin.extent(run[0].0).start..pin.extent(run[run.len() - 1].0).end).collect()
    }

    /// Evicts from `blobs`, or from all, until the cache uses at most `to` bytes. Blocks.
    pub(crate) fn prune(&self, blobs: Option<&HashSet<Digest>>, to: u64) -> Pruned {
        let _alone = lock(&self.evicting);
        let selects = |digest: &Digest| blobs.is_none_or(|blobs| blobs.contains(digest));
        let (mut freed, _) = self.evict(self.used(), Budget { soft: to, hard: to }, 0, selects);
        // Offloaded pieces free only their records, so they go last.
        let awake: Vec<_> = self.index().awake.values().filter(|blob| selects(&blob.digest())).cloned().collect();
        for (digest, pieces) in awake.into_iter().map(|blob| (blob.digest(), blob.offloaded())) {
            if !pieces.is_empty() && self.used() > to {
                freed += self.evict_from(digest, pieces);
            }
        }
        let left = if self.used() > to { self.list() } else { Vec::new() };
        let kept = left.into_iter().filter(|(digest, ..)| selects(digest));
        let retained = self.retained();
        let reason = |digest| match retained.contains_key(&digest) {
            true => "it is pinned or put: see `cache unpin` and `cache rm`",
            false => "it is being read",
        };
        Pruned { freed, kept: kept.map(|(digest, ..)| (digest.to_string(), reason(digest).into())).collect() }
    }

    /// Compares the pieces of a blob with their checksums, and drops corrupt ones; none if it has no pieces. Blocks.
    pub(crate) fn verify(&self, digest: &Digest) -> Option<VerifiedBlob> {
        let asleep = self.index().asleep.get(digest).copied();
        if let Some(blob) = asleep {
            let checked = self.check_asleep(digest, blob);
            let (corrupt, error) = (matches!(checked, Ok(None)).into(), checked.err().map(|error| error.to_string()));
            return Some(VerifiedBlob { pieces: 1, bytes: blob.size, corrupt, error });
        }
        let pin = self.held(digest).filter(|pin| !pin.is_empty())?;
        let (mut result, mut corrupt) = (VerifiedBlob::default(), Vec::new());
        for (piece, _) in pin.inventory().0 {
            match pin.is_sound(piece) {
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
            pin.evict(&corrupt, |gone| self.notify(*digest, gone.to_vec()));
        }
        Some(VerifiedBlob { corrupt: corrupt.len() as u64, ..result })
    }
}
