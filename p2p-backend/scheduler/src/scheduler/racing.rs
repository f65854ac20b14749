//! Starts a second read, which races a late peer. Also handles the losing side: if a peer reports that its second read
//! was much faster than this node, this node leaves the registry to its peers.

use super::{reading, rivals};
use crate::clock::TICK;
use crate::download::RegistryRead;
use crate::grid::Object;
use crate::node::Node;
use crate::place::Place;
use crate::port::{Command, ReadEnd, ReadRequest, RegistryReadId, Upstream};
use crate::readers::Readers;
use crate::registries::RegistryHealth;
use crate::rules::Rule;
use crate::second_read::{LATE, Rival};
use crate::traffic::Traffic;

/// Ends a lost race, and starts one if a peer has caused too much delay. The clock calls this at each tick.
pub(super) fn race_late_peer(node: &mut Node, traffic: &mut Traffic, readers: &Readers) {
    let now = node.cx.now;
    if traffic.second_reads.is_lost(now) {
        traffic.second_reads.stop(&mut node.cx);
    }
    // No peer is to blame for a pause of the registry, nor for the delay that was charged to it before the pause
    // was recognized.
    if traffic.requests.iter().any(|request| request.is_paused(now)) {
        traffic.second_reads.forgive();
    }
    let receivers = rivals::receivers(node, traffic);
    traffic.second_reads.advance(TICK, receivers);
    if let Some(rival) = rivals::find(node, traffic, receivers)
        && traffic.second_reads.is_due(rival.patience + traffic.clock.slack(), now)
        && Rule::Racing.holds()
    {
        start_second_read(node, traffic, readers, rival);
    }
}

/// Reads one piece from the registry while the late peer `rival` is still asked for it, to learn which is faster.
fn start_second_read(node: &mut Node, traffic: &mut Traffic, readers: &Readers, rival: Rival) {
    let at @ Place { object, piece } = rival.at;
    let now = node.cx.now;
    let Some((credential, origin)) = readers.credential_for(node, traffic, at) else {
        return;
    };

    // A race is useful only if a healthy registry could replace the peer. This node needs the same access as for a
    // lease, and a registry that ignores ranges would send the whole blob.
    let would_read_registry = traffic.downloads.is(at, |download| {
        download.read().is_none() && download.next_upstream(&node.cx.config) == Upstream::Registry
    });
    let may_read =
        node.cx.config.reads(origin) && readers.can_take_lease(node, traffic, at) && !node.is_unranged(object);
    let registry_has_trouble = node.is_in_backoff(object)
        || node.registries.get(origin).has_bad_route(now)
        || node.registries.get(origin).health(now) == RegistryHealth::Confirmed;
    if !would_read_registry || !may_read || registry_has_trouble {
        return;
    }

    let origin = origin.clone();
    let id = RegistryReadId(node.cx.next_id());
    traffic.second_reads.begin(id, rival, now);
    node.cx.emit(Command::Read(ReadRequest {
        reading: id,
        upstream: Upstream::Registry,
        object,
        size: node.catalog.size(object).any(),
        origin,
        credential,
        pieces: piece..piece + 1,
        offset: 0,
        all: false,
        authorizes: false,
    }));
}

pub(super) fn second_read_failed(node: &mut Node, traffic: &mut Traffic, end: ReadEnd) {
    let Some(rival) = traffic.second_reads.end(false, node.cx.now) else {
        return;
    };
    if let ReadEnd::RateLimited(wait) = end {
        node.registries
            .entry(node.catalog.origin(rival.at.object))
            .back_off(wait, node.cx.now);
    }
}

/// Gives up this node's reads of a registry, because a peer says that it has read the same registry much faster.
///
/// The peer may lie, so it is believed only if one of this node's reads of the blob has indeed been running for a
/// long time.
pub(super) fn concede_race(node: &mut Node, traffic: &mut Traffic, readers: &mut Readers, object: Object) {
    let now = node.cx.now;
    let of_registry = || traffic.reads.of_registries();
    let is_late = |read: &&RegistryRead| read.request.object == object && now.since(read.started) >= LATE;
    let Some(origin) = of_registry().find(is_late).map(|read| read.request.origin.clone()) else {
        return;
    };
    let slow: Vec<RegistryReadId> = of_registry()
        .filter(|read| read.request.origin == origin)
        .map(|read| read.request.reading)
        .collect();
    node.registries.entry(&origin).mark_slow_route(now);
    for id in slow {
        reading::give_up_read(node, traffic, readers, id);
    }
}
