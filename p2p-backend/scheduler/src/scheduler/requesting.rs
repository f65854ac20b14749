//! Sends requests to peers, and handles their responses and timeouts.

use std::time::Duration;

use super::{leasing, rivals, wanting, widening};
use crate::access::LaterChecks;
use crate::catalog::SizeClaim;
use crate::config::Trust;
use crate::context::Timer;
use crate::directory::saturate;
use crate::download::{
    Accepts, BUSY_RETRY, Backoff, Download, Mandate, OutgoingRequest, Promise, Provenance, RETRY, Received, Source,
    Timeout,
};
use crate::grid::{Mask, Object, Pieces};
use crate::node::Node;
use crate::place::{Place, Scope};
use crate::port::{Command, End, Incident, OutgoingId};
use crate::protocol::{Frame, HELD_UP, HaveMap, Holder, Other, PASSES_OVER, PieceRequest, RequestMode, Size, Urgency};
use crate::readers::Readers;
use crate::registries::RegistryHealth;
use crate::rules::Rule;
use crate::traffic::{PING, Traffic};
use crate::view::Peer;

/// One request asks a holder for no more pieces than can arrive within this time.
/// A holder sends them one after the other, so a longer request would delay pieces that idle holders could send.
const RUN_TIME: Duration = Duration::from_millis(50);
/// The piece that a reader needs next waits this many piece times behind other waiting peers before it gets a second
/// source.
const CHAIN_PIECES: u32 = 3;

/// Asks a peer for a piece, and in the same request for the other pieces of its group that can come from that peer.
pub(super) fn request(
    node: &mut Node,
    traffic: &mut Traffic,
    readers: &Readers,
    at: Place,
    peer: Peer,
    mode: RequestMode,
) -> Option<OutgoingId> {
    // A home node is told if this node avoids a slow holder or home node, so that it grants a lease instead of
    // fetching from that same peer. The value `PASSES_OVER` in `below` says so.
    let passes_holder_over = traffic.passes_holder_over(node, at);
    let passes_over = matches!(mode, RequestMode::Home | RequestMode::NoReferral)
        && (passes_holder_over || node.passes_home_over(at));
    // The clock times the open requests, to detect slow peers.
    traffic.clock.start(&mut node.cx, &mut node.peers);
    let first = traffic.downloads.get(at)?;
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
        batch(node, traffic, at, first, scope)
    };

    let batch = || scope.places(mask).filter_map(|at| traffic.downloads.get(at));
    let origin = node.catalog.origin(object);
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
        can_read: readers.can_take_lease(node, traffic, at),
        // This invites the peer to say that the blob is public, which saves an access check at the registry.
        unauthorized: !is_probe && node.cx.config.trust == Trust::Members && readers.checks().has_blob(object, origin),
        ..piece_request(node, traffic, scope, mask, below)
    };

    let state = OutgoingRequest::new(&node.cx, scope, &request, batch().any(Download::has_readers));
    let outgoing = traffic.requests.send(&mut node.cx, request, state);
    for at in scope.places(mask) {
        traffic.downloads.assign(at, Source::Peer(outgoing));
        // Asking a peer for the piece discards any bytes from the registry, because the peer sends it from the
        // start. A search for cached copies keeps them, because it may find nothing.
        traffic.downloads.update(at, |download| {
            download.attempts.searched_for_replicas |= is_probe;
            if !is_probe && download.received.from != Provenance::Peers {
                download.received = Received::default();
            }
        });
    }

    node.peers.health.requested(peer, mask.len());
    Some(outgoing)
}

/// Measures how fast a peer answers, by asking for a piece beyond the end of a blob. Nodes of every release refuse
/// that at once.
///
/// If `below` is [`PASSES_OVER`], the ping tells the peer that a second read has beaten it.
pub(super) fn ping(node: &mut Node, traffic: &mut Traffic, peer: Peer, object: Object, below: u8) {
    let at = object.at(PING);
    // One open ping is enough to time a peer, but the news of a lost race is always sent.
    if below != PASSES_OVER && traffic.requests.to(peer).any(|request| request.is_ping) {
        return;
    }

    let scope = at.scope(peer, RequestMode::CachedOnly);
    let request = piece_request(node, traffic, scope, at.mask(), below);

    let mut state = OutgoingRequest::new(&node.cx, scope, &request, false);
    state.is_ping = true;
    traffic.requests.send(&mut node.cx, request, state);
}

