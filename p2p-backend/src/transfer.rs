//! The driver: carries out the scheduler's commands with sockets, the disk and the clock. It makes no decisions.
//!
//! Events go to [`Scheduler::step`] under one lock, and its commands are begun there in order, without waiting. What takes time is a task that
//! ends in further events: `registry_reads` (with `sparse`), `peer_requests`, `uploads`, `authorize`, `storing`. Local callers come in through
//! `blob_reader` and `readers`. A node without `[swarm]` runs all of this with an empty view.

pub(crate) mod abandonment;
mod authorize;
pub(crate) mod blob_reader;
pub(crate) mod context;
pub(crate) mod filling;
mod inflight;
mod peer_requests;
mod piece_budget;
pub(crate) mod rate_limit;
mod read_ahead;
pub(crate) mod readers;
mod registry_reads;
mod sparse;
mod storing;
mod tombstones;
mod trust;
mod upkeep;
mod uploads;
pub(crate) mod verification;
pub(crate) mod view;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use nydus_rafs::Digest;
use nydus_scheduler::grid::Pieces;
use nydus_scheduler::port::{IncomingId, OutgoingId, ReaderId, RegistryReadId};
use nydus_scheduler::protocol::Urgency;
use nydus_scheduler::{Command, Event, Object, Peer, Scheduler, Time};
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::cache::attestations::Attestations;
use crate::cache::inflight::FetchGroup;
use crate::cache::pieces::PieceSource;
use crate::cache::store::{Pin, Store};
use crate::cluster::Node;
use crate::cluster::identity::Identity;
use crate::counters::Metrics;
use crate::peers::Peers;
use crate::scope::Scopes;
use crate::settings::Settings;
use crate::tasks::Tasks;
use crate::upstream::Upstreams;
use inflight::{InflightPieces, Owner};
use peer_requests::Arrived;
use rate_limit::Limits;
use readers::LocalReader;
use sparse::Backfill;
use tombstones::Tombstones;

/// Complete pieces that wait for the disk before reads of upstreams pause.
const PENDING_WRITES: u32 = 32;

#[derive(Debug)]
pub(crate) struct Driver {
    store: Arc<Store>,
    upstreams: Arc<Upstreams>,
    peers: Arc<Peers>,
    scopes: Arc<Scopes>,
    metrics: Arc<Metrics>,
    tasks: Tasks,
    me: Weak<Self>,
    state: Mutex<DriverState>,
    /// Notified when a timer is due before [`DriverState::alarm`].
    sooner: Notify,
    epoch: Instant,
    attestations: Attestations,
    tombstones: Tombstones,
    limits: Limits,
    backfill: Backfill,
    writes: Arc<Semaphore>,

    proofs_changed: Notify,
    /// The blobs of which a reader got wrong bytes, until they are checked or dropped.
    refuting: Mutex<HashMap<Digest, CancellationToken>>,
    drained: Notify,
    fills: filling::Fills,
}

#[derive(Debug)]
struct DriverState {
    scheduler: Scheduler,
    /// Until when [`Driver::run_timers`] sleeps.
    alarm: Option<Time>,
    events: VecDeque<Event>,
    next: u64,
    inflight: InflightPieces,
    readers: BTreeMap<ReaderId, LocalReader>,
    piece_budget: piece_budget::PieceBudget,
    peer_requests: HashMap<OutgoingId, peer_requests::PeerRequest>,
    uploads: HashMap<IncomingId, uploads::ResponseWriter>,
    reads: HashMap<RegistryReadId, registry_reads::Read>,
    /// Pieces that rest on more than an attestation; only with `trust = "proof"`.
    proved: HashMap<Digest, Pieces>,
    /// Pieces from peers whose blob has no known size yet.
    early: HashMap<(Digest, u32), Arrived>,
}

