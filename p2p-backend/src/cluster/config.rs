//! The `[swarm]` section of the configuration.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Deserializer};

use crate::quantity::{duration, size};
use nydus_scheduler::config::Trust;

use super::member::MAX_ZONE_LEN;

/// At a lower rate, peers would time out on this node.
const MIN_RATE: u64 = 64 << 10;

/// The maximum is limited by the packets a node can process; the minimum fits a small cluster and its dead members.
const MAX_MEMBERS: usize = super::sealed::MAX_SENDERS;
const MIN_MEMBERS: usize = 16;

/// The `[swarm]` section. Without it the node joins no cluster.
#[derive(Debug, Clone, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The address for peers: TCP for data, UDP on the same port for membership.
    pub listen: SocketAddr,
    /// The address advertised to peers, if it differs from the one they observe.
    #[serde(deserialize_with = "some_address")]
    pub advertise: Option<SocketAddr>,
    /// The address for gossip (libp2p, TCP).
    pub gossip_listen: SocketAddr,
    /// A file with the key of the cluster.
    pub cluster_key_file: PathBuf,
    /// `host[:port]` of peers: addresses, or names that resolve to several.
    pub seeds: Vec<String>,
    /// Whether mDNS discovers members and announces this node on the local link.
    pub mdns: bool,
    /// The name of this node's zone: members prefer peers of their own zone.
    pub zone: String,
    /// In larger clusters, summaries stay within a zone.
    pub gossip_members: usize,
    /// Whether members' connections are encrypted.
    pub tls: bool,
    /// Capacity of the member list, including members that died in the last hour.
    pub most_members: usize,
    /// Pieces of one blob requested at once.
    pub window: usize,
    /// Pieces requested at once for local readers, across all blobs.
    pub node_window: usize,
    /// A peer with this many queued pieces gets no requests.
    pub backlog: u32,
    /// Concurrent uploads of one piece.
    pub uploads_per_piece: usize,
    /// Maximum number of peers waiting for one piece in flight.
    pub waiters_per_piece: usize,
    /// Concurrent uploads in total.
    pub uploads: usize,
    /// Maximum number of active and queued peer requests.
    pub queue: usize,
    /// Pieces requested at once for prefetch.
    pub prefetch_window: usize,
    /// Concurrent registry reads for prefetch in the whole cluster.
    pub prefetch_reads: usize,
    /// Bytes per second that prefetch may read from registries on this node; zero is no limit.
    #[serde(deserialize_with = "size")]
    pub prefetch_rate: u64,
    /// Bytes per second to members; zero is no limit.
    #[serde(deserialize_with = "size")]
    pub upload_rate: u64,
    /// Bytes per second from members; zero is no limit.
    #[serde(deserialize_with = "size")]
    pub download_rate: u64,
    /// Bytes per second from registries; zero is no limit.
    #[serde(deserialize_with = "size")]
    pub source_rate: u64,
    /// The evidence required for readers that do not verify for themselves: `members` or `proof`.
    #[serde(deserialize_with = "trust")]
    pub trust: Trust,
    /// Minimum wait for a response before a second source is asked.
    #[serde(deserialize_with = "duration")]
    pub hedge: Duration,
    /// A peer that is silent for this long is unreachable.
    #[serde(deserialize_with = "duration", alias = "silence")]
    pub peer_timeout: Duration,
    /// Interval of keepalives to waiting peers.
    #[serde(deserialize_with = "duration", alias = "pending")]
    pub keepalive_interval: Duration,
    /// Timeout for a home node that sends only keepalives; doubled for other peers.
    #[serde(deserialize_with = "duration")]
    pub deadline: Duration,
    /// A lease expires this long after its last renewal.
    #[serde(deserialize_with = "duration")]
    pub lease: Duration,
    /// Batching interval of holder updates.
    #[serde(deserialize_with = "duration")]
    pub report: Duration,
    /// After this long without progress a node reads the registry itself.
    #[serde(deserialize_with = "duration", alias = "alone")]
    pub registry_fallback_after: Duration,
    /// Jitter added to `registry_fallback_after`.
    #[serde(deserialize_with = "duration", alias = "alone_spread")]
    pub registry_fallback_jitter: Duration,
    /// How long an unreachable peer gets no requests.
    #[serde(deserialize_with = "duration", alias = "dead")]
    pub peer_retry_after: Duration,
    /// How long a peer that sent or attested wrong bytes is banned.
    #[serde(deserialize_with = "duration")]
    pub quarantine: Duration,
    /// How long a blob is still served after its eviction was announced.
    #[serde(deserialize_with = "duration", alias = "withdrawn")]
    pub eviction_notice: Duration,
    /// Minimum interval between cache summaries.
    #[serde(deserialize_with = "duration")]
    pub summary: Duration,
}

