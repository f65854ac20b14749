//! All blobs of the cache, within their limits.
//!
//! Pieces are evicted least recently read first. If nothing can be evicted, or the disk is full or broken, bytes are
//! passed through uncached. Every write measures the disk, because other programs fill it too. Eviction looks at all
//! pieces, and so frees a batch at a time.

mod inspection;
pub mod renaming;
mod upkeep;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use nydus_control::offload::Name;
use nydus_host::space::{Budget, Limits, lacks_inodes};
use nydus_host::sync::lock;
use nydus_host::{input, private};
use nydus_rafs::Digest;
use nydus_scheduler::Object;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::accounting::{Accounting, BLOCK, Measurement, Reservation, Retained};
use super::blob::Blob;
use super::data_dir::DataDir;
use super::eviction::{Candidate, Evicted, Load, choose, fits};
use super::files::{BlobDir, Disposal, Stamp, lacks_descriptors};
use super::hash::WholeHash;
use super::index::{Index, MAX_AWAKE, Summary};
use super::pieces::{PIECE, PieceClaim, PieceSource, Sum};
use super::quota;
use crate::counters::Metrics;
pub use inspection::Inspector;
pub use upkeep::{Caretaker, Condition};

/// A batch is this fraction of the cache.
const BATCH_FRACTION: u64 = 32;
/// It is at most this large, or this smaller fraction of a large cache, whose many pieces take longer to look at.
const MAX_BATCH: u64 = 64 << 20;
const LARGE_BATCH_FRACTION: u64 = 320;
/// Evictions for one piece that does not fit on the disk.
const FULL_DISK_TRIES: u32 = 3;
/// How long a caller waits for the users of a blob that has another size.
const RESIZE_TIMEOUT: Duration = Duration::from_secs(3);
const RESIZE_POLL: Duration = Duration::from_millis(20);
/// For this long after its last read, a blob is likely to be read again. Nodes complete an image within 7.5 minutes of
/// its start, and kubelet makes room every 5 minutes.
const ROLLOUT_TIME: Stamp = 15 * 60 * 1_000_000;

fn batch(size: u64) -> u64 {
    (size / BATCH_FRACTION).min(MAX_BATCH).max(size / LARGE_BATCH_FRACTION)
}

/// What a piece may take beside its bytes: a block each for the map, the attestations and the extents.
const RECORDS: u64 = 3 * BLOCK;

/// Why the cache cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The directory cannot be made, read or written.
    #[error("{}: {source}; check data_dir, its owner and its disk", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// Another process holds the lock.
    #[error("{} is in use by another nydus-p2p; stop that one or give another data_dir", path.display())]
    Taken {
        /// The directory.
        path: PathBuf,
    },
}

impl StoreError {
    pub fn at(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { path, source }
    }
}

/// Pieces that the cache no longer has; none if the blob has only left the memory.
#[derive(Debug)]
pub(crate) struct Loss {
    pub digest: Digest,
    pub pieces: Vec<u64>,
}

/// Whether waking a blob counts as a use, which puts off its eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LastRead {
    Update,
    Keep,
}

/// The result of one round of eviction.
#[derive(Debug, Clone, Copy)]
struct Eviction {
    freed_bytes: u64,
    hit_blob_in_use: bool,
}

/// The blobs of one data directory.
#[derive(Debug)]
pub struct Store {
    data_dir: Arc<DataDir>,
    dir: Arc<BlobDir>,
    index: Mutex<Index>,
    /// False if the disk had no room for the lock at the start.
    is_loaded: AtomicBool,
    space: Accounting,
    /// Held while room is made.
    evicting: Mutex<()>,
    evicted: Mutex<Evicted>,
    /// The warning about `min_free` was given, and the disk has not recovered since.
    warned: AtomicBool,
    losses: OnceLock<mpsc::UnboundedSender<Loss>>,
    metrics: Arc<Metrics>,
}

