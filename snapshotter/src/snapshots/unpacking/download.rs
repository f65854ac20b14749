//! Finds the file into which containerd downloads a blob.
//!
//! Its content store has a folder `ingest/*/` for each download. The file `ref` there ends in the blob's digest, and
//! `data` is renamed to `blobs/sha256/DIGEST` when it is complete.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use nydus_host::input::if_exists;

/// Opens the blob with this hex digest among `blobs`, or else its newest download. Blocks.
pub(super) fn open(blobs: &Path, blob: &str) -> io::Result<Option<File>> {
    if let Some(complete) = if_exists(File::open(blobs.join(blob)))? {
        return Ok(Some(complete));
    }
    let Some(downloads) = if_exists(fs::read_dir(blobs.join("../../ingest")))? else {
        return Ok(None);
    };
    let mut found = Vec::new();
    for download in downloads {
        // A download may end at any moment.
        let folder = download?.path();
        let name = if_exists(fs::read(folder.join("ref")))?.unwrap_or_default();
        if name.ends_with(blob.as_bytes())
            && let Some(data) = if_exists(File::open(folder.join("data")))?
        {
            found.push((data.metadata()?.modified()?, data));
        }
    }
    Ok(found
        .into_iter()
        .max_by_key(|(modified, _)| *modified)
        .map(|(_, data)| data))
}
