//! Chooses the source of a piece: a known holder, else its home node, else the upstream mirrors (`[[mirror]]` entries)
//! and the registry.
//!
//! Bytes of an untrusted upstream mirror cannot be passed to peers, so each node asks such a mirror itself, before it
//! asks the home node.

use std::time::Duration;

use super::{leasing, widening};
use crate::directory::WAITING_COST;
use crate::download::{Accepts, BUSY_RETRY, Backoff, Download, Mandate, Provenance, RETRY};
use crate::grid::Object;
use crate::node::Node;
use crate::place::Place;
use crate::port::{Credential, Failure};
use crate::protocol::{Origin, RequestMode, Urgency};
use crate::readers::Readers;
use crate::registries::{Registry, RegistryHealth, UNRANGED_TIMEOUT_FACTOR};
use crate::rules::Rule;
use crate::time::Time;
use crate::traffic::Traffic;
use crate::view::{Homes, Peer};

/// A home node asks up to this many peers for a replica (a cached copy that was not reported to it).
const REPLICA_CANDIDATES: usize = 4;
/// A node that reads in place of the home node asks more peers, because no holder has reported to it.
const TAKEOVER_CANDIDATES: usize = 32;
/// Peers may ask this node as the home node while it takes another node for the home.
/// After this many `Busy` replies from that other node, this node acts as the home itself.
const BUSY_UNTIL_STAND_IN: u32 = 2;
/// The next home node in rank is asked after this many `Busy` replies from the current one, once half of
/// `config.deadline` has passed.
const BUSY_UNTIL_NEXT_HOME: u32 = 8;
/// The next home node in rank is also asked after this many `Busy` replies that name no holder.
/// Requests are repeated every 125 ms, so this takes about two seconds.
const REFUSALS_UNTIL_NEXT_HOME: u32 = 16;
/// A prefetch waits this many times longer than a demand download before it falls back to the registry.
/// Home nodes take turns to prefetch, so long waits for them are normal.
const PREFETCH_FALLBACK_FACTOR: u32 = 5;
/// A backoff that only peers have reported delays a download for at most this long.
const REPORTED_BACKOFF_TTL: Duration = Duration::from_secs(10);

/// The next action for a download.
#[derive(Debug)]
pub(super) enum Plan {
    /// The peer is asked for the piece.
    Request(Peer, RequestMode),
    /// The next upstream mirror or the registry is read, and any peers in `candidates` are asked for cached copies
    /// meanwhile.
    Read(UpstreamRead),
    /// The next upstream mirror or the registry is read because peers have made no progress.
    FallBack(UpstreamRead),
    /// These peers are asked for cached copies before an upstream mirror or the registry is read.
    Search(Vec<Peer>),
    /// The registry is read, and the home node is asked meanwhile whether the piece has other readers.
    ReadSpeculatively(Origin, Credential, Peer),
    /// A waiting peer reads the piece, because this node has a bad route to the registry.
    Lease,
    /// This node is in backoff, so it leases the piece to a waiting peer to find out whether the registry still serves
    /// other nodes.
    LeaseOnTrial(Origin),
    /// This node has no credential, so it leases the piece to a waiting peer that has one, if there is such a peer.
    ///
    /// If `is_overdue` is set, this node's own readers have waited too long, and get an error whether or not a peer
    /// takes the lease.
    SeekCredential {
        is_overdue: bool,
    },
    /// The download waits for the end of a backoff, or for the turn of its prefetch.
    WaitForRegistry(Time),
    /// The download waits until a peer may be asked.
    Wait(Time),
    Fail(Failure),
}

impl Plan {
    /// Whether the plan leaves the download waiting without a source.
    fn is_wait(&self) -> bool {
        matches!(
            self,
            Self::Wait(_) | Self::WaitForRegistry(_) | Self::SeekCredential { is_overdue: false }
        )
    }
}

#[derive(Debug)]
pub(super) struct UpstreamRead {
    pub(super) origin: Origin,
    pub(super) credential: Credential,
    /// The peers that may have a cached copy of the piece.
    pub(super) candidates: Vec<Peer>,
}

#[derive(Debug, PartialEq, Eq)]
enum HomeLookup {
    Peer(Peer),
    ThisNode,
    NotBefore(Time),
}

