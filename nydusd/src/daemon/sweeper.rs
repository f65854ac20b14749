//! The thread that unloads idle images, and returns their memory to the kernel.

use std::sync::Weak;
use std::time::{Duration, Instant};

use super::Inner;
use crate::sys::allocator::trim_heap;

const INTERVAL: Duration = Duration::from_millis(250);

/// Chunk tables are freed only when their cache files are synced. So the heap is trimmed at doubling intervals, for this many sweeps.
const TRIM_SWEEPS: u32 = 256;

/// Starts the thread, which ends with the daemon.
pub(super) fn start(daemon: Weak<Inner>) {
    if let Err(error) = std::thread::Builder::new().name("sweeper".to_owned()).spawn(move || run(&daemon)) {
        tracing::error!(%error, "cannot start the thread that unloads idle images; they stay in memory");
    }
}

fn run(daemon: &Weak<Inner>) {
    let (mut mounted, mut sweeps_since_release) = (0, u32::MAX);
    loop {
        std::thread::sleep(INTERVAL);
        let Some(daemon) = daemon.upgrade().filter(|daemon| !daemon.ending.is_cancelled()) else { return };
        let (table, now) = (daemon.namespace.table(), Instant::now());
        let (mut released, mut progressed) = (false, false);
        for instance in table.images() {
            released |= instance.sweep(now);
            progressed |= instance.has_unsaved_progress();
        }
        if progressed {
            daemon.namespace.save();
        }
        let count = table.images().count();
        drop(table);
        released |= count < std::mem::replace(&mut mounted, count);
        sweeps_since_release = if released { 1 } else { sweeps_since_release.saturating_add(1) };
        if sweeps_since_release <= TRIM_SWEEPS && sweeps_since_release.is_power_of_two() {
            trim_heap();
        }
    }
}
