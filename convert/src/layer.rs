//! One layer: the entries of a tar put one after the other into a tree.
//!
//! The tree is what the directory would be into which containerd unpacks this layer alone, whiteouts included, because
//! an image must show the same files whichever snapshotter serves it. That is why a name whose directories
//! are links lands behind the links, why a later entry replaces an earlier one of the same name, why `..` stops
//! at the root, and why an entry that containerd cannot unpack is refused here too, by name and position.
//!
//! Whiteouts stay in the tree as empty files named `.wh.*`; [`crate::overlay`] acts on them. Directories that the tar does not
//! list but needs are *implied*: they are in the tree with mode 0755 and remembered in [`Layer::implied`], for they
//! take the attributes of the same directory in the layers below.

use std::collections::BTreeMap;
use std::ffi::OsStr;

use nydus_rafs::tree::ChunkRef;
use nydus_rafs::{Bootstrap, FormatError, Node, NodeId, NodeKind, Stat, Tree};

use crate::layer::making::Making;
use crate::path::PathError;
use crate::tar::TarError;

pub(crate) mod acl;
mod builder;
pub mod estargz;
pub(crate) mod making;
pub mod reference;
pub mod stream;

pub use builder::LayerBuilder;

/// Marks an implied directory in the bootstrap of a single layer, so that a later merge can tell.
pub(crate) const IMPLIED_XATTR: &str = "trusted.nydus.implied";

/// How strict the rules are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rules {
    /// The lowest layer of an image: a whiteout removes what the layer itself brought so far.
    Lowest,
    /// A layer with others below.
    Upper,
    /// A tar on its own: everything that can be kept is kept, attributes that containerd drops too.
    Alone,
}

/// Returns what a directory is that nobody lists, where it is made in another. As the kernel has it, that one's group is handed
/// down if its set-group-ID bit is set, and so is its default access control list; the bit itself is not, for containerd
/// sets the permissions.
pub(crate) fn made_in(parent: &Node) -> Node {
    let gid = if parent.stat.permissions & 0o2000 != 0 { parent.stat.gid } else { 0 };
    let stat = Stat { permissions: 0o755, gid, ..Stat::default() };
    let mut xattrs = acl::inherited(&parent.xattrs, true);
    acl::set_permissions(&mut xattrs, stat.permissions);
    Node { stat, xattrs: xattrs.into(), kind: NodeKind::Directory(BTreeMap::new()), implied: true }
}

/// Why a layer cannot be unpacked.
#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    /// It is not a readable tar.
    #[error(transparent)]
    Tar(#[from] TarError),
    /// One of its entries has no place.
    #[error("entry `{name}` at byte {at} cannot be unpacked")]
    Entry {
        /// The entry's name.
        name: String,
        /// Position of its header in the uncompressed archive.
        at: u64,
        /// What is wrong.
        #[source]
        why: Refusal,
    },
}

/// What is wrong with an entry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Its path leads nowhere.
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
    /// A whiteout of nothing, of `.` or of `..`.
    #[error("it is a whiteout without a usable name")]
    Whiteout,
    /// A whiteout of what the same layer brings, or a second one.
    #[error("it is a duplicate whiteout, or a whiteout of an entry in the same layer")]
    WhiteoutOfOwn,
    /// An extended attribute that no Linux file system takes.
    #[error(
        "it has an extended attribute without a name, with one of more than 255 bytes or a value of more than 65,535"
    )]
    Xattr,
    /// A type that containerd does not unpack.
    #[error("it has type `{0}`, which containerd does not unpack; write the archive in pax format without it")]
    Kind(char),
    /// A directory whose time cannot be set at the end.
    #[error("it is a directory that a later entry removes")]
    Lost,
}

/// How much of an implied directory comes from below.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Implied {
    /// Everything.
    All,
    /// Extended attributes only: the layer listed the directory after something in it.
    Xattrs {
        /// The first node that was made after that.
        since: NodeId,
    },
}

/// Which entries of a layer are whiteouts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Whiteouts {
    /// Names that begin with `.wh.`.
    Oci,
    /// Character devices 0:0 and the attribute `trusted.overlay.opaque`.
    Overlayfs,
    /// None: every entry is kept.
    None,
    /// Those of an unpacked tar in an overlay mount: the tar's are names, but the mount hides such devices as well.
    Unpacked,
}

/// A layer's tree.
#[derive(Debug)]
pub struct Layer {
    /// The files, whiteouts among them.
    pub tree: Tree,
    /// Which of them are whiteouts.
    pub whiteouts: Whiteouts,
    /// Directories that the layer needs and does not (or not first) list.
    pub implied: BTreeMap<NodeId, Implied>,
    /// Regular files by the number of their body; one that was replaced has no name any more.
    pub bodies: Vec<NodeId>,
    /// What the tree does not tell of how it came to be.
    pub(crate) making: Making,
}

impl Layer {
    /// Takes the tree of a layer's or image's own bootstrap; its files refer to blobs by their place in the image.
    ///
    /// # Errors
    ///
    /// If the bootstrap is damaged.
    pub fn of_image<B: AsRef<[u8]>>(image: &Bootstrap<B>) -> Result<Self, FormatError> {
        let mut layer = Self {
            tree: Tree::read(image)?,
            whiteouts: Whiteouts::Unpacked,
            implied: BTreeMap::new(),
            bodies: Vec::new(),
            making: Making::default(),
        };
        for id in crate::bootstrap::nodes(&layer.tree) {
            let node = layer.tree.node_mut(id);
            if node.xattrs.remove(OsStr::new(IMPLIED_XATTR)).is_some() && matches!(node.kind, NodeKind::Directory(_)) {
                layer.implied.insert(id, Implied::All);
            }
        }
        Ok(layer)
    }

    /// Marks implied directories, for the layer's own bootstrap.
    pub fn mark_implied(&mut self) {
        for (&id, &how) in &self.implied {
            if how == Implied::All {
                self.tree.node_mut(id).xattrs.insert(IMPLIED_XATTR.into(), Vec::new());
            }
        }
    }

    /// Gives the file that holds body `body` its next chunk. There is none for what only calls itself a file: `.`, say.
    pub(crate) fn place_chunk(&mut self, body: BodyId, chunk: ChunkRef) {
        let Some(&id) = self.bodies.get(body.0) else { return };
        if let NodeKind::Regular { chunks, .. } = &mut self.tree.node_mut(id).kind {
            chunks.push(chunk);
        }
    }

    /// Takes the marks away again.
    pub fn unmark_implied(&mut self) {
        for &id in self.implied.keys() {
            self.tree.node_mut(id).xattrs.remove(OsStr::new(IMPLIED_XATTR));
        }
    }
}

/// The number of a file body in its layer, counted from 0 in the order of the tar.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct BodyId(pub usize);

#[cfg(test)]
pub(crate) mod tests;
