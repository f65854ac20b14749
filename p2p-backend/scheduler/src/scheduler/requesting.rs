//! Sends requests to peers, and handles their responses and timeouts.

use std::time::Duration;

use super::serving::HELD_UP;
use crate::access::LaterChecks;
use crate::announcements::UpdateMode;
use crate::catalog::SizeClaim;
use crate::config::Trust;
use crate::context::Timer;
use crate::directory::saturate;
use crate::download::{
    Accepts, BUSY_RETRY, Backoff, Download, Limits, Mandate, OutgoingRequest, Promise, Provenance, RETRY, Received,
    Source, Timeout,
};
use crate::grid::{MAX_PIECES, Mask, Object, Pieces};
use crate::place::{Place, Scope};
use crate::port::{Command, End, Event, Incident, OutgoingId};
use crate::protocol::{Frame, HaveMap, Holder, Other, PASSES_OVER, PieceRequest, RequestMode, Size, Urgency};
use crate::registries::RegistryHealth;
use crate::rules::Rule;
use crate::scheduler::Scheduler;
use crate::time::Time;
use crate::view::Peer;

/// One request asks a holder for no more pieces than can arrive within this time.
/// A holder sends them one after the other, so a longer request would delay pieces that idle holders could send.
const RUN_TIME: Duration = Duration::from_millis(50);
/// The index of the piece that a ping asks for. It lies beyond the end of the blob, so the peer has nothing to upload.
const PING: u32 = MAX_PIECES - 1;
/// The piece that a reader needs next waits this many piece times behind other waiting peers before it gets a second
/// source.
const CHAIN_PIECES: u32 = 3;

/// Whether this node waits for the answer to a request before it reads the registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PeerAnswer {
    Awaited,
    /// The request is speculative: this node reads the same pieces from the registry meanwhile.
    NotAwaited,
}

impl Scheduler {
    /// Asks a peer for a piece, and in the same request for the other pieces of its group that can come from that peer.
    pub(super) fn request(&mut self, at: Place, peer: Peer, mode: RequestMode, answer: PeerAnswer) {
        // A home node is told if this node avoids a slow holder or home node, so that it grants a lease instead of
        // fetching from that same peer. The value `PASSES_OVER` in `below` says so.
        let passes_holder_over = self.passes_holder_over(at);
        let passes_over = matches!(mode, RequestMode::Home | RequestMode::NoReferral)
            && (passes_holder_over || self.passes_home_over(at));
        // The clock times the open requests, to detect slow peers.
        self.start_clock();
        let Some(first) = self.downloads.get(at) else { return };
        let object = at.object;
        let scope = at.scope(peer, mode);

        // A partial piece is resumed at a peer only if its first bytes came from peers too. The last received byte is
        // requested again, so that the request is not empty when all bytes have arrived and only the attestation is
        // missing.
        let offset = if first.received.from == Provenance::Peers {
            first.received.bytes.saturating_sub(1)
        } else {
            0
        };

        // A request with an offset may name only one piece.
        let mask = if offset > 0 {
            at.mask()
        } else {
            self.batch(at, first, scope)
        };

        let batch = || scope.places(mask).filter_map(|at| self.downloads.get(at));
        let origin = self.catalog.origin(object);
        let is_probe = mode == RequestMode::CachedOnly;

        // The peer may let this request wait only for a download that is fewer than `below` hops from the registry,
        // which prevents cycles. The ceiling is the distance that this node has promised to its own waiting peers.
        let ceiling = batch().map(Download::depth_ceiling).min();
        let below = match ceiling {
            Some(_) if is_probe => 0,
            Some(ceiling) if passes_over => ceiling.min(PASSES_OVER),
            Some(ceiling) => ceiling,
            None => 0,
        };

        let request = PieceRequest {
            offset,
            urgency: first.urgency(),
            can_read: self.can_take_lease(at),
            // This invites the peer to say that the blob is public, which saves an access check at the registry.
            unauthorized: !is_probe && self.cx.config.trust == Trust::Members && self.checks.has_blob(object, origin),
            ..self.piece_request(scope, mask, below)
        };

        let mut state = OutgoingRequest::new(&self.cx, scope, &request, batch().any(Download::has_readers));
        state.speculative = answer == PeerAnswer::NotAwaited;
        let outgoing = self.requests.send(&mut self.cx, request, state);
        for at in scope.places(mask) {
            self.downloads.assign(at, Source::Peer(outgoing));
            // Asking a peer for the piece discards any bytes from the registry, because the peer sends it from the
            // start. A search for cached copies keeps them, because it may find nothing.
            self.downloads.update(at, |download| {
                download.attempts.searched_for_replicas |= is_probe;
                if !is_probe && download.received.from != Provenance::Peers {
                    download.received = Received::default();
                }
            });
        }

        self.peers.health.requested(peer, mask.len());
    }

