//! Reads a bootstrap into an owned tree.

use std::collections::HashMap;

use super::{ChunkRef, Node, NodeId, NodeKind, Stat, Tree};
use crate::bootstrap::Bootstrap;
use crate::error::{FormatError, invalid};
use crate::metadata::{ENTRY_WEIGHT, Ino, Kind};

/// A tree and its mapping from inode numbers.
#[derive(Debug)]
pub struct Reading {
    /// The tree. Its chunks are those of [`Bootstrap::chunks`], its blobs those of [`Bootstrap::blobs`].
    pub tree: Tree,
    /// The node of each inode; names of one inode share one node.
    pub nodes: HashMap<Ino, NodeId>,
}

impl Tree {
    /// Reads the tree of a bootstrap.
    pub fn read<B: AsRef<[u8]>>(bootstrap: &Bootstrap<B>) -> Result<Self, FormatError> {
        Ok(Reading::of(bootstrap)?.tree)
    }
}

impl Reading {
    /// Reads the tree of a bootstrap.
    pub fn of<B: AsRef<[u8]>>(bootstrap: &Bootstrap<B>) -> Result<Self, FormatError> {
        let root = bootstrap.root();
        let mut tree = Tree::new(Stat::default());
        tree.programs32 = bootstrap.flags().programs32();
        let mut nodes = HashMap::from([(root, Tree::ROOT)]);
        // In a hostile image, inodes and directories may overlap. In a valid one they do not, so the bootstrap's size
        // bounds what is copied.
        let mut budget = Budget(bootstrap.bytes().len() as u64);
        *tree.node_mut(Tree::ROOT) = read_node(bootstrap, root, &mut budget)?;
        let mut directories = vec![(root, Tree::ROOT)];
        while let Some((dir, id)) = directories.pop() {
            let mut children = std::collections::BTreeMap::new();
            for entry in bootstrap.entries(dir, 0)? {
                let entry = entry?;
                if entry.name == "." || entry.name == ".." {
                    continue;
                }
                budget.spend(ENTRY_WEIGHT)?;
                let child = match nodes.get(&entry.ino) {
                    // Files may have hard links, but a directory with two names could form a cycle.
                    Some(&known) if tree.children(known).is_some() => {
                        let why = format!("{:?} has a second name", entry.ino);
                        return Err(invalid("directory", dir.0, why));
                    }
                    Some(&known) => known,
                    None => {
                        let child = tree.add(read_node(bootstrap, entry.ino, &mut budget)?);
                        nodes.insert(entry.ino, child);
                        if tree.children(child).is_some() {
                            directories.push((entry.ino, child));
                        }
                        child
                    }
                };
                if children.insert(entry.name.into(), child).is_some() {
                    return Err(invalid("directory", dir.0, format!("duplicate entry {:?}", entry.name)));
                }
            }
            tree.node_mut(id).kind = NodeKind::Directory(children);
        }
        Ok(Self { tree, nodes })
    }
}

/// The number of bytes that a walk may still read.
pub(crate) struct Budget(pub(crate) u64);

impl Budget {
    pub(crate) fn spend(&mut self, bytes: u64) -> Result<(), FormatError> {
        let left = self.0.checked_sub(bytes);
        self.0 = left.ok_or_else(|| invalid("bootstrap", 0, "its inodes or directories share bytes"))?;
        Ok(())
    }
}

/// Copies an inode into a node, without a directory's entries.
fn read_node<B: AsRef<[u8]>>(bootstrap: &Bootstrap<B>, ino: Ino, budget: &mut Budget) -> Result<Node, FormatError> {
    let attr = bootstrap.attr(ino)?;
    // The inode's size is charged first, so that overlapping inodes of a hostile image cannot exhaust memory.
    budget.spend(bootstrap.weight(ino)?)?;
    let kind = match attr.kind {
        Kind::Directory => NodeKind::Directory(Default::default()),
        Kind::Regular => {
            let extents = bootstrap.extents(ino, 0..attr.size)?;
            let chunks = extents.map(|extent| extent.map(|extent| ChunkRef::new(extent.blob, extent.chunk)));
            NodeKind::Regular {
                size: attr.size,
                chunks: chunks.collect::<Result<_, _>>()?,
            }
        }
        Kind::Symlink => NodeKind::Symlink(bootstrap.readlink(ino)?),
        Kind::CharDevice => NodeKind::CharDevice(attr.rdev),
        Kind::BlockDevice => NodeKind::BlockDevice(attr.rdev),
        Kind::Fifo => NodeKind::Fifo,
        Kind::Socket => NodeKind::Socket,
    };
    let stat = Stat {
        permissions: attr.permissions,
        uid: attr.uid.unwrap_or(0),
        gid: attr.gid.unwrap_or(0),
        mtime: attr.mtime,
        mtime_nsec: attr.mtime_nsec,
        hidden_links: 0,
    };
    Ok(Node {
        stat,
        xattrs: bootstrap.xattrs(ino)?.into_iter().collect(),
        kind,
        implied: false,
    })
}
