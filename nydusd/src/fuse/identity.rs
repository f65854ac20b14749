//! File identity: inode numbers and the generation in file handles.
//!
//! Only the kernel sees node ids ([`super::inodes`]). Programs see `st_ino`, which overlayfs with `xino=on` passes on
//! with the layer in its top three bits.

use std::hash::{BuildHasher as _, RandomState};

use nydusd_api::mount::SPACING_BITS;
use serde::{Deserialize, Serialize};

use super::inodes::NodeId;

/// Bits for an inode of an image. Inodes take 32 bytes or more of a bootstrap, which has at most 2 GiB.
const INO_BITS: u32 = 34;

/// Returns whether a program may see `number` for a file with this node id, whatever the scheme of its mount.
pub(crate) fn may_be_number_of(number: u64, node: NodeId) -> bool {
    let without_layer = number << 3 >> 3;
    [false, true]
        .iter()
        .any(|small| Identity::new(*small).number(node) == without_layer)
}

/// The inode numbering scheme of a mount.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Numbers {
    /// The node ids. For the directories above the images.
    #[default]
    NodeIds,
    /// Unique among all images of the daemon, and still distinct as doubles.
    Spaced,
    /// The same for an image with [borrowed](super::shared::borrowed) files.
    Borrowing,
    /// Below 2^32, and unique only within the image.
    Small,
}

/// The inode numbering and the handle generation of one mount.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    numbers: Numbers,
    /// Part of each file handle. overlayfs stores handles on disk, and after a reboot the same node id may belong to
    /// another image.
    pub(crate) generation: u32,
}

impl Identity {
    /// Creates the identity of a new mount.
    pub(crate) fn new(small: bool) -> Self {
        Self {
            numbers: if small { Numbers::Small } else { Numbers::Spaced },
            generation: (RandomState::new().hash_one(0) as u32).max(1),
        }
    }

    /// Returns the same for an image with borrowed files.
    pub(crate) fn borrowing(self) -> Self {
        Self {
            numbers: Numbers::Borrowing,
            ..self
        }
    }

    /// Returns the inode number of a node.
    pub(crate) fn number(self, node: NodeId) -> u64 {
        match self.numbers {
            Numbers::NodeIds => node.0,
            Numbers::Spaced | Numbers::Borrowing => {
                (u64::from(node.mount().0) << INO_BITS | node.ino().0 & ((1 << INO_BITS) - 1)) << SPACING_BITS
            }
            // Odd: never 0, which readdir treats as a deleted entry, and never accepted by `fits_xino`.
            Numbers::Small => node.ino().0 << 1 | 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use nydus_rafs::Ino;
    use proptest::prelude::*;

    use nydusd_api::mount::fits_xino;

    use super::*;
    use crate::fuse::inodes::MountIndex;

    proptest! {
        #[test]
        fn spaced_numbers_fit_xino_and_doubles(mount in 1..u16::MAX, ino in 0..1_u64 << 26, layer in 0..8_u64) {
            let number = |mount, ino| Identity::new(false).number(NodeId::new(MountIndex(mount), Ino(ino)));
            let double = |mount, ino| (number(mount, ino) | layer << 61) as f64;
            prop_assert!(number(u16::MAX, ino).leading_zeros() >= 3 && fits_xino(number(mount, ino)));
            prop_assert!(double(mount, ino) < double(mount, ino + 1) && double(mount, ino + 1) < double(mount + 1, 0));
        }

        #[test]
        fn small_numbers_fit_32_bits(mount: u16, ino in 0..1_u64 << 26) {
            let number = Identity::new(true).number(NodeId::new(MountIndex(mount), Ino(ino)));
            prop_assert!(i32::try_from(number).is_ok() && !fits_xino(number));
        }
    }
}
