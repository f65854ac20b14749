//! Keeps the cluster informed of what this node caches, and takes in what peers announce. A blob is withdrawn before it
//! is deleted.

use std::sync::Arc;
use std::time::Duration;

use crate::announcements::UpdateMode;
use crate::config::Config;
use crate::context::Timer;
use crate::grid::{GROUP, Object};
use crate::node::Node;
use crate::place::Place;
use crate::port::{Command, Failure};
use crate::protocol::{HolderUpdate, PieceAttestation, Report, Summary};
use crate::rules::Rule;
use crate::traffic::Traffic;
use crate::upload::Uploads;
use crate::view::{Peer, View};

/// How often the deletion of a blob that is being uploaded is tried, and for how many eviction notices.
const UNLINK_RETRY: Duration = Duration::from_secs(1);
const MAX_NOTICES: u32 = 6;

pub(super) fn restored(
    node: &mut Node,
    traffic: &mut Traffic,
    object: Object,
    size: Option<u64>,
    pieces: Vec<(u32, PieceAttestation)>,
    verified: bool,
) {
    let blob = traffic.track(node, object);
    blob.size.learn(size);
    if verified {
        blob.mark_verified();
    }
    for (piece, attestation) in pieces {
        let at = object.at(piece);
        // A download for peers could fail again and again, and would hide this copy from them. They ask once more.
        if traffic.downloads.is(at, |download| !download.has_readers()) {
            traffic.abandon(node, at);
        }
        let blob = node.catalog.entry(object);
        if traffic.downloads.get(at).is_none() && blob.insert(piece) {
            blob.attestations.attested(piece, attestation);
            plan_update(node, object, at.group(), UpdateMode::Add);
        }
    }
    node.announcements.plan_summary(&mut node.cx);
}

pub(super) fn lost(node: &mut Node, uploads: &mut Uploads, at: Place) {
    if node.catalog.has(at) {
        node.catalog.entry(at.object).remove(at.piece);
        for id in uploads.dequeue(at) {
            uploads.refuse(&mut node.cx, id, at);
        }
        plan_update(node, at.object, at.group(), UpdateMode::Replace);
        if node.catalog.get(at.object).have().is_empty() {
            node.announcements.plan_summary(&mut node.cx);
        }
    }
}

/// Reports a change of a group to the home node of the zone, or of the cluster if this node is the zone's.
pub(super) fn plan_update(node: &mut Node, object: Object, group: u32, mode: UpdateMode) {
    if mode == UpdateMode::Add && node.catalog.get(object).withdrawn.is_some() {
        return;
    }
    let homes = node.homes(object, group);
    if let Some(home) = [homes.zone, homes.all]
        .iter()
        .find_map(|ranks| node.peers.first_usable(ranks, node.cx.now))
    {
        node.announcements
            .plan_update(&mut node.cx, home, (object, group), mode);
    }
}

pub(super) fn send_updates(node: &mut Node, traffic: &Traffic, home: Peer) {
    let groups = node.announcements.take_updates(&mut node.cx, home);
    if !groups.is_empty() {
        traffic.report(node, home, groups);
    }
}

pub(super) fn view_changed(node: &mut Node, traffic: &mut Traffic, view: Arc<View>) {
    let Config { summary, rereport, .. } = node.cx.config;
    if node.peers.set_view(&node.cx, view) {
        node.tombstones.repeat_within(&mut node.cx, summary);
    }
    let jitter = rereport.mul_f64(node.cx.rng.f64());
    node.cx.set_timer(node.cx.now + jitter, Timer::HomesMoved);
    traffic.downloads.wake_all();
}

fn cached_groups(node: &Node, object: Object) -> Vec<u32> {
    node.catalog.get(object).have().groups().collect()
}

pub(super) fn report_to_new_homes(node: &mut Node) {
    for object in node.catalog.objects() {
        for group in cached_groups(node, object) {
            if node.directory.home_moved(&node.peers, object, group) {
                plan_update(node, object, group, UpdateMode::Add);
            }
        }
    }
}

/// Keeps waiting for a peer that says that its registry holds up the requested pieces.
fn extend_for_late_registry(node: &Node, traffic: &mut Traffic, peer: Peer) {
    let now = node.cx.now;
    traffic.requests.note_pause(&node.cx, peer);
    for request in traffic.requests.iter().filter(|request| request.has_late_registry(now)) {
        for at in request.places() {
            traffic.downloads.note_progress(at, now);
        }
    }
}

