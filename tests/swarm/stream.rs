//! The body of one response on a TCP connection.
//!
//! ```text
//!   parts ──write──▶ socket ──window──▶ links ──reorder──▶ received ──read──▶ scheduler
//! ```
//!
//! Writing and reading need the process to run; the rest is the kernel's. Everything stays in order, so a frame waits
//! for the piece before it. A full queue halves the window instead of dropping a packet: on real links, recovery rarely
//! needs a timeout.

use std::collections::VecDeque;

use nydus_scheduler::port::End;
use nydus_scheduler::protocol::Frame;

use crate::node::Stored;

/// Bytes that a sender accepts beyond the transmitted ones: what the HTTP server holds, and the unsent bytes of a
/// socket.
const SEND_BUFFER: u64 = 384 << 10;
/// Ten packets.
const INITIAL_WINDOW: u64 = 16 << 10;
/// About what BBR keeps in flight on a local network.
const MAX_WINDOW: u64 = 256 << 10;

/// The sender of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// This node; the stream has the ID of the call.
    Peer(usize),
    /// This read of the registry.
    Registry(u64),
}

/// What the sender has yet to write.
#[derive(Debug)]
pub(crate) enum Part {
    Small(Packet),
    Piece { piece: u32, offset: u64 },
}

#[derive(Debug)]
pub(crate) enum Packet {
    Frame(Box<Frame>),
    /// `length` bytes of a piece, up to offset `end`; the last ones from a peer bring its attestation.
    Segment {
        piece: u32,
        length: u64,
        end: u64,
        stored: Option<Stored>,
    },
    End(End),
}

impl Packet {
    /// Returns its bytes; small packets count as none.
    pub(crate) fn length(&self) -> u64 {
        if let Self::Segment { length, .. } = self {
            *length
        } else {
            0
        }
    }
}

#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) source: Source,
    pub(crate) to: usize,
    pub(crate) object: u32,
    /// When a registry that limits its connections has sent what was transmitted.
    pub(crate) paced_until: u64,
    /// The bytes that a pausing registry transmits before its pause.
    pub(crate) pause_after: Option<u64>,
    pub(crate) parts: VecDeque<Part>,
    /// The sending or the receiving process has a job queued for it.
    pub(crate) writing: bool,
    pub(crate) reading: bool,
    /// The offset in the current piece at which progress was last reported, and when.
    pub(crate) reported: Option<u64>,
    pub(crate) reported_at: u64,
    /// Written and not yet read, each with whether it has arrived.
    packets: VecDeque<(Packet, bool)>,
    /// The sequence numbers of the first of them, and of the first that was not transmitted.
    first: u64,
    next: u64,
    /// Bytes that are written and not transmitted, and transmitted and not acknowledged.
    unsent: u64,
    in_flight: u64,
    window: u64,
    segment: u64,
    /// Congestion that earlier packets report has been acted on.
    reduced_at: Option<u64>,
}

impl Stream {
    pub(crate) fn new(source: Source, to: usize, object: u32, segment: u64) -> Self {
        Self {
            source,
            to,
            object,
            paced_until: 0,
            pause_after: None,
            parts: VecDeque::new(),
            writing: false,
            reading: false,
            reported: None,
            reported_at: 0,
            packets: VecDeque::new(),
            first: 0,
            next: 0,
            unsent: 0,
            in_flight: 0,
            window: INITIAL_WINDOW,
            segment,
            reduced_at: None,
        }
    }

    /// Returns the sending node; none is the registry.
    pub(crate) fn from(&self) -> Option<usize> {
        if let Source::Peer(node) = self.source {
            Some(node)
        } else {
            None
        }
    }

    pub(crate) fn has_room(&self) -> bool {
        self.unsent < SEND_BUFFER
    }

    pub(crate) fn write(&mut self, packet: Packet) {
        self.unsent += packet.length();
        self.packets.push_back((packet, false));
    }

    /// Returns sequence number and length of the next packet, if the window allows it.
    pub(crate) fn transmit(&mut self) -> Option<(u64, u64)> {
        let length = self.packets.get((self.next - self.first) as usize)?.0.length();
        if length > 0 && self.in_flight >= self.window {
            return None;
        }
        self.unsent -= length;
        self.in_flight += length;
        self.next += 1;
        Some((self.next - 1, length))
    }

    pub(crate) fn arrive(&mut self, sequence: u64) {
        self.packets[(sequence - self.first) as usize].1 = true;
    }

    pub(crate) fn is_readable(&self) -> bool {
        self.packets.front().is_some_and(|(_, arrived)| *arrived)
    }

    pub(crate) fn read(&mut self) -> Option<Packet> {
        if !self.is_readable() {
            return None;
        }
        self.first += 1;
        self.packets.pop_front().map(|(packet, _)| packet)
    }

    /// Slow start until the first congestion, then additive increase and multiplicative decrease.
    pub(crate) fn acknowledge(&mut self, sequence: u64, length: u64, congested: bool) {
        self.in_flight -= length;
        if !congested {
            let increase = if self.reduced_at.is_some() {
                length * self.segment / self.window / 4
            } else {
                length
            };
            self.window = (self.window + increase).min(MAX_WINDOW.max(2 * self.segment));
        } else if self.reduced_at.is_none_or(|reduced_at| sequence >= reduced_at) {
            self.window = (self.window / 2).max(INITIAL_WINDOW);
            self.reduced_at = Some(self.next);
        }
    }
}
