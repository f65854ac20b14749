//! Admission control for prefetch requests to one registry.
//!
//! Demand reads bypass the queue. Other requests take a [`Permit`] for their bytes, and release it as these arrive. A
//! request is admitted if the outstanding bytes stay within the limit, or if there are none:
//!
//! | when | limit, by the [bandwidth-delay product](super::link) |
//! | --- | --- |
//! | a reader waits | one and a half times the product |
//! | a reader has waited recently, or the request is for a start | twice the product |
//! | otherwise | the same, but at least [`OPEN`] |
//!
//! The requests of a bulk transfer have a window of their own. They pass the queue while no reader competes and the
//! process has memory for them. All requests give way if the link has become much too slow for them.
//!
//! Only bulk prefetch has a low [`Priority`] at a mirror. It inherits a high one when its permit blocks a more urgent
//! request here.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use nydus_host::sync::lock;
use nydus_host::window::{Bounds, Window};
use nydus_registry::Priority;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, oneshot};
use tokio::time::Instant;

use super::link::{Link, Sample};

/// The least limit.
const CONTENDED: u64 = 1 << 20;
const OPEN: u64 = 16 << 20;
/// The least size of a request while readers compete: with several within the limit, the link does not idle for a round
/// trip between them.
pub(crate) const SMALL_REQUEST: u64 = CONTENDED / 2;
/// Smaller requests would reach [`MAX_REQUESTS`] before the limit, and larger ones would wait for the rate of their one
/// connection.
const REQUESTS_PER_PRODUCT: u64 = 10;
/// With a larger product, requests need a connection each, and wider windows at a mirror.
const WIDE: u64 = 2 * CONTENDED;
/// Over HTTP/1.1 each request needs a connection.
pub(crate) const MAX_REQUESTS: usize = 32;
/// A reader that has waited is likely to wait again within this time.
const RECENTLY: Duration = Duration::from_millis(250);

/// For the readers of large files. A start may have to wait behind one round.
const READERS: Bounds = Bounds {
    first: OPEN,
    least: 4 << 20,
    least_share: 2 << 20,
    most: 192 << 20,
    longest_round: Duration::from_secs(1),
};
/// Half the time that a prefetch gives a mirror.
const MAX_BACKLOG: Duration = Duration::from_millis(3750);
/// The time over which the rate of a link is measured to tell whether it has collapsed.
const COLLAPSE_SAMPLE: Duration = Duration::from_secs(1);
/// The bytes of all bulk requests of the process.
static BULK_MEMORY: Semaphore = Semaphore::const_new(READERS.most as usize);
/// What a smaller one takes of that, which limits the connections to 64.
const MIN_BULK_COST: u64 = READERS.most / 64;

/// The order of admission, the most urgent first. Within a variant, lower numbers go first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FetchPriority {
    /// Files that a running program is about to read.
    Needed(u8),
    /// Read-ahead for a start that departs from the forecast.
    Unexpected,
    /// Chunks that a start is expected to read.
    Startup,
    /// Files that a running program may read.
    Likely(u8),
    ReadAhead,
    /// Whole files and blobs.
    Bulk,
    /// The rest of an image that has been in use for long.
    Completion,
}

/// One queue for each registry, so that an unresponsive one does not delay the images of others.
#[derive(Debug, Default)]
pub(crate) struct FetchQueues(Mutex<HashMap<String, Arc<FetchQueue>>>);

impl FetchQueues {
    pub(super) fn of(&self, host: String) -> Arc<FetchQueue> {
        let mut queues = lock(&self.0);
        queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        queues.entry(host).or_default().clone()
    }
}

#[derive(Debug, smart_default::SmartDefault)]
pub(crate) struct FetchQueue {
    state: Mutex<State>,
    #[default(Mutex::new(Window::new(READERS)))]
    window: Mutex<Window>,
    #[default(Instant::now())]
    created: Instant,
    /// Signals that the link has just collapsed.
    #[default(Notify::new())]
    pub(super) collapse: Notify,
}

/// Priority and arrival number.
type QueueKey = (FetchPriority, u64);
/// Bytes, and the channel for the permit.
type Request = (u64, oneshot::Sender<Permit>);