/// Decides what is to be done for a download. It returns `None` if the download has ended, or if it wants a second
/// source and there is none.
///
/// Planning emits no command and changes no download. It changes `node` only for cached rankings and for random
/// choices.
pub(super) fn plan(node: &mut Node, traffic: &Traffic, readers: &Readers, at: Place) -> Option<Plan> {
    let now = node.cx.now;
    let object = at.object;
    let download = traffic.downloads.get(at)?;
    let is_relayed = download.mandate == Some(Mandate::Relayed);
    let asks_mirror =
        Provenance::of(download.next_upstream(&node.cx.config), &node.cx.config) == Provenance::UntrustedMirror;
    let takes_any_peer = download.accepts() == Accepts::AnyPeer;
    let not_before = download.attempts.not_before;
    let wants_second_source = download.wants_hedge();
    // The only second source for a late read is a peer that holds the piece.
    if wants_second_source && download.read().is_some() {
        let holder = best_holder(node, traffic, at)?;
        return takes_any_peer.then_some(Plan::Request(holder, RequestMode::Holder));
    }

    // A lease obliges this node to read the piece in place of its home node.
    let has_lease = download.lease_from().is_some() && !passes_lease_on(node, traffic, readers, at);
    let must_read = download.accepts() == Accepts::RegistryOnly || traffic.uploads.is_alone(node, object) || has_lease;
    // A download that seeks a second source never counts as overdue, because its first request is still open and
    // has timeouts of its own.
    let is_overdue = !wants_second_source && is_overdue(node, object, download);
    if must_read {
        // These peers may have copies that the home node has not heard of, and are asked beside the read.
        let candidates = candidates_under_lease(node, traffic, at);
        let plan = plan_read(node, traffic, readers, at, candidates)?;
        return Some(if is_overdue {
            mark_fallback(node, at, plan)
        } else {
            plan
        });
    }

    // A node runs only one fallback read at a time. All nodes may be overdue at the same moment, and would
    // otherwise flood the registry.
    if is_overdue && traffic.reads.fallbacks() == 0 {
        let plan = plan_takeover(node, traffic, readers, at)?;
        if !plan.is_wait() {
            return Some(mark_fallback(node, at, plan));
        }
    }

    // The registry has ignored a range, and is already sending the whole blob to this node.
    if node.catalog.get(object).registry.spooled_until > now {
        return plan_read(node, traffic, readers, at, Vec::new());
    }
    if not_before > now {
        return Some(Plan::Wait(not_before));
    }

    if takes_any_peer && let Some(holder) = best_holder(node, traffic, at) {
        return Some(Plan::Request(holder, RequestMode::Holder));
    }

    // Two cases bypass the home node. Each node reads an untrusted mirror itself, because those bytes cannot be
    // shared. A relayed request comes from a node for which peers may be waiting, so it must not wait for them.
    if asks_mirror || is_relayed {
        let candidates = if is_relayed {
            replica_candidates(node, traffic, at)
        } else {
            Vec::new()
        };
        return plan_read(node, traffic, readers, at, candidates);
    }
    if wants_second_source {
        return plan_hedge(node, traffic, readers, at);
    }

    // Home nodes are unknown until the first member list arrives, so a starting node waits briefly for it.
    if let Some(deadline) = node.peers.view_deadline(&node.cx) {
        return if now < deadline {
            Some(Plan::Wait(deadline))
        } else {
            plan_read(node, traffic, readers, at, Vec::new())
        };
    }
    plan_without_holder(node, traffic, readers, at)
}

