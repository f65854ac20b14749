//! Builds the tree of one layer from the entries of its tar.
//!
//! The tree equals the directory that containerd would unpack this layer into, whiteouts included, because an image
//! must show the same files with every snapshotter. So symbolic links in parent directories are followed, a later entry
//! replaces an earlier one, `..` stops at the root, and an entry that containerd cannot unpack is rejected with its
//! name and offset.
//!
//! Whiteouts stay in the tree as empty `.wh.*` files, which [`crate::overlay`] applies. Parent directories that the tar
//! does not list are *implied*: they get mode 0755 and are recorded in [`Layer::implied`], because they inherit
//! attributes from the lower layers.

use std::collections::BTreeMap;
use std::ffi::OsStr;

use nydus_rafs::tree::ChunkRef;
use nydus_rafs::{Bootstrap, FormatError, Node, NodeId, NodeKind, Stat, Tree};

use crate::layer::history::History;
pub use crate::pack::BodyId;
use crate::path::PathError;
use crate::tar::TarError;
use crate::tree::nodes;

pub(crate) mod acl;
mod attributes;
mod builder;
pub(crate) mod directory;
pub mod estargz;
pub(crate) mod history;
pub mod reference;
pub(crate) mod stream;

pub use builder::LayerBuilder;

/// Marks an implied directory in a layer's bootstrap, for a later merge.
pub(crate) const IMPLIED_XATTR: &str = "trusted.nydus.implied";

/// The rules by which a tar is unpacked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rules {
    /// The lowest layer of an image: a whiteout removes earlier entries of the same layer.
    Lowest,
    /// A layer with others below.
    Upper,
    /// A standalone tar: keeps as much as possible, including attributes that containerd drops.
    Alone,
}

/// Returns an implied directory created in `parent`. As in the kernel, it inherits the default ACL, and the group if
/// `parent` is setgid. It does not inherit the setgid bit, because containerd sets the mode.
pub(crate) fn implied_dir(parent: &Node) -> Node {
    let gid = if parent.stat.permissions & 0o2000 != 0 {
        parent.stat.gid
    } else {
        0
    };
    let stat = Stat {
        permissions: 0o755,
        gid,
        ..Stat::default()
    };
    let mut xattrs = acl::inherited(&parent.xattrs, true);
    acl::set_permissions(&mut xattrs, stat.permissions);
    Node {
        stat,
        xattrs: xattrs.into(),
        kind: NodeKind::Directory(BTreeMap::new()),
        implied: true,
    }
}

/// An error in unpacking a layer.
#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    /// It is not a readable tar.
    #[error(transparent)]
    Tar(#[from] TarError),
    /// An entry cannot be unpacked.
    #[error("entry `{name}` at byte {at} cannot be unpacked")]
    Entry {
        /// The entry's name.
        name: String,
        /// Position of its header in the uncompressed archive.
        at: u64,
        /// The cause.
        #[source]
        why: EntryError,
    },
}

/// The reason why an entry cannot be unpacked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    /// Its path cannot be resolved.
    #[error(transparent)]
    Path(#[from] PathError),
    /// A component of its name is too long.
    #[error("a part of its name is longer than 255 bytes")]
    NameTooLong,
    /// A name with a NUL byte.
    #[error("its name holds a NUL byte")]
    NameWithNul,
    /// The target of a symbolic link is empty or too long.
    #[error("the target of a symbolic link must have 1 to 4,095 bytes")]
    Target,
    /// A hard link to something that is not in this layer.
    #[error("it is a hard link to `{0}`, which this layer does not hold")]
    NoTarget(String),
    /// A hard link to a directory.
    #[error("it is a hard link to a directory")]
    DirectoryLink,
    /// A whiteout of the empty name, `.` or `..`.
    #[error("it is a whiteout without a usable name")]
    Whiteout,
    /// A duplicate whiteout, or a whiteout of an entry in the same layer.
    #[error("it is a duplicate whiteout, or a whiteout of an entry in the same layer")]
    WhiteoutOfOwn,
    /// An extended attribute that no Linux file system accepts.
    #[error(
        "it has an extended attribute without a name, with one of more than 255 bytes or a value of more than 65,535"
    )]
    Xattr,
    /// A type that containerd does not unpack.
    #[error("it has type `{0}`, which containerd does not unpack; write the archive in pax format without it")]
    Kind(char),
    /// A directory that is gone when its mtime is set at the end.
    #[error("it is a directory that a later entry removes")]
    Lost,
}

