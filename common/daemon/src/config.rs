//! The configuration of a mounted image, parsed from upstream's formats.
//!
//! Version 1 is JSON (`device`, `mode`, `fs_prefetch`, ...) and is what snapshotters write. Version 2 is JSON or TOML
//! (`version = 2`, `backend`, `cache`, `rafs`). Both become one [`Config`]. Unknown keys are accepted, as upstream
//! does, and listed in [`Parsed::ignored`]. A wrong type or value is an error that names the key.
//!
//! A document without `host`, `repo` and the cache table is a valid [`Template`], which a snapshotter fills in per
//! image. Only a mount needs them ([`Config::ready_to_mount`]).
//!
//! Chunks are verified regardless of `digest_validate` and `cache.validate`. Only Shoal's key `cache.skip_verification`
//! turns that off.

use std::path::{Path, PathBuf};
use std::time::Duration;

use nydus_host::{input, text};
use nydus_registry::Backend;
use serde_json::{Value, json};

mod document;
mod extensions;
mod fscache;
mod registry;
mod schema;
pub mod template;

pub use extensions::Extensions;
pub use template::Template;

/// Maximum size of a document in bytes, as upstream.
pub const MAX_SIZE: u64 = input::MAX_CONFIG;

/// The default deadline of a cold read. Half of it must leave the registry containerd's 30 s after a slow mirror.
pub const READ_DEADLINE: Duration = Duration::from_secs(100);

/// An unusable configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read configuration file {path}: {source}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The document is larger than [`MAX_SIZE`].
    #[error("configuration is {size} bytes long, at most {MAX_SIZE} are accepted")]
    TooLarge {
        /// Its size in bytes.
        size: u64,
    },
    /// The text is not JSON.
    #[error("failed to parse configuration information: invalid JSON: {0}")]
    Json(#[source] serde_json::Error),
    /// The text is neither JSON nor TOML.
    #[error("failed to parse configuration information: neither JSON nor TOML: {}", text::report(&**.0))]
    Toml(#[source] Box<toml::de::Error>),
    /// The document is neither version 1 nor version 2.
    #[error("failed to parse configuration information: expected the key `device` (version 1) or `version` (2)")]
    Unrecognised,
    /// A key has a wrong type or a value that is out of range.
    #[error("invalid configuration: key `{key}`: {why}")]
    Key {
        /// The path of the key, such as `device.cache.config.work_dir`.
        key: String,
        /// The problem and the expected value.
        why: String,
    },
}

impl ConfigError {
    fn key(key: impl Into<String>, why: impl Into<String>) -> Self {
        Self::Key {
            key: key.into(),
            why: why.into(),
        }
    }
}

/// The format version of a document. Errors use its key names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// `device`, `mode`, `fs_prefetch`.
    V1,
    /// `version`, `backend`, `cache`, `rafs`.
    V2,
}

impl Dialect {
    /// Returns the path of a key in the backend's table.
    pub fn backend_key(self, kind: &str, key: &str) -> String {
        match self {
            Self::V1 => format!("device.backend.config.{key}"),
            Self::V2 => format!("backend.{kind}.{key}"),
        }
    }
}

/// Where fetched chunks are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheKind {
    /// Plain files in a directory (`blobcache`, `filecache`).
    Files,
    /// The kernel's cachefiles (`fscache`); not supported. A [`Template`] for upstream's fscache mode gets
    /// [`CacheKind::Files`].
    Fscache,
    /// No cache (`dummycache` or empty): chunks are fetched for each read.
    None,
}

/// The cache of fetched chunks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cache {
    /// Its kind.
    pub kind: CacheKind,
    /// The directory of the cache files.
    pub work_dir: PathBuf,
    /// Requests a cache of stored instead of plain bytes. Ignored: every warm read would pay for decompression.
    pub compressed: bool,
    /// Requests verification, which is on anyway.
    pub validate: bool,
    /// Disables the digest check of chunks. Only in Shoal.
    pub skip_verification: bool,
}

/// Filesystem settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rafs {
    /// `direct` or `cached`; both are served from the bootstrap's bytes.
    pub mode: String,
    /// The size up to which a read is amplified, in bytes (0 to 256 MiB).
    pub batch_size: u64,
    /// `digest_validate` of version 1.
    pub validate: bool,
    /// Whether extended attributes are served even if the image's flags declare none.
    pub enable_xattr: bool,
    /// Whether reads are counted per file.
    pub iostats_files: bool,
    /// Whether the first access to each file is recorded.
    pub access_pattern: bool,
    /// Whether recently read files are recorded.
    pub latest_read_files: bool,
    /// Prefetch settings.
    pub prefetch: Prefetch,
}

