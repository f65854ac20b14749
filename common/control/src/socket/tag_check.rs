//! How the mirror asks the node before it answers a tag with its last known digest.
//!
//! The snapshotter or the chart's installer objects if containerd has a newer digest, or if the registry answers to
//! root with containerd's hosts, headers and proxy. It polls as for [`providers`](super::providers).
//!
//! | request | body | response |
//! | --- | --- | --- |
//! | `POST /witness/question` | | the next ID and [`Question`], or `null` |
//! | `POST /witness/answer` | the ID, and whether the node objects | |

use std::time::SystemTime;

use serde::{Deserialize, Serialize};

/// The headers of a caller that the node's attempt repeats.
pub const HEADERS: [&str; 3] = ["accept", "authorization", "user-agent"];

/// A request for a tag that has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Question {
    /// As in the names of images.
    pub registry: String,
    /// Without the registry.
    pub repository: String,
    /// The tag that the caller has asked for.
    pub tag: String,
    /// What the mirror is about to answer: `sha256:` and the hex digits. Empty if it only asks about the outage.
    pub digest: String,
    /// When the registry has named that digest.
    pub recorded: SystemTime,
    /// The node is to try the registry.
    #[serde(rename = "is_unreachable")]
    pub wants_attempt: bool,
    /// The mirror's own `host:port`, which is among containerd's hosts.
    pub mirror: String,
    /// The caller's values of [`HEADERS`].
    pub headers: Vec<(String, String)>,
}