    /// Measures how fast a peer answers, by asking for a piece beyond the end of a blob. Nodes of every release refuse
    /// that at once.
    ///
    /// If `below` is [`PASSES_OVER`], the ping tells the peer that a second read has beaten it.
    pub(super) fn ping(&mut self, peer: Peer, object: Object, below: u8) {
        let at = object.at(PING);
        // One open ping is enough to time a peer, but the news of a lost race is always sent.
        if below != PASSES_OVER && self.requests.to(peer).any(|request| request.is_ping) {
            return;
        }

        let scope = at.scope(peer, RequestMode::CachedOnly);
        let request = self.piece_request(scope, at.mask(), below);

        let mut state = OutgoingRequest::new(&self.cx, scope, &request, false);
        state.is_ping = true;
        self.requests.send(&mut self.cx, request, state);
    }

    /// Returns a request on demand for whole pieces, which offers no lease and seeks no authorization.
    fn piece_request(&self, scope: Scope, mask: Mask, below: u8) -> PieceRequest {
        let blob = self.catalog.get(scope.object);
        PieceRequest {
            object: scope.object,
            size: blob.size.any(),
            origin: self.catalog.origin(scope.object).clone(),
            group: scope.group,
            mask,
            offset: 0,
            mode: scope.mode,
            below,
            urgency: Urgency::Demand,
            can_read: false,
            unauthorized: false,
            have: blob.advertised().cloned().unwrap_or_default(),
            // A node that wants no lease overstates its upload backlog, because home nodes lease to idle peers.
            backlog: self.stated_backlog(scope.object, scope.mode),
        }
    }

    /// Returns the pieces for one request: `at`, whose download is `first`, and those of its group that can join it.
    fn batch(&self, at: Place, first: &Download, scope: Scope) -> Mask {
        let config = &self.cx.config;
        let load = self.peers.health.load(&scope.peer, self.cx.now);
        let holder = self.directory.neighbours(at.object).get(&scope.peer);
        // A holder sends pieces in turn, so a long run would delay those that idle holders could send.
        let run = self.cx.timing.fitting(RUN_TIME, 1, config.run as usize) as u32;
        // In a bulk transfer, the pieces that the holder is still downloading are requested together.
        // Otherwise each of them would occupy a connection of its own while the holder waits for the registry.
        let waits_together = self.bulk.may_exceed_windows(at.object, self.cx.now)
            && holder.is_some_and(|holder| !holder.have.has(at.piece));

        self.downloads
            .in_group(at.object, scope.group)
            .fold(at.mask(), |mask, (other, download)| {
                let suits = match scope.mode {
                    RequestMode::Home | RequestMode::CachedOnly => !download.refuses_referrals(),
                    RequestMode::NoReferral => download.refuses_referrals(),
                    RequestMode::Holder if waits_together => {
                        holder.is_some_and(|holder| holder.coming.has(other.piece))
                    }
                    RequestMode::Holder => {
                        holder.is_some_and(|holder| holder.have.has(other.piece))
                            && mask.len() < run.min(config.backlog.saturating_sub(load))
                    }
                };

                // A request has one mode, urgency and offset, so only downloads in the same state share it. A leased
                // piece joins only a search for cached copies, and one that a peer has begun is resumed separately.
                let joins = suits
                    && (download.needs_source()
                        || (scope.mode == RequestMode::CachedOnly && self.is_searching(download)))
                    && (!scope.is_to_home() || self.may_merge(at.object, first, download))
                    && download.urgency() == first.urgency()
                    && download.wants_hedge() == first.wants_hedge()
                    && download.accepts() != Accepts::RegistryOnly
                    && download.lease_from() == first.lease_from().filter(|_| scope.mode == RequestMode::CachedOnly)
                    && (download.received.bytes == 0 || download.received.from != Provenance::Peers)
                    && self.is_untried(download, &scope.peer);
                if joins { mask.or(other.mask()) } else { mask }
            })
    }

