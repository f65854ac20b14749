//! Whom to ask for a piece: a holder that is known, the home, the registry, or nobody yet.

use std::time::Duration;

use super::Scheduler;
use super::blob::Via;
use super::grid::{Mask, Object, group_of};
use super::port::{Command, Credential, Failure, Incident};
use super::protocol::{Origin, RequestMode, Urgency};
use super::request::{REFERRALS, RETRY, SOON};
use super::time::Time;
use super::undivided;
use super::view::{Homes, Peer};
use crate::rules::Rule;

/// Where to get a piece.
#[derive(Debug)]
pub(super) enum Source {
    PieceRequest(Peer, RequestMode),
    /// From the registry, there, as that; these may have copies and are asked at the same time.
    Read(Origin, Credential, Vec<Peer>),
    /// From the registry, there, as that, while its home is asked whether anybody else wants it.
    Ahead(Peer, Origin, Credential),
    /// Nowhere before then.
    Wait(Time),
    /// Nowhere at all.
    None(Failure),
    /// It is not wanted any more.
    Done,
}

/// Whom to ask above us.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HomeLookup {
    Home(Peer),
    /// Nobody: we are the home.
    Us,
    /// The home, but not before then.
    Busy(Time),
    /// Nobody can be reached at the moment.
    Nobody,
}

/// Whom a home asks for copies at most.
const SPARES: usize = 4;
/// Times that a home sends another one away before that one reads the registry.
const REBUFFS: u8 = 2;
/// Times that a home says that it has too much to do, after which the next in rank is asked if nothing else helped for long.
const MOST_REBUFFS: u8 = 8;
/// How many times as long as others what is fetched in advance waits before this node reads the registry for it.
const PREFETCH_PATIENCE: u32 = 5;
/// How long what others say of a registry's rests keeps a piece from being read.
const HEARSAY: Duration = Duration::from_secs(10);

impl Scheduler {
    pub(super) fn source(&mut self, object: Object, piece: u32) -> Source {
        let (now, undivided) = (self.now, self.is_undivided(object));
        let long_in_coming = undivided && self.is_long_in_coming(object);
        let Some(blob) = self.blobs.get_mut(&object) else { return Source::None(Failure::Unavailable) };
        let Some(fetch) = blob.fetches.get_mut(&piece) else { return Source::None(Failure::Unavailable) };
        if fetch.begun.is_none() {
            fetch.begun = Some(now);
            fetch.progress = now;
        }
        fetch.next_is_registry = false;
        let (no_peer, doubted, again, lessor) = (fetch.no_peer, fetch.doubted, fetch.again, fetch.lessor);
        let rebuffed = fetch.rebuffs >= REBUFFS;
        // What is fetched in advance waits while homes take turns at the registry: that is not being forgotten.
        let times = match fetch.urgency {
            _ if long_in_coming => undivided::PATIENCE,
            Urgency::Prefetch => PREFETCH_PATIENCE,
            Urgency::Demand => 1,
        };
        let tired = now.since(fetch.progress) >= self.config.registry_fallback_after * times + fetch.patience;
        // What a home is to read that has no right either, somebody who waits here reads.
        let denied = blob.denied.is_some_and(|until| until > now);
        let leased_out = blob.ledgers.get(&group_of(piece)).is_some_and(|ledger| ledger.is_leased(piece, now));
        let passes_on = lessor.is_some() && (leased_out || (denied && self.token_for(object, piece).is_none()));
        let leased = lessor.is_some() && !passes_on;
        if no_peer || leased || tired {
            let source = self.by_registry(object, piece, Vec::new());
            if tired
                && matches!(source, Source::Read(..))
                && self.homes(object, group_of(piece)).all.first() != Some(&self.me)
            {
                self.out.push(Command::Count(Incident::RegistryFallback));
                if let Some(fetch) = self.blobs.get_mut(&object).and_then(|blob| blob.fetches.get_mut(&piece)) {
                    fetch.alone = true;
                }
            }
            if no_peer || leased || !matches!(source, Source::Wait(_)) {
                return source;
            }
        }
        if self.is_kept(object) {
            return self.by_registry(object, piece, Vec::new());
        }
        if let Some(until) = Some(again).filter(|until| *until > now) {
            return Source::Wait(until);
        }
        if !doubted && let Some(peer) = self.known_holder(object, piece) {
            return Source::PieceRequest(peer, RequestMode::Holder);
        }
        if self.views == 0 {
            let end = self.started + self.config.no_view;
            return if now < end { Source::Wait(end) } else { self.by_registry(object, piece, Vec::new()) };
        }
        // Others take us for the home, and whom we take for it has nothing for us: their view is as good as ours.
        let ours = passes_on || (rebuffed && self.stands_in(object, piece));
        let above = if ours || (undivided && self.is_keeper(object)) {
            HomeLookup::Us
        } else {
            match self.above(object, piece) {
                HomeLookup::Us if undivided => self.above_home(object, piece),
                above => above,
            }
        };
        match above {
            HomeLookup::Home(home) => {
                let fetch = &self.blobs[&object].fetches[&piece];
                // Whom the registry fails is not to be told to read it.
                let needs_bytes = fetch.referrals >= REFERRALS || fetch.doubted || fetch.failures > 0;
                let mode = if needs_bytes { RequestMode::NoReferral } else { RequestMode::Home };
                if mode == RequestMode::Home
                    && self.needs_no_word(object, piece)
                    && let Source::Read(origin, credential, _) = self.by_registry(object, piece, Vec::new())
                {
                    return Source::Ahead(home, origin, credential);
                }
                Source::PieceRequest(home, mode)
            }
            HomeLookup::Us => {
                if let Some(until) = self.holder_later(object, piece).filter(|_| !doubted) {
                    return Source::Wait(until);
                }
                let looks = !doubted && !passes_on && self.may_exist(object, piece);
                let spares = if looks { self.spares(object, piece) } else { Vec::new() };
                self.by_registry(object, piece, spares)
            }
            HomeLookup::Busy(until) => Source::Wait(until),
            HomeLookup::Nobody => Source::Wait(now + RETRY / 4),
        }
    }

