//! The index of the cached blobs.
//!
//! A cache can hold millions of small blobs. So an idle blob of one piece is *asleep*: it has a few numbers here, and
//! the scheduler knows nothing of it. It is compared with its digest when it wakes.

use std::collections::HashMap;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nydus_host::input::if_exists;
use nydus_host::private;
use nydus_rafs::Digest;

use super::accounting::Retained;
use super::blob::Blob;
use super::files::{BlobDir, Disposal, Stamp, is_small, stamp};

/// Idle small blobs that stay awake.
pub(super) const MAX_AWAKE: usize = 1024;

/// A blob's files as they were last seen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Summary {
    pub size: u64,
    pub(super) allocated: u64,
    pub last_read: Stamp,
}

#[derive(Debug, Default)]
pub(crate) struct Index {
    pub(super) awake: HashMap<Digest, Arc<Blob>>,
    pub asleep: HashMap<Digest, Summary>,
}

impl Index {
    /// Builds the index from the files in the directory, adds their sizes to its totals, and removes stray files.
    /// Blocks.
    pub(crate) fn load(dir: &Arc<BlobDir>) -> io::Result<Self> {
        let mut found = HashMap::<Digest, Summary>::new();
        for entry in std::fs::read_dir(&dir.path)? {
            let entry = entry?;
            let name = entry.file_name();
            let metadata = entry.metadata();
            let Ok(metadata) = metadata else { continue };
            // Cached content may be private, so no other user may have access.
            if metadata.mode() & 0o077 != 0 {
                private::tighten(&entry.path());
            }
            let parts = name.to_str().and_then(|name| name.split_once('.'));
            match parts.and_then(|(stem, extension)| Some((stem.parse().ok()?, extension))) {
                Some((digest, extension @ ("data" | "pieces" | "vouches" | "offload"))) => {
                    let summary = found.entry(digest).or_default();
                    summary.allocated += metadata.blocks() * 512;
                    if extension == "data" {
                        summary.size = metadata.len();
                        summary.last_read = metadata.modified().map_or(0, stamp).min(dir.now());
                    }
                }
                // The cache id belongs to the node's identity.
                _ if name == "id" => {}
                _ if entry.path().ends_with(nydus_host::ports::LIST) => {}
                _ => remove_stray(&entry.path()),
            }
        }

        // There may be millions of small blobs, so they stay unloaded (asleep) until they are used. Any other is
        // loaded, or removed if its files are inconsistent.
        let mut awake = HashMap::new();
        found.retain(|digest, summary| {
            let is_small = summary.size > 0 && is_small(*digest, summary.size);
            if is_small {
                dir.cached.fetch_add(summary.size, Ordering::Relaxed);
                dir.allocated.fetch_add(summary.allocated, Ordering::Relaxed);
            } else if let Some(blob) = Blob::reopen(dir, *digest, *summary) {
                awake.insert(*digest, Arc::new(blob));
            } else {
                dir.remove(digest);
            }
            is_small
        });
        Ok(Self { awake, asleep: found })
    }

    pub(crate) fn len(&self) -> usize {
        self.awake.len() + self.asleep.len()
    }

    pub(crate) fn digests(&self) -> Vec<Digest> {
        self.awake.keys().chain(self.asleep.keys()).copied().collect()
    }

    /// Takes out a sleeping blob.
    pub(super) fn remove_asleep(&mut self, dir: &BlobDir, digest: &Digest, disposal: Disposal) -> Option<Summary> {
        let summary = self.asleep.remove(digest)?;
        // Under the index's lock: the same blob may come back as new files of the same names.
        if disposal == Disposal::UnlinkFiles {
            dir.remove(digest);
        }
        dir.cached.fetch_sub(summary.size, Ordering::Relaxed);
        dir.allocated.fetch_sub(summary.allocated, Ordering::Relaxed);
        Some(summary)
    }

    /// Takes out a blob that nothing uses and that has no pieces; returns whether it did.
    pub(super) fn remove_if_empty(&mut self, digest: &Digest) -> bool {
        let Some(blob) = self.awake.get(digest).filter(|blob| blob.is_idle() && blob.is_void()) else {
            return false;
        };
        blob.clear(Disposal::UnlinkFiles);
        // That its mirrors sent wrong bytes has to be remembered.
        !blob.registry_only.load(Ordering::Relaxed) && self.awake.remove(digest).is_some()
    }

    /// Frees memory: removes the empty blobs, and unloads (puts to sleep) the small ones beyond `MAX_AWAKE` that were
    /// last read before `time`. Returns the digests of both.
    ///
    /// Pinned and uploaded (`retained`) blobs stay loaded, because peers find only those that are.
    pub(super) fn shrink(&mut self, time: Stamp, retained: &Retained) -> Vec<Digest> {
        let mut removed = Vec::new();
        let mut small = Vec::new();
        for (digest, blob) in self.awake.iter().filter(|(_, blob)| blob.is_idle()) {
            if blob.is_empty() {
                removed.push(*digest);
            } else if blob.is_small() && blob.proved() && !retained.contains_key(digest) {
                small.push((blob.summary().last_read, *digest));
            }
        }
        removed.retain(|digest| self.remove_if_empty(digest));

        if small.len() > MAX_AWAKE {
            small.sort_unstable_by_key(|(last_read, _)| std::cmp::Reverse(*last_read));
            for (_, digest) in small.drain(MAX_AWAKE..).filter(|(last_read, _)| *last_read < time) {
                self.asleep
                    .extend(self.awake.remove(&digest).map(|blob| (digest, blob.fall_asleep())));
                removed.push(digest);
            }
        }

        if !removed.is_empty() {
            self.awake.shrink_to(2 * self.awake.len());
        }
        if self.asleep.capacity() > 8 * (self.asleep.len() + 16) {
            self.asleep.shrink_to_fit();
        }
        removed
    }
}

fn remove_stray(path: &Path) {
    tracing::debug!(path = %path.display(), "removing a stray file from the cache");
    if let Err(error) = if_exists(std::fs::remove_file(path)) {
        tracing::warn!(path = %path.display(), %error, "could not remove a stray file");
    }
}
