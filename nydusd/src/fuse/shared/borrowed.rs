//! The files that an image has in common with images that were mounted before it, and whose node ids it uses.
//!
//! The kernel then has one inode for such a file, and its pages once. Only the numbers are borrowed: each image that
//! has the file can serve it, so the lender may be unmounted.
//!
//! The list has each pair of inode and node id twice, sorted by either.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use nydus_rafs::Ino;
use serde::{Deserialize, Serialize};

use super::list::{List, Pair, value};
use crate::fuse::identity::Identity;
use crate::fuse::inodes::{MountIndex, NodeId};

/// What a successor needs to open the list. The JSON keys are part of the failover layout.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Description {
    pub(crate) path: PathBuf,
    files: usize,
    /// The mounts whose node ids are used, by their indices.
    lenders: BTreeMap<u16, Identity>,
}

#[derive(Debug)]
pub(crate) struct Borrowed {
    pub(crate) description: Description,
    list: List,
}

impl Borrowed {
    /// Saves a list in `directory`. No inode and no node may be in it twice. Blocks.
    pub(crate) fn create(directory: &Path, files: &[(Ino, NodeId, Identity)]) -> io::Result<Self> {
        let mut by_inode = Vec::from_iter(files.iter().map(|(ino, node, _)| [ino.0, node.0]));
        let mut by_node = Vec::from_iter(files.iter().map(|(ino, node, _)| [node.0, ino.0]));
        by_inode.sort_unstable();
        by_node.sort_unstable();
        let list = List::create(directory, &[by_inode, by_node].concat())?;
        let description = Description {
            path: list.path.clone(),
            files: files.len(),
            lenders: files
                .iter()
                .map(|(_, node, identity)| (node.mount().0, *identity))
                .collect(),
        };
        Ok(Self { description, list })
    }

    /// Blocks.
    pub(crate) fn open(description: Description) -> io::Result<Self> {
        let list = List::open(&description.path, 2 * description.files)?;
        Ok(Self { description, list })
    }

    /// Deletes the file. The list stays usable. Blocks.
    pub(crate) fn delete(&self) {
        self.list.delete();
    }

    /// Returns the mounts whose node ids are used.
    pub(crate) fn lenders(&self) -> impl Iterator<Item = MountIndex> {
        self.description.lenders.keys().copied().map(MountIndex)
    }

    pub(crate) fn uses(&self, lender: MountIndex) -> bool {
        self.description.lenders.contains_key(&lender.0)
    }

    /// Returns the node id of a borrowed file, with the identity of its lender.
    pub(crate) fn node(&self, ino: Ino) -> Option<(NodeId, Identity)> {
        let node = NodeId(value(self.halves().0, ino.0)?);
        Some((node, *self.description.lenders.get(&node.mount().0)?))
    }

    /// Returns the image's own inode for a node id that it has borrowed.
    pub(crate) fn inode(&self, node: NodeId) -> Option<Ino> {
        if !self.uses(node.mount()) {
            return None;
        }
        value(self.halves().1, node.0).map(Ino)
    }

    fn halves(&self) -> (&[Pair], &[Pair]) {
        self.list.pairs().split_at(self.description.files)
    }
}
