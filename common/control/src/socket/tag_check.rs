//! How the mirror asks the node before it answers containerd with the last known digest of a tag.
//!
//! The snapshotter or the chart's installer objects if containerd has a newer digest, or if the registry answers to
//! root with containerd's hosts and proxy. It polls as for [`providers`](super::providers).
//!
//! | request | body | response |
//! | --- | --- | --- |
//! | `POST /witness/question` | | the next ID and [`Question`], or `null` |
//! | `POST /witness/answer` | the ID, and whether the node objects | |

use std::time::SystemTime;

use serde::{Deserialize, Serialize};

/// The answer that the mirror is about to give.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Question {
    /// As in the names of images.
    pub registry: String,
    /// Without the registry.
    pub repository: String,
    /// The tag that containerd has asked for.
    pub tag: String,
    /// `sha256:` and the hex digits.
    pub digest: String,
    /// When the registry has named that digest.
    pub recorded: SystemTime,
    /// The mirror could not connect, so the node is to try.
    pub is_unreachable: bool,
    /// The mirror's own `host:port`, which is among containerd's hosts.
    pub mirror: String,
}
