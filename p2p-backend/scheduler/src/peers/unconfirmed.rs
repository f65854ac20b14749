//! Peers that another peer introduced before the view has them.
//!
//! The membership protocol cannot keep up with hundreds of joins per second, so a frame that names a recent member also
//! carries its address. An invented name costs this node a timeout. A peer that introduces unreachable peers is
//! therefore ignored, and so are all introductions while most of them fail.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::rules::Rule;
use crate::time::Time;
use crate::view::Peer;

/// The oldest introduction makes room.
const MAX_ENTRIES: usize = 1024;
/// Invented names of one peer do not evict the introductions of others.
const MAX_PER_INTRODUCER: usize = 128;
/// By then the view has the peer, or it does not exist.
pub(super) const LIFETIME: Duration = Duration::from_secs(60);
/// Failed introductions tolerated per peer, and twice as many in total: a new member may have left again.
const MAX_FAILED_INTRODUCTIONS: u32 = 2;

#[derive(Debug, Clone, Copy)]
struct Entry {
    at: Time,
    by: Peer,
    /// It has sent a request or a response.
    met: bool,
}

#[derive(Debug, Default)]
pub(crate) struct UnconfirmedPeers {
    entries: BTreeMap<Peer, Entry>,
    /// Failed introductions by introducer, with the time of the last.
    failures: BTreeMap<Peer, (u32, Time)>,
}

impl UnconfirmedPeers {
    pub(super) fn note(&mut self, peer: Peer, by: Peer, now: Time) {
        if self.ignores(&by, now) || self.ignores_all(now) {
            return;
        }
        if let Some(entry) = self.entries.get_mut(&peer) {
            entry.at = now;
            return;
        }
        let floods = self.entries.values().filter(|entry| entry.by == by).count() >= MAX_PER_INTRODUCER;
        if floods || self.entries.len() >= MAX_ENTRIES {
            let candidates = self.entries.iter().filter(|(_, entry)| !floods || entry.by == by);
            if let Some(oldest) = candidates.min_by_key(|(_, entry)| entry.at).map(|(peer, _)| *peer) {
                self.entries.remove(&oldest);
            }
        }
        let entry = Entry {
            at: now,
            by,
            met: false,
        };
        self.entries.insert(peer, entry);
    }

    pub(crate) fn met(&mut self, peer: &Peer) {
        self.entries.entry(*peer).and_modify(|entry| entry.met = true);
    }

    /// A peer is unreachable. Returns the introductions that are dropped for it.
    pub(crate) fn missed(&mut self, peer: &Peer, now: Time) -> Vec<Peer> {
        let Some(&Entry { by, met: false, .. }) = self.entries.get(peer) else {
            return Vec::new();
        };
        self.failures.insert(by, (self.failures_of(&by, now) + 1, now));
        let all = self.ignores_all(now);
        let its = self.ignores(&by, now);
        let mut dropped = Vec::new();
        self.entries.retain(|other, entry| {
            let drops = other == peer || (!entry.met && (all || (its && entry.by == by)));
            dropped.extend(drops.then_some(*other));
            !drops
        });
        dropped
    }

    fn failures_of(&self, by: &Peer, now: Time) -> u32 {
        self.failures
            .get(by)
            .filter(|(_, at)| now.since(*at) < LIFETIME)
            .map_or(0, |(count, _)| *count)
    }

    fn ignores(&self, by: &Peer, now: Time) -> bool {
        Rule::Introductions.holds() && self.failures_of(by, now) > MAX_FAILED_INTRODUCTIONS
    }

    fn ignores_all(&self, now: Time) -> bool {
        let failed: u32 = self.failures.keys().map(|by| self.failures_of(by, now)).sum();
        let met = || self.entries.values().filter(|entry| entry.met).count();
        Rule::Introductions.holds() && failed > 2 * MAX_FAILED_INTRODUCTIONS && failed as usize > met()
    }

    pub(super) fn has(&self, peer: &Peer, now: Time) -> bool {
        self.entries
            .get(peer)
            .is_some_and(|entry| now.since(entry.at) < LIFETIME)
    }

    pub(super) fn has_met(&self, peer: &Peer) -> bool {
        self.entries.get(peer).is_some_and(|entry| entry.met)
    }

