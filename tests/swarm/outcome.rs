//! The outcome of a run.

use std::collections::BTreeMap;

use nydus_scheduler::ReadCause;
use nydus_scheduler::port::Incident;

/// The statistics and violations of a run.
#[derive(Debug, Default, Clone)]
pub struct Outcome {
    /// Honest nodes that finished reading.
    pub nodes: usize,
    /// Distinct bytes requested.
    pub wanted: u64,
    /// Bytes that left the registry.
    pub egress: u64,
    /// Unavoidable repeated egress: bytes lost with their holders, or missing on one side of a partition.
    pub unavoidable: u64,
    /// Data requests that the registry received.
    pub requests: u64,
    /// The most of them that were open at once.
    pub open_requests: usize,
    /// The most pieces that waited for the disk of one node.
    pub most_unwritten: u64,
    /// Requests that the registry rejected.
    pub refused: u64,
    /// Microseconds from the slowest node's start to its last piece.
    pub slowest: u64,
    /// The longest time in microseconds that a reader took for the second half of a blob, when its window had grown.
    pub second_half: u64,
    /// Microseconds from the median node's start to its last piece.
    pub median: u64,
    /// Microseconds from the first node's start to the last one's last piece.
    pub last: u64,
    /// Control messages: requests, responses without data, reports. The requests of a flooding node and their responses
    /// do not count.
    pub messages: u64,
    /// The same by kind.
    pub kinds: BTreeMap<&'static str, u64>,
    /// Pieces received by all nodes.
    pub pieces: u64,
    /// Piece requests received by the busiest node.
    pub busiest: u64,
    /// Bytes sent by the top uploader.
    pub max_uploaded: u64,
    /// Bytes of pieces that went from one zone to another.
    pub between_zones: u64,
    /// Pieces that the registry began to send, by cause.
    pub causes: BTreeMap<ReadCause, u64>,
    /// The schedulers' incidents.
    pub events: BTreeMap<Incident, u64>,
    /// The longest time in microseconds that a reader made no progress.
    pub longest_stall: u64,
    /// The same between two pieces of one blob.
    pub longest_blob_stall: u64,
    /// Microseconds from the slowest node's start until it had its demand reads, if other objects are prefetched.
    pub urgent: u64,
    /// Invariant violations. Empty in a good run.
    pub violations: Vec<String>,
    /// A hash of all events; equal for equal seeds.
    pub fingerprint: u64,
    /// The schedulers' events and commands, if the scenario enables tracing.
    pub trace: Vec<String>,
    /// Events that were simulated.
    pub steps: u64,
}

impl Outcome {
    /// Returns the registry egress as a multiple of the requested bytes.
    pub fn egress_ratio(&self) -> f64 {
        self.egress as f64 / self.wanted.max(1) as f64
    }

    /// Returns the lowest possible [`Self::egress_ratio`].
    pub fn least_egress(&self) -> f64 {
        (self.wanted + self.unavoidable) as f64 / self.wanted.max(1) as f64
    }

    /// Returns the bytes between zones as a multiple of the requested bytes.
    pub fn crossings(&self) -> f64 {
        self.between_zones as f64 / self.wanted.max(1) as f64
    }

    /// Control messages per piece and node.
    pub fn messages_per_piece(&self) -> f64 {
        self.messages as f64 / self.pieces.max(1) as f64
    }

    /// Seconds of the slowest node, from its own start.
    pub fn slowest_seconds(&self) -> f64 {
        self.slowest as f64 / 1e6
    }

    /// Records a violation; the first few are enough.
    pub fn violation(&mut self, what: String) {
        if self.violations.len() < 8 {
            self.violations.push(what);
        }
    }
}
