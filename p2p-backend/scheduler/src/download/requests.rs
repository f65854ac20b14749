//! Tracks this node's piece requests to peers, with their stages and timeouts.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::context::{Context, Timer};
use crate::download::{BUSY_RETRY, RegistryReads, Source};
use crate::grid::{Mask, Object, group_of};
use crate::node::Node;
use crate::peers::Peers;
use crate::place::{Place, Scope};
use crate::port::{Command, OutgoingId};
use crate::protocol::{Origin, PieceRequest, RequestMode, Urgency};
use crate::registries::{RegistryHealth, UNRANGED_TIMEOUT_FACTOR};
use crate::rules::Rule;
use crate::second_read::LATE;
use crate::time::Time;
use crate::view::Peer;

/// A request is stalled when no piece has begun to arrive for this long plus [`STALL_PIECES`] piece times.
/// It then takes no room in the window, so that other requests can use the idle link.
const STALL: Duration = Duration::from_secs(1);
const STALL_PIECES: u32 = 8;
/// The deadline of a request that asks only for a cached copy. It is short because a holder answers at once.
const REPLICA_DEADLINE: Duration = Duration::from_millis(500);
/// While the registry fails, a request to a peer may stay open for this many deadlines instead of one, because any
/// other source would wait too.
const MAX_EXTENSIONS: u32 = 3;
/// The node's window if it has no peers that it could overload. The limit only bounds memory, because each read buffers
/// a piece.
const WINDOW_WITHOUT_PEERS: usize = 192;
/// Up to this many fetches of small files take no room in the node's window, because they mostly wait for an answer and
/// hardly load the link.
const MAX_SMALL_FILES: usize = 96;
/// The most requests and reads that bulk transfers may have beyond the node's window. Each of them needs a connection.
const MAX_BULK: usize = 192;
/// While a peer says that its registry is late, this node keeps extending the deadline of a piece, for up to this many
/// deadlines in all.
const MAX_EXCUSED: u32 = 10;
/// A peer's message that its registry is late remains valid for this many keepalive intervals.
const EXCUSE_INTERVALS: u32 = 3;
/// A healthy holder may send this many pieces, plus two per member, to others before it is this node's turn. Only a
/// longer wait adds to its debt.
const QUEUE_PIECES: u32 = 8;
/// A peer that is itself waiting for a piece is pinged after this many piece times plus two keepalive intervals, to
/// test whether the peer is slow.
const UPSTREAM_PIECES: u32 = 2;

/// The way in which the clock, which times peers, treats the wait for an open request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    /// The wait is no longer than usual, and does not count against the peer.
    Usual,
    /// The peer should have answered or sent bytes by now, so the wait adds to its debt.
    Due,
    /// The wait is long, but the peer's own source or its queue may be the cause, so the peer is pinged instead of
    /// blamed.
    Upstream,
}

/// A peer's latest statement about the requested pieces that it has not begun to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Promise {
    /// The peer has the pieces, and has queued them for upload.
    Queued,
    /// The peer is reading the pieces from the registry.
    Reading,
    /// The peer waits for another peer, or for the end of a backoff.
    Relaying,
}

#[derive(Debug)]
enum Stage {
    /// The peer has not answered the request yet.
    Requested {
        hedged: bool,
    },
    /// The peer has answered, and sends no piece at the moment.
    Waiting,
    Receiving {
        piece: u32,
        bytes: u32,
    },
}

