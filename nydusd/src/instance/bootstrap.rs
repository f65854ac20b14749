//! Loads the bootstrap from the file that a mount names.
//!
//! The file may also be a data blob with an inlined bootstrap (`image.boot`). That cannot contain the digest of its own blob, so the blob's
//! id is taken from the file name.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use nydus_rafs::blob::section;
use nydus_rafs::{BlobId, BlobInfo, Bootstrap, bootstrap};
use nydus_registry::input;

use super::InstanceError;

/// The first bytes of a v5 bootstrap (`RAFS` as a little-endian number).
const V5_MAGIC: [u8; 4] = [0x53, 0x46, 0x41, 0x52];

/// The magic of EROFS, at byte 1,024 of a v6 bootstrap.
const V6_MAGIC: [u8; 4] = [0xe2, 0xe1, 0xf5, 0xe0];

/// Reads and checks the bootstrap in `path`.
pub(super) fn load(path: &Path) -> Result<Bootstrap<Vec<u8>>, InstanceError> {
    let unread = |source| InstanceError::ReadBootstrap { path: path.to_owned(), source };
    let (mut file, size) = input::open(path).map_err(unread)?;
    let bytes = if is_inlined(&file) {
        let source = section::read_bootstrap(&mut file);
        source.map_err(|source| InstanceError::Inlined { path: path.to_owned(), source: Box::new(source) })?
    } else if size > bootstrap::MAX_SIZE {
        return Err(InstanceError::TooLarge { path: path.to_owned(), size });
    } else {
        bootstrap::read(file, size).map_err(unread)?
    };
    let damaged = |source| InstanceError::Bootstrap { path: path.to_owned(), source };
    let mut bootstrap = Bootstrap::open(bytes).map_err(damaged)?;
    if bootstrap.blobs().iter().any(|blob| blob.id.as_str() == BlobInfo::PLACEHOLDER) {
        let id = named_by(path).ok_or_else(|| InstanceError::Unnamed { path: path.to_owned() })?;
        bootstrap.name_inlined_blob(&id);
    }
    Ok(bootstrap)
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
