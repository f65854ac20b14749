//! Stops asking the peers that the [`Clock`](crate::clock::Clock) finds slow, and asks them again if the registry
//! cannot supply the pieces either.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{racing, requesting, rivals};
use crate::clock::{AwaitedPeer, Observation};
use crate::download::{Backoff, OutgoingRequest, Promise, RETRY, RegistryRead, Wait};
use crate::node::Node;
use crate::place::{Place, Scope};
use crate::port::PEER_CONNECTIONS;
use crate::readers::Readers;
use crate::rules::Rule;
use crate::traffic::Traffic;
use crate::view::Peer;

/// At most one member in this many is passed over. If more seem slow, the likely cause is this node or the registry,
/// and not those peers.
const MEMBERS_PER_SLOW_PEER: usize = 4;

/// Judges the peers whose responses are due, passes over the slow ones, and pings those that wait for a source.
pub(super) fn run_clock(node: &mut Node, traffic: &mut Traffic, readers: &Readers) {
    let round_trip = node.cx.timing.round_trip().unwrap_or(node.cx.config.peer_timeout);
    let mut awaited = BTreeSet::new();
    let mut unanswered = BTreeSet::new();
    let mut to_ping = BTreeMap::new();
    for request in traffic
        .requests
        .iter()
        .filter(|request| node.usable(&request.scope.peer))
    {
        let Scope { peer, object, .. } = request.scope;
        match wait_of(node, traffic, request, round_trip) {
            Wait::Usual => {}
            Wait::Due => {
                awaited.insert(peer);
                if is_answer_late(node, request) {
                    unanswered.insert(peer);
                }
            }
            // Late bytes may be the fault of this peer's own source, so a ping times its link instead.
            Wait::Upstream => {
                to_ping.insert(peer, object);
            }
        }
    }

    // The tick adds the time waited to the debt of each awaited peer, by which it is then judged.
    let seen = Observation {
        awaited: &awaited,
        unanswered: &unanswered,
        transfers: transfers(traffic),
        round_trip,
    };
    traffic.clock.tick(&node.cx, &mut node.peers, &seen);

    for peer in awaited {
        let awaited = describe(node, traffic, peer);
        if traffic.clock.judge(&node.cx, &mut node.peers, awaited) {
            pass_over(node, traffic, peer);
        }
    }

    // A peer that is late but not yet passed over may be compared with a read of the registry.
    racing::race_late_peer(node, traffic, readers);
    for (peer, object) in to_ping {
        if Rule::Pings.holds() && node.usable(&peer) && node.peers.lateness.reserve_ping(peer, node.cx.now) {
            requesting::ping(node, traffic, peer, object, 0);
        }
    }

    // If a read that replaces a slow peer gets stuck, that peer is asked again: a slow holder is better than none.
    let reads_in_place_of_peer = node.passes_peers_over() && traffic.reads.iter().next().is_some();
    if reads_in_place_of_peer {
        hedge_stuck_reads(node, traffic);
    }
    if reads_in_place_of_peer || traffic.requests.iter().next().is_some() {
        traffic.clock.start(&mut node.cx, &mut node.peers);
    }
}

fn wait_of(node: &Node, traffic: &Traffic, request: &OutgoingRequest, round_trip: Duration) -> Wait {
    let object = request.scope.object;
    match request.wait(&node.cx, round_trip, node.peers.member_count()) {
        _ if node.is_unranged(object) => Wait::Usual,
        _ if Rule::Connections.holds() && waits_for_connection(traffic, request) => Wait::Usual,
        // A peer that waits for a failing registry is not timed, because this node could not read the registry in
        // its place anyway. That includes the attempts between two backoffs.
        Wait::Upstream if node.registry(object).has_failed_anywhere(node.cx.now) => Wait::Usual,
        wait => wait,
    }
}

/// Whether a request has not left this node yet, because others occupy all connections to its peer.
fn waits_for_connection(traffic: &Traffic, request: &OutgoingRequest) -> bool {
    let occupants = traffic
        .requests
        .to(request.scope.peer)
        .filter(|other| other.is_answered());
    !request.is_answered() && occupants.count() >= PEER_CONNECTIONS
}

/// Whether a request has waited for its first answer, or for one step of its handshake, for longer than a busy link
/// explains.
///
/// That is unknown in a bulk transfer, whose requests may be waiting for a free connection.
fn is_answer_late(node: &Node, request: &OutgoingRequest) -> bool {
    !request.is_answered()
        && node.cx.now.since(request.last_heard()) >= node.cx.config.keepalive_interval
        && !node.is_bulk(request.scope.object)
}

