//! The disk limits of nydusd's cache and the mirror's: a quota, and space to keep free.
//!
//! kubelet removes unused images when free space falls below one threshold, and evicts pods below another. The default
//! limits give each kind of [`Data`] a line near those [`Thresholds`]. An [`Account`] holds all that decides how large
//! a cache may be, and a [`Meter`] measures that.

mod exchange;
mod meter;

use std::path::Path;
use std::{fmt, io};

use nix::sys::statfs::{BTRFS_SUPER_MAGIC, statfs};
use serde::{Deserialize, Serialize};

pub use crate::kubelet::Thresholds;
pub use crate::units::{Share, Size};
pub use meter::{Meter, Role};

/// The working minimum is the smaller of these.
const WORKING_BYTES: u64 = 2 << 30;
const WORKING_SHARE: Share = Share::new(200);
/// A disk with less available space than both of these is full.
const FULL_BYTES: u64 = 1 << 30;
const FULL_SHARE: Share = Share::new(100);
const DEFAULT_KEEP_FREE: Share = Share::new(2000);
/// The `min_free` of the default limits. A release that does not know them takes it for a plain share.
const AUTOMATIC: Share = Share {
    hundredths: 1600,
    is_automatic: true,
};
/// Where no kubelet evicts pods, the smaller of these takes the place of its threshold.
const RESERVE_BYTES: u64 = 10 << 30;
const RESERVE_SHARE: Share = Share::new(500);
/// How far each kind of data stays above the threshold for eviction.
const COMPLETION_MARGIN: Share = Share::new(30);
const SHARED_MARGIN: Share = Share::new(50);
const IDLE_MARGIN: Share = Share::new(125);
const PREFETCH_MARGIN: Share = Share::new(500);
/// How far idle data stays above the threshold for image collection.
const COLLECTION_MARGIN: Share = Share::new(25);
/// Where that averts disk pressure, a cache keeps at most this fraction of the working minimum, for manifests and
/// records.
const RECORDS_FRACTION: u64 = 16;

/// The limits of one cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, smart_default::SmartDefault)]
#[serde(from = "WrittenLimits", into = "WrittenLimits")]
pub struct Limits {
    /// Allocated bytes.
    pub quota: Option<u64>,
    /// Below this, data that is not in use is evicted, unless the limits [follow kubelet](Self::follows_kubelet).
    #[default(DEFAULT_KEEP_FREE)]
    pub keep_free: Share,
    /// Below this, data in use is evicted too, with the same exception.
    #[default(AUTOMATIC)]
    pub min_free: Share,
}

/// [`Limits`] in JSON.
#[derive(Serialize, Deserialize)]
struct WrittenLimits {
    quota: Option<u64>,
    keep_free: Option<Share>,
    min_free: Option<Share>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    follows_kubelet: bool,
}

impl From<Limits> for WrittenLimits {
    fn from(limits: Limits) -> Self {
        Self {
            quota: limits.quota,
            keep_free: Some(limits.keep_free),
            min_free: Some(limits.min_free),
            follows_kubelet: limits.follows_kubelet(),
        }
    }
}

impl From<WrittenLimits> for Limits {
    fn from(written: WrittenLimits) -> Self {
        let min_free = match written.min_free {
            // A client may have changed the share in a report, and sent the rest back.
            Some(share) if !written.follows_kubelet || share.hundredths != AUTOMATIC.hundredths => share,
            _ => AUTOMATIC,
        };
        Self {
            quota: written.quota,
            keep_free: written.keep_free.unwrap_or(DEFAULT_KEEP_FREE),
            min_free,
        }
    }
}

/// The kinds of cached data, in the order in which they give way on a disk whose limits [follow
/// kubelet](Limits::follows_kubelet).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Data {
    /// Nothing uses it. It goes before kubelet would remove an image for its sake.
    Idle,
    /// The mirror has it for a rollout, a preheat or a pin. It may make kubelet remove unused images.
    Shared,
    /// It completes an image in use. It may do the same, and still makes kubelet evict no pod.
    Completion,
    /// A container has asked for it. It takes the disk as an unpacked image does.
    InUse,
}

/// The allocated bytes that a cache may have at the moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Budget {
    /// Beyond this, data that is not in use is evicted.
    pub soft: u64,
    /// Beyond this, any data is evicted, and none is added. At least `soft`.
    pub hard: u64,
}