#[derive(Debug)]
pub(crate) struct OutgoingRequest {
    pub(crate) scope: Scope,
    /// Whether the request continues a piece that another peer began. If the hash is wrong, either peer may be at
    /// fault, so neither is blamed.
    pub(crate) resumes: bool,
    /// Whether this node reads the same pieces from the registry without awaiting the answer, because it is probably
    /// the blob's sole reader.
    pub(crate) speculative: bool,
    /// Whether the request only measures how fast the peer answers. The delay of a ping must not lengthen the timeouts.
    pub(crate) is_ping: bool,
    /// Whether the requested pieces count toward this node's estimate of the peer's load.
    /// In a bulk transfer, they stop counting as soon as the peer waits for them itself.
    pub(crate) counts_as_peer_load: bool,
    /// The origin for which a local reader still awaits authorization, if any. The peer can authorize it by answering
    /// that the blob is public.
    pub(crate) origin_awaiting_grant: Option<Origin>,
    /// Whether the peer's kernel has accepted a new connection for the request.
    is_connection_accepted: bool,
    /// The pieces that are still to come.
    mask: Mask,
    /// The pieces of which some bytes have arrived.
    begun: Mask,
    stage: Stage,
    pub(crate) promise: Promise,
    /// The pieces that the peer was itself still fetching, according to its latest `Map` frame. It can send them only
    /// as fast as it gets them.
    pub(crate) relayed_pieces: Mask,
    /// The urgency of the local readers that wait for the request, or `None` if only peers wait for it.
    readers: Option<Urgency>,
    pub(crate) urgency: Urgency,
    times: Times,
}

#[derive(Debug)]
struct Times {
    sent: Time,
    heard: Time,
    /// The time at which the first bytes of the latest piece arrived, or at which the request was sent if none have.
    began: Time,
    /// The time from which the deadline counts. Keepalives and further bytes of the same piece do not advance it, so a
    /// trickle still times out.
    progressed: Time,
    /// Whether the request has been reported as stalled, which happens only once.
    stalled: bool,
    /// The time until which the wait is blamed on the peer's registry, and not on the peer.
    registry_late_until: Time,
    /// The time until which the peer's registry counts as paused in the middle of a response.
    paused_until: Time,
}

/// The result of checking a request.
#[derive(Debug)]
pub(crate) enum Timeout {
    Silent,
    /// The deadline has passed. `unproductive` says whether the peer is to blame. A holder that is still waiting for
    /// the piece itself is not to blame.
    Deadline {
        unproductive: bool,
    },
    NotYet {
        next: Time,
        unanswered: bool,
        stalled: bool,
    },
}

impl OutgoingRequest {
    /// Creates the state of a request that is sent now. `for_readers` says whether local readers want its pieces.
    ///
    /// `scope` names the peer, the object, the group of pieces and the request's mode.
    pub(crate) fn new(cx: &Context, scope: Scope, request: &PieceRequest, for_readers: bool) -> Self {
        Self {
            scope,
            resumes: request.offset > 0,
            speculative: false,
            is_ping: false,
            counts_as_peer_load: true,
            origin_awaiting_grant: request.unauthorized.then(|| request.origin.clone()),
            is_connection_accepted: false,
            mask: request.mask,
            begun: Mask::NONE,
            relayed_pieces: Mask::NONE,
            promise: Promise::Queued,
            stage: Stage::Requested { hedged: false },
            readers: for_readers.then_some(request.urgency),
            urgency: request.urgency,
            times: Times {
                sent: cx.now,
                heard: cx.now,
                began: cx.now,
                progressed: cx.now,
                stalled: false,
                registry_late_until: cx.now,
                paused_until: cx.now,
            },
        }
    }

    pub(crate) fn mask(&self) -> Mask {
        self.mask
    }

    pub(crate) fn places(&self) -> impl Iterator<Item = Place> + use<> {
        self.scope.places(self.mask)
    }

    pub(crate) fn is_answered(&self) -> bool {
        !matches!(self.stage, Stage::Requested { .. })
    }

    pub(crate) fn sent(&self) -> Time {
        self.times.sent
    }

    pub(crate) fn last_heard(&self) -> Time {
        self.times.heard
    }

    pub(crate) fn expects(&self, piece: u32) -> bool {
        group_of(piece) == self.scope.group && self.mask.has(piece)
    }

    pub(crate) fn receiving(&self) -> Option<u32> {
        if let Stage::Receiving { piece, .. } = self.stage {
            Some(piece)
        } else {
            None
        }
    }

    /// Extends the deadline because the peer says that its registry is late. Giving up would not help, since any other
    /// node would wait for it too.
    pub(crate) fn extend_for_late_registry(&mut self, cx: &Context) {
        if cx.now.since(self.times.began) < cx.config.deadline * MAX_EXCUSED {
            self.renew_deadline(cx.now);
            self.times.registry_late_until = cx.now + cx.config.keepalive_interval * EXCUSE_INTERVALS;
        }
    }

