//! Tracks how much longer than necessary each peer has made this node wait, and which peers are passed over (not asked)
//! for that.
//!
//! Waiting for a peer adds to its *debt*, and its bytes pay that off. The debt outlives requests and blobs, so many
//! short delays count like a long one. Keepalives and other messages do not lower it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::time::Time;
use crate::view::Peer;

/// A peer that is found slow for the first time is not asked for this long.
const FIRST_BACKOFF: Duration = Duration::from_secs(10);
/// This shorter time replaces `FIRST_BACKOFF` in a bulk transfer. There, avoiding a holder for longer after one pause
/// of its disk would make this node read gigabytes from the registry instead.
const FIRST_BULK_BACKOFF: Duration = Duration::from_secs(2);
/// Each time that a peer is late again, it is passed over for twice as long, up to this limit.
const MAX_BACKOFF: Duration = Duration::from_secs(160);
/// A peer's backoff is remembered for this long after it ends. If the peer is slow again later than that, its backoff
/// is not doubled but starts anew.
const MEMORY: Duration = Duration::from_secs(300);
/// This shorter time replaces `MEMORY` in a bulk transfer. Such a transfer lasts so long that even a healthy peer
/// pauses several times, and those pauses should not keep doubling its backoff.
const BULK_MEMORY: Duration = Duration::from_secs(10);
/// While a peer is not waited for, its debt falls this many times more slowly than it rises.
const DECAY: u32 = 4;
const PING_INTERVAL: Duration = Duration::from_millis(500);
/// The weights of a long and a short pause. Two long or three short pauses add up to a stutter, for which a peer is
/// passed over.
const LONG_PAUSE: u32 = 3;
const SHORT_PAUSE: u32 = 2;
/// A pause is a time in which an awaited peer sends nothing. The weights of its pauses add up only if each comes within
/// this time of the last.
const STUTTER: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy)]
struct Backoff {
    until: Time,
    length: Duration,
    is_recalled: bool,
}

#[derive(Debug, Clone, Copy)]
struct Pause {
    began: Time,
    noticed: Time,
    weight: u32,
    /// The total weight of the peer's earlier pauses that came in a row with this one, each within `STUTTER` of the
    /// next.
    earlier: u32,
}

#[derive(Debug, Default)]
pub(crate) struct Lateness {
    debts: BTreeMap<Peer, Duration>,
    backoffs: BTreeMap<Peer, Backoff>,
    pauses: BTreeMap<Peer, Pause>,
    pings: BTreeMap<Peer, Time>,
}

impl Lateness {
    /// Adds `time` to the debt of the awaited peers, and lets the debt of all others decay.
    pub(crate) fn advance(&mut self, awaited: &BTreeSet<Peer>, time: Duration) {
        self.debts.retain(|peer, debt| {
            if !awaited.contains(peer) {
                *debt = debt.saturating_sub(time / DECAY);
            }
            !debt.is_zero()
        });
        self.charge(awaited, time);
    }

    /// Adds `time` to the debt of these peers.
    pub(crate) fn charge(&mut self, peers: &BTreeSet<Peer>, time: Duration) {
        for peer in peers {
            *self.debts.entry(*peer).or_default() += time;
        }
    }

    pub(crate) fn debt(&self, peer: &Peer) -> Duration {
        self.debts.get(peer).copied().unwrap_or_default()
    }

    /// Counts the peers with at least this debt.
    pub(crate) fn debtors(&self, least: Duration) -> usize {
        self.debts.values().filter(|debt| **debt >= least).count()
    }

    /// Records a ping to a peer and returns true, unless the last one was sent too recently.
    pub(crate) fn reserve_ping(&mut self, peer: Peer, now: Time) -> bool {
        self.pings.retain(|_, sent| now.since(*sent) < PING_INTERVAL);
        *self.pings.entry(peer).or_insert(now) == now
    }

    pub(crate) fn credit(&mut self, peer: Peer, time: Duration) {
        self.debts
            .entry(peer)
            .and_modify(|debt| *debt = debt.saturating_sub(time));
    }