    /// Whether a download's only sources are requests for replicas.
    pub(super) fn is_searching(&self, download: &Download) -> bool {
        let is_probe = |request: &OutgoingRequest| request.scope.mode == RequestMode::CachedOnly;
        download
            .sources()
            .iter()
            .all(|source| self.requests.is(*source, is_probe))
    }

    /// Records a sign of life on a request, and returns the request unless it has ended.
    pub(super) fn heard(&mut self, id: OutgoingId) -> Option<&OutgoingRequest> {
        let request = self.requests.get_mut(id)?;
        request.heard(&mut self.cx, &mut self.peers);
        Some(request)
    }

    /// Reports a sign of life before a response: the peer has accepted the request's connection, or answered a step of
    /// its handshake.
    pub fn connecting(&mut self, now: Time, outgoing: OutgoingId) -> Vec<Command> {
        self.advance(now);
        if let Some(request) = self.requests.get_mut(outgoing) {
            request.connecting(&mut self.cx, &mut self.peers);
        }
        self.step(now, Event::Tick)
    }

    pub(super) fn introduced(&mut self, id: OutgoingId, peer: Peer) {
        if let Some(request) = self.requests.get(id) {
            self.peers.introduce(peer, request.scope.peer, self.cx.now);
        }
    }

    /// Handles a control frame of a peer's response.
    pub(super) fn framed(&mut self, id: OutgoingId, frame: Frame) {
        let Some(request) = self.heard(id) else { return };
        let scope = request.scope;
        let mask = frame.mask().and(request.mask());

        // Some authorization checks are deferred in the hope that the peer declares the blob public. Its `Public` frame
        // would have come before any of these frames, so those checks now ask the registry.
        if scope.mode != RequestMode::CachedOnly
            && matches!(
                frame,
                Frame::Map(_) | Frame::Busy { .. } | Frame::Gone { .. } | Frame::Denied { .. }
            )
        {
            self.checks
                .run_deferred(&mut self.cx, scope.object, LaterChecks::StopDeferring);
        }

        // A node that alone reads a blob would have got a lease, so these frames suggest that others read it too.
        if matches!(frame, Frame::Pending { .. } | Frame::Refer { .. } | Frame::Busy { .. }) {
            self.has_other_readers(id, scope, mask);
        }

        match frame {
            Frame::Pending { depth, retry_after, .. } => self.kept_alive(id, scope, mask, depth, retry_after),
            Frame::Refer { holders, .. } => self.referred(id, scope, mask, &holders),
            Frame::Busy { holders, .. } => self.busy(id, scope, mask, &holders),
            Frame::Gone { .. } | Frame::Denied { .. } => {
                for at in scope.places(mask) {
                    self.missed(id, scope, at);
                }
            }
            Frame::Lease { .. } => {
                for at in scope.places(mask) {
                    self.lease_offered(id, scope, at);
                }
            }
            Frame::Map(map) => {
                // The peer is still receiving its `coming` pieces, so their speed does not show that of its link.
                if let Some(request) = self.requests.get_mut(id) {
                    request.relayed_pieces = map.coming.in_group(scope.group);
                }
                self.record_have_map(scope, map);
            }
            Frame::Public { size, lasts } => self.declared_public(id, scope, size, Duration::from_secs(lasts.into())),
        }
    }

