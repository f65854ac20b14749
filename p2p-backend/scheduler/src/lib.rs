//! The decisions of the swarm: who asks whom for which piece, who sends whom on, whom to believe, when to give up.
//!
//! [`Scheduler`] is one node's mind. It has no sockets, no disk and no clock: a driver tells it what happened
//! ([`Event`]) and does what it says ([`Command`]); the daemon's driver has real ones, the simulator's has models of a
//! thousand nodes. The same inputs and the same seed give the same outputs, always.
//!
//! A piece that a reader [wants](Event::Want) and that is not here is a *fetch*. It is asked from somebody who is *known* to
//! have it (`known`), else from the *home* of its group (`members`), which sends it, refers the asker to others (`home`),
//! or gets it from the registry. Others read that where the home tells them to (`lease`), and where they read alone (`sole`);
//! one reads for all what a registry does not divide (`undivided`).
//! `source` chooses whom to ask, `ask` asks as many as there is room for, `heard` takes what they say, `watch` ends patience
//! with them; `serve` answers others, `waiting` has those who wait for what is on its way, and `line` sends in order; `read`
//! is about the registry, `trust` and `standing` are about belief, `grant` and `public` about readers' rights, and `leave`
//! about deletion and departure.
//!
//! Four rules keep a crowd from hurting itself:
//!
//! * Nobody waits in a circle: who lets others wait says how deep it stands (0 reads the registry), nobody waits for one
//!   who does not stand above every depth that it ever told others, and so depths fall along every chain of waits.
//! * Every wait ends: a source that is silent is left, one that only promises is left after a while, and a node without
//!   progress reads the registry itself.
//! * A referral is a hint, two are the limit: then the home has to give the bytes.
//! * Nothing is kept, served or forwarded before its hash matched.
#![forbid(unsafe_code)]

mod blob;
pub mod config;
mod grant;
pub mod grid;
mod heard;
mod home;
mod introduced;
mod known;
mod lease;
pub mod leave;
mod line;
pub mod port;
pub mod protocol;
mod public;
mod rate;
mod read;
mod report;
mod request;
mod rules;
mod serve;
mod size;
mod sole;
mod source;
mod standing;
pub mod time;
mod trust;
mod undivided;
pub mod view;
mod waiting;
mod want;
mod watch;
pub mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

pub use config::Config;
pub use grid::Object;
pub use port::{Command, Event};
pub use time::Time;
pub use view::{Member, Peer, View, Zone};

use blob::{Blob, Fetch, Place, Via};
use grant::Grants;
use introduced::Introduced;
use leave::Tombstones;
use line::UploadQueue;
use port::{IncomingId, Order, OutgoingId, ReaderId, Verdict};
use protocol::{Frame, Urgency};
use rate::DownloadRate;
use read::RegistryReads;
use report::HolderUpdates;
use request::Asked;
use sole::SoleReaderTracker;
use standing::PeerHealth;
use undivided::Undivided;
use want::Wanted;

/// What a node does, as a function of what happened to it.
#[derive(Debug)]
pub struct Scheduler {
    me: Peer,
    config: Config,
    rng: fastrand::Rng,
    now: Time,
    started: Time,
    /// Since when others find us, without a break.
    present: Time,
    /// Until then others may not have told us, who are new or were away, what they have.
    untold: Time,
    generation: u64,
    view: Arc<View>,
    introduced: Introduced,
    /// Rises with every view; none has been seen at zero.
    views: u64,
    blobs: BTreeMap<Object, Blob>,
    wants: BTreeMap<ReaderId, Wanted>,
    asked: BTreeMap<OutgoingId, Asked>,
    counter: UploadQueue,
    rate: DownloadRate,
    register: RegistryReads,
    health: PeerHealth,
    solitude: SoleReaderTracker,
    undivided: Undivided,
    grants: Grants,
    updates: HolderUpdates,
    tombs: Tombstones,
    timers: BTreeSet<(Time, Timer)>,
    /// Objects whose fetches may have got something to do.
    dirty: BTreeSet<Object>,
    /// Objects whose fetches wait until this node asks for less.
    starved: BTreeSet<(std::cmp::Reverse<Urgency>, Object)>,
    next: u64,
    out: Vec<Command>,
}

/// What is to be looked at later. A timer that has become pointless rings and is not answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    OutgoingId(OutgoingId),
    IncomingId(IncomingId),
    Fetch(Place),
    Source(Object),
    HolderUpdate(Peer),
    Leases,
    Summary,
    Moved,
    Upload,
    Unlink(Object),
    Remind,
    Unsaid(Object),
    Tidy,
}

