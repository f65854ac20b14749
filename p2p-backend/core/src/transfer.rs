//! The driver: carries out the scheduler's commands with sockets, the disk and the clock. It makes no decisions.
//!
//! Events go to [`Scheduler::step`] under one lock, and its commands are begun there in order, without waiting. What
//! takes time is a task that ends in further events: `registry_reads` (with `sparse`), `peer_requests`, `uploads`,
//! `authorize`, `storing` (with `offloading`). Local callers come in through `range_reader`. A node without `[swarm]`
//! runs all of this with an empty view.

pub(crate) mod abandonment;
mod authorize;
mod background_hash;
mod congestion;
pub mod context;
mod expiry;
pub mod filling;
mod inflight;
pub mod leftovers;
mod offloading;
mod peer_requests;
mod piece_budget;
pub mod range_reader;
pub(crate) mod rate_limit;
mod reach;
mod read_ahead;
pub mod readers;
pub mod refutation;
mod registry_reads;
mod silence;
mod sparse;
mod start_gate;
mod state;
mod stopwatch;
mod storing;
mod stragglers;
mod tombstones;
mod uncached;
mod uploads;
pub mod verification;
pub(crate) mod view;
mod writes;

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use nydus_control::jobs::idle;
use nydus_host::load;
use nydus_host::sync::lock;
use nydus_rafs::Digest;
use nydus_scheduler::grid::Pieces;
use nydus_scheduler::port::{OutgoingId, ReaderId, Verdict};
use nydus_scheduler::protocol::{Sum, Urgency};
use nydus_scheduler::{Access, AuthCache, Command, Event, Object, Peer, PieceState, Scheduler, Time};
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

use crate::cache::attestations::{self, Attestations};
use crate::cache::inflight::{FetchGroup, InflightPiece};
use crate::cache::narrow;
use crate::cache::pieces::{PieceClaim, PieceLookup, PieceSource};
use crate::cache::store::{LastRead, Loss, Pin, Store};
use crate::cluster::identity::Identity;
use crate::cluster::{Node, SignedAttestation};
use crate::counters::Metrics;
use crate::origin::error::UpstreamError;
use crate::peers::Peers;
use crate::scope::Scopes;
use crate::settings::Settings;
use crate::tasks::Tasks;
use crate::upstream::Upstreams;
use authorize::Authorizer;
use context::FetchContext;
use filling::Filler;
use inflight::{Entry, Owner};
use offloading::DelayedWrites;
use peer_requests::Requester;
use rate_limit::Limits;
use reach::ConnectChecks;
use readers::{LocalReader, PieceSubscriptions};
use sparse::{Remainders, urgent_part};
use state::DriverState;
use storing::Storer;
use tombstones::{Eraser, Tombstones};
use uploads::Uploader;
use verification::Checker;
use writes::Writes;

/// While timers run, the machine's load is sampled this often.
const LOAD_INTERVAL: Duration = Duration::from_millis(100);

/// How a blob is being fetched.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct BlobTransfer {
    /// No reader waits for it.
    pub(crate) is_prefetch: bool,
    pub(crate) reads_origin: bool,
}

#[derive(Debug)]
pub struct Driver {
    store: Arc<Store>,
    upstreams: Arc<Upstreams>,
    peers: Arc<Peers>,
    scopes: Arc<Scopes>,
    metrics: Arc<Metrics>,
    tasks: Tasks,
    me: Weak<Self>,
    state: Mutex<DriverState>,
    /// Notified when a timer is due before [`DriverState::alarm`].
    timer_moved_up: Notify,
    epoch: Instant,
    attestations: Attestations,
    tombstones: Tombstones,
    limits: Limits,
    remainders: Remainders,
    writes: Writes,
    delayed_writes: DelayedWrites,
    connect_checks: ConnectChecks,
    usual_times: stragglers::UsualTimes,
    congestion: congestion::Congestion,

    proofs_changed: Notify,
    /// The blobs of which a reader got wrong bytes, until they are checked or dropped.
    mismatch_checks: Mutex<HashMap<Digest, CancellationToken>>,
    drained: Notify,
    fills: filling::Fills,
    expiries: expiry::Expiries,
    start_gate: start_gate::StartGate,
}

