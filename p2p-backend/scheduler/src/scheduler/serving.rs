//! Serves the requests of peers. For each piece, this node sends it, lets the peer wait for its download, refers to a
//! holder, or refuses.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{leasing, racing, reading, unranged, widening};
use crate::catalog::NamedBy;
use crate::context::Timer;
use crate::directory::CountedCopies;
use crate::download::{Download, Source};
use crate::grid::{Mask, Object, PIECE};
use crate::node::Node;
use crate::place::{Place, Scope};
use crate::port::{Command, Incident, IncomingId, Order};
use crate::protocol::{Frame, HELD_UP, HaveMap, Holder, PASSES_OVER, PieceRequest, RequestMode, Size, Urgency};
use crate::readers::Readers;
use crate::traffic::Traffic;
use crate::upload::{IncomingRequest, Uploads};
use crate::view::Peer;

/// The longest delay of a request's first keepalive, which must arrive before the peer asks a second source.
const FIRST_KEEPALIVE: Duration = Duration::from_millis(20);
/// A registry that sends nothing for this long counts as late. Waiting peers are told so, and extend their deadlines.
const REGISTRY_LATE: Duration = Duration::from_millis(500);
/// The upload of a piece is aborted after this time, which cuts off a receiver that is slower than 17 KiB/s.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// Handles a peer's piece request: refuses it, or answers it as a home node or as a holder.
pub(super) fn requested(
    node: &mut Node,
    traffic: &mut Traffic,
    readers: &mut Readers,
    peer: Peer,
    incoming: IncomingId,
    mut request: PieceRequest,
) {
    let PieceRequest { object, mask, .. } = request;
    let scope = Scope {
        peer,
        object,
        group: request.group,
        mode: request.mode,
    };
    let now = node.cx.now;
    node.peers.health.contacted_by(&peer, now);
    // Such a request is a ping, by which the peer says that it has read the registry much faster than this node.
    if scope.mode == RequestMode::CachedOnly && request.below == PASSES_OVER {
        // If one of its reads is indeed late, this node gives up all its reads of that registry.
        racing::concede_race(node, traffic, readers, object);
    }

    // If a registry ignores ranges, one node, the keeper, reads the whole blob and acts as the home of all pieces.
    let as_keeper = unranged::is_asked_as_keeper(node, scope);
    let as_home = as_keeper || (scope.is_to_home() && may_be_home(node, scope));
    let missing = mask.without(node.catalog.get(scope.object).have().in_group(scope.group));
    // A bulk request is refused if this home node has used up its share of the cluster's registry reads.
    let is_bulk = node.bulk.take_mark(incoming);
    let refusal = refusal(node, &traffic.uploads, scope, &request, missing, as_home).or_else(|| {
        let is_busy = is_bulk && as_home && !widening::admit_bulk(node, traffic, scope, missing);
        is_busy.then_some(Frame::Busy {
            mask,
            holders: Vec::new(),
        })
    });
    if let Some(frame) = refusal {
        node.cx.answer(incoming, frame);
        return node.cx.emit(Command::Close { incoming });
    }

    traffic.uploads.accept(incoming, scope, &request, now);
    if as_home {
        // A peer that asks for pieces that are leased to it has given up reading them, so its lease ends.
        // Otherwise this node would wait for that peer, and the peer for this node, until the lease expires.
        node.directory.end_lease(scope, missing);
    }
    note_requester(node, traffic, peer, &mut request);
    if is_bulk {
        node.bulk.mark_for_peer(object, now);
    }

    // If the blob is public, saying so saves the peer an access check at the registry.
    readers.declare_public(node, &mut traffic.uploads, incoming);
    if as_keeper {
        unranged::become_keeper(node, traffic, scope.object);
    }

    if as_home {
        answer_as_home(node, traffic, readers, incoming, scope, &request, missing);
        // The peer will soon hold these pieces, so later requesters can be referred to it.
        node.directory.expect(scope, mask, now);
    } else {
        answer_as_holder(node, traffic, incoming, mask, missing);
    }
    traffic.uploads.close_if_done(&mut node.cx, incoming);
    plan_first_keepalive(node, &traffic.uploads, incoming);
}

