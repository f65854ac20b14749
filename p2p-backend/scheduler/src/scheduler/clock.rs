//! The reader's clock: a peer that is clearly slower than what this node could do without it is passed over, whatever the cause.
//!
//! A peer that has a piece is timed by its bytes. One that waits for it may be held up by the registry, which would hold up every other
//! node too. It is timed by its answers to pings, and by a second read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::context::Timer;
use crate::download::{Backoff, OutgoingRequest, Promise, RETRY, RegistryRead, Wait};
use crate::grid::{Object, PIECE};
use crate::place::{Place, Scope};
use crate::rules::Rule;
use crate::scheduler::Scheduler;
use crate::time::Time;
use crate::view::Peer;

const TICK: Duration = Duration::from_millis(25);
/// The part of a tick that other transfers can make up for.
const MAX_BUSY: Duration = Duration::from_millis(19);
/// A healthy peer divides its link among up to this many receivers.
const RECEIVERS: u32 = 8;
/// A peer may be this many times slower than this node's own reads of the registry.
const REGISTRY_FACTOR: u32 = 2;
/// Allowed to the only source that this node has had, whose pace says nothing about the link: 10 Mbit/s.
const UNCOMPARED_PIECE: Duration = Duration::from_millis(800);
/// A longer lag is an outage, and says nothing about the next tick.
const MAX_LAG: Duration = Duration::from_millis(250);
/// For each tick, which halves the lag within a second.
const LAG_DECAY: f64 = 0.98;
/// Round trips of a handshake and of a connection's slow start.
const ROUND_TRIPS: u32 = 8;
/// Piece times for which an answer may queue on a full link.
const QUEUED_PIECES: u32 = 2;
/// At most one member in this many is passed over. If more seem slow, the cause is this node or the registry.
const MEMBERS_PER_SLOW_PEER: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Clock {
    next_tick: Option<Time>,
    last_tick: Time,
    /// The link time of the bytes that have come since.
    busy: Duration,
    /// The transfers that shared this node's link then.
    transfers: u32,
    round_trip: Duration,
    /// How late its ticks have been of late. What delays this process may delay its peers.
    lag: Duration,
    /// The first two sources of any bytes.
    sources: BTreeSet<Peer>,
}

impl Scheduler {
    /// It runs while a request is open, or a read in place of a slow peer.
    pub(super) fn start_clock(&mut self) {
        if self.clock.next_tick.is_none() {
            self.clock.next_tick = Some(self.cx.now + TICK);
            self.peers.lateness.advance(&BTreeSet::new(), self.cx.now.since(self.clock.last_tick));
            self.cx.set_timer(self.cx.now + TICK, Timer::Clock);
        }
    }

    pub(super) fn run_clock(&mut self) {
        let now = self.cx.now;
        let round_trip = self.cx.timing.round_trip().unwrap_or(self.cx.config.peer_timeout);
        let mut awaited = BTreeSet::new();
        let mut doubted = BTreeMap::new();
        for request in self.requests.iter().filter(|request| self.usable(&request.scope.peer)) {
            let Scope { peer, object, .. } = request.scope;
            match self.wait_of(request, round_trip) {
                Wait::Usual => {}
                Wait::Due => _ = awaited.insert(peer),
                Wait::Upstream => _ = doubted.insert(peer, object),
            }
        }
        // A late tick counts as one: what has held up this node is no peer's fault.
        // While other transfers fill the link, the wait costs little, and the link may be its cause.
        let busy = self.clock.busy.min(MAX_BUSY);
        self.peers.lateness.advance(&awaited, TICK.saturating_sub(busy));
        self.clock.busy = self.clock.busy.saturating_sub(TICK).min(self.cx.timing.pace());

        let senders: BTreeSet<Peer> = self
            .requests
            .iter()
            .filter(|request| request.receiving().is_some())
            .map(|request| request.scope.peer)
            .collect();
        self.clock.transfers = (senders.len() + self.reads.iter().filter_map(RegistryRead::receiving).count()) as u32;
        self.clock.round_trip = round_trip;
        self.clock.last_tick = now;
        let lag = now.since(self.clock.next_tick.take().unwrap_or(now)).min(MAX_LAG);
        self.clock.lag = lag.max(self.clock.lag.mul_f64(LAG_DECAY));

        for peer in awaited {
            self.judge(peer);
        }
        self.race_late_peer(TICK, self.clock.lag * ROUND_TRIPS + round_trip * 2);
        for (peer, object) in doubted {
            if self.usable(&peer) && self.peers.lateness.takes_ping(peer, now) {
                self.ping(peer, object, 0);
            }
        }
        let may_hedge = self.passes_peers_over() && self.reads.iter().next().is_some();
        if may_hedge {
            self.hedge_stuck_reads();
        }
        if may_hedge || self.requests.iter().next().is_some() {
            self.start_clock();
        }
    }