impl Driver {
    /// Creates the driver and its scheduler, which do nothing before [`Driver::start`].
    pub fn new(
        settings: &Settings,
        store: Arc<Store>,
        upstreams: Arc<Upstreams>,
        peers: Arc<Peers>,
        scopes: Arc<Scopes>,
        metrics: Arc<Metrics>,
        tasks: Tasks,
    ) -> Arc<Self> {
        // A node outside a cluster has no identity, and uses zeros.
        let identity = peers.identity();
        let me = identity.map_or(Peer([0; 32]), Identity::peer);
        let generation = identity.map_or(0, Identity::generation);
        // The scheduler's random choices are to differ between nodes, and between restarts of one node.
        let seed =
            u64::from_le_bytes(std::array::from_fn(|at| me.0[at])) ^ u64::from(identity.map_or(0, Identity::boot));
        let mut scheduler = Scheduler::new(me, generation, settings.decisions(), seed, Time(0));
        // The limits that the operator has set explicitly apply to bulk transfers too.
        scheduler.fix_limits(settings.fixed_limits);

        Arc::new_cyclic(|me| Self {
            start_gate: start_gate::StartGate::new(&peers),
            attestations: Attestations::new(store.dir()),
            // The file lies above the blobs' directory, in which the store would delete it as a stray file.
            tombstones: Tombstones::new(store.dir().parent().unwrap_or(store.dir())),
            store,
            upstreams,
            peers,
            scopes,
            metrics,
            tasks,
            me: me.clone(),
            state: Mutex::new(DriverState::new(scheduler)),
            timer_moved_up: Notify::new(),
            epoch: Instant::now(),
            limits: Limits::new(&settings.swarm.clone().unwrap_or_default()),
            remainders: Remainders::new(),
            writes: Writes::new(),
            delayed_writes: DelayedWrites::new(),
            connect_checks: ConnectChecks::default(),
            usual_times: stragglers::UsualTimes::default(),
            congestion: congestion::Congestion::default(),
            proofs_changed: Notify::new(),
            mismatch_checks: Mutex::default(),
            drained: Notify::new(),
            fills: filling::Fills::default(),
            expiries: expiry::Expiries::default(),
        })
    }

    /// Starts the timers and, in a cluster, advertises the cache.
    pub async fn start(self: &Arc<Self>, node: Option<Node>) {
        self.tasks.spawn(self.clone().report_losses(self.store.watch_losses()));

        if let Some(node) = node {
            // The scheduler learns the cached pieces and the saved tombstones before it sees any peer.
            let own = self.clone();
            let restore = move || {
                for pin in own.store.all().iter() {
                    own.advertise(pin);
                }
                for (object, lasts) in own.tombstones.read(SystemTime::now()) {
                    own.eraser().add_tombstone(object, lasts);
                }
            };
            if let Err(error) = tokio::task::spawn_blocking(restore).await {
                tracing::error!(%error, "cache not advertised; peers fetch its blobs elsewhere");
            }

            self.tasks
                .spawn_service(view::watch_members(self.clone(), self.peers.join(node).watch()));
            // Small blobs are not loaded yet. The pinned, uploaded and recently read ones are advertised here.
            let own = self.clone();
            self.tasks.spawn_blocking(move || own.advertise_recent());
        } else {
            // The scheduler assumes that it has peers until a membership view shows none.
            self.feed(Event::View(Arc::default()));
        }

        self.tasks.spawn_service(self.clone().run_timers());

        self.tasks
            .spawn_service(abandonment::end_abandoned_downloads(self.clone()));
    }

    pub(crate) fn authorizer(self: &Arc<Self>) -> Authorizer {
        Authorizer { driver: self.clone() }
    }

    pub fn checker(self: &Arc<Self>) -> Checker {
        Checker { driver: self.clone() }
    }

    pub fn filler(self: &Arc<Self>) -> Filler {
        Filler { driver: self.clone() }
    }