/// Counts the peers and the reads that are sending bytes to this node.
fn transfers(traffic: &Traffic) -> u32 {
    let receiving = traffic.requests.iter().filter(|request| request.receiving().is_some());
    let senders: BTreeSet<Peer> = receiving.map(|request| request.scope.peer).collect();
    (senders.len() + traffic.reads.iter().filter_map(RegistryRead::receiving).count()) as u32
}

fn describe(node: &Node, traffic: &Traffic, peer: Peer) -> AwaitedPeer {
    let is_to_peer = |request: &OutgoingRequest| request.scope.peer == peer;
    let requests = || traffic.requests.to(peer);
    let asked = requests().map(OutgoingRequest::sent).min();
    AwaitedPeer {
        peer,
        asked: asked.unwrap_or(node.cx.now),
        is_only_source: traffic.requests.iter().all(is_to_peer) && traffic.reads.iter().next().is_none(),
        grace: requests()
            .map(|request| rivals::grace(node, request))
            .max()
            .unwrap_or_default(),
    }
}

/// Cancels the requests to a slow peer and stops asking it, unless too many peers are passed over already.
pub(super) fn pass_over(node: &mut Node, traffic: &mut Traffic, peer: Peer) {
    let now = node.cx.now;
    let most = node.peers.member_count().div_ceil(MEMBERS_PER_SLOW_PEER);
    // A recalled peer is known to be slow, but is needed because the registry cannot supply its pieces.
    if node.peers.lateness.passed_over(now) >= most || node.peers.lateness.is_recalled(&peer, now) {
        return;
    }

    // The penalty is shorter in a bulk transfer.
    let is_bulk = traffic
        .requests
        .to(peer)
        .any(|request| node.is_bulk(request.scope.object));
    node.peers.lateness.pass_over(peer, is_bulk, now);
    // The slow peer's bytes must not distort the estimate of this node's own speed.
    node.cx.timing.discard_sample();
    node.directory.revoke_leases(&peer);

    // Requests to other peers are cancelled too if those peers only relay a piece whose holders are all slow,
    // because it would come no faster through them.
    let waits_behind_slow_peer = |request: &OutgoingRequest| {
        request.promise == Promise::Relaying
            && request.receiving().is_none()
            && request.places().any(|at| traffic.passes_holder_over(node, at))
    };
    for id in traffic
        .requests
        .matching(|request| request.scope.peer == peer || waits_behind_slow_peer(request))
    {
        traffic.cancel(node, id, Backoff::Busy(now));
    }
    traffic.downloads.wake_all();
}

/// Asks the passed-over holders of a piece again if the registry read that replaced them has received no bytes for
/// about a second.
fn hedge_stuck_reads(node: &mut Node, traffic: &mut Traffic) {
    let limit = RETRY + traffic.clock.patience(&node.cx);
    let stuck = traffic
        .reads
        .iter()
        .filter(|read| node.cx.now.since(read.heard) >= limit)
        .flat_map(RegistryRead::places);
    let is_slow = |holder: &Peer| node.peers.lateness.is_passed_over(holder, node.cx.now);
    let held: Vec<Place> = stuck.filter(|at| node.directory.holders(*at).any(is_slow)).collect();
    for at in held {
        node.peers.lateness.recall(node.cx.now);
        traffic.downloads.seek_second_source(at);
    }
}

/// Asks slow peers again if a piece has no other source, because the registry fails, limits its rate, or refuses
/// this node.
pub(super) fn recall_if_needed(node: &mut Node, traffic: &mut Traffic, readers: &Readers, at: Place) {
    let Some(download) = traffic.downloads.get(at).filter(|_| node.passes_peers_over()) else {
        return;
    };
    let now = node.cx.now;
    let origin = node.catalog.origin(at.object);
    let lacks_registry = !readers.can_be_read(node, traffic, at)
        || download.attempts.registry_failures > 0
        || node.is_in_backoff(at.object)
        || node.registries.get(origin).is_out_of_reach(now)
        || !node.cx.config.reads(origin)
        || readers.are_readers_refused(node, traffic, at);
    let is_awaited = download.has_readers() || traffic.uploads.has_waiters(at);
    if is_awaited && lacks_registry && !node.has_usable_holder(at) {
        node.peers.lateness.recall(now);
        traffic
            .downloads
            .update(at, |download| download.attempts.searched_for_replicas = false);
    }
}
