//! Finds the late peer that a second read would race, and decides how much delay that peer may cause before the race
//! starts.

use std::time::Duration;

use crate::download::{OutgoingRequest, Promise};
use crate::grid::Object;
use crate::node::Node;
use crate::place::Scope;
use crate::protocol::Urgency;
use crate::rules::Rule;
use crate::second_read::{LATE, Rival};
use crate::traffic::Traffic;
use crate::view::Peer;

/// A peer that reads the registry may cause this much delay before a second read races it.
const UPSTREAM_PATIENCE: Duration = Duration::from_millis(250);
/// A peer that has the piece may cause this much delay before it is raced. It gets longer than one that reads, as its
/// copy costs the registry nothing.
const HOLDER_PATIENCE: Duration = Duration::from_millis(750);
/// A first holder (the only peer with the whole blob) is raced only after this many piece times, plus two for each peer
/// that reads the blob. Even a healthy one needs that long to send the first copies to all of them.
const SPREAD_PIECES: u32 = 8;
/// The grace of a first holder for each piece of the blob. It is a quarter of the time that a piece takes at 1 Gbit/s.
const GRACE_PER_PIECE: Duration = Duration::from_millis(2);
/// If a peer reports a late registry, the members start their second reads this far apart, so that they do not all hit
/// that registry at once.
const TURN: Duration = Duration::from_millis(50);

/// Estimates among how many nodes the late peer divides its link, and returns zero if there is no peer to race.
pub(super) fn receivers(node: &Node, traffic: &Traffic) -> u32 {
    let Some(late) = late_request(node, traffic) else {
        return 0;
    };
    let Scope { peer, object, .. } = late.scope;
    let own_pieces: u32 = traffic.requests.to(peer).map(|request| request.mask().len()).sum();
    // A peer does not update its backlog in the middle of a piece. While it streams from the registry, it may thus
    // have many receivers although its stated backlog is small.
    let serves_only_this_node = !late.peer_reads_registry(node.cx.now)
        && node.peers.health.stated_backlog(&peer) <= own_pieces + 1
        && node.is_sole_reader(object);
    // A first holder's receivers exchange their pieces, so each of them gains from all that it sends, and its link
    // does not count as divided.
    if serves_only_this_node || is_to_first_holder(node, late) {
        return 1;
    }
    node.peers.member_count().saturating_sub(1).min(node.cx.config.uploads) as u32
}

/// Returns the peer to race, if there is one. `receivers` is the result of [`receivers`].
pub(super) fn find(node: &Node, traffic: &Traffic, receivers: u32) -> Option<Rival> {
    let late = late_request(node, traffic)?;
    let Scope { peer, object, .. } = late.scope;
    let peer_reads_registry = late.peer_reads_registry(node.cx.now);
    // On a full link, even a healthy connection can go without bytes for this long, so a peer that is sending is
    // allowed at least that delay.
    let starvation = own_piece_time(node, traffic, object) * 2 * receivers;
    // The patience is the delay that the peer may cause before the registry is read beside it.
    let patience = match late.receiving() {
        // The only peer that had the whole blob needs time to spread the first copies.
        _ if is_to_first_holder(node, late) => {
            HOLDER_PATIENCE.max(spread_time(node, traffic, object)) + grace(node, late)
        }
        // A peer that reads the registry itself is raced sooner than a holder, which spares the registry.
        Some(_) if peer_reads_registry => UPSTREAM_PATIENCE.max(starvation),
        Some(_) => HOLDER_PATIENCE.max(starvation),
        // The peer has sent no byte, and has already waited before it reported its registry as late.
        // So this node adds no further patience, and only waits for its turn among the members.
        None => TURN * (1 + turn(node)),
    };

    // The race is for the piece that the peer would deliver last, so that the peer is unlikely to have begun it.
    let is_open = |request: &&OutgoingRequest| request.scope.object == object && !request.is_ping;
    let at = traffic
        .requests
        .to(peer)
        .filter(is_open)
        .flat_map(OutgoingRequest::places)
        .last()?;
    Some(Rival {
        peer,
        at,
        peer_reads_registry,
        patience,
    })
}

/// Estimates how long a piece would take this node without the late peer.
///
/// The estimate is zero if this node seems to be the late peer's only receiver and has no other source to compare
/// it with. That makes a race more likely, which is the only way to get such a comparison.
fn own_piece_time(node: &Node, traffic: &Traffic, object: Object) -> Duration {
    let timing = &node.cx.timing;
    let can_compare = traffic.clock.can_compare(&node.cx, &node.peers);
    if can_compare && first_holder(node, object).is_some() && Rule::BestPace.holds() {
        // If all pieces come from one peer, that peer sets the usual pace, so only the best pace shows what this
        // link can do.
        timing.best_pace()
    } else if can_compare || traffic.second_reads.is_in_crowd() {
        timing.pace()
    } else {
        Duration::ZERO
    }
}