fn plan_first_keepalive(node: &mut Node, uploads: &Uploads, incoming: IncomingId) {
    if let Some(request) = uploads.get(incoming) {
        // If the peer has to wait for a download, its first keepalive is sent at once. That tells the peer its
        // depth, which it needs before other peers can wait at it in turn.
        let delay = if request.waiting().is_empty() {
            FIRST_KEEPALIVE
        } else {
            Duration::ZERO
        };
        node.cx.set_timer(node.cx.now + delay, Timer::Incoming(incoming));
    }
}

/// Whether an honest peer could take this node for the home node. Without this check, any peer could make this node
/// read anything.
fn may_be_home(node: &mut Node, scope: Scope) -> bool {
    let homes = node.homes(scope.object, scope.group);
    let ranks = || homes.all.iter().chain(&homes.zone);
    ranks().any(|peer| *peer == node.peers.me) || ranks().all(|peer| !node.usable(peer))
}

fn refusal(
    node: &Node,
    uploads: &Uploads,
    scope: Scope,
    request: &PieceRequest,
    missing: Mask,
    as_home: bool,
) -> Option<Frame> {
    let object = scope.object;
    let mask = request.mask;
    let now = node.cx.now;
    let config = &node.cx.config;
    let beyond_end = |piece: u32| {
        request.size.is_some_and(|size| u64::from(piece) * PIECE >= size.max(1))
            || node.catalog.size(object).excludes(piece)
    };
    let has_room = uploads.has_room_for(&scope.peer, config) && node.catalog.has_room_for(object);
    if uploads.draining || mask.pieces(scope.group).any(beyond_end) {
        Some(Frame::Gone { mask })
    } else if node.tombstones.has(object, now) || (!missing.is_empty() && !config.reads(&request.origin)) {
        Some(Frame::Denied { mask })
    } else if !has_room || node.peers.health.quarantined(&scope.peer, now) {
        Some(Frame::Busy {
            mask,
            holders: Vec::new(),
        })
    } else {
        (!as_home && !node.catalog.contains(object)).then_some(Frame::Gone { mask })
    }
}

/// Records the pieces and the backlog that a request states for its sender. Otherwise only the earliest holders
/// would be known.
fn note_requester(node: &mut Node, traffic: &mut Traffic, peer: Peer, request: &mut PieceRequest) {
    let now = node.cx.now;
    // The size and the origin are only hints, and are ignored for a registry that this node may not read.
    let is_configured = node.cx.config.reads(&request.origin);
    let blob = traffic.track(node, request.object);
    if is_configured {
        blob.size.note_requested(request.size);
        blob.offer_origin(&request.origin, NamedBy::Peer);
    }

    let have = blob.bound(std::mem::take(&mut request.have));
    // The request replaces what this node knew of the peer's pieces. Only pieces leased to the peer still count as
    // coming there, so that this node can ask the peer for them before they are complete.
    let coming = node.directory.coming_by_lease(request.object, &peer, now);
    let neighbours = node.directory.neighbours_mut(request.object);
    // A peer with new pieces was probably only waiting for them, so its penalty for sending nothing ends.
    if neighbours
        .get(&peer)
        .is_some_and(|before| have.len() > before.have.len())
    {
        node.peers.health.made_progress(&peer, node.cx.config.deadline * 2, now);
    }
    let neighbour = neighbours.entry(&node.cx, peer);
    neighbour.have = have;
    neighbour.coming = coming;

    // A request for cached copies may come from a node that only searches on behalf of others, so its sender
    // is not recorded as reading the blob.
    if request.mode != RequestMode::CachedOnly {
        neighbour.read_at = Some(now);
    }
    // If this node knew the peer only from another peer's word, the request confirms that it exists.
    node.peers.unconfirmed.met(&peer);
    node.peers.health.set_backlog(peer, request.backlog, now);
}

