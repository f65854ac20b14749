//! Chooses the source of a piece: a known holder, else its home node, else the mirrors and the registry.
//!
//! Bytes of an untrusted mirror cannot be passed to peers, so each node asks such a mirror itself, before the home node.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::context::Timer;
use crate::directory::WAITING_COST;
use crate::download::{Accepts, BUSY_RETRY, Backoff, Download, Mandate, Provenance, RETRY, Source};
use crate::grid::Object;
use crate::place::Place;
use crate::port::{Command, Credential, Failure, Incident};
use crate::protocol::{Origin, RequestMode, Urgency};
use crate::registries::{Registries, RegistryHealth, UNRANGED_TIMEOUT_FACTOR};
use crate::rules::Rule;
use crate::scheduler::Scheduler;
use crate::sole_reader::RECENT;
use crate::time::Time;
use crate::view::{Homes, Peer};

/// A home node asks up to this many peers for a replica (a cached copy that was not reported to it).
const REPLICA_CANDIDATES: usize = 4;
/// A node that reads in place of the home node asks more peers, because no holder has reported to it.
const TAKEOVER_CANDIDATES: usize = 32;
/// A node that peers take for the home node acts as one after this many busy replies from its own home node.
const BUSY_UNTIL_STAND_IN: u32 = 2;
/// The next home node is asked after this many busy replies, once half of the deadline has passed.
const BUSY_UNTIL_NEXT_HOME: u32 = 8;
/// The next home node is also asked after this many busy replies that name no holder, which takes two seconds on any link.
const REFUSALS_UNTIL_NEXT_HOME: u32 = 16;
/// A prefetch waits this many times longer than demand before it gives up on peers, because home nodes take turns to prefetch.
const PREFETCH_FALLBACK_FACTOR: u32 = 5;
/// A backoff that only peers have reported delays a download for at most this long.
const REPORTED_BACKOFF_TTL: Duration = Duration::from_secs(10);

/// The next action for a download.
#[derive(Debug)]
enum Plan {
    /// The peer is asked for the piece.
    Request(Peer, RequestMode),
    /// The next mirror or the registry is read, and the candidates are asked for cached copies meanwhile.
    Read(UpstreamRead),
    /// The next mirror or the registry is read because peers have made no progress.
    FallBack(UpstreamRead),
    /// These peers are asked for cached copies before a mirror or the registry is read.
    Search(Vec<Peer>),
    /// The registry is read, and the home node is asked meanwhile whether the piece has other readers.
    ReadSpeculatively(Origin, Credential, Peer),
    /// A waiting peer reads the piece, because this node has a bad route to the registry.
    Lease,
    /// A waiting peer reads the piece, to find out whether this registry refuses only this node.
    LeaseOnTrial(Origin),
    /// This node has no credential, so it leases the piece to a waiting peer that has one, if there is such a peer.
    ///
    /// If `is_overdue` is set, this node's own readers have waited long enough, and get an error in either case.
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
        matches!(self, Self::Wait(_) | Self::WaitForRegistry(_) | Self::SeekCredential { is_overdue: false })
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
    pub(super) fn find_source(&mut self, at: Place, hedges: bool) {
        self.prepare(at);
        if let Some(plan) = self.plan(at) {
            self.execute(plan, at, hedges);
        }
    }

    /// Brings the state of a download up to date, and ends the download if nothing wants it.
    fn prepare(&mut self, at: Place) {
        let now = self.cx.now;
        if self.downloads.is(at, Download::is_unwanted) {
            self.abandon(at);
        }
        self.downloads.start(at, now);
        self.recall_if_needed(at);
        if self.uploads.waiters(at).next().is_none() {
            self.downloads.update(at, Download::release_depth);
        }
        if self.downloads.is(at, |download| download.urgency() == Urgency::Demand) {
            self.bulk.note_demand(now);
        }
    }

