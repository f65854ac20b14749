//! Everything that is in flight, and the links between its parts.
//!
//! A download has sources, which are requests and reads, and peers may wait for it. Whichever of them ends is taken out
//! of the others here.

use crate::announcements::{Update, UpdateMode};
use crate::catalog::{Blob, BlobSize, SizeClaim};
use crate::clock::Clock;
use crate::download::{
    Backoff, Download, Downloads, OutgoingRequest, OutgoingRequests, PieceState, RegistryRead, RegistryReads, Source,
};
use crate::grid::{MAX_PIECES, Object, Pieces};
use crate::node::Node;
use crate::place::Place;
use crate::port::{Command, Failure, IncomingId, Order, OutgoingId, RegistryReadId, Upstream};
use crate::protocol::{HolderUpdate, Report, RequestMode, Urgency};
use crate::second_read::SecondReads;
use crate::upload::Uploads;
use crate::view::Peer;

/// The index of the piece that a ping asks for. It lies beyond the end of the blob, so the peer has nothing to upload.
pub(crate) const PING: u32 = MAX_PIECES - 1;

#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) downloads: Downloads,
    pub(crate) requests: OutgoingRequests,
    pub(crate) reads: RegistryReads,
    pub(crate) second_reads: SecondReads,
    pub(crate) uploads: Uploads,
    pub(crate) clock: Clock,
}

