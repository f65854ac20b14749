//! A lease lets a peer read pieces from the registry in place of a home node that cannot read, cannot serve well, or
//! would only add a hop.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::announcements::UpdateMode;
use crate::directory::saturate;
use crate::download::{Backoff, Download, Mandate, RETRY};
use crate::grid::{GROUP, Mask, Object};
use crate::node::Node;
use crate::place::{Place, Scope};
use crate::port::{IncomingId, OutgoingId};
use crate::protocol::{Frame, Holder, PASSES_OVER, RequestMode, Urgency};
use crate::readers::Readers;
use crate::sole_reader::RECENT;
use crate::traffic::Traffic;
use crate::upload::{IncomingRequest, Uploads};
use crate::view::Peer;

/// Leases a piece to the least loaded waiting peer that can read the registry. If no waiting peer can, all of them
/// are answered `Busy`.
pub(super) fn lease_to_waiter(node: &mut Node, traffic: &mut Traffic, at: Place) {
    let leased = node.directory.live_leases(at.object, at.group(), node.cx.now);
    let able = traffic
        .uploads
        .waiters(at)
        .filter(|(_, request)| request.can_read)
        .min_by_key(|(_, request)| {
            (
                !node.usable(&request.scope.peer),
                node.peers.health.load(&request.scope.peer, node.cx.now),
            )
        });

    match able.map(|(id, request)| (id, request.scope, request.waiting().without(leased))) {
        _ if leased.has(at.piece) => {}
        Some((id, scope, waiting)) => {
            // The lease also covers the peer's other pieces that have no source yet.
            let idle =
                |other: &Place| *other == at || traffic.downloads.is(*other, |download| download.sources().is_empty());
            let mask = scope.places(waiting).filter(idle).collect();
            for at in scope.places(mask) {
                traffic.uploads.stop_waiting(id, at);
            }
            grant_lease(node, traffic, id, scope, mask);
            traffic.uploads.close_if_done(&mut node.cx, id);

            // A healthy home node goes on to fetch the leased pieces from the lease holder, which would otherwise
            // have the only copies. It refers the other waiting peers to the lease holder instead if its own disk
            // or registry fails, or if it has no local reader and the cluster is so small that the lease holder can
            // supply every node.
            let is_small = node.peers.member_count() <= node.cx.config.uploads;
            if node.is_unfit(at.object) || (is_small && !traffic.downloads.is(at, Download::has_readers)) {
                refer_waiters(node, &mut traffic.uploads, scope, mask);
                for at in scope.places(mask) {
                    traffic.abandon_unless_needed(node, at);
                }
            }
        }
        None => {
            // If this node has the piece on lease itself, its home node has to find another reader.
            traffic.return_lease(node, at);
            traffic.uploads.dismiss_waiters(node, at);
        }
    }
    traffic.abandon_unless_needed(node, at);
}

/// Refers the other peers that wait for leased pieces to the lease holder.
fn refer_waiters(node: &mut Node, uploads: &mut Uploads, lease: Scope, leased: Mask) {
    for at in lease.places(leased) {
        // Only a request in `Home` mode accepts a referral, and a holder is named only within its own zone.
        let follows = |request: &IncomingRequest| {
            request.scope.mode == RequestMode::Home
                && request.scope.peer != lease.peer
                && node.peers.may_name(&lease.peer, &request.scope.peer)
        };
        let waiters = uploads.waiters(at).filter(|(_, request)| follows(request));
        let waiters: Vec<_> = waiters
            .map(|(id, request)| (id, request.waiting().and(leased)))
            .collect();

        for (id, mask) in waiters {
            for at in lease.places(mask) {
                uploads.stop_waiting(id, at);
            }
            let holders = vec![Holder {
                peer: lease.peer,
                have: Mask::NONE,
                coming: leased,
                backlog: 0,
            }];
            node.cx.answer(id, Frame::Refer { mask, holders });
            uploads.close_if_done(&mut node.cx, id);
        }
    }
}

/// Whether a peer that waits for a piece could read it in place of this node.
pub(super) fn can_leave_to_waiter(traffic: &Traffic, at: Place) -> bool {
    traffic.uploads.has_able_waiter(at) && traffic.downloads.is(at, Download::can_be_leased)
}

