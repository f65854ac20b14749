//! The names of an image's files, which outlast the image.
//!
//! overlayfs remembers from which file a container's copy was made, by any name that the kernel has for that inode. For
//! a shared file, that may be its name in another image. The kernel looks this name up again when the copy is used, and
//! the container gets `ESTALE` if that fails. So the name must resolve even if its image is unmounted or unreadable.

use std::collections::{BTreeSet, HashSet};
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

use nydus_rafs::{Algorithm, Bootstrap, FormatError, Ino, Kind};
use serde::{Deserialize, Serialize};

use super::list::{List, value};
use crate::fuse::inodes::{MountIndex, NodeId};

/// What a successor needs to open the list. The JSON keys are part of the failover layout.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Description {
    pub(crate) path: PathBuf,
    names: usize,
    root: u64,
    /// The indices of the mounts whose node ids the files have.
    mounts: BTreeSet<u16>,
}

/// Maps a hash of each directory and name to the file's node id.
#[derive(Debug)]
pub(crate) struct Names {
    pub(crate) description: Description,
    list: List,
}

impl Names {
    /// Saves the names of all regular files in `directory`, because any of them may be shared later. Blocks.
    pub(crate) fn create(
        directory: &Path,
        bootstrap: &Bootstrap<Vec<u8>>,
        node_of: impl Fn(Ino) -> NodeId,
    ) -> io::Result<Self> {
        let mut pairs = collect(bootstrap, &node_of).map_err(io::Error::other)?;
        pairs.sort_unstable();
        let list = List::create(directory, &pairs)?;
        let description = Description {
            path: list.path.clone(),
            names: pairs.len(),
            root: node_of(bootstrap.root()).0,
            mounts: pairs.iter().map(|[_, node]| NodeId(*node).mount().0).collect(),
        };
        Ok(Self { description, list })
    }

    /// Blocks.
    pub(crate) fn open(description: Description) -> io::Result<Self> {
        let list = List::open(&description.path, description.names)?;
        Ok(Self { description, list })
    }

    /// Deletes the file. The list stays usable. Blocks.
    pub(crate) fn delete(&self) {
        self.list.delete();
    }

    /// Returns the image's root, which the kernel keeps for as long as it has any of the names.
    pub(crate) fn root(&self) -> NodeId {
        NodeId(self.description.root)
    }

    /// Returns the mounts whose node ids the files have.
    pub(crate) fn mounts(&self) -> impl Iterator<Item = MountIndex> {
        self.description.mounts.iter().copied().map(MountIndex)
    }

    pub(crate) fn lookup(&self, directory: Ino, name: &OsStr) -> Option<NodeId> {
        value(self.list.pairs(), key(directory, name)).map(NodeId)
    }
}

fn collect(bootstrap: &Bootstrap<Vec<u8>>, node_of: impl Fn(Ino) -> NodeId) -> Result<Vec<[u64; 2]>, FormatError> {
    let mut pairs = Vec::new();
    let mut directories = vec![bootstrap.root()];
    // A crafted image may have a cycle of directories.
    let mut seen = HashSet::from([bootstrap.root()]);
    while let Some(directory) = directories.pop() {
        for entry in bootstrap.entries(directory, 0)? {
            let entry = entry?;
            match entry.kind {
                Kind::Directory if seen.insert(entry.ino) => directories.push(entry.ino),
                Kind::Regular => pairs.push([key(directory, entry.name), node_of(entry.ino).0]),
                _ => {}
            }
        }
    }
    Ok(pairs)
}

fn key(directory: Ino, name: &OsStr) -> u64 {
    let hash = Algorithm::Blake3.digest(&[&directory.0.to_le_bytes(), name.as_encoded_bytes()].concat());
    u64::from_le_bytes(std::array::from_fn(|at| hash.0[at]))
}
