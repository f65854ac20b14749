//! A blob in the cache: its pieces on the disk.
//!
//! A ready piece is not yet verified: that takes all pieces, and a hash of the whole that matches the digest. On a
//! mismatch all pieces are dropped; until the check, only readers that verify for themselves are safe.
//!
//! Eviction makes a piece absent, syncs its erased record, and only then punches its hole. A read that overlaps a punch is repeated.

mod offload;
mod reading;

use std::collections::HashMap;
use std::io::{self, Write as _};
use std::ops::{Deref, Range};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use bytes::Bytes;
use nydus_rafs::Digest;
use nydus_registry::{input, uncached};
use nydus_scheduler::Object;

use super::files::{BlobDir, BlobFiles, Stamp, is_small};
use super::hash::WholeHash;
use super::index::Summary;
use super::{buffers, lock};
use crate::cache::map::Map;
use crate::cache::pieces::{Claim, PIECE, PieceSource, Sum, Table};
use offload::Offload;
pub(crate) use reading::Access;

/// From this size on a blob bypasses the page cache, and may be offloaded.
const LARGE: u64 = 32 << 20;

/// A blob in the cache.
#[derive(Debug)]
pub(crate) struct Blob {
    digest: Digest,
    table: Arc<Table>,
    files: BlobFiles,
    /// Shared by the writers of pieces, and exclusive for an eviction: a hole must not hit a new copy.
    writing: RwLock<()>,
    /// Rises after pieces have become absent and before their blocks go.
    punches: AtomicU64,
    usage: Box<[Usage]>,
    offload: Mutex<Offload>,
    /// The pieces that readers are about to read, by [`Hold`].
    holds: Mutex<HashMap<u64, Range<u64>>>,
    /// Held during a check of the whole, and until its consequences are drawn.
    pub(crate) verifying: Mutex<()>,
    /// Active readers and fetches.
    pub(crate) pins: AtomicUsize,
    /// Set after a digest mismatch that involved mirrors or peers: only the registry is used until the blob has matched.
    pub(crate) registry_only: AtomicBool,
    /// A caller that verifies nothing has read from it.
    pub(crate) is_relied_on: AtomicBool,
    /// Callers that hash all of it as they read.
    pub(crate) hashers: AtomicUsize,
}

/// The use of one piece.
#[derive(Debug)]
struct Usage {
    /// When it was last read or written.
    read_at: AtomicU64,
    /// How often it was read recently.
    passes: AtomicU8,
}

/// Protects pieces from eviction until dropped.
#[derive(Debug)]
pub(crate) struct Hold {
    blob: Arc<Blob>,
    id: u64,
}

impl Hold {
    pub(crate) fn new(blob: &Arc<Blob>, pieces: Range<u64>) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let hold = Self { blob: blob.clone(), id: NEXT.fetch_add(1, Ordering::Relaxed) };
        hold.move_to(pieces);
        hold
    }

    pub(crate) fn move_to(&self, pieces: Range<u64>) {
        lock(&self.blob.holds).insert(self.id, pieces);
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        lock(&self.blob.holds).remove(&self.id);
    }
}

/// The result of verifying the whole blob.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Pieces are missing, or verification is done or in progress.
    NotNow,
    /// The digest matches; bytes per source.
    Proved(Vec<(PieceSource, u64)>),
    /// Digest mismatch, all pieces dropped; bytes per source.
    Mismatch(Vec<(PieceSource, u64)>),
}

impl Deref for Blob {
    type Target = Arc<Table>;

    fn deref(&self) -> &Arc<Table> {
        &self.table
    }
}

impl Blob {
    /// Creates a blob with no pieces.
    pub(super) fn create(dir: &Arc<BlobDir>, digest: Digest, size: u64) -> Self {
        let map = Map { size, sums: vec![None; usize::try_from(size.div_ceil(PIECE)).unwrap_or(0)], sealed: false };
        Self::with(dir, digest, &map, None, dir.now())
    }

    /// Loads a blob from disk, and counts it into `dir`; none if its files are inconsistent. Blocks.
    pub(super) fn reopen(dir: &Arc<BlobDir>, digest: Digest, found: Summary) -> Option<Self> {
        let map = Map::parse(&digest, &input::read(&dir.file(&digest, "pieces"), input::MAX_STATE).ok()?)?;
        if found.size != map.size || map.sums.iter().all(Option::is_none) {
            return None;
        }
        let blob = Self::with(dir, digest, &map, Some(found.allocated), found.last_read);
        blob.load_offload();
        let stored = blob.on_disk();
        dir.cached.fetch_add(blob.stored(), Ordering::Relaxed);
        dir.allocated.fetch_add(found.allocated, Ordering::Relaxed);
        // A crash has left blocks without a record.
        if found.allocated >= stored + PIECE / 2 + stored / 1024 {
            let absent: Vec<u64> = (0..blob.pieces()).filter(|piece| blob.ready(*piece).is_none()).collect();
            if let Err(error) = blob.punch(&absent).and_then(|()| blob.free_blocks(&blob.offloaded())) {
                tracing::debug!(blob = %digest, %error, "could not free the blocks of absent pieces");
            }
            blob.files.measure(stored);
        }
        Some(blob)
    }

