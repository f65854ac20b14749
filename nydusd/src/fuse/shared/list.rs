//! A file of sorted pairs of numbers, which is written once, and which a successor opens again.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use memmap2::Mmap;
use nydus_host::{input, private};

use crate::sys::shared::map_unchanging;

/// A key and its value, in little-endian.
pub(super) type Pair = [[u8; 8]; 2];

#[derive(Debug)]
pub(super) struct List {
    pub(super) path: PathBuf,
    bytes: Mmap,
}

impl List {
    /// Saves `pairs` in a new file of `directory`. Blocks.
    pub(super) fn create(directory: &Path, pairs: &[[u64; 2]]) -> io::Result<Self> {
        let bytes = Vec::from_iter(pairs.as_flattened().iter().flat_map(|number| number.to_le_bytes()));
        private::own_dir(directory)?;
        let mut file = tempfile::Builder::new().prefix("").tempfile_in(directory)?;
        file.write_all(&bytes)?;
        let list = Self::open(file.path(), pairs.len())?;
        file.keep()?;
        Ok(list)
    }

    /// Opens a list that has so many `pairs`. Blocks.
    pub(super) fn open(path: &Path, pairs: usize) -> io::Result<Self> {
        let (file, size) = input::open(path)?;
        if size != (pairs * size_of::<Pair>()) as u64 {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "it has another length than before",
            ));
        }
        Ok(Self {
            path: path.to_owned(),
            bytes: map_unchanging(&file)?,
        })
    }

    /// Deletes the file. The list stays usable. Blocks.
    pub(super) fn delete(&self) {
        if let Err(error) = input::if_exists(std::fs::remove_file(&self.path)) {
            tracing::warn!(path = %self.path.display(), %error, "cannot delete a list of shared files");
        }
    }

    pub(super) fn pairs(&self) -> &[Pair] {
        let (numbers, _) = self.bytes.as_chunks();
        numbers.as_chunks().0
    }
}

/// Returns the value of `key` among `pairs`, which are sorted by their keys.
pub(super) fn value(pairs: &[Pair], key: u64) -> Option<u64> {
    let at = pairs
        .binary_search_by_key(&key, |[key, _]| u64::from_le_bytes(*key))
        .ok()?;
    Some(u64::from_le_bytes(pairs[at][1]))
}
