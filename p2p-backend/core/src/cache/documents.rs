//! Documents on the disk: small answers of sources, by key.
//!
//! ```text
//!     documents/<key>       blake3 of the rest 32 | the document
//! ```
//!
//! A file is replaced whole and not synced: a torn one fails its checksum. Its modification time is that of its last
//! use.

use std::collections::HashMap;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use std::time::SystemTime;

use bytes::Bytes;
use nydus_host::input::if_exists;
use nydus_host::sync::lock;
use nydus_host::{input, private};
use nydus_rafs::Digest;

use super::accounting::Allocation;
use super::document::Document;
use super::files::{Stamp, allocated, stamp};
use super::store::Store;

/// Documents take this fraction of the cache's room, up to this many bytes.
const SHARE_FRACTION: u64 = 16;
const MAX_SHARE: u64 = 1 << 30;
/// Readers of a larger file share one copy in memory.
const LARGE: u64 = 256 << 10;
/// A use is recorded on the disk once in this many microseconds.
const TOUCH: Stamp = 3_600_000_000;
const SUM: usize = 32;
const BLOCK: u64 = 4096;

#[derive(Debug)]
pub struct DocumentStore {
    store: Arc<Store>,
    dir: PathBuf,
    index: Mutex<Index>,
    /// Held while a large file is read, and while any is replaced.
    shared: Mutex<HashMap<Digest, Weak<Vec<u8>>>>,
    allocation: Allocation,
}

#[derive(Debug, Default)]
struct Index {
    entries: HashMap<Digest, Entry>,
    allocated: u64,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    allocated: u64,
    used: Stamp,
}

struct SharedFile(Arc<Vec<u8>>);

impl AsRef<[u8]> for SharedFile {
    fn as_ref(&self) -> &[u8] {
        &self.0[SUM..]
    }
}

impl DocumentStore {
    /// It is empty until [`DocumentStore::load`].
    pub fn new(store: Arc<Store>) -> Self {
        let dir = store.dir().with_file_name("documents");
        let allocation = store.space().allocation();
        Self {
            store,
            dir,
            index: Mutex::default(),
            shared: Mutex::default(),
            allocation,
        }
    }

