//! File handles, with which overlayfs finds the origin of a copied-up file and its inode number.
//!
//! For a handle of an evicted inode, the kernel looks up `.` and creates a disconnected dentry. Since Linux 6.16 that
//! dentry fails every later revalidation, and overlayfs returns `ESTALE` for the copy. An inode that has a connected
//! dentry gets no other, so the file is opened by its path before the lookup is answered.

use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use nydus_host::sync::lock;

use super::NodeId;
use super::namespace::Table;
use crate::sys::own_mount::Opener;

/// The lookups of an open need other FUSE threads, which may all be waiting here.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Handles {
    mountpoint: PathBuf,
    opener: Mutex<Opener>,
}

impl Handles {
    pub(super) fn new(mountpoint: PathBuf) -> Self {
        Self {
            mountpoint,
            opener: Mutex::default(),
        }
    }

    /// Gives a node a connected dentry for a short time; returns whether that worked. The handle may come from an
    /// earlier mount with the same index, and then points anywhere in the bootstrap.
    pub(super) fn connect(&self, table: &Table, node: NodeId) -> bool {
        let Some(path) = table.path(node).map(|path| self.mountpoint.join(path)) else {
            return false;
        };
        let deadline = Instant::now() + OPEN_TIMEOUT;
        let opened = lock(&self.opener).open(&path, deadline);
        let opened = opened.inspect_err(|error| {
            tracing::debug!(
                ?path,
                %error,
                "cannot resolve a file handle; a copy of the file gets another inode number"
            );
        });
        opened.is_ok_and(|number| number == table.number(node))
    }
}
