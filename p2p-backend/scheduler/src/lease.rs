//! Leases: pieces that somebody reads from the registry in the stead of their home, which may not, or would only stand in the way.

use super::Scheduler;
use super::grid::{Mask, Object, group_of};
use super::port::{Command, Failure, Incident, IncomingId};
use super::protocol::Frame;
use super::read::LOOK_AGAIN;
use super::source::Source;
use super::time::Time;
use super::view::Peer;
use crate::rules::Rule;

/// Returns how deep a home stands for what somebody reads in its stead. The home of a zone is told to read by that of all, and tells
/// somebody in its zone.
pub(super) fn below_lessee(leased: bool) -> u8 {
    if leased { 1 } else { 2 }
}

impl Scheduler {
    /// The registry does not let us read it: somebody who waits here may, or nobody.
    pub(super) fn lease_or_wait(&mut self, object: Object, piece: u32) -> Source {
        let Some(fetch) = self.blobs.get(&object).and_then(|blob| blob.fetches.get(&piece)) else {
            return Source::None(Failure::Refused);
        };
        let tired = self.now.since(fetch.progress) >= self.config.registry_fallback_after + fetch.patience;
        match self.lease_out(object, piece) {
            None => Source::Done,
            Some(_) if tired => Source::None(Failure::Refused),
            Some(until) => Source::Wait(until),
        }
    }

    /// The registry lets us not read a piece: one who waits here and may is told to; else everybody looks elsewhere.
    pub(super) fn lease_out(&mut self, object: Object, piece: u32) -> Option<Time> {
        let now = self.now;
        let ledger = self.blobs.get_mut(&object)?.ledgers.entry(group_of(piece)).or_default();
        let leased = ledger.leased(now);
        if leased.has(piece) {
            // Somebody is at it.
        } else if let Some((to, mask)) = self.lessee(object, piece, leased) {
            self.lease(object, group_of(piece), mask, to);
        } else {
            let fetch = self.blobs.get_mut(&object).and_then(|blob| blob.fetches.get_mut(&piece));
            if let Some(lessor) = fetch.and_then(|fetch| fetch.lessor.take()) {
                self.tell_lessor(lessor, object, group_of(piece));
            }
            self.refuse_waiting(object, piece);
        }
        let blob = self.blobs.get(&object)?;
        let waits = blob.waiting.get(&piece).is_some_and(|waiting| !waiting.is_empty());
        let fetch = blob.fetches.get(&piece)?;
        if !waits && fetch.wants.is_empty() && fetch.lessor.is_none() {
            self.give_up(object, piece);
            return None;
        }
        Some(now + LOOK_AGAIN)
    }

    /// Finds the first who waits for a piece and may read the registry, and tells it to read that and whatever else of
    /// the group it waits for, if nobody else does.
    pub(super) fn lessee(&mut self, object: Object, piece: u32, leased: Mask) -> Option<(Peer, Mask)> {
        let waiting = self.blobs.get(&object)?.waiting.get(&piece)?;
        let able = |incoming: &&IncomingId| self.counter.serving.get(incoming).is_some_and(|serving| serving.can_read);
        let incoming = *waiting.iter().find(able)?;
        let serving = self.counter.serving.get_mut(&incoming)?;
        let (from, group) = (serving.from, serving.group);
        let blob = self.blobs.get_mut(&object)?;
        let idle = |piece: &u32| blob.fetches.get(piece).is_some_and(|fetch| fetch.sources.is_empty());
        let wanted = serving.held.without(leased);
        let mask = wanted.pieces(group).filter(idle).fold(Mask::of(piece), |all, piece| all.or(Mask::of(piece)));
        serving.held = serving.held.without(mask);
        for piece in mask.pieces(group) {
            if let Some(waiting) = blob.waiting.get_mut(&piece) {
                waiting.retain(|other| *other != incoming);
            }
        }
        self.out.push(Command::Answer { incoming, frame: Frame::Lease { mask } });
        self.close_if_done(incoming);
        Some((from, mask))
    }

    /// Notes that a member reads these in our stead.
    pub(super) fn lease(&mut self, object: Object, group: u32, mask: Mask, to: Peer) {
        let (now, until, most) = (self.now, self.now + Rule::Lease.limit(self.config.lease), self.config.neighbours);
        let Some(blob) = self.blobs.get_mut(&object) else { return };
        blob.ledgers.entry(group).or_default().lease(to, mask, until, now);
        let coming = &mut blob.known.hear(to, most, now).coming;
        mask.pieces(group).for_each(|piece| {
            coming.insert(piece);
        });
        self.out.push(Command::Count(Incident::Lease));
    }

    /// The home told us to read a piece in its stead.
    pub(super) fn take_lease(&mut self, object: Object, piece: u32, lessor: Peer) {
        if let Some(fetch) = self.blobs.get_mut(&object).and_then(|blob| blob.fetches.get_mut(&piece)) {
            fetch.lessor = Some(lessor);
        }
        if self.is_free(object) {
            self.left_alone(object);
            self.plan_leases(self.now + self.config.keepalive_interval);
        } else {
            // The home may not read it, which says nothing of others: they wait there to hear that we are at it.
            self.plan_leases(self.now);
        }
        self.dirty.insert(object);
    }
}
