//! The disk limits of nydusd's cache and the mirror's: a quota, and a share of the file system to keep free.
//!
//! kubelet collects images at 15 % free and evicts pods below that, so a busy node's disk has 15 to 20 % free. The default shares make
//! the caches give way first.

use std::path::Path;
use std::str::FromStr;
use std::{fmt, io};

use nix::sys::statfs::{BTRFS_SUPER_MAGIC, statfs};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_json::Value;

/// The working minimum is the smaller of these.
const WORKING_BYTES: u64 = 2 << 30;
const WORKING_SHARE: Share = Share(200);
/// A disk with less available space than both of these is full.
const FULL_BYTES: u64 = 1 << 30;
const FULL_SHARE: Share = Share(100);

/// The limits of one cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    /// Allocated bytes.
    pub quota: Option<u64>,
    /// Below this, data that is not in use is evicted.
    pub keep_free: Share,
    /// Below this, data in use is evicted too.
    pub min_free: Share,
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
        Self { quota: None, keep_free: Share(2000), min_free: Share(1600) }
    }
}

impl Limits {
    /// No limit.
    pub const NONE: Self = Self { quota: None, keep_free: Share(0), min_free: Share(0) };

    /// Fills in the defaults: 20 % for `keep_free`, and four fifths of it for `min_free`. The error concerns the key `min_free`.
    pub fn new(quota: Option<u64>, keep_free: Option<Share>, min_free: Option<Share>) -> Result<Self, String> {
        let keep_free = keep_free.unwrap_or(Self::default().keep_free);
        let min_free = min_free.unwrap_or(Share(keep_free.0 / 5 * 4));
        if min_free > keep_free {
            return Err(format!("{min_free} is more than keep_free ({keep_free}): lower it, or raise keep_free"));
        }
        Ok(Self { quota, keep_free, min_free })
    }

    /// Returns the budget of a cache that has `used` bytes on `disk`.
    pub fn budget(&self, disk: Disk, used: u64) -> Budget {
        let limit = |share: Share| {
            let by_disk = used.saturating_add(disk.available).saturating_sub(share.of(disk.size));
            let by_disk = if share == Share(0) { u64::MAX } else { by_disk.max(disk.working_minimum()) };
            by_disk.min(self.quota.unwrap_or(u64::MAX))
        };
        Budget { soft: limit(self.keep_free.max(self.min_free)), hard: limit(self.min_free) }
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
        let unallocated = if statfs(path)?.filesystem_type() == BTRFS_SUPER_MAGIC { unwritten_bytes() } else { 0 };
        let available = bytes(stat.blocks_available()).saturating_sub(unallocated);
        Ok(Self { size, available: if size == 0 { u64::MAX } else { available } })
    }

    /// Returns the bytes that a cache keeps regardless of the shares, so that starts and the cluster work on a disk that others fill.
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
        FULL_BYTES.min(FULL_SHARE.of(self.size)).saturating_sub(self.available)
    }
}

/// Returns whether less than `share` of the inodes are free on the file system of `path`. Some file systems have no such limit.
pub fn lacks_inodes(path: &Path, share: Share) -> io::Result<bool> {
    let stat = nix::sys::statvfs::statvfs(path)?;
    Ok(stat.files_available() < share.of(stat.files()))
}

/// Returns the dirty pages of all file systems; 0 without `/proc`.
fn unwritten_bytes() -> u64 {
    let memory = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let fields = memory.lines().filter_map(|line| line.strip_prefix("Dirty:").or(line.strip_prefix("Writeback:")));
    fields.filter_map(|field| field.split_whitespace().next()?.parse::<u64>().ok()).sum::<u64>() << 10
}

/// A share of a file system, in hundredths of a percent. Written as `20%` or `12.5%`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Share(u16);

impl Share {
    /// Returns this share of `bytes`.
    pub fn of(self, bytes: u64) -> u64 {
        (u128::from(bytes) * u128::from(self.0) / 10_000) as u64
    }
}

