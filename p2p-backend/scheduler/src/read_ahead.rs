//! Decides which pieces far ahead of a caller are fetched into the cache. The mirror and the simulator both use this.
//!
//! An origin is only fast with many requests at once, and nodes that all want the same few pieces have nothing to exchange.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use nydus_host::window::{Bounds, Window};

use crate::grid::{GROUP, Object, PIECE};
use crate::port::ReaderId;
use crate::scheduler::{MAX_READ_PIECES, Scheduler};
use crate::time::Time;

/// This many pieces are fetched ahead of a caller at first.
const DISTANCE: u64 = Bounds::MIRROR.least / PIECE;
/// In a cluster, a blob of up to this many pieces would end before the trial of a wider window has paid for its messages.
const SHORT_BLOB: u64 = 4 * DISTANCE;
/// Bulk transfers yield for this long when a container's start has waited for a piece, because it is likely to wait again.
const START_PAUSE: Duration = Duration::from_millis(500);

/// The window of each registry and source, which all of its callers share.
#[derive(Debug, Default)]
pub struct Windows {
    by_registry: HashMap<String, Window>,
    yield_until: Duration,
    callers: u64,
}

impl Windows {
    /// Notes that a container's start waits for a piece.
    pub fn start_waits(&mut self, now: Time) {
        self.yield_until = now.since(Time(0)) + START_PAUSE;
    }

    fn of(&mut self, registry: &str, now: Duration) -> &mut Window {
        self.by_registry.retain(|_, window| !window.is_idle(now));
        self.by_registry.entry(registry.to_owned()).or_insert_with(|| Window::new(Bounds::MIRROR))
    }
}

/// The state of a blob in the driver's cache.
pub trait Cache {
    /// Whether the piece is on the disk.
    fn is_ready(&self, piece: u64) -> bool;
    /// Whether the piece is neither on the disk nor on its way to it.
    fn is_absent(&self, piece: u64) -> bool;
    /// Whether the disk takes new pieces. If not, pieces that are fetched ahead would be fetched again.
    fn can_store(&self) -> bool;
}

/// What a caller reads.
#[derive(Debug)]
pub struct Reading {
    pub object: Object,
    pub registry: String,
    /// The size of the blob in bytes.
    pub size: u64,
    pub bytes: Range<u64>,
    /// Whether the caller is known to read all of `bytes`. One with an open-ended range hangs up when it has enough.
    pub reads_all: bool,
    /// The free bytes of the cache.
    pub room: u64,
}

/// What the driver has to do after a caller has advanced.
#[derive(Debug, Default)]
pub struct Changes {
    /// These readers of the scheduler are to be removed.
    pub passed: Vec<ReaderId>,
    /// The driver adds a reader for these pieces, and reports it with [`ReadAhead::add_reader`].
    pub wanted: Option<Range<u64>>,
    /// The caller is faster than the disk, so this many recent pieces are worth keeping in memory.
    pub recent: Option<u64>,
}

/// The read-ahead of one caller.
#[derive(Debug)]
pub struct ReadAhead {
    reading: Reading,
    /// The scheduler's readers for the pieces ahead, each with the end of its pieces.
    readers: VecDeque<(ReaderId, u64)>,
    /// The first piece that is not wanted yet.
    next: u64,
    /// The end of the pieces that may be wanted.
    end: u64,
    distance: u64,
    /// The caller's ID in the window of its registry, unless its range is too short to widen that window.
    share: Option<u64>,
    /// The piece at which the caller last caused more pieces to be wanted.
    position: Option<u64>,
    /// Whether the caller has waited for a piece since then.
    has_waited: bool,
}

impl ReadAhead {
    /// Returns `None` if the caller would gain nothing from a read-ahead.
    pub fn new(reading: Reading, is_in_cluster: bool, windows: &mut Windows) -> Option<Self> {
        let Range { start, end } = reading.bytes;
        let is_long = end - start > Bounds::MIRROR.least;
        let end = if end == reading.size { end.div_ceil(PIECE) } else { end / PIECE };
        let gains = is_long || (reading.reads_all && is_in_cluster);
        if !gains || end == 0 {
            return None;
        }
        windows.callers += 1;
        Some(Self {
            readers: VecDeque::new(),
            next: 0,
            end,
            distance: 0,
            share: is_long.then_some(windows.callers),
            // A caller with an open-ended range must first show, by reading on, that it resumes a download.
            position: (!reading.reads_all).then_some(start / PIECE + DISTANCE),
            has_waited: false,
            reading,
        })
    }

