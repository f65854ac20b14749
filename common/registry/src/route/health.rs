//! A circuit breaker per source.
//!
//! A source is down after `limit` consecutive connection failures, or after one timeout, since each costs a reader
//! seconds. While down, it is probed every `interval`. A successful probe puts it on trial: one more failure marks it
//! down again and doubles the interval (a daemon may answer on its health port and hang on the other). A successful
//! request resets everything.
//!
//! A pause that the source requests (`Retry-After`) does not count as a failure.

use std::time::Duration;

use tokio::time::Instant;

use crate::registry::RegistryError;

/// Maximum interval between probes of a source that keeps failing.
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(60);

/// The cost of a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailureCost {
    /// An immediate error, such as a refused or broken connection.
    Quick,
    /// A timeout.
    Timeout,
}

/// The health of one source. The caller supplies the time.
#[derive(Debug, Default)]
pub(super) struct Health {
    limit: u32,
    interval: Duration,
    failures: u32,
    down: Option<Down>,
    relapses: u32,
    pause: Option<Pause>,
}

/// A pause that a source requested, with its response.
#[derive(Debug, Clone)]
pub(super) struct Pause {
    pub(super) until: Instant,
    pub(super) response: RegistryError,
}

#[derive(Debug, Clone, Copy)]
struct Down {
    since: Instant,
    cost: FailureCost,
}

impl Health {
    pub(super) fn new(limit: u32, interval: Duration) -> Self {
        let interval = if interval.is_zero() {
            Duration::from_secs(5)
        } else {
            interval
        };
        Self {
            limit: limit.max(1),
            interval,
            ..Self::default()
        }
    }

    /// Records a success; returns whether the source was down.
    pub(super) fn succeeded(&mut self) -> bool {
        self.failures = 0;
        self.relapses = 0;
        self.pause = None;
        self.down.take().is_some()
    }

    /// Records a failure; returns whether it marked the source down.
    pub(super) fn failed(&mut self, cost: FailureCost, now: Instant) -> bool {
        self.failures = match cost {
            FailureCost::Quick => self.failures.saturating_add(1),
            FailureCost::Timeout => self.failures.max(self.limit),
        };
        match &mut self.down {
            // The latest failure predicts the cost of the next request.
            Some(down) => {
                down.cost = cost;
                false
            }
            None if self.failures >= self.limit => {
                self.down = Some(Down { since: now, cost });
                true
            }
            None => false,
        }
    }

    /// Records a successful probe.
    pub(super) fn revived(&mut self) {
        if self.down.take().is_some() {
            self.failures = self.limit - 1;
            self.relapses = self.relapses.saturating_add(1);
        }
    }

    pub(super) fn pause(&mut self, pause: Pause) {
        if self.pause.as_ref().is_none_or(|own| own.until < pause.until) {
            self.pause = Some(pause);
        }
    }

    pub(super) fn paused(&self, now: Instant) -> Option<&Pause> {
        self.pause.as_ref().filter(|pause| pause.until > now)
    }

    pub(super) fn end_pause(&mut self) {
        self.pause = None;
    }

    pub(super) fn down_since(&self) -> Option<Instant> {
        self.down.map(|down| down.since)
    }

    /// Returns whether a request would probably time out.
    pub(super) fn is_silent(&self) -> bool {
        self.down.is_some_and(|down| down.cost == FailureCost::Timeout)
    }

    /// Returns the time until the next probe.
    pub(super) fn probe_after(&self) -> Duration {
        let doubled = self.interval.saturating_mul(1 << self.relapses.min(6));
        doubled.min(MAX_PROBE_INTERVAL.max(self.interval))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[tokio::test]
    async fn breaker_opens_and_half_opens() {
        let now = Instant::now();
        let mut health = Health::new(3, Duration::from_secs(5));
        assert!(!health.failed(FailureCost::Quick, now));
        assert!(!health.failed(FailureCost::Quick, now));
        assert!(!health.succeeded());
        assert!(!health.failed(FailureCost::Quick, now));
        assert!(!health.failed(FailureCost::Quick, now));
        assert!(health.failed(FailureCost::Quick, now));
        assert!(!health.is_silent());
        assert_eq!(health.probe_after(), Duration::from_secs(5));
        health.revived();
        assert_eq!(health.down_since(), None);
        assert!(health.failed(FailureCost::Timeout, now));
        assert!(health.is_silent());
        assert_eq!(health.probe_after(), Duration::from_secs(10));
        assert!(health.succeeded());
        assert_eq!(health.probe_after(), Duration::from_secs(5));
        assert!(health.failed(FailureCost::Timeout, now));
    }

    proptest! {
        #[test]
        fn breaker_state_matches_failures(limit in 0_u32..4, steps in prop::collection::vec(0_u8..4, 0..40)) {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
            let now = runtime.block_on(async { Instant::now() });
            let mut health = Health::new(limit, Duration::ZERO);
            let mut in_a_row = 0;
            for step in steps {
                match step {
                    0 => { health.succeeded(); in_a_row = 0; }
                    1 => { health.failed(FailureCost::Quick, now); in_a_row += 1; }
                    2 => { health.failed(FailureCost::Timeout, now); in_a_row = limit.max(1); }
                    _ => health.revived(),
                }
                prop_assert!(in_a_row < limit.max(1) || health.down_since().is_some() || step == 3);
                prop_assert!(in_a_row > 0 || health.down_since().is_none());
                prop_assert!(health.probe_after() <= MAX_PROBE_INTERVAL);
            }
        }
    }
}