/// The thresholds of a cache's file system and their origin, for an operator.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ThresholdReport {
    /// All 0 where no kubelet watches the file system.
    #[serde(flatten)]
    pub thresholds: Thresholds,
    /// The size of the file system.
    pub disk_size: u64,
    /// Where they were read, or why there are none.
    pub source: String,
}

impl fmt::Display for ThresholdReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let amount = |bytes: u64| format!("{} ({})", Size(bytes), Share::nearest(bytes, self.disk_size));
        match self.thresholds.eviction {
            0 => write!(f, "{} is the reserve", amount(reserve(self.disk_size)))?,
            eviction => write!(f, "kubelet evicts pods below {} free", amount(eviction))?,
        }
        if self.thresholds.collection > 0 {
            write!(
                f,
                ", and images are removed below {}",
                amount(self.thresholds.collection)
            )?;
        }
        write!(f, ": {}", self.source)
    }
}

/// Returns the free bytes that a file system keeps where no kubelet evicts pods.
fn reserve(disk_size: u64) -> u64 {
    RESERVE_BYTES.min(RESERVE_SHARE.of(disk_size))
}

/// What caches hold and need, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Balance {
    /// All that is allocated.
    pub used: u64,
    /// The part of it that does not give way: data of containers, pins and uploads.
    pub kept: u64,
    /// The free space that is awaited above the line of [`Data::Shared`].
    pub wanted: u64,
}

impl Balance {
    /// Returns the bytes that can give way.
    pub fn idle(self) -> u64 {
        self.used.saturating_sub(self.kept)
    }

    fn plus(self, other: Self) -> Self {
        Self {
            used: self.used.saturating_add(other.used),
            kept: self.kept.saturating_add(other.kept),
            wanted: self.wanted.saturating_add(other.wanted),
        }
    }
}

/// A file system, as one of its caches finds it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Space {
    /// Its size and its free space.
    pub disk: Disk,
    /// What kubelet demands of it.
    pub thresholds: Thresholds,
    /// The sum of the other caches on it, as far as they have told.
    pub others: Balance,
}

/// One cache on its file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Account {
    /// What the operator has set.
    pub limits: Limits,
    /// The last measurement.
    pub space: Space,
    /// What this cache holds and needs.
    pub own: Balance,
}

impl Limits {
    /// No limit.
    pub const NONE: Self = Self {
        quota: None,
        keep_free: Share::new(0),
        min_free: Share::new(0),
    };

    /// Fills in the defaults: 20 % for `keep_free`, and four fifths of another share for `min_free`. The error concerns
    /// `min_free`.
    pub fn new(quota: Option<u64>, keep_free: Option<Share>, min_free: Option<Share>) -> Result<Self, String> {
        let keep_free = keep_free.unwrap_or(DEFAULT_KEEP_FREE);
        let min_free = min_free.unwrap_or(default_min_free(keep_free));
        if min_free > keep_free {
            return Err(format!(
                "{min_free} is more than keep_free ({keep_free}): lower it, or raise keep_free"
            ));
        }
        Ok(Self {
            quota,
            keep_free,
            min_free,
        })
    }

    /// Whether the node's own thresholds decide. That is so if `keep_free` is 20 %, and `min_free` is not set.
    pub fn follows_kubelet(&self) -> bool {
        self.keep_free == DEFAULT_KEEP_FREE && self.min_free == AUTOMATIC
    }
}

impl Space {
    /// Returns the bytes that `data` leaves free with the default limits.
    pub fn left_free(&self, data: Data) -> u64 {
        match data {
            Data::Idle => {
                let for_others = self.left_free(Data::Shared).saturating_add(self.others.wanted);
                self.idle_line().max(for_others)
            }
            Data::Shared => self.above(self.eviction_line(), SHARED_MARGIN),
            Data::Completion => self.above(self.eviction_line(), COMPLETION_MARGIN),
            Data::InUse => self.disk.least_available(),
        }
    }

    /// Whether idle data has had to go, so that the next write displaces data that is still wanted.
    pub fn is_tight(&self) -> bool {
        self.above(self.disk.available, COLLECTION_MARGIN) < self.idle_line()
    }

    fn eviction_line(&self) -> u64 {
        match self.thresholds.eviction {
            0 => reserve(self.disk.size),
            eviction => eviction.max(self.disk.least_available()),
        }
    }