/// Answers a request without starting a new download: each piece is queued for upload, waits for a running
/// download, or is refused. `missing` is the part of `mask` that is not cached.
fn answer_as_holder(node: &mut Node, traffic: &mut Traffic, id: IncomingId, mask: Mask, missing: Mask) {
    let Some(&IncomingRequest {
        scope, below, urgency, ..
    }) = traffic.uploads.get(id)
    else {
        return;
    };
    let mut busy = Mask::NONE;
    let mut gone = Mask::NONE;
    // A search for cached copies is served at any backlog, because its sender would otherwise read the registry.
    let skips_limit = scope.mode == RequestMode::CachedOnly;
    for at in scope.places(mask) {
        let is_cached = !missing.has(at.piece);
        // If the peer needs the piece now and this node is only prefetching it, the download gets the peer's higher
        // urgency.
        if scope.mode == RequestMode::Holder && traffic.downloads.is(at, |download| download.urgency() < urgency) {
            traffic.begin(node, at, urgency, Order::InOrder);
        }

        // Peers stop asking a holder whose backlog reaches `config.backlog`. They know only an older value,
        // so this node accepts up to twice as much.
        if is_cached && (skips_limit || u32::from(traffic.uploads.backlog()) < 2 * node.cx.config.backlog) {
            traffic.uploads.enqueue(id, at);
        } else if traffic.depth(node, at).is_some_and(|depth| depth < below)
            && admits_waiter(node, traffic, at, scope.peer)
        {
            // The download is fewer than `below` hops from the registry, so waiting for it cannot form a cycle.
            traffic.add_waiter(node, id, at);
        } else if is_cached || traffic.downloads.get(at).is_some() {
            busy = busy.or(at.mask());
        } else {
            gone = gone.or(at.mask());
        }
    }

    if !busy.is_empty() {
        traffic.uploads.answer_busy(node, id, busy);
    }
    if !gone.is_empty() {
        node.cx.answer(id, Frame::Gone { mask: gone });
    }
}

/// Answers a request as the home node, which is responsible for getting its pieces into the cluster. Each
/// piece is referred to a holder, leased to the requester, uploaded, or downloaded while the requester waits.
fn answer_as_home(
    node: &mut Node,
    traffic: &mut Traffic,
    readers: &mut Readers,
    id: IncomingId,
    scope: Scope,
    request: &PieceRequest,
    missing: Mask,
) {
    let mut mask = request.mask;

    // Pieces that other holders can supply are referred to them, if the request's mode allows that.
    let cached = mask.without(missing);
    if scope.mode == RequestMode::Home {
        mask = mask.without(refer(node, &traffic.uploads, id, scope, request.below, cached, missing));
    }

    // If this node's route to the registry is slow and the requester can read the registry itself, this node gives
    // up its own reads, because a piece that is being read cannot be leased.
    if request.can_read && node.registry(scope.object).has_slow_route(node.cx.now) {
        for at in scope.places(mask) {
            reading::make_way(node, traffic, readers, at);
        }
    }

    // A lease lets the requester read the missing pieces from the registry, which leaves only the cached ones.
    if leasing::lease_to_requester(node, traffic, readers, id, mask.and(missing)) {
        mask = mask.and(cached);
    }

    for at in scope.places(mask) {
        if cached.has(at.piece) {
            traffic.uploads.enqueue(id, at);
            continue;
        }

        // If this node cannot connect to the registry, it drops a read that has no bytes yet, so that the piece is
        // planned again and leased to a waiting peer.
        if request.can_read
            && node.registry(at.object).is_out_of_reach(node.cx.now)
            && traffic.downloads.is(at, Download::can_be_leased)
        {
            traffic.drop_unstarted_read(node, at);
        }
        if let Some(download) = traffic.begin(node, at, request.urgency, Order::InOrder) {
            // This keeps the download alive without a local reader, and exempts it from the request windows.
            download.for_peers = true;
        }

        // The depth is the download's distance from the registry. At the requester's limit `below` or beyond, the
        // download might itself be waiting for the requester, which would be a deadlock.
        if traffic.depth(node, at).is_some_and(|depth| depth >= request.below) {
            traffic.uploads.answer_busy(node, id, at.mask());
        } else {
            traffic.add_waiter(node, id, at);
        }
    }
}

