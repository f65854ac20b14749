//! Reduces a merged tree to what differs from its lowest layers, so that overlayfs can stack it on those.

use std::collections::BTreeMap;

use nydus_rafs::tree::Name;
use nydus_rafs::{Node, NodeId, NodeKind, Stat, Tree};

/// Removes from `tree` what `base` shows anyway, and adds a whiteout for each name that `base` alone has. `base` is an
/// earlier state of `tree`, so an unchanged file has the same ID in both.
///
/// An opaque directory gets a whiteout for each name too. Its attribute would need a mount that serves attributes.
pub(super) fn keep(tree: &mut Tree, base: &Tree) {
    // The directories that both have. Each comes after its parent.
    let mut common = vec![(Tree::ROOT, Tree::ROOT)];
    let mut next = 0;
    while let Some(&(directory, below)) = common.get(next) {
        for (name, &child) in tree.children(directory).into_iter().flatten() {
            let twin = base.children(below).and_then(|children| children.get(name));
            let are_directories = |twin: &&NodeId| tree.children(child).and(base.children(**twin)).is_some();
            common.extend(twin.filter(are_directories).map(|twin| (child, *twin)));
        }
        next += 1;
    }

    for (directory, below) in common.into_iter().rev() {
        let mut entries = tree.children(directory).cloned().unwrap_or_default();
        let lower = base.children(below).expect("it is a directory");
        let hidden = Vec::from_iter(lower.keys().filter(|name| !entries.contains_key(*name)).cloned());
        entries.retain(|name, id| !lower.get(name).is_some_and(|twin| adds_nothing(tree, *id, base, *twin)));
        add_whiteouts(tree, &mut entries, hidden);
        tree.node_mut(directory).kind = NodeKind::Directory(entries);
    }
}

/// Whether `id` can be left out above `twin`. A directory has already been reduced.
fn adds_nothing(tree: &Tree, id: NodeId, base: &Tree, twin: NodeId) -> bool {
    let Some((entries, _)) = tree.children(id).zip(base.children(twin)) else {
        return id == twin;
    };
    let own = tree.node(id);
    let lower = base.node(twin);
    entries.is_empty() && own.stat == lower.stat && own.xattrs == lower.xattrs
}

fn add_whiteouts(tree: &mut Tree, entries: &mut BTreeMap<Name, NodeId>, names: Vec<Name>) {
    for name in names {
        entries.insert(name, tree.add(Node::new(Stat::default(), NodeKind::CharDevice(0))));
    }
}
