//! How much of the link to a registry the requests ahead of readers may use, and in which order.
//!
//! Requests of readers never wait here. All others take a [`Permit`] for their bytes and give it back as these arrive. A request is sent
//! only if all outstanding bytes then stay within the limit, or if there are none:
//!
//! | when | limit |
//! | --- | --- |
//! | a reader waits | [`CONTENDED`] |
//! | a reader has waited just now, or the request is for a start | twice what the link delivers in a round trip |
//! | otherwise | [`OPEN`] |
//!
//! Only bulk prefetch has a low [`Priority`] at a mirror. It inherits a high one when its grant keeps a more urgent request waiting here.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nydus_registry::Priority;
use tokio::sync::oneshot;
use tokio::time::Instant;

const CONTENDED: u64 = 1 << 20;
/// Also bounds the bytes that have arrived and are still to be decoded.
const OPEN: u64 = 16 << 20;
/// Stored bytes of one request while readers compete: with several within the limit, the link does not idle for a round trip between them.
pub(crate) const SMALL_REQUEST: u64 = CONTENDED / 2;
/// Over HTTP/1.1 each request needs a connection.
pub(crate) const MAX_REQUESTS: usize = 32;
/// A reader that has waited is likely to wait again within this time.
const RECENTLY: Duration = Duration::from_millis(250);

/// What a request is for; the first goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FetchPriority {
    /// Files that a running program is about to read.
    Needed(u8),
    /// Read-ahead for a start that goes another way than expected.
    Unexpected,
    /// Chunks that a start is expected to read.
    Startup,
    /// Files that a running program may read.
    Likely(u8),
    /// Chunks after those that were read.
    ReadAhead,
    /// Files and blobs that are prefetched.
    Bulk,
}

/// One queue for each registry, so that an unresponsive one does not delay the images of others.
#[derive(Debug, Default)]
pub(crate) struct FetchQueues(Mutex<HashMap<String, Arc<FetchQueue>>>);

impl FetchQueues {
    pub(super) fn of(&self, host: String) -> Arc<FetchQueue> {
        let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        queues.entry(host).or_default().clone()
    }
}

/// The link to one registry, shared by its images.
#[derive(Debug, Default)]
pub(crate) struct FetchQueue(Mutex<State>);

/// A place in the queue: purpose and ticket.
type QueueKey = (FetchPriority, u64);
/// Its bytes, and where its grant goes.
type Request = (u64, oneshot::Sender<Permit>);

#[derive(Debug, Default)]
struct State {
    queue: BTreeMap<QueueKey, Request>,
    tickets: u64,
    /// Of the grants for bulk prefetch, by ticket.
    bulk: BTreeMap<u64, Priority>,
    readers: usize,
    last_wait: Option<Instant>,
    requests: usize,
    /// Bytes of all grants.
    granted: u64,
    /// Those of them that have not arrived.
    outstanding: u64,
    /// All bytes that ever arrived.
    delivered: u64,
    /// Bytes per second: the best of the last requests.
    rate: f64,
    /// Seconds to the first byte while little is outstanding, smoothed.
    latency: f64,
}

/// The right to have bytes on the way.
#[derive(Debug)]
pub(crate) struct Permit {
    pub(super) priority: Priority,
    queue: Arc<FetchQueue>,
    ticket: u64,
    bytes: u64,
    /// Changed under the link's lock.
    outstanding: AtomicU64,
    since: Instant,
    delivered_before: u64,
    /// Behind a long queue the time to the first byte would measure the queue, and the limit would feed itself.
    measures_latency: bool,
}

/// A reader that waits.
#[derive(Debug)]
#[must_use = "a reader waits as long as this lives"]
pub(crate) struct Waiting<'l>(&'l Arc<FetchQueue>);

