//! Finds the chunks that an image lacks in the cache files of its repository's other blobs, the *donors*.
//!
//! A donor is neither locked nor trusted: whatever has happened to it since the scan, only bytes that match the digest
//! leave here.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::SystemTime;

use bytes::Bytes;
use nydus_host::buffer::Buffer;
use nydus_host::sync::lock;
use nydus_host::{input, uncached};
use nydus_rafs::profile::{self, ChunkKey};
use nydus_rafs::{Chunk, Verified};
use nydusd_api::cache_files::DONOR;

use super::CacheDir;
use crate::cache::donations::{Donations, Need};
use crate::cache::identity::Scope;
use crate::cache::provenance::Provenance;
use crate::cache::{chunk_map, file};

/// Begins the name of a symbolic link to another cache directory, whose blobs are donors too.
pub const SIBLING: &str = "sibling-";
/// A scan reads so many bytes of chunk maps, and for each chunk of the image the records of eight versions more.
const SCAN_BUDGET: u64 = 16 << 20;
const SCAN_BUDGET_PER_CHUNK: u64 = 8 * chunk_map::RECORD as u64;
/// What a smaller map takes of that.
const MIN_MAP_COST: u64 = 4096;
/// Donors that one image keeps open.
const MAX_HELD: usize = 64;

/// The chunks that an image lacks.
#[derive(Debug, Default)]
pub(crate) struct Wanted {
    /// Each with the position of its blob in `files`.
    pub(crate) chunks: HashMap<ChunkKey, usize>,
    /// The data files of the image's blobs. None is a donor to itself.
    pub(crate) files: Vec<PathBuf>,
    /// The number of all the image's chunks.
    pub(crate) total: u64,
}

/// Where wanted chunks were at the time of a scan.
#[derive(Debug, Default)]
pub(crate) struct Donors {
    files: Vec<Donor>,
    offers: HashMap<ChunkKey, Offer>,
    /// The data files of the image.
    recipients: Vec<PathBuf>,
}

#[derive(Debug)]
struct Donor {
    path: PathBuf,
    /// A descriptor that outlasted its use would keep the space of a deleted file.
    open: Mutex<Weak<File>>,
}

#[derive(Debug)]
struct Offer {
    offset: u64,
    donor: u32,
    has_failed: AtomicBool,
    is_taken: AtomicBool,
}

/// A data file of the repository.
struct Candidate {
    provenance: Provenance,
    data: PathBuf,
    map_size: u64,
    last_read: SystemTime,
}

impl Donors {
    /// Scans the chunk maps of `repository`, the most recently read first. `wanted` is called only if there are any.
    /// Blocks.
    pub(crate) fn scan(dir: &Path, repository: Scope, wanted: impl FnOnce() -> Wanted) -> Self {
        let mut donors = Self::default();
        let mut candidates = candidates(dir, repository);
        if candidates.is_empty() {
            return donors;
        }
        candidates.sort_by_key(|candidate| Reverse(candidate.last_read));
        let mut wanted = wanted();
        let mut budget = SCAN_BUDGET + wanted.total * SCAN_BUDGET_PER_CHUNK;
        for candidate in candidates {
            if budget == 0 || wanted.chunks.is_empty() {
                break;
            }
            budget = budget.saturating_sub(candidate.map_size.max(MIN_MAP_COST));
            if let Err(error) = donors.add(&candidate, repository, &mut wanted) {
                tracing::debug!(path = %candidate.data.display(), %error, "cannot scan a donor");
            }
        }
        if !donors.is_empty() {
            donors.recipients = wanted.files;
        }
        donors
    }

    /// Records which `wanted` chunks can be copied from the cache file `candidate`, and takes them off that list.
    fn add(&mut self, candidate: &Candidate, repository: Scope, wanted: &mut Wanted) -> io::Result<()> {
        // The candidate may be one of the image's own files, which cannot supply what it lacks itself.
        let own = wanted.files.iter().position(|file| *file == candidate.data);
        let is_wanted = |key: &ChunkKey| wanted.chunks.get(key).is_some_and(|blob| Some(*blob) != own);
        let found = chunk_map::search(&file::map_path(&candidate.data), &candidate.provenance.blob, is_wanted)?;
        if found.is_empty() {
            return Ok(());
        }

        // Only chunks that this repository's images name may be copied. The others belong to other repositories.
        let offered = candidate.provenance.offered(repository)?;
        let donor = self.files.len() as u32;
        for (plain, key) in found
            .into_iter()
            .filter(|(plain, key)| offered.get(&plain.start) == Some(key))
        {
            wanted.chunks.remove(&key);
            let offer = Offer {
                offset: plain.start,
                donor,
                has_failed: false.into(),
                is_taken: false.into(),
            };
            self.offers.insert(key, offer);
        }
        self.files.push(Donor {
            path: candidate.data.clone(),
            open: Mutex::default(),
        });
        Ok(())
    }

