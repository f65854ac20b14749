//! Implied directories, which a layer uses without listing them first.
//!
//! They inherit the attributes, except `trusted.*`, of the same directory in the nearest lower layer that has it,
//! following symbolic links within that layer. Otherwise they belong to root, or to the group of a setgid parent. An
//! inherited default ACL also applies to what the layer created in the directory.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use nydus_rafs::{Node, NodeId, NodeKind, Stat, Tree};

use super::MergeError;
use crate::layer::{Implied, Layer, acl, implied_dir};
use crate::path::{self, Parts, PathError, PathLookup};

/// Gives the directories that the tar of `layer` uses before listing them, if it ever does, their attributes from the
/// layers `below`, which are ordered lowest first.
pub(super) fn inherit(below: &[Layer], layer: &mut Layer, number: usize) -> Result<(), MergeError> {
    if layer.implied.is_empty() {
        return Ok(());
    }

    let mut dirs = Vec::new();
    collect(layer, Tree::ROOT, &mut Parts::new(), &mut dirs);

    // This keeps the state that directories had before the layer listed them.
    let mut before = BTreeMap::new();
    for ImpliedDir { id, parent, how, parts } in dirs {
        let found = lookup_below(below, &parts, number)?;
        // A new directory inherits from its parent. If that was implied too at the time, its state is known only here,
        // so the inheritance is redone from `above`.
        let above = match layer.implied.get(&parent) {
            Some(Implied::All) => Some(layer.tree.node(parent)),
            Some(Implied::Xattrs { since }) if id < *since => before.get(&parent),
            _ => None,
        };
        let created = match (found, above) {
            (Lookup::Directory(stat, xattrs), above) => {
                let mut created = implied_dir(above.unwrap_or_else(|| layer.tree.node(parent)));
                acl::set_permissions(&mut created.xattrs, stat.permissions);
                created.stat = stat;
                created.xattrs.extend(xattrs);
                Some(created)
            }
            (_, above) => above.map(implied_dir),
        };

        // A directory that the layer never lists takes all attributes. One that it lists later only gains extended
        // attributes.
        let default_acl = |node: &Node| node.xattrs.get(OsStr::new(acl::DEFAULT)).cloned();
        let default = match created {
            Some(created) => {
                let default = default_acl(&created);
                let explicit_acl = layer.history.has_explicit_acl(id);
                let explicit_mtime = layer.history.has_explicit_mtime(id);
                let node = layer.tree.node_mut(id);
                if how == Implied::All {
                    let Stat { mtime, mtime_nsec, .. } = if explicit_mtime {
                        node.stat.clone()
                    } else {
                        created.stat.clone()
                    };
                    node.stat = Stat {
                        mtime,
                        mtime_nsec,
                        ..created.stat
                    };
                    node.xattrs = created.xattrs;
                } else {
                    for (name, value) in created
                        .xattrs
                        .iter()
                        .filter(|(name, _)| !(explicit_acl && *name == acl::ACCESS))
                    {
                        node.xattrs.entry(name.clone()).or_insert_with(|| value.clone());
                    }
                    acl::set_permissions(&mut node.xattrs, node.stat.permissions);
                    before.insert(id, created);
                }
                default
            }
            // A default ACL that was set later does not apply to what the directory held by then.
            None if layer.history.has_late_default_acl(id) => None,
            None => default_acl(layer.tree.node(id)),
        };
        if let Some(default) = default {
            propagate_acl(layer, id, &default);
        }
    }
    Ok(())
}

/// Looks a directory of layer `number` up in the layers `below`. The highest one in which it is not missing decides.
fn lookup_below(below: &[Layer], parts: &Parts, number: usize) -> Result<Lookup, MergeError> {
    for (at, lower) in below.iter().enumerate().rev() {
        let found = lookup(lower, parts).map_err(|source| MergeError {
            layer: number,
            path: parts.iter().map(|part| format!("/{}", part.display())).collect(),
            below: at,
            source,
        })?;
        if !matches!(found, Lookup::Missing) {
            return Ok(found);
        }
    }
    Ok(Lookup::Missing)
}

/// Recursively applies an inherited default ACL to the nodes that the layer created in `dir`.
fn propagate_acl(layer: &mut Layer, dir: NodeId, default: &[u8]) {
    let Layer {
        tree, implied, history, ..
    } = layer;
    let names = tree.children(dir).into_iter().flat_map(BTreeMap::values).copied();
    let mut subdirs = Vec::new();
    for created in history.created_in(dir, names) {
        let node = tree.node_mut(created);
        if let NodeKind::Symlink(_) = node.kind {
            continue;
        }
        // An access ACL from the node's own tar entry overrides the inherited one.
        if !history.has_explicit_acl(created) {
            node.xattrs
                .entry(acl::ACCESS.into())
                .or_insert_with(|| default.to_vec());
            acl::set_permissions(&mut node.xattrs, node.stat.permissions);
        }
        if let NodeKind::Directory(_) = node.kind {
            let own = node.xattrs.contains_key(OsStr::new(acl::DEFAULT));
            if !own {
                node.xattrs.insert(acl::DEFAULT.into(), default.to_vec());
            }
            // A subdirectory passes the ACL on until it gets its own. `inherit` handles implied directories itself.
            if (!own || history.has_late_default_acl(created)) && !implied.contains_key(&created) {
                subdirs.push(created);
            }
        }
    }
    for subdir in subdirs {
        propagate_acl(layer, subdir, default);
    }
}

struct ImpliedDir {
    id: NodeId,
    parent: NodeId,
    how: Implied,
    parts: Parts,
}

/// Collects the implied directories below `parent`, parents first.
///
/// Each is noted by its parent's call. Rust 1.95 miscompiles a recursion that passes both on: with optimisation, it
/// takes every parent for the root.
fn collect(layer: &Layer, parent: NodeId, parts: &mut Parts, dirs: &mut Vec<ImpliedDir>) {
    for (name, &id) in layer.tree.children(parent).into_iter().flatten() {
        if layer.tree.children(id).is_none() {
            continue;
        }
        parts.push((**name).to_owned());
        if let Some(&how) = layer.implied.get(&id) {
            dirs.push(ImpliedDir {
                id,
                parent,
                how,
                parts: parts.clone(),
            });
        }
        collect(layer, id, parts, dirs);
        parts.pop();
    }
}

/// The result of looking up a path in a lower layer.
enum Lookup {
    Missing,
    /// A whiteout or non-directory, from which nothing is inherited.
    Replaced,
    Directory(Stat, BTreeMap<OsString, Vec<u8>>),
}

fn lookup(lower: &Layer, parts: &Parts) -> Result<Lookup, PathError> {
    let parts = path::resolve(&lower.tree, parts.clone())?;
    let id = match path::find(&lower.tree, &parts) {
        PathLookup::Node(id) => id,
        PathLookup::Missing | PathLookup::BehindLink => return Ok(Lookup::Missing),
        PathLookup::Whiteout => return Ok(Lookup::Replaced),
        PathLookup::NotADirectory => return Err(PathError::NotADirectory),
    };
    let node = lower.tree.node(id);
    let NodeKind::Directory(_) = node.kind else {
        return Ok(Lookup::Replaced);
    };
    let kept = node
        .xattrs
        .iter()
        .filter(|(name, _)| !name.as_bytes().starts_with(b"trusted."));
    Ok(Lookup::Directory(
        node.stat.clone(),
        kept.map(|(name, value)| (name.clone(), value.clone())).collect(),
    ))
}
