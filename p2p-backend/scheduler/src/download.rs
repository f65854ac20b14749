//! The download of one missing piece.

mod queue;
mod reads;
mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::config::Config;
use crate::port::{OutgoingId, Reader, ReaderId, RegistryReadId, Upstream};
use crate::protocol::Urgency;
use crate::rules::Rule;
use crate::time::Time;
use crate::view::Peer;
pub(crate) use queue::Downloads;
pub use reads::ReadCause;
pub(crate) use reads::{ReadStage, RegistryRead, RegistryReads};
pub(crate) use requests::{OutgoingRequest, OutgoingRequests, Promise, Timeout, Wait};

/// How long a peer that could not deliver a piece is not asked for it.
pub(crate) const RETRY: Duration = Duration::from_millis(500);
/// When to look again for a source that is only busy.
pub(crate) const BUSY_RETRY: Duration = Duration::from_millis(10);
/// Referrals after which the home node has to send the bytes.
const MAX_REFERRALS: u32 = 2;

/// What the download of a piece is doing. With two sources it is the later of their states in this list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PieceState {
    /// It waits for room in the window.
    Queued,
    /// No source may be asked yet.
    BackingOff,
    /// A peer reads it from the registry under a lease from this node.
    Leased,
    /// A peer was asked.
    Requested,
    /// A peer sends it.
    Receiving,
    /// This node reads it from a mirror.
    ReadingMirror,
    /// This node reads it from the registry.
    ReadingRegistry,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    Peer(OutgoingId),
    Upstream(RegistryReadId),
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Queued,
    BackingOff,
    /// The registry is read as soon as its backoff or the prefetch budget allows.
    AwaitingRegistry,
    Fetching {
        /// One, or two while hedging; a search for replicas adds its `CachedOnly` requests.
        sources: Vec<Source>,
        /// Nodes between this one and the registry, once known.
        depth: Option<u8>,
        wants_hedge: bool,
    },
}

/// Which sources may deliver a piece; it only ever narrows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Accepts {
    #[default]
    AnyPeer,
    /// A copy came with the attestation of a quarantined peer, and other holders have the same.
    HomeOnly,
    RegistryOnly,
}

/// Why a node that is not the home node reads the registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mandate {
    LeaseFrom(Peer),
    /// Peers made no progress.
    Fallback,
    /// See [`Reader::relayed`](crate::port::Reader::relayed).
    Relayed,
}

/// Where the received bytes of a piece are from; of several upstreams the least trusted counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Provenance {
    #[default]
    Peers,
    UntrustedMirror,
    TrustedMirror,
    Registry,
}

impl Provenance {
    pub(crate) fn of(upstream: Upstream, config: &Config) -> Self {
        match upstream {
            Upstream::Registry => Self::Registry,
            Upstream::Mirror(index) if config.mirrors[index] => Self::TrustedMirror,
            Upstream::Mirror(_) => Self::UntrustedMirror,
        }
    }

    /// Whether this node attests such bytes, and accepts the upstream's answers about sizes and callers.
    pub(crate) fn is_trusted(self) -> bool {
        self >= Self::TrustedMirror
    }
}

/// The beginning of a piece, from which the next source may resume.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Received {
    pub(crate) bytes: u32,
    pub(crate) from: Provenance,
}

/// Until when a peer is not asked for a piece.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Backoff {
    /// It remains the home node.
    Busy(Time),
    /// The next in rank is the home node meanwhile.
    Failed(Time),
}

/// The sources that were tried without success.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    pub(crate) referrals: u32,
    pub(crate) home_busy: u32,
    /// Those of them that named no holder, as does a node that has quarantined this one.
    pub(crate) home_refusals: u32,
    pub(crate) registry_failures: u32,
    /// No peer is asked before.
    pub(crate) not_before: Time,
    /// The mirrors before it are not asked.
    pub(crate) next_mirror: usize,
    /// Peers were asked for a replica before a read in place of the home node.
    pub(crate) searched_for_replicas: bool,
    /// The home node was taken for a holder, and has leased or lost the piece. Once, that leaves it the home node.
    pub(crate) home_failed_as_holder: bool,
    /// A read was given up once because the registry was out of reach. The next one runs to its end.
    pub(crate) has_abandoned_read: bool,
    /// The home node has named only holders that this node passes over.
    pub(crate) has_slow_holder: bool,
    holder_busy: u32,
    backoff: BTreeMap<Peer, Backoff>,
}

