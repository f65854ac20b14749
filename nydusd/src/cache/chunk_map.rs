//! The on-disk log of the chunks in a cache file: `<blob id>.chunk_map`.
//!
//! ```text
//!   0   header, 128 bytes
//!       0    8  "SHOALRDY"
//!       8    4  version, 1
//!      12    4  oldest sealed session
//!      16    4  newest sealed session         0: never sealed
//!      20    4  nanoseconds of the seal
//!      24    8  seconds of the seal           modification time given to the data file when it was sealed
//!      32    8  inode number of the data file
//!      40    8  size of the data file
//!      48    8  size of the blob's plain address space when sealed
//!      56   64  zeros
//!     120    8  checksum of the 120 bytes before
//! 128   records, 64 bytes each, appended in the order in which chunks became ready
//!       0    8  first plain byte
//!       8    4  plain bytes
//!      12    4  session that wrote it
//!      16   32  digest of the plain bytes; for algorithm 0 the scope, or zeros, which match no image
//!      48    1  digest algorithm: 1 BLAKE3, 2 SHA-256, 3 that of a pack, 0 none (the image has no digests)
//!      49    1  1 if the bytes were checked against the digest
//!      50    2  zeros
//!      52    4  for a pack, the CRC-32C of the plain bytes; else zeros
//!      56    8  checksum of the 56 bytes before
//! ```
//!
//! Integers are little-endian. A checksum is the first 8 bytes of the BLAKE3 of the blob's id, a zero byte and the
//! covered bytes, so records of another blob are invalid.
//!
//! *A log, not a bitmap*: images may have conflicting chunk tables for one blob, so a record applies only to a chunk
//! with the same range and digest. The map needs no agreed number of chunks, and a torn, corrupt or truncated record
//! costs one chunk.
//!
//! *Sessions and the seal*: a record is written after its data, but the kernel may persist them in any order, and other
//! programs may modify the data file between runs. Sealing syncs the data, sets a random modification time, and stores
//! inode, size and time in the header. Any later write, hole or truncation breaks the seal by itself. Records outside a
//! seal are *unverified*: after a kill or a power cut their chunks are hashed from the cache file on first use, but not
//! fetched.
//!
//! *Eviction* overwrites records with zeros. Compaction moves the others to the front, in place, so it works on a full
//! disk; a crash during it can repeat or lose records, but leaves no false one. The map's modification time is set to
//! that of the blob's last read.
//!
//! The map is not memory-mapped, because truncation would cause SIGBUS.

use std::collections::{BTreeMap, HashSet};
use std::fs::{File, Metadata, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nydus_host::input;
use nydus_host::sync::lock;
use nydus_rafs::profile::ChunkKey;
use nydus_rafs::{Algorithm, BlobId, Chunk, Digest};

use super::identity::{Identity, Scope};

const MAGIC: [u8; 8] = *b"SHOALRDY";
const VERSION: u32 = 1;
const HEADER: usize = 128;
pub(super) const RECORD: usize = 64;
/// Four times the 2^24 chunks that a blob can have. A longer map is discarded.
const MAX_RECORDS: u64 = 4 << 24;
/// Maps with fewer records are not compacted when they are opened.
const COMPACT_THRESHOLD: u64 = 1024;
/// Records read at once.
const BATCH: usize = 4096;

#[derive(Debug)]
pub(super) struct ChunkMap {
    file: File,
    blob: BlobId,
    /// Offset of the next record.
    end: AtomicU64,
    /// The session of new records.
    session: AtomicU32,
    /// The oldest session whose records need no verification.
    trusted_from: AtomicU32,
    sealing: Mutex<()>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) plain: Range<u64>,
    pub(super) identity: Identity,
    /// Lets `nydusctl cache verify` find a damaged pack without its image.
    pub(super) pack_checksum: u32,
    /// The bytes were compared with the digest when they were written.
    pub(super) verified: bool,
    /// The record is covered by a valid seal, or was written by this process.
    pub(super) is_trusted: bool,
    /// Its offset in the map.
    pub(super) at: u64,
}

