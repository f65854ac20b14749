//! Answering others: what is sent at once, who waits, who is sent on, and in which order the line is used.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::grid::{Mask, Object, PIECE, Pieces};
use super::port::{Command, Incident, IncomingId, Order};
use super::protocol::{Frame, Holder, MOST_HOLDERS, Origin, PieceRequest, RequestMode, Urgency};
use super::report::MOST_KNOWN;
use super::time::Time;
use super::view::Peer;
use super::{Scheduler, Timer};

/// An ask that we are answering.
#[derive(Debug)]
pub(super) struct IncomingRequest {
    pub(super) from: Peer,
    pub(super) object: Object,
    pub(super) group: u32,
    pub(super) mode: RequestMode,
    pub(super) below: u8,
    pub(super) offset: u32,
    pub(super) urgency: Urgency,
    pub(super) can_read: bool,
    /// Where somebody there waits to be let in.
    pub(super) unauthorized: Option<Origin>,
    /// Pieces that stand in line to be sent, or are being sent.
    pub(super) queued: Mask,
    /// Pieces that are on their way to us.
    pub(super) held: Mask,
    pub(super) sending: Option<u32>,
    pub(super) since: Time,
    /// It got its first sign.
    pub(super) told: bool,
}

/// Asks of one member at a time; more are refused, for whoever floods us.
const MOST_PER_PEER: u32 = 24;
/// First sign to one who stands in line; before the others' hedging sets in.
const FIRST_SIGN: Duration = Duration::from_millis(20);
/// An upload that takes longer is broken off: whoever takes less than 17 KiB a second takes the place of others.
const LONGEST_UPLOAD: Duration = Duration::from_secs(60);

impl IncomingRequest {
    pub(super) fn left(&self) -> Mask {
        self.queued.or(self.held)
    }
}

impl Scheduler {
    pub(super) fn asked_by(&mut self, from: Peer, incoming: IncomingId, request: PieceRequest) {
        self.health.spoke(&from, self.now);
        let PieceRequest { object, size, ref origin, group, mask, .. } = request;
        let have = self.blobs.get(&object).map(|blob| blob.have.in_group(group)).unwrap_or_default();
        let beyond = |piece: u32| {
            size.is_some_and(|size| u64::from(piece) * PIECE >= size.max(1))
                || self.blobs.get(&object).is_some_and(|blob| !blob.may_have(piece))
        };
        if self.counter.draining || mask.pieces(group).any(beyond) {
            return self.refuse(incoming, Frame::Gone { mask });
        }
        if self.tombs.has(&object, self.now) || (!mask.without(have).is_empty() && !self.config.reads(origin)) {
            return self.refuse(incoming, Frame::Denied { mask });
        }
        let crowd = self.counter.per_peer.get(&from).copied().unwrap_or(0) >= MOST_PER_PEER
            || self.counter.serving.len() >= self.config.queue
            || self.health.quarantined(&from, self.now)
            || (self.blobs.len() >= MOST_KNOWN && !self.blobs.contains_key(&object));
        if crowd {
            return self.refuse(incoming, Frame::Busy { mask, holders: Vec::new() });
        }
        let as_home = matches!(request.mode, RequestMode::Home | RequestMode::NoReferral);
        let as_keeper = as_home && self.is_asked_as_keeper(from, object, group);
        let fetching = as_keeper || (as_home && self.may_be_home(object, group));
        if !fetching && !self.blobs.contains_key(&object) {
            return self.refuse(incoming, Frame::Gone { mask });
        }
        self.introduced.met(&from);
        let (most, now) = (self.config.neighbours, self.now);
        let pace = self.counter.pace();
        let reads = self.config.reads(origin);
        let blob = self.blob(object);
        if reads {
            blob.hear(size, origin);
        }
        let theirs = request.have.below(blob.of_interest());
        let got_on = blob.known.get(&from).is_some_and(|known| theirs.len() > known.have.len());
        blob.known.map(from, theirs, Pieces::new(), most, now);
        // A home that looks for copies does so for somebody else.
        if request.mode != RequestMode::CachedOnly {
            blob.known.reads(&from, now);
        }
        if got_on {
            self.health.got_on(&from, self.config.deadline * 2, now);
        }
        self.health.busy(from, request.backlog, pace, now);
        *self.counter.per_peer.entry(from).or_default() += 1;
        let serving = IncomingRequest {
            from,
            object,
            group,
            mode: request.mode,
            below: request.below,
            offset: request.offset,
            urgency: request.urgency,
            can_read: request.can_read,
            unauthorized: request.unauthorized.then_some(request.origin),
            queued: Mask::NONE,
            held: Mask::NONE,
            sending: None,
            since: self.now,
            told: false,
        };
        self.counter.serving.insert(incoming, serving);
        self.tell_public(incoming);
        if as_keeper {
            self.take_over(object);
        }
        if fetching {
            self.answer_as_home(incoming, mask, have);
            let known = self.blobs.get(&object).and_then(|blob| blob.ledgers.get(&group));
            if (known.is_some_and(|ledger| ledger.lists(&from)) || self.may_list(from, object))
                && let Some(blob) = self.blobs.get_mut(&object)
            {
                blob.ledgers.entry(group).or_default().expect(from, mask, now);
            }
        } else {
            self.answer_as_holder(incoming, mask, have);
        }
        if let Some(serving) = self.counter.serving.get(&incoming) {
            // One who waits for what is on its way lets others wait, too, as soon as it knows where it stands.
            let first = if serving.held.is_empty() { FIRST_SIGN } else { Duration::ZERO };
            self.timer(now + first, Timer::IncomingId(incoming));
        }
    }