/// How often what is over is forgotten.
const TIDY: Duration = Duration::from_secs(60);
/// How long it takes to tell a new home what one has.
const TOLD: Duration = Duration::from_millis(100);

impl Scheduler {
    /// Returns the mind of node `me`, which knows nobody yet. `generation` rises with every life of the cache; equal seeds
    /// make equal choices.
    pub fn new(me: Peer, generation: u64, config: Config, seed: u64, now: Time) -> Self {
        let mut scheduler = Self {
            me,
            rng: fastrand::Rng::with_seed(seed),
            now,
            started: now,
            present: now,
            untold: now,
            generation,
            view: Arc::default(),
            introduced: Introduced::default(),
            views: 0,
            blobs: BTreeMap::new(),
            wants: BTreeMap::new(),
            asked: BTreeMap::new(),
            counter: UploadQueue::new(),
            rate: DownloadRate::default(),
            register: RegistryReads::default(),
            health: PeerHealth::default(),
            solitude: SoleReaderTracker::default(),
            undivided: Undivided::default(),
            grants: Grants::default(),
            updates: HolderUpdates::default(),
            tombs: Tombstones::default(),
            timers: BTreeSet::new(),
            dirty: BTreeSet::new(),
            starved: BTreeSet::new(),
            next: 0,
            out: Vec::new(),
            config,
        };
        scheduler.timer(now + TIDY, Timer::Tidy);
        scheduler
    }

    /// Returns when [`Event::Tick`] is due, if nothing else happens first.
    pub fn wake(&self) -> Option<Time> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Returns, for a person, what [`Self::wake`] is for.
    pub fn alarm(&self) -> Option<String> {
        self.timers.first().map(|(_, timer)| format!("{timer:?}"))
    }

    /// Takes what happened, and returns what is to be done, in order.
    pub fn step(&mut self, now: Time, event: Event) -> Vec<Command> {
        let due = self.wake().map_or(now, |due| due.max(self.now));
        self.now = self.now.max(now);
        self.overslept(now.since(due));
        self.ring();
        match event {
            Event::Tick => {}
            Event::View(view) => self.see(view),
            Event::Introduced { outgoing, peer } => self.introduce(outgoing, peer),
            Event::Want { want, object, size, origin, pieces, urgency, order, reader } => {
                let terms = want::Terms { origin, urgency, order, reader };
                self.want(want, object, size, pieces, terms);
            }
            Event::Unwant { want } => self.unwant(want),
            Event::Checked { caller, object, origin, verdict } => {
                if verdict == Verdict::Granted {
                    self.found_public(caller, object, &origin);
                }
                self.checked(caller, object, &origin, verdict);
            }
            Event::Restored { object, size, pieces, sealed } => self.restored(object, size, pieces, sealed),
            Event::Evict { object } => self.withdraw(object),
            Event::Lost { object, piece } => self.lost(object, piece),
            Event::Sized { object, size } => self.sized(object, size),
            Event::Verified { object } => self.sealed(object),
            Event::RangesIgnored { object } => self.keeps(object),
            Event::SizeUnknown { object } => self.unsized_by_registry(object),
            Event::Corrupt { object, pieces } => self.wrong(object, &pieces),
            Event::Forget { object, lasts } => self.forget(object, lasts),
            Event::Drain => self.drain(),
            Event::Requested { from, incoming, request } => self.asked_by(from, incoming, request),
            Event::Sent { incoming, piece } => self.sent(incoming, piece),
            Event::Disconnected { incoming } => self.hung(incoming),
            Event::Reported { from, report } => self.reported(from, report),
            Event::Summarized { from, summary } => self.summarized(from, summary),
            Event::Framed { outgoing, frame } => self.framed(outgoing, frame),
            Event::Bytes { outgoing, piece, got } => self.bytes(outgoing, piece, got),
            Event::Arrived { outgoing, piece, sum, attestation } => self.arrived(outgoing, piece, sum, attestation),
            Event::Ended { outgoing, end } => self.ended(outgoing, end),
            Event::ReadBytes { reading, piece, got } => self.read_bytes(reading, piece, got),
            Event::ReadPiece { reading, piece, sum } => self.read_piece(reading, piece, sum),
            Event::ReadEnded { reading, end } => self.read_ended(reading, end),
        }
        self.settle();
        std::mem::take(&mut self.out)
    }

    /// Returns, for a person, what is being done to get a piece.
    pub fn explain(&self, object: &Object, piece: u32) -> Option<String> {
        let fetch = self.blobs.get(object)?.fetches.get(&piece)?;
        Some(format!("at {:?}, {:?}: {fetch:?}", self.now, self.blobs[object].is_todo(piece)))
    }