    /// Returns the holder that is known to be least busy, if any is idle enough.
    pub(super) fn known_holder(&mut self, object: Object, piece: u32) -> Option<Peer> {
        let (now, pace, most) = (self.now, self.counter.pace(), self.config.backlog);
        let blob = self.blobs.get(&object)?;
        let fetch = blob.fetches.get(&piece)?;
        let mut best: Option<(u32, u32, Peer)> = None;
        for (peer, neighbour) in blob.known.iter() {
            let has = neighbour.have.has(piece);
            if !has && !neighbour.coming.has(piece) {
                continue;
            }
            let load = self.health.load(peer, pace, now);
            if load >= most || !self.usable(peer) || !self.fresh(fetch, peer) {
                continue;
            }
            // One who waits for it itself is as good as one with some pieces to send first.
            let cost = load + if has { 0 } else { 2 };
            if best.is_none_or(|(least, ..)| cost <= least) {
                let candidate = (cost, self.rng.u32(..), *peer);
                if best.is_none_or(|best| candidate < best) {
                    best = Some(candidate);
                }
            }
        }
        if best.is_none() && blob.ledgers.contains_key(&group_of(piece)) {
            return self.ledger_holder(object, piece);
        }
        best.map(|(.., peer)| peer)
    }

    /// Returns a holder that we know of because we are the home of the group.
    pub(super) fn ledger_holder(&mut self, object: Object, piece: u32) -> Option<Peer> {
        let blob = self.blobs.get(&object)?;
        let fetch = blob.fetches.get(&piece)?;
        let ledger = blob.ledgers.get(&group_of(piece))?;
        let mut holders = ledger.holders(Mask::of(piece)).map(|(peer, _)| *peer);
        let found = holders.find(|peer| self.usable(peer) && self.fresh(fetch, peer))?;
        drop(holders);
        let most = self.config.neighbours;
        let now = self.now;
        self.blobs.get_mut(&object)?.known.hear(found, most, now).have.insert(piece);
        Some(found)
    }