    /// Makes a blob of a sleeping one whose bytes have just matched its digest, and have this `sum`.
    pub(super) fn awaken(dir: &Arc<BlobDir>, digest: Digest, asleep: Summary, sum: Sum) -> Self {
        let map = Map { size: asleep.size, sums: vec![Some(sum)], sealed: true };
        let blob = Self::with(dir, digest, &map, Some(asleep.allocated), asleep.last_read);
        blob.checked(0, &sum);
        blob
    }

    fn with(dir: &Arc<BlobDir>, digest: Digest, map: &Map, allocated: Option<u64>, last_read: Stamp) -> Self {
        Self {
            digest,
            table: Arc::new(Table::new(map.size, &map.sums, map.sealed)),
            files: BlobFiles::new(dir.clone(), digest, map.size, allocated, last_read),
            writing: RwLock::default(),
            punches: AtomicU64::new(0),
            usage: map.sums.iter().map(|_| Usage { read_at: last_read.into(), passes: 0.into() }).collect(),
            offload: Mutex::default(),
            holds: Mutex::default(),
            verifying: Mutex::default(),
            pins: AtomicUsize::new(0),
            registry_only: AtomicBool::new(false),
            is_relied_on: AtomicBool::new(false),
            hashers: AtomicUsize::new(0),
        }
    }

    pub(super) fn fall_asleep(&self) -> Summary {
        self.files.close();
        self.summary()
    }

    pub(crate) fn digest(&self) -> Digest {
        self.digest
    }

    pub(super) fn summary(&self) -> Summary {
        let last_read = self.files.last_read.load(Ordering::Relaxed);
        Summary { size: self.size(), allocated: self.files.allocated(), last_read }
    }

    /// Whether it has no file but its data.
    pub(crate) fn is_small(&self) -> bool {
        is_small(self.digest, self.size())
    }

    pub(crate) fn is_large(&self) -> bool {
        self.size() >= LARGE
    }

    /// Returns the bytes of the ready pieces that its own file has.
    fn on_disk(&self) -> u64 {
        self.stored().saturating_sub(self.offloaded_bytes())
    }

    /// Whether its name states a hash of the whole.
    pub(crate) fn has_check(&self) -> bool {
        Object(self.digest).has_hash()
    }

    pub(super) fn is_pinned(&self) -> bool {
        self.pins.load(Ordering::Acquire) > 0
    }

