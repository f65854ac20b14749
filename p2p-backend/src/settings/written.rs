//! The file as it is written. It has more keys than the released types, which cannot grow.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use nydus_registry::registry::WHOLE_BLOB;
use nydus_registry::space::{Share, Size};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::{AuthTtl, Config, Mirror, Registry, Timeouts};
use crate::cluster;
use crate::quantity::duration;

/// The file, which has more keys than [`Config`].
#[derive(Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct WrittenConfig {
    listen: SocketAddr,
    health_listen: SocketAddr,
    metrics_listen: SocketAddr,
    data_dir: PathBuf,
    quota: Size,
    keep_free: Option<Share>,
    min_free: Option<Share>,
    default_registry: String,
    prefetch: bool,
    log_level: String,
    timeouts: Timeouts,
    rights: AuthTtl,
    #[serde(rename = "mirror")]
    mirrors: Vec<Mirror>,
    #[serde(rename = "registry")]
    registries: Vec<Registry>,
    swarm: Option<cluster::Config>,
    /// [`ExtraConfig`](super::ExtraConfig) reads these.
    #[serde(rename = "trust_peer_sums")]
    _trust_peer_sums: IgnoredAny,
    #[serde(rename = "pod_listen")]
    _pod_listen: IgnoredAny,
    #[serde(rename = "show_private_names")]
    _show_private_names: IgnoredAny,
    #[serde(rename = "allowed_hosts")]
    _allowed_hosts: IgnoredAny,
    #[serde(rename = "proxy")]
    _proxy: IgnoredAny,
    #[serde(rename = "source")]
    _sources: IgnoredAny,
}

impl Default for WrittenConfig {
    fn default() -> Self {
        let Config {
            listen,
            health_listen,
            metrics_listen,
            data_dir,
            quota,
            default_registry,
            prefetch,
            log_level,
            timeouts,
            rights,
            mirrors,
            registries,
            swarm,
        } = Config::default();
        let (quota, keep_free, min_free) = (Size(quota), None, None);
        Self {
            listen,
            health_listen,
            metrics_listen,
            data_dir,
            quota,
            default_registry,
            prefetch,
            log_level,
            timeouts,
            rights,
            mirrors,
            registries,
            swarm,
            keep_free,
            min_free,
            _trust_peer_sums: IgnoredAny,
            _pod_listen: IgnoredAny,
            _show_private_names: IgnoredAny,
            _allowed_hosts: IgnoredAny,
            _proxy: IgnoredAny,
            _sources: IgnoredAny,
        }
    }
}

impl From<WrittenConfig> for Config {
    fn from(written: WrittenConfig) -> Self {
        let WrittenConfig {
            listen,
            health_listen,
            metrics_listen,
            data_dir,
            quota: Size(quota),
            default_registry,
            prefetch,
            log_level,
            timeouts,
            rights,
            mirrors,
            registries,
            swarm,
            ..
        } = written;
        Self {
            listen,
            health_listen,
            metrics_listen,
            data_dir,
            quota,
            default_registry,
            prefetch,
            log_level,
            timeouts,
            rights,
            mirrors,
            registries,
            swarm,
        }
    }
}

/// The section in the file, which has more keys than [`Timeouts`].
#[derive(Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct WrittenTimeouts {
    #[serde(deserialize_with = "duration")]
    connect: Duration,
    #[serde(deserialize_with = "duration")]
    first_byte_mirror: Duration,
    #[serde(deserialize_with = "duration")]
    first_byte_registry: Duration,
    #[serde(deserialize_with = "duration")]
    stall: Duration,
    #[serde(deserialize_with = "duration")]
    headers: Duration,
    #[serde(deserialize_with = "duration")]
    drain: Duration,
    #[serde(deserialize_with = "duration")]
    pub(super) whole_blob: Duration,
}

impl Default for WrittenTimeouts {
    fn default() -> Self {
        let Timeouts { connect, first_byte_mirror, first_byte_registry, stall, headers, drain } = Timeouts::default();
        Self { connect, first_byte_mirror, first_byte_registry, stall, headers, drain, whole_blob: WHOLE_BLOB }
    }
}

impl From<WrittenTimeouts> for Timeouts {
    fn from(written: WrittenTimeouts) -> Self {
        let WrittenTimeouts { connect, first_byte_mirror, first_byte_registry, stall, headers, drain, .. } = written;
        Self { connect, first_byte_mirror, first_byte_registry, stall, headers, drain }
    }
}
