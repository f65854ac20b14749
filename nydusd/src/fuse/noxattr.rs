//! A second FUSE connection, for the images without extended attributes.
//!
//! overlayfs asks its lower layer for an attribute of each file that it looks up, anew in each container, and the
//! kernel caches no such answer. Only `ENOSYS` stops these requests, and it does so for a whole connection. So a shared
//! daemon can mount a second one on [`DIRECTORY`] of the first. It has the same tree and the same node ids, but lists
//! no image, and finds only those in which no inode has an attribute.

/// The unlisted mountpoint of the second connection, in the root of the first.
pub const DIRECTORY: &str = ".noxattr";

/// If this environment variable is set, a shared nydusd mounts the second connection.
pub const VARIABLE: &str = "NYDUSD_NOXATTR";

/// Which of a daemon's connections a request has come through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Connection {
    Main,
    NoXattr,
}
