//! The JSON types and the client calls of `/api/v1/cache`, which only Shoal has. Sizes are allocated bytes unless
//! stated otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use hyper::Method;
pub use nydus_control::socket::{Pruned, Verify};
use nydus_host::space::{Disk, Limits, ThresholdReport};
use serde::{Deserialize, Serialize};

use super::client::{Client, ClientError, json};

/// The response to `GET /api/v1/cache`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CacheReport {
    /// The cache directories of the mounted images.
    pub directories: Vec<DirectoryReport>,
    /// Plain bytes that images have copied from the cached blobs of their repositories since the daemon started.
    pub reused_bytes: u64,
    /// The same for each image since its mount, by mountpoint.
    pub reused: BTreeMap<String, u64>,
    /// Why images in use could not be completed, by mountpoint.
    pub cannot_complete: BTreeMap<String, String>,
    /// The mountpoints of the images that were fetched whole once, whatever was evicted since.
    pub completed: BTreeSet<String>,
    /// The thresholds of each directory's file system.
    pub thresholds: BTreeMap<PathBuf, ThresholdReport>,
}

/// One cache directory. `used` and `blobs` include the files of other daemons; the counters and `images` do not.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DirectoryReport {
    /// The directory.
    pub path: PathBuf,
    /// Its limits.
    pub limits: Limits,
    /// Its file system.
    pub disk: Disk,
    /// All cache files.
    pub used: u64,
    /// Evicted or pruned since the daemon started.
    pub evicted_bytes: u64,
    /// Plain bytes that were fetched again after their eviction.
    pub refetched_bytes: u64,
    /// Plain bytes that were fetched but not cached, for lack of room.
    pub uncached_bytes: u64,
    /// The blobs that have files, by id.
    pub blobs: BTreeMap<String, BlobReport>,
    /// The mounted images, by mountpoint.
    pub images: BTreeMap<String, ImageReport>,
    /// Whether the cache has all chunks of each mounted image, by mountpoint.
    pub complete: BTreeMap<String, bool>,
}

/// The files of one blob.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BlobReport {
    /// Their size.
    pub used: u64,
    /// When a chunk was last read or fetched, in seconds since the epoch. Reads from the kernel's page cache do not
    /// count.
    pub last_read: Option<u64>,
}

/// One mounted image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageReport {
    /// Its registry and repository, or its directory.
    pub source: String,
    /// The number of its containers; `None` if no snapshotter has reported it, and then the image counts as in use.
    pub containers: Option<u32>,
    /// The plain size of each blob, by id.
    pub blobs: BTreeMap<String, u64>,
}

/// The body of `PUT /api/v1/cache`. A successor inherits it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CacheChange {
    /// Replaces the limits of all directories.
    pub limits: Option<Limits>,
    /// The number of containers, by mountpoint. Other images keep theirs, and unknown mountpoints are ignored.
    pub containers: BTreeMap<String, u32>,
    /// Replaces `complete_after` of these mountpoints, for this process only.
    pub complete_after: BTreeMap<String, Option<u32>>,
    /// Replaces nydusd's own timer for the first completion of these mountpoints, which knows nothing of earlier mounts.
    pub completion: BTreeMap<String, Completion>,
}

/// How far an image is on the way to being fetched whole for the first time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Completion {
    /// Its time has not come, or its layers are being downloaded.
    Waiting,
    /// It is to be fetched now.
    Due,
    /// It is fetched again only while it has containers.
    Done,
}

/// The body of `POST /api/v1/cache/prune`. The daemon prunes its own files, and those that no daemon has open.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Prune {
    /// Only these blobs.
    pub blobs: Option<Vec<String>>,
    /// Only blobs of no image in use.
    pub unused: bool,
    /// Stops when the directory has at most this size.
    pub to: u64,
}

/// The result for one cache file. `POST /api/v1/cache/verify` returns them by path.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Verification {
    /// The blob's id.
    pub blob: String,
    /// Chunks that were compared with their digests.
    pub chunks: u64,
    /// Their plain bytes.
    pub bytes: u64,
    /// Those chunks that differed or were unreadable. They were evicted, and are fetched again.
    pub corrupt: u64,
    /// Why the file could not be checked.
    pub error: Option<String>,
}

impl Client {
    /// Returns what the caches hold.
    pub async fn cache(&self) -> Result<CacheReport, ClientError> {
        self.get("/api/v1/cache").await
    }

    /// Sets the limits, and reports which images are in use.
    pub async fn change_cache(&self, change: &CacheChange) -> Result<(), ClientError> {
        self.send(Method::PUT, "/api/v1/cache", json(change)).await
    }

    /// Frees space. The daemon sets no time limit.
    pub async fn prune_cache(&self, prune: &Prune) -> Result<Pruned, ClientError> {
        self.call(Method::POST, "/api/v1/cache/prune", json(prune)).await
    }

    /// Checks cached chunks against their digests: the daemon's own, and those that no daemon has open. It sets no time
    /// limit.
    pub async fn verify_cache(&self, verify: &Verify) -> Result<BTreeMap<String, Verification>, ClientError> {
        self.call(Method::POST, "/api/v1/cache/verify", json(verify)).await
    }
}
