//! Objects that their registry sends undivided: whoever asks it for a part is sent all of it.
//!
//! Read by the home of each group they would leave the registry once for each of these. So one node takes them, the *keeper*, who is the
//! home of the first group. Another home finds out when it reads: it lets go of the answer, and asks the keeper for its groups as members
//! ask it for them. By that the keeper knows what it is dealing with, since the first home of a group asks nobody else for it. Nobody
//! needs to be told, and members who know nothing of all this ask the homes as ever.
//!
//! The last bytes come when all others have, so patience with those who promise is longer here.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Scheduler;
use super::blob::Backoff;
use super::grid::{Mask, Object};
use super::port::OutgoingId;
use super::protocol::{Origin, RequestMode};
use super::read::registry;
use super::source::HomeLookup;
use super::time::Time;
use super::view::Peer;

/// How long a registry is expected to do as it did.
const EXPECTED: Duration = Duration::from_secs(600);
/// How many times as long as elsewhere one waits for who only promises.
pub(super) const PATIENCE: u32 = 60;

/// Registries that sent something undivided, and until when that is expected of them.
#[derive(Debug, Default)]
pub(super) struct Undivided(BTreeMap<String, Time>);

impl Undivided {
    /// Notes that a registry did not divide what it sent.
    pub(super) fn note(&mut self, origin: &Origin, now: Time) {
        self.0.retain(|_, until| *until > now);
        self.0.insert(registry(origin).to_owned(), now + EXPECTED);
    }

    fn has(&self, origin: &Origin, now: Time) -> bool {
        self.0.get(registry(origin)).is_some_and(|until| *until > now)
    }
}

impl Scheduler {
    /// Whether an object probably comes undivided. A registry that does not say how long it is mostly passes on what it gets from
    /// elsewhere: until the size is known the object counts as such.
    pub(super) fn is_undivided(&self, object: Object) -> bool {
        let now = self.now;
        self.blobs.get(&object).is_some_and(|blob| {
            blob.undivided.is_some_and(|until| until > now)
                || self.undivided.has(&blob.origin, now)
                || (blob.is_unsized && blob.known_size().is_none())
        })
    }

    /// Whether pieces of an object are long in coming for no other reason than that it comes undivided. Where somebody says that the
    /// registry is in trouble, it may be in trouble for that one alone.
    pub(super) fn is_long_in_coming(&self, object: Object) -> bool {
        let troubled = |origin| self.register.troubled(origin, 1, self.now);
        self.is_undivided(object) && self.blobs.get(&object).is_none_or(|blob| !troubled(&blob.origin))
    }

    /// Returns who takes an object that comes undivided; none if that is us.
    fn keeper(&self, object: Object) -> Option<Peer> {
        // Not those that are remembered: by these we see which homes are new, and were told nothing yet.
        let homes = self.view.homes(&self.me, &object, 0).all;
        homes.into_iter().find(|peer| *peer == self.me || self.usable(peer)).filter(|peer| *peer != self.me)
    }

    /// Whether it is this node that takes an object if it comes undivided.
    pub(super) fn is_keeper(&self, object: Object) -> bool {
        self.keeper(object).is_none()
    }

    /// Whether this node is to take an object if it comes undivided: it is the keeper, and no member that has it is known.
    pub fn takes_undivided(&self, object: Object) -> bool {
        !self.is_held(object) && self.is_keeper(object)
    }

    /// Whether a member is known that has an object that comes undivided, or is getting it: it begins with the first piece.
    pub(super) fn is_held(&self, object: Object) -> bool {
        self.blobs.get(&object).is_some_and(|blob| {
            let known = blob.known.iter().filter(|(_, known)| known.have.has(0)).map(|(peer, _)| peer);
            let listed = blob.ledgers.get(&0).into_iter().flat_map(|ledger| ledger.holders(Mask::of(0)));
            known.chain(listed.map(|(peer, _)| peer)).any(|peer| self.usable(peer))
        })
    }

    /// The registry began to send us all of an object: what we lack of it comes from there.
    pub(super) fn keeps(&mut self, object: Object) {
        let until = self.now + EXPECTED;
        self.blob(object).kept = Some(until);
        self.take_over(object);
    }

    /// Whether all of an object comes to us, or came lately.
    pub(super) fn is_kept(&self, object: Object) -> bool {
        self.blobs.get(&object).and_then(|blob| blob.kept).is_some_and(|until| until > self.now)
    }

    /// Returns whom we, who are the home of a piece, ask for it all the same.
    pub(super) fn above_home(&self, object: Object, piece: u32) -> HomeLookup {
        let Some(keeper) = self.keeper(object) else { return HomeLookup::Us };
        let Some(fetch) = self.blobs.get(&object).and_then(|blob| blob.fetches.get(&piece)) else {
            return HomeLookup::Nobody;
        };
        match fetch.tried.get(&keeper).filter(|vain| vain.until > self.now) {
            Some(vain) => HomeLookup::Busy(vain.until),
            None if self.fresh(fetch, &keeper) => HomeLookup::Home(keeper),
            None => HomeLookup::Nobody,
        }
    }

    /// Whether the home of a group asks us for it as the keeper.
    pub(super) fn is_asked_as_keeper(&mut self, from: Peer, object: Object, group: u32) -> bool {
        group > 0 && self.homes(object, group).all.first() == Some(&from) && self.is_keeper(object)
    }

    /// From now on we read all of an object: those whom we asked for parts would ask us.
    pub(super) fn take_over(&mut self, object: Object) {
        let until = self.now + EXPECTED;
        if self.blob(object).undivided.replace(until).is_some_and(|before| before > self.now) {
            return;
        }
        let as_home = |mode| matches!(mode, RequestMode::Home | RequestMode::NoReferral);
        let asked = self.asked.iter().filter(|(_, asked)| asked.object == object && as_home(asked.mode));
        let asked: Vec<OutgoingId> = asked.filter(|(_, asked)| asked.flowing.is_none()).map(|(at, _)| *at).collect();
        for outgoing in asked {
            self.leave(outgoing, Backoff { until: self.now, skip: false });
        }
    }
}
