//! The clock times this node's peers, and decides which are clearly slower than what this node could do without them.
//!
//! A peer that has a piece is timed by its bytes. A peer that waits for the piece itself may be held up by the
//! registry, which would hold up any other node too. Such a peer is timed by its answers to pings, and by a second read
//! (`second_read`).

use std::collections::BTreeSet;
use std::time::Duration;

use crate::context::{Context, Timer};
use crate::grid::PIECE;
use crate::peers::Peers;
use crate::rules::Rule;
use crate::time::Time;
use crate::view::Peer;

/// The clock looks at the open requests at this interval.
pub(crate) const TICK: Duration = Duration::from_millis(25);
/// Time in which arriving bytes fill this node's link is not added to a peer's debt. This is the most that is left out
/// per tick.
///
/// It is less than a tick, so that a late peer still gains debt, and is noticed, on a full link.
const MAX_BUSY: Duration = Duration::from_millis(19);
/// A healthy peer divides its link among up to this many receivers, so its pieces may take this many times the pace
/// without adding debt.
const RECEIVERS: u32 = 8;
/// The first source of a node must deliver a piece in this time (10 Mbit/s), because there is no other source to
/// compare it with.
const UNCOMPARED_PIECE: Duration = Duration::from_millis(800);
/// The delay of a tick counts into `Clock::lag` only up to this time. A longer delay is an outage, which says nothing
/// about the next tick.
const MAX_LAG: Duration = Duration::from_millis(250);
/// Each tick multiplies `Clock::lag` by this factor, which halves the lag within a second.
const LAG_DECAY: f64 = 0.98;
/// A handshake and the slow start of a connection take this many round trips, so a peer is allowed that much extra
/// time.
const ROUND_TRIPS: u32 = 8;
/// On a full link, a peer's answer may be queued behind this many pieces, so the peer is allowed their time on top of
/// its timeout.
const QUEUED_PIECES: u32 = 2;

#[derive(Debug, Default)]
pub(crate) struct Clock {
    next_tick: Option<Time>,
    last_tick: Time,
    /// The time for which arriving bytes have filled this node's link since the last tick.
    busy: Duration,
    /// The number of transfers that shared this node's link at the last tick.
    transfers: u32,
    /// The lowest value of `transfers` since the last sample of the pace.
    fewest_transfers: u32,
    round_trip: Duration,
    /// The longest recent delay of a tick. Whatever delays this process may delay its peers too.
    lag: Duration,
    /// The first two senders from which bytes have arrived, with this node's own ID for its reads. `can_compare`
    /// decides by them.
    sources: BTreeSet<Peer>,
}

/// The state of this node's open requests at one tick, which the scheduler collects for [`Clock::tick`].
#[derive(Debug)]
pub(crate) struct Observation<'p> {
    /// The peers that owe this node an answer or bytes.
    pub(crate) awaited: &'p BTreeSet<Peer>,
    /// Those of them whose first answer to a request is late.
    pub(crate) unanswered: &'p BTreeSet<Peer>,
    pub(crate) transfers: u32,
    pub(crate) round_trip: Duration,
}

/// A peer that owes this node an answer or bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AwaitedPeer {
    pub(crate) peer: Peer,
    /// When the oldest open request was sent to the peer.
    pub(crate) asked: Time,
    /// Whether this node has no request to another peer, and no read of the registry.
    pub(crate) is_only_source: bool,
    /// The debt that the peer may have beyond the usual limit.
    pub(crate) grace: Duration,
}

impl Clock {
    /// Plans the next tick, unless one is planned already. The clock ticks while a request to a peer is open, or while
    /// this node has a read open and passes over any peer.
    pub(crate) fn start(&mut self, cx: &mut Context, peers: &mut Peers) {
        if self.next_tick.is_none() {
            self.next_tick = Some(cx.now + TICK);
            peers.lateness.advance(&BTreeSet::new(), cx.now.since(self.last_tick));
            cx.set_timer(cx.now + TICK, Timer::Clock);
        }
    }

    /// Adds one tick to the debt of each awaited peer.
    pub(crate) fn tick(&mut self, cx: &Context, peers: &mut Peers, seen: &Observation<'_>) {
        // A late tick counts as one tick, because no peer is to blame for what has held up this node.
        // The time in which other transfers filled the link is not added to the debt either, because the full link may
        // have caused the wait.
        let busy = self.busy.min(MAX_BUSY);
        peers.lateness.advance(seen.awaited, TICK.saturating_sub(busy));
        // That is no excuse for a late answer, which needs no share of the link. The round trip already includes its
        // wait in the link's queue.
        peers.lateness.charge(seen.unanswered, busy);
        self.busy = self.busy.saturating_sub(TICK).min(cx.timing.pace());
        self.transfers = seen.transfers;
        self.fewest_transfers = self.fewest_transfers.min(seen.transfers);
        self.round_trip = seen.round_trip;
        self.last_tick = cx.now;
        let lag = cx.now.since(self.next_tick.take().unwrap_or(cx.now)).min(MAX_LAG);
        self.lag = lag.max(self.lag.mul_f64(LAG_DECAY));
    }

    /// Records that busy processors hold up each answer by `delay`. The patience grows by four times that, as the
    /// timeout for silence does.
    pub(crate) fn expect_delay(&mut self, delay: Duration) {
        self.lag = self.lag.max(delay / 2);
    }

    /// Records that `bytes` have arrived. For its own read, `source` is this node.
    pub(crate) fn note_bytes(&mut self, cx: &Context, peers: &Peers, source: Peer, bytes: u32) {
        if self.can_compare(cx, peers) {
            self.busy += cx.timing.pace() * bytes / PIECE as u32;
        } else if self.sources.len() < 2 {
            self.sources.insert(source);
        }
    }

