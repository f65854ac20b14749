//! The delays between the attempts of a loop.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};

/// Returns delays that double from the first to the longest, without end.
pub fn doubling((first, longest): (Duration, Duration)) -> Backoff {
    let builder = ExponentialBuilder::new().with_min_delay(first).with_max_delay(longest);
    Backoff(builder.without_max_times().build())
}

/// See [`doubling`].
#[derive(Debug)]
pub struct Backoff(ExponentialBackoff);

impl Backoff {
    /// Returns the next delay.
    pub fn delay(&mut self) -> Duration {
        self.0.next().expect("the number of attempts is not limited")
    }
}