    /// Tells when a holder can be asked again that was busy, or that reads the piece in our stead: better late than twice.
    pub(super) fn holder_later(&mut self, object: Object, piece: u32) -> Option<Time> {
        let now = self.now;
        let blob = self.blobs.get_mut(&object)?;
        let leased = blob.ledgers.get_mut(&group_of(piece)).is_some_and(|ledger| ledger.leased(now).has(piece));
        let blob = self.blobs.get(&object)?;
        let fetch = blob.fetches.get(&piece)?;
        let soon = leased.then(|| now + SOON);
        let known = blob.known.iter().filter(|(_, neighbour)| neighbour.have.has(piece)).map(|(peer, _)| peer);
        let ledger = blob.ledgers.get(&group_of(piece));
        let listed = ledger.into_iter().flat_map(|ledger| ledger.holders(Mask::of(piece))).map(|(peer, _)| peer);
        let able = known.chain(listed).filter(|peer| self.usable(peer));
        let until =
            |peer: &Peer| fetch.tried.get(peer).map_or(Some(now + SOON), |vain| (!vain.skip).then_some(vain.until));
        able.filter_map(until).map(|until| until.max(now + SOON)).chain(soon).min()
    }

    /// Whether a peer is worth asking for a piece: not asked at the moment, and not in vain just now.
    pub(super) fn fresh(&self, fetch: &super::blob::Fetch, peer: &Peer) -> bool {
        let asked = |via: &Via| matches!(via, Via::PieceRequest(outgoing) if self.asked.get(outgoing).is_some_and(|asked| asked.to == *peer));
        !fetch.sources.iter().any(asked) && fetch.tried.get(peer).is_none_or(|vain| vain.until <= self.now)
    }

    /// Returns the homes of a group for us.
    pub(super) fn homes(&mut self, object: Object, group: u32) -> Homes {
        let (view, number, me) = (self.view.clone(), self.views, self.me);
        match self.blobs.get_mut(&object) {
            Some(blob) => blob.homes(group, number, || view.homes(&me, &object, group)).clone(),
            None => view.homes(&me, &object, group),
        }
    }

    pub(super) fn above(&mut self, object: Object, piece: u32) -> HomeLookup {
        let homes = self.homes(object, group_of(piece));
        let Some(fetch) = self.blobs.get(&object).and_then(|blob| blob.fetches.get(&piece)) else {
            return HomeLookup::Nobody;
        };
        for line in [&homes.zone, &homes.all] {
            for peer in line {
                if *peer == self.me {
                    if std::ptr::eq(line, &homes.all) {
                        return HomeLookup::Us;
                    }
                    break;
                }
                if self.usable(peer) {
                    // One that has much to do is the home all the same: another one would read the registry again. But not
                    // for ever.
                    let weary = fetch.rebuffs >= MOST_REBUFFS
                        && fetch.begun.is_some_and(|begun| self.now.since(begun) >= self.config.deadline / 2);
                    let busy = fetch.tried.get(peer).filter(|vain| !vain.skip);
                    if weary && busy.is_some() {
                        continue;
                    }
                    if self.fresh(fetch, peer) {
                        return HomeLookup::Home(*peer);
                    }
                    if let Some(vain) = busy.filter(|vain| vain.until > self.now && Rule::Busy.holds()) {
                        return HomeLookup::Busy(vain.until);
                    }
                }
            }
        }
        // All that were to be asked are dead for us: the cluster is cut, or falling apart. Whoever is left has homes, too.
        let rest = self.view.homes_among(&object, group_of(piece), |peer| *peer == self.me || self.usable(peer));
        match rest.into_iter().find(|peer| *peer == self.me || self.fresh(fetch, peer)) {
            Some(peer) if peer == self.me => HomeLookup::Us,
            Some(peer) => HomeLookup::Home(peer),
            None => HomeLookup::Us,
        }
    }

    /// Whether there may be copies of a piece that we as its home do not know of: we are new, the home was another one
    /// until now, or somebody says so.
    pub(super) fn may_exist(&mut self, object: Object, piece: u32) -> bool {
        self.is_new_home(object, piece) || self.updates.claimants(&object).next().is_some()
    }