#[derive(Debug, Default)]
struct State {
    queue: BTreeMap<QueueKey, Request>,
    tickets: u64,
    /// The mirror priorities of bulk permits, by ticket.
    bulk: BTreeMap<u64, Priority>,
    readers: usize,
    last_wait: Option<Instant>,
    /// Those that have not arrived.
    requests: usize,
    /// Bytes of all permits.
    granted: u64,
    /// Those of them that have not arrived.
    outstanding: u64,
    /// The same for the permits that have passed the queue.
    bulk_outstanding: u64,
    /// Requests have had to give way. Until the link is fast again, all of them queue as if readers competed.
    has_collapsed: bool,
    /// The bytes of the requests in a row that have been quick since then.
    quick_bytes: u64,
    /// Total bytes received.
    delivered: u64,
    /// Total bytes of the requests that have ended.
    finished: u64,
    /// The last time that a request had to wait for the bytes of others.
    last_full: Option<Instant>,
    link: Link,
}

/// Admits a request, and accounts for its outstanding bytes.
#[derive(Debug)]
pub(crate) struct Permit {
    pub(super) priority: Priority,
    pub(super) class: FetchPriority,
    queue: Arc<FetchQueue>,
    ticket: u64,
    bytes: u64,
    /// Changed under the queue's lock.
    outstanding: AtomicU64,
    since: Instant,
    first_byte: OnceLock<Duration>,
    delivered_before: u64,
    finished_before: u64,
    /// Behind many outstanding bytes the time to the first byte measures the backlog, and the limit would feed itself.
    measures_latency: bool,
    /// Whether it is for a start, and the product exceeds [`WIDE`].
    pub(super) needs_own_connection: bool,
    /// Set if it has passed the queue, which then does not count it.
    bulk_memory: Option<SemaphorePermit<'static>>,
}

/// Counts a waiting reader until it is dropped.
#[derive(Debug)]
#[must_use = "the reader is counted only until this is dropped"]
pub(crate) struct Waiting<'l>(&'l Arc<FetchQueue>);

impl FetchQueue {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Lends the window of the readers of large files, with its time.
    pub(crate) fn window<T>(&self, with: impl FnOnce(&mut Window, Duration) -> T) -> T {
        with(&mut lock(&self.window), self.created.elapsed())
    }

    /// Returns the bytes that all permits have received.
    pub(super) fn delivered_bytes(&self) -> u64 {
        self.state().delivered
    }

    /// Returns how many bytes can be requested at once before a slow link would make them time out.
    pub(crate) fn max_backlog(&self) -> u64 {
        self.state().link.bytes_within(MAX_BACKLOG).unwrap_or(u64::MAX)
    }

    /// Returns the [bandwidth-delay product](super::link).
    pub(crate) fn bandwidth_delay_product(&self) -> u64 {
        self.state().link.bandwidth_delay_product()
    }

    /// Opens a queue that has had no request yet as far as an earlier start has found the link to allow.
    pub(crate) fn resume(&self, product: u64) {
        self.state().link.resume(product);
    }

    /// Returns the stored bytes that a request should have.
    pub(crate) fn request_size(&self) -> u64 {
        (self.state().link.bandwidth_delay_product() / REQUESTS_PER_PRODUCT).max(SMALL_REQUEST)
    }

    /// Returns the stored bytes up to which a larger request of a bulk transfer costs little time.
    pub(crate) fn bulk_request_size(&self) -> u64 {
        self.state().link.bulk_request_size()
    }

    /// Returns the unneeded stored bytes that are worth fetching to save a request.
    pub(crate) fn max_gap(&self) -> u64 {
        // If the number of requests is the limit, the link has room for more bytes.
        let lacks_requests = self.state().requests == MAX_REQUESTS;
        (self.request_size() - if lacks_requests { 0 } else { SMALL_REQUEST }) / 4
    }

