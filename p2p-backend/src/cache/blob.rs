//! A blob in the cache: its pieces on the disk.
//!
//! Ready does not mean true: bytes from upstream are unproved until all pieces are there and the sha256 of the whole is
//! the blob's name. If it is not, all pieces go, and readers that verify for themselves were the only safe ones until then.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSliceMut};
use std::ops::{Deref, Range};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::Bytes;
use nydus_rafs::{Digest, Sha256};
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
    /// Its files are still to be made.
    new: bool,
    /// Opened or made when first needed, which is after the first bytes went on to readers.
    files: OnceLock<Files>,
    /// Held by whoever opens or makes them.
    making: Mutex<()>,
    /// The disk did not let us, and nothing is kept.
    fileless: AtomicBool,
    /// Bytes of ready pieces of all blobs.
    usage: Arc<AtomicU64>,
    /// Readers and fetches; an evictor keeps away while there are any.
    pub(crate) pins: AtomicUsize,
    /// When it was last pinned, on the store's own clock.
    pub(crate) used: AtomicU64,
    /// Set when mirrors gave bytes that did not prove: from then on only the registry is asked.
    pub(crate) registry_only: AtomicBool,
}

/// What became of a proof.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// There is nothing to prove: pieces are missing, it was done, or somebody is at it.
    NotNow,
    /// The bytes are the blob; how many came from whom.
    Proved(Vec<(PieceSource, u64)>),
    /// They are not, and are gone; how many came from whom.
    Mismatch(Vec<(PieceSource, u64)>),
}

impl Deref for Blob {
    type Target = Arc<Table>;

    fn deref(&self) -> &Arc<Table> {
        &self.table
    }
}

impl Blob {
    /// A blob of which nothing is there.
    pub(crate) fn create(dir: &Path, digest: Digest, size: u64, usage: Arc<AtomicU64>) -> Self {
        let map = Map { size, sums: vec![None; usize::try_from(size.div_ceil(PIECE)).unwrap_or(0)], sealed: false };
        Self { new: true, ..Self::with(dir, digest, map, usage) }
    }

    /// A blob as an earlier process left it; none if its files do not fit together.
    pub(crate) fn reopen(dir: &Path, digest: Digest, usage: Arc<AtomicU64>) -> Option<Self> {
        let path = dir.join(digest.to_string());
        let map = Map::parse(&digest, &std::fs::read(path.with_extension("pieces")).ok()?)?;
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
            OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path)
        };
        // The map goes first: data without a map is rubbish that the next start removes.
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
            // That may be over when the next piece comes.
            Err(error) if self.new && error.kind() == io::ErrorKind::StorageFull => Err(error),
            Err(error) => {
                self.fileless.store(true, Ordering::Relaxed);
                tracing::warn!(blob = %self.digest, %error, "could not open the cache files; passing bytes through");
                Err(error)
            }
        }
    }

    /// Whether the disk gave it no files, so that nothing of it can be kept; never waits for the disk.
    pub(crate) fn fileless(&self) -> bool {
        self.fileless.load(Ordering::Relaxed)
    }

    /// Returns its name.
    pub(crate) fn digest(&self) -> Digest {
        self.digest
    }

    /// Reads `within` as [`Blob::read`] does, if its bytes are in memory already; never blocks. None may be for any reason.
    pub(crate) fn read_cached(&self, piece: u64, within: &Range<u64>) -> Option<Bytes> {
        let (_, true) = self.ready(piece)? else { return None };
        let files = self.files.get()?;
        let mut bytes = vec![0; usize::try_from(within.end - within.start).ok()?];
        let read =
            preadv2(&files.data, &mut [IoSliceMut::new(&mut bytes)], within.start, ReadWriteFlags::NOWAIT).ok()?;
        // Pages that are not in memory end it early.
        (read == bytes.len()).then(|| bytes.into())
    }

    /// Reads `within` (offsets in the blob, inside `piece`) from the disk; blocks.
    ///
    /// None if the piece is not there, or cannot be read, or is not what was once stored: then it is absent now.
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
                tracing::warn!(blob = %self.digest, piece, "a cached piece is not what was stored; it is fetched again");
            }
        }
        self.drop_piece(piece);
        None
    }

    /// Makes a ready piece absent; returns who had given it.
    pub(crate) fn drop_piece(&self, piece: u64) -> Option<PieceSource> {
        self.table.drop_piece(piece, || {
            self.usage.fetch_sub(self.length(piece), Ordering::Relaxed);
            // If it cannot be written, the sum stays and is compared with the data again, which is all that a sum is good for.
            if let Ok(files) = self.files()
                && let Err(error) = Map::record(&files.map, piece, None)
            {
                tracing::debug!(blob = %self.digest, piece, %error, "could not record a dropped piece");
            }
        })
    }

    /// Keeps the bytes of a claim that have all come, if there is room; blocks. Returns whether they are on the disk.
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

    /// Compares the whole with its name, if all pieces are there and nobody has done so; blocks for about 1 s per GB.
    pub(crate) fn prove(&self) -> Verdict {
        let Some(proving) = self.begin_proof() else { return Verdict::NotNow };
        let mut hash = Sha256::default();
        let mut broken = false;
        for piece in 0..self.pieces() {
            // Through `read`, so that a piece that the disk lost is found as such, not as a lie of its giver.
            match self.read(piece, self.extent(piece)) {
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
                tracing::debug!(blob = %self.digest, %error, "could not record a proof; it is made again after a restart");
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

    /// Removes its files, and its bytes from the account. For the store, when nobody has it pinned.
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