impl FetchQueue {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a reader until the value returned is dropped.
    pub(crate) fn wait(self: &Arc<Self>) -> Waiting<'_> {
        self.state().readers += 1;
        Waiting(self)
    }

    /// Returns whether readers wait, or have just now.
    pub(super) fn is_contended(&self) -> bool {
        self.state().is_contended()
    }

    /// Waits until a request for so many bytes may be sent.
    pub(crate) async fn admit(self: &Arc<Self>, class: FetchPriority, bytes: u64) -> Permit {
        let (sender, granted) = oneshot::channel();
        self.change(|state| {
            state.tickets += 1;
            state.queue.insert((class, state.tickets), (bytes, sender));
        });
        granted.await.expect("the queue keeps the sender for as long as the receiver lives")
    }

    /// Changes the state, and admits the requests that fit then.
    fn change(self: &Arc<Self>, change: impl FnOnce(&mut State)) {
        let mut state = self.state();
        change(&mut state);
        let mut admitted = Vec::new();
        while let Some(((class, ticket), (bytes, sender))) = state.next() {
            let priority = match class {
                FetchPriority::Bulk => state.bulk.entry(ticket).or_insert_with(Priority::low).clone(),
                _ => Priority::high(),
            };
            let permit = Permit {
                priority,
                queue: self.clone(),
                ticket,
                bytes,
                outstanding: AtomicU64::new(bytes),
                since: Instant::now(),
                delivered_before: state.delivered,
                measures_latency: state.outstanding <= SMALL_REQUEST,
            };
            state.requests += 1;
            state.granted += bytes;
            state.outstanding += bytes;
            admitted.push((sender, permit));
        }
        if state.queue.first_key_value().is_some_and(|((class, _), _)| *class < FetchPriority::Bulk) {
            std::mem::take(&mut state.bulk).values().for_each(Priority::raise);
        }
        drop(state);
        // The grant of a request that was cancelled meanwhile is dropped, which takes the lock.
        admitted.into_iter().for_each(|(sender, permit)| drop(sender.send(permit)));
    }
}

impl State {
    fn is_contended(&self) -> bool {
        self.readers > 0 || self.last_wait.is_some_and(|at| at.elapsed() < RECENTLY)
    }

    fn limit(&self, class: FetchPriority) -> u64 {
        if self.readers > 0 {
            CONTENDED
        } else if class < FetchPriority::ReadAhead || self.is_contended() {
            ((2.0 * self.rate * self.latency) as u64).clamp(CONTENDED, OPEN)
        } else {
            OPEN
        }
    }

    /// Takes the first request off the queue if it fits.
    fn next(&mut self) -> Option<(QueueKey, Request)> {
        while let Some(cancelled) = self.queue.first_entry().filter(|first| first.get().1.is_closed()) {
            cancelled.remove();
        }
        let ((class, _), (bytes, _)) = self.queue.first_key_value()?;
        let fits = self.outstanding == 0 || self.outstanding + bytes <= self.limit(*class);
        let has_room = self.requests < MAX_REQUESTS && self.granted < OPEN;
        (fits && has_room).then(|| self.queue.pop_first()).flatten()
    }
}

