//! The messages about a layer that is unpacked while containerd downloads it.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The name of Shoal's differ among containerd's plugins.
pub const DIFFER: &str = "shoal-differ";
/// The route of the snapshotter's own socket that takes an [`Apply`]. It answers with an optional [`Applied`].
pub const ROUTE: &str = "/api/v1/apply";

/// containerd has downloaded a layer, and wants its files in a snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Apply {
    pub snapshot: u64,
    pub mount_type: String,
    pub media_type: String,
    /// With `sha256:`.
    pub digest: String,
    pub size: u64,
    /// The folders of the layers below, the topmost first.
    pub lowers: Vec<PathBuf>,
    /// Whether the files must be on the disk before the answer.
    pub sync: bool,
}

/// The tar that the snapshot now has.
#[derive(Debug, Serialize, Deserialize)]
pub struct Applied {
    /// With `sha256:`.
    pub diff_id: String,
    pub size: u64,
}

/// What `nydus-image extract` prints. Digests are in hex.
#[derive(Debug, Serialize, Deserialize)]
pub struct Extracted {
    /// Of the bytes that it has read.
    pub blob: String,
    pub diff_id: String,
    pub tar_size: u64,
    pub deferred: Deferred,
}

/// What it leaves to the snapshotter, because it sees no other layer and may set no trusted attribute.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Deferred {
    /// Parents come before their children.
    pub implied: Vec<Implied>,
    /// The directories that hide those below them.
    pub opaque: Vec<Vec<u8>>,
}

/// A directory that the tar has used before listing it, and that so inherits from the layers below.
#[derive(Debug, Serialize, Deserialize)]
pub struct Implied {
    pub path: Vec<u8>,
    /// Whether the tar has listed it later.
    pub is_listed: bool,
}
