//! Clears a link that has become much too slow for the transfers that were begun on it.
//!
//! While the piece of a starting container crawls, the callers of long ranges stop reading ahead. A crawling piece
//! that no one waits for is given up, although the scheduler otherwise completes what has begun to arrive.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nydus_scheduler::Object;
use nydus_scheduler::grid::PIECE;
use tokio::sync::watch;

use super::Driver;

/// A piece crawls if it is going to take longer than this, which is half the time that nydusd gives a mirror.
const CRAWL: Duration = Duration::from_millis(7500);
/// A shorter time says too little about the rate.
const MIN_SAMPLE: Duration = Duration::from_secs(1);
/// So many transfers do not crowd a link. They are completed, so that a caller that reconnects gets further.
const FEW_TRANSFERS: usize = 2;
/// A start is likely to want its next piece within this time.
const PAUSE: Duration = Duration::from_secs(5);

/// When the piece of a start last crawled.
#[derive(Debug, Default)]
pub(super) struct Congestion(watch::Sender<Option<Instant>>);

impl Congestion {
    /// Whether long reads must leave the link to a start.
    pub(super) fn is_on(&self) -> bool {
        self.0.borrow().is_some_and(|at| at.elapsed() < PAUSE)
    }

    /// Returns when that is so.
    pub(crate) async fn begun(&self) {
        let mut changes = self.0.subscribe();
        while !self.is_on() {
            changes.changed().await.expect("`self` has the sender");
        }
    }
}

/// A piece that is arriving.
#[derive(Debug, Clone, Copy)]
pub(super) struct Arrival {
    object: Object,
    piece: u32,
    began: Instant,
}

impl Arrival {
    pub(crate) fn begin(object: Object, piece: u32) -> Self {
        Self {
            object,
            piece,
            began: Instant::now(),
        }
    }

    fn is_crawling(self, got: u64) -> bool {
        self.began.elapsed() > CRAWL.mul_f64(got as f64 / PIECE as f64).max(MIN_SAMPLE)
    }

    /// Has long reads give way if a start waits for the piece, and `got` bytes are too few by now.
    pub(super) fn protect_start(self, driver: &Driver, got: u64) {
        if !self.is_crawling(got) {
            return;
        }
        let state = driver.state();
        let mut readers = state.readers.values();
        if readers.any(|reader| reader.context.is_for_start() && reader.wants(self.object, self.piece)) {
            driver.congestion.0.send_replace(Some(Instant::now()));
        }
    }

    /// The same, and gives the piece up if it crawls among many others and its callers have left.
    pub(super) fn give_up_if_crawling(self, driver: &Arc<Driver>, got: u64) {
        self.protect_start(driver, got);
        if self.is_crawling(got) && self.is_in_crowd(driver) {
            driver.with_scheduler(|scheduler, now| scheduler.give_up_if_unwanted(now, self.object, self.piece));
        }
    }

    fn is_in_crowd(self, driver: &Driver) -> bool {
        let state = driver.state();
        let reads = state.reads.values().map(|read| read.object());
        let requests = state.peer_requests.values().map(|request| request.object);
        // A caller that has left only after a long wait has timed out and will be back. Other blobs are no reason to
        // throw its progress away.
        let counts_all = self.began.elapsed() < CRAWL;
        let rivals = reads
            .chain(requests)
            .filter(|object| counts_all || *object == self.object);
        rivals.count() > FEW_TRANSFERS
    }
}
