//! Stops asking the peers that the [`Clock`](crate::clock::Clock) finds slow, and asks them again if the registry
//! cannot supply the pieces either.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::clock::{AwaitedPeer, Observation};
use crate::download::{Backoff, OutgoingRequest, Promise, RETRY, RegistryRead, Wait};
use crate::grid::Object;
use crate::place::{Place, Scope};
use crate::port::PEER_CONNECTIONS;
use crate::rules::Rule;
use crate::scheduler::Scheduler;
use crate::view::Peer;

/// At most one member in this many is passed over. If more seem slow, the likely cause is this node or the registry,
/// and not those peers.
const MEMBERS_PER_SLOW_PEER: usize = 4;

impl Scheduler {
    /// Starts the clock that times peers. It ticks while a request to a peer is open, or while this node has a read
    /// open and passes over any peer.
    pub(super) fn start_clock(&mut self) {
        self.clock.start(&mut self.cx, &mut self.peers);
    }

    /// Judges the peers whose responses are due, passes over the slow ones, and pings those that wait for a source.
    pub(super) fn run_clock(&mut self) {
        let round_trip = self.cx.timing.round_trip().unwrap_or(self.cx.config.peer_timeout);
        let mut awaited = BTreeSet::new();
        let mut unanswered = BTreeSet::new();
        let mut to_ping = BTreeMap::new();
        for request in self.requests.iter().filter(|request| self.usable(&request.scope.peer)) {
            let Scope { peer, object, .. } = request.scope;
            match self.wait_of(request, round_trip) {
                Wait::Usual => {}
                Wait::Due => {
                    awaited.insert(peer);
                    if self.is_answer_late(request) {
                        unanswered.insert(peer);
                    }
                }
                // Late bytes may be the fault of this peer's own source, so a ping times its link instead.
                Wait::Upstream => {
                    to_ping.insert(peer, object);
                }
            }
        }

        // The tick adds the time waited to the debt of each awaited peer, by which it is then judged.
        let seen = Observation {
            awaited: &awaited,
            unanswered: &unanswered,
            transfers: self.transfers(),
            round_trip,
        };
        self.clock.tick(&self.cx, &mut self.peers, &seen);

        for peer in awaited {
            let awaited = self.describe(peer);
            if self.clock.judge(&self.cx, &mut self.peers, awaited) {
                self.pass_over(peer);
            }
        }

        // A peer that is late but not yet passed over may be compared with a read of the registry.
        self.race_late_peer();
        for (peer, object) in to_ping {
            if Rule::Pings.holds() && self.usable(&peer) && self.peers.lateness.reserve_ping(peer, self.cx.now) {
                self.ping(peer, object, 0);
            }
        }

        // If a read that replaces a slow peer gets stuck, that peer is asked again: a slow holder is better than none.
        let reads_in_place_of_peer = self.passes_peers_over() && self.reads.iter().next().is_some();
        if reads_in_place_of_peer {
            self.hedge_stuck_reads();
        }
        if reads_in_place_of_peer || self.requests.iter().next().is_some() {
            self.start_clock();
        }
    }

    fn wait_of(&self, request: &OutgoingRequest, round_trip: Duration) -> Wait {
        let object = request.scope.object;
        match request.wait(&self.cx, round_trip, self.peers.view().members().len()) {
            _ if self.is_unranged(object) => Wait::Usual,
            _ if Rule::Connections.holds() && self.waits_for_connection(request) => Wait::Usual,
            // A peer that waits for a failing registry is not timed, because this node could not read the registry in
            // its place anyway. That includes the attempts between two backoffs.
            Wait::Upstream if self.registry(object).has_failed_anywhere(self.cx.now) => Wait::Usual,
            wait => wait,
        }
    }

    /// Whether a request has not left this node yet, because others occupy all connections to its peer.
    fn waits_for_connection(&self, request: &OutgoingRequest) -> bool {
        let occupants = self.requests.to(request.scope.peer).filter(|other| other.is_answered());
        !request.is_answered() && occupants.count() >= PEER_CONNECTIONS
    }

    /// Whether a request has waited for its first answer, or for one step of its handshake, for longer than a busy link
    /// explains.
    ///
    /// That is unknown in a bulk transfer, whose requests may be waiting for a free connection.
    fn is_answer_late(&self, request: &OutgoingRequest) -> bool {
        !request.is_answered()
            && self.cx.now.since(request.last_heard()) >= self.cx.config.keepalive_interval
            && !self.is_bulk(request.scope.object)
    }

    /// Counts the peers and the reads that are sending bytes to this node.
    fn transfers(&self) -> u32 {
        let receiving = self.requests.iter().filter(|request| request.receiving().is_some());
        let senders: BTreeSet<Peer> = receiving.map(|request| request.scope.peer).collect();
        (senders.len() + self.reads.iter().filter_map(RegistryRead::receiving).count()) as u32
    }

