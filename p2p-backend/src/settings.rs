//! The configuration of `nydus-p2p`: one TOML file, then flags.
//!
//! An unknown key is an error: a misspelt quota must not be found when the disk is full. The rest of the mirror parses
//! no configuration text, and knows only [`Settings`].

pub(crate) mod dragonfly;
pub(crate) mod handoff;
pub(crate) mod proxy;
mod released;
pub(crate) mod source;
pub(crate) mod warnings;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nydus_host::ports;
use nydus_host::space::{Limits, Share, Size};
use nydus_host::text::{from_toml, without_userinfo};
use nydus_registry::registry::{WHOLE_BLOB, host_of};
use nydus_scheduler::FixedLimits;
use serde::{Deserialize, Deserializer};

use crate::cache::quota;
use crate::cluster;
use crate::origin::{Origin, PUT_SOURCE};
use crate::quantity::duration;
use handoff::HandoffConfig;
use proxy::ProxyConfig;
use source::SourceConfig;

pub use released::{
    Account, AuthTtl, Config, ConfigError, DEFAULT_PATH, ExtraConfig, Mirror, PrepareError, Registry, Timeouts,
    canonical,
};

/// The name of the entry that admits the registries without one.
pub(crate) const ANY_REGISTRY: &str = "*";

const ABANDON_AFTER: Duration = Duration::from_secs(30);
/// Longer than the gaps of a registry's rollout, which kubelet's next pull after 10 s outlasts.
const MIN_OUTAGE: Duration = Duration::from_secs(20);

/// Every key of the file. [`Config`] describes those that it has too.
#[derive(Debug, Clone, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Settings {
    pub(crate) listen: SocketAddr,
    pub(crate) health_listen: SocketAddr,
    pub(crate) metrics_listen: SocketAddr,
    pub(crate) data_dir: PathBuf,
    /// None: it follows the disk.
    #[serde(deserialize_with = "bytes")]
    pub(crate) quota: Option<u64>,
    keep_free: Option<Share>,
    min_free: Option<Share>,
    pub(crate) default_registry: String,
    pub(crate) prefetch: bool,
    pub(crate) log_level: String,
    pub(crate) timeouts: TimeLimits,
    pub(crate) rights: AuthTtl,
    #[serde(rename = "mirror")]
    pub(crate) mirrors: Vec<Mirror>,
    #[serde(rename = "registry")]
    pub(crate) registries: Vec<Registry>,
    pub(crate) swarm: Option<cluster::Config>,
    /// An image that is named by a tag is made from a peer's sums, before this node has read its files.
    pub(crate) trust_peer_sums: bool,
    /// Pulls through `hosts.toml` get their registry's challenge, although the mirror has a hub.
    pub(crate) relay_challenges: bool,
    /// In an outage, a tag is answered with its last known digest.
    pub(crate) stale_tags: bool,
    /// The address for callers that are no part of the node.
    pub(crate) pod_listen: Option<SocketAddr>,
    /// `pod_listen` serves the listed registries too.
    pub(crate) pod_registries: bool,
    /// On the status page.
    pub(crate) show_private_names: bool,
    /// Further names by which the listeners on loopback may be called.
    pub(crate) allowed_hosts: Vec<String>,
    pub(crate) proxy: ProxyConfig,
    /// None: pods cannot hand files to each other.
    pub(crate) handoff: Option<HandoffConfig>,
    #[serde(rename = "source")]
    pub(crate) sources: Vec<SourceConfig>,
    /// `keep_free` and `min_free`, checked against each other; without the quota.
    #[serde(skip)]
    pub(crate) limits: Limits,
    /// How long a transfer goes on without a caller or peer. It has no key; tests shorten it.
    #[serde(skip)]
    pub(crate) abandon_after: Duration,
    /// How long an outage lasts before a tag is answered from its record. It has no key; tests shorten it.
    #[serde(skip)]
    pub(crate) min_outage: Duration,
    /// The registries that have a `url` in the file. [`Config::checked`] gives one to all.
    #[serde(skip)]
    with_url: Vec<String>,
    /// The keys that the file has in `[swarm]`.
    #[serde(skip)]
    swarm_keys: Vec<String>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            // Dragonfly's ports, on loopback: reads are authorized, but any caller can cause load.
            listen: SocketAddr::from(([127, 0, 0, 1], 4001)),
            health_listen: SocketAddr::from(([127, 0, 0, 1], 4003)),
            metrics_listen: SocketAddr::from(([127, 0, 0, 1], 4002)),
            data_dir: PathBuf::from("/var/lib/nydus-p2p"),
            quota: None,
            default_registry: String::new(),
            prefetch: false,
            log_level: "info".into(),
            timeouts: TimeLimits::default(),
            rights: AuthTtl::default(),
            mirrors: Vec::new(),
            registries: Vec::new(),
            swarm: None,
            keep_free: None,
            min_free: None,
            trust_peer_sums: false,
            relay_challenges: false,
            stale_tags: false,
            pod_listen: None,
            pod_registries: false,
            show_private_names: false,
            allowed_hosts: Vec::new(),
            proxy: ProxyConfig::default(),
            handoff: None,
            sources: Vec::new(),
            limits: Limits::default(),
            abandon_after: ABANDON_AFTER,
            min_outage: MIN_OUTAGE,
            with_url: Vec::new(),
            swarm_keys: Vec::new(),
        }
    }
}

