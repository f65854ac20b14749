//! Fetches the pieces far ahead of a caller into the cache.
//!
//! An origin is only fast with many requests at once, and nodes that all want the same few pieces have nothing to exchange. These pieces
//! have no subscriber, and so take no memory while they wait for the caller.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use nydus_host::window::{Bounds, Window};
use nydus_scheduler::MAX_READ_PIECES;
use nydus_scheduler::grid::{GROUP, PIECE};
use nydus_scheduler::port::ReaderId;

use super::context::FetchContext;
use super::readers::LocalReader;
use super::{Driver, DriverState};
use crate::cache::pieces::PieceLookup;
use crate::cache::store::Pin;

/// Pieces ahead of a caller at first.
const DISTANCE: u64 = Bounds::MIRROR.least / PIECE;
/// In a cluster, a blob of up to so many pieces would end before the trial of a wider window has paid for its messages.
const SHORT_BLOB: u64 = 4 * DISTANCE;
/// A start that has waited for a piece is likely to wait again within this time.
const START_PAUSE: Duration = Duration::from_millis(500);

/// The window of each registry and source.
#[derive(Debug, Default)]
pub(super) struct Windows {
    by_origin: HashMap<String, Window>,
    yield_until: Duration,
}

impl Windows {
    pub(super) fn start_waits(&mut self, now: Duration) {
        self.yield_until = now + START_PAUSE;
    }

    fn of(&mut self, origin: &str, now: Duration) -> &mut Window {
        self.by_origin.retain(|_, window| !window.is_idle(now));
        self.by_origin.entry(origin.to_owned()).or_insert_with(|| Window::new(Bounds::MIRROR))
    }
}

/// Dropping it ends the downloads that nothing else wants.
#[derive(Debug)]
pub(super) struct ReadAhead {
    driver: Arc<Driver>,
    context: Arc<FetchContext>,
    /// Readers of the scheduler, each with the end of its pieces.
    readers: VecDeque<(ReaderId, u64)>,
    /// The first piece that is not wanted yet, and the end of those that may be.
    next: u64,
    end: u64,
    /// Pieces ahead of the caller.
    pub(super) distance: u64,
    /// What the cache has room for.
    max_distance: u64,
    /// The caller's id in the window of its origin; none if its range is too short to widen that.
    share: Option<u64>,
    /// The piece at which it has last asked for more, and whether the caller has waited since.
    position: Option<u64>,
    has_waited: bool,
    /// Pieces that the node had failed to cache when the caller came.
    uncached: u64,
}

impl ReadAhead {
    /// For a caller that reads from the offset `start` up to `end`.
    pub(super) fn new(driver: &Arc<Driver>, pin: &Pin, context: &Arc<FetchContext>, start: u64, end: u64) -> Self {
        let is_long = end - start > Bounds::MIRROR.least;
        let takes_peers =
            !context.no_peer && context.hops.is_empty() && (context.verifies || !driver.peers.wants_proof());
        // A caller with an open-ended range hangs up when it has enough. One that resumes a download shows that by reading on.
        let reads_all = context.whole || end < pin.size();
        let is_on = takes_peers && (is_long || (reads_all && driver.peers.node().is_some()));
        let share = (is_on && is_long).then(|| {
            let mut state = driver.state();
            state.next += 1;
            state.next
        });
        let end = match end {
            _ if !is_on => 0,
            end if end == pin.size() => pin.pieces(),
            end => end / PIECE,
        };
        Self {
            driver: driver.clone(),
            context: context.clone(),
            readers: VecDeque::new(),
            next: 0,
            end,
            distance: 0,
            max_distance: if is_on { driver.store.room() / PIECE / 4 } else { 0 },
            share,
            position: (!reads_all).then_some(start / PIECE + DISTANCE),
            has_waited: false,
            uncached: driver.metrics.uncached.get(),
        }
    }

    pub(super) fn is_on(&self) -> bool {
        self.end > 0
    }

    /// The caller has reached this piece.
    pub(super) fn advance(&mut self, pin: &Pin, piece: u64) {
        if !self.is_on() {
            return;
        }
        self.has_waited |= pin.ready(piece).is_none();
        let driver = self.driver.clone();
        let state = &mut *driver.state();
        // As many pieces as one read brings.
        let step = u64::from(if state.scheduler.has_peers() { GROUP } else { MAX_READ_PIECES });
        if self.position.is_some_and(|last| piece / step <= last / step) {
            return;
        }
        let consumed = self.position.replace(piece).map_or(0, |last| piece - last);
        // On a full disk they would be fetched twice.
        let is_cached = driver.metrics.uncached.get() == self.uncached;
        self.distance = if is_cached { self.next_distance(state, pin, piece, consumed) } else { 0 };

        while let Some(&(id, _)) = self.readers.front().filter(|(_, end)| *end <= piece || !is_cached) {
            self.readers.pop_front();
            driver.unwant(state, id);
        }
        let until = self.end.min((piece + self.distance) / step * step);
        let absent = |piece: &u64| matches!(pin.look(*piece), PieceLookup::Absent);
        if let Some(from) = (self.next.max(piece + 1)..until).find(absent) {
            let (id, event) = state.add_reader(LocalReader::new(&self.context, from..until, None), Some(pin));
            driver.feed_all(state, [event]);
            self.readers.push_back((id, until));
        }
        self.next = self.next.max(until);
    }

    /// Reports the caller's progress to its window, and returns the pieces to fetch ahead of it.
    fn next_distance(&mut self, state: &mut DriverState, pin: &Pin, piece: u64, consumed: u64) -> u64 {
        let usual = if state.scheduler.has_peers() { DISTANCE } else { 0 };
        let object = self.context.access.object;
        let has_waited = std::mem::take(&mut self.has_waited);
        // A caller of cached pieces says nothing about the link.
        let fetches =
            has_waited || !self.readers.is_empty() || pin.ready((piece + DISTANCE).min(self.end - 1)).is_none();
        let is_short = state.scheduler.has_peers() && pin.pieces() <= SHORT_BLOB;
        let Some(id) = self.share.filter(|_| fetches && !is_short && !state.scheduler.is_unranged(object)) else {
            return usual.min(self.max_distance);
        };
        let now = self.driver.epoch.elapsed();
        let yields = now < state.windows.yield_until;
        let window = state.windows.of(self.context.registry(), now);
        if yields {
            window.skip(PIECE * consumed + 1);
        }
        window.advance(now, id, consumed * PIECE, has_waited);
        if state.scheduler.is_throttled(object) {
            window.narrow(now);
        }
        let room = self.max_distance * window.share() / window.size();
        let distance = if yields { usual } else { room.min(window.share() / PIECE).max(usual) };
        // A caller that does not wait is slower than the disk.
        if distance > DISTANCE && has_waited {
            self.driver.store.keep_recent(window.size() / PIECE);
        }
        // Pieces that a wider window has wanted still need its rules.
        state.scheduler.set_bulk(self.driver.now(), object, distance.max(self.next.saturating_sub(piece)) > usual);
        distance.min(self.max_distance)
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        for (id, _) in self.readers.drain(..) {
            self.driver.unwant(&mut self.driver.state(), id);
        }
        if let Some(id) = self.share
            && let Some(window) = self.driver.state().windows.by_origin.get_mut(self.context.registry())
        {
            window.leave(id);
        }
    }
}
