//! Which local caller may have which object.
//!
//! The registry says so, once per caller, place and object; what it said is fresh for some minutes, or longer where nobody
//! had to show a token. While the registry cannot be asked, what it once said lives on for an hour. Pieces are
//! fetched beside the question, but no byte is given to a caller before the answer. A read with the caller's own token is
//! such a question: its first byte says yes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::grid::Object;
use super::port::{Caller, ReaderId, Verdict};
use super::protocol::Origin;
use super::time::Time;

/// A caller, an object, and where it is read.
type Key = (Caller, Object, Origin);

#[derive(Debug, Clone, Copy)]
struct Grant {
    fresh: Time,
    end: Time,
}

/// Grants beyond it are forgotten, the oldest half at once; each costs a question then.
const MOST: usize = 65_536;

/// What registries said.
#[derive(Debug, Default)]
pub(crate) struct Grants {
    given: BTreeMap<Key, Grant>,
    asked: BTreeMap<Key, BTreeSet<ReaderId>>,
    /// Of these, questions that are put off: a member will probably say that anybody may.
    later: BTreeSet<Key>,
    /// Places where anybody may have something, as the registry or members said, and until when that counts.
    public: BTreeMap<Origin, Time>,
}

/// What is to be done for a reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Known {
    /// It may.
    Granted,
    /// The registry is to be asked.
    PieceRequest,
    /// It is being asked.
    Asked,
}

impl Grants {
    /// Tells whether a reader may have an object; remembers that it waits if that is not known.
    pub(crate) fn want(&mut self, want: ReaderId, caller: Caller, object: Object, origin: &Origin, now: Time) -> Known {
        if self.fresh(caller, object, origin, now) {
            return Known::Granted;
        }
        let waiting = self.asked.entry((caller, object, origin.clone())).or_default();
        let first = waiting.is_empty();
        waiting.insert(want);
        if first { Known::PieceRequest } else { Known::Asked }
    }

    pub(crate) fn fresh(&self, caller: Caller, object: Object, origin: &Origin, now: Time) -> bool {
        let good = |caller| self.given.get(&(caller, object, origin.clone())).is_some_and(|grant| grant.fresh > now);
        good(caller) || good(None)
    }

    /// Whether the registry may be read with the caller's token: it was accepted, or it is being found out, which reading
    /// does as well.
    pub(crate) fn reads(&self, caller: Caller, object: Object, origin: &Origin, now: Time) -> bool {
        let key = (caller, object, origin.clone());
        caller.is_some() && (self.given.get(&key).is_some_and(|grant| grant.end > now) || self.asked.contains_key(&key))
    }

    /// Takes the registry's answer; returns the readers that waited for it, and whether they may.
    pub(crate) fn checked(
        &mut self,
        caller: Caller,
        object: Object,
        origin: &Origin,
        verdict: Verdict,
        now: Time,
        (fresh, public, grace): (Duration, Duration, Duration),
    ) -> (BTreeSet<ReaderId>, bool) {
        let key = (caller, object, origin.clone());
        let mut waiting = self.asked.remove(&key).unwrap_or_default();
        if caller.is_none() && verdict == Verdict::Granted {
            // Everybody may, then.
            self.asked.retain(|(_, other, place), others| {
                let same = *other == object && place == origin;
                if same {
                    waiting.append(others);
                }
                !same
            });
        }
        let may = match verdict {
            Verdict::Granted => {
                if self.given.len() >= MOST {
                    let mut ends: Vec<Time> = self.given.values().map(|grant| grant.end).collect();
                    let middle = ends.len() / 2;
                    let median = *ends.select_nth_unstable(middle).1;
                    self.given.retain(|_, grant| grant.end > median);
                }
                let fresh = now + if caller.is_none() { public } else { fresh };
                self.given.insert(key, Grant { fresh, end: fresh + grace });
                true
            }
            Verdict::Denied => {
                self.given.remove(&key);
                false
            }
            Verdict::Unknown => {
                let old =
                    |caller| self.given.get(&(caller, object, origin.clone())).is_some_and(|grant| grant.end > now);
                old(caller) || old(None)
            }
        };
        (waiting, may)
    }

    /// Whether anybody waits to be let in to an object.
    pub(crate) fn waits(&self, object: Object, origin: &Origin) -> bool {
        self.asked.keys().any(|(_, other, place)| *other == object && place == origin)
    }

    /// Whether a reader waits to be let in.
    pub(crate) fn asks(&self, want: ReaderId) -> bool {
        self.asked.values().any(|waiting| waiting.contains(&want))
    }

    /// Notes that there is something at a place that anybody may have.
    pub(crate) fn public(&mut self, origin: &Origin, until: Time, now: Time) {
        self.public.retain(|_, until| *until > now);
        self.public.insert(origin.clone(), until);
    }

    /// Whether nobody needs a token for an object, or did for others at that place.
    pub(crate) fn is_free(&self, object: Object, origin: &Origin, now: Time) -> bool {
        self.fresh(None, object, origin, now) || self.public.get(origin).is_some_and(|until| *until > now)
    }

    /// Puts the question for a right off, if members will probably answer it.
    pub(crate) fn put_off(&mut self, caller: Caller, object: Object, origin: &Origin, now: Time) -> bool {
        let public = self.public.get(origin).is_some_and(|until| *until > now);
        if public {
            self.later.insert((caller, object, origin.clone()));
        }
        public
    }

