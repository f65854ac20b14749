//! The life of a [`SecondRead`], and what the peer that has lost does about it.

use std::time::Duration;

use crate::download::{OutgoingRequest, Provenance, ReadCause, RegistryRead};
use crate::grid::Object;
use crate::place::{Place, Scope};
use crate::port::{Command, ReadEnd, ReadRequest, RegistryReadId, Upstream};
use crate::protocol::{PASSES_OVER, Sum, Urgency};
use crate::registries::RegistryHealth;
use crate::scheduler::Scheduler;
use crate::second_read::SecondRead;
use crate::sole_reader::RECENT;
use crate::view::Peer;

/// An older request or read is late.
const LATE: Duration = Duration::from_millis(200);
/// The delay at which a peer that reads the registry is raced.
const UPSTREAM_PATIENCE: Duration = Duration::from_millis(250);
/// The same for a holder, which spares the registry.
const HOLDER_PATIENCE: Duration = Duration::from_millis(750);
/// Piece times until the first copies of a healthy first holder have spread, besides two for each reader.
const SPREAD_PIECES: u32 = 8;
/// Any number of nodes may wait for a silent registry. Their second reads follow each other at this interval.
const TURN: Duration = Duration::from_millis(50);

impl Scheduler {
    /// For each tick of the clock. `slack` allows for this node's own delays.
    pub(super) fn race_late_peer(&mut self, tick: Duration, slack: Duration) {
        let now = self.cx.now;
        if self.second_reads.is_lost(now) {
            self.stop_second_read();
        }
        let receivers = self.sole_late_request().map_or(0, |late| self.receivers_beside(late));
        self.second_reads.advance(tick, receivers);
        let Some(late) = self.sole_late_request() else { return };
        let rival = late.scope.peer;
        let is_upstream = late.is_upstream(now);
        // On a full link one connection can go without bytes for so long.
        let starvation = self.own_piece_time(late.scope.object) * 2 * receivers;
        let patience = match late.receiving() {
            _ if self.is_to_first_holder(late) => HOLDER_PATIENCE.max(self.spread_time(late.scope.object)),
            Some(_) if is_upstream => UPSTREAM_PATIENCE.max(starvation),
            Some(_) => HOLDER_PATIENCE.max(starvation),
            // The peer has waited before it said so.
            None => TURN * (1 + self.turn()),
        };
        // The peer would deliver the last piece of the newest request last.
        let open = self.requests.iter().filter(|request| {
            request.scope.peer == rival && request.scope.object == late.scope.object && !request.is_ping
        });
        if self.second_reads.is_due(patience + slack, now)
            && let Some(at) = open.flat_map(|request| request.scope.places(request.mask())).last()
        {
            self.start_second_read(at, rival, is_upstream);
        }
    }

    /// Returns the newest late request, unless several sources are late: those have a common cause.
    /// If that is a first holder, it is the request to that.
    fn sole_late_request(&self) -> Option<&OutgoingRequest> {
        let now = self.cx.now;
        let late = || {
            self.requests.iter().filter(|request| {
                let has_reached_source = request.receiving().is_some() || request.is_upstream(now);
                has_reached_source && request.urgency == Urgency::Demand && now.since(request.sent()) >= LATE
            })
        };
        let is_cause =
            |request: &&OutgoingRequest| now.since(request.sent()) >= LATE && self.is_to_first_holder(request);
        if let Some(cause) = self.requests.iter().filter(is_cause).last() {
            return Some(cause);
        }
        let newest = late().last()?;
        let is_sole = late().all(|request| request.scope.peer == newest.scope.peer)
            && !self.reads.iter().any(|read| now.since(read.started) >= LATE);
        is_sole.then_some(newest)
    }

    /// Returns the only peer that had a blob before its readers came. Whatever they exchange has passed its link.
    fn first_holder(&self, object: Object) -> Option<Peer> {
        let pieces = self.catalog.get(object).size.pieces()?;
        let neighbours = self.directory.neighbours(object).iter();
        let mut holders = neighbours
            .filter(|(peer, other)| other.read_at.is_none() && other.have.len() == pieces && self.usable(peer));
        let (first, _) = holders.next()?;
        holders.next().is_none().then_some(*first)
    }

    fn is_to_first_holder(&self, request: &OutgoingRequest) -> bool {
        request.urgency == Urgency::Demand
            && request.is_answered()
            && !request.is_ping
            && self.first_holder(request.scope.object) == Some(request.scope.peer)
    }

    fn spread_time(&self, object: Object) -> Duration {
        let readers = self.directory.neighbours(object).iter().filter(|(_, other)| other.read_at.is_some()).count();
        self.own_piece_time(object) * (SPREAD_PIECES + 2 * readers as u32)
    }

