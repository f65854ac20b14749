//! All downloads, and the order in which they are given sources.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeBounds};
use std::time::Duration;

use super::{Progress, State};
use crate::context::{Context, Timer};
use crate::download::{Download, RETRY, Source};
use crate::grid::{GROUP, Object, Pieces, group_of};
use crate::place::Place;
use crate::port::{Order, ReaderId};
use crate::protocol::Urgency;
use crate::time::Time;
use crate::view::Peer;

/// Ranks from here on belong to pieces that are wanted in any order.
const UNORDERED: u32 = 1 << 31;
/// Pieces that are considered while the next ones are scarce.
const LOOKAHEAD: usize = 48;
/// Busy replies after which the delay stops growing.
const MAX_DELAY_STEPS: u32 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, smart_default::SmartDefault)]
pub(super) struct Priority {
    #[default(Reverse(Urgency::Prefetch))]
    pub(super) urgency: Reverse<Urgency>,
    rank: u32,
}

#[derive(Debug, Default)]
pub(crate) struct Downloads {
    blobs: BTreeMap<Object, BlobQueue>,
    /// Blobs whose downloads may have something to do.
    ready: BTreeSet<Object>,
    /// Blobs that wait for room in the node's window.
    starved: BTreeSet<(Reverse<Urgency>, Object)>,
}

#[derive(Debug, Default)]
struct BlobQueue {
    downloads: BTreeMap<u32, Download>,
    index: Index,
    /// Until when the holders of the next pieces count as busy.
    scarce_until: Time,
    /// Gives each node its own order of groups, so that they do not all begin at the same home node.
    shuffle: u32,
}

/// Derived from the states; a download is taken out before its state changes and put back afterwards.
#[derive(Debug, Default)]
struct Index {
    need_source: BTreeSet<(Priority, u32)>,
    /// By urgency.
    fetching: [usize; 2],
    with_source: BTreeSet<u32>,
    /// Includes all that are [pressing](Download::is_pressing).
    changed: BTreeSet<u32>,
}

impl Index {
    fn add(&mut self, piece: u32, download: &Download) {
        self.need_source
            .extend(download.needs_source().then_some((download.priority, piece)));
        self.fetching[download.urgency() as usize] += usize::from(!download.sources().is_empty());
        self.with_source
            .extend((!download.sources().is_empty()).then_some(piece));
        self.changed.extend(download.needs_source().then_some(piece));
    }

    fn remove(&mut self, piece: u32, download: &Download) {
        self.need_source.remove(&(download.priority, piece));
        self.fetching[download.urgency() as usize] -= usize::from(!download.sources().is_empty());
        self.with_source.remove(&piece);
        self.changed.remove(&piece);
    }
}

impl BlobQueue {
    fn shuffled(&self, piece: u32) -> u32 {
        (group_of(piece) ^ 0x9e37)
            .wrapping_add(self.shuffle)
            .wrapping_mul(0x9e37_79b1)
    }
}

impl Downloads {
    pub(crate) fn track(&mut self, cx: &mut Context, object: Object) {
        self.blobs.entry(object).or_insert_with(|| BlobQueue {
            shuffle: cx.rng.u32(..),
            ..BlobQueue::default()
        });
    }

    pub(crate) fn untrack(&mut self, object: Object) {
        self.blobs.remove(&object);
    }

    /// Returns the first piece of each blob that has a source or some bytes.
    pub(crate) fn begun(&self) -> impl Iterator<Item = Place> {
        let has_begun = |download: &Download| !download.sources().is_empty() || download.received.bytes > 0;
        let first = move |object: &Object| self.within(*object, ..).find(|(_, download)| has_begun(download));
        self.blobs.keys().filter_map(first).map(|(at, _)| at)
    }

    pub(crate) fn get(&self, at: Place) -> Option<&Download> {
        self.blobs.get(&at.object)?.downloads.get(&at.piece)
    }

    pub(crate) fn get_mut(&mut self, at: Place) -> Option<&mut Download> {
        self.blobs.get_mut(&at.object)?.downloads.get_mut(&at.piece)
    }

    /// Whether a piece is being downloaded and passes `test`.
    pub(crate) fn is(&self, at: Place, test: impl FnOnce(&Download) -> bool) -> bool {
        self.get(at).is_some_and(test)
    }

    /// Does nothing if the piece is not being downloaded.
    pub(crate) fn update(&mut self, at: Place, change: impl FnOnce(&mut Download)) {
        if let Some(download) = self.get_mut(at) {
            change(download);
        }
    }

    pub(crate) fn within(
        &self,
        object: Object,
        pieces: impl RangeBounds<u32>,
    ) -> impl Iterator<Item = (Place, &Download)> {
        let downloads = self.blobs.get(&object).map(|queue| queue.downloads.range(pieces));
        downloads
            .into_iter()
            .flatten()
            .map(move |(piece, download)| (object.at(*piece), download))
    }

