//! Disk usage of a cache directory by blob, and the removal of blobs. Safe while daemons use the directory.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::CacheError;
use crate::cache::file;

/// The cache files of one blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Usage {
    /// The blob's id, as in the file names.
    pub blob: String,
    /// Allocated bytes.
    pub bytes: u64,
    /// The files.
    pub files: Vec<PathBuf>,
}

/// Lists the blobs in a cache directory, including the files that upstream nydusd leaves there.
pub fn usage(dir: &Path) -> Result<Vec<Usage>, CacheError> {
    let mut blobs = list(dir)?;
    for Usage { bytes, files, .. } in &mut blobs {
        // A file may have been deleted since it was listed.
        files.retain(|path| {
            path.symlink_metadata()
                .map(|file| *bytes += file.blocks() * 512)
                .is_ok()
        });
    }
    blobs.retain(|usage| !usage.files.is_empty());
    Ok(blobs)
}

/// Like [`usage`], but measures no file, and leaves the bytes at 0.
pub fn list(dir: &Path) -> Result<Vec<Usage>, CacheError> {
    let failed = |source| CacheError::Directory {
        dir: dir.to_owned(),
        source,
    };
    let mut blobs: BTreeMap<String, Usage> = BTreeMap::new();
    for entry in std::fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let name = entry.file_name();
        let Some(blob) = name.to_str().and_then(blob_of) else {
            continue;
        };
        let empty = || Usage {
            blob: blob.to_owned(),
            bytes: 0,
            files: Vec::new(),
        };
        let usage = blobs.entry(blob.to_owned()).or_insert_with(empty);
        usage.files.push(entry.path());
    }
    Ok(blobs.into_values().collect())
}

/// Returns the blob id in a file name: a digest with any extension or none, or any id before the extensions of this
/// cache.
fn blob_of(name: &str) -> Option<&str> {
    let digest = name.split('.').next().filter(|stem| is_digest(stem));
    digest.or_else(|| Some(name.split_once(".blob.").or_else(|| name.split_once(".chunk_map"))?.0))
}

pub(super) fn is_digest(id: &str) -> bool {
    id.len() == 64 && id.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

impl Usage {
    /// Returns whether the blob is named by a digest, as all blobs of a registry are.
    pub fn is_named_by_digest(&self) -> bool {
        is_digest(&self.blob)
    }

    /// Deletes the files while holding the locks of all data files. Returns `false` and deletes nothing if a process
    /// has the blob open.
    pub fn remove(&self) -> Result<bool, CacheError> {
        let check = |path: &Path, result: io::Result<()>| match result {
            Err(source) if source.kind() != io::ErrorKind::NotFound => Err(CacheError::Directory {
                dir: path.to_owned(),
                source,
            }),
            _ => Ok(()),
        };
        let (data, others): (Vec<_>, Vec<_>) = self.files.iter().partition(|path| file::is_data_file(path));
        let mut locks = Vec::new();
        for path in &data {
            match file::lock(path, file::IfMissing::Fail) {
                Ok(None) => return Ok(false),
                locked => check(path, locked.map(|lock| locks.push(lock)))?,
            }
        }
        // Data files go last: once one is unlinked, a daemon can open the blob again and create a new chunk map.
        others
            .into_iter()
            .chain(data)
            .try_for_each(|path| check(path, std::fs::remove_file(path)))?;
        Ok(true)
    }
}
