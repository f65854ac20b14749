//! Tracks the piece requests of peers. Each accepted piece is *waiting* for its download or *queued* until it is sent.

mod queue;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::config::Config;
use crate::context::Context;
use crate::grid::{Mask, Object};
use crate::node::Node;
use crate::place::{Place, Scope};
use crate::port::{Command, IncomingId};
use crate::protocol::{Frame, Origin, PieceRequest, Urgency};
use crate::time::Time;
use crate::view::Peer;
use queue::{Upload, UploadQueue};

/// The most requests that one peer may have open at this node.
const MAX_REQUESTS: u32 = 24;
/// The number of peers that may wait for one piece in a small cluster. With more, the last would wait long while the
/// piece is sent to the others.
const MIN_WAITERS: usize = 3;
/// One more peer may wait for a piece per this many members, which keeps the tree of waiting peers shallow.
const MEMBERS_PER_WAITER: usize = 1000;

#[derive(Debug)]
pub(crate) struct IncomingRequest {
    pub(crate) scope: Scope,
    pub(crate) urgency: Urgency,
    pub(crate) offset: u32,
    /// The peer may wait only for a download whose depth (distance from the registry) is less than this value, which
    /// prevents cycles of waits.
    pub(crate) below: u8,
    /// Whether the peer can take a lease, and so read the registry itself.
    pub(crate) can_read: bool,
    /// The origin for which a local reader of the peer still awaits authorization, if any. This node can give it by
    /// saying that the blob is public.
    pub(crate) origin_awaiting_grant: Option<Origin>,
    /// The time at which the request arrived, or at which the upload of its latest piece ended.
    pub(crate) idle_since: Time,
    pub(crate) acknowledged: bool,
    waiting: Mask,
    /// The pieces that are queued for upload, including the one that is being sent.
    queued: Mask,
}

impl IncomingRequest {
    pub(crate) fn waiting(&self) -> Mask {
        self.waiting
    }

    pub(crate) fn queued(&self) -> Mask {
        self.queued
    }
}

#[derive(Debug, Default)]
pub(crate) struct Uploads {
    /// Whether this node is leaving the cluster, and accepts no more requests.
    pub(crate) draining: bool,
    requests: BTreeMap<IncomingId, IncomingRequest>,
    per_peer: BTreeMap<Peer, u32>,
    waiters: BTreeMap<Place, Vec<IncomingId>>,
    queue: UploadQueue,
}

impl Uploads {
    pub(crate) fn has_room_for(&self, peer: &Peer, config: &Config) -> bool {
        self.per_peer.get(peer).is_none_or(|count| *count < MAX_REQUESTS) && self.requests.len() < config.queue
    }

    pub(crate) fn accept(&mut self, id: IncomingId, scope: Scope, request: &PieceRequest, now: Time) {
        *self.per_peer.entry(scope.peer).or_default() += 1;
        let request = IncomingRequest {
            scope,
            urgency: request.urgency,
            offset: request.offset,
            below: request.below,
            can_read: request.can_read,
            origin_awaiting_grant: request.unauthorized.then(|| request.origin.clone()),
            idle_since: now,
            acknowledged: false,
            waiting: Mask::NONE,
            queued: Mask::NONE,
        };
        self.requests.insert(id, request);
    }

    pub(crate) fn get(&self, id: IncomingId) -> Option<&IncomingRequest> {
        self.requests.get(&id)
    }

    pub(crate) fn get_mut(&mut self, id: IncomingId) -> Option<&mut IncomingRequest> {
        self.requests.get_mut(&id)
    }

    /// Ends a peer's request, and returns the pieces for whose download no other request of a peer waits any more.
    pub(crate) fn remove(&mut self, cx: &mut Context, id: IncomingId) -> Vec<Place> {
        let Some(IncomingRequest {
            scope, waiting, queued, ..
        }) = self.requests.remove(&id)
        else {
            return Vec::new();
        };
        match self.per_peer.get_mut(&scope.peer) {
            Some(count @ 2..) => *count -= 1,
            _ => {
                self.per_peer.remove(&scope.peer);
                self.queue.forget(&scope.peer);
            }
        }
        if !queued.is_empty() {
            self.queue.remove(id);
        }
        self.report_drained(cx);
        scope.places(waiting).filter(|at| self.stop_waiting(id, *at)).collect()
    }

