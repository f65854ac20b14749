//! The configuration of `nydus-p2p`: one TOML file, then flags.
//!
//! An unknown key is an error: a misspelt quota must not be found when the disk is full. The rest of the mirror parses
//! no configuration text, and knows only [`Settings`].

pub mod dragonfly;
mod durations;
mod error;
pub mod handoff;
pub mod proxy;
pub mod source;
pub mod upstreams;
pub mod warnings;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::IpNet;
use nydus_control::mirror_config;
pub use nydus_control::mirror_config::canonical;
use nydus_host::ports;
use nydus_host::space::{Limits, Share, Size};
use nydus_host::text::{from_toml, without_userinfo};
use nydus_scheduler::FixedLimits;
use serde::{Deserialize, Deserializer};

use crate::cluster;
use crate::origin::{Origin, PUT_SOURCE};
pub use durations::{AuthTtl, Timeouts};
use error::invalid_value;
pub use error::{ConfigError, PrepareError, password_in, read_secret};
use handoff::HandoffConfig;
use proxy::ProxyConfig;
use source::SourceConfig;
pub use upstreams::{Registry, UpstreamMirror};

/// Where the daemon looks when no `--config` is given; a missing file there means the defaults.
pub const DEFAULT_PATH: &str = mirror_config::PATH;

/// The name of the entry that admits the registries without one.
pub(crate) const ANY_REGISTRY: &str = "*";

const ABANDON_AFTER: Duration = Duration::from_secs(30);
/// Longer than the gaps of a registry's rollout, which kubelet's next pull after 10 s outlasts.
const MIN_OUTAGE: Duration = Duration::from_secs(20);

/// Every key of the file.
#[derive(Debug, Clone, Deserialize, smart_default::SmartDefault)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// The address for registry requests.
    // Dragonfly's ports, on loopback: reads are authorized, but any caller can cause load.
    #[default(mirror_config::LISTEN)]
    pub listen: SocketAddr,
    /// The address for `/healthy`.
    #[default(SocketAddr::from(([127, 0, 0, 1], 4003)))]
    pub health_listen: SocketAddr,
    /// The address for `/metrics`.
    #[default(mirror_config::METRICS_LISTEN)]
    pub metrics_listen: SocketAddr,
    /// The directory of the piece cache; one daemon at a time.
    #[default(mirror_config::DATA_DIR.into())]
    pub data_dir: PathBuf,
    /// Allocated bytes of `data_dir` before pieces are evicted; 0 caches nothing. None: it follows the disk.
    #[serde(deserialize_with = "bytes")]
    pub quota: Option<u64>,
    keep_free: Option<Share>,
    min_free: Option<Share>,
    /// The registry of requests that name none; empty: the host at the start of their path, or else Docker Hub.
    pub default_registry: String,
    /// Whether a ranged request starts a background fetch of the whole blob.
    pub prefetch: bool,
    /// A `tracing` filter: `error`, `warn`, `info`, `debug`, `trace`.
    #[default("info")]
    pub log_level: String,
    /// The `[timeouts]` section.
    pub timeouts: Timeouts,
    /// Lifetimes in the authorization cache.
    pub rights: AuthTtl,
    /// Other mirrors, tried in order before the registry.
    #[serde(rename = "mirror")]
    pub mirrors: Vec<UpstreamMirror>,
    /// The registries that callers may name.
    #[serde(rename = "registry")]
    pub registries: Vec<Registry>,
    /// The cluster settings; `None` for a standalone node.
    pub swarm: Option<cluster::Config>,
    /// An image that is named by a tag is made from a peer's sums, before this node has read its files.
    pub trust_peer_sums: bool,
    /// Pulls through `hosts.toml` get their registry's challenge, although the mirror has a hub.
    pub relay_challenges: bool,
    /// In an outage, a tag is answered with its last known digest.
    pub stale_tags: bool,
    /// The address for callers that are no part of the node.
    pub pod_listen: Option<SocketAddr>,
    /// Those that `pod_listen` admits besides the node and its own pods.
    #[serde(deserialize_with = "networks")]
    pub pod_networks: Vec<IpNet>,
    /// `pod_listen` serves the listed registries too.
    pub pod_registries: bool,
    /// On the status page.
    pub show_private_names: bool,
    /// Further names by which the listeners on loopback may be called.
    pub allowed_hosts: Vec<String>,
    pub proxy: ProxyConfig,
    /// None: pods cannot hand files to each other.
    pub handoff: Option<HandoffConfig>,
    #[serde(rename = "source")]
    pub sources: Vec<SourceConfig>,
    /// `keep_free` and `min_free`, checked against each other; without the quota.
    #[serde(skip)]
    pub limits: Limits,
    /// How long a transfer goes on without a caller or peer. It has no key; tests shorten it.
    #[serde(skip)]
    #[default(ABANDON_AFTER)]
    pub abandon_after: Duration,
    /// How long an outage lasts before a tag is answered from its record. It has no key; tests shorten it.
    #[serde(skip)]
    #[default(MIN_OUTAGE)]
    pub min_outage: Duration,
    /// The windows that the file names in `[swarm]`.
    #[serde(skip)]
    pub(crate) fixed_limits: FixedLimits,
}

