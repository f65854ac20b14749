//! Validates a document and converts it to a [`Config`]. Errors use the document's key names.
//!
//! Unknown keys are those that are lost in a round trip through the [schema](super::schema), so no second list of names
//! is needed.

use std::path::PathBuf;
use std::time::Duration;

use nydus_host::text::{unknown_keys, without_value};
use nydus_registry::Backend;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::schema::{FileCache, V1, V2};
use super::{
    Cache, CacheKind, Config, ConfigError, Dialect, Extensions, Parsed, Prefetch, READ_DEADLINE, Rafs, registry,
};

/// In bytes.
const MAX_BATCH_SIZE: u64 = 0x1000_0000;

/// The key names of a dialect, for errors.
struct KeyNames {
    backend: &'static str,
    cache: &'static str,
    filecache: &'static str,
    mode: &'static str,
    batch: &'static str,
    prefetch: &'static str,
    /// The keys for threads and batch size in the prefetch table.
    prefetch_keys: [&'static str; 2],
    deadline: &'static str,
}

impl KeyNames {
    fn of(dialect: Dialect) -> Self {
        match dialect {
            Dialect::V1 => Self {
                backend: "device.backend.type",
                cache: "device.cache.type",
                filecache: "device.cache.config",
                mode: "mode",
                batch: "amplify_io",
                prefetch: "fs_prefetch",
                prefetch_keys: ["threads_count", "merging_size"],
                deadline: "read_deadline",
            },
            Dialect::V2 => Self {
                backend: "backend.type",
                cache: "cache.type",
                filecache: "cache.filecache",
                mode: "rafs.mode",
                batch: "rafs.batch_size",
                prefetch: "rafs.prefetch",
                prefetch_keys: ["threads", "batch_size"],
                deadline: "rafs.read_deadline",
            },
        }
    }
}

pub(super) fn resolve(document: &Value) -> Result<Parsed, ConfigError> {
    let Value::Object(map) = document else {
        return Err(ConfigError::Unrecognised);
    };
    let extensions = Extensions::of(document);
    super::extensions::cache_limits(document)?;
    match (map.get("version"), map.get("device")) {
        (Some(_), _) => {
            let v2: V2 = deserialize_at(document, "")?;
            let ignored = unknown_keys("", document, &round_trip(&v2));
            validate(v2, Dialect::V2, extensions, ignored)
        }
        (None, Some(_)) => {
            let v1: V1 = deserialize_at(document, "")?;
            let ignored = unknown_keys("", document, &round_trip(&v1));
            validate(v1.into(), Dialect::V1, extensions, ignored)
        }
        (None, None) if map.contains_key("type") && map.contains_key("config") => Err(ConfigError::key(
            "type",
            "belongs to an fscache configuration, which a mount request cannot have: use a configuration with `device`",
        )),
        (None, None) => Err(ConfigError::Unrecognised),
    }
}

/// Validates every value; errors use the key names of `dialect`.
fn validate(
    given: V2,
    dialect: Dialect,
    extensions: Extensions,
    mut ignored: Vec<String>,
) -> Result<Parsed, ConfigError> {
    if given.version != 2 {
        return Err(ConfigError::key(
            "version",
            format!("unknown version {}: expected 2", given.version),
        ));
    }
    let names = KeyNames::of(dialect);
    let missing = |key: &str| ConfigError::key(key, "is missing: a mount needs it");

    let section = given.backend.ok_or_else(|| missing("backend"))?;
    let at = match dialect {
        Dialect::V1 => "device.backend.config".to_owned(),
        Dialect::V2 => format!("backend.{}", section.kind),
    };
    let empty = json!({});
    let table = section
        .tables
        .get(&section.kind)
        .filter(|table| !table.is_null())
        .unwrap_or(&empty);
    let backend = backend(&section.kind, names.backend, table, &at, &mut ignored)?;
    let known = ["localdisk", "localfs", "oss", "s3", "registry", "http-proxy"];
    for key in section.tables.keys() {
        if !known.contains(&key.as_str()) {
            ignored.push(format!("backend.{key}"));
        }
    }

    let cache = given.cache.ok_or_else(|| missing("cache"))?;
    let kind = cache_kind(&cache.kind, names.cache)?;
    let rafs = given.rafs.ok_or_else(|| missing("rafs"))?;
    if given.overlay.is_some_and(|overlay| !overlay.is_null()) {
        ignored.push("overlay".to_owned());
    }

    // Upstream prefetches only if both tables are enabled, with the settings of `rafs.prefetch`.
    let enabled = cache.prefetch.as_ref().is_none_or(|table| table.enable);
    // `REFUSED` disables the startup prefetch too, whereas `OFF` only says that prefetch is not configured.
    let prefetch = match rafs.prefetch {
        _ if !enabled => Prefetch::REFUSED,
        None => Prefetch::OFF,
        Some(wanted) if !wanted.enable => Prefetch::REFUSED,
        Some(wanted) => prefetch(
            names.prefetch,
            Prefetch {
                enable: wanted.enable,
                threads: wanted.threads,
                batch_size: wanted.batch_size,
                bandwidth_limit: u64::from(wanted.bandwidth_limit),
                prefetch_all: wanted.prefetch_all,
                stream: wanted.stream_prefetch,
            },
            names.prefetch_keys,
        )?,
    };

    let config = Config {
        dialect,
        id: given.id,
        backend,
        external_backends: given.external_backends,
        cache: Cache {
            kind,
            work_dir: work_dir(kind, cache.filecache, names.filecache)?,
            compressed: cache.compressed,
            validate: cache.validate,
            skip_verification: cache.skip_verification,
        },
        rafs: Rafs {
            mode: mode(rafs.mode, names.mode)?,
            batch_size: batch(rafs.batch_size, names.batch)?,
            validate: rafs.validate,
            enable_xattr: rafs.enable_xattr,
            iostats_files: rafs.iostats_files,
            access_pattern: rafs.access_pattern,
            latest_read_files: rafs.latest_read_files,
            prefetch,
        },
        read_deadline: deadline(rafs.read_deadline, names.deadline)?,
        extensions,
    };
    Ok(Parsed { config, ignored })
}

/// Deserializes a value; an error names the key's path below `at`.
fn deserialize_at<T: DeserializeOwned + Serialize>(value: &Value, at: &str) -> Result<T, ConfigError> {
    let typed: T = serde_path_to_error::deserialize(value).map_err(|error| {
        let inner = error.path().to_string();
        let why = without_value(&error.into_inner().to_string());
        // A missing field is reported at its parent: name the field itself.
        let (inner, why) = match why
            .strip_prefix("missing field `")
            .and_then(|rest| rest.split_once('`'))
        {
            Some((field, _)) => (join(&inner, field), "is missing".to_owned()),
            None => (inner, why),
        };
        ConfigError::key(join(at, &inner), why)
    })?;
    reject_lists(at, value, &round_trip(&typed))?;
    Ok(typed)
}

/// Rejects a list in section of a table: serde would take it for the table's values in order.
fn reject_lists(at: &str, given: &Value, known: &Value) -> Result<(), ConfigError> {
    match (given, known) {
        (Value::Array(_), Value::Object(_)) => {
            let key = if at.is_empty() { "." } else { at };
            Err(ConfigError::key(key, "is a list: expected a table"))
        }
        (Value::Object(given), Value::Object(known)) => given
            .iter()
            .filter_map(|(key, value)| Some((key, value, known.get(key)?)))
            .try_for_each(|(key, value, known)| reject_lists(&join(at, key), value, known)),
        (Value::Array(given), Value::Array(known)) => {
            let mut items = given.iter().zip(known).enumerate();
            items.try_for_each(|(index, (value, known))| reject_lists(&format!("{at}[{index}]"), value, known))
        }
        _ => Ok(()),
    }
}

fn join(parent: &str, child: &str) -> String {
    match (parent, child) {
        ("" | ".", child) => child.to_owned(),
        (parent, "" | ".") => parent.to_owned(),
        (parent, child) => format!("{parent}.{child}"),
    }
}

fn round_trip<T: Serialize>(typed: &T) -> Value {
    serde_json::to_value(typed).unwrap_or_default()
}

/// Parses the backend's table.
fn backend(
    kind: &str,
    kind_key: &str,
    table: &Value,
    at: &str,
    ignored: &mut Vec<String>,
) -> Result<Backend, ConfigError> {
    if !table.is_object() {
        return Err(ConfigError::key(at, "is not a table of backend keys"));
    }
    // Deserializing the tagged enum would lose the path of a wrong key.
    let backend = match kind {
        "localfs" => Backend::LocalFs(deserialize_at(table, at)?),
        "registry" => Backend::Registry(deserialize_at(table, at)?),
        "s3" => Backend::S3(deserialize_at(table, at)?),
        "oss" => Backend::Oss(deserialize_at(table, at)?),
        "http-proxy" => Backend::HttpProxy(deserialize_at(table, at)?),
        _ => Backend::from_parts(kind, table.clone()).map_err(|error| ConfigError::key(kind_key, error.to_string()))?,
    };
    if let Backend::Registry(registry) = &backend {
        registry::check(registry, at)?;
    }
    nydus_registry::store::check(&backend).map_err(|(key, why)| ConfigError::key(join(at, key), why))?;
    if let Some(store) = backend.store() {
        registry::check_mirrors(&store.mirrors, at)?;
    }
    ignored.extend(backend.unknown_keys(table).into_iter().map(|key| join(at, &key)));
    Ok(backend)
}

fn cache_kind(kind: &str, key: &str) -> Result<CacheKind, ConfigError> {
    match kind {
        "blobcache" | "filecache" => Ok(CacheKind::Files),
        "fscache" => Ok(CacheKind::Fscache),
        "" | "dummycache" => Ok(CacheKind::None),
        other => Err(ConfigError::key(
            key,
            format!("unknown value `{other}`: use `blobcache`"),
        )),
    }
}

/// Returns the cache directory, or an empty path if a template leaves it to the snapshotter.
fn work_dir(kind: CacheKind, cache: Option<FileCache>, at: &str) -> Result<PathBuf, ConfigError> {
    let Some(cache) = cache else {
        return Ok(PathBuf::from(if kind == CacheKind::Files { "" } else { "." }));
    };
    if cache.work_dir.is_empty() {
        return Err(ConfigError::key(format!("{at}.work_dir"), "is empty: name a directory"));
    }
    if cache.enable_encryption || cache.enable_convergent_encryption {
        return Err(ConfigError::key(
            format!("{at}.enable_encryption"),
            "encryption of cache files is not supported: set it to false and use an encrypted disk",
        ));
    }
    Ok(PathBuf::from(cache.work_dir))
}

fn mode(mode: String, key: &str) -> Result<String, ConfigError> {
    match mode.as_str() {
        "direct" | "cached" => Ok(mode),
        other => Err(ConfigError::key(
            key,
            format!("unknown value `{other}`: use `direct` or `cached`"),
        )),
    }
}

fn batch(size: u64, key: &str) -> Result<u64, ConfigError> {
    if size <= MAX_BATCH_SIZE {
        Ok(size)
    } else {
        Err(ConfigError::key(
            key,
            format!("{size} is too large: at most {MAX_BATCH_SIZE} bytes (256 MiB)"),
        ))
    }
}

fn prefetch(at: &str, prefetch: Prefetch, [threads, size]: [&str; 2]) -> Result<Prefetch, ConfigError> {
    if prefetch.enable {
        if !(1..=1024).contains(&prefetch.threads) {
            return Err(ConfigError::key(
                format!("{at}.{threads}"),
                "is out of range: 1 to 1024",
            ));
        }
        batch(prefetch.batch_size, &format!("{at}.{size}"))?;
    }
    Ok(prefetch)
}

fn deadline(seconds: Option<u64>, key: &str) -> Result<Duration, ConfigError> {
    match seconds {
        None => Ok(READ_DEADLINE),
        Some(seconds @ 5..=100) => Ok(Duration::from_secs(seconds)),
        Some(seconds) => Err(ConfigError::key(
            key,
            format!("{seconds} is out of range: 5 to 100 seconds"),
        )),
    }
}