impl Traffic {
    pub(crate) fn track<'n>(&mut self, node: &'n mut Node, object: Object) -> &'n mut Blob {
        self.downloads.track(&mut node.cx, object);
        node.directory.track(object);
        node.catalog.entry(object)
    }

    pub(crate) fn untrack(&mut self, node: &mut Node, object: Object) {
        node.catalog.remove(object);
        self.downloads.untrack(object);
        node.directory.untrack(object);
    }

    pub(crate) fn accept_size(&mut self, node: &mut Node, object: Object, claim: SizeClaim) {
        self.track(node, object).size = BlobSize::Claimed(claim);
        self.abandon_beyond_end(node, object);
        node.cx.emit(Command::PeerSize {
            object,
            size: claim.bytes,
        });
    }

    /// Begins a download or raises its urgency. Returns `None` if the piece is cached.
    pub(crate) fn begin(
        &mut self,
        node: &mut Node,
        at: Place,
        urgency: Urgency,
        order: Order,
    ) -> Option<&mut Download> {
        let jitter = node.cx.config.registry_fallback_jitter.mul_f64(node.cx.rng.f64());
        if node.catalog.has(at) {
            return None;
        }
        // Requests that were sent with a lower urgency are canceled, so that they are sent again with the new one.
        if self.downloads.is(at, |download| download.urgency() < urgency) {
            self.cancel_where(node, Backoff::Busy(node.cx.now), |request| {
                let is_waiting = request.expects(at.piece) && request.receiving() != Some(at.piece);
                request.scope.object == at.object && request.urgency < urgency && is_waiting
            });
        }
        self.downloads.begin(&mut node.cx, at, urgency, order, jitter);
        self.downloads.get_mut(at)
    }

    /// Returns the next blob to schedule.
    pub(crate) fn next_ready(&mut self, node: &Node) -> Option<Object> {
        self.downloads
            .next_ready(|urgency| self.requests.has_room(node, &self.reads, urgency))
    }

    /// Ends a download whose piece has not arrived. Any lease for the piece is returned, and the peers that wait for it
    /// are sent away.
    pub(crate) fn abandon(&mut self, node: &mut Node, at: Place) {
        self.return_lease(node, at);
        self.end_download(node, at);
        self.uploads.dismiss_waiters(node, at);
    }

    pub(crate) fn abandon_unless_needed(&mut self, node: &mut Node, at: Place) {
        let is_needed = |download: &Download| download.has_readers() || download.lease_from().is_some();
        if !self.uploads.has_waiters(at) && !self.downloads.is(at, is_needed) {
            self.abandon(node, at);
        }
    }

    pub(crate) fn abandon_beyond_end(&mut self, node: &mut Node, object: Object) {
        let Some(end) = node.catalog.size(object).known_pieces() else {
            return;
        };
        for at in self.downloads.places(object, end..) {
            self.abandon(node, at);
        }
    }

    pub(crate) fn fail(&mut self, node: &mut Node, at: Place, why: Failure) {
        for want in self.downloads.get(at).into_iter().flat_map(Download::readers) {
            node.cx.emit(Command::Fail {
                want,
                pieces: at.pieces(),
                why,
            });
        }
        self.abandon(node, at);
    }

    pub(crate) fn end_download(&mut self, node: &mut Node, at: Place) {
        self.second_reads.stop_for(&mut node.cx, at);
        let Some(download) = self.downloads.remove(at) else {
            return;
        };
        for source in download.sources().iter() {
            self.drop_source(node, *source, at);
        }
    }

    /// Gives a lease back, so that the home node at once looks for another node to read the piece.
    pub(crate) fn return_lease(&mut self, node: &mut Node, at: Place) {
        if let Some(home) = self.downloads.get_mut(at).and_then(Download::end_lease) {
            self.report(node, home, [((at.object, at.group()), UpdateMode::Add)]);
        }
    }

    pub(crate) fn report(&self, node: &mut Node, to: Peer, groups: impl IntoIterator<Item = Update>) {
        let update = |((object, group), mode): Update| {
            let leased = self
                .downloads
                .in_group(object, group)
                .filter(|(_, download)| download.lease_from().is_some());
            let masks = |have: &Pieces| (have.in_group(group), leased.map(|(at, _)| at).collect());
            let (have, reading) = node.catalog.get(object).advertised().map(masks).unwrap_or_default();
            HolderUpdate {
                object,
                group,
                have,
                reading,
                all: mode == UpdateMode::Replace,
            }
        };
        let report = Report {
            backlog: self.uploads.backlog(),
            updates: groups.into_iter().map(update).collect(),
        };
        node.cx.emit(Command::Report { to, report });
    }

    /// Tells a source that a piece is no longer needed. The request or read ends if it has no other piece to deliver.
    pub(crate) fn drop_source(&mut self, node: &mut Node, source: Source, at: Place) {
        match source {
            Source::Peer(id) => self.drop_from_request(node, id, at),
            Source::Upstream(id) => self.drop_from_read(node, id, at),
        }
    }

    pub(crate) fn drop_from_request(&mut self, node: &mut Node, id: OutgoingId, at: Place) {
        if self.settle(node, id, at).is_some() && self.requests.get(id).is_none() {
            node.cx.emit(Command::Cancel { outgoing: id });
        }
    }

    /// Removes a piece from those that a request still expects. Returns the request's peer, or `None` if the piece was
    /// not expected.
    pub(crate) fn settle(&mut self, node: &mut Node, id: OutgoingId, at: Place) -> Option<Peer> {
        let counts_as_peer_load = self.requests.get(id)?.counts_as_peer_load;
        let peer = self.requests.settle(id, at.piece)?;
        if at.piece == PING && self.downloads.get(at).is_none() {
            return Some(peer);
        }
        if counts_as_peer_load {
            node.peers.health.settled(peer);
        }
        self.downloads.unassign(at, Source::Peer(id));
        self.downloads.wake(at.object);
        Some(peer)
    }

    /// Removes a piece from a request because the peer will not deliver it, and keeps the download from asking that
    /// peer during `backoff`.
    pub(crate) fn release_and_back_off(&mut self, node: &mut Node, id: OutgoingId, at: Place, backoff: Backoff) {
        if let Some(peer) = self.settle(node, id, at) {
            self.downloads
                .update(at, |download| download.attempts.back_off(peer, backoff));
        }
    }

    pub(crate) fn cancel(&mut self, node: &mut Node, id: OutgoingId, backoff: Backoff) {
        let Some(request) = self.requests.get(id) else { return };
        node.cx.emit(Command::Cancel { outgoing: id });
        for at in request.places() {
            self.release_and_back_off(node, id, at, backoff);
        }
    }

    pub(crate) fn cancel_where(&mut self, node: &mut Node, backoff: Backoff, test: impl Fn(&OutgoingRequest) -> bool) {
        for id in self.requests.matching(test) {
            self.cancel(node, id, backoff);
        }
    }

    pub(crate) fn drop_from_read(&mut self, node: &mut Node, id: RegistryReadId, at: Place) {
        let source = Source::Upstream(id);
        self.downloads.unassign(at, source);
        let is_needed = |at| self.downloads.is(at, |download| download.sources().contains(&source));
        if self.reads.get(id).is_some_and(|read| !read.places().any(is_needed)) {
            self.reads.remove(id);
            node.cx.emit(Command::StopRead { reading: id });
        }
    }

    pub(crate) fn drop_unstarted_read(&mut self, node: &mut Node, at: Place) {
        let unstarted = self.downloads.get(at).filter(|download| download.received.bytes == 0);
        if let Some(read) = unstarted.and_then(Download::read) {
            self.drop_source(node, read, at);
        }
    }

    pub(crate) fn depth(&self, node: &Node, at: Place) -> Option<u8> {
        let download = self.downloads.get(at)?;
        let is_leased = || node.directory.is_leased(at, node.cx.now);
        download
            .depth()
            .or_else(|| is_leased().then(|| download.lessor_depth()))
    }

    pub(crate) fn add_waiter(&mut self, node: &Node, id: IncomingId, at: Place) {
        self.uploads.wait(id, at);
        if let Some(depth) = self.depth(node, at) {
            self.downloads.update(at, |download| download.commit_depth(depth));
        }
        if self.reads.is_streaming(at) && !node.sends_only_complete(at.object) {
            self.uploads.enqueue_waiters(at);
        }
    }

    /// Aborts the uploads of a piece whose read from the registry broke off.
    ///
    /// The connections on which it was being sent are closed. Requests that were only queued for it go back to waiting
    /// for its download.
    pub(crate) fn abort_uploads(&mut self, node: &mut Node, at: Place) {
        for id in self.uploads.receivers(at) {
            self.abort(node, id);
        }
        for id in self.uploads.dequeue(at) {
            self.add_waiter(node, id, at);
        }
    }

    pub(crate) fn abort(&mut self, node: &mut Node, incoming: IncomingId) {
        node.cx.emit(Command::Abort { incoming });
        self.end_incoming(node, incoming);
    }

    pub(crate) fn end_incoming(&mut self, node: &mut Node, id: IncomingId) {
        for at in self.uploads.remove(&mut node.cx, id) {
            self.downloads.update(at, |download| download.for_peers = false);
            // A running read is kept, because its bytes are on their way and the peer may ask again with a higher
            // urgency.
            let is_idle = |download: &Download| download.is_unwanted() && download.read().is_none();
            if self.downloads.is(at, is_idle) {
                self.abandon(node, at);
            }
        }
    }

    pub(crate) fn is_receiving(&self, source: Source, piece: u32) -> bool {
        let receiving = match source {
            Source::Peer(id) => self.requests.get(id).and_then(OutgoingRequest::receiving),
            Source::Upstream(id) => self.reads.get(id).and_then(RegistryRead::receiving),
        };
        receiving == Some(piece)
    }

    pub(crate) fn piece_state(&self, node: &Node, at: Place) -> Option<PieceState> {
        let download = self.downloads.get(at)?;
        let state = |source: &Source| match source {
            Source::Upstream(id) => match self.reads.get(*id).map(|read| read.request.upstream) {
                Some(Upstream::Registry) => PieceState::ReadingRegistry,
                _ => PieceState::ReadingMirror,
            },
            Source::Peer(_) if self.is_receiving(*source, at.piece) => PieceState::Receiving,
            Source::Peer(_) => PieceState::Requested,
        };
        let idle = if download.is_queued() {
            PieceState::Queued
        } else {
            PieceState::BackingOff
        };
        let leased = node.directory.is_leased(at, node.cx.now).then_some(PieceState::Leased);
        download.sources().iter().map(state).chain(leased).chain([idle]).max()
    }

    /// Whether a download's only sources are requests for replicas.
    pub(crate) fn is_searching(&self, download: &Download) -> bool {
        let is_probe = |request: &OutgoingRequest| request.scope.mode == RequestMode::CachedOnly;
        download
            .sources()
            .iter()
            .all(|source| self.requests.is(*source, is_probe))
    }

    /// Whether a peer can be tried for a download: it is not already a source, and the download has no backoff for it.
    pub(crate) fn is_untried(&self, node: &Node, download: &Download, peer: &Peer) -> bool {
        let is_source = |source: &Source| self.requests.is(*source, |request| request.scope.peer == *peer);
        !download.sources().iter().any(is_source) && download.attempts.backoff_end(peer, node.cx.now).is_none()
    }

    pub(crate) fn may_request(&self, node: &Node, download: &Download, peer: &Peer) -> bool {
        node.usable(peer) && self.is_untried(node, download, peer)
    }

    /// Whether peers ask this node as the home node of a piece, although another node is the home in this node's view.
    pub(crate) fn stands_in(&self, node: &mut Node, at: Place) -> bool {
        self.downloads.is(at, |download| download.for_peers) && node.zone_home(at) != Some(node.peers.me)
    }

    /// Whether the known holders of a piece are all passed over as slow, or the home node has referred this node to a
    /// slow one.
    pub(crate) fn passes_holder_over(&self, node: &Node, at: Place) -> bool {
        let is_slow = |holder: &Peer| node.peers.lateness.is_passed_over(holder, node.cx.now);
        let knows_only_slow = || node.directory.holders(at).next().is_some() && node.directory.holders(at).all(is_slow);
        node.passes_peers_over()
            && (self.downloads.is(at, |download| download.attempts.has_slow_holder) || knows_only_slow())
    }

    /// Updates the throughput estimates. `more` is the number of new bytes, or `None` for the first bytes of a piece.
    pub(crate) fn sample_throughput(&mut self, node: &mut Node, more: Option<u32>) {
        if let Some(took) = node.cx.timing.received(more, node.cx.now) {
            node.peers.health.sample_piece_time(took);
            let is_reading_registry = self.reads.iter().any(|read| read.receiving().is_some());
            self.clock
                .sample_pace(&mut node.cx, &node.peers, took, is_reading_registry);
        }
    }
}
