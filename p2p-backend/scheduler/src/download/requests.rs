//! Piece requests to peers: their stages and timeouts.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::context::{Context, Timer};
use crate::download::{BUSY_RETRY, RegistryReads, Source};
use crate::grid::{Mask, Object, PIECE, group_of};
use crate::peers::Peers;
use crate::place::Scope;
use crate::port::OutgoingId;
use crate::protocol::{Origin, PieceRequest, RequestMode, Urgency};
use crate::registries::{RegistryHealth, UNRANGED_TIMEOUT_FACTOR};
use crate::rules::Rule;
use crate::time::Time;
use crate::view::Peer;

/// A request without bytes for this long, and for [`STALL_PIECES`], is stalled, and takes no room in the window.
const STALL: Duration = Duration::from_secs(1);
const STALL_PIECES: u32 = 8;
/// The deadline of a search for replicas, which a holder answers at once.
const REPLICA_DEADLINE: Duration = Duration::from_millis(500);
/// How many deadlines a peer gets that waits for a failing registry.
const MAX_EXTENSIONS: u32 = 3;
/// The windows protect peers. Without any, only memory limits the reads, which hold a piece each.
const WINDOW_WITHOUT_PEERS: usize = 192;
/// A piece that would take longer, at its rate during [`SLOW_INTERVAL`], is hedged: 64 KiB/s.
const SLOW_PIECE: Duration = Duration::from_secs(16);
/// A peer is to blame if it is also this many times slower than this node's link.
const SLOW_PEER_FACTOR: u32 = 256;
const SLOW_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
enum Stage {
    /// No frame has arrived.
    Requested {
        hedged: bool,
    },
    /// The peer has answered, and sends no piece at the moment.
    Waiting,
    Receiving {
        piece: u32,
        bytes: u32,
        sampled_at: Time,
        sampled_bytes: u32,
    },
}

#[derive(Debug)]
pub(crate) struct OutgoingRequest {
    pub(crate) scope: Scope,
    /// It continues another peer's bytes, so a wrong hash blames neither.
    pub(crate) resumes: bool,
    /// The registry is read beside it, because this node is probably the sole reader.
    pub(crate) speculative: bool,
    /// Where a local reader waits for authorization, which the peer may give for a public blob.
    pub(crate) unauthorized: Option<Origin>,
    /// The pieces that are still to come.
    mask: Mask,
    /// Those of which bytes have come.
    begun: Mask,
    stage: Stage,
    /// The urgency of its local readers; none if only peers wait for it.
    readers: Option<Urgency>,
    pub(crate) urgency: Urgency,
    times: Times,
}

#[derive(Debug)]
struct Times {
    sent: Time,
    heard: Time,
    /// The first bytes of its current piece.
    began: Time,
    /// Since when it has had nothing better than keepalives, or the bytes of one piece.
    progressed: Time,
    /// It is reported once.
    stalled: bool,
    /// The time that a piece would take at its rate.
    slow: Option<Duration>,
}

/// What a request is checked against.
#[derive(Debug)]
pub(crate) struct Limits {
    pub(crate) silence: Duration,
    /// The peer's last byte on any connection.
    pub(crate) peer_heard: Time,
    pub(crate) registry: RegistryHealth,
    /// The registry ignores ranges, so the last piece comes after all others.
    pub(crate) unranged: bool,
}

/// The result of checking a request.
#[derive(Debug)]
pub(crate) enum Timeout {
    Silent,
    /// A holder that waits for the piece itself is not to blame.
    Deadline {
        unproductive: bool,
    },
    NotYet {
        next: Time,
        unanswered: bool,
        stalled: bool,
        slow: Option<u32>,
    },
}

impl OutgoingRequest {
    pub(crate) fn new(cx: &Context, scope: Scope, request: &PieceRequest, for_readers: bool) -> Self {
        Self {
            scope,
            resumes: request.offset > 0,
            speculative: false,
            unauthorized: request.unauthorized.then(|| request.origin.clone()),
            mask: request.mask,
            begun: Mask::NONE,
            stage: Stage::Requested { hedged: false },
            readers: for_readers.then_some(request.urgency),
            urgency: request.urgency,
            times: Times { sent: cx.now, heard: cx.now, began: cx.now, progressed: cx.now, stalled: false, slow: None },
        }
    }

    pub(crate) fn mask(&self) -> Mask {
        self.mask
    }

    pub(crate) fn expects(&self, piece: u32) -> bool {
        group_of(piece) == self.scope.group && self.mask.has(piece)
    }

    pub(crate) fn receiving(&self) -> Option<u32> {
        if let Stage::Receiving { piece, .. } = self.stage { Some(piece) } else { None }
    }

    pub(crate) fn is_slow(&self) -> bool {
        self.times.slow.is_some()
    }

    /// Whether it is slow even for a flow on a full link.
    pub(crate) fn is_very_slow(&self, cx: &Context) -> bool {
        self.times.slow.is_some_and(|piece_time| piece_time > cx.timing.pieces(SLOW_PEER_FACTOR))
    }