    fn execute(&mut self, plan: Plan, at: Place, hedges: bool) {
        let soon = self.cx.now + BUSY_RETRY;
        match plan {
            Plan::Request(peer, mode) => self.request(at, peer, mode, false),
            Plan::Read(read) => self.read_beside_search(at, read, hedges),
            Plan::FallBack(read) => {
                self.cx.emit(Command::Count(Incident::RegistryFallback));
                if let Some(download) = self.downloads.get_mut(at) {
                    download.mandate.get_or_insert(Mandate::Fallback);
                }
                self.read_beside_search(at, read, hedges);
            }
            Plan::Search(candidates) => self.search(at, &candidates),
            Plan::ReadSpeculatively(origin, credential, home) => {
                self.request(at, home, RequestMode::Home, true);
                self.read(at, origin, credential);
            }
            Plan::Lease | Plan::SeekCredential { is_overdue: false } => {
                self.lease_to_waiter(at);
                self.wait(at, soon);
            }
            Plan::LeaseOnTrial(origin) => {
                self.lease_to_waiter(at);
                self.registries.take_trial_lease(&origin);
                self.wait(at, soon);
            }
            Plan::SeekCredential { is_overdue: true } => {
                self.lease_to_waiter(at);
                if self.downloads.get(at).is_some() {
                    self.fail(at, Failure::Refused);
                }
            }
            Plan::WaitForRegistry(until) => {
                self.downloads.update(at, Download::wait_for_registry);
                self.wait(at, until);
            }
            Plan::Wait(until) => self.wait(at, until),
            Plan::Fail(why) => self.fail(at, why),
        }
    }

    fn read_beside_search(&mut self, at: Place, read: UpstreamRead, hedges: bool) {
        self.search(at, &read.candidates);
        // A new home node waits for the answers of the candidates, because a registry that is nearer than they are would always win.
        let has_lease = self.downloads.is(at, |download| download.lease_from().is_some());
        if read.candidates.is_empty() || hedges || has_lease || !self.peers.awaits_reports(&self.cx) {
            self.read(at, read.origin, read.credential);
        }
    }

    fn search(&mut self, at: Place, candidates: &[Peer]) {
        for peer in candidates {
            self.request(at, *peer, RequestMode::CachedOnly, false);
        }
    }

    /// Sets a timer to plan a download again at `until`, unless the download has ended.
    fn wait(&mut self, at: Place, until: Time) {
        if self.downloads.get(at).is_some() {
            self.downloads.update(at, Download::wait_for_peers);
            self.cx.set_timer(until, Timer::Retry(at.object));
        }
    }

    /// Decides what is to be done for a download. It returns `None` if the download has ended, or keeps its one source.
    ///
    /// Planning emits no command and changes no download. It needs `&mut self` for cached rankings and for random choices.
    fn plan(&mut self, at: Place) -> Option<Plan> {
        let now = self.cx.now;
        let object = at.object;
        let download = self.downloads.get(at)?;
        let is_relayed = download.mandate == Some(Mandate::Relayed);
        let asks_mirror =
            Provenance::of(download.next_upstream(&self.cx.config), &self.cx.config) == Provenance::UntrustedMirror;
        let takes_any_peer = download.accepts() == Accepts::AnyPeer;
        let not_before = download.attempts.not_before;
        let hedges = download.wants_hedge();
        if hedges && download.read().is_some() {
            let holder = self.best_holder(at)?;
            return takes_any_peer.then_some(Plan::Request(holder, RequestMode::Holder));
        }
        let has_lease = download.lease_from().is_some() && !self.passes_lease_on(at);
        let must_read = download.accepts() == Accepts::RegistryOnly || self.is_alone(object) || has_lease;
        // A download that seeks a second source already has a request open, and that request has timeouts of its own.
        let is_overdue = !hedges && self.is_overdue(object, download);
        if must_read {
            let candidates = self.candidates_under_lease(at);
            let plan = self.plan_read(at, candidates)?;
            return Some(if is_overdue { self.mark_fallback(at, plan) } else { plan });
        }
        // A node gives up on its peers for only one registry read at a time, because all nodes may be late together.
        if is_overdue && self.reads.fallbacks() == 0 {
            let plan = self.plan_takeover(at)?;
            if !plan.is_wait() {
                return Some(self.mark_fallback(at, plan));
            }
        }
        if self.catalog.get(object).registry.spooled_until > now {
            return self.plan_read(at, Vec::new());
        }
        if not_before > now {
            return Some(Plan::Wait(not_before));
        }
        if takes_any_peer && let Some(holder) = self.best_holder(at) {
            return Some(Plan::Request(holder, RequestMode::Holder));
        }
        if asks_mirror || is_relayed {
            let candidates = if is_relayed { self.replica_candidates(at) } else { Vec::new() };
            return self.plan_read(at, candidates);
        }
        if hedges {
            return self.plan_hedge(at);
        }
        if let Some(deadline) = self.peers.view_deadline(&self.cx) {
            return if now < deadline { Some(Plan::Wait(deadline)) } else { self.plan_read(at, Vec::new()) };
        }
        self.plan_without_holder(at)
    }