impl Attempts {
    pub(crate) fn backoff(&self, peer: &Peer) -> Option<Backoff> {
        self.backoff.get(peer).copied()
    }

    /// Returns when a peer may be asked again, or `None` if it may be now.
    pub(crate) fn backoff_end(&self, peer: &Peer, now: Time) -> Option<Time> {
        let (Backoff::Busy(until) | Backoff::Failed(until)) = self.backoff(peer)?;
        (until > now).then_some(until)
    }

    pub(crate) fn back_off(&mut self, peer: Peer, backoff: Backoff) {
        self.backoff.insert(peer, backoff);
    }

    pub(crate) fn end_backoff(&mut self, peer: &Peer) {
        self.backoff.remove(peer);
    }
}

/// The clock of the registry fallback.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    pub(crate) last: Time,
    created: Time,
    /// When the search for a source began; none while the piece only waits for the window.
    started: Option<Time>,
    jitter: Duration,
}

impl Progress {
    pub(crate) fn elapsed(&self, now: Time) -> Duration {
        self.started.map_or(Duration::ZERO, |started| now.since(started))
    }

    /// Returns when a download without progress has waited for `limit`.
    pub(crate) fn deadline(&self, limit: Duration, now: Time) -> Time {
        self.started.map_or(now, |_| self.last) + (limit + self.jitter)
    }

    /// A busy reply counts as progress, but only so long after the start.
    pub(crate) fn postpone_within(&mut self, limit: Duration, now: Time) {
        if self.started.is_some() && self.elapsed(now) < limit {
            self.last = now;
        }
    }

    pub(crate) fn is_overdue(&self, limit: Duration, now: Time) -> bool {
        now.since(self.last) >= limit + self.jitter
    }
}

#[derive(Debug, Default)]
pub(crate) struct Download {
    /// Peers wait here for it.
    pub(crate) for_peers: bool,
    pub(crate) mandate: Option<Mandate>,
    pub(crate) received: Received,
    pub(crate) attempts: Attempts,
    pub(crate) progress: Progress,
    state: State,
    readers: BTreeSet<ReaderId>,
    accepts: Accepts,
    /// The least depth that was announced to a peer. Waiting for a peer at or beyond it could close a cycle.
    depth_ceiling: Option<u8>,
    priority: queue::Priority,
}

impl Download {
    pub(crate) fn urgency(&self) -> Urgency {
        self.priority.urgency.0
    }

    /// The oldest first.
    pub(crate) fn readers(&self) -> impl Iterator<Item = ReaderId> {
        self.readers.iter().copied()
    }

    pub(crate) fn has_readers(&self) -> bool {
        !self.readers.is_empty()
    }

    pub(crate) fn add_reader(&mut self, id: ReaderId, reader: Reader) {
        self.readers.insert(id);
        if reader.no_mirror {
            self.attempts.next_mirror = usize::MAX;
        }
        if reader.relayed {
            self.mandate.get_or_insert(Mandate::Relayed);
            self.commit_depth(0);
        }
    }

    /// A piece that has begun to arrive is completed: a reader that reconnects would otherwise never get further.
    pub(crate) fn is_unwanted(&self) -> bool {
        !self.has_readers() && !self.for_peers && self.received.bytes == 0
    }

    pub(crate) fn accepts(&self) -> Accepts {
        self.accepts
    }

    pub(crate) fn restrict(&mut self, accepts: Accepts) {
        self.accepts = self.accepts.max(accepts);
    }

    pub(crate) fn refuse_referrals(&mut self) {
        self.attempts.referrals = MAX_REFERRALS;
    }

    pub(crate) fn refuses_referrals(&self) -> bool {
        self.attempts.referrals >= MAX_REFERRALS || self.accepts != Accepts::AnyPeer
    }

    pub(crate) fn lease_from(&self) -> Option<Peer> {
        if let Some(Mandate::LeaseFrom(home)) = self.mandate {
            Some(home)
        } else {
            None
        }
    }

    /// Whether peers depend on it.
    pub(crate) fn is_needed_by_peers(&self) -> bool {
        self.for_peers || self.lease_from().is_some()
    }

    /// Whether a waiting peer may get a lease for it.
    pub(crate) fn can_be_leased(&self) -> bool {
        self.accepts == Accepts::AnyPeer && self.lease_from().is_none()
    }

    /// Returns the depth that a home node announces for a piece that it has leased out.
    ///
    /// A lease can be passed on once: from the cluster's home node to the home node of a zone, and from there to the
    /// node that reads. The depth must exceed that of every node further along this chain, so that this node may wait
    /// for them. It is therefore 2, or 1 for a node that has a lease itself and passes it on.
    pub(crate) fn lessor_depth(&self) -> u8 {
        if self.lease_from().is_some() { 1 } else { 2 }
    }

