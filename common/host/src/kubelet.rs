//! The disk thresholds of the node's kubelet.

pub mod config;
mod search;

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::sys::statfs::{BTRFS_SUPER_MAGIC, FsType, statfs};
use serde::{Deserialize, Serialize};

use crate::sync::lock;
use crate::units::Share;
use crate::{input, text};
use search::Search;

/// Names a file with a [`Kubelet`] as JSON, for a program that cannot see the node's processes.
const FILE_VARIABLE: &str = "SHOAL_KUBELET_FILE";
/// How often kubelet is looked at.
const INTERVAL: Duration = Duration::from_secs(5);
/// The same on a host that has long had none, because each look then lists all processes.
const HOST_INTERVAL: Duration = Duration::from_secs(60);
/// For this long the thresholds outlast their kubelet, which is probably restarting.
const RESTART_TIME: Duration = Duration::from_secs(300);
const ZFS_SUPER_MAGIC: FsType = FsType(0x2fc1_2fc1);

/// Identifies a file system, also across mount namespaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileSystem(pub(crate) u64);

impl FileSystem {
    /// Each subvolume or dataset has a device number of its own, but shares its free space with the others. So all
    /// file systems of such a type count as one.
    pub(crate) fn of(path: &Path) -> io::Result<Self> {
        let kind = statfs(path)?.filesystem_type();
        if [BTRFS_SUPER_MAGIC, ZFS_SUPER_MAGIC].contains(&kind) {
            return Ok(Self(u64::MAX - kind.0 as u64));
        }
        Ok(Self(path.metadata()?.dev()))
    }
}

/// The free bytes of one file system at which kubelet acts. Each is 0 if it never does.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Thresholds {
    /// Below this it evicts pods.
    pub eviction: u64,
    /// It then goes on until this much is free.
    pub eviction_end: u64,
    /// Below this it removes unused images.
    pub collection: u64,
    /// It then goes on until this much is free.
    pub collection_end: u64,
}

/// A value of kubelet's maps for eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Amount {
    Share(Share),
    Bytes(u64),
}

impl Amount {
    fn of(self, disk_size: u64) -> u64 {
        match self {
            Self::Share(share) => share.of(disk_size),
            Self::Bytes(bytes) => bytes,
        }
    }
}

/// kubelet's settings for `nodefs.available` or `imagefs.available`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Signal {
    hard: Option<Amount>,
    /// It evicts pods too, after a grace period.
    soft: Option<Amount>,
    minimum_reclaim: Option<Amount>,
    /// The file systems that it may be about. If none is known, it applies to all.
    file_systems: Vec<FileSystem>,
}

impl Signal {
    fn with_hard_threshold(percent: u16) -> Self {
        Self {
            hard: Some(Amount::Share(Share::new(percent * 100))),
            ..Self::default()
        }
    }

    fn applies_to(&self, file_system: Option<FileSystem>) -> bool {
        file_system.is_none_or(|own| self.file_systems.is_empty() || self.file_systems.contains(&own))
    }
}

/// What a kubelet demands of the node's file systems.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, smart_default::SmartDefault)]
#[serde(default)]
pub struct Kubelet {
    /// Where this was read, for an operator.
    #[default("kubelet's defaults")]
    pub(crate) source: String,
    #[default(Signal::with_hard_threshold(10))]
    nodefs: Signal,
    #[default(Signal::with_hard_threshold(15))]
    imagefs: Signal,
    /// `imageGCHighThresholdPercent`.
    #[default(85)]
    collection_begin: u8,
    /// `imageGCLowThresholdPercent`.
    #[default(80)]
    collection_end: u8,
}

/// The defaults of kubelet's `pkg/kubelet/eviction/defaults_linux.go` and `apis/config/v1beta1/defaults.go`.
impl Kubelet {
    fn assumed(why: &str) -> Self {
        Self {
            source: format!("kubelet's defaults are assumed, because {why}"),
            ..Self::default()
        }
    }

    fn load(path: &Path) -> Self {
        let read = || io::Result::Ok(serde_json::from_slice(&input::read(path, input::MAX_CONFIG)?)?);
        read().unwrap_or_else(|error| Self::assumed(&format!("{} is unreadable: {error}", path.display())))
    }

    pub(crate) fn watches(&self, file_system: FileSystem) -> bool {
        self.nodefs.applies_to(Some(file_system)) || self.imagefs.applies_to(Some(file_system))
    }

    /// Returns the thresholds for a file system of this size; with `None`, for the only one of a node.
    pub(crate) fn thresholds(&self, file_system: Option<FileSystem>, disk_size: u64) -> Thresholds {
        let bytes = |amount: Option<Amount>| amount.map_or(0, |amount| amount.of(disk_size));
        let mut thresholds = Thresholds::default();
        for signal in [&self.nodefs, &self.imagefs] {
            let eviction = bytes(signal.hard).max(bytes(signal.soft));
            if eviction > 0 && signal.applies_to(file_system) {
                let end = eviction.saturating_add(bytes(signal.minimum_reclaim));
                thresholds.eviction = thresholds.eviction.max(eviction);
                thresholds.eviction_end = thresholds.eviction_end.max(end);
            }
        }

        // 100 turns the collection off. kubelet rounds the use up to a whole percent, so it begins one point early.
        if self.collection_begin < 100 && self.imagefs.applies_to(file_system) {
            let free = |percent: u8| Share::new(u16::from(percent.min(100)) * 100).of(disk_size);
            thresholds.collection = free(101 - self.collection_begin);
            thresholds.collection_end = free(100_u8.saturating_sub(self.collection_end));
        }
        thresholds
    }
}

/// What this process knows of kubelet.
#[derive(Debug, smart_default::SmartDefault)]
struct Watch {
    search: Search,
    #[default(Instant::now())]
    began: Instant,
    looked: Option<Instant>,
    /// When it was last found.
    found: Option<(Instant, Arc<Kubelet>)>,
}

impl Watch {
    fn is_due(&self) -> bool {
        // At a boot, kubelet starts after the caches.
        let is_host = self.found.is_none() && self.began.elapsed() > RESTART_TIME;
        let interval = if is_host { HOST_INTERVAL } else { INTERVAL };
        self.looked.is_none_or(|at| at.elapsed() >= interval)
    }

    fn look(&mut self) {
        self.looked = Some(Instant::now());
        let kubelet = match std::env::var_os(FILE_VARIABLE) {
            Some(path) => Some(Kubelet::load(Path::new(&path))),
            None => self.search.run().or_else(|| search::obstacle().map(Kubelet::assumed)),
        };
        match kubelet {
            Some(kubelet) => self.found = Some((Instant::now(), Arc::new(kubelet))),
            None => self.found = self.found.take().filter(|(at, _)| at.elapsed() < RESTART_TIME),
        }
    }
}

/// Returns the node's kubelet, as it was at the last look. Blocks briefly.
pub fn current() -> Option<Arc<Kubelet>> {
    static WATCH: Mutex<Option<Watch>> = Mutex::new(None);
    let mut watch = lock(&WATCH);
    let watch = watch.get_or_insert_default();
    if watch.is_due() {
        watch.look();
    }
    watch.found.as_ref().map(|(_, kubelet)| kubelet.clone())
}

fn read_text(path: &Path) -> Result<String, String> {
    let bytes = input::read(path, input::MAX_CONFIG).map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(text::without_bom(&String::from_utf8_lossy(&bytes)).to_owned())
}

#[cfg(test)]
mod tests;