/// Plans the download of a piece of which no holder can be asked now. The home node, which may be this node,
/// supplies the piece.
fn plan_without_holder(node: &mut Node, traffic: &Traffic, readers: &Readers, at: Place) -> Option<Plan> {
    // A node that hands its lease on to a peer acts as the home, because the real home node is waiting for it.
    let passes_lease_on = passes_lease_on(node, traffic, readers, at);
    let home = if passes_lease_on {
        HomeLookup::ThisNode
    } else {
        find_home(node, traffic, at)?
    };
    let download = traffic.downloads.get(at)?;
    let takes_any_peer = download.accepts() == Accepts::AnyPeer;
    // If the registry has refused all local readers and no holder is in sight, waiting would only stall them.
    let has_no_home = home == HomeLookup::ThisNode || download.attempts.home_refusals > 0;
    if has_no_home
        && !passes_lease_on
        && readers.are_readers_refused(node, traffic, at)
        && holder_available_at(node, traffic, at).is_none()
    {
        return plan_refused(node, traffic, readers, at);
    }
    match home {
        HomeLookup::Peer(home) => return plan_home_request(node, traffic, readers, at, home),
        HomeLookup::NotBefore(until) => return Some(Plan::Wait(until)),
        HomeLookup::ThisNode if !takes_any_peer => return plan_read(node, traffic, readers, at, Vec::new()),
        HomeLookup::ThisNode => {}
    }

    // This node is the home. It waits for a busy holder rather than read the piece a second time.
    if let Some(until) = holder_available_at(node, traffic, at) {
        Some(Plan::Wait(until))
    } else if passes_lease_on {
        plan_read(node, traffic, readers, at, Vec::new())
    } else if node.is_first_home(at) {
        // Peers that may have an unreported copy are asked along with the read.
        let candidates = replica_candidates(node, traffic, at);
        plan_read(node, traffic, readers, at, candidates)
    } else {
        // Holders report to the first home node only, so a substitute searches for copies before it reads.
        plan_takeover(node, traffic, readers, at)
    }
}

/// Whether this node has a lease for a piece but leaves the read to a peer, because it lacks a credential or has
/// leased the piece on already.
///
/// This happens to the home node of a zone, which gets the lease from the cluster's home node.
fn passes_lease_on(node: &Node, traffic: &Traffic, readers: &Readers, at: Place) -> bool {
    traffic.downloads.lessor(at).is_some()
        && (node.directory.is_leased(at, node.cx.now) || readers.credential_for(node, traffic, at).is_none())
}

/// Whether a download has been without progress for so long that it falls back to the registry.
fn is_overdue(node: &Node, object: Object, download: &Download) -> bool {
    let factor = match download.urgency() {
        _ if node.awaits_unranged_read(object) => UNRANGED_TIMEOUT_FACTOR,
        Urgency::Prefetch => PREFETCH_FALLBACK_FACTOR,
        Urgency::Demand => 1,
    };
    download
        .progress
        .is_overdue(node.fallback_after() * factor, node.cx.now)
}

/// Marks the read of an overdue download as a fallback, unless reading is this node's task anyway: it has no peers,
/// or is the first home node.
fn mark_fallback(node: &mut Node, at: Place, plan: Plan) -> Plan {
    match plan {
        Plan::Read(read) if !node.peers.is_empty() && !node.is_first_home(at) => Plan::FallBack(read),
        plan => plan,
    }
}

/// Plans a download for which the registry has refused the credentials of all local readers.
///
/// The piece may still come from a peer's cache, or be read with another credential. That bypasses no access check:
/// a reader gets bytes only if it was granted access, as it may have been before the refusal. If there is no such
/// source, the readers fail at once, so that their callers can try elsewhere.
fn plan_refused(node: &mut Node, traffic: &Traffic, readers: &Readers, at: Place) -> Option<Plan> {
    let plan = plan_takeover(node, traffic, readers, at)?;
    Some(if plan.is_wait() && !readers.can_be_read(node, traffic, at) {
        Plan::Fail(Failure::Refused)
    } else {
        plan
    })
}

