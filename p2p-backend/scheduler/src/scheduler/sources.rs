//! Chooses the source of a piece: a known holder, else its home node, else the upstream mirrors (`[[mirror]]` entries)
//! and the registry.
//!
//! Bytes of an untrusted upstream mirror cannot be passed to peers, so each node asks such a mirror itself, before it
//! asks the home node.

use std::collections::BTreeSet;
use std::time::Duration;

use super::requesting::PeerAnswer;
use crate::context::Timer;
use crate::directory::WAITING_COST;
use crate::download::{Accepts, BUSY_RETRY, Backoff, Download, Mandate, Provenance, RETRY, Source};
use crate::grid::Object;
use crate::place::Place;
use crate::port::{Command, Credential, Failure, Incident};
use crate::protocol::{Origin, RequestMode, Urgency};
use crate::registries::{Registry, RegistryHealth, UNRANGED_TIMEOUT_FACTOR};
use crate::rules::Rule;
use crate::scheduler::Scheduler;
use crate::sole_reader::RECENT;
use crate::time::Time;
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
enum Plan {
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

#[derive(Debug)]
struct UpstreamRead {
    origin: Origin,
    credential: Credential,
    /// The peers that may have a cached copy of the piece.
    candidates: Vec<Peer>,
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

#[derive(Debug, PartialEq, Eq)]
enum HomeLookup {
    Peer(Peer),
    ThisNode,
    NotBefore(Time),
}

impl Scheduler {
    /// Gives a download a source, or lets it wait or fail.
    pub(super) fn find_source(&mut self, at: Place) {
        self.prepare(at);
        if let Some(plan) = self.plan(at) {
            self.execute(plan, at);
        }
    }

    /// Brings the state of a download up to date, and ends the download if nothing wants it.
    fn prepare(&mut self, at: Place) {
        let now = self.cx.now;
        if self.downloads.is(at, Download::is_unwanted) {
            self.abandon(at);
        }
        self.downloads.start(at, now);
        // Peers that were dropped as slow are asked again if the piece has no other source.
        self.recall_if_needed(at);

        // All sources of this piece may be busy with pieces that a late registry holds up. Falling back to that
        // registry would not help.
        let has_waited = self
            .downloads
            .is(at, |download| now.since(download.progress.last) >= RETRY);
        let is_blob_held_up = || {
            self.requests
                .for_blob(at.object)
                .any(|request| request.has_late_registry(now))
        };
        if has_waited && is_blob_held_up() && Rule::HeldUp.holds() {
            self.downloads.note_progress(at, now);
        }

        // Without waiting peers no cycle can form, so the download may again wait for a peer at any depth.
        if !self.uploads.has_waiters(at) {
            self.downloads.update(at, Download::release_depth);
        }

        // While a caller waits for a piece, a bulk prefetch must keep to the ordinary windows.
        if self.downloads.is(at, |download| download.urgency() == Urgency::Demand) {
            self.bulk.note_demand(now);
        }
    }

    /// Carries out the plan for a download.
    fn execute(&mut self, plan: Plan, at: Place) {
        let soon = self.cx.now + BUSY_RETRY;
        match plan {
            Plan::Request(peer, mode) => self.request(at, peer, mode, PeerAnswer::Awaited),
            Plan::Read(read) => self.read_beside_search(at, read),
            Plan::FallBack(read) => {
                self.cx.emit(Command::Count(Incident::RegistryFallback));
                if let Some(download) = self.downloads.get_mut(at) {
                    // The mandate keeps a peer's later promise of the piece from cancelling this read.
                    download.mandate.get_or_insert(Mandate::Fallback);
                }
                self.read_beside_search(at, read);
            }
            Plan::Search(candidates) => self.search(at, &candidates),
            // This node seems to be the blob's only reader, so it reads without waiting for the home node's lease.
            Plan::ReadSpeculatively(origin, credential, home) => {
                self.request(at, home, RequestMode::Home, PeerAnswer::NotAwaited);
                self.read(at, origin, credential);
            }
            // A lease lets a waiting peer read the registry in place of this node.
            Plan::Lease | Plan::SeekCredential { is_overdue: false } => {
                self.lease_to_waiter(at);
                self.wait(at, soon);
            }
            // This node is in backoff, and spends one of its few leases that test whether the registry serves peers.
            Plan::LeaseOnTrial(origin) => {
                self.lease_to_waiter(at);
                self.registries.entry(&origin).take_trial_lease();
                self.wait(at, soon);
            }
            // Local readers have waited too long for a credential, and fail even if a peer takes the lease.
            Plan::SeekCredential { is_overdue: true } => {
                self.lease_to_waiter(at);
                if self.downloads.get(at).is_some() {
                    self.fail(at, Failure::Refused);
                }
            }
            Plan::WaitForRegistry(until) => {
                // The download then counts as zero hops from the registry, so peers may wait for it here.
                self.downloads.update(at, Download::wait_for_registry);
                self.wait(at, until);
            }
            Plan::Wait(until) => self.wait(at, until),
            Plan::Fail(why) => self.fail(at, why),
        }
    }