    pub(crate) fn has_late_registry(&self, now: Time) -> bool {
        now < self.times.registry_late_until
    }

    /// Whether the request waits for a response of the registry that has begun and then paused.
    ///
    /// A slow route to the registry keeps delivering, and a stuck route never begins. So the registry itself causes
    /// such a pause, and a read by this node would meet it too.
    pub(crate) fn is_paused(&self, now: Time) -> bool {
        // The report of a pause names no piece. If it counted for every request, two relays that wait for each other
        // would repeat it forever.
        let waits_for_registry = self.has_late_registry(now) && self.peer_reads_registry(now);
        waits_for_registry && now < self.times.paused_until && Rule::Pauses.holds()
    }

    /// Decides whether the wait for this request is still `Usual`, counts against the peer (`Due`), or may be the fault
    /// of the peer's own source or queue (`Upstream`).
    pub(crate) fn wait(&self, cx: &Context, round_trip: Duration, members: usize) -> Wait {
        // A peer uploads to its waiting peers in turn, so the wait grows with the number of members.
        let queue_time = cx.timing.pace() * (QUEUE_PIECES + 2 * members.min(cx.config.queue) as u32);
        let had_its_turn = cx.now >= self.times.began + round_trip + queue_time;
        let is_silent = cx.now.since(self.times.heard) > cx.config.keepalive_interval * 2 + round_trip;
        let upstream = (
            Wait::Upstream,
            cx.config.keepalive_interval * 2 + round_trip + cx.timing.pace() * UPSTREAM_PIECES,
        );

        let (wait, grace) = match (&self.stage, self.promise) {
            (Stage::Requested { .. }, _) => (Wait::Due, round_trip * 2),
            // The peer forwards this piece as it arrives, or has reported a late registry, so it cannot send faster.
            (Stage::Receiving { piece, .. }, _)
                if self.relayed_pieces.has(*piece) || self.has_late_registry(cx.now) =>
            {
                upstream
            }
            (Stage::Receiving { .. }, _) => return Wait::Due,
            (Stage::Waiting, _) if is_silent => return Wait::Due,
            // Home nodes take turns to read the registry for a prefetch, so a long wait is normal and says nothing
            // about this peer.
            _ if self.urgency == Urgency::Prefetch => return Wait::Usual,
            (Stage::Waiting, Promise::Queued) if had_its_turn && !self.has_late_registry(cx.now) => return Wait::Due,
            (Stage::Waiting, _) => upstream,
        };
        if cx.now >= self.times.began + grace {
            wait
        } else {
            Wait::Usual
        }
    }

    /// Whether the peer is itself reading the request's current piece from the registry, so that its route to the
    /// registry may cause the delay.
    pub(crate) fn peer_reads_registry(&self, now: Time) -> bool {
        match self.receiving() {
            Some(piece) => self.relayed_pieces.has(piece),
            // Unless the peer has reported a late registry, the wait says nothing about its route: it may just be
            // serving others first.
            None if !self.has_late_registry(now) => false,
            // A home node that does not know yet whether the registry will accept it announces a depth above 0, so that
            // it can still wait for a lease holder after a refusal. Its promise is then `Relaying`, although it does
            // read the registry.
            None => self.promise == Promise::Reading || (self.promise == Promise::Relaying && self.scope.is_to_home()),
        }
    }

    /// Whether the peer is itself waiting for the requested bytes.
    fn is_relayed(&self) -> bool {
        match self.stage {
            Stage::Requested { .. } => false,
            Stage::Waiting => self.promise != Promise::Queued,
            Stage::Receiving { piece, .. } => self.relayed_pieces.has(piece),
        }
    }

    fn stalls_at(&self, cx: &Context) -> Time {
        self.times.progressed + STALL + cx.timing.pieces(STALL_PIECES)
    }

    pub(crate) fn is_stalled(&self, cx: &Context) -> bool {
        self.receiving().is_none() && cx.now > self.stalls_at(cx)
    }

