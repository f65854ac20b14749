//! A write-back cache for random writes to a file.
//!
//! Bootstrap writers write inodes out of order, but mostly close together. A few windows of the file are cached and the
//! least recently used one is evicted, so a bootstrap of any size takes 2 MiB.

use std::io::{self, Read, Seek, SeekFrom, Write};

const WINDOW_SIZE: u64 = 128 << 10;

const MAX_WINDOWS: usize = 16;

/// A file with a write-back cache. The file must start empty.
#[derive(Debug)]
pub(crate) struct WriteCache<F> {
    file: F,
    /// The length including cached windows.
    len: u64,
    /// The length of the underlying file.
    file_len: u64,
    /// Most recently used first.
    windows: Vec<Window>,
}

#[derive(Debug)]
struct Window {
    /// Its position in the file, in windows.
    number: u64,
    bytes: Vec<u8>,
}

impl<F: Read + Write + Seek> WriteCache<F> {
    pub(crate) fn new(file: F) -> Self {
        Self {
            file,
            len: 0,
            file_len: 0,
            windows: Vec::new(),
        }
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Writes `bytes` at offset `at`. Gaps read as zeros.
    pub(crate) fn put(&mut self, mut at: u64, mut bytes: &[u8]) -> io::Result<()> {
        self.len = self.len.max(at + bytes.len() as u64);
        while !bytes.is_empty() {
            let inside = (at % WINDOW_SIZE) as usize;
            let now = bytes.len().min(WINDOW_SIZE as usize - inside);
            self.window(at / WINDOW_SIZE)?.bytes[inside..inside + now].copy_from_slice(&bytes[..now]);
            at += now as u64;
            bytes = &bytes[now..];
        }
        Ok(())
    }

    /// Extends the file to at least `len` bytes.
    pub(crate) fn extend_to(&mut self, len: u64) {
        self.len = self.len.max(len);
    }

    /// Flushes all windows and returns the file's length.
    pub(crate) fn finish(mut self) -> io::Result<u64> {
        self.windows.sort_by_key(|window| window.number);
        for window in std::mem::take(&mut self.windows) {
            self.write_back(&window)?;
        }
        if self.file_len < self.len {
            self.file.seek(SeekFrom::Start(self.len - 1))?;
            self.file.write_all(&[0])?;
        }
        self.file.flush()?;
        Ok(self.len)
    }

    /// Returns a window, loading it from the file if needed.
    fn window(&mut self, number: u64) -> io::Result<&mut Window> {
        if let Some(found) = self.windows.iter().position(|window| window.number == number) {
            self.windows[..=found].rotate_right(1);
            return Ok(&mut self.windows[0]);
        }
        let mut window = match self.windows.len() {
            MAX_WINDOWS.. => self.windows.pop(),
            _ => None,
        };
        if let Some(window) = &window {
            self.write_back(window)?;
        }
        let mut bytes = window
            .take()
            .map_or_else(|| vec![0; WINDOW_SIZE as usize], |window| window.bytes);
        let start = number * WINDOW_SIZE;
        let on_disk = self.file_len.saturating_sub(start).min(WINDOW_SIZE) as usize;
        if on_disk > 0 {
            self.file.seek(SeekFrom::Start(start))?;
            self.file.read_exact(&mut bytes[..on_disk])?;
        }
        bytes[on_disk..].fill(0);
        self.windows.insert(0, Window { number, bytes });
        Ok(&mut self.windows[0])
    }

    fn write_back(&mut self, window: &Window) -> io::Result<()> {
        let start = window.number * WINDOW_SIZE;
        let bytes = &window.bytes[..self.len.saturating_sub(start).min(WINDOW_SIZE) as usize];
        self.file.seek(SeekFrom::Start(start))?;
        self.file.write_all(bytes)?;
        self.file_len = self.file_len.max(start + bytes.len() as u64);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn random_writes_match_model(
            puts in prop::collection::vec((0..40 * WINDOW_SIZE, prop_oneof![1usize..200, Just(WINDOW_SIZE as usize + 7)]), 0..80),
            extend_to in 0..50 * WINDOW_SIZE,
        ) {
            let mut file = Cursor::new(Vec::new());
            let mut expected = Vec::new();
            let mut cache = WriteCache::new(&mut file);
            for (turn, &(at, len)) in puts.iter().enumerate() {
                let bytes = vec![turn as u8 + 1; len];
                let start = at as usize;
                let end = at as usize + len;
                expected.resize(expected.len().max(end), 0);
                expected[start..end].copy_from_slice(&bytes);
                cache.put(at, &bytes).expect("memory");
                prop_assert_eq!(cache.len(), expected.len() as u64);
            }
            cache.extend_to(extend_to);
            expected.resize(expected.len().max(extend_to as usize), 0);
            prop_assert_eq!(cache.finish().expect("memory"), expected.len() as u64);
            prop_assert!(file.into_inner() == expected);
        }
    }
}