/// Plans a download that wants a second source because its first is late, and that has no holder left to ask.
///
/// The registry is read only if this node is the home node and its search for cached copies is late. In other cases
/// the late peer has probably read the piece already, and it would leave the registry twice.
fn plan_hedge(node: &mut Node, traffic: &Traffic, readers: &Readers, at: Place) -> Option<Plan> {
    let is_home = node.is_first_home(at);
    let homes = node.homes(at.object, at.group());
    let download = traffic.downloads.get(at)?;
    if is_home && traffic.is_searching(download) {
        // A new home node goes on waiting for its search. Late answers are usual there, because its first
        // request to each peer needs a handshake.
        let is_new = node.peers.awaits_reports(&node.cx);
        // If the registry ignores ranges, a read would bring the whole blob again. The keeper, the one node
        // that reads such a blob, is asked instead when the search has ended.
        let has_keeper = node.is_unranged(at.object) && node.keeper(at.object).is_some();
        return if is_new || has_keeper || node.directory.is_leased(at, node.cx.now) {
            None
        } else {
            plan_read(node, traffic, readers, at, Vec::new())
        };
    }
    // If the request to a holder has stalled, that holder may itself be waiting in vain. The home node is
    // then asked too, because it knows other holders.
    let first = traffic.requests.of(*download.sources().first()?)?;
    let home = node.peers.first_usable(&homes.zone, node.cx.now)?;
    let is_doubted = first.scope.mode == RequestMode::Holder && first.is_stalled(&node.cx);
    (is_doubted && traffic.is_untried(node, download, &home)).then_some(Plan::Request(home, RequestMode::NoReferral))
}

/// Plans a read in place of the home node. Peers are first asked for a cached copy, so that the registry is read
/// only if no peer has one.
fn plan_takeover(node: &mut Node, traffic: &Traffic, readers: &Readers, at: Place) -> Option<Plan> {
    let homes = node.homes(at.object, at.group());
    let download = traffic.downloads.get(at)?;
    let mut candidates = Vec::new();
    if !download.attempts.searched_for_replicas && !node.peers.is_empty() {
        let neighbours = node.directory.neighbours(at.object).iter().map(|(peer, _)| *peer);
        for peer in node.directory.holders(at).copied().chain(homes.all).chain(neighbours) {
            // A peer that waits here for the piece cannot have it.
            let waits = traffic.uploads.is_waiting(peer, at);
            // A busy peer still answers a request for a cached copy, so being busy does not exclude a peer.
            let has_failed =
                matches!(download.attempts.backoff(&peer), Some(Backoff::Failed(until)) if until > node.cx.now);
            let suits = peer != node.peers.me
                && !has_failed
                && node.peers.health.is_reachable(&peer, node.cx.now)
                && !node.peers.lateness.is_passed_over(&peer, node.cx.now);
            if !waits && suits && !candidates.contains(&peer) {
                candidates.push(peer);
            }
        }
        candidates.truncate(TAKEOVER_CANDIDATES);
    }

    if candidates.is_empty() {
        plan_read(node, traffic, readers, at, candidates)
    } else {
        Some(Plan::Search(candidates))
    }
}

/// Plans a request to the home node. A node that alone reads the blob expects a lease in reply, so it starts to
/// read the registry at the same time.
fn plan_home_request(node: &mut Node, traffic: &Traffic, readers: &Readers, at: Place, home: Peer) -> Option<Plan> {
    let download = traffic.downloads.get(at)?;
    let now = node.cx.now;
    // A node whose own reads of this piece have failed also uses `NoReferral`, so that the home node supplies
    // the data instead of offering a lease.
    if download.refuses_referrals() || download.attempts.registry_failures > 0 {
        return Some(Plan::Request(home, RequestMode::NoReferral));
    }

    let is_sole_reader =
        node.sole_reader.is_confirmed(node.catalog.origin(at.object), now) && node.is_sole_reader(at.object);
    let is_new = download.received.bytes == 0 && download.sources().is_empty();
    // A `Rule` always holds, except in the simulator's mutation test.
    let may_speculate = (is_sole_reader || !Rule::Company.holds())
        && is_new
        && download.urgency() == Urgency::Demand
        && !download.for_peers
        // On busy processors, the whole group would have arrived before the home node could object.
        && !node.cx.timing.is_crowded(now)
        // A bulk transfer does not read before the home node has answered, because home nodes limit the number of
        // such reads in the cluster.
        && !node.bulk.may_exceed_windows(at.object, now)
        // This node must be idle. The home node gives no lease to a busy node but reads the piece itself, so the
        // piece would be read twice.
        && leasing::stated_backlog(node, traffic, at.object, RequestMode::Home) == 0
        && !node.is_unranged(at.object)
        && readers.can_take_lease(node, traffic, at);
    if may_speculate && let Plan::Read(read) = plan_read(node, traffic, readers, at, Vec::new())? {
        return Some(Plan::ReadSpeculatively(read.origin, read.credential, home));
    }
    Some(Plan::Request(home, RequestMode::Home))
}