    pub(super) fn refuse(&mut self, incoming: IncomingId, frame: Frame) {
        self.out.push(Command::Answer { incoming, frame });
        self.out.push(Command::Close { incoming });
    }

    pub(super) fn answer_as_holder(&mut self, incoming: IncomingId, mask: Mask, have: Mask) {
        let (mut busy, mut gone) = (Mask::NONE, Mask::NONE);
        let Some(serving) = self.counter.serving.get(&incoming) else { return };
        let (object, group, mode) = (serving.object, serving.group, serving.mode);
        for piece in mask.pieces(group) {
            let one = Mask::of(piece);
            if have.has(piece) {
                // One who was told that we are idle may be late; twice as late is too late.
                if u32::from(self.counter.backlog()) < 2 * self.config.backlog || mode == RequestMode::CachedOnly {
                    self.queue(incoming, piece);
                } else {
                    busy = busy.or(one);
                }
            } else if self.may_wait(incoming, piece) {
                self.hold(incoming, piece);
            } else if self.is_coming(object, piece) {
                busy = busy.or(one);
            } else {
                gone = gone.or(one);
            }
        }
        if !busy.is_empty() {
            self.say_busy(incoming, busy);
        }
        if !gone.is_empty() {
            self.out.push(Command::Answer { incoming, frame: Frame::Gone { mask: gone } });
        }
        self.close_if_done(incoming);
    }

    pub(super) fn answer_as_home(&mut self, incoming: IncomingId, mask: Mask, have: Mask) {
        let Some(serving) = self.counter.serving.get(&incoming) else { return };
        let (object, group, mode, urgency, below) =
            (serving.object, serving.group, serving.mode, serving.urgency, serving.below);
        let (mine, missing) = (have.and(mask), mask.without(have));
        let stays = match mode {
            RequestMode::Home => self.refer(incoming, mine, missing),
            _ => mask.without(self.relieve(incoming, mine)),
        };
        let stays = stays.without(self.leave_alone(incoming, stays.without(have)));
        for piece in stays.pieces(group) {
            if have.has(piece) {
                self.queue(incoming, piece);
                continue;
            }
            if let Some(fetch) = self.begin(object, piece, urgency, Order::InOrder) {
                fetch.duty = true;
            }
            if self.depth_of(object, piece).is_some_and(|depth| depth >= below) {
                self.say_busy(incoming, Mask::of(piece));
            } else {
                self.hold(incoming, piece);
            }
        }
        self.close_if_done(incoming);
    }

    /// Sends the asker on, where others can do it better; returns the pieces that stay with us.
    pub(super) fn refer(&mut self, incoming: IncomingId, mine: Mask, missing: Mask) -> Mask {
        let mask = mine.or(missing);
        let Some(serving) = self.counter.serving.get(&incoming) else { return mask };
        let (object, group, from, below) = (serving.object, serving.group, serving.from, serving.below);
        let busy = u32::from(self.counter.backlog()) + mine.len() > self.config.backlog;
        let now = self.now;
        let start = Peer(std::array::from_fn(|_| self.rng.u8(..)));
        let Some(blob) = self.blobs.get(&object) else { return mask };
        // Sent on are: what we have while we are busy, and what we lack where somebody has it, or many wait here already.
        let full = missing
            .pieces(group)
            .filter(|piece| self.is_crowded(blob, *piece))
            .fold(Mask::NONE, |all, piece| all.or(Mask::of(piece)));
        let leased = self
            .blobs
            .get_mut(&object)
            .and_then(|blob| blob.ledgers.get_mut(&group))
            .map(|ledger| ledger.leased(now))
            .unwrap_or_default();
        let coming = if busy { mine.or(full) } else { full }.or(leased.and(missing));
        let pace = self.counter.pace();
        let load = |peer: &Peer| (*peer != from && self.usable(peer)).then(|| self.health.load(peer, pace, now));
        let Some(ledger) = self.blobs.get(&object).and_then(|blob| blob.ledgers.get(&group)) else { return mask };
        let mut stays = mask;
        let mut referrals = Vec::new();
        for (wish, complete) in [(missing.without(coming), true), (coming, below < u8::MAX)] {
            let (covered, holders) = ledger.refer(wish, start, complete, load, now);
            let referred = covered.and(wish);
            if !referred.is_empty() {
                stays = stays.without(referred);
                referrals.push((referred, holders));
            }
        }
        for (mask, holders) in referrals {
            if let Some(first) = holders.first() {
                self.health.charge(first.peer, first.have.or(first.coming).and(mask).len(), pace, now);
            }
            self.out.push(Command::Answer { incoming, frame: Frame::Refer { mask, holders } });
            self.out.push(Command::Count(Incident::Referral));
        }
        stays
    }