    /// Admits a request of a bulk transfer at once; `None` if it has to queue. `decoded` bytes take memory beside the
    /// response.
    pub(super) fn admit_bulk(self: &Arc<Self>, class: FetchPriority, bytes: u64, decoded: u64) -> Option<Permit> {
        let cost = u32::try_from((bytes + decoded).max(MIN_BULK_COST))
            .ok()
            .filter(|_| !self.is_contended())?;
        let memory = BULK_MEMORY.try_acquire_many(cost).ok()?;
        self.state().bulk_outstanding += bytes;
        Some(Permit {
            bulk_memory: Some(memory),
            priority: if class >= FetchPriority::Bulk {
                Priority::low()
            } else {
                Priority::high()
            },
            class,
            queue: self.clone(),
            ticket: 0,
            bytes,
            outstanding: AtomicU64::new(bytes),
            since: Instant::now(),
            first_byte: OnceLock::new(),
            delivered_before: self.delivered_bytes(),
            finished_before: 0,
            needs_own_connection: false,
            measures_latency: false,
        })
    }

    /// Waits until far more is requested than the link can carry. All that wait return together.
    pub(super) async fn collapsed(&self) {
        tokio::select! {
            () = self.collapse.notified() => {}
            () = self.detect_collapse() => self.collapse.notify_waiters(),
        }
    }

    async fn detect_collapse(&self) {
        let mut was_flowing = false;
        loop {
            let before = self.delivered_bytes();
            tokio::time::sleep(COLLAPSE_SAMPLE).await;
            let mut state = self.state();
            let arrived = state.delivered - before;
            // The wait for first bytes, or for a source that is silent, says nothing about the rate.
            if was_flowing && arrived > 0 && state.is_overloaded(arrived) {
                state.has_collapsed = true;
                state.quick_bytes = 0;
                return state.link.note_collapse(arrived, COLLAPSE_SAMPLE);
            }
            was_flowing |= arrived > 0;
        }
    }

    /// Whether the link has collapsed, and has not recovered since.
    pub(super) fn has_collapsed(&self) -> bool {
        self.state().has_collapsed
    }

    /// Takes a reader's request on a collapsed link. No prefetch may be running that would notice the recovery.
    pub(super) fn note_turn(self: &Arc<Self>, bytes: u64, took: Duration) {
        self.change(|state| state.note_speed(bytes, took));
    }

    pub(crate) fn wait(self: &Arc<Self>) -> Waiting<'_> {
        self.state().readers += 1;
        Waiting(self)
    }

    /// Forgets the last wait, which was that of a bulk reader. A start will soon wait again.
    pub(crate) fn forget_wait(&self) {
        self.state().last_wait = None;
    }

    /// Returns whether a reader waits or has waited recently, or the link has collapsed.
    pub(crate) fn is_contended(&self) -> bool {
        self.state().is_contended()
    }

    /// Waits until a request for `bytes` may be sent.
    pub(crate) async fn admit(self: &Arc<Self>, class: FetchPriority, bytes: u64) -> Permit {
        let (sender, granted) = oneshot::channel();
        self.change(|state| {
            state.tickets += 1;
            state.queue.insert((class, state.tickets), (bytes, sender));
        });
        granted
            .await
            .expect("the queue keeps the sender for as long as the receiver lives")
    }

    /// Changes the state, and admits the requests that fit then.
    fn change(self: &Arc<Self>, change: impl FnOnce(&mut State)) {
        let mut state = self.state();
        change(&mut state);
        let mut admitted = Vec::new();
        while let Some(((class, ticket), (bytes, sender))) = state.next() {
            let priority = match class {
                FetchPriority::Bulk | FetchPriority::Completion => {
                    state.bulk.entry(ticket).or_insert_with(Priority::low).clone()
                }
                _ => Priority::high(),
            };
            let permit = Permit {
                priority,
                class,
                queue: self.clone(),
                ticket,
                bytes,
                outstanding: AtomicU64::new(bytes),
                since: Instant::now(),
                first_byte: OnceLock::new(),
                delivered_before: state.delivered,
                finished_before: state.finished,
                // With a large bandwidth-delay product, an urgent request gets a connection of its own.
                needs_own_connection: class < FetchPriority::ReadAhead && state.link.bandwidth_delay_product() > WIDE,
                // Behind many outstanding bytes, the time to the first byte would measure only the backlog.
                measures_latency: state.outstanding <= SMALL_REQUEST,
                bulk_memory: None,
            };
            state.requests += 1;
            state.granted += bytes;
            state.outstanding += bytes;
            admitted.push((sender, permit));
        }

        // A more urgent request is blocked, so the background requests in its way get a high priority at the mirror.
        if state
            .queue
            .first_key_value()
            .is_some_and(|((class, _), _)| *class < FetchPriority::Bulk)
        {
            for priority in std::mem::take(&mut state.bulk).values() {
                priority.raise();
            }
        }
        drop(state);

        // Permits are sent outside the lock, because dropping that of a cancelled request takes it.
        for (sender, permit) in admitted {
            drop(sender.send(permit));
        }
    }
}