    /// Plans the download of a piece of which no holder can be asked now. The home node, which may be this node, supplies the piece.
    fn plan_without_holder(&mut self, at: Place) -> Option<Plan> {
        let passes_lease_on = self.passes_lease_on(at);
        let home = if passes_lease_on { HomeLookup::ThisNode } else { self.find_home(at)? };
        let download = self.downloads.get(at)?;
        let takes_any_peer = download.accepts() == Accepts::AnyPeer;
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
        if let Some(until) = self.holder_available_at(at) {
            Some(Plan::Wait(until))
        } else if passes_lease_on {
            self.plan_read(at, Vec::new())
        } else if self.is_first_home(at) {
            let candidates = self.replica_candidates(at);
            self.plan_read(at, candidates)
        } else {
            self.plan_takeover(at)
        }
    }

    /// Whether this node has a lease for a piece that it cannot read itself. The home node of a zone then passes the lease on.
    fn passes_lease_on(&self, at: Place) -> bool {
        self.downloads.is(at, |download| download.lease_from().is_some())
            && (self.directory.is_leased(at, self.cx.now) || self.credential_for(at).is_none())
    }

    /// Whether a download has been without progress for so long that it falls back to the registry.
    fn is_overdue(&self, object: Object, download: &Download) -> bool {
        let factor = match download.urgency() {
            _ if self.is_slow_to_come(object) => UNRANGED_TIMEOUT_FACTOR,
            Urgency::Prefetch => PREFETCH_FALLBACK_FACTOR,
            Urgency::Demand => 1,
        };
        download.progress.is_overdue(self.fallback_after() * factor, self.cx.now)
    }

    /// Marks the read of an overdue download as a fallback, unless this node would have read the piece in any case.
    fn mark_fallback(&mut self, at: Place, plan: Plan) -> Plan {
        match plan {
            Plan::Read(read) if self.has_peers() && !self.is_first_home(at) => Plan::FallBack(read),
            plan => plan,
        }
    }

    /// Whether a piece has local readers, and the registry's last word to each was a refusal.
    pub(super) fn are_readers_refused(&self, at: Place) -> bool {
        let is_revoked = |access| {
            self.credential_for(at).is_none()
                && !self.auth.is_fresh(access, self.cx.now)
                && !self.checks.contains(access)
        };
        self.downloads.is(at, Download::has_readers) && self.accesses(at).all(is_revoked)
    }

    /// Plans a download whose readers the registry has refused. Only a peer's cached copy or another credential can help them.
    ///
    /// If there is neither, the readers fail at once, because their callers may have other sources.
    fn plan_refused(&mut self, at: Place) -> Option<Plan> {
        let plan = self.plan_takeover(at)?;
        Some(if plan.is_wait() && !self.can_be_read(at) { Plan::Fail(Failure::Refused) } else { plan })
    }

    /// Whether this node, a waiting peer or a lease holder has a credential for a piece.
    pub(super) fn can_be_read(&self, at: Place) -> bool {
        self.credential_for(at).is_some() || self.has_credential(at) || self.directory.is_leased(at, self.cx.now)
    }

    /// Returns how long a download may be without progress.
    fn fallback_after(&self) -> Duration {
        self.cx.config.registry_fallback_after + self.cx.timing.message_slack(self.cx.now)
    }

