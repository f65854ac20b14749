//! Destinations of blobs and bootstraps: files, pipes, and directories in which a file is named by its digest.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use nydus_rafs::BlobId;

use crate::bootstrap::SpooledBootstrap;

/// The destination of a bootstrap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BootstrapTarget {
    /// Inside the blob.
    Inline,
    /// This file.
    File(PathBuf),
    /// The blob directory, under its digest.
    Directory,
}

/// The destination of a blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BlobTarget {
    /// This file or pipe.
    File(PathBuf),
    /// This directory, under its ID.
    Directory(PathBuf),
    /// This directory, in the format of nydusd's cache.
    Cache(PathBuf),
    /// Discarded: only its table and digests are needed.
    Nowhere,
}

/// An open blob.
pub(super) enum Output {
    /// A file at its final path, or a pipe.
    Named(File),
    /// A temporary file in the blob directory, renamed at the end.
    Unnamed(tempfile::NamedTempFile),
    Nowhere,
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Named(file) => file.write(bytes),
            Self::Unnamed(file) => file.write(bytes),
            Self::Nowhere => Ok(bytes.len()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Named(file) => file.flush(),
            Self::Unnamed(file) => file.flush(),
            Self::Nowhere => Ok(()),
        }
    }
}

/// Opens a file or pipe for sequential writing.
pub(super) fn open_stream(path: &Path) -> anyhow::Result<File> {
    // A pipe cannot be created or truncated.
    let pipe = fs::metadata(path).is_ok_and(|metadata| !metadata.is_file());
    let file = File::options().write(true).create(!pipe).truncate(!pipe).open(path);
    file.with_context(|| format!("opening {}", path.display()))
}

/// Returns the directory for temporary files on their way to `path`: its parent, or the system's if `path` is a pipe or
/// device.
pub(super) fn temp_dir_for(path: &Path) -> PathBuf {
    match fs::metadata(path).is_ok_and(|metadata| !metadata.is_file()) {
        true => std::env::temp_dir(),
        false => path
            .parent()
            .filter(|dir| !dir.as_os_str().is_empty())
            .unwrap_or(Path::new("."))
            .to_owned(),
    }
}

pub(super) fn open_blob(target: &BlobTarget) -> anyhow::Result<(Output, Option<&Path>)> {
    match target {
        BlobTarget::File(path) => Ok((Output::Named(open_stream(path)?), None)),
        BlobTarget::Directory(dir) => {
            let file = tempfile::Builder::new().prefix(".blob-").tempfile_in(dir);
            Ok((
                Output::Unnamed(file.with_context(|| format!("creating a file in {}", dir.display()))?),
                Some(dir),
            ))
        }
        BlobTarget::Cache(dir) => {
            let file = tempfile::tempfile_in(dir).with_context(|| format!("creating a file in {}", dir.display()))?;
            Ok((Output::Named(file), None))
        }
        BlobTarget::Nowhere => Ok((Output::Nowhere, None)),
    }
}

pub(super) fn persist_blob(out: Output, dir: Option<&Path>, id: &BlobId, wrote: bool) -> anyhow::Result<()> {
    if let Output::Unnamed(file) = out
        && let Some(dir) = dir
        && wrote
    {
        let path = dir.join(id.as_str());
        file.persist(&path)
            .map_err(|error| error.error)
            .with_context(|| format!("writing {}", path.display()))?;
    }
    Ok(())
}

/// The destination of a bootstrap that is not inlined.
#[derive(Debug, Clone, Copy)]
pub(super) enum BootstrapFile<'p> {
    Named(&'p Path),
    /// This directory, under its digest.
    In(&'p Path),
}

impl<'p> BootstrapFile<'p> {
    /// Chooses between `--bootstrap` and `--blob-dir`.
    pub(super) fn named(file: Option<&'p Path>, dir: Option<&'p Path>) -> anyhow::Result<Self> {
        match (file, dir) {
            (Some(path), _) => Ok(Self::Named(path)),
            (None, Some(dir)) => Ok(Self::In(dir)),
            (None, None) => bail!("--bootstrap or --blob-dir is needed"),
        }
    }

    /// Returns the directory for spooling a large bootstrap.
    pub(super) fn spool_dir(self) -> PathBuf {
        match self {
            Self::Named(path) => temp_dir_for(path),
            Self::In(dir) => dir.to_owned(),
        }
    }

    /// Writes the bootstrap and returns its path.
    pub(super) fn persist(self, boot: &mut SpooledBootstrap) -> anyhow::Result<PathBuf> {
        let context = "reading the bootstrap back";
        let path = match self {
            Self::Named(path) => path.to_owned(),
            Self::In(dir) => dir.join(boot.digest().context(context)?.to_string()),
        };
        write_atomic(&path, boot.read().context(context)?)?;
        Ok(path)
    }
}

/// Replaces a file atomically. A pipe or device is written directly.
pub(super) fn write_atomic(path: &Path, mut bytes: impl Read) -> anyhow::Result<()> {
    let context = || format!("writing {}", path.display());
    if fs::metadata(path).is_ok_and(|metadata| !metadata.is_file()) {
        let copied = File::options()
            .write(true)
            .open(path)
            .and_then(|mut file| io::copy(&mut bytes, &mut file));
        return copied.map(|_| ()).with_context(context);
    }
    let mut file = temp_file_for(path).with_context(context)?;
    io::copy(&mut bytes, &mut file).with_context(context)?;
    file.persist(path).map_err(|error| error.error).with_context(context)?;
    Ok(())
}

/// Like [`write_atomic`], for a writer that needs random access.
pub(super) fn write_atomic_with<T>(path: &Path, write: impl FnOnce(&File) -> anyhow::Result<T>) -> anyhow::Result<T> {
    let context = || format!("writing {}", path.display());
    if fs::metadata(path).is_ok_and(|metadata| !metadata.is_file()) {
        let file = File::options()
            .read(true)
            .write(true)
            .open(path)
            .with_context(context)?;
        return write(&file);
    }
    let file = temp_file_for(path).with_context(context)?;
    let written = write(file.as_file())?;
    file.persist(path).map_err(|error| error.error).with_context(context)?;
    Ok(written)
}

/// Creates a temporary file that can be renamed to `path`.
fn temp_file_for(path: &Path) -> io::Result<tempfile::NamedTempFile> {
    let permissions = std::os::unix::fs::PermissionsExt::from_mode(0o644);
    tempfile::Builder::new()
        .permissions(permissions)
        .tempfile_in(temp_dir_for(path))
}
