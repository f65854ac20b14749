//! How the mirror asks kubelet's credential providers, which only root on the node can run.
//!
//! The program that runs them calls the mirror, and not the other way round, so no caller of the control socket is ever
//! given a password.
//!
//! | request | body | response |
//! | --- | --- | --- |
//! | `POST /providers/question` | | the next [`Question`], or `null` after [`POLL_LIMIT`] |
//! | `POST /providers/answer` | [`Answer`] | |
//! | `GET /v2/…` with the header [`AS_NODE`] | | what the registry sends for their password; 401 if they have none |

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Has a read from a registry made with the identity of the node.
pub const AS_NODE: &str = "x-shoal-as-node";
/// How long a request waits for a question.
pub const POLL_LIMIT: Duration = Duration::from_secs(20);
/// The pause after a request has failed, as it does while the mirror is down.
pub const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// The mirror wants a new credential.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Question {
    pub id: u64,
    /// `REGISTRY/REPOSITORY`.
    pub image: String,
}

/// What the providers have issued for a [`Question`].
#[derive(Serialize, Deserialize)]
#[expect(missing_debug_implementations, reason = "it holds a password")]
pub struct Answer {
    pub id: u64,
    /// The value of the header `Authorization`; `None` if no provider has a credential.
    pub authorization: Option<String>,
    /// A provider that may have one has failed.
    #[serde(default)]
    pub has_failed: bool,
}
