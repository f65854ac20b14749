//! When a node reads a piece of the registry although a peer is delivering it.
//!
//! A peer with a slow route, a slow registry and this node's own slow link all deliver alike. Only a race tells them apart. It ends as
//! soon as it cannot be won clearly, so a lost one costs the registry a fraction of a piece.

use std::time::Duration;

use crate::grid::PIECE;
use crate::place::Place;
use crate::port::RegistryReadId;
use crate::time::Time;
use crate::view::Peer;

/// A second read wins if it is so many times faster than all other sources together, for each receiver of its rival.
const LEAD: u32 = 3;
/// And if it takes less than this.
const TIME_LIMIT: Duration = Duration::from_secs(1);
/// A node that gets a piece in this time races no peer: 56 Mbit/s.
const FAST_PIECE: Duration = Duration::from_millis(150);
/// A node that has lost a race starts no other for this long, because the registry would send each raced piece twice.
const PAUSE: Duration = Duration::from_secs(128);
/// A peer that loses twice within this time has not mended its route.
const RELAPSE: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy)]
pub(crate) struct SecondRead {
    pub(crate) id: RegistryReadId,
    pub(crate) at: Place,
    pub(crate) rival: Peer,
    /// The rival gets the piece from the registry itself.
    pub(crate) is_upstream: bool,
    pub(crate) started: Time,
}

/// A node has one at a time.
#[derive(Debug, Default)]
pub(crate) struct SecondReads {
    running: Option<SecondRead>,
    /// What all other sources have delivered since it began.
    other_bytes: u64,
    /// The time in which a peer was late, less what the bytes of all sources make up for.
    delay: Duration,
    /// The nodes among which that peer may divide its link; zero if none is late.
    receivers: u32,
    not_before: Time,
    last_loser: Option<(Peer, Time)>,
}

impl SecondReads {
    pub(crate) fn running(&self) -> Option<SecondRead> {
        self.running
    }

    pub(crate) fn advance(&mut self, time: Duration, receivers: u32) {
        self.receivers = receivers;
        self.delay = if receivers > 0 { self.delay + time } else { self.delay.saturating_sub(time) };
    }

    pub(crate) fn is_in_crowd(&self) -> bool {
        self.receivers > 1
    }

    /// Bytes have come from another source. `by_itself` is what a piece would take this node.
    pub(crate) fn credit(&mut self, bytes: u32, by_itself: Duration) {
        let allowed = FAST_PIECE.max(by_itself * self.lead());
        self.other_bytes += u64::from(bytes);
        self.delay = self.delay.saturating_sub(allowed * bytes / PIECE as u32);
    }

    pub(crate) fn is_due(&self, patience: Duration, now: Time) -> bool {
        self.running.is_none() && self.delay >= patience && now >= self.not_before
    }

    pub(crate) fn begin(&mut self, read: SecondRead) {
        self.running = Some(read);
        self.other_bytes = 0;
    }

    fn lead(&self) -> u32 {
        LEAD * self.receivers.max(1)
    }

    fn is_outrun(&self) -> bool {
        self.other_bytes * u64::from(self.lead()) > PIECE
    }

    pub(crate) fn is_lost(&self, now: Time) -> bool {
        self.running.is_some_and(|read| self.is_outrun() || now.since(read.started) >= TIME_LIMIT)
    }

    pub(crate) fn end(&mut self, has_won: bool, now: Time) -> Option<SecondRead> {
        let read = self.running.take()?;
        self.delay = Duration::ZERO;
        if !has_won {
            self.not_before = now + PAUSE;
        }
        Some(read)
    }

    /// Notes that a peer has lost, and returns whether it has just lost before.
    pub(crate) fn has_relapsed(&mut self, peer: Peer, now: Time) -> bool {
        self.last_loser.replace((peer, now)).is_some_and(|(last, at)| last == peer && now.since(at) < RELAPSE)
    }
}