/// Decides with which credential an upstream mirror or the registry is read, and whether the read may begin now.
fn plan_read(node: &mut Node, traffic: &Traffic, readers: &Readers, at: Place, candidates: Vec<Peer>) -> Option<Plan> {
    let download = traffic.downloads.get(at)?;
    let now = node.cx.now;
    let (credential, origin) = readers.credential_for(node, traffic, at).unzip();
    let origin = origin.unwrap_or(node.catalog.origin(at.object)).clone();
    if !node.cx.config.reads(&origin) {
        return Some(Plan::Fail(Failure::Refused));
    }

    let provenance = Provenance::of(download.next_upstream(&node.cx.config), &node.cx.config);
    if !provenance.is_trusted() && node.catalog.size(at.object).known().is_none() {
        // An untrusted mirror is not believed about the blob's size, so the read waits until the size is known.
        // The reader's authorization check will bring it, and wake the download.
        return Some(Plan::Wait(now + RETRY));
    } else if let Some(credential) = credential.filter(|_| provenance != Provenance::Registry) {
        // The next upstream is a mirror, to which the registry's backoffs and budget do not apply.
        return Some(Plan::Read(UpstreamRead {
            origin,
            credential,
            candidates,
        }));
    }

    // A lease lets a waiting peer read the registry in place of this node.
    if node.registries.get(&origin).has_bad_route(now) && leasing::can_leave_to_waiter(traffic, at) {
        return Some(Plan::Lease);
    }
    // This node's backoff may have a cause that concerns no other node, such as a rate limit for its IP address or
    // a broken proxy. So a waiting peer gets a lease to try the registry meanwhile.
    let has_trial_lease = node.registries.get(&origin).has_trial_lease(now) && download.urgency() == Urgency::Demand;
    if has_trial_lease && leasing::can_leave_to_waiter(traffic, at) {
        return Some(Plan::LeaseOnTrial(origin));
    }

    // A backoff that only one peer reports may concern that peer alone, so it delays neither a first home node nor
    // a lease holder.
    let is_unaffected = node.registries.get(&origin).health(now) == RegistryHealth::Reported
        && (node.is_first_home(at) || traffic.downloads.lessor(at).is_some());
    let is_overdue = download
        .progress
        .is_overdue(node.cx.config.registry_fallback_after, now);
    // Backoffs that peers report are only hints, so after a while only this node's own backoff counts.
    let backoff = if !is_unaffected && download.progress.elapsed(now) < REPORTED_BACKOFF_TTL {
        Registry::any_backoff
    } else {
        Registry::backoff
    };
    let paused_until = node.catalog.get(at.object).registry.paused_until;
    let mut wait = backoff(node.registries.get(&origin), now).max(Some(paused_until).filter(|until| *until > now));
    if wait.is_none() && download.urgency() == Urgency::Prefetch && Rule::Budget.holds() {
        wait = prefetch_wait(node, traffic, at.object);
    }
    if let Some(until) = wait {
        return Some(Plan::WaitForRegistry(until));
    }

    match (credential, candidates.first()) {
        (Some(credential), _) => Some(Plan::Read(UpstreamRead {
            origin,
            credential,
            candidates,
        })),
        // Without a credential, the piece can only come from a peer's cache or from a peer that has one.
        (None, Some(peer)) => Some(Plan::Request(*peer, RequestMode::CachedOnly)),
        (None, None) => Some(Plan::SeekCredential { is_overdue }),
    }
}

/// Asks the prefetch budget for a read. Returns until when the read must wait, or `None` if it may begin.
fn prefetch_wait(node: &mut Node, traffic: &Traffic, object: Object) -> Option<Time> {
    let now = node.cx.now;
    let homes = node.prefetching_homes(object);
    if node.is_bulk(object) && !node.bulk.limits(Urgency::Prefetch, now).prefetch_reads {
        node.registries.prefetch.rate_limited_until(now)
    } else {
        node.registries
            .prefetch
            .acquire(&mut node.cx, homes, traffic.reads.prefetching())
    }
}