impl Store {
    /// Opens or creates `data_dir`, and loads the existing blobs. Without a [`quota`] in `limits` it follows the disk.
    /// Blocks.
    pub fn open(data_dir: &Path, limits: Limits, metrics: Arc<Metrics>) -> Result<Arc<Self>, StoreError> {
        let dir = BlobDir::new(data_dir.join("blobs"));
        let data_dir = Arc::new(DataDir::new(data_dir));
        let store = Self {
            space: Accounting::new(data_dir.clone(), dir.clone(), limits),
            data_dir,
            dir,
            index: Mutex::default(),
            is_loaded: AtomicBool::new(false),
            evicting: Mutex::default(),
            evicted: Mutex::default(),
            warned: AtomicBool::new(false),
            losses: OnceLock::new(),
            metrics,
        };

        // A full disk does not prevent the start, because the periodic upkeep tries the setup again.
        match store.set_up() {
            Err(StoreError::Io { path, source }) if private::is_full(&source) => {
                tracing::warn!(
                    path = %path.display(),
                    error = %source,
                    "disk full: serving reads without the cache until there is room; free some space"
                );
            }
            outcome => outcome?,
        }

        store.space.count_overhead();
        // The first measurement of the disk sets the cache's budget.
        store.space.measure();
        store.update_gauges();
        Ok(Arc::new(store))
    }

