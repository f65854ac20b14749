//! The disk limits of nydusd's cache and the mirror's: a quota, and a share of the file system to keep free.
//!
//! kubelet removes unused images when less than 16 % are free (it rounds the use up to its 85 %), until 20 % are. Below
//! 15 % it evicts pods. So a node that has run for long has 15 to 20 % free, and the default limits give each kind of
//! [`Data`] a place in that range.

use std::path::Path;
use std::str::FromStr;
use std::{fmt, io};

use nix::sys::statfs::{BTRFS_SUPER_MAGIC, statfs};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_json::Value;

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
/// Below this, kubelet evicts pods.
const DISK_PRESSURE: Share = Share::new(1500);
/// Close to [`DISK_PRESSURE`], a cache keeps only this fraction of the working minimum, for manifests and records.
const RECORDS_FRACTION: u64 = 16;

/// The limits of one cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "WrittenLimits", into = "WrittenLimits")]
pub struct Limits {
    /// Allocated bytes.
    pub quota: Option<u64>,
    /// Below this, data that is not in use is evicted, unless the limits [follow kubelet](Self::follows_kubelet).
    pub keep_free: Share,
    /// Below this, data in use is evicted too, with the same exception.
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

impl Default for Limits {
    fn default() -> Self {
        Self {
            quota: None,
            keep_free: DEFAULT_KEEP_FREE,
            min_free: AUTOMATIC,
        }
    }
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

    /// Whether kubelet's default thresholds decide. That is so if `keep_free` is 20 %, and `min_free` is not set.
    pub fn follows_kubelet(&self) -> bool {
        self.keep_free == DEFAULT_KEEP_FREE && self.min_free == AUTOMATIC
    }

    /// Returns the bytes of `disk` that `data` leaves free.
    pub fn left_free(&self, data: Data, disk: Disk) -> u64 {
        let share = match (self.follows_kubelet(), data) {
            (true, Data::Idle) => Share::new(1625),
            (true, Data::Shared) => Share::new(1550),
            (true, Data::Completion) => Share::new(1530),
            (true, Data::InUse) => return disk.least_available(),
            (false, Data::Idle | Data::Completion) => self.keep_free.max(self.min_free),
            (false, Data::Shared | Data::InUse) => self.min_free,
        };
        share.of(disk.size)
    }

    /// Returns the size up to which `data` may fill a cache that has `used` bytes on `disk`.
    pub fn limit(&self, data: Data, disk: Disk, used: u64) -> u64 {
        let quota = self.quota.unwrap_or(u64::MAX);
        let left_free = self.left_free(data, disk);
        if left_free == 0 && (disk.size > 0 || self.keep_free == Share::new(0)) {
            return quota;
        }
        let without_cache = Disk {
            available: used.saturating_add(disk.available),
            ..disk
        };
        let can_avert_pressure = self.follows_kubelet() && !without_cache.is_below(DISK_PRESSURE);
        let least = disk.working_minimum() / if can_avert_pressure { RECORDS_FRACTION } else { 1 };
        let by_disk = without_cache.available.saturating_sub(left_free);
        by_disk.max(least).min(quota)
    }

    /// Returns the budget of a cache that has `used` bytes on `disk`.
    pub fn budget(&self, disk: Disk, used: u64) -> Budget {
        Budget {
            soft: self.limit(Data::Idle, disk, used),
            hard: self.limit(Data::InUse, disk, used),
        }
    }

    /// Tells an operator how `data` could fill a cache from `used` to `needed` bytes: each limit that binds, and a
    /// value that would do.
    pub fn remedy(&self, data: Data, disk: Disk, used: u64, needed: u64) -> String {
        let low_quota = self.quota.filter(|quota| *quota < needed);
        let for_quota = low_quota.map(|quota| format!("raise `quota` from {} to {}", Size(quota), at_least(needed)));
        match (for_quota, self.remedy_for_disk(data, disk, used, needed)) {
            (Some(quota), Some(disk)) => format!("{quota}; also, {disk}"),
            (Some(only), None) | (None, Some(only)) => only,
            (None, None) => "check that the cache's directory can be written".to_owned(),
        }
    }