impl State {
    fn is_contended(&self) -> bool {
        self.has_collapsed || self.readers > 0 || self.last_wait.is_some_and(|at| at.elapsed() < RECENTLY)
    }

    /// Whether the requests in flight must give way on a link that carries `arrived` bytes in [`COLLAPSE_SAMPLE`].
    fn is_overloaded(&self, arrived: u64) -> bool {
        let outstanding = self.outstanding + self.bulk_outstanding;
        let backlog = COLLAPSE_SAMPLE.mul_f64(outstanding as f64 / arrived as f64);
        // Without a start that competes, they give way only if their own readers would wait for half a minute.
        let limit = MAX_BACKLOG * if self.is_contended() { 2 } else { 8 };
        !self.has_collapsed && outstanding > WIDE && backlog > limit
    }

    /// Ends a collapse after many quick requests. A few may have been hits in a mirror's cache.
    fn note_speed(&mut self, bytes: u64, took: Duration) {
        self.quick_bytes = if took < COLLAPSE_SAMPLE {
            self.quick_bytes + bytes
        } else {
            0
        };
        self.has_collapsed &= self.quick_bytes < OPEN;
    }

    fn limit(&self, class: FetchPriority) -> u64 {
        let product = self.link.bandwidth_delay_product();
        if self.readers > 0 {
            // With no more than the product in flight, its estimate could not grow.
            (product + product / 2).max(CONTENDED)
        } else if class < FetchPriority::ReadAhead || self.is_contended() {
            (2 * product).max(CONTENDED)
        } else {
            (2 * product).max(OPEN)
        }
    }

    /// Takes the first request off the queue if it fits.
    fn next(&mut self) -> Option<(QueueKey, Request)> {
        while let Some(cancelled) = self.queue.first_entry().filter(|first| first.get().1.is_closed()) {
            cancelled.remove();
        }
        let ((class, _), (bytes, _)) = self.queue.first_key_value()?;
        if self.has_collapsed && self.readers > 0 && *class >= FetchPriority::ReadAhead {
            return None;
        }
        let fits = self.outstanding == 0 || self.outstanding + bytes <= self.limit(*class);
        // This also bounds the bytes that have arrived and are still to be decoded.
        if !fits || self.granted >= OPEN.max(3 * self.link.bandwidth_delay_product()) {
            self.last_full = Some(Instant::now());
            return None;
        }
        (self.requests < MAX_REQUESTS).then(|| self.queue.pop_first()).flatten()
    }
}

impl Permit {
    pub(super) fn is_bulk(&self) -> bool {
        self.bulk_memory.is_some()
    }

    /// Waits until it has had an `interval` without bytes, or nearly without competition. Until then the link is full,
    /// and a new request would only lose what has arrived.
    pub(super) async fn falls_behind(&self, interval: Duration) {
        loop {
            let outstanding = self.outstanding.load(Ordering::Relaxed);
            let delivered = self.queue.delivered_bytes();
            tokio::time::sleep(interval).await;
            let own = outstanding - self.outstanding.load(Ordering::Relaxed);
            if own == 0 || self.queue.delivered_bytes() - delivered < own + own / 2 {
                return;
            }
        }
    }