    /// Does what became possible.
    fn settle(&mut self) {
        loop {
            while let Some(object) = self.dirty.pop_first() {
                self.pump(object);
            }
            match self.starved.first().copied() {
                Some((urgency, object)) if self.has_room(urgency.0) => {
                    self.starved.remove(&(urgency, object));
                    self.dirty.insert(object);
                }
                _ => break,
            }
        }
        self.upload();
    }

    fn timer(&mut self, at: Time, timer: Timer) {
        self.timers.insert((at, timer));
    }

    /// Lets ring what is due, each once: what is set anew for a moment that is over rings with the next step, so that a mistake
    /// costs a busy clock and not the lock around us.
    fn ring(&mut self) {
        let later = self.timers.split_off(&(self.now + Duration::from_micros(1), Timer::OutgoingId(OutgoingId(0))));
        for (_, timer) in std::mem::replace(&mut self.timers, later) {
            match timer {
                Timer::OutgoingId(outgoing) => self.watch_exchange(outgoing),
                Timer::IncomingId(incoming) => self.watch_inbound(incoming),
                Timer::Fetch(place) => self.watch_fetch(place),
                Timer::Source(object) => {
                    self.dirty.insert(object);
                }
                Timer::HolderUpdate(home) => self.send_news(home),
                Timer::Leases => self.renew_leases(),
                Timer::Summary => self.summarize(),
                Timer::Moved => self.tell_new_homes(),
                Timer::Upload => {}
                Timer::Unlink(object) => self.unlink(object),
                Timer::Remind => self.remind(),
                Timer::Unsaid(object) => self.unsaid(object),
                Timer::Tidy => self.tidy(),
            }
        }
    }

    fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    fn see(&mut self, view: Arc<View>) {
        // Who is a member again was cut off from us: whatever silence made it dead is over.
        let mut new = view.members().iter().filter(|member| self.view.member(&member.peer).is_none()).peekable();
        let anybody = new.peek().is_some();
        new.for_each(|member| self.health.back(&member.peer));
        if anybody {
            self.remind_within(self.config.summary);
        }
        if self.views == 0 {
            self.untold = self.now + self.config.rereport + TOLD;
        }
        self.view = view;
        self.views += 1;
        let jitter = self.config.rereport.mul_f64(self.rng.f64());
        self.timer(self.now + jitter, Timer::Moved);
        self.dirty.extend(self.blobs.iter().filter(|(_, blob)| !blob.todo.is_empty()).map(|(object, _)| *object));
    }

    /// Returns those whom a frame of ours names and whom others may not have in their views yet.
    pub fn new_in(&self, frame: &Frame) -> Vec<Peer> {
        let new = |peer: &Peer| {
            let member = self.view.member(peer);
            member.is_none_or(|member| self.now.since(member.since) < introduced::BELIEVED)
        };
        frame.named().filter(new).collect()
    }

    /// Somebody names a member that our view may not have yet.
    fn introduce(&mut self, outgoing: OutgoingId, peer: Peer) {
        let Some(by) = self.asked.get(&outgoing).map(|asked| asked.to) else { return };
        if peer != self.me && self.view.member(&peer).is_none() {
            self.introduced.note(peer, by, self.now);
        }
    }

    /// Returns what is known of an object, from now on if it was not known.
    fn blob(&mut self, object: Object) -> &mut Blob {
        let shuffle = &mut self.rng;
        self.blobs.entry(object).or_insert_with(|| Blob::new(shuffle.u32(..)))
    }

    /// Begins to fetch a piece, or makes its fetch more urgent. None if it is there.
    fn begin(&mut self, object: Object, piece: u32, urgency: Urgency, order: Order) -> Option<&mut Fetch> {
        let (now, alone) = (self.now, self.config.registry_fallback_after);
        let patience = self.config.registry_fallback_jitter.mul_f64(self.rng.f64());
        self.hurry(object, piece, urgency);
        let blob = self.blobs.get_mut(&object)?;
        if blob.have.has(piece) {
            return None;
        }
        if !blob.fetches.contains_key(&piece) {
            self.timers.insert((now + alone + patience, Timer::Fetch(Place { object, piece })));
        }
        self.dirty.insert(object);
        Some(blob.fetch(piece, urgency, order, now, patience))
    }

