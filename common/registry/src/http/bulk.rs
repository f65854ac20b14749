//! Marks the requests of a bulk transfer. Each gets a connection to itself: object stores limit the rate of a
//! connection, and over HTTP/2 all requests would share one, with those that a start waits for.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http::StatusCode;

/// Tells a mirror that a request is part of a bulk transfer, whose window the caller adapts to the link.
pub const BULK: &str = "x-shoal-bulk";

tokio::task_local! {
    static CURRENT: Bulk;
}

/// A part of a bulk transfer.
#[derive(Debug, Clone, Default)]
pub struct Bulk {
    was_throttled: Arc<AtomicBool>,
    is_fixed: bool,
}

impl Bulk {
    /// Returns one whose sender has no window to narrow, so that a refused request goes before those that have.
    pub fn fixed() -> Self {
        Self {
            is_fixed: true,
            ..Self::default()
        }
    }

    pub(super) fn is_fixed(&self) -> bool {
        self.is_fixed
    }

    /// Runs `work`, and marks its requests.
    pub async fn of<F: Future>(&self, work: F) -> F::Output {
        CURRENT.scope(self.clone(), work).await
    }

    /// Whether one of them was answered with 429 or 503, even if a retry has succeeded.
    pub fn was_throttled(&self) -> bool {
        self.was_throttled.load(Ordering::Relaxed)
    }

    pub(crate) fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }

    pub(super) fn note(&self, status: StatusCode) {
        if is_overload(status) {
            self.was_throttled.store(true, Ordering::Relaxed);
        }
    }
}

pub(super) fn is_overload(status: StatusCode) -> bool {
    matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE)
}
