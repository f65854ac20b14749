//! What the store does every second: it follows the disk, lets go of idle blobs, and recovers from deleted files.

use std::io::ErrorKind;
use std::sync::atomic::Ordering;

use nydus_host::buffer::Buffer;
use nydus_host::sync::lock;
use nydus_rafs::Digest;

use super::{Store, StoreError};
use crate::cache::files::{Disposal, Stamp};

/// How long after its last read a blob's files are closed, and after which it may fall asleep.
const IDLE: Stamp = 3_000_000;
/// Blobs whose files are looked for in each round; `rm blobs/*` takes them too.
const SAMPLE: usize = 4;

/// The state of the data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    Intact,
    /// Found deleted. It is made again in the next round, so that a running `rm -r` can finish.
    Deleted,
    /// Files were deleted, and the directory is in order again.
    Restored,
    /// It cannot be made or locked at the moment.
    Unusable,
    /// It is gone, and this process may not make it.
    Forbidden,
}

/// Does the periodic work on a store.
#[derive(Debug)]
pub struct Caretaker<'s> {
    store: &'s Store,
}

impl<'s> Caretaker<'s> {
    pub fn of(store: &'s Store) -> Self {
        Self { store }
    }

    /// Runs one round of upkeep: recovers from deleted files, releases idle resources and enforces the disk limits.
    /// Returns the state of the data directory, which is `before` in the next round. Blocks.
    pub fn run_upkeep(&self, before: Condition) -> Condition {
        let _alone = lock(&self.store.evicting);
        let mut condition = match self.store.data_dir.is_intact() {
            true => Condition::Intact,
            // A deleted directory is made again only in the next round, so that a running `rm -r` can finish.
            false if matches!(before, Condition::Intact | Condition::Restored) => Condition::Deleted,
            false => self.set_up_again(before),
        };
        // The files of all blobs are looked for only after a sign that some are gone.
        let is_suspect = self.store.dir.lost_files.swap(false, Ordering::Relaxed) || self.seems_deleted();
        if (is_suspect || condition != Condition::Intact) && self.drop_deleted() && condition == Condition::Intact {
            condition = Condition::Restored;
        }

        let idle_since = self.store.dir.now().saturating_sub(IDLE);
        self.store.dir.close_older(idle_since);
        self.store.dir.recent.drop_older(idle_since);
        Buffer::release_unused();
        let removed = self.store.index().shrink(idle_since, &self.store.retained());
        // A loss without pieces tells the scheduler that the blob has only left the memory.
        for digest in removed {
            self.store.notify(digest, Vec::new());
        }
        self.store.space.count_overhead();
        self.store.space.exchange();
        // Without the directory's lock the files may be another process's, and must not be evicted.
        if self.store.data_dir.is_locked() {
            // A model that a container waits for has extra room, which ends once it is no longer read.
            self.store.space.review_awaited(&self.store.index());
            // This evicts what exceeds the limits, and makes no room for a write.
            self.store.evict_to_fit(0);
            self.store.space.warn_of_retained();
            self.store.space.warn_of_min_free();
        }
        self.store.update_gauges();
        condition
    }

    /// Frees the pieces of idle blobs that nydusd has cached too, and drops such pieces once nydusd has lost them.
    /// `resumed` is told of the pieces that nydusd supplies again. Blocks.
    pub fn follow_daemons(&self, resumed: impl Fn(Digest, &[u64])) {
        let now = self.store.dir.now();
        // A blob that callers know by another digest is included, because that digest is saved with the offload state.
        let blobs: Vec<_> = self
            .store
            .index()
            .awake
            .values()
            .filter(|blob| blob.is_large() || blob.has_daemon() || blob.stated_digest() != blob.digest())
            .cloned()
            .collect();

        // Pinned and uploaded blobs keep their own bytes, because nydusd may evict its copy.
        for blob in blobs
            .iter()
            .filter(|blob| self.store.owns_data_dir() && !self.store.retained().contains_key(&blob.digest()))
        {
            let pieces = blob
                .daemon_link()
                .follow(now, |gone| self.store.notify(blob.digest(), gone.to_vec()));
            if !pieces.is_empty() {
                resumed(blob.digest(), &pieces);
            }
        }

        self.store.metrics.offloaded.set(
            blobs
                .iter()
                .map(|blob| blob.offloaded_bytes())
                .sum::<u64>()
                .cast_signed(),
        );
    }

    /// Tries to create and lock a data directory that was deleted or unusable, and returns its new state.
    fn set_up_again(&self, before: Condition) -> Condition {
        let Err(error) = self.store.set_up() else {
            tracing::info!(path = %self.store.data_dir.path.display(), "the cache directory was made again");
            return Condition::Restored;
        };

        // This runs every second, so only the first failure is logged.
        if before == Condition::Deleted {
            tracing::warn!(%error, "cannot make the cache directory again; serving reads without the cache");
        }
        match error {
            StoreError::Taken { .. } => {
                // Files of these names are now the other process's, so they are forgotten but not unlinked.
                let digests = self.store.index().digests();
                for digest in digests {
                    self.forget_files(digest, Disposal::KeepFiles);
                }
                Condition::Unusable
            }
            StoreError::Io { source, .. } => match source.kind() {
                ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied | ErrorKind::NotFound => {
                    Condition::Forbidden
                }
                _ => Condition::Unusable,
            },
        }
    }

    fn is_deleted(&self, digest: &Digest) -> bool {
        let blob = self.store.index().awake.get(digest).cloned();
        match blob {
            Some(blob) => blob.is_deleted(),
            None => {
                matches!(self.store.dir.file(digest, "data").try_exists(), Ok(false)) && self.store.is_asleep(digest)
            }
        }
    }

    fn seems_deleted(&self) -> bool {
        let index = self.store.index();
        let sample: Vec<_> = index
            .awake
            .keys()
            .take(SAMPLE)
            .chain(index.asleep.keys().take(SAMPLE))
            .copied()
            .collect();
        drop(index);
        sample.iter().any(|digest| self.is_deleted(digest)) || self.store.dir.holds_deleted()
    }

    /// Drops the blobs whose files something else has deleted; returns whether there were any.
    fn drop_deleted(&self) -> bool {
        let mut deleted = self.store.index().digests();
        deleted.retain(|digest| self.is_deleted(digest));
        for digest in deleted.iter() {
            self.forget_files(*digest, Disposal::UnlinkFiles);
        }
        if !deleted.is_empty() {
            tracing::warn!(
                path = %self.store.dir.path.display(),
                blobs = deleted.len(),
                "cache files were deleted; their blobs are fetched again"
            );
        }
        !deleted.is_empty()
    }

    fn forget_files(&self, digest: Digest, disposal: Disposal) {
        let asleep = self.store.index().remove_asleep(&self.store.dir, &digest, disposal);
        let pieces = asleep
            .map(|_| vec![0])
            .or_else(|| Some(self.store.pin_if_awake(&digest)?.clear(disposal)));
        if let Some(pieces) = pieces
            && !pieces.is_empty()
        {
            self.store.notify(digest, pieces);
        }
    }
}