    /// Idle data must not hold up the end of disk pressure either.
    fn idle_line(&self) -> u64 {
        let eviction_end = self.eviction_line().max(self.thresholds.eviction_end);
        let for_images = self.above(self.thresholds.collection, COLLECTION_MARGIN);
        self.above(eviction_end, IDLE_MARGIN).max(for_images)
    }

    fn prefetch_line(&self) -> u64 {
        let for_pods = self.above(self.eviction_line(), PREFETCH_MARGIN);
        for_pods.max(self.thresholds.collection_end).max(self.idle_line())
    }

    fn above(&self, line: u64, margin: Share) -> u64 {
        line.saturating_add(margin.of(self.disk.size))
    }
}

impl Account {
    /// Returns the bytes of the disk that `data` leaves free.
    pub fn left_free(&self, data: Data) -> u64 {
        let share = match data {
            _ if self.limits.follows_kubelet() => return self.space.left_free(data),
            Data::Idle | Data::Completion => self.limits.keep_free.max(self.limits.min_free),
            Data::Shared | Data::InUse => self.limits.min_free,
        };
        share.of(self.space.disk.size)
    }

    /// Whether the disk has too little room for prefetch, or would have with `more` bytes.
    pub fn is_short(&self, more: u64) -> bool {
        let line = if self.limits.follows_kubelet() {
            self.space.prefetch_line()
        } else {
            self.limits.keep_free.of(self.space.disk.size)
        };
        self.space.disk.available.saturating_sub(more) < line
    }

    /// Returns the bytes that would be free without this cache.
    pub fn reachable(&self) -> u64 {
        self.own.used.saturating_add(self.space.disk.available)
    }

    /// Returns the size up to which `data` may fill the cache.
    pub fn limit(&self, data: Data) -> u64 {
        let quota = self.limits.quota.unwrap_or(u64::MAX);
        let left_free = self.left_free(data);
        if left_free == 0 && (self.space.disk.size > 0 || self.limits.keep_free == Share::new(0)) {
            return quota;
        }
        let by_disk = self.reachable().saturating_sub(left_free);
        by_disk.max(self.minimum(data)).min(quota)
    }

    /// Returns the size up to which `data` may fill the cache however little is free.
    fn minimum(&self, data: Data) -> u64 {
        let Space { disk, thresholds, .. } = self.space;
        let all = self.own.plus(self.space.others);
        let without_caches = disk.available.saturating_add(all.used);
        let can_avert_pressure = thresholds.eviction > 0 && without_caches >= thresholds.eviction;
        if !(self.limits.follows_kubelet() && can_avert_pressure) {
            return disk.working_minimum();
        }
        let for_records = disk.working_minimum() / RECORDS_FRACTION;
        if data == Data::InUse {
            return for_records;
        }

        // The two caches divide what is left above the highest threshold that the node can reach.
        let without_idle = disk.available.saturating_add(all.idle());
        let above_end = without_idle.checked_sub(thresholds.eviction_end);
        let spare = above_end.unwrap_or(without_idle.saturating_sub(thresholds.eviction));
        for_records.min(spare / 2)
    }

    /// Returns the limits for idle data and for data in use.
    pub fn budget(&self) -> Budget {
        Budget {
            soft: self.limit(Data::Idle),
            hard: self.limit(Data::InUse),
        }
    }

    /// Tells an operator how `data` could fill the cache to `needed` bytes: each limit that binds, and a value that
    /// would do.
    pub fn remedy(&self, data: Data, needed: u64) -> String {
        let low_quota = self.limits.quota.filter(|quota| *quota < needed);
        let for_quota = low_quota.map(|quota| format!("raise `quota` from {} to {}", Size(quota), at_least(needed)));
        match (for_quota, self.remedy_for_disk(data, needed)) {
            (Some(quota), Some(disk)) => format!("{quota}; also, {disk}"),
            (Some(only), None) | (None, Some(only)) => only,
            (None, None) => "check that the cache's directory can be written".to_owned(),
        }
    }