/// Returns a request on demand for whole pieces, which offers no lease and seeks no authorization.
fn piece_request(node: &Node, traffic: &Traffic, scope: Scope, mask: Mask, below: u8) -> PieceRequest {
    let blob = node.catalog.get(scope.object);
    PieceRequest {
        object: scope.object,
        size: blob.size.any(),
        origin: node.catalog.origin(scope.object).clone(),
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
        backlog: leasing::stated_backlog(node, traffic, scope.object, scope.mode),
    }
}

/// Returns the pieces for one request: `at`, whose download is `first`, and those of its group that can join it.
fn batch(node: &Node, traffic: &Traffic, at: Place, first: &Download, scope: Scope) -> Mask {
    let config = &node.cx.config;
    let load = node.peers.health.load(&scope.peer, node.cx.now);
    let holder = node.directory.neighbours(at.object).get(&scope.peer);
    // A holder sends pieces in turn, so a long run would delay those that idle holders could send.
    let run = node.cx.timing.fitting(RUN_TIME, 1, config.run as usize) as u32;
    // In a bulk transfer, the pieces that the holder is still downloading are requested together.
    // Otherwise each of them would occupy a connection of its own while the holder waits for the registry.
    let waits_together =
        node.bulk.may_exceed_windows(at.object, node.cx.now) && holder.is_some_and(|holder| !holder.have.has(at.piece));

    traffic
        .downloads
        .in_group(at.object, scope.group)
        .fold(at.mask(), |mask, (other, download)| {
            let suits = match scope.mode {
                RequestMode::Home | RequestMode::CachedOnly => !download.refuses_referrals(),
                RequestMode::NoReferral => download.refuses_referrals(),
                RequestMode::Holder if waits_together => holder.is_some_and(|holder| holder.coming.has(other.piece)),
                RequestMode::Holder => {
                    holder.is_some_and(|holder| holder.have.has(other.piece))
                        && mask.len() < run.min(config.backlog.saturating_sub(load))
                }
            };

            // A request has one mode, urgency and offset, so only downloads in the same state share it. A leased
            // piece joins only a search for cached copies, and one that a peer has begun is resumed separately.
            let joins = suits
                && (download.needs_source()
                    || (scope.mode == RequestMode::CachedOnly && traffic.is_searching(download)))
                && (!scope.is_to_home() || widening::may_merge(node, at.object, first, download))
                && download.urgency() == first.urgency()
                && download.wants_hedge() == first.wants_hedge()
                && download.accepts() != Accepts::RegistryOnly
                && download.lease_from() == first.lease_from().filter(|_| scope.mode == RequestMode::CachedOnly)
                && (download.received.bytes == 0 || download.received.from != Provenance::Peers)
                && traffic.is_untried(node, download, &scope.peer);
            if joins { mask.or(other.mask()) } else { mask }
        })
}

/// Records a sign of life on a request, and returns the request unless it has ended.
pub(super) fn heard<'t>(node: &mut Node, traffic: &'t mut Traffic, id: OutgoingId) -> Option<&'t OutgoingRequest> {
    let request = traffic.requests.get_mut(id)?;
    request.heard(&mut node.cx, &mut node.peers);
    Some(request)
}

pub(super) fn introduced(node: &mut Node, traffic: &Traffic, id: OutgoingId, peer: Peer) {
    if let Some(request) = traffic.requests.get(id) {
        node.peers.introduce(peer, request.scope.peer, node.cx.now);
    }
}