    /// Locks the directory, and at the first success loads its blobs.
    fn set_up(&self) -> Result<(), StoreError> {
        self.data_dir.set_up()?;
        if !self.is_loaded.load(Ordering::Relaxed) {
            let Index { awake, asleep } = Index::load(&self.dir).map_err(StoreError::at(&self.dir.path))?;
            let mut index = self.index();
            // Blobs that are passing through have no files.
            let passing = std::mem::replace(&mut *index, Index { awake, asleep }).awake;
            for (digest, blob) in passing {
                index.remove_asleep(&self.dir, &digest, Disposal::UnlinkFiles);
                if let Some(loaded) = index.awake.insert(digest, blob) {
                    loaded.clear(Disposal::UnlinkFiles);
                }
            }
            self.is_loaded.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        lock(&self.index)
    }

    /// Subscribes to losses; only the first call has an effect.
    pub(crate) fn watch_losses(&self) -> mpsc::UnboundedReceiver<Loss> {
        let (sender, receiver) = mpsc::unbounded_channel();
        drop(self.losses.set(sender));
        receiver
    }

    fn notify(&self, digest: Digest, pieces: Vec<u64>) {
        // The receiver is gone during shutdown.
        drop(self.losses.get().map(|losses| losses.send(Loss { digest, pieces })));
    }

    /// Returns the directory of the blobs' files.
    pub fn dir(&self) -> &Path {
        &self.dir.path
    }

    pub fn owns_data_dir(&self) -> bool {
        self.data_dir.is_locked()
    }

    /// Whether the data directory exists, and is locked by this process. Blocks briefly.
    pub fn owns_dir(&self) -> bool {
        self.data_dir.is_intact()
    }

    /// Pins all blobs that are awake.
    pub fn all(&self) -> Vec<Pin> {
        self.index().awake.values().map(Pin::new).collect()
    }

    /// Pins a blob if it is cached and awake.
    pub fn pin_if_awake(&self, digest: &Digest) -> Option<Pin> {
        self.index().awake.get(digest).map(Pin::new)
    }

    pub fn is_asleep(&self, digest: &Digest) -> bool {
        self.index().asleep.contains_key(digest)
    }

    /// Returns as many of the most recently read sleeping blobs as may stay awake.
    pub(crate) fn recent_asleep(&self) -> Vec<Digest> {
        let mut all: Vec<_> = self
            .index()
            .asleep
            .iter()
            .map(|(digest, blob)| (blob.last_read, *digest))
            .collect();
        all.sort_unstable_by_key(|(last_read, _)| std::cmp::Reverse(*last_read));
        all.into_iter().take(MAX_AWAKE).map(|(_, digest)| digest).collect()
    }

    /// Pins a sleeping blob if it matches its digest. Blocks.
    pub(crate) fn wake(&self, digest: &Digest, last_read: LastRead) -> Option<Pin> {
        let asleep = self.index().asleep.get(digest).copied()?;
        let checked = self.check_asleep(digest, asleep);
        let sum = checked
            .inspect_err(|error| tracing::debug!(blob = %digest, %error, "could not open a blob"))
            .ok()??;
        let mut index = self.index();
        // Another caller may have woken it meanwhile.
        if let Some(asleep) = index.asleep.remove(digest) {
            index
                .awake
                .insert(*digest, Arc::new(Blob::awaken(&self.dir, *digest, asleep, sum)));
        }
        let blob = index.awake.get(digest)?;
        if last_read == LastRead::Update {
            blob.touch(0);
        }
        Some(Pin::new(blob))
    }

    /// Returns the sum of a sleeping blob. Removes it if it cannot be read or does not match its digest.
    fn check_asleep(&self, digest: &Digest, asleep: Summary) -> io::Result<Option<Sum>> {
        let matches = |bytes: &[u8]| WholeHash::new(*digest, asleep.size).is_some_and(|mut hash| hash.update(bytes));
        match input::read(&self.dir.file(digest, "data"), PIECE) {
            Ok(bytes) if bytes.len() as u64 == asleep.size && matches(&bytes) => {
                return Ok(Some(blake3::hash(&bytes).into()));
            }
            Err(error) if lacks_descriptors(&error) => {
                self.dir.close_older(Stamp::MAX);
                return Err(error);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.dir.lost_files.store(true, Ordering::Relaxed),
            Err(error) => tracing::warn!(blob = %digest, %error, "could not read a cached piece; it is fetched again"),
            Ok(_) => tracing::warn!(blob = %digest, "checksum mismatch in a cached piece; it is fetched again"),
        }
        if self
            .index()
            .remove_asleep(&self.dir, digest, Disposal::UnlinkFiles)
            .is_some()
        {
            self.notify(*digest, vec![0]);
        }
        Ok(None)
    }

    /// Removes a blob unless it is pinned; blocks briefly.
    pub(crate) fn unlink(&self, digest: &Digest) {
        let mut index = self.index();
        index.remove_asleep(&self.dir, digest, Disposal::UnlinkFiles);
        if index.awake.get(digest).is_some_and(|blob| !blob.is_pinned())
            && let Some(blob) = index.awake.remove(digest)
        {
            blob.clear(Disposal::UnlinkFiles);
        }
        drop(index);
        self.update_gauges();
    }

    fn remove_if_empty(&self, digest: Digest) {
        if self.index().remove_if_empty(&digest) {
            self.notify(digest, Vec::new());
        }
    }

    /// Whether any part of a blob is cached or in flight.
    pub fn has(&self, digest: &Digest) -> bool {
        let index = self.index();
        index.awake.contains_key(digest) || index.asleep.contains_key(digest)
    }

    /// Returns the names of the scoped copies of some content. It hashes every scoped name, and so blocks.
    pub fn copies(&self, sha256: &Digest) -> Vec<Digest> {
        let mut names = self.index().digests();
        names.retain(|name| Object(*name).is_copy_of(sha256));
        names
    }

    /// Returns the digests of the scoped blobs that are awake by their names, as far as callers have stated them.
    pub fn stated_digests(&self) -> HashMap<Digest, Digest> {
        let index = self.index();
        index
            .awake
            .iter()
            .map(|(name, blob)| (*name, blob.stated_digest()))
            .filter(|(name, stated)| name != stated)
            .collect()
    }

    /// Returns the bytes of a blob that are on this cache's disk. That is no read of it.
    pub fn ranges(&self, digest: &Digest) -> Vec<Range<u64>> {
        let Some(pin) = self.pin_if_awake(digest) else {
            return self
                .index()
                .asleep
                .get(digest)
                .map(|blob| 0..blob.size)
                .into_iter()
                .collect();
        };
        let mut pieces = pin.ready_pieces();
        pieces.retain(|(piece, _)| !pin.is_offloaded(*piece));
        let runs = pieces.chunk_by(|piece, next| piece.0 + 1 == next.0);
        runs.map(|run| pin.extent(run[0].0).start..pin.extent(run[run.len() - 1].0).end)
            .collect()
    }

    /// Returns the bytes of all ready pieces.
    pub fn cached(&self) -> u64 {
        self.dir.cached.load(Ordering::Relaxed)
    }

    /// Pins blob `digest` of `size` bytes, creating it if needed; its files are created with its first piece.
    ///
    /// A blob cached with a different size is reset; none if that blob is in use. So is one that was not woken first.
    pub fn pin(&self, digest: Digest, size: u64) -> Option<Pin> {
        let mut index = self.index();
        match index.awake.get(&digest) {
            Some(blob) if blob.size() == size => return Some(Pin::new(blob)),
            Some(other) if other.is_pinned() => return None,
            Some(other) => {
                tracing::debug!(blob = %digest, was = other.size(), now = size, "resetting a cached blob");
                self.notify(digest, other.clear(Disposal::UnlinkFiles));
            }
            None => {
                index.remove_asleep(&self.dir, &digest, Disposal::UnlinkFiles);
            }
        }
        let blob = Arc::new(Blob::create(&self.dir, digest, size));
        let pin = Pin::new(&blob);
        index.awake.insert(digest, blob);
        Some(pin)
    }

    /// Like [`Self::pin`], and waits briefly for a blob of another size: when a peer's size turns out false, its pieces
    /// may still be written or hashed.
    pub(crate) async fn pin_when_free(&self, digest: Digest, size: u64) -> Option<Pin> {
        let end = Instant::now() + RESIZE_TIMEOUT;
        loop {
            match self.pin(digest, size) {
                None if Instant::now() < end => tokio::time::sleep(RESIZE_POLL).await,
                pin => return pin,
            }
        }
    }

    /// Saves which pieces are offloaded, and closes all files, which records when their blobs were last read. Blocks.
    pub fn close(&self) {
        let blobs: Vec<Arc<Blob>> = self.index().awake.values().cloned().collect();
        for blob in blobs.iter().filter(|_| self.owns_data_dir()) {
            if let Err(error) = blob.save_offload() {
                tracing::warn!(
                    blob = %blob.digest(),
                    %error,
                    "could not record offloaded pieces; they will be fetched again"
                );
            }
        }
        self.dir.close_older(Stamp::MAX);
    }

    /// Updates the gauges.
    pub fn update_gauges(&self) {
        let gauge = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        self.metrics.blobs.set(gauge(self.index().len() as u64));
        self.metrics.disk_usage.set(gauge(self.cached()));
        self.metrics.allocated.set(gauge(self.space.used()));
    }

    /// Returns what the cache takes of its disk, and may take.
    pub fn space(&self) -> &Accounting {
        &self.space
    }

    /// Stores a fully received piece if there is room, and returns whether it did. `also` writes what belongs to it.
    /// Blocks.
    pub(crate) fn keep(
        &self,
        pin: &Pin,
        mut claim: PieceClaim,
        source: PieceSource,
        also: impl Fn(),
    ) -> io::Result<bool> {
        let length = pin.length(claim.piece());
        self.count_if_refetched(pin, claim.piece());
        // Each small blob takes an inode, and those can run out long before the bytes do.
        if pin.is_small() && lacks_inodes(&self.dir.path, self.space.limits.keep_free).unwrap_or(false) {
            self.free_inodes();
        }

        // A piece of a larger blob may also take new blocks for its metadata.
        let cost = length.next_multiple_of(BLOCK) + if pin.is_small() { 0 } else { RECORDS };
        let Some(_room) = self.make_room(cost) else {
            // The waiting readers still get the piece, from memory.
            claim.pass();
            return Ok(false);
        };

        // Other programs fill the disk too. After ENOSPC, `give_up` evicts a batch of old pieces for another try.
        let mut tries = 0..FULL_DISK_TRIES;
        loop {
            let Err((returned, error)) = pin.commit(claim, source, &also) else {
                return Ok(true);
            };
            claim = returned;
            if !(private::is_full(&error) && tries.next().is_some() && self.give_up(cost)) {
                claim.pass();
                return if private::is_full(&error) {
                    Ok(false)
                } else {
                    Err(error)
                };
            }
        }
    }

    /// Like [`Self::keep`] without the bytes, which `daemon` has. Returns the claim if the piece has to be written
    /// after all. Blocks.
    pub(crate) fn keep_offloaded(
        &self,
        pin: &Pin,
        claim: PieceClaim,
        source: PieceSource,
        daemon: Name,
        also: impl FnOnce(),
    ) -> Result<(), PieceClaim> {
        self.count_if_refetched(pin, claim.piece());
        // The lock also keeps the blob from becoming retained meanwhile.
        let _alone = lock(&self.evicting);
        if self.retained().contains_key(&pin.digest()) || !self.owns_data_dir() || !self.evict_to_fit(RECORDS) {
            return Err(claim);
        }
        pin.commit_offloaded(claim, source, daemon, also)
    }

    fn count_if_refetched(&self, pin: &Pin, piece: u64) {
        if lock(&self.evicted).remove(&pin.digest(), piece) {
            self.metrics.refetched.inc_by(pin.length(piece));
        }
    }

    /// Evicts until `bytes` fit, and reserves them; blocks. None if they do not fit and must not be written.
    pub fn make_room(&self, bytes: u64) -> Option<Reservation> {
        let _alone = lock(&self.evicting);
        (self.data_dir.is_locked() && self.evict_to_fit(bytes)).then(|| self.space.reserve(bytes))
    }

    /// Evicts what exceeds the limits. Blocks.
    pub(crate) fn shrink(&self) {
        drop(self.make_room(0));
    }

    /// Evicts what exceeds the limits with `more` bytes, and returns whether these fit. The caller holds `evicting`.
    fn evict_to_fit(&self, more: u64) -> bool {
        // Near kubelet's disk threshold, this first frees the pieces that nydusd has cached too.
        let Measurement {
            space,
            mut budget,
            awaited,
        } = self.measure_without_copies();
        let disk = space.disk;
        let limits = self.space.limits;
        // A model that a container waits for may exceed the hard limit, since evicting it would cause a second
        // download.
        budget.hard = budget.hard.max(awaited);
        if more > 0 && more + self.space.overhead() > budget.hard {
            return false;
        }

        // Running writes have made their room, and count twice just before they end. Only another write has to allow
        // for them.
        let reserved = || if more > 0 { self.space.reserved() } else { 0 };
        // The order of the terms matters: a piece is counted as used before its reservation ends.
        let needed = || more + reserved() + self.space.used();
        let mut at_most = needed();
        let is_critical = disk.is_below(limits.min_free) && at_most > budget.hard;

        if at_most > budget.soft {
            // Each eviction looks at all pieces, so a write frees a whole batch.
            let slack = if more > 0 {
                batch(self.space.room().max(budget.soft))
            } else {
                0
            };
            // Under kubelet's thresholds, recently read blobs stay up to the hard limit, as a rollout may need them
            // again.
            let spares_recent = limits.follows_kubelet() && budget.soft < budget.hard;
            let recent = if spares_recent {
                self.dir.now().saturating_sub(ROLLOUT_TIME)
            } else {
                Stamp::MAX
            };
            let eviction = self.evict_sparing(recent, at_most, budget, slack, |_| true);
            at_most = at_most.saturating_sub(eviction.freed_bytes);

            // The warning comes once per shortage. With the default limits such evictions are normal, and get none.
            let is_for_disk = !limits.follows_kubelet() && budget.hard < quota::of(limits, disk);
            if is_for_disk && (eviction.hit_blob_in_use || is_critical) && !self.warned.swap(true, Ordering::Relaxed) {
                tracing::warn!(
                    path = %self.data_dir.path.display(), available = disk.available, min_free = %limits.min_free,
                    "disk nearly full: evicting also from blobs that are being read; free some space, or lower min_free"
                );
            }
        } else if !self.space.is_short_of_disk(2 * batch(disk.size)) {
            self.warned.store(false, Ordering::Relaxed);
        }

        // A piece counts twice while it is being committed, so either reading may be too high.
        at_most.min(needed()) <= budget.hard
    }

    /// Measures the disk. Before it fills so far that data of a rollout has to go, this frees the pieces that nydusd
    /// has too. Blocks.
    fn measure_without_copies(&self) -> Measurement {
        let measured = self.space.measure();
        if !(self.space.limits.follows_kubelet() && measured.space.is_tight()) {
            return measured;
        }
        let retained = self.retained();
        let mut blobs: Vec<_> = self.index().awake.values().cloned().collect();
        blobs.retain(|blob| blob.has_daemon() && !retained.contains_key(&blob.digest()));
        for blob in blobs {
            blob.daemon_link()
                .offload_early(self.dir.now(), |gone| self.notify(blob.digest(), gone.to_vec()));
        }
        self.space.measure()
    }

    /// Evicts a batch after ENOSPC, so that the cache replaces its oldest pieces. Returns whether it could.
    fn give_up(&self, bytes: u64) -> bool {
        let _alone = lock(&self.evicting);
        let used = self.space.used();
        let most = used.saturating_sub(bytes);
        self.evict(used, Budget { soft: most, hard: most }, batch(used), |_| true)
            .freed_bytes
            > 0
    }

    /// Evicts a batch of small blobs: each takes an inode, and they can use up those long before the bytes.
    fn free_inodes(&self) {
        let _alone = lock(&self.evicting);
        let index = self.index();
        let awake = index
            .awake
            .values()
            .filter(|blob| blob.is_small())
            .map(|blob| blob.digest());
        let small: HashSet<Digest> = awake.chain(index.asleep.keys().copied()).collect();
        drop(index);
        let used = self.space.used();
        let budget = Budget {
            soft: used.saturating_sub(1),
            hard: u64::MAX,
        };
        self.evict(used, budget, batch(small.len() as u64 * BLOCK), |digest| {
            small.contains(digest)
        });
    }

    /// Evicts pieces of the blobs that pass `selects`.
    fn evict(&self, used: u64, budget: Budget, slack: u64, selects: impl Fn(&Digest) -> bool) -> Eviction {
        self.evict_sparing(Stamp::MAX, used, budget, slack, selects)
    }

    /// Evicts pieces of the blobs that pass `selects`, until `used` is `slack` below the limits of `budget`. Blobs that
    /// were read after `recent` count as in use, and go last.
    fn evict_sparing(
        &self,
        recent: Stamp,
        used: u64,
        budget: Budget,
        slack: u64,
        selects: impl Fn(&Digest) -> bool,
    ) -> Eviction {
        let mut candidates = Vec::new();
        // What is not on the disk yet may belong to an oversized blob, which would then exceed its share unnoticed.
        let mut load = Load {
            used,
            oversized: used.saturating_sub(self.space.used()),
        };
        // Pinned and uploaded blobs are never evicted.
        let retained = self.retained();
        let selects = |digest: &Digest| selects(digest) && !retained.contains_key(digest);

        let index = self.index();
        let awake: Vec<_> = index
            .awake
            .values()
            .filter(|blob| selects(&blob.digest()))
            .cloned()
            .collect();
        // A sleeping blob is not loaded, and has only one piece.
        for (digest, blob) in index.asleep.iter().filter(|(digest, _)| selects(digest)) {
            candidates.push(Candidate {
                last_read: blob.last_read,
                digest: *digest,
                piece: 0,
                bytes: blob.allocated,
                is_oversized: false,
                is_in_use: blob.last_read > recent,
            });
        }
        drop(index);

        for blob in awake {
            let digest = blob.digest();
            let allocated = blob.summary().allocated;
            // The files of a model that a container waits for go last of all, because they would be downloaded again.
            let is_awaited = recent != Stamp::MAX && self.space.is_awaited(&digest);
            // A blob that cannot be cached whole may go first, because one pass over it would displace all others.
            let is_oversized = !is_awaited && !fits(blob.size(), budget.hard);
            let is_in_use = is_awaited || blob.is_pinned() || blob.summary().last_read > recent;
            load.oversized += if is_oversized { allocated } else { 0 };
            if is_oversized || !is_in_use || used > budget.hard {
                candidates.extend(blob.evictable().into_iter().map(|(piece, last_read)| {
                    let bytes = if blob.is_small() {
                        allocated
                    } else {
                        blob.length(piece).next_multiple_of(BLOCK)
                    };
                    let last_read = if is_awaited { Stamp::MAX } else { last_read };
                    Candidate {
                        last_read,
                        digest,
                        piece,
                        bytes,
                        is_oversized,
                        is_in_use,
                    }
                }));
            }
        }

        self.evict_chosen(choose(candidates, load, budget, slack))
    }

    fn evict_chosen(&self, chosen: impl IntoIterator<Item = Candidate>) -> Eviction {
        let mut by_blob = BTreeMap::<Digest, Vec<u64>>::new();
        let mut hit_blob_in_use = false;
        for candidate in chosen {
            by_blob.entry(candidate.digest).or_default().push(candidate.piece);
            hit_blob_in_use |= candidate.is_in_use;
        }
        let freed_bytes = by_blob
            .into_iter()
            .map(|(digest, pieces)| self.evict_from(digest, pieces))
            .sum();
        self.update_gauges();
        Eviction {
            freed_bytes,
            hit_blob_in_use,
        }
    }

    /// Evicts these pieces of one blob, and returns the freed bytes.
    fn evict_from(&self, digest: Digest, mut pieces: Vec<u64>) -> u64 {
        // Evicted pieces are remembered for the metric of refetches, and are withdrawn from the cluster.
        let note = |pieces: &[u64], bytes: u64| {
            self.metrics.evicted.inc_by(bytes);
            for piece in pieces.iter() {
                lock(&self.evicted).insert(&digest, *piece);
            }
            self.notify(digest, pieces.to_vec());
        };

        // A sleeping blob is not loaded and has only one piece, so its file is removed.
        let asleep = self.index().remove_asleep(&self.dir, &digest, Disposal::UnlinkFiles);
        if let Some(blob) = asleep {
            note(&[0], blob.size);
            self.metrics.evictions.inc();
            return blob.allocated;
        }

        let Some(pin) = self.pin_if_awake(&digest) else {
            return 0;
        };
        pieces.sort_unstable();
        let freed = pin.evict(&pieces, |gone| {
            note(gone, gone.iter().map(|piece| pin.length(*piece)).sum());
        });
        tracing::debug!(blob = %digest, pieces = pieces.len(), freed, "evicted");
        self.metrics.evictions.inc_by(pin.is_empty().into());
        // A blob cannot be removed while it is pinned.
        drop(pin);
        self.remove_if_empty(digest);
        freed
    }

    pub fn retained(&self) -> Arc<Retained> {
        self.space.retained()
    }

    /// Replaces the retained blobs. No eviction that has chosen one of them is running afterwards. Blocks.
    pub fn retain(&self, blobs: Retained) {
        let _alone = lock(&self.evicting);
        self.space.set_retained(blobs);
    }

    /// Like [`Pin::bytes`], and reports the offloaded pieces that a failure has cost.
    pub async fn read(&self, pin: &Pin, piece: u64, within: Range<u64>, is_long: bool) -> Option<Bytes> {
        let bytes = pin.bytes(piece, within, is_long).await;
        let given_up = pin.take_given_up();
        if !given_up.is_empty() {
            self.notify(pin.digest(), given_up);
        }
        bytes
    }

    /// Drops a blob that is incomplete, unless it is being read. Blocks.
    pub(crate) fn drop_if_abandoned(&self, digest: &Digest) {
        let _alone = lock(&self.evicting);
        let is_abandoned = |blob: &&Arc<Blob>| !blob.is_pinned() && blob.stored() < blob.size();
        let Some(pin) = self.index().awake.get(digest).filter(is_abandoned).map(Pin::new) else {
            return;
        };
        let pieces = Vec::from_iter(pin.ready_pieces().into_iter().map(|(piece, _)| piece));
        if !pieces.is_empty() {
            pin.evict(&pieces, |gone| self.notify(*digest, gone.to_vec()));
        }
    }

    /// Drops the pieces of a blob that only nydusd has, so that they are fetched again. Blocks.
    pub fn reclaim(&self, pin: &Pin) {
        let pieces = pin.offloaded();
        if !pieces.is_empty() {
            pin.evict(&pieces, |gone| self.notify(pin.digest(), gone.to_vec()));
        }
    }
}

/// Marks a blob as being read until dropped: it stays awake, and its pieces are evicted last.
#[derive(Debug, derive_more::Deref)]
#[deref(forward)]
pub struct Pin {
    blob: Arc<Blob>,
}

impl Pin {
    fn new(blob: &Arc<Blob>) -> Self {
        blob.pins.fetch_add(1, Ordering::AcqRel);
        Self { blob: blob.clone() }
    }

    pub(crate) fn blob(&self) -> &Arc<Blob> {
        &self.blob
    }

    /// Like [`Blob::read`], on a blocking thread if I/O is needed. `is_long` if the caller reads much in sequence.
    pub async fn bytes(&self, piece: u64, within: Range<u64>, is_long: bool) -> Option<Bytes> {
        let access = self.begin_read(piece, within.start, is_long);
        // Most reads are served from memory, and a thread handoff costs as much as the copy.
        if let Some(bytes) = self.read_cached(piece, &within, access) {
            return Some(bytes);
        }
        let pin = self.clone();
        tokio::task::spawn_blocking(move || pin.read(piece, within, access))
            .await
            .ok()
            .flatten()
    }
}

impl Clone for Pin {
    fn clone(&self) -> Self {
        Self::new(&self.blob)
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.blob.pins.fetch_sub(1, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::inflight::FetchGroup;

    #[tokio::test(start_paused = true)]
    async fn other_size_waits_for_last_user() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), Limits::NONE, Arc::default()).unwrap();
        let digest = Digest([1; 32]);
        let user = store.pin(digest, 2 * PIECE).unwrap();
        assert!(store.pin_when_free(digest, 3 * PIECE).await.is_none());
        let (pin, ()) = futures::future::join(store.pin_when_free(digest, 3 * PIECE), async { drop(user) }).await;
        assert_eq!(pin.unwrap().size(), 3 * PIECE);
    }

    #[test]
    fn upkeep_evicts_nothing_for_a_write_that_has_its_room() {
        let dir = tempfile::tempdir().unwrap();
        let limits = Limits {
            quota: Some(PIECE * 5 / 2),
            ..Limits::NONE
        };
        std::fs::create_dir(dir.path().join("blobs")).unwrap();
        let cached = Digest([1; 32]);
        std::fs::write(dir.path().join(format!("blobs/{cached}.data")), vec![1; PIECE as usize]).unwrap();
        let store = Store::open(dir.path(), limits, Arc::default()).unwrap();
        // The bytes are on the disk, and their reservation has not ended yet.
        let _room = store.make_room(PIECE).unwrap();
        let written = store.space.allocation();
        written.set(PIECE);
        assert!(store.is_asleep(&cached));
        Caretaker::of(&store).run_upkeep(Condition::Intact);
        assert!(store.is_asleep(&cached));
    }

    #[test]
    fn running_writes_count_towards_the_half_of_an_oversized_blob() {
        let dir = tempfile::tempdir().unwrap();
        let limits = Limits {
            quota: Some(8 * PIECE),
            ..Limits::NONE
        };
        std::fs::create_dir(dir.path().join("blobs")).unwrap();
        let idle = Digest([1; 32]);
        std::fs::write(dir.path().join(format!("blobs/{idle}.data")), vec![1; PIECE as usize]).unwrap();
        let store = Store::open(dir.path(), limits, Arc::default()).unwrap();
        let oversized = store.pin(Digest([2; 32]), 20 * PIECE).unwrap();
        let _running = store.make_room(3 * PIECE).unwrap();
        for claim in oversized.claim(0..6, &FetchGroup::new([0; 32], true)).0 {
            claim.inflight().push(vec![2; PIECE as usize].into());
            assert!(store.keep(&oversized, claim, PieceSource::Registry, || {}).unwrap());
        }
        assert!(store.is_asleep(&idle));
    }
}
