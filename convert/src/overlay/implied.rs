//! Implied directories, which a layer uses without listing them first.
//!
//! They inherit the attributes, except `trusted.*`, of the same directory in the nearest lower layer that has it, following symbolic links
//! within that layer. Otherwise they belong to root, or to the group of a setgid parent. An inherited default ACL also applies to what the
//! layer created in the directory.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use nydus_rafs::{Node, NodeId, NodeKind, Stat, Tree};

use super::MergeError;
use crate::layer::{Implied, Layer, acl, made_in};
use crate::path::{self, Found, Parts, PathError};

/// Gives the implied directories of `layer` their attributes from the layers `below`, which are ordered lowest first.
pub(super) fn inherit(below: &[Layer], layer: &mut Layer, number: usize) -> Result<(), MergeError> {
    if layer.implied.is_empty() {
        return Ok(());
    }
    let mut places = Vec::new();
    collect(layer, (Tree::ROOT, Tree::ROOT), &mut Parts::new(), &mut places);
    // The state of directories before the layer listed them.
    let mut before = BTreeMap::new();
    for Place { id, parent, how, parts } in places {
        let mut found = Looked::Unknown;
        for (at, lower) in below.iter().enumerate().rev() {
            found = look(lower, &parts).map_err(|source| MergeError {
                layer: number,
                path: parts.iter().map(|part| format!("/{}", part.display())).collect(),
                below: at,
                source,
            })?;
            if !matches!(found, Looked::Unknown) {
                break;
            }
        }
        // The parent's state when this directory was created, unless it already inherited from that state then.
        let above = match layer.implied.get(&parent) {
            Some(Implied::All) => Some(layer.tree.node(parent)),
            Some(Implied::Xattrs { since }) if id < *since => before.get(&parent),
            _ => None,
        };
        let made = match (found, above) {
            (Looked::Directory(stat, xattrs), above) => {
                let mut made = made_in(above.unwrap_or_else(|| layer.tree.node(parent)));
                acl::set_permissions(&mut made.xattrs, stat.permissions);
                made.stat = stat;
                made.xattrs.extend(xattrs);
                Some(made)
            }
            (_, above) => above.map(made_in),
        };
        let default = |node: &Node| node.xattrs.get(OsStr::new(acl::DEFAULT)).cloned();
        let default = match made {
            Some(made) => {
                let default = default(&made);
                let (settled, timed) = (layer.making.is_settled(id), layer.making.is_timed(id));
                let node = layer.tree.node_mut(id);
                if how == Implied::All {
                    let Stat { mtime, mtime_nsec, .. } = if timed { node.stat.clone() } else { made.stat.clone() };
                    (node.stat, node.xattrs) = (Stat { mtime, mtime_nsec, ..made.stat }, made.xattrs);
                } else {
                    for (name, value) in made.xattrs.iter().filter(|(name, _)| !(settled && *name == acl::ACCESS)) {
                        node.xattrs.entry(name.clone()).or_insert_with(|| value.clone());
                    }
                    acl::set_permissions(&mut node.xattrs, node.stat.permissions);
                    before.insert(id, made);
                }
                default
            }
            None if layer.making.was_listed(id) => None,
            None => default(layer.tree.node(id)),
        };
        if let Some(default) = default {
            hand_down(layer, id, &default);
        }
    }
    Ok(())
}

/// Recursively applies an inherited default ACL to the nodes that the layer created in `dir`.
fn hand_down(layer: &mut Layer, dir: NodeId, default: &[u8]) {
    let Layer { tree, implied, making, .. } = layer;
    let names = tree.children(dir).into_iter().flat_map(BTreeMap::values).copied();
    let mut heirs = Vec::new();
    for made in making.made_in(dir, names) {
        let node = tree.node_mut(made);
        if let NodeKind::Symlink(_) = node.kind {
            continue;
        }
        if !making.is_settled(made) {
            node.xattrs.entry(acl::ACCESS.into()).or_insert_with(|| default.to_vec());
            acl::set_permissions(&mut node.xattrs, node.stat.permissions);
        }
        if let NodeKind::Directory(_) = node.kind {
            let own = node.xattrs.contains_key(OsStr::new(acl::DEFAULT));
            if !own {
                node.xattrs.insert(acl::DEFAULT.into(), default.to_vec());
            }
            // `inherit` handles implied directories itself.
            if (!own || making.was_listed(made)) && !implied.contains_key(&made) {
                heirs.push(made);
            }
        }
    }
    for heir in heirs {
        hand_down(layer, heir, default);
    }
}

struct Place {
    id: NodeId,
    parent: NodeId,
    how: Implied,
    parts: Parts,
}

/// Collects the implied directories at and below `dir`, parents first.
fn collect(layer: &Layer, (parent, dir): (NodeId, NodeId), parts: &mut Parts, places: &mut Vec<Place>) {
    if let Some(&how) = layer.implied.get(&dir) {
        places.push(Place { id: dir, parent, how, parts: parts.clone() });
    }
    let NodeKind::Directory(children) = &layer.tree.node(dir).kind else { return };
    for (name, &id) in children {
        if let NodeKind::Directory(_) = layer.tree.node(id).kind {
            parts.push((**name).to_owned());
            collect(layer, (dir, id), parts, places);
            parts.pop();
        }
    }
}

/// The result of looking up a path in a lower layer.
enum Looked {
    Unknown,
    /// A whiteout or non-directory, from which nothing is inherited.
    Replaced,
    Directory(Stat, BTreeMap<OsString, Vec<u8>>),
}

fn look(lower: &Layer, parts: &Parts) -> Result<Looked, PathError> {
    let parts = path::resolve(&lower.tree, parts.clone())?;
    let id = match path::find(&lower.tree, &parts) {
        Found::Node(id) => id,
        Found::Nothing | Found::BehindLink => return Ok(Looked::Unknown),
        Found::Whiteout => return Ok(Looked::Replaced),
        Found::NotADirectory => return Err(PathError::NotADirectory),
    };
    let node = lower.tree.node(id);
    let NodeKind::Directory(_) = node.kind else { return Ok(Looked::Replaced) };
    let kept = node.xattrs.iter().filter(|(name, _)| !name.as_bytes().starts_with(b"trusted."));
    Ok(Looked::Directory(node.stat.clone(), kept.map(|(name, value)| (name.clone(), value.clone())).collect()))
}