    /// Takes received bytes off the outstanding ones, which may admit more requests, and updates the link's estimates.
    pub(super) fn arrived(&self, bytes: u64) {
        self.queue.change(|state| {
            let before = self.outstanding.load(Ordering::Relaxed);
            let took = self.since.elapsed();
            let bytes = bytes.min(before);
            self.outstanding.store(before - bytes, Ordering::Relaxed);
            if self.is_bulk() {
                state.bulk_outstanding -= bytes;
            } else {
                state.outstanding -= bytes;
            }
            state.delivered += bytes;

            // The time to the first byte is the link's latency only if few other bytes were ahead of it.
            let met_no_queue =
                self.measures_latency || state.delivered - bytes - self.delivered_before <= SMALL_REQUEST;
            if self.first_byte.set(took).is_ok() && met_no_queue && !self.is_bulk() {
                state.link.note_latency(took, Instant::now());
            }

            // A complete response gives a sample of the bandwidth.
            if bytes > 0 && bytes == before {
                state.requests -= usize::from(!self.is_bulk());
                state.link.note_arrival(state.delivered - self.delivered_before, took);
                state.note_speed(self.bytes, took);
                if let Some(&first_byte) = self.first_byte.get().filter(|_| self.is_bulk()) {
                    state.link.note_bulk_response(self.bytes, first_byte, took);
                }
            }
        });
    }
}