    /// Who was sent on twice gets the bytes here. But where many stand in line and others who have it are idle, it is told so: a
    /// hint and no referral, so that whoever it does not help comes again. Returns the pieces that do not stay with us.
    fn relieve(&mut self, incoming: IncomingId, mine: Mask) -> Mask {
        let most = self.config.backlog;
        let Some(serving) = self.counter.serving.get(&incoming) else { return Mask::NONE };
        // Many members, that is: whoever floods us shall not drive the others away.
        let in_line = self.counter.line.iter().filter_map(|(_, _, incoming, _)| self.counter.serving.get(incoming));
        let members: BTreeSet<Peer> = in_line.map(|serving| serving.from).collect();
        if members.len() < 2 * most as usize || mine.is_empty() {
            return Mask::NONE;
        }
        let (object, group, from) = (serving.object, serving.group, serving.from);
        let start = Peer(std::array::from_fn(|_| self.rng.u8(..)));
        let (now, pace) = (self.now, self.counter.pace());
        let idle = |peer: &Peer| {
            let load = self.health.load(peer, pace, now);
            (*peer != from && load < most && self.usable(peer)).then_some(load)
        };
        let ledger = self.blobs.get(&object).and_then(|blob| blob.ledgers.get(&group));
        let Some((mask, holders)) = ledger.map(|ledger| ledger.refer(mine, start, true, idle, now)) else {
            return Mask::NONE;
        };
        let Some(first) = holders.first() else { return Mask::NONE };
        self.health.charge(first.peer, first.have.and(mask).len(), pace, now);
        self.out.push(Command::Answer { incoming, frame: Frame::Busy { mask, holders } });
        mask
    }

    /// Whether somebody can honestly take us for the home of a group: else anyone could make us read anything.
    pub(super) fn may_be_home(&mut self, object: Object, group: u32) -> bool {
        let homes = self.homes(object, group);
        let mut all = homes.all.iter().chain(&homes.zone);
        all.clone().any(|peer| *peer == self.me) || all.all(|peer| !self.usable(peer))
    }

    /// A piece is not here any more: those who stand in line for it look elsewhere.
    pub(super) fn refuse_queued(&mut self, object: Object, piece: u32) {
        for incoming in self.leave_line(object, piece) {
            self.out.push(Command::Answer { incoming, frame: Frame::Gone { mask: Mask::of(piece) } });
            self.close_if_done(incoming);
        }
    }

    /// Tells an asker that we cannot, and who perhaps can.
    pub(super) fn say_busy(&mut self, incoming: IncomingId, mask: Mask) {
        let (now, pace) = (self.now, self.counter.pace());
        let Some(serving) = self.counter.serving.get(&incoming) else { return };
        let (group, from) = (serving.group, serving.from);
        let mut found = Vec::new();
        for (peer, other) in self.blobs.get(&serving.object).into_iter().flat_map(|blob| blob.known.iter()) {
            let have = other.have.in_group(group);
            if !have.and(mask).is_empty() && *peer != from && self.usable(peer) && self.is_met(peer) {
                found.push((self.health.load(peer, pace, now), self.rng.u32(..), *peer, have));
            }
        }
        found.sort_unstable();
        let holder = |(load, _, peer, have): (u32, u32, Peer, Mask)| {
            let backlog = u8::try_from(load).unwrap_or(u8::MAX);
            Holder { peer, have, coming: Mask::NONE, backlog }
        };
        let holders = found.into_iter().take(MOST_HOLDERS).map(holder).collect();
        self.out.push(Command::Answer { incoming, frame: Frame::Busy { mask, holders } });
    }

