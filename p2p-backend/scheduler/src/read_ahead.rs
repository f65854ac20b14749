//! Decides which pieces far ahead of a caller are fetched into the cache. The daemon `nydus-p2p` and the simulator both
//! use this module.
//!
//! Reading ahead has two purposes. An origin is fast only with many requests at once, and nodes can exchange pieces
//! only if they do not all want the same few.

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
/// In a cluster, the read-ahead is never widened for a blob of up to this many pieces. The blob would end before the
/// gain outweighs the extra messages.
const SHORT_BLOB: u64 = 4 * DISTANCE;
/// After a starting container has waited for a piece, all read-aheads keep to their usual distance for this long, as it
/// is likely to wait again.
const START_PAUSE: Duration = Duration::from_millis(500);

/// The read-ahead window of each registry or other origin. A window limits the bytes that are fetched ahead, and the
/// origin's callers share it.
#[derive(Debug, Default)]
pub struct Windows {
    by_registry: HashMap<String, Window>,
    yield_until: Duration,
    callers: u64,
}

impl Windows {
    /// Notes that a starting container waits for a piece, which makes bulk transfers leave the link to it for
    /// `START_PAUSE`.
    pub fn start_waits(&mut self, now: Time) {
        self.yield_until = now.since(Time(0)) + START_PAUSE;
    }

    fn of(&mut self, registry: &str, now: Duration) -> &mut Window {
        self.by_registry.retain(|_, window| !window.is_idle(now));
        self.by_registry
            .entry(registry.to_owned())
            .or_insert_with(|| Window::new(Bounds::MIRROR))
    }
}

/// The state of a blob in the driver's cache.
pub trait Cache {
    /// Whether the piece is on the disk.
    fn is_ready(&self, piece: u64) -> bool;
    /// Whether the piece is neither on the disk nor on its way to it.
    fn is_absent(&self, piece: u64) -> bool;
    /// Whether the disk takes new pieces. If not, nothing is fetched ahead, because those pieces would be dropped and
    /// fetched again.
    fn can_store(&self) -> bool;
}

/// The blob and the range of bytes that one caller reads.
#[derive(Debug)]
pub struct Reading {
    /// The blob.
    pub object: Object,
    /// The origin whose window the caller shares.
    pub registry: String,
    /// The size of the blob in bytes.
    pub size: u64,
    /// The range.
    pub bytes: Range<u64>,
    /// Whether the caller is known to read all of `bytes`. A caller with an open-ended range may instead hang up as
    /// soon as it has enough.
    pub reads_all: bool,
    /// The free bytes of the cache.
    pub room: u64,
}

/// What the driver has to do after a caller has advanced.
#[derive(Debug, Default)]
pub struct Changes {
    /// The readers that the driver is to remove from the scheduler, because the caller has passed their pieces or the
    /// disk cannot store them.
    pub passed: Vec<ReaderId>,
    /// The pieces to fetch ahead next. The driver adds a reader for them to the scheduler, and reports it with
    /// [`ReadAhead::add_reader`].
    pub wanted: Option<Range<u64>>,
    /// The number of recently fetched pieces that the driver should keep in memory.
    /// It is set if the caller reads them faster than the disk stores them.
    pub recent: Option<u64>,
}

/// The read-ahead of one caller.
#[derive(Debug)]
pub struct ReadAhead {
    reading: Reading,
    /// The readers that were added to the scheduler to fetch ahead of this caller, each with the index after its last
    /// piece.
    readers: VecDeque<(ReaderId, u64)>,
    /// The first piece that the read-ahead has not asked for yet.
    next: u64,
    /// The index of the piece at which the read-ahead stops, because the caller's range ends there.
    end: u64,
    distance: u64,
    /// The ID under which the caller shares the window of its registry. It is `None` if the caller's range is too short
    /// to need a wider window.
    share: Option<u64>,
    /// The piece that the caller had reached when the read-ahead last advanced. It advances again when the caller is a
    /// step beyond this piece.
    position: Option<u64>,
    /// Whether the caller has had to wait for a piece since the read-ahead last advanced.
    has_waited: bool,
}

