//! The commands of `nydus-image`, which work on local files.

mod cache;
pub mod check;
pub mod chunkdict;
pub mod compact;
pub(crate) mod contents;
mod copy;
pub mod create;
pub mod export;
pub mod index;
pub mod inspect;
pub mod merge;
pub mod optimize;
pub(crate) mod output;
pub mod report;
pub(crate) mod rewrite;
pub mod stat;
#[cfg(test)]
mod tests;
pub mod unpack;
mod verity;

use std::io::{Cursor, Read, Seek};
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use anyhow::Context as _;
use nydus_host::input;
use nydus_rafs::blob::section::{self, SectionError};
use nydus_rafs::{BlobId, Bootstrap, bootstrap};

/// Opens a bootstrap file, or the bootstrap inlined in a blob.
pub fn open(path: &Path) -> anyhow::Result<Bootstrap<Vec<u8>>> {
    let context = || format!("reading {}", path.display());
    let mut image = Bootstrap::open(read(path).with_context(context)?).with_context(context)?;
    // An inlined bootstrap takes its blob's ID from the file name.
    if let Some(id) = stem(path).and_then(|name| name.parse::<BlobId>().ok()) {
        image.name_inlined_blob(&id);
    }
    Ok(image)
}

/// Reads a bootstrap without reading the rest of a blob that contains it.
pub(crate) fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    fn extract(mut file: impl Read + Seek, size: u64) -> anyhow::Result<Vec<u8>> {
        match section::read_bootstrap(&mut file) {
            Err(SectionError::Missing(_)) => {
                file.rewind()?;
                Ok(bootstrap::read(file, size)?)
            }
            inlined => Ok(inlined?),
        }
    }

    if path.metadata()?.file_type().is_fifo() {
        let bytes = input::read_named(path, bootstrap::MAX_SIZE)?;
        return extract(Cursor::new(&bytes), bytes.len() as u64);
    }
    let (file, size) = input::open(path)?;
    extract(file, size)
}

/// Returns the file name up to the first dot: a layer's bootstrap is named after its blob.
fn stem(path: &Path) -> Option<&str> {
    path.file_name()?.to_str()?.split('.').next()
}