impl Default for Config {
    fn default() -> Self {
        let decisions = nydus_scheduler::Config::default();
        Self {
            listen: SocketAddr::from(([0, 0, 0, 0], super::discovery::PORT)),
            advertise: None,
            gossip_listen: SocketAddr::from(([0, 0, 0, 0], super::discovery::PORT + 1)),
            cluster_key_file: PathBuf::from("/etc/nydus/cluster.key"),
            seeds: Vec::new(),
            mdns: false,
            zone: String::new(),
            gossip_members: 2000,
            tls: true,
            most_members: MAX_MEMBERS,
            window: decisions.window,
            node_window: decisions.node_window,
            backlog: decisions.backlog,
            uploads_per_piece: decisions.uploads_per_piece,
            waiters_per_piece: decisions.waiters_per_piece,
            uploads: decisions.most_uploads,
            queue: decisions.queue,
            prefetch_window: decisions.prefetch_window,
            prefetch_reads: decisions.prefetch_reads,
            prefetch_rate: decisions.prefetch_rate,
            upload_rate: 0,
            download_rate: 0,
            source_rate: 0,
            trust: decisions.trust,
            hedge: decisions.hedge,
            peer_timeout: decisions.peer_timeout,
            keepalive_interval: decisions.keepalive_interval,
            deadline: decisions.deadline,
            lease: decisions.lease,
            report: decisions.report,
            registry_fallback_after: decisions.registry_fallback_after,
            registry_fallback_jitter: decisions.registry_fallback_jitter,
            peer_retry_after: decisions.peer_retry_after,
            quarantine: decisions.quarantine,
            eviction_notice: decisions.eviction_notice,
            summary: decisions.summary,
        }
    }
}

impl Config {
    /// Validates the values; an error has the key and the reason.
    pub(crate) fn check(&self) -> Result<(), (&'static str, String)> {
        if !self.cluster_key_file.is_absolute() {
            let path = self.cluster_key_file.display();
            return Err(("swarm.cluster_key_file", format!("`{path}` is not an absolute path")));
        }
        if let Some(address) = self.advertise
            && (address.ip().is_unspecified() || address.port() == 0)
        {
            let reason = format!("`{address}` is no address that others can reach; give this node's own, with a port");
            return Err(("swarm.advertise", reason));
        }
        if self.zone.len() > MAX_ZONE_LEN || !self.zone.bytes().all(|byte| byte.is_ascii_graphic()) {
            let reason = format!(
                "`{}` is not a name of at most {MAX_ZONE_LEN} visible ASCII characters",
                self.zone
            );
            return Err(("swarm.zone", reason));
        }
        self.check_counts()?;
        self.check_durations()?;
        self.check_rates()?;
        self.check_timeout_order()?;
        for seed in &self.seeds {
            let is_invalid = |byte: u8| !byte.is_ascii_graphic() || matches!(byte, b'/' | b'@' | b'?' | b'#' | b',');
            if seed.is_empty() || seed.bytes().any(is_invalid) {
                return Err(("swarm.seeds", format!("`{seed}` is not host[:port]")));
            }
        }
        Ok(())
    }

    fn check_counts(&self) -> Result<(), (&'static str, String)> {
        for (key, count, max) in [
            ("swarm.gossip_members", self.gossip_members, 1_000_000),
            ("swarm.window", self.window, 1024),
            ("swarm.node_window", self.node_window, 1024),
            ("swarm.backlog", self.backlog as usize, 1024),
            ("swarm.uploads_per_piece", self.uploads_per_piece, 64),
            ("swarm.waiters_per_piece", self.waiters_per_piece, 64),
            ("swarm.uploads", self.uploads, 1024),
            ("swarm.queue", self.queue, 65_536),
            ("swarm.prefetch_window", self.prefetch_window, 1024),
            ("swarm.prefetch_reads", self.prefetch_reads, 64),
        ] {
            if count == 0 || count > max {
                return Err((key, format!("{count} is out of range; give 1 to {max}")));
            }
        }
        if !(MIN_MEMBERS..=MAX_MEMBERS).contains(&self.most_members) {
            let reason = format!(
                "{} is out of range; give {MIN_MEMBERS} to {MAX_MEMBERS}",
                self.most_members
            );
            return Err(("swarm.most_members", reason));
        }
        Ok(())
    }