    /// Tells an operator how a cache of `used` bytes can get disk space for `needed` bytes in all; `None` if it has it.
    fn remedy_for_disk(&self, data: Data, disk: Disk, used: u64, needed: u64) -> Option<String> {
        let left_free = self.left_free(data, disk);
        let reachable = used.saturating_add(disk.available);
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
        let min_free_binds = self.min_free != default_min_free(self.keep_free) && self.min_free > enough;
        let keys = match data {
            Data::Shared | Data::InUse if min_free_binds => "`min_free`",
            _ if min_free_binds => "`keep_free` and `min_free`",
            _ => "`keep_free`",
        };
        let caveat = if enough <= DISK_PRESSURE {
            " (kubelet evicts pods below 15% by default)"
        } else {
            ""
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
    pub fn shortfall(self) -> u64 {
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
    let memory = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let fields = memory
        .lines()
        .filter_map(|line| line.strip_prefix("Dirty:").or(line.strip_prefix("Writeback:")));
    fields
        .filter_map(|field| field.split_whitespace().next()?.parse::<u64>().ok())
        .sum::<u64>()
        << 10
}

/// A share of a file system, in hundredths of a percent. Written as `20%` or `12.5%`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Share {
    hundredths: u16,
    /// Tells [`AUTOMATIC`] from the same share in a configuration.
    is_automatic: bool,
}

impl Share {
    const fn new(hundredths: u16) -> Self {
        Self {
            hundredths,
            is_automatic: false,
        }
    }

    /// Returns this share of `bytes`.
    pub fn of(self, bytes: u64) -> u64 {
        (u128::from(bytes) * u128::from(self.hundredths) / 10_000) as u64
    }
}

impl FromStr for Share {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // A bare number could mean bytes, a fraction or percent.
        let number = text.trim().strip_suffix('%').or((text.trim() == "0").then_some("0"));
        let share = number
            .and_then(|number| scale(number.trim(), 100))
            .filter(|share| *share <= 10_000);
        share
            .map(|share| Self::new(share as u16))
            .ok_or_else(|| format!("{text:?} is not a share from \"0%\" to \"100%\""))
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}%", f64::from(self.hundredths) / 100.0)
    }
}

impl Serialize for Share {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Share {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        parse_scalar(from)
    }
}

/// Bytes. Written as a number, or with a unit such as `GiB`, `GB` or Kubernetes' `Gi` and `G`, in any case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Size(pub u64);

impl FromStr for Size {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let lower = text.trim().to_ascii_lowercase();
        let (number, unit) = lower.split_at(
            lower
                .find(|c: char| !c.is_ascii_digit() && c != '.')
                .unwrap_or(lower.len()),
        );
        let unit = unit.trim_start();
        let factor = match unit.strip_suffix('b').unwrap_or(unit).as_bytes() {
            [] => (!number.contains('.')).then_some(1),
            [prefix, rest @ ..] => (1..)
                .zip(b"kmgtp")
                .find(|(_, known)| *known == prefix)
                .and_then(|(power, _)| match rest {
                    [] => Some(1000_u64.pow(power)),
                    b"i" => Some(1024_u64.pow(power)),
                    _ => None,
                }),
        };
        let size = factor.and_then(|factor| scale(number, factor));
        size.map(Self)
            .ok_or_else(|| format!("{text:?} is not a size such as 512MiB or 20GiB"))
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.0.max(1).ilog2() / 10).min(5) {
            0 => f.pad(&format!("{} B", self.0)),
            power => {
                let unit = ["KiB", "MiB", "GiB", "TiB", "PiB"][power as usize - 1];
                f.pad(&format!("{:.1} {unit}", self.0 as f64 / (1_u64 << (10 * power)) as f64))
            }
        }
    }
}

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        parse_scalar(from)
    }
}

/// Parses a string, or the text of a number.
fn parse_scalar<'de, T: FromStr<Err = String>, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    match Value::deserialize(from)? {
        Value::String(text) => text.parse(),
        other => other.to_string().parse(),
    }
    .map_err(de::Error::custom)
}