/// Records bytes that have arrived from a peer or, if `source` is this node, from a read other than the second one.
///
/// They reduce the delay that is charged to a late peer, which postpones a race, and they count against the second
/// read of a running race.
pub(super) fn note_bytes(node: &Node, traffic: &mut Traffic, source: Peer, object: Object, bytes: u32) {
    let by_itself = own_piece_time(node, traffic, object);
    traffic.second_reads.credit(bytes, by_itself);
    traffic.clock.note_bytes(&node.cx, &node.peers, source, bytes);
}

/// Returns the request whose peer is to be raced.
///
/// That is the newest late request to a first holder. Without one, it is the newest late request if all late
/// requests go to one peer.
///
/// If several sources are late, they have a common cause, such as this node's own link. A race helps then only if
/// that cause is a first holder.
fn late_request<'t>(node: &Node, traffic: &'t Traffic) -> Option<&'t OutgoingRequest> {
    let now = node.cx.now;
    let old = || {
        traffic
            .requests
            .iter()
            .filter(move |request| now.since(request.sent()) >= LATE)
    };

    // A first holder is the only peer that had the whole blob, so all other peers depend on its link.
    if let Some(request) = old().filter(|request| is_to_first_holder(node, request)).last() {
        return Some(request);
    }

    // A request counts only if it is no prefetch, and its peer is sending or waits for its own source.
    let waits = || {
        old().filter(move |request| {
            let has_reached_source = request.receiving().is_some() || request.peer_reads_registry(now);
            has_reached_source && request.urgency == Urgency::Demand
        })
    };

    // A peer that only relays may be late because it waits for another late peer. So relays count as late only if
    // no other peer does.
    let is_relay = |request: &OutgoingRequest| request.receiving().is_none() && request.promise == Promise::Relaying;
    let has_only_relays = waits().all(is_relay);
    let is_late = |request: &&OutgoingRequest| has_only_relays || !is_relay(request);
    let newest = waits().filter(is_late).last()?;

    let has_late_read = traffic.reads.iter().any(|read| now.since(read.started) >= LATE);
    let has_other_late_peer = waits()
        .filter(is_late)
        .any(|request| request.scope.peer != newest.scope.peer);
    // A peer that has stopped in the middle of a piece is about to report a pause of its registry, or else it times
    // out as silent.
    let has_stopped = traffic
        .requests
        .last_streamed(newest.scope.peer)
        .is_some_and(|time| now.since(time) >= LATE);
    if has_late_read || has_other_late_peer || has_stopped {
        None
    } else {
        Some(newest)
    }
}

/// Returns how much longer than usual the peer of a request may be late or silent, which is zero unless it is the
/// blob's first holder.
///
/// Its disk may pause for a second or two, which is little beside the transfer of a large blob. To read the
/// registry in its place even for that long would bring hundreds of pieces into the cluster again. A holder that
/// has just been passed over gets no grace, because it is really slow.
pub(super) fn grace(node: &Node, request: &OutgoingRequest) -> Duration {
    let Scope { peer, object, .. } = request.scope;
    let has_grace = request.is_answered()
        && first_holder(node, object) == Some(peer)
        && !node.peers.lateness.was_just_passed_over(&peer, node.cx.now)
        && Rule::Grace.holds();
    let pieces = node.catalog.size(object).pieces().filter(|_| has_grace).unwrap_or(0);
    (GRACE_PER_PIECE * pieces).min(node.cx.config.deadline)
}

/// Returns the blob's first holder: the only peer that has all of it and has not been seen reading it, so that it
/// had the blob beforehand.
///
/// Every piece that the other nodes exchange came from this peer first, so its link limits all of them.
fn first_holder(node: &Node, object: Object) -> Option<Peer> {
    let pieces = node.catalog.size(object).pieces()?;
    let mut holders = node.directory.neighbours(object).iter().filter(|(peer, other)| {
        other.read_at.is_none() && other.have.len() == pieces && node.peers.usable(peer, node.cx.now)
    });
    let (first, _) = holders.next()?;
    if holders.next().is_none() && Rule::FirstHolder.holds() {
        Some(*first)
    } else {
        None
    }
}

fn is_to_first_holder(node: &Node, request: &OutgoingRequest) -> bool {
    request.urgency == Urgency::Demand
        && request.is_answered()
        && !request.is_ping
        && first_holder(node, request.scope.object) == Some(request.scope.peer)
}

fn spread_time(node: &Node, traffic: &Traffic, object: Object) -> Duration {
    let neighbours = node.directory.neighbours(object).iter();
    let readers = neighbours.filter(|(_, other)| other.read_at.is_some()).count();
    own_piece_time(node, traffic, object) * (SPREAD_PIECES + 2 * readers as u32)
}

/// Returns the position of this node in the member list, which decides how many `TURN`s it waits before a second
/// read.
fn turn(node: &Node) -> u32 {
    let members = node.peers.view().members().iter();
    members.take_while(|member| member.peer != node.peers.me).count() as u32
}
