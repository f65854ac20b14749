//! Reads a file that another program is still writing.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::time::Duration;

/// The first and the longest pause at the file's current end.
const PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(16));
/// A read waits for this many bytes, so that the first shows the compression.
const MIN_READ: u64 = 512;

#[derive(Debug)]
pub(super) struct Follower {
    file: File,
    position: u64,
    size: u64,
}

impl Follower {
    /// The file ends when it has `size` bytes.
    pub(super) fn new(file: File, size: u64) -> Self {
        Self {
            file,
            position: 0,
            size,
        }
    }

    fn wait_for_bytes(&self) -> io::Result<()> {
        let mut pause = PAUSES.0;
        loop {
            let found = self.file.metadata()?;
            if found.len() >= self.size.min(self.position + MIN_READ) {
                return Ok(());
            }
            if found.len() < self.position {
                return Err(io::Error::other("its download has started again"));
            }
            if found.nlink() == 0 {
                return Err(io::Error::other("its download was given up"));
            }
            std::thread::sleep(pause);
            pause = PAUSES.1.min(2 * pause);
        }
    }
}

impl Read for Follower {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.wait_for_bytes()?;
        let wanted = (self.size - self.position).min(into.len() as u64);
        let length = self.file.read_at(&mut into[..wanted as usize], self.position)?;
        self.position += length as u64;
        Ok(length)
    }
}