    /// Tells an operator how the cache can get disk space for `needed` bytes in all; `None` if it has it.
    fn remedy_for_disk(&self, data: Data, needed: u64) -> Option<String> {
        let disk = self.space.disk;
        let left_free = self.left_free(data);
        let reachable = self.reachable();
        let lacking = needed.saturating_add(left_free).saturating_sub(reachable);
        if lacking == 0 || disk.size == 0 {
            return None;
        }
        let available = Size(disk.available);
        let lacking = at_least(lacking);
        let Some(rest) = reachable.checked_sub(needed) else {
            return Some(format!("the disk has only {available} free: free {lacking} more"));
        };

        // The data would fit with a smaller reserve, so the advice names the largest whole percentage that works.
        let percent = (u128::from(rest) * 100 / u128::from(disk.size)) as u16;
        let enough = Share::new(percent * 100);

        // A default `min_free` follows `keep_free`, so it is named only if it was set, and too high.
        let min_free = self.limits.min_free;
        let min_free_binds = min_free != default_min_free(self.limits.keep_free) && min_free > enough;
        let keys = match data {
            Data::Shared | Data::InUse if min_free_binds => "`min_free`",
            _ if min_free_binds => "`keep_free` and `min_free`",
            _ => "`keep_free`",
        };
        let eviction = self.space.thresholds.eviction;
        let caveat = if eviction > 0 && enough.of(disk.size) <= eviction {
            format!(" (kubelet evicts pods below {})", Share::nearest(eviction, disk.size))
        } else {
            String::new()
        };
        let state = format!(
            "the disk has {available} free, of which {} must stay free",
            Size(left_free)
        );
        Some(format!(
            "{state}: free {lacking} more, or set {keys} to {enough}{caveat}"
        ))
    }
}

fn default_min_free(keep_free: Share) -> Share {
    if keep_free == DEFAULT_KEEP_FREE {
        AUTOMATIC
    } else {
        Share::new(keep_free.hundredths / 5 * 4)
    }
}

/// Rounds up to a size that can be written into a configuration.
fn at_least(bytes: u64) -> String {
    if bytes > 10 << 30 {
        format!("{}GiB", bytes.div_ceil(1 << 30))
    } else {
        format!("{}MiB", bytes.div_ceil(1 << 20))
    }
}

/// The space of a file system, as kubelet and `df` count it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// All bytes; 0 if the file system reports none, and then no share applies.
    pub size: u64,
    /// Free bytes, without those reserved for root.
    pub available: u64,
}

impl Disk {
    /// Measures the file system of `path`.
    pub fn of(path: &Path) -> io::Result<Self> {
        let stat = nix::sys::statvfs::statvfs(path)?;
        let bytes = |blocks| stat.fragment_size().saturating_mul(blocks);
        let size = bytes(stat.blocks());
        // btrfs allocates only at writeback, up to 30 s after a write.
        let unallocated = if statfs(path)?.filesystem_type() == BTRFS_SUPER_MAGIC {
            unwritten_bytes()
        } else {
            0
        };
        let available = bytes(stat.blocks_available()).saturating_sub(unallocated);
        Ok(Self {
            size,
            available: if size == 0 { u64::MAX } else { available },
        })
    }

    /// Returns the bytes that a cache keeps regardless of the shares, so that starts and the cluster work on a disk
    /// that others fill.
    pub fn working_minimum(self) -> u64 {
        WORKING_BYTES.min(WORKING_SHARE.of(self.size))
    }

    /// Returns whether less than `share` is available.
    pub fn is_below(self, share: Share) -> bool {
        self.available < share.of(self.size)
    }

    /// Returns whether writes are about to fail.
    pub fn is_full(self) -> bool {
        self.shortfall() > 0
    }

    /// Returns the bytes to free so that a full disk is not; 0 for another.
    pub(crate) fn shortfall(self) -> u64 {
        self.least_available().saturating_sub(self.available)
    }

    fn least_available(self) -> u64 {
        FULL_BYTES.min(FULL_SHARE.of(self.size))
    }
}

/// Returns whether less than `share` of the inodes are free on the file system of `path`. Some file systems have no
/// such limit.
pub fn lacks_inodes(path: &Path, share: Share) -> io::Result<bool> {
    let stat = nix::sys::statvfs::statvfs(path)?;
    Ok(stat.files_available() < share.of(stat.files()))
}

/// Returns the dirty pages of all file systems; 0 without `/proc`.
fn unwritten_bytes() -> u64 {
    <procfs::Meminfo as procfs::Current>::current().map_or(0, |memory| memory.dirty + memory.writeback)
}

#[cfg(test)]
mod tests;