    /// Returns how many pieces are fetched ahead of the caller.
    pub fn distance(&self) -> u64 {
        self.distance
    }

    /// Notes that the caller has reached `piece`.
    pub fn advance(
        &mut self,
        scheduler: &mut Scheduler,
        windows: &mut Windows,
        cache: &impl Cache,
        now: Time,
        piece: u64,
    ) -> Changes {
        let mut changes = Changes::default();
        self.has_waited |= !cache.is_ready(piece);
        // Pieces are wanted in steps of what one read brings.
        let step = u64::from(if scheduler.has_peers() { GROUP } else { MAX_READ_PIECES });
        if self.position.is_some_and(|last| piece / step <= last / step) {
            return changes;
        }
        let can_store = cache.can_store();
        if can_store {
            changes.recent = self.adapt_distance(scheduler, windows, cache, now, piece);
        } else {
            self.distance = 0;
        }
        self.position = Some(piece);

        while let Some(&(id, end)) = self.readers.front()
            && (end <= piece || !can_store)
        {
            self.readers.pop_front();
            changes.passed.push(id);
        }
        let until = self.end.min((piece + self.distance) / step * step);
        let first = (self.next.max(piece + 1)..until).find(|piece| cache.is_absent(*piece));
        changes.wanted = first.map(|first| first..until);
        self.next = self.next.max(until);
        changes
    }

    /// Records the scheduler's reader for the pieces of [`Changes::wanted`].
    pub fn add_reader(&mut self, id: ReaderId) {
        self.readers.push_back((id, self.next));
    }

    /// Leaves the window, and returns the scheduler's readers that are to be removed.
    pub fn finish(self, windows: &mut Windows) -> Vec<ReaderId> {
        if let Some(id) = self.share
            && let Some(window) = windows.by_registry.get_mut(&self.reading.registry)
        {
            window.leave(id);
        }
        self.readers.into_iter().map(|(id, _)| id).collect()
    }

    /// Reports the caller's progress to its window, and takes the distance from that window. Returns [`Changes::recent`].
    fn adapt_distance(
        &mut self,
        scheduler: &mut Scheduler,
        windows: &mut Windows,
        cache: &impl Cache,
        now: Time,
        piece: u64,
    ) -> Option<u64> {
        let object = self.reading.object;
        let usual = if scheduler.has_peers() { DISTANCE } else { 0 };
        let most = self.reading.room / PIECE / 4;
        let has_waited = std::mem::take(&mut self.has_waited);
        // A caller that only reads cached pieces says nothing about the link.
        let fetches = has_waited || !self.readers.is_empty() || !cache.is_ready((piece + DISTANCE).min(self.end - 1));
        let is_short = scheduler.has_peers() && self.reading.size <= SHORT_BLOB * PIECE;
        let may_widen = fetches && !is_short && !scheduler.is_unranged(object);
        let Some(id) = self.share.filter(|_| may_widen) else {
            self.distance = usual.min(most);
            return None;
        };

        let elapsed = now.since(Time(0));
        let consumed = self.position.map_or(0, |last| piece - last) * PIECE;
        let yields = elapsed < windows.yield_until;
        let window = windows.of(&self.reading.registry, elapsed);
        if yields {
            window.skip(consumed + 1);
        }
        window.advance(elapsed, id, consumed, has_waited);
        if scheduler.is_throttled(object) {
            window.narrow(elapsed);
        }
        let room = most * window.share() / window.size();
        let distance = if yields { usual } else { room.min(window.share() / PIECE).max(usual) };
        // The transfer stays bulk while pieces are outstanding that a wider window has wanted.
        scheduler.set_bulk(now, object, distance.max(self.next.saturating_sub(piece)) > usual);
        self.distance = distance.min(most);
        // A caller that never waits is slower than the disk, and can read from there.
        (distance > DISTANCE && has_waited).then(|| window.size() / PIECE)
    }
}
