//! A blob in the cache: its pieces on the disk.
//!
//! A ready piece is not yet verified: that takes all pieces, and a hash of the whole that matches the digest. On a
//! mismatch all pieces are dropped; until the check, only readers that verify for themselves are safe.
//!
//! Eviction makes a piece absent, syncs its erased record, and only then punches its hole. A read that overlaps a punch is repeated.

use std::collections::HashMap;
use std::io::{self, IoSliceMut};
use std::ops::{Deref, Range};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use bytes::Bytes;
use nydus_rafs::Digest;
use nydus_registry::input;
use nydus_scheduler::Object;
use nydus_scheduler::grid::Check;
use rustix::io::{ReadWriteFlags, preadv2};

use super::files::{BlobDir, BlobFiles, Stamp, is_small, lacks_descriptors};
use super::hash::WholeHash;
use super::index::Summary;
use super::lock;
use crate::cache::map::Map;
use crate::cache::pieces::{Claim, PIECE, PieceSource, Sum, Table};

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
    /// When each piece was last read or written.
    read_at: Box<[AtomicU64]>,
    /// The pieces that readers are about to read, by [`Hold`].
    holds: Mutex<HashMap<u64, Range<u64>>>,
    /// Held during a check of the whole, and until its consequences are drawn.
    pub(crate) verifying: Mutex<()>,
    /// Active readers and fetches.
    pub(crate) pins: AtomicUsize,
    /// Set after a digest mismatch that involved mirrors or peers: only the registry is used until the blob has matched.
    pub(crate) registry_only: AtomicBool,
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
        let stored = blob.stored();
        dir.cached.fetch_add(stored, Ordering::Relaxed);
        dir.allocated.fetch_add(found.allocated, Ordering::Relaxed);
        // A crash has left blocks without a record.
        if found.allocated >= stored + PIECE / 2 + stored / 1024 {
            let absent: Vec<u64> = (0..blob.pieces()).filter(|piece| blob.ready(*piece).is_none()).collect();
            if let Err(error) = blob.punch(&absent) {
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
            read_at: map.sums.iter().map(|_| AtomicU64::new(last_read)).collect(),
            holds: Mutex::default(),
            verifying: Mutex::default(),
            pins: AtomicUsize::new(0),
            registry_only: AtomicBool::new(false),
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

    /// Whether its name states a hash of the whole.
    pub(crate) fn has_check(&self) -> bool {
        Object(self.digest).check() != Check::None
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
    pub(super) fn touch(&self, piece: u64) {
        let now = self.files.dir.now();
        self.read_at.get(piece as usize).inspect(|read_at| read_at.store(now, Ordering::Relaxed));
        self.files.last_read.store(now, Ordering::Relaxed);
    }

    /// Like [`Blob::read`], but only from the page cache; never blocks. None does not imply that the piece is absent.
    pub(crate) fn read_cached(&self, piece: u64, within: &Range<u64>) -> Option<Bytes> {
        let punches = self.punches.load(Ordering::SeqCst);
        let (_, true) = self.ready(piece)? else { return None };
        let files = self.files.if_open()?;
        let mut bytes = vec![0; usize::try_from(within.end - within.start).ok()?];
        let read =
            preadv2(&files.data, &mut [IoSliceMut::new(&mut bytes)], within.start, ReadWriteFlags::NOWAIT).ok()?;
        // A page cache miss causes a short read.
        (read == bytes.len() && self.punches.load(Ordering::SeqCst) == punches).then(|| bytes.into())
    }

    /// Reads `within` (offsets in the blob, inside `piece`) from the disk; blocks.
    ///
    /// None if the piece is absent, unreadable or corrupt. It is absent afterwards, unless only descriptors were lacking.
    pub(crate) fn read(&self, piece: u64, within: Range<u64>) -> Option<Bytes> {
        match self.read_checked(piece, &within, false)? {
            Ok(Some(bytes)) => return Some(bytes),
            Ok(None) => {
                tracing::warn!(blob = %self.digest, piece, "checksum mismatch in a cached piece; it is fetched again");
            }
            Err(error) if lacks_descriptors(&error) => {
                tracing::warn!(blob = %self.digest, %error, "could not open a cached blob; raise the limit of open files");
                return None;
            }
            // The store reports deleted files, all at once.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(blob = %self.digest, piece, %error, "could not read a cached piece; it is fetched again");
            }
        }
        self.drop_piece(piece);
        None
    }

    /// Returns whether a piece can be read and matches its sum; none if it is absent. Blocks.
    pub(super) fn is_sound(&self, piece: u64) -> io::Result<Option<bool>> {
        match self.read_checked(piece, &self.extent(piece), true) {
            Some(Err(error)) if lacks_descriptors(&error) => Err(error),
            read => Ok(read.map(|read| matches!(read, Ok(Some(_))))),
        }
    }

    /// None if the piece is absent, and no bytes if it does not match its sum, which is compared once or `again`.
    fn read_checked(&self, piece: u64, within: &Range<u64>, again: bool) -> Option<io::Result<Option<Bytes>>> {
        loop {
            let punches = self.punches.load(Ordering::SeqCst);
            let (sum, checked) = self.ready(piece).map(|(sum, checked)| (sum, checked && !again))?;
            let range = if checked { within.clone() } else { self.extent(piece) };
            let mut bytes = vec![0; (range.end - range.start) as usize];
            let read = self.files.open(false).and_then(|files| files.data.read_exact_at(&mut bytes, range.start));
            if self.punches.load(Ordering::SeqCst) != punches {
                continue;
            }
            return Some(read.map(|()| {
                if !checked {
                    (*blake3::hash(&bytes).as_bytes() == sum).then(|| self.checked(piece, &sum))?;
                }
                let at = |offset: u64| (offset - range.start) as usize;
                Some(Bytes::from(bytes).slice(at(within.start)..at(within.end)))
            }));
        }
    }

    /// Marks a ready piece absent; returns its source. Its blocks stay for the next copy.
    pub(crate) fn drop_piece(&self, piece: u64) -> Option<PieceSource> {
        self.table.drop_piece(piece, || {
            self.files.dir.cached.fetch_sub(self.length(piece), Ordering::Relaxed);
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
        self.touch(piece);
        self.files.dir.cached.fetch_add(self.length(piece), Ordering::Relaxed);
        self.files.measure(self.stored() + self.length(piece));
        claim.keep(sum, source);
        Ok(())
    }

    /// Returns the ready pieces that no reader holds, and when each was last read.
    pub(super) fn evictable(&self) -> Vec<(u64, Stamp)> {
        let holds: Vec<Range<u64>> = lock(&self.holds).values().cloned().collect();
        let ready = self.inventory().0.into_iter().map(|(piece, _)| piece);
        let free = ready.filter(|piece| !holds.iter().any(|hold| hold.contains(piece)));
        free.map(|piece| (piece, self.read_at[piece as usize].load(Ordering::Relaxed))).collect()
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
        self.files.measure(self.stored());
        before.saturating_sub(self.files.allocated())
    }

    /// Frees the blocks of absent pieces, after their erased records have reached the disk.
    fn punch(&self, pieces: &[u64]) -> io::Result<()> {
        let files = self.files.open(false)?;
        if let Some(map) = &files.map {
            pieces.iter().try_for_each(|piece| Map::record(map, *piece, None))?;
            map.sync_data()?;
        }
        self.punches.fetch_add(1, Ordering::SeqCst);
        pieces
            .chunk_by(|piece, next| piece + 1 == *next)
            .try_for_each(|run| files.punch(run[0]..run[run.len() - 1] + 1))
    }

    /// Drops all pieces and returns them; with `unlink`, also removes the files. Blocks.
    pub(super) fn clear(&self, unlink: bool) -> Vec<u64> {
        let _alone = self.writing.write().unwrap_or_else(PoisonError::into_inner);
        self.remove_all(unlink)
    }

    fn remove_all(&self, unlink: bool) -> Vec<u64> {
        let mut pieces: Vec<u64> = self.inventory().0.into_iter().map(|(piece, _)| piece).collect();
        let uncount = |piece| _ = self.files.dir.cached.fetch_sub(self.length(piece), Ordering::Relaxed);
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
        for piece in 0..self.pieces() {
            // Through `read`, so that disk corruption is not blamed on the piece's source.
            same = self.read(piece, self.extent(piece)).filter(|_| !stopped()).map(|bytes| hash.update(&bytes));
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
        let mut at = piece * PIECE;
        for segment in bytes {
            files.data.write_all_at(segment, at)?;
            at += segment.len() as u64;
        }
        files.map.iter().try_for_each(|map| Map::record(map, piece, Some(sum)))
    }
}

#[cfg(test)]
mod tests;
