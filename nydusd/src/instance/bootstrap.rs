//! Reads the bootstrap from the file that a mount names, and again after the image was idle.
//!
//! The file may also be a data blob with an inlined bootstrap (`image.boot`). That cannot contain the digest of its own
//! blob, so the blob's id is taken from the file name.

use std::fs::{File, Metadata};
use std::io::{self, Seek as _};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use nydus_host::input;
use nydus_rafs::blob::section;
use nydus_rafs::{Algorithm, BlobId, BlobInfo, Bootstrap, Digest, bootstrap};
use nydusd_api::bootstrap::metas_beside;
use serde::{Deserialize, Serialize};

use super::InstanceError;
use super::summary::as_text;

/// The first bytes of a v5 bootstrap (`RAFS` as a little-endian number).
const V5_MAGIC: [u8; 4] = [0x53, 0x46, 0x41, 0x52];

/// The magic of EROFS, at byte 1,024 of a v6 bootstrap.
const V6_MAGIC: [u8; 4] = [0xe2, 0xe1, 0xf5, 0xe0];

/// Identifies the bootstrap that was mounted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Fingerprint {
    file_size: u64,
    #[serde(with = "as_text")]
    blake3: Digest,
}

impl Fingerprint {
    pub(super) fn number(self) -> u64 {
        u64::from_le_bytes(std::array::from_fn(|at| self.blake3.0[at]))
    }
}

/// The file of a mounted bootstrap. While it is open, it can be deleted or replaced without harm.
#[derive(Debug)]
pub(super) struct BootstrapFile {
    path: PathBuf,
    fingerprint: Fingerprint,
    open: Option<File>,
    /// The size and the times of the open file when it last matched the fingerprint.
    verified: Option<Version>,
}

type Version = (u64, [i64; 4]);

fn version(file: &Metadata) -> Version {
    (
        file.len(),
        [file.mtime(), file.mtime_nsec(), file.ctime(), file.ctime_nsec()],
    )
}

/// Returns `None` for a bootstrap of Nydus 3, whose metas may change or vanish while its own file stays.
fn sufficient_version(bootstrap: &Bootstrap<Vec<u8>>, file: &Metadata) -> Option<Version> {
    (bootstrap.version() != 7).then(|| version(file))
}

impl BootstrapFile {
    /// Reads and checks the bootstrap in `path`.
    pub(super) fn read(path: &Path) -> Result<(Self, Bootstrap<Vec<u8>>), InstanceError> {
        let (file, _) = input::open(path).map_err(unread(path))?;
        let metadata = file.metadata().map_err(unread(path))?;
        let (bootstrap, fingerprint) = parse(&file, metadata.len(), path)?;
        let verified = sufficient_version(&bootstrap, &metadata);
        Ok((
            Self {
                path: path.to_owned(),
                fingerprint,
                open: Some(file),
                verified,
            },
            bootstrap,
        ))
    }

    /// Opens the bootstrap that a previous daemon has read, and checks only its size.
    pub(super) fn inherit(path: &Path, fingerprint: Fingerprint) -> Result<Self, InstanceError> {
        match input::open(path).map_err(unread(path))? {
            (file, size) if size == fingerprint.file_size => Ok(Self {
                path: path.to_owned(),
                fingerprint,
                open: Some(file),
                verified: None,
            }),
            _ => Err(changed(path)),
        }
    }

    pub(super) fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// Reads the same bootstrap again, from the open file or else from the path.
    pub(super) fn read_again(&mut self) -> Result<Bootstrap<Vec<u8>>, InstanceError> {
        if let Some(Ok((bootstrap, version))) = self.open.as_ref().map(|file| self.verify(file)) {
            self.verified = version;
            return Ok(bootstrap);
        }
        let (file, _) = input::open(&self.path).map_err(unread(&self.path))?;
        let (bootstrap, version) = self.verify(&file)?;
        self.open = Some(file);
        self.verified = version;
        Ok(bootstrap)
    }