    /// Lists the directory anew. Blocks.
    pub fn load(&self) {
        let _alone = lock(&self.shared);
        *lock(&self.index) = Index::default();
        self.allocation.set(0);
        for found in std::fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            let key = found.file_name().to_str().and_then(|name| name.parse().ok());
            let used = found
                .metadata()
                .and_then(|metadata| metadata.modified())
                .map_or(0, stamp);
            if let Some(key) = &key {
                let allocated = allocated(&found.path()).max(BLOCK);
                self.record(key, Some(Entry { allocated, used }));
            }
        }
    }

    fn path(&self, key: &Digest) -> PathBuf {
        self.dir.join(key.to_string())
    }

    fn record(&self, key: &Digest, entry: Option<Entry>) {
        let index = &mut *lock(&self.index);
        let before = match entry {
            Some(entry) => index.entries.insert(*key, entry),
            None => index.entries.remove(key),
        };
        let bytes = |entry: Option<Entry>| entry.map_or(0, |entry| entry.allocated);
        index.allocated = index.allocated + bytes(entry) - bytes(before);
        self.allocation.set(index.allocated);
    }

    pub fn has(&self, key: &Digest) -> bool {
        lock(&self.index).entries.contains_key(key)
    }

    /// Whether a pin keeps the document or the blob with this key.
    pub fn is_pinned(&self, key: &Digest) -> bool {
        self.store.retained().contains_key(key)
    }

    /// Returns the documents of sources that are no large listings, with their keys. Blocks.
    pub fn small(&self) -> impl Iterator<Item = (Digest, Document)> {
        let small = |(key, entry): (&Digest, &Entry)| (entry.allocated <= LARGE).then_some(*key);
        let keys: Vec<Digest> = lock(&self.index).entries.iter().filter_map(small).collect();
        let documents = keys
            .into_iter()
            .filter_map(|key| Some((key, Document::decode(&self.peek(&key)?)?)));
        documents.filter(|(_, document)| !document.head.source.is_empty())
    }

    /// Returns the documents that describe a file. Blocks.
    pub fn files(&self) -> impl Iterator<Item = Document> {
        self.small()
            .map(|(_, document)| document)
            .filter(|document| document.head.object.is_some())
    }

    /// Reads a document, which counts as a use. Blocks.
    pub fn get(&self, key: &Digest) -> Option<Bytes> {
        let now = stamp(SystemTime::now());
        let before = std::mem::replace(&mut lock(&self.index).entries.get_mut(key)?.used, now);
        if now / TOUCH != before / TOUCH
            && let Err(error) = input::open(&self.path(key)).and_then(|(file, _)| file.set_modified(SystemTime::now()))
        {
            tracing::debug!(%key, %error, "could not record the use of cached metadata");
        }
        self.peek(key)
    }

    /// Reads a document. Blocks.
    fn peek(&self, key: &Digest) -> Option<Bytes> {
        let is_large = lock(&self.index).entries.get(key)?.allocated > LARGE;
        let mut shared = is_large.then(|| lock(&self.shared));
        if let Some(file) = shared.as_ref().and_then(|shared| shared.get(key)?.upgrade()) {
            return Some(Bytes::from_owner(SharedFile(file)));
        }
        let file = input::read(&self.path(key), input::MAX_STATE);
        let file = Arc::new(
            file.inspect_err(|error| tracing::debug!(%key, %error, "could not read cached metadata"))
                .ok()?,
        );
        file.split_at_checked(SUM)
            .filter(|(sum, rest)| blake3::hash(rest) == **sum)?;
        if let Some(shared) = &mut shared {
            shared.retain(|_, file| file.strong_count() > 0);
            shared.insert(*key, Arc::downgrade(&file));
        }
        Some(Bytes::from_owner(SharedFile(file)))
    }

    /// Stores a document with its checksum. If that fails, the earlier version is removed, because it is outdated.
    /// Blocks.
    pub fn put(&self, key: &Digest, document: &[u8]) {
        let cost = ((SUM + document.len()) as u64).next_multiple_of(BLOCK);
        let room = (cost <= self.budget()).then(|| self.store.make_room(cost)).flatten();
        // Readers of a large document share a copy in memory, which later ones must not get.
        let mut shared = lock(&self.shared);
        shared.remove(key);

        let write = || {
            let new = self.dir.join("new");
            private::own_dir(&self.dir)?;
            let mut file = private::options().write(true).create(true).truncate(true).open(&new)?;
            file.write_all(blake3::hash(document).as_bytes())
                .and_then(|()| file.write_all(document))?;
            std::fs::rename(&new, self.path(key))
        };
        match room.as_ref().map(|_| write()) {
            Some(Ok(())) => {
                let used = stamp(SystemTime::now());
                self.record(key, Some(Entry { allocated: cost, used }));
            }
            unwritten => {
                tracing::debug!(%key, error = ?unwritten, "document not kept: no room, or a disk error");
                self.remove(key);
            }
        }

        drop(shared);
        self.trim();
    }

    fn remove(&self, key: &Digest) {
        if self.has(key)
            && let Err(error) = if_exists(std::fs::remove_file(self.path(key)))
        {
            tracing::warn!(
                path = %self.path(key).display(),
                %error,
                "could not remove a cache file; check the disk of data_dir"
            );
        }
        self.record(key, None);
    }

    fn budget(&self) -> u64 {
        (self.store.space().room() / SHARE_FRACTION).min(MAX_SHARE)
    }

    /// Evicts what exceeds the documents' share of the cache. Blocks.
    pub fn trim(&self) {
        if self.store.owns_data_dir() {
            self.prune(self.store.space().room());
        }
    }

    /// Evicts the least recently used documents until the rest fit into their share of a cache of `size` bytes. Those
    /// of pinned data stay. Returns the freed bytes. Blocks.
    pub fn prune(&self, size: u64) -> u64 {
        let most = (size / SHARE_FRACTION).min(MAX_SHARE);
        let index = lock(&self.index);
        let before = index.allocated;
        if before <= most {
            return 0;
        }

        let mut all: Vec<_> = index
            .entries
            .iter()
            .map(|(key, entry)| (entry.used, *key, entry.allocated))
            .collect();
        drop(index);
        let retained = self.store.retained();
        all.retain(|(_, key, _)| !retained.contains_key(key));
        all.sort_unstable();

        let mut left = before;
        // An eighth more is freed, so that not every write has to sort all documents.
        for (_, key, allocated) in all {
            if left <= most - most / 8 {
                break;
            }
            self.remove(&key);
            left -= allocated;
        }
        before - left
    }
}

#[cfg(test)]
mod tests {
    use nydus_host::space::Limits;

    use super::*;
    use crate::counters::Metrics;

    fn open(dir: &std::path::Path) -> DocumentStore {
        let limits = Limits {
            quota: Some(SHARE_FRACTION * 8 * BLOCK),
            ..Limits::NONE
        };
        let documents = DocumentStore::new(Store::open(dir, limits, Arc::new(Metrics::new())).unwrap());
        documents.load();
        documents
    }

    #[test]
    fn documents_survive_restart_within_their_share() {
        let dir = tempfile::tempdir().unwrap();
        let key = |number| Digest([number; 32]);
        let documents = open(dir.path());
        let empty = documents.store.space().used();
        for number in 0..20 {
            documents.put(&key(number), &[number]);
            assert_eq!(documents.get(&key(0)).unwrap(), [0][..], "it is in use");
        }
        assert!((6 * BLOCK..=8 * BLOCK).contains(&(documents.store.space().used() - empty)));
        documents.put(&key(18), &[0; 9 * BLOCK as usize]);
        drop(documents);
        std::fs::write(dir.path().join("documents").join(key(17).to_string()), [0; 40]).unwrap();
        let documents = open(dir.path());
        let found = [1, 17, 18, 19].map(|number| documents.get(&key(number)));
        assert_eq!(
            found,
            [None, None, None, Some(vec![19].into())],
            "evicted, torn, outdated and too large, sound"
        );
        documents.prune(0);
        assert_eq!(std::fs::read_dir(dir.path().join("documents")).unwrap().count(), 0);
    }
}