/// Handles a peer's report of the pieces that it holds or reads under a lease.
pub(super) fn reported(node: &mut Node, traffic: &mut Traffic, from: Peer, report: &Report) {
    let now = node.cx.now;
    if node.peers.health.quarantined(&from, now) {
        return;
    }
    node.peers.health.contacted_by(&from, now);
    node.peers.health.set_backlog(from, report.backlog, now);
    // An empty report says that the peer's registry has paused, so the requests to that peer get more time.
    if report.updates.is_empty() {
        extend_for_late_registry(node, traffic, from);
    }

    for update in &report.updates {
        let HolderUpdate { object, group, .. } = *update;
        // Reports are untrusted, so groups beyond the blob's end are ignored, and those of one peer are limited.
        let exists = !node.catalog.size(object).excludes(group.saturating_mul(GROUP));
        let adds = !update.have.is_empty() && node.catalog.has_room_for(object);
        if exists && node.directory.admit(from, object, group, adds) {
            traffic.track(node, object);
            // Leased pieces that have arrived show that the registry serves peers, even if it fails this node.
            credit_trial_leases(node, traffic, update);
            // A peer with new pieces was probably only waiting for them, so its penalty for sending nothing ends.
            if node.directory.apply(&node.cx, from, update) {
                node.peers.health.made_progress(&from, node.cx.config.deadline * 2, now);
            }
        }
    }
}

/// Allows more trial leases if a peer's report shows that pieces which were leased to peers have arrived. A node in
/// backoff grants trial leases to test whether the registry still serves other nodes, and such a report proves that
/// it does.
///
/// Call this before the report is applied to the directory, because that ends the leases which are counted here.
fn credit_trial_leases(node: &mut Node, traffic: &mut Traffic, update: &HolderUpdate) {
    let now = node.cx.now;
    let origin = node.catalog.origin(update.object);
    if node.registries.get(origin).has_failed(now) {
        let read = node
            .directory
            .live_leases(update.object, update.group, now)
            .and(update.have);
        // Each piece earns two leases, so that their number grows. With one, blobs of a single piece would be
        // leased one after the other.
        node.registries.entry(origin).add_trial_leases(2 * read.len());
        traffic.downloads.wake_all();
    }
}

pub(super) fn summarized(node: &mut Node, traffic: &mut Traffic, from: Peer, summary: &Summary) {
    let counts = node.peers.in_view(&from) && !node.peers.health.quarantined(&from, node.cx.now);
    if counts && node.directory.apply_summary(from, summary) {
        for &(object, seconds) in &summary.forgotten {
            add_tombstone(node, traffic, object, Duration::from_secs(seconds.into()));
        }
    }
}

pub(super) fn add_tombstone(node: &mut Node, traffic: &mut Traffic, object: Object, lasts: Duration) {
    if !node.tombstones.insert(object, lasts, node.cx.now) {
        return;
    }
    let copies = node
        .catalog
        .objects()
        .into_iter()
        .filter(|other| other.is_copy_of(&object.0));
    for object in copies.chain([object]) {
        for at in traffic.downloads.places(object, ..) {
            traffic.fail(node, at, Failure::Forgotten);
        }
        withdraw(node, object);
    }
    node.announcements.plan_summary(&mut node.cx);
    let pause = node.cx.config.summary;
    node.tombstones.repeat_within(&mut node.cx, pause);
}

/// Stops advertising a blob; it is served for the eviction notice, and then deleted.
pub(super) fn withdraw(node: &mut Node, object: Object) {
    if !node.catalog.contains(object) {
        return node.cx.emit(Command::Unlink { object });
    }
    let withdrawn @ None = &mut node.catalog.entry(object).withdrawn else {
        return;
    };
    *withdrawn = Some(node.cx.now);
    if Rule::Withdraw.holds() {
        for group in cached_groups(node, object) {
            plan_update(node, object, group, UpdateMode::Replace);
        }
    }
    node.announcements.plan_summary(&mut node.cx);
    node.cx
        .set_timer(node.cx.now + node.cx.config.eviction_notice, Timer::Unlink(object));
}

pub(super) fn unlink(node: &mut Node, traffic: &Traffic, object: Object) {
    // A node that leaves keeps its cache.
    let Some(since) = node.catalog.get(object).withdrawn.filter(|_| !traffic.uploads.draining) else {
        return;
    };
    let now = node.cx.now;
    if traffic.downloads.is_active(object) && !node.tombstones.has(object, now) {
        node.catalog.entry(object).withdrawn = None;
        node.announcements.plan_summary(&mut node.cx);
    } else if traffic.uploads.serves(object) && now.since(since) < node.cx.config.eviction_notice * MAX_NOTICES {
        node.cx.set_timer(now + UNLINK_RETRY, Timer::Unlink(object));
    } else {
        node.catalog.entry(object).clear();
        node.cx.emit(Command::Unlink { object });
    }
}

/// Withdraws everything at once: the process may end as soon as its uploads have.
pub(super) fn drain(node: &mut Node, traffic: &mut Traffic) {
    traffic.uploads.draining = true;
    for object in node.catalog.objects() {
        withdraw(node, object);
    }
    while let Some(home) = node.announcements.next_home() {
        send_updates(node, traffic, home);
    }
    node.announcements
        .send_summary(&mut node.cx, &node.catalog, &node.tombstones);
    traffic.uploads.report_drained(&mut node.cx);
}
