//! The JSON of the cache routes on the mirror's control socket, which `nydusctl cache` uses. Blobs are named by their
//! hex digest.
//!
//! | request | body | response |
//! | --- | --- | --- |
//! | `GET /cache` | | [`Cache`] |
//! | `POST /cache/prune` | [`Prune`] | [`Pruned`] |
//! | `POST /cache/refute` | [`Refute`] | `null` |
//! | `POST /cache/verify` | [`Verify`] | [`Verified`] |

pub mod collections;
pub mod layers;
pub mod preheat;
pub mod providers;
pub mod status;
pub mod tag_check;
pub mod unshared;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use nydus_host::space::{Disk, Limits, ThresholdReport};
use serde::{Deserialize, Serialize};

/// The socket's name in the mirror's `data_dir`.
pub const SOCKET: &str = "control.sock";

/// The mirror's cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cache {
    /// `data_dir`.
    pub path: PathBuf,
    pub limits: Limits,
    pub disk: Disk,
    /// Allocated bytes of everything in `path`.
    pub used: u64,
    pub blobs: BTreeMap<String, CachedBlob>,
    /// The blobs that are files of each source.
    pub sources: BTreeMap<String, BTreeSet<String>>,
    pub items: Vec<collections::Item>,
    pub thresholds: Option<ThresholdReport>,
}

/// A fully or partly cached blob.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachedBlob {
    /// Its size as stored in the registry.
    pub size: u64,
    /// Bytes of its cached pieces.
    pub cached: u64,
    /// Allocated bytes of its files.
    pub used: u64,
    /// Seconds since 1970.
    pub last_read: Option<u64>,
}

/// Evicts pieces, least recently read first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Prune {
    /// Only of these blobs; `None` means all.
    pub blobs: Option<Vec<String>>,
    /// Until the whole cache uses at most this many bytes.
    pub to: u64,
}

/// The result of a [`Prune`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pruned {
    /// Allocated bytes.
    pub freed: u64,
    /// The blobs that should have gone and did not, each with the reason.
    pub kept: BTreeMap<String, String>,
}

/// Compares cached pieces with their checksums, and complete blobs with their digests. What is corrupt is dropped.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Verify {
    /// Only these blobs; `None` means all.
    pub blobs: Option<Vec<String>>,
}

/// Reports that a file without a stated hash has other bytes than its caller expects. All nodes drop it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Refute {
    /// As in [`collections::File`].
    pub object: String,
}

/// The result of a [`Verify`], for each of its blobs that is cached.
pub type Verified = BTreeMap<String, VerifiedBlob>;

/// The result for one blob.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifiedBlob {
    /// Pieces that were checked, and their bytes.
    pub pieces: u64,
    pub bytes: u64,
    /// Those of them that were dropped.
    pub corrupt: u64,
    /// Why the check is incomplete.
    pub error: Option<String>,
}