    /// Handles a keepalive, by which a peer promises the pieces of `mask`. `retry_after` is in milliseconds.
    fn kept_alive(&mut self, id: OutgoingId, scope: Scope, mask: Mask, depth: Option<u8>, retry_after: u32) {
        let now = self.cx.now;
        // A lease holder counts as reading the registry whatever its depth, because it announces a depth
        // above 0 while the registry may still refuse it.
        let holds_lease = scope
            .places(mask)
            .any(|at| self.directory.is_leased_to(at, &scope.peer, now));
        if let Some(request) = self.requests.get_mut(id) {
            // `depth` is the peer's distance from the registry, and is absent if the pieces only wait for their upload.
            // A `retry_after` of `HELD_UP` means a late registry, which extends the deadline. More is a real backoff.
            request.promise = match depth {
                None => Promise::Queued,
                Some(depth) if (depth == 0 || holds_lease) && retry_after <= HELD_UP => Promise::Reading,
                Some(_) => Promise::Relaying,
            };
            if retry_after == HELD_UP {
                request.extend_for_late_registry(&self.cx);
            }
        }

        // Pieces of a bulk transfer do not load the peer's link while the peer waits for them itself.
        if depth.is_some() && self.bulk.may_exceed_windows(scope.object, now) {
            self.stop_counting_as_load(id);
        }

        // Trouble at the registry is recorded only from a home node that reads that registry itself.
        if retry_after > 0 && depth == Some(0) && scope.is_to_home() {
            let backoff = (retry_after > HELD_UP).then(|| Duration::from_millis(retry_after.into()));
            self.registries
                .entry(self.catalog.origin(scope.object))
                .backoff_reported(scope.peer, backoff, now);
        }
        for at in scope.places(mask) {
            self.pending(id, scope.peer, at, depth);
        }
    }

    /// Takes the pieces of a request out of the peer's load, because they do not use its link while the peer waits for
    /// them itself.
    ///
    /// The peer would otherwise seem too busy to be asked for other pieces, which would then fall back to the registry.
    fn stop_counting_as_load(&mut self, id: OutgoingId) {
        let Some(request) = self.requests.get_mut(id).filter(|request| request.counts_as_peer_load) else {
            return;
        };
        request.counts_as_peer_load = false;
        for _ in 0..request.mask().len() {
            self.peers.health.settled(request.scope.peer);
        }
        self.downloads.wake(request.scope.object);
    }

    /// Records that this node is not the sole reader of a blob.
    ///
    /// If it began to read the registry while it asked the home node, that speculative read is dropped for the pieces
    /// of which no byte has arrived.
    fn has_other_readers(&mut self, id: OutgoingId, scope: Scope, mask: Mask) {
        self.sole_reader.shared(self.catalog.origin(scope.object));
        let speculated = self
            .requests
            .get_mut(id)
            .is_some_and(|request| std::mem::take(&mut request.speculative));
        if speculated && Rule::Company.holds() {
            for at in scope.places(mask) {
                self.drop_unstarted_read(at);
            }
        }
    }

    pub(super) fn drop_unstarted_read(&mut self, at: Place) {
        if let Some(read) = self
            .downloads
            .get(at)
            .filter(|download| download.received.bytes == 0)
            .and_then(Download::read)
        {
            self.drop_source(read, at);
        }
    }

