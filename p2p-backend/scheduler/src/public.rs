//! What anybody may read: whoever read it without a credential says so, and the registry need not be asked by every node.
//!
//! A member's word for that counts as much as its word for bytes: nothing where proof is asked for. It is said only to those who wait
//! for it, and brings the [size](super::size) of the object. Where something is known to be public, the next question to the registry of
//! that place is put off until somebody speaks: beside the read it would only stand in its way.

use std::time::Duration;

use super::config::Trust;
use super::grid::Object;
use super::port::{Caller, Command, IncomingId, OutgoingId, Verdict};
use super::protocol::{Frame, Origin, RequestMode};
use super::size::Told;
use super::time::Time;
use super::{Scheduler, Timer};

/// A reader waits no longer for a member's word, however patient this node is with members.
const UNSAID: Duration = Duration::from_secs(1);

/// That an object was read without a credential.
#[derive(Debug)]
pub(super) struct Public {
    origin: Origin,
    until: Time,
}

impl Scheduler {
    /// The registry gave us an object without a credential that only we have.
    pub(super) fn found_public(&mut self, caller: Caller, object: Object, origin: &Origin) {
        let until = self.now + self.config.public;
        if caller.is_none()
            && !self.config.lends(origin)
            && let Some(blob) = self.blobs.get_mut(&object)
        {
            blob.public = Some(Public { origin: origin.clone(), until });
            self.grants.public(origin, until, self.now);
        }
    }

    /// Whether anybody may probably read an object: it, or something else at that place, was read without a credential.
    pub(super) fn is_free(&self, object: Object) -> bool {
        self.blobs.get(&object).is_some_and(|blob| self.grants.is_free(object, &blob.origin, self.now))
    }

    /// Tells an asker who waits for it that anybody may have the object, if we found that out ourselves.
    pub(super) fn tell_public(&mut self, incoming: IncomingId) {
        let Some(serving) = self.counter.serving.get_mut(&incoming) else { return };
        let Some(blob) = self.blobs.get(&serving.object) else { return };
        let (Some(size), Some(public), None) = (blob.size, &blob.public, blob.told) else { return };
        if serving.unauthorized.as_ref() == Some(&public.origin) && public.until > self.now {
            let lasts = u32::try_from(public.until.since(self.now).as_secs()).unwrap_or(u32::MAX);
            serving.unauthorized = None;
            self.out.push(Command::Answer { incoming, frame: Frame::Public { size, lasts } });
        }
    }

    /// Returns where somebody here waits to be let in to an object, if a member's word would do.
    pub(super) fn unauthorized(&self, object: Object, origin: &Origin, mode: RequestMode) -> Option<Origin> {
        let counts = self.config.trust == Trust::Members && mode != RequestMode::CachedOnly;
        (counts && self.grants.waits(object, origin)).then(|| origin.clone())
    }

    /// A member says that anybody may have an object of this size.
    pub(super) fn told_public(&mut self, outgoing: OutgoingId, size: u64, lasts: Duration) {
        let Some(asked) = self.asked.get_mut(&outgoing) else { return };
        let (object, by) = (asked.object, asked.to);
        // What was not asked for is no answer.
        let Some(origin) = asked.unauthorized.take() else { return };
        let Some(blob) = self.blobs.get_mut(&object) else { return };
        match blob.known_size() {
            // Two say different things, and only the registry knows who is right.
            Some(known) if known != size => {
                self.doubt_told(object);
                return self.unsaid(object);
            }
            Some(_) => {}
            None => {
                self.take_word(object, Told::new(Some(by), size));
            }
        }
        let public = lasts.min(self.config.public);
        self.grants.public(&origin, self.now + public, self.now);
        let terms = (self.config.grant, public, self.config.grace);
        let (waiting, _) = self.grants.checked(None, object, &origin, Verdict::Granted, self.now, terms);
        self.out.extend(waiting.into_iter().map(|want| Command::Grant { want }));
    }

    /// Whether a question to the registry can wait: a member is asked for pieces anyway, and will probably say it.
    pub(super) fn put_off(&mut self, caller: Caller, object: Object, origin: &Origin, asks: bool) -> bool {
        let waits =
            asks && self.config.trust == Trust::Members && self.grants.put_off(caller, object, origin, self.now);
        if waits {
            self.timer(self.now + self.config.peer_timeout.min(UNSAID), Timer::Unsaid(object));
        }
        waits
    }

    /// Nobody said whether anybody may have an object: the registry is asked at last.
    pub(super) fn ask_at_last(&mut self, object: Object) {
        for (caller, origin) in self.grants.overdue(object) {
            self.out.push(Command::Check { caller, object, origin });
        }
    }

    /// Who would have said that anybody may have an object did not: nor will it of what else is at that place.
    pub(super) fn unsaid(&mut self, object: Object) {
        self.grants.unsaid(object);
        self.ask_at_last(object);
    }
}