    /// Whether holders of a piece may not have told us of it yet, whoever takes us for its home.
    pub(super) fn is_new_home(&mut self, object: Object, piece: u32) -> bool {
        let first = self.homes(object, group_of(piece)).all.first() == Some(&self.me);
        !first || self.now.since(self.present) < self.config.newcomer
    }

    /// Returns whom a home asks for copies before it believes that there are none: those who were home before it or will
    /// be after it, those who say that they have some, and those who are known to have the most.
    pub(super) fn spares(&mut self, object: Object, piece: u32) -> Vec<Peer> {
        let homes = self.homes(object, group_of(piece));
        let Some(blob) = self.blobs.get(&object) else { return Vec::new() };
        let Some(fetch) = blob.fetches.get(&piece) else { return Vec::new() };
        let mut rich: Vec<(u32, Peer)> = blob.known.iter().map(|(peer, other)| (other.have.len(), *peer)).collect();
        rich.sort_unstable_by(|a, b| b.cmp(a));
        let rich = rich.into_iter().map(|(_, peer)| peer).take(SPARES);
        let claimed: Vec<Peer> = self.updates.claimants(&object).collect();
        // Who waits here for it has none.
        let waiting = blob.waiting.get(&piece).into_iter().flatten();
        let waiting: Vec<Peer> =
            waiting.filter_map(|incoming| self.counter.serving.get(incoming)).map(|serving| serving.from).collect();
        let may_have = |peer: &Peer| !waiting.contains(peer) && self.usable(peer) && self.fresh(fetch, peer);
        let mut spares: Vec<Peer> = Vec::new();
        for peer in homes.all.into_iter().take(SPARES - 1).chain(rich).chain(claimed) {
            if may_have(&peer) && !spares.contains(&peer) && spares.len() < SPARES {
                spares.push(peer);
            }
        }
        spares
    }

    /// Decides as whom the registry is read, and whether it may be now.
    pub(super) fn by_registry(&mut self, object: Object, piece: u32, spares: Vec<Peer>) -> Source {
        let Some(blob) = self.blobs.get(&object) else { return Source::None(Failure::Unavailable) };
        let Some(fetch) = blob.fetches.get(&piece) else { return Source::None(Failure::Unavailable) };
        let token = self.token_for(object, piece);
        let origin = token.as_ref().map_or(&blob.origin, |(_, origin)| origin).clone();
        if !self.config.reads(&origin) {
            return Source::None(Failure::Refused);
        }
        let believes = fetch.begun.is_none_or(|begun| self.now.since(begun) < HEARSAY);
        let odd = blob.odd.filter(|until| *until > self.now);
        let mut wait = self.register.rests(&origin, believes, self.now).max(odd);
        if wait.is_none() && Rule::Budget.holds() && fetch.urgency == Urgency::Prefetch {
            let (homes, luck) = (self.prefetching_homes(object), self.rng.f64());
            wait = self.register.prefetch_turn(homes, self.config.prefetch_reads, luck, self.now);
            wait = wait.or_else(|| self.register.budget(self.config.prefetch_rate, self.now));
        }
        if let Some(until) = wait {
            if let Some(fetch) = self.blobs.get_mut(&object).and_then(|blob| blob.fetches.get_mut(&piece)) {
                fetch.next_is_registry = fetch.sources.is_empty();
            }
            return Source::Wait(until);
        }
        let denied = blob.denied.is_some_and(|until| until > self.now);
        match token {
            Some((caller, origin)) => Source::Read(origin, Credential::Caller(caller), spares),
            None if !denied => Source::Read(origin, Credential::Own, spares),
            None if !spares.is_empty() => Source::PieceRequest(spares[0], RequestMode::CachedOnly),
            None => self.lease_or_wait(object, piece),
        }
    }

    /// Whether others take us for the home of a piece, and we do not. Its zone's home asks another one for it by right.
    pub(super) fn stands_in(&mut self, object: Object, piece: u32) -> bool {
        let duty = self.blobs.get(&object).and_then(|blob| blob.fetches.get(&piece)).is_some_and(|fetch| fetch.duty);
        duty && self.homes(object, group_of(piece)).zone.first() != Some(&self.me)
    }
}
