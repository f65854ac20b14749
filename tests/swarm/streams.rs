//! Moves the bytes of [`Stream`]s: from nodes and the registry, over the links, to the schedulers.

use nydus_scheduler::Event;
use nydus_scheduler::grid::{Mask, PIECE};
use nydus_scheduler::port::IncomingId;
use nydus_scheduler::protocol::{Frame, PieceAttestation};

use crate::attack::Attack;
use crate::event::{Job, Segment, SimEvent};
use crate::host::Cost;
use crate::node::{Stored, peer, sum};
use crate::stream::{Packet, Part, Source, Stream};
use crate::world::World;

/// Bytes that a task reads or writes before the process turns to the next.
const BATCH: u64 = 256 << 10;
/// The driver reports progress after this many bytes, or after this many microseconds.
const PROGRESS: u64 = 64 << 10;
const PROGRESS_TIME: u64 = 50_000;
/// A pausing registry is silent for this many microseconds, which is less than the driver waits for a body.
const REGISTRY_PAUSE: u64 = 9_900_000;

impl World<'_> {
    /// Returns the current latency of a small packet; `None` stands for the registry.
    pub(crate) fn delay(&self, from: Option<usize>, to: Option<usize>) -> u64 {
        let up = from.map_or(0, |from| self.up[from].delay(self.now));
        up + self.scenario.latency + to.map_or(0, |to| self.down[to].delay(self.now))
    }

    pub(crate) fn send(&mut self, from: usize, incoming: IncomingId, object: u32, piece: u32, offset: u64, map: Frame) {
        let node = &self.nodes[from];
        let unverified = match node.disk.get(&(object, piece)) {
            Some(stored) => sum(stored.taint) != stored.attestation.sum,
            None => !node.coming.contains_key(&(object, piece)),
        };
        if unverified && !node.full {
            self.outcome.violation(format!(
                "node {from} uploads piece {piece}, which is missing or unverified"
            ));
        }
        self.send_frame(incoming.0, map);
        self.queue(incoming.0, Part::Piece { piece, offset });
    }

    /// Appends a part to a response.
    pub(crate) fn queue(&mut self, id: u64, part: Part) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        stream.parts.push_back(part);
        if !stream.writing {
            self.write(id);
        }
    }

    /// Returns the calls to which a node has yet to write bytes of a piece that it has begun to send.
    fn uploads_of(&self, from: usize, object: u32, piece: u32) -> impl Iterator<Item = u64> {
        let is_piece = move |part: &Part| matches!(part, Part::Piece { piece: other, .. } if *other == piece);
        let sends = move |stream: &Stream| {
            (stream.from(), stream.object) == (Some(from), object) && stream.parts.iter().any(is_piece)
        };
        self.streams
            .iter()
            .filter(move |(_, stream)| sends(stream))
            .map(|(id, _)| *id)
    }

    pub(crate) fn is_being_sent(&self, from: usize, object: u32, piece: u32) -> bool {
        self.uploads_of(from, object, piece).next().is_some()
    }

    /// Breaks the connections that carry a discarded piece, as the mirror does when it cannot read the rest of that
    /// piece.
    pub(crate) fn break_uploads(&mut self, from: usize, object: u32, piece: u32) {
        for id in Vec::from_iter(self.uploads_of(from, object, piece)) {
            self.abort_call(id);
            self.notify(
                self.now,
                from,
                Event::Disconnected {
                    incoming: IncomingId(id),
                },
            );
        }
    }

    /// Resumes the uploads that wait for more bytes of a piece.
    pub(crate) fn unblock(&mut self, node: usize, key: (u32, u32)) {
        for id in self.nodes[node].blocked.remove(&key).unwrap_or_default() {
            self.resume_writing(id);
        }
    }

    fn resume_writing(&mut self, id: u64) {
        let Some(stream) = self
            .streams
            .get_mut(&id)
            .filter(|stream| !stream.writing && !stream.parts.is_empty())
        else {
            return;
        };
        stream.writing = true;
        match stream.from() {
            Some(from) => self.work(from, Job::Write(id)),
            None => self.write(id),
        }
    }

    /// Writes a batch, as far as the bytes are there and the buffer has room.
    pub(crate) fn write(&mut self, id: u64) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        stream.writing = false;
        let from = stream.from();
        let object = stream.object;
        let mut written = 0;
        let mut sent = Vec::new();
        while written < BATCH
            && let Some(part) = stream.parts.pop_front()
        {
            let (piece, offset) = match part {
                Part::Small(packet) => {
                    stream.write(packet);
                    continue;
                }
                Part::Piece { piece, offset } => (piece, offset),
            };
            let (there, stored) = from.map_or((PIECE, None), |from| self.nodes[from].offers((object, piece)));
            let hangs = stored.is_some() && from.is_some_and(|from| self.nodes[from].disk_hangs);
            let end = if hangs {
                offset
            } else {
                there.min(offset + self.scenario.segment)
            };
            if end <= offset || !stream.has_room() {
                if let Some(from) = from.filter(|_| end <= offset) {
                    self.nodes[from].blocked.entry((object, piece)).or_default().insert(id);
                }
                stream.parts.push_front(part);
                break;
            }
            stream.write(Packet::Segment {
                piece,
                length: end - offset,
                end,
                stored,
            });
            written += end - offset;
            if end < PIECE {
                stream.parts.push_front(Part::Piece { piece, offset: end });
            } else {
                sent.push(piece);
            }
        }
        self.transmit(id);
        if let Some(from) = from {
            self.charge(Cost::Send(written));
            for piece in sent {
                self.notify(
                    self.now,
                    from,
                    Event::Sent {
                        incoming: IncomingId(id),
                        piece,
                    },
                );
            }
        }
        if written > 0 {
            self.resume_writing(id);
        }
    }

    /// Transmits as many packets as the window allows.
    fn transmit(&mut self, id: u64) {
        while let Some(stream) = self.streams.get_mut(&id)
            && let Some((sequence, length)) = stream.transmit()
        {
            let from = stream.from();
            let to = stream.to;
            let mut segment = Segment {
                stream: id,
                to,
                sequence,
                length,
                congested: false,
            };
            if length == 0 {
                self.schedule(self.now + self.delay(from, Some(to)), SimEvent::Landed(segment));
                continue;
            }
            if from.is_some_and(|from| self.scenario.zone(from) != self.scenario.zone(to)) {
                self.outcome.between_zones += length;
            }
            let link = match from {
                Some(from) => &mut self.up[from],
                None => {
                    self.outcome.egress += length;
                    self.slow_routes.get_mut(&to).unwrap_or(&mut self.registry.link)
                }
            };
            segment.congested = link.is_full(self.now);
            let through = link.carry(self.now, length);
            if let Some(rate) = self.scenario.connection_rate.filter(|_| from.is_none()) {
                stream.paced_until = stream.paced_until.max(self.now) + length * 1_000_000 / rate;
            }
            if let Some(left) = stream.pause_after {
                stream.pause_after = left.checked_sub(length);
                if stream.pause_after.is_none() {
                    stream.paced_until = self.now + REGISTRY_PAUSE;
                }
            }
            let through = through.max(stream.paced_until);
            let lost = self.scenario.loss > 0.0 && self.rng.f64() < self.scenario.loss;
            // A lost segment comes a round trip and a bit later.
            let delay = if lost {
                3 * self.scenario.latency + 1000
            } else {
                self.scenario.latency
            };
            self.schedule(through + delay, SimEvent::Reached(segment));
        }
    }

    /// Queues a segment on the receiver's link, even if its connection was closed meanwhile.
    pub(crate) fn reached(&mut self, mut segment: Segment) {
        let link = &mut self.down[segment.to];
        segment.congested |= link.is_full(self.now);
        match link.carry(self.now, segment.length) {
            at if at == self.now => self.landed(segment),
            at => self.schedule(at, SimEvent::Landed(segment)),
        }
    }

    pub(crate) fn landed(&mut self, segment: Segment) {
        let Segment {
            stream: id,
            to,
            sequence,
            length,
            ..
        } = segment;
        let Some(from) = self.streams.get(&id).map(|stream| stream.from()) else {
            return;
        };
        if !self.reaches(from.unwrap_or(to), to) {
            return;
        }
        if length > 0 {
            self.schedule(self.now + self.delay(Some(to), from), SimEvent::Acknowledged(segment));
        }
        self.streams.entry(id).and_modify(|stream| stream.arrive(sequence));
        self.resume_reading(id);
    }

    pub(crate) fn acknowledged(
        &mut self,
        Segment {
            stream: id,
            sequence,
            length,
            congested,
            ..
        }: Segment,
    ) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        let had_room = stream.has_room();
        stream.acknowledge(sequence, length, congested);
        self.transmit(id);
        if !had_room {
            self.resume_writing(id);
        }
    }

    fn resume_reading(&mut self, id: u64) {
        if let Some(stream) = self
            .streams
            .get_mut(&id)
            .filter(|stream| !stream.reading && stream.is_readable())
        {
            stream.reading = true;
            let to = stream.to;
            self.work(to, Job::Read(id));
        }
    }

    /// Passes a batch of what has arrived to the scheduler.
    pub(crate) fn read_stream(&mut self, id: u64) {
        let mut read = 0;
        while read < BATCH
            && let Some(stream) = self.streams.get_mut(&id)
            && let Some(packet) = stream.read()
        {
            read += packet.length();
            let source = stream.source;
            let to = stream.to;
            let object = stream.object;
            match (packet, source) {
                (Packet::Frame(frame), _) => self.frame_arrives(id, *frame),
                (Packet::End(end), Source::Peer(_)) => self.closed(id, end),
                (Packet::End(_), Source::Registry(reading)) => self.read_ends(to, reading),
                (Packet::Segment { piece, end, stored, .. }, _) => {
                    let is_due = self.now >= stream.reported_at + PROGRESS_TIME;
                    let reports = is_due || stream.reported.is_none_or(|reported| end >= reported + PROGRESS);
                    if reports {
                        (stream.reported, stream.reported_at) = (Some(end), self.now);
                    }
                    stream.reported.take_if(|_| end == PIECE);
                    match source {
                        Source::Peer(_) => self.peer_bytes(id, piece, end, reports, stored),
                        Source::Registry(reading) => self.registry_bytes(to, reading, (object, piece), end, reports),
                    }
                }
            }
        }
        self.charge(Cost::Receive(read));
        self.streams.entry(id).and_modify(|stream| stream.reading = false);
        self.resume_reading(id);
    }

    fn peer_bytes(&mut self, id: u64, piece: u32, got: u64, reports: bool, stored: Option<Stored>) {
        let Some(call) = self.calls.get(&id).filter(|call| !call.left) else {
            return;
        };
        let from = call.to;
        let to = call.from;
        let outgoing = call.outgoing;
        if reports {
            self.step(
                to,
                Event::Bytes {
                    outgoing,
                    piece,
                    got: u32::try_from(got).unwrap_or(u32::MAX),
                },
            );
        }
        let Some(call) = self.calls.get_mut(&id).filter(|call| got == PIECE && !call.left) else {
            return;
        };
        call.promised = call.promised.without(Mask::of(piece));
        let mut stored = stored.unwrap_or(Stored {
            taint: 0,
            attestation: PieceAttestation {
                by: peer(from),
                sum: sum(0),
            },
        });
        if self.nodes[from].attack == Some(Attack::WrongBytes) {
            stored.taint = 2;
        }
        self.nodes[to].arrived.insert((outgoing.0, piece), stored);
        self.charge(Cost::Signature);
        self.step(
            to,
            Event::Arrived {
                outgoing,
                piece,
                sum: sum(stored.taint),
                attestation: Some(stored.attestation),
            },
        );
    }
}
