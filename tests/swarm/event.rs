//! The simulation's events.

use nydus_scheduler::Event;
use nydus_scheduler::port::End;
use nydus_scheduler::protocol::Frame;

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum SimEvent {
    /// A node's timer expires.
    Alarm(usize),
    /// A job is queued for a node.
    Work(usize, Job),
    /// A process runs on a core, at most until `until`.
    Run {
        process: usize,
        until: u64,
    },
    /// A packet of a call arrives: of its handshake, or with no more flights `left`, the request.
    Flight {
        call: u64,
        left: u8,
    },
    /// The registry begins the stream with this ID.
    Open(u64),
    /// A segment reaches the receiver's link.
    Reached(Segment),
    /// A segment reaches the receiver's socket.
    Landed(Segment),
    /// The sender receives the acknowledgement.
    Acknowledged(Segment),
    Fault(usize),
}

/// A unit of work of a node's process.
#[derive(Debug)]
pub(crate) enum Job {
    Event(Box<Event>),
    Begin,
    /// The reader of this object continues.
    Advance(u32),
    Flight {
        call: u64,
        left: u8,
    },
    /// The driver looks whether this read of the registry keeps peers waiting.
    WatchRead(u64),
    /// The registry has taken the connection of a check.
    CanConnect,
    /// The driver has found the registry out of reach.
    CannotConnect,
    Write(u64),
    Read(u64),
    /// A call has failed without a response.
    Closed {
        call: u64,
        end: End,
    },
    /// The serving node abandons a call after a reset or a write timeout.
    Hung {
        call: u64,
    },
    /// An attacker's frames and bytes, which need no stream.
    Frame {
        call: u64,
        frame: Box<Frame>,
    },
    Drip {
        call: u64,
        piece: u32,
        got: u32,
    },
}

/// A packet in flight.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Segment {
    pub(crate) stream: u64,
    pub(crate) to: usize,
    pub(crate) sequence: u64,
    pub(crate) length: u64,
    /// It passed a full queue.
    pub(crate) congested: bool,
}

#[derive(Debug)]
pub(crate) struct Scheduled(pub(crate) u64, pub(crate) u64, pub(crate) SimEvent);

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        (self.0, self.1) == (other.0, other.1)
    }
}

impl Eq for Scheduled {}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.0, self.1).cmp(&(other.0, other.1))
    }
}