/// Handles a control frame of a peer's response.
pub(super) fn framed(node: &mut Node, traffic: &mut Traffic, readers: &mut Readers, id: OutgoingId, frame: Frame) {
    let Some(request) = heard(node, traffic, id) else {
        return;
    };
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
        readers.check_now(node, scope.object, LaterChecks::StopDeferring);
    }

    // A node that alone reads a blob would have got a lease, so these frames suggest that others read it too.
    if matches!(frame, Frame::Pending { .. } | Frame::Refer { .. } | Frame::Busy { .. }) {
        has_other_readers(node, traffic, id, scope, mask);
    }

    match frame {
        Frame::Pending { depth, retry_after, .. } => kept_alive(node, traffic, id, scope, mask, depth, retry_after),
        Frame::Refer { holders, .. } => referred(node, traffic, id, scope, mask, &holders),
        Frame::Busy { holders, .. } => busy(node, traffic, id, scope, mask, &holders),
        Frame::Gone { .. } | Frame::Denied { .. } => {
            for at in scope.places(mask) {
                missed(node, traffic, id, scope, at);
            }
        }
        Frame::Lease { .. } => {
            for at in scope.places(mask) {
                leasing::lease_offered(node, traffic, readers, id, scope, at);
            }
        }
        Frame::Map(map) => {
            // The peer is still receiving its `coming` pieces, so their speed does not show that of its link.
            if let Some(request) = traffic.requests.get_mut(id) {
                request.relayed_pieces = map.coming.in_group(scope.group);
            }
            record_have_map(node, traffic, readers, scope, map);
        }
        Frame::Public { size, lasts } => {
            readers.declared_public(node, traffic, id, scope, size, Duration::from_secs(lasts.into()));
        }
    }
}

/// Handles a keepalive, by which a peer promises the pieces of `mask`. `retry_after` is in milliseconds.
fn kept_alive(
    node: &mut Node,
    traffic: &mut Traffic,
    id: OutgoingId,
    scope: Scope,
    mask: Mask,
    depth: Option<u8>,
    retry_after: u32,
) {
    let now = node.cx.now;
    // A lease holder counts as reading the registry whatever its depth, because it announces a depth
    // above 0 while the registry may still refuse it.
    let holds_lease = scope
        .places(mask)
        .any(|at| node.directory.is_leased_to(at, &scope.peer, now));
    if let Some(request) = traffic.requests.get_mut(id) {
        // `depth` is the peer's distance from the registry, and is absent if the pieces only wait for their upload.
        // A `retry_after` of `HELD_UP` means a late registry, which extends the deadline. More is a real backoff.
        request.promise = match depth {
            None => Promise::Queued,
            Some(depth) if (depth == 0 || holds_lease) && retry_after <= HELD_UP => Promise::Reading,
            Some(_) => Promise::Relaying,
        };
        if retry_after == HELD_UP {
            request.extend_for_late_registry(&node.cx);
        }
    }

    // Pieces of a bulk transfer do not load the peer's link while the peer waits for them itself.
    if depth.is_some() && node.bulk.may_exceed_windows(scope.object, now) {
        stop_counting_as_load(node, traffic, id);
    }

    // Trouble at the registry is recorded only from a home node that reads that registry itself.
    if retry_after > 0 && depth == Some(0) && scope.is_to_home() {
        let backoff = (retry_after > HELD_UP).then(|| Duration::from_millis(retry_after.into()));
        node.registries
            .entry(node.catalog.origin(scope.object))
            .backoff_reported(scope.peer, backoff, now);
    }
    for at in scope.places(mask) {
        pending(node, traffic, id, scope.peer, at, depth);
    }
}

/// Takes the pieces of a request out of the peer's load, because they do not use its link while the peer waits for
/// them itself.
///
/// The peer would otherwise seem too busy to be asked for other pieces, which would then fall back to the registry.
fn stop_counting_as_load(node: &mut Node, traffic: &mut Traffic, id: OutgoingId) {
    if let Some(request) = traffic.requests.get_mut(id)
        && std::mem::take(&mut request.counts_as_peer_load)
    {
        for _ in request.places() {
            node.peers.health.settled(request.scope.peer);
        }
        traffic.downloads.wake(request.scope.object);
    }
}

/// Records that this node is not the sole reader of a blob.
///
/// If it began to read the registry while it asked the home node, that speculative read is dropped for the pieces
/// of which no byte has arrived.
pub(super) fn has_other_readers(node: &mut Node, traffic: &mut Traffic, id: OutgoingId, scope: Scope, mask: Mask) {
    node.sole_reader.shared(node.catalog.origin(scope.object));
    let speculated = traffic
        .requests
        .get_mut(id)
        .is_some_and(|request| std::mem::take(&mut request.speculative));
    if speculated && Rule::Company.holds() {
        for at in scope.places(mask) {
            traffic.drop_unstarted_read(node, at);
        }
    }
}