    /// Lets the eviction in `dir` follow the copy, for as long as the result lives.
    pub(crate) fn announced(self, dir: &CacheDir) -> Arc<Self> {
        let donors = Arc::new(self);
        let mut all = lock(&dir.donors);
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&donors));
        donors
    }

    /// Returns the state of all copies in `dir`, by data file.
    pub(super) fn donations(dir: &CacheDir) -> HashMap<PathBuf, Donations> {
        let loaded = Vec::from_iter(lock(&dir.donors).iter().filter_map(Weak::upgrade));
        let mut all = HashMap::new();
        for donors in &loaded {
            donors.report(&mut all);
        }
        all
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.offers.is_empty()
    }

    fn offer(&self, chunk: &Chunk) -> Option<&Offer> {
        self.offers
            .get(&profile::key(chunk)?)
            .filter(|offer| !offer.has_failed.load(Ordering::Relaxed))
    }

    pub(crate) fn has(&self, chunk: &Chunk) -> bool {
        self.offer(chunk).is_some()
    }

    /// Returns a chunk if its donor still has it. Blocks.
    pub(crate) fn read<'c>(&self, chunk: &'c Chunk) -> Option<Verified<'c, Bytes>> {
        let offer = self.offer(chunk)?;
        let donor = &self.files[offer.donor as usize];
        let bytes = donor.read(offer.offset, chunk.plain_len() as usize);
        let verified = bytes.and_then(|bytes| Verified::check_in(chunk, bytes).map_err(io::Error::other));
        if let Err(error) = &verified {
            tracing::debug!(path = %donor.path.display(), offset = offer.offset, %error, "a donor has lost a chunk");
            offer.has_failed.store(true, Ordering::Relaxed);
        }
        offer.is_taken.store(true, Ordering::Relaxed);
        verified.ok()
    }

    fn report(&self, all: &mut HashMap<PathBuf, Donations>) {
        for file in &self.recipients {
            all.entry(file.clone()).or_default().is_recipient = true;
        }
        let mut by_donor = vec![Vec::new(); self.files.len()];
        for offer in self
            .offers
            .values()
            .filter(|offer| !offer.has_failed.load(Ordering::Relaxed))
        {
            let need = if offer.is_taken.load(Ordering::Relaxed) {
                Need::Copied
            } else {
                Need::Awaited
            };
            by_donor[offer.donor as usize].push((offer.offset, need));
        }
        for (donor, chunks) in self.files.iter().zip(by_donor) {
            all.entry(donor.path.clone()).or_default().add(chunks);
        }
    }

    /// Keeps the donors readable for as long as the result lives, even if they are deleted. Blocks.
    pub(crate) fn hold(&self) -> Vec<Arc<File>> {
        // A read reports why one does not open.
        self.files.iter().flat_map(Donor::open).take(MAX_HELD).collect()
    }
}

impl Donor {
    fn open(&self) -> io::Result<Arc<File>> {
        let mut open = lock(&self.open);
        if let Some(file) = open.upgrade() {
            return Ok(file);
        }
        let file = Arc::new(input::open(&self.path)?.0);
        *open = Arc::downgrade(&file);
        Ok(file)
    }

    fn read(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        let file = self.open()?;
        if length < uncached::MIN_SIZE {
            let mut bytes = vec![0; length];
            return file.read_exact_at(&mut bytes, offset).map(|()| bytes.into());
        }
        let mut buffer = Buffer::with_capacity(length);
        uncached::read(&file, &uncached::Direct::open(&file), buffer.grow(length), offset)
            .map(|()| Bytes::from_owner(buffer))
    }
}

/// Lists the data files of `repository` in `dir` and its siblings.
fn candidates(dir: &Path, repository: Scope) -> Vec<Candidate> {
    let suffix = format!("{DONOR}{repository}");
    let mut found = Vec::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(current) = dirs.pop() {
        let listed = fs::read_dir(&current).and_then(|entries| {
            for entry in entries {
                let name = entry?.file_name();
                let name = name.to_string_lossy();
                if let Some(blob) = name.strip_suffix(&suffix).and_then(|id| id.parse().ok()) {
                    found.extend(copies(&Provenance::new(&current, &blob)));
                } else if name.starts_with(SIBLING) && current == dir {
                    dirs.push(dir.join(&*name));
                }
            }
            Ok(())
        });
        if let Err(error) = listed {
            tracing::debug!(dir = %current.display(), %error, "cannot list the donors");
        }
    }
    found
}

/// Returns those copies of a blob that exist.
fn copies(provenance: &Provenance) -> impl Iterator<Item = Candidate> {
    (0..file::MAX_COPIES).filter_map(|copy| {
        let data = file::data_path(&provenance.dir, &provenance.blob, copy);
        let map = file::map_path(&data).metadata().ok().filter(|_| data.exists())?;
        Some(Candidate {
            provenance: provenance.clone(),
            data,
            map_size: map.len(),
            last_read: map.modified().ok()?,
        })
    })
}