    fn storer(self: &Arc<Self>) -> Storer {
        Storer { driver: self.clone() }
    }

    fn requester(self: &Arc<Self>) -> Requester {
        Requester { driver: self.clone() }
    }

    pub fn uploader(self: &Arc<Self>) -> Uploader {
        Uploader { driver: self.clone() }
    }

    pub fn eraser(self: &Arc<Self>) -> Eraser {
        Eraser { driver: self.clone() }
    }

    fn state(&self) -> MutexGuard<'_, DriverState> {
        lock(&self.state)
    }

    fn now(&self) -> Time {
        Time(0) + self.epoch.elapsed()
    }

    fn feed(&self, event: Event) {
        self.feed_all(&mut self.state(), [event]);
    }

    /// Passes events to the scheduler and executes its commands, which may queue further events, until none is left.
    fn feed_all(&self, state: &mut DriverState, events: impl IntoIterator<Item = Event>) {
        let Some(own) = self.me.upgrade() else { return };
        state.events.extend(events);
        while let Some(event) = state.events.pop_front() {
            // A lost piece must be verified anew when it returns, and is not served from memory meanwhile.
            if let Event::Lost { object, piece } = &event {
                self.forget_proof(state, &object.0, *piece);
                state.uncached.remove(*object, *piece);
            }

            // With a stalled disk the scheduler leaves registry reads to peers. With a full write queue
            // (`are_full`), which is what the scheduler calls behind, it fetches only what peers depend on.
            if matches!(event, Event::Requested { .. } | Event::Want { .. }) && self.writes.are_stalled() {
                state.scheduler.cannot_store(self.now());
            }
            state.scheduler.set_disk_behind(self.writes.are_full());

            let mut commands = state.scheduler.step(self.now(), event);
            // Requests to peers go last, so that they do not delay one to the registry.
            commands.sort_by_key(|command| matches!(command, Command::Request { .. }));
            for command in commands {
                own.execute(state, command);
            }
        }

        // The timer task is woken only for an earlier deadline. Most deadlines move further away, and one early wake-up
        // costs less than following them.
        let wake = state.scheduler.wake();
        if wake.is_some_and(|wake| state.alarm.is_none_or(|alarm| wake < alarm)) {
            state.alarm = wake;
            self.timer_moved_up.notify_one();
        }
    }

    /// Reports what is no [`Event`], and carries out the commands.
    fn with_scheduler(self: &Arc<Self>, report: impl FnOnce(&mut Scheduler, Time) -> Vec<Command>) {
        let state = &mut *self.state();
        for command in report(&mut state.scheduler, self.now()) {
            self.execute(state, command);
        }
        self.feed_all(state, []);
    }

    fn connecting(self: &Arc<Self>, outgoing: OutgoingId) {
        self.with_scheduler(|scheduler, now| scheduler.connecting(now, outgoing));
    }

    async fn run_timers(self: Arc<Self>) {
        let mut sample_at = self.now();
        loop {
            let now = self.now();
            let crowding = (now >= sample_at).then(load::crowding);
            let alarm = {
                let mut state = self.state();
                if let Some(tasks) = crowding {
                    state.scheduler.note_crowding(now, tasks);
                    sample_at = now + LOAD_INTERVAL;
                }
                state.alarm = state.scheduler.wake();
                state.alarm
            };
            let wait = alarm.map_or(Duration::MAX, |at| at.since(self.now()));
            if tokio::time::timeout(wait, self.timer_moved_up.notified())
                .await
                .is_err()
            {
                self.feed(Event::Tick);
            }
        }
    }

    /// Carries out one command of the scheduler. It runs under the state's lock, so what has to wait becomes a task.
    fn execute(self: &Arc<Self>, state: &mut DriverState, command: Command) {
        match command {
            Command::Request { outgoing, to, request } => self.requester().request(state, outgoing, to, request),
            Command::Cancel { outgoing } => {
                if let Some(open) = state.peer_requests.remove(&outgoing) {
                    open.cancel();
                }
            }
            Command::Reject { outgoing, piece } => drop(state.take_arrived(outgoing, piece)),
            Command::Read(request) => registry_reads::read(self, state, request),
            Command::StopRead { reading } => {
                if let Some(read) = state.reads.remove(&reading) {
                    read.task.abort();
                }
                // Its unfinished pieces pass to other reads that bring them too, if there are any.
                state.release(Owner::Read(reading));
            }
            Command::Attest { object, piece, sum } => self.attest(&object.0, piece, sum),
            Command::Keep { from, object, piece } => self.storer().keep(state, from, object, piece),
            Command::Drop { object, pieces } => self.discard(state, &object.0, &pieces),
            Command::Verify { object } => {
                if let Some(pin) = self.store.pin_if_awake(&object.0) {
                    self.checker().verify(&pin);
                }
            }
            Command::Trust { object, pieces } => self.note_proof(state, object.0, &pieces),
            Command::Unlink { object } => {
                self.eraser().unlink(object.0);
                self.attestations.forget_all(&object.0);
                state.proved.remove(&object.0);
            }
            Command::Answer { incoming, frame } => self.uploader().answer(state, incoming, &frame),
            Command::Send {
                incoming,
                object,
                piece,
                offset,
                map,
            } => {
                self.uploader().answer(state, incoming, &map);
                self.uploader().send(state, incoming, object, piece, offset);
            }
            Command::Abort { incoming } => state.abort_upload(incoming),
            Command::Close { incoming } => drop(state.uploads.remove(&incoming)),
            Command::Check { access } => {
                self.tasks.spawn(
                    self.authorizer()
                        .check_in_background(access.object, self.authorizer().check(access)),
                );
            }
            Command::PeerSize { object, size } => tracing::debug!(digest = %object.0, size, "using a peer's size"),
            Command::Grant { want } => state.grant(want),
            Command::Fail { want, pieces, why } => state.fail(want, &pieces, why),
            Command::Report { to, report } => drop(self.tasks.spawn(self.requester().report(to, report))),
            Command::Gossip { summary } => self.requester().gossip(&summary),
            Command::Drained => self.drained.notify_one(),
            Command::Quarantine {
                peer,
                misbehavior,
                object,
                piece,
            } => {
                self.metrics.quarantines.inc();
                let digest = format!("sha256:{}", object.0);
                tracing::warn!(
                    %peer,
                    ?misbehavior,
                    %digest,
                    piece,
                    "peer quarantined for `swarm.quarantine`; check that node"
                );
            }
            Command::Count(incident) => self.metrics.count_incident(incident),
        }
    }

    /// Updates the gauges.
    pub fn update_metrics(&self) {
        self.store.update_gauges();
        self.upstreams.report();
        for (cause, total) in self.state().scheduler.registry_pieces() {
            self.metrics.set_registry_pieces(cause, total);
        }
        self.metrics.slow_peers.set(self.slow_peers().len() as i64);
        self.metrics.incomplete.set(self.remainders.pending() as i64);
    }

    /// Leaves the cluster: withdraws the cache, and lets uploads finish until `end`.
    pub async fn leave(&self, end: tokio::time::Instant) {
        let Some(node) = self.peers.node() else { return };
        node.say_leaving().await;
        self.feed(Event::Drain);
        if tokio::time::timeout_at(end, self.drained.notified()).await.is_err() {
            tracing::info!("drain timeout: uploads to peers cut off");
        }
        node.leave(end).await;
    }

    /// Until `end` completes and stores the pieces that were served.
    pub async fn finish(&self, end: tokio::time::Instant) {
        let stored = async {
            self.remainders.drain().await;
            self.delayed_writes.close().await;
            self.writes.finished().await;
        };
        if tokio::time::timeout_at(end, stored).await.is_err() {
            tracing::info!("incomplete pieces dropped: the registry did not send their rest in time");
        }
    }

    /// Stores a piece unless it is cached or in flight. Returns false if there is no room. Blocks.
    pub fn insert(&self, pin: &Pin, piece: u64, bytes: &Bytes) -> io::Result<bool> {
        let (mut claims, _wanted) = pin.blob().claim(piece..piece + 1, &FetchGroup::new([0; 32], false));
        let Some(claim) = claims.pop() else { return Ok(true) };
        if !claim.inflight().complete(bytes, blake3::hash(bytes).into()) {
            return Err(io::Error::other("the piece is being written by another request"));
        }
        self.store.keep(pin, claim, PieceSource::Registry, || {})
    }

    /// Quarantines a peer that has signed false checksums of `object`.
    pub fn distrust(self: &Arc<Self>, peer: Peer, object: Object) {
        self.with_scheduler(|scheduler, now| scheduler.distrust(now, peer, object));
    }

    /// Returns the members that this node passes over.
    pub(crate) fn slow_peers(&self) -> Vec<Peer> {
        self.state().scheduler.slow_peers(self.now())
    }

    /// Whether peers read a registry much faster than this node.
    pub(crate) fn has_slow_route(&self) -> bool {
        self.state().scheduler.has_slow_route(self.now())
    }

    /// Whether readers of this node are waiting for pieces.
    pub(crate) fn has_demand(&self) -> bool {
        self.state().scheduler.has_demand()
    }

    /// Whether a peer is known to have a piece.
    pub fn has_holder(&self, object: Object, piece: u64) -> bool {
        u32::try_from(piece).is_ok_and(|piece| self.state().scheduler.has_holder(&object, piece))
    }

    pub fn has_peers(&self) -> bool {
        self.state().scheduler.has_peers()
    }

    /// Whether a bulk reader of a blob should ask for less.
    pub fn is_throttled(&self, object: Object) -> bool {
        self.state().scheduler.is_throttled(object)
    }

    /// Records a peer's word about the size of a blob, and returns the size that this node goes by.
    pub(crate) fn claim_size(self: &Arc<Self>, from: Peer, object: Object, size: u64) -> Option<u64> {
        let cached = self.store.pin_if_awake(&object.0).map(|pin| pin.size());
        let state = &mut *self.state();
        let commands = state
            .scheduler
            .claim_size(self.now(), from, object, cached.unwrap_or(size));
        for command in commands {
            self.execute(state, command);
        }
        self.feed_all(state, []);
        cached.or(state.scheduler.known_size(&object))
    }

    /// Writes the tombstones into a data directory that was made again. Blocks.
    pub fn save_again(&self) {
        self.tombstones.write(SystemTime::now());
    }

    /// Returns the blobs in flight.
    pub(crate) fn fetching(&self) -> BTreeMap<Digest, BlobTransfer> {
        let state = self.state();
        let mut all = BTreeMap::<Digest, BlobTransfer>::new();
        for LocalReader { context, .. } in state.readers.values() {
            let transfer = all.entry(context.digest()).or_insert(BlobTransfer {
                is_prefetch: true,
                reads_origin: false,
            });
            transfer.is_prefetch &= context.urgency == Urgency::Prefetch;
        }
        for read in state.reads.values() {
            all.entry(read.object().0).or_default().reads_origin = true;
        }
        all
    }

    pub fn auth_cache<T>(&self, with: impl FnOnce(&mut AuthCache, Time) -> T) -> T {
        with(self.state().scheduler.auth_cache(), self.now())
    }

    /// Records that the origin has just granted an access, and stated the size, to a front end that asked by itself.
    pub fn admit(&self, access: &Access, size: u64) {
        let object = access.object;
        let granted = Event::Checked {
            access: access.clone(),
            verdict: Verdict::Granted,
        };
        self.feed_all(&mut self.state(), [Event::Sized { object, size }, granted]);
    }

    /// Refuses a size other than that with which the cached object has matched its hash: that answer is about something
    /// else.
    ///
    /// An unproved copy may itself have the wrong size. The store drops it, so none of its bytes reaches the caller.
    pub fn agreed_size(&self, object: Object, size: u64, by: &str) -> Result<u64, UpstreamError> {
        if self
            .store
            .pin_if_awake(&object.0)
            .is_some_and(|pin| pin.proved() && pin.size() != size)
        {
            let reason =
                format!("size mismatch: the content does not have {size} bytes; is a login page or proxy in between?");
            return Err(UpstreamError::Invalid { by: by.into(), reason });
        }
        Ok(size)
    }

    /// Starts to fetch the run of absent pieces at the beginning of `within`, and returns subscriptions to them. There
    /// are none if another caller was first. `first` are the bytes to read before the rest of their piece.
    fn launch(
        self: &Arc<Self>,
        pin: &Pin,
        context: &Arc<FetchContext>,
        within: Range<u64>,
        first: Option<Range<u64>>,
    ) -> PieceSubscriptions {
        let mut state = self.state();
        // A request that came through another mirror stops before any download that may be waiting for that mirror.
        let end = within
            .clone()
            .find(|piece| self.would_deadlock(&state, context, *piece))
            .unwrap_or(within.end);
        let mut reader = LocalReader::new(context, within.start..end, first);
        let (claims, subscriptions) = pin.blob().claim(within.start..end, &reader.group);
        if claims.is_empty() {
            return PieceSubscriptions::new();
        }

        reader.pieces.end = reader.pieces.start + claims.len() as u32;
        let pieces = reader.pieces.clone();
        let object = context.access.object;
        let (id, event) = state.add_reader(reader, Some(pin));
        if context.is_bulk {
            state.scheduler.set_bulk(self.now(), object, true);
        } else if context.is_for_start() {
            // Bulk transfers leave the link to a starting container for a while.
            state.windows.start_waits(self.now());
        }
        // The pieces count toward the memory budget for read-ahead, unless the caller verifies them, as nydusd does.
        state.piece_budget.add(context, claims.iter().map(PieceClaim::inflight));
        // This spawns the task that ends the reader once its subscribers have left. It comes before the download's
        // tasks, because the task that is spawned last runs first.
        self.remove_reader_when_unsubscribed(id, claims.iter().map(|claim| claim.inflight().clone()).collect());
        for (piece, claim) in pieces.clone().zip(claims) {
            state
                .inflight
                .insert((object.0, piece), Entry::new(claim, Owner::Reader(id)));
        }

        // An absent piece is reported as lost, whatever the scheduler has recorded. One that the caller has found wrong
        // (`no_peer`) is not, so that its attestation stays as evidence.
        let lost = pieces
            .filter(|_| !context.no_peer)
            .map(|piece| Event::Lost { object, piece });
        self.feed_all(&mut state, lost.chain([event]));
        (within.start..).zip(subscriptions).collect()
    }

    /// Tells the scheduler that a caller waits for those of these pieces that are being prefetched.
    fn raise_to_demand(&self, pin: &Pin, pieces: Range<u64>) {
        let mut state = self.state();
        let object = Object(pin.digest());
        let mut wants = Vec::new();
        let DriverState {
            readers,
            scheduler,
            next,
            ..
        } = &mut *state;

        // An early reader began before its caller was authorized, and has not claimed its pieces yet.
        let prefetches = readers.values_mut().filter(|reader| {
            reader.context.urgency == Urgency::Prefetch && reader.context.access.object == object && !reader.is_early
        });
        for reader in prefetches {
            // A want for a piece that has arrived or failed would fetch it again.
            let is_due = |piece: &u32| {
                pieces.contains(&u64::from(*piece))
                    && scheduler.piece_state(&object, *piece).is_some()
                    && !reader.demand_readers.iter().any(|(_, raised)| raised.contains(piece))
            };
            let due: Vec<u32> = reader.pieces.clone().filter(is_due).collect();

            // Each run of pieces is wanted a second time, as demand. Those wants end with the prefetch.
            for run in due.chunk_by(|piece, following| piece + 1 == *following) {
                *next += 1;
                let id = ReaderId(*next);
                let run = run[0]..run[0] + run.len() as u32;
                wants.push(reader.want(id, run.clone(), Urgency::Demand, Some(pin)));
                reader.demand_readers.push((id, run));
            }
        }

        if !wants.is_empty() {
            self.feed_all(&mut state, wants);
        }
    }

    /// Ends a reader once each of these pieces of its group has ended or lost its subscribers.
    fn remove_reader_when_unsubscribed(self: &Arc<Self>, id: ReaderId, pieces: Vec<Arc<InflightPiece>>) {
        let own = self.clone();
        self.tasks.spawn(async move {
            while let Some(piece) = pieces.iter().find(|piece| piece.wanted() && !piece.ended()) {
                idle(piece.group.left.notified()).await;
            }
            own.remove_reader(&mut own.state(), id);
        });
    }

    fn remove_reader(&self, state: &mut DriverState, id: ReaderId) {
        let demand_readers = state
            .readers
            .get_mut(&id)
            .map(|reader| std::mem::take(&mut reader.demand_readers))
            .unwrap_or_default();
        let wants = demand_readers.into_iter().map(|(raise, _)| raise).chain([id]);
        self.feed_all(state, wants.map(|want| Event::Unwant { want }));
        state.readers.remove(&id);
        state.release(Owner::Reader(id));
    }

    /// Whether a download on this node could be waiting for a mirror that a request came through.
    fn may_deadlock(&self, context: &FetchContext) -> bool {
        (!context.hops.is_empty() && self.upstreams.links().has_mirrors())
            || (context.is_relayed_by_cluster() & self.peers.identity().is_some())
    }

    /// Such a request joins only a download that reads the registry.
    fn would_deadlock(&self, state: &DriverState, context: &FetchContext, piece: u64) -> bool {
        let piece_state = || state.scheduler.piece_state(&context.access.object, narrow(piece)?);
        self.may_deadlock(context) && piece_state().is_some_and(|state| state != PieceState::ReadingRegistry)
    }

    /// From now on, what a caller without a credential may read from `registry` is not public.
    pub fn lend(&self, registry: &str) {
        self.state().scheduler.lend(registry);
    }

    /// Whether a range costs the link only its own bytes at first. Peers and other mirrors exchange whole pieces.
    pub(crate) fn reads_ranges(&self) -> bool {
        self.upstreams.links().reachable_mirrors().next().is_none() && !self.state().scheduler.has_peers()
    }

    /// Returns the bytes that are read first if the piece at `extent` is to be read out of order for a caller of
    /// `wanted`.
    fn sparse_part(&self, context: &FetchContext, wanted: &Range<u64>, extent: Range<u64>) -> Option<Range<u64>> {
        let part = urgent_part(context, wanted, extent.clone());
        // An incomplete piece would occupy one of the few reads of prefetch until its remainder.
        let is_demand = context.urgency == Urgency::Demand;
        let may_wait =
            is_demand && !context.is_bulk && !context.no_peer && (context.verifies || !self.peers.wants_proof());
        (part != extent && !part.is_empty() && may_wait && self.reads_ranges()).then_some(part)
    }

    fn note_proof(&self, state: &mut DriverState, digest: Digest, pieces: &Pieces) {
        if self.peers.wants_proof() {
            state.proved.entry(digest).or_default().extend(pieces);
            self.proofs_changed.notify_waiters();
        }
    }

    fn forget_proof(&self, state: &mut DriverState, digest: &Digest, piece: u32) {
        state.proved.entry(*digest).and_modify(|proved| {
            proved.remove(piece);
        });
        self.proofs_changed.notify_waiters();
    }

    fn is_proved(&self, pin: &Pin, piece: u64) -> bool {
        let proved = |piece| {
            self.state()
                .proved
                .get(&pin.digest())
                .is_some_and(|proved| proved.has(piece))
        };
        pin.proved() || pin.was_proved(piece) || narrow(piece).is_some_and(proved)
    }

    fn attest(&self, digest: &Digest, piece: u32, sum: Sum) {
        let signed = match self.peers.identity() {
            Some(identity) => SignedAttestation::sign(identity, digest, piece, sum),
            None => attestations::unsigned(sum),
        };
        self.attestations.note(digest, piece, signed);
    }

    /// Notifies the scheduler of cached pieces that it does not know and that can be attested. Blocks.
    fn advertise(&self, pin: &Pin) {
        if let Some(event) = self
            .peers
            .identity()
            .and_then(|identity| self.attestations.restore(pin, identity))
        {
            self.feed(event);
        }
    }

    /// Tells the cluster of pieces that were lost, and are back without a fetch. Blocks.
    pub fn advertise_again(self: &Arc<Self>, digest: Digest, pieces: &[u64]) {
        let Some(pin) = self.store.pin_if_awake(&digest) else {
            return;
        };
        tracing::info!(blob = %digest, pieces = pieces.len(), "nydusd supplies offloaded pieces again");
        // The report of their loss may have come too late to do this.
        let numbers = || pieces.iter().copied().filter_map(narrow);
        for piece in numbers() {
            self.attestations.forget(&digest, piece);
        }
        self.advertise(&pin);
        // The scheduler passes over a piece that it downloads for a reader, so that one has to come back later.
        let is_passed_over = |piece: &u32| self.state().scheduler.piece_state(&Object(digest), *piece).is_some();
        for piece in numbers().filter(is_passed_over) {
            pin.suspend(piece.into());
        }

        // Without a stored signature, only the blob's digest can attest a piece.
        if numbers().any(|piece| self.attestations.get(&digest, piece).is_none()) {
            self.checker().verify_soon(&pin);
        } else {
            self.checker().verify(&pin);
        }
    }

    fn discard(&self, state: &mut DriverState, digest: &Digest, pieces: &Pieces) {
        let Some(pin) = self.store.pin_if_awake(digest) else {
            return;
        };
        for piece in pieces.iter() {
            pin.drop_piece(piece.into());
            state.uncached.remove(Object(*digest), piece);
            self.attestations.forget(digest, piece);
            self.forget_proof(state, digest, piece);
        }
    }

    /// Withdraws lost pieces from the cluster. A peer that asks meanwhile is told that they are gone.
    async fn report_losses(self: Arc<Self>, mut losses: mpsc::UnboundedReceiver<Loss>) {
        while let Some(Loss { digest, pieces }) = idle(losses.recv()).await {
            let mut state = self.state();
            let object = Object(digest);
            let pin = self.store.pin_if_awake(&digest);
            // A piece that is being fetched again is skipped, because its download has reported the loss already.
            let is_absent = |piece: &u64| {
                pin.as_ref()
                    .is_none_or(|pin| matches!(pin.look(*piece), PieceLookup::Absent))
            };
            let lost: Vec<u32> = pieces.into_iter().filter(is_absent).filter_map(narrow).collect();
            for piece in lost.iter() {
                self.attestations.forget(&digest, *piece);
            }
            self.feed_all(&mut state, lost.iter().map(|&piece| Event::Lost { object, piece }));

            // The store no longer has the blob in memory. Without lost pieces it is merely idle, and no peer is told.
            if pin.is_none() {
                self.attestations.forget_blob(&digest);
                state.proved.remove(&digest);
                if lost.is_empty() {
                    state.scheduler.set_aside(object);
                } else {
                    state.scheduler.report_lost(object);
                    // Without events this only sets the timer, for the report that has just been planned.
                    self.feed_all(&mut state, []);
                }
            }
        }
    }

    /// Makes a blob ready for a caller or a peer: wakes it if it sleeps.
    pub async fn wake(self: &Arc<Self>, digest: Digest) {
        self.checker().await_refutation(&digest).await;
        if self.store.is_asleep(&digest) {
            let own = self.clone();
            let wake = move || {
                if let Some(pin) = own.store.wake(&digest, LastRead::Update) {
                    own.advertise(&pin);
                }
            };
            // It fails only when the runtime shuts down.
            drop(self.tasks.spawn_blocking(wake).await);
        }
    }

    /// Advertises the retained and the most recently read small blobs; the others wake when a peer asks. Blocks.
    fn advertise_recent(&self) {
        let retained = self.store.retained();
        let recent = self.store.recent_asleep();
        for digest in retained.keys().chain(&recent).take_while(|_| !self.tasks.is_stopping()) {
            if let Some(pin) = &self.store.wake(digest, LastRead::Keep) {
                self.advertise(pin);
            }
        }
    }
}
