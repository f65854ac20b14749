//! The `backend` section of nydusd's configuration.
//!
//! The files are written for upstream nydusd, so unknown keys are accepted and listed by [`Backend::unknown_keys`];
//! wrong types are errors. Every key is also serialized, because a snapshotter reads a template, fills it in and passes
//! it on. `Debug` hides secrets.

mod backend;

use std::collections::BTreeMap;
use std::time::Duration;

use nydus_host::text::{without_userinfo, without_value};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::http::{Timeouts, Tls};
pub use backend::Backend;
pub(crate) use backend::Store;

/// Backend types of upstream nydusd that are not implemented.
const UNSUPPORTED: [&str; 1] = ["localdisk"];

/// The type of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackendKind {
    /// Files in a directory.
    LocalFs,
    /// Blobs in memory; not available in configurations.
    Memory,
    /// An OCI registry.
    Registry,
    /// A bucket of S3.
    S3,
    /// A bucket of OSS.
    Oss,
    /// An HTTP server.
    HttpProxy,
}

impl BackendKind {
    /// Parses the `type` of a backend section.
    ///
    /// # Errors
    ///
    /// If the type is unknown or not supported.
    pub fn parse(name: &str) -> Result<Self, ConfigError> {
        match [Self::LocalFs, Self::Registry, Self::S3, Self::Oss, Self::HttpProxy]
            .into_iter()
            .find(|kind| kind.name() == name)
        {
            Some(kind) => Ok(kind),
            None if UNSUPPORTED.contains(&name) => Err(ConfigError::Unsupported(name.to_owned())),
            None => Err(ConfigError::Unknown(name.to_owned())),
        }
    }

    /// Returns the name in configurations and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::LocalFs => "localfs",
            Self::Memory => "memory",
            Self::Registry => "registry",
            Self::S3 => "s3",
            Self::Oss => "oss",
            Self::HttpProxy => "http-proxy",
        }
    }

    /// Returns whether reads cross a network.
    pub fn is_remote(self) -> bool {
        match self {
            Self::LocalFs | Self::Memory => false,
            Self::Registry | Self::S3 | Self::Oss | Self::HttpProxy => true,
        }
    }
}

/// An invalid backend section.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The backend type is not implemented.
    #[error("backend type `{0}` is not supported yet: use `registry` or `localfs`")]
    Unsupported(String),
    /// The backend type is unknown.
    #[error("backend type `{0}` is unknown: use `registry`, `s3`, `oss`, `http-proxy` or `localfs`")]
    Unknown(String),
    /// A key has the wrong type.
    #[error("backend `{kind}`: {source}")]
    Key {
        /// The type of the backend.
        kind: String,
        /// The key and the cause.
        source: serde_json::Error,
    },
}

fn read<T: DeserializeOwned>(kind: &str, table: Value) -> Result<T, ConfigError> {
    serde_path_to_error::deserialize(table).map_err(|error| {
        let why = format!("key `{}`: {}", error.path(), without_value(&error.inner().to_string()));
        ConfigError::Key {
            kind: kind.to_owned(),
            source: serde_json::Error::custom(why),
        }
    })
}

/// Files in a directory, named by blob id.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LocalFs {
    /// A single file that serves every blob id; if empty, `dir` is used.
    pub blob_file: String,
    /// The directory.
    pub dir: String,
    /// Additional directories to search.
    pub alt_dirs: Vec<String>,
}

/// A repository of a registry. Times are in seconds.
#[derive(Clone, derive_more::Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Registry {
    /// `http`; any other value, including the empty one, means `https`.
    pub scheme: String,
    /// `host[:port]`. Empty in a template.
    pub host: String,
    /// `namespace/name`. Empty in a template.
    pub repo: String,
    /// Base64 of `user:password`.
    #[debug(skip)]
    pub auth: Option<String>,
    /// An access token, used until the registry rejects it.
    #[debug(skip)]
    pub registry_token: Option<String>,
    /// Overrides the scheme of blob redirects.
    pub blob_url_scheme: String,
    /// Overrides the host and port of blob redirects.
    pub blob_redirected_host: String,
    /// Disables certificate verification.
    pub skip_verify: bool,
    /// PEM files with CAs to trust besides the system's.
    pub ca_cert_files: Vec<String>,
    /// Lowers the first-byte timeout; a body that makes progress is never limited. 0 keeps the default.
    pub timeout: Option<u64>,
    /// Lowers the connect timeout. 0 keeps the default.
    pub connect_timeout: Option<u64>,
    /// Accepted but unused: a read is retried until its deadline.
    pub retry_limit: Option<u64>,
    /// A proxy in front of the registry.
    pub proxy: Proxy,
    /// Mirrors, tried in order before the registry.
    pub mirrors: Vec<MirrorEntry>,
}

impl Registry {
    pub(crate) fn tls(&self) -> Tls {
        Tls {
            skip_verify: self.skip_verify,
            ca_cert_files: self.ca_cert_files.iter().map(Into::into).collect(),
        }
    }

    /// Returns `limits`, lowered to the configured timeouts.
    pub(crate) fn lowered(&self, limits: Timeouts) -> Timeouts {
        limits.lowered(
            self.connect_timeout.map(Duration::from_secs),
            self.timeout.map(Duration::from_secs),
        )
    }
}

