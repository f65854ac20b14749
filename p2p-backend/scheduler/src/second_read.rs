//! A second read fetches a piece from the registry although a late peer is delivering it.
//!
//! This node cannot tell from a peer's bytes whether the peer, the registry or its own link is slow, so it races the
//! peer to find out. The race ends as soon as the second read cannot win clearly, so a lost race costs the registry
//! only a fraction of a piece.

use std::time::Duration;

use crate::context::Context;
use crate::grid::PIECE;
use crate::place::Place;
use crate::port::{Command, RegistryReadId};
use crate::time::Time;
use crate::view::Peer;

/// A request or a read is late when it has been open for this long.
pub(crate) const LATE: Duration = Duration::from_millis(200);
/// To win, a second read must be faster than all other sources together by this factor times the number of the late
/// peer's receivers. The receivers count because even a healthy peer gives each of them only a share of its link.
const LEAD: u32 = 3;
/// A second read that takes this long is stopped, and counts as a lost race.
const TIME_LIMIT: Duration = Duration::from_secs(1);
/// A node that gets a piece within this time (56 Mbit/s) is fast enough, and starts no second read.
const GOOD_PIECE: Duration = Duration::from_millis(150);
/// After a second read has lost, the node starts no other for this long, because the registry sends each raced piece
/// twice.
const PAUSE: Duration = Duration::from_secs(128);
/// A peer that loses two races within this time is passed over, because it has not stopped using its slow route.
const RELAPSE: Duration = Duration::from_secs(10);

/// A late peer, and the piece for which it would be raced.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rival {
    pub(crate) peer: Peer,
    pub(crate) at: Place,
    /// Whether the peer gets its pieces from the registry itself.
    pub(crate) peer_reads_registry: bool,
    /// The delay that the peer may cause before it is raced.
    pub(crate) patience: Duration,
}

#[derive(Debug, Clone, Copy)]
struct SecondRead {
    id: RegistryReadId,
    rival: Rival,
    started: Time,
}

/// The state of this node's second reads, of which at most one runs at a time.
#[derive(Debug, Default)]
pub(crate) struct SecondReads {
    running: Option<SecondRead>,
    /// The bytes that all other sources have delivered since the race began.
    other_bytes: u64,
    /// The delay that a late peer has caused: the time of the wait, less the time that the arriving bytes were allowed
    /// to take. A second read starts when this delay reaches the peer's `patience`.
    delay: Duration,
    /// The number of nodes among which the late peer may divide its link. It is zero if no peer is late.
    receivers: u32,
    not_before: Time,
    last_loser: Option<(Peer, Time)>,
}

impl SecondReads {
    pub(crate) fn is_running(&self, id: RegistryReadId) -> bool {
        self.running.is_some_and(|read| read.id == id)
    }

    pub(crate) fn advance(&mut self, time: Duration, receivers: u32) {
        self.receivers = receivers;
        if receivers > 0 {
            self.delay += time;
        }
    }

    /// Drops the delay that has been charged so far, because it was not the peer's fault.
    pub(crate) fn forgive(&mut self) {
        self.delay = Duration::ZERO;
    }

    pub(crate) fn is_in_crowd(&self) -> bool {
        self.receivers > 1
    }

    /// Records bytes from a source other than the second read. They lower `delay`, which postpones a race, and count
    /// against a running second read.
    ///
    /// `by_itself` is the time that a piece would take without the late peer.
    pub(crate) fn credit(&mut self, bytes: u32, by_itself: Duration) {
        let allowed = GOOD_PIECE.max(by_itself * self.lead());
        self.other_bytes += u64::from(bytes);
        self.delay = self.delay.saturating_sub(allowed * bytes / PIECE as u32);
    }

    pub(crate) fn is_due(&self, patience: Duration, now: Time) -> bool {
        self.running.is_none() && self.delay >= patience && now >= self.not_before
    }

    pub(crate) fn begin(&mut self, id: RegistryReadId, rival: Rival, started: Time) {
        self.running = Some(SecondRead { id, rival, started });
        self.other_bytes = 0;
    }

    fn lead(&self) -> u32 {
        LEAD * self.receivers.max(1)
    }

    fn is_outrun(&self) -> bool {
        self.other_bytes * u64::from(self.lead()) > PIECE
    }

    pub(crate) fn is_lost(&self, now: Time) -> bool {
        self.running
            .is_some_and(|read| self.is_outrun() || now.since(read.started) >= TIME_LIMIT)
    }

    /// Ends the race, and returns its rival. Unless it was won, the next one has to wait for a pause.
    pub(crate) fn end(&mut self, has_won: bool, now: Time) -> Option<Rival> {
        let read = self.running.take()?;
        self.delay = Duration::ZERO;
        if !has_won {
            self.not_before = now + PAUSE;
        }
        Some(read.rival)
    }

    pub(crate) fn stop(&mut self, cx: &mut Context) {
        if let Some(read) = self.running {
            self.end(false, cx.now);
            cx.emit(Command::StopRead { reading: read.id });
        }
    }

    /// Ends the race for a piece that has arrived, is no longer needed, or gets an ordinary read.
    pub(crate) fn stop_for(&mut self, cx: &mut Context, at: Place) {
        if self.running.is_some_and(|read| read.rival.at == at) {
            self.stop(cx);
        }
    }

    /// Records that a peer has lost a race, and returns whether it had also lost the previous one a short time ago.
    pub(crate) fn note_loser(&mut self, peer: Peer, now: Time) -> bool {
        self.last_loser
            .replace((peer, now))
            .is_some_and(|(last, at)| last == peer && now.since(at) < RELAPSE)
    }
}
