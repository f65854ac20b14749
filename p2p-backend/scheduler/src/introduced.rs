//! Members that others introduced before the view has them.
//!
//! Rumours of who has joined cannot keep up with hundreds that join in a second, and those who have just come would have
//! only the few old members to ask. So whoever names a young member says where it is, too. What is introduced and never
//! seen is forgotten. A name costs the one who makes it up nothing, but each costs us an ask that nobody answers: whoever
//! introduced some of whom nothing was ever heard is not believed any more, about them and about others. And as there may be many
//! who do so, nobody's introductions are believed while more of them lead nowhere than to somebody.

use std::collections::BTreeMap;
use std::time::Duration;

use super::time::Time;
use super::view::Peer;
use crate::rules::Rule;

/// One who was introduced.
#[derive(Debug, Clone, Copy)]
struct Entry {
    at: Time,
    by: Peer,
    /// It answered, or asked: there is such a member.
    met: bool,
}

/// Who was introduced, by whom, and who introduced those whom nobody can find.
#[derive(Debug, Default)]
pub(super) struct Introduced {
    entries: BTreeMap<Peer, Entry>,
    misled: BTreeMap<Peer, (u32, Time)>,
}

/// Introductions that are remembered; the oldest makes room.
const MOST: usize = 1024;
/// Of them, by one member: one that makes up names does not drive those out that others said.
const MOST_BY_ONE: usize = 128;
/// Until then the views have it, or there is no such member.
pub(super) const BELIEVED: Duration = Duration::from_secs(60);
/// Introductions to nobody for which a member is excused: who has just come may have gone again.
const EXCUSED: u32 = 2;
/// The same of all together: more than one member can lead astray before it is not believed.
const ALL_EXCUSED: u32 = 2 * EXCUSED;

impl Introduced {
    /// Notes an introduction.
    pub(super) fn note(&mut self, peer: Peer, by: Peer, now: Time) {
        if self.misleads(&by, now) || self.is_misled(now) {
            return;
        }
        if let Some(entry) = self.entries.get_mut(&peer) {
            entry.at = now;
            return;
        }
        let by_it = |entry: &Entry| entry.by == by;
        let crowd = self.entries.values().filter(|entry| by_it(entry)).count() >= MOST_BY_ONE;
        if crowd || self.entries.len() >= MOST {
            let those = self.entries.iter().filter(|(_, entry)| !crowd || by_it(entry));
            if let Some(oldest) = those.min_by_key(|(_, entry)| entry.at).map(|(peer, _)| *peer) {
                self.entries.remove(&oldest);
            }
        }
        self.entries.insert(peer, Entry { at: now, by, met: false });
    }

    /// Notes a sign of life.
    pub(super) fn met(&mut self, peer: &Peer) {
        if let Some(entry) = self.entries.get_mut(peer) {
            entry.met = true;
        }
    }

    /// Notes that a peer cannot be reached; returns those who are not believed to exist any more because of that.
    pub(super) fn missed(&mut self, peer: &Peer, now: Time) -> Vec<Peer> {
        let Some(Entry { by, .. }) = self.entries.get(peer).filter(|entry| !entry.met).copied() else {
            return Vec::new();
        };
        let before = self.misled.get(&by).filter(|(_, at)| now.since(*at) < BELIEVED).map_or(0, |(count, _)| *count);
        self.misled.insert(by, (before + 1, now));
        let (all, its) = (self.is_misled(now), self.misleads(&by, now));
        let goes = |other: &Peer, entry: &Entry| other == peer || (!entry.met && (all || (its && entry.by == by)));
        let gone: Vec<Peer> =
            self.entries.iter().filter(|(other, entry)| goes(other, entry)).map(|(peer, _)| *peer).collect();
        gone.iter().for_each(|peer| {
            self.entries.remove(peer);
        });
        gone
    }

    /// Whether a member introduced some whom nobody can find.
    fn misleads(&self, by: &Peer, now: Time) -> bool {
        self.misled
            .get(by)
            .is_some_and(|(count, at)| Rule::Introductions.holds() && *count > EXCUSED && now.since(*at) < BELIEVED)
    }

    /// Whether introductions, whoever made them, lead nowhere more often than to somebody.
    fn is_misled(&self, now: Time) -> bool {
        let lately = self.misled.values().filter(|(_, at)| now.since(*at) < BELIEVED);
        let nowhere: u32 = lately.map(|(count, _)| *count).sum();
        Rule::Introductions.holds()
            && nowhere > ALL_EXCUSED
            && nowhere as usize > self.entries.values().filter(|entry| entry.met).count()
    }