impl Permit {
    /// Gives back bytes that have arrived.
    pub(super) fn arrived(&self, bytes: u64) {
        self.queue.change(|state| {
            let (before, seconds) = (self.outstanding.load(Ordering::Relaxed), self.since.elapsed().as_secs_f64());
            let bytes = bytes.min(before);
            self.outstanding.store(before - bytes, Ordering::Relaxed);
            state.outstanding -= bytes;
            state.delivered += bytes;
            let met_no_queue =
                self.measures_latency || state.delivered - bytes - self.delivered_before <= SMALL_REQUEST;
            if before == self.bytes && met_no_queue {
                state.latency = if state.latency > 0.0 { (3.0 * state.latency + seconds) / 4.0 } else { seconds };
            }
            if bytes > 0 && bytes == before {
                // An answer from a mirror's cache is no measure of the link.
                let seconds = seconds.max(state.latency).max(1e-3);
                state.rate = ((state.delivered - self.delivered_before) as f64 / seconds).max(state.rate * 0.9);
            }
        });
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.queue.change(|state| {
            state.bulk.remove(&self.ticket);
            state.requests -= 1;
            state.granted -= self.bytes;
            state.outstanding -= self.outstanding.load(Ordering::Relaxed);
        });
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.change(|state| {
            state.readers -= 1;
            state.last_wait = Some(Instant::now());
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const QUARTER: u64 = CONTENDED / 4;

    fn admit_all(queue: &Arc<FetchQueue>, class: FetchPriority, bytes: u64) -> Vec<Permit> {
        std::iter::from_fn(|| queue.admit(class, bytes).now_or_never()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn one_mebibyte_is_on_the_way_while_a_reader_waits() {
        let queue = Arc::<FetchQueue>::default();
        let reader = queue.wait();
        let grants = admit_all(&queue, FetchPriority::Bulk, QUARTER);
        assert_eq!(grants.len(), 4);
        grants[0].arrived(QUARTER / 2);
        assert!(admit_all(&queue, FetchPriority::Bulk, QUARTER).is_empty());
        grants[1].arrived(QUARTER / 2);
        assert_eq!(admit_all(&queue, FetchPriority::Bulk, QUARTER).len(), 1);
        drop((grants, reader));
        assert_eq!(admit_all(&queue, FetchPriority::Bulk, 3 * CONTENDED).len(), 1, "a larger chunk goes alone");
        tokio::time::advance(RECENTLY).await;
        assert_eq!(admit_all(&queue, FetchPriority::Bulk, CONTENDED).len(), 16);
    }

    #[tokio::test(start_paused = true)]
    async fn a_start_overtakes_prefetch() {
        let queue = Arc::<FetchQueue>::default();
        let _reader = queue.wait();
        let first = queue.admit(FetchPriority::Bulk, CONTENDED).await;
        let [mut bulk, mut startup] =
            [FetchPriority::Bulk, FetchPriority::Startup].map(|class| Box::pin(queue.admit(class, CONTENDED)));
        assert!((&mut bulk).now_or_never().is_none() && (&mut startup).now_or_never().is_none());
        drop(first);
        assert!((&mut bulk).now_or_never().is_none());
        assert!(startup.now_or_never().is_some());
        assert!(bulk.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn bulk_prefetch_has_low_priority_until_it_keeps_a_start_waiting() {
        let queue = Arc::<FetchQueue>::default();
        let bulk = queue.admit(FetchPriority::Bulk, QUARTER).await;
        let startup = queue.admit(FetchPriority::Startup, QUARTER).await;
        assert!(queue.admit(FetchPriority::Bulk, OPEN).now_or_never().is_none());
        assert!(startup.priority.is_high() && !bulk.priority.is_high());
        assert!(queue.admit(FetchPriority::Startup, CONTENDED).now_or_never().is_none());
        assert!(bulk.priority.is_high());
    }

    #[tokio::test(start_paused = true)]
    async fn the_limit_of_a_start_doubles_with_the_first_round_trip() {
        let queue = Arc::<FetchQueue>::default();
        let grants = admit_all(&queue, FetchPriority::Startup, SMALL_REQUEST);
        tokio::time::advance(Duration::from_millis(125)).await;
        grants.into_iter().for_each(|permit| permit.arrived(SMALL_REQUEST));
        assert_eq!(admit_all(&queue, FetchPriority::Startup, SMALL_REQUEST).len(), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn a_start_fills_a_long_fast_link_and_does_not_flood_a_slow_one() {
        for (transfer_millis, requests) in [(0, 32), (100, 2)] {
            let queue = Arc::<FetchQueue>::default();
            for _ in 0..10 {
                let grants = admit_all(&queue, FetchPriority::Startup, SMALL_REQUEST);
                tokio::time::advance(Duration::from_millis(50)).await;
                for permit in grants {
                    permit.arrived(1);
                    tokio::time::advance(Duration::from_millis(transfer_millis)).await;
                    permit.arrived(SMALL_REQUEST);
                }
            }
            assert_eq!(admit_all(&queue, FetchPriority::Startup, SMALL_REQUEST).len(), requests);
        }
    }
}
