//! The settings that came after the first release.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use nydus_registry::input;
use nydus_registry::registry::WHOLE_BLOB;
use nydus_registry::space::{Limits, Share};
use nydus_registry::text::{from_toml, without_userinfo};
use serde::Deserialize;

use super::proxy::ProxyConfig;
use super::source::SourceConfig;
use super::written::WrittenTimeouts;
use super::{ConfigError, source};

const ABANDON_AFTER: Duration = Duration::from_secs(30);

/// More settings from the same file. Adding them to [`Config`](super::Config) would break programs that build it with struct literals.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ExtraConfig {
    /// Timeout for the first byte of a whole-blob request.
    pub whole_blob: Duration,
    /// `keep_free` and `min_free`; the quota is that of [`Config`](super::Config).
    pub(crate) limits: Limits,
    /// The address for callers that may use only the sources.
    pub(crate) pod_listen: Option<SocketAddr>,
    /// Further names by which the listeners on loopback may be called.
    pub(crate) allowed_hosts: Vec<String>,
    pub(crate) sources: Vec<SourceConfig>,
    /// An image that is named by a tag is made from a peer's sums, before this node has read its files.
    pub(crate) trust_peer_sums: bool,
    /// On the status page.
    pub(crate) show_private_names: bool,
    pub(crate) proxy: ProxyConfig,
    /// How long a transfer goes on without a caller or peer. It has no key; tests shorten it.
    pub(crate) abandon_after: Duration,
}

impl Default for ExtraConfig {
    fn default() -> Self {
        Self {
            whole_blob: WHOLE_BLOB,
            limits: Limits::default(),
            pod_listen: None,
            allowed_hosts: Vec::new(),
            sources: Vec::new(),
            trust_peer_sums: false,
            show_private_names: false,
            proxy: ProxyConfig::default(),
            abandon_after: ABANDON_AFTER,
        }
    }
}

impl ExtraConfig {
    /// Reads `path`, which must be a valid [`Config`](super::Config).
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let text = input::read_text(path, input::MAX_CONFIG)
            .map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
        Self::parse(&text, path)
    }

    pub(crate) fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        #[derive(Deserialize)]
        struct File {
            #[serde(default)]
            timeouts: WrittenTimeouts,
            keep_free: Option<Share>,
            min_free: Option<Share>,
            pod_listen: Option<SocketAddr>,
            #[serde(default)]
            allowed_hosts: Vec<String>,
            #[serde(default)]
            source: Vec<SourceConfig>,
            #[serde(default)]
            trust_peer_sums: bool,
            #[serde(default)]
            show_private_names: bool,
            #[serde(default)]
            proxy: ProxyConfig,
        }
        let file: File =
            from_toml(text).map_err(|error| ConfigError::Parse { path: path.to_owned(), error: Box::new(error) })?;
        let whole_blob = file.timeouts.whole_blob;
        if whole_blob < Duration::from_secs(1) || whole_blob > Duration::from_secs(3600) {
            let reason = format!("{whole_blob:?} is out of range; give 1s to 60m");
            return Err(ConfigError::Value { key: "timeouts.whole_blob".into(), reason });
        }
        let limits = Limits::new(None, file.keep_free, file.min_free);
        let limits = limits.map_err(|reason| ConfigError::Value { key: "min_free".into(), reason })?;
        let is_name = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
        if let Some(wrong) = file.allowed_hosts.iter().find(|name| name.is_empty() || !is_name(name)) {
            let reason =
                format!("{:?} is no host name; write it without scheme, port and wildcard", without_userinfo(wrong));
            return Err(ConfigError::Value { key: "allowed_hosts".into(), reason });
        }
        source::check(&file.source)?;
        file.proxy.check()?;
        Ok(Self {
            whole_blob,
            limits,
            pod_listen: file.pod_listen,
            allowed_hosts: file.allowed_hosts,
            sources: file.source,
            trust_peer_sums: file.trust_peer_sums,
            show_private_names: file.show_private_names,
            proxy: file.proxy,
            abandon_after: ABANDON_AFTER,
        })
    }
}
