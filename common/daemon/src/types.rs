//! The API's JSON types, with upstream's keys.

use std::collections::BTreeMap;

use nydus_registry::registry::lending::LentToken;
use serde::{Deserialize, Serialize};

/// The state of a daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, derive_more::Display)]
#[serde(rename_all = "UPPERCASE")]
#[display(rename_all = "UPPERCASE")]
pub enum DaemonState {
    /// Serves the API but has no mount; waits for a takeover or a start.
    Init,
    /// Mounted, not serving.
    Ready,
    /// Serving.
    Running,
    /// Shutting down.
    Stopped,
    /// Any other state.
    #[serde(other)]
    Unknown,
}

/// The body of `PUT /api/v1/trace`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceChange {
    /// Whether to record. A new trace replaces the previous one.
    pub enable: bool,
}

/// The daemon's build.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BuildInfo {
    /// Version, with the leading `v`.
    pub package_ver: String,
    /// Commit of the source.
    pub git_commit: String,
    /// Build time.
    pub build_time: String,
    /// `release` or `debug`.
    pub profile: String,
    /// The compiler.
    pub rustc: String,
}

/// One mounted filesystem.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MountInfo {
    /// `Rafs` or `PassthroughFs`.
    pub backend_type: String,
    /// Its path in the daemon's tree.
    pub mountpoint: String,
    /// The mount time, as `2026-07-20 10:00:00.0 +00:00:00`.
    pub mounted_time: String,
    /// Its configuration as a version 2 document without secrets.
    pub config: serde_json::Value,
}

/// The response to `GET /api/v1/daemon`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DaemonInfo {
    /// The build.
    #[serde(default)]
    pub version: BuildInfo,
    /// `--id`.
    #[serde(default)]
    pub id: Option<String>,
    /// `--supervisor`.
    #[serde(default)]
    pub supervisor: Option<String>,
    /// The state.
    pub state: DaemonState,
    /// The mounts by mountpoint; `None` from the v2 route and from a daemon in INIT.
    #[serde(default)]
    pub backend_collection: Option<BTreeMap<String, MountInfo>>,
}

/// The body of `POST` and `PUT /api/v1/mount`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountRequest {
    /// `rafs`, or one of the spellings of `passthrough_fs`.
    pub fs_type: String,
    /// Path of the bootstrap.
    pub source: String,
    /// The whole configuration document, as text.
    pub config: String,
    /// Paths to prefetch.
    #[serde(default)]
    pub prefetch_files: Option<Vec<String>>,
    /// The tokens with which Shoal's snapshotter has just read the repository.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tokens: Vec<LentToken>,
}

impl MountRequest {
    /// Creates a request for a RAFS image.
    pub fn rafs(source: impl Into<String>, config: impl Into<String>) -> Self {
        Self {
            fs_type: "rafs".to_owned(),
            source: source.into(),
            config: config.into(),
            prefetch_files: None,
            tokens: Vec::new(),
        }
    }
}

/// The body of `PUT /api/v1/daemon`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DaemonChange {
    /// `off`, `error`, `warn`, `info`, `debug` or `trace`, in any case.
    pub log_level: String,
}

/// The body of an error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorBody {
    /// `UNDEFINED`.
    pub code: String,
    /// The error message.
    pub message: String,
}

/// Counters of one filesystem. The order of operations is Getattr, Readlink, Open, Release, Read, Statfs,
/// Getxattr, Listxattr, Opendir, Lookup, Readdir, Readdirplus, Access, Forget, BatchForget.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FsMetrics {
    /// Whether reads are counted per file.
    pub files_account_enabled: bool,
    /// Whether first accesses are recorded.
    pub access_pattern_enabled: bool,
    /// Whether recently read files are recorded.
    pub record_latest_read_files_enabled: bool,
    /// Whether latencies are measured.
    pub measure_latency: bool,
    /// The mountpoint.
    pub id: String,
    /// Open files.
    pub nr_opens: u64,
    /// Bytes read.
    pub data_read: u64,
    /// Reads by size: <1K, 1K, 4K, 16K, 64K, 128K, 512K, >=1M.
    pub block_count_read: [u64; 8],
    /// Calls per operation.
    pub fop_hits: [u64; 15],
    /// Failed calls per operation.
    pub fop_errors: [u64; 15],
    /// Microseconds spent per operation.
    pub fop_cumulative_latency_total: [u64; 15],
    /// Reads by latency: <=200us, 1ms, 20ms, 50ms, 500ms, 1s, 2s, more.
    pub read_latency_dist: [u64; 8],
}