    fn stalls_at(&self, cx: &Context) -> Time {
        self.times.progressed + STALL + cx.timing.pieces(STALL_PIECES)
    }

    pub(crate) fn is_stalled(&self, cx: &Context) -> bool {
        self.receiving().is_none() && cx.now > self.stalls_at(cx)
    }

    /// Notes a sign of life, and how late it is. `peer_heard` is the one before it on any connection.
    pub(crate) fn heard(&mut self, cx: &mut Context, peer_heard: Time) {
        let silence = cx.now.since(std::mem::replace(&mut self.times.heard, cx.now).max(peer_heard));
        if let Stage::Requested { .. } = self.stage {
            self.stage = Stage::Waiting;
            cx.timing.sample_latency(cx.now.since(self.times.sent));
            cx.timing.sample_delay(silence, cx.now);
        } else {
            cx.timing.sample_delay(silence.saturating_sub(cx.config.keepalive_interval), cx.now);
        }
    }

    /// A step of the handshake for its connection is done; as [`Self::heard`].
    pub(crate) fn connecting(&mut self, cx: &mut Context, peer_heard: Time) {
        let silence = cx.now.since(std::mem::replace(&mut self.times.heard, cx.now).max(peer_heard));
        cx.timing.sample_delay(silence, cx.now);
    }

    /// Returns how many bytes are new; none for the first ones of the piece.
    pub(crate) fn received(&mut self, piece: u32, got: u32, now: Time) -> Option<u32> {
        if let Stage::Receiving { piece: current, bytes, .. } = &mut self.stage
            && *current == piece
        {
            return Some(got.saturating_sub(std::mem::replace(bytes, got)));
        }
        self.stage = Stage::Receiving { piece, bytes: got, sampled_at: now, sampled_bytes: got };
        // Once per piece, or a peer could restart pieces in turn indefinitely.
        if !self.begun.has(piece) {
            (self.begun, self.times.began, self.times.progressed) = (self.begun.or(Mask::of(piece)), now, now);
        }
        None
    }

    pub(crate) fn renew_deadline(&mut self, now: Time) {
        (self.times.progressed, self.times.slow) = (now, None);
    }

    /// Returns when keepalives, or the bytes of one piece, no longer suffice.
    fn deadline(&self, cx: &Context) -> Time {
        let limit = match self.scope.mode {
            // A stand-in waits as long again.
            _ if self.is_very_slow(cx) => cx.config.deadline / 2,
            RequestMode::Holder => cx.adaptive_timeout(cx.config.deadline * 2),
            RequestMode::CachedOnly if matches!(self.stage, Stage::Requested { .. }) => {
                cx.config.deadline.min(REPLICA_DEADLINE) + cx.timing.message_slack(cx.now)
            }
            RequestMode::CachedOnly => cx.adaptive_timeout(cx.config.deadline.min(REPLICA_DEADLINE)),
            RequestMode::Home | RequestMode::NoReferral => {
                cx.adaptive_timeout(Rule::Promises.limit(cx.config.deadline))
            }
        };
        self.times.progressed + limit
    }

    pub(crate) fn check(&mut self, cx: &Context, limits: &Limits) -> Timeout {
        let (now, sent, waits) = (cx.now, self.times.sent, self.receiving().is_none());
        let silent_at = self.times.heard.max(limits.peer_heard) + limits.silence;
        if now >= silent_at {
            return Timeout::Silent;
        }
        let within = |deadlines: u32| waits && now < sent + cx.adaptive_timeout(cx.config.deadline * deadlines);
        // At every check, so that a whole deadline is left when the keeper begins to send.
        if limits.unranged && within(UNRANGED_TIMEOUT_FACTOR) {
            self.renew_deadline(now);
        }
        // Another source would only wait for the same registry. One peer's report prevents the hedge, not the deadline.
        let registry_health = if within(MAX_EXTENSIONS) { limits.registry } else { RegistryHealth::None };
        let deadline = self.deadline(cx);
        if now >= deadline && registry_health != RegistryHealth::Confirmed {
            return Timeout::Deadline { unproductive: self.scope.is_to_home() || !waits };
        }
        // The limits shrink when delays are forgotten.
        let mut next = silent_at.min(deadline.max(now + BUSY_RETRY)).min(now + STALL / 4);
        let mut unanswered = false;
        if let Stage::Requested { hedged: hedged @ false } = &mut self.stage
            && !self.speculative
        {
            let hedge_at = sent + cx.timing.hedge(&cx.config, now);
            if now >= hedge_at {
                (*hedged, unanswered) = (true, true);
            } else {
                next = next.min(hedge_at);
            }
        }
        let stalled = self.is_stalled(cx)
            && registry_health == RegistryHealth::None
            && !std::mem::replace(&mut self.times.stalled, true);
        Timeout::NotYet { next, unanswered, stalled, slow: self.sample_rate(cx) }
    }