    fn describe(&self, peer: Peer) -> AwaitedPeer {
        let is_to_peer = |request: &OutgoingRequest| request.scope.peer == peer;
        let requests = || self.requests.to(peer);
        let asked = requests().map(OutgoingRequest::sent).min();
        AwaitedPeer {
            peer,
            asked: asked.unwrap_or(self.cx.now),
            is_only_source: self.requests.iter().all(is_to_peer) && self.reads.iter().next().is_none(),
            grace: requests()
                .map(|request| self.rivals().grace(request))
                .max()
                .unwrap_or_default(),
        }
    }

    /// Cancels the requests to a slow peer and stops asking it, unless too many peers are passed over already.
    pub(super) fn pass_over(&mut self, peer: Peer) {
        let now = self.cx.now;
        let most = self.peers.view().members().len().div_ceil(MEMBERS_PER_SLOW_PEER);
        // A recalled peer is known to be slow, but is needed because the registry cannot supply its pieces.
        if self.peers.lateness.passed_over(now) >= most || self.peers.lateness.is_recalled(&peer, now) {
            return;
        }

        // The penalty is shorter in a bulk transfer.
        let is_bulk = self.requests.to(peer).any(|request| self.is_bulk(request.scope.object));
        self.peers.lateness.pass_over(peer, is_bulk, now);
        // The slow peer's bytes must not distort the estimate of this node's own speed.
        self.cx.timing.discard_sample();
        self.directory.revoke_leases(&peer);

        // Requests to other peers are cancelled too if those peers only relay a piece whose holders are all slow,
        // because it would come no faster through them.
        let waits_behind_slow_peer = |request: &OutgoingRequest| {
            request.promise == Promise::Relaying
                && request.receiving().is_none()
                && request
                    .scope
                    .places(request.mask())
                    .any(|at| self.passes_holder_over(at))
        };
        for id in self
            .requests
            .matching(|request| request.scope.peer == peer || waits_behind_slow_peer(request))
        {
            self.cancel(id, Backoff::Busy(now));
        }
        self.downloads.wake_all();
    }

    /// Asks the passed-over holders of a piece again if the registry read that replaced them has received no bytes for
    /// about a second.
    fn hedge_stuck_reads(&mut self) {
        let limit = RETRY + self.clock.patience(&self.cx);
        let stuck = self
            .reads
            .iter()
            .filter(|read| self.cx.now.since(read.heard) >= limit)
            .flat_map(RegistryRead::places);
        let is_slow = |holder: &Peer| self.peers.lateness.is_passed_over(holder, self.cx.now);
        let held: Vec<Place> = stuck.filter(|at| self.directory.holders(*at).any(is_slow)).collect();
        for at in held {
            self.peers.lateness.recall(self.cx.now);
            self.downloads.seek_second_source(at);
        }
    }

    /// Asks slow peers again if a piece has no other source, because the registry fails, limits its rate, or refuses
    /// this node.
    pub(super) fn recall_if_needed(&mut self, at: Place) {
        let Some(download) = self.downloads.get(at).filter(|_| self.passes_peers_over()) else {
            return;
        };
        let now = self.cx.now;
        let origin = self.catalog.origin(at.object);
        let lacks_registry = !self.can_be_read(at)
            || download.attempts.registry_failures > 0
            || self.is_in_backoff(at.object)
            || self.registries.get(origin).is_out_of_reach(now)
            || !self.cx.config.reads(origin)
            || self.are_readers_refused(at);
        let is_awaited = download.has_readers() || self.uploads.has_waiters(at);
        if is_awaited && lacks_registry && !self.has_usable_holder(at) {
            self.peers.lateness.recall(now);
            self.downloads
                .update(at, |download| download.attempts.searched_for_replicas = false);
        }
    }

    /// Whether a backoff from the registry of a blob is in force, be it this node's own or one that a peer has
    /// reported.
    pub(super) fn is_in_backoff(&self, object: Object) -> bool {
        self.registry(object).any_backoff(self.cx.now).is_some()
    }

    /// Whether the known holders of a piece are all passed over as slow, or the home node has referred this node to a
    /// slow one.
    pub(super) fn passes_holder_over(&self, at: Place) -> bool {
        let is_slow = |holder: &Peer| self.peers.lateness.is_passed_over(holder, self.cx.now);
        let knows_only_slow = || self.directory.holders(at).next().is_some() && self.directory.holders(at).all(is_slow);
        self.passes_peers_over()
            && (self.downloads.is(at, |download| download.attempts.has_slow_holder) || knows_only_slow())
    }

    pub(super) fn passes_peers_over(&self) -> bool {
        self.peers.lateness.passed_over(self.cx.now) > 0
    }
}
