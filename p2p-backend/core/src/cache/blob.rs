//! A blob in the cache: its pieces on the disk.
//!
//! A piece is *ready* once it is stored with its *sum* (checksum). It is verified only when all pieces together match
//! the digest. On a mismatch all pieces are dropped; until the check, only readers that verify for themselves are safe.
//!
//! Eviction makes a piece absent, syncs its erased record, and only then punches its hole. A read that overlaps a punch
//! is repeated.
//!
//! The first pass over a large blob bypasses the page cache, because its caller keeps the bytes. A piece that is read
//! again is in demand, and stays there.
//!
//! A piece that nydusd has in its cache may be read from there: [`Offload`] has the state and the decisions.

mod daemon_link;
mod offload;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, RwLock};

use bytes::Bytes;
use nydus_control::offload::Name;
use nydus_host::sync::{lock, read_lock, write_lock};
use nydus_host::{input, priority, private, uncached};
use nydus_rafs::Digest;
use nydus_scheduler::Object;

use super::buffers;
use super::files::{BlobDir, BlobFiles, Disposal, IfMissing, Stamp, is_small, lacks_descriptors};
use super::hash::WholeHash;
use super::holds::Holds;
use super::index::Summary;
use super::inflight::{FetchGroup, InflightPiece};
use super::map::Map;
use super::pieces::{PIECE, PieceClaim, PieceSource, Sum, Table};
use daemon_link::DaemonLink;
use offload::Offload;

/// From this size on a blob bypasses the page cache, and may be offloaded.
const LARGE: u64 = 32 << 20;

/// A piece is in demand if it is read twice without a pause of this length.
const DEMAND_WINDOW: Stamp = 60_000_000;

/// How the disk is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    Buffered,
    /// The whole piece is read, bypassing the page cache.
    Bulk,
    /// The piece is read as with `Bulk`, and is compared with its checksum even if it has matched before.
    Check,
}

/// A blob in the cache.
#[derive(Debug, derive_more::Deref)]
pub struct Blob {
    digest: Digest,
    #[deref]
    table: Arc<Table>,
    files: BlobFiles,
    /// Writers of pieces share this lock, and an eviction takes it exclusively, so that it punches no hole into a newly
    /// written piece.
    writing: RwLock<()>,
    /// This counter rises just before disk blocks are freed, so that a concurrent read can notice that and start again.
    hole_punches: AtomicU64,
    usage: Box<[Usage]>,
    offload: Mutex<Offload>,
    /// See [`Self::was_proved`].
    proved_sums: OnceLock<Vec<Sum>>,
    pub holds: Arc<Holds>,
    /// This lock is held while the whole blob is hashed, and until the result has been acted on.
    pub(crate) verifying: Mutex<()>,
    /// Active readers and fetches.
    pub pins: AtomicUsize,
    /// Set after a digest mismatch that involved mirrors or peers: only the registry is used until the blob has
    /// matched.
    pub registry_only: AtomicBool,
    /// How often its pieces were dropped after a digest mismatch.
    pub mismatches: AtomicU64,
    /// Whether a caller that verifies nothing has read from the blob.
    pub(crate) is_relied_on: AtomicBool,
    /// The number of callers for whose end the digest check waits: they hash the whole blob as they read it.
    pub(crate) hashers: AtomicUsize,
    /// Whether containerd has been sent the blob ahead of its digest check, which then has a low priority.
    pub(crate) is_check_deferred: AtomicBool,
    /// The count of `mismatches` after the last one that a peer has reported.
    pub(crate) refuted_by_peer: AtomicU64,
    /// Whether a caller has read a range, whose pieces no digest check has covered.
    pub(crate) was_read_in_part: AtomicBool,
    /// The number of callers that wait for the digest check, which gives it the usual priority again.
    pub(crate) check_waiters: AtomicUsize,
}

/// The use of one piece.
#[derive(Debug)]
struct Usage {
    /// When it was last read or written.
    read_at: AtomicU64,
    /// How often it was read recently.
    recent_reads: AtomicU8,
}

