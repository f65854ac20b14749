//! The scheduler's settings. Timeouts are lower bounds, which `timing` lengthens. docs/dev/protocol.md gives the
//! reasons for the defaults.

use std::time::Duration;

use crate::registries::registry_name;

/// What a piece needs before readers that do not verify get it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Trust {
    /// A member's attestation.
    #[default]
    Members,
    /// This node's own registry read, or the digest of the whole.
    Proof,
}

/// The scheduler's settings.
#[derive(Debug, Clone)]
pub struct Config {
    /// Pieces of a blob that are requested at once.
    pub window: usize,
    /// Requests for local readers at once, over all blobs.
    pub node_window: usize,
    /// Pieces in one request to a holder.
    pub run: u32,
    /// A holder with this many pieces to send is not asked.
    pub backlog: u32,
    /// Concurrent uploads of one piece.
    pub uploads_per_piece: usize,
    /// Peers that may wait for one download in a large cluster; further ones are referred.
    pub waiters_per_piece: usize,
    /// Concurrent uploads, not counting slow ones.
    pub uploads: usize,
    /// Concurrent uploads, slow ones included.
    pub most_uploads: usize,
    /// Open requests of peers; further ones get a busy reply.
    pub queue: usize,
    /// An older upload is slow.
    pub slow_upload: Duration,
    /// The minimum time without a response after which a second holder is asked.
    pub hedge: Duration,
    /// A peer is unreachable after twice this silence, or after this silence if other peers have given up on it.
    pub peer_timeout: Duration,
    /// The interval of keepalives to waiting peers, and of lease renewals.
    pub keepalive_interval: Duration,
    /// Holder updates within this time share a report.
    pub report: Duration,
    /// The minimum time between two summaries.
    pub summary: Duration,
    /// A download without progress for this long reads the registry.
    pub registry_fallback_after: Duration,
    /// Spreads those reads of different nodes.
    pub registry_fallback_jitter: Duration,
    /// How long downloads wait for the first view.
    pub no_view: Duration,
    /// For a home node that sends only keepalives; a holder gets twice as long.
    pub deadline: Duration,
    /// A lease expires twice as long after its last renewal.
    pub lease: Duration,
    /// How long an unreachable peer is not asked.
    pub peer_retry_after: Duration,
    /// Spreads the reports to new home nodes after a change of the view.
    pub rereport: Duration,
    /// For this long after its start a home node looks for unreported replicas.
    pub newcomer: Duration,
    /// How long a withdrawn blob is still served.
    pub eviction_notice: Duration,
    /// How long a misbehaving peer is neither asked nor served.
    pub quarantine: Duration,
    /// How long a caller's grant is fresh.
    pub grant: Duration,
    /// How long a public grant lasts before its grace. It is fresh for `grant` at most.
    pub public: Duration,
    /// How long either is stale afterwards.
    pub grace: Duration,
    /// Bytes per second that prefetch reads from registries on this node; zero is no limit.
    pub prefetch_rate: u64,
    /// As `node_window`, for prefetch.
    pub prefetch_window: usize,
    /// Concurrent registry reads of prefetch in the whole cluster.
    pub prefetch_reads: usize,
    /// For readers that do not verify.
    pub trust: Trust,
    /// Holders that are remembered per blob.
    pub neighbours: usize,
    /// The registries that may be read. `*` stands for all whose name does not begin with `@`, as that of a source
    /// does.
    pub registries: Vec<String>,
    /// Those that are read with this node's account, so their blobs are not declared public.
    pub lent: Vec<String>,
    /// The mirrors that are asked before the registry, in order: whether each is trusted.
    pub mirrors: Vec<bool>,
}

impl Config {
    pub(crate) fn reads(&self, origin: &str) -> bool {
        let host = registry_name(origin);
        self.registries
            .iter()
            .any(|name| name == host || name == "*" && !host.is_empty() && !host.starts_with('@'))
    }

    pub(crate) fn lends(&self, origin: &str) -> bool {
        self.lent.iter().any(|name| name == registry_name(origin))
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            window: 5,
            node_window: 12,
            run: 4,
            backlog: 4,
            uploads_per_piece: 3,
            waiters_per_piece: 6,
            uploads: 4,
            most_uploads: 64,
            queue: 256,
            slow_upload: Duration::from_millis(100),
            hedge: Duration::from_millis(30),
            peer_timeout: Duration::from_millis(250),
            keepalive_interval: Duration::from_millis(100),
            report: Duration::from_millis(25),
            summary: Duration::from_secs(10),
            registry_fallback_after: Duration::from_secs(2),
            registry_fallback_jitter: Duration::from_secs(2),
            no_view: Duration::from_secs(1),
            deadline: Duration::from_secs(3),
            lease: Duration::from_millis(250),
            peer_retry_after: Duration::from_secs(20),
            rereport: Duration::from_millis(500),
            newcomer: Duration::from_secs(60),
            eviction_notice: Duration::from_secs(10),
            quarantine: Duration::from_secs(3600),
            grant: Duration::from_secs(300),
            public: Duration::from_secs(3600),
            grace: Duration::from_secs(3600),
            prefetch_rate: 0,
            prefetch_window: 6,
            prefetch_reads: 4,
            trust: Trust::Members,
            neighbours: 32,
            registries: Vec::new(),
            lent: Vec::new(),
            mirrors: Vec::new(),
        }
    }
}