/// A blob-aware proxy (Dragonfly or Shoal) in front of the registry. Times are in seconds.
#[derive(Clone, derive_more::Debug, PartialEq, Serialize, Deserialize, smart_default::SmartDefault)]
#[debug("Proxy(url: {:?}, fallback: {fallback})", without_userinfo(url))]
#[serde(default)]
// The defaults are upstream's.
pub struct Proxy {
    /// Its URL; empty: no proxy.
    pub url: String,
    /// The health check URL; 200 to 399 is healthy. If empty, the source counts as healthy until it fails.
    pub ping_url: String,
    /// Whether reads fall back to the registry when the proxy fails.
    #[default(true)]
    pub fallback: bool,
    /// Interval of health checks while the proxy is unhealthy.
    #[default(5)]
    pub check_interval: u64,
    /// Health checks pause after this long without requests.
    #[default(300)]
    pub check_pause_elapsed: u64,
    /// Requests `http` URLs from the proxy even for a TLS registry, so that the proxy can see the requests.
    pub use_http: bool,
    /// Accepted but unused: it configures a Dragonfly library.
    pub dragonfly_scheduler_endpoint: String,
}

/// A mirror of the registry. Times are in seconds.
#[derive(Clone, PartialEq, Serialize, Deserialize, derive_more::Debug, smart_default::SmartDefault)]
#[serde(default)]
// Header values may be secrets.
#[debug("Mirror(host: {host:?}, ping_url: {ping_url:?}, headers: {:?})", self.headers.keys())]
// The defaults are upstream's.
pub struct MirrorEntry {
    /// `http://host:port` or `https://host:port`; the default scheme is `http`. For a registry, `/v2` follows a path
    /// that lacks it.
    pub host: String,
    /// The health check URL; a status below 500 is healthy. Defaults to `<host>/v2/`.
    pub ping_url: String,
    /// Sent with every request to this mirror.
    pub headers: BTreeMap<String, String>,
    /// Accepted but unused: token requests always go directly, and blob requests always go through the mirror.
    pub auth_through: bool,
    /// Interval of health checks while the mirror is unhealthy.
    #[default(5)]
    pub health_check_interval: u64,
    /// Consecutive connection failures after which the mirror is unhealthy. A single timeout suffices, since it costs
    /// readers seconds.
    #[default(5)]
    pub failure_limit: u32,
    /// Health checks pause after this long without requests.
    #[default(300)]
    pub health_check_pause_elapsed: u64,
}

impl MirrorEntry {
    /// Parses `host`, with `http` as the default scheme.
    pub fn url(&self) -> Result<url::Url, String> {
        parse_url(&self.host)
    }

    /// Returns the health check URL; fails if `ping_url`, or else `host`, is invalid.
    pub fn ping(&self) -> Result<url::Url, String> {
        match self.ping_url.as_str() {
            "" => self.url()?.join("/v2/").map_err(|error| error.to_string()),
            text => parse_url(text),
        }
    }
}

/// Parses a URL, with `http://` as the default scheme.
pub(crate) fn parse_url(text: &str) -> Result<url::Url, String> {
    let text = text.trim();
    let whole = if text.contains("://") {
        text.to_owned()
    } else {
        format!("http://{text}")
    };
    let url = url::Url::parse(&whole)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https") && url.has_host());
    url.ok_or_else(|| {
        format!(
            "`{}` is not a valid URL: write it like http://127.0.0.1:4001",
            without_userinfo(text)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// The example in Dragonfly's guide.
    fn guide() -> Value {
        json!({"mirrors":[{"host":"http://127.0.0.1:4001","auth_through":false,
            "headers":{"X-Dragonfly-Registry":"https://index.docker.io"},"ping_url":"http://127.0.0.1:4003/healthy"}],
            "scheme":"https","skip_verify":true,"timeout":10,"connect_timeout":10,"retry_limit":2})
    }

    #[test]
    fn dragonfly_example_round_trips() {
        let config: Backend = serde_json::from_value(json!({"type":"registry","config":guide()})).unwrap();
        assert!(config.unknown_keys(&guide()).is_empty());
        let Backend::Registry(registry) = &config else {
            panic!("{config:?}")
        };
        assert_eq!(registry.mirrors[0].host, "http://127.0.0.1:4001");
        assert_eq!((registry.timeout, registry.mirrors[0].failure_limit), (Some(10), 5));
        let again: Backend = serde_json::from_value(serde_json::to_value(&config).unwrap()).unwrap();
        assert_eq!(again, config);
    }

    #[test]
    fn unknown_keys_are_listed_by_path() {
        let table = json!({"host":"h","proxi":{},"proxy":{"url":"","pingurl":""},"mirrors":[{"host":"http://m","x":1}],"readahead":false});
        let config = Backend::from_parts("registry", table.clone()).unwrap();
        let mut unknown = config.unknown_keys(&table);
        unknown.sort();
        assert_eq!(unknown, ["mirrors[0].x", "proxi", "proxy.pingurl", "readahead"]);
    }

    #[test]
    fn unsupported_types_are_rejected() {
        for (kind, part) in [("localdisk", "not supported yet"), ("ftp", "unknown")] {
            let error = serde_json::from_value::<Backend>(json!({"type": kind, "config": {}}))
                .unwrap_err()
                .to_string();
            assert!(error.contains(kind) && error.contains(part), "{error}");
        }
        let error = Backend::from_parts("registry", json!({"timeout":"10"}))
            .unwrap_err()
            .to_string();
        assert!(error.contains("registry") && error.contains("\"10\""), "{error}");
    }

    #[test]
    fn debug_never_prints_secrets() {
        let table = json!({"auth":"hidden","registry_token":"hidden","proxy":{"url":"http://u:hidden@p:1"},
            "mirrors":[{"host":"http://m","headers":{"Authorization":"hidden"}}]});
        let config = Backend::from_parts("registry", table).unwrap();
        assert!(!format!("{config:?}").contains("hidden"), "{config:?}");
    }
}