    pub(crate) fn in_group(&self, object: Object, group: u32) -> impl Iterator<Item = (Place, &Download)> {
        self.within(object, group * GROUP..(group + 1) * GROUP)
    }

    pub(crate) fn places(&self, object: Object, pieces: impl RangeBounds<u32>) -> Vec<Place> {
        self.within(object, pieces).map(|(at, _)| at).collect()
    }

    /// Returns the sources of a piece at this moment.
    pub(crate) fn sources(&self, at: Place) -> Vec<Source> {
        self.get(at).map_or(Vec::new(), |download| download.sources().to_vec())
    }

    /// Returns the home node that has leased a piece to this node.
    pub(crate) fn lessor(&self, at: Place) -> Option<Peer> {
        self.get(at)?.lease_from()
    }

    /// Postpones the registry fallback of a piece.
    pub(crate) fn note_progress(&mut self, at: Place, now: Time) {
        self.update(at, |download| download.progress.last = now);
    }

    /// Whether a piece is the first that a reader in order waits for.
    pub(crate) fn is_next(&self, at: Place) -> bool {
        let first = self.within(at.object, ..).find(|(_, download)| download.has_readers());
        first.is_some_and(|(first, download)| {
            first == at && download.priority.rank < UNORDERED && download.urgency() == Urgency::Demand
        })
    }

    pub(crate) fn is_active(&self, object: Object) -> bool {
        self.within(object, ..).next().is_some()
    }

    /// Creates the download of a piece, or raises its urgency.
    pub(crate) fn begin(&mut self, cx: &mut Context, at: Place, urgency: Urgency, order: Order, jitter: Duration) {
        let queue = self.blobs.entry(at.object).or_default();
        // Pieces that are wanted in any order come last. Each node shuffles them differently, so that the nodes do not
        // all begin at the same home node.
        let rank = if order == Order::InOrder {
            at.piece
        } else {
            queue.shuffled(at.piece) | UNORDERED
        };

        queue.downloads.entry(at.piece).or_insert_with(|| {
            // The timer makes a download without progress fall back to the registry.
            cx.set_timer(cx.now + cx.config.registry_fallback_after + jitter, Timer::Download(at));
            let progress = Progress {
                last: cx.now,
                created: cx.now,
                started: None,
                jitter,
            };
            Download {
                progress,
                priority: Priority {
                    rank,
                    ..Priority::default()
                },
                ..Download::default()
            }
        });

        self.transition(at, |download| {
            download.priority.urgency.0 = download.urgency().max(urgency);
        });
        // This queues the blob for scheduling, which finds the download a source after the current event.
        self.wake(at.object);
    }

    pub(crate) fn remove(&mut self, at: Place) -> Option<Download> {
        let queue = self.blobs.get_mut(&at.object)?;
        let download = queue.downloads.remove(&at.piece)?;
        queue.index.remove(at.piece, &download);
        Some(download)
    }

    /// Returns the downloads that are unwanted without this reader.
    pub(crate) fn remove_reader(&mut self, reader: ReaderId, object: Object, pieces: Range<u32>) -> Vec<Place> {
        let downloads = self
            .blobs
            .get_mut(&object)
            .map(|queue| queue.downloads.range_mut(pieces));
        let unwanted = downloads.into_iter().flatten().filter_map(|(piece, download)| {
            download.readers.remove(&reader);
            download.is_unwanted().then(|| object.at(*piece))
        });
        unwanted.collect()
    }

    fn transition(&mut self, at: Place, change: impl FnOnce(&mut Download)) {
        let Some(queue) = self.blobs.get_mut(&at.object) else {
            return;
        };
        let Some(download) = queue.downloads.get_mut(&at.piece) else {
            return;
        };
        queue.index.remove(at.piece, download);
        change(download);
        queue.index.add(at.piece, download);
    }

    pub(crate) fn assign(&mut self, at: Place, source: Source) {
        self.transition(at, |download| match &mut download.state {
            State::Fetching {
                sources, wants_hedge, ..
            } => {
                sources.push(source);
                *wants_hedge = false;
            }
            state => {
                *state = State::Fetching {
                    sources: vec![source],
                    depth: None,
                    wants_hedge: false,
                }
            }
        });
    }

    pub(crate) fn unassign(&mut self, at: Place, source: Source) {
        self.transition(at, |download| match &mut download.state {
            State::Fetching { sources, .. } if *sources == [source] => download.state = State::Queued,
            State::Fetching { sources, .. } => sources.retain(|other| *other != source),
            _ => {}
        });
    }

    pub(crate) fn seek_second_source(&mut self, at: Place) {
        self.set_wants_hedge(at, true);
        self.wake(at.object);
    }

    pub(crate) fn stop_seeking_second_source(&mut self, at: Place) {
        self.set_wants_hedge(at, false);
    }

