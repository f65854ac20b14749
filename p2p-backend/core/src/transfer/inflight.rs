//! The pieces in flight: which reader or read holds each claim, which read writes it, and the unverified bytes from
//! peers.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, Weak};

use nydus_host::buffer::Buffer;
use nydus_host::sync::lock;
use nydus_rafs::Digest;
use nydus_scheduler::port::{ReaderId, RegistryReadId};
use tokio::sync::OwnedSemaphorePermit;

use crate::cache::pieces::{PieceClaim, PieceSource};
use crate::origin::error::UpstreamError;

/// The bytes of a piece that a peer has sent so far.
pub(super) type Draft = Arc<Mutex<Buffer>>;
type Key = (Digest, u32);

/// A claim lives as long as its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    Reader(ReaderId),
    Read(RegistryReadId),
}

#[derive(Debug)]
pub(crate) struct Entry {
    pub claim: PieceClaim,
    pub owner: Owner,
    /// Only one read writes a piece, so that the stored bytes are those that it hashed.
    pub writer: Option<RegistryReadId>,
    pub source: PieceSource,
    /// Limits on memory, held until the piece is on disk.
    pub(super) permits: Vec<OwnedSemaphorePermit>,
}

impl Entry {
    pub(crate) fn new(claim: PieceClaim, owner: Owner) -> Self {
        Self {
            claim,
            owner,
            writer: None,
            source: PieceSource::Registry,
            permits: Vec::new(),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct InflightPieces {
    entries: HashMap<Key, Entry>,
    drafts: HashMap<Key, Vec<Weak<Mutex<Buffer>>>>,
    /// The longest interrupted draft, for the next peer to resume.
    interrupted: HashMap<Key, Buffer>,
}

impl InflightPieces {
    pub(crate) fn insert(&mut self, key: Key, entry: Entry) {
        self.entries.insert(key, entry);
    }

    pub(crate) fn get_mut(&mut self, key: Key) -> Option<&mut Entry> {
        self.entries.get_mut(&key)
    }

    pub(crate) fn remove(&mut self, key: Key) -> Option<Entry> {
        self.drafts.remove(&key);
        self.interrupted.remove(&key);
        self.entries.remove(&key)
    }

    /// Returns the blobs with a piece that a caller or a peer waits for.
    pub(super) fn awaited_blobs(&self) -> HashSet<Digest> {
        let awaited = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.claim.inflight().is_awaited());
        awaited.map(|((digest, _), _)| *digest).collect()
    }

    pub(super) fn fail_blob(&mut self, blob: &Digest, error: &Arc<UpstreamError>) {
        for (_, entry) in self.entries.extract_if(|(digest, _), _| digest == blob) {
            entry.claim.fail(error.clone());
        }
    }

    /// Drops the claims of `owner` for which there is no `heir`.
    pub(crate) fn release(&mut self, owner: Owner, heir: impl Fn(Key) -> Option<Owner>) {
        self.entries
            .retain(|key, entry| entry.owner != owner || heir(*key).map(|heir| entry.owner = heir).is_some());
        if self.entries.is_empty() {
            self.drafts
                .retain(|_, drafts| drafts.iter().any(|draft| draft.strong_count() > 0));
            self.interrupted.retain(|key, _| self.drafts.contains_key(key));
        }
    }

    /// Returns the first `length` bytes of a piece that peers have sent; nothing if they were freed meanwhile.
    pub(crate) fn beginning(&self, key: Key, length: usize) -> Vec<u8> {
        let prefix = |bytes: &[u8]| bytes.get(..length).map(<[u8]>::to_vec);
        let mut live = self.drafts.get(&key).into_iter().flatten().filter_map(Weak::upgrade);
        let live = live.find_map(|draft| prefix(&lock(&draft)));
        let begun = live.or_else(|| prefix(self.interrupted.get(&key)?));
        begun.unwrap_or_default()
    }

    /// Begins to receive a piece of `size` bytes after its `beginning`.
    pub(crate) fn draft(&mut self, key: Key, beginning: &[u8], size: usize) -> Draft {
        let mut bytes = Buffer::with_capacity(size);
        bytes.extend_from_slice(beginning);
        let draft = Arc::new(Mutex::new(bytes));
        let drafts = self.drafts.entry(key).or_default();
        drafts.retain(|draft| draft.strong_count() > 0);
        drafts.push(Arc::downgrade(&draft));
        draft
    }

    pub(crate) fn interrupt(&mut self, key: Key, draft: &Draft) {
        let mut draft = lock(draft);
        let kept = self.interrupted.entry(key).or_default();
        if draft.len() > kept.len() {
            *kept = std::mem::take(&mut draft);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn piece_starts_anew_once_its_interrupted_bytes_are_freed() {
        let mut pieces = InflightPieces::default();
        let key = (Digest([1; 32]), 0);
        let draft = pieces.draft(key, b"", 9);
        lock(&draft).extend_from_slice(b"begun");
        assert_eq!(pieces.beginning(key, 4), b"begu");
        pieces.interrupt(key, &draft);
        drop(draft);
        assert_eq!(pieces.beginning(key, 4), b"begu");

        pieces.release(Owner::Reader(ReaderId(1)), |_| None);
        assert_eq!(pieces.beginning(key, 4), b"");
    }
}