/// Returns the least loaded holder, if one is idle enough; ties are broken at random.
fn best_holder(node: &mut Node, traffic: &Traffic, at: Place) -> Option<Peer> {
    // Only a zone's home node asks holders in other zones, so that a piece crosses the boundary about once.
    let crosses_zones = node.is_zone_home(at);
    let download = traffic.downloads.get(at)?;
    let is_near = |peer: &Peer| node.peers.view().are_near(&node.peers.me, peer);
    let mut best: Option<(u32, u32, Peer)> = None;
    let neighbours = node.directory.neighbours(at.object).iter();

    // A peer that is still downloading the piece counts too, at a higher cost. It is of no use as a second source,
    // and a request relayed by another node must not wait for it, because it may be waiting for that node.
    let waits = download.mandate != Some(Mandate::Relayed) && !download.wants_hedge();
    for (peer, other) in
        neighbours.filter(|(_, other)| other.have.has(at.piece) || (waits && other.coming.has(at.piece)))
    {
        let load = node.peers.health.load(peer, node.cx.now);
        let cost = load.saturating_add(if other.have.has(at.piece) { 0 } else { WAITING_COST });
        if load < node.cx.config.backlog
            && (crosses_zones || is_near(peer))
            && best.is_none_or(|best| cost <= best.0)
            && traffic.may_request(node, download, peer)
            && (other.have.has(at.piece) || !widening::lacks_connection(node, traffic, at.object, *peer))
        {
            best = best.into_iter().chain([(cost, node.cx.rng.u32(..), *peer)]).min();
        }
    }
    if let Some((.., peer)) = best {
        return Some(peer);
    }

    // Otherwise a holder that has reported to this node as its home is taken, whatever its load.
    let suits = |peer: &&Peer| traffic.may_request(node, download, peer) && (crosses_zones || is_near(peer));
    let listed = *node.directory.listed_holders(at).find(suits)?;
    node.directory
        .neighbours_mut(at.object)
        .entry(&node.cx, listed)
        .have
        .insert(at.piece);
    Some(listed)
}

/// Returns when a busy holder or a lease holder can next be asked for a piece, or `None` if there is neither.
///
/// A home node waits until then, so that the piece is not read from the registry a second time.
fn holder_available_at(node: &mut Node, traffic: &Traffic, at: Place) -> Option<Time> {
    let soon = node.cx.now + BUSY_RETRY;
    let leased = node
        .directory
        .live_leases(at.object, at.group(), node.cx.now)
        .has(at.piece);
    let download = traffic.downloads.get(at)?;
    let available_at = |peer: &Peer| match download.attempts.backoff(peer) {
        None => Some(soon),
        Some(Backoff::Busy(until)) => Some(until.max(soon)),
        Some(Backoff::Failed(_)) => None,
    };
    let holders = node.directory.holders(at).filter(|peer| node.usable(peer));
    holders.filter_map(available_at).chain(leased.then_some(soon)).min()
}

/// Finds the node that is to be asked as the home of a piece. Returns `None` if the download has ended.
fn find_home(node: &mut Node, traffic: &Traffic, at: Place) -> Option<HomeLookup> {
    let now = node.cx.now;
    // If the registry ignores ranges, only one node, the keeper, reads the blob, and the other home nodes ask it.
    // For such a blob, a `keeper` of `None` means this node.
    let is_unranged = node.is_unranged(at.object);
    let keeper = is_unranged.then(|| node.keeper(at.object)).flatten();

    // Peers may ask this node as the home node while the home node in its own view keeps answering `Busy`.
    // Their member list is as likely to be right as this node's, so it then acts as the home itself.
    let download = traffic.downloads.get(at)?;
    let stands_in = download.attempts.home_busy >= BUSY_UNTIL_STAND_IN
        && download.progress.elapsed(now) >= node.cx.timing.message_slack(now)
        && traffic.stands_in(node, at);
    if stands_in || (is_unranged && keeper.is_none()) {
        return Some(HomeLookup::ThisNode);
    }

    let homes = node.homes(at.object, at.group());
    Some(match (ranked_home(node, traffic, at, download, &homes), keeper) {
        (HomeLookup::ThisNode, Some(keeper)) if traffic.is_untried(node, download, &keeper) => HomeLookup::Peer(keeper),
        (HomeLookup::ThisNode, Some(keeper)) => {
            let until = download.attempts.backoff_end(&keeper, now);
            HomeLookup::NotBefore(until.unwrap_or(now + RETRY / 4))
        }
        (lookup, _) => lookup,
    })
}