    /// Whether bytes of an upstream serve its purpose. Peers accept only attested pieces.
    pub(crate) fn accepts_bytes_from(&self, bytes: Provenance) -> bool {
        match bytes {
            Provenance::Peers => false,
            Provenance::UntrustedMirror => self.accepts == Accepts::AnyPeer && !self.is_needed_by_peers(),
            Provenance::TrustedMirror => self.accepts == Accepts::AnyPeer,
            Provenance::Registry => true,
        }
    }

    /// Returns the upstream that is read next: each suitable mirror once, then the registry.
    pub(crate) fn next_upstream(&self, config: &Config) -> Upstream {
        let mut mirrors = (self.attempts.next_mirror..config.mirrors.len()).map(Upstream::Mirror);
        mirrors
            .find(|mirror| self.accepts_bytes_from(Provenance::of(*mirror, config)))
            .unwrap_or(Upstream::Registry)
    }

    pub(crate) fn end_lease(&mut self) -> Option<Peer> {
        let home = self.lease_from()?;
        self.mandate = None;
        Some(home)
    }

    pub(crate) fn sources(&self) -> &[Source] {
        if let State::Fetching { sources, .. } = &self.state {
            sources
        } else {
            &[]
        }
    }

    pub(crate) fn read(&self) -> Option<Source> {
        self.sources()
            .iter()
            .copied()
            .find(|source| matches!(source, Source::Upstream(_)))
    }

    pub(crate) fn is_queued(&self) -> bool {
        matches!(self.state, State::Queued)
    }

    pub(crate) fn wants_hedge(&self) -> bool {
        matches!(self.state, State::Fetching { wants_hedge: true, .. })
    }

    pub(crate) fn needs_source(&self) -> bool {
        self.sources().is_empty() || self.wants_hedge()
    }

    /// Whether it needs a source, and is not just waiting for the window.
    fn is_pressing(&self) -> bool {
        (self.progress.started.is_some() || self.is_needed_by_peers() || self.wants_hedge()) && self.needs_source()
    }

    fn start(&mut self, now: Time) {
        if self.progress.started.is_none() {
            self.progress.started = Some(now);
            self.progress.last = now;
        }
        if self.sources().is_empty() {
            self.state = State::Queued;
        }
    }

    /// Waiting for a window is no lack of progress, unless peers have failed it for `long`. A referral is no failure.
    pub(crate) fn wait_for_window(&mut self, long: Duration, now: Time) {
        let Attempts { home_busy, backoff, .. } = &self.attempts;
        let has_failed = *home_busy > 0 || backoff.values().any(|backoff| matches!(backoff, Backoff::Failed(_)));
        if self.sources().is_empty() && (!has_failed || now.since(self.progress.created) < long) {
            self.progress.started = None;
        }
    }

    pub(crate) fn wait_for_peers(&mut self) {
        if self.is_queued() {
            self.state = State::BackingOff;
        }
    }

    pub(crate) fn wait_for_registry(&mut self) {
        if self.is_queued() {
            self.state = State::AwaitingRegistry;
        }
    }

    pub(crate) fn depth(&self) -> Option<u8> {
        match self.state {
            State::Fetching { depth, .. } => depth,
            State::AwaitingRegistry => Some(0),
            State::Queued | State::BackingOff => None,
        }
    }

    /// Of two sources the deeper counts, because the other one may fail.
    pub(crate) fn deepen(&mut self, to: u8) {
        if let State::Fetching { depth, .. } = &mut self.state {
            *depth = Some(to).max(*depth);
        }
    }

    pub(crate) fn set_depth_if_unknown(&mut self, to: u8) {
        self.deepen(self.depth().unwrap_or(to));
    }

    pub(crate) fn depth_ceiling(&self) -> u8 {
        self.depth_ceiling.filter(|_| Rule::Depth.holds()).unwrap_or(u8::MAX)
    }

    /// No peer waits here any more.
    pub(crate) fn release_depth(&mut self) {
        self.depth_ceiling = self.depth_ceiling.filter(|_| self.mandate == Some(Mandate::Relayed));
    }

    /// A peer relies on this depth from now on.
    pub(crate) fn commit_depth(&mut self, depth: u8) {
        self.depth_ceiling = Some(self.depth_ceiling().min(depth));
    }
}
