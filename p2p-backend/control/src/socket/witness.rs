//! How the mirror asks whether a registry to which it cannot connect is down for the node too.
//!
//! The snapshotter or the chart's installer tries it, as root and with containerd's hosts and proxy. It polls as for
//! [`providers`](super::providers).
//!
//! | request | body | response |
//! | --- | --- | --- |
//! | `POST /witness/question` | | the next ID and [`Question`], or `null` |
//! | `POST /witness/answer` | the ID, and whether a host has answered | |

use serde::{Deserialize, Serialize};

/// A request that has failed for the mirror.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Question {
    /// As in the names of images.
    pub registry: String,
    /// After `/v2/`.
    pub path: String,
    /// The mirror's own `host:port`, which is among containerd's hosts.
    pub mirror: String,
}
