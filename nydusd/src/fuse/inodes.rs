//! Node ids: one number space for all images of a daemon.
//!
//! The upper 16 bits are the mount index, the lower 48 the inode in its image. Mount 0 is the tree of pseudo
//! directories on which images are mounted. Its root is node 1, as FUSE requires. If an image is mounted at `/`, node 1
//! is that image's root.

use nydus_rafs::Ino;

const INO_BITS: u32 = 48;

/// The root of the FUSE mount.
pub(crate) const ROOT: NodeId = NodeId(1);

/// The directory of ID-mapped views ([`nydusd_api::owners`]): the last node of the pseudo tree.
pub(crate) const USERNS: NodeId = NodeId((1 << INO_BITS) - 1);

/// [`nydusd_api::mount::NOXATTR_DIRECTORY`].
pub(crate) const NOXATTR: NodeId = NodeId(USERNS.0 - 1);

/// [`nydusd_api::mount::NOXATTR_LINK`], as a shim sees it and as others do. The kernel caches the target of a node.
pub(crate) const TO_NOXATTR: NodeId = NodeId(USERNS.0 - 2);
pub(crate) const TO_MAIN: NodeId = NodeId(USERNS.0 - 3);

/// [`nydusd_api::mount::EMPTY_DIRECTORY`]. A container's root directory can take this number, so no image has it, also as
/// a double.
pub(crate) const EMPTY: NodeId = NodeId(1 << 44);

/// The index of a mount; 0 for pseudo directories.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct MountIndex(pub u16);

impl MountIndex {
    /// The tree of pseudo directories.
    pub(crate) const PSEUDO: Self = Self(0);
}

/// A FUSE node id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct NodeId(pub u64);

impl NodeId {
    /// Returns the id of an image's inode, truncating `ino` to 48 bits.
    pub(crate) fn new(mount: MountIndex, ino: Ino) -> Self {
        Self(u64::from(mount.0) << INO_BITS | (ino.0 & ((1 << INO_BITS) - 1)))
    }

    /// Returns the mount.
    pub(crate) fn mount(self) -> MountIndex {
        MountIndex((self.0 >> INO_BITS) as u16)
    }

    /// Returns the inode in the mount's image.
    pub(crate) fn ino(self) -> Ino {
        Ino(self.0 & ((1 << INO_BITS) - 1))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn node_id_round_trips(mount: u16, ino in 0..1u64 << INO_BITS) {
            let node = NodeId::new(MountIndex(mount), Ino(ino));
            prop_assert_eq!((node.mount(), node.ino()), (MountIndex(mount), Ino(ino)));
        }
    }
}