    /// A piece is here, and good.
    fn gain(&mut self, from: Option<OutgoingId>, object: Object, piece: u32) {
        self.out.push(Command::Keep { from, object, piece });
        // A read of the registry that would have told may end with this.
        self.ask_at_last(object);
        let Some(blob) = self.blobs.get_mut(&object) else { return };
        let first = blob.have.is_empty();
        blob.have.insert(piece);
        let fetch = blob.end_fetch(piece);
        if blob.pieces() == Some(blob.have.len()) && !blob.sealed {
            self.out.push(Command::Verify { object });
        }
        self.dirty.insert(object);
        for via in fetch.into_iter().flat_map(|fetch| fetch.sources) {
            self.let_go(via, object, piece);
        }
        self.believe(object, piece);
        self.serve_waiting(object, piece);
        if first {
            self.plan_summary();
        }
    }

    /// One piece is not needed from a source any more; one that has nothing else to do is left.
    fn let_go(&mut self, via: Via, object: Object, piece: u32) {
        match via {
            Via::PieceRequest(outgoing) => self.drop_from_ask(outgoing, piece),
            Via::Read(reading) => self.drop_from_read(reading, object, piece),
        }
    }

    fn tidy(&mut self) {
        let view = self.view.clone();
        let member = |peer: &Peer| view.member(peer).is_some();
        self.introduced.tidy(self.now, member);
        self.health.tidy(self.now, member);
        self.tombs.tidy(self.now);
        self.updates.tidy(member);
        let mut listed = BTreeMap::new();
        for blob in self.blobs.values_mut() {
            blob.ledgers.retain(|_, ledger| {
                ledger.tidy(self.now, member, &mut listed);
                !ledger.is_empty()
            });
        }
        self.updates.count(listed);
        self.blobs.retain(|_, blob| !blob.is_idle());
        self.timer(self.now + TIDY, Timer::Tidy);
    }

    fn withdrawn(&self, object: &Object) -> bool {
        self.blobs.get(object).is_some_and(|blob| blob.withdrawn.is_some())
    }

    /// Whether a member may be asked now.
    fn usable(&self, peer: &Peer) -> bool {
        *peer != self.me && self.health.usable(peer, self.now)
    }

    /// Notes that a peer refused or was silent.
    fn bury(&mut self, peer: Peer) {
        self.health.dead(peer, self.now + self.config.peer_retry_after);
        for nobody in self.introduced.missed(&peer, self.now) {
            self.forget_claims(&nobody);
            // Whoever else was asked and does not exist will be silent as well.
            let in_vain = self.asked.iter().filter(|(_, asked)| asked.to == nobody && nobody != peer);
            let in_vain: Vec<OutgoingId> = in_vain.map(|(outgoing, _)| *outgoing).collect();
            for outgoing in in_vain {
                self.leave(outgoing, blob::Backoff { until: self.now + request::RETRY, skip: true });
            }
        }
    }

    /// Notes that a peer promised for too long, or hardly sent: what it says does not help it any more, only what it gives.
    fn despair(&mut self, peer: Peer) {
        self.health.useless(peer, self.now + self.config.deadline * 2);
        let stuck =
            |asked: &Asked| asked.to == peer && asked.flowing.is_none() && self.now.since(asked.at) >= request::STUCK;
        let others: Vec<OutgoingId> =
            self.asked.iter().filter(|(_, asked)| stuck(asked)).map(|(outgoing, _)| *outgoing).collect();
        for outgoing in others {
            self.leave(outgoing, blob::Backoff { until: self.now + request::RETRY, skip: true });
        }
    }

    /// Whether a peer is somebody who can be asked at all: names that others make up are not remembered.
    fn is_member(&self, peer: &Peer) -> bool {
        *peer != self.me && (self.view.member(peer).is_some() || self.introduced.has(peer, self.now))
    }

    /// Whether there is such a member for all that we know ourselves, so that we may name it to others.
    fn is_met(&self, peer: &Peer) -> bool {
        self.view.member(peer).is_some() || self.introduced.has_met(peer)
    }

    /// Forgets what a peer has, as far as it or others said so.
    fn forget_claims(&mut self, peer: &Peer) {
        for blob in self.blobs.values_mut() {
            blob.known.forget(peer);
            blob.ledgers.values_mut().for_each(|ledger| ledger.forget(peer));
        }
    }

    /// Puts a peer in quarantine, on our own evidence.
    fn quarantine(&mut self, peer: Peer, misbehavior: port::Misbehavior, object: Object, piece: u32) {
        if peer != self.me && self.health.quarantine(peer, self.now, self.now + self.config.quarantine) {
            self.out.push(Command::Quarantine { peer, misbehavior, object, piece });
        }
        self.forget_claims(&peer);
        if misbehavior != port::Misbehavior::Bytes {
            self.discard_vouched(peer);
        }
    }
}

#[cfg(test)]
mod tests;
