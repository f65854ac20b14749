//! Keys that only Shoal has. [`Config`](super::Config) cannot take new fields, because other crates construct it.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::ConfigError;

/// Shoal-specific settings of one mounted image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Extensions {
    /// Whether startup profiles are recorded and prefetched. Without it only `fs_prefetch.enable` prefetches.
    pub startup_prefetch: bool,
    /// Whether inode numbers fit 32 bits, for programs without large-file support. Containers then run without `xino`.
    pub small_inode_numbers: bool,
}

impl Default for Extensions {
    fn default() -> Self {
        Self { startup_prefetch: true, small_inode_numbers: false }
    }
}

impl Extensions {
    /// Extracts the settings from a document that [`parse`](super::parse) accepts.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        super::to_value(text).map(|document| Self::of(&document))
    }

    pub(super) fn of(document: &Value) -> Self {
        let table = if document.get("version").is_some() { &document["rafs"] } else { document };
        Self {
            startup_prefetch: table["startup_prefetch"] != false,
            small_inode_numbers: table["small_inode_numbers"] == true,
        }
    }
}
