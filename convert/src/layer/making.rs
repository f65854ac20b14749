//! Records where and when the nodes of a layer were created, which the final tree does not show.
//!
//! A new node inherits the default ACL that its directory has *at that time*. An implied directory gets its ACL from the lower layers, so
//! inheritance is applied at merge time. By then a file may have gained or lost names, and its directory may have been listed with another
//! ACL.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};

use nydus_rafs::NodeId;

use super::acl;

/// Holds only the exceptions. Any other node was created in its current directory, whose default ACL did not change.
#[derive(Debug, Default)]
pub(crate) struct Making {
    /// The original directory of each hard-linked file.
    linked: BTreeMap<NodeId, NodeId>,
    /// For each directory that got a default ACL after its creation, the first node created after that.
    listed: BTreeMap<NodeId, NodeId>,
    /// Nodes with an explicit access ACL. The tree omits such an ACL if it is equivalent to the mode.
    settled: BTreeSet<NodeId>,
    /// Nodes that got the mtime of a listed directory that once had their path.
    timed: BTreeSet<NodeId>,
}

impl Making {
    /// Records a hard link to `file`, whose existing name is in `dir`.
    pub(crate) fn link(&mut self, file: NodeId, dir: NodeId) {
        self.linked.entry(file).or_insert(dir);
    }

    /// Records that the existing `dir` gets a default ACL. `next` is the next node to be created.
    pub(crate) fn list(&mut self, dir: NodeId, next: NodeId) {
        self.listed.entry(dir).or_insert(next);
    }

    /// Records whether an entry sets an access ACL on `node`.
    pub(crate) fn give(&mut self, node: NodeId, xattrs: &BTreeMap<OsString, Vec<u8>>) {
        if xattrs.contains_key(OsStr::new(acl::ACCESS)) {
            self.settled.insert(node);
        }
    }

    pub(crate) fn is_settled(&self, node: NodeId) -> bool {
        self.settled.contains(&node)
    }

    /// Records that `node` got the mtime of a listed directory.
    pub(crate) fn time(&mut self, node: NodeId) {
        self.timed.insert(node);
    }

    pub(crate) fn is_timed(&self, node: NodeId) -> bool {
        self.timed.contains(&node)
    }

    pub(crate) fn was_listed(&self, dir: NodeId) -> bool {
        self.listed.contains_key(&dir)
    }

    /// Returns the nodes created in `dir` before it got its own default ACL. `names` are its current children.
    pub(crate) fn made_in(&self, dir: NodeId, names: impl Iterator<Item = NodeId>) -> Vec<NodeId> {
        let strangers = self.linked.iter().filter(|&(_, &made)| made == dir).map(|(&file, _)| file);
        let own = names.filter(|file| !self.linked.contains_key(file));
        let until = self.listed.get(&dir);
        own.chain(strangers).filter(|made| until.is_none_or(|until| made < until)).collect()
    }
}
