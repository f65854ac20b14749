//! Keeps evicting nydusd's cache, so that readers must fetch again and hit the faults.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use nydus_host::sync::lock;
use nydus_tests::node::cache::{data_files, truncate};

use crate::rng::Rng;

/// The pause between two evictions.
const PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Truncates one random data file after another.
    Evict,
    /// Keeps the disk full.
    FillDisk,
    Idle,
    Stop,
}

/// The evictor thread. It stops when dropped.
#[derive(Debug)]
pub(crate) struct CacheEvictor {
    dir: PathBuf,
    mode: Arc<Mutex<Mode>>,
    thread: Option<JoinHandle<()>>,
}

impl CacheEvictor {
    /// Starts an idle evictor for a cache directory. Unless it `truncates`, [`Mode::Evict`] does nothing.
    pub(crate) fn start(dir: &Path, seed: u64, truncates: bool) -> Self {
        let mode = Arc::new(Mutex::new(Mode::Idle));
        let shared = Arc::clone(&mode);
        let own = dir.to_owned();
        let thread = std::thread::spawn(move || work(&own, &shared, Rng::new(seed), truncates));
        Self {
            dir: dir.to_owned(),
            mode,
            thread: Some(thread),
        }
    }

    /// Changes the mode. The old mode has stopped when this returns.
    pub(crate) fn set_mode(&self, mode: Mode) {
        *lock(&self.mode) = mode;
        if mode != Mode::FillDisk {
            // The file exists only after filling.
            drop(std::fs::remove_file(filler_path(&self.dir)));
        }
    }

    /// Truncates all data files.
    pub(crate) fn evict_all(&self) {
        data_files(&self.dir).iter().for_each(|path| truncate(path));
    }
}

impl Drop for CacheEvictor {
    fn drop(&mut self) {
        self.set_mode(Mode::Stop);
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}

fn work(dir: &Path, mode: &Mutex<Mode>, mut rng: Rng, truncates: bool) {
    loop {
        {
            // Held during the work, so that a mode change waits for it.
            let mode = lock(mode);
            match *mode {
                Mode::Stop => return,
                Mode::Idle => {}
                Mode::Evict => {
                    let files = data_files(dir);
                    if truncates && !files.is_empty() {
                        let path: &PathBuf = rng.pick(&files);
                        truncate(path);
                    }
                }
                Mode::FillDisk => fill(dir),
            }
        }
        std::thread::sleep(PAUSE);
    }
}

fn filler_path(dir: &Path) -> PathBuf {
    dir.join("filler")
}

fn fill(dir: &Path) {
    let Ok(mut file) = File::options().create(true).append(true).open(filler_path(dir)) else {
        return;
    };
    let bytes = vec![0xa5; 64 << 10];
    // Large writes first, then single blocks.
    while file.write_all(&bytes).is_ok() {}
    while file.write_all(&bytes[..4096]).is_ok() {}
}
