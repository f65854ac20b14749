//! A blob in the cache: its pieces on the disk.
//!
//! A ready piece is not yet verified: that takes all pieces, and a sha256 of the whole that matches the digest. On a
//! mismatch all pieces are dropped; until the check, only readers that verify for themselves are safe.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSliceMut};
use std::ops::{Deref, Range};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::Bytes;
use nydus_rafs::{Digest, Sha256};
use nydus_registry::{input, private};
use rustix::io::{ReadWriteFlags, preadv2};

use crate::cache::map::Map;
use crate::cache::pieces::{Claim, PIECE, PieceSource, Sum, Table};
use crate::cache::store::QuotaReservation;

#[derive(Debug)]
struct Files {
    data: File,
    map: File,
}

/// A blob in the cache.
#[derive(Debug)]
pub(crate) struct Blob {
    digest: Digest,
    table: Arc<Table>,
    path: PathBuf,
    /// The files do not exist yet.
    new: bool,
    /// Opened or created lazily, after readers have received the first bytes.
    files: OnceLock<Files>,
    /// Held while the files are opened or created.
    making: Mutex<()>,
    /// The files could not be opened, so nothing is cached.
    fileless: AtomicBool,
    /// Bytes of ready pieces of all blobs.
    usage: Arc<AtomicU64>,
    /// Active readers and fetches; a pinned blob is not evicted.
    pub(crate) pins: AtomicUsize,
    /// When it was last pinned, on the store's own clock.
    pub(crate) used: AtomicU64,
    /// Set after a digest mismatch that involved mirrors: only the registry is used from then on.
    pub(crate) registry_only: AtomicBool,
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
    pub(crate) fn create(dir: &Path, digest: Digest, size: u64, usage: Arc<AtomicU64>) -> Self {
        let map = Map { size, sums: vec![None; usize::try_from(size.div_ceil(PIECE)).unwrap_or(0)], sealed: false };
        Self { new: true, ..Self::with(dir, digest, map, usage) }
    }

    /// Loads a blob from disk; none if its files are inconsistent.
    pub(crate) fn reopen(dir: &Path, digest: Digest, usage: Arc<AtomicU64>) -> Option<Self> {
        let path = dir.join(digest.to_string());
        let map = Map::parse(&digest, &input::read(&path.with_extension("pieces"), input::MAX_STATE).ok()?)?;
        let length = path.with_extension("data").metadata().ok()?.len();
        if length != map.size || map.sums.iter().all(Option::is_none) {
            return None;
        }
        Some(Self::with(dir, digest, map, usage))
    }

    fn with(dir: &Path, digest: Digest, map: Map, usage: Arc<AtomicU64>) -> Self {
        let blob = Self {
            digest,
            table: Arc::new(Table::new(map.size, &map.sums, map.sealed)),
            path: dir.join(digest.to_string()),
            new: false,
            files: OnceLock::new(),
            making: Mutex::new(()),
            fileless: AtomicBool::new(false),
            usage,
            pins: AtomicUsize::new(0),
            used: AtomicU64::new(0),
            registry_only: AtomicBool::new(false),
        };
        blob.usage.fetch_add(blob.stored(), Ordering::Relaxed);
        blob
    }

    fn make_files(&self) -> io::Result<Files> {
        let open = |extension| {
            let path = self.path.with_extension(extension);
            private::options().read(true).write(true).create(true).truncate(true).open(path)
        };
        // The map comes first: the next start removes data that has no map.
        let map = open("pieces")?;
        let data = open("data")?;
        data.set_len(self.size())?;
        Map::create(&map, &self.digest, self.size())?;
        Ok(Files { data, map })
    }

    fn open_files(&self) -> io::Result<Files> {
        let open = |extension| OpenOptions::new().read(true).write(true).open(self.path.with_extension(extension));
        Ok(Files { data: open("data")?, map: open("pieces")? })
    }

    fn files(&self) -> io::Result<&Files> {
        if let Some(files) = self.files.get() {
            return Ok(files);
        }
        let _making = self.making.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(files) = self.files.get() {
            return Ok(files);
        }
        if self.fileless() {
            return Err(io::ErrorKind::NotFound.into());
        }
        match if self.new { self.make_files() } else { self.open_files() } {
            Ok(files) => Ok(self.files.get_or_init(|| files)),
            // Space may be free again for the next piece.
            Err(error) if self.new && error.kind() == io::ErrorKind::StorageFull => Err(error),
            Err(error) => {
                self.fileless.store(true, Ordering::Relaxed);
                tracing::warn!(blob = %self.digest, %error, "could not open the cache files; passing bytes through");
                Err(error)
            }
        }
    }

    /// Whether its files could not be opened, so that nothing is cached; never blocks.
    pub(crate) fn fileless(&self) -> bool {
        self.fileless.load(Ordering::Relaxed)
    }

    pub(crate) fn digest(&self) -> Digest {
        self.digest
    }

