//! Measures the [`Space`] of one directory.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use super::exchange::Exchange;
use super::{Balance, Disk, Space, ThresholdReport};
use crate::kubelet::{self, FileSystem};
use crate::sync::lock;

/// A program's part in the exchange of balances.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It hears all others, and tells each the sum. A node has one mirror, so that is its part.
    Relay,
    /// It talks to the relay alone.
    Member,
}

/// Looks at the file system of a directory, at kubelet, and at the other caches there.
#[derive(Debug)]
pub struct Meter {
    path: PathBuf,
    exchange: Mutex<Exchange>,
}

impl Meter {
    /// While `path` does not exist, its nearest parent is measured.
    pub fn new(path: &Path, role: Role) -> Self {
        Self {
            path: path.to_owned(),
            exchange: Mutex::new(Exchange::new(role)),
        }
    }

    fn existing(&self) -> &Path {
        self.path.ancestors().find(|path| path.exists()).unwrap_or(&self.path)
    }

    /// Blocks briefly.
    pub fn measure(&self) -> io::Result<Space> {
        let path = self.existing();
        let disk = Disk::of(path)?;
        let file_system = FileSystem::of(path)?;
        let thresholds = kubelet::current().map(|kubelet| kubelet.thresholds(Some(file_system), disk.size));
        Ok(Space {
            disk,
            thresholds: thresholds.unwrap_or_default(),
            others: lock(&self.exchange).others(),
        })
    }

    /// Says which thresholds apply, and why. Blocks briefly.
    pub fn report(&self) -> io::Result<ThresholdReport> {
        let space = self.measure()?;
        let source = match kubelet::current() {
            Some(kubelet) if kubelet.watches(FileSystem::of(self.existing())?) => kubelet.source.clone(),
            Some(_) => "kubelet does not watch this file system".to_owned(),
            None => "no kubelet runs here".to_owned(),
        };
        Ok(ThresholdReport {
            thresholds: space.thresholds,
            disk_size: space.disk.size,
            source,
        })
    }

    /// Tells the other caches of this file system what this one holds and needs, and takes note of what they have told.
    /// It waits for none of them, so call it about once a second.
    pub fn exchange(&self, own: Balance) {
        let path = self.existing();
        let exchange = || {
            let directory = path.metadata()?.ino();
            let file_system = FileSystem::of(path)?;
            lock(&self.exchange).run(file_system, directory, own)
        };
        if let Err(error) = exchange() {
            tracing::debug!(path = %path.display(), %error, "cannot exchange balances with other caches");
        }
    }
}