    /// Returns the piece if it has begun to arrive too slowly.
    fn sample_rate(&mut self, cx: &Context) -> Option<u32> {
        let now = cx.now;
        let Stage::Receiving { piece, bytes, sampled_at, sampled_bytes } = &mut self.stage else { return None };
        let took = now.since(*sampled_at);
        if took < SLOW_INTERVAL + cx.timing.message_slack(now) {
            return None;
        }
        let piece_time = took.saturating_mul(PIECE as u32) / bytes.saturating_sub(*sampled_bytes).max(1);
        let before = std::mem::replace(&mut self.times.slow, Some(piece_time).filter(|time| *time > SLOW_PIECE));
        (*sampled_at, *sampled_bytes) = (now, *bytes);
        (before.is_none() && self.times.slow.is_some()).then_some(*piece)
    }
}

#[derive(Debug, Default)]
pub(crate) struct OutgoingRequests(BTreeMap<OutgoingId, OutgoingRequest>);

impl OutgoingRequests {
    pub(crate) fn insert(&mut self, cx: &mut Context, request: OutgoingRequest) -> OutgoingId {
        let id = OutgoingId(cx.next_id());
        cx.set_timer(request.deadline(cx).min(cx.now + cx.timing.hedge(&cx.config, cx.now)), Timer::Outgoing(id));
        self.0.insert(id, request);
        id
    }

    pub(crate) fn get(&self, id: OutgoingId) -> Option<&OutgoingRequest> {
        self.0.get(&id)
    }

    pub(crate) fn get_mut(&mut self, id: OutgoingId) -> Option<&mut OutgoingRequest> {
        self.0.get_mut(&id)
    }

    pub(crate) fn of(&self, source: Source) -> Option<&OutgoingRequest> {
        if let Source::Peer(id) = source { self.get(id) } else { None }
    }

    pub(crate) fn matching(&self, test: impl Fn(&OutgoingRequest) -> bool) -> Vec<OutgoingId> {
        self.0.iter().filter(|(_, request)| test(request)).map(|(id, _)| *id).collect()
    }

    /// A peer says that its registry holds up a piece that it streams. Another node would read no faster.
    pub(crate) fn held_up(&mut self, cx: &Context, peer: Peer) {
        let earliest = cx.now - cx.adaptive_timeout(cx.config.deadline * MAX_EXTENSIONS * 2);
        let streams = |request: &&mut OutgoingRequest| request.scope.peer == peer && request.receiving().is_some();
        for request in self.0.values_mut().filter(streams).filter(|request| request.times.began > earliest) {
            request.renew_deadline(cx.now);
        }
    }

    /// Takes a piece off a request, which ends with its last one. Returns the peer if the piece was expected.
    pub(crate) fn settle(&mut self, id: OutgoingId, piece: u32) -> Option<Peer> {
        let request = self.0.get_mut(&id).filter(|request| request.expects(piece))?;
        let peer = request.scope.peer;
        request.mask = request.mask.without(Mask::of(piece));
        if request.mask.is_empty() {
            self.0.remove(&id);
        } else if request.receiving() == Some(piece) {
            request.stage = Stage::Waiting;
        }
        Some(peer)
    }

    /// Whether another request for local readers fits beside `reads`. Downloads for peers take no room, nor does prefetch from demand.
    pub(crate) fn has_room(&self, cx: &Context, peers: &Peers, reads: &RegistryReads, urgency: Urgency) -> bool {
        let window = match urgency {
            Urgency::Demand if peers.is_empty() => WINDOW_WITHOUT_PEERS,
            Urgency::Demand => cx.config.node_window,
            Urgency::Prefetch => cx.config.prefetch_window,
        };
        let stalled = self.0.values().filter(|request| request.is_stalled(cx)).count();
        self.in_use(reads, urgency) < window + stalled
    }

    /// Counts the requests and reads for local readers that are at least so urgent.
    pub(crate) fn in_use(&self, reads: &RegistryReads, urgency: Urgency) -> usize {
        self.0.values().filter(|request| request.readers >= Some(urgency)).count() + reads.for_readers(urgency)
    }

    /// Counts the pieces of a blob that take no room in its window, because they do not load the link: stalled ones, those behind
    /// another at a home node, and those that home nodes are reading, so that readers in order do not wait for the registry group by group.
    pub(crate) fn window_credit(&self, cx: &Context, object: Object) -> usize {
        let (mut stalled, mut behind, mut at_homes) = (0, 0, 0);
        for request in self.0.values().filter(|request| request.scope.object == object) {
            let pieces = request.mask.len() as usize;
            if request.is_stalled(cx) {
                stalled += pieces;
            } else if request.scope.is_to_home() {
                behind += pieces - 1;
                at_homes += usize::from(matches!(request.stage, Stage::Waiting));
            }
        }
        stalled + behind + at_homes.min(1)
    }

    pub(crate) fn compensate_stall(&mut self, stall: Duration) {
        for OutgoingRequest { times, stage, .. } in self.0.values_mut() {
            let sample = if let Stage::Receiving { sampled_at, .. } = stage { Some(sampled_at) } else { None };
            for time in
                [&mut times.sent, &mut times.heard, &mut times.began, &mut times.progressed].into_iter().chain(sample)
            {
                *time = *time + stall;
            }
        }
    }
}
