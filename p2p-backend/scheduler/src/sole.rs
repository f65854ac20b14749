//! What only one node reads. It has nobody to share with, and so its homes do not stand in its way: they have it read the registry by
//! itself, the bytes come without a way through them, and they send to it whoever wants the same later.
//!
//! After they said so of a repository for a while it does not wait for their word, and reads while it asks. By the time that a registry
//! answers a home has said whether somebody else has the piece, or wants it, and then the read is dropped.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Scheduler;
use super::blob::Via;
use super::grid::{GROUP, Mask, Object};
use super::port::{Command, Credential, IncomingId, OutgoingId};
use super::protocol::{Frame, Origin, RequestMode, Urgency};
use super::time::Time;
use super::view::Peer;
use crate::rules::Rule;

/// After so long a time in which homes said nothing else they are not waited for. In a crowd they say something else sooner.
const SURE: Duration = Duration::from_millis(500);
/// What was said or done longer ago counts no more.
const LATELY: Duration = Duration::from_secs(2);

/// Where homes say nothing but that nobody else reads what is read here: when they first did, and last.
#[derive(Debug, Default)]
pub(super) struct SoleReaderTracker(BTreeMap<Origin, (Time, Time)>);

impl SoleReaderTracker {
    fn said(&mut self, origin: &Origin, now: Time) {
        self.0.retain(|_, (_, last)| now.since(*last) < LATELY);
        self.0.entry(origin.clone()).or_insert((now, now)).1 = now;
    }

    fn is_sure(&self, origin: &Origin, now: Time) -> bool {
        self.0.get(origin).is_some_and(|(first, last)| now.since(*last) < LATELY && last.since(*first) >= SURE)
    }
}

impl Scheduler {
    /// Whether nobody but `reader` reads an object, or did lately, as far as is known. What others have of it is no matter: that is asked
    /// of them.
    fn is_sole(&self, reader: Peer, object: Object) -> bool {
        let lately = self.now - LATELY;
        let here = reader != self.me && self.wants.values().any(|wanted| wanted.object == object);
        !here && self.blobs.get(&object).is_none_or(|blob| blob.known.readers_since(lately).all(|peer| *peer == reader))
    }

    /// As their home, has an asker read by itself pieces that nobody else has or wants. Returns these.
    pub(super) fn leave_alone(&mut self, incoming: IncomingId, wanted: Mask) -> Mask {
        let Some(serving) = self.counter.serving.get(&incoming) else { return Mask::NONE };
        let (object, group, from) = (serving.object, serving.group, serving.from);
        let fit = serving.mode == RequestMode::Home
            && serving.urgency == Urgency::Demand
            && serving.can_read
            && self.is_free(object)
            && !self.is_undivided(object);
        // In a crowd, the one ahead of all others would have the only copies, and they stood in its line.
        let quiet = || {
            self.counter.serving.values().all(|other| other.from == from)
                && self.health.load(&from, self.counter.pace(), self.now) == 0
        };
        if !fit
            || wanted.is_empty()
            || !quiet()
            || !self.is_sole(from, object)
            || self.is_new_home(object, group * GROUP)
        {
            return Mask::NONE;
        }
        let Some(blob) = self.blobs.get(&object) else { return Mask::NONE };
        let others = wanted.pieces(group).any(|piece| blob.fetches.contains_key(&piece));
        // A registry that wants to rest hears from one home, and not from each reader.
        if others || self.register.rests(&blob.origin, true, self.now).is_some() {
            return Mask::NONE;
        }
        self.lease(object, group, wanted, from);
        self.out.push(Command::Answer { incoming, frame: Frame::Lease { mask: wanted } });
        wanted
    }

    /// A home said that nobody else reads an object.
    pub(super) fn left_alone(&mut self, object: Object) {
        if let Some(blob) = self.blobs.get(&object) {
            self.solitude.said(&blob.origin, self.now);
        }
    }

    /// Whether a piece that is somebody else's to fetch can be read without waiting for its home's word.
    pub(super) fn needs_no_word(&self, object: Object, piece: u32) -> bool {
        let Some(blob) = self.blobs.get(&object) else { return false };
        let Some(fetch) = blob.fetches.get(&piece) else { return false };
        (self.solitude.is_sure(&blob.origin, self.now) || !Rule::Company.holds())
            && fetch.urgency == Urgency::Demand
            && !fetch.duty
            && fetch.got == 0
            && fetch.sources.is_empty()
            && self.counter.backlog() == 0
            && (self.is_sole(self.me, object) || !Rule::Company.holds())
            && !self.is_undivided(object)
            && self.may_be_told(object, piece)
    }

    /// Reads a piece, and asks its home at the same time.
    pub(super) fn read_ahead(
        &mut self,
        object: Object,
        piece: u32,
        home: Peer,
        origin: Origin,
        credential: Credential,
    ) {
        self.request(object, piece, home, RequestMode::Home);
        let fetch = self.blobs.get(&object).and_then(|blob| blob.fetches.get(&piece));
        if let Some(Via::PieceRequest(outgoing)) = fetch.and_then(|fetch| fetch.sources.last())
            && let Some(asked) = self.asked.get_mut(outgoing)
        {
            // There is another source already.
            (asked.ahead, asked.hedged) = (true, true);
        }
        self.read(object, piece, origin, credential);
    }

    /// A home says that others have these, or want them: what we only read ahead is theirs to fetch again.
    pub(super) fn in_company(&mut self, outgoing: OutgoingId, mask: Mask) {
        let Some(asked) = self.asked.get_mut(&outgoing) else { return };
        let (object, group, ahead) = (asked.object, asked.group, std::mem::take(&mut asked.ahead));
        let Some(blob) = self.blobs.get(&object) else { return };
        self.solitude.0.remove(&blob.origin);
        if !ahead || !Rule::Company.holds() {
            return;
        }
        let reads = |piece: u32| {
            let fetch = blob.fetches.get(&piece).filter(|fetch| fetch.got == 0)?;
            Some((piece, *fetch.sources.iter().find(|via| matches!(via, Via::Read(_)))?))
        };
        let reads: Vec<(u32, Via)> = mask.pieces(group).filter_map(reads).collect();
        for (piece, via) in reads {
            self.let_go(via, object, piece);
        }
    }
}