impl FromStr for Share {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // A bare number could mean bytes, a fraction or percent.
        let number = text.trim().strip_suffix('%').or((text.trim() == "0").then_some("0"));
        let share = number.and_then(|number| scale(number.trim(), 100)).filter(|share| *share <= 10_000);
        share.map(|share| Self(share as u16)).ok_or_else(|| format!("{text:?} is not a share from \"0%\" to \"100%\""))
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}%", f64::from(self.0) / 100.0)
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
        let (number, unit) =
            lower.split_at(lower.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(lower.len()));
        let unit = unit.trim_start();
        let factor = match unit.strip_suffix('b').unwrap_or(unit).as_bytes() {
            [] => (!number.contains('.')).then_some(1),
            [prefix, rest @ ..] => {
                (1..).zip(b"kmgtp").find(|(_, known)| *known == prefix).and_then(|(power, _)| match rest {
                    [] => Some(1000_u64.pow(power)),
                    b"i" => Some(1024_u64.pow(power)),
                    _ => None,
                })
            }
        };
        let size = factor.and_then(|factor| scale(number, factor));
        size.map(Self).ok_or_else(|| format!("{text:?} is not a size such as 512MiB or 20GiB"))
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
    let digits: u128 = digits.bytes().all(|byte| byte.is_ascii_digit()).then(|| digits.parse().ok())??;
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
            let limits = Limits { quota, ..Limits::default() };
            let Budget { soft, hard } =
                limits.budget(Disk { size: 1000 * GIB, available: available * GIB }, used * GIB);
            (soft / GIB, hard / GIB)
        };
        assert_eq!(budget(None, 300, 50), (150, 190));
        assert_eq!(budget(None, 180, 50), (30, 70));
        assert_eq!(budget(None, 10, 50), (2, 2), "the working minimum");
        assert_eq!(budget(Some(40 * GIB), 180, 50), (30, 40));
        assert_eq!(budget(Some(0), 10, 50), (0, 0), "a quota overrides the working minimum");
        assert_eq!(Disk { size: 50 * GIB, available: 0 }.working_minimum(), GIB);
        assert_eq!(Limits::NONE.budget(Disk { size: GIB, available: 0 }, GIB).soft, u64::MAX);
    }

    #[test]
    fn min_free_follows_keep_free() {
        let share = |text: &str| text.parse::<Share>().ok();
        assert_eq!(Limits::new(None, None, None), Ok(Limits::default()));
        assert_eq!(Limits::new(None, share("0"), None), Ok(Limits::NONE));
        assert_eq!(Limits::new(None, share(" 12.5 %"), None).unwrap().min_free.to_string(), "10%");
        assert!(Limits::new(None, None, share("21%")).unwrap_err().contains("keep_free (20%)"));
        assert_eq!(["20", "0.2", "101%", "-1%", "%", "1e1%", "5GiB"].map(share), [None; 7]);
    }

    #[test]
    fn sizes_accept_common_spellings() {
        for text in ["1610612736", "1536MiB", "1.5GiB", "1.5 Gi", " 1536mib ", "1610612736B"] {
            assert_eq!(text.parse(), Ok(Size(3 * GIB / 2)), "{text}");
        }
        assert_eq!(["20G", "20GB"].map(str::parse), [Ok(Size(20_000_000_000)), Ok(Size(20_000_000_000))]);
        for text in ["", "GiB", "-1", "1.5", "1.2.3GiB", "20%", "1,5GiB", "1GiBs", "99999999PiB", "２G"] {
            assert!(text.parse::<Size>().is_err(), "{text}");
        }
        assert_eq!(serde_json::from_str::<[Size; 2]>(r#"[0, "1Ki"]"#).unwrap(), [Size(0), Size(1024)]);
        assert_eq!(format!("{:>6}|{}", Size(0), Size(3 * GIB / 2)), "   0 B|1.5 GiB");
    }
}