    fn check_durations(&self) -> Result<(), (&'static str, String)> {
        for (key, duration, min, max) in [
            ("swarm.hedge", self.hedge, 1, 600),
            ("swarm.peer_timeout", self.peer_timeout, 50, 600),
            ("swarm.keepalive_interval", self.keepalive_interval, 10, 60),
            ("swarm.deadline", self.deadline, 100, 600),
            ("swarm.lease", self.lease, 50, 600),
            ("swarm.report", self.report, 1, 10),
            ("swarm.registry_fallback_after", self.registry_fallback_after, 100, 600),
            ("swarm.registry_fallback_jitter", self.registry_fallback_jitter, 0, 600),
            ("swarm.peer_retry_after", self.peer_retry_after, 100, 600),
            ("swarm.quarantine", self.quarantine, 1000, 604_800),
            ("swarm.eviction_notice", self.eviction_notice, 0, 600),
            ("swarm.summary", self.summary, 1000, 600),
        ] {
            if duration < Duration::from_millis(min) || duration > Duration::from_secs(max) {
                return Err((key, format!("{duration:?} is out of range; give {min}ms to {max}s")));
            }
        }
        Ok(())
    }

    fn check_rates(&self) -> Result<(), (&'static str, String)> {
        for (key, rate) in [
            ("swarm.upload_rate", self.upload_rate),
            ("swarm.download_rate", self.download_rate),
            ("swarm.source_rate", self.source_rate),
        ] {
            if (1..MIN_RATE).contains(&rate) {
                let reason = format!("{rate} bytes per second is too little; give at least 64KiB, or 0 for no limit");
                return Err((key, reason));
            }
        }
        Ok(())
    }

    fn check_timeout_order(&self) -> Result<(), (&'static str, String)> {
        // Waiters and leases get a keepalive every `keepalive_interval`; a shorter timeout would drop healthy peers.
        for (key, duration, than, shorter) in [
            ("swarm.peer_timeout", self.peer_timeout, "swarm.hedge", self.hedge),
            (
                "swarm.peer_timeout",
                self.peer_timeout,
                "swarm.keepalive_interval",
                self.keepalive_interval,
            ),
            (
                "swarm.lease",
                self.lease,
                "swarm.keepalive_interval",
                self.keepalive_interval,
            ),
        ] {
            if duration <= shorter {
                return Err((key, format!("{duration:?} is not longer than {than} ({shorter:?})")));
            }
        }
        Ok(())
    }
}

impl Config {
    /// Returns the scheduler's configuration; `registries` are those that may be read.
    pub(crate) fn decisions(&self, registries: Vec<String>) -> nydus_scheduler::Config {
        nydus_scheduler::Config {
            window: self.window,
            node_window: self.node_window,
            backlog: self.backlog,
            uploads_per_piece: self.uploads_per_piece,
            waiters_per_piece: self.waiters_per_piece,
            most_uploads: self.uploads,
            queue: self.queue,
            prefetch_window: self.prefetch_window,
            prefetch_reads: self.prefetch_reads,
            prefetch_rate: self.prefetch_rate,
            trust: self.trust,
            hedge: self.hedge,
            peer_timeout: self.peer_timeout,
            keepalive_interval: self.keepalive_interval,
            deadline: self.deadline,
            lease: self.lease,
            report: self.report,
            registry_fallback_after: self.registry_fallback_after,
            registry_fallback_jitter: self.registry_fallback_jitter,
            peer_retry_after: self.peer_retry_after,
            quarantine: self.quarantine,
            eviction_notice: self.eviction_notice,
            summary: self.summary,
            registries,
            ..nydus_scheduler::Config::default()
        }
    }
}

fn trust<'de, D: Deserializer<'de>>(from: D) -> Result<Trust, D::Error> {
    match String::deserialize(from)?.as_str() {
        "members" => Ok(Trust::Members),
        "proof" => Ok(Trust::Proof),
        other => Err(serde::de::Error::custom(format!(
            "`{other}` is neither `members` nor `proof`"
        ))),
    }
}

fn some_address<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SocketAddr>, D::Error> {
    let text = String::deserialize(from)?;
    if text.is_empty() {
        return Ok(None);
    }
    let wrong = |_| serde::de::Error::custom(format!("`{text}` is not an address with a port such as 10.0.0.3:4011"));
    text.parse().map(Some).map_err(wrong)
}
