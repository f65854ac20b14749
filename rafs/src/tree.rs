//! An owned file tree: the result of parsing a layer, and the input of the bootstrap writers.
//!
//! Nodes are stored in an arena. A directory maps names to [`NodeId`]s, so hard links are several names for one node.
//! The arena is segmented, so that a tree can take over another's nodes without copying them.

mod name;
mod read;
mod xattrs;

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsString;
use std::path::{Component, Path};

use smallvec::SmallVec;

use crate::chunk::ChunkIndex;
use crate::metadata::Kind;
use crate::programs32::Programs32;
pub use name::Name;
pub(crate) use read::Budget;
pub use read::Reading;
pub(crate) use xattrs::Xattrs;

/// A node of a [`Tree`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NodeId(pub usize);

/// Attributes of a node that do not depend on its kind.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Stat {
    /// Permission bits, with set-uid, set-gid and sticky (`0..=0o7777`).
    pub permissions: u16,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Seconds of the modification time; may be negative.
    pub mtime: i64,
    /// Nanoseconds of the modification time (0 to 999,999,999).
    pub mtime_nsec: u32,
    /// Hard links that upper layers removed, which an overlay mount still counts. Written but not read back; 0 for
    /// directories.
    pub hidden_links: u32,
}

impl Stat {
    /// Returns attributes with these permissions, owned by root and dated 1970.
    pub fn with_permissions(permissions: u16) -> Self {
        Self {
            permissions,
            ..Self::default()
        }
    }
}

/// A reference to one chunk of a regular file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ChunkRef {
    /// Index of the blob in the blob table that goes with the tree.
    pub blob: u16,
    /// The chunk in that blob.
    pub chunk: ChunkIndex,
}

impl ChunkRef {
    /// Refers to the chunk `chunk` of the blob with the index `blob`.
    pub fn new(blob: u16, chunk: ChunkIndex) -> Self {
        Self { blob, chunk }
    }
}

/// The chunks of a file. Most files have one, which is stored inline.
pub type ChunkList = SmallVec<[ChunkRef; 1]>;

/// The type of a node, and its contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeKind {
    /// A directory, with its entries in the order of their bytes.
    Directory(BTreeMap<Name, NodeId>),
    /// A regular file: its size and the chunks that hold it, in order.
    Regular {
        /// Size in bytes.
        size: u64,
        /// Chunks; all but the last hold exactly the image's chunk size.
        chunks: ChunkList,
    },
    /// A symbolic link and its target.
    Symlink(OsString),
    /// A character device with its number in the encoding of `stat(2)`, low 32 bits.
    CharDevice(u32),
    /// A block device, likewise.
    BlockDevice(u32),
    /// A named pipe.
    Fifo,
    /// A socket.
    Socket,
}

impl NodeKind {
    /// Returns a regular file that has no chunks yet.
    pub fn file(size: u64) -> Self {
        Self::Regular {
            size,
            chunks: ChunkList::new(),
        }
    }

    /// Returns the type of the file.
    pub fn kind(&self) -> Kind {
        match self {
            Self::Directory(_) => Kind::Directory,
            Self::Regular { .. } => Kind::Regular,
            Self::Symlink(_) => Kind::Symlink,
            Self::CharDevice(_) => Kind::CharDevice,
            Self::BlockDevice(_) => Kind::BlockDevice,
            Self::Fifo => Kind::Fifo,
            Self::Socket => Kind::Socket,
        }
    }
}

/// One node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Attributes.
    pub stat: Stat,
    /// Extended attributes, full names.
    pub xattrs: Xattrs,
    /// The type and contents.
    pub kind: NodeKind,
    /// Whether the layer lists only entries below this directory, so that a merge keeps the lower layer's attributes.
    pub implied: bool,
}

impl Node {
    /// Returns a node that has no extended attributes and is not implied.
    pub fn new(stat: Stat, kind: NodeKind) -> Self {
        Self {
            stat,
            xattrs: Xattrs::default(),
            kind,
            implied: false,
        }
    }
}

