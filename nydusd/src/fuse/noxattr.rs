//! A second FUSE connection, for the images without extended attributes.
//!
//! overlayfs asks its lower layer for an attribute of each file that it looks up, anew in each container, and the
//! kernel caches no such answer. Only `ENOSYS` stops these requests, and it does so for a whole connection. So a shared
//! daemon can mount a second one on [`NOXATTR_DIRECTORY`] of the first. It has the same tree and the same node ids, but lists
//! no image, and finds only those in which no inode has an attribute.
//!
//! The kernel then fails `getxattr` with `EOPNOTSUPP`, on which the differs of containerd and Docker give up a commit
//! or a build. They get the same mounts from a snapshotter as a container does. So those mounts go through `NOXATTR_LINK`,
//! which leads to the second connection only for a shim, the program that mounts a container's root.

use std::io;

use nydusd_api::mount::NOXATTR_DIRECTORY;

use super::inodes::{NodeId, TO_MAIN, TO_NOXATTR};

/// The name of each thread of a shim, as the kernel shortens it.
const SHIM: &[u8] = b"containerd-shim\n";

/// Which of a daemon's connections a request has come through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Connection {
    Main,
    NoXattr,
}

/// Returns the node that `NOXATTR_LINK` is for the thread `caller`.
pub(super) fn link_for(caller: i32) -> NodeId {
    match std::fs::read(format!("/proc/{caller}/comm")) {
        Ok(name) if name == SHIM => TO_NOXATTR,
        Ok(_) => TO_MAIN,
        // The caller is in a PID namespace that this process cannot see.
        Err(error) if error.kind() == io::ErrorKind::NotFound => TO_MAIN,
        Err(error) => {
            tracing::debug!(caller, %error, "cannot tell whether a shim mounts an image");
            TO_MAIN
        }
    }
}

/// Returns the target of `node` if it is one of `NOXATTR_LINK`.
pub(super) fn target_of(node: NodeId) -> Option<&'static str> {
    match node {
        TO_NOXATTR => Some(NOXATTR_DIRECTORY),
        TO_MAIN => Some("."),
        _ => None,
    }
}