    /// Like [`Blob::read`], but only from the page cache; never blocks. None does not imply that the piece is absent.
    pub(crate) fn read_cached(&self, piece: u64, within: &Range<u64>) -> Option<Bytes> {
        let (_, true) = self.ready(piece)? else { return None };
        let files = self.files.get()?;
        let mut bytes = vec![0; usize::try_from(within.end - within.start).ok()?];
        let read =
            preadv2(&files.data, &mut [IoSliceMut::new(&mut bytes)], within.start, ReadWriteFlags::NOWAIT).ok()?;
        // A page cache miss causes a short read.
        (read == bytes.len()).then(|| bytes.into())
    }

    /// Reads `within` (offsets in the blob, inside `piece`) from the disk; blocks.
    ///
    /// None if the piece is absent, unreadable or corrupt; it is absent afterwards.
    pub(crate) fn read(&self, piece: u64, within: Range<u64>) -> Option<Bytes> {
        let (sum, checked) = self.ready(piece)?;
        let read = |range: Range<u64>| -> io::Result<Bytes> {
            let files = self.files()?;
            let mut bytes = vec![0; usize::try_from(range.end - range.start).map_err(io::Error::other)?];
            files.data.read_exact_at(&mut bytes, range.start)?;
            Ok(bytes.into())
        };
        let extent = self.extent(piece);
        let got = if checked { read(within.clone()) } else { read(extent.clone()) };
        match got {
            Err(error) => {
                tracing::warn!(blob = %self.digest, piece, %error, "could not read a cached piece; it is fetched again");
            }
            Ok(bytes) if checked => return Some(bytes),
            Ok(bytes) if *blake3::hash(&bytes).as_bytes() == sum => {
                self.checked(piece, &sum);
                let at = |offset: u64| usize::try_from(offset - extent.start).ok();
                return Some(bytes.slice(at(within.start)?..at(within.end)?));
            }
            Ok(_) => {
                tracing::warn!(blob = %self.digest, piece, "checksum mismatch in a cached piece; it is fetched again");
            }
        }
        self.drop_piece(piece);
        None
    }

    /// Marks a ready piece absent; returns its source.
    pub(crate) fn drop_piece(&self, piece: u64) -> Option<PieceSource> {
        self.table.drop_piece(piece, || {
            self.usage.fetch_sub(self.length(piece), Ordering::Relaxed);
            // A failed write is harmless: the stale sum is only compared with the data again.
            if let Ok(files) = self.files()
                && let Err(error) = Map::record(&files.map, piece, None)
            {
                tracing::debug!(blob = %self.digest, piece, %error, "could not record a dropped piece");
            }
        })
    }

    /// Stores a fully received piece if quota is reserved; blocks. Returns whether it was stored.
    pub(crate) fn commit(&self, claim: Claim, source: PieceSource, room: Option<QuotaReservation>) -> io::Result<bool> {
        let Some(room) = room else {
            claim.pass();
            return Ok(false);
        };
        let sum = claim.inflight().sum();
        if let Err(error) = self.store(claim.piece(), &claim.inflight().segments(), &sum) {
            claim.pass();
            return Err(error);
        }
        room.keep();
        claim.keep(sum, source);
        Ok(true)
    }

    /// Verifies the digest if the blob is complete and unverified; blocks for about 1 s per GB, or until `stopped`.
    pub(crate) fn prove_until(&self, stopped: impl Fn() -> bool) -> Verdict {
        let Some(proving) = self.begin_proof() else { return Verdict::NotNow };
        let mut hash = Sha256::default();
        let mut broken = false;
        for piece in 0..self.pieces() {
            // Through `read`, so that disk corruption is not blamed on the piece's source.
            match self.read(piece, self.extent(piece)).filter(|_| !stopped()) {
                Some(bytes) => hash.update(&bytes),
                None => {
                    broken = true;
                    break;
                }
            }
        }
        let same = (!broken).then(|| hash.finish() == self.digest);
        let seal = |sums: &[Option<Sum>]| {
            if let Ok(files) = self.files()
                && let Err(error) = Map::seal(&files.map, sums)
            {
                tracing::debug!(blob = %self.digest, %error, "could not record the verification; it is repeated after a restart");
            }
        };
        let Some(sources) = self.end_proof(proving, same, seal) else { return Verdict::NotNow };
        if same == Some(true) {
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

    /// Removes its files and releases its quota. The store calls this for unpinned blobs only.
    pub(crate) fn unlink(&self) {
        self.usage.fetch_sub(self.stored(), Ordering::Relaxed);
        for extension in ["pieces", "data"] {
            if let Err(error) = std::fs::remove_file(self.path.with_extension(extension))
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(blob = %self.digest, %error, "could not remove a cache file");
            }
        }
    }

    fn store(&self, piece: u64, bytes: &[Bytes], sum: &Sum) -> io::Result<()> {
        let files = self.files()?;
        let mut at = piece * PIECE;
        for segment in bytes {
            files.data.write_all_at(segment, at)?;
            at += segment.len() as u64;
        }
        Map::record(&files.map, piece, Some(sum))
    }
}

#[cfg(test)]
mod tests;
