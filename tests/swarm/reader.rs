//! Simulated readers. Like the daemon's, each takes the pieces of a blob in order, holds the next few in memory, and
//! has further ones fetched into the cache.

use std::collections::BTreeMap;
use std::ops::Range;

use nydus_scheduler::grid::{GROUP, PIECE, Pieces};
use nydus_scheduler::port::{Caller, Order, OutgoingId, Reader, ReaderId};
use nydus_scheduler::protocol::Urgency;
use nydus_scheduler::read_ahead::{Cache, ReadAhead, Reading};
use nydus_scheduler::{Event, MAX_READ_PIECES, Object, Time};

use crate::attack::{Attack, silent};
use crate::event::{Job, SimEvent};
use crate::node::{Stored, sum};
use crate::world::{ORIGIN, World, object, object_number};

/// Pieces that are subscribed at a time; the next ones follow when half are left.
const WINDOW: u32 = MAX_READ_PIECES;
/// A node's cache has room for this many bytes, which is more than any scenario reads ahead.
const CACHE_SIZE: u64 = 1 << 40;

/// The reader of one blob.
#[derive(Debug, Default)]
pub struct BlobReader {
    /// The piece that it waits for.
    pub(crate) next: u32,
    /// When it got the piece before that.
    progress: Option<u64>,
    /// Its caller is authorized.
    granted: bool,
    /// Its readers in the scheduler.
    wants: Vec<(ReaderId, Range<u32>)>,
    /// The mirror's own read-ahead.
    ahead: Option<ReadAhead>,
    /// When it reached the middle of the blob.
    halfway: u64,
    /// Pieces that it has read, or holds in memory.
    received: Pieces,
}

impl BlobReader {
    fn wants(&self, piece: u32) -> bool {
        self.wants.iter().any(|(_, pieces)| pieces.contains(&piece))
    }
}

/// One blob on the disk of a node.
struct CachedBlob<'n> {
    disk: &'n BTreeMap<(u32, u32), Stored>,
    name: u32,
    /// The pieces that its reader has subscribed to.
    wants: &'n [(ReaderId, Range<u32>)],
    is_full: bool,
}

impl Cache for CachedBlob<'_> {
    fn is_ready(&self, piece: u64) -> bool {
        self.disk.contains_key(&(self.name, piece as u32))
    }

    fn is_absent(&self, piece: u64) -> bool {
        !self.is_ready(piece) && !self.wants.iter().any(|(_, pieces)| pieces.contains(&(piece as u32)))
    }

    fn can_store(&self) -> bool {
        !self.is_full
    }
}