    /// Handles a peer's promise to send a piece. `depth` is that peer's distance from the registry, in hops.
    fn pending(&mut self, id: OutgoingId, peer: Peer, at: Place, depth: Option<u8>) {
        let now = self.cx.now;
        let Some(download) = self.downloads.get_mut(at) else {
            return;
        };
        if depth.is_some_and(|depth| depth >= download.depth_ceiling()) {
            // The peer is not closer to the registry than this node, so it may be waiting for this node, which would be
            // a cycle.
            download.attempts.back_off(peer, Backoff::Failed(now + RETRY));
            return self.drop_from_request(id, at);
        }

        download.progress.last = now;
        download.deepen(depth.map_or(1, |depth| depth.saturating_add(1)));

        // A read of this node that has no bytes yet would only duplicate the promised piece. It stays if peers' bytes
        // are not accepted, or if peers have already failed to make progress.
        if download.accepts() != Accepts::RegistryOnly && download.mandate != Some(Mandate::Fallback) {
            self.drop_unstarted_read(at);
        }

        // The peer has answered, so no second source is sought unless the request has stalled. While the registry
        // fails, a second source would not help even then.
        let has_trouble = depth.is_some() && self.registry(at.object).health(now) != RegistryHealth::None;
        let max_wait = self.cx.timing.pieces(CHAIN_PIECES).max(self.cx.config.peer_timeout);
        let is_late = self
            .downloads
            .is(at, |download| download.progress.elapsed(now) > max_wait)
            && self.downloads.is_next(at);
        if is_late && depth > Some(0) && !has_trouble && Rule::ChainHedge.holds() {
            // A chain of waiting peers may end at a dead one, so the piece that a reader needs next looks for a holder
            // meanwhile.
            self.downloads.seek_second_source(at);
        } else if has_trouble
            || self
                .requests
                .get(id)
                .is_some_and(|request| !request.is_stalled(&self.cx))
        {
            self.downloads.stop_seeking_second_source(at);
        }
    }

    fn missed(&mut self, id: OutgoingId, scope: Scope, at: Place) {
        let now = self.cx.now;
        let was_wrong_role = scope.mode == RequestMode::Holder && self.zone_home(at) == Some(scope.peer);
        let mut backoff = Backoff::Failed(now + RETRY);
        // The piece has no download if the request was a ping, which asks beyond the end of the blob. Such a miss is
        // not recorded.
        if let Some(download) = self.downloads.get_mut(at) {
            self.directory.neighbours_mut(at.object).miss(&scope.peer, at.piece);
            if was_wrong_role && !std::mem::replace(&mut download.attempts.home_failed_as_holder, true) {
                backoff = Backoff::Busy(now);
            }
        }
        self.release_and_back_off(id, at, backoff);
    }

    /// Handles a home node's answer that `holders` should be asked for the pieces of `mask`.
    fn referred(&mut self, id: OutgoingId, scope: Scope, mask: Mask, holders: &[Holder]) {
        let now = self.cx.now;
        let useful = scope.mode == RequestMode::Home && holders.iter().any(|holder| self.usable(&holder.peer));
        if useful {
            self.note_holders(scope, holders);
        }
        // The home node cannot know which holders this node has passed over as slow. Naming them is therefore no
        // failure of the home node, which is asked again at once, this time without allowing a referral.
        let names_slow_peer = !useful
            && scope.mode == RequestMode::Home
            && holders
                .iter()
                .any(|holder| self.peers.lateness.is_passed_over(&holder.peer, now));

        // `Busy(now)` carries no penalty, whereas `Failed` makes the next node in rank the home for a while.
        let backoff = if useful || names_slow_peer {
            Backoff::Busy(now)
        } else {
            Backoff::Failed(now + RETRY)
        };
        for at in scope.places(mask) {
            self.release_and_back_off(id, at, backoff);
            self.downloads.update(at, |download| {
                if names_slow_peer {
                    download.refuse_referrals();
                    // The next request then tells the home node that this node avoids the holder.
                    download.attempts.has_slow_holder = true;
                }
                // Once this count reaches `MAX_REFERRALS`, the download accepts no further referral.
                download.attempts.referrals += 1;
                download.progress.last = now;
            });
        }
    }