    /// Records that the peer has sent something on this request, and feeds the time that this took into the
    /// measurements that lengthen timeouts.
    pub(crate) fn heard(&mut self, cx: &mut Context, peers: &mut Peers) {
        let peer = self.scope.peer;
        let before = std::mem::replace(&mut self.times.heard, cx.now);
        let silence = cx.now.since(before.max(peers.health.last_heard(&peer)));
        if let Stage::Requested { .. } = self.stage {
            self.stage = Stage::Waiting;
            cx.timing.sample_round_trip(peer, cx.now.since(before));
            if !self.is_ping {
                cx.timing.sample_latency(cx.now.since(self.times.sent));
                cx.timing.sample_delay(silence, cx.now);
            }
        } else {
            cx.timing
                .sample_delay(silence.saturating_sub(cx.config.keepalive_interval), cx.now);
        }
        peers.health.responded(peer, cx.now);
        peers.unconfirmed.met(&peer);
    }

    /// Records that a step of the connection's handshake is done, and samples its delay as [`Self::heard`] does.
    pub(crate) fn connecting(&mut self, cx: &mut Context, peers: &mut Peers) {
        let peer = self.scope.peer;
        let before = std::mem::replace(&mut self.times.heard, cx.now);
        let silence = cx.now.since(before.max(peers.health.last_heard(&peer)));
        if !self.is_ping {
            cx.timing.sample_delay(silence, cx.now);
        }
        cx.timing.sample_round_trip(peer, cx.now.since(before));
        if std::mem::replace(&mut self.is_connection_accepted, true) {
            peers.health.responded(peer, cx.now);
        } else {
            peers.health.accepted(peer, cx.now);
        }
    }

    /// Records that `got` bytes of a piece have arrived so far. Returns how many are new, or `None` for the first bytes
    /// of the piece.
    pub(crate) fn received(&mut self, piece: u32, got: u32, now: Time) -> Option<u32> {
        self.times.registry_late_until = now;
        if let Stage::Receiving {
            piece: current, bytes, ..
        } = &mut self.stage
            && *current == piece
        {
            return Some(got.saturating_sub(std::mem::replace(bytes, got)));
        }
        self.stage = Stage::Receiving { piece, bytes: got };
        // Only the first start of each piece renews the deadline.
        // Otherwise a peer could keep the request open forever by restarting its pieces in turn.
        if !self.begun.has(piece) {
            self.begun = self.begun.or(Mask::of(piece));
            self.times.began = now;
            self.times.progressed = now;
        }
        None
    }

    pub(crate) fn renew_deadline(&mut self, now: Time) {
        self.times.progressed = now;
    }