/// What an implied directory inherits from the lower layers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Implied {
    /// All attributes.
    All,
    /// Extended attributes only: the layer lists the directory after one of its entries.
    Xattrs {
        /// The first node created after the directory was listed.
        since: NodeId,
    },
}

/// The whiteout format of a layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Whiteouts {
    /// Names that begin with `.wh.`.
    Oci,
    /// Character devices 0:0 and the attribute `trusted.overlay.opaque`.
    Overlayfs,
    /// None: every entry is kept.
    None,
    /// An unpacked tar in an overlay mount: `.wh.` names, and character devices 0:0, which the mount hides too.
    Unpacked,
}

/// A layer's tree.
#[derive(Debug)]
pub struct Layer {
    /// The files, including whiteouts.
    pub tree: Tree,
    /// The whiteout format.
    pub whiteouts: Whiteouts,
    /// Directories that the layer uses without listing them first.
    pub implied: BTreeMap<NodeId, Implied>,
    /// Regular files by body number. A replaced file is no longer reachable from the root.
    pub bodies: Vec<NodeId>,
    pub(crate) history: History,
}

impl Layer {
    /// Wraps a tree that was not read from a tar.
    pub(crate) fn of_tree(tree: Tree, whiteouts: Whiteouts) -> Self {
        Self {
            tree,
            whiteouts,
            implied: BTreeMap::new(),
            bodies: Vec::new(),
            history: History::default(),
        }
    }

    /// Loads the tree of a bootstrap. Its files refer to blobs by their index in that bootstrap.
    pub(crate) fn of_image<B: AsRef<[u8]>>(image: &Bootstrap<B>) -> Result<Self, FormatError> {
        let mut layer = Self::of_tree(Tree::read(image)?, Whiteouts::Unpacked);
        for id in nodes(&layer.tree) {
            let node = layer.tree.node_mut(id);
            if node.xattrs.remove(OsStr::new(IMPLIED_XATTR)).is_some() && matches!(node.kind, NodeKind::Directory(_)) {
                layer.implied.insert(id, Implied::All);
            }
        }
        Ok(layer)
    }

    /// Marks implied directories, for the layer's own bootstrap.
    pub(crate) fn mark_implied(&mut self) {
        for (&id, &how) in &self.implied {
            if how == Implied::All {
                self.tree.node_mut(id).xattrs.insert(IMPLIED_XATTR.into(), Vec::new());
            }
        }
    }

    /// Returns whether [`Self::of_image`] restores all that a merge needs. A bootstrap lacks the order of a tar's
    /// entries, on which the attributes of implied directories can depend.
    pub(crate) fn fits_bootstrap(&self) -> bool {
        self.implied.is_empty()
            || self.implied.values().all(|&how| how == Implied::All) && self.history == History::default()
    }

    /// Appends a chunk to the file with this body. Ignores bodies without a file, such as that of an entry named `.`.
    pub(crate) fn place_chunk(&mut self, body: BodyId, chunk: ChunkRef) {
        let Some(&id) = self.bodies.get(body.0) else { return };
        if let NodeKind::Regular { chunks, .. } = &mut self.tree.node_mut(id).kind {
            chunks.push(chunk);
        }
    }

    /// Removes the marks of [`Self::mark_implied`].
    pub(crate) fn unmark_implied(&mut self) {
        for &id in self.implied.keys() {
            self.tree.node_mut(id).xattrs.remove(OsStr::new(IMPLIED_XATTR));
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