impl Record {
    /// Returns whether the record has the range and identity of `chunk`.
    pub(super) fn matches(&self, chunk: &Chunk, identity: Identity) -> bool {
        self.plain == chunk.plain && self.identity == identity
    }
}

fn checksum(blob: &BlobId, bytes: &[u8]) -> [u8; 8] {
    let named = [blob.as_str().as_bytes(), &[0], bytes].concat();
    let [a, b, c, d, e, f, g, h, ..] = Algorithm::Blake3.digest(&named).0;
    [a, b, c, d, e, f, g, h]
}

pub(super) fn pack_checksum(plain: &[u8]) -> u32 {
    crc32c::crc32c(plain)
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes are four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes are eight bytes"))
}

#[derive(Debug, PartialEq, Eq)]
struct Header {
    oldest_sealed_session: u32,
    /// 0 if the data file was never sealed.
    newest_sealed_session: u32,
    seal: SystemTime,
    inode: u64,
    size: u64,
    plain_size: u64,
}

impl Header {
    fn parse(blob: &BlobId, bytes: &[u8; HEADER]) -> Option<Self> {
        let whole = bytes[..8] == MAGIC && u32_at(bytes, 8) == VERSION && bytes[120..] == checksum(blob, &bytes[..120]);
        let nanos = u32_at(bytes, 20);
        if !whole || nanos >= 1_000_000_000 {
            return None;
        }
        Some(Self {
            oldest_sealed_session: u32_at(bytes, 12),
            newest_sealed_session: u32_at(bytes, 16),
            seal: UNIX_EPOCH.checked_add(Duration::new(u64_at(bytes, 24), nanos))?,
            inode: u64_at(bytes, 32),
            size: u64_at(bytes, 40),
            plain_size: u64_at(bytes, 48),
        })
    }

    fn bytes(&self, blob: &BlobId) -> [u8; HEADER] {
        let seal = self.seal.duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut bytes = [0; HEADER];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..12].copy_from_slice(&VERSION.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.oldest_sealed_session.to_le_bytes());
        bytes[16..20].copy_from_slice(&self.newest_sealed_session.to_le_bytes());
        bytes[20..24].copy_from_slice(&seal.subsec_nanos().to_le_bytes());
        bytes[24..32].copy_from_slice(&seal.as_secs().to_le_bytes());
        bytes[32..40].copy_from_slice(&self.inode.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.size.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.plain_size.to_le_bytes());
        let sum = checksum(blob, &bytes[..120]);
        bytes[120..].copy_from_slice(&sum);
        bytes
    }

    /// Returns whether the data file is unchanged since the seal.
    fn matches(&self, data: &Metadata) -> bool {
        self.newest_sealed_session != 0
            && self.inode == data.ino()
            && self.size == data.len()
            && data.modified().is_ok_and(|time| time == self.seal)
    }
}

fn encode(
    blob: &BlobId,
    chunk: &Chunk,
    plain: &[u8],
    identity: Identity,
    verified: bool,
    session: u32,
) -> [u8; RECORD] {
    let mut bytes = [0; RECORD];
    let len = u32::try_from(chunk.plain.end - chunk.plain.start).unwrap_or(u32::MAX);
    bytes[..8].copy_from_slice(&chunk.plain.start.to_le_bytes());
    bytes[8..12].copy_from_slice(&len.to_le_bytes());
    bytes[12..16].copy_from_slice(&session.to_le_bytes());
    let (algorithm, digest) = match identity {
        Identity::Scope(Scope(digest)) => (0, digest),
        Identity::Digest(Algorithm::Blake3, digest) => (1, digest),
        Identity::Digest(Algorithm::Sha256, digest) => (2, digest),
        Identity::Pack(digest) => {
            bytes[52..56].copy_from_slice(&pack_checksum(plain).to_le_bytes());
            (3, digest)
        }
    };
    bytes[16..48].copy_from_slice(&digest.0);
    bytes[48] = algorithm;
    bytes[49] = u8::from(verified);
    let sum = checksum(blob, &bytes[..56]);
    bytes[56..].copy_from_slice(&sum);
    bytes
}