    pub(super) fn close_if_done(&mut self, incoming: IncomingId) {
        if self.counter.serving.get(&incoming).is_some_and(|serving| serving.left().is_empty()) {
            self.out.push(Command::Close { incoming });
            self.remove(incoming);
        }
    }

    pub(super) fn remove(&mut self, incoming: IncomingId) {
        let Some(serving) = self.counter.serving.remove(&incoming) else { return };
        if let Some(count) = self.counter.per_peer.get_mut(&serving.from) {
            *count -= 1;
            if *count == 0 {
                self.counter.per_peer.remove(&serving.from);
                self.counter.last_turn.remove(&serving.from);
            }
        }
        if !serving.queued.is_empty() {
            self.counter.line.retain(|(_, _, other, _)| *other != incoming);
        }
        self.counter.sending.remove(&incoming);
        for piece in serving.held.pieces(serving.group) {
            let Some(blob) = self.blobs.get_mut(&serving.object) else { continue };
            let Some(waiting) = blob.waiting.get_mut(&piece) else { continue };
            waiting.retain(|other| *other != incoming);
            if waiting.is_empty() {
                blob.waiting.remove(&piece);
                let idle = blob.fetches.get_mut(&piece).is_some_and(|fetch| {
                    fetch.duty = false;
                    fetch.wants.is_empty() && fetch.got == 0
                });
                if idle {
                    self.give_up(serving.object, piece);
                }
            }
        }
        if self.counter.draining {
            self.drained();
        }
    }

    pub(super) fn hung(&mut self, incoming: IncomingId) {
        self.remove(incoming);
    }

    /// Tells one who waits that it is not in vain, or that it is.
    pub(super) fn watch_inbound(&mut self, incoming: IncomingId) {
        let Some(serving) = self.counter.serving.get_mut(&incoming) else { return };
        let (object, group, below, held, queued) =
            (serving.object, serving.group, serving.below, serving.held, serving.queued);
        let first = !std::mem::replace(&mut serving.told, true);
        let patience = serving.since + FIRST_SIGN;
        let mut next = self.now + self.config.keepalive_interval;
        if self.counter.sending.get(&incoming).is_some_and(|begun| self.now.since(*begun) >= LONGEST_UPLOAD) {
            self.out.push(Command::Abort { incoming });
            self.remove(incoming);
            return;
        }
        if serving.sending.is_none() && (first || self.now >= patience) {
            let rests = |blob: &super::blob::Blob| self.register.rests(&blob.origin, false, self.now);
            let retry_after = self.blobs.get(&object).and_then(rests);
            let retry_after =
                retry_after.map_or(0, |until| u32::try_from(until.since(self.now).as_millis()).unwrap_or(u32::MAX));
            let mut by_depth = BTreeMap::<u8, Mask>::new();
            for piece in held.pieces(group) {
                let depth = self.depth_of(object, piece);
                match depth {
                    Some(depth) if depth < below => {
                        let mask = by_depth.entry(depth).or_default();
                        *mask = mask.or(Mask::of(piece));
                        if let Some(fetch) = self.blobs.get_mut(&object).and_then(|blob| blob.fetches.get_mut(&piece)) {
                            fetch.ceiling = fetch.ceiling.min(depth);
                        }
                    }
                    // Whoever reads it for us, or where it comes from, may be found yet.
                    _ if self.now < patience => next = patience,
                    // We do not know where we stand, or not above the asker: let nobody rely on it.
                    _ => {
                        if let Some(waiting) = self.blobs.get_mut(&object).and_then(|blob| blob.waiting.get_mut(&piece))
                        {
                            waiting.retain(|other| *other != incoming);
                        }
                        self.stop_holding(incoming, piece);
                    }
                }
            }
            for (depth, mask) in by_depth {
                let frame = Frame::Pending { mask, depth: Some(depth), retry_after };
                self.out.push(Command::Answer { incoming, frame });
            }
            if !queued.is_empty() && self.now < patience {
                next = patience;
            } else if !queued.is_empty() {
                self.out.push(Command::Answer {
                    incoming,
                    frame: Frame::Pending { mask: queued, depth: None, retry_after: 0 },
                });
            }
        }
        if self.counter.serving.contains_key(&incoming) {
            self.timer(next, Timer::IncomingId(incoming));
        }
    }

    /// Whether an object is being sent to anybody.
    pub(super) fn is_sending(&self, object: &Object) -> bool {
        self.counter.serving.values().any(|serving| serving.object == *object)
    }

    /// Says that we are done, if we leave and nobody waits any more.
    pub(super) fn drained(&mut self) {
        if self.counter.serving.is_empty() {
            self.out.push(Command::Drained);
        }
    }
}