/// Returns the highest-ranked home node that a download can use, or the time until which that node is busy.
fn ranked_home(node: &Node, traffic: &Traffic, at: Place, download: &Download, homes: &Homes) -> HomeLookup {
    let now = node.cx.now;
    let me = node.peers.me;
    // A busy home node is skipped only after many `Busy` replies, because the next one in rank would read the
    // same pieces from the registry again.
    let skips_busy = download.attempts.home_busy >= BUSY_UNTIL_NEXT_HOME
        && download.progress.elapsed(now) >= node.cx.adaptive_timeout(node.cx.config.deadline / 2);
    let skips_busy = skips_busy || download.attempts.home_refusals >= REFUSALS_UNTIL_NEXT_HOME;
    // The zone's home nodes come before the cluster's. In each ranking, only those above this node are asked.
    let above = [&homes.zone, &homes.all]
        .into_iter()
        .flat_map(|ranks| ranks.iter().take_while(|peer| **peer != me));
    for peer in above.filter(|peer| node.usable(peer)) {
        match download.attempts.backoff(peer) {
            Some(Backoff::Busy(_)) if skips_busy => {}
            _ if traffic.is_untried(node, download, peer) => return HomeLookup::Peer(*peer),
            Some(Backoff::Busy(until)) if until > now && Rule::Busy.holds() => return HomeLookup::NotBefore(until),
            _ => {}
        }
    }
    if homes.all.contains(&me) {
        return HomeLookup::ThisNode;
    }
    // All ranked home nodes are unreachable, as in a partition, so the nodes that remain are ranked among
    // themselves.
    let rest = node
        .peers
        .view()
        .homes_among(&at.object, at.group(), |peer| *peer == me || node.usable(peer));
    let mut above = rest.into_iter().take_while(|peer| *peer != me);
    above
        .find(|peer| traffic.is_untried(node, download, peer))
        .map_or(HomeLookup::ThisNode, HomeLookup::Peer)
}

/// Returns the peers that this node asks for cached copies while it reads a piece under a lease.
///
/// It asks only if the lease came from a new member or from a substitute for a slow home node, because holders may
/// not have reported to those.
fn candidates_under_lease(node: &mut Node, traffic: &Traffic, at: Place) -> Vec<Peer> {
    let unsearched = traffic
        .downloads
        .get(at)
        .filter(|download| !download.attempts.searched_for_replicas && download.accepts() == Accepts::AnyPeer);
    let Some(lessor) = unsearched.and_then(Download::lease_from) else {
        return Vec::new();
    };
    if !node.peers.is_recent(&lessor, node.cx.now) && !node.passes_home_over(at) {
        return Vec::new();
    }
    replica_candidates(node, traffic, at)
        .into_iter()
        .filter(|peer| *peer != lessor)
        .collect()
}

/// Returns the peers that may hold a piece without having reported it.
///
/// These are other home nodes, the peers that hold the most pieces of the blob, and peers whose broadcast summaries
/// list the blob as cached.
fn replica_candidates(node: &mut Node, traffic: &Traffic, at: Place) -> Vec<Peer> {
    let mut found = Vec::new();
    // All holders have reported to a long-standing home node, so it searches only if a summary lists the blob.
    if node.is_settled_home(at) && node.directory.claimants(at.object).next().is_none() {
        return found;
    }

    let ranked = node.homes(at.object, at.group()).all;
    let homes = ranked.into_iter().take(REPLICA_CANDIDATES - 1);
    let largest = node.directory.neighbours(at.object).largest().take(REPLICA_CANDIDATES);

    for peer in homes.chain(largest).chain(node.directory.claimants(at.object)) {
        // A peer that waits here for the piece cannot have it.
        let waits = traffic.uploads.is_waiting(peer, at);
        let suits = |download: &Download| traffic.may_request(node, download, &peer);
        if !waits && !found.contains(&peer) && traffic.downloads.is(at, suits) {
            found.push(peer);
        }
    }
    found.truncate(REPLICA_CANDIDATES);
    found
}
