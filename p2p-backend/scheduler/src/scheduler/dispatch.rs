//! Carries out the [`Plan`] for a download.

use super::sources::{Plan, UpstreamRead};
use super::{leasing, reading, requesting, slow_peers, sources};
use crate::context::Timer;
use crate::download::{BUSY_RETRY, Download, Mandate, RETRY};
use crate::node::Node;
use crate::place::Place;
use crate::port::{Command, Failure, Incident};
use crate::protocol::{RequestMode, Urgency};
use crate::readers::Readers;
use crate::rules::Rule;
use crate::time::Time;
use crate::traffic::Traffic;
use crate::view::Peer;

/// Gives a download a source, or lets it wait or fail.
pub(super) fn find_source(node: &mut Node, traffic: &mut Traffic, readers: &Readers, at: Place) {
    prepare(node, traffic, readers, at);
    if let Some(plan) = sources::plan(node, traffic, readers, at) {
        execute(node, traffic, readers, plan, at);
    }
}

/// Brings the state of a download up to date, and ends the download if nothing wants it.
fn prepare(node: &mut Node, traffic: &mut Traffic, readers: &Readers, at: Place) {
    let now = node.cx.now;
    if traffic.downloads.is(at, Download::is_unwanted) {
        traffic.abandon(node, at);
    }
    traffic.downloads.start(at, now);
    // Peers that were dropped as slow are asked again if the piece has no other source.
    slow_peers::recall_if_needed(node, traffic, readers, at);

    // All sources of this piece may be busy with pieces that a late registry holds up. Falling back to that
    // registry would not help.
    let has_waited = traffic
        .downloads
        .is(at, |download| now.since(download.progress.last) >= RETRY);
    let is_blob_held_up = || {
        traffic
            .requests
            .for_blob(at.object)
            .any(|request| request.has_late_registry(now))
    };
    if has_waited && is_blob_held_up() && Rule::HeldUp.holds() {
        traffic.downloads.note_progress(at, now);
    }

    // Without waiting peers no cycle can form, so the download may again wait for a peer at any depth.
    if !traffic.uploads.has_waiters(at) {
        traffic.downloads.update(at, Download::release_depth);
    }

    // While a caller waits for a piece, a bulk prefetch must keep to the ordinary windows.
    if traffic
        .downloads
        .is(at, |download| download.urgency() == Urgency::Demand)
    {
        node.bulk.note_demand(now);
    }
}

/// Carries out the plan for a download.
fn execute(node: &mut Node, traffic: &mut Traffic, readers: &Readers, plan: Plan, at: Place) {
    let soon = node.cx.now + BUSY_RETRY;
    match plan {
        Plan::Request(peer, mode) => {
            requesting::request(node, traffic, readers, at, peer, mode);
        }
        Plan::Read(read) => read_beside_search(node, traffic, readers, at, read),
        Plan::FallBack(read) => {
            node.cx.emit(Command::Count(Incident::RegistryFallback));
            if let Some(download) = traffic.downloads.get_mut(at) {
                // The mandate keeps a peer's later promise of the piece from cancelling this read.
                download.mandate.get_or_insert(Mandate::Fallback);
            }
            read_beside_search(node, traffic, readers, at, read);
        }
        Plan::Search(candidates) => search(node, traffic, readers, at, &candidates),
        // This node seems to be the blob's only reader, so it reads without waiting for the home node's lease.
        Plan::ReadSpeculatively(origin, credential, home) => {
            let id = requesting::request(node, traffic, readers, at, home, RequestMode::Home);
            if let Some(request) = id.and_then(|id| traffic.requests.get_mut(id)) {
                request.speculative = true;
            }
            reading::read(node, traffic, readers, at, origin, credential);
        }
        // A lease lets a waiting peer read the registry in place of this node.
        Plan::Lease | Plan::SeekCredential { is_overdue: false } => {
            leasing::lease_to_waiter(node, traffic, at);
            wait(node, traffic, at, soon);
        }
        // This node is in backoff, and spends one of its few leases that test whether the registry serves peers.
        Plan::LeaseOnTrial(origin) => {
            leasing::lease_to_waiter(node, traffic, at);
            node.registries.entry(&origin).take_trial_lease();
            wait(node, traffic, at, soon);
        }
        // Local readers have waited too long for a credential, and fail even if a peer takes the lease.
        Plan::SeekCredential { is_overdue: true } => {
            leasing::lease_to_waiter(node, traffic, at);
            if traffic.downloads.get(at).is_some() {
                traffic.fail(node, at, Failure::Refused);
            }
        }
        Plan::WaitForRegistry(until) => {
            // The download then counts as zero hops from the registry, so peers may wait for it here.
            traffic.downloads.update(at, Download::wait_for_registry);
            wait(node, traffic, at, until);
        }
        Plan::Wait(until) => wait(node, traffic, at, until),
        Plan::Fail(why) => traffic.fail(node, at, why),
    }
}

fn read_beside_search(node: &mut Node, traffic: &mut Traffic, readers: &Readers, at: Place, read: UpstreamRead) {
    let is_second_source = traffic.downloads.is(at, Download::wants_hedge);
    search(node, traffic, readers, at, &read.candidates);
    // A node that has just become a home node, and still awaits the reports of holders, does not read until the
    // candidates have answered. Otherwise a nearby registry would always be faster than they are, and pieces that
    // the cluster has would be read again.
    let has_lease = traffic.downloads.lessor(at).is_some();
    if read.candidates.is_empty() || is_second_source || has_lease || !node.peers.awaits_reports(&node.cx) {
        reading::read(node, traffic, readers, at, read.origin, read.credential);
    }
}

fn search(node: &mut Node, traffic: &mut Traffic, readers: &Readers, at: Place, candidates: &[Peer]) {
    for peer in candidates {
        requesting::request(node, traffic, readers, at, *peer, RequestMode::CachedOnly);
    }
}

/// Sets a timer to plan a download again at `until`, unless the download has ended.
fn wait(node: &mut Node, traffic: &mut Traffic, at: Place, until: Time) {
    if traffic.downloads.get(at).is_some() {
        traffic.downloads.update(at, Download::wait_for_peers);
        node.cx.retry_by(until, at.object);
    }
}

/// Wakes a download without progress, which then falls back to the registry.
pub(super) fn check_progress(node: &mut Node, traffic: &mut Traffic, at: Place) {
    let Some(download) = traffic.downloads.get(at) else {
        return;
    };
    let now = node.cx.now;
    let limit = node.fallback_after();
    let deadline = download.progress.deadline(limit, now);
    if now < deadline {
        return node.cx.set_timer(deadline, Timer::Download(at));
    }
    traffic.downloads.wake(at.object);
    node.cx.set_timer(now + limit, Timer::Download(at));
}
