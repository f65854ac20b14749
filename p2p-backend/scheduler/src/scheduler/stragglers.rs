//! Finds the one peer that the registry keeps waiting although it serves other nodes. That peer's own route is the likely cause.

use std::time::Duration;

use crate::place::{Place, Scope};
use crate::port::OutgoingId;
use crate::registries::{FirstPiece, RegistryHealth};
use crate::scheduler::Scheduler;
use crate::view::Peer;

/// A piece of the registry that takes this long is late.
const LATE: Duration = Duration::from_secs(1);
/// A straggler's piece takes this long at least, and so many times the first piece of another read.
const STRAGGLING: Duration = Duration::from_millis(1500);
const FACTOR: u32 = 3;
/// How long a read says something about later ones of the same blob, and of another.
const SAME_BLOB: Duration = Duration::from_secs(10);
const OTHER_BLOB: Duration = Duration::from_secs(2);

impl Scheduler {
    /// For each tick of the clock.
    pub(super) fn straggler(&mut self) -> Option<Peer> {
        let now = self.cx.now;
        let waits = || self.requests.iter().filter_map(|request| Some((request, request.time_upstream(now)?)));
        let (request, wait) = waits().max_by_key(|(_, wait)| *wait)?;
        let Scope { peer, object, .. } = request.scope;
        let origin = self.catalog.origin(object);

        let others = waits().filter(|(other, _)| other.scope.peer != peer).map(|(_, wait)| wait);
        let next_longest = others.chain(self.reads.iter().map(|read| now.since(read.began))).max().unwrap_or_default();
        let has_failed =
            self.is_in_backoff(object) || self.registries.registry_health(origin, now) == RegistryHealth::Confirmed;
        if next_longest >= LATE || has_failed {
            // The last of several late reads would look like a straggler.
            self.registries.distrust_starts(origin, now + SAME_BLOB);
        }

        let usual = self.registries.last_start(origin)?;
        let age = if usual.object == object { SAME_BLOB } else { OTHER_BLOB };
        let limit = STRAGGLING.max(usual.took() * FACTOR).max(self.longest_piece(peer, object));
        let is_late = usual.arrived + age > request.sent() && wait >= limit;
        let is_alone = next_longest < LATE / 2 && !self.passes_peers_over();
        (is_late && is_alone && self.usable(&peer) && !self.is_unranged(object)).then_some(peer)
    }

    /// A peer has delivered a piece, which may show how promptly the registry serves.
    pub(super) fn sample_start(&mut self, id: OutgoingId, at: Place) {
        let Some(request) = self.requests.get(id).filter(|request| request.is_first_relayed(at.piece)) else { return };
        let first = FirstPiece { object: at.object, asked: request.sent(), arrived: self.cx.now };
        // A late one may have come through the straggler.
        if first.took() < LATE {
            self.registries.sample_start(self.catalog.origin(at.object), first);
        }
    }
}
