//! Checks that the caches never take more of the disk than their quotas.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use nix::sys::statvfs::statvfs;

use crate::checker::Checker;
use crate::testbed::QUOTA;

const INTERVAL: Duration = Duration::from_millis(10);
/// What may be being written beyond the quota: one chunk or piece.
const SLACK: u64 = 1 << 20;

/// Samples the size of nydusd's cache and the mirror's.
#[derive(Debug)]
pub(crate) struct DiskWatch {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<[u64; 2]>,
}

impl DiskWatch {
    /// `cache` is a file system of its own, so files that are deleted but open count too.
    pub(crate) fn start(cache: PathBuf, mirror: PathBuf, checker: Arc<Checker>) -> Self {
        let stop = Arc::<AtomicBool>::default();
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            let mut peaks = [0; 2];
            while !stopped.load(Ordering::Relaxed) && !checker.has_failed() {
                let nydusd =
                    statvfs(&cache).map_or(u64::MAX, |fs| (fs.blocks() - fs.blocks_free()) * fs.fragment_size());
                // A walk may count a piece and the one that replaced it.
                let sizes = [
                    ("nydusd", nydusd),
                    ("the mirror", allocated(&mirror).min(allocated(&mirror))),
                ];
                for (peak, (name, size)) in peaks.iter_mut().zip(sizes) {
                    *peak = size.max(*peak);
                    if size > QUOTA + SLACK {
                        checker.fail(format!("{name} has {size} bytes on disk, with a quota of {QUOTA}"));
                    }
                }
                std::thread::sleep(INTERVAL);
            }
            peaks
        });
        Self { stop, thread }
    }

    /// Returns a line for the report.
    pub(crate) fn finish(self) -> String {
        self.stop.store(true, Ordering::Relaxed);
        let [nydusd, mirror] = self
            .thread
            .join()
            .expect("the watch does not panic")
            .map(|bytes| bytes >> 10);
        format!(
            "most on disk, with quotas of {} KiB: nydusd {nydusd} KiB, the mirror {mirror} KiB",
            QUOTA >> 10
        )
    }
}

/// Files that are deleted meanwhile count as 0.
pub(crate) fn allocated(path: &Path) -> u64 {
    let below = std::fs::read_dir(path)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| allocated(&entry.path()));
    path.symlink_metadata().map_or(0, |file| file.blocks() * 512) + below.sum::<u64>()
}
