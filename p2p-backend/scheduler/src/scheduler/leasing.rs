//! A lease lets a peer read pieces from the registry in place of a home node that cannot read, cannot serve well, or
//! would only add a hop.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::announcements::UpdateMode;
use crate::directory::saturate;
use crate::download::{Backoff, Download, Mandate, RETRY};
use crate::grid::{GROUP, Mask, Object};
use crate::place::{Place, Scope};
use crate::port::{IncomingId, OutgoingId};
use crate::protocol::{Frame, Holder, HolderUpdate, PASSES_OVER, RequestMode, Urgency};
use crate::scheduler::Scheduler;
use crate::sole_reader::RECENT;
use crate::time::Time;
use crate::upload::IncomingRequest;
use crate::view::Peer;

/// After its disk was full or hung, a node leases pieces to peers for this long rather than read them, because it could
/// not keep them.
const UNFIT: Duration = Duration::from_secs(5);

impl Scheduler {
    /// Whether a local reader or a waiting peer has a credential for a piece.
    pub(super) fn has_credential(&self, at: Place) -> bool {
        self.reader_token_for(at).is_some() || self.uploads.has_able_waiter(at)
    }

    pub(super) fn can_take_lease(&self, at: Place) -> bool {
        let object = at.object;
        let now = self.cx.now;
        let registry_answers = self.catalog.get(object).registry.denied_until <= now
            && self.registry(object).backoff(now).is_none()
            && !self.registry(object).is_out_of_reach(now);
        self.has_credential(at) || (registry_answers && self.seems_public(object) && !self.is_unranged(object))
    }

    /// Leases a piece to the least loaded waiting peer that can read the registry. If no waiting peer can, all of them
    /// are answered `Busy`.
    pub(super) fn lease_to_waiter(&mut self, at: Place) {
        let leased = self.directory.live_leases(at.object, at.group(), self.cx.now);
        let able = self
            .uploads
            .waiters(at)
            .filter(|(_, request)| request.can_read)
            .min_by_key(|(_, request)| {
                (
                    !self.usable(&request.scope.peer),
                    self.peers.health.load(&request.scope.peer, self.cx.now),
                )
            });

        match able.map(|(id, request)| (id, request.scope, request.waiting().without(leased))) {
            _ if leased.has(at.piece) => {}
            Some((id, scope, waiting)) => {
                // The lease also covers the peer's other pieces that have no source yet.
                let idle =
                    |other: &Place| *other == at || self.downloads.is(*other, |download| download.sources().is_empty());
                let mask = scope.places(waiting).filter(idle).collect();
                for at in scope.places(mask) {
                    self.uploads.stop_waiting(id, at);
                }
                self.grant_lease(id, scope, mask);
                self.uploads.close_if_done(&mut self.cx, id);

                // A healthy home node goes on to fetch the leased pieces from the lease holder, which would otherwise
                // have the only copies. It refers the other waiting peers to the lease holder instead if its own disk
                // or registry fails, or if it has no local reader and the cluster is so small that the lease holder can
                // supply every node.
                let is_small = self.peers.view().members().len() <= self.cx.config.uploads;
                if self.is_unfit(at.object) || (is_small && !self.downloads.is(at, Download::has_readers)) {
                    self.refer_waiters(scope, mask);
                    for at in scope.places(mask) {
                        self.abandon_unless_needed(at);
                    }
                }
            }
            None => {
                // If this node has the piece on lease itself, its home node has to find another reader.
                self.return_lease(at);
                self.dismiss_waiters(at);
            }
        }
        self.abandon_unless_needed(at);
    }

    /// Refers the other peers that wait for leased pieces to the lease holder.
    fn refer_waiters(&mut self, lease: Scope, leased: Mask) {
        for at in lease.places(leased) {
            // Only a request in `Home` mode accepts a referral, and a holder is named only within its own zone.
            let follows = |request: &IncomingRequest| {
                request.scope.mode == RequestMode::Home
                    && request.scope.peer != lease.peer
                    && self.peers.may_name(&lease.peer, &request.scope.peer)
            };
            let waiters = self.uploads.waiters(at).filter(|(_, request)| follows(request));
            let waiters: Vec<_> = waiters
                .map(|(id, request)| (id, request.waiting().and(leased)))
                .collect();

            for (id, mask) in waiters {
                for at in lease.places(mask) {
                    self.uploads.stop_waiting(id, at);
                }
                let holders = vec![Holder {
                    peer: lease.peer,
                    have: Mask::NONE,
                    coming: leased,
                    backlog: 0,
                }];
                self.cx.answer(id, Frame::Refer { mask, holders });
                self.uploads.close_if_done(&mut self.cx, id);
            }
        }
    }

    pub(super) fn abandon_unless_needed(&mut self, at: Place) {
        let is_needed = |download: &Download| download.has_readers() || download.lease_from().is_some();
        if !self.uploads.has_waiters(at) && !self.downloads.is(at, is_needed) {
            self.abandon(at);
        }
    }