impl Driver {
    /// It does nothing before [`Driver::start`].
    pub(crate) fn new(
        settings: &Settings,
        store: Arc<Store>,
        upstreams: Arc<Upstreams>,
        peers: Arc<Peers>,
        scopes: Arc<Scopes>,
        metrics: Arc<Metrics>,
        tasks: Tasks,
    ) -> Arc<Self> {
        let identity = peers.identity();
        let me = identity.map_or(Peer([0; 32]), Identity::peer);
        let generation = identity.map_or(0, Identity::generation);
        let seed =
            u64::from_le_bytes(std::array::from_fn(|at| me.0[at])) ^ u64::from(identity.map_or(0, Identity::boot));
        let scheduler = Scheduler::new(me, generation, settings.decisions(), seed, Time(0));
        Arc::new_cyclic(|me| Self {
            attestations: Attestations::new(store.dir()),
            // Among the blobs its file would be a stray one.
            tombstones: Tombstones::new(store.dir().parent().unwrap_or(store.dir())),
            store,
            upstreams,
            peers,
            scopes,
            metrics,
            tasks,
            me: me.clone(),
            state: Mutex::new(DriverState::new(scheduler)),
            sooner: Notify::new(),
            epoch: Instant::now(),
            limits: Limits::new(&settings.swarm.clone().unwrap_or_default()),
            backfill: Backfill::new(),
            writes: Arc::new(Semaphore::new(PENDING_WRITES as usize)),
            proofs_changed: Notify::new(),
            refuting: Mutex::default(),
            drained: Notify::new(),
            fills: filling::Fills::default(),
        })
    }

    /// Starts the timers and, in a cluster, advertises the cache.
    pub(crate) async fn start(self: &Arc<Self>, node: Option<Node>) {
        self.tasks.spawn(self.clone().report_losses(self.store.watch_losses()));
        if let Some(node) = node {
            let own = self.clone();
            let restore = move || {
                own.store.all().iter().for_each(|pin| own.advertise(pin));
                own.tombstones
                    .read(SystemTime::now())
                    .into_iter()
                    .for_each(|(object, lasts)| own.add_tombstone(object, lasts));
            };
            if let Err(error) = tokio::task::spawn_blocking(restore).await {
                tracing::error!(%error, "cache not advertised; peers fetch its blobs elsewhere");
            }
            self.tasks.spawn(self.clone().watch_members(self.peers.join(node).watch()));
            let own = self.clone();
            self.tasks.spawn_blocking(move || own.advertise_recent());
        } else {
            self.feed(Event::View(Arc::default()));
        }
        self.tasks.spawn(self.clone().run_timers());

        self.tasks.spawn(self.clone().end_abandoned_downloads());
    }

