//! Fetches the pieces far ahead of a caller into the cache, as [`nydus_scheduler::read_ahead`] decides.
//!
//! These pieces go to the disk, and the nearest ones also [stay in memory](crate::cache::recent) until the caller
//! reaches them.

use std::sync::Arc;

use nydus_scheduler::grid::PIECE;
use nydus_scheduler::read_ahead::{self, Cache, Reading};

use super::Driver;
use super::context::FetchContext;
use super::readers::LocalReader;
use crate::cache::pieces::PieceLookup;
use crate::cache::recent::MAX_HELD;
use crate::cache::store::Pin;

/// The read-ahead takes this fraction of the room that it is given.
const ROOM_FRACTION: u64 = 4;

/// The read-ahead for one caller of the mirror. Dropping it cancels the downloads of those pieces that no other caller
/// wants.
#[derive(Debug)]
pub(super) struct ReadAhead {
    driver: Arc<Driver>,
    context: Arc<FetchContext>,
    /// This is `None` if nothing is fetched ahead of this caller.
    plan: Option<read_ahead::ReadAhead>,
    /// The node's count of pieces that it failed to cache, as of the start of this request.
    /// If the count has grown since, the disk takes no new pieces, and fetching ahead would be wasted.
    uncached: u64,
}

struct CachedBlob<'p> {
    pin: &'p Pin,
    can_store: bool,
}

impl Cache for CachedBlob<'_> {
    fn is_ready(&self, piece: u64) -> bool {
        self.pin.ready(piece).is_some()
    }

    fn is_absent(&self, piece: u64) -> bool {
        matches!(self.pin.look(piece), PieceLookup::Absent)
    }

    fn can_store(&self) -> bool {
        self.can_store
    }
}

impl ReadAhead {
    /// Creates the read-ahead for a caller that reads from the offset `start` up to `end`.
    pub(crate) fn new(driver: &Arc<Driver>, pin: &Pin, context: &Arc<FetchContext>, start: u64, end: u64) -> Self {
        let takes_peers =
            !context.no_peer && context.hops.is_empty() && (context.verifies || !driver.peers.wants_proof());
        let mut plan = None;
        if takes_peers {
            let reading = Reading {
                object: context.access.object,
                registry: context.registry().to_owned(),
                size: pin.size(),
                bytes: start..end,
                reads_all: context.whole || end < pin.size(),
                room: room(driver, context),
            };
            let is_in_cluster = driver.peers.node().is_some();
            plan = read_ahead::ReadAhead::new(reading, is_in_cluster, &mut driver.state().windows);
        }
        Self {
            driver: driver.clone(),
            context: context.clone(),
            plan,
            uncached: driver.metrics.uncached.get(),
        }
    }

    pub(super) fn is_on(&self) -> bool {
        self.plan.is_some()
    }

    /// Returns how many pieces are fetched ahead of the caller.
    pub(super) fn distance(&self) -> u64 {
        self.plan.as_ref().map_or(0, read_ahead::ReadAhead::distance)
    }

    /// Notes that the caller has reached `piece`, stops wanting the pieces behind it, and asks the scheduler for
    /// further pieces ahead of it.
    pub(crate) fn advance(&mut self, pin: &Pin, piece: u64) {
        let Some(plan) = &mut self.plan else { return };
        let driver = &self.driver;
        let state = &mut *driver.state();
        let cache = CachedBlob {
            pin,
            can_store: driver.metrics.uncached.get() == self.uncached,
        };
        let changes = plan.advance(&mut state.scheduler, &mut state.windows, &cache, driver.now(), piece);
        for id in changes.passed {
            driver.remove_reader(state, id);
        }
        if let Some(pieces) = changes.wanted {
            let (id, event) = state.add_reader(LocalReader::new(&self.context, pieces, None), Some(pin));
            driver.feed_all(state, [event]);
            plan.add_reader(id);
        }
    }

    /// Cancels all that is being fetched ahead, and fetches no more.
    pub(crate) fn stop(&mut self) {
        let Some(plan) = self.plan.take() else { return };
        let state = &mut *self.driver.state();
        for id in plan.finish(&mut state.windows) {
            self.driver.remove_reader(state, id);
        }
    }
}

/// containerd hashes and writes what it gets, and cannot use more than memory holds. A wider read-ahead would only be
/// read back from the disk to which it writes.
fn room(driver: &Driver, context: &FetchContext) -> u64 {
    let free = driver.store.space().room();
    if context.is_containerd {
        free.min(ROOM_FRACTION * MAX_HELD as u64 * PIECE)
    } else {
        free
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        self.stop();
    }
}