impl Settings {
    /// Merges `Config` and `ExtraConfig`. Flags and programs may have changed their fields since the file was read.
    pub(crate) fn new(config: Config, extra: ExtraConfig) -> Self {
        let Timeouts {
            connect,
            first_byte_mirror,
            first_byte_registry,
            stall,
            headers,
            drain,
        } = config.timeouts;
        let whole_blob = extra.whole_blob;

        // Without a quota in the file it grows with the disk, unless a flag or a program has changed the default.
        let follows_disk = extra.quota_follows_disk && config.quota == quota::LEAST;
        Self {
            listen: config.listen,
            health_listen: config.health_listen,
            metrics_listen: config.metrics_listen,
            data_dir: config.data_dir,
            quota: (!follows_disk).then_some(config.quota),
            default_registry: config.default_registry,
            prefetch: config.prefetch,
            log_level: config.log_level,
            timeouts: TimeLimits {
                connect,
                first_byte_mirror,
                first_byte_registry,
                stall,
                headers,
                drain,
                whole_blob,
            },
            rights: config.rights,
            mirrors: config.mirrors,
            registries: config.registries,
            swarm: config.swarm,
            ..*extra.file
        }
    }

    /// Reads `text`, which came from `path`, and checks the keys that [`Config::checked`] does not see.
    fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        let malformed = |error| ConfigError::Parse {
            path: path.to_owned(),
            error: Box::new(error),
        };
        let mut file: Self = from_toml(text).map_err(malformed)?;
        remove_repeated(&mut file.sources);

        let whole_blob = file.timeouts.whole_blob;
        if whole_blob < Duration::from_secs(1) || whole_blob > Duration::from_secs(3600) {
            let reason = format!("{whole_blob:?} is out of range; give 1s to 60m");
            return Err(ConfigError::Value {
                key: "timeouts.whole_blob".into(),
                reason,
            });
        }
        let limits = Limits::new(None, file.keep_free, file.min_free);
        let limits = limits.map_err(|reason| ConfigError::Value {
            key: "min_free".into(),
            reason,
        })?;
        if file.pod_registries && file.pod_listen.is_none() {
            return Err(ConfigError::Value {
                key: "pod_registries".into(),
                reason: "it needs `pod_listen`; add that, such as \"0.0.0.0:4004\"".into(),
            });
        }
        file.check_allowed_hosts()?;
        source::check(&file.sources)?;
        file.proxy.check()?;
        file.handoff.iter().try_for_each(HandoffConfig::check)?;

        // Defaults later hide which URLs and `[swarm]` keys the file has set, so that is recorded here.
        let with_url = file
            .registries
            .iter()
            .filter(|entry| entry.url.is_some())
            .map(|entry| canonical(&entry.name))
            .collect();
        let table: toml::Table = from_toml(text).map_err(malformed)?;
        let swarm = table.get("swarm").and_then(toml::Value::as_table);
        let swarm_keys = swarm.into_iter().flat_map(toml::Table::keys).cloned().collect();
        Ok(Self {
            limits,
            with_url,
            swarm_keys,
            ..file
        })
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
            return Err(ConfigError::Value {
                key: "allowed_hosts".into(),
                reason,
            });
        }
        Ok(())
    }

    /// Returns the TCP addresses that the mirror listens on, each with its key.
    pub(crate) fn listeners(&self) -> Vec<(&'static str, SocketAddr)> {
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

    fn check_listeners(&self) -> Result<(), ConfigError> {
        let all = self.listeners();
        for (at, (key, address)) in all.iter().enumerate() {
            let is_same = |(_, other): &&(&str, SocketAddr)| address.port() != 0 && ports::overlap(*address, *other);
            if let Some((other, taken)) = all[..at].iter().find(is_same) {
                return Err(ConfigError::Value {
                    key: (*key).into(),
                    reason: format!("{address} is taken by `{other}`, which is {taken}; give one of them another port"),
                });
            }
        }
        Ok(())
    }

    /// Returns the windows that the file names, or that a program has changed.
    pub(crate) fn fixed_limits(&self) -> FixedLimits {
        let own = self.decisions();
        let default = nydus_scheduler::Config::default();
        let has = |key: &str| self.swarm_keys.iter().any(|own| own == key);
        FixedLimits {
            window: has("window") || own.window != default.window,
            node_window: has("node_window") || own.node_window != default.node_window,
            prefetch_window: has("prefetch_window") || own.prefetch_window != default.prefetch_window,
            prefetch_reads: has("prefetch_reads") || own.prefetch_reads != default.prefetch_reads,
        }
    }

    /// Whether the node's hosts say where a registry is read: they do unless its `url` is given.
    pub(crate) fn follows_hosts(&self, registry: &Registry) -> bool {
        let default = format!("https://{}", host_of(&registry.name)).parse().ok();
        registry.url == default && !self.with_url.contains(&registry.name)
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
            ..section.decisions(registries.chain(sources).collect())
        }
    }
}

/// The `[timeouts]` section, which has more keys than [`Timeouts`].
#[derive(Debug, Clone, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct TimeLimits {
    #[serde(deserialize_with = "duration")]
    pub(crate) connect: Duration,
    #[serde(deserialize_with = "duration")]
    pub(crate) first_byte_mirror: Duration,
    #[serde(deserialize_with = "duration")]
    pub(crate) first_byte_registry: Duration,
    #[serde(deserialize_with = "duration")]
    pub(crate) stall: Duration,
    #[serde(deserialize_with = "duration")]
    pub(crate) headers: Duration,
    #[serde(deserialize_with = "duration")]
    pub(crate) drain: Duration,
    #[serde(deserialize_with = "duration")]
    pub(crate) whole_blob: Duration,
}

impl Default for TimeLimits {
    fn default() -> Self {
        let Timeouts {
            connect,
            first_byte_mirror,
            first_byte_registry,
            stall,
            headers,
            drain,
        } = Timeouts::default();
        Self {
            connect,
            first_byte_mirror,
            first_byte_registry,
            stall,
            headers,
            drain,
            whole_blob: WHOLE_BLOB,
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