/// Returns a record and its session; `None` if it is erased, damaged or of another blob.
fn decode(blob: &BlobId, bytes: &[u8], at: u64) -> Option<(Record, u32)> {
    // Spares erased records the checksum.
    if bytes[56..64] == [0; 8] || bytes[56..64] != checksum(blob, &bytes[..56]) {
        return None;
    }
    let start = u64_at(bytes, 0);
    let len = u64::from(u32_at(bytes, 8));
    let digest = Digest(bytes[16..48].try_into().expect("32 bytes are 32 bytes"));
    let identity = match bytes[48] {
        0 => Identity::Scope(Scope(digest)),
        1 => Identity::Digest(Algorithm::Blake3, digest),
        2 => Identity::Digest(Algorithm::Sha256, digest),
        3 => Identity::Pack(digest),
        _ => return None,
    };
    let plain = start..start.checked_add(len)?;
    Some((
        Record {
            plain,
            identity,
            pack_checksum: u32_at(bytes, 52),
            verified: bytes[49] == 1,
            // The caller decides this from the session.
            is_trusted: false,
            at,
        },
        u32_at(bytes, 12),
    ))
}

impl ChunkMap {
    /// Opens or creates the map for the data file `data`, and discards invalid contents.
    pub(super) fn open(path: &Path, blob: &BlobId, data: &File) -> io::Result<Self> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .custom_flags(libc::O_NOFOLLOW | libc::O_CLOEXEC)
            .open(path)?;
        let (header, len) = Self::prepare(&file, blob, data)?;
        let map = Self {
            file,
            blob: blob.clone(),
            end: AtomicU64::new(append_offset(len)),
            session: AtomicU32::new(1),
            trusted_from: AtomicU32::new(1),
            sealing: Mutex::new(()),
        };

        // Each record carries the number of the session that wrote it, and the header's seal names the sessions that
        // were synced to disk. The new session gets a higher number than any in the map.
        let sealed = header.as_ref().map_or(0, |header| header.newest_sealed_session);
        let mut newest = sealed;
        let mut records = 0;
        map.scan(|_, session| {
            newest = newest.max(session);
            records += 1;
        })?;
        let session = newest.checked_add(1).unwrap_or_else(|| {
            // Only a forged record exhausts the session numbers.
            let _ = map.file.set_len(0);
            map.end.store(HEADER as u64, Ordering::Relaxed);
            1
        });
        let metadata = data.metadata()?;
        let trusted_from = match header {
            // A seal covers a contiguous range of sessions, so records after it force all to be verified.
            Some(header) if newest == sealed && header.matches(&metadata) => header.oldest_sealed_session,
            _ => session,
        };
        map.session.store(session, Ordering::Relaxed);
        map.trusted_from.store(trusted_from, Ordering::Relaxed);