    /// Decides for a download that wants a second source and has no holder left to ask.
    ///
    /// The plan avoids the registry, because the slow peer has probably read the piece already.
    fn plan_hedge(&mut self, at: Place) -> Option<Plan> {
        let (is_home, homes) = (self.is_first_home(at), self.homes(at.object, at.group()));
        let download = self.downloads.get(at)?;
        if is_home && self.is_searching(download) {
            // A late answer is usual on a new node, whose first request to a peer needs a handshake.
            let is_new = self.peers.awaits_reports(&self.cx);
            // If the registry ignores ranges, a read would bring the whole blob again. The node that reads it is asked after the search.
            let has_keeper = self.is_unranged(at.object) && self.keeper(at.object).is_some();
            return if is_new || has_keeper || self.directory.is_leased(at, self.cx.now) {
                None
            } else {
                self.plan_read(at, Vec::new())
            };
        }
        // A holder may itself wait without success, and the home node knows others.
        let first = self.requests.of(*download.sources().first()?)?;
        let home = self.peers.first_usable(&homes.zone, self.cx.now)?;
        let is_doubted = first.scope.mode == RequestMode::Holder && first.is_stalled(&self.cx);
        (is_doubted && self.is_untried(download, &home)).then_some(Plan::Request(home, RequestMode::NoReferral))
    }

