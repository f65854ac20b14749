//! The note that blobs were sent to a target whose image has no name yet.
//!
//! Whoever finds it knows that blobs may be there although the target looks new, and sends none before its digest told
//! whether it is. It lies in the work directory and outlives a killed conversion.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use nydus_rafs::Algorithm;
use nydus_registry::private;

use super::place::Place;

/// An empty file, named after the target.
#[derive(Debug)]
pub(super) struct Unfinished(PathBuf);

impl Unfinished {
    /// Names the note of conversions to `target`, which need not be there.
    pub(super) fn new(work_dir: &Path, target: &Place) -> Self {
        let name = Algorithm::Sha256.digest(target.to_string().as_bytes());
        Self(work_dir.join(format!("unfinished-{name}")))
    }

    pub(super) fn is_noted(&self) -> bool {
        self.0.exists()
    }

    /// Leaves the note.
    ///
    /// # Errors
    ///
    /// Those of making a file.
    pub(super) fn note(&self) -> io::Result<()> {
        private::write(&self.0, "")
    }

    /// Takes the note away. If it stays, the next conversion only sends its blobs later than it could.
    pub(super) fn forget(&self) {
        match fs::remove_file(&self.0) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::debug!(%error, note = %self.0.display(), "cannot delete marker file in the work directory");
            }
            _ => {}
        }
    }
}