    fn busy(&mut self, id: OutgoingId, scope: Scope, mask: Mask, holders: &[Holder]) {
        let now = self.cx.now;
        self.note_holders(scope, holders);
        if scope.is_to_home() && holders.is_empty() {
            self.bulk.throttle(scope.object, now);
        }
        self.peers
            .health
            .set_backlog(scope.peer, saturate(2 * self.cx.config.backlog), now);
        for at in scope.places(mask) {
            self.release_and_back_off(id, at, Backoff::Busy(now + RETRY / 4));
            if scope.mode == RequestMode::Holder {
                self.downloads.holder_busy(at, self.peers.health.piece_time(), now);
            }
            self.downloads.update(at, |download| {
                download.attempts.home_refusals += u32::from(scope.is_to_home() && holders.is_empty());
                download.attempts.home_busy += u32::from(scope.is_to_home());
                download
                    .progress
                    .postpone_within(self.cx.adaptive_timeout(self.cx.config.deadline), now);
            });
        }
    }

    fn record_have_map(&mut self, scope: Scope, map: HaveMap) {
        let Scope { peer, object, .. } = scope;
        let now = self.cx.now;
        if let Some(Size { bytes, sure }) = map.size.filter(|_| self.known_size(&object).is_none()) {
            self.catalog.entry(object).size_hint = Some(SizeClaim {
                bytes,
                by: sure.then_some(peer),
            });
            self.use_size_hint(object);
        }
        let blob = self.catalog.get(object);
        let sender = self.directory.neighbours_mut(object).entry(&self.cx, peer);
        sender.have = blob.bound(map.have);
        sender.coming = blob.bound(map.coming);
        self.peers.health.set_backlog(peer, map.backlog, now);
        for other in map.others {
            if !self.peers.health.quarantined(&other.peer, now) {
                let have = self.catalog.get(object).bound(other.have);
                self.note_hearsay(object, &Other { have, ..other }, &Pieces::new());
            }
        }
    }

    fn note_holders(&mut self, scope: Scope, holders: &[Holder]) {
        let pieces = |mask: Mask| mask.pieces(scope.group).collect();
        for holder in holders {
            let other = Other {
                peer: holder.peer,
                have: pieces(holder.have),
                backlog: holder.backlog,
            };
            self.note_hearsay(scope.object, &other, &pieces(holder.coming));
        }
    }

    /// Records the pieces and the backlog that one peer reports of another.
    ///
    /// The report may be old or false, so it can add pieces but not remove any, and the backlog is capped.
    fn note_hearsay(&mut self, object: Object, other: &Other, coming: &Pieces) {
        if self.peers.exists(&other.peer, self.cx.now) {
            let neighbour = self.directory.neighbours_mut(object).entry(&self.cx, other.peer);
            neighbour.have.extend(&other.have);
            neighbour.coming.extend(coming);
            let backlog = other.backlog.min(saturate(2 * self.cx.config.backlog));
            self.peers.health.hint_backlog(other.peer, backlog, self.cx.now);
        }
    }