    /// Records that a peer has been silent since `began`.
    ///
    /// A long pause clears the peer's debt, because the timeout for silence deals with that wait, and it should not be
    /// penalized twice.
    pub(crate) fn note_pause(&mut self, peer: Peer, began: Time, is_long: bool, now: Time) {
        self.pauses.retain(|_, pause| now.since(pause.noticed) < STUTTER);
        if is_long {
            self.debts.remove(&peer);
        }
        let earlier = match self.pauses.get(&peer) {
            Some(same) if same.began == began => same.earlier,
            Some(last) => last.earlier.saturating_add(last.weight),
            None => 0,
        };
        let weight = if is_long { LONG_PAUSE } else { SHORT_PAUSE };
        let pause = Pause {
            began,
            noticed: now,
            weight,
            earlier,
        };
        self.pauses.insert(peer, pause);
    }

    /// Whether a peer has paused so often in a row (two long or three short pauses) that it is to be passed over.
    pub(crate) fn stutters(&self, peer: &Peer) -> bool {
        self.pauses
            .get(peer)
            .is_some_and(|pause| pause.earlier.saturating_add(pause.weight) >= 2 * LONG_PAUSE)
    }

    pub(crate) fn pass_over(&mut self, peer: Peer, is_bulk: bool, now: Time) {
        let first = if is_bulk { FIRST_BULK_BACKOFF } else { FIRST_BACKOFF };
        let last = self
            .backoffs
            .get(&peer)
            .filter(|_| !is_bulk || self.was_just_passed_over(&peer, now));
        let length = last.map_or(first, |last| (last.length * 2).clamp(first, MAX_BACKOFF));
        let backoff = Backoff {
            until: now + length,
            length,
            is_recalled: false,
        };
        self.backoffs.insert(peer, backoff);
        self.debts.remove(&peer);
    }

    pub(crate) fn is_passed_over(&self, peer: &Peer, now: Time) -> bool {
        self.backoffs
            .get(peer)
            .is_some_and(|backoff| backoff.until > now && !backoff.is_recalled)
    }

    /// Whether a peer is passed over, or was until less than `BULK_MEMORY` ago.
    pub(crate) fn was_just_passed_over(&self, peer: &Peer, now: Time) -> bool {
        self.backoffs
            .get(peer)
            .is_some_and(|backoff| now.since(backoff.until) < BULK_MEMORY)
    }

    pub(crate) fn passed_over(&self, now: Time) -> usize {
        self.backoffs
            .keys()
            .filter(|peer| self.is_passed_over(peer, now))
            .count()
    }

    /// Lets all peers that are passed over be asked again for `FIRST_BACKOFF`, however slow they are.
    ///
    /// The scheduler calls this when the registry cannot replace them, because a slow holder is better than none.
    pub(crate) fn recall(&mut self, now: Time) {
        for backoff in self.backoffs.values_mut().filter(|backoff| backoff.until > now) {
            backoff.is_recalled = true;
            backoff.until = now + FIRST_BACKOFF;
        }
    }

    pub(crate) fn is_recalled(&self, peer: &Peer, now: Time) -> bool {
        self.backoffs
            .get(peer)
            .is_some_and(|backoff| backoff.until > now && backoff.is_recalled)
    }

    pub(super) fn forget(&mut self, peer: &Peer) {
        self.debts.remove(peer);
        self.backoffs.remove(peer);
    }

    pub(super) fn clean_up(&mut self, now: Time) {
        self.backoffs.retain(|_, backoff| now.since(backoff.until) < MEMORY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bulk_transfer_returns_to_a_peer_sooner() {
        let mut lateness = Lateness::default();
        let peer = Peer([1; 32]);
        let mut now = Time(0);
        for (is_bulk, healthy, seconds) in [
            (true, 0, 2),
            (true, 1, 4),
            (false, 30, 10),
            (true, 0, 20),
            (true, 30, 2),
        ] {
            now = now + Duration::from_secs(healthy);
            lateness.pass_over(peer, is_bulk, now);
            now = now + Duration::from_secs(seconds);
            assert!(
                lateness.is_passed_over(&peer, now - Duration::from_millis(1)) && !lateness.is_passed_over(&peer, now)
            );
        }
    }
}
