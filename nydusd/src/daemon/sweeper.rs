//! The thread that unloads idle images, returns their memory to the kernel, and starts completions.

use std::sync::Weak;
use std::time::{Duration, Instant};

use super::Inner;

const INTERVAL: Duration = Duration::from_millis(250);

/// Chunk tables are freed only when their cache files are synced. So the heap is trimmed at doubling intervals, for
/// this many sweeps.
const TRIM_SWEEPS: u32 = 256;

/// Starts the thread, which ends with the daemon.
pub(super) fn start(daemon: Weak<Inner>) {
    if let Err(error) = std::thread::Builder::new()
        .name("sweeper".to_owned())
        .spawn(move || run(&daemon))
    {
        tracing::error!(%error, "cannot start the thread that unloads idle images; they stay in memory");
    }
}

/// Does the images' periodic work until the daemon ends: starts full downloads that are due, unloads idle images, and
/// saves their progress for a successor.
fn run(daemon: &Weak<Inner>) {
    let mut mounted = 0;
    let mut sweeps_since_release = u32::MAX;
    loop {
        std::thread::sleep(INTERVAL);
        let Some(daemon) = daemon.upgrade().filter(|daemon| !daemon.ending.is_cancelled()) else {
            return;
        };

        let table = daemon.namespace.table();
        let now = Instant::now();
        let mut released = false;
        let mut progressed = false;

        for instance in table.images() {
            instance.complete_when_due(now);
            released |= instance.sweep(now);
            progressed |= instance.has_unsaved_progress();
        }
        if progressed {
            daemon.namespace.save();
        }

        // After a release or an unmount, the heap is trimmed at doubling intervals.
        let count = table.images().count();
        drop(table);
        released |= count < std::mem::replace(&mut mounted, count);
        sweeps_since_release = if released {
            1
        } else {
            sweeps_since_release.saturating_add(1)
        };
        if sweeps_since_release <= TRIM_SWEEPS && sweeps_since_release.is_power_of_two() {
            nydus_host::heap::trim();
        }
    }
}
