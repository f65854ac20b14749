//! The simulation's events.

use nydus_scheduler::Event;
use nydus_scheduler::port::End;
use nydus_scheduler::protocol::Frame;

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum Happening {
    /// A node's timer expires.
    Alarm(usize),
    /// A node gets something to do.
    Work(usize, Job),
    /// A process has a core, at most until then.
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
    /// It is at the receiver's line.
    Reached(Segment),
    /// It is in the receiver's socket.
    Landed(Segment),
    /// The sender knows that.
    Acknowledged(Segment),
    Fault(usize),
}

/// What a node's process does.
#[derive(Debug)]
pub(crate) enum Job {
    Event(Box<Event>),
    Begin,
    /// The reader of this object goes on.
    Advance(u32),
    Flight {
        call: u64,
        left: u8,
    },
    Write(u64),
    Read(u64),
    /// A call has failed without a response.
    Closed {
        call: u64,
        end: End,
    },
    /// The serving node gives a call up: it was reset, or a write timed out.
    Hung {
        call: u64,
    },
    /// A liar's frame and bytes, which need no stream.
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

/// A packet on its way.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Segment {
    pub(crate) stream: u64,
    pub(crate) to: usize,
    pub(crate) sequence: u64,
    pub(crate) length: u64,
    /// It met a full queue.
    pub(crate) congested: bool,
}

#[derive(Debug)]
pub(crate) struct Planned(pub(crate) u64, pub(crate) u64, pub(crate) Happening);

impl PartialEq for Planned {
    fn eq(&self, other: &Self) -> bool {
        (self.0, self.1) == (other.0, other.1)
    }
}

impl Eq for Planned {}

impl PartialOrd for Planned {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Planned {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.0, self.1).cmp(&(other.0, other.1))
    }
}
