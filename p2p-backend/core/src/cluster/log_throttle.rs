//! Rate limiting for repeated log lines.

use std::time::{Duration, Instant};

/// Minimum time between two lines about the same event.
const INTERVAL: Duration = Duration::from_secs(30);

/// When an event was last logged.
#[derive(Debug, Default)]
pub(super) struct LogThrottle(Option<Instant>);

impl LogThrottle {
    /// Whether to log now; true restarts the interval.
    pub(crate) fn now(&mut self) -> bool {
        let due = self.0.is_none_or(|before| before.elapsed() >= INTERVAL);
        if due {
            self.0 = Some(Instant::now());
        }
        due
    }
}
