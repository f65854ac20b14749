//! Starts and ends a second read, which races a late peer. Also handles the losing side: if a peer reports that its
//! second read was much faster than this node, this node leaves the registry to its peers.

use crate::clock::TICK;
use crate::download::{Provenance, ReadCause, RegistryRead};
use crate::grid::Object;
use crate::place::Place;
use crate::port::{Command, ReadEnd, ReadRequest, RegistryReadId, Upstream};
use crate::protocol::{PASSES_OVER, Sum};
use crate::registries::RegistryHealth;
use crate::rules::Rule;
use crate::scheduler::Scheduler;
use crate::second_read::{LATE, Rival, Rivals};
use crate::view::Peer;

impl Scheduler {
    pub(super) fn rivals(&self) -> Rivals<'_> {
        Rivals {
            cx: &self.cx,
            peers: &self.peers,
            catalog: &self.catalog,
            directory: &self.directory,
            requests: &self.requests,
            reads: &self.reads,
            can_compare: self.clock.can_compare(&self.cx, &self.peers),
            is_in_crowd: self.second_reads.is_in_crowd(),
        }
    }

    /// Ends a lost race, and starts one if a peer has caused too much delay. The clock calls this at each tick.
    pub(super) fn race_late_peer(&mut self) {
        let now = self.cx.now;
        if self.second_reads.is_lost(now) {
            self.second_reads.stop(&mut self.cx);
        }
        // No peer is to blame for a pause of the registry, nor for the delay that was charged to it before the pause
        // was recognized.
        if self.requests.iter().any(|request| request.is_paused(now)) {
            self.second_reads.forgive();
        }
        let receivers = self.rivals().receivers();
        self.second_reads.advance(TICK, receivers);
        if let Some(rival) = self.rivals().find(receivers)
            && self.second_reads.is_due(rival.patience + self.clock.slack(), now)
            && Rule::Racing.holds()
        {
            self.start_second_read(rival);
        }
    }

    /// Reads one piece from the registry while the late peer `rival` is still asked for it, to learn which is faster.
    fn start_second_read(&mut self, rival: Rival) {
        let at @ Place { object, piece } = rival.at;
        let now = self.cx.now;
        let Some((credential, origin)) = self.credential_for(at) else {
            return;
        };

        // A race is useful only if a healthy registry could replace the peer. This node needs the same access as for a
        // lease, and a registry that ignores ranges would send the whole blob.
        let would_read_registry = self.downloads.is(at, |download| {
            download.read().is_none() && download.next_upstream(&self.cx.config) == Upstream::Registry
        });
        let may_read = self.cx.config.reads(origin) && self.can_take_lease(at) && !self.is_unranged(object);
        let registry_has_trouble = self.is_in_backoff(object)
            || self.registries.get(origin).has_bad_route(now)
            || self.registries.get(origin).health(now) == RegistryHealth::Confirmed;
        if !would_read_registry || !may_read || registry_has_trouble {
            return;
        }

        let origin = origin.clone();
        let id = RegistryReadId(self.cx.next_id());
        self.second_reads.begin(id, rival, now);
        self.cx.emit(Command::Read(ReadRequest {
            reading: id,
            upstream: Upstream::Registry,
            object,
            size: self.catalog.get(object).size.any(),
            origin,
            credential,
            pieces: piece..piece + 1,
            offset: 0,
            all: false,
            authorizes: false,
        }));
    }

    /// Records bytes that have arrived from a peer or, if `source` is this node, from a read other than the second one.
    ///
    /// They reduce the delay that is charged to a late peer, which postpones a race, and they count against the second
    /// read of a running race.
    pub(super) fn note_bytes(&mut self, source: Peer, object: Object, bytes: u32) {
        let by_itself = self.rivals().own_piece_time(object);
        self.second_reads.credit(bytes, by_itself);
        self.clock.note_bytes(&self.cx, &self.peers, source, bytes);
    }

    pub(super) fn second_read_arrived(&mut self, sum: Sum) {
        let now = self.cx.now;
        let has_won = !self.second_reads.is_lost(now);
        let Some(rival) = self.second_reads.end(has_won, now) else {
            return;
        };
        self.reads.count_piece(ReadCause::Fallback);
        self.store_upstream_piece(rival.at, sum, Provenance::Registry);
        if !has_won {
            return;
        }
        // A peer that loses twice in a short time is passed over. It has not acted on the first ping, as nodes of an
        // earlier release do not.
        if rival.peer_reads_registry && Rule::Yielding.holds() && !self.second_reads.note_loser(rival.peer, now) {
            // The ping tells the peer that its route to the registry is slow. It then leases pieces to others, so that
            // no other node has to race it.
            self.ping(rival.peer, rival.at.object, PASSES_OVER);
        } else {
            self.pass_over(rival.peer);
        }
    }

    pub(super) fn second_read_failed(&mut self, end: ReadEnd) {
        let Some(rival) = self.second_reads.end(false, self.cx.now) else {
            return;
        };
        if let ReadEnd::RateLimited(wait) = end {
            self.registries
                .entry(self.catalog.origin(rival.at.object))
                .back_off(wait, self.cx.now);
        }
    }

    /// Gives up this node's reads of a registry, because a peer says that it has read the same registry much faster.
    ///
    /// The peer may lie, so it is believed only if one of this node's reads of the blob has indeed been running for a
    /// long time.
    pub(super) fn concede_race(&mut self, object: Object) {
        let now = self.cx.now;
        let of_registry = || {
            self.reads
                .iter()
                .filter(|read| read.request.upstream == Upstream::Registry)
        };
        let is_late = |read: &&RegistryRead| read.request.object == object && now.since(read.started) >= LATE;
        let Some(origin) = of_registry().find(is_late).map(|read| read.request.origin.clone()) else {
            return;
        };
        let slow: Vec<RegistryReadId> = of_registry()
            .filter(|read| read.request.origin == origin)
            .map(|read| read.request.reading)
            .collect();
        self.registries.entry(&origin).mark_slow_route(now);
        for id in slow {
            self.give_up_read(id);
        }
    }
}
