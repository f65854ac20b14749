//! Merges layers into the tree that an overlay mount would show.
//!
//! Layers are applied from the lowest up. A whiteout removes a name, an opaque directory hides the lower entries, a
//! directory over a directory replaces the attributes and adds its entries, and anything else replaces the lower entry.
//! Two rules follow the implementations rather than the OCI specification: an opaque *root* hides nothing (the kernel
//! merges the roots of all layers), and the root is 0755 and owned by root (its tar entry is not unpacked).
//!
//! As in an overlay mount, a hard-linked file keeps its link count when an upper layer hides some of its names.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use nydus_rafs::tree::Name;
use nydus_rafs::{Node, NodeId, NodeKind, Stat, Tree};

use crate::layer::{Layer, Whiteouts};
use crate::pack::BodyDigest;
use crate::path::{OPAQUE, PathError, WHITEOUT};
use crate::tree::{count_names, nodes};

mod changes;
mod implied;

/// The content digest of each regular file, indexed by node.
pub(crate) type Contents<'b> = Vec<Option<&'b [u8; 16]>>;

/// The tree of an image, with the origin of each regular file's bytes.
#[derive(Debug)]
pub(crate) struct Merged {
    /// The files. A chunk's blob number is the index of its layer; the dictionary's blobs follow the layers.
    pub tree: Tree,
    /// The node of each body, by layer. A hidden file is no longer reachable from the root.
    pub bodies: Vec<Vec<NodeId>>,
}

impl Merged {
    /// Returns the content digest of each node, given the digests of each layer's bodies.
    pub(crate) fn contents<'b>(&self, bodies: &'b [Vec<BodyDigest>]) -> Contents<'b> {
        let mut contents = vec![None; self.tree.len()];
        for (nodes, digests) in self.bodies.iter().zip(bodies) {
            for (&node, digest) in nodes.iter().zip(digests).filter(|&(&node, _)| node != Tree::ROOT) {
                contents[node.0] = digest.as_ref();
            }
        }
        contents
    }
}

/// An implied directory that cannot be resolved in a lower layer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "layer {layer} (counted from 0) needs the directory `{path}` without listing it, and it cannot be looked \
     up in layer {below}"
)]
pub(crate) struct MergeError {
    /// The upper layer.
    pub layer: usize,
    /// The directory.
    pub path: String,
    /// The lower layer in which the path cannot be resolved.
    pub below: usize,
    /// The cause.
    #[source]
    pub source: PathError,
}

/// Merges `layers`, lowest first.
///
/// # Errors
///
/// If the path of an implied directory crosses a non-directory in a lower layer. containerd fails there too. Listing
/// the directory in its layer avoids the error.
pub(crate) fn merge(layers: Vec<Layer>) -> Result<Merged, MergeError> {
    merge_above(layers, 0)
}

/// The same, but the tree has only what overlayfs needs above the lowest `base` layers.
pub(crate) fn merge_above(mut layers: Vec<Layer>, base: usize) -> Result<Merged, MergeError> {
    if let Some(lowest) = layers.first_mut() {
        drop_whiteouts(lowest);
    }

    // A directory that a layer implies but does not list takes its attributes from the layers below.
    for at in 1..layers.len() {
        let (below, rest) = layers.split_at_mut(at);
        implied::inherit(below, &mut rest[0], at)?;
    }

    let mut links = HashMap::new();
    let count = layers.len();
    let mut layers = layers.into_iter();
    let mut merged = match layers.next() {
        Some(lowest) => from_lowest(lowest, count, &mut links),
        None => Merged {
            tree: Tree::new(Stat::with_permissions(0o755)),
            bodies: Vec::new(),
        },
    };
    let mut below = None;
    for (index, layer) in (1..).zip(layers) {
        if index == base {
            below = Some(merged.tree.clone());
        }
        let mut tree = layer.tree;
        let mut bodies = layer.bodies;

        // The root gets the time of the highest layer that has one for it.
        let Stat { mtime, mtime_nsec, .. } = tree.node(Tree::ROOT).stat;
        if (mtime, mtime_nsec) != (0, 0) {
            let stat = &mut merged.tree.node_mut(Tree::ROOT).stat;
            stat.mtime = mtime;
            stat.mtime_nsec = mtime_nsec;
        }

        // The layer's nodes move into the merged tree, which shifts their IDs by `offset`.
        let names = count_names(&tree);
        for node in tree.nodes_mut() {
            renumber_blobs_and_hide_xattrs(node, index, count);
        }
        let offset = merged.tree.append(tree);
        links.extend(
            (0..)
                .zip(names)
                .filter(|&(_, names)| names > 1)
                .map(|(id, names)| (NodeId(offset + id), names)),
        );
        for id in bodies.iter_mut().filter(|id| **id != Tree::ROOT) {
            id.0 += offset;
        }
        merged.bodies.push(bodies);
        Merger {
            tree: &mut merged.tree,
            whiteouts: layer.whiteouts,
        }
        .apply(NodeId(offset), Tree::ROOT, true);
    }

    // A hard link that an upper layer hides still counts in the link count of its file.
    let names = count_names(&merged.tree);
    for (id, links) in links {
        // A merged image, as the lowest layer, may have hidden some already.
        let hidden = &mut merged.tree.node_mut(id).stat.hidden_links;
        *hidden = hidden.saturating_add(links.saturating_sub(names[id.0]));
    }
    if let Some(below) = below {
        changes::keep(&mut merged.tree, &below);
    }
    Ok(merged)
}

