//! The backends of all types.

use nydus_control::offload::LocalMirrors;
use nydus_host::text::unknown_keys;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::{BackendKind, ConfigError, LocalFs, MirrorEntry, Proxy, Registry, read};
use crate::http::is_loopback;

/// A blob backend and its settings.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(tag = "type", content = "config", rename_all = "lowercase")]
pub enum Backend {
    /// Plain files in a directory.
    LocalFs(LocalFs),
    /// An OCI registry.
    Registry(Box<Registry>),
    /// A bucket of Amazon S3, or of a server with its API.
    S3(Box<Store>),
    /// A bucket of Alibaba Cloud OSS.
    Oss(Box<Store>),
    /// An HTTP server that has each blob under its id.
    #[serde(rename = "http-proxy")]
    HttpProxy(Box<Store>),
}

impl Backend {
    /// Parses a backend section from its type and its table.
    pub fn from_parts(kind: &str, table: Value) -> Result<Self, ConfigError> {
        match BackendKind::parse(kind)? {
            BackendKind::LocalFs => read(kind, table).map(Self::LocalFs),
            BackendKind::Registry => read(kind, table).map(Self::Registry),
            BackendKind::S3 => read(kind, table).map(Self::S3),
            BackendKind::Oss => read(kind, table).map(Self::Oss),
            BackendKind::HttpProxy => read(kind, table).map(Self::HttpProxy),
            BackendKind::Memory => Err(ConfigError::Unknown(kind.to_owned())),
        }
    }

    /// Returns its type.
    pub fn kind(&self) -> BackendKind {
        match self {
            Self::LocalFs(_) => BackendKind::LocalFs,
            Self::Registry(_) => BackendKind::Registry,
            Self::S3(_) => BackendKind::S3,
            Self::Oss(_) => BackendKind::Oss,
            Self::HttpProxy(_) => BackendKind::HttpProxy,
        }
    }

    /// Returns the paths of the keys in `table`, the source of this configuration, that are unknown.
    pub fn unknown_keys(&self, table: &Value) -> Vec<String> {
        let known = serde_json::to_value(self).unwrap_or_default();
        unknown_keys("", table, &known["config"])
    }

    /// Returns the settings of an object store.
    pub fn store(&self) -> Option<&Store> {
        match self {
            Self::S3(store) | Self::Oss(store) | Self::HttpProxy(store) => Some(store),
            Self::LocalFs(_) | Self::Registry(_) => None,
        }
    }

    /// Returns the CA files of a remote backend.
    pub fn ca_cert_files(&self) -> &[String] {
        match self {
            Self::Registry(registry) => &registry.ca_cert_files,
            other => other.store().map_or(&[], |store| &store.ca_cert_files),
        }
    }

    /// Replaces the CA files of a remote backend.
    pub fn set_ca_cert_files(&mut self, files: Vec<String>) {
        match self {
            Self::Registry(registry) => registry.ca_cert_files = files,
            Self::S3(store) | Self::Oss(store) | Self::HttpProxy(store) => store.ca_cert_files = files,
            Self::LocalFs(_) => {}
        }
    }
}

impl<'de> Deserialize<'de> for Backend {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Tagged {
            #[serde(rename = "type")]
            kind: String,
            #[serde(default = "empty")]
            config: Value,
        }
        fn empty() -> Value {
            Value::Object(serde_json::Map::new())
        }
        let Tagged { kind, config } = Tagged::deserialize(deserializer)?;
        Self::from_parts(&kind, config).map_err(D::Error::custom)
    }
}

/// An object store: a bucket, or the server of `http-proxy`. Times are in seconds.
#[derive(Clone, derive_more::Debug, Default, PartialEq, Serialize, Deserialize)]
#[debug("Store({bucket_name:?}, {object_prefix:?}, {proxy:?}, {mirrors:?})")]
#[serde(default)]
pub struct Store {
    /// `http` or `https`, the default. A scheme in `endpoint` wins.
    pub scheme: String,
    /// `host[:port]`, without the bucket. For S3 the default is Amazon's endpoint of `region`.
    pub endpoint: String,
    /// Required for S3. For OSS it selects signature version 4.
    pub region: String,
    /// The bucket.
    pub bucket_name: String,
    /// Precedes the blob id in an object's key.
    pub object_prefix: String,
    /// If empty, S3 uses the credential chain of AWS, and OSS is read anonymously.
    pub access_key_id: String,
    /// The secret of that key.
    pub access_key_secret: String,
    /// The token of a temporary key.
    pub session_token: String,
    /// For `http-proxy`: a URL, or the path of a unix socket.
    pub addr: String,
    /// For `http-proxy`: the directory of the blobs below that URL.
    pub path: String,
    /// Disables certificate verification.
    pub skip_verify: bool,
    /// PEM files with CAs to trust besides the system's.
    pub ca_cert_files: Vec<String>,
    /// Lowers the first-byte timeout.
    pub timeout: Option<u64>,
    /// Lowers the connect timeout.
    pub connect_timeout: Option<u64>,
    /// The retries of a [`Bucket`](crate::store::Bucket)'s request. A route retries until its deadline.
    pub retry_limit: Option<u64>,
    /// A proxy in front of the store.
    pub proxy: Proxy,
    /// Mirrors, tried in order before the store. The path of a mirror's `host` stands for the root of the bucket.
    pub mirrors: Vec<MirrorEntry>,
}

impl Store {
    /// Returns the settings that it shares with a registry.
    pub(crate) fn connection(&self) -> Registry {
        Registry {
            skip_verify: self.skip_verify,
            ca_cert_files: self.ca_cert_files.clone(),
            timeout: self.timeout,
            connect_timeout: self.connect_timeout,
            proxy: self.proxy.clone(),
            mirrors: self.mirrors.clone(),
            ..Registry::default()
        }
    }
}

impl LocalMirrors for Backend {
    fn set_header(&mut self, name: &str, value: &str) -> bool {
        let Self::Registry(registry) = self else { return false };
        let local = registry
            .mirrors
            .iter_mut()
            .filter(|mirror| mirror.url().is_ok_and(|url| is_loopback(&url)));
        let local = local.filter(|mirror| {
            mirror
                .headers
                .get(name)
                .is_none_or(|own| own != nydus_control::offload::OFF)
        });
        local
            .map(|mirror| mirror.headers.insert(name.to_owned(), value.to_owned()))
            .count()
            > 0
    }
}
