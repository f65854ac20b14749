//! A marker file which records that blobs were uploaded to a target that has no tag yet.
//!
//! The marker is in the work directory and survives a killed conversion. The next conversion then checks each digest
//! before uploading, although the target looks empty.

use std::path::{Path, PathBuf};
use std::{fs, io};

use nydus_host::input::if_exists;
use nydus_host::private;
use nydus_rafs::Algorithm;

use crate::nydusify::transfer::location::Location;

/// An empty file, named after the target.
#[derive(Debug)]
pub(super) struct UploadMarker(PathBuf);

impl UploadMarker {
    /// Returns the marker for `target`, without creating it.
    pub(super) fn new(work_dir: &Path, target: &Location) -> Self {
        let name = Algorithm::Sha256.digest(target.to_string().as_bytes());
        Self(work_dir.join(format!("unfinished-{name}")))
    }

    pub(super) fn exists(&self) -> bool {
        self.0.exists()
    }

    pub(super) fn create(&self) -> io::Result<()> {
        private::write(&self.0, "")
    }

    /// Removes the marker. A stale one only delays the uploads of the next conversion.
    pub(super) fn remove(&self) {
        if let Err(error) = if_exists(fs::remove_file(&self.0)) {
            tracing::debug!(%error, note = %self.0.display(), "cannot delete marker file in the work directory");
        }
    }
}