    /// Estimates among how many nodes a peer divides its link. It states no backlog within a piece, so one that streams may have a crowd.
    fn receivers_beside(&self, late: &OutgoingRequest) -> u32 {
        let Scope { peer, object, .. } = late.scope;
        let own: u32 =
            self.requests.iter().filter(|request| request.scope.peer == peer).map(|request| request.mask().len()).sum();
        let is_sole = !late.is_upstream(self.cx.now)
            && self.peers.health.stated_backlog(&peer) <= own + 1
            && self.directory.is_sole_reader(self.peers.me, object, self.cx.now - RECENT);
        let others = self.peers.view().members().len().saturating_sub(1);
        // The receivers of a first holder exchange its pieces, so each gets all that it sends.
        if is_sole || self.is_to_first_holder(late) { 1 } else { others.min(self.cx.config.uploads) as u32 }
    }

    fn turn(&self) -> u32 {
        self.peers.view().members().iter().take_while(|member| member.peer != self.peers.me).count() as u32
    }

    fn start_second_read(&mut self, at: Place, rival: Peer, is_upstream: bool) {
        let object = at.object;
        let now = self.cx.now;
        let Some((credential, origin)) = self.credential_for(at) else { return };
        let may_read = self.cx.config.reads(origin)
            && self.can_take_lease(at)
            && self.downloads.is(at, |download| {
                download.read().is_none() && download.next_upstream(&self.cx.config) == Upstream::Registry
            })
            && !self.is_unranged(object)
            && !self.is_in_backoff(object)
            && !self.registries.has_bad_route(origin, now)
            && self.registries.registry_health(origin, now) != RegistryHealth::Confirmed;
        if !may_read {
            return;
        }
        let origin = origin.clone();
        let id = RegistryReadId(self.cx.next_id());
        self.second_reads.begin(SecondRead { id, at, rival, is_upstream, started: now });
        self.cx.emit(Command::Read(ReadRequest {
            reading: id,
            upstream: Upstream::Registry,
            object,
            size: self.catalog.get(object).size.any(),
            origin,
            credential,
            pieces: at.piece..at.piece + 1,
            offset: 0,
            all: false,
            authorizes: false,
        }));
    }

    /// Bytes have come from another source.
    pub(super) fn credit_rivals(&mut self, object: Object, bytes: u32) {
        self.second_reads.credit(bytes, self.own_piece_time(object));
    }

    /// Zero for a sole reader without an estimate: a race is its only way to get one.
    fn own_piece_time(&self, object: Object) -> Duration {
        match self.registries.piece_time(self.catalog.origin(object)) {
            // The usual pace is that of the holder.
            Duration::ZERO if self.can_compare() && self.first_holder(object).is_some() => self.cx.timing.best_pace(),
            Duration::ZERO if self.can_compare() || self.second_reads.is_in_crowd() => self.cx.timing.pace(),
            // Its own reads may have shared the link.
            measured => measured.min(self.cx.timing.pace()),
        }
    }

    /// The piece has come, is no longer needed, or gets a read that peers can follow.
    pub(super) fn end_race(&mut self, at: Place) {
        if self.second_reads.running().is_some_and(|read| read.at == at) {
            self.stop_second_read();
        }
    }

    fn stop_second_read(&mut self) {
        if let Some(read) = self.second_reads.end(false, self.cx.now) {
            self.cx.emit(Command::StopRead { reading: read.id });
        }
    }

    pub(super) fn is_second_read(&self, id: RegistryReadId) -> bool {
        self.second_reads.running().is_some_and(|read| read.id == id)
    }

    pub(super) fn second_read_arrived(&mut self, sum: Sum) {
        let now = self.cx.now;
        let is_narrow = self.second_reads.is_lost(now);
        let Some(SecondRead { at, rival, is_upstream, .. }) = self.second_reads.end(!is_narrow, now) else { return };
        *self.registry_pieces.entry(ReadCause::Fallback).or_default() += 1;
        self.keep_read(at, sum, Provenance::Registry);
        if is_narrow {
            return;
        }
        if is_upstream && !self.second_reads.has_relapsed(rival, now) {
            // If it leases from now on, no other reader has to find the fault, and nothing more is read twice.
            self.ping(rival, at.object, PASSES_OVER);
        } else {
            self.pass_over(rival);
        }
    }

    pub(super) fn second_read_failed(&mut self, end: ReadEnd) {
        let Some(read) = self.second_reads.end(false, self.cx.now) else { return };
        if let ReadEnd::RateLimited(wait) = end {
            self.registries.back_off(self.catalog.origin(read.at.object), wait, self.cx.now);
        }
    }

    /// A peer says that its second read has won. That counts only if a read of this node is late indeed.
    pub(super) fn lost_race(&mut self, object: Object) {
        let now = self.cx.now;
        let is_late = |read: &&RegistryRead| {
            read.request.upstream == Upstream::Registry
                && read.request.object == object
                && now.since(read.started) >= LATE
        };
        let Some(origin) = self.reads.iter().find(is_late).map(|read| read.request.origin.clone()) else { return };
        self.registries.mark_slow_route(&origin, now);
        let is_slow =
            |read: &&RegistryRead| read.request.upstream == Upstream::Registry && read.request.origin == origin;
        let slow: Vec<RegistryReadId> = self.reads.iter().filter(is_slow).map(|read| read.request.reading).collect();
        slow.into_iter().for_each(|id| self.give_up_read(id));
    }
}