    /// Records that a request has received `got` bytes of `piece` so far.
    pub(super) fn peer_bytes(&mut self, id: OutgoingId, piece: u32, got: u32) {
        self.heard(id);
        let Some(request) = self.requests.get_mut(id).filter(|request| request.expects(piece)) else {
            return;
        };
        let at = request.scope.object.at(piece);
        // `more` is the number of new bytes, or `None` if they are the first of the piece.
        let more = request.received(piece, got, self.cx.now);
        let scope = request.scope;
        let is_streamed = request.relayed_pieces.has(piece);
        // The request's other pieces are queued behind this one, so they must not time out meanwhile.
        for at in scope.places(request.mask()) {
            self.downloads.note_progress(at, self.cx.now);
        }
        self.sample_throughput(more);

        let Some(download) = self.downloads.get_mut(at) else {
            return;
        };

        // A peer resumes only bytes that came from peers. Otherwise it sends the piece from its start.
        let before = if download.received.from == Provenance::Peers {
            download.received.bytes
        } else {
            0
        };
        download.received = Received {
            bytes: before.max(got),
            from: Provenance::Peers,
        };

        // Peers may wait here only for a download whose distance from the registry is known.
        download.set_depth_if_unknown(1);

        let bytes = more.unwrap_or(got.saturating_sub(before));
        self.note_bytes(scope.peer, at.object, bytes);
        // The wait for a streamed piece adds no debt, so its bytes pay none off. They would cancel the late pings by
        // which its sender is timed. A bulk transfer needs that payment, because it occupies all connections to a peer,
        // so that pings to a healthy one are late too.
        if !is_streamed || self.is_bulk(at.object) {
            self.clock.credit(&self.cx, &mut self.peers, scope.peer, bytes);
        }

        // Once the piece begins to arrive, sources that are not sending it are no longer needed.
        if more.is_none() {
            for source in self.downloads.sources(at) {
                if !self.is_receiving(source, piece) {
                    self.drop_source(source, at);
                }
            }
            self.downloads.stop_seeking_second_source(at);
        }
    }

    /// Completes a piece from a peer after the piece has passed its checks.
    pub(super) fn delivered(&mut self, id: OutgoingId, scope: Scope, at: Place) {
        if let Some(request) = self.requests.get_mut(id) {
            request.renew_deadline(self.cx.now);
        }
        if scope.mode != RequestMode::CachedOnly {
            self.checks
                .run_deferred(&mut self.cx, at.object, LaterChecks::StopDeferring);
        }
        self.peers.health.delivered(scope.peer, self.cx.now);
        self.has_other_readers(id, scope, at.mask());
        self.settle(id, at);
        self.complete_piece(Some(id), at);
        // The home node is told that this node now holds the piece, unless the home node has sent the piece itself.
        if !scope.is_to_home() {
            self.plan_update(at.object, scope.group, UpdateMode::Add);
        }
    }

    pub(super) fn request_ended(&mut self, id: OutgoingId, end: End) {
        let Some(request) = self.requests.get(id) else { return };
        let scope = request.scope;
        let mask = request.mask();
        let now = self.cx.now;
        let mut backoff = Backoff::Failed(now + RETRY);
        match end {
            End::Finished | End::Declined => {}
            // A single broken connection is retried soon. If the peer is dead, it will refuse the next connection.
            End::Broken if !self.peers.health.connection_broke(scope.peer, now) => {
                backoff = Backoff::Busy(now + BUSY_RETRY);
            }
            End::Broken | End::Refused => self.mark_unreachable(scope.peer),
        }
        for at in scope.places(mask) {
            self.release_and_back_off(id, at, backoff);
        }
    }

