//! Notices the read of a large blob that is much slower than the others.
//!
//! Of hundreds of requests to an object store, some get a bad server or path. A caller reads in order, so one of them
//! holds up all. Its rest is requested on another connection, which costs only the bytes in flight.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use nydus_host::sync::lock;
use nydus_scheduler::Object;
use tokio::time::{Instant, timeout_at};

/// A step may take so many times as long as usual. The trial of a wider window on a full link accounts for four.
const FACTOR: u32 = 6;
const MIN_LIMIT: Duration = Duration::from_secs(1);
/// After so many new requests, each with twice the limit of the last, the connection is not the cause.
const MAX_REPEATS: u32 = 2;
/// A blob without reads for this long is forgotten.
const MEMORY: Duration = Duration::from_secs(60);

/// What a read waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Step {
    Headers,
    Piece,
}

/// The smoothed time of each step, and when it was last measured.
#[derive(Debug, Default)]
pub(super) struct UsualTimes(Mutex<HashMap<(Object, Step), (Duration, Instant)>>);

/// Times the steps of one read.
#[derive(Debug)]
pub(super) struct StepTimer<'t> {
    usual: &'t UsualTimes,
    /// None if the read is not to be repeated.
    object: Option<Object>,
    began: Instant,
    repeats: u32,
    crowding: fn() -> u32,
}

impl UsualTimes {
    pub(super) fn timer(&self, object: Option<Object>) -> StepTimer<'_> {
        lock(&self.0).retain(|_, (_, measured)| measured.elapsed() < MEMORY);
        StepTimer {
            usual: self,
            object,
            began: Instant::now(),
            repeats: 0,
            crowding: nydus_host::load::crowding,
        }
    }
}

impl StepTimer<'_> {
    pub(super) fn disable(&mut self) {
        self.object = None;
    }

    pub(crate) fn begin(&mut self) {
        self.began = Instant::now();
    }

    pub(crate) fn end(&self, step: Step) {
        let Some(object) = self.object else { return };
        let took = self.began.elapsed();
        let mut all = lock(&self.usual.0);
        let usual = all
            .get(&(object, step))
            .map_or(took, |(usual, _)| (*usual * 7 + took) / 8);
        all.insert((object, step), (usual, Instant::now()));
    }

    /// Runs a part of the current step; none if the request is to be repeated.
    pub(crate) async fn limit<T>(&mut self, step: Step, work: impl Future<Output = T>) -> Option<T> {
        let Some(object) = self.object.filter(|_| self.repeats < MAX_REPEATS) else {
            return Some(work.await);
        };
        let mut work = std::pin::pin!(work);
        let mut check_at = self.began + MIN_LIMIT;
        loop {
            if let Ok(outcome) = timeout_at(check_at, &mut work).await {
                return Some(outcome);
            }
            // The other reads may have become slower meanwhile.
            let usual = lock(&self.usual.0).get(&(object, step)).map(|(usual, _)| *usual);
            // A read that waits for a processor would wait on another connection too.
            let scale = (self.crowding)() << self.repeats;
            let limit = usual.map(|usual| MIN_LIMIT.max(usual * FACTOR) * scale);
            if limit.is_some_and(|limit| self.began.elapsed() >= limit) {
                tracing::debug!(digest = %object.0, ?step, ?usual, "slow read repeated on another connection");
                self.repeats += 1;
                return None;
            }
            check_at = Instant::now() + MIN_LIMIT / 4;
        }
    }
}

#[cfg(test)]
mod tests {
    use nydus_rafs::Digest;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_unusual_wait_is_cut_and_only_twice() {
        let usual = UsualTimes::default();
        let mut timer = usual.timer(Some(Object(Digest([1; 32]))));
        timer.crowding = || 4;
        for (seconds, is_cut) in [(5, false), (60, false), (5000, true), (5000, true), (5000, false)] {
            timer.begin();
            let outcome = timer.limit(Step::Piece, sleep(Duration::from_secs(seconds))).await;
            assert_eq!(outcome.is_none(), is_cut, "{seconds} s");
            outcome.inspect(|()| timer.end(Step::Piece));
        }
    }
}
