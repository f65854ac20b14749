//! The running requests of a source, and how long a caller that has an earlier answer waits for one.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, FutureExt as _, Shared, WeakShared};
use nydus_backend_core::upstream::{DOWN_FOR, WAIT_WHILE_DOWN};
use nydus_host::sync::lock;
use nydus_rafs::Digest;

use super::question::{Outcome, Validation};

/// For this long after a source was slow, ranges get their earlier grants at once.
const SLOW_FOR: Duration = Duration::from_secs(15);

pub(super) type Flight = Shared<BoxFuture<'static, Outcome>>;
/// A document's key, and when its request began. That is an option, so that `None` begins the range of a key.
type FlightId = (Digest, Option<Instant>);

#[derive(Default)]
pub(super) struct Flights {
    running: Mutex<BTreeMap<FlightId, WeakShared<BoxFuture<'static, Outcome>>>>,
    slow_until: Mutex<Option<Instant>>,
    /// Set when a request has timed out, and cleared by any other outcome.
    silence: Mutex<Option<Silence>>,
}

struct Silence {
    until: Instant,
    /// The only document that has timed out. One that hangs says nothing about the others.
    only: Option<Digest>,
}

impl Silence {
    fn holds(&self) -> bool {
        Instant::now() < self.until
    }
}

impl Flights {
    /// Joins a request for `key` that began no earlier than `since`. Otherwise it calls `begin` with the present time,
    /// and also returns how many requests are running with that new one.
    pub(super) fn join_or_begin(
        &self,
        key: Digest,
        since: Option<Instant>,
        begin: impl FnOnce(Instant) -> BoxFuture<'static, Outcome>,
    ) -> (Flight, Option<usize>) {
        let mut running = lock(&self.running);
        let mut suitable = running.range((key, since)..).take_while(|((own, _), _)| *own == key);
        if let Some(flight) = suitable.find_map(|(_, flight)| flight.upgrade()) {
            return (flight, None);
        }

        running.retain(|_, flight| flight.upgrade().is_some());
        let began = Instant::now();
        let flight = begin(began).shared();
        running.extend(flight.downgrade().map(|weak| ((key, Some(began)), weak)));
        (flight, Some(running.len()))
    }

    /// Whether no later request for `key` has ended before the one that `began` then.
    pub(super) fn is_newest(&self, key: Digest, began: Instant) -> bool {
        lock(&self.running).contains_key(&(key, Some(began)))
    }

    /// Ends a request, and outdates the earlier ones for its key.
    pub(super) fn end(&self, key: Digest, began: Instant) {
        lock(&self.running).retain(|(own, time), _| *own != key || *time > Some(began));
    }

    pub(super) fn count(&self) -> usize {
        lock(&self.running).len()
    }

    pub(super) fn note_slow(&self) {
        *lock(&self.slow_until) = Some(Instant::now() + SLOW_FOR);
    }

    pub(super) fn note_outcome(&self, key: Digest, is_timeout: bool) {
        *lock(&self.slow_until) = is_timeout.then(|| Instant::now() + SLOW_FOR);
        let mut silence = lock(&self.silence);
        let is_only = silence
            .take()
            .filter(Silence::holds)
            .is_none_or(|earlier| earlier.only == Some(key));
        *silence = is_timeout.then(|| Silence {
            until: Instant::now() + DOWN_FOR,
            only: is_only.then_some(key),
        });
    }

    fn is_down_for(&self, key: Digest) -> bool {
        lock(&self.silence)
            .as_ref()
            .is_some_and(|silence| silence.holds() && silence.only.is_none_or(|only| only == key))
    }

    /// Returns how long a caller waits before an earlier answer may serve it; none for until the request fails.
    ///
    /// A range has `range_limit`, because a container may be waiting for it. For others a slow answer is no outage.
    pub(super) fn patience(&self, key: Digest, validation: Validation, range_limit: Duration) -> Option<Duration> {
        let is_slow = || lock(&self.slow_until).is_some_and(|until| Instant::now() < until);
        match validation {
            Validation::Recent if is_slow() => Some(Duration::ZERO),
            Validation::Recent => Some(range_limit),
            Validation::Right(_) | Validation::Name(_) => self.is_down_for(key).then_some(WAIT_WHILE_DOWN),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Digest = Digest([1; 32]);

    fn ask(flights: &Flights, since: Option<Instant>) -> (Flight, Option<Instant>) {
        let mut began = None;
        let (flight, _) = flights.join_or_begin(KEY, since, |now| {
            began = Some(now);
            std::future::pending().boxed()
        });
        (flight, began)
    }

    #[test]
    fn caller_joins_only_a_request_that_began_after_it_arrived() {
        let flights = Flights::default();
        let arrived = Instant::now();
        let (_first, began) = ask(&flights, Some(arrived));
        assert!(ask(&flights, Some(arrived)).1.is_none());
        assert!(ask(&flights, None).1.is_none());
        assert!(
            ask(&flights, began.map(|began| began + Duration::from_nanos(1)))
                .1
                .is_some()
        );
    }

    #[test]
    fn source_is_down_only_once_two_documents_time_out_in_a_row() {
        let flights = Flights::default();
        let keys = [KEY, Digest([2; 32]), Digest([3; 32])];
        for (key, is_timeout, down) in [
            (0, true, [true, false, false]),
            (0, true, [true, false, false]),
            (1, true, [true; 3]),
            (0, true, [true; 3]),
            (2, false, [false; 3]),
            (1, true, [false, true, false]),
        ] {
            flights.note_outcome(keys[key], is_timeout);
            assert_eq!(keys.map(|key| flights.is_down_for(key)), down);
        }
    }

    #[test]
    fn later_answer_outdates_a_running_request() {
        let flights = Flights::default();
        let (_first, Some(first)) = ask(&flights, None) else {
            panic!()
        };
        let (_second, Some(second)) = ask(&flights, Some(first + Duration::from_nanos(1))) else {
            panic!()
        };
        assert!(flights.is_newest(KEY, first));
        flights.end(KEY, second);
        assert!(!flights.is_newest(KEY, first));
    }
}