    pub(crate) fn close_if_done(&mut self, cx: &mut Context, incoming: IncomingId) {
        if self
            .get(incoming)
            .is_some_and(|request| request.waiting.or(request.queued).is_empty())
        {
            cx.emit(Command::Close { incoming });
            self.remove(cx, incoming);
        }
    }

    pub(crate) fn report_drained(&self, cx: &mut Context) {
        if self.draining && self.requests.is_empty() {
            cx.emit(Command::Drained);
        }
    }

    pub(crate) fn serves(&self, object: Object) -> bool {
        self.requests.values().any(|request| request.scope.object == object)
    }

    pub(crate) fn wait(&mut self, id: IncomingId, at: Place) {
        let Some(request) = self.requests.get_mut(&id) else {
            return;
        };
        request.waiting = request.waiting.or(at.mask());
        self.waiters.entry(at).or_default().push(id);
    }

    /// Removes a request from the waiters of a piece, and returns whether it was the last one.
    pub(crate) fn stop_waiting(&mut self, id: IncomingId, at: Place) -> bool {
        self.requests
            .entry(id)
            .and_modify(|request| request.waiting = request.waiting.without(at.mask()));
        let Some(waiters) = self.waiters.get_mut(&at) else {
            return false;
        };
        waiters.retain(|other| *other != id);
        waiters.is_empty() && self.waiters.remove(&at).is_some()
    }

    /// Returns the requests that wait for the download of a piece, in order of arrival.
    pub(crate) fn waiters(&self, at: Place) -> impl Iterator<Item = (IncomingId, &IncomingRequest)> {
        self.waiters
            .get(&at)
            .into_iter()
            .flatten()
            .filter_map(|id| Some((*id, self.get(*id)?)))
    }

    pub(crate) fn has_waiters(&self, at: Place) -> bool {
        self.waiters(at).next().is_some()
    }

    pub(crate) fn is_waiting(&self, peer: Peer, at: Place) -> bool {
        self.waiters(at).any(|(_, request)| request.scope.peer == peer)
    }

    /// Whether a peer that waits for a piece can read the registry.
    pub(crate) fn has_able_waiter(&self, at: Place) -> bool {
        self.waiters(at).any(|(_, request)| request.can_read)
    }

    /// Whether so many peers wait for a piece that no further one should.
    ///
    /// Several requests of one peer count once. Queued requests count too, because a request for a piece that is still
    /// arriving from the registry is queued at once, although it has to wait for the bytes.
    pub(crate) fn has_most_waiters(&self, node: &Node, at: Place) -> bool {
        let members = node.peers.member_count();
        let most = (MIN_WAITERS + members / MEMBERS_PER_WAITER).min(node.cx.config.waiters_per_piece);
        let waits = |request: &&IncomingRequest| {
            request.scope.object == at.object
                && request.scope.group == at.group()
                && request.waiting.or(request.queued).has(at.piece)
        };
        self.requests
            .values()
            .filter(waits)
            .map(|request| request.scope.peer)
            .collect::<BTreeSet<_>>()
            .len()
            >= most
    }

    pub(crate) fn enqueue(&mut self, incoming: IncomingId, at: Place) {
        let Some(request) = self.requests.get_mut(&incoming) else {
            return;
        };
        request.queued = request.queued.or(at.mask());
        request.waiting = request.waiting.without(at.mask());
        let upload = Upload {
            incoming,
            at,
            to: request.scope.peer,
        };
        self.queue.push(upload, request.urgency);
    }

    /// Moves all requests that wait for a piece into the upload queue, because the piece can be sent now.
    pub(crate) fn enqueue_waiters(&mut self, at: Place) {
        for id in self.waiters.remove(&at).into_iter().flatten() {
            self.enqueue(id, at);
        }
    }

    fn unqueue(&mut self, id: IncomingId, piece: u32) {
        self.requests
            .entry(id)
            .and_modify(|request| request.queued = request.queued.without(Mask::of(piece)));
    }

    /// Takes a piece out of the queue, and returns the requests that were queued for it.
    pub(crate) fn dequeue(&mut self, at: Place) -> Vec<IncomingId> {
        let queued: Vec<IncomingId> = self.queue.queued_for(at).collect();
        for id in queued.iter() {
            self.dequeue_one(*id, at);
        }
        queued
    }