fn networks<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<IpNet>, D::Error> {
    let parse = |text: String| {
        let address = || text.parse::<std::net::IpAddr>().map(IpNet::from);
        let invalid = |_| serde::de::Error::custom(format!("{text:?} is no network; write it like \"10.0.0.0/8\""));
        text.parse().or_else(|_| address()).map_err(invalid)
    };
    Vec::deserialize(deserializer)?.into_iter().map(parse).collect()
}

impl Settings {
    /// Reads `path`. The result is not yet [checked](Self::checked).
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        Self::parse(&error::read_config(path)?, path)
    }

    /// Reads `text`, which came from `path`, and checks the keys that [`Self::checked`] does not.
    pub fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        let malformed = |error| ConfigError::Parse {
            path: path.to_owned(),
            error: Box::new(error),
        };
        let mut file: Self = from_toml(text).map_err(malformed)?;
        remove_repeated(&mut file.sources);

        let whole_blob = file.timeouts.whole_blob;
        if whole_blob < Duration::from_secs(1) || whole_blob > Duration::from_secs(3600) {
            let reason = format!("{whole_blob:?} is out of range; give 1s to 60m");
            return invalid_value("timeouts.whole_blob", reason);
        }
        let limits = Limits::new(None, file.keep_free, file.min_free);
        file.limits = limits.map_err(|reason| ConfigError::value("min_free", reason))?;
        if file.pod_registries && file.pod_listen.is_none() {
            return invalid_value(
                "pod_registries",
                "it needs `pod_listen`; add that, such as \"0.0.0.0:4004\"".into(),
            );
        }
        file.check_allowed_hosts()?;
        source::check(&file.sources)?;
        file.proxy.check()?;
        file.handoff.iter().try_for_each(HandoffConfig::check)?;
        if let Some(swarm) = &mut file.swarm {
            let fixed = swarm.read_decisions();
            file.fixed_limits = fixed.map_err(|(key, reason)| ConfigError::Value { key, reason })?;
        }
        Ok(file)
    }

    /// Validates the values, and adds Docker Hub where it is not configured.
    pub fn checked(mut self) -> Result<Self, ConfigError> {
        if self.data_dir.as_os_str().is_empty() || !self.data_dir.is_absolute() {
            return invalid_value(
                "data_dir",
                format!("`{}` is not an absolute path", self.data_dir.display()),
            );
        }
        self.check_durations()?;
        self.check_upstreams()?;
        if let Some(Err((key, reason))) = self.swarm.as_ref().map(cluster::Config::check) {
            return invalid_value(key, reason);
        }
        tracing_subscriber::EnvFilter::try_new(&self.log_level).map_err(|source| ConfigError::Value {
            key: "log_level".into(),
            reason: format!("`{}`: {source}; give error, warn, info, debug or trace", self.log_level),
        })?;
        Ok(self)
    }

    /// Returns `log_level` as the filter to install.
    ///
    /// The gossip libraries warn of what any restart of a peer causes, so they log only from `debug` on, or by name.
    /// So does that for routes, which warns of each field that a newer kernel has added.
    /// A filter takes an unknown word such as `warning` for the name of a module, and would then drop every line.
    /// So warnings and errors are logged unless `log_level` has a level of its own.
    pub fn log_filter(&self) -> String {
        let verbose = self
            .log_level
            .split(',')
            .any(|directive| matches!(directive.trim(), "debug" | "trace"));
        let libraries = if verbose {
            "libp2p_swarm=warn"
        } else {
            "libp2p=off,yamux=off,multistream_select=off,netlink_packet_route=off"
        };
        // `nydus_backend` stands for the whole mirror, of which the registry client is a part.
        let mut directives = self.log_level.split(',').map(str::trim);
        let client = directives.rfind(|directive| directive.split('=').next() == Some("nydus_backend"));
        let client = client.map(|directive| directive.replace("nydus_backend", "nydus_registry") + ",");
        format!("warn,{libraries},{}{}", client.unwrap_or_default(), self.log_level)
    }

    fn check_allowed_hosts(&self) -> Result<(), ConfigError> {
        let is_name = |name: &str| {
            name.bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
        };
        if let Some(wrong) = self.allowed_hosts.iter().find(|name| name.is_empty() || !is_name(name)) {
            let reason = format!(
                "{:?} is no host name; write it without scheme, port and wildcard",
                without_userinfo(wrong)
            );
            return invalid_value("allowed_hosts", reason);
        }
        Ok(())
    }

    /// Returns the TCP addresses that the mirror listens on, each with its key.
    pub fn listeners(&self) -> Vec<(&'static str, SocketAddr)> {
        let mut all = vec![
            ("listen", self.listen),
            ("health_listen", self.health_listen),
            ("metrics_listen", self.metrics_listen),
        ];
        all.extend(self.pod_listen.map(|address| ("pod_listen", address)));
        if let Some(swarm) = &self.swarm {
            all.push(("swarm.listen", swarm.listen));
            all.push(("swarm.gossip_listen", swarm.gossip_listen));
        }
        all
    }

    /// Fails if two listeners have one address.
    pub fn check_listeners(&self) -> Result<(), ConfigError> {
        let all = self.listeners();
        for (at, (key, address)) in all.iter().enumerate() {
            let is_same = |(_, other): &&(&str, SocketAddr)| address.port() != 0 && ports::overlap(*address, *other);
            if let Some((other, taken)) = all[..at].iter().find(is_same) {
                return invalid_value(
                    key,
                    format!("{address} is taken by `{other}`, which is {taken}; give one of them another port"),
                );
            }
        }
        Ok(())
    }

    /// Returns the scheduler's part.
    pub(crate) fn decisions(&self) -> nydus_scheduler::Config {
        let section = self.swarm.clone().unwrap_or_default();
        let lent = self.registries.iter().filter(|registry| registry.lend.is_some());
        let registries = self.registries.iter().map(|registry| registry.name.clone());
        let sources = self
            .sources
            .iter()
            .map(|source| &*source.name)
            .chain([PUT_SOURCE])
            .map(Origin::upstream_of);
        nydus_scheduler::Config {
            grant: self.rights.grant,
            public: self.rights.public,
            grace: self.rights.grace,
            lent: lent.map(|registry| registry.name.clone()).collect(),
            mirrors: self.mirrors.iter().map(|mirror| mirror.trusted).collect(),
            registries: registries.chain(sources).collect(),
            ..section.decisions
        }
    }
}

/// Keeps the first of equal entries, because instructions that append to the file may be followed twice.
fn remove_repeated<T: PartialEq>(entries: &mut Vec<T>) {
    for entry in std::mem::take(entries) {
        if !entries.contains(&entry) {
            entries.push(entry);
        }
    }
}

fn bytes<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    Size::deserialize(from).map(|Size(bytes)| Some(bytes))
}

#[cfg(test)]
mod tests;