impl ReadAhead {
    /// Creates the read-ahead of a caller, or returns `None` if the caller's range is too short to gain from one.
    pub fn new(reading: Reading, is_in_cluster: bool, windows: &mut Windows) -> Option<Self> {
        let Range { start, end } = reading.bytes;
        let is_long = end - start > Bounds::MIRROR.least;
        // From here on, `end` counts pieces. A last piece that the range covers only in part is not fetched ahead.
        let end = if end == reading.size {
            end.div_ceil(PIECE)
        } else {
            end / PIECE
        };

        // In a cluster even a short range gains, because its pieces then come from more home nodes at once.
        let gains = is_long || (reading.reads_all && is_in_cluster);
        if !gains || end == 0 {
            return None;
        }

        // The count serves as the caller's ID. Only a long range gets a share of its registry's window.
        windows.callers += 1;
        Some(Self {
            readers: VecDeque::new(),
            next: 0,
            end,
            distance: 0,
            share: is_long.then_some(windows.callers),
            // A caller with an open-ended range may hang up early, so nothing is fetched ahead until it has read
            // `DISTANCE` pieces. By then it is probably resuming a download, and will read to the end.
            position: (!reading.reads_all).then_some(start / PIECE + DISTANCE),
            has_waited: false,
            reading,
        })
    }

    /// Returns how many pieces are fetched ahead of the caller.
    pub fn distance(&self) -> u64 {
        self.distance
    }

    /// Notes that the caller has reached `piece`, and returns which readers the driver has to add and remove to stay
    /// ahead of it.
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
        // The read-ahead advances in steps of as many pieces as one read of the registry can bring, so that the reads
        // are not split into small ones.
        let step = u64::from(if scheduler.has_peers() { GROUP } else { MAX_READ_PIECES });
        if self.position.is_some_and(|last| piece / step <= last / step) {
            return changes;
        }

        // Pieces that are fetched ahead go to the disk, so none are fetched while the cache cannot store them.
        let can_store = cache.can_store();
        if can_store {
            changes.recent = self.adapt_distance(scheduler, windows, cache, now, piece);
        } else {
            self.distance = 0;
        }
        self.position = Some(piece);

        // Each of `readers` wants one range of pieces, and is removed when the caller has passed that range.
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

    /// Ends the read-ahead: gives up the caller's share of its registry's window, and returns the readers to remove
    /// from the scheduler.
    pub fn finish(self, windows: &mut Windows) -> Vec<ReaderId> {
        if let Some(id) = self.share
            && let Some(window) = windows.by_registry.get_mut(&self.reading.registry)
        {
            window.leave(id);
        }
        self.readers.into_iter().map(|(id, _)| id).collect()
    }

    /// Reports the caller's progress to its registry's window, and sets `distance` to the caller's share of it. Returns
    /// [`Changes::recent`].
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
        // The read-ahead takes at most a quarter of the cache's free space.
        let most = self.reading.room / PIECE / 4;
        let has_waited = std::mem::take(&mut self.has_waited);

        // A caller that only reads cached pieces must not widen the window, because its speed says nothing about the
        // network.
        let fetches = has_waited || !self.readers.is_empty() || !cache.is_ready((piece + DISTANCE).min(self.end - 1));
        let is_short = scheduler.has_peers() && self.reading.size <= SHORT_BLOB * PIECE;
        let may_widen = fetches && !is_short && !scheduler.is_unranged(object);
        let Some(id) = self.share.filter(|_| may_widen) else {
            self.distance = usual.min(most);
            return None;
        };

        let elapsed = now.since(Time(0));
        let consumed = self.position.map_or(0, |last| piece - last) * PIECE;

        // While a starting container waits for pieces, this transfer yields the link. Its speed in that time says
        // nothing about the window, which therefore skips these bytes.
        let yields = elapsed < windows.yield_until;
        let window = windows.of(&self.reading.registry, elapsed);
        if yields {
            window.skip(consumed + 1);
        }
        window.advance(elapsed, id, consumed, has_waited);
        if scheduler.is_throttled(object) {
            window.narrow(elapsed);
        }

        // The callers divide the free space in the same proportion as the window.
        let room = most * window.share() / window.size();
        let distance = if yields {
            usual
        } else {
            room.min(window.share() / PIECE).max(usual)
        };

        // The blob is a bulk transfer while the distance is above the usual one, or while pieces are outstanding from a
        // time when it was.
        scheduler.set_bulk(now, object, distance.max(self.next.saturating_sub(piece)) > usual);
        self.distance = distance.min(most);
        // Pieces are kept in memory only for a caller that has waited. One that never waits is slower than the disk,
        // and can read them from there.
        (distance > DISTANCE && has_waited).then(|| window.size() / PIECE)
    }
}