/// Refers the requester to the holders of pieces, and returns the referred pieces.
///
/// A missing piece is normally referred only to peers that have it cached. Peers that are still downloading it are
/// named too if the piece is leased, or if no more peers may wait for it here. A piece that this node has cached is
/// referred only while this node is busy.
fn refer(
    node: &mut Node,
    uploads: &Uploads,
    id: IncomingId,
    scope: Scope,
    below: u8,
    cached: Mask,
    missing: Mask,
) -> Mask {
    let now = node.cx.now;
    // Only a sample of the holders is considered, so a random start spreads the referrals over all of them.
    let start = Peer(std::array::from_fn(|_| node.cx.rng.u8(..)));
    let is_busy = u32::from(uploads.backlog()) + cached.len() > node.cx.config.backlog;
    let leased = node.directory.live_leases(scope.object, scope.group, now);
    let eager: Mask = scope
        .places(missing)
        .filter(|at| leased.has(at.piece) || uploads.has_most_waiters(node, *at))
        .collect();
    let eager = if is_busy { eager.or(cached) } else { eager };
    let Some(group) = node.directory.group(scope.object, scope.group) else {
        return Mask::NONE;
    };
    let load = |peer: &Peer| node.may_refer(peer, scope).then(|| node.peers.health.load(peer, now));

    // A `below` under `PASSES_OVER` limits the downloads for which the requester may wait, so it is referred only
    // to complete copies.
    let eager_copies = if below < PASSES_OVER {
        CountedCopies::CompleteOnly
    } else {
        CountedCopies::AlsoExpected
    };
    let lazy = missing.without(eager);
    let referrals = [
        group.refer(lazy, start, CountedCopies::CompleteOnly, load, &node.cx),
        group.refer(eager, start, eager_copies, load, &node.cx),
    ];
    referrals.into_iter().fold(Mask::NONE, |referred, (mask, holders)| {
        let Some(first) = holders.first() else { return referred };
        // The best holder is charged for the pieces at once, so that later referrals prefer others.
        node.peers
            .health
            .add_backlog(first.peer, first.have.or(first.coming).and(mask).len(), now);
        node.cx.answer(id, Frame::Refer { mask, holders });
        node.cx.emit(Command::Count(Incident::Referral));
        referred.or(mask)
    })
}

/// Whether a peer may wait at this node for a piece.
///
/// The limit on waiting peers is lifted while the registry is late, because a peer that is turned away for long
/// would read the registry too. The home node that leased the piece to this node is always admitted, because all
/// peers that ask that home node depend on its copy.
fn admits_waiter(node: &Node, traffic: &Traffic, at: Place, peer: Peer) -> bool {
    !traffic.uploads.has_most_waiters(node, at)
        || is_held_up(node, traffic, at, REGISTRY_LATE)
        || traffic.downloads.lessor(at) == Some(peer)
}

/// Sends a keepalive, which tells a peer that its pieces will come.
///
/// A piece that is still being downloaded gets `Busy` instead if its depth stays unknown or is not less than
/// the request's `below`, because waiting for it could form a cycle.
pub(super) fn keep_alive(node: &mut Node, traffic: &mut Traffic, id: IncomingId) {
    let now = node.cx.now;
    let sending_since = traffic.uploads.sending_since(id);
    let Some(request) = traffic.uploads.get_mut(id) else {
        return;
    };
    let scope = request.scope;
    let below = request.below;
    let waiting = request.waiting();
    let queued = request.queued();
    let is_first = !std::mem::replace(&mut request.acknowledged, true);
    let due = request.idle_since + FIRST_KEEPALIVE;
    if sending_since.is_some_and(|since| now.since(since) >= UPLOAD_TIMEOUT) {
        return traffic.abort(node, id);
    }

    // An empty report on another connection says that a response of the registry has stopped. A keepalive cannot
    // say so: none fits into the middle of a piece, and it does not tell a paused registry from a stuck route,
    // which the peer would race.
    let has_stopped = if sending_since.is_some() {
        scope
            .places(queued)
            .any(|at| is_held_up(node, traffic, at, node.cx.config.keepalive_interval))
    } else {
        scope
            .places(waiting)
            .chain(traffic.uploads.ahead_of(id))
            .any(|at| has_paused(node, traffic, at))
    };
    if has_stopped {
        traffic.report(node, scope.peer, []);
    }

    let mut next = now + node.cx.config.keepalive_interval;
    if sending_since.is_none() && (is_first || now >= due) {
        // The depth is a download's distance from the registry. Once it is announced, this node may wait only for
        // peers that are closer.
        let mut by_depth = BTreeMap::<u8, Mask>::new();
        for at in scope.places(waiting) {
            match traffic.depth(node, at).filter(|depth| *depth < below) {
                Some(depth) => {
                    let mask = by_depth.entry(depth).or_default();
                    *mask = mask.or(at.mask());
                    traffic.downloads.update(at, |download| download.commit_depth(depth));
                }
                // The download may still be looking for a source, and has until `due` to find one.
                None if now < due => next = due,
                None => traffic.uploads.dismiss(node, id, at),
            }
        }

        // The keepalive also says if the registry has stalled on these pieces or on those ahead of them, so that
        // the peer waits longer instead of reading the same registry itself.
        let is_late = scope
            .places(waiting)
            .chain(traffic.uploads.ahead_of(id))
            .any(|at| is_held_up(node, traffic, at, REGISTRY_LATE));
        let held_up = if is_late { HELD_UP } else { 0 };
        promise_downloads(node, traffic, id, scope, by_depth, held_up);

        if !queued.is_empty() && now < due {
            next = due;
        } else if !queued.is_empty() {
            // Pieces that are queued behind an upload straight from the registry wait for that registry too.
            let waits_for_registry = below > 0 && traffic.uploads.ahead_of(id).any(|at| traffic.reads.is_streaming(at));
            let frame = Frame::Pending {
                mask: queued,
                depth: waits_for_registry.then_some(0),
                retry_after: held_up,
            };
            node.cx.answer(id, frame);
        }
    }

    if traffic.uploads.get(id).is_some() {
        node.cx.set_timer(next, Timer::Incoming(id));
    }
}