/// Returns the upload backlog that this node states in its requests to peers.
///
/// Home nodes give leases to idle peers. To get none, a node overstates its backlog if its disk or its access to
/// the registry fails, or if it is already fetching pieces of the blob that other nodes will want from it.
pub(super) fn stated_backlog(node: &Node, traffic: &Traffic, object: Object, mode: RequestMode) -> u8 {
    let least = if node.is_unfit(object) {
        saturate(2 * node.cx.config.backlog)
    } else {
        (mode == RequestMode::Home && has_its_share(node, traffic, object)).into()
    };
    traffic.uploads.backlog().max(least)
}

/// Whether this node is already bringing pieces of a blob into the cluster that other nodes read too, or may read.
///
/// It should then get no further lease, because it would hold the only copies of many pieces, and all peers would
/// queue for them.
fn has_its_share(node: &Node, traffic: &Traffic, object: Object) -> bool {
    let is_new = node.catalog.get(object).have().is_empty()
        && node.directory.neighbours(object).iter().next().is_none()
        && !node.sole_reader.is_confirmed(node.catalog.origin(object), node.cx.now);
    let has_company = !node.is_sole_reader(object);
    let reads = traffic.reads.iter().any(|read| read.request.object == object);
    let asks = traffic
        .requests
        .for_blob(object)
        .any(|request| request.scope.is_to_home() && request.mask() == Mask::ALL);
    (has_company && reads) || (is_new && (asks || traffic.reads.queued(object) > 0))
}

/// Leases missing pieces to the peer that asks, if they would come no faster through this node. Returns whether it
/// did.
pub(super) fn lease_to_requester(
    node: &mut Node,
    traffic: &mut Traffic,
    readers: &Readers,
    id: IncomingId,
    missing: Mask,
) -> bool {
    let Some(&IncomingRequest {
        scope,
        urgency: Urgency::Demand,
        can_read: true,
        below,
        ..
    }) = traffic.uploads.get(id)
    else {
        return false;
    };
    let Scope { peer, object, mode, .. } = scope;
    let lead = object.at(scope.group * GROUP);
    let now = node.cx.now;

    // `PASSES_OVER` says that the requester avoids a slow home node or holder. This node then acts as the home,
    // even if it does not rank first.
    let is_first_home = node.is_first_home(lead);
    let is_home = is_first_home || below == PASSES_OVER;
    // If the requester has passed over the piece's only holder as slow, it gets a lease, because this node
    // could only fetch from that same holder.
    let passes_holder_over = is_first_home && below == PASSES_OVER && mode == RequestMode::NoReferral;
    // The same goes for a slow home node, unless this node has its own recent verdict on that node.
    let would_ask_slow_home = below == PASSES_OVER && !has_judged_home(node, traffic, lead);

    // A piece is not read again if it has a holder other than the slow one.
    let slow_home = node.zone_home(lead).filter(|_| would_ask_slow_home);
    let helps = |holder: &&Peer| node.usable(holder) && Some(**holder) != slow_home;
    let holders = |at: Place| node.directory.holders(at).filter(helps).collect::<BTreeSet<_>>().len();
    let is_held = scope
        .places(missing)
        .any(|at| holders(at) > usize::from(passes_holder_over));

    if below == PASSES_OVER {
        // The requester has passed over a slow peer, which this node may still be asking for these pieces because
        // of an earlier request. Such downloads are ended if no reader or peer waits for them, because a piece that
        // is being downloaded is not leased.
        abandon_idle_downloads(node, traffic, scope, missing);
    }

    let is_free = |at: Place| traffic.downloads.is(at, Download::is_queued) || traffic.downloads.get(at).is_none();
    let accepts_lease = mode == RequestMode::Home || passes_holder_over || would_ask_slow_home;
    // A node that has just joined may not have heard of the existing holders yet.
    let lacks_reports = node.peers.is_newcomer(&node.cx) && node.peers.awaits_reports(&node.cx);
    let has_no_source = !is_held
        && !missing.is_empty()
        && scope
            .places(missing)
            .all(|at| is_free(at) && !node.directory.is_leased(at, now));
    // No lease is given during a backoff, so that only this home node retries the failing registry, and not every
    // peer that asks.
    let is_in_backoff = node.registry(object).backoff(now).is_some();
    let may_lease = is_home
        && accepts_lease
        && has_no_source
        && node.usable(&peer)
        && !node.is_unranged(object)
        && !lacks_reports
        && !is_in_backoff;

    let load = node.peers.health.load(&peer, now);
    // A node whose disk or registry access fails leases also to busier peers.
    let is_faster = if node.is_unfit(object) {
        load < 2 * node.cx.config.backlog
    } else {
        // Only an idle peer gets a lease to save the hop. A busy one would collect the only copies of many
        // pieces, and all others would queue there.
        let only_adds_hop = load == 0 && !readers.has_any(object);

        only_adds_hop || would_ask_slow_home || passes_holder_over
    };

    if may_lease && is_faster {
        grant_lease(node, traffic, id, scope, missing);
    }
    may_lease && is_faster
}

