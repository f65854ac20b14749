//! One blob's place in the cache, shared by all images of this process that agree about it.
//!
//! Images share what they agree on, chunk by chunk: same plain bytes, same digest. An image that contradicts a
//! living one gets a cache file of its own; one that contradicts only what is left from earlier ones takes their
//! place, and what the map says of the chunks in its way is erased before anything is overwritten.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};

use bytes::Bytes;
use nydus_rafs::{BlobId, Chunk, Verified};

use super::chunk_map::{Record, overlapping};
use super::claim::{Claim, Claims};
use super::file::{CacheFile, MODIFIED, Written};
use super::layout::{Layout, same_bytes};
use super::memory::MemoryFallback;
use super::state::{ChunkState, Slot};

/// The cache file of a blob, the chunks of its images, and who fetches them.
#[derive(Debug)]
pub(super) struct BlobCache {
    blob: BlobId,
    /// `None`: the directory does not take the blob; what is fetched is served and not kept.
    file: Option<CacheFile>,
    claims: Arc<Claims>,
    layouts: Mutex<Vec<Weak<Layout>>>,
    memory: Arc<MemoryFallback>,
    verify: bool,
    /// Shared by those who write and commit a chunk, exclusive to who says that all is lost: a chunk written before
    /// the loss is not committed after it.
    commit_lock: RwLock<()>,
    /// How often all was lost. A reader that sees it change does not believe what it read.
    invalidations: AtomicU64,
}

/// The image contradicts another about this blob.
#[derive(Debug)]
pub(super) struct Conflict;

/// What became of verified bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stored {
    /// They are in the cache file.
    File,
    /// They are in memory for a while.
    Memory,
}

impl BlobCache {
    pub(super) fn new(blob: BlobId, file: Option<CacheFile>, memory: Arc<MemoryFallback>, verify: bool) -> Self {
        Self {
            blob,
            file,
            claims: Arc::default(),
            layouts: Mutex::default(),
            memory,
            verify,
            commit_lock: RwLock::default(),
            invalidations: AtomicU64::new(0),
        }
    }

    pub(super) fn file(&self) -> Option<&CacheFile> {
        self.file.as_ref()
    }

    pub(super) fn claims(&self) -> &Arc<Claims> {
        &self.claims
    }

    /// Returns the layout of an image with these chunks (in order, without overlaps).
    pub(super) fn adopt(&self, chunks: &[Chunk]) -> Result<Arc<Layout>, Conflict> {
        let mut layouts = self.layouts.lock().unwrap_or_else(PoisonError::into_inner);
        layouts.retain(|layout| layout.strong_count() > 0);
        let open: Vec<Arc<Layout>> = layouts.iter().filter_map(Weak::upgrade).collect();
        if let Some(same) = open.iter().find(|layout| layout.chunks() == chunks) {
            return Ok(same.clone());
        }
        let mut slots: Vec<Option<Arc<Slot>>> = vec![None; chunks.len()];
        for layout in &open {
            share(layout, chunks, &mut slots)?;
        }
        self.load_states(chunks, &mut slots)?;
        let slots =
            slots.into_iter().map(|slot| slot.unwrap_or_else(|| Arc::new(Slot::new(ChunkState::Absent)))).collect();
        let layout = Arc::new(Layout::new(chunks.to_vec(), slots));
        layouts.push(Arc::downgrade(&layout));
        Ok(layout)
    }

    /// Gives chunks that no living image has the state that the map knows.
    fn load_states(&self, chunks: &[Chunk], slots: &mut [Option<Arc<Slot>>]) -> Result<(), Conflict> {
        let Some(map) = self.file().and_then(CacheFile::map) else { return Ok(()) };
        let known = map.known().map_err(|error| {
            tracing::warn!(blob = %self.blob, %error, "cannot read chunk map");
            Conflict
        })?;
        let mut conflicting = Vec::new();
        for (chunk, slot) in chunks.iter().zip(slots).filter(|(_, slot)| slot.is_none()) {
            match known.get(&chunk.plain.start) {
                Some(one) if one.is(chunk) => *slot = Some(Arc::new(Slot::new(self.initial_state(one, chunk)))),
                _ => conflicting.extend(overlapping(&known, &chunk.plain)),
            }
        }
        conflicting.sort_unstable();
        conflicting.dedup();
        map.erase(conflicting.iter().filter_map(|start| known.get(start))).map_err(|error| {
            tracing::warn!(blob = %self.blob, %error, "cannot write chunk map");
            Conflict
        })
    }

    fn initial_state(&self, known: &Record, chunk: &Chunk) -> ChunkState {
        let checkable = chunk.digest.is_some();
        match (known.is_trusted, known.verified || !self.verify, checkable) {
            (true, true, _) | (true, false, false) => ChunkState::Ready,
            (_, _, true) => ChunkState::Unverified,
            (false, _, false) => ChunkState::Absent,
        }
    }

    /// Publishes a chunk to its waiters and stores it.
    pub(super) fn insert(&self, claim: Claim, verified: Verified<'_>) -> (Bytes, Stored) {
        debug_assert!(std::ptr::eq(claim.chunk(), verified.chunk()));
        let (checked, bytes) = (verified.is_checked(), Bytes::from(verified.into_bytes()));
        let stored = self.store(claim, &bytes, checked);
        (bytes, stored)
    }

    pub(super) fn restore(&self, claim: Claim) -> Result<Bytes, Claim> {
        let Some((bytes, checked)) = self.memory.get(self.key(claim.chunk())) else { return Err(claim) };
        self.store(claim, &bytes, checked);
        Ok(bytes)
    }

