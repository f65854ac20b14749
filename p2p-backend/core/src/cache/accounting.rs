//! What the cache takes of its disk, and what it may take. This evicts nothing.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nydus_host::space::{Account, Balance, Budget, Data, Limits, Meter, Role, Size, Space, ThresholdReport};
use nydus_host::sync::lock;
use nydus_rafs::Digest;

use super::awaited::Awaited;
use super::data_dir::DataDir;
use super::eviction::{fits, needed_room, usable};
use super::files::BlobDir;
use super::index::Index;
use super::quota;
use super::unpacking::Unpacking;

/// The block size of common file systems.
pub const BLOCK: u64 = 4096;
/// The time in which nydusd begins to evict: it listens once a second, and spares data for its first three.
const EVICTION_DELAY: Duration = Duration::from_secs(5);
const MAX_EVICTION_TIME: Duration = Duration::from_secs(20);
const EVICTION_POLL: Duration = Duration::from_millis(200);

/// The blobs that are pinned or put, and so neither evicted nor offloaded, with their sizes.
pub type Retained = HashMap<Digest, u64>;

/// Returns the key that is retained for a URL by which something is pinned.
pub fn alias_key(url: &str) -> Digest {
    Digest(blake3::derive_key("shoal pins: an alias", url.as_bytes()))
}

