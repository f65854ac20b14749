//! Decides when an unused image is unloaded.

use std::time::{Duration, Instant};

/// Longer than the pause between a pull and the start that follows it.
const TIMEOUT: Duration = Duration::from_secs(3);

/// A reader that returns within this time is periodic.
const MAX_PERIOD: Duration = Duration::from_secs(60);

/// Expires after a time without use, which grows to twice the period of a reader that keeps returning.
#[derive(Debug)]
pub(super) struct IdleTimer {
    last_use: Instant,
    timeout: Duration,
    was_reloaded: bool,
}

impl IdleTimer {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            last_use: now,
            timeout: TIMEOUT,
            was_reloaded: false,
        }
    }

    pub(super) fn touch(&mut self, now: Instant) {
        self.last_use = now;
    }

    /// Restarts the timer after a failed attempt to unload.
    pub(super) fn postpone(&mut self, now: Instant) {
        self.last_use = now;
        self.timeout = MAX_PERIOD;
    }

    /// Restarts the timer after a load. The first one is usually a start, and no sign of a period.
    pub(super) fn restart_after_reload(&mut self, now: Instant) {
        let pause = now.saturating_duration_since(self.last_use);
        let is_periodic = self.was_reloaded && pause <= MAX_PERIOD;
        let timeout = if is_periodic { TIMEOUT.max(2 * pause) } else { TIMEOUT };
        *self = Self {
            last_use: now,
            timeout,
            was_reloaded: true,
        };
    }

    pub(super) fn has_expired(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last_use) >= self.timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the loads that a hundred reads cause, one every `period` seconds.
    fn loads(period: u64) -> usize {
        let mut now = Instant::now();
        let mut timer = IdleTimer::new(now);
        let read = |_: &u32| {
            now += Duration::from_secs(period);
            let loads = timer.has_expired(now);
            if loads {
                timer.restart_after_reload(now);
            } else {
                timer.touch(now);
            }
            loads
        };
        (0..100).filter(read).count()
    }

    #[test]
    fn periodic_reader_keeps_image_loaded() {
        assert_eq!([1, 4, 10, 60, 61].map(loads), [0, 2, 2, 2, 100]);
    }
}
