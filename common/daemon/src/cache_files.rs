//! The files in a cache directory, for the programs that measure and delete them while daemons use the directory.

use std::collections::{BTreeMap, HashSet};
use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use nix::libc;
use nydus_host::input::if_exists;
use nydus_rafs::{Algorithm, Digest};

/// The extension of a blob's data file. Further copies add `.1`, `.2` and so on.
pub const DATA: &str = ".blob.data";
/// Stands between a blob's id and a [`Scope`] in the name of the file which says that a repository has served the blob.
pub const DONOR: &str = ".donor.";

/// The cache directory, or a file in it, is unusable.
#[derive(Debug, thiserror::Error)]
#[error("could not use {} as cache directory (work_dir): {source}", dir.display())]
pub struct DirectoryError {
    pub dir: PathBuf,
    pub source: io::Error,
}

/// The hash of the repository, bucket or directory that an image is mounted from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, derive_more::Display)]
pub struct Scope(pub Digest);

impl Scope {
    pub fn of(place: &str) -> Self {
        Self(Algorithm::Blake3.digest(place.as_bytes()))
    }
}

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
pub fn usage(dir: &Path) -> Result<Vec<Usage>, DirectoryError> {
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
pub fn list(dir: &Path) -> Result<Vec<Usage>, DirectoryError> {
    let failed = |source| DirectoryError {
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

pub fn is_digest(id: &str) -> bool {
    id.len() == 64 && id.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

impl Usage {
    /// Returns whether the blob is named by a digest, as all blobs of a registry are.
    pub fn is_named_by_digest(&self) -> bool {
        is_digest(&self.blob)
    }

    /// Deletes the files while holding the locks of all data files. Returns `false` and deletes nothing if a process
    /// has the blob open.
    pub fn remove(&self) -> Result<bool, DirectoryError> {
        let check = |path: &Path, result: io::Result<()>| match result {
            Err(source) if source.kind() != io::ErrorKind::NotFound => Err(DirectoryError {
                dir: path.to_owned(),
                source,
            }),
            _ => Ok(()),
        };
        let (data, others): (Vec<_>, Vec<_>) = self.files.iter().partition(|path| is_data_file(path));
        let mut locks = Vec::new();
        for path in &data {
            match lock(path, IfMissing::Fail) {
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

/// Returns whether `path` is a regular file that is named as a data file.
fn is_data_file(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_copy = |suffix: &str| suffix.strip_prefix('.').is_some_and(|n| n.parse::<u32>().is_ok());
    name.rsplit_once(DATA)
        .is_some_and(|(_, suffix)| suffix.is_empty() || is_copy(suffix))
        && path.symlink_metadata().is_ok_and(|metadata| metadata.is_file())
}

/// What [`lock`] does if the file does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfMissing {
    Create,
    Fail,
}

/// Opens and locks `path`; `None` if it is locked already.
pub fn lock(path: &Path, if_missing: IfMissing) -> io::Result<Option<File>> {
    let create = if_missing == IfMissing::Create;
    loop {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(create)
            .truncate(false)
            .mode(0o600)
            .custom_flags(libc::O_NOFOLLOW | libc::O_CLOEXEC | libc::O_NONBLOCK)
            .open(path)?;
        let opened = file.metadata()?;
        if !opened.is_file() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
        }
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Ok(None),
            Err(TryLockError::Error(error)) => return Err(error),
        }
        // A cleanup may have unlinked the file between open and lock.
        match std::fs::symlink_metadata(path) {
            Ok(named) if (named.dev(), named.ino()) == (opened.dev(), opened.ino()) => return Ok(Some(file)),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound && create => {}
            Err(error) => return Err(error),
        }
    }
}

/// Deletes the files by which the blobs in `dir` are donors for these repositories, each named as by
/// [`Template::repository`](crate::config::Template::repository). Blocks.
pub fn withdraw_offers(dir: &Path, repositories: impl Iterator<Item = String>) -> io::Result<()> {
    let scopes: HashSet<String> = repositories.map(|name| Scope::of(&name).to_string()).collect();
    let Some(entries) = if_exists(std::fs::read_dir(dir))? else {
        return Ok(());
    };
    for entry in entries {
        let name = entry?.file_name();
        if name
            .to_string_lossy()
            .split_once(DONOR)
            .is_some_and(|(_, scope)| scopes.contains(scope))
        {
            if_exists(std::fs::remove_file(dir.join(name)))?;
        }
    }
    Ok(())
}
