//! Fetches the pieces far ahead of a caller into the cache, in a cluster.
//!
//! Nodes that all want the same few pieces have nothing to exchange, and only one or two home nodes supply them. These pieces have no
//! subscriber, and so take no memory while they wait for the caller.

use std::collections::VecDeque;
use std::sync::Arc;

use nydus_scheduler::grid::{GROUP, PIECE};
use nydus_scheduler::port::ReaderId;

use super::Driver;
use super::context::FetchContext;
use super::readers::LocalReader;
use crate::cache::pieces::PieceLookup;
use crate::cache::store::Pin;

/// Pieces ahead of the caller, at most.
const DISTANCE: u64 = 32;
/// Pieces that are added at once.
const STEP: u64 = GROUP as u64;

/// Dropping it ends the downloads that nothing else wants.
#[derive(Debug)]
pub(super) struct ReadAhead {
    driver: Arc<Driver>,
    /// Readers of the scheduler, each with the end of its pieces.
    readers: VecDeque<(ReaderId, u64)>,
    /// The first piece that is not wanted yet, and the end of those that may be.
    next: u64,
    end: u64,
    /// Pieces ahead of the caller; a small cache has room for fewer.
    pub(super) distance: u64,
    /// Pieces that the node had failed to cache when the caller came.
    uncached: u64,
}

impl ReadAhead {
    /// For a caller that reads up to the offset `end`.
    pub(super) fn new(driver: &Arc<Driver>, pin: &Pin, context: &FetchContext, end: u64) -> Self {
        // A caller with an open-ended range hangs up when it has enough.
        let reads_all = context.whole || end < pin.size();
        let takes_peers =
            !context.no_peer && context.hops.is_empty() && (context.verifies || !driver.peers.wants_proof());
        let is_on = reads_all && takes_peers && driver.peers.node().is_some();
        let distance = if is_on { DISTANCE.min(driver.store.room() / PIECE / 4) } else { 0 };
        let end = match end {
            _ if !is_on => 0,
            end if end == pin.size() => pin.pieces(),
            end => end / PIECE,
        };
        Self {
            driver: driver.clone(),
            readers: VecDeque::new(),
            next: 0,
            end,
            distance,
            uncached: driver.metrics.uncached.get(),
        }
    }

    pub(super) fn is_on(&self) -> bool {
        self.end > 0
    }

    /// The caller has reached this piece.
    pub(super) fn advance(&mut self, pin: &Pin, context: &Arc<FetchContext>, piece: u64) {
        let until = self.end.min((piece + self.distance) / STEP * STEP);
        let absent = |piece: &u64| matches!(pin.look(*piece), PieceLookup::Absent);
        let Some(from) = (std::mem::replace(&mut self.next, until).max(piece + 1)..until).find(absent) else { return };
        let state = &mut *self.driver.state();
        while let Some(&(id, _)) = self.readers.front().filter(|(_, end)| *end <= piece) {
            self.readers.pop_front();
            self.driver.unwant(state, id);
        }
        // On a full disk they would be fetched twice.
        if state.scheduler.has_peers() && self.driver.metrics.uncached.get() == self.uncached {
            let (id, event) = state.add_reader(LocalReader::new(context, from..until, None), Some(pin));
            self.driver.feed_all(state, [event]);
            self.readers.push_back((id, until));
        }
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        for (id, _) in self.readers.drain(..) {
            self.driver.unwant(&mut self.driver.state(), id);
        }
    }
}