    fn read_beside_search(&mut self, at: Place, read: UpstreamRead) {
        let is_second_source = self.downloads.is(at, Download::wants_hedge);
        self.search(at, &read.candidates);
        // A node that has just become a home node, and still awaits the reports of holders, does not read until the
        // candidates have answered. Otherwise a nearby registry would always be faster than they are, and pieces that
        // the cluster has would be read again.
        let has_lease = self.downloads.lessor(at).is_some();
        if read.candidates.is_empty() || is_second_source || has_lease || !self.peers.awaits_reports(&self.cx) {
            self.read(at, read.origin, read.credential);
        }
    }

    fn search(&mut self, at: Place, candidates: &[Peer]) {
        for peer in candidates {
            self.request(at, *peer, RequestMode::CachedOnly, PeerAnswer::Awaited);
        }
    }

    /// Sets a timer to plan a download again at `until`, unless the download has ended.
    fn wait(&mut self, at: Place, until: Time) {
        if self.downloads.get(at).is_some() {
            self.downloads.update(at, Download::wait_for_peers);
            self.cx.retry_by(until, at.object);
        }
    }

    /// Decides what is to be done for a download. It returns `None` if the download has ended, or if it wants a second
    /// source and there is none.
    ///
    /// Planning emits no command and changes no download. It needs `&mut self` for cached rankings and for random
    /// choices.
    fn plan(&mut self, at: Place) -> Option<Plan> {
        let now = self.cx.now;
        let object = at.object;
        let download = self.downloads.get(at)?;
        let is_relayed = download.mandate == Some(Mandate::Relayed);
        let asks_mirror =
            Provenance::of(download.next_upstream(&self.cx.config), &self.cx.config) == Provenance::UntrustedMirror;
        let takes_any_peer = download.accepts() == Accepts::AnyPeer;
        let not_before = download.attempts.not_before;
        let wants_second_source = download.wants_hedge();
        // The only second source for a late read is a peer that holds the piece.
        if wants_second_source && download.read().is_some() {
            let holder = self.best_holder(at)?;
            return takes_any_peer.then_some(Plan::Request(holder, RequestMode::Holder));
        }

        // A lease obliges this node to read the piece in place of its home node.
        let has_lease = download.lease_from().is_some() && !self.passes_lease_on(at);
        let must_read = download.accepts() == Accepts::RegistryOnly || self.is_alone(object) || has_lease;
        // A download that seeks a second source never counts as overdue, because its first request is still open and
        // has timeouts of its own.
        let is_overdue = !wants_second_source && self.is_overdue(object, download);
        if must_read {
            // These peers may have copies that the home node has not heard of, and are asked beside the read.
            let candidates = self.candidates_under_lease(at);
            let plan = self.plan_read(at, candidates)?;
            return Some(if is_overdue { self.mark_fallback(at, plan) } else { plan });
        }

        // A node runs only one fallback read at a time. All nodes may be overdue at the same moment, and would
        // otherwise flood the registry.
        if is_overdue && self.reads.fallbacks() == 0 {
            let plan = self.plan_takeover(at)?;
            if !plan.is_wait() {
                return Some(self.mark_fallback(at, plan));
            }
        }

        // The registry has ignored a range, and is already sending the whole blob to this node.
        if self.catalog.get(object).registry.spooled_until > now {
            return self.plan_read(at, Vec::new());
        }
        if not_before > now {
            return Some(Plan::Wait(not_before));
        }

        if takes_any_peer && let Some(holder) = self.best_holder(at) {
            return Some(Plan::Request(holder, RequestMode::Holder));
        }

        // Two cases bypass the home node. Each node reads an untrusted mirror itself, because those bytes cannot be
        // shared. A relayed request comes from a node for which peers may be waiting, so it must not wait for them.
        if asks_mirror || is_relayed {
            let candidates = if is_relayed {
                self.replica_candidates(at)
            } else {
                Vec::new()
            };
            return self.plan_read(at, candidates);
        }
        if wants_second_source {
            return self.plan_hedge(at);
        }

        // Home nodes are unknown until the first member list arrives, so a starting node waits briefly for it.
        if let Some(deadline) = self.peers.view_deadline(&self.cx) {
            return if now < deadline {
                Some(Plan::Wait(deadline))
            } else {
                self.plan_read(at, Vec::new())
            };
        }
        self.plan_without_holder(at)
    }

