//! Keeps evicting nydusd's cache, so that readers must fetch again and hit the faults.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use nydus_tests::node::cache::{cut, data_files};

use crate::rng::Dice;

/// The pause between two evictions.
const PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trade {
    /// Truncates one random data file after another.
    Steals,
    /// Keeps the disk full.
    Hoards,
    Rests,
    Ends,
}

/// The evictor thread. It stops when dropped.
#[derive(Debug)]
pub(crate) struct Thief {
    dir: PathBuf,
    trade: Arc<Mutex<Trade>>,
    thread: Option<JoinHandle<()>>,
}

impl Thief {
    /// Starts an idle evictor for a cache directory.
    pub(crate) fn start(dir: &Path, seed: u64) -> Self {
        let trade = Arc::new(Mutex::new(Trade::Rests));
        let (shared, own) = (Arc::clone(&trade), dir.to_owned());
        let thread = std::thread::spawn(move || work(&own, &shared, Dice::new(seed)));
        Self { dir: dir.to_owned(), trade, thread: Some(thread) }
    }

    /// Changes the mode. The old mode has stopped when this returns.
    pub(crate) fn turn(&self, trade: Trade) {
        *self.trade.lock().unwrap_or_else(PoisonError::into_inner) = trade;
        if trade != Trade::Hoards {
            // The file exists only after filling.
            drop(std::fs::remove_file(hoard(&self.dir)));
        }
    }

    /// Truncates all data files.
    pub(crate) fn take_all(&self) {
        data_files(&self.dir).iter().for_each(|path| cut(path));
    }
}

impl Drop for Thief {
    fn drop(&mut self) {
        self.turn(Trade::Ends);
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}

fn work(dir: &Path, trade: &Mutex<Trade>, mut dice: Dice) {
    loop {
        {
            // Held during the work, so that a mode change waits for it.
            let trade = trade.lock().unwrap_or_else(PoisonError::into_inner);
            match *trade {
                Trade::Ends => return,
                Trade::Rests => {}
                Trade::Steals => {
                    let files = data_files(dir);
                    if !files.is_empty() {
                        let path: &PathBuf = dice.pick(&files);
                        cut(path);
                    }
                }
                Trade::Hoards => fill(dir),
            }
        }
        std::thread::sleep(PAUSE);
    }
}

fn hoard(dir: &Path) -> PathBuf {
    dir.join("hoard")
}

fn fill(dir: &Path) {
    let Ok(mut file) = File::options().create(true).append(true).open(hoard(dir)) else { return };
    let bytes = vec![0xa5; 64 << 10];
    // Large writes first, then single blocks.
    while file.write_all(&bytes).is_ok() {}
    while file.write_all(&bytes[..4096]).is_ok() {}
}