        if records > COMPACT_THRESHOLD {
            map.compact_if_mostly_stale(path, records)?;
        }
        Ok(map)
    }

    /// Empties a map that cannot describe `data`, and writes a header if there is no valid one. Returns the header
    /// that was found, and the new length.
    fn prepare(file: &File, blob: &BlobId, data: &File) -> io::Result<(Option<Header>, u64)> {
        let mut len = file.metadata()?.len();
        let mut head = [0; HEADER];
        let read = read_full(file, &mut head, 0)?;
        let foreign = read >= 8 && head[..8] != MAGIC;
        let other_version = !foreign && read >= 12 && u32_at(&head, 8) != VERSION;
        // A new data file invalidates the records of its predecessor.
        let fresh = data.metadata()?.len() == 0;
        if fresh || foreign || other_version || (len.saturating_sub(HEADER as u64)) / RECORD as u64 > MAX_RECORDS {
            file.set_len(0)?;
            len = 0;
            head = [0; HEADER];
        }

        let header = Header::parse(blob, &head);
        if header.is_none() {
            // Without a header, the next open would discard the records as foreign. These zeros say that the data
            // file was never sealed.
            let none = Header {
                oldest_sealed_session: 0,
                newest_sealed_session: 0,
                seal: UNIX_EPOCH,
                inode: 0,
                size: 0,
                plain_size: 0,
            };
            file.write_all_at(&none.bytes(blob), 0)?;
            len = len.max(HEADER as u64);
        }
        Ok((header, len))
    }

    /// Rewrites the map if less than half of its `records` are live.
    fn compact_if_mostly_stale(&self, path: &Path, records: u64) -> io::Result<()> {
        let live: HashSet<u64> = self.records()?.values().map(|record| record.at).collect();
        if live.len() as u64 * 2 < records
            && let Err(error) = self
                .retain(|record| live.contains(&record.at))
                .and_then(|()| self.compact(live.len() as u64))
        {
            tracing::debug!(path = %path.display(), %error, "cannot compact chunk map");
        }
        Ok(())
    }

    pub(super) fn file(&self) -> &File {
        &self.file
    }

    /// Closes the gaps of erased records, if they outnumber the `live` ones. No record may be appended meanwhile.
    pub(super) fn compact(&self, live: u64) -> io::Result<()> {
        let end = self.end.load(Ordering::Acquire);
        if end <= HEADER as u64 + 2 * live * RECORD as u64 {
            return Ok(());
        }
        let mut buffer = vec![0; RECORD * BATCH];
        let mut to = HEADER as u64;
        for from in (HEADER as u64..end).step_by(buffer.len()) {
            let read = read_full(&self.file, &mut buffer, from)?;
            let records = buffer[..read]
                .chunks_exact(RECORD)
                .filter(|record| decode(&self.blob, record, 0).is_some());
            let records: Vec<u8> = records.flatten().copied().collect();
            self.file.write_all_at(&records, to)?;
            to += records.len() as u64;
        }
        self.file.sync_data()?;
        self.file.set_len(to)?;
        self.end.store(to, Ordering::Release);
        Ok(())
    }

    /// Calls `each` with every record in the order of writing.
    fn scan(&self, mut each: impl FnMut(Record, u32)) -> io::Result<()> {
        read_records(&self.file, self.end.load(Ordering::Acquire), |bytes, at| {
            if let Some((record, session)) = decode(&self.blob, bytes, at) {
                each(record, session);
            }
        })
    }

    /// Returns the records by plain offset. Of overlapping records the latest wins.
    pub(super) fn records(&self) -> io::Result<BTreeMap<u64, Record>> {
        let trusted_from = self.trusted_from.load(Ordering::Acquire);
        let mut all: BTreeMap<u64, Record> = BTreeMap::new();
        self.scan(|record, session| {
            if record.plain.is_empty() {
                return;
            }
            for key in overlapping(&all, &record.plain) {
                all.remove(&key);
            }
            all.insert(
                record.plain.start,
                Record {
                    is_trusted: session >= trusted_from,
                    ..record
                },
            );
        })?;
        Ok(all)
    }

    /// Records a chunk whose data has been written.
    pub(super) fn append(&self, chunk: &Chunk, plain: &[u8], identity: Identity, verified: bool) -> io::Result<()> {
        // Read after the data was written: a seal that covers this session syncs the data (see `seal`).
        let session = self.session.load(Ordering::SeqCst);
        let at = self.end.fetch_add(RECORD as u64, Ordering::AcqRel);
        self.file
            .write_all_at(&encode(&self.blob, chunk, plain, identity, verified, session), at)
    }

    /// Durably erases the records that `keep` rejects, superseded ones included, before their bytes are overwritten or
    /// freed.
    pub(super) fn retain(&self, keep: impl Fn(&Record) -> bool) -> io::Result<()> {
        let mut erased = Vec::new();
        self.scan(|record, _| erased.extend((!keep(&record)).then_some(record.at)))?;
        for run in erased.chunk_by(|one, next| one + RECORD as u64 == *next) {
            self.file.write_all_at(&vec![0; run.len() * RECORD], run[0])?;
        }
        if erased.is_empty() {
            Ok(())
        } else {
            self.file.sync_data()
        }
    }

    /// Distrusts all records so far.
    pub(super) fn invalidate(&self) {
        let next = self.session.fetch_add(1, Ordering::SeqCst).wrapping_add(1);
        self.trusted_from.store(next, Ordering::Release);
    }

    /// Syncs the data and writes the seal: a header that lets the next process trust the chunks without hashing them,
    /// provided that the data file is unchanged. `stamp` sets that file's modification time.
    pub(super) fn seal(
        &self,
        data: &File,
        plain_size: u64,
        stamp: impl FnOnce(SystemTime) -> io::Result<Metadata>,
    ) -> io::Result<()> {
        let _one = lock(&self.sealing);
        // Chunks that are added from here on may miss the sync, so they get a session number beyond the seal.
        let to = self.session.fetch_add(1, Ordering::SeqCst);
        let from = self.trusted_from.load(Ordering::Acquire);
        data.sync_data()?;
        self.file.sync_data()?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let entropy = Algorithm::Blake3.digest(&[&now.as_nanos().to_le_bytes()[..], &to.to_le_bytes()[..]].concat());

        // The nanoseconds are random, so that the time of a later write matches with a chance of one in 10^9.
        let nanos = (u32_at(&entropy.0, 0) % 1_000_000_000) | 1;
        let seal = UNIX_EPOCH + Duration::new(now.as_secs(), nanos);
        let metadata = stamp(seal)?;
        let header = Header {
            oldest_sealed_session: from,
            newest_sealed_session: to,
            seal,
            inode: metadata.ino(),
            size: metadata.len(),
            plain_size,
        };
        // A file system with coarser timestamps keeps no seal, and the next process verifies.
        if from <= to && header.matches(&metadata) {
            self.file.write_all_at(&header.bytes(&self.blob), 0)?;
            self.file.sync_data()?;
        }
        Ok(())
    }
}