fn cost(blobs: &Retained) -> u64 {
    blobs.values().fold(0, |sum, size| {
        sum.saturating_add(size.div_ceil(BLOCK).saturating_mul(BLOCK))
    })
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Measurement {
    pub space: Space,
    pub budget: Budget,
    /// Replaces the hard limit while awaited blobs need more; else 0.
    pub(super) awaited: u64,
}

/// The space of one data directory. A method that does not say that it blocks uses the last measurement.
#[derive(Debug)]
pub struct Accounting {
    data_dir: Arc<DataDir>,
    dir: Arc<BlobDir>,
    pub limits: Limits,
    meter: Meter,
    last: Mutex<Measurement>,
    /// Allocated bytes of the directories and the state files.
    overhead: AtomicU64,
    /// Bytes that are being written.
    reserved: Arc<AtomicU64>,
    retained: Mutex<Arc<Retained>>,
    retained_bytes: AtomicU64,
    /// The warning that retained blobs break `keep_free` was given, and the disk has not recovered since.
    warned_of_retained: AtomicBool,
    warned_of_min_free: AtomicBool,
    awaited: Mutex<Awaited>,
    unpacking: Mutex<Unpacking>,
    /// The free bytes that nydusd is asked for, and the lock of the one caller that asks.
    wanted: AtomicU64,
    asking: Mutex<()>,
}

impl Accounting {
    pub(crate) fn new(data_dir: Arc<DataDir>, dir: Arc<BlobDir>, limits: Limits) -> Self {
        let unmeasured = Account {
            limits,
            space: Space::default(),
            own: Balance::default(),
        };
        Self {
            meter: Meter::new(&dir.path, Role::Relay),
            data_dir,
            dir,
            limits,
            last: Mutex::new(Measurement {
                space: unmeasured.space,
                budget: quota::budget(unmeasured),
                awaited: 0,
            }),
            overhead: AtomicU64::new(0),
            reserved: Arc::default(),
            retained: Mutex::default(),
            retained_bytes: AtomicU64::new(0),
            warned_of_retained: AtomicBool::new(false),
            warned_of_min_free: AtomicBool::new(false),
            awaited: Mutex::default(),
            unpacking: Mutex::default(),
            wanted: AtomicU64::new(0),
            asking: Mutex::default(),
        }
    }

    fn last(&self) -> Measurement {
        *lock(&self.last)
    }

    fn account(&self) -> Account {
        self.account_in(self.last().space)
    }

    fn account_in(&self, space: Space) -> Account {
        let used = self.used();
        let own = Balance {
            used,
            kept: self.retained_bytes().saturating_add(self.overhead()).min(used),
            wanted: self.wanted.load(Ordering::Relaxed),
        };
        Account {
            limits: self.limits,
            space,
            own,
        }
    }

    /// Measures the disk; the last measurement stands if that fails. Blocks.
    pub(super) fn measure(&self) -> Measurement {
        // This is read first, so that a write that ends meanwhile makes the budget smaller, and not larger.
        let before = self.account();
        let space = self.meter.measure();
        let Ok(space) = space.inspect_err(|error| tracing::debug!(%error, "could not measure the disk")) else {
            return self.last();
        };
        let account = Account { space, ..before };
        let Budget { soft, hard } = quota::budget(account);
        let most = match lock(&self.unpacking).bytes() {
            // Some file systems report no size.
            bytes if bytes == 0 || space.disk.size == 0 => u64::MAX,
            bytes => account.reachable().saturating_sub(bytes),
        };
        let measured = Measurement {
            space,
            budget: Budget {
                soft: soft.min(most),
                hard: hard.min(most),
            },
            awaited: self.room_for_awaited(account),
        };
        *lock(&self.last) = measured;
        measured
    }

    /// Leaves containerd the room for a layer. Returns whether the cache has to shrink for that.
    pub(crate) fn expect_unpacking(&self, layer_size: u64) -> bool {
        let mut unpacking = lock(&self.unpacking);
        unpacking.add(layer_size);
        self.last().space.disk.available < unpacking.bytes()
    }

    /// Tells nydusd what this cache holds and needs, and hears the same from it. Blocks briefly.
    pub(super) fn exchange(&self) {
        if self.limits.follows_kubelet() {
            self.meter.exchange(self.account().own);
        }
    }

    /// Says which thresholds the disk has, and why. Blocks briefly.
    pub fn thresholds(&self) -> Option<ThresholdReport> {
        let report = self.meter.report();
        report
            .inspect_err(|error| tracing::debug!(%error, "could not measure the disk"))
            .ok()
    }

    /// Returns the allocated bytes of the data directory.
    pub fn used(&self) -> u64 {
        self.dir.allocated.load(Ordering::Relaxed) + self.overhead()
    }

    pub(super) fn overhead(&self) -> u64 {
        self.overhead.load(Ordering::Relaxed)
    }

    /// Blocks.
    pub(super) fn count_overhead(&self) {
        self.overhead.store(self.data_dir.overhead(), Ordering::Relaxed);
    }

    /// Starts to count the bytes of a file that is not a blob's.
    pub fn allocation(&self) -> Allocation {
        Allocation {
            dir: self.dir.clone(),
            bytes: AtomicU64::new(0),
        }
    }

    pub fn reserve(&self, bytes: u64) -> Reservation {
        self.reserved.fetch_add(bytes, Ordering::Relaxed);
        Reservation {
            reserved: self.reserved.clone(),
            bytes,
        }
    }

    pub(super) fn reserved(&self) -> u64 {
        self.reserved.load(Ordering::SeqCst)
    }

    /// Returns the bytes that may stay cached after their reads, if kubelet does its part.
    pub fn room(&self) -> u64 {
        let Measurement { space, budget, .. } = self.last();
        let limit = if self.limits.follows_kubelet() {
            budget.hard
        } else {
            budget.soft
        };
        let room = limit.min(self.used().saturating_add(space.disk.available));
        if self.data_dir.is_locked() { room } else { 0 }
    }

    /// Whether this many bytes can be cached at once.
    pub(crate) fn fits(&self, size: u64) -> bool {
        fits(size, self.room().max(self.last().awaited))
    }

    /// Whether they can also stay.
    pub fn can_keep(&self, size: u64) -> bool {
        fits(size, self.room())
    }

    /// Whether the disk has too little room for prefetch, or would have with `more` bytes.
    pub(crate) fn is_short_of_disk(&self, more: u64) -> bool {
        self.account().is_short(more)
    }

    /// Has nydusd's idle data give way if that makes [room](Self::room) for `size` bytes in all. Blocks for seconds
    /// then.
    pub fn displace_idle_data(&self, size: u64) {
        let needed = needed_room(size);
        let disk = self.measure().space.disk;
        if !self.limits.follows_kubelet() || needed > quota::of(self.limits, disk) || self.can_keep(size) {
            return;
        }
        let _alone = lock(&self.asking);
        let began = Instant::now();
        let mut gained = began;
        let mut most = 0;
        while gained.elapsed() < EVICTION_DELAY && began.elapsed() < MAX_EVICTION_TIME {
            self.exchange();
            let account = self.account_in(self.measure().space);
            let at_best = account.reachable().saturating_add(account.space.others.idle());
            if self.can_keep(size) || at_best < needed.saturating_add(account.left_free(Data::Shared)) {
                break;
            }
            if account.reachable() > most {
                most = account.reachable();
                gained = Instant::now();
            }
            self.wanted
                .store(needed.saturating_sub(account.own.used), Ordering::Relaxed);
            std::thread::sleep(EVICTION_POLL);
        }
        self.wanted.store(0, Ordering::Relaxed);
    }

    /// Tells an operator how to make [room](Self::room) for `size` bytes beside the retained blobs.
    pub fn remedy(&self, size: u64) -> String {
        let data = if self.limits.follows_kubelet() {
            Data::Shared
        } else {
            Data::Idle
        };
        let needed = needed_room(size.saturating_add(self.retained_bytes()));
        quota::applied(self.account()).remedy(data, needed)
    }

    /// The same if nydusd is to keep a copy of them on this disk.
    pub fn remedy_with_copy(&self, size: u64) -> String {
        self.remedy(if self.room_on_disk() / 2 < size {
            size.saturating_mul(2)
        } else {
            size
        })
    }

    /// Counts the files of a model as data in use for a while. Returns `false` if the limits do not allow for that.
    pub fn expect_reader(&self, blobs: &Retained) -> bool {
        let account = self.account();
        if !self.limits.follows_kubelet() || !fits(cost(blobs), quota::applied(account).limit(Data::InUse)) {
            return false;
        }
        lock(&self.awaited).insert(blobs.clone(), self.dir.now());
        let room = self.room_for_awaited(account);
        lock(&self.last).awaited = room;
        true
    }

    pub fn is_awaited(&self, digest: &Digest) -> bool {
        lock(&self.awaited).contains(digest)
    }

    pub(super) fn review_awaited(&self, index: &Index) {
        lock(&self.awaited).discount_offloaded(index, self.dir.now());
    }

    fn room_for_awaited(&self, account: Account) -> u64 {
        let awaited = lock(&self.awaited).bytes();
        if awaited == 0 {
            return 0;
        }
        let others = self.retained_bytes() + self.overhead();
        let most = quota::applied(account).limit(Data::InUse);
        needed_room(awaited).saturating_add(others).min(most)
    }

    /// Returns the bytes that `blobs` may take beside the other retained ones.
    pub fn room_for(&self, blobs: &Retained) -> u64 {
        let mut others = Retained::clone(&self.retained());
        others.retain(|digest, _| !blobs.contains_key(digest));
        usable(self.room()).saturating_sub(cost(&others))
    }

    /// The same if nydusd is to keep a copy of them on this disk.
    pub fn room_with_copy_for(&self, blobs: &Retained) -> u64 {
        self.room_for(blobs).min(self.room_on_disk() / 2)
    }

    /// Returns the most that the cache could have without a quota.
    fn room_on_disk(&self) -> u64 {
        let mut account = self.account();
        account.limits.quota = None;
        account.limit(Data::Shared).min(account.reachable())
    }

    pub fn retained(&self) -> Arc<Retained> {
        lock(&self.retained).clone()
    }

    pub(super) fn set_retained(&self, blobs: Retained) {
        self.retained_bytes.store(cost(&blobs), Ordering::Relaxed);
        *lock(&self.retained) = Arc::new(blobs);
    }

    /// Returns the bytes of the retained blobs.
    pub fn retained_bytes(&self) -> u64 {
        self.retained_bytes.load(Ordering::Relaxed)
    }

    /// Returns about how many bytes may be retained in all.
    pub fn retainable(&self) -> u64 {
        let Measurement { space, budget, .. } = self.last();
        quota::retainable(self.limits, space.disk).min(budget.hard)
    }

    /// Checks whether `blobs` can replace the set of pinned and uploaded blobs, which are never evicted. Returns a
    /// message for the operator if the quota or the disk is too small. Blocks.
    pub fn refuses_to_retain(&self, blobs: &Retained) -> Option<String> {
        let all = cost(blobs);
        let before = self.retained_bytes();
        if all <= before {
            return None;
        }

        // nydusd shares the disk, and gets a chance to evict its idle data before anything is refused.
        self.displace_idle_data(all);
        let Measurement { space, budget, .. } = self.measure();
        let more = Size(all - before);
        let most = quota::retainable(self.limits, space.disk);
        if all > most {
            let remedy = self.remedy_to_retain(all);
            let share = if self.limits.quota.is_some() {
                "half of"
            } else {
                "all but 10 GiB of"
            };
            return Some(format!(
                "no room for {more}: pinned and put data may take {share} the mirror's quota, {}, and takes {}; \
                 {remedy}, or use `nydusctl cache unpin` or `rm`",
                Size(most),
                Size(before)
            ));
        }

        // Without a configured quota, a large set may have to stay within the soft limit, as idle data does.
        let room = if self.retained_as(all) == Data::Idle {
            budget.soft
        } else {
            budget.hard
        };
        if self.data_dir.is_locked() && fits(all, room.min(self.account().reachable())) {
            return None;
        }
        let path = self.data_dir.path.display();
        Some(format!(
            "no room for {more} and a reserve of a tenth in {path}; {}",
            self.remedy_to_retain(all)
        ))
    }

    /// Returns the kind of data whose limit applies if so many `bytes` are retained.
    fn retained_as(&self, bytes: u64) -> Data {
        if quota::yields_early(self.limits) && bytes > quota::LEAST_RETAINED {
            Data::Idle
        } else {
            Data::Shared
        }
    }

    /// Tells an operator how so many `bytes` could be retained in all.
    pub fn remedy_to_retain(&self, bytes: u64) -> String {
        let account = self.account();
        if bytes > quota::retainable(self.limits, account.space.disk) {
            return format!("raise `quota` to {}MiB", bytes.saturating_mul(2).div_ceil(1 << 20));
        }
        account.remedy(self.retained_as(bytes), needed_room(bytes))
    }

    /// Warns once if the operator's shares let this cache cause disk pressure.
    pub(super) fn warn_of_min_free(&self) {
        let account = self.account();
        let eviction = account.space.thresholds.eviction;
        if account.left_free(Data::Shared) < eviction && !self.warned_of_min_free.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                min_free = %self.limits.min_free,
                threshold = %Size(eviction),
                "min_free is below kubelet's threshold, so the cache can get pods evicted; remove keep_free and \
                 min_free, and it follows kubelet"
            );
        }
    }

    pub(super) fn warn_of_retained(&self) {
        let retained = self.retained_bytes();
        let Measurement { space, budget, .. } = self.last();
        let breaks = retained > 0 && self.used() > budget.soft && self.is_short_of_disk(0);
        if breaks && !self.warned_of_retained.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                path = %self.data_dir.path.display(),
                retained,
                available = space.disk.available,
                keep_free = %self.limits.keep_free,
                "pinned and put data is not evicted, and the disk has less than keep_free; free some space, or use \
                 `nydusctl cache unpin` or `rm`"
            );
        } else if !self.is_short_of_disk(0) {
            self.warned_of_retained.store(false, Ordering::Relaxed);
        }
    }
}

/// Room for bytes that are being written; released on drop.
#[derive(Debug)]
#[must_use = "dropping the reservation releases it"]
pub struct Reservation {
    reserved: Arc<AtomicU64>,
    bytes: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.reserved.fetch_sub(self.bytes, Ordering::SeqCst);
    }
}

/// Bytes on the disk that count as used until this is dropped.
#[derive(Debug)]
pub struct Allocation {
    dir: Arc<BlobDir>,
    bytes: AtomicU64,
}

impl Allocation {
    pub fn set(&self, bytes: u64) {
        self.dir.allocated.fetch_add(
            bytes.wrapping_sub(self.bytes.swap(bytes, Ordering::Relaxed)),
            Ordering::Relaxed,
        );
    }
}

impl Drop for Allocation {
    fn drop(&mut self) {
        self.set(0);
    }
}
