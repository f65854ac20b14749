//! The priority of a prefetch at a mirror.

use std::time::Duration;

use tokio::sync::watch;

/// How long a mirror may pause within the answer to a request of low priority: its own `timeouts.whole_blob`.
pub(super) const LONGEST_TURN: Duration = Duration::from_secs(180);

/// Whether a mirror may queue a prefetch behind other requests. It only ever rises; clones are the same priority.
///
/// While it is low, the wait for a mirror's bytes counts against no deadline, and not against the mirror's health.
#[derive(Debug, Clone)]
pub struct Priority(watch::Sender<bool>);

impl Priority {
    /// For bytes that no reader is about to need.
    pub fn low() -> Self {
        Self(watch::Sender::new(false))
    }

    /// That of a reader's own request.
    pub fn high() -> Self {
        Self(watch::Sender::new(true))
    }

    /// Makes it high, also for requests that were sent already.
    pub fn raise(&self) {
        self.0.send_replace(true);
    }

    /// Returns whether it is high.
    pub fn is_high(&self) -> bool {
        *self.0.borrow()
    }

    /// Returns once it is high.
    pub async fn raised(&self) {
        // Cannot fail: `self` is the sender.
        drop(self.0.subscribe().wait_for(|high| *high).await);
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