    /// Plans the download of a piece of which no holder can be asked now. The home node, which may be this node,
    /// supplies the piece.
    fn plan_without_holder(&mut self, at: Place) -> Option<Plan> {
        // A node that hands its lease on to a peer acts as the home, because the real home node is waiting for it.
        let passes_lease_on = self.passes_lease_on(at);
        let home = if passes_lease_on {
            HomeLookup::ThisNode
        } else {
            self.find_home(at)?
        };
        let download = self.downloads.get(at)?;
        let takes_any_peer = download.accepts() == Accepts::AnyPeer;
        // If the registry has refused all local readers and no holder is in sight, waiting would only stall them.
        let has_no_home = home == HomeLookup::ThisNode || download.attempts.home_refusals > 0;
        if has_no_home && !passes_lease_on && self.are_readers_refused(at) && self.holder_available_at(at).is_none() {
            return self.plan_refused(at);
        }
        match home {
            HomeLookup::Peer(home) => return self.plan_home_request(at, home),
            HomeLookup::NotBefore(until) => return Some(Plan::Wait(until)),
            HomeLookup::ThisNode if !takes_any_peer => return self.plan_read(at, Vec::new()),
            HomeLookup::ThisNode => {}
        }

        // This node is the home. It waits for a busy holder rather than read the piece a second time.
        if let Some(until) = self.holder_available_at(at) {
            Some(Plan::Wait(until))
        } else if passes_lease_on {
            self.plan_read(at, Vec::new())
        } else if self.is_first_home(at) {
            // Peers that may have an unreported copy are asked along with the read.
            let candidates = self.replica_candidates(at);
            self.plan_read(at, candidates)
        } else {
            // Holders report to the first home node only, so a substitute searches for copies before it reads.
            self.plan_takeover(at)
        }
    }

    /// Whether this node has a lease for a piece but leaves the read to a peer, because it lacks a credential or has
    /// leased the piece on already.
    ///
    /// This happens to the home node of a zone, which gets the lease from the cluster's home node.
    fn passes_lease_on(&self, at: Place) -> bool {
        self.downloads.lessor(at).is_some()
            && (self.directory.is_leased(at, self.cx.now) || self.credential_for(at).is_none())
    }

    /// Whether a download has been without progress for so long that it falls back to the registry.
    fn is_overdue(&self, object: Object, download: &Download) -> bool {
        let factor = match download.urgency() {
            _ if self.awaits_unranged_read(object) => UNRANGED_TIMEOUT_FACTOR,
            Urgency::Prefetch => PREFETCH_FALLBACK_FACTOR,
            Urgency::Demand => 1,
        };
        download
            .progress
            .is_overdue(self.fallback_after() * factor, self.cx.now)
    }

    /// Marks the read of an overdue download as a fallback, unless reading is this node's task anyway: it has no peers,
    /// or is the first home node.
    fn mark_fallback(&mut self, at: Place, plan: Plan) -> Plan {
        match plan {
            Plan::Read(read) if self.has_peers() && !self.is_first_home(at) => Plan::FallBack(read),
            plan => plan,
        }
    }