    pub(super) fn clean_up(&mut self, now: Time, member: impl Fn(&Peer) -> bool) {
        self.entries
            .retain(|peer, entry| now.since(entry.at) < LIFETIME && !member(peer));
        self.failures.retain(|_, (_, at)| now.since(*at) < LIFETIME);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANN: Peer = Peer([0xaa; 32]);
    const BOB: Peer = Peer([0xbb; 32]);

    fn peer(number: u64) -> Peer {
        let mut name = [1; 32];
        name[..8].copy_from_slice(&number.to_le_bytes());
        Peer(name)
    }

    fn at(seconds: u64) -> Time {
        Time(seconds * 1_000_000)
    }

    #[test]
    fn introductions_are_bounded_and_expire() {
        let mut introduced = UnconfirmedPeers::default();
        let introducer = |number: u64| peer(1_000_000 + number / 64);
        (0..MAX_ENTRIES as u64 + 10).for_each(|number| introduced.note(peer(number), introducer(number), at(number)));
        let last = MAX_ENTRIES as u64 + 9;
        assert_eq!(introduced.entries.len(), MAX_ENTRIES);
        assert!(
            introduced.has(&peer(last), at(last)) && !introduced.has(&peer(0), at(1)),
            "the oldest made room"
        );
        assert!(!introduced.has(&peer(last), at(last + 60)));
        introduced.clean_up(at(last), |other| *other == peer(last));
        assert!(!introduced.has(&peer(last), at(last)), "the view has it now");
        assert!(introduced.entries.len() < 60);
    }

    #[test]
    fn flooding_introducer_evicts_own_entries() {
        let mut introduced = UnconfirmedPeers::default();
        introduced.note(peer(0), BOB, at(0));
        (1..=4 * MAX_ENTRIES as u64).for_each(|number| introduced.note(peer(number), ANN, at(1)));
        assert!(introduced.has(&peer(0), at(1)));
        assert_eq!(introduced.entries.len(), MAX_PER_INTRODUCER + 1);
    }

    #[test]
    fn introducer_of_unreachable_peers_is_ignored() {
        let mut introduced = UnconfirmedPeers::default();
        (0..10).for_each(|number| introduced.note(peer(number), ANN, at(0)));
        introduced.note(peer(20), BOB, at(0));
        introduced.met(&peer(9));
        assert_eq!(introduced.missed(&peer(0), at(1)), [peer(0)]);
        assert_eq!(introduced.missed(&peer(1), at(1)), [peer(1)]);
        assert!(
            introduced.missed(&peer(9), at(1)).is_empty(),
            "it was there, and may be gone now"
        );
        assert_eq!(
            introduced.missed(&peer(2), at(1)).len(),
            7,
            "too many failures drop all unconfirmed introductions"
        );
        assert!(introduced.has(&peer(9), at(1)) && introduced.has(&peer(20), at(1)));
        introduced.note(peer(30), ANN, at(2));
        assert!(!introduced.has(&peer(30), at(2)));
        introduced.note(peer(30), ANN, at(62));
        assert!(introduced.has(&peer(30), at(62)), "only for a limited time");
    }

    #[test]
    fn introductions_are_ignored_while_most_fail() {
        let introducer = |number: u64| peer(1000 + number);
        let introduce = |introduced: &mut UnconfirmedPeers| {
            (0..9).for_each(|number| introduced.note(peer(number), introducer(number), at(0)));
        };
        let mut introduced = UnconfirmedPeers::default();
        introduce(&mut introduced);
        introduced.met(&peer(8));
        (0..4).for_each(|number| assert_eq!(introduced.missed(&peer(number), at(1)), [peer(number)]));
        assert_eq!(
            introduced.missed(&peer(4), at(1)).len(),
            4,
            "every unconfirmed peer, of any introducer"
        );
        assert!(introduced.has(&peer(8), at(1)));
        introduced.note(peer(20), BOB, at(2));
        assert!(!introduced.has(&peer(20), at(2)));
        // In a mass join, some of the new members have left again.
        let mut introduced = UnconfirmedPeers::default();
        introduce(&mut introduced);
        (100..110).for_each(|number| {
            introduced.note(peer(number), BOB, at(0));
            introduced.met(&peer(number));
        });
        (0..8).for_each(|number| assert_eq!(introduced.missed(&peer(number), at(1)), [peer(number)]));
        assert!(introduced.has(&peer(8), at(1)));
    }
}
