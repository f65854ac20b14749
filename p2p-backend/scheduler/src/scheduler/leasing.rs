//! Leases: a peer reads pieces from the registry in place of their home node, which lacks the credential or would only add a hop.

use std::time::Duration;

use crate::download::{Backoff, Download, Mandate, RETRY};
use crate::grid::{GROUP, Mask};
use crate::place::{Place, Scope};
use crate::port::{IncomingId, OutgoingId};
use crate::protocol::{Frame, RequestMode, Urgency};
use crate::scheduler::Scheduler;
use crate::sole_reader::RECENT;
use crate::upload::IncomingRequest;

/// Returns the depth of a home node for a piece that it has leased out. The home node of a zone is between the cluster's and the reader.
pub(super) fn lessor_depth(download: &Download) -> u8 {
    if download.lease_from().is_some() { 1 } else { 2 }
}

impl Scheduler {
    /// Whether a local reader or a waiting peer has a credential for a piece.
    pub(super) fn has_credential(&self, at: Place) -> bool {
        self.token_for(at).is_some() || self.uploads.waiters(at).any(|(_, request)| request.can_read)
    }

    pub(super) fn can_take_lease(&self, at: Place) -> bool {
        let (object, now) = (at.object, self.cx.now);
        let registry_answers = self.catalog.get(object).registry.denied_until <= now
            && self.registries.backoff(self.catalog.origin(object), now).is_none();
        self.has_credential(at) || (registry_answers && self.seems_public(object) && !self.is_unranged(object))
    }

    /// The registry refuses this node. The first waiting peer that can read gets a lease; without one all are dismissed.
    pub(super) fn lease_to_waiter(&mut self, at: Place) {
        let leased = self.directory.live_leases(at.object, at.group(), self.cx.now);
        let able = self.uploads.waiters(at).find(|(_, request)| request.can_read);
        match able.map(|(id, request)| (id, request.scope, request.waiting().without(leased))) {
            _ if leased.has(at.piece) => {}
            Some((id, scope, waiting)) => {
                let idle =
                    |other: &Place| *other == at || self.downloads.is(*other, |download| download.sources().is_empty());
                let mask = scope.places(waiting).filter(idle).collect();
                for at in scope.places(mask) {
                    self.uploads.stop_waiting(id, at);
                }
                self.grant_lease(id, scope, mask);
                self.uploads.close_if_done(&mut self.cx, id);
            }
            None => {
                self.return_lease(at);
                self.dismiss_waiters(at);
            }
        }
        let is_needed = |download: &Download| download.has_readers() || download.lease_from().is_some();
        if self.uploads.waiters(at).next().is_none() && !self.downloads.is(at, is_needed) {
            self.abandon(at);
        }
    }

    /// Leases missing pieces to a peer that is their only reader. Returns whether it did.
    pub(super) fn lease_to_sole_reader(&mut self, id: IncomingId, missing: Mask) -> bool {
        let Some(&IncomingRequest { scope, urgency: Urgency::Demand, can_read: true, .. }) = self.uploads.get(id)
        else {
            return false;
        };
        let (Scope { peer, object, group, mode }, now) = (scope, self.cx.now);
        let leases = mode == RequestMode::Home && !missing.is_empty() && self.seems_public(object) && !self.is_unranged(object)
            // The first of many readers would hold the only copies, and all others would queue there.
            && self.uploads.serves_only(peer) && self.peers.health.load(&peer, now) == 0
            && self.directory.is_sole_reader(peer, object, now - RECENT) && self.readers.of(object, |_| true).is_empty()
            && self.is_settled_home(object.at(group * GROUP)) && scope.places(missing).all(|at| self.downloads.get(at).is_none())
            // A registry in backoff gets requests from one home node, not from each reader.
            && self.registries.any_backoff(self.catalog.origin(object), now).is_none();
        if leases {
            self.grant_lease(id, scope, missing);
        }
        leases
    }

    fn grant_lease(&mut self, id: IncomingId, scope: Scope, mask: Mask) {
        // A miss in the search for replicas may have put this peer in backoff, and it is now the only source.
        for at in scope.places(mask) {
            self.downloads.update(at, |download| download.attempts.end_backoff(&scope.peer));
        }
        self.directory.lease(&mut self.cx, scope, mask);
        self.cx.answer(id, Frame::Lease { mask });
    }

    pub(super) fn lease_offered(&mut self, id: OutgoingId, scope: Scope, at: Place) {
        let now = self.cx.now;
        if !scope.is_to_home() || !self.can_take_lease(at) {
            return self.give_back(id, at, Backoff::Failed(now + RETRY));
        }
        self.give_back(id, at, Backoff::Busy(now));
        self.downloads.update(at, |download| download.mandate = Some(Mandate::LeaseFrom(scope.peer)));
        // A peer that was asked beside the home node may be waiting for this lease.
        for source in self.downloads.get(at).map(|download| download.sources().to_vec()).unwrap_or_default() {
            if self.requests.of(source).is_some() && !self.is_receiving(source, at.piece) {
                self.drop_source(source, at);
            }
        }
        // The lease of a private blob says nothing about other readers, and those wait for its acknowledgement.
        let mut delay = Duration::ZERO;
        if self.seems_public(at.object) {
            self.sole_reader.leased(self.catalog.origin(at.object), now);
            delay = self.cx.config.keepalive_interval;
        }
        self.announcements.plan_renewal(&mut self.cx, delay);
    }

    pub(super) fn renew_leases(&mut self) {
        for (home, object, group) in self.announcements.renew(&mut self.cx, self.downloads.leases()) {
            self.report(home, [((object, group), false)]);
        }
    }

    /// The home node then looks for another reader at once.
    pub(super) fn return_lease(&mut self, at: Place) {
        if let Some(home) = self.downloads.get_mut(at).and_then(Download::end_lease) {
            self.report(home, [((at.object, at.group()), false)]);
        }
    }
}
