//! The scheduler's settings. Timeouts are lower bounds, which `timing` lengthens. docs/dev/protocol.md gives the
//! reasons for the defaults.

use std::time::Duration;

use nydus_host::units::{duration, size};
use serde::Deserialize;

use crate::registries::registry_name;

/// What a piece needs before readers that do not verify get it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Trust {
    /// A member's attestation.
    #[default]
    Members,
    /// This node's own registry read, or the digest of the whole.
    Proof,
}

/// The scheduler's settings. Those that are not skipped are keys of `[swarm]`.
#[derive(Debug, Clone, Deserialize, smart_default::SmartDefault)]
#[serde(default)]
pub struct Config {
    /// Pieces of a blob that are requested at once.
    #[default(5)]
    pub window: usize,
    /// Requests for local readers at once, over all blobs.
    #[default(12)]
    pub node_window: usize,
    /// Pieces in one request to a holder.
    #[default(4)]
    #[serde(skip)]
    pub run: u32,
    /// A holder with this many pieces to send is not asked.
    #[default(4)]
    pub backlog: u32,
    /// Concurrent uploads of one piece.
    #[default(3)]
    pub uploads_per_piece: usize,
    /// Peers that may wait for one download in a large cluster; further ones are referred.
    #[default(6)]
    pub waiters_per_piece: usize,
    /// Concurrent uploads, not counting slow ones.
    #[default(4)]
    #[serde(skip)]
    pub uploads: usize,
    /// Concurrent uploads, slow ones included.
    #[default(64)]
    #[serde(rename = "uploads")]
    pub most_uploads: usize,
    /// Open requests of peers; further ones get a busy reply.
    #[default(256)]
    pub queue: usize,
    /// An older upload is slow.
    #[default(Duration::from_millis(100))]
    #[serde(skip)]
    pub slow_upload: Duration,
    /// The minimum time without a response after which a second holder is asked.
    #[default(Duration::from_millis(30))]
    #[serde(deserialize_with = "duration")]
    pub hedge: Duration,
    /// A peer is unreachable after twice this silence, or after this silence if other peers have given up on it.
    #[default(Duration::from_millis(250))]
    #[serde(deserialize_with = "duration", alias = "silence")]
    pub peer_timeout: Duration,
    /// The interval of keepalives to waiting peers, and of lease renewals.
    #[default(Duration::from_millis(100))]
    #[serde(deserialize_with = "duration", alias = "pending")]
    pub keepalive_interval: Duration,
    /// Holder updates within this time share a report.
    #[default(Duration::from_millis(25))]
    #[serde(deserialize_with = "duration")]
    pub report: Duration,
    /// The minimum time between two summaries.
    #[default(Duration::from_secs(10))]
    #[serde(deserialize_with = "duration")]
    pub summary: Duration,
    /// A download without progress for this long reads the registry.
    #[default(Duration::from_secs(2))]
    #[serde(deserialize_with = "duration", alias = "alone")]
    pub registry_fallback_after: Duration,
    /// Spreads those reads of different nodes.
    #[default(Duration::from_secs(2))]
    #[serde(deserialize_with = "duration", alias = "alone_spread")]
    pub registry_fallback_jitter: Duration,
    /// How long downloads wait for the first view.
    #[default(Duration::from_secs(1))]
    #[serde(skip)]
    pub no_view: Duration,
    /// For a home node that sends only keepalives; a holder gets twice as long.
    #[default(Duration::from_secs(3))]
    #[serde(deserialize_with = "duration")]
    pub deadline: Duration,
    /// A lease expires twice as long after its last renewal.
    #[default(Duration::from_millis(250))]
    #[serde(deserialize_with = "duration")]
    pub lease: Duration,
    /// How long an unreachable peer is not asked.
    #[default(Duration::from_secs(20))]
    #[serde(deserialize_with = "duration", alias = "dead")]
    pub peer_retry_after: Duration,
    /// Spreads the reports to new home nodes after a change of the view.
    #[default(Duration::from_millis(500))]
    #[serde(skip)]
    pub rereport: Duration,
    /// For this long after its start a home node looks for unreported replicas.
    #[default(Duration::from_secs(60))]
    #[serde(skip)]
    pub newcomer: Duration,
    /// How long a withdrawn blob is still served.
    #[default(Duration::from_secs(10))]
    #[serde(deserialize_with = "duration", alias = "withdrawn")]
    pub eviction_notice: Duration,
    /// How long a misbehaving peer is neither asked nor served.
    #[default(Duration::from_secs(3600))]
    #[serde(deserialize_with = "duration")]
    pub quarantine: Duration,
    /// How long a caller's grant is fresh.
    #[default(Duration::from_secs(300))]
    #[serde(skip)]
    pub grant: Duration,
    /// How long a public grant lasts before its grace. It is fresh for `grant` at most.
    #[default(Duration::from_secs(3600))]
    #[serde(skip)]
    pub public: Duration,
    /// How long either is stale afterwards.
    #[default(Duration::from_secs(3600))]
    #[serde(skip)]
    pub grace: Duration,
    /// Bytes per second that prefetch reads from registries on this node; zero is no limit.
    #[serde(deserialize_with = "size")]
    pub prefetch_rate: u64,
    /// As `node_window`, for prefetch.
    #[default(6)]
    pub prefetch_window: usize,
    /// Concurrent registry reads of prefetch in the whole cluster.
    #[default(4)]
    pub prefetch_reads: usize,
    /// For readers that do not verify.
    #[default(Trust::Members)]
    pub trust: Trust,
    /// Holders that are remembered per blob.
    #[default(32)]
    #[serde(skip)]
    pub neighbours: usize,
    /// The registries that may be read. `*` stands for all whose name does not begin with `@`, as that of a source
    /// does.
    #[serde(skip)]
    pub registries: Vec<String>,
    /// Those that are read with this node's account, so their blobs are not declared public.
    #[serde(skip)]
    pub lent: Vec<String>,
    /// The mirrors that are asked before the registry, in order: whether each is trusted.
    #[serde(skip)]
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