    /// Whether a peer that waits for a piece could read it in place of this node.
    pub(super) fn can_leave_to_waiter(&self, at: Place) -> bool {
        self.uploads.has_able_waiter(at) && self.downloads.is(at, Download::can_be_leased)
    }

    /// Allows more trial leases if a peer's report shows that pieces which were leased to peers have arrived. A node in
    /// backoff grants trial leases to test whether the registry still serves other nodes, and such a report proves that
    /// it does.
    ///
    /// Call this before the report is applied to the directory, because that ends the leases which are counted here.
    pub(super) fn credit_trial_leases(&mut self, update: &HolderUpdate) {
        let now = self.cx.now;
        let origin = self.catalog.origin(update.object);
        if self.registries.get(origin).has_failed(now) {
            let read = self
                .directory
                .live_leases(update.object, update.group, now)
                .and(update.have);
            // Each piece earns two leases, so that their number grows. With one, blobs of a single piece would be
            // leased one after the other.
            self.registries.entry(origin).add_trial_leases(2 * read.len());
            self.downloads.wake_all();
        }
    }

    /// Tells the scheduler that the disk is full or hangs, so that this node leaves registry reads to its peers for a
    /// while.
    pub fn cannot_store(&mut self, now: Time) {
        self.unfit_until = now + UNFIT;
    }

    fn is_unfit(&self, object: Object) -> bool {
        let now = self.cx.now;
        let registry = self.registry(object);
        self.unfit_until > now || registry.has_bad_route(now) || registry.backoff(now).is_some()
    }

    /// Returns the upload backlog that this node states in its requests to peers.
    ///
    /// Home nodes give leases to idle peers. To get none, a node overstates its backlog if its disk or its access to
    /// the registry fails, or if it is already fetching pieces of the blob that other nodes will want from it.
    pub(super) fn stated_backlog(&self, object: Object, mode: RequestMode) -> u8 {
        let least = if self.is_unfit(object) {
            saturate(2 * self.cx.config.backlog)
        } else {
            (mode == RequestMode::Home && self.has_its_share(object)).into()
        };
        self.uploads.backlog().max(least)
    }

    /// Whether this node is already bringing pieces of a blob into the cluster that other nodes read too, or may read.
    ///
    /// It should then get no further lease, because it would hold the only copies of many pieces, and all peers would
    /// queue for them.
    fn has_its_share(&self, object: Object) -> bool {
        let is_new = self.catalog.get(object).have().is_empty()
            && self.directory.neighbours(object).iter().next().is_none()
            && !self.sole_reader.is_confirmed(self.catalog.origin(object), self.cx.now);
        let has_company = !self
            .directory
            .is_sole_reader(self.peers.me, object, self.cx.now - RECENT);
        let reads = self.reads.iter().any(|read| read.request.object == object);
        let asks = self
            .requests
            .for_blob(object)
            .any(|request| request.scope.is_to_home() && request.mask() == Mask::ALL);
        (has_company && reads) || (is_new && (asks || self.reads.queued(object) > 0))
    }

    /// Leases missing pieces to the peer that asks, if they would come no faster through this node. Returns whether it
    /// did.
    pub(super) fn lease_to_requester(&mut self, id: IncomingId, missing: Mask) -> bool {
        let Some(&IncomingRequest {
            scope,
            urgency: Urgency::Demand,
            can_read: true,
            below,
            ..
        }) = self.uploads.get(id)
        else {
            return false;
        };
        let Scope { peer, object, mode, .. } = scope;
        let lead = object.at(scope.group * GROUP);
        let now = self.cx.now;

        // `PASSES_OVER` says that the requester avoids a slow home node or holder. This node then acts as the home,
        // even if it does not rank first.
        let is_first_home = self.is_first_home(lead);
        let is_home = is_first_home || below == PASSES_OVER;
        // If the requester has passed over the piece's only holder as slow, it gets a lease, because this node
        // could only fetch from that same holder.
        let passes_holder_over = is_first_home && below == PASSES_OVER && mode == RequestMode::NoReferral;
        // The same goes for a slow home node, unless this node has its own recent verdict on that node.
        let would_ask_slow_home = below == PASSES_OVER && !self.has_judged_home(lead);

        // A piece is not read again if it has a holder other than the slow one.
        let slow_home = self.zone_home(lead).filter(|_| would_ask_slow_home);
        let helps = |holder: &&Peer| self.usable(holder) && Some(**holder) != slow_home;
        let holders = |at: Place| self.directory.holders(at).filter(helps).collect::<BTreeSet<_>>().len();
        let is_held = scope
            .places(missing)
            .any(|at| holders(at) > usize::from(passes_holder_over));

        if below == PASSES_OVER {
            // The requester has passed over a slow peer, which this node may still be asking for these pieces because
            // of an earlier request. Such downloads are ended if no reader or peer waits for them, because a piece that
            // is being downloaded is not leased.
            self.abandon_idle_downloads(scope, missing);
        }

        let is_free = |at: Place| self.downloads.is(at, Download::is_queued) || self.downloads.get(at).is_none();
        let accepts_lease = mode == RequestMode::Home || passes_holder_over || would_ask_slow_home;
        // A node that has just joined may not have heard of the existing holders yet.
        let lacks_reports = self.peers.is_newcomer(&self.cx) && self.peers.awaits_reports(&self.cx);
        let has_no_source = !is_held
            && !missing.is_empty()
            && scope
                .places(missing)
                .all(|at| is_free(at) && !self.directory.is_leased(at, now));
        // No lease is given during a backoff, so that only this home node retries the failing registry, and not every
        // peer that asks.
        let is_in_backoff = self.registry(object).backoff(now).is_some();
        let may_lease = is_home
            && accepts_lease
            && has_no_source
            && self.usable(&peer)
            && !self.is_unranged(object)
            && !lacks_reports
            && !is_in_backoff;

        let load = self.peers.health.load(&peer, now);
        // A node whose disk or registry access fails leases also to busier peers.
        let is_faster = if self.is_unfit(object) {
            load < 2 * self.cx.config.backlog
        } else {
            // Only an idle peer gets a lease to save the hop. A busy one would collect the only copies of many
            // pieces, and all others would queue there.
            let only_adds_hop = load == 0 && !self.readers.has_any(object);

            only_adds_hop || would_ask_slow_home || passes_holder_over
        };

        if may_lease && is_faster {
            self.grant_lease(id, scope, missing);
        }
        may_lease && is_faster
    }

