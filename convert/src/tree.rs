//! Traversals of a tree.

use std::collections::{BTreeMap, HashSet};

use nydus_rafs::tree::ChunkRef;
use nydus_rafs::{NodeId, NodeKind, Tree};

/// Returns every node that is reachable from the root, once.
pub(crate) fn nodes(tree: &Tree) -> Vec<NodeId> {
    let mut found = vec![Tree::ROOT];
    let mut seen = HashSet::from([Tree::ROOT]);
    let mut next = 0;
    while let Some(&id) = found.get(next) {
        next += 1;
        if let NodeKind::Directory(children) = &tree.node(id).kind {
            found.extend(children.values().copied().filter(|child| seen.insert(*child)));
        }
    }
    found
}

/// Visits every chunk reference of the files that are reachable from the root.
pub(crate) fn update_chunks(tree: &mut Tree, mut update: impl FnMut(&mut ChunkRef)) {
    for id in nodes(tree) {
        if let NodeKind::Regular { chunks, .. } = &mut tree.node_mut(id).kind {
            chunks.iter_mut().for_each(&mut update);
        }
    }
}

/// Returns the number of names of each node, indexed by node.
pub(crate) fn count_names(tree: &Tree) -> Vec<u32> {
    let mut names = vec![0; tree.len()];
    let mut open = vec![Tree::ROOT];
    while let Some(dir) = open.pop() {
        for &child in tree.children(dir).into_iter().flat_map(BTreeMap::values) {
            names[child.0] += 1;
            if let NodeKind::Directory(_) = tree.node(child).kind {
                open.push(child);
            }
        }
    }
    names
}