    fn verify(&self, file: &File) -> Result<(Bootstrap<Vec<u8>>, Option<Version>), InstanceError> {
        let metadata = file.metadata().map_err(unread(&self.path))?;
        let same_size = metadata.len() == self.fingerprint.file_size;
        match same_size.then(|| parse(file, metadata.len(), &self.path)).transpose()? {
            Some((bootstrap, found)) if found == self.fingerprint => {
                let version = sufficient_version(&bootstrap, &metadata);
                Ok((bootstrap, version))
            }
            _ => Err(changed(&self.path)),
        }
    }

    /// Fails unless the bootstrap can be read again. Reads it only if the file was touched.
    pub(super) fn check(&mut self) -> Result<(), InstanceError> {
        let now = self.open.as_ref().and_then(|file| file.metadata().ok());
        if now.is_some_and(|now| self.verified == Some(version(&now))) {
            Ok(())
        } else {
            self.read_again().map(drop)
        }
    }

    /// Returns the open file after a [`Self::check`].
    pub(super) fn duplicate(&mut self) -> Result<File, InstanceError> {
        self.check()?;
        self.open
            .as_ref()
            .ok_or_else(|| changed(&self.path))?
            .try_clone()
            .map_err(unread(&self.path))
    }

    /// Closes the file, unless the path no longer leads to it.
    pub(super) fn close(&mut self) {
        let inode = |file: io::Result<Metadata>| file.ok().map(|file| (file.dev(), file.ino()));
        self.open
            .take_if(|file| inode(file.metadata()) == inode(self.path.metadata()));
    }
}

fn unread(path: &Path) -> impl Fn(io::Error) -> InstanceError {
    |source| InstanceError::ReadBootstrap {
        path: path.to_owned(),
        source,
    }
}

fn changed(path: &Path) -> InstanceError {
    unread(path)(io::Error::new(
        io::ErrorKind::InvalidData,
        "the file has changed since the image was mounted",
    ))
}

/// Reads and parses a bootstrap, which is either the whole file or inlined in a blob.
fn parse(mut file: &File, size: u64, path: &Path) -> Result<(Bootstrap<Vec<u8>>, Fingerprint), InstanceError> {
    let bytes = if is_inlined(file) {
        let source = section::read_bootstrap(&mut file);
        source.map_err(|source| InstanceError::Inlined {
            path: path.to_owned(),
            source: Box::new(source),
        })?
    } else if size > bootstrap::MAX_SIZE {
        return Err(InstanceError::TooLarge {
            path: path.to_owned(),
            size,
        });
    } else {
        file.rewind()
            .and_then(|()| bootstrap::read(file, size))
            .map_err(unread(path))?
    };
    let damaged = |source| InstanceError::Bootstrap {
        path: path.to_owned(),
        source,
    };
    // The metas of Nydus 3 decide a file's bytes as much as the bootstrap does.
    let mut blake3 = Algorithm::Blake3.digest(&bytes);
    let mut read_meta = |name: &str, limit| {
        let meta = metas_beside(path)(name, limit)?;
        blake3 = Algorithm::Blake3.digest(&[blake3.0, Algorithm::Blake3.digest(&meta).0].concat());
        Ok(meta)
    };
    let mut bootstrap = Bootstrap::open_with(bytes, &mut read_meta).map_err(damaged)?;
    let fingerprint = Fingerprint {
        file_size: size,
        blake3,
    };

    // An inlined bootstrap cannot contain the digest of its own blob, so the file's name supplies that ID.
    if bootstrap
        .blobs()
        .iter()
        .any(|blob| blob.id.as_str() == BlobInfo::PLACEHOLDER)
    {
        let id = named_by(path).ok_or_else(|| InstanceError::Unnamed { path: path.to_owned() })?;
        bootstrap.name_inlined_blob(&id);
    }
    Ok((bootstrap, fingerprint))
}

/// Returns the blob id before the first dot of a file name.
fn named_by(path: &Path) -> Option<BlobId> {
    path.file_name()?.to_str()?.split('.').next()?.parse().ok()
}

/// Returns whether the file is a blob with sections rather than a bootstrap.
fn is_inlined(file: &File) -> bool {
    let mut head = [0; 1028];
    if file.read_exact_at(&mut head, 0).is_ok() && (head[..4] == V5_MAGIC || head[1024..] == V6_MAGIC) {
        return false;
    }
    let mut file = file;
    section::locate(&mut file).is_ok_and(|sections| !sections.is_empty())
}