    /// Returns how long a piece may take: from a healthy peer in a crowd, or from the registry.
    fn allowance(&self, source: Peer, object: Object) -> Duration {
        let queue = self.peers.health.stated_backlog(&source).min(RECEIVERS);
        let shares = RECEIVERS + queue + 2 * self.clock.transfers.saturating_sub(1);
        let by_itself = self.registries.piece_time(self.catalog.origin(object)) * REGISTRY_FACTOR;
        let in_crowd = if self.can_compare() {
            self.cx.timing.pace() * shares
        } else {
            (self.cx.timing.pace() * shares).min(UNCOMPARED_PIECE)
        };
        in_crowd.max(by_itself) + self.clock.round_trip * ROUND_TRIPS
    }

    /// Bytes have come from a peer, or by this node's own read.
    pub(super) fn credit(&mut self, source: Peer, object: Object, bytes: u32) {
        self.credit_rivals(object, bytes);
        if self.can_compare() {
            self.clock.busy += self.cx.timing.pace() * bytes / PIECE as u32;
        } else if self.clock.sources.len() < 2 {
            self.clock.sources.insert(source);
        }
        self.peers.lateness.credit(source, self.allowance(source, object) * bytes / PIECE as u32);
    }

    /// A peer that alone is late must not slow the pace by which it is judged.
    pub(super) fn sample_pace(&mut self, took: Duration) {
        // Then the cause is not one peer, and this node could do no better.
        let is_general = self.passes_peers_over()
            || self.clock.transfers > 1
            || self.reads.iter().any(|read| read.receiving().is_some());
        if is_general && took > self.cx.timing.pace() * RECEIVERS {
            return self.cx.timing.restart_pace(took);
        }
        let has_suspect = self.can_compare() && self.peers.lateness.debtors(self.patience() / 4) == 1;
        if !has_suspect || took < self.cx.timing.pace() {
            self.cx.timing.sample_pace(took);
        }
    }

    /// Returns the debt at which a peer is passed over.
    pub(super) fn patience(&self) -> Duration {
        let measured = (self.clock.round_trip + self.clock.lag) * ROUND_TRIPS + self.cx.timing.pace() * QUEUED_PIECES;
        Rule::Clock.limit(self.cx.config.peer_timeout + measured)
    }

    fn judge(&mut self, peer: Peer) {
        let now = self.cx.now;
        let patience = self.patience();
        let heard = self.peers.health.last_heard(&peer);
        let asked = self.requests.iter().filter(|request| request.scope.peer == peer).map(OutgoingRequest::sent).min();
        let silence = now.since(heard.max(asked.unwrap_or(now)));
        let timeout = self.cx.config.peer_timeout;
        let measured = patience.saturating_sub(timeout);
        let is_long = silence >= timeout + measured / 2;
        if is_long || silence >= timeout + measured / ROUND_TRIPS + self.clock.lag * 2 {
            // One pause is left to the timeout, which the peer can end by making contact.
            if self.peers.lateness.stutters(peer, heard, is_long, now) {
                self.pass_over(peer);
            }
            return;
        }
        let debt = self.peers.lateness.debt(&peer);
        // A guess at this node's pace counts only while no other transfer can correct it.
        let is_only_source =
            || self.requests.iter().all(|request| request.scope.peer == peer) && self.reads.iter().next().is_none();
        let may_be_pausing = now.since(heard) >= self.cx.config.keepalive_interval;
        if debt < patience || may_be_pausing || !(self.can_compare() || is_only_source()) {
            return;
        }
        // Peers that are late together probably have a common cause.
        if debt >= patience * self.peers.lateness.debtors(patience / 2) as u32 {
            self.pass_over(peer);
        }
    }