    /// Sets whether a piece with one source looks for a second.
    fn set_wants_hedge(&mut self, at: Place, wanted: bool) {
        self.transition(at, |download| {
            if let State::Fetching {
                sources, wants_hedge, ..
            } = &mut download.state
            {
                *wants_hedge = wanted && sources.len() == 1;
            }
        });
    }

    /// A holder is busy. Nodes that read in order all want the same piece, so it waits, longer each time, and later
    /// ones go first.
    pub(crate) fn holder_busy(&mut self, at: Place, piece_time: Duration, now: Time) {
        let most_steps = if self.is_next(at) { 0 } else { MAX_DELAY_STEPS };
        let Some(queue) = self.blobs.get_mut(&at.object) else {
            return;
        };
        if let Some(download) = queue.downloads.get_mut(&at.piece)
            && !download.for_peers
            && download.priority.rank < UNORDERED
        {
            let attempts = &mut download.attempts;
            attempts.holder_busy = most_steps.min(attempts.holder_busy + 1);
            attempts.not_before = now + piece_time * 2 * attempts.holder_busy;
            queue.scarce_until = now + RETRY.max(piece_time * 8);
        }
    }

    /// Returns the pieces that need a source, the most urgent first. While the next ones are scarce every second is
    /// from further on: nodes that all hold the same pieces have nothing to exchange.
    pub(crate) fn in_need(&self, object: Object, now: Time) -> Vec<u32> {
        let Some(queue) = self.blobs.get(&object) else {
            return Vec::new();
        };
        let next: Vec<u32> = queue.index.need_source.iter().map(|(_, piece)| *piece).collect();
        if now >= queue.scarce_until {
            return next;
        }
        let mut further: Vec<u32> = next.iter().copied().take(LOOKAHEAD).collect();
        further.sort_unstable_by_key(|piece| (queue.shuffled(*piece), *piece));
        let alternating = next.iter().zip(&further).flat_map(|(next, further)| [*next, *further]);
        alternating.chain(next.iter().skip(LOOKAHEAD).copied()).collect()
    }

    /// The search for a piece's source begins.
    pub(crate) fn start(&mut self, at: Place, now: Time) {
        self.transition(at, |download| download.start(now));
    }

    /// Returns the pieces that need a source, without those that only wait for the window.
    pub(crate) fn pressing(&mut self, object: Object) -> BTreeSet<u32> {
        let Some(BlobQueue { downloads, index, .. }) = self.blobs.get_mut(&object) else {
            return BTreeSet::new();
        };
        index
            .changed
            .retain(|piece| downloads.get(piece).is_some_and(Download::is_pressing));
        index.changed.clone()
    }

    /// Counts the downloads with a source that are at least so urgent.
    pub(crate) fn fetching(&self, object: Object, urgency: Urgency) -> usize {
        self.blobs
            .get(&object)
            .map_or(0, |queue| queue.index.fetching[urgency as usize..].iter().sum())
    }

    /// Returns the pieces that this node announces as expected.
    pub(crate) fn coming(&self, object: Object) -> Pieces {
        let coming = |download: &Download| matches!(download.state, State::Fetching { depth: Some(_), .. });
        let Some(queue) = self.blobs.get(&object) else {
            return Pieces::new();
        };
        queue
            .index
            .with_source
            .iter()
            .copied()
            .filter(|piece| queue.downloads.get(piece).is_some_and(coming))
            .collect()
    }

    /// Returns home node, blob and group of each lease that this node holds.
    pub(crate) fn leases(&self) -> BTreeSet<(Peer, Object, u32)> {
        let all = self.blobs.keys().flat_map(|object| self.within(*object, ..));
        all.filter_map(|(at, download)| Some((download.lease_from()?, at.object, at.group())))
            .collect()
    }

    pub(crate) fn wake(&mut self, object: Object) {
        self.ready.insert(object);
    }

    pub(crate) fn wake_all(&mut self) {
        let waiting = self
            .blobs
            .iter()
            .filter(|(_, queue)| !queue.index.need_source.is_empty());
        self.ready.extend(waiting.map(|(object, _)| *object));
    }

    pub(crate) fn starve(&mut self, object: Object, urgency: Urgency) {
        self.starved.insert((Reverse(urgency), object));
    }

    /// Returns the next blob to schedule.
    pub(crate) fn next_ready(&mut self, has_room: impl Fn(Urgency) -> bool) -> Option<Object> {
        self.ready.pop_first().or_else(|| {
            self.starved.first().filter(|(urgency, _)| has_room(urgency.0))?;
            self.starved.pop_first().map(|(_, object)| object)
        })
    }

    pub(crate) fn compensate_stall(&mut self, stall: Duration) {
        for download in self.blobs.values_mut().flat_map(|queue| queue.downloads.values_mut()) {
            download.progress.last = download.progress.last + stall;
        }
    }
}