/// Handles a peer's promise to send a piece. `depth` is that peer's distance from the registry, in hops.
fn pending(node: &mut Node, traffic: &mut Traffic, id: OutgoingId, peer: Peer, at: Place, depth: Option<u8>) {
    let now = node.cx.now;
    let Some(download) = traffic.downloads.get_mut(at) else {
        return;
    };
    if depth.is_some_and(|depth| depth >= download.depth_ceiling()) {
        // The peer is not closer to the registry than this node, so it may be waiting for this node, which would be
        // a cycle.
        download.attempts.back_off(peer, Backoff::Failed(now + RETRY));
        return traffic.drop_from_request(node, id, at);
    }

    download.progress.last = now;
    download.deepen(depth.map_or(1, |depth| depth.saturating_add(1)));

    // A read of this node that has no bytes yet would only duplicate the promised piece. It stays if peers' bytes
    // are not accepted, or if peers have already failed to make progress.
    if download.accepts() != Accepts::RegistryOnly && download.mandate != Some(Mandate::Fallback) {
        traffic.drop_unstarted_read(node, at);
    }

    // The peer has answered, so no second source is sought unless the request has stalled. While the registry
    // fails, a second source would not help even then.
    let has_trouble = depth.is_some() && node.registry(at.object).health(now) != RegistryHealth::None;
    let max_wait = node.cx.timing.pieces(CHAIN_PIECES).max(node.cx.config.peer_timeout);
    let is_late = traffic
        .downloads
        .is(at, |download| download.progress.elapsed(now) > max_wait)
        && traffic.downloads.is_next(at);
    if is_late && depth > Some(0) && !has_trouble && Rule::ChainHedge.holds() {
        // A chain of waiting peers may end at a dead one, so the piece that a reader needs next looks for a holder
        // meanwhile.
        traffic.downloads.seek_second_source(at);
    } else if has_trouble
        || traffic
            .requests
            .get(id)
            .is_some_and(|request| !request.is_stalled(&node.cx))
    {
        traffic.downloads.stop_seeking_second_source(at);
    }
}

fn missed(node: &mut Node, traffic: &mut Traffic, id: OutgoingId, scope: Scope, at: Place) {
    let now = node.cx.now;
    let was_wrong_role = scope.mode == RequestMode::Holder && node.zone_home(at) == Some(scope.peer);
    let mut backoff = Backoff::Failed(now + RETRY);
    // The piece has no download if the request was a ping, which asks beyond the end of the blob. Such a miss is
    // not recorded.
    if let Some(download) = traffic.downloads.get_mut(at) {
        node.directory.neighbours_mut(at.object).miss(&scope.peer, at.piece);
        if was_wrong_role && !std::mem::replace(&mut download.attempts.home_failed_as_holder, true) {
            backoff = Backoff::Busy(now);
        }
    }
    traffic.release_and_back_off(node, id, at, backoff);
}

