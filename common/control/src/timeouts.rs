//! The time that a pull or a start gets when there is no other way.

use std::time::Duration;

/// kubelet's runtime request timeout. containerd sets no deadline on its calls to a snapshotter, so a step that gave up
/// sooner would fail a start that succeeds without Shoal. A process that has died ends the wait at once, because its
/// sockets close.
pub const RUNTIME_REQUEST: Duration = Duration::from_secs(120);