/// Prefetch settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Prefetch {
    /// Whether prefetch is enabled.
    pub enable: bool,
    /// Concurrent requests (1 to 1,024).
    pub threads: usize,
    /// Bytes per request (0 to 256 MiB).
    pub batch_size: u64,
    /// Bytes per second, 0 for no limit.
    pub bandwidth_limit: u64,
    /// Whether the rest of the image is fetched after the listed files.
    pub prefetch_all: bool,
    /// Whether one streaming request per blob was requested.
    pub stream: bool,
}

impl Prefetch {
    /// Prefetch is not configured.
    pub const OFF: Self = Self {
        enable: false,
        threads: 8,
        batch_size: 1 << 20,
        bandwidth_limit: 0,
        prefetch_all: false,
        stream: false,
    };

    /// Prefetch is explicitly disabled, which also disables startup prefetch.
    pub const REFUSED: Self = Self {
        threads: 0,
        ..Self::OFF
    };
}

/// The configuration of one mounted image.
#[derive(Debug, Clone, PartialEq)]
pub struct Config {
    /// The dialect of the document.
    pub dialect: Dialect,
    /// Identifies the instance in the cache metrics.
    pub id: String,
    /// The source of blobs.
    pub backend: Backend,
    /// Passed through and not used.
    pub external_backends: Vec<Value>,
    /// The chunk cache.
    pub cache: Cache,
    /// Filesystem settings.
    pub rafs: Rafs,
    /// The deadline of a cold read (5 to 100 s).
    pub read_deadline: Duration,
    /// The keys that only Shoal has.
    pub extensions: Extensions,
}

/// A configuration and the unknown keys of its document.
#[derive(Debug, Clone, PartialEq)]
pub struct Parsed {
    /// The configuration.
    pub config: Config,
    /// Paths of the unknown keys.
    pub ignored: Vec<String>,
}

impl Parsed {
    /// Logs a warning for each ignored key, and for unverified certificates. The store warns about unverified chunks.
    pub fn warn(&self) {
        for key in &self.ignored {
            tracing::warn!(key = %key, "unknown configuration key ignored");
        }
        if self.config.cache.compressed {
            tracing::warn!("cache.compressed is ignored: the cache holds plain bytes");
        }
        if self.config.backend_table()["skip_verify"] == true {
            tracing::warn!("the backend's certificates are NOT verified; use ca_cert_files instead of skip_verify");
        }
    }
}

/// Parses a document of any dialect.
pub fn parse(text: &str) -> Result<Parsed, ConfigError> {
    document::resolve(&to_value(text)?)
}

/// Reads a file of at most [`MAX_SIZE`] bytes.
fn read(path: &Path) -> Result<String, ConfigError> {
    let failed = |source| ConfigError::Read {
        path: path.to_owned(),
        source,
    };
    let size = path.metadata().map_err(failed)?.len();
    if size > MAX_SIZE {
        return Err(ConfigError::TooLarge { size });
    }
    input::read_text(path, MAX_SIZE).map_err(failed)
}

/// Parses JSON or TOML.
fn to_value(text: &str) -> Result<Value, ConfigError> {
    if text.len() as u64 > MAX_SIZE {
        return Err(ConfigError::TooLarge {
            size: text.len() as u64,
        });
    }
    text::from_json(text).or_else(|json| {
        // If the text starts like JSON, the TOML parser's error would only confuse.
        let mut lines = text::without_bom(text).lines().map(str::trim);
        let first = lines
            .find(|line| !line.is_empty() && !line.starts_with('#'))
            .unwrap_or_default();
        let is_json = first.starts_with(['{', '/']);
        text::from_toml(text).map_err(|toml| {
            if is_json {
                ConfigError::Json(json)
            } else {
                ConfigError::Toml(Box::new(toml))
            }
        })
    })
}

impl Config {
    /// Returns the configuration of `--localfs-dir DIR`: blobs and cache in one directory.
    pub fn localfs(dir: &Path) -> Result<Self, ConfigError> {
        let dir = dir.to_string_lossy();
        let document = json!({
            "version": 2,
            "backend": {"type": "localfs", "localfs": {"dir": dir}},
            "cache": {"type": "filecache", "filecache": {"work_dir": dir}},
            "rafs": {"mode": "direct"},
        });
        Ok(document::resolve(&document)?.config)
    }

    /// Returns the deadline of one FUSE request: half of [`Config::read_deadline`], because the kernel retries a failed
    /// read-ahead once before it fails the reader.
    pub fn request_deadline(&self) -> Duration {
        self.read_deadline / 2
    }

