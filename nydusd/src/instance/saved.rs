//! Serializes a mount for a successor process.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use nydusd_api::cache::Completion;
use nydusd_api::config::{self, ConfigError, Extensions};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Spec, Summary};

/// A serializable [`Spec`]. Contains the configuration's secrets.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedSpec {
    mountpoint: String,
    /// A path need not be UTF-8.
    source: Vec<u8>,
    config: Value,
    prefetch_files: Option<Vec<String>>,
    #[serde(default)]
    extensions: Extensions,
    /// Without it, the successor reads the bootstrap at once.
    #[serde(default)]
    pub(crate) summary: Option<Summary>,
}

/// The part of a mount's state that changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Progress {
    pub(super) containers: Option<u32>,
    /// The prefetch that follows the mount has ended.
    pub(super) prefetched: bool,
    /// The first start is still to come, and is to be recorded.
    pub(super) unread: bool,
    /// It was fetched whole once, which an eviction does not undo.
    pub(crate) completed: bool,
    /// What the snapshotter has last said about that.
    pub(super) completion: Option<Completion>,
    /// The size of its cache files, if it was complete when it was unloaded.
    pub(super) complete_size: Option<u64>,
    /// Plain bytes that it has taken from donors.
    pub(crate) reused: u64,
}

impl SavedSpec {
    pub(super) fn of(spec: &Spec, summary: &Summary) -> Self {
        Self {
            mountpoint: spec.mountpoint.clone(),
            source: spec.source.as_os_str().as_bytes().to_vec(),
            config: spec.config.document(),
            prefetch_files: spec.prefetch_files.clone(),
            extensions: spec.config.extensions,
            summary: Some(summary.clone()),
        }
    }

    pub(crate) fn spec(self) -> Result<Spec, ConfigError> {
        let mut config = config::parse(&self.config.to_string())?.config;
        config.extensions = self.extensions;
        Ok(Spec {
            mountpoint: self.mountpoint,
            source: OsString::from_vec(self.source).into(),
            config,
            prefetch_files: self.prefetch_files,
        })
    }
}
