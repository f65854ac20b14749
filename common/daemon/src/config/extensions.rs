//! Keys that only Shoal has.

use nydus_host::space::{Limits, Size};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::ConfigError;

/// Shoal-specific settings of one mounted image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, smart_default::SmartDefault)]
#[serde(default)]
pub struct Extensions {
    /// Whether startup profiles are recorded and prefetched. Without it only `fs_prefetch.enable` prefetches.
    #[default(true)]
    pub startup_prefetch: bool,
    /// Whether inode numbers fit 32 bits, for programs without large-file support. Containers then run without `xino`.
    pub small_inode_numbers: bool,
    /// The seconds of use after which the image is fetched whole.
    pub complete_after: Option<u32>,
    /// Whether the snapshotter gives containers of complete images an EROFS mount.
    pub erofs: bool,
    /// Whether the snapshotter is asked for local copies of blobs before the first read.
    pub local_first: bool,
    /// The limits of the cache directory; `None` if the document names none.
    #[serde(skip)]
    pub cache_limits: Option<Limits>,
}

impl Extensions {
    pub(super) fn of(document: &Value) -> Self {
        let table = if document.get("version").is_some() {
            &document["rafs"]
        } else {
            document
        };
        Self {
            startup_prefetch: table["startup_prefetch"] != false,
            small_inode_numbers: table["small_inode_numbers"] == true,
            complete_after: table["complete_after"]
                .as_u64()
                .and_then(|seconds| seconds.try_into().ok()),
            erofs: table["erofs"] == true,
            local_first: table["local_first"] == true,
            // `resolve` has reported an error.
            cache_limits: cache_limits(document).ok().flatten(),
        }
    }
}

pub(super) fn cache_limits(document: &Value) -> Result<Option<Limits>, ConfigError> {
    fn parse<T: DeserializeOwned>(table: &Value, at: &str, key: &str) -> Result<Option<T>, ConfigError> {
        Option::deserialize(&table[key]).map_err(|error| ConfigError::key(format!("{at}.{key}"), error.to_string()))
    }
    let (table, at) = match document.get("version") {
        Some(_) => (&document["cache"]["filecache"], "cache.filecache"),
        None => (&document["device"]["cache"]["config"], "device.cache.config"),
    };
    let quota = parse(table, at, "quota")?.map(|Size(bytes)| bytes);
    match (quota, parse(table, at, "keep_free")?, parse(table, at, "min_free")?) {
        (None, None, None) => Ok(None),
        (quota, keep_free, min_free) => Limits::new(quota, keep_free, min_free)
            .map(Some)
            .map_err(|why| ConfigError::key(format!("{at}.min_free"), why)),
    }
}
