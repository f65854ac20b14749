//! Piece requests to peers: their stages and timeouts.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::context::{Context, Timer};
use crate::download::{RegistryReads, SOON, Source};
use crate::grid::{Mask, Object, group_of};
use crate::peers::Peers;
use crate::place::Scope;
use crate::port::OutgoingId;
use crate::protocol::{Origin, PieceRequest, RequestMode, Urgency};
use crate::registries::{Trouble, UNRANGED_PATIENCE};
use crate::rules::Rule;
use crate::time::Time;
use crate::view::Peer;

/// A request without bytes for so long is stalled, and takes no room in the window.
const STALL: Duration = Duration::from_secs(1);
/// The deadline of a search for replicas, during which the registry is read anyway.
const REPLICA_DEADLINE: Duration = Duration::from_millis(500);
/// How many deadlines a peer gets that has begun to send, or waits for a failing registry.
const EXTENSIONS: u32 = 3;
/// The windows protect peers. Without any, only memory limits the reads, which hold a piece each.
const WINDOW_WITHOUT_PEERS: usize = 192;
/// Fewer bytes per second, measured over [`SLOW_INTERVAL`], are hedged.
const SLOW_RATE: u128 = 64 << 10;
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
    stage: Stage,
    /// The urgency of its local readers; none if only peers wait for it.
    readers: Option<Urgency>,
    timing: Timing,
}

#[derive(Debug)]
struct Timing {
    sent: Time,
    heard: Time,
    /// When keepalives no longer suffice.
    deadline: Time,
    /// Each of the two is reported once.
    stalled: bool,
    slow: bool,
}

/// What a request is checked against.
#[derive(Debug)]
pub(crate) struct Limits {
    pub(crate) hedge: Duration,
    pub(crate) silence: Duration,
    pub(crate) registry: Trouble,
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
        let limit = match scope.mode {
            RequestMode::Holder => cx.config.deadline * 2,
            RequestMode::Home | RequestMode::NoReferral => Rule::Promises.limit(cx.config.deadline),
            RequestMode::CachedOnly => cx.config.deadline.min(REPLICA_DEADLINE),
        };
        Self {
            scope,
            resumes: request.offset > 0,
            speculative: false,
            unauthorized: request.unauthorized.then(|| request.origin.clone()),
            mask: request.mask,
            stage: Stage::Requested { hedged: false },
            readers: for_readers.then_some(request.urgency),
            timing: Timing { sent: cx.now, heard: cx.now, deadline: cx.now + limit, stalled: false, slow: false },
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
        self.timing.slow
    }

    pub(crate) fn is_stalled(&self, now: Time) -> bool {
        self.receiving().is_none() && now.since(self.timing.sent) > STALL
    }

    /// Returns the latency if this is the first frame.
    pub(crate) fn heard(&mut self, now: Time) -> Option<Duration> {
        self.timing.heard = now;
        let Stage::Requested { .. } = self.stage else { return None };
        self.stage = Stage::Waiting;
        Some(now.since(self.timing.sent))
    }

    /// Returns whether these are the first bytes of the piece.
    pub(crate) fn received(&mut self, cx: &Context, piece: u32, got: u32) -> bool {
        if let Stage::Receiving { piece: current, bytes, .. } = &mut self.stage
            && *current == piece
        {
            *bytes = got;
            return false;
        }
        self.stage = Stage::Receiving { piece, bytes: got, sampled_at: cx.now, sampled_bytes: got };
        // A peer that begins to send just before the deadline is not left in the middle of the piece.
        let latest = self.timing.sent + cx.config.deadline * EXTENSIONS;
        self.timing.deadline = self.timing.deadline.max(latest.min(cx.now + cx.config.deadline / 2));
        true
    }

    pub(crate) fn renew_deadline(&mut self, cx: &Context) {
        self.timing.deadline = cx.now + cx.config.deadline;
    }