    /// Checks what only a mount needs: the backend's location and a supported cache.
    pub fn ready_to_mount(&self) -> Result<(), ConfigError> {
        match &self.backend {
            Backend::Registry(registry) => {
                for (key, value) in [("host", &registry.host), ("repo", &registry.repo)] {
                    if value.is_empty() {
                        let key = self.dialect.backend_key("registry", key);
                        return Err(ConfigError::key(
                            key,
                            "is missing: a mount needs it (a snapshotter fills it in from the image reference)",
                        ));
                    }
                }
            }
            Backend::LocalFs(local) if local.dir.is_empty() && local.blob_file.is_empty() => {
                let key = self.dialect.backend_key("localfs", "dir");
                return Err(ConfigError::key(key, "is missing: give `dir` or `blob_file`"));
            }
            // A store was checked with its document.
            _ => {}
        }

        // The errors name the keys as the user's version of the format spells them.
        let (kind, files) = match self.dialect {
            Dialect::V1 => ("device.cache.type", "device.cache.config"),
            Dialect::V2 => ("cache.type", "cache.filecache"),
        };
        match self.cache.kind {
            CacheKind::Files if self.cache.work_dir.as_os_str().is_empty() => Err(ConfigError::key(
                files,
                "is missing: a mount needs its `work_dir` (a snapshotter fills it in)",
            )),
            CacheKind::Files | CacheKind::None => Ok(()),
            CacheKind::Fscache => Err(ConfigError::key(
                kind,
                "fscache is not supported for FUSE mounts: set it to `blobcache`",
            )),
        }
    }

    /// Returns the configuration as a version 2 document without secrets, for the API.
    pub fn echo(&self) -> Value {
        let mut table = self.backend_table();
        hide_secrets(&mut table);
        self.with_backend(table)
    }

    /// Returns an equivalent version 2 document, secrets included.
    pub fn document(&self) -> Value {
        let mut document = self.with_backend(self.backend_table());
        if self.rafs.prefetch == Prefetch::OFF {
            // Unset must stay distinct from disabled.
            document["cache"]["prefetch"].take();
            document["rafs"]["prefetch"].take();
        }
        document
    }

    fn backend_table(&self) -> Value {
        serde_json::to_value(&self.backend).unwrap_or_default()["config"].take()
    }

    /// Renders the configuration as a version 2 document, with `table` as the settings of its backend.
    fn with_backend(&self, table: Value) -> Value {
        let kind = self.backend.kind().name();
        let mut tables = json!({
            "type": kind, "localdisk": null, "localfs": null, "oss": null, "s3": null, "registry": null,
            "http-proxy": null,
        });
        tables[kind] = table;

        let prefetch = json!({
            "enable": self.rafs.prefetch.enable,
            "threads": self.rafs.prefetch.threads,
            "batch_size": self.rafs.prefetch.batch_size,
            "bandwidth_limit": self.rafs.prefetch.bandwidth_limit,
            "prefetch_all": self.rafs.prefetch.prefetch_all,
            "stream_prefetch": self.rafs.prefetch.stream,
        });
        let (cache_type, filecache) = match self.cache.kind {
            CacheKind::Files => (
                "blobcache",
                json!({
                    "work_dir": self.cache.work_dir.to_string_lossy(),
                    "disable_indexed_map": false,
                    "enable_encryption": false,
                    "enable_convergent_encryption": false,
                    "encryption_key": "",
                }),
            ),
            CacheKind::Fscache => ("fscache", Value::Null),
            CacheKind::None => ("dummycache", Value::Null),
        };

        json!({
            "version": 2,
            "id": self.id,
            "backend": tables,
            "external_backends": self.external_backends,
            "cache": {
                "type": cache_type,
                "compressed": self.cache.compressed,
                "validate": self.cache.validate,
                "skip_verification": self.cache.skip_verification,
                "prefetch": prefetch,
                "filecache": filecache,
                "fscache": null,
            },
            "rafs": {
                "mode": self.rafs.mode,
                "batch_size": self.rafs.batch_size,
                "validate": self.rafs.validate,
                "enable_xattr": self.rafs.enable_xattr,
                "iostats_files": self.rafs.iostats_files,
                "access_pattern": self.rafs.access_pattern,
                "latest_read_files": self.rafs.latest_read_files,
                "prefetch": prefetch,
                "read_deadline": self.read_deadline.as_secs(),
            },
            "overlay": null,
        })
    }
}

/// Removes credentials at any depth of a backend's table.
fn hide_secrets(value: &mut Value) {
    match value {
        Value::Object(map) => {
            map.retain(|key, _| {
                !matches!(
                    key.as_str(),
                    "auth" | "registry_token" | "Authorization" | "authorization"
                )
            });
            for (key, value) in map.iter_mut() {
                // An object store's keys stay as empty strings, as those of OSS do in upstream's reply.
                if matches!(key.as_str(), "access_key_id" | "access_key_secret" | "session_token") {
                    *value = Value::String(String::new());
                } else if let ("url", Value::String(url)) = (key.as_str(), &mut *value) {
                    *url = text::without_userinfo(url).into_owned();
                } else {
                    hide_secrets(value);
                }
            }
        }
        Value::Array(items) => {
            for item in items {
                hide_secrets(item);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests;