    /// Whether it has neither pins nor claims.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_pinned() && Arc::strong_count(&self.table) == 1
    }

    /// Whether something else has deleted its files. Blocks.
    pub(super) fn is_deleted(&self) -> bool {
        self.files.are_deleted()
    }

    /// Records a use of `piece`.
    pub(crate) fn touch(&self, piece: u64) {
        let now = self.files.dir.now();
        self.usage.get(piece as usize).inspect(|usage| usage.read_at.store(now, Ordering::Relaxed));
        self.files.last_read.store(now, Ordering::Relaxed);
    }

    /// Marks a ready piece absent; returns its source. Its blocks stay for the next copy.
    pub(crate) fn drop_piece(&self, piece: u64) -> Option<PieceSource> {
        self.table.drop_piece(piece, || {
            self.files.dir.cached.fetch_sub(self.length(piece), Ordering::Relaxed);
            lock(&self.offload).forget(piece);
            // A failed write is harmless: the stale sum is only compared with the data again.
            if let Err(error) = self.write_map(|map| Map::record(map, piece, None)) {
                tracing::debug!(blob = %self.digest, piece, %error, "could not record a dropped piece");
            }
        })
    }

    fn write_map(&self, write: impl FnOnce(&std::fs::File) -> io::Result<()>) -> io::Result<()> {
        if self.is_small() { Ok(()) } else { self.files.open(false)?.map.as_ref().map_or(Ok(()), write) }
    }

    /// Stores a fully received piece, and what `also` writes for it; blocks. Returns the claim if that fails.
    pub(super) fn commit(
        &self,
        claim: Claim,
        source: PieceSource,
        also: impl FnOnce(),
    ) -> Result<(), (Claim, io::Error)> {
        let (piece, sum) = (claim.piece(), claim.inflight().sum());
        let writing = self.writing.read().unwrap_or_else(PoisonError::into_inner);
        if let Err(error) = self.store(piece, &claim.inflight().segments(), &sum) {
            drop(writing);
            // A part of it may have been written.
            self.evict(&[piece], |_| {});
            return Err((claim, error));
        }
        also();
        lock(&self.offload).forget(piece);
        self.touch(piece);
        self.files.dir.cached.fetch_add(self.length(piece), Ordering::Relaxed);
        self.files.measure(self.on_disk() + self.length(piece));
        claim.keep(sum, source);
        Ok(())
    }

    /// Returns the pieces on the disk that no reader holds, and when each was last read.
    pub(super) fn evictable(&self) -> Vec<(u64, Stamp)> {
        let holds: Vec<Range<u64>> = lock(&self.holds).values().cloned().collect();
        let ready = self.inventory().0.into_iter().map(|(piece, _)| piece);
        let free = ready.filter(|piece| !self.is_offloaded(*piece) && !holds.iter().any(|hold| hold.contains(piece)));
        free.map(|piece| (piece, self.usage[piece as usize].read_at.load(Ordering::Relaxed))).collect()
    }

    /// Frees the blocks of `pieces`, which are sorted, and returns their bytes; blocks. `gone` gets those that were ready.
    pub(super) fn evict(&self, pieces: &[u64], gone: impl Fn(&[u64])) -> u64 {
        let _alone = self.writing.write().unwrap_or_else(PoisonError::into_inner);
        let before = self.files.allocated();
        let dropped: Vec<u64> = pieces.iter().copied().filter(|piece| self.drop_piece(*piece).is_some()).collect();
        gone(&dropped);
        if self.is_empty() {
            self.remove_all(true);
        } else if let Err(error) = self.punch(pieces)
            && !dropped.is_empty()
        {
            tracing::debug!(blob = %self.digest, %error, "could not punch holes; evicting the whole blob");
            gone(&self.remove_all(true));
        }
        self.files.measure(self.on_disk());
        before.saturating_sub(self.files.allocated())
    }

    /// Frees the blocks of absent pieces, after their erased records have reached the disk.
    fn punch(&self, pieces: &[u64]) -> io::Result<()> {
        let files = self.files.open(false)?;
        if let Some(map) = &files.map {
            pieces.iter().try_for_each(|piece| Map::record(map, *piece, None))?;
            map.sync_data()?;
        }
        self.free_blocks(pieces)
    }

    /// Drops all pieces and returns them; with `unlink`, also removes the files. Blocks.
    pub(super) fn clear(&self, unlink: bool) -> Vec<u64> {
        let _alone = self.writing.write().unwrap_or_else(PoisonError::into_inner);
        self.remove_all(unlink)
    }

    fn remove_all(&self, unlink: bool) -> Vec<u64> {
        let mut pieces: Vec<u64> = self.inventory().0.into_iter().map(|(piece, _)| piece).collect();
        let uncount = |piece| {
            self.files.dir.cached.fetch_sub(self.length(piece), Ordering::Relaxed);
            lock(&self.offload).forget(piece);
        };
        pieces.retain(|piece| self.table.drop_piece(*piece, || uncount(*piece)).is_some());
        self.punches.fetch_add(1, Ordering::SeqCst);
        self.files.release(unlink);
        pieces
    }

    /// Verifies the digest if the blob is complete and unverified; blocks for about 1 s per GB, or until `stopped`.
    pub(crate) fn prove_until(&self, stopped: impl Fn() -> bool) -> Verdict {
        let Some(mut hash) = WholeHash::new(self.digest, self.size()) else { return Verdict::NotNow };
        let Some(proving) = self.begin_proof() else { return Verdict::NotNow };
        let mut same = Some(self.pieces() > 0 || hash.update(&[]));
        let access = if self.is_large() { Access::Bulk } else { Access::Buffered };
        for piece in (0..self.pieces()).filter(|_| !proving.has_matched) {
            // Through `read`, so that disk corruption is not blamed on the piece's source.
            same = self.read(piece, self.extent(piece), access).filter(|_| !stopped()).map(|bytes| hash.update(&bytes));
            if same.is_none() {
                break;
            }
        }
        let seal = |sums: &[Option<Sum>]| {
            if let Err(error) = self.write_map(|map| Map::seal(map, sums)) {
                tracing::debug!(blob = %self.digest, %error, "could not record the verification; it is repeated after a restart");
            }
        };
        let Some(sources) = self.end_proof(proving, same, seal) else { return Verdict::NotNow };
        if same == Some(true) {
            self.registry_only.store(false, Ordering::Relaxed);
            return Verdict::Proved(sources);
        }
        for piece in 0..self.pieces() {
            self.drop_piece(piece);
        }
        if sources.iter().any(|(source, _)| *source != PieceSource::Registry) {
            self.registry_only.store(true, Ordering::Relaxed);
        }
        Verdict::Mismatch(sources)
    }

    #[cfg(test)]
    pub(crate) fn prove(&self) -> Verdict {
        self.prove_until(|| false)
    }

    fn store(&self, piece: u64, bytes: &[Bytes], sum: &Sum) -> io::Result<()> {
        let files = self.files.open(true)?;
        let whole = match bytes {
            [whole] if !self.is_large() => whole.clone(),
            // A segment would keep the whole buffer of its connection in memory.
            segments => buffers::filled(segments.iter().map(Bytes::len).sum(), |mut whole| {
                segments.iter().try_for_each(|segment| whole.write_all(segment))
            })?,
        };
        if self.is_large() {
            self.files.dir.recent.put(*sum, whole.clone(), self.files.dir.now());
            uncached::write(&files.data, &whole, piece * PIECE)?;
        } else {
            files.data.write_all_at(&whole, piece * PIECE)?;
        }
        files.map.iter().try_for_each(|map| Map::record(map, piece, Some(sum)))
    }
}

#[cfg(test)]
mod tests;
