//! The cache of one blob, shared by the images of this process whose chunk tables agree.
//!
//! Images share a chunk if its plain range and [`Identity`] are equal. An image that conflicts with an open one gets a
//! separate cache file. One that conflicts only with old records replaces them; they are erased before their bytes are
//! overwritten.

mod removal;

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock, Weak};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use nydus_host::private;
use nydus_host::sync::{lock, read_lock, write_lock};
use nydus_rafs::{BlobId, Chunk, Verified as VerifiedChunk};

use super::chunk_map::{Record, overlapping};
use super::claim::{Claim, Claims};
use super::file::{CacheFile, MODIFIED, Written};
use super::identity::{Identity, Scope};
use super::layout::{BLOCK, ChunkLayout};
use super::memory::Key;
use super::ranges;
use super::shared::Shared;
use super::state::{ChunkState, Slot, millis};
use super::unread::Unread;
pub(crate) use removal::Verified;

/// The least time between two attempts of writers to open a cache file.
const REOPEN_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct BlobCache {
    blob: BlobId,
    plain_size: u64,
    shared: Arc<Shared>,
    /// `None`: the blob is read through the memory fallback. Changes only within [`Self::exclusively`].
    file: RwLock<Option<Arc<CacheFile>>>,
    last_reopen: Mutex<Option<Instant>>,
    claims: Arc<Claims>,
    layouts: Mutex<Vec<Weak<ChunkLayout>>>,
    /// Shared while a chunk is written and committed, exclusive while chunks are invalidated or evicted.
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
    /// The claim was taken over, and its new holder stores the chunk.
    ByOther,
}

/// How a chunk is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fill {
    /// Through the page cache.
    Buffered,
    /// Past the page cache, and kept in memory for a reader that is close behind.
    Streamed,
    /// Past the page cache.
    Background,
}

/// A chunk that its readers have got, and that is still to be stored.
#[derive(Debug)]
pub(super) struct Published {
    claim: Claim,
    bytes: Bytes,
    is_checked: bool,
    is_bulk: bool,
}

impl Published {
    /// Returns `None` if the claim was taken over.
    fn new(claim: Claim, bytes: Bytes, is_checked: bool, fill: Fill) -> Option<Self> {
        let claim = claim.with_bytes()?;
        if !claim.publish(bytes.clone()) {
            return None;
        }
        Some(Self {
            claim,
            bytes,
            is_checked,
            is_bulk: fill != Fill::Buffered,
        })
    }

    pub(super) fn at(&self) -> usize {
        self.claim.at()
    }

    /// Whether one write can take it together with `previous`.
    pub(super) fn continues(&self, previous: &Self) -> bool {
        self.is_bulk == previous.is_bulk && self.claim.chunk().plain.start == previous.claim.chunk().plain.end
    }
}

impl BlobCache {
    /// Has no file until [`Self::attach`].
    pub(super) fn new(blob: BlobId, plain_size: u64, shared: Arc<Shared>) -> Self {
        Self {
            blob,
            plain_size,
            shared,
            file: RwLock::default(),
            last_reopen: Mutex::default(),
            claims: Arc::default(),
            layouts: Mutex::default(),
            commit_lock: RwLock::default(),
            invalidations: AtomicU64::new(0),
        }
    }

    pub(super) fn file(&self) -> Option<Arc<CacheFile>> {
        read_lock(&self.file).clone()
    }

    fn set_file(&self, file: Option<Arc<CacheFile>>) {
        *write_lock(&self.file) = file;
    }

    /// Returns whether a fetched chunk would be cached.
    pub(super) fn admits(&self) -> bool {
        self.file().is_some() && self.shared.room.admits()
    }

    /// Returns the last read before the file was opened, and the last of all, in milliseconds since the epoch.
    pub(super) fn read_times(&self) -> (u64, u64) {
        self.file().map_or((0, 0), |file| file.read_times())
    }