    /// Whether a piece has local readers, and the registry has refused all of them, so that none has a valid grant or a
    /// pending check.
    pub(super) fn are_readers_refused(&self, at: Place) -> bool {
        let is_revoked = |access| {
            self.credential_for(at).is_none()
                && !self.auth.is_fresh(access, self.cx.now)
                && !self.checks.contains(access)
        };
        self.downloads.is(at, Download::has_readers) && self.accesses(at).all(is_revoked)
    }

    /// Plans a download for which the registry has refused the credentials of all local readers.
    ///
    /// The piece may still come from a peer's cache, or be read with another credential. That bypasses no access check:
    /// a reader gets bytes only if it was granted access, as it may have been before the refusal. If there is no such
    /// source, the readers fail at once, so that their callers can try elsewhere.
    fn plan_refused(&mut self, at: Place) -> Option<Plan> {
        let plan = self.plan_takeover(at)?;
        Some(if plan.is_wait() && !self.can_be_read(at) {
            Plan::Fail(Failure::Refused)
        } else {
            plan
        })
    }

    /// Whether this node, a waiting peer or a lease holder has a credential for a piece.
    pub(super) fn can_be_read(&self, at: Place) -> bool {
        self.credential_for(at).is_some() || self.has_credential(at) || self.directory.is_leased(at, self.cx.now)
    }

    /// Returns how long a download may be without progress before it falls back to the registry.
    fn fallback_after(&self) -> Duration {
        self.cx.config.registry_fallback_after + self.cx.timing.message_slack(self.cx.now)
    }

    /// Plans a download that wants a second source because its first is late, and that has no holder left to ask.
    ///
    /// The registry is read only if this node is the home node and its search for cached copies is late. In other cases
    /// the late peer has probably read the piece already, and it would leave the registry twice.
    fn plan_hedge(&mut self, at: Place) -> Option<Plan> {
        let is_home = self.is_first_home(at);
        let homes = self.homes(at.object, at.group());
        let download = self.downloads.get(at)?;
        if is_home && self.is_searching(download) {
            // A new home node goes on waiting for its search. Late answers are usual there, because its first
            // request to each peer needs a handshake.
            let is_new = self.peers.awaits_reports(&self.cx);
            // If the registry ignores ranges, a read would bring the whole blob again. The keeper, the one node
            // that reads such a blob, is asked instead when the search has ended.
            let has_keeper = self.is_unranged(at.object) && self.keeper(at.object).is_some();
            return if is_new || has_keeper || self.directory.is_leased(at, self.cx.now) {
                None
            } else {
                self.plan_read(at, Vec::new())
            };
        }
        // If the request to a holder has stalled, that holder may itself be waiting in vain. The home node is
        // then asked too, because it knows other holders.
        let first = self.requests.of(*download.sources().first()?)?;
        let home = self.peers.first_usable(&homes.zone, self.cx.now)?;
        let is_doubted = first.scope.mode == RequestMode::Holder && first.is_stalled(&self.cx);
        (is_doubted && self.is_untried(download, &home)).then_some(Plan::Request(home, RequestMode::NoReferral))
    }

    /// Plans a read in place of the home node. Peers are first asked for a cached copy, so that the registry is read
    /// only if no peer has one.
    fn plan_takeover(&mut self, at: Place) -> Option<Plan> {
        let homes = self.homes(at.object, at.group());
        let download = self.downloads.get(at)?;
        let mut candidates = Vec::new();
        if !download.attempts.searched_for_replicas && self.has_peers() {
            let neighbours = self.directory.neighbours(at.object).iter().map(|(peer, _)| *peer);
            for peer in self.directory.holders(at).copied().chain(homes.all).chain(neighbours) {
                // A peer that waits here for the piece cannot have it.
                let waits = self.uploads.waiters(at).any(|(_, request)| request.scope.peer == peer);
                // A busy peer still answers a request for a cached copy, so being busy does not exclude a peer.
                let has_failed =
                    matches!(download.attempts.backoff(&peer), Some(Backoff::Failed(until)) if until > self.cx.now);
                let suits = peer != self.peers.me
                    && !has_failed
                    && self.peers.health.is_reachable(&peer, self.cx.now)
                    && !self.peers.lateness.is_passed_over(&peer, self.cx.now);
                if !waits && suits && !candidates.contains(&peer) {
                    candidates.push(peer);
                }
            }
            candidates.truncate(TAKEOVER_CANDIDATES);
        }

        if candidates.is_empty() {
            self.plan_read(at, candidates)
        } else {
            Some(Plan::Search(candidates))
        }
    }