/// Sends one `Pending` frame for each depth of the pieces that are still being downloaded.
fn promise_downloads(
    node: &mut Node,
    traffic: &Traffic,
    id: IncomingId,
    scope: Scope,
    by_depth: BTreeMap<u8, Mask>,
    held_up: u32,
) {
    let now = node.cx.now;
    let registry = node.registry(scope.object);
    let backoff_end = registry.backoff(now).unwrap_or(now);
    let backoff_millis = u32::try_from(backoff_end.since(now).as_millis()).unwrap_or(u32::MAX);
    let retry_after = backoff_millis.max(held_up);

    // If this node cannot connect to the registry, it omits the depth. The peer then counts the wait against
    // this node instead of the registry, and turns to another source sooner.
    let is_cut_off = registry.is_out_of_reach(now);
    for (depth, mask) in by_depth {
        let reads = depth == 0
            || scope
                .places(mask)
                .any(|at| traffic.downloads.is(at, |download| download.read().is_some()));
        let depth = if is_cut_off && reads { None } else { Some(depth) };
        let frame = Frame::Pending {
            mask,
            depth,
            retry_after,
        };
        node.cx.answer(id, frame);
    }
}

/// Whether a reachable registry has sent nothing of a piece for `time`, to this node or to the peer for which this
/// node waits.
fn is_held_up(node: &Node, traffic: &Traffic, at: Place, time: Duration) -> bool {
    let now = node.cx.now;
    let is_late = |source: &Source| match *source {
        Source::Peer(_) => traffic.requests.is(*source, |request| request.has_late_registry(now)),
        Source::Upstream(id) => traffic.reads.get(id).is_some_and(|read| {
            // The many reads of a bulk transfer share the registry's link, so each may be slow without ever
            // pausing.
            let is_slow = node.is_bulk(at.object) && now.since(read.began) >= REGISTRY_LATE;
            (is_slow || now.since(read.heard) >= time)
                && !node.registries.get(&read.request.origin).is_out_of_reach(now)
        }),
    };
    traffic
        .downloads
        .is(at, |download| download.sources().iter().any(is_late))
}

/// Whether a piece waits for a response of the registry that has begun and then paused, at this node or at the peer
/// for which it waits.
fn has_paused(node: &Node, traffic: &Traffic, at: Place) -> bool {
    let is_paused = |source: &Source| match *source {
        Source::Peer(_) => traffic.requests.is(*source, |request| request.is_paused(node.cx.now)),
        Source::Upstream(id) => traffic.reads.get(id).is_some_and(|read| {
            read.has_paused(node.cx.now) && !node.registries.get(&read.request.origin).is_out_of_reach(node.cx.now)
        }),
    };
    traffic
        .downloads
        .is(at, |download| download.sources().iter().any(is_paused))
}