    /// Whether a peer was introduced lately.
    pub(super) fn has(&self, peer: &Peer, now: Time) -> bool {
        self.entries.get(peer).is_some_and(|entry| now.since(entry.at) < BELIEVED)
    }

    /// Whether a peer was introduced and has been heard of since.
    pub(super) fn has_met(&self, peer: &Peer) -> bool {
        self.entries.get(peer).is_some_and(|entry| entry.met)
    }

    /// Forgets those who are members now, and those who never became one.
    pub(super) fn tidy(&mut self, now: Time, member: impl Fn(&Peer) -> bool) {
        self.entries.retain(|peer, entry| now.since(entry.at) < BELIEVED && !member(peer));
        self.misled.retain(|_, (_, at)| now.since(*at) < BELIEVED);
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
    fn introductions_are_few_and_short() {
        let mut introduced = Introduced::default();
        let teller = |number: u64| peer(1_000_000 + number / 64);
        (0..MOST as u64 + 10).for_each(|number| introduced.note(peer(number), teller(number), at(number)));
        let last = MOST as u64 + 9;
        assert_eq!(introduced.entries.len(), MOST);
        assert!(introduced.has(&peer(last), at(last)) && !introduced.has(&peer(0), at(1)), "the oldest made room");
        assert!(!introduced.has(&peer(last), at(last + 60)));
        introduced.tidy(at(last), |other| *other == peer(last));
        assert!(!introduced.has(&peer(last), at(last)), "the view has it now");
        assert!(introduced.entries.len() < 60);
    }

    #[test]
    fn one_that_introduces_many_drives_out_only_its_own() {
        let mut introduced = Introduced::default();
        introduced.note(peer(0), BOB, at(0));
        (1..=4 * MOST as u64).for_each(|number| introduced.note(peer(number), ANN, at(1)));
        assert!(introduced.has(&peer(0), at(1)));
        assert_eq!(introduced.entries.len(), MOST_BY_ONE + 1);
    }

    #[test]
    fn whoever_introduces_those_whom_nobody_can_find_is_not_believed() {
        let mut introduced = Introduced::default();
        (0..10).for_each(|number| introduced.note(peer(number), ANN, at(0)));
        introduced.note(peer(20), BOB, at(0));
        introduced.met(&peer(9));
        assert_eq!(introduced.missed(&peer(0), at(1)), [peer(0)]);
        assert_eq!(introduced.missed(&peer(1), at(1)), [peer(1)]);
        assert!(introduced.missed(&peer(9), at(1)).is_empty(), "it was there, and may be gone now");
        assert_eq!(introduced.missed(&peer(2), at(1)).len(), 7, "that is too often: all of whom nothing was heard");
        assert!(introduced.has(&peer(9), at(1)) && introduced.has(&peer(20), at(1)));
        introduced.note(peer(30), ANN, at(2));
        assert!(!introduced.has(&peer(30), at(2)));
        introduced.note(peer(30), ANN, at(62));
        assert!(introduced.has(&peer(30), at(62)), "not for ever");
    }

    #[test]
    fn where_most_introductions_lead_nowhere_nobody_is_believed() {
        let teller = |number: u64| peer(1000 + number);
        let tell = |introduced: &mut Introduced| {
            (0..9).for_each(|number| introduced.note(peer(number), teller(number), at(0)));
        };
        let mut introduced = Introduced::default();
        tell(&mut introduced);
        introduced.met(&peer(8));
        (0..4).for_each(|number| assert_eq!(introduced.missed(&peer(number), at(1)), [peer(number)]));
        assert_eq!(introduced.missed(&peer(4), at(1)).len(), 4, "all of whom nothing was heard, whoever named them");
        assert!(introduced.has(&peer(8), at(1)));
        introduced.note(peer(20), BOB, at(2));
        assert!(!introduced.has(&peer(20), at(2)));
        // A crowd that joins has some who are gone again.
        let mut introduced = Introduced::default();
        tell(&mut introduced);
        (100..110).for_each(|number| {
            introduced.note(peer(number), BOB, at(0));
            introduced.met(&peer(number));
        });
        (0..8).for_each(|number| assert_eq!(introduced.missed(&peer(number), at(1)), [peer(number)]));
        assert!(introduced.has(&peer(8), at(1)));
    }
}