impl World<'_> {
    pub(crate) fn begin_reader(&mut self, number: usize) {
        let now = self.now;
        let scenario = self.scenario;
        self.nodes[number].began = Some(now);
        self.nodes[number].progress = now;
        if number >= scenario.settled {
            // A joining node has pulled the member list; the others learn of it later.
            let view = self.view.clone();
            self.nodes[number].viewed = self.viewed;
            self.step(number, Event::View(view));
        }
        if self.nodes[number].attack == Some(Attack::Floods) {
            self.flood(number);
            self.schedule(now + 100_000, SimEvent::Work(number, Job::Begin));
            return;
        }
        if self.nodes[number].attack.is_some_and(silent) || self.nodes[number].idle {
            return;
        }
        (0..scenario.objects.min(scenario.at_once)).for_each(|_| self.begin_blob(number));
    }

    fn begin_blob(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        let name = node.opened;
        node.opened += 1;
        let size = u64::from(self.scenario.pieces) * PIECE;
        let reading = Reading {
            object: object(name),
            registry: ORIGIN.to_owned(),
            size,
            bytes: 0..size,
            reads_all: true,
            room: CACHE_SIZE,
        };
        let ahead = ReadAhead::new(reading, true, &mut node.windows);
        node.readers.insert(
            name,
            BlobReader {
                ahead,
                ..BlobReader::default()
            },
        );
        // Until its caller is authorized, a reader wants only the first group.
        self.want(number, name, 0..GROUP.min(self.scenario.pieces));
    }

    /// Subscribes to pieces.
    fn want(&mut self, number: usize, name: u32, pieces: Range<u32>) {
        let want = self.reader_id(name);
        self.nodes[number]
            .readers
            .entry(name)
            .and_modify(|reader| reader.wants.push((want, pieces.clone())));
        // The disk may have some of the first group.
        pieces.clone().for_each(|piece| self.receive(number, name, piece));
        self.add_reader(number, name, want, pieces);
    }

    fn read_ahead(&mut self, number: usize, name: u32) {
        let want = self.reader_id(name);
        let node = &mut self.nodes[number];
        let Some(BlobReader {
            ahead: Some(ahead),
            wants,
            next,
            ..
        }) = node.readers.get_mut(&name)
        else {
            return;
        };
        let cache = CachedBlob {
            disk: &node.disk,
            name,
            wants,
            is_full: node.full,
        };
        let changes = ahead.advance(
            &mut node.scheduler,
            &mut node.windows,
            &cache,
            Time(self.now),
            (*next).into(),
        );
        if changes.wanted.is_some() {
            ahead.add_reader(want);
        }
        for want in changes.passed {
            self.step(number, Event::Unwant { want });
        }
        if let Some(pieces) = changes.wanted {
            self.add_reader(number, name, want, pieces.start as u32..pieces.end as u32);
        }
    }

    /// Returns a new ID, whose upper half names the object.
    fn reader_id(&mut self, name: u32) -> ReaderId {
        self.next += 1;
        ReaderId(u64::from(name) << 32 | self.next)
    }

    fn add_reader(&mut self, number: usize, name: u32, want: ReaderId, pieces: Range<u32>) {
        let scenario = self.scenario;
        let Some(authorized) = self.nodes[number].readers.get(&name).map(|reader| reader.granted) else {
            return;
        };
        let caller: Caller = scenario
            .tokens
            .then(|| [u8::try_from(number % 251).unwrap_or(0) + 1; 32]);
        let reader = Reader {
            caller,
            authorized,
            verifies: scenario.verify,
            ..Reader::default()
        };
        let want = Event::Want {
            want,
            object: object(name),
            size: Some(u64::from(scenario.pieces) * PIECE),
            origin: ORIGIN.into(),
            pieces,
            urgency: if scenario.is_urgent(name) {
                Urgency::Demand
            } else {
                scenario.urgency
            },
            order: Order::InOrder,
            reader,
        };
        self.step(number, want);
    }

    pub(crate) fn granted(&mut self, number: usize, want: ReaderId) {
        if !self.nodes[number].authorized {
            self.outcome
                .violation(format!("node {number} serves an unauthorized reader"));
        }
        let name = (want.0 >> 32) as u32;
        if self.nodes[number]
            .readers
            .get_mut(&name)
            .is_some_and(|reader| !std::mem::replace(&mut reader.granted, true))
        {
            self.schedule(self.now, SimEvent::Work(number, Job::Advance(name)));
        }
    }

    pub(crate) fn keep(&mut self, number: usize, from: Option<OutgoingId>, object: u32, piece: u32) {
        let now = self.now;
        let node = &mut self.nodes[number];
        if let Some(outgoing) = from {
            let Some(arrived) = node.arrived.remove(&(outgoing.0, piece)) else {
                self.outcome
                    .violation(format!("node {number} keeps piece {piece} that never arrived"));
                return;
            };
            if sum(arrived.taint) != arrived.attestation.sum {
                self.outcome.violation(format!(
                    "node {number} keeps piece {piece} although its hash does not match"
                ));
            }
            node.disk.insert((object, piece), arrived);
        }
        self.outcome.pieces += 1;
        self.queue_write(number);
        let node = &mut self.nodes[number];
        if node.full {
            node.scheduler.cannot_store(Time(now));

            // It is passed on from memory for a while.
            self.notify(
                now + 500_000,
                number,
                Event::Lost {
                    object: crate::world::object(object),
                    piece,
                },
            );
        }
        self.unblock(number, (object, piece));
        if self.nodes[number]
            .readers
            .get(&object)
            .is_some_and(|reader| reader.wants(piece))
        {
            self.receive(number, object, piece);
            self.schedule(now, SimEvent::Work(number, Job::Advance(object)));
        }
    }

    /// Hands a piece to the reader, if it is on the disk.
    fn receive(&mut self, number: usize, name: u32, piece: u32) {
        let node = &mut self.nodes[number];
        let Some((stored, reader)) = node.disk.get(&(name, piece)).zip(node.readers.get_mut(&name)) else {
            return;
        };
        // The reader rejects it on a digest mismatch; an attacker's reader accepts its own node's corruption.
        if stored.taint > 0 && self.scenario.verify && node.attack.is_none() {
            self.notify(
                self.now,
                number,
                Event::Corrupt {
                    object: object(name),
                    pieces: Pieces::from(piece..piece + 1),
                },
            );
        } else {
            reader.received.extend(&Pieces::from(piece..piece + 1));
        }
    }

    /// Consumes the next pieces and subscribes to further ones.
    pub(crate) fn advance(&mut self, number: usize, name: u32) {
        let now = self.now;
        let scenario = self.scenario;
        loop {
            let node = &mut self.nodes[number];
            let Some(reader) = node.readers.get_mut(&name).filter(|reader| reader.granted) else {
                return;
            };
            while reader.received.has(reader.next) {
                reader.next += 1;
                if reader.next <= scenario.pieces.div_ceil(2) {
                    reader.halfway = now;
                }
                self.outcome.second_half = self.outcome.second_half.max(now - reader.halfway);
                self.outcome.longest_stall = self.outcome.longest_stall.max(now - node.progress);
                node.progress = now;
                let waited = reader.progress.replace(now).map_or(0, |before| now - before);
                self.outcome.longest_blob_stall = self.outcome.longest_blob_stall.max(waited);
            }
            let next = reader.next;
            let received = &reader.received;
            let done: Vec<_> = reader
                .wants
                .extract_if(.., |(_, wanted)| wanted.clone().all(|p| received.has(p)))
                .collect();
            let is_new = |piece: &u32| !reader.received.has(*piece) && !reader.wants(*piece);
            let start = (next..scenario.pieces.min(next + WINDOW / 2 + 1)).find(is_new);
            // A run ends before the next cached piece.
            let run = start.map(|start| {
                let is_absent = |piece: &u32| is_new(piece) && !node.disk.contains_key(&(name, *piece));
                start
                    ..start
                        + (start..scenario.pieces.min(start + WINDOW))
                            .take_while(is_absent)
                            .count() as u32
            });
            done.into_iter()
                .for_each(|(want, _)| self.step(number, Event::Unwant { want }));
            match run {
                Some(run) if run.is_empty() => self.take_cached(number, name, run.start),
                Some(run) => self.want(number, name, run),
                None if next == scenario.pieces => return self.end_blob(number, name),
                None => return self.read_ahead(number, name),
            }
        }
    }

    /// Consumes a piece that arrived before its subscription, or subscribes to it if it is corrupt.
    fn take_cached(&mut self, number: usize, name: u32, piece: u32) {
        if self.nodes[number].disk[&(name, piece)].taint > 0 {
            self.want(number, name, piece..piece + 1);
        } else {
            self.receive(number, name, piece);
        }
    }

    fn end_blob(&mut self, number: usize, name: u32) {
        let node = &mut self.nodes[number];
        let scenario = self.scenario;
        let ahead = node.readers.remove(&name).and_then(|reader| reader.ahead);
        let ahead = ahead.map(|ahead| ahead.finish(&mut node.windows)).unwrap_or_default();
        if scenario.is_urgent(name) {
            self.outcome.urgent = self.outcome.urgent.max(self.now - node.began.unwrap_or(self.now));
        }
        if node.opened < scenario.objects {
            match scenario
                .interval
                .map(|interval| node.began.unwrap_or(self.now) + interval)
            {
                Some(start) => self.schedule(start, SimEvent::Work(number, Job::Begin)),
                None => self.begin_blob(number),
            }
        } else if node.readers.is_empty() {
            self.finish_reader(number);
        }
        ahead
            .into_iter()
            .for_each(|want| self.step(number, Event::Unwant { want }));
    }

    /// Verifies a complete blob against its digest.
    pub(crate) fn verify_blob(&mut self, number: usize, object: Object) {
        let name = object_number(&object);
        let bad = self.nodes[number]
            .disk
            .range((name, 0)..(name + 1, 0))
            .any(|(_, stored)| stored.taint > 0);
        let event = if bad {
            Event::Corrupt {
                object,
                pieces: (0..self.scenario.pieces).collect(),
            }
        } else {
            Event::Verified { object }
        };
        self.notify(self.now + 1000, number, event);
    }

    pub(crate) fn finish_reader(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        if node.done.is_some() || node.began.is_none() {
            return;
        }
        node.done = Some(self.now);
        if node.counts() {
            self.unfinished -= 1;
        }
        for BlobReader { wants, ahead, .. } in std::mem::take(&mut node.readers).into_values() {
            let ahead = ahead
                .map(|ahead| ahead.finish(&mut self.nodes[number].windows))
                .unwrap_or_default();
            for want in wants.into_iter().map(|(want, _)| want).chain(ahead) {
                self.notify(self.now, number, Event::Unwant { want });
            }
        }
    }
}
