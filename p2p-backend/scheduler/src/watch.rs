//! Patience and its end: sources that are silent, only promise or hardly send, and fetches that do not get on.

use std::time::Duration;

use super::blob::{Backoff, Place, Via};
use super::port::{Command, Incident, OutgoingId};
use super::protocol::RequestMode;
use super::request::{RETRY, SOON, STUCK};
use super::{Scheduler, Timer, undivided};
use crate::rules::Rule;

/// Who promised for long and then gives, or waits for a registry in trouble, is left after so many times as long.
pub(super) const EXCUSED: u32 = 3;
/// Homes that have to say so.
const WITNESSES: usize = 2;
/// What sends fewer bytes per second drips.
const DRIP: u64 = 64 << 10;
/// Over so long that is measured.
const DRIP_TIME: Duration = Duration::from_millis(500);
/// Who is woken so much too late did not run.
const ASLEEP: Duration = Duration::from_millis(200);

impl Scheduler {
    /// This node did not run for so long: its processor was taken away, or it was stopped. What others sent meanwhile waits to be
    /// read, and no silence of that time speaks against them.
    pub(super) fn overslept(&mut self, late: Duration) {
        if late < ASLEEP || self.views == 0 {
            return;
        }
        for asked in self.asked.values_mut() {
            let heard = asked.heard.iter_mut();
            for moment in heard.chain([&mut asked.at, &mut asked.deadline, &mut asked.mark.0]) {
                *moment = *moment + late;
            }
        }
        for blob in self.blobs.values_mut() {
            for fetch in blob.fetches.values_mut() {
                fetch.progress = fetch.progress + late;
            }
            blob.ledgers.values_mut().for_each(|ledger| ledger.wait(late));
        }
        if late >= self.config.peer_timeout {
            // Others took us for dead, and told somebody else what they have.
            (self.present, self.untold) = (self.now, self.now + self.config.rereport);
        }
    }

    pub(super) fn watch_exchange(&mut self, outgoing: OutgoingId) {
        let now = self.now;
        let hedge = self.health.hedge(self.config.hedge);
        let silence = Rule::Silence.limit(self.rate.silence(self.config.peer_timeout));
        let Some(asked) = self.asked.get(&outgoing) else { return };
        let silent_at = asked.heard.unwrap_or(asked.at) + silence;
        let hedge_at = asked.at + hedge;
        let (patience, doubted) = (asked.at + STUCK, asked.doubted);
        let (object, group, mask, to) = (asked.object, asked.group, asked.mask, asked.to);
        if now >= silent_at {
            self.out.push(Command::Count(Incident::Silent));
            self.bury(to);
            self.leave(outgoing, Backoff { until: now + RETRY, skip: true });
            return;
        }
        // Where the registry is in trouble, whoever waits for it is not to blame, and asking others makes them read it, too. What
        // one home says of that keeps us from looking elsewhere, not from giving up.
        let flows = asked.flowing.is_some();
        let waits = !flows && now < asked.at + self.config.deadline * EXCUSED;
        let origin = self.blobs.get(&object).map(|blob| &blob.origin).filter(|_| waits);
        let troubled = |witnesses| origin.is_some_and(|origin| self.register.troubled(origin, witnesses, now));
        let (excused, plausible) = (troubled(WITNESSES), troubled(1));
        // What comes undivided is long in coming, and nobody else would have it sooner.
        let undivided = self.is_long_in_coming(object);
        let plausible = plausible || (undivided && !flows);
        if undivided
            && !flows
            && now >= asked.deadline
            && now < asked.at + self.config.deadline * undivided::PATIENCE
            && let Some(asked) = self.asked.get_mut(&outgoing)
        {
            asked.deadline = now + self.config.deadline;
        }
        let Some(asked) = self.asked.get(&outgoing) else { return };
        if now >= asked.deadline && !excused {
            // A home that promised, or anybody who dripped, for so long is as good as silent. Who waits itself is not to
            // blame, and gets more time: if whom it waits for is left, it may have the piece soon. Nor is one who may have a copy.
            if matches!(asked.mode, RequestMode::Home | RequestMode::NoReferral) || asked.flowing.is_some() {
                self.despair(to);
            }
            self.leave(outgoing, Backoff { until: now + RETRY, skip: true });
            return;
        }
        let drips = self.drips(outgoing);
        let Some(asked) = self.asked.get(&outgoing) else { return };
        let mut next = silent_at.min(asked.deadline.max(now + SOON));
        if asked.heard.is_none() && !asked.hedged {
            if now >= hedge_at {
                if let Some(asked) = self.asked.get_mut(&outgoing) {
                    asked.hedged = true;
                }
                self.out.push(Command::Count(Incident::Hedge));
                if let Some(blob) = self.blobs.get_mut(&object) {
                    mask.pieces(group).for_each(|piece| blob.hedge(piece));
                }
                self.dirty.insert(object);
            } else {
                next = next.min(hedge_at);
            }
        }
        if let Some(piece) = drips
            && let Some(blob) = self.blobs.get_mut(&object)
        {
            blob.hedge(piece);
            self.dirty.insert(object);
        }
        // Others came to us because they gave up on this one: we do not wait for as long as they did. And who waits itself
        // may wait in vain.
        if now >= patience && plausible {
            next = next.min(now + STUCK / 4);
        } else if now >= patience && !doubted && !flows {
            let holder = self.asked.get(&outgoing).is_some_and(|asked| asked.mode == RequestMode::Holder);
            let stands_in = holder || mask.pieces(group).any(|piece| self.stands_in(object, piece));
            if let Some(asked) = self.asked.get_mut(&outgoing) {
                asked.doubted = true;
            }
            if let Some(blob) = self.blobs.get_mut(&object).filter(|_| stands_in) {
                mask.pieces(group).for_each(|piece| blob.hedge(piece));
                self.dirty.insert(object);
            }
        } else if now < patience {
            next = next.min(patience);
        }
        self.timer(next, Timer::OutgoingId(outgoing));
    }

    /// Returns the piece that comes so slowly that somebody else is asked, too; once.
    pub(super) fn drips(&mut self, outgoing: OutgoingId) -> Option<u32> {
        let now = self.now;
        let asked = self.asked.get_mut(&outgoing)?;
        let piece = asked.flowing.filter(|_| !asked.drips)?;
        let (since, before) = asked.mark;
        let took = now.since(since);
        if took < DRIP_TIME {
            return None;
        }
        let came = u64::from(asked.got.saturating_sub(before));
        asked.mark = (now, asked.got);
        asked.drips = u128::from(came) * 1_000_000 < u128::from(DRIP) * took.as_micros();
        asked.drips.then_some(piece)
    }

    /// Looks whether a fetch gets on; one that does not will read the registry itself.
    pub(super) fn watch_fetch(&mut self, place: Place) {
        let (now, undivided) = (self.now, self.is_long_in_coming(place.object));
        let Some(blob) = self.blobs.get_mut(&place.object) else { return };
        let Some(fetch) = blob.fetches.get(&place.piece) else { return };
        let since = if fetch.begun.is_some() { fetch.progress } else { now };
        let end = since + (self.config.registry_fallback_after + fetch.patience);
        if now < end {
            self.timer(end, Timer::Fetch(place));
            return;
        }
        let reads = fetch.sources.iter().any(|via| matches!(via, Via::Read(_)));
        if !reads && !fetch.sources.is_empty() && !undivided {
            blob.hedge(place.piece);
        }
        self.dirty.insert(place.object);
        self.timer(now + self.config.registry_fallback_after, Timer::Fetch(place));
    }
}