    /// Returns the time at which the request times out even if keepalives, or bytes of the same piece, keep arriving.
    fn deadline(&self, cx: &Context) -> Time {
        let limit = match self.scope.mode {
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

    /// Checks whether the request has timed out. If it has not, the result says when to check again, and whether the
    /// request has just become late enough for a second source. The peer may be silent for `silence`.
    pub(crate) fn check(&mut self, node: &Node, silence: Duration) -> Timeout {
        let cx = &node.cx;
        let Scope { peer, object, .. } = self.scope;
        let now = cx.now;
        let sent = self.times.sent;
        let waits = self.receiving().is_none();
        let silent_at = self.times.heard.max(node.peers.health.last_heard(&peer)) + silence;
        if now >= silent_at {
            return Timeout::Silent;
        }

        let within = |deadlines: u32| waits && now < sent + cx.adaptive_timeout(cx.config.deadline * deadlines);
        // If the registry ignores ranges, one node reads the whole blob from its start, and the piece may take very
        // long to begin. The deadline is renewed at every check meanwhile, so that a full deadline is left when the
        // peer begins to send.
        if node.awaits_unranged_read(object) && within(UNRANGED_TIMEOUT_FACTOR) {
            self.renew_deadline(now);
        }

        // If the registry fails, another source would only wait for it too. So if even one peer reports a failure, the
        // request is not reported as stalled, which would start a second source. The deadline is extended only if the
        // failure is confirmed.
        let registry_health = if within(MAX_EXTENSIONS) {
            node.registry(object).health(now)
        } else {
            RegistryHealth::None
        };
        let deadline = self.deadline(cx);
        if now >= deadline && registry_health != RegistryHealth::Confirmed {
            // A holder that is still waiting for the piece itself is not to blame.
            return Timeout::Deadline {
                unproductive: self.scope.is_to_home() || !waits,
            };
        }

        // The next check comes within a quarter of `STALL`, because the timeouts get shorter as the measured delays
        // decay, and may expire earlier.
        let mut next = silent_at.min(deadline.max(now + BUSY_RETRY)).min(now + STALL / 4);

        // A missing first answer is reported once. A speculative request needs no second source, because the registry
        // is being read beside it.
        let mut unanswered = false;
        if let Stage::Requested { hedged: hedged @ false } = &mut self.stage
            && !self.speculative
        {
            let hedge_at = sent + cx.timing.hedge(&cx.config, now);
            if now >= hedge_at {
                *hedged = true;
                unanswered = true;
            } else {
                next = next.min(hedge_at);
            }
        }

        let stalled = self.is_stalled(cx)
            && registry_health == RegistryHealth::None
            && !std::mem::replace(&mut self.times.stalled, true);
        Timeout::NotYet {
            next,
            unanswered,
            stalled,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct OutgoingRequests(BTreeMap<OutgoingId, OutgoingRequest>);

impl OutgoingRequests {
    /// Sends `request`, of which `state` is kept until it ends.
    pub(crate) fn send(&mut self, cx: &mut Context, request: PieceRequest, state: OutgoingRequest) -> OutgoingId {
        let outgoing = OutgoingId(cx.next_id());
        let to = state.scope.peer;
        let hedge_at = cx.now + cx.timing.hedge(&cx.config, cx.now);
        cx.set_timer(state.deadline(cx).min(hedge_at), Timer::Outgoing(outgoing));
        cx.emit(Command::Request { outgoing, to, request });
        self.0.insert(outgoing, state);
        outgoing
    }

    pub(crate) fn get(&self, id: OutgoingId) -> Option<&OutgoingRequest> {
        self.0.get(&id)
    }

    pub(crate) fn get_mut(&mut self, id: OutgoingId) -> Option<&mut OutgoingRequest> {
        self.0.get_mut(&id)
    }

    pub(crate) fn of(&self, source: Source) -> Option<&OutgoingRequest> {
        if let Source::Peer(id) = source {
            self.get(id)
        } else {
            None
        }
    }

    /// Whether a source is a request that passes `test`.
    pub(crate) fn is(&self, source: Source, test: impl FnOnce(&OutgoingRequest) -> bool) -> bool {
        self.of(source).is_some_and(test)
    }

    pub(crate) fn matching(&self, test: impl Fn(&OutgoingRequest) -> bool) -> Vec<OutgoingId> {
        self.0
            .iter()
            .filter(|(_, request)| test(request))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Records a peer's report that a response of its registry has stopped, and extends the deadlines of the pieces
    /// that the peer is sending.
    pub(crate) fn note_pause(&mut self, cx: &Context, peer: Peer) {
        // A peer with a slow route says the same between two packets, so it counts as paused only if no recent bytes
        // have come from it.
        let has_paused = self.last_streamed(peer).is_none_or(|time| cx.now.since(time) >= LATE);
        for request in self.0.values_mut().filter(|request| request.scope.peer == peer) {
            if has_paused {
                request.times.paused_until = cx.now + cx.config.keepalive_interval * EXCUSE_INTERVALS;
            }
            if request.receiving().is_some() {
                request.extend_for_late_registry(cx);
            }
        }
    }

    /// Returns when the last bytes arrived of the pieces that a peer is sending while it reads them from the registry.
    pub(crate) fn last_streamed(&self, peer: Peer) -> Option<Time> {
        let is_streaming = |request: &&OutgoingRequest| request.receiving().is_some() && request.is_relayed();
        self.to(peer)
            .filter(is_streaming)
            .map(OutgoingRequest::last_heard)
            .max()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &OutgoingRequest> {
        self.0.values()
    }

    pub(crate) fn to(&self, peer: Peer) -> impl Iterator<Item = &OutgoingRequest> {
        self.iter().filter(move |request| request.scope.peer == peer)
    }

    pub(crate) fn for_blob(&self, object: Object) -> impl Iterator<Item = &OutgoingRequest> {
        self.iter().filter(move |request| request.scope.object == object)
    }

    fn for_readers(&self, urgency: Urgency) -> impl Iterator<Item = &OutgoingRequest> {
        self.iter().filter(move |request| request.readers >= Some(urgency))
    }

    /// Removes a piece that has arrived or is no longer expected from a request, and removes the request if that was
    /// its last piece.
    ///
    /// Returns the peer, or `None` if the request did not expect the piece.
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

    /// Whether the node's window has room for another request for local readers. This node's `reads` of the registry
    /// take room in it too.
    ///
    /// Downloads that only peers wait for take no room. Prefetch is not counted when `urgency` is `Demand`, so it
    /// cannot hold up a waiting caller.
    pub(crate) fn has_room(&self, node: &Node, reads: &RegistryReads, urgency: Urgency) -> bool {
        let Node { cx, peers, bulk, .. } = node;
        let window = match urgency {
            Urgency::Demand if peers.is_empty() => WINDOW_WITHOUT_PEERS,
            Urgency::Demand => cx.config.node_window,
            Urgency::Prefetch => cx.config.prefetch_window,
        };

        // Stalled requests bring no bytes, so each of them makes room for another.
        let stalled = self.0.values().filter(|request| request.is_stalled(cx)).count();

        // Bulk transfers may exceed the window with reads and with requests that wait for the registry, unless it is
        // fixed: by the operator, on a node without peers, or for prefetch while there is demand.
        let is_fixed = match urgency {
            Urgency::Demand => bulk.limits(urgency, cx.now).node_window || peers.is_empty(),
            Urgency::Prefetch => bulk.limits(urgency, cx.now).prefetch_window,
        };
        let may_exceed_windows = |object: &Object| !is_fixed && bulk.may_exceed_windows(*object, cx.now);
        let blob = |request: &OutgoingRequest| request.scope.object;
        let relayed = self.for_readers(urgency).filter(|request| request.is_relayed());
        let waiting = relayed.map(blob).chain(reads.for_readers(urgency));
        // Small files may exceed it too, because their fetches mostly wait for an answer and hardly load the link.
        let at_homes = self.for_readers(urgency).filter(|request| request.scope.is_to_home());
        let fetches = at_homes.map(blob).chain(reads.for_readers(urgency));
        let small = fetches.filter(|object| node.catalog.is_small_file(*object));

        self.in_use(reads, urgency)
            < window
                + stalled
                + waiting.filter(may_exceed_windows).count().min(MAX_BULK)
                + small.count().min(MAX_SMALL_FILES)
    }

    /// Counts the pieces of a bulk transfer that take room in its blob's window, which are those of requests that are
    /// neither relayed nor stalled.
    ///
    /// A request to a home node counts as one piece, because its pieces come one after the other.
    pub(crate) fn bulk_load(&self, cx: &Context, object: Object, urgency: Urgency) -> usize {
        let own = self.for_blob(object).filter(|request| request.urgency >= urgency);
        let moving = own.filter(|request| !request.is_relayed() && !request.is_stalled(cx));
        moving
            .map(|request| {
                if request.scope.is_to_home() {
                    1
                } else {
                    request.mask().len() as usize
                }
            })
            .sum()
    }

    /// Counts the requests and reads for local readers that have at least the given urgency.
    pub(crate) fn in_use(&self, reads: &RegistryReads, urgency: Urgency) -> usize {
        self.for_readers(urgency).count() + reads.for_readers(urgency).count()
    }

    /// Counts the pieces of a blob that take no room in its window, because they do not load the link.
    ///
    /// These are the pieces of stalled requests, all but the first piece of each request to a home node, and at most
    /// one piece that a home node has not begun to send. That last exception lets a sequential reader ask for the next
    /// group while the registry is read for the current one.
    pub(crate) fn window_credit(&self, cx: &Context, object: Object) -> usize {
        let mut stalled = 0;
        let mut behind = 0;
        let mut at_homes = 0;
        for request in self.for_blob(object) {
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
        for OutgoingRequest { times, .. } in self.0.values_mut() {
            let Times {
                sent,
                heard,
                began,
                progressed,
                registry_late_until,
                paused_until,
                stalled: _,
            } = times;
            for time in [sent, heard, began, progressed, registry_late_until, paused_until] {
                *time = *time + stall;
            }
        }
    }
}
