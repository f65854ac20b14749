//! The priority of a prefetch at a mirror.

use std::time::Duration;

use tokio::sync::watch;

/// How long a mirror may stall the response to a low-priority request: its own `timeouts.whole_blob`.
pub(super) const PREFETCH_STALL_TIMEOUT: Duration = Duration::from_secs(180);

/// Whether a mirror may queue a prefetch behind other requests. It only rises, and clones share it.
///
/// While it is low, the wait for a mirror counts neither against the deadline nor against the mirror's health.
#[derive(Debug, Clone)]
pub struct Priority(watch::Sender<bool>);

impl Priority {
    /// Returns the priority for bytes that no reader needs yet.
    pub fn low() -> Self {
        Self(watch::Sender::new(false))
    }

    /// Returns the priority of a demand read.
    pub fn high() -> Self {
        Self(watch::Sender::new(true))
    }

    /// Raises the priority, also for requests in flight.
    pub fn raise(&self) {
        self.0.send_replace(true);
    }

    /// Returns whether it is high.
    pub fn is_high(&self) -> bool {
        *self.0.borrow()
    }

    /// Returns a channel that tells whether it is high.
    pub(super) fn subscribe(&self) -> watch::Receiver<bool> {
        self.0.subscribe()
    }

    /// Waits until it is high.
    pub async fn raised(&self) {
        // Cannot fail: `self` is the sender.
        drop(self.subscribe().wait_for(|high| *high).await);
    }
}

impl From<super::Urgency> for Priority {
    fn from(urgency: super::Urgency) -> Self {
        match urgency {
            super::Urgency::Prefetch => Self::low(),
            super::Urgency::Demand => Self::high(),
        }
    }
}
