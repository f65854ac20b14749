//! The cache of one blob, shared by the images of this process whose chunk tables agree.
//!
//! Images share a chunk if its plain range and digest are equal. An image that conflicts with an open one gets a separate cache file. One
//! that conflicts only with old records replaces them; they are erased before their bytes are overwritten.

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

#[derive(Debug)]
pub(super) struct BlobCache {
    blob: BlobId,
    /// `None`: the blob is read through the memory fallback.
    file: Option<CacheFile>,
    claims: Arc<Claims>,
    layouts: Mutex<Vec<Weak<Layout>>>,
    memory: Arc<MemoryFallback>,
    verify: bool,
    /// Shared while a chunk is written and committed, exclusive during an invalidation: no write from before it is committed after it.
    commit_lock: RwLock<()>,
    /// A read is discarded if this changes while it runs.
    invalidations: AtomicU64,
}

/// The image's chunks conflict with those of an open image, or the chunk map cannot be updated for them.
#[derive(Debug)]
pub(super) struct Conflict;

/// The place of an inserted chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stored {
    File,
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

    /// Returns the layout for an image's chunks, which are sorted and do not overlap.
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

    /// Loads the state of chunks without a slot from the chunk map, and erases records that conflict with them.
    fn load_states(&self, chunks: &[Chunk], slots: &mut [Option<Arc<Slot>>]) -> Result<(), Conflict> {
        let Some(map) = self.file().and_then(CacheFile::map) else { return Ok(()) };
        let records = map.records().map_err(|error| {
            tracing::warn!(blob = %self.blob, %error, "cannot read chunk map");
            Conflict
        })?;
        let mut conflicting = Vec::new();
        for (chunk, slot) in chunks.iter().zip(slots).filter(|(_, slot)| slot.is_none()) {
            match records.get(&chunk.plain.start) {
                Some(one) if one.matches(chunk) => *slot = Some(Arc::new(Slot::new(self.initial_state(one, chunk)))),
                _ => conflicting.extend(overlapping(&records, &chunk.plain)),
            }
        }
        conflicting.sort_unstable();
        conflicting.dedup();
        map.erase(conflicting.iter().filter_map(|start| records.get(start))).map_err(|error| {
            tracing::warn!(blob = %self.blob, %error, "cannot write chunk map");
            Conflict
        })
    }

    fn initial_state(&self, record: &Record, chunk: &Chunk) -> ChunkState {
        let checkable = chunk.digest.is_some();
        match (record.is_trusted, record.verified || !self.verify, checkable) {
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

    /// Marks all ready chunks as unverified.
    pub(super) fn invalidate(&self, why: &'static str) {
        tracing::warn!(blob = %self.blob, why, "cache file invalidated; its chunks are verified again on next use");
        let _exclusive = self.commit_lock.write().unwrap_or_else(PoisonError::into_inner);
        let layouts = self.layouts.lock().unwrap_or_else(PoisonError::into_inner);
        self.invalidations.fetch_add(1, Ordering::SeqCst);
        for layout in layouts.iter().filter_map(Weak::upgrade) {
            for (chunk, slot) in layout.chunks().iter().zip(layout.slots()) {
                // A chunk without a digest cannot be verified.
                self.claims
                    .mark_lost(slot, if chunk.digest.is_some() { ChunkState::Unverified } else { ChunkState::Absent });
            }
        }
        // Last: while the file is truncated, a concurrent read gets an error rather than zeros.
        if let Some(file) = &self.file
            && let Err(error) = file.restore()
        {
            tracing::warn!(blob = %self.blob, %error, "cannot reopen cache file");
        }
    }

    pub(super) fn invalidations(&self) -> u64 {
        self.invalidations.load(Ordering::SeqCst)
    }

    /// Returns `false`, and invalidates the cache, if another program has modified the file.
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

    /// Handles a read error in a ready chunk.
    pub(super) fn mark_unreadable(&self, slot: &Slot, error: &io::Error) {
        match &self.file {
            Some(file) if !file.is_intact() => self.invalidate(MODIFIED),
            _ => {
                self.memory.warn_throttled(&self.blob, error);
                self.claims.mark_lost(slot, ChunkState::Absent);
            }
        }
    }

    pub(super) fn close(&self) {
        self.seal();
        if let Some(file) = &self.file {
            file.discard_copy();
        }
    }

    pub(super) fn seal(&self) {
        let Some(file) = &self.file else { return };
        if let Err(error) = file.seal() {
            tracing::warn!(blob = %self.blob, %error, "cannot sync cache file; its chunks are verified again on next use");
            // After a failed sync the kernel may drop dirty pages and return the old contents.
            self.invalidate("sync failed");
        }
    }
}

impl Drop for BlobCache {
    fn drop(&mut self) {
        // The address is the key in the memory fallback, and may be reused.
        self.memory.invalidate(std::ptr::from_ref(self).addr());
    }
}

/// Reuses the slots of the chunks that `layout` has too.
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
