//! The names of the puts that were removed from the cluster.
//!
//! ```text
//!     DATA_DIR/removed      one name a line, the latest last
//! ```
//!
//! A blob's tombstone would not do: it lasts a day, and puts share blobs.

use std::io::{self};
use std::path::PathBuf;
use std::sync::Mutex;

use nydus_host::sync::lock;
use nydus_host::{input, private};

use super::put::PutId;

/// Beyond so many, the one that expires first is forgotten.
const MAX_REMOVALS: usize = 10_000;

#[derive(Debug)]
pub(crate) struct Removals {
    path: PathBuf,
    ids: Mutex<Vec<PutId>>,
    /// Serializes writers, so that the last write has the latest state.
    writing: Mutex<()>,
}

impl Removals {
    /// Blocks.
    pub(super) fn load(path: PathBuf) -> Self {
        let text = input::read_text(&path, input::MAX_STATE).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(
                    path = %path.display(),
                    %error,
                    "could not read the list of removed uploads; peers still know them"
                );
            }
            String::new()
        });
        let ids = text
            .lines()
            .filter_map(|line| line.parse().ok())
            .take(MAX_REMOVALS)
            .collect();
        Self {
            path,
            ids: Mutex::new(ids),
            writing: Mutex::default(),
        }
    }

    pub(crate) fn contains(&self, id: &PutId) -> bool {
        lock(&self.ids).contains(id)
    }

    pub(crate) fn insert(&self, id: PutId) {
        let mut ids = lock(&self.ids);
        ids.retain(|other| *other != id);
        if ids.len() >= MAX_REMOVALS
            && let Some(first) = (0..ids.len()).min_by_key(|at| ids[*at].expires)
        {
            ids.remove(first);
        }
        ids.push(id);
    }

    /// Blocks.
    pub(crate) fn save(&self) -> io::Result<()> {
        let _alone = lock(&self.writing);
        let text: String = lock(&self.ids).iter().map(|id| format!("{id}\n")).collect();
        private::replace_synced(&self.path, text)
    }
}