    /// Handles the timer of a request: cancels it if it has timed out, and seeks a second source if it is only late.
    pub(super) fn check_request(&mut self, id: OutgoingId) {
        let Some(request) = self.requests.get(id) else { return };
        let scope = request.scope;
        let mask = request.mask();
        let now = self.cx.now;
        // The only peer that had the whole blob gets extra time, because waiting costs less than reading it again.
        let grace = self.rivals().grace(request);
        // A silent peer normally gets two timeouts. If peers ask this node in place of the home node, they have already
        // found that node silent, so one timeout is enough to confirm it.
        let is_confirmation = scope.is_to_home() && scope.places(mask).any(|at| self.stands_in(at));
        let timeout = self.cx.config.peer_timeout * if is_confirmation { 1 } else { 2 };
        let limits = Limits {
            silence: Rule::Silence.limit(timeout + self.cx.timing.message_slack(now) + grace),
            peer_heard: self.peers.health.last_heard(&scope.peer),
            registry: self.registry(scope.object).health(now),
            unranged: self.awaits_unranged_read(scope.object),
        };

        let Some(request) = self.requests.get_mut(id) else {
            return;
        };
        match request.check(&self.cx, &limits) {
            Timeout::Silent => {
                self.cx.emit(Command::Count(Incident::Silent));
                self.mark_unreachable(scope.peer);
            }
            // A peer that is alive but has delivered nothing is avoided for a while, unless it is a waiting holder.
            Timeout::Deadline { unproductive: true } => self.mark_unproductive(scope.peer),
            Timeout::Deadline { unproductive: false } => {}
            Timeout::NotYet {
                next,
                unanswered,
                stalled,
            } => {
                if unanswered && scope.places(mask).any(|at| self.downloads.get(at).is_some()) {
                    self.cx.emit(Command::Count(Incident::Hedge));
                }
                for at in scope
                    .places(mask)
                    .filter(|_| unanswered || (stalled && Rule::StallHedge.holds()))
                {
                    self.downloads.seek_second_source(at);
                }
                return self.cx.set_timer(next, Timer::Outgoing(id));
            }
        }
        self.cancel(id, Backoff::Failed(now + RETRY));
    }

    fn mark_unreachable(&mut self, peer: Peer) {
        let now = self.cx.now;
        self.peers
            .health
            .mark_unreachable(peer, now + self.cx.config.peer_retry_after);
        self.directory.revoke_leases(&peer);
        for invented in self.peers.unconfirmed.missed(&peer, now) {
            self.directory.forget(&invented);
            self.cancel_where(Backoff::Failed(now + RETRY), |request| {
                request.scope.peer == invented && invented != peer
            });
        }
    }

    fn mark_unproductive(&mut self, peer: Peer) {
        let now = self.cx.now;
        self.peers
            .health
            .mark_unproductive(peer, now + self.cx.config.deadline * 2);
        let stalled = self
            .requests
            .matching(|request| request.scope.peer == peer && request.is_stalled(&self.cx));
        for id in stalled {
            self.cancel(id, Backoff::Failed(now + RETRY));
        }
    }

    /// Removes a piece from those that a request still expects. Returns the request's peer, or `None` if the piece was
    /// not expected.
    fn settle(&mut self, id: OutgoingId, at: Place) -> Option<Peer> {
        let counts_as_peer_load = self.requests.get(id)?.counts_as_peer_load;
        let peer = self.requests.settle(id, at.piece)?;
        if at.piece == PING && self.downloads.get(at).is_none() {
            return Some(peer);
        }
        if counts_as_peer_load {
            self.peers.health.settled(peer);
        }
        self.downloads.unassign(at, Source::Peer(id));
        self.downloads.wake(at.object);
        Some(peer)
    }

    /// Removes a piece from a request because the peer will not deliver it, and keeps the download from asking that
    /// peer during `backoff`.
    pub(super) fn release_and_back_off(&mut self, id: OutgoingId, at: Place, backoff: Backoff) {
        if let Some(peer) = self.settle(id, at) {
            self.downloads
                .update(at, |download| download.attempts.back_off(peer, backoff));
        }
    }

    pub(super) fn drop_from_request(&mut self, id: OutgoingId, at: Place) {
        if self.settle(id, at).is_some() && self.requests.get(id).is_none() {
            self.cx.emit(Command::Cancel { outgoing: id });
        }
    }

    pub(super) fn cancel(&mut self, id: OutgoingId, backoff: Backoff) {
        let Some(request) = self.requests.get(id) else { return };
        self.cx.emit(Command::Cancel { outgoing: id });
        for at in request.scope.places(request.mask()) {
            self.release_and_back_off(id, at, backoff);
        }
    }

    pub(super) fn cancel_where(&mut self, backoff: Backoff, test: impl Fn(&OutgoingRequest) -> bool) {
        for id in self.requests.matching(test) {
            self.cancel(id, backoff);
        }
    }
}