/// Makes the lowest layer the base tree, and records the link counts of its hard-linked files in `links`.
fn from_lowest(lowest: Layer, count: usize, links: &mut HashMap<NodeId, u32>) -> Merged {
    let Layer { mut tree, bodies, .. } = lowest;
    links.extend(
        (0..)
            .zip(count_names(&tree))
            .filter(|&(_, names)| names > 1)
            .map(|(id, names)| (NodeId(id), names)),
    );
    for node in tree.nodes_mut() {
        renumber_blobs_and_hide_xattrs(node, 0, count);
    }

    // The root's tar entry is not unpacked, so in a container it has mode 0755 and belongs to root.
    let root = tree.node_mut(Tree::ROOT);
    let Stat { mtime, mtime_nsec, .. } = root.stat;
    root.stat = Stat {
        permissions: 0o755,
        mtime,
        mtime_nsec,
        ..Stat::default()
    };
    root.xattrs.clear();
    root.implied = true;
    Merged {
        tree,
        bodies: vec![bodies],
    }
}

/// Prepares a node of layer `index`, of `count` layers, for the merged tree.
fn renumber_blobs_and_hide_xattrs(node: &mut Node, index: usize, count: usize) {
    node.implied = false;
    if !node.xattrs.is_empty() {
        // An overlay mount hides these.
        node.xattrs
            .retain(|name, _| !name.as_bytes().starts_with(b"trusted.overlay."));
    }
    renumber(&mut node.kind, index, count);
}

/// Converts the blob numbers of a file in layer `index`, of `count` layers, to those of [`Merged`].
fn renumber(kind: &mut NodeKind, index: usize, count: usize) {
    if let NodeKind::Regular { chunks, .. } = kind {
        for chunk in chunks {
            let blob = chunk
                .blob
                .checked_sub(1)
                .map_or(index, |known| count + usize::from(known));
            chunk.blob = u16::try_from(blob).unwrap_or(u16::MAX);
        }
    }
}

/// Removes the whiteouts of the lowest layer, where they have nothing to hide.
fn drop_whiteouts(layer: &mut Layer) {
    let tree = &mut layer.tree;
    let whiteouts = layer.whiteouts;
    for dir in nodes(tree) {
        let Some(children) = tree.children(dir) else { continue };
        let hiding = children
            .iter()
            .filter(|&(name, &id)| hidden(name, tree.node(id), whiteouts).is_some());
        let names: Vec<Name> = hiding.map(|(name, _)| name.clone()).collect();
        if let NodeKind::Directory(children) = &mut tree.node_mut(dir).kind {
            children.retain(|name, _| !names.contains(name));
        }
    }
}

/// Applies a layer whose nodes were already appended to the tree.
struct Merger<'m> {
    tree: &'m mut Tree,
    whiteouts: Whiteouts,
}

impl Merger<'_> {
    /// Applies the layer's directory `upper` to the image's directory `lower`.
    fn apply(&mut self, upper: NodeId, lower: NodeId, root: bool) {
        let entries = std::mem::take(self.children(upper));
        let opaque = self.whiteouts != Whiteouts::None && entries.contains_key(OsStr::from_bytes(OPAQUE));

        // An opaque directory hides the lower entries, except at the root, which the kernel always merges.
        if !root && opaque {
            self.children(lower).clear();
        }

        // Whiteouts go first, so that they remove only entries of lower layers.
        for (name, &id) in &entries {
            if let Some(hidden) = hidden(name, self.tree.node(id), self.whiteouts) {
                self.children(lower).remove(hidden);
            }
        }

        // A directory over a directory replaces the attributes and adds its entries. Anything else replaces the lower
        // entry.
        for (name, id) in entries {
            if hidden(&name, self.tree.node(id), self.whiteouts).is_some() {
                continue;
            }
            if self.tree.children(id).is_some() {
                let existing = self.children(lower).get(&name).copied();
                if let Some(existing) = existing.filter(|&existing| self.tree.children(existing).is_some()) {
                    let Node { stat, xattrs, .. } = self.tree.node_mut(id);
                    let stat = std::mem::take(stat);
                    let xattrs = std::mem::take(xattrs);
                    let node = self.tree.node_mut(existing);
                    node.stat = stat;
                    node.xattrs = xattrs;
                    self.apply(id, existing, false);
                    continue;
                }
                self.strip_whiteouts(id);
            }
            self.children(lower).insert(name, id);
        }
    }

    /// Removes the whiteouts from a directory that has no lower counterpart.
    fn strip_whiteouts(&mut self, dir: NodeId) {
        let mut entries = std::mem::take(self.children(dir));
        entries.retain(|name, &mut id| hidden(name, self.tree.node(id), self.whiteouts).is_none());
        for &id in entries.values() {
            if self.tree.children(id).is_some() {
                self.strip_whiteouts(id);
            }
        }
        *self.children(dir) = entries;
    }

    fn children(&mut self, dir: NodeId) -> &mut BTreeMap<Name, NodeId> {
        match &mut self.tree.node_mut(dir).kind {
            NodeKind::Directory(children) => children,
            _ => unreachable!("only directories are laid upon"),
        }
    }
}

/// Returns the name that a whiteout hides, an empty name for an opaque marker, and `None` for other entries.
fn hidden<'n>(name: &'n OsStr, node: &Node, whiteouts: Whiteouts) -> Option<&'n OsStr> {
    let by_device = matches!(whiteouts, Whiteouts::Overlayfs | Whiteouts::Unpacked);
    let by_name = matches!(whiteouts, Whiteouts::Oci | Whiteouts::Unpacked);
    match node.kind {
        NodeKind::Directory(_) => None,
        NodeKind::CharDevice(0) if by_device => Some(name),
        // The directory reader converts overlayfs's opaque xattr to this name.
        _ if name.as_bytes() == OPAQUE && whiteouts != Whiteouts::None => Some(OsStr::new("")),
        _ if by_name => name.as_bytes().strip_prefix(WHITEOUT).map(OsStr::from_bytes),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