    /// Plans a request to the home node. A node that alone reads the blob expects a lease in reply, so it starts to
    /// read the registry at the same time.
    fn plan_home_request(&mut self, at: Place, home: Peer) -> Option<Plan> {
        let download = self.downloads.get(at)?;
        let now = self.cx.now;
        // A node whose own reads of this piece have failed also uses `NoReferral`, so that the home node supplies
        // the data instead of offering a lease.
        if download.refuses_referrals() || download.attempts.registry_failures > 0 {
            return Some(Plan::Request(home, RequestMode::NoReferral));
        }

        let is_sole_reader = self.sole_reader.is_confirmed(self.catalog.origin(at.object), now)
            && self.directory.is_sole_reader(self.peers.me, at.object, now - RECENT);
        let is_new = download.received.bytes == 0 && download.sources().is_empty();
        // A `Rule` always holds, except in the simulator's mutation test.
        if (is_sole_reader || !Rule::Company.holds())
            && is_new
            && download.urgency() == Urgency::Demand
            && !download.for_peers
            // A bulk transfer does not read before the home node has answered, because home nodes limit the number of
            // such reads in the cluster.
            && !self.bulk.may_exceed_windows(at.object, now)
            // This node must be idle. The home node gives no lease to a busy node but reads the piece itself, so the
            // piece would be read twice.
            && self.stated_backlog(at.object, RequestMode::Home) == 0
            && !self.is_unranged(at.object)
            && self.can_take_lease(at)
            && let Plan::Read(UpstreamRead { origin, credential, .. }) = self.plan_read(at, Vec::new())?
        {
            return Some(Plan::ReadSpeculatively(origin, credential, home));
        }
        Some(Plan::Request(home, RequestMode::Home))
    }