/// Ends the downloads of these pieces that have no upstream read and are no longer needed.
fn abandon_idle_downloads(node: &mut Node, traffic: &mut Traffic, scope: Scope, missing: Mask) {
    let idle = scope
        .places(missing)
        .filter(|at| traffic.downloads.is(*at, |download| download.read().is_none()));
    for at in idle.collect::<Vec<_>>() {
        traffic.abandon_unless_needed(node, at);
    }
}

/// Whether this node has its own verdict on the home node of a piece: it avoids that node itself, or has just seen
/// it deliver in time.
///
/// Without a verdict, this node believes a requester that says that the home node is slow.
fn has_judged_home(node: &mut Node, traffic: &Traffic, at: Place) -> bool {
    let home = node.zone_home(at);
    home.is_some_and(|home| {
        !node.usable(&home)
            || (node.peers.health.last_delivery(&home) + RECENT > node.cx.now
                && node.peers.lateness.debt(&home) < traffic.clock.patience(&node.cx) / 4)
    })
}

fn grant_lease(node: &mut Node, traffic: &mut Traffic, id: IncomingId, scope: Scope, mask: Mask) {
    // The download may be avoiding this peer, because it had no cached copy when asked. The lease makes it
    // the only source, so that backoff ends.
    for at in scope.places(mask) {
        traffic
            .downloads
            .update(at, |download| download.attempts.end_backoff(&scope.peer));
    }
    node.directory.lease(&mut node.cx, scope, mask);
    node.cx.answer(id, Frame::Lease { mask });
}

/// Handles a home node's offer to let this node read a piece from the registry in its place.
pub(super) fn lease_offered(
    node: &mut Node,
    traffic: &mut Traffic,
    readers: &Readers,
    id: OutgoingId,
    scope: Scope,
    at: Place,
) {
    let now = node.cx.now;
    if !scope.is_to_home() || !readers.can_take_lease(node, traffic, at) {
        return traffic.release_and_back_off(node, id, at, Backoff::Failed(now + RETRY));
    }

    // The piece leaves the request. `Busy(now)` is a backoff that has already ended, so the peer gets no penalty.
    traffic.release_and_back_off(node, id, at, Backoff::Busy(now));
    traffic
        .downloads
        .update(at, |download| download.mandate = Some(Mandate::LeaseFrom(scope.peer)));

    // Other requests for the piece are dropped unless they are delivering it. Their peers may be waiting for
    // the very read that was just leased to this node.
    for source in traffic.downloads.sources(at) {
        if traffic.requests.of(source).is_some() && !traffic.is_receiving(source, at.piece) {
            traffic.drop_source(node, source, at);
        }
    }

    // Leases of a public blob suggest that this node is its sole reader. A private blob may be leased only because
    // the home node lacks a token. Other peers may then be waiting for the piece, so the lease is acknowledged to
    // the home node without delay.
    let mut delay = Duration::ZERO;
    if readers.seems_public(node, at.object) {
        node.sole_reader.leased(node.catalog.origin(at.object), now);
        delay = node.cx.config.keepalive_interval;
    }
    node.announcements.plan_renewal(&mut node.cx, delay);
}

pub(super) fn renew_leases(node: &mut Node, traffic: &Traffic) {
    for (home, object, group) in node.announcements.renew(&mut node.cx, traffic.downloads.leases()) {
        traffic.report(node, home, [((object, group), UpdateMode::Add)]);
    }
}