impl Drop for Permit {
    /// Returns the request's share of the limits to the queue, and gives the link's estimator a sample of its timing.
    fn drop(&mut self) {
        // A bulk transfer has bypassed the queue, so its end admits no other request.
        if self.is_bulk() {
            self.queue.state().bulk_outstanding -= *self.outstanding.get_mut();
            return;
        }
        self.queue.change(|state| {
            state.bulk.remove(&self.ticket);
            state.granted -= self.bytes;
            let left = self.outstanding.load(Ordering::Relaxed);
            // `arrived` has already subtracted a request whose response was complete.
            state.requests -= usize::from(left > 0 || self.bytes == 0);
            state.outstanding -= left;
            state.finished += self.bytes - left;
            if let Some(&first_byte) = self.first_byte.get() {
                let was_full = state.last_full.is_some_and(|at| at >= self.since);
                let bytes = state.finished - self.finished_before;
                state.link.note_end(
                    Sample {
                        first_byte,
                        took: self.since.elapsed(),
                        bytes,
                        was_full,
                    },
                    Instant::now(),
                );
            }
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
impl FetchQueue {
    pub(crate) fn assume_product(&self, bytes: u64) {
        self.state().link.assumed = Some(bytes);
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
    async fn bulk_request_on_a_full_link_is_not_taken_over() {
        let queue = Arc::<FetchQueue>::default();
        let [own, other] = [(); 2].map(|()| queue.admit_bulk(FetchPriority::ReadAhead, 4 * QUARTER, 0).unwrap());
        let interval = Duration::from_secs(2);
        let mut behind = std::pin::pin!(own.falls_behind(interval));
        for _ in 0..5 {
            assert!((&mut behind).now_or_never().is_none());
            tokio::time::sleep(interval).await;
            own.arrived(1000);
            other.arrived(QUARTER);
        }
        assert!(behind.now_or_never().is_some(), "the other one has ended");
        assert!(queue.max_backlog() < 2 * QUARTER, "{}", queue.max_backlog());
    }

    #[tokio::test(start_paused = true)]
    async fn requests_give_way_on_a_collapsed_link_until_it_recovers() {
        for (rate, has_reader, gives_way) in [
            (QUARTER, true, true),
            (QUARTER, false, false),
            (QUARTER / 4, false, true),
            (4 * QUARTER, true, false),
            (0, true, false),
        ] {
            let queue = Arc::<FetchQueue>::default();
            let bulk = queue.admit_bulk(FetchPriority::ReadAhead, 16 * QUARTER, 0).unwrap();
            let _reader = has_reader.then(|| queue.wait());
            let mut collapsed = std::pin::pin!(queue.collapsed());
            for _ in 0..2 {
                assert!((&mut collapsed).now_or_never().is_none());
                bulk.arrived(rate);
                tokio::time::sleep(COLLAPSE_SAMPLE).await;
            }
            assert_eq!(collapsed.now_or_never().is_some(), gives_way, "{rate} {has_reader}");
            assert_eq!(queue.max_backlog() < 4 * QUARTER, gives_way);
            let ahead = queue.admit(FetchPriority::ReadAhead, QUARTER).now_or_never();
            assert_eq!(ahead.is_none(), gives_way && has_reader);

            for _ in 0..OPEN / CONTENDED {
                assert_eq!(queue.has_collapsed(), gives_way);
                queue.note_turn(CONTENDED, COLLAPSE_SAMPLE / 10);
            }
            assert!(!queue.has_collapsed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_reader_limits_outstanding_bytes() {
        let queue = Arc::<FetchQueue>::default();
        let reader = queue.wait();
        let grants = admit_all(&queue, FetchPriority::Bulk, QUARTER);
        assert_eq!(grants.len(), 4);
        grants[0].arrived(QUARTER / 2);
        assert!(admit_all(&queue, FetchPriority::Bulk, QUARTER).is_empty());
        grants[1].arrived(QUARTER / 2);
        assert_eq!(admit_all(&queue, FetchPriority::Bulk, QUARTER).len(), 1);
        drop((grants, reader));
        assert_eq!(
            admit_all(&queue, FetchPriority::Bulk, 3 * CONTENDED).len(),
            1,
            "a larger chunk goes alone"
        );
        tokio::time::advance(RECENTLY).await;
        assert_eq!(admit_all(&queue, FetchPriority::Bulk, CONTENDED).len(), 16);
    }

    #[tokio::test(start_paused = true)]
    async fn startup_overtakes_bulk() {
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
    async fn bulk_inherits_priority() {
        let queue = Arc::<FetchQueue>::default();
        let bulk = queue.admit(FetchPriority::Bulk, QUARTER).await;
        let startup = queue.admit(FetchPriority::Startup, QUARTER).await;
        assert!(queue.admit(FetchPriority::Bulk, OPEN).now_or_never().is_none());
        assert!(startup.priority.is_high() && !bulk.priority.is_high());
        assert!(queue.admit(FetchPriority::Startup, CONTENDED).now_or_never().is_none());
        assert!(bulk.priority.is_high());
    }

    #[tokio::test(start_paused = true)]
    async fn startup_limit_doubles_after_round_trip() {
        let queue = Arc::<FetchQueue>::default();
        let grants = admit_all(&queue, FetchPriority::Startup, SMALL_REQUEST);
        tokio::time::advance(Duration::from_millis(125)).await;
        grants.into_iter().for_each(|permit| permit.arrived(SMALL_REQUEST));
        assert_eq!(admit_all(&queue, FetchPriority::Startup, SMALL_REQUEST).len(), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn startup_opens_as_wide_as_the_last_one() {
        let queue = Arc::<FetchQueue>::default();
        queue.resume(4 * CONTENDED);
        assert_eq!(admit_all(&queue, FetchPriority::Startup, CONTENDED).len(), 8);
        queue.resume(16 * CONTENDED);
        assert_eq!(queue.bandwidth_delay_product(), 4 * CONTENDED);
    }

    #[tokio::test(start_paused = true)]
    async fn gaps_are_worth_fetching_when_requests_run_out() {
        let queue = Arc::<FetchQueue>::default();
        let mut grants = admit_all(&queue, FetchPriority::Startup, 4096);
        assert_eq!((grants.len(), queue.max_gap()), (MAX_REQUESTS, SMALL_REQUEST / 4));
        grants.pop();
        assert_eq!(queue.max_gap(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn wide_link_fills_while_a_reader_waits() {
        let queue = Arc::<FetchQueue>::default();
        let _reader = queue.wait();
        let mut granted = 0;
        for _ in 0..16 {
            let size = queue.request_size();
            let grants = admit_all(&queue, FetchPriority::Startup, size);
            granted = grants.len() as u64 * size;
            tokio::time::advance(Duration::from_millis(60)).await;
            grants.into_iter().for_each(|permit| permit.arrived(size));
        }
        assert_eq!(granted.div_ceil(CONTENDED), 48);
    }

    #[tokio::test(start_paused = true)]
    async fn startup_limit_follows_link() {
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
