//! Blobs of registries that ignore ranges.
//!
//! Such a registry would send a blob once per home node. So one node reads it, the *keeper*: the home node of the first
//! group. Another home node that gets such an answer drops it and asks the keeper, which learns it from being asked by
//! a first-ranked home node.

use crate::download::Backoff;
use crate::grid::Object;
use crate::place::Scope;
use crate::registries::{RegistryHealth, UNRANGED_TTL};
use crate::scheduler::Scheduler;
use crate::view::Peer;

impl Scheduler {
    /// Whether the registry of a blob has recently ignored a range. One that states no size mostly relays another
    /// registry, and counts too until the size is known.
    pub(crate) fn is_unranged(&self, object: Object) -> bool {
        let blob = self.catalog.get(object);
        blob.registry.unranged_until > self.cx.now
            || self.registry(object).ignores_ranges(self.cx.now)
            || (blob.registry.states_no_size && blob.size.known().is_none())
    }

    /// Whether pieces are late only because the blob comes in order. A failing registry may fail only the keeper.
    pub(super) fn awaits_unranged_read(&self, object: Object) -> bool {
        self.is_unranged(object) && self.registry(object).health(self.cx.now) == RegistryHealth::None
    }

    /// None if it is this node.
    pub(super) fn keeper(&self, object: Object) -> Option<Peer> {
        // Not through the directory's cache, which tells when a home node has moved.
        self.peers
            .first_usable(&self.peers.view().homes(&self.peers.me, &object, 0).all, self.cx.now)
    }

    /// Whether a peer has such a blob or is receiving it, which begins with the first piece.
    pub(super) fn is_held(&self, object: Object) -> bool {
        self.has_usable_holder(object.at(0))
    }

    /// Whether this node takes the whole blob if the registry ignores a range.
    pub fn takes_unranged(&self, object: Object) -> bool {
        !self.is_held(object) && self.keeper(object).is_none()
    }

    pub(super) fn is_asked_as_keeper(&mut self, scope: Scope) -> bool {
        scope.is_to_home()
            && scope.group > 0
            && self.homes(scope.object, scope.group).all.first() == Some(&scope.peer)
            && self.keeper(scope.object).is_none()
    }

    /// The registry has begun to send the whole blob to this node.
    pub(super) fn begin_whole_blob_read(&mut self, object: Object) {
        self.track(object).registry.spooled_until = self.cx.now + UNRANGED_TTL;
        self.become_keeper(object);
    }

    /// Requests to home nodes are cancelled, because those would ask this node.
    pub(super) fn become_keeper(&mut self, object: Object) {
        let now = self.cx.now;
        if std::mem::replace(&mut self.track(object).registry.unranged_until, now + UNRANGED_TTL) <= now {
            self.cancel_where(Backoff::Busy(now), |request| {
                request.scope.object == object && request.scope.is_to_home() && request.receiving().is_none()
            });
        }
    }
}