    /// Takes one request's upload of a piece out of the queue.
    pub(crate) fn dequeue_one(&mut self, id: IncomingId, at: Place) {
        self.queue.remove_queued(id, at);
        self.unqueue(id, at.piece);
    }

    /// Returns the requests that are queued for a piece, in order.
    pub(crate) fn queued_for(&self, at: Place) -> Vec<(IncomingId, Scope)> {
        self.queue
            .queued_for(at)
            .filter_map(|id| Some((id, self.get(id)?.scope)))
            .collect()
    }

    /// Tells a peer with a `Gone` frame that a piece which was queued for it is no longer cached, and closes the
    /// request if nothing is left of it.
    pub(crate) fn refuse(&mut self, cx: &mut Context, id: IncomingId, at: Place) {
        self.unqueue(id, at.piece);
        cx.answer(id, Frame::Gone { mask: at.mask() });
        self.close_if_done(cx, id);
    }

    pub(crate) fn free_slots(&mut self, cx: &Context, piece_time: Duration) {
        self.queue.free_slots(cx, piece_time);
    }

    /// Starts the next upload that the limits allow and whose piece is still `available`.
    pub(crate) fn start_next(&mut self, cx: &mut Context, available: impl Fn(Place) -> bool) -> Option<Upload> {
        loop {
            let upload = self.queue.pop(cx)?;
            if available(upload.at) {
                self.queue.start(upload, cx.now);
                return Some(upload);
            }
            self.refuse(cx, upload.incoming, upload.at);
        }
    }

    /// Ends the upload of a piece. Returns the request's `Scope` (peer, blob and group) and how long the upload took,
    /// or `None` if none was running.
    pub(crate) fn finish(&mut self, id: IncomingId, piece: u32, now: Time) -> Option<(Scope, Duration)> {
        let took = self.queue.finish(id, piece, now)?;
        self.unqueue(id, piece);
        let request = self.requests.get_mut(&id)?;
        request.idle_since = now;
        Some((request.scope, took))
    }

    /// Returns the pieces that this node is sending now, behind which the queued pieces of request `id` may be waiting.
    ///
    /// The result is empty if that request has no queued piece.
    pub(crate) fn ahead_of(&self, id: IncomingId) -> impl Iterator<Item = Place> {
        let is_queued = self.get(id).is_some_and(|request| !request.queued.is_empty());
        self.queue.running().filter(move |_| is_queued)
    }

    pub(crate) fn sending_since(&self, id: IncomingId) -> Option<Time> {
        self.queue.started(id)
    }

    /// Returns the peers' requests on which this node is sending a piece right now.
    pub(crate) fn receivers(&self, at: Place) -> Vec<IncomingId> {
        self.queue.receivers(at)
    }

    /// Returns this node's backlog: about how many pieces it would send before a piece that a further peer requests
    /// now.
    pub(crate) fn backlog(&self) -> u8 {
        self.queue.backlog()
    }

    pub(crate) fn dismiss(&mut self, node: &mut Node, id: IncomingId, at: Place) {
        self.stop_waiting(id, at);
        self.answer_busy(node, id, at.mask());
        self.close_if_done(&mut node.cx, id);
    }

    pub(crate) fn dismiss_waiters(&mut self, node: &mut Node, at: Place) {
        let waiters: Vec<IncomingId> = self.waiters(at).map(|(id, _)| id).collect();
        for id in waiters {
            self.dismiss(node, id, at);
        }
    }

    pub(crate) fn answer_busy(&self, node: &mut Node, id: IncomingId, mask: Mask) {
        let Some(request) = self.get(id) else { return };
        let holders = node
            .directory
            .alternatives(&mut node.cx, &node.peers, request.scope, mask);
        node.cx.answer(id, Frame::Busy { mask, holders });
    }

    /// Whether no peer can deliver a blob, so that only upstream mirrors and the registry can.
    ///
    /// A peer that requests the blob shows that this node is not alone, even before that peer is in the membership
    /// view.
    pub(crate) fn is_alone(&self, node: &Node, object: Object) -> bool {
        node.peers.is_empty() && !self.serves(object)
    }
}