    fn wait_of(&self, request: &OutgoingRequest, round_trip: Duration) -> Wait {
        let object = request.scope.object;
        match request.wait(&self.cx, round_trip, self.peers.view().members().len()) {
            _ if self.is_unranged(object) => Wait::Usual,
            // No other way is open.
            Wait::Upstream if self.is_in_backoff(object) => Wait::Usual,

            wait => wait,
        }
    }

    /// Whether the pace is measured, and not with one peer alone.
    pub(super) fn can_compare(&self) -> bool {
        self.cx.timing.is_measured() && (self.clock.sources.len() > 1 || self.clock.sources.contains(&self.peers.me))
    }

    fn has_budget(&self) -> bool {
        self.peers.lateness.passed_over(self.cx.now) < self.peers.view().members().len().div_ceil(MEMBERS_PER_SLOW_PEER)
    }

    pub(super) fn pass_over(&mut self, peer: Peer) {
        if !self.has_budget() || self.peers.lateness.is_recalled(&peer, self.cx.now) {
            return;
        }
        let now = self.cx.now;
        let is_bulk =
            self.requests.iter().any(|request| request.scope.peer == peer && self.is_bulk(request.scope.object));
        self.peers.lateness.pass_over(peer, is_bulk, now);
        self.cx.timing.discard_sample();
        self.directory.revoke_leases(&peer);
        // A peer that waits for such a piece gets it from there.
        let is_behind = |request: &OutgoingRequest| {
            request.promise == Promise::Relaying
                && request.receiving().is_none()
                && request.scope.places(request.mask()).any(|at| self.passes_holder_over(at))
        };
        for id in self.requests.matching(|request| request.scope.peer == peer || is_behind(request)) {
            self.cancel(id, Backoff::Busy(now));
        }
        self.downloads.wake_all();
    }

    /// A read in place of a slow peer may turn out slower still. Then holders are asked beside it.
    fn hedge_stuck_reads(&mut self) {
        let limit = RETRY + self.patience();
        let stuck =
            self.reads.iter().filter(|read| self.cx.now.since(read.heard) >= limit).flat_map(RegistryRead::places);
        let is_slow = |holder: &Peer| self.peers.lateness.is_passed_over(holder, self.cx.now);
        let held: Vec<Place> = stuck.filter(|at| self.directory.holders(*at).any(is_slow)).collect();
        for at in held {
            self.peers.lateness.recall(self.cx.now);
            self.downloads.set_hedge(at, true);
            self.downloads.wake(at.object);
        }
    }

    /// Slow peers are asked again if the registry is no alternative: it fails, limits its rate, or refuses this node.
    pub(super) fn recall_if_needed(&mut self, at: Place) {
        let Some(download) = self.downloads.get(at).filter(|_| self.passes_peers_over()) else { return };
        let now = self.cx.now;
        let origin = self.catalog.origin(at.object);
        let can_be_read =
            self.credential_for(at).is_some() || self.has_credential(at) || self.directory.is_leased(at, now);
        let lacks_registry = !can_be_read
            || download.attempts.registry_failures > 0
            || self.is_in_backoff(at.object)
            || self.registries.is_out_of_reach(origin, now)
            || !self.cx.config.reads(origin)
            || self.are_readers_refused(at);
        let is_awaited = download.has_readers() || self.uploads.waiters(at).next().is_some();
        if is_awaited && lacks_registry && !self.directory.holders(at).any(|holder| self.usable(holder)) {
            self.peers.lateness.recall(now);
            self.downloads.update(at, |download| download.attempts.searched = false);
        }
    }

    /// A registry that is only said to be late is not.
    pub(super) fn is_in_backoff(&self, object: Object) -> bool {
        self.registries.any_backoff(self.catalog.origin(object), self.cx.now + TICK).is_some()
    }

    /// Whether this node knows only of slow holders of a piece.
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