    /// Lowers the debt of a peer that has sent `bytes`, by the time that they were allowed to take.
    pub(crate) fn credit(&self, cx: &Context, peers: &mut Peers, source: Peer, bytes: u32) {
        let allowance = self.allowance(cx, peers, source);
        peers.lateness.credit(source, allowance * bytes / PIECE as u32);
    }

    /// Returns how long a piece may take from `source` without adding debt.
    ///
    /// That is the time which a healthy peer would need if it also served many other receivers, and shared this node's
    /// link with other senders.
    fn allowance(&self, cx: &Context, peers: &Peers, source: Peer) -> Duration {
        let queue = peers.health.stated_backlog(&source).min(RECEIVERS);
        let shares = RECEIVERS + queue + 2 * self.transfers.saturating_sub(1);
        let mut in_crowd = cx.timing.pace() * shares;
        if !self.can_compare(cx, peers) {
            in_crowd = in_crowd.min(UNCOMPARED_PIECE);
        }
        in_crowd + self.round_trip * ROUND_TRIPS
    }

    /// Updates the pace, by which peers are judged, with the time that the last piece took.
    pub(crate) fn sample_pace(&mut self, cx: &mut Context, peers: &Peers, took: Duration, is_reading_registry: bool) {
        // The senders must have shared the whole sample. A fast one that joins a slow one completes the sample at once,
        // and has not caused its length.
        let was_shared = std::mem::replace(&mut self.fewest_transfers, self.transfers) > 1;
        // A very slow piece that no single peer can have caused shows that this node's own link has slowed down.
        // The old pace is then discarded, because every peer would seem slow by it.
        let has_general_cause = peers.lateness.passed_over(cx.now) > 0 || was_shared || is_reading_registry;
        if has_general_cause && took > cx.timing.pace() * RECEIVERS && Rule::PaceRestart.holds() {
            return cx.timing.restart_pace(took);
        }
        cx.timing.sample_pace(took);
    }

    /// Returns the debt (the accumulated waiting time) at which this node stops asking a peer for a while.
    pub(crate) fn patience(&self, cx: &Context) -> Duration {
        let measured = (self.round_trip + self.lag) * ROUND_TRIPS + cx.timing.pace() * QUEUED_PIECES;
        Rule::Clock.limit(cx.config.peer_timeout + measured)
    }

    /// Returns the part of a wait that this node's own delays and the network can explain. A late peer gets this much
    /// longer before it is raced.
    pub(crate) fn slack(&self) -> Duration {
        self.lag * ROUND_TRIPS + self.round_trip * 2
    }

    /// Whether the pace has been measured with more than one peer, or with the registry. Only then can it show that one
    /// peer is slow.
    pub(crate) fn can_compare(&self, cx: &Context, peers: &Peers) -> bool {
        cx.timing.is_measured() && (self.sources.len() > 1 || self.sources.contains(&peers.me))
    }

    /// Returns whether a peer is to be passed over, because of its debt or its repeated pauses. If the peer is silent
    /// now, that pause is recorded.
    pub(crate) fn judge(&self, cx: &Context, peers: &mut Peers, awaited: AwaitedPeer) -> bool {
        let peer = awaited.peer;
        let patience = self.patience(cx);
        let heard = peers.health.last_ran(&peer);
        let silence = cx.now.since(heard.max(awaited.asked));

        // The limits of a pause grow with `measured`, the part of the patience that is due to the network and to `lag`,
        // the lateness of this node's own timers.
        let timeout = cx.config.peer_timeout;
        let measured = patience.saturating_sub(timeout);
        let is_long_pause = silence >= timeout + measured / 2;
        let is_short_pause = silence >= timeout + measured / ROUND_TRIPS + self.lag * 2;
        if is_long_pause || is_short_pause {
            // Only repeated pauses get a peer passed over. A single pause is left to the timeout for silence, whose
            // penalty is milder: it ends as soon as the peer makes contact.
            peers.lateness.note_pause(peer, heard, is_long_pause, cx.now);
            return peers.lateness.stutters(&peer) && Rule::Stutter.holds();
        }

        // A peer that has been quiet for a keepalive interval may be starting a pause, so its debt is not judged yet.
        let may_be_pausing = cx.now.since(heard) >= cx.config.keepalive_interval;

        // Without a comparison, the pace is only a guess. A peer is judged by that guess only if no other transfer is
        // open that could correct it.
        let has_yardstick = self.can_compare(cx, peers) || awaited.is_only_source;
        // Peers that are late together probably have a common cause, so the debt that each may reach is multiplied by
        // their number.
        let late_peers = peers.lateness.debtors(patience / 2).max(1) as u32;
        !may_be_pausing && has_yardstick && peers.lateness.debt(&peer) >= patience * late_peers + awaited.grace
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn pace_restarts_only_if_several_senders_were_slow_throughout() {
        let fast = Duration::from_millis(100);
        let slow = Duration::from_secs(1);
        for (senders, pace) in [([2, 2], slow), ([1, 2], fast)] {
            let mut cx = Context::new(Config::default(), 0, Time(0));
            let mut peers = Peers::new(Peer([1; 32]), cx.now);
            let mut clock = Clock {
                transfers: 2,
                ..Clock::default()
            };
            clock.sample_pace(&mut cx, &peers, fast, false);
            for transfers in senders {
                let none = BTreeSet::new();
                let seen = Observation {
                    awaited: &none,
                    unanswered: &none,
                    transfers,
                    round_trip: Duration::ZERO,
                };
                clock.tick(&cx, &mut peers, &seen);
            }
            clock.sample_pace(&mut cx, &peers, slow, false);
            assert_eq!(cx.timing.pace(), pace, "{senders:?}");
        }
    }
}