    /// Plans a read in place of the home node. Peers are first asked for a cached copy, so that only what none has is read.
    fn plan_takeover(&mut self, at: Place) -> Option<Plan> {
        let (homes, download) = (self.homes(at.object, at.group()), self.downloads.get(at)?);
        let mut candidates = Vec::new();
        if !download.attempts.searched && self.has_peers() {
            let neighbours = self.directory.neighbours(at.object).iter().map(|(peer, _)| *peer);
            for peer in self.directory.holders(at).copied().chain(homes.all).chain(neighbours) {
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
        if candidates.is_empty() { self.plan_read(at, candidates) } else { Some(Plan::Search(candidates)) }
    }

    fn plan_home_request(&mut self, at: Place, home: Peer) -> Option<Plan> {
        let (download, now) = (self.downloads.get(at)?, self.cx.now);
        // The mode `NoReferral` also keeps a node whose registry reads have failed from getting a lease.
        if download.refuses_referrals() || download.attempts.registry_failures > 0 {
            return Some(Plan::Request(home, RequestMode::NoReferral));
        }
        let is_sole_reader = self.sole_reader.is_confirmed(self.catalog.origin(at.object), now)
            && self.directory.is_sole_reader(self.peers.me, at.object, now - RECENT);
        let is_new = download.received.bytes == 0 && download.sources().is_empty();
        if (is_sole_reader || !Rule::Company.holds())
            && is_new
            && download.urgency() == Urgency::Demand
            && !download.for_peers
            // The reads of a bulk transfer need the permission of the home node.
            && !self.bulk.is_wide(at.object, now)
            // A home node gives no lease to a busy node, and would read the piece too.
            && self.stated_backlog(at.object, RequestMode::Home) == 0
            && !self.is_unranged(at.object)
            && self.can_take_lease(at)
            && let Plan::Read(UpstreamRead { origin, credential, .. }) = self.plan_read(at, Vec::new())?
        {
            return Some(Plan::ReadSpeculatively(origin, credential, home));
        }
        Some(Plan::Request(home, RequestMode::Home))
    }

    /// Decides with which credential a mirror or the registry is read, and whether the read may begin now.
    fn plan_read(&mut self, at: Place, candidates: Vec<Peer>) -> Option<Plan> {
        let (download, now) = (self.downloads.get(at)?, self.cx.now);
        let (credential, origin) = self.credential_for(at).unzip();
        let origin = origin.unwrap_or(self.catalog.origin(at.object)).clone();
        if !self.cx.config.reads(&origin) {
            return Some(Plan::Fail(Failure::Refused));
        }
        let provenance = Provenance::of(download.next_upstream(&self.cx.config), &self.cx.config);
        if !provenance.is_trusted() && self.known_size(&at.object).is_none() {
            // The reader's authorization check will bring the blob's size, and wake the download.
            return Some(Plan::Wait(now + RETRY));
        } else if let Some(credential) = credential.filter(|_| provenance != Provenance::Registry) {
            return Some(Plan::Read(UpstreamRead { origin, credential, candidates }));
        }
        if self.registries.has_bad_route(&origin, now) && self.can_leave_to_waiter(at) {
            return Some(Plan::Lease);
        }
        // A limit by address or a broken proxy concerns this node alone, so a peer may succeed during its backoff.
        let has_trial_lease = self.registries.has_trial_lease(&origin, now) && download.urgency() == Urgency::Demand;
        if has_trial_lease && self.can_leave_to_waiter(at) {
            return Some(Plan::LeaseOnTrial(origin));
        }
        // A backoff that only one peer reports may concern that peer alone, so it delays neither a first home node nor a lease holder.
        let is_unaffected = self.registries.registry_health(&origin, now) == RegistryHealth::Reported
            && (self.is_first_home(at) || self.downloads.is(at, |download| download.lease_from().is_some()));
        let download = self.downloads.get(at)?;
        let backoff = if !is_unaffected && download.progress.elapsed(now) < REPORTED_BACKOFF_TTL {
            Registries::any_backoff
        } else {
            Registries::backoff
        };
        let paused_until = self.catalog.get(at.object).registry.paused_until;
        let mut wait = backoff(&self.registries, &origin, now).max(Some(paused_until).filter(|until| *until > now));
        if wait.is_none() && download.urgency() == Urgency::Prefetch && Rule::Budget.holds() {
            let homes = self.prefetching_homes(at.object);
            wait = if self.is_bulk(at.object) && !self.bulk.limits(Urgency::Prefetch, now).prefetch_reads {
                self.registries.prefetch.rate_limited_until(now)
            } else {
                self.registries.prefetch.acquire(&mut self.cx, homes, self.reads.prefetching())
            };
        }
        if let Some(until) = wait {
            return Some(Plan::WaitForRegistry(until));
        }
        let is_overdue = download.progress.is_overdue(self.cx.config.registry_fallback_after, now);
        match (credential, candidates.first()) {
            (Some(credential), _) => Some(Plan::Read(UpstreamRead { origin, credential, candidates })),
            (None, Some(peer)) => Some(Plan::Request(*peer, RequestMode::CachedOnly)),
            (None, None) => Some(Plan::SeekCredential { is_overdue }),
        }
    }

    pub(super) fn credential_for(&self, at: Place) -> Option<(Credential, &Origin)> {
        self.token_for(at).or_else(|| {
            let usual = self.catalog.origin(at.object);
            let origin = self.accesses(at).next().map_or(usual, |access| &access.origin);
            let denied = origin == usual && self.catalog.get(at.object).registry.denied_until > self.cx.now;
            (!denied).then_some((Credential::Own, origin))
        })
    }

    /// Whether a peer can be tried for a download: it is not already a source, and the download has no backoff for it.
    pub(super) fn is_untried(&self, download: &Download, peer: &Peer) -> bool {
        let is_source = |source: &Source| self.requests.of(*source).is_some_and(|request| request.scope.peer == *peer);
        !download.sources().iter().any(is_source)
            && download.attempts.backoff(peer).is_none_or(|backoff| backoff.until() <= self.cx.now)
    }

    pub(super) fn may_request(&self, download: &Download, peer: &Peer) -> bool {
        self.usable(peer) && self.is_untried(download, peer)
    }

    /// Returns the least loaded holder, if one is idle enough; ties are broken at random.
    fn best_holder(&mut self, at: Place) -> Option<Peer> {
        let crosses_zones = self.is_zone_home(at);
        let download = self.downloads.get(at)?;
        let is_near = |peer: &Peer| self.peers.view().are_near(&self.peers.me, peer);
        let mut best: Option<(u32, u32, Peer)> = None;
        let neighbours = self.directory.neighbours(at.object).iter();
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
        let suits = |peer: &&Peer| self.may_request(download, peer) && (crosses_zones || is_near(peer));
        let listed = *self.directory.listed_holders(at).find(suits)?;
        self.directory.neighbours_mut(at.object).entry(&self.cx, listed).have.insert(at.piece);
        Some(listed)
    }

    /// Returns when a busy holder or a lease holder can be asked. A home node waits for them rather than read a piece twice.
    fn holder_available_at(&mut self, at: Place) -> Option<Time> {
        let soon = self.cx.now + BUSY_RETRY;
        let leased = self.directory.live_leases(at.object, at.group(), self.cx.now).has(at.piece);
        let download = self.downloads.get(at)?;
        let available_at = |peer: &Peer| match download.attempts.backoff(peer) {
            None => Some(soon),
            Some(Backoff::Busy(until)) => Some(until.max(soon)),
            Some(Backoff::Failed(_)) => None,
        };
        let holders = self.directory.holders(at).filter(|peer| self.usable(peer));
        holders.filter_map(available_at).chain(leased.then_some(soon)).min()
    }

    fn find_home(&mut self, at: Place) -> Option<HomeLookup> {
        let (now, is_unranged) = (self.cx.now, self.is_unranged(at.object));
        let keeper = is_unranged.then(|| self.keeper(at.object)).flatten();
        // If peers take this node for the home node while its own home node stays busy, their view is as good as this node's.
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
                let until = download.attempts.backoff(&keeper).map(Backoff::until).filter(|until| *until > now);
                HomeLookup::NotBefore(until.unwrap_or(now + RETRY / 4))
            }
            (lookup, _) => lookup,
        })
    }

    fn ranked_home(&self, at: Place, download: &Download, homes: &Homes) -> HomeLookup {
        let (now, me) = (self.cx.now, self.peers.me);
        // A busy home node remains the home node for a limited time, because the next one would read the registry again.
        let skips_busy = download.attempts.home_busy >= BUSY_UNTIL_NEXT_HOME
            && download.progress.elapsed(now) >= self.cx.adaptive_timeout(self.cx.config.deadline / 2);
        let skips_busy = skips_busy || download.attempts.home_refusals >= REFUSALS_UNTIL_NEXT_HOME;
        let above =
            [&homes.zone, &homes.all].into_iter().flat_map(|ranks| ranks.iter().take_while(|peer| **peer != me));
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
        // All ranked home nodes are unreachable, as in a partition, so the nodes that remain are ranked among themselves.
        let rest = self.peers.view().homes_among(&at.object, at.group(), |peer| *peer == me || self.usable(peer));
        let mut above = rest.into_iter().take_while(|peer| *peer != me);
        above.find(|peer| self.is_untried(download, peer)).map_or(HomeLookup::ThisNode, HomeLookup::Peer)
    }

    /// Whether this node finds the home node of a piece slow.
    pub(super) fn passes_home_over(&mut self, at: Place) -> bool {
        let homes = self.homes(at.object, at.group());
        homes.zone.first().is_some_and(|home| self.peers.lateness.is_passed_over(home, self.cx.now))
    }

    /// Returns the peers that a lease holder asks for replicas, because not all holders have reported to the node that gave the lease.
    fn candidates_under_lease(&mut self, at: Place) -> Vec<Peer> {
        let unsearched = self
            .downloads
            .get(at)
            .filter(|download| !download.attempts.searched && download.accepts() == Accepts::AnyPeer);
        let Some(lessor) = unsearched.and_then(Download::lease_from) else { return Vec::new() };
        if !self.peers.is_recent(&lessor, self.cx.now) && !self.passes_home_over(at) {
            return Vec::new();
        }
        self.replica_candidates(at).into_iter().filter(|peer| *peer != lessor).collect()
    }

    /// Whether this node brings a piece into its zone, because no usable node of the zone ranks before it.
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
        self.downloads.is(at, |download| download.for_peers)
            && self.homes(at.object, at.group()).zone.first() != Some(&self.peers.me)
    }

    /// Returns the peers that may hold a piece without having reported it.
    ///
    /// These are other home nodes, the peers with most of the blob, and peers whose summaries name the blob.
    fn replica_candidates(&mut self, at: Place) -> Vec<Peer> {
        let mut found = Vec::new();
        if self.is_settled_home(at) && self.directory.claimants(at.object).next().is_none() {
            return found;
        }
        let homes = self.homes(at.object, at.group()).all.into_iter().take(REPLICA_CANDIDATES - 1);
        let holders = self.directory.neighbours(at.object).iter().map(|(peer, other)| (other.have.len(), *peer));
        let largest = holders.collect::<BTreeSet<_>>().into_iter().rev().map(|(_, peer)| peer).take(REPLICA_CANDIDATES);
        for peer in homes.chain(largest).chain(self.directory.claimants(at.object)) {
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
        let (now, limit) = (self.cx.now, self.fallback_after());
        let deadline = download.progress.deadline(limit, now);
        if now < deadline {
            return self.cx.set_timer(deadline, Timer::Download(at));
        }
        self.downloads.wake(at.object);
        self.cx.set_timer(now + limit, Timer::Download(at));
    }
}