    /// Ends the downloads of these pieces that have no upstream read and are no longer needed.
    fn abandon_idle_downloads(&mut self, scope: Scope, missing: Mask) {
        let idle = scope
            .places(missing)
            .filter(|at| self.downloads.is(*at, |download| download.read().is_none()));
        for at in idle.collect::<Vec<_>>() {
            self.abandon_unless_needed(at);
        }
    }

    /// Whether this node has its own verdict on the home node of a piece: it avoids that node itself, or has just seen
    /// it deliver in time.
    ///
    /// Without a verdict, this node believes a requester that says that the home node is slow.
    fn has_judged_home(&mut self, at: Place) -> bool {
        let home = self.zone_home(at);
        home.is_some_and(|home| {
            !self.usable(&home)
                || (self.peers.health.last_delivery(&home) + RECENT > self.cx.now
                    && self.peers.lateness.debt(&home) < self.clock.patience(&self.cx) / 4)
        })
    }

    fn grant_lease(&mut self, id: IncomingId, scope: Scope, mask: Mask) {
        // The download may be avoiding this peer, because it had no cached copy when asked. The lease makes it
        // the only source, so that backoff ends.
        for at in scope.places(mask) {
            self.downloads
                .update(at, |download| download.attempts.end_backoff(&scope.peer));
        }
        self.directory.lease(&mut self.cx, scope, mask);
        self.cx.answer(id, Frame::Lease { mask });
    }

    /// Handles a home node's offer to let this node read a piece from the registry in its place.
    pub(super) fn lease_offered(&mut self, id: OutgoingId, scope: Scope, at: Place) {
        let now = self.cx.now;
        if !scope.is_to_home() || !self.can_take_lease(at) {
            return self.release_and_back_off(id, at, Backoff::Failed(now + RETRY));
        }

        // The piece leaves the request. `Busy(now)` is a backoff that has already ended, so the peer gets no penalty.
        self.release_and_back_off(id, at, Backoff::Busy(now));
        self.downloads
            .update(at, |download| download.mandate = Some(Mandate::LeaseFrom(scope.peer)));

        // Other requests for the piece are dropped unless they are delivering it. Their peers may be waiting for
        // the very read that was just leased to this node.
        for source in self.downloads.sources(at) {
            if self.requests.of(source).is_some() && !self.is_receiving(source, at.piece) {
                self.drop_source(source, at);
            }
        }

        // Leases of a public blob suggest that this node is its sole reader. A private blob may be leased only because
        // the home node lacks a token. Other peers may then be waiting for the piece, so the lease is acknowledged to
        // the home node without delay.
        let mut delay = Duration::ZERO;
        if self.seems_public(at.object) {
            self.sole_reader.leased(self.catalog.origin(at.object), now);
            delay = self.cx.config.keepalive_interval;
        }
        self.announcements.plan_renewal(&mut self.cx, delay);
    }

    pub(super) fn renew_leases(&mut self) {
        for (home, object, group) in self.announcements.renew(&mut self.cx, self.downloads.leases()) {
            self.report(home, [((object, group), UpdateMode::Add)]);
        }
    }

    /// Gives a lease back, so that the home node at once looks for another node to read the piece.
    pub(super) fn return_lease(&mut self, at: Place) {
        if let Some(home) = self.downloads.get_mut(at).and_then(Download::end_lease) {
            self.report(home, [((at.object, at.group()), UpdateMode::Add)]);
        }
    }
}
