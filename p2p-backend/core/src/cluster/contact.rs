//! Tracks whether members answer this node's membership packets.
//!
//! A node without answers cannot tell which member is down: the fault is more likely its own address, port or link. It
//! then declares no member down, and waits longer while members are slow (after the local health of Lifeguard, Dadgar
//! et al. 2018).

use std::net::SocketAddr;
use std::time::Duration;

/// Seconds without an answer after which a node probes the sender of the last packet.
const PROBE_AFTER: u32 = 2;
/// The same, after which it has lost contact.
const LOST_AFTER: u32 = 4;
/// The same, after which it is isolated; as long as a failed probe and its suspicion take.
const ISOLATED_AFTER: u32 = 9;
/// Seconds for which a sign of overload counts, and by which it extends a suspicion.
const OVERLOAD_PERIOD: u32 = 30;
/// A tick that is later than this is a sign of overload.
const LAG: Duration = Duration::from_millis(500);

/// This node's connectivity, as membership packets show it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Contact {
    /// Whether a member has recently answered at the advertised address, which proves both directions.
    pub answered: bool,
    /// Whether any packet of a member has arrived lately.
    pub heard: bool,
    /// The highest boot counter at which a member has addressed this node.
    pub(super) highest_boot: u32,
    /// A peer that joined through this node while it had no answers.
    pub caller: Option<SocketAddr>,
}

/// Counts seconds in ticks, so that time in which this process is not scheduled does not count.
#[derive(Debug, Default)]
pub(super) struct ContactTracker {
    since_answer: u32,
    /// None until the first packet.
    since_packet: Option<u32>,
    /// Ticks for which the cluster still counts as overloaded.
    overloaded: u32,
    incarnations: u64,
}

impl ContactTracker {
    /// `incarnations` is their sum over all members, which rises whenever one refutes a suspicion.
    pub(crate) fn tick(&mut self, lag: Duration, incarnations: u64) {
        let refuted = incarnations > std::mem::replace(&mut self.incarnations, incarnations);
        self.overloaded = if refuted || lag > LAG {
            OVERLOAD_PERIOD
        } else {
            self.overloaded.saturating_sub(1)
        };
        self.since_answer = self.since_answer.saturating_add(1);
        self.since_packet = self.since_packet.map(|ticks| ticks.saturating_add(1));
    }

    /// Returns the time to add to a suspicion.
    pub(super) fn suspicion_extension(&self) -> Option<Duration> {
        (self.overloaded > 0).then_some(Duration::from_secs(OVERLOAD_PERIOD.into()))
    }

    pub(super) fn note_packet(&mut self) {
        self.since_packet = Some(0);
    }

    /// Restarts the count: after an answer, or when there is no other member.
    pub(crate) fn reset(&mut self) {
        self.since_answer = 0;
    }

    /// The limit spans the longest backoff of a peer that tries to join.
    pub(super) fn has_heard(&self) -> bool {
        self.since_packet.is_some_and(|ticks| ticks < 2 * ISOLATED_AFTER)
    }

    pub(super) fn needs_probe(&self) -> bool {
        self.since_answer >= PROBE_AFTER
    }

    pub(super) fn has_lost_contact(&self) -> bool {
        self.since_answer >= LOST_AFTER
    }

    pub(super) fn is_isolated(&self) -> bool {
        self.since_answer >= ISOLATED_AFTER && self.overloaded == 0
    }
}