    pub(crate) fn check(&mut self, cx: &Context, limits: &Limits) -> Timeout {
        let (now, sent, waits) = (cx.now, self.timing.sent, self.receiving().is_none());
        let silent_at = self.timing.heard + limits.silence;
        if now >= silent_at {
            return Timeout::Silent;
        }
        let within = |deadlines: u32| waits && now < sent + cx.config.deadline * deadlines;
        // At every check, so that a whole deadline is left when the keeper begins to send.
        if limits.unranged && within(UNRANGED_PATIENCE) {
            self.renew_deadline(cx);
        }
        // Another source would only wait for the same registry. One peer's report prevents the hedge, not the deadline.
        let trouble = if within(EXTENSIONS) { limits.registry } else { Trouble::None };
        if now >= self.timing.deadline && trouble != Trouble::Confirmed {
            return Timeout::Deadline { unproductive: self.scope.is_to_home() || !waits };
        }
        let mut next = silent_at.min(self.timing.deadline.max(now + SOON));
        let (mut unanswered, mut stalled) = (false, false);
        if let Stage::Requested { hedged: hedged @ false } = &mut self.stage
            && !self.speculative
        {
            if now >= sent + limits.hedge {
                (*hedged, unanswered) = (true, true);
            } else {
                next = next.min(sent + limits.hedge);
            }
        }
        if now < sent + STALL {
            next = next.min(sent + STALL);
        } else if trouble != Trouble::None || (limits.unranged && waits) {
            next = next.min(now + STALL / 4);
        } else if waits {
            stalled = !std::mem::replace(&mut self.timing.stalled, true);
        }
        Timeout::NotYet { next, unanswered, stalled, slow: self.sample_rate(now) }
    }

    /// Returns the piece if it arrives too slowly.
    fn sample_rate(&mut self, now: Time) -> Option<u32> {
        let Stage::Receiving { piece, bytes, sampled_at, sampled_bytes } = &mut self.stage else { return None };
        let took = now.since(*sampled_at);
        if self.timing.slow || took < SLOW_INTERVAL {
            return None;
        }
        self.timing.slow = u128::from(bytes.saturating_sub(*sampled_bytes)) * 1_000_000 < SLOW_RATE * took.as_micros();
        (*sampled_at, *sampled_bytes) = (now, *bytes);
        self.timing.slow.then_some(*piece)
    }
}

#[derive(Debug, Default)]
pub(crate) struct OutgoingRequests(BTreeMap<OutgoingId, OutgoingRequest>);

impl OutgoingRequests {
    pub(crate) fn insert(&mut self, cx: &mut Context, request: OutgoingRequest, hedge: Duration) -> OutgoingId {
        let id = OutgoingId(cx.next_id());
        cx.set_timer(request.timing.deadline.min(cx.now + hedge), Timer::Outgoing(id));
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
        let stalled = self.0.values().filter(|request| request.is_stalled(cx.now)).count();
        let requests = self.0.values().filter(|request| request.readers >= Some(urgency)).count();
        requests + reads.for_readers(urgency) < window + stalled
    }

    /// Counts the pieces of a blob that take no room in its window: stalled ones, or those that home nodes are reading, so that
    /// readers in order do not wait for the registry group by group.
    pub(crate) fn window_credit(&self, cx: &Context, object: Object) -> usize {
        let (mut stalled, mut at_homes) = (0, 0);
        for request in self.0.values().filter(|request| request.scope.object == object) {
            let pieces = request.mask.len() as usize;
            stalled += pieces * usize::from(request.is_stalled(cx.now));
            at_homes += pieces * usize::from(matches!(request.stage, Stage::Waiting) && request.scope.is_to_home());
        }
        stalled.max(at_homes.min(cx.config.window))
    }

    pub(crate) fn compensate_stall(&mut self, stall: Duration) {
        for OutgoingRequest { timing, stage, .. } in self.0.values_mut() {
            let sample = if let Stage::Receiving { sampled_at, .. } = stage { Some(sampled_at) } else { None };
            for time in [&mut timing.sent, &mut timing.heard, &mut timing.deadline].into_iter().chain(sample) {
                *time = *time + stall;
            }
        }
    }
}