/// The result of verifying the whole blob.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Pieces are missing, or verification is done or in progress.
    NotNow,
    /// The digest matches. The list says how many bytes came from each source.
    Proved(Vec<(PieceSource, u64)>),
    /// The digest does not match: the caller drops all pieces. The list says how many bytes came from each source.
    Mismatch(Vec<(PieceSource, u64)>),
}

impl Blob {
    /// Creates a blob with no pieces.
    pub(crate) fn create(dir: &Arc<BlobDir>, digest: Digest, size: u64) -> Self {
        let map = Map {
            size,
            sums: vec![None; usize::try_from(size.div_ceil(PIECE)).unwrap_or(0)],
            sealed: false,
        };
        Self::with(dir, digest, &map, None, dir.now())
    }

    /// Loads a blob with blocking I/O, and adds it to the totals of `dir`. Returns `None` if its files are
    /// inconsistent.
    pub(super) fn reopen(dir: &Arc<BlobDir>, digest: Digest, found: Summary) -> Option<Self> {
        let bytes = input::read(&dir.file(&digest, "pieces"), input::MAX_STATE).ok()?;
        let map = Map::parse(&digest, &bytes)?;
        if found.size != map.size || map.sums.iter().all(Option::is_none) {
            return None;
        }

        let blob = Self::with(dir, digest, &map, Some(found.allocated), found.last_read);
        blob.load_offload();
        // Recorded pieces without disk blocks were left to nydusd's cache by a process that was killed before it saved
        // that.
        if found.allocated < blob.on_disk()
            && let Err(error) = blob.recover_offloaded()
        {
            tracing::debug!(blob = %digest, %error, "could not look for offloaded pieces");
        }

        let stored = blob.on_disk();
        dir.cached.fetch_add(blob.stored(), Ordering::Relaxed);
        dir.allocated.fetch_add(found.allocated, Ordering::Relaxed);
        // The file takes more space than its recorded pieces, so a crash has left unrecorded data in it.
        if found.allocated >= stored + PIECE / 2 + stored / 1024 {
            let absent: Vec<u64> = (0..blob.pieces())
                .filter(|piece| blob.ready(*piece).is_none())
                .collect();
            if let Err(error) = blob.punch(&absent).and_then(|()| blob.free_blocks(&blob.offloaded())) {
                tracing::debug!(blob = %digest, %error, "could not free the blocks of absent pieces");
            }
            blob.files.measure(stored);
        }
        Some(blob)
    }

    /// Loads a small blob of which only a summary was in memory. Its bytes have just matched its digest, and `sum` is
    /// their checksum.
    pub(super) fn awaken(dir: &Arc<BlobDir>, digest: Digest, asleep: Summary, sum: Sum) -> Self {
        let map = Map {
            size: asleep.size,
            sums: vec![Some(sum)],
            sealed: true,
        };
        let blob = Self::with(dir, digest, &map, Some(asleep.allocated), asleep.last_read);
        blob.checked(0, &sum);
        blob
    }

    /// Builds a blob from its piece map. `allocated` is the disk space of its files, or `None` if it has none yet.
    fn with(dir: &Arc<BlobDir>, digest: Digest, map: &Map, allocated: Option<u64>, last_read: Stamp) -> Self {
        Self {
            digest,
            table: Arc::new(Table::new(map.size, &map.sums, map.sealed)),
            files: BlobFiles::new(dir.clone(), digest, map.size, allocated, last_read),
            writing: RwLock::default(),
            hole_punches: AtomicU64::new(0),
            usage: map
                .sums
                .iter()
                .map(|_| Usage {
                    read_at: last_read.into(),
                    recent_reads: 0.into(),
                })
                .collect(),
            offload: Mutex::default(),
            proved_sums: OnceLock::new(),
            holds: Arc::default(),
            verifying: Mutex::default(),
            pins: AtomicUsize::new(0),
            registry_only: AtomicBool::new(false),
            mismatches: AtomicU64::new(0),
            is_relied_on: AtomicBool::new(false),
            hashers: AtomicUsize::new(0),
            is_check_deferred: AtomicBool::new(false),
            refuted_by_peer: AtomicU64::new(0),
            was_read_in_part: AtomicBool::new(false),
            check_waiters: AtomicUsize::new(0),
        }
    }