/// Returns the plain ranges of the wanted chunks in a map that another process may have open.
pub(super) fn search(
    path: &Path,
    blob: &BlobId,
    is_wanted: impl Fn(&ChunkKey) -> bool,
) -> io::Result<Vec<(Range<u64>, ChunkKey)>> {
    let (file, len) = input::open(path)?;
    let mut found = Vec::new();
    read_records(&file, len.min(MAX_RECORDS * RECORD as u64), |bytes, at| {
        let key = u64_at(bytes, 16).to_le_bytes();
        // Spares the others the checksum.
        if is_wanted(&key) {
            found.extend(decode(blob, bytes, at).map(|(record, _)| (record.plain, key)));
        }
    })?;
    Ok(found)
}

/// Calls `each` with the bytes and the offset of every record, until a batch has reached `end`.
fn read_records(file: &File, end: u64, mut each: impl FnMut(&[u8], u64)) -> io::Result<()> {
    let mut buffer = vec![0; RECORD * BATCH];
    for at in (HEADER as u64..end).step_by(buffer.len()) {
        let read = read_full(file, &mut buffer, at)?;
        for (n, record) in buffer[..read].chunks_exact(RECORD).enumerate() {
            each(record, at + (n * RECORD) as u64);
        }
        if read < buffer.len() {
            break;
        }
    }
    Ok(())
}

/// Returns the keys in `all` whose bytes overlap `plain`.
pub(super) fn overlapping(all: &BTreeMap<u64, Record>, plain: &Range<u64>) -> Vec<u64> {
    let before = all
        .range(..plain.start)
        .next_back()
        .filter(|(_, record)| record.plain.end > plain.start);
    before
        .into_iter()
        .chain(all.range(plain.clone()))
        .map(|(&key, _)| key)
        .collect()
}

/// Returns the append offset in a map of `len` bytes, which overwrites a torn last record.
fn append_offset(len: u64) -> u64 {
    let records = len.saturating_sub(HEADER as u64) / RECORD as u64;
    HEADER as u64 + records * RECORD as u64
}

/// Reads until `buffer` is full or the file ends.
fn read_full(file: &File, buffer: &mut [u8], at: u64) -> io::Result<usize> {
    let mut done = 0;
    while done < buffer.len() {
        match file.read_at(&mut buffer[done..], at + done as u64) {
            Ok(0) => break,
            Ok(n) => done += n,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(done)
}
