//! Records where and when the nodes of a layer were created, which the final tree does not show.
//!
//! A new node inherits the default ACL that its directory has *at that time*. An implied directory gets its ACL from
//! the lower layers, so inheritance is applied at merge time. By then a file may have gained or lost names, and its
//! directory may have been listed with another ACL.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};

use nydus_rafs::NodeId;

use super::acl;

/// Holds only the exceptions. Any other node was created in its current directory, whose default ACL did not change.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct History {
    /// The original directory of each hard-linked file.
    origin_dirs: BTreeMap<NodeId, NodeId>,
    /// For each directory that got a default ACL after its creation, the first node created after that.
    late_default_acls: BTreeMap<NodeId, NodeId>,
    /// Nodes with an explicit access ACL. The tree omits such an ACL if it is equivalent to the mode.
    explicit_acls: BTreeSet<NodeId>,
    /// Nodes that got the mtime of a listed directory that once had their path.
    explicit_mtimes: BTreeSet<NodeId>,
}

impl History {
    /// Records a hard link to `file`, whose existing name is in `dir`.
    pub(crate) fn record_link(&mut self, file: NodeId, dir: NodeId) {
        self.origin_dirs.entry(file).or_insert(dir);
    }

    /// Records that the existing `dir` gets a default ACL. `next` is the next node to be created.
    pub(crate) fn record_default_acl(&mut self, dir: NodeId, next: NodeId) {
        self.late_default_acls.entry(dir).or_insert(next);
    }

    /// Records whether an entry sets an access ACL on `node`.
    pub(crate) fn record_xattrs(&mut self, node: NodeId, xattrs: &BTreeMap<OsString, Vec<u8>>) {
        if xattrs.contains_key(OsStr::new(acl::ACCESS)) {
            self.explicit_acls.insert(node);
        }
    }

    pub(crate) fn has_explicit_acl(&self, node: NodeId) -> bool {
        self.explicit_acls.contains(&node)
    }

    /// Records that `node` got the mtime of a listed directory.
    pub(crate) fn record_mtime(&mut self, node: NodeId) {
        self.explicit_mtimes.insert(node);
    }

    pub(crate) fn has_explicit_mtime(&self, node: NodeId) -> bool {
        self.explicit_mtimes.contains(&node)
    }

    pub(crate) fn has_late_default_acl(&self, dir: NodeId) -> bool {
        self.late_default_acls.contains_key(&dir)
    }

    /// Returns the nodes created in `dir` before it got its own default ACL. `names` are its current children.
    pub(crate) fn created_in(&self, dir: NodeId, names: impl Iterator<Item = NodeId>) -> Vec<NodeId> {
        let linked_away = self
            .origin_dirs
            .iter()
            .filter(|&(_, &created)| created == dir)
            .map(|(&file, _)| file);
        let own = names.filter(|file| !self.origin_dirs.contains_key(file));
        let until = self.late_default_acls.get(&dir);
        own.chain(linked_away)
            .filter(|created| until.is_none_or(|until| created < until))
            .collect()
    }
}