    /// Returns the questions for an object that were put off in vain.
    pub(crate) fn overdue(&mut self, object: Object) -> Vec<(Caller, Origin)> {
        if self.later.is_empty() {
            return Vec::new();
        }
        let all = std::mem::take(&mut self.later).into_iter();
        let (overdue, later): (BTreeSet<Key>, _) = all.partition(|(_, other, _)| *other == object);
        self.later = later;
        let open = overdue.into_iter().filter(|key| self.asked.contains_key(key));
        open.map(|(caller, _, origin)| (caller, origin)).collect()
    }

    /// Puts no more questions off where one for this object is open, until a member says again that anybody may have something there.
    pub(crate) fn unsaid(&mut self, object: Object) {
        let open = |key: &&Key| key.1 == object && self.asked.contains_key(*key);
        let places: BTreeSet<&Origin> = self.later.iter().filter(open).map(|(_, _, place)| place).collect();
        self.public.retain(|place, _| !places.contains(place));
    }

    /// Forgets that everybody may have an object.
    pub(crate) fn revoke(&mut self, object: Object) {
        self.given.retain(|(caller, other, _), _| caller.is_some() || *other != object);
    }

    /// Forgets a reader that is gone.
    pub(crate) fn unwant(&mut self, want: ReaderId) {
        self.asked.retain(|_, waiting| !waiting.remove(&want) || !waiting.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use nydus_rafs::Digest;

    use super::*;

    const TERMS: (Duration, Duration, Duration) =
        (Duration::from_secs(300), Duration::from_secs(3600), Duration::from_secs(3600));
    const THING: Object = Object(Digest([7; 32]));
    const OTHER: Object = Object(Digest([8; 32]));

    fn at(seconds: u64) -> Time {
        Time(seconds * 1_000_000)
    }

    #[test]
    fn a_grant_is_for_one_caller_one_place_and_one_object() {
        let mut grants = Grants::default();
        let (place, elsewhere): (Origin, Origin) = ("r/x".into(), "r/y".into());
        let (ann, bob) = (Some([1; 32]), Some([2; 32]));
        assert_eq!(grants.want(ReaderId(1), ann, THING, &place, at(0)), Known::PieceRequest);
        assert_eq!(grants.want(ReaderId(2), ann, THING, &place, at(0)), Known::Asked);
        let (waited, may) = grants.checked(ann, THING, &place, Verdict::Granted, at(0), TERMS);
        assert!(may && waited == BTreeSet::from([ReaderId(1), ReaderId(2)]));
        assert_eq!(grants.want(ReaderId(3), ann, THING, &place, at(299)), Known::Granted);
        for (caller, object, origin) in
            [(bob, THING, &place), (None, THING, &place), (ann, OTHER, &place), (ann, THING, &elsewhere)]
        {
            assert_ne!(grants.want(ReaderId(4), caller, object, origin, at(1)), Known::Granted);
        }
        assert_eq!(grants.want(ReaderId(5), ann, THING, &place, at(301)), Known::PieceRequest);
    }

    #[test]
    fn silence_keeps_what_was_granted_and_a_no_ends_it() {
        let mut grants = Grants::default();
        let place: Origin = "r/x".into();
        let (ann, bob) = (Some([1; 32]), Some([2; 32]));
        grants.checked(ann, THING, &place, Verdict::Granted, at(0), TERMS);
        assert!(grants.checked(ann, THING, &place, Verdict::Unknown, at(3899), TERMS).1);
        assert!(!grants.checked(ann, THING, &place, Verdict::Unknown, at(3901), TERMS).1);
        assert!(!grants.checked(bob, THING, &place, Verdict::Unknown, at(1), TERMS).1);
        assert!(!grants.checked(ann, THING, &place, Verdict::Denied, at(10), TERMS).1);
        assert!(!grants.checked(ann, THING, &place, Verdict::Unknown, at(11), TERMS).1);
    }

    #[test]
    fn what_nobody_needs_a_token_for_is_for_everybody() {
        let mut grants = Grants::default();
        let place: Origin = "r/x".into();
        grants.checked(None, THING, &place, Verdict::Granted, at(0), TERMS);
        assert_eq!(grants.want(ReaderId(1), Some([1; 32]), THING, &place, at(3599)), Known::Granted);
        assert!(!grants.reads(None, THING, &place, at(1)), "there is no token to read with");
    }

    #[test]
    fn a_token_is_read_with_until_the_registry_refuses_it() {
        let mut grants = Grants::default();
        let (place, elsewhere): (Origin, Origin) = ("r/x".into(), "q/x".into());
        let ann = Some([1; 32]);
        assert!(!grants.reads(ann, THING, &place, at(0)));
        grants.want(ReaderId(1), ann, THING, &place, at(0));
        assert!(grants.reads(ann, THING, &place, at(0)), "to read is to ask");
        assert!(!grants.reads(ann, THING, &elsewhere, at(0)), "a token is for one place");
        grants.checked(ann, THING, &place, Verdict::Denied, at(0), TERMS);
        assert!(!grants.reads(ann, THING, &place, at(0)));
    }

    #[test]
    fn memory_is_bounded() {
        let mut grants = Grants::default();
        for number in 0..MOST as u64 + 10 {
            let mut caller = [0; 32];
            caller[..8].copy_from_slice(&number.to_le_bytes());
            grants.checked(Some(caller), THING, &"r/x".into(), Verdict::Granted, Time(number), TERMS);
        }
        assert!(grants.given.len() <= MOST && grants.given.len() > MOST / 4);
    }
}
