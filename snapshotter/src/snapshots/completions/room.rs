//! The room for the layers of a completion. They leave as much of the disk free as nydusd's part of it does.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::fcntl::posix_fallocate;
use nydus_host::private;
use nydus_host::space::{Account, Balance, Data, Limits, Meter, Role, Size};

use crate::blocking;

/// The time in which both caches evict idle data: each looks at the disk once a second.
const EVICTION_TIME: Duration = Duration::from_secs(3);

#[derive(Debug, Clone)]
pub(super) struct Room {
    /// containerd's content store, unless that is a proxy plugin.
    pub(super) store: Option<PathBuf>,
    /// Where a layer is until it has matched its digest.
    pub(super) scratch: PathBuf,
    pub(super) limits: Limits,
    /// Whether the image has containers. Otherwise nothing is evicted for it.
    pub(super) is_in_use: bool,
}

impl Room {
    /// An image that is too large for the cache stays lazy, as the operator wants.
    pub(super) fn check_quota(&self, bytes: u64) -> Result<()> {
        let quota = self.limits.quota.unwrap_or(u64::MAX);
        ensure!(
            bytes <= quota,
            "their {} exceed the cache's `quota` of {}: raise it",
            Size(bytes),
            Size(quota)
        );
        Ok(())
    }

    /// Fails unless a layer of `size` bytes fits, if need be after idle data has given way.
    pub(super) async fn make(&self, size: u64) -> Result<()> {
        // The layer is in both directories for a moment.
        let needed = size.saturating_mul(2);
        let room = self.clone();
        let found = blocking::run(move || Ok(room.find(needed)?)).await?;
        ensure!(
            found >= needed,
            "a layer of {} does not fit beside the space that stays free: free {} more",
            Size(size),
            Size(needed - found)
        );
        Ok(())
    }

    /// Returns the room that there is, or can be had on the way to `needed` bytes. Blocks.
    fn find(&self, needed: u64) -> io::Result<u64> {
        if !self.is_in_use {
            return self.left_by(Data::Idle);
        }
        let mut room = self.left_by(Data::Completion)?;
        if room >= needed || room == 0 {
            return Ok(room);
        }
        let at_best = self.idle_data()?.map(|idle| room.saturating_add(idle));
        if let Some(too_little) = at_best.filter(|bytes| *bytes < needed) {
            return Ok(too_little);
        }

        // The caches evict only when the disk fills, so a temporary file takes the room, step by step.
        private::create_dir(&self.scratch)?;
        let filler = tempfile::tempfile_in(&self.scratch)?;
        let least_step = (room - self.left_by(Data::Idle)?.min(room)) / 2;
        let mut taken = 0;
        while taken + room < needed && least_step > 0 && room >= least_step {
            posix_fallocate(&filler, taken.cast_signed(), room.cast_signed())?;
            taken += room;
            std::thread::sleep(EVICTION_TIME);
            room = self.left_by(Data::Completion)?;
        }
        Ok(taken + room)
    }

    /// Returns the bytes of the caches that can give way, if a mirror on this disk tells them. Blocks.
    fn idle_data(&self) -> io::Result<Option<u64>> {
        let meter = Meter::new(&self.scratch, Role::Member);
        meter.exchange(Balance::default());
        std::thread::sleep(EVICTION_TIME);
        meter.exchange(Balance::default());
        let caches = meter.measure()?.others;
        Ok((caches.used > 0).then(|| caches.idle()))
    }

    /// Returns the bytes that `data` may add to either directory.
    fn left_by(&self, data: Data) -> io::Result<u64> {
        let mut least = u64::MAX;
        for directory in self.store.iter().chain([&self.scratch]) {
            let account = Account {
                limits: self.limits,
                space: Meter::new(directory, Role::Member).measure()?,
                own: Balance::default(),
            };
            least = least.min(account.space.disk.available.saturating_sub(account.left_free(data)));
        }
        Ok(least)
    }
}
