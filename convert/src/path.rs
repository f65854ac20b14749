//! Path resolution inside a tree.
//!
//! A path never leaves the root: `..` stops there, and symbolic links are followed inside the tree. Links are resolved
//! as in containerd: all links of a path are replaced by their targets, `..` is removed lexically, and this repeats
//! until no link is left.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};

use nydus_rafs::{NodeId, NodeKind, Tree};

/// A path as its components, from the root.
pub(crate) type Parts = Vec<OsString>;

/// The limit of symbolic links in one path.
const MAX_SYMLINKS: usize = 255;

/// An error in resolving a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    /// A loop of symbolic links.
    #[error("its path leads through more than 255 symbolic links")]
    TooManyLinks,
    /// A parent is not a directory.
    #[error("its path leads through something that is not a directory")]
    NotADirectory,
}

/// Splits a path into components, removing empty ones, `.` and `..` lexically. Never leaves the root.
pub(crate) fn clean(path: &[u8]) -> Parts {
    let mut parts = Parts::new();
    push_clean(&mut parts, path);
    parts
}

fn push_clean(parts: &mut Parts, path: &[u8]) {
    for part in path.split(|&byte| byte == b'/') {
        match part {
            b"" | b"." => {}
            b".." => {
                parts.pop();
            }
            part => parts.push(OsString::from_vec(part.to_vec())),
        }
    }
}

/// Resolves all symbolic links in `parts`, including the last component. Missing components are kept.
pub(crate) fn resolve(tree: &Tree, parts: Parts) -> Result<Parts, PathError> {
    let mut parts = parts;
    let mut walked = 0;

    // A link's target may contain further links, so the passes repeat until one finds none.
    loop {
        let before = walked;
        let mut out = Parts::new();
        for part in &parts {
            out.push(part.clone());
            match find(tree, &out) {
                PathLookup::Node(id) => {
                    if let NodeKind::Symlink(target) = &tree.node(id).kind {
                        walked += 1;
                        if walked > MAX_SYMLINKS {
                            return Err(PathError::TooManyLinks);
                        }
                        out.pop();
                        let target = target.as_bytes();
                        if target.starts_with(b"/") {
                            out.clear();
                        }
                        push_clean(&mut out, target);
                    }
                }
                PathLookup::Missing | PathLookup::BehindLink | PathLookup::Whiteout => {}
                PathLookup::NotADirectory => return Err(PathError::NotADirectory),
            }
        }
        parts = out;
        if walked == before {
            return Ok(parts);
        }
    }
}

/// The result of [`find`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PathLookup {
    Node(NodeId),
    Missing,
    Whiteout,
    /// A parent is a symbolic link.
    BehindLink,
    /// A parent is neither a directory nor a link.
    NotADirectory,
}

/// Looks up a path without following links.
pub(crate) fn find(tree: &Tree, parts: &[OsString]) -> PathLookup {
    let mut id = Tree::ROOT;
    for (at, part) in parts.iter().enumerate() {
        match &tree.node(id).kind {
            NodeKind::Directory(children) => match children.get(part.as_os_str()) {
                Some(&child) => id = child,
                // An unpacked whiteout is a device, so it can be found but not traversed.
                None if children.contains_key(whiteout_of(part).as_os_str()) => {
                    return if at + 1 == parts.len() {
                        PathLookup::Whiteout
                    } else {
                        PathLookup::NotADirectory
                    };
                }
                None => return PathLookup::Missing,
            },
            NodeKind::Symlink(_) => return PathLookup::BehindLink,
            _ => return PathLookup::NotADirectory,
        }
    }
    PathLookup::Node(id)
}

/// The prefix of the name of a whiteout.
pub(crate) const WHITEOUT: &[u8] = b".wh.";

/// The name of the entry that makes its directory opaque.
pub(crate) const OPAQUE: &[u8] = b".wh..wh..opq";

/// Returns the name of the whiteout that removes `name`.
pub(crate) fn whiteout_of(name: &OsStr) -> OsString {
    OsString::from_vec([WHITEOUT, name.as_bytes()].concat())
}

#[cfg(test)]
mod tests {

    use nydus_rafs::{Node, Stat};

    use super::*;

    fn text(parts: &Parts) -> String {
        parts.iter().map(|part| format!("/{}", part.display())).collect()
    }

    #[test]
    fn clean_stays_inside_root() {
        for (path, expected) in [
            ("../a", "/a"),
            ("/a/../../b", "/b"),
            ("./a//b/.", "/a/b"),
            ("..", ""),
            ("", ""),
            ("a/../b/c", "/b/c"),
        ] {
            assert_eq!(text(&clean(path.as_bytes())), expected, "{path}");
        }
    }

    #[test]
    fn resolve_follows_links_inside_root() {
        let mut tree = Tree::new(Stat::default());
        for (name, target) in [
            ("abs", "/etc"),
            ("up", "../../x"),
            ("loop", "loop"),
            ("twice", "abs/sub"),
        ] {
            let kind = NodeKind::Symlink(target.into());
            let id = tree.add(Node {
                stat: Stat::default(),
                xattrs: Default::default(),
                kind,
                implied: false,
            });
            let NodeKind::Directory(children) = &mut tree.node_mut(Tree::ROOT).kind else {
                unreachable!()
            };
            children.insert(name.into(), id);
        }
        let resolved = |path: &str| resolve(&tree, clean(path.as_bytes())).map(|parts| text(&parts));
        assert_eq!(resolved("abs/f"), Ok("/etc/f".into()));
        assert_eq!(resolved("up/f"), Ok("/x/f".into()));
        assert_eq!(resolved("twice/f"), Ok("/etc/sub/f".into()));
        assert_eq!(resolved("loop/f"), Err(PathError::TooManyLinks));
    }
}
