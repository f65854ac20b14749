//! File handles, by which overlayfs finds the origin of a copied-up file, and thereby its inode number.
//!
//! For a handle of an inode that it has forgotten, the kernel looks up `.` and makes a directory entry without a name. From Linux 6.16
//! on it takes such an entry for outdated at each later use, and overlayfs then answers `ESTALE` for the copy. An inode that has an entry
//! with a name gets no other. So the file is opened by its path before the kernel gets its answer.

use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::NodeId;
use super::namespace::Table;
use crate::sys::own_mount::Opener;

/// How long that may take. The lookups need other threads of this process, which may all be waiting here.
const DEADLINE: Duration = Duration::from_secs(5);

/// The handles of one connection.
#[derive(Debug)]
pub(super) struct Handles {
    mountpoint: PathBuf,
    opener: Mutex<Opener>,
}

impl Handles {
    pub(super) fn new(mountpoint: PathBuf) -> Self {
        Self { mountpoint, opener: Mutex::default() }
    }

    /// Has the kernel know a node by its name for the next moment; returns whether it does. The handle may be of an earlier mount with
    /// the same number, and then names any place of the bootstrap.
    pub(super) fn connect(&self, table: &Table, node: NodeId) -> bool {
        let Some(path) = table.path(node).map(|path| self.mountpoint.join(path)) else { return false };
        let deadline = Instant::now() + DEADLINE;
        let opened = self.opener.lock().unwrap_or_else(PoisonError::into_inner).open(&path, deadline);
        let opened = opened.inspect_err(|error| {
            tracing::debug!(?path, %error, "cannot resolve a file handle; a copy of the file gets another inode number");
        });
        opened.is_ok_and(|number| number == table.number(node))
    }
}