    /// Decides with which credential an upstream mirror or the registry is read, and whether the read may begin now.
    fn plan_read(&mut self, at: Place, candidates: Vec<Peer>) -> Option<Plan> {
        let download = self.downloads.get(at)?;
        let now = self.cx.now;
        let (credential, origin) = self.credential_for(at).unzip();
        let origin = origin.unwrap_or(self.catalog.origin(at.object)).clone();
        if !self.cx.config.reads(&origin) {
            return Some(Plan::Fail(Failure::Refused));
        }

        let provenance = Provenance::of(download.next_upstream(&self.cx.config), &self.cx.config);
        if !provenance.is_trusted() && self.known_size(&at.object).is_none() {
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
        if self.registries.get(&origin).has_bad_route(now) && self.can_leave_to_waiter(at) {
            return Some(Plan::Lease);
        }
        // This node's backoff may have a cause that concerns no other node, such as a rate limit for its IP address or
        // a broken proxy. So a waiting peer gets a lease to try the registry meanwhile.
        let has_trial_lease =
            self.registries.get(&origin).has_trial_lease(now) && download.urgency() == Urgency::Demand;
        if has_trial_lease && self.can_leave_to_waiter(at) {
            return Some(Plan::LeaseOnTrial(origin));
        }

        // A backoff that only one peer reports may concern that peer alone, so it delays neither a first home node nor
        // a lease holder.
        let is_unaffected = self.registries.get(&origin).health(now) == RegistryHealth::Reported
            && (self.is_first_home(at) || self.downloads.lessor(at).is_some());
        let download = self.downloads.get(at)?;
        let is_overdue = download
            .progress
            .is_overdue(self.cx.config.registry_fallback_after, now);
        // Backoffs that peers report are only hints, so after a while only this node's own backoff counts.
        let backoff = if !is_unaffected && download.progress.elapsed(now) < REPORTED_BACKOFF_TTL {
            Registry::any_backoff
        } else {
            Registry::backoff
        };
        let paused_until = self.catalog.get(at.object).registry.paused_until;
        let mut wait = backoff(self.registries.get(&origin), now).max(Some(paused_until).filter(|until| *until > now));
        if wait.is_none() && download.urgency() == Urgency::Prefetch && Rule::Budget.holds() {
            wait = self.prefetch_wait(at.object);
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
    fn prefetch_wait(&mut self, object: Object) -> Option<Time> {
        let now = self.cx.now;
        let homes = self.prefetching_homes(object);
        if self.is_bulk(object) && !self.bulk.limits(Urgency::Prefetch, now).prefetch_reads {
            self.registries.prefetch.rate_limited_until(now)
        } else {
            self.registries
                .prefetch
                .acquire(&mut self.cx, homes, self.reads.prefetching())
        }
    }

    pub(super) fn credential_for(&self, at: Place) -> Option<(Credential, &Origin)> {
        self.reader_token_for(at).or_else(|| {
            let usual = self.catalog.origin(at.object);
            let origin = self.accesses(at).next().map_or(usual, |access| &access.origin);
            let denied = origin == usual && self.catalog.get(at.object).registry.denied_until > self.cx.now;
            (!denied).then_some((Credential::Own, origin))
        })
    }

    /// Whether a peer can be tried for a download: it is not already a source, and the download has no backoff for it.
    pub(super) fn is_untried(&self, download: &Download, peer: &Peer) -> bool {
        let is_source = |source: &Source| self.requests.is(*source, |request| request.scope.peer == *peer);
        !download.sources().iter().any(is_source)
            && download
                .attempts
                .backoff(peer)
                .is_none_or(|backoff| backoff.until() <= self.cx.now)
    }

    pub(super) fn may_request(&self, download: &Download, peer: &Peer) -> bool {
        self.usable(peer) && self.is_untried(download, peer)
    }

    /// Returns the least loaded holder, if one is idle enough; ties are broken at random.
    fn best_holder(&mut self, at: Place) -> Option<Peer> {
        // Only a zone's home node asks holders in other zones, so that a piece crosses the boundary about once.
        let crosses_zones = self.is_zone_home(at);
        let download = self.downloads.get(at)?;
        let is_near = |peer: &Peer| self.peers.view().are_near(&self.peers.me, peer);
        let mut best: Option<(u32, u32, Peer)> = None;
        let neighbours = self.directory.neighbours(at.object).iter();

        // A peer that is still downloading the piece counts too, at a higher cost. It is of no use as a second source,
        // and a request relayed by another node must not wait for it, because it may be waiting for that node.
        let waits = download.mandate != Some(Mandate::Relayed) && !download.wants_hedge();
        for (peer, other) in
            neighbours.filter(|(_, other)| other.have.has(at.piece) || (waits && other.coming.has(at.piece)))
        {
            let load = self.peers.health.load(peer, self.cx.now);
            let cost = load.saturating_add(if other.have.has(at.piece) { 0 } else { WAITING_COST });
            if load < self.cx.config.backlog
                && (crosses_zones || is_near(peer))
                && best.is_none_or(|best| cost <= best.0)
                && self.may_request(download, peer)
                && (other.have.has(at.piece) || !self.lacks_connection(at.object, *peer))
            {
                best = best.into_iter().chain([(cost, self.cx.rng.u32(..), *peer)]).min();
            }
        }
        if let Some((.., peer)) = best {
            return Some(peer);
        }

        // Otherwise a holder that has reported to this node as its home is taken, whatever its load.
        let suits = |peer: &&Peer| self.may_request(download, peer) && (crosses_zones || is_near(peer));
        let listed = *self.directory.listed_holders(at).find(suits)?;
        self.directory
            .neighbours_mut(at.object)
            .entry(&self.cx, listed)
            .have
            .insert(at.piece);
        Some(listed)
    }

    /// Returns when a busy holder or a lease holder can next be asked for a piece, or `None` if there is neither.
    ///
    /// A home node waits until then, so that the piece is not read from the registry a second time.
    fn holder_available_at(&mut self, at: Place) -> Option<Time> {
        let soon = self.cx.now + BUSY_RETRY;
        let leased = self
            .directory
            .live_leases(at.object, at.group(), self.cx.now)
            .has(at.piece);
        let download = self.downloads.get(at)?;
        let available_at = |peer: &Peer| match download.attempts.backoff(peer) {
            None => Some(soon),
            Some(Backoff::Busy(until)) => Some(until.max(soon)),
            Some(Backoff::Failed(_)) => None,
        };
        let holders = self.directory.holders(at).filter(|peer| self.usable(peer));
        holders.filter_map(available_at).chain(leased.then_some(soon)).min()
    }

    /// Finds the node that is to be asked as the home of a piece. Returns `None` if the download has ended.
    fn find_home(&mut self, at: Place) -> Option<HomeLookup> {
        let now = self.cx.now;
        // If the registry ignores ranges, only one node, the keeper, reads the blob, and the other home nodes ask it.
        // For such a blob, a `keeper` of `None` means this node.
        let is_unranged = self.is_unranged(at.object);
        let keeper = is_unranged.then(|| self.keeper(at.object)).flatten();

        // Peers may ask this node as the home node while the home node in its own view keeps answering `Busy`.
        // Their member list is as likely to be right as this node's, so it then acts as the home itself.
        let download = self.downloads.get(at)?;
        let stands_in = download.attempts.home_busy >= BUSY_UNTIL_STAND_IN
            && download.progress.elapsed(now) >= self.cx.timing.message_slack(now)
            && self.stands_in(at);
        if stands_in || (is_unranged && keeper.is_none()) {
            return Some(HomeLookup::ThisNode);
        }

        let homes = self.homes(at.object, at.group());
        let download = self.downloads.get(at)?;
        Some(match (self.ranked_home(at, download, &homes), keeper) {
            (HomeLookup::ThisNode, Some(keeper)) if self.is_untried(download, &keeper) => HomeLookup::Peer(keeper),
            (HomeLookup::ThisNode, Some(keeper)) => {
                let until = download
                    .attempts
                    .backoff(&keeper)
                    .map(Backoff::until)
                    .filter(|until| *until > now);
                HomeLookup::NotBefore(until.unwrap_or(now + RETRY / 4))
            }
            (lookup, _) => lookup,
        })
    }

    /// Returns the highest-ranked home node that a download can use, or the time until which that node is busy.
    fn ranked_home(&self, at: Place, download: &Download, homes: &Homes) -> HomeLookup {
        let now = self.cx.now;
        let me = self.peers.me;
        // A busy home node is skipped only after many `Busy` replies, because the next one in rank would read the
        // same pieces from the registry again.
        let skips_busy = download.attempts.home_busy >= BUSY_UNTIL_NEXT_HOME
            && download.progress.elapsed(now) >= self.cx.adaptive_timeout(self.cx.config.deadline / 2);
        let skips_busy = skips_busy || download.attempts.home_refusals >= REFUSALS_UNTIL_NEXT_HOME;
        // The zone's home nodes come before the cluster's. In each ranking, only those above this node are asked.
        let above = [&homes.zone, &homes.all]
            .into_iter()
            .flat_map(|ranks| ranks.iter().take_while(|peer| **peer != me));
        for peer in above.filter(|peer| self.usable(peer)) {
            match download.attempts.backoff(peer) {
                Some(Backoff::Busy(_)) if skips_busy => {}
                _ if self.is_untried(download, peer) => return HomeLookup::Peer(*peer),
                Some(Backoff::Busy(until)) if until > now && Rule::Busy.holds() => return HomeLookup::NotBefore(until),
                _ => {}
            }
        }
        if homes.all.contains(&me) {
            return HomeLookup::ThisNode;
        }
        // All ranked home nodes are unreachable, as in a partition, so the nodes that remain are ranked among
        // themselves.
        let rest = self
            .peers
            .view()
            .homes_among(&at.object, at.group(), |peer| *peer == me || self.usable(peer));
        let mut above = rest.into_iter().take_while(|peer| *peer != me);
        above
            .find(|peer| self.is_untried(download, peer))
            .map_or(HomeLookup::ThisNode, HomeLookup::Peer)
    }

    /// Whether this node has passed over the home node of a piece as too slow.
    pub(super) fn passes_home_over(&mut self, at: Place) -> bool {
        self.zone_home(at)
            .is_some_and(|home| self.peers.lateness.is_passed_over(&home, self.cx.now))
    }

    /// Returns the peers that this node asks for cached copies while it reads a piece under a lease.
    ///
    /// It asks only if the lease came from a new member or from a substitute for a slow home node, because holders may
    /// not have reported to those.
    fn candidates_under_lease(&mut self, at: Place) -> Vec<Peer> {
        let unsearched = self
            .downloads
            .get(at)
            .filter(|download| !download.attempts.searched_for_replicas && download.accepts() == Accepts::AnyPeer);
        let Some(lessor) = unsearched.and_then(Download::lease_from) else {
            return Vec::new();
        };
        if !self.peers.is_recent(&lessor, self.cx.now) && !self.passes_home_over(at) {
            return Vec::new();
        }
        self.replica_candidates(at)
            .into_iter()
            .filter(|peer| *peer != lessor)
            .collect()
    }

    /// Whether this node is the home node of its zone for a piece, because no usable node of the zone ranks before it.
    /// Only that node may ask holders in other zones.
    fn is_zone_home(&mut self, at: Place) -> bool {
        let homes = self.homes(at.object, at.group());
        self.peers.first_usable(&homes.zone, self.cx.now).is_none()
    }

    pub(super) fn is_first_home(&mut self, at: Place) -> bool {
        self.homes(at.object, at.group()).all.first() == Some(&self.peers.me)
    }

    /// Whether this node is the first home node of a piece, and all holders have had time to report to it.
    pub(super) fn is_settled_home(&mut self, at: Place) -> bool {
        self.is_first_home(at) && !self.peers.is_newcomer(&self.cx)
    }

    /// Whether peers ask this node as the home node of a piece, although another node is the home in this node's view.
    pub(super) fn stands_in(&mut self, at: Place) -> bool {
        self.downloads.is(at, |download| download.for_peers) && self.zone_home(at) != Some(self.peers.me)
    }

    /// Returns the peers that may hold a piece without having reported it.
    ///
    /// These are other home nodes, the peers that hold the most pieces of the blob, and peers whose broadcast summaries
    /// list the blob as cached.
    fn replica_candidates(&mut self, at: Place) -> Vec<Peer> {
        let mut found = Vec::new();
        // All holders have reported to a long-standing home node, so it searches only if a summary lists the blob.
        if self.is_settled_home(at) && self.directory.claimants(at.object).next().is_none() {
            return found;
        }

        let homes = self
            .homes(at.object, at.group())
            .all
            .into_iter()
            .take(REPLICA_CANDIDATES - 1);
        let holders = self
            .directory
            .neighbours(at.object)
            .iter()
            .map(|(peer, other)| (other.have.len(), *peer));
        let largest = holders
            .collect::<BTreeSet<_>>()
            .into_iter()
            .rev()
            .map(|(_, peer)| peer)
            .take(REPLICA_CANDIDATES);

        for peer in homes.chain(largest).chain(self.directory.claimants(at.object)) {
            // A peer that waits here for the piece cannot have it.
            let waits = self.uploads.waiters(at).any(|(_, request)| request.scope.peer == peer);
            if !waits && !found.contains(&peer) && self.downloads.is(at, |download| self.may_request(download, &peer)) {
                found.push(peer);
            }
        }
        found.truncate(REPLICA_CANDIDATES);
        found
    }

    /// Wakes a download without progress, which then falls back to the registry.
    pub(super) fn check_progress(&mut self, at: Place) {
        let Some(download) = self.downloads.get(at) else { return };
        let now = self.cx.now;
        let limit = self.fallback_after();
        let deadline = download.progress.deadline(limit, now);
        if now < deadline {
            return self.cx.set_timer(deadline, Timer::Download(at));
        }
        self.downloads.wake(at.object);
        self.cx.set_timer(now + limit, Timer::Download(at));
    }
}