    fn store(&self, claim: Claim, bytes: &Bytes, checked: bool) -> Stored {
        claim.publish(bytes.clone());
        for _ in 0..2 {
            let commit_lock = self.commit_lock.read().unwrap_or_else(PoisonError::into_inner);
            let Some(file) = &self.file else { break };
            match file.write(claim.chunk(), bytes, checked) {
                Ok(Written::Yes) => {
                    claim.commit();
                    return Stored::File;
                }
                Ok(Written::Modified) => {
                    drop(commit_lock);
                    self.invalidate(MODIFIED);
                }
                Err(error) => {
                    self.memory.warn_throttled(&self.blob, &error);
                    break;
                }
            }
        }
        self.memory.put(self.key(claim.chunk()), (bytes.clone(), checked));
        drop(claim);
        Stored::Memory
    }

    fn key(&self, chunk: &Chunk) -> (usize, u64) {
        (std::ptr::from_ref(self).addr(), chunk.plain.start)
    }

    /// Believes nothing that the cache file holds until it was checked.
    pub(super) fn invalidate(&self, why: &'static str) {
        tracing::warn!(blob = %self.blob, why, "cache file invalidated; its chunks are verified again on next use");
        let _exclusive = self.commit_lock.write().unwrap_or_else(PoisonError::into_inner);
        let layouts = self.layouts.lock().unwrap_or_else(PoisonError::into_inner);
        self.invalidations.fetch_add(1, Ordering::SeqCst);
        for layout in layouts.iter().filter_map(Weak::upgrade) {
            for (chunk, slot) in layout.chunks().iter().zip(layout.slots()) {
                // What has no digest cannot be checked.
                self.claims
                    .mark_lost(slot, if chunk.digest.is_some() { ChunkState::Unverified } else { ChunkState::Absent });
            }
        }
        // Last: as long as the file is short, a reader that still believes in it gets an error and not zeros.
        if let Some(file) = &self.file
            && let Err(error) = file.restore()
        {
            tracing::warn!(blob = %self.blob, %error, "cannot reopen cache file");
        }
    }

    /// Returns how often all was lost.
    pub(super) fn invalidations(&self) -> u64 {
        self.invalidations.load(Ordering::SeqCst)
    }

    /// Returns whether nobody else changed the cache file since its bytes were believed; if somebody did, nothing in it is
    /// believed any more.
    pub(super) fn is_intact(&self) -> bool {
        let is_intact = self.file.as_ref().is_none_or(CacheFile::is_intact);
        if !is_intact {
            self.invalidate(MODIFIED);
        }
        is_intact
    }

    pub(super) fn revalidate(&self, mut claim: Claim) -> Result<Bytes, Claim> {
        let invalidations = self.invalidations();
        let (Some(file), Some(bytes)) = (&self.file, self.read_verified(claim.chunk())) else {
            claim.mark_absent();
            return Err(claim);
        };
        claim.publish(bytes.clone());
        let _shared = self.commit_lock.read().unwrap_or_else(PoisonError::into_inner);
        if self.invalidations() == invalidations {
            file.record(claim.chunk(), true);
            claim.commit();
        }
        Ok(bytes)
    }

    /// Returns a chunk from the cache file if it matches its digest.
    pub(super) fn read_verified(&self, chunk: &Chunk) -> Option<Bytes> {
        let mut bytes = vec![0; usize::try_from(chunk.plain_len()).ok()?];
        self.file()?.read(&mut bytes, chunk.plain.start).ok()?;
        Some(Verified::check(chunk, bytes).ok()?.into_bytes().into())
    }

    /// Looks at a chunk that could not be read although it was ready.
    pub(super) fn mark_unreadable(&self, slot: &Slot, error: &io::Error) {
        match &self.file {
            Some(file) if !file.is_intact() => self.invalidate(MODIFIED),
            _ => {
                self.memory.warn_throttled(&self.blob, error);
                self.claims.mark_lost(slot, ChunkState::Absent);
            }
        }
    }

    /// Leaves the cache to the next process.
    pub(super) fn close(&self) {
        self.seal();
        if let Some(file) = &self.file {
            file.discard_copy();
        }
    }

    /// Brings all to the disk.
    pub(super) fn seal(&self) {
        let Some(file) = &self.file else { return };
        if let Err(error) = file.seal() {
            tracing::warn!(blob = %self.blob, %error, "cannot sync cache file; its chunks are verified again on next use");
            // After a failed sync the kernel may drop pages that it could not write, and show what was there before.
            self.invalidate("sync failed");
        }
    }
}

impl Drop for BlobCache {
    fn drop(&mut self) {
        // The address names the cache on the shelf, and may be another's next.
        self.memory.invalidate(std::ptr::from_ref(self).addr());
    }
}

/// Takes over the slots of chunks that `layout` means as well.
fn share(layout: &Layout, chunks: &[Chunk], slots: &mut [Option<Arc<Slot>>]) -> Result<(), Conflict> {
    let mut at = 0;
    for (chunk, slot) in chunks.iter().zip(slots) {
        while at < layout.chunks().len() && layout.chunk(at).plain.end <= chunk.plain.start {
            at += 1;
        }
        match layout.chunks().get(at) {
            Some(other) if same_bytes(other, chunk) => *slot = Some(layout.slot(at).clone()),
            Some(other) if other.plain.start < chunk.plain.end => return Err(Conflict),
            _ => {}
        }
    }
    Ok(())
}
