//! The simulation's events.

use nydus_scheduler::Event;
use nydus_scheduler::port::End;
use nydus_scheduler::protocol::{Frame, PieceRequest, Report};

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum Happening {
    Tick(usize),
    Event(usize, Box<Event>),
    PieceRequest { call: u64, bytes: Vec<u8>, request: Option<Box<PieceRequest>> },
    Frame { call: u64, frame: Box<Frame> },
    Closed { call: u64, end: End },
    Hung { call: u64 },
    Report { from: usize, to: usize, report: Box<Report> },
    Open { node: usize, reading: u64, object: u32, pieces: std::ops::Range<u32>, offset: u64 },
    Left(usize),
    Reached(usize, u64),
    Landed(usize, u64),
    Drip { call: u64, piece: u32, got: u32 },
    Begin(usize),
    Fault(usize),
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