/// Counters of one file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileMetrics {
    /// Calls of any kind.
    pub total_fops: u64,
    /// Bytes read.
    pub data_read: u64,
    /// Reads by size.
    pub block_count_read: [u64; 8],
    /// Calls per operation.
    pub fop_hits: [u64; 15],
    /// Failed calls per operation.
    pub fop_errors: [u64; 15],
}

/// First access to a file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AccessPattern {
    /// Inode number in the image.
    pub ino: u64,
    /// Reads so far.
    pub nr_read: u64,
    /// Seconds since the epoch.
    pub first_access_time_secs: u64,
    /// Nanoseconds of that second.
    pub first_access_time_nanos: u32,
}

/// Counters of a backend.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendMetrics {
    /// Kind of the backend.
    pub backend_type: String,
    /// Requests, including retries.
    pub read_count: u64,
    /// Requests that failed.
    pub read_errors: u64,
    /// Bytes requested, including failed attempts.
    pub read_amount_total: u64,
    /// Milliseconds spent.
    pub read_cumulative_latency_millis_total: u64,
    /// Milliseconds spent by size of the request.
    pub read_cumulative_latency_millis_dist: [u64; 8],
    /// Requests by size.
    pub read_count_block_size_dist: [u64; 8],
    /// Requests by latency and size.
    pub read_latency_sizes_dist: [[u64; 8]; 8],
}

/// Counters of the chunk cache.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CacheMetrics {
    /// Names of the cache files.
    pub underlying_files: Vec<String>,
    /// Their directory.
    pub store_path: String,
    /// Reads that needed some chunks from the backend.
    pub partial_hits: u64,
    /// Reads served from the cache alone.
    pub whole_hits: u64,
    /// Reads.
    pub total: u64,
    /// Chunks that are ready.
    pub entries_count: u64,
    /// Bytes prefetched.
    pub prefetch_data_amount: u64,
    /// Prefetch requests.
    pub prefetch_requests_count: u64,
    /// Prefetch workers.
    pub prefetch_workers: u64,
    /// Chunks that were fetched one by one.
    pub prefetch_unmerged_chunks: u64,
    /// Milliseconds from the first prefetch request to the last.
    pub prefetch_cumulative_time_millis: u64,
    /// Start of prefetch, in seconds since the epoch.
    pub prefetch_begin_time_secs: u64,
    /// Milliseconds of that second.
    pub prefetch_begin_time_millis: u64,
    /// End of prefetch, in seconds since the epoch.
    pub prefetch_end_time_secs: u64,
    /// Milliseconds of that second.
    pub prefetch_end_time_millis: u64,
    /// Bytes that wait to be written.
    pub buffered_backend_size: u64,
    /// Whether every chunk is cached.
    pub data_all_ready: bool,
}

/// A FUSE request in progress.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inflight {
    /// Inode number on the mount.
    pub inode: u64,
    /// FUSE operation code.
    pub opcode: u32,
    /// The request's id.
    pub unique: u64,
    /// Arrival time, in seconds since the epoch.
    pub timestamp_secs: u64,
}

/// Recent backend errors.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Events {
    /// Maximum length of `errors`.
    pub max_errors: usize,
    /// Errors since the daemon started.
    pub total_errors: usize,
    /// Maximum bytes in `errors`.
    pub max_size: usize,
    /// Bytes in `errors`.
    pub total_size: usize,
    /// The errors, oldest first.
    pub errors: Vec<String>,
}

/// The chunks that were fetched since an image was mounted, by their use. Bytes are stored bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PrefetchMetrics {
    /// Prefetched chunks that were read.
    pub hit_chunks: u64,
    /// Their bytes.
    pub hit_bytes: u64,
    /// Prefetched chunks that were not read so far.
    pub unused_chunks: u64,
    /// Their bytes.
    pub unused_bytes: u64,
    /// Chunks that were fetched on demand.
    pub missed_chunks: u64,
    /// Their bytes.
    pub missed_bytes: u64,
    /// The pieces of 1 MiB that contain hits and misses, which a mirror fetches whole.
    pub read_pieces: u64,
}

/// Identifies a build of nydusd.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display("{} ({}, {})", self.release, self.commit, self.built)]
pub struct Version {
    release: String,
    commit: String,
    built: String,
}

impl Version {
    pub fn of(info: &BuildInfo) -> Self {
        Self {
            release: info.package_ver.clone(),
            commit: info.git_commit.clone(),
            built: info.build_time.clone(),
        }
    }

    /// Parses the output of `nydusd --version`.
    pub fn parse(text: &str) -> Option<Self> {
        let field = |name: &str| {
            text.lines()
                .find_map(|line| line.split_once(name))
                .map(|(_, value)| value.trim().to_owned())
        };
        Some(Self {
            release: field("Version:")?,
            commit: field("Git Commit:")?,
            built: field("Build Time:")?,
        })
    }
}
