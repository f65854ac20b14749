//! Has nydusd's idle data give way to a preheat, a pin or an upload.
//!
//! The two caches know each other only through the free space, and idle data fills the disk almost to the mirror's
//! limit. So before the mirror refuses data, it takes the space that it may have with an empty file, the *ballast*,
//! and sees whether more becomes free.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use std::{fs, io};

use nix::fcntl::{FallocateFlags, fallocate};
use nydus_host::private;
use nydus_host::space::Data;
use nydus_host::sync::lock;

use super::Store;
use crate::cache::eviction::needed_room;
use crate::cache::quota;

/// The time in which nydusd evicts: it looks at the disk once a second.
const EVICTION_TIME: Duration = Duration::from_millis(2500);
const MAX_TIME: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(200);
/// The ballast grows by at least this fraction of the disk, and leaves as much to the mirror's running writes.
const STEP_FRACTION: u64 = 1000;

/// Tries to make [room](Store::room) for `size` bytes in all. Blocks for seconds if there is too little.
pub(crate) fn displace_idle_data(store: &Store, size: u64) {
    let needed = needed_room(size);
    let disk = store.measure().disk;
    let may_help = store.limits.follows_kubelet() && needed <= quota::of(store.limits, disk).min(disk.size);
    if !may_help || store.can_keep(size) {
        return;
    }
    let _alone = lock(&store.displacing);
    if let Err(error) = occupy_free_space(store, needed) {
        tracing::debug!(%error, "could not reserve space; idle data of nydusd stays");
    }
    store.ballast.store(0, Ordering::Relaxed);
    store.measure();
}

/// Takes up free disk space with a temporary file, the ballast, so that nydusd sees a shortage and evicts idle data. It
/// releases that space once the cache could have `needed` bytes, or when no more becomes free.
fn occupy_free_space(store: &Store, needed: u64) -> io::Result<()> {
    let path = store.dir().join(format!("incoming-{}", rand::random::<u64>()));
    let file = private::options().write(true).create_new(true).open(&path)?;
    // The file is unlinked at once, so that a crash frees its space too.
    fs::remove_file(&path)?;

    let began = Instant::now();
    let mut grown = began;
    let mut ballast = 0;
    while grown.elapsed() < EVICTION_TIME && began.elapsed() < MAX_TIME {
        let disk = store.measure().disk;
        let free = disk
            .available
            .saturating_sub(store.limits.left_free(Data::Shared, disk));
        if store.used() + ballast + free >= needed {
            break;
        }

        // One step stays free for the mirror's running writes.
        let step = disk.size / STEP_FRACTION;
        if free > 2 * step {
            ballast += free - step;
            // The caller resets this count, also after an error.
            store.ballast.store(ballast, Ordering::Relaxed);
            fallocate(&file, FallocateFlags::empty(), 0, ballast.cast_signed())?;
            grown = Instant::now();
        }
        std::thread::sleep(POLL);
    }
    file.set_len(0)
}