    fn state(&self) -> MutexGuard<'_, DriverState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> Time {
        Time(0) + self.epoch.elapsed()
    }

    fn feed(&self, event: Event) {
        self.feed_all(&mut self.state(), [event]);
    }

    fn feed_all(&self, state: &mut DriverState, events: impl IntoIterator<Item = Event>) {
        let Some(own) = self.me.upgrade() else { return };
        state.events.extend(events);
        while let Some(event) = state.events.pop_front() {
            if let Event::Lost { object, piece } = &event {
                self.forget_proof(state, &object.0, *piece);
            }
            let mut commands = state.scheduler.step(self.now(), event);
            // Requests to peers last, so that they do not delay one to the registry.
            commands.sort_by_key(|command| matches!(command, Command::Request { .. }));
            commands.into_iter().for_each(|command| own.execute(state, command));
        }
        // Deadlines mostly move further away; one early wake-up costs less than following them.
        let wake = state.scheduler.wake();
        if wake.is_some_and(|wake| state.alarm.is_none_or(|alarm| wake < alarm)) {
            state.alarm = wake;
            self.sooner.notify_one();
        }
    }

    fn connecting(self: &Arc<Self>, outgoing: OutgoingId) {
        let state = &mut *self.state();
        state.scheduler.connecting(self.now(), outgoing).into_iter().for_each(|command| self.execute(state, command));
        self.feed_all(state, []);
    }

    async fn run_timers(self: Arc<Self>) {
        loop {
            let alarm = {
                let mut state = self.state();
                state.alarm = state.scheduler.wake();
                state.alarm
            };
            let wait = alarm.map_or(Duration::MAX, |at| at.since(self.now()));
            if tokio::time::timeout(wait, self.sooner.notified()).await.is_err() {
                self.feed(Event::Tick);
            }
        }
    }

    fn execute(self: &Arc<Self>, state: &mut DriverState, command: Command) {
        match command {
            Command::Request { outgoing, to, request } => self.request(state, outgoing, to, request),
            Command::Cancel { outgoing } => {
                state.peer_requests.remove(&outgoing).into_iter().for_each(|open| open.cancel());
            }
            Command::Reject { outgoing, piece } => drop(state.take_arrived(outgoing, piece)),
            Command::Read(request) => self.read(state, request),
            Command::StopRead { reading } => {
                state.reads.remove(&reading).into_iter().for_each(|read| read.task.abort());
                state.release(Owner::Read(reading));
            }
            Command::Attest { object, piece, sum } => self.attest(&object.0, piece, sum),
            Command::Keep { from, object, piece } => self.keep(state, from, object, piece),
            Command::Drop { object, pieces } => self.discard(state, &object.0, &pieces),
            Command::Verify { object } => self.store.held(&object.0).iter().for_each(|pin| self.verify(pin)),
            Command::Trust { object, pieces } => self.note_proof(state, object.0, &pieces),
            Command::Unlink { object } => {
                self.unlink(object.0);
                self.attestations.forget_all(&object.0);
                state.proved.remove(&object.0);
            }
            Command::Answer { incoming, frame } => self.answer(state, incoming, &frame),
            Command::Send { incoming, object, piece, offset, map } => {
                self.answer(state, incoming, &map);
                self.send(state, incoming, object, piece, offset);
            }
            Command::Abort { incoming } => state.abort_upload(incoming),
            Command::Close { incoming } => drop(state.uploads.remove(&incoming)),
            Command::Check { access } => {
                self.tasks.spawn(self.clone().check_in_background(access.object, self.clone().check(access)));
            }
            Command::PeerSize { object, size } => tracing::debug!(digest = %object.0, size, "using a peer's size"),
            Command::Grant { want } => state.grant(want),
            Command::Fail { want, pieces, why } => state.fail(want, &pieces, why),
            Command::Report { to, report } => drop(self.tasks.spawn(self.clone().report(to, report))),
            Command::Gossip { summary } => self.gossip(&summary),
            Command::Drained => self.drained.notify_one(),
            Command::Quarantine { peer, misbehavior, object, piece } => {
                self.metrics.quarantines.inc();
                let digest = format!("sha256:{}", object.0);
                tracing::warn!(%peer, ?misbehavior, %digest, piece, "peer quarantined for `swarm.quarantine`; check that node");
            }
            Command::Count(incident) => self.metrics.count_incident(incident),
        }
    }

    /// Updates the gauges.
    pub(crate) fn update_metrics(&self) {
        self.store.report();
        self.upstreams.report();
        self.state()
            .scheduler
            .registry_pieces()
            .for_each(|(cause, total)| self.metrics.set_registry_pieces(cause, total));
        self.metrics.incomplete.set(self.backfill.pending() as i64);
    }

    /// Leaves the cluster: withdraws the cache, and lets uploads finish until `end`.
    pub(crate) async fn leave(&self, end: tokio::time::Instant) {
        let Some(node) = self.peers.node() else { return };
        node.say_leaving().await;
        self.feed(Event::Drain);
        if tokio::time::timeout_at(end, self.drained.notified()).await.is_err() {
            tracing::info!("drain timeout: uploads to peers cut off");
        }
        node.leave(end).await;
    }

    /// Until `end` completes and stores the pieces that were served.
    pub(crate) async fn finish(&self, end: tokio::time::Instant) {
        let stored = async {
            self.backfill.drain().await;
            self.writes.acquire_many(PENDING_WRITES).await
        };
        if tokio::time::timeout_at(end, stored).await.is_err() {
            tracing::info!("incomplete pieces dropped: the registry did not send their rest in time");
        }
    }

    /// Stores a piece unless it is cached or in flight. Returns false if there is no room. Blocks.
    pub(crate) fn insert(&self, pin: &Pin, piece: u64, bytes: &Bytes) -> io::Result<bool> {
        let (mut claims, _wanted) = pin.blob().claim(piece..piece + 1, &FetchGroup::new([0; 32], false));
        let Some(claim) = claims.pop() else { return Ok(true) };
        if !claim.inflight().complete(bytes, blake3::hash(bytes).into()) {
            return Err(io::Error::other("the piece is being written by another request"));
        }
        self.store.keep(pin, claim, PieceSource::Registry, || {})
    }

    /// Returns whether all of a blob is cached and matches its hash, if it has one; peers then learn of it.
    pub(crate) async fn is_whole(self: &Arc<Self>, pin: &Pin) -> bool {
        let (own, pin) = (self.clone(), pin.clone());
        self.tasks
            .blocking(move || own.verify_now(&pin) && pin.stored() == pin.size() && (pin.proved() || !pin.has_check()))
            .await
    }

    /// Quarantines a peer that has signed false sums of `object`.
    pub(crate) fn distrust(self: &Arc<Self>, peer: Peer, object: Object) {
        let state = &mut *self.state();
        state.scheduler.distrust(self.now(), peer, object).into_iter().for_each(|command| self.execute(state, command));
        self.feed_all(state, []);
    }

    /// Whether readers of this node are waiting for pieces.
    pub(crate) fn has_demand(&self) -> bool {
        self.state().scheduler.has_demand()
    }

    /// Records a peer's word about the size of a blob, and returns the size that this node goes by.
    pub(crate) fn claim_size(self: &Arc<Self>, from: Peer, object: Object, size: u64) -> Option<u64> {
        let cached = self.store.held(&object.0).map(|pin| pin.size());
        let state = &mut *self.state();
        let commands = state.scheduler.claim_size(self.now(), from, object, cached.unwrap_or(size));
        commands.into_iter().for_each(|command| self.execute(state, command));
        self.feed_all(state, []);
        cached.or(state.scheduler.known_size(&object))
    }

    /// Writes the tombstones into a data directory that was made again. Blocks.
    pub(crate) fn save_again(&self) {
        self.tombstones.write(SystemTime::now());
    }

    /// Returns the blobs in flight, each with whether no reader waits for it, and whether this node reads its origin.
    pub(crate) fn fetching(&self) -> BTreeMap<Digest, (bool, bool)> {
        let (state, mut all) = (self.state(), BTreeMap::new());
        for LocalReader { context, .. } in state.readers.values() {
            all.entry(context.digest()).or_insert((true, false)).0 &= context.urgency == Urgency::Prefetch;
        }
        for read in state.reads.values() {
            all.entry(read.object().0).or_insert((false, false)).1 = true;
        }
        all
    }
}

impl DriverState {
    fn new(scheduler: Scheduler) -> Self {
        Self {
            scheduler,
            alarm: None,
            events: VecDeque::new(),
            next: 0,
            inflight: InflightPieces::default(),
            readers: BTreeMap::new(),
            piece_budget: piece_budget::PieceBudget::default(),
            peer_requests: HashMap::new(),
            uploads: HashMap::new(),
            reads: HashMap::new(),
            proved: HashMap::new(),
            early: HashMap::new(),
        }
    }
}