/// A tree; the root is [`Tree::ROOT`] and always a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tree {
    /// Each has [`SEGMENT_LEN`] nodes, except the last one of this tree and of each appended tree.
    segments: Vec<Vec<Node>>,
    /// The 32-bit programs among its files, including those that are no longer linked.
    pub programs32: Programs32,
}

const SEGMENT_LEN: usize = 4096;

impl Tree {
    /// The root directory.
    pub const ROOT: NodeId = NodeId(0);

    /// Creates a tree with an empty root directory.
    pub fn new(stat: Stat) -> Self {
        let root = Node {
            implied: true,
            ..Node::new(stat, NodeKind::Directory(BTreeMap::new()))
        };
        Self {
            segments: vec![vec![root]],
            programs32: Programs32::NONE,
        }
    }

    /// Adds a node without a name.
    pub fn add(&mut self, node: Node) -> NodeId {
        if self.segments.last().is_none_or(|last| last.len() == SEGMENT_LEN) {
            self.segments.push(Vec::with_capacity(SEGMENT_LEN));
        }
        let number = self.len();
        self.segments.last_mut().expect("there is one by now").push(node);
        NodeId(number)
    }

    /// Takes over all nodes of `other`, without linking its root. Returns the offset that is added to their IDs.
    pub fn append(&mut self, mut other: Self) -> usize {
        let offset = self.segments.len() * SEGMENT_LEN;
        for node in other.nodes_mut() {
            if let NodeKind::Directory(children) = &mut node.kind {
                for child in children.values_mut() {
                    child.0 += offset;
                }
            }
        }
        self.segments.append(&mut other.segments);
        self.programs32 |= other.programs32;
        offset
    }

    /// Returns all nodes mutably, including unlinked ones.
    pub fn nodes_mut(&mut self) -> impl Iterator<Item = &mut Node> {
        self.segments.iter_mut().flatten()
    }

    /// Returns a node. Panics if `id` is of another tree.
    pub fn node(&self, id: NodeId) -> &Node {
        &self.segments[id.0 / SEGMENT_LEN][id.0 % SEGMENT_LEN]
    }

    /// Returns a node mutably. Panics if `id` is of another tree.
    pub fn node_mut(&mut self, id: NodeId) -> &mut Node {
        &mut self.segments[id.0 / SEGMENT_LEN][id.0 % SEGMENT_LEN]
    }

    /// Returns an exclusive upper bound of the node IDs.
    #[expect(clippy::len_without_is_empty, reason = "there is always a root")]
    pub fn len(&self) -> usize {
        let full = self.segments.len().saturating_sub(1);
        full * SEGMENT_LEN + self.segments.last().map_or(0, Vec::len)
    }

    /// Returns the entries of a directory; `None` for anything else.
    pub fn children(&self, id: NodeId) -> Option<&BTreeMap<Name, NodeId>> {
        match &self.node(id).kind {
            NodeKind::Directory(children) => Some(children),
            _ => None,
        }
    }

    /// Finds a path from the root; symbolic links are not followed, `..` finds nothing.
    pub fn find(&self, path: &Path) -> Option<NodeId> {
        let mut id = Self::ROOT;
        for component in path.components() {
            match component {
                Component::RootDir | Component::CurDir => {}
                Component::Normal(name) => id = *self.children(id)?.get(name)?,
                Component::ParentDir | Component::Prefix(_) => return None,
            }
        }
        Some(id)
    }

    /// Returns the nodes of prefetch patterns, in order.
    ///
    /// Patterns are absolute paths. Relative or missing paths, paths below an earlier one, and empty files are skipped.
    pub fn prefetch<'p>(&self, patterns: impl IntoIterator<Item = &'p Path>) -> Vec<NodeId> {
        let mut taken = HashSet::new();
        let mut nodes = Vec::new();
        for pattern in patterns {
            if !pattern.is_absolute() || pattern.ancestors().any(|path| taken.contains(path)) {
                continue;
            }
            taken.insert(pattern);
            let found = self.find(pattern);
            nodes.extend(found.filter(|&id| !matches!(self.node(id).kind, NodeKind::Regular { size: 0, .. })));
        }
        nodes
    }
}
