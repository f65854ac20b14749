//! Serializes a mount for a successor process.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Spec;
use crate::config::{self, ConfigError, Extensions};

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
}

impl SavedSpec {
    pub(super) fn of(spec: &Spec, extensions: Extensions) -> Self {
        Self {
            mountpoint: spec.mountpoint.clone(),
            source: spec.source.as_os_str().as_bytes().to_vec(),
            config: spec.config.document(),
            prefetch_files: spec.prefetch_files.clone(),
            extensions,
        }
    }

    pub(crate) fn spec(self) -> Result<(Spec, Extensions), ConfigError> {
        let spec = Spec {
            mountpoint: self.mountpoint,
            source: OsString::from_vec(self.source).into(),
            config: config::parse(&self.config.to_string())?.config,
            prefetch_files: self.prefetch_files,
        };
        Ok((spec, self.extensions))
    }
}
