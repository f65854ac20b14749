//! The records of the database.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nydus_node::labels::{self, Content, Labels};
use serde::{Deserialize, Serialize};

use crate::usage::Usage;

/// The kind of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    /// Read-only.
    View,
    /// Writable.
    Active,
    /// Immutable, and usable as a parent.
    Committed,
}

impl Kind {
    /// Returns the name used in containerd's filters.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::View => "view",
            Self::Active => "active",
            Self::Committed => "committed",
        }
    }
}

/// One snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The ID, which also names the directory.
    pub id: u64,
    /// The kind.
    pub kind: Kind,
    /// Name of the parent, or empty.
    pub parent: String,
    /// The labels, as containerd sent them.
    pub labels: Labels,
    /// Nanoseconds since 1970.
    pub created: u64,
    /// Nanoseconds since 1970.
    pub updated: u64,
    /// Known once a committed snapshot was measured.
    pub usage: Option<Usage>,
}

impl Record {
    pub(super) fn new(id: u64, kind: Kind, parent: &str, labels: &Labels) -> Self {
        let now = super::now();
        Self {
            id,
            kind,
            parent: parent.to_owned(),
            labels: labels.clone(),
            created: now,
            updated: now,
            usage: None,
        }
    }

    /// Returns the time of the creation or commit.
    pub(crate) fn created_at(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_nanos(self.created)
    }

    /// Returns the time of the last update.
    pub(crate) fn updated_at(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_nanos(self.updated)
    }
}

/// containerd commits a layer as `NAMESPACE/NUMBER/CHAIN_ID`.
pub(crate) fn chain_id<'r>(key: &'r str, record: &'r Record) -> &'r str {
    record
        .labels
        .get(labels::TARGET)
        .map_or_else(|| key.rsplit('/').next().unwrap_or_default(), String::as_str)
}

/// A committed snapshot below another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ancestor {
    /// Its ID.
    pub id: u64,
    /// The kind of layer.
    pub content: Content,
}

/// The progress of an image's mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Stage {
    /// Requested; nydusd may or may not have mounted it.
    Intended,
    /// nydusd confirmed the mount.
    Live,
}

/// An image that nydusd mounts, or is about to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Instance {
    /// The bootstrap snapshot.
    pub id: u64,
    /// Name of the daemon that serves it.
    pub daemon: String,
    /// The image reference, if the client sent it.
    pub image: Option<String>,
    /// The IDs of its blobs; `None` if they could not be parsed from the bootstrap.
    pub blobs: Option<Vec<String>>,
    /// The progress of the mount.
    pub stage: Stage,
}
