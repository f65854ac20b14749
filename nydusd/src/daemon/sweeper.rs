//! The thread that unloads idle images, returns their memory to the kernel, and starts the completion of busy ones.

use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::time::{Duration, Instant};

use super::Inner;
use crate::fuse::{noxattr, owners};
use crate::sys::mount;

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
    let mut overlays = Overlays::default();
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
            let path =
                || mount::resolved(&daemon.settings.session.mountpoint).join(instance.mountpoint().trim_matches('/'));
            instance.complete_when_due(now, |max_age| overlays.have_lower_in(&path(), now, max_age));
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

/// The last scan of the mount tables, which serves all images.
#[derive(Default)]
struct Overlays {
    scanned: Option<Instant>,
    /// `None` if the scan has failed.
    lowers: Option<Vec<PathBuf>>,
}

impl Overlays {
    /// Returns whether an overlay has a lower directory in an image, which then has a running container.
    fn have_lower_in(&mut self, image: &Path, now: Instant, max_age: Duration) -> bool {
        if self.scanned.is_none_or(|at| at < now && now - at >= max_age) {
            self.scanned = Some(now);
            self.lowers = lower_directories();
        }
        self.lowers
            .as_ref()
            .is_none_or(|lowers| mount::has_any_below(lowers, image))
    }
}

/// Returns the lower directories of all overlays, each image at its own mountpoint.
fn lower_directories() -> Option<Vec<PathBuf>> {
    let lowers = mount::lower_directories().inspect_err(|error| tracing::debug!(%error, "cannot list the overlays"));
    let unmapped = |lower: &PathBuf| {
        let views = lower.parent().filter(|views| views.ends_with(owners::DIRECTORY))?;
        Some(views.with_file_name(owners::Owners::of_name(lower.file_name()?)?.0))
    };
    Some(
        lowers
            .ok()?
            .into_iter()
            .map(|lower| PathBuf::from_iter(lower.iter().filter(|name| *name != noxattr::LINK)))
            .map(|lower| unmapped(&lower).unwrap_or(lower))
            .collect(),
    )
}
