//! The room that containerd is about to need for the layers that it downloads.
//!
//! The cache gives way once a second. On a small disk, containerd fills all that is free within that time.

use std::time::{Duration, Instant};

/// A manifest does not state the size of a layer's files, and gzip can shrink them this much.
const FACTOR: u64 = 1032;
/// More is not written before the cache has given way.
const MOST: u64 = 2 << 30;
/// The time for the download and the unpacking of what a small disk holds.
const LASTS: Duration = Duration::from_secs(300);

#[derive(Debug, Default)]
pub(super) struct Unpacking {
    bytes: u64,
    last_download: Option<Instant>,
}

impl Unpacking {
    pub(crate) fn add(&mut self, layer_size: u64) {
        self.bytes = self.bytes().saturating_add(layer_size.saturating_mul(FACTOR)).min(MOST);
        self.last_download = Some(Instant::now());
    }

    /// Returns how much of the disk has to stay free now.
    pub(crate) fn bytes(&self) -> u64 {
        let is_recent = self.last_download.is_some_and(|began| began.elapsed() < LASTS);
        if is_recent { self.bytes } else { 0 }
    }
}