/// Multiplies a decimal number by `factor`, and rounds down.
fn scale(number: &str, factor: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = format!("{whole}{fraction}");
    let digits: u128 = digits
        .bytes()
        .all(|byte| byte.is_ascii_digit())
        .then(|| digits.parse().ok())??;
    let divisor = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    u64::try_from(digits.checked_mul(factor.into())? / divisor).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn budget_follows_free_space() {
        let budget = |quota, available: u64, used: u64| {
            let limits = Limits::new(quota, None, "16%".parse().ok()).unwrap();
            let Budget { soft, hard } = limits.budget(
                Disk {
                    size: 1000 * GIB,
                    available: available * GIB,
                },
                used * GIB,
            );
            (soft / GIB, hard / GIB)
        };
        assert_eq!(budget(None, 300, 50), (150, 190));
        assert_eq!(budget(None, 180, 50), (30, 70));
        assert_eq!(budget(None, 10, 50), (2, 2), "the working minimum");
        assert_eq!(budget(Some(40 * GIB), 180, 50), (30, 40));
        assert_eq!(budget(Some(0), 10, 50), (0, 0), "a quota overrides the working minimum");
        assert_eq!(
            Disk {
                size: 50 * GIB,
                available: 0
            }
            .working_minimum(),
            GIB
        );
        assert_eq!(
            Limits::NONE
                .budget(
                    Disk {
                        size: GIB,
                        available: 0
                    },
                    GIB
                )
                .soft,
            u64::MAX
        );
    }

    fn terabyte(available: u64) -> Disk {
        Disk {
            size: 1000 * GIB,
            available: available * GIB,
        }
    }

    #[test]
    fn default_limits_lie_between_the_thresholds_of_kubelet() {
        let limits = |available, used| {
            let kinds = [Data::Idle, Data::Shared, Data::Completion, Data::InUse];
            kinds.map(|data| Limits::default().limit(data, terabyte(available), used * GIB) / GIB)
        };
        assert_eq!(limits(180, 0), [17, 25, 27, 179]);
        assert_eq!(limits(145, 50), [32, 40, 42, 194]);
        assert_eq!(
            limits(151, 0),
            [0, 0, 0, 150],
            "the working minimum would get pods evicted"
        );
        assert_eq!(limits(100, 0), [2, 2, 2, 99]);
    }

    #[test]
    fn json_tells_the_default_from_the_same_shares() {
        let parse = |text: &str| serde_json::from_str::<Limits>(text).unwrap();
        let default = serde_json::to_string(&Limits::default()).unwrap();
        assert_eq!(
            default,
            r#"{"quota":null,"keep_free":"20%","min_free":"16%","follows_kubelet":true}"#
        );
        assert_eq!([parse(&default), parse("{}")], [Limits::default(); 2]);
        assert!(!parse(r#"{"quota":null,"keep_free":"20%","min_free":"16%"}"#).follows_kubelet());
        assert_eq!(parse(&default.replace("16%", "9%")).min_free.to_string(), "9%");
        assert!(
            Limits::new(Some(GIB), "20%".parse().ok(), None)
                .unwrap()
                .follows_kubelet()
        );
    }

    #[test]
    fn remedy_names_the_limits_that_bind() {
        let remedy = |quota, min_free: &str, data, needed| {
            let limits = Limits::new(quota, None, min_free.parse().ok()).unwrap();
            limits.remedy(data, terabyte(190), 0, needed * GIB)
        };
        assert_eq!(
            remedy(Some(GIB), "", Data::Shared, 3),
            "raise `quota` from 1.0 GiB to 3072MiB"
        );
        assert_eq!(
            remedy(None, "", Data::Shared, 200),
            "the disk has only 190.0 GiB free: free 165GiB more"
        );
        let by_disk = remedy(None, "", Data::Shared, 55);
        assert!(
            by_disk.contains("free 20GiB more, or set `keep_free` to 13% (kubelet"),
            "{by_disk}"
        );
        assert_eq!(
            remedy(Some(GIB), "", Data::Shared, 55),
            format!("raise `quota` from 1.0 GiB to 55GiB; also, {by_disk}")
        );
        assert!(remedy(None, "18%", Data::Idle, 5).ends_with("set `keep_free` to 18%"));
        assert!(remedy(None, "18%", Data::Idle, 15).ends_with("set `keep_free` and `min_free` to 17%"));
        assert!(remedy(None, "18%", Data::Shared, 15).ends_with("set `min_free` to 17%"));
    }

    #[test]
    fn min_free_follows_keep_free() {
        let share = |text: &str| text.parse::<Share>().ok();
        assert_eq!(Limits::new(None, None, None), Ok(Limits::default()));
        assert_eq!(Limits::new(None, share("0"), None), Ok(Limits::NONE));
        assert_eq!(
            Limits::new(None, share(" 12.5 %"), None).unwrap().min_free.to_string(),
            "10%"
        );
        assert!(
            Limits::new(None, None, share("21%"))
                .unwrap_err()
                .contains("keep_free (20%)")
        );
        assert_eq!(["20", "0.2", "101%", "-1%", "%", "1e1%", "5GiB"].map(share), [None; 7]);
    }

    #[test]
    fn sizes_accept_common_spellings() {
        for text in ["1610612736", "1536MiB", "1.5GiB", "1.5 Gi", " 1536mib ", "1610612736B"] {
            assert_eq!(text.parse(), Ok(Size(3 * GIB / 2)), "{text}");
        }
        assert_eq!(
            ["20G", "20GB"].map(str::parse),
            [Ok(Size(20_000_000_000)), Ok(Size(20_000_000_000))]
        );
        for text in [
            "",
            "GiB",
            "-1",
            "1.5",
            "1.2.3GiB",
            "20%",
            "1,5GiB",
            "1GiBs",
            "99999999PiB",
            "２G",
        ] {
            assert!(text.parse::<Size>().is_err(), "{text}");
        }
        assert_eq!(
            serde_json::from_str::<[Size; 2]>(r#"[0, "1Ki"]"#).unwrap(),
            [Size(0), Size(1024)]
        );
        assert_eq!(format!("{:>6}|{}", Size(0), Size(3 * GIB / 2)), "   0 B|1.5 GiB");
    }
}