    pub(super) fn touch<'s>(&self, slots: impl IntoIterator<Item = &'s Slot>) {
        let now = millis(SystemTime::now());
        for slot in slots {
            slot.touch(now);
        }
        if let Some(file) = &*read_lock(&self.file) {
            file.touch(now);
        }
    }

    fn lock_layouts(&self) -> (MutexGuard<'_, Vec<Weak<ChunkLayout>>>, Vec<Arc<ChunkLayout>>) {
        let mut layouts = lock(&self.layouts);
        layouts.retain(|layout| layout.strong_count() > 0);
        let open = layouts.iter().filter_map(Weak::upgrade).collect();
        (layouts, open)
    }

    pub(super) fn layouts(&self) -> Vec<Arc<ChunkLayout>> {
        self.lock_layouts().1
    }

    /// Runs `work` on the layouts, while no chunk is written and no image is added.
    pub(super) fn exclusively<T>(&self, work: impl FnOnce(&[Arc<ChunkLayout>]) -> T) -> T {
        let _exclusive = write_lock(&self.commit_lock);
        let (_locked, layouts) = self.lock_layouts();
        work(&layouts)
    }

    /// Starts to use `file`, unless there is one already or its chunk map can be neither read nor updated.
    pub(super) fn attach(&self, file: CacheFile) {
        self.exclusively(|layouts| {
            if self.file().is_none() {
                self.set_file(Some(Arc::new(file)));
                if self
                    .load_states(layouts.iter().flat_map(|layout| layout.entries()))
                    .is_err()
                {
                    self.set_file(None);
                }
            }
        });
    }

    /// Tries to open a file if there is none: it may have been deleted, or the disk may have recovered.
    fn reopen(&self) {
        let Some(dir) = self.shared.path.as_deref().filter(|_| self.file().is_none()) else {
            return;
        };
        let mut last = lock(&self.last_reopen);
        if self.file().is_some() || last.is_some_and(|last| last.elapsed() < REOPEN_INTERVAL) {
            return;
        }
        match private::create_dir(dir).and_then(|()| CacheFile::open(dir, &self.blob, self.plain_size, Duration::ZERO))
        {
            Ok(Some(file)) => self.attach(file),
            Ok(None) => {}
            Err(error) => tracing::debug!(blob = %self.blob, %error, "still cannot open cache file"),
        }
        *last = self.file().is_none().then(Instant::now);
    }

    pub(super) fn claims(&self) -> &Arc<Claims> {
        &self.claims
    }

    /// Registers an image's chunks with this cache, and returns their layout: each chunk with a slot for its state.
    /// `chunks` are sorted and do not overlap. Those without a digest are shared only within `scope`.
    pub(super) fn adopt(&self, chunks: &[Chunk], scope: Scope) -> Result<Arc<ChunkLayout>, Conflict> {
        let (mut layouts, open) = self.lock_layouts();
        if let Some(same) = open
            .iter()
            .find(|layout| layout.chunks() == chunks && layout.is_open_to(scope))
        {
            return Ok(same.clone());
        }

        // A chunk that an open image has too shares its slot. The others get their state from the chunk map.
        let mut slots: Vec<Option<Arc<Slot>>> = vec![None; chunks.len()];
        for layout in &open {
            share(layout, chunks, scope, &mut slots)?;
        }
        let new = chunks.iter().zip(&mut slots).filter(|(_, slot)| slot.is_none());
        let new: Vec<_> = new
            .map(|(chunk, slot)| {
                (
                    chunk,
                    Identity::of(chunk, scope),
                    &*slot.insert(Arc::new(Slot::new(ChunkState::Absent))),
                )
            })
            .collect();
        self.load_states(new.into_iter())?;

        let slots = slots.into_iter().flatten().collect();
        let layout = Arc::new(ChunkLayout::new(chunks.to_vec(), slots, scope));
        layouts.push(Arc::downgrade(&layout));
        Ok(layout)
    }

    /// Loads the state of absent chunks from the chunk map, and erases records that conflict with them.
    fn load_states<'c>(
        &self,
        chunks: impl Iterator<Item = (&'c Chunk, Identity, &'c Arc<Slot>)>,
    ) -> Result<(), Conflict> {
        let file = self.file();
        let Some(map) = file.as_deref().and_then(CacheFile::map) else {
            return Ok(());
        };
        let records = map.records().map_err(|error| {
            tracing::warn!(blob = %self.blob, %error, "cannot read chunk map");
            Conflict
        })?;

        let mut found = Vec::new();
        let mut conflicting = Vec::new();
        for (chunk, identity, slot) in chunks {
            match records.get(&chunk.plain.start) {
                Some(one) if one.matches(chunk, identity) => found.push((slot, self.initial_state(one, chunk))),
                _ => conflicting.extend(
                    overlapping(&records, &chunk.plain)
                        .iter()
                        .map(|at| records[at].plain.clone()),
                ),
            }
        }

        // This image will write other bytes at these places, so the old records must not vouch for them.
        let conflicting: Vec<Range<u64>> = ranges::merge(conflicting);
        if !conflicting.is_empty() {
            map.retain(|record| !ranges::overlaps(&conflicting, &record.plain))
                .map_err(|error| {
                    tracing::warn!(blob = %self.blob, %error, "cannot write chunk map");
                    Conflict
                })?;
        }
        for (slot, state) in found {
            self.claims.mark_found(slot, state);
        }
        Ok(())
    }

    fn initial_state(&self, record: &Record, chunk: &Chunk) -> ChunkState {
        let checkable = chunk.digest.is_some();
        match (record.is_trusted, record.verified || !self.shared.verify, checkable) {
            (true, true, _) | (true, false, false) => ChunkState::Ready,
            (_, _, true) => ChunkState::Unverified,
            (false, _, false) => ChunkState::Absent,
        }
    }

    /// Publishes a chunk to its waiters and stores it.
    pub(super) fn insert(&self, claim: Claim, verified: VerifiedChunk<'_, Bytes>, fill: Fill) -> (Bytes, Stored) {
        let (bytes, published) = self.publish(claim, verified, fill);
        let place = published.map_or(Stored::ByOther, |chunk| self.store_fetched(vec![chunk]));
        (bytes, place)
    }

    /// Hands a chunk to its waiters. There is nothing to store if the claim was taken over.
    pub(super) fn publish(
        &self,
        claim: Claim,
        verified: VerifiedChunk<'_, Bytes>,
        fill: Fill,
    ) -> (Bytes, Option<Published>) {
        debug_assert!(std::ptr::eq(claim.chunk(), verified.chunk()));
        let is_checked = verified.is_checked();
        let bytes = verified.into_bytes();
        self.shared.history.note_fetch(&self.blob, &claim.chunk().plain);
        if fill == Fill::Streamed {
            self.unread().put(claim.slot(), bytes.clone());
        }
        let published = Published::new(claim, bytes.clone(), is_checked, fill);
        (bytes, published)
    }

    /// Serves a chunk from the memory fallback, and tries again to write it. Returns the claim if it is not there.
    pub(super) fn fill_from_memory(&self, claim: Claim) -> Result<Bytes, Claim> {
        let Some((bytes, is_checked)) = self.shared.memory.get(&self.key(claim.chunk(), claim.identity())) else {
            return Err(claim);
        };
        if let Some(chunk) = Published::new(claim, bytes.clone(), is_checked, Fill::Buffered) {
            self.store(vec![chunk]);
        }
        Ok(bytes)
    }

    /// Stores one or more new chunks, each of which [continues](Published::continues) the one before it.
    pub(super) fn store_fetched(&self, run: Vec<Published>) -> Stored {
        let length = run.iter().map(|chunk| chunk.bytes.len() as u64).sum();
        let bulk_writes = usize::from(run[0].is_bulk);
        self.shared.bulk_writes.fetch_add(bulk_writes, Ordering::Relaxed);
        let place = self.store(run);
        self.shared.bulk_writes.fetch_sub(bulk_writes, Ordering::Relaxed);
        if place == Stored::Memory {
            self.shared.history.uncached.add(length);
        }
        place
    }

    /// Whether any blob of the directory is being written past the page cache.
    pub(super) fn has_bulk_writes(&self) -> bool {
        self.shared.bulk_writes.load(Ordering::Relaxed) > 0
    }

    /// Returns the most that the directory can hold at the moment.
    pub(super) fn capacity(&self) -> u64 {
        self.shared.room.capacity()
    }

    /// Whether its chunks are likely to stay: the cache takes them, all of them fit, and none was evicted.
    pub(super) fn is_lasting(&self) -> bool {
        self.admits() && self.plain_size <= self.capacity() && !self.shared.history.has_evicted(&self.blob)
    }

    /// Writes adjacent chunks to the cache file and commits them. If that fails, the memory fallback gets them.
    fn store(&self, run: Vec<Published>) -> Stored {
        let plain = ranges::span(run.iter().map(|chunk| chunk.claim.chunk().plain.clone()));
        let size = plain.end.next_multiple_of(BLOCK) - plain.start / BLOCK * BLOCK;
        let parts: Vec<&[u8]> = run.iter().map(|chunk| &chunk.bytes[..]).collect();

        // A second attempt is needed if another program has modified the file, which is then invalidated, or if the
        // write would change what an EROFS mount reads, in which case the file is replaced.
        for _ in 0..2 {
            let Some(_room) = self.shared.room.reserve(size) else {
                break;
            };
            // This only opens a file if the blob has none, as after a deletion or a disk failure.
            self.reopen();
            let commit_lock = read_lock(&self.commit_lock);
            let Some(file) = self.file() else { break };
            match file.write(plain.start, &parts, run[0].is_bulk) {
                Ok(Written::Yes) => {
                    self.touch(run.iter().map(|chunk| &**chunk.claim.slot()));
                    for Published {
                        claim,
                        bytes,
                        is_checked,
                        ..
                    } in run
                    {
                        file.record(claim.chunk(), &bytes, claim.identity(), is_checked);
                        claim.commit();
                    }
                    return Stored::File;
                }
                Ok(Written::Modified) => {
                    drop(commit_lock);
                    self.invalidate(MODIFIED);
                }
                Ok(Written::Exported) => {
                    drop(commit_lock);
                    self.abandon(&file);
                }
                Err(error) => {
                    self.shared.memory.warn_throttled(&self.blob, &error);
                    if private::is_full(&error) {
                        // This holds back further writes, and asks the eviction thread to make room.
                        self.shared.room.report_disk_full(size);
                    }
                    break;
                }
            }
        }

        for chunk in run {
            self.store_in_memory(chunk);
        }
        Stored::Memory
    }

    fn store_in_memory(&self, chunk: Published) {
        let bytes = chunk.bytes;
        // A bulk chunk may be a slice of a response, and would keep the whole response in memory.
        let own = if chunk.is_bulk {
            Bytes::copy_from_slice(&bytes)
        } else {
            bytes
        };
        let key = self.key(chunk.claim.chunk(), chunk.claim.identity());
        self.shared.memory.put(key, (own, chunk.is_checked));
    }

    pub(super) fn unread(&self) -> &Unread {
        &self.shared.unread
    }

    pub(super) fn is_in_memory(&self, chunk: &Chunk, identity: Identity) -> bool {
        self.shared.memory.get(&self.key(chunk, identity)).is_some()
    }

    fn key(&self, chunk: &Chunk, identity: Identity) -> Key {
        (std::ptr::from_ref(self).addr(), chunk.plain.clone(), identity)
    }

    /// Marks all ready chunks as unverified.
    pub(super) fn invalidate(&self, why: &'static str) {
        tracing::warn!(blob = %self.blob, why, "cache file invalidated; its chunks are verified again on next use");
        // A chunk without a digest cannot be verified.
        let lose = |chunk: &Chunk| {
            Some(if chunk.digest.is_some() {
                ChunkState::Unverified
            } else {
                ChunkState::Absent
            })
        };
        let restore = || {
            if let Some(Err(error)) = self.file().map(|file| file.restore()) {
                tracing::warn!(blob = %self.blob, %error, "cannot reopen cache file");
            }
        };
        self.exclusively(|layouts| self.reset(layouts, lose, restore));
    }

    /// Gives cached chunks the state that `lose` returns, pinned or not, and then lets `change` alter the file. Running
    /// reads are repeated.
    fn reset(&self, layouts: &[Arc<ChunkLayout>], lose: impl Fn(&Chunk) -> Option<ChunkState>, change: impl FnOnce()) {
        for (chunk, slot) in layouts
            .iter()
            .flat_map(|layout| layout.chunks().iter().zip(layout.slots()))
        {
            if let Some(state) = lose(chunk) {
                self.claims.mark_lost(slot, state);
            }
        }
        // The first increment discards reads that saw a chunk ready. The second one discards verifications that read
        // the file before the change.
        self.invalidations.fetch_add(1, Ordering::SeqCst);
        change();
        self.invalidations.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn invalidations(&self) -> u64 {
        self.invalidations.load(Ordering::SeqCst)
    }

    /// Returns `false`, and invalidates the cache, if another program has modified the file.
    pub(super) fn is_intact(&self) -> bool {
        let is_intact = self.file().is_none_or(|file| file.is_intact());
        if !is_intact {
            self.invalidate(MODIFIED);
        }
        is_intact
    }

    /// Makes an unverified chunk ready if the file has the right bytes. Otherwise returns the claim, for a fetch.
    pub(super) fn revalidate(&self, mut claim: Claim) -> Result<Bytes, Claim> {
        let invalidations = self.invalidations();
        let (Some(file), Some(bytes)) = (self.file(), self.read_verified(claim.chunk())) else {
            claim.mark_absent();
            return Err(claim);
        };
        if !claim.publish(bytes.clone()) {
            return Ok(bytes);
        }
        let _shared = read_lock(&self.commit_lock);
        if self.invalidations() == invalidations {
            file.record(claim.chunk(), &bytes, claim.identity(), true);
            claim.commit();
        }
        Ok(bytes)
    }

    /// Returns a chunk from the cache file if it matches its digest.
    pub(super) fn read_verified(&self, chunk: &Chunk) -> Option<Bytes> {
        let mut bytes = vec![0; usize::try_from(chunk.plain_len()).ok()?];
        self.file()?.read(&mut bytes, chunk.plain.start).ok()?;
        Some(VerifiedChunk::check(chunk, bytes).ok()?.into_bytes().into())
    }

    /// Handles a read error in a ready chunk.
    pub(super) fn mark_unreadable(&self, slot: &Slot, error: &io::Error) {
        match self.file() {
            // It was released during the read, and all chunks are absent.
            None => {}
            Some(file) if !file.is_intact() => self.invalidate(MODIFIED),
            Some(_) => {
                self.shared.memory.warn_throttled(&self.blob, error);
                self.claims.mark_lost(slot, ChunkState::Absent);
            }
        }
    }

    pub(super) fn close(&self) {
        self.seal();
        if let Some(file) = self.file() {
            file.discard_copy();
        }
    }

    pub(super) fn seal(&self) {
        let Some(file) = self.file() else { return };
        if let Err(error) = file.seal() {
            tracing::warn!(
                blob = %self.blob,
                %error,
                "cannot sync cache file; its chunks are verified again on next use"
            );
            // After a failed sync the kernel may drop dirty pages and return the old contents.
            self.invalidate("sync failed");
        }
    }
}

impl Drop for BlobCache {
    fn drop(&mut self) {
        // The address is the key in the memory fallback, and may be reused.
        self.shared.memory.invalidate(std::ptr::from_ref(self).addr());
    }
}

/// Reuses the slots of the chunks that `layout` has too.
fn share(
    layout: &ChunkLayout,
    chunks: &[Chunk],
    scope: Scope,
    slots: &mut [Option<Arc<Slot>>],
) -> Result<(), Conflict> {
    let mut at = 0;
    for (chunk, slot) in chunks.iter().zip(slots) {
        while at < layout.chunks().len() && layout.chunk(at).plain.end <= chunk.plain.start {
            at += 1;
        }
        match layout.chunks().get(at) {
            Some(other) if other.has_bytes_of(chunk) && layout.identity(at) == Identity::of(chunk, scope) => {
                *slot = Some(layout.slot(at).clone());
            }
            Some(other) if other.plain.start < chunk.plain.end => return Err(Conflict),
            _ => {}
        }
    }
    Ok(())
}
