//! The files that an image has in common with images that were mounted before it, and whose node ids it uses.
//!
//! The kernel then has one inode for such a file, and its pages once. Only the numbers are borrowed: each image that
//! has the file can serve it, so the lender may be unmounted, and nothing of it stays but its index.
//!
//! The list is a file, where a successor finds it. It has each pair of inode and node id twice, sorted by either.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use memmap2::Mmap;
use nydus_host::{input, private};
use nydus_rafs::Ino;
use serde::{Deserialize, Serialize};

use super::identity::Identity;
use super::inodes::{MountIndex, NodeId};
use crate::sys::shared::map_unchanging;

/// A key and its value, in little-endian.
type Pair = [[u8; 8]; 2];

/// What a successor needs to open the list. The JSON keys are part of the failover layout.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Description {
    path: PathBuf,
    files: usize,
    /// The mounts whose node ids are used, by their indices.
    lenders: BTreeMap<u16, Identity>,
}

#[derive(Debug)]
pub(crate) struct Borrowed {
    pub(crate) description: Description,
    pairs: Mmap,
}

impl Borrowed {
    /// Saves a list in `directory`. No inode and no node may be in it twice. Blocks.
    pub(crate) fn create(directory: &Path, files: &[(Ino, NodeId, Identity)]) -> io::Result<Self> {
        let mut by_inode = Vec::from_iter(files.iter().map(|(ino, node, _)| [ino.0, node.0]));
        let mut by_node = Vec::from_iter(files.iter().map(|(ino, node, _)| [node.0, ino.0]));
        by_inode.sort_unstable();
        by_node.sort_unstable();
        let numbers = by_inode.iter().chain(&by_node).flatten();
        let bytes = Vec::from_iter(numbers.flat_map(|number| number.to_le_bytes()));

        private::own_dir(directory)?;
        let mut file = tempfile::Builder::new().prefix("").tempfile_in(directory)?;
        file.write_all(&bytes)?;
        let borrowed = Self::open(Description {
            path: file.path().to_owned(),
            files: files.len(),
            lenders: files
                .iter()
                .map(|(_, node, identity)| (node.mount().0, *identity))
                .collect(),
        })?;
        file.keep()?;
        Ok(borrowed)
    }

    /// Blocks.
    pub(crate) fn open(description: Description) -> io::Result<Self> {
        let (file, size) = input::open(&description.path)?;
        if size != (2 * description.files * size_of::<Pair>()) as u64 {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "it has another length than before",
            ));
        }
        let pairs = map_unchanging(&file)?;
        Ok(Self { description, pairs })
    }

    /// Deletes the file. The list stays usable. Blocks.
    pub(crate) fn delete(&self) {
        let path = &self.description.path;
        if let Err(error) = input::if_exists(std::fs::remove_file(path)) {
            tracing::warn!(path = %path.display(), %error, "cannot delete the list of an image's shared files");
        }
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
        let (numbers, _) = self.pairs.as_chunks();
        let (pairs, _) = numbers.as_chunks();
        pairs.split_at(self.description.files)
    }
}

fn value(pairs: &[Pair], key: u64) -> Option<u64> {
    let at = pairs
        .binary_search_by_key(&key, |[key, _]| u64::from_le_bytes(*key))
        .ok()?;
    Some(u64::from_le_bytes(pairs[at][1]))
}
