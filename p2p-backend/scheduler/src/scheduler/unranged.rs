//! Blobs of registries that ignore ranges.
//!
//! Such a registry would send a blob once per home node. So one node reads it, the *keeper*: the home node of the first
//! group. Another home node that gets such an answer drops it and asks the keeper, which learns it from being asked by
//! a first-ranked home node.

use crate::download::{Backoff, Download};
use crate::grid::Object;
use crate::node::Node;
use crate::place::Scope;
use crate::registries::UNRANGED_TTL;
use crate::traffic::Traffic;

pub(super) fn is_asked_as_keeper(node: &mut Node, scope: Scope) -> bool {
    scope.is_to_home()
        && scope.group > 0
        && node.homes(scope.object, scope.group).all.first() == Some(&scope.peer)
        && node.keeper(scope.object).is_none()
}

/// The registry has begun to send the whole blob to this node.
pub(super) fn begin_whole_blob_read(node: &mut Node, traffic: &mut Traffic, object: Object) {
    traffic.track(node, object).registry.spooled_until = node.cx.now + UNRANGED_TTL;
    become_keeper(node, traffic, object);
}

/// Requests to home nodes are cancelled, because those would ask this node.
pub(super) fn become_keeper(node: &mut Node, traffic: &mut Traffic, object: Object) {
    let now = node.cx.now;
    let record = &mut traffic.track(node, object).registry;
    if std::mem::replace(&mut record.unranged_until, now + UNRANGED_TTL) <= now {
        traffic.cancel_where(node, Backoff::Busy(now), |request| {
            request.scope.object == object && request.scope.is_to_home() && request.receiving().is_none()
        });
    }
}

/// Whether a read may take the whole blob if the registry ignores the range.
///
/// That is the task of one node, the keeper. Another node does it only if no peer is receiving the blob, or if it
/// has waited too long for that peer.
pub(super) fn may_read_whole_blob(node: &Node, object: Object, first: &Download) -> bool {
    let is_late = first.progress.elapsed(node.cx.now) >= node.cx.config.registry_fallback_after;
    node.keeper(object).is_none() || (node.is_unranged(object) && (is_late || !node.is_held(object)))
}
