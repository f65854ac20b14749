//! The order and the limits of uploads: urgent pieces first, then those that are not being sent, then round-robin by
//! peer.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::config::Config;
use crate::context::{Context, Timer};
use crate::directory::saturate;
use crate::place::Place;
use crate::port::IncomingId;
use crate::protocol::Urgency;
use crate::time::Time;
use crate::view::Peer;

/// Concurrent uploads to one peer.
const MAX_PER_PEER: usize = 2;
/// Queued pieces of one peer that count into the backlog: a peer that requests everything must not drive the others
/// away.
const COUNTED_PER_PEER: usize = 4;

/// An upload that takes this time, and that of this many pieces, is stuck: its receiver has vanished or hardly reads.
const STUCK: Duration = Duration::from_millis(500);
const STUCK_PIECES: u32 = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Upload {
    pub(crate) incoming: IncomingId,
    pub(crate) at: Place,
    pub(crate) to: Peer,
}

#[derive(Debug, Default)]
pub(super) struct UploadQueue {
    queued: BTreeSet<(Reverse<Urgency>, u64, Upload)>,
    /// With their start times.
    running: BTreeMap<IncomingId, (Upload, Time)>,
    /// The running uploads that occupy a slot, the oldest first, with start time and `finished` at that time.
    slots: VecDeque<(IncomingId, Time, u64)>,
    /// The receivers of stuck uploads. Their pieces do not load the link.
    stuck: BTreeSet<Peer>,
    finished: u64,
    last_finish: Time,
    /// The round that is being served, and the last one in which each peer has a piece.
    round: u64,
    last_round: BTreeMap<Peer, u64>,
}

impl UploadQueue {
    pub(super) fn push(&mut self, upload: Upload, urgency: Urgency) {
        let round = self.last_round.entry(upload.to).or_default();
        *round = self.round.max(*round) + 1;
        self.queued.insert((Reverse(urgency), *round, upload));
    }

    /// Whether an upload may run beside the others. Every limit on uploads is here or in [`Self::pop`].
    fn may_start(&self, next: &Upload, config: &Config) -> bool {
        let running = || self.running.values().map(|(upload, _)| upload);
        !self.running.contains_key(&next.incoming)
            && self.moving().filter(|other| other.at == next.at).count() < config.uploads_per_piece
            && running().filter(|other| other.to == next.to).count() < MAX_PER_PEER
    }

    fn moving(&self) -> impl Iterator<Item = &Upload> {
        self.running
            .values()
            .map(|(upload, _)| upload)
            .filter(|upload| !self.stuck.contains(&upload.to))
    }

    /// Frees the slots of ended and of slow uploads. A receiver is slow only if others got through meanwhile: otherwise
    /// this node's link is, and more uploads would make all of them look silent.
    pub(super) fn free_slots(&mut self, cx: &Context, piece_time: Duration) {
        let is_stuck = |started: Time| cx.now.since(started) >= STUCK + piece_time * STUCK_PIECES;
        self.stuck = self
            .running
            .values()
            .filter(|(_, started)| is_stuck(*started))
            .map(|(upload, _)| upload.to)
            .collect();
        while let Some(&(incoming, started, finished)) = self.slots.front() {
            let overtaken = self.finished - finished >= 2 * self.running.len() as u64;
            let has_room = overtaken || self.moving().count() < 2 * cx.config.uploads;
            let is_slow = cx.now.since(started) >= cx.config.slow_upload && has_room;
            if self.started(incoming) == Some(started) && !is_slow {
                break;
            }
            self.slots.pop_front();
        }
    }

    pub(super) fn pop(&mut self, cx: &mut Context) -> Option<Upload> {
        if self.slots.len() >= cx.config.uploads || self.running.len() >= cx.config.most_uploads {
            let slow_at = self.slots.front()?.1 + cx.config.slow_upload;
            if !self.queued.is_empty() && slow_at > cx.now {
                cx.set_timer(slow_at, Timer::Upload);
            }
            return None;
        }
        let mut startable = self
            .queued
            .iter()
            .filter(|(.., upload)| self.may_start(upload, &cx.config))
            .peekable();
        let first = *startable.peek()?;
        // Receivers of different pieces can exchange them.
        let unsent = startable
            .take_while(|(urgency, ..)| *urgency == first.0)
            .find(|(.., upload)| self.moving().all(|other| other.at != upload.at));
        let next = *unsent.unwrap_or(first);
        self.queued.remove(&next);
        self.round = self.round.max(next.1);
        Some(next.2)
    }

    pub(super) fn start(&mut self, upload: Upload, now: Time) {
        self.running.insert(upload.incoming, (upload, now));
        self.slots.push_back((upload.incoming, now, self.finished));
    }

    pub(super) fn running(&self) -> impl Iterator<Item = Place> {
        self.running.values().map(|(upload, _)| upload.at)
    }

    pub(super) fn started(&self, incoming: IncomingId) -> Option<Time> {
        self.running.get(&incoming).map(|(_, started)| *started)
    }

    /// Returns the link time of the piece, if it was being sent.
    pub(super) fn finish(&mut self, incoming: IncomingId, piece: u32, now: Time) -> Option<Duration> {
        self.running
            .get(&incoming)
            .filter(|(upload, _)| upload.at.piece == piece)?;
        let (_, started) = self.running.remove(&incoming)?;
        self.finished += 1;
        Some(now.since(started.max(std::mem::replace(&mut self.last_finish, now))))
    }

    pub(super) fn remove(&mut self, incoming: IncomingId) {
        self.queued.retain(|(.., upload)| upload.incoming != incoming);
        self.running.remove(&incoming);
    }

    pub(super) fn forget(&mut self, peer: &Peer) {
        self.last_round.remove(peer);
    }

    pub(super) fn remove_queued(&mut self, incoming: IncomingId, at: Place) {
        self.queued
            .retain(|(.., upload)| upload.incoming != incoming || upload.at != at);
    }

    /// Returns the requests that are queued for a piece, in order.
    pub(super) fn queued_for(&self, at: Place) -> impl Iterator<Item = IncomingId> {
        self.queued
            .iter()
            .filter(move |(.., upload)| upload.at == at)
            .map(|(.., upload)| upload.incoming)
    }

    pub(super) fn receivers(&self, at: Place) -> Vec<IncomingId> {
        self.running
            .iter()
            .filter(|(_, (upload, _))| upload.at == at)
            .map(|(id, _)| *id)
            .collect()
    }

    pub(super) fn queued_by_peer(&self) -> BTreeMap<Peer, usize> {
        let mut pieces = BTreeMap::new();
        let queued = self
            .queued
            .iter()
            .filter(|(.., upload)| !self.stuck.contains(&upload.to));
        for (.., upload) in queued {
            *pieces.entry(upload.to).or_default() += 1;
        }
        pieces
    }

    pub(super) fn backlog(&self) -> u8 {
        let queued = match self.queued.len() {
            few @ ..=COUNTED_PER_PEER if self.stuck.is_empty() => few,
            _ => self
                .queued_by_peer()
                .values()
                .map(|pieces| COUNTED_PER_PEER.min(*pieces))
                .sum(),
        };
        saturate(queued + self.moving().count())
    }
}
