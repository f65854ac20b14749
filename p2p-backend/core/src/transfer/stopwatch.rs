//! Times a caller's wait for the metrics.

use std::time::Duration;

use nydus_scheduler::protocol::Urgency;
use prometheus_client::metrics::histogram::Histogram;
use tokio::time::Instant;

use super::context::FetchContext;

/// Records its time when it is dropped, so a caller that gives up counts too.
#[derive(Debug)]
pub(super) struct Stopwatch {
    histogram: Histogram,
    running_since: Option<Instant>,
    total: Duration,
}

impl Stopwatch {
    /// None for a prefetch, for which no reader waits.
    pub(crate) fn start(histogram: &Histogram, context: &FetchContext) -> Option<Self> {
        let start = || Self {
            histogram: histogram.clone(),
            running_since: Some(Instant::now()),
            total: Duration::ZERO,
        };
        (context.urgency == Urgency::Demand).then(start)
    }

    pub(crate) fn pause(&mut self) {
        self.total += self
            .running_since
            .take()
            .map_or(Duration::ZERO, |since| since.elapsed());
    }

    pub(crate) fn resume(&mut self) {
        self.running_since.get_or_insert_with(Instant::now);
    }
}

impl Drop for Stopwatch {
    fn drop(&mut self) {
        self.pause();
        self.histogram.observe(self.total.as_secs_f64());
    }
}