/// Handles a home node's answer that `holders` should be asked for the pieces of `mask`.
fn referred(node: &mut Node, traffic: &mut Traffic, id: OutgoingId, scope: Scope, mask: Mask, holders: &[Holder]) {
    let now = node.cx.now;
    let useful = scope.mode == RequestMode::Home && holders.iter().any(|holder| node.usable(&holder.peer));
    if useful {
        note_holders(node, scope, holders);
    }
    // The home node cannot know which holders this node has passed over as slow. Naming them is therefore no
    // failure of the home node, which is asked again at once, this time without allowing a referral.
    let names_slow_peer = !useful
        && scope.mode == RequestMode::Home
        && holders
            .iter()
            .any(|holder| node.peers.lateness.is_passed_over(&holder.peer, now));

    // `Busy(now)` carries no penalty, whereas `Failed` makes the next node in rank the home for a while.
    let backoff = if useful || names_slow_peer {
        Backoff::Busy(now)
    } else {
        Backoff::Failed(now + RETRY)
    };
    for at in scope.places(mask) {
        traffic.release_and_back_off(node, id, at, backoff);
        traffic.downloads.update(at, |download| {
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

fn busy(node: &mut Node, traffic: &mut Traffic, id: OutgoingId, scope: Scope, mask: Mask, holders: &[Holder]) {
    let now = node.cx.now;
    note_holders(node, scope, holders);
    if scope.is_to_home() && holders.is_empty() {
        node.bulk.throttle(scope.object, now);
    }
    node.peers
        .health
        .set_backlog(scope.peer, saturate(2 * node.cx.config.backlog), now);
    for at in scope.places(mask) {
        traffic.release_and_back_off(node, id, at, Backoff::Busy(now + RETRY / 4));
        if scope.mode == RequestMode::Holder {
            traffic.downloads.holder_busy(at, node.peers.health.piece_time(), now);
        }
        traffic.downloads.update(at, |download| {
            download.attempts.home_refusals += u32::from(scope.is_to_home() && holders.is_empty());
            download.attempts.home_busy += u32::from(scope.is_to_home());
            download
                .progress
                .postpone_within(node.cx.adaptive_timeout(node.cx.config.deadline), now);
        });
    }
}

fn record_have_map(node: &mut Node, traffic: &mut Traffic, readers: &Readers, scope: Scope, map: HaveMap) {
    let Scope { peer, object, .. } = scope;
    let now = node.cx.now;
    if let Some(Size { bytes, sure }) = map.size.filter(|_| node.catalog.size(object).known().is_none()) {
        node.catalog.entry(object).size_hint = Some(SizeClaim {
            bytes,
            by: sure.then_some(peer),
        });
        wanting::use_size_hint(node, traffic, readers, object);
    }
    let blob = node.catalog.get(object);
    let sender = node.directory.neighbours_mut(object).entry(&node.cx, peer);
    sender.have = blob.bound(map.have);
    sender.coming = blob.bound(map.coming);
    node.peers.health.set_backlog(peer, map.backlog, now);
    for other in map.others {
        if !node.peers.health.quarantined(&other.peer, now) {
            let have = node.catalog.get(object).bound(other.have);
            note_hearsay(node, object, &Other { have, ..other }, &Pieces::new());
        }
    }
}

fn note_holders(node: &mut Node, scope: Scope, holders: &[Holder]) {
    let pieces = |mask: Mask| mask.pieces(scope.group).collect();
    for holder in holders {
        let other = Other {
            peer: holder.peer,
            have: pieces(holder.have),
            backlog: holder.backlog,
        };
        note_hearsay(node, scope.object, &other, &pieces(holder.coming));
    }
}

/// Records the pieces and the backlog that one peer reports of another.
///
/// The report may be old or false, so it can add pieces but not remove any, and the backlog is capped.
fn note_hearsay(node: &mut Node, object: Object, other: &Other, coming: &Pieces) {
    if node.peers.exists(&other.peer, node.cx.now) {
        let neighbour = node.directory.neighbours_mut(object).entry(&node.cx, other.peer);
        neighbour.have.extend(&other.have);
        neighbour.coming.extend(coming);
        let backlog = other.backlog.min(saturate(2 * node.cx.config.backlog));
        node.peers.health.hint_backlog(other.peer, backlog, node.cx.now);
    }
}

/// Records that a request has received `got` bytes of `piece` so far.
pub(super) fn peer_bytes(node: &mut Node, traffic: &mut Traffic, id: OutgoingId, piece: u32, got: u32) {
    heard(node, traffic, id);
    let Some(request) = traffic.requests.get_mut(id).filter(|request| request.expects(piece)) else {
        return;
    };
    let at = request.scope.object.at(piece);
    // `more` is the number of new bytes, or `None` if they are the first of the piece.
    let more = request.received(piece, got, node.cx.now);
    let scope = request.scope;
    let is_streamed = request.relayed_pieces.has(piece);
    // The request's other pieces are queued behind this one, so they must not time out meanwhile.
    for at in scope.places(request.mask()) {
        traffic.downloads.note_progress(at, node.cx.now);
    }
    traffic.sample_throughput(node, more);

    let Some(download) = traffic.downloads.get_mut(at) else {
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
    rivals::note_bytes(node, traffic, scope.peer, at.object, bytes);
    // The wait for a streamed piece adds no debt, so its bytes pay none off. They would cancel the late pings by
    // which its sender is timed. A bulk transfer needs that payment, because it occupies all connections to a peer,
    // so that pings to a healthy one are late too.
    if !is_streamed || node.is_bulk(at.object) {
        traffic.clock.credit(&node.cx, &mut node.peers, scope.peer, bytes);
    }

    // Once the piece begins to arrive, sources that are not sending it are no longer needed.
    if more.is_none() {
        for source in traffic.downloads.sources(at) {
            if !traffic.is_receiving(source, piece) {
                traffic.drop_source(node, source, at);
            }
        }
        traffic.downloads.stop_seeking_second_source(at);
    }
}

pub(super) fn request_ended(node: &mut Node, traffic: &mut Traffic, id: OutgoingId, end: End) {
    let Some(request) = traffic.requests.get(id) else {
        return;
    };
    let peer = request.scope.peer;
    let places = request.places();
    let now = node.cx.now;
    let mut backoff = Backoff::Failed(now + RETRY);
    match end {
        End::Finished | End::Declined => {}
        // A single broken connection is retried soon. If the peer is dead, it will refuse the next connection.
        End::Broken if !node.peers.health.connection_broke(peer, now) => {
            backoff = Backoff::Busy(now + BUSY_RETRY);
        }
        End::Broken | End::Refused => mark_unreachable(node, traffic, peer),
    }
    for at in places {
        traffic.release_and_back_off(node, id, at, backoff);
    }
}

/// Handles the timer of a request: cancels it if it has timed out, and seeks a second source if it is only late.
pub(super) fn check_request(node: &mut Node, traffic: &mut Traffic, id: OutgoingId) {
    let Some(request) = traffic.requests.get(id) else {
        return;
    };
    let scope = request.scope;
    let mask = request.mask();
    let now = node.cx.now;
    // The only peer that had the whole blob gets extra time, because waiting costs less than reading it again.
    let grace = rivals::grace(node, request);
    // A silent peer normally gets two timeouts. If peers ask this node in place of the home node, they have already
    // found that node silent, so one timeout is enough to confirm it.
    let is_confirmation = scope.is_to_home() && scope.places(mask).any(|at| traffic.stands_in(node, at));
    let timeout = node.cx.config.peer_timeout * if is_confirmation { 1 } else { 2 };
    let silence = Rule::Silence.limit(timeout + node.cx.timing.message_slack(now) + grace);

    let Some(request) = traffic.requests.get_mut(id) else {
        return;
    };
    match request.check(node, silence) {
        Timeout::Silent => {
            node.cx.emit(Command::Count(Incident::Silent));
            mark_unreachable(node, traffic, scope.peer);
        }
        // A peer that is alive but has delivered nothing is avoided for a while, unless it is a waiting holder.
        Timeout::Deadline { unproductive: true } => mark_unproductive(node, traffic, scope.peer),
        Timeout::Deadline { unproductive: false } => {}
        Timeout::NotYet {
            next,
            unanswered,
            stalled,
        } => {
            if unanswered && scope.places(mask).any(|at| traffic.downloads.get(at).is_some()) {
                node.cx.emit(Command::Count(Incident::Hedge));
            }
            if unanswered || (stalled && Rule::StallHedge.holds()) {
                for at in scope.places(mask) {
                    traffic.downloads.seek_second_source(at);
                }
            }
            return node.cx.set_timer(next, Timer::Outgoing(id));
        }
    }
    traffic.cancel(node, id, Backoff::Failed(now + RETRY));
}

fn mark_unreachable(node: &mut Node, traffic: &mut Traffic, peer: Peer) {
    let now = node.cx.now;
    node.peers
        .health
        .mark_unreachable(peer, now + node.cx.config.peer_retry_after);
    node.directory.revoke_leases(&peer);
    for invented in node.peers.unconfirmed.missed(&peer, now) {
        node.directory.forget(&invented);
        traffic.cancel_where(node, Backoff::Failed(now + RETRY), |request| {
            request.scope.peer == invented && invented != peer
        });
    }
}

fn mark_unproductive(node: &mut Node, traffic: &mut Traffic, peer: Peer) {
    let now = node.cx.now;
    node.peers
        .health
        .mark_unproductive(peer, now + node.cx.config.deadline * 2);
    let stalled = traffic
        .requests
        .matching(|request| request.scope.peer == peer && request.is_stalled(&node.cx));
    for id in stalled {
        traffic.cancel(node, id, Backoff::Failed(now + RETRY));
    }
}