    pub(super) fn fall_asleep(&self) -> Summary {
        self.files.close();
        self.summary()
    }

    pub fn digest(&self) -> Digest {
        self.digest
    }

    pub(super) fn summary(&self) -> Summary {
        let last_read = self.files.last_read.load(Ordering::Relaxed);
        Summary {
            size: self.size(),
            allocated: self.files.allocated(),
            last_read,
        }
    }

    /// Whether the blob is so small that it is stored as one data file, without a map of its pieces.
    pub fn is_small(&self) -> bool {
        is_small(self.digest, self.size())
    }

    pub fn is_large(&self) -> bool {
        self.size() >= LARGE
    }

    /// Returns the size of the pieces in this cache's own file, which leaves out the offloaded ones.
    fn on_disk(&self) -> u64 {
        self.stored().saturating_sub(self.offloaded_bytes())
    }

    /// Whether the blob's name contains a hash against which the whole blob can be verified.
    pub(crate) fn has_check(&self) -> bool {
        Object(self.digest).has_hash()
    }

    pub fn is_pinned(&self) -> bool {
        self.pins.load(Ordering::Acquire) > 0
    }

    /// Whether no reader or fetch uses the blob, and no piece of it is being filled.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_pinned() && Arc::strong_count(&self.table) == 1
    }

    /// Whether its files record nothing: no piece is ready or suspended.
    pub(super) fn is_void(&self) -> bool {
        self.is_empty() && lock(&self.offload).suspended().is_empty()
    }

    /// Whether something else has deleted its files. Blocks.
    pub(super) fn is_deleted(&self) -> bool {
        self.files.are_deleted()
    }

    /// Records a use of `piece`.
    pub fn touch(&self, piece: u64) {
        let now = self.files.dir.now();
        if let Some(usage) = self.usage.get(piece as usize) {
            usage.read_at.store(now, Ordering::Relaxed);
        }
        self.files.last_read.store(now, Ordering::Relaxed);
    }

    /// Marks a stored piece as absent, and returns its source. Its disk space stays allocated for the next copy.
    pub(crate) fn drop_piece(&self, piece: u64) -> Option<PieceSource> {
        self.forget_if_suspended(piece);
        self.table.drop_piece(piece, || {
            self.files.dir.cached.fetch_sub(self.length(piece), Ordering::Relaxed);
            lock(&self.offload).forget(piece);
            // A failed write is harmless: the stale sum is only compared with the data again.
            if let Err(error) = self.write_map(|map| Map::record(map, piece, None)) {
                tracing::debug!(blob = %self.digest, piece, %error, "could not record a dropped piece");
            }
        })
    }

    fn forget_if_suspended(&self, piece: u64) {
        let mut offload = lock(&self.offload);
        if offload.suspended().contains_key(&piece) {
            offload.forget(piece);
        }
    }

    fn write_map(&self, write: impl FnOnce(&std::fs::File) -> io::Result<()>) -> io::Result<()> {
        if self.is_small() {
            Ok(())
        } else {
            self.files.open(IfMissing::Fail)?.map.as_ref().map_or(Ok(()), write)
        }
    }

    /// Stores a fully received piece with blocking I/O, together with what `also` writes for it. Returns the claim if
    /// that fails.
    pub(crate) fn commit(
        &self,
        claim: PieceClaim,
        source: PieceSource,
        also: impl FnOnce(),
    ) -> Result<(), (PieceClaim, io::Error)> {
        let piece = claim.piece();
        let sum = claim.inflight().sum();
        let writing = read_lock(&self.writing);
        if let Err(error) = self.store(piece, claim.inflight()) {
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

    /// Marks a received piece as cached without writing its bytes, which are read from the nydusd `daemon` instead.
    /// `also` writes what belongs to the piece. Returns the claim if the piece has to be written after all.
    pub(super) fn commit_offloaded(
        &self,
        claim: PieceClaim,
        source: PieceSource,
        daemon: Name,
        also: impl FnOnce(),
    ) -> Result<(), PieceClaim> {
        let piece = claim.piece();
        let sum = claim.inflight().sum();
        let _writing = read_lock(&self.writing);
        if let Err(error) = self.record_without_data(piece, &sum) {
            tracing::debug!(blob = %self.digest, piece, %error, "could not record an offloaded piece");
            return Err(claim);
        }
        // This fails if another nydusd has become the blob's reader meanwhile.
        if !lock(&self.offload).add(piece, daemon) {
            return Err(claim);
        }

        // With the daemon's name on the disk, the later pieces can be recovered after a kill.
        let is_first = lock(&self.offload).pieces().len() == 1;
        if is_first && let Err(error) = self.write_offload() {
            tracing::debug!(blob = %self.digest, %error, "could not save the offload state; it is tried again");
        }

        also();
        self.touch(piece);
        self.files.dir.cached.fetch_add(self.length(piece), Ordering::Relaxed);
        claim.keep(sum, source);
        // This recounts the blob's disk space in the total that the cache's limits apply to.
        self.files.measure(self.on_disk());
        Ok(())
    }

    fn record_without_data(&self, piece: u64, sum: &Sum) -> io::Result<()> {
        // A dropped copy has left its blocks for this one.
        if self.files.open(IfMissing::Create)?.has_blocks(piece)? {
            self.free_blocks(&[piece])?;
        }
        self.write_map(|map| Map::record(map, piece, Some(sum)))
    }

    /// Returns the pieces on the disk that no reader holds, and when each was last read.
    pub(super) fn evictable(&self) -> Vec<(u64, Stamp)> {
        let holds = self.holds.ranges();
        let ready = self.ready_pieces().into_iter().map(|(piece, _)| piece);
        let free = ready.filter(|piece| !self.is_offloaded(*piece) && !holds.iter().any(|hold| hold.contains(piece)));
        free.map(|piece| (piece, self.usage[piece as usize].read_at.load(Ordering::Relaxed)))
            .collect()
    }

    /// Frees the disk space of the sorted `pieces` with blocking I/O, and returns their size. `gone` is told which of
    /// them were stored.
    pub(super) fn evict(&self, pieces: &[u64], gone: impl Fn(&[u64])) -> u64 {
        let _alone = write_lock(&self.writing);
        let before = self.files.allocated();
        let dropped: Vec<u64> = pieces
            .iter()
            .copied()
            .filter(|piece| self.drop_piece(*piece).is_some())
            .collect();
        gone(&dropped);
        if self.is_void() {
            self.remove_all(Disposal::UnlinkFiles);
        } else if let Err(error) = self.punch(pieces)
            && !dropped.is_empty()
        {
            tracing::debug!(blob = %self.digest, %error, "could not punch holes; evicting the whole blob");
            gone(&self.remove_all(Disposal::UnlinkFiles));
        }
        self.files.measure(self.on_disk());
        before.saturating_sub(self.files.allocated())
    }

    /// Frees the blocks of absent pieces, after their erased records have reached the disk.
    fn punch(&self, pieces: &[u64]) -> io::Result<()> {
        let files = self.files.open(IfMissing::Fail)?;
        if let Some(map) = &files.map {
            pieces.iter().try_for_each(|piece| Map::record(map, *piece, None))?;
            map.sync_data()?;
        }
        self.free_blocks(pieces)
    }

    /// Drops all pieces and returns them. Blocks.
    pub(crate) fn clear(&self, disposal: Disposal) -> Vec<u64> {
        let _alone = write_lock(&self.writing);
        self.remove_all(disposal)
    }

    fn remove_all(&self, disposal: Disposal) -> Vec<u64> {
        let mut pieces: Vec<u64> = self.ready_pieces().into_iter().map(|(piece, _)| piece).collect();
        let uncount = |piece| {
            self.files.dir.cached.fetch_sub(self.length(piece), Ordering::Relaxed);
            lock(&self.offload).forget(piece);
        };
        pieces.retain(|piece| self.table.drop_piece(*piece, || uncount(*piece)).is_some());
        for (piece, _) in self.suspended() {
            self.forget_if_suspended(piece);
        }
        self.hole_punches.fetch_add(1, Ordering::SeqCst);
        self.files.release(disposal);
        pieces
    }

    /// Verifies the digest if the blob is complete and unverified; blocks for about 1 s per GB, or until `stopped`.
    pub(crate) fn prove_until(&self, stopped: impl Fn() -> bool + Sync) -> Verdict {
        let Some(mut hash) = WholeHash::new(self.digest, self.size()) else {
            return Verdict::NotNow;
        };
        let Some(proving) = self.begin_proof() else {
            return Verdict::NotNow;
        };

        // `same` says whether the digest matches, and is `None` if the check is cut short. An empty blob is decided
        // here.
        let mut same = proving.matches.or_else(|| Some(self.pieces() > 0 || hash.update(&[])));
        let access = if self.is_large() {
            Access::Bulk
        } else {
            Access::Buffered
        };
        // Nothing is read if a caller has already hashed these very bytes.
        let mut pieces = 0..if proving.matches.is_some() { 0 } else { self.pieces() };
        let mut hash_while = |goes_on: &dyn Fn() -> bool| {
            while same.is_some()
                && goes_on()
                && let Some(piece) = pieces.next()
            {
                // `read` compares each piece with its checksum, so that disk corruption is not blamed on the piece's
                // source.
                same = self
                    .read(piece, self.extent(piece), access)
                    .filter(|_| !stopped())
                    .map(|bytes| hash.update(&bytes));
            }
        };
        if self.can_check_wait() {
            priority::at_low_priority(|| hash_while(&|| self.can_check_wait()));
        }
        hash_while(&|| true);

        // The seal records a match in the piece map, so that the blob is not hashed again after a restart.
        let seal = |sums: &[Option<Sum>]| {
            if let Err(error) = self.write_map(|map| Map::seal(map, sums)) {
                tracing::debug!(
                    blob = %self.digest,
                    %error,
                    "could not record the verification; it is repeated after a restart"
                );
            }
        };
        // The result is void if a piece was dropped during the check.
        let Some(sources) = self.end_proof(proving, same, seal) else {
            return Verdict::NotNow;
        };

        if same == Some(true) {
            self.registry_only.store(false, Ordering::Relaxed);
            self.is_check_deferred.store(false, Ordering::SeqCst);
            return Verdict::Proved(sources);
        }

        // The digest does not tell which piece is wrong. If peers or mirrors may have sent it, the next try avoids
        // them.
        if sources.iter().any(|(source, _)| *source != PieceSource::Registry) {
            self.registry_only.store(true, Ordering::Relaxed);
        }
        Verdict::Mismatch(sources)
    }

    fn can_check_wait(&self) -> bool {
        self.is_check_deferred.load(Ordering::SeqCst) && self.check_waiters.load(Ordering::SeqCst) == 0
    }

    #[cfg(test)]
    pub(crate) fn prove(&self) -> Verdict {
        self.prove_until(|| false)
    }

    fn store(&self, piece: u64, received: &InflightPiece) -> io::Result<()> {
        let files = self.files.open(IfMissing::Create)?;
        if self.is_large() {
            let whole = self.keep_in_memory(piece, received);
            uncached::write(&files.data, &files.direct, &whole, piece * PIECE)?;
        } else {
            let whole = buffers::joined(&received.segments());
            files.data.write_all_at(&whole, piece * PIECE)?;
        }
        files
            .map
            .iter()
            .try_for_each(|map| Map::record(map, piece, Some(&received.sum())))
    }

    /// Adds a complete piece of a large blob to the recent ones, and returns its bytes.
    pub(crate) fn keep_in_memory(&self, piece: u64, received: &InflightPiece) -> Bytes {
        let whole = buffers::joined(&received.segments());
        self.keep_recent(piece, received.sum(), whole.clone());
        whole
    }

    fn keep_recent(&self, piece: u64, sum: Sum, bytes: Bytes) {
        let dir = &self.files.dir;
        dir.recent.put(sum, bytes, &self.holds, piece, dir.now());
    }

    /// Records a read of a piece from `offset` on, and decides whether it bypasses the page cache. `is_long` says that
    /// the caller wants a long range.
    pub(super) fn begin_read(&self, piece: u64, offset: u64, is_long: bool) -> Access {
        let Some(usage) = self.usage.get(piece as usize) else {
            return Access::Buffered;
        };
        let is_recent = usage.read_at.load(Ordering::Relaxed) + DEMAND_WINDOW > self.files.dir.now();
        let before = if is_recent {
            usage.recent_reads.load(Ordering::Relaxed)
        } else {
            0
        };
        let recent_reads = before.saturating_add((offset == self.extent(piece).start).into());
        usage.recent_reads.store(recent_reads, Ordering::Relaxed);
        self.touch(piece);
        if is_long && recent_reads < 2 && self.is_large() {
            Access::Bulk
        } else {
            Access::Buffered
        }
    }

    /// Like [`Blob::read`], but only from memory; never blocks. None does not imply that the piece is absent.
    pub(crate) fn read_cached(&self, piece: u64, within: &Range<u64>, access: Access) -> Option<Bytes> {
        let hole_punches = self.hole_punches.load(Ordering::SeqCst);
        let (sum, checked) = self.ready(piece)?;
        if self.is_large()
            && let Some(whole) = self.files.dir.recent.get(&sum)
        {
            return Some(part(&whole, self.extent(piece).start, within));
        }
        let files = self
            .files
            .if_open()
            .filter(|_| checked && access == Access::Buffered && !self.is_offloaded(piece))?;
        let read = |bytes: &mut [u8]| {
            uncached::read_cached(&files.data, bytes, within.start)
                .then_some(())
                .ok_or(())
        };
        let bytes = buffers::filled(usize::try_from(within.end - within.start).ok()?, read).ok();
        bytes.filter(|_| self.hole_punches.load(Ordering::SeqCst) == hole_punches)
    }

    /// Reads `within` (offsets in the blob, inside `piece`); blocks.
    ///
    /// Returns `None` if the piece is absent, unreadable or corrupt. It is then marked absent, unless the process only
    /// ran out of file descriptors.
    pub fn read(&self, piece: u64, within: Range<u64>, access: Access) -> Option<Bytes> {
        match self.read_checked(piece, &within, access)? {
            Ok(Some(bytes)) => return Some(bytes),
            Ok(None) => {
                tracing::warn!(blob = %self.digest, piece, "checksum mismatch in a cached piece; it is fetched again");
            }
            Err(error) if lacks_descriptors(&error) => {
                tracing::warn!(
                    blob = %self.digest,
                    %error,
                    "could not open a cached blob; raise the limit of open files"
                );
                return None;
            }
            // The link to nydusd has suspended or dropped the piece, or another reader has given it up meanwhile.
            Err(_) if self.is_offloaded(piece) || self.ready(piece).is_none() => return None,
            // A deleted file is not logged here, because the store reports all deleted files in one message.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(
                    blob = %self.digest,
                    piece,
                    %error,
                    "could not read a cached piece; it is fetched again"
                );
            }
        }
        self.drop_piece(piece);
        None
    }

    /// Returns whether a piece can be read and matches its sum; none if it is not on this cache's disk. Blocks.
    pub(super) fn is_sound(&self, piece: u64) -> io::Result<Option<bool>> {
        if self.is_offloaded(piece) {
            return Ok(None);
        }
        match self.read_checked(piece, &self.extent(piece), Access::Check) {
            Some(Err(error)) if lacks_descriptors(&error) => Err(error),
            read => Ok(read.map(|read| matches!(read, Ok(Some(_))))),
        }
    }

    /// Reads the bytes `within` of a piece from the disk or from nydusd. Returns `None` if the piece is absent, and
    /// `Some(Ok(None))` if it does not match its checksum.
    fn read_checked(&self, piece: u64, within: &Range<u64>, access: Access) -> Option<io::Result<Option<Bytes>>> {
        loop {
            let hole_punches = self.hole_punches.load(Ordering::SeqCst);
            let (sum, checked) = self.ready(piece)?;
            let is_offloaded = self.is_offloaded(piece);
            // A piece is read whole and compared with its checksum once per process, or every time if nydusd has it.
            let checked = checked && access != Access::Check && !is_offloaded;
            let range = if checked && access == Access::Buffered {
                within.clone()
            } else {
                self.extent(piece)
            };

            let read = if is_offloaded {
                self.daemon_link().read(piece, sum)
            } else {
                self.read_file(&range, access)
            };
            // Blocks of the file were freed during the read, which may therefore have returned zeros.
            if self.hole_punches.load(Ordering::SeqCst) != hole_punches {
                continue;
            }

            return Some(read.map(|bytes| {
                if !checked {
                    if *blake3::hash(&bytes).as_bytes() != sum {
                        return None;
                    }
                    self.checked(piece, &sum);
                }
                if range == *within {
                    return Some(bytes);
                }
                // The piece is not in the page cache, so it stays in memory for the reads of its other parts.
                if is_offloaded || access == Access::Bulk {
                    self.keep_recent(piece, sum, bytes.clone());
                }
                Some(part(&bytes, range.start, within))
            }));
        }
    }

    fn read_file(&self, range: &Range<u64>, access: Access) -> io::Result<Bytes> {
        let files = self.files.open(IfMissing::Fail)?;
        buffers::filled((range.end - range.start) as usize, |bytes| match access {
            Access::Buffered => files.data.read_exact_at(bytes, range.start),
            Access::Bulk | Access::Check => uncached::read(&files.data, &files.direct, bytes, range.start),
        })
    }

    /// Records which nydusd reads the blob. An earlier one stays recorded if pieces are offloaded to it.
    pub(crate) fn note_daemon(&self, name: Name) {
        if self.is_large() {
            lock(&self.offload).note_daemon(name);
        }
    }

    /// Records the digest by which a caller has asked for the blob.
    pub fn note_stated(&self, digest: Digest) {
        if digest != self.digest {
            lock(&self.offload).note_sha256(digest, self.is_small());
        }
    }

    /// Returns the digest by which callers have asked for the blob, or else the blob's name in the cache.
    pub(crate) fn stated_digest(&self) -> Digest {
        lock(&self.offload).sha256().unwrap_or(self.digest)
    }

    pub fn daemon(&self) -> Option<Name> {
        lock(&self.offload).daemon()
    }

    pub(crate) fn has_daemon(&self) -> bool {
        self.daemon().is_some()
    }

    pub fn is_offloaded(&self, piece: u64) -> bool {
        lock(&self.offload).pieces().contains(&piece)
    }

    pub fn offloaded(&self) -> Vec<u64> {
        lock(&self.offload).pieces().iter().copied().collect()
    }

    pub(super) fn offloaded_bytes(&self) -> u64 {
        let offload = lock(&self.offload);
        let pieces = offload.pieces();
        let last = self.pieces().saturating_sub(1);
        let beyond_end = if pieces.contains(&last) {
            PIECE - self.length(last)
        } else {
            0
        };
        pieces.len() as u64 * PIECE - beyond_end
    }

    fn load_offload(&self) {
        let bytes = input::read(&self.files.dir.file(&self.digest, "offload"), input::MAX_STATE);
        if let Some(saved) = Offload::decode(&bytes.unwrap_or_default(), |piece| self.ready(piece).is_some()) {
            *lock(&self.offload) = saved;
        }
    }

    /// Returns the link to the daemon that has its offloaded pieces.
    pub(super) fn daemon_link(&self) -> DaemonLink<'_> {
        DaemonLink::of(self)
    }

    /// Makes an offloaded piece absent until nydusd next lists it.
    pub(crate) fn suspend(&self, piece: u64) {
        let Some((sum, _)) = self.ready(piece).filter(|_| self.is_offloaded(piece)) else {
            return;
        };
        if let Some((sums, true)) = self.proved().then(|| self.inventory()) {
            self.proved_sums
                .get_or_init(|| sums.into_iter().map(|(_, sum)| sum).collect());
        }
        self.table.drop_piece(piece, || {
            self.files.dir.cached.fetch_sub(self.length(piece), Ordering::Relaxed);
            lock(&self.offload).suspend(piece, sum);
        });
    }

    /// Whether a piece is ready with the bytes with which the blob had matched its digest, before a piece of it was
    /// suspended. A reader that needs a proof would otherwise drop it.
    pub(crate) fn was_proved(&self, piece: u64) -> bool {
        let proved = self.proved_sums.get().and_then(|sums| sums.get(piece as usize));
        proved.is_some_and(|proved| self.ready(piece).is_some_and(|(sum, _)| sum == *proved))
    }

    fn suspended(&self) -> BTreeMap<u64, Sum> {
        lock(&self.offload).suspended().clone()
    }

    /// Returns the offloaded pieces that were given up since the last call.
    pub(super) fn take_given_up(&self) -> Vec<u64> {
        lock(&self.offload).take_given_up()
    }

    /// Takes the recorded pieces without data as offloaded: the process was killed before it saved that.
    fn recover_offloaded(&self) -> io::Result<()> {
        let Some(daemon) = self.daemon() else { return Ok(()) };
        let files = self.files.open(IfMissing::Fail)?;
        for (piece, _) in self.ready_pieces() {
            if !self.is_offloaded(piece) && !files.has_blocks(piece)? {
                lock(&self.offload).add(piece, daemon);
            }
        }
        Ok(())
    }

    /// Records the pieces as offloaded to `daemon`, which has all of them with these checksums. Pieces that are in
    /// flight or differ are left alone.
    pub fn adopt(&self, daemon: Name, sums: &[Sum]) -> io::Result<()> {
        let alone = write_lock(&self.writing);
        let files = self.files.open(IfMissing::Create)?;

        // A piece that this cache has too gives up its blocks. An absent one is claimed, so that no download fills it.
        // The claims belong to no caller, hence the key of zeros.
        let group = FetchGroup::new([0; 32], false);
        let mut claims = Vec::new();
        let mut freed = Vec::new();
        for (piece, sum) in (0..self.pieces()).zip(sums) {
            match self.ready(piece) {
                Some((own, _)) if own == *sum && !self.is_offloaded(piece) => freed.push(piece),
                Some(_) => {}
                None => claims.extend(self.claim(piece..piece + 1, &group).0.pop().map(|claim| (claim, *sum))),
            }
        }
        let claimed = claims.iter().map(|(claim, _)| claim.piece());
        lock(&self.offload).adopt(daemon, freed.iter().copied().chain(claimed));

        // A failed write does not stop this: the pieces are then absent after a restart, and are adopted again.
        let mut written = self.write_offload();
        for (claim, sum) in claims {
            if written.is_ok()
                && let Some(map) = &files.map
            {
                written = Map::record(map, claim.piece(), Some(&sum));
            }
            self.files
                .dir
                .cached
                .fetch_add(self.length(claim.piece()), Ordering::Relaxed);
            claim.adopt(sum);
        }

        let written = written.and_then(|()| self.free_blocks(&freed));
        drop(alone);
        // This recounts the blob's disk space in the total that the cache's limits apply to.
        self.files.measure(self.on_disk());
        written
    }

    pub(super) fn save_offload(&self) -> io::Result<()> {
        // The lock keeps the blob's files from being removed meanwhile.
        let _writing = read_lock(&self.writing);
        if self.is_void() { Ok(()) } else { self.write_offload() }
    }

    fn write_offload(&self) -> io::Result<()> {
        let unsaved = lock(&self.offload).take_unsaved();
        let Some(bytes) = unsaved else { return Ok(()) };
        let written = private::write(&self.files.dir.file(&self.digest, "offload"), bytes);
        if written.is_err() {
            lock(&self.offload).mark_unsaved();
        }
        written
    }

    /// Frees the disk space of pieces. A read that runs at the same time notices that, and starts again.
    fn free_blocks(&self, pieces: &[u64]) -> io::Result<()> {
        let files = self.files.open(IfMissing::Fail)?;
        self.hole_punches.fetch_add(1, Ordering::SeqCst);
        let mut runs = pieces.chunk_by(|piece, next| piece + 1 == *next);
        runs.try_for_each(|run| files.punch(run[0]..run[run.len() - 1] + 1))
    }
}

/// Cuts the range `within` out of `bytes`, which begin at the offset `start` of the blob.
fn part(bytes: &Bytes, start: u64, within: &Range<u64>) -> Bytes {
    buffers::part(bytes, (within.start - start) as usize..(within.end - start) as usize)
}

#[cfg(test)]
mod tests;
