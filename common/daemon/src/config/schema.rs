//! The serde schemas of both document versions. Version 1 is converted to version 2.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

#[derive(Serialize, Deserialize)]
pub(super) struct V1 {
    pub(super) device: V1Device,
    #[serde(default = "direct")]
    pub(super) mode: String,
    #[serde(default)]
    pub(super) digest_validate: bool,
    #[serde(default)]
    pub(super) iostats_files: bool,
    #[serde(default)]
    pub(super) enable_xattr: bool,
    #[serde(default)]
    pub(super) access_pattern: bool,
    #[serde(default)]
    pub(super) latest_read_files: bool,
    #[serde(default = "one_mebibyte")]
    pub(super) amplify_io: u64,
    pub(super) fs_prefetch: Option<V1Prefetch>,
    pub(super) read_deadline: Option<u64>,
    pub(super) startup_prefetch: Option<bool>,
    pub(super) small_inode_numbers: Option<bool>,
    pub(super) complete_after: Option<u32>,
    pub(super) erofs: Option<bool>,
    pub(super) local_first: Option<bool>,
    /// Written by snapshotters, never used by a daemon.
    pub(super) warmup: Option<Value>,
    pub(super) id_mapping: Option<Value>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct V1Device {
    #[serde(default)]
    pub(super) id: String,
    pub(super) backend: V1Backend,
    #[serde(default)]
    pub(super) external_backends: Vec<Value>,
    #[serde(default)]
    pub(super) cache: V1Cache,
}

#[derive(Serialize, Deserialize)]
pub(super) struct V1Backend {
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) config: Value,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct V1Cache {
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) compressed: bool,
    pub(super) validate: bool,
    pub(super) skip_verification: bool,
    pub(super) config: Option<FileCache>,
}

#[derive(Serialize, Deserialize, smart_default::SmartDefault)]
#[serde(default)]
pub(super) struct V1Prefetch {
    pub(super) enable: Option<bool>,
    #[default(eight())]
    pub(super) threads_count: usize,
    #[default(one_mebibyte())]
    pub(super) merging_size: u64,
    pub(super) bandwidth_rate: u32,
    // As upstream: true in version 1, false in version 2.
    #[default(true)]
    pub(super) prefetch_all: bool,
    pub(super) stream_prefetch: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) struct V2 {
    pub(super) version: u32,
    #[serde(default)]
    pub(super) id: String,
    pub(super) backend: Option<V2Backend>,
    #[serde(default)]
    pub(super) external_backends: Vec<Value>,
    pub(super) cache: Option<V2Cache>,
    pub(super) rafs: Option<V2Rafs>,
    pub(super) overlay: Option<Value>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct V2Backend {
    #[serde(rename = "type")]
    pub(super) kind: String,
    #[serde(flatten)]
    pub(super) tables: Map<String, Value>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct V2Cache {
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) compressed: bool,
    pub(super) validate: bool,
    pub(super) skip_verification: bool,
    pub(super) prefetch: Option<V2Prefetch>,
    pub(super) filecache: Option<FileCache>,
    pub(super) fscache: Option<Value>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct FileCache {
    #[serde(default = "current_dir")]
    pub(super) work_dir: String,
    #[serde(default)]
    pub(super) disable_indexed_map: bool,
    #[serde(default)]
    pub(super) enable_encryption: bool,
    #[serde(default)]
    pub(super) enable_convergent_encryption: bool,
    #[serde(default)]
    pub(super) encryption_key: String,
    /// These three are parsed by [`super::extensions`].
    pub(super) quota: Option<Value>,
    pub(super) keep_free: Option<Value>,
    pub(super) min_free: Option<Value>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct V2Rafs {
    #[serde(default = "direct")]
    pub(super) mode: String,
    #[serde(default = "one_mebibyte")]
    pub(super) batch_size: u64,
    #[serde(default)]
    pub(super) validate: bool,
    #[serde(default)]
    pub(super) enable_xattr: bool,
    #[serde(default)]
    pub(super) iostats_files: bool,
    #[serde(default)]
    pub(super) access_pattern: bool,
    #[serde(default)]
    pub(super) latest_read_files: bool,
    #[serde(default)]
    pub(super) prefetch: Option<V2Prefetch>,
    #[serde(default)]
    pub(super) read_deadline: Option<u64>,
    #[serde(default)]
    pub(super) startup_prefetch: Option<bool>,
    pub(super) small_inode_numbers: Option<bool>,
    pub(super) complete_after: Option<u32>,
    pub(super) erofs: Option<bool>,
    pub(super) local_first: Option<bool>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct V2Prefetch {
    pub(super) enable: bool,
    #[serde(default = "eight")]
    pub(super) threads: usize,
    #[serde(default = "one_mebibyte")]
    pub(super) batch_size: u64,
    #[serde(default)]
    pub(super) bandwidth_limit: u32,
    #[serde(default)]
    pub(super) prefetch_all: bool,
    #[serde(default)]
    pub(super) stream_prefetch: bool,
}

fn direct() -> String {
    "direct".to_owned()
}

fn current_dir() -> String {
    ".".to_owned()
}

fn one_mebibyte() -> u64 {
    1 << 20
}

fn eight() -> usize {
    8
}

impl From<V1> for V2 {
    /// Translates a version 1 document into the keys of version 2.
    fn from(v1: V1) -> Self {
        let V1Device { backend, cache, .. } = v1.device;

        // A section without `enable` counts as unset.
        let prefetch = v1
            .fs_prefetch
            .filter(|given| given.enable.is_some())
            .map(|given| V2Prefetch {
                enable: given.enable == Some(true),
                threads: given.threads_count,
                batch_size: given.merging_size,
                bandwidth_limit: given.bandwidth_rate,
                prefetch_all: given.prefetch_all,
                stream_prefetch: given.stream_prefetch,
            });

        Self {
            version: 2,
            id: v1.device.id,
            backend: Some(V2Backend {
                tables: Map::from_iter([(backend.kind.clone(), backend.config)]),
                kind: backend.kind,
            }),
            external_backends: v1.device.external_backends,
            cache: Some(V2Cache {
                kind: cache.kind,
                compressed: cache.compressed,
                validate: cache.validate,
                skip_verification: cache.skip_verification,
                prefetch: None,
                filecache: cache.config,
                fscache: None,
            }),
            rafs: Some(V2Rafs {
                mode: v1.mode,
                batch_size: v1.amplify_io,
                validate: v1.digest_validate,
                enable_xattr: v1.enable_xattr,
                iostats_files: v1.iostats_files,
                access_pattern: v1.access_pattern,
                latest_read_files: v1.latest_read_files,
                prefetch,
                read_deadline: v1.read_deadline,
                startup_prefetch: v1.startup_prefetch,
                small_inode_numbers: v1.small_inode_numbers,
                complete_after: v1.complete_after,
                erofs: v1.erofs,
                local_first: v1.local_first,
            }),
            overlay: None,
        }
    }
}