/// Ends the request of a peer that has hung up.
///
/// For a bulk transfer, the prefetch downloads that the peer waited for are dropped if no byte has arrived and no
/// other reader or peer needs them. A preheat hangs up when it pauses for a container start, and those downloads
/// would compete with that start.
pub(super) fn disconnected(node: &mut Node, traffic: &mut Traffic, id: IncomingId) {
    let Some(request) = traffic.uploads.get(id) else { return };
    let scope = request.scope;
    let awaited = request.waiting();
    traffic.end_incoming(node, id);
    let is_cheap = |download: &Download| download.urgency() == Urgency::Prefetch && download.received.bytes == 0;
    for at in scope.places(awaited) {
        if node.is_bulk(scope.object) && traffic.downloads.is(at, is_cheap) {
            traffic.abandon_unless_needed(node, at);
        }
    }
}

pub(super) fn start_uploads(node: &mut Node, traffic: &mut Traffic, readers: &Readers) {
    traffic.uploads.free_slots(&node.cx, node.peers.health.piece_time());
    while let Some(upload) = traffic.uploads.start_next(&mut node.cx, |at| {
        node.catalog.has(at) || traffic.reads.is_streaming(at)
    }) {
        let incoming = upload.incoming;
        let Place { object, piece } = upload.at;
        let offset = traffic.uploads.get(incoming).map_or(0, |request| request.offset);
        readers.declare_public(node, &mut traffic.uploads, incoming);
        let map = Frame::Map(have_map(node, traffic, object, &upload.to));
        node.cx.emit(Command::Send {
            incoming,
            object,
            piece,
            offset,
            map,
        });
    }
}

pub(super) fn have_map(node: &mut Node, traffic: &Traffic, object: Object, to: &Peer) -> HaveMap {
    let blob = node.catalog.get(object);
    let others = node.directory.idlest(&mut node.cx, &node.peers, object, to);
    let Some(have) = blob.advertised().cloned() else {
        return HaveMap::default();
    };
    let size = blob.size.undoubted().map(|bytes| Size {
        bytes,
        sure: blob.size.claim().is_none(),
    });
    HaveMap {
        have,
        coming: traffic.downloads.coming(object),
        backlog: traffic.uploads.backlog(),
        others,
        size,
    }
}

pub(super) fn sent(node: &mut Node, uploads: &mut Uploads, id: IncomingId, piece: u32) {
    let Some((scope, took)) = uploads.finish(id, piece, node.cx.now) else {
        return;
    };
    node.peers.health.sample_piece_time(took);
    node.directory.uploaded(scope, piece, node.cx.now);
    uploads.close_if_done(&mut node.cx, id);
    hand_over(node, uploads, scope.object.at(piece), scope.peer);
}

/// After a piece was uploaded to `holder`, refers other peers that are queued for it to that holder, beginning at
/// the end of the queue. This goes on as long as the holder has much less to send than this node.
///
/// The home node of several groups would otherwise still be uploading when all other links are idle.
fn hand_over(node: &mut Node, uploads: &mut Uploads, at: Place, holder: Peer) {
    let now = node.cx.now;
    // `ahead` is the number of requests before this one in the queue.
    for (ahead, (id, scope)) in uploads.queued_for(at).into_iter().enumerate().rev() {
        let load = node.peers.health.load(&holder, now);
        let is_idler = u32::from(uploads.backlog()) >= load.saturating_add(node.cx.config.backlog);
        let may_leave = match scope.mode {
            RequestMode::Home => true,
            // Holders have turned this peer away twice, so it keeps a place near the front.
            RequestMode::NoReferral => ahead >= node.cx.config.backlog as usize,
            RequestMode::Holder | RequestMode::CachedOnly => false,
        };
        if !is_idler || !may_leave || !node.may_refer(&holder, scope) {
            continue;
        }

        uploads.dequeue_one(id, at);
        node.peers.health.add_backlog(holder, 1, now);
        let mask = at.mask();
        let holders = vec![Holder {
            peer: holder,
            have: mask,
            coming: Mask::NONE,
            backlog: 0,
        }];
        // A whole crowd uses up its referrals while a piece is late. Such peers would take another referral for a
        // failure of this node, but they follow the holders that come with `Busy`.
        let frame = match scope.mode {
            RequestMode::NoReferral => Frame::Busy { mask, holders },
            _ => Frame::Refer { mask, holders },
        };
        node.cx.answer(id, frame);
        node.cx.emit(Command::Count(Incident::Referral));
        uploads.close_if_done(&mut node.cx, id);
    }
}
