//! Keys that only Shoal has, beside [`Config`](super::Config): programs construct that one field by field, so it cannot grow.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::ConfigError;

/// Shoal's own settings for one mounted image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Extensions {
    /// Whether starts are learned and prepared. Without it only `fs_prefetch.enable` fetches anything in advance.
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
    /// Reads them from a document that [`parse`](super::parse) accepts.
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
