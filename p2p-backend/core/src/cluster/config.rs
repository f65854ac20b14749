//! The `[swarm]` section of the configuration.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use nydus_host::text::without_value;
use nydus_host::units::size;
use nydus_scheduler::FixedLimits;
use serde::{Deserialize, Deserializer};

use super::discovery::PORT;
use super::member::MAX_ZONE_LEN;

/// At a lower rate, peers would time out on this node.
const MIN_RATE: u64 = 64 << 10;

/// The maximum is limited by the packets a node can process; the minimum fits a small cluster and its dead members.
const MAX_MEMBERS: usize = super::sealed::MAX_SENDERS;
const MIN_MEMBERS: usize = 16;

/// The `[swarm]` section. Without it the node joins no cluster.
#[derive(Debug, Clone, Deserialize, smart_default::SmartDefault)]
#[serde(default)]
pub struct Config {
    /// The address for peers: TCP for data, UDP on the same port for membership.
    #[default(SocketAddr::from(([0, 0, 0, 0], PORT)))]
    pub listen: SocketAddr,
    /// The address advertised to peers, if it differs from the one they observe.
    #[serde(deserialize_with = "some_address")]
    pub advertise: Option<SocketAddr>,
    /// The address for gossip (libp2p, TCP).
    #[default(SocketAddr::from(([0, 0, 0, 0], PORT + 1)))]
    pub gossip_listen: SocketAddr,
    /// A file with the key of the cluster.
    #[default("/etc/nydus/cluster.key".into())]
    pub cluster_key_file: PathBuf,
    /// `host[:port]` of peers: addresses, or names that resolve to several.
    pub seeds: Vec<String>,
    /// Whether mDNS discovers members and announces this node on the local link.
    pub mdns: bool,
    /// The name of this node's zone: members prefer peers of their own zone.
    pub zone: String,
    /// In larger clusters, summaries stay within a zone.
    #[default(2000)]
    pub gossip_members: usize,
    /// Whether members' connections are encrypted.
    #[default(true)]
    pub tls: bool,
    /// Capacity of the member list, including members that died in the last hour.
    #[default(MAX_MEMBERS)]
    pub most_members: usize,
    /// Bytes per second to members; zero is no limit.
    #[serde(deserialize_with = "size")]
    pub upload_rate: u64,
    /// Bytes per second from members; zero is no limit.
    #[serde(deserialize_with = "size")]
    pub download_rate: u64,
    /// Bytes per second from registries; zero is no limit.
    #[serde(deserialize_with = "size")]
    pub source_rate: u64,
    /// The other keys, until [`Self::read_decisions`] has read them.
    #[serde(flatten)]
    pub others: toml::Table,
    /// The scheduler's part.
    #[serde(skip)]
    pub decisions: nydus_scheduler::Config,
}

impl Config {
    /// Reads the scheduler's keys, and returns the windows among them. An error has the key and the reason.
    pub(crate) fn read_decisions(&mut self) -> Result<FixedLimits, (String, String)> {
        let others = std::mem::take(&mut self.others);
        let fixed = FixedLimits {
            window: others.contains_key("window"),
            node_window: others.contains_key("node_window"),
            prefetch_window: others.contains_key("prefetch_window"),
            prefetch_reads: others.contains_key("prefetch_reads"),
        };
        let mut unknown = None;
        let mut note = |key: serde_ignored::Path<'_>| unknown = Some(format!("swarm.{key}"));
        self.decisions = serde_path_to_error::deserialize(serde_ignored::Deserializer::new(others, &mut note))
            .map_err(|error| {
                (
                    format!("swarm.{}", error.path()),
                    without_value(error.inner().message()),
                )
            })?;
        match unknown {
            Some(key) => Err((key, "unknown key; config/nydus-p2p.toml explains every key".into())),
            None => Ok(fixed),
        }
    }

    /// Validates the values; an error has the key and the reason.
    pub fn check(&self) -> Result<(), (&'static str, String)> {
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
        let given = &self.decisions;
        for (key, count, max) in [
            ("swarm.gossip_members", self.gossip_members, 1_000_000),
            ("swarm.window", given.window, 1024),
            ("swarm.node_window", given.node_window, 1024),
            ("swarm.backlog", given.backlog as usize, 1024),
            ("swarm.uploads_per_piece", given.uploads_per_piece, 64),
            ("swarm.waiters_per_piece", given.waiters_per_piece, 64),
            ("swarm.uploads", given.most_uploads, 1024),
            ("swarm.queue", given.queue, 65_536),
            ("swarm.prefetch_window", given.prefetch_window, 1024),
            ("swarm.prefetch_reads", given.prefetch_reads, 64),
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
        let given = &self.decisions;
        for (key, duration, min, max) in [
            ("swarm.hedge", given.hedge, 1, 600),
            ("swarm.peer_timeout", given.peer_timeout, 50, 600),
            ("swarm.keepalive_interval", given.keepalive_interval, 10, 60),
            ("swarm.deadline", given.deadline, 100, 600),
            ("swarm.lease", given.lease, 50, 600),
            ("swarm.report", given.report, 1, 10),
            ("swarm.registry_fallback_after", given.registry_fallback_after, 100, 600),
            ("swarm.registry_fallback_jitter", given.registry_fallback_jitter, 0, 600),
            ("swarm.peer_retry_after", given.peer_retry_after, 100, 600),
            ("swarm.quarantine", given.quarantine, 1000, 604_800),
            ("swarm.eviction_notice", given.eviction_notice, 0, 600),
            ("swarm.summary", given.summary, 1000, 600),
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
        let given = &self.decisions;
        // Waiters and leases get a keepalive every `keepalive_interval`; a shorter timeout would drop healthy peers.
        for (key, duration, than, shorter) in [
            ("swarm.peer_timeout", given.peer_timeout, "swarm.hedge", given.hedge),
            (
                "swarm.peer_timeout",
                given.peer_timeout,
                "swarm.keepalive_interval",
                given.keepalive_interval,
            ),
            (
                "swarm.lease",
                given.lease,
                "swarm.keepalive_interval",
                given.keepalive_interval,
            ),
        ] {
            if duration <= shorter {
                return Err((key, format!("{duration:?} is not longer than {than} ({shorter:?})")));
            }
        }
        Ok(())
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
