//! Does what the swarm decides: the one place where its decisions meet sockets, the disk and the clock.
//!
//! Whatever happens is told to [`Scheduler::step`] under one lock, and what it wants done is begun there in order; nothing in here
//! waits. What takes time is a task that tells of its end: `asking` (a request to a member), `answering` (a member's request to
//! us), `reading` (a request to the registry), `admitting` (a question about a caller's right). What local readers want is
//! `wanting`, the pieces on their way are `flights`, what has come is for `keeping`, and who vouches for it is kept by `vouches`.
//! There are no opinions in here: who is asked, believed or refused is decided in [`scheduler`](nydus_scheduler).

mod authorize;
pub(crate) mod blob_reader;
pub(crate) mod fetch;
mod inflight;
mod overview;
mod peer_requests;
pub(crate) mod rate_limit;
mod readers;
mod registry_reads;
mod storing;
mod tombstones;
mod trust;
mod uploads;
pub(crate) mod upstream;
mod view;

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::{Instant, SystemTime};

use nydus_rafs::Digest;
use tokio::sync::{Notify, oneshot};
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::cache::attestations::Attestations;
use crate::cache::store::Store;
use crate::cluster::{self, Node};
use crate::mirror::metrics::Decided;
use crate::transfer::fetch::{FetchContext, Fetcher};
use crate::transfer::rate_limit::Limits;
use crate::transfer::upstream::UpstreamError;
use authorize::Admission;
use inflight::{InflightPieces, Owner};
use nydus_scheduler::config::Trust;
use nydus_scheduler::grid::Pieces;
use nydus_scheduler::port::{Command, Event, Failure, Incident, IncomingId, OutgoingId, ReaderId, RegistryReadId};
use nydus_scheduler::protocol::Origin;
use nydus_scheduler::wire::Message as _;
use nydus_scheduler::{Config, Object, Peer, Scheduler, Time};
use peer_requests::Arrived;
use tombstones::Tombstones;
use uploads::ResponseWriter;

/// How long news may take.
const NEWS: std::time::Duration = std::time::Duration::from_secs(3);
/// How often it is looked whether the cache is nearly full.
const LOOK: std::time::Duration = std::time::Duration::from_secs(1);

/// The driver of one node; a handle is shared by all its tasks.
#[derive(Debug)]
pub(crate) struct Driver {
    me: Weak<Self>,
    state: Mutex<DriverState>,
    /// Told when the swarm wants to be woken before [`DriverState::alarm`].
    sooner: Notify,
    begin: Instant,
    store: Arc<Store>,
    fetcher: Arc<Fetcher>,
    attestations: Attestations,
    limits: Limits,
    tombstones: Tombstones,
    /// What is enough for readers that do not verify.
    trust: Trust,
    /// Told when more may be given to them.
    beliefs: Notify,
    node: OnceLock<Node>,
    tasks: TaskTracker,
    stop: CancellationToken,
    drained: Notify,
}

/// What is behind the lock.
#[derive(Debug)]
struct DriverState {
    scheduler: Scheduler,
    /// Until when [`Driver::keep_time`] sleeps.
    alarm: Option<Time>,
    events: VecDeque<Event>,
    next: u64,
    inflight: InflightPieces,
    wants: HashMap<ReaderId, Wanted>,
    peer_requests: HashMap<OutgoingId, peer_requests::PeerRequest>,
    uploads: HashMap<IncomingId, ResponseWriter>,
    reading: HashMap<RegistryReadId, registry_reads::Read>,
    /// Pieces behind which there is more than a member's word; kept only where that is asked for.
    proved: HashMap<Digest, Pieces>,
    /// Pieces from members whose blob has no known size yet.
    early: HashMap<(Digest, u32), Arrived>,
    /// What the registry last said about an object that could not be had.
    errors: HashMap<Digest, Arc<UpstreamError>>,
}

/// What a local reader wants.
#[derive(Debug)]
struct Wanted {
    digest: Digest,
    context: Arc<FetchContext>,
    /// Through which it hears whether it may.
    admission: Option<oneshot::Sender<Admission>>,
    /// It may.
    admitted: bool,
    /// What was said of the blob's size since.
    size: Option<u64>,
}

impl Driver {
    /// Makes the driver of a node that has what is in `store`. It does nothing before [`Driver::attach`].
    pub(crate) fn new(
        identity: &cluster::identity::Identity,
        config: Config,
        store: Arc<Store>,
        fetcher: Arc<Fetcher>,
        limits: Limits,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let trust = config.trust;
        let seed = u64::from_le_bytes(identity.peer().0[..8].try_into().expect("eight of 32 bytes"));
        let seed = seed ^ u64::from(identity.boot());
        let scheduler = Scheduler::new(identity.peer(), identity.generation(), config, seed, Time(0));
        let attestations = Attestations::new(store.dir());
        // Beside the blobs: among them it would be a stray file.
        let tombstones = Tombstones::new(store.dir().parent().unwrap_or(store.dir()));
        Arc::new_cyclic(|me| Self {
            me: me.clone(),
            state: Mutex::new(DriverState {
                scheduler,
                alarm: None,
                events: VecDeque::new(),
                next: 0,
                inflight: InflightPieces::default(),
                wants: HashMap::new(),
                peer_requests: HashMap::new(),
                uploads: HashMap::new(),
                reading: HashMap::new(),
                proved: HashMap::new(),
                early: HashMap::new(),
                errors: HashMap::new(),
            }),
            sooner: Notify::new(),
            begin: Instant::now(),
            store,
            fetcher,
            attestations,
            limits,
            tombstones,
            trust,
            beliefs: Notify::new(),
            node: OnceLock::new(),
            tasks: TaskTracker::new(),
            stop,
            drained: Notify::new(),
        })
    }

    /// Tells what the cache has, and begins to drive on the connections of `node`.
    pub(crate) async fn attach(self: &Arc<Self>, node: Node) {
        let (driver, identity) = (self.clone(), node.identity().clone());
        let restoring = tokio::task::spawn_blocking(move || {
            for event in driver.attestations.restore(&driver.store, &identity) {
                driver.feed(event);
            }
            for (object, lasts) in driver.tombstones.read(SystemTime::now()) {
                driver.add_tombstone(object, lasts);
            }
        });
        // A part of the cache that cannot be told of is fetched again.
        let _ = restoring.await;
        let table = node.watch();
        if self.node.set(node).is_err() {
            return;
        }
        self.spawn(self.clone().watch_members(table));
        self.spawn(self.clone().keep_time());
        self.spawn(self.clone().keep_room());
    }

    fn node(&self) -> Option<&Node> {
        self.node.get()
    }

    fn state(&self) -> MutexGuard<'_, DriverState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> Time {
        Time(u64::try_from(self.begin.elapsed().as_micros()).unwrap_or(u64::MAX))
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        let stop = self.stop.clone();
        // Moved once, not at every layer around it.
        let task = Box::pin(task);
        let task = self.tasks.spawn(async move {
            tokio::select! {
                () = task => {}
                () = stop.cancelled() => {}
            }
        });
        task.abort_handle()
    }

    /// Tells the swarm what happened, and begins what it wants done.
    fn feed(&self, event: Event) {
        let mut state = self.state();
        self.feed_all(&mut state, [event]);
    }

    fn feed_all(&self, state: &mut DriverState, events: impl IntoIterator<Item = Event>) {
        let Some(own) = self.me.upgrade() else { return };
        state.events.extend(events);
        while let Some(event) = state.events.pop_front() {
            if let Event::Lost { object, piece } = &event {
                self.doubt(state, &object.0, *piece);
            }
            let mut commands = state.scheduler.step(self.now(), event);
            // Members are asked last: what else is to be done, above all a request to the registry, would wait for it.
            commands.sort_by_key(|command| matches!(command, Command::Request { .. }));
            for command in commands {
                own.carry_out(state, command);
            }
        }
        // Deadlines move with every part of an answer, nearly always further away: to be woken in vain once costs less than that.
        let wake = state.scheduler.wake();
        if wake.is_some_and(|wake| state.alarm.is_none_or(|alarm| wake < alarm)) {
            state.alarm = wake;
            self.sooner.notify_one();
        }
    }

    /// Wakes the swarm when it wants to be.
    async fn keep_time(self: Arc<Self>) {
        loop {
            let wake = {
                let mut state = self.state();
                state.alarm = state.scheduler.wake();
                state.alarm
            };
            let sleeping = async {
                match wake {
                    Some(at) => tokio::time::sleep(at.since(self.now())).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = sleeping => self.feed(Event::Tick),
                () = self.sooner.notified() => {}
            }
        }
    }

    /// Withdraws what will have to leave the cache before it leaves, so that members do not come for it in vain.
    async fn keep_room(self: Arc<Self>) {
        let mut evicted = self.store.watch_evictions();
        let mut look = tokio::time::interval(LOOK);
        loop {
            let digests = tokio::select! {
                // It had to go at once.
                digest = evicted.recv() => digest.into_iter().collect(),
                _ = look.tick() => {
                    let store = self.store.clone();
                    tokio::task::spawn_blocking(move || store.next_to_leave()).await.unwrap_or_default()
                }
            };
            for digest in digests {
                self.feed(Event::Evict { object: Object(digest) });
            }
        }
    }

    /// Begins one thing that the swarm wants done.
    fn carry_out(self: &Arc<Self>, state: &mut DriverState, command: Command) {
        match command {
            Command::Request { outgoing, to, request } => self.request(state, outgoing, to, request),
            Command::Cancel { outgoing } => {
                if let Some(peer_requests) = state.peer_requests.remove(&outgoing) {
                    peer_requests.leave();
                }
            }
            Command::Keep { from, object, piece } => self.keep(state, from, object, piece),
            Command::Reject { outgoing, piece } => {
                if let Some(peer_requests) = state.peer_requests.get_mut(&outgoing) {
                    peer_requests.take(piece);
                }
            }
            Command::Drop { object, pieces } => {
                if let Some(pin) = self.store.held(&object.0) {
                    for piece in pieces.iter() {
                        pin.drop_piece(u64::from(piece));
                        self.attestations.forget(&object.0, piece);
                        self.doubt(state, &object.0, piece);
                    }
                }
            }
            Command::Trust { object, pieces } => self.believe(state, object.0, &pieces),
            Command::Answer { incoming, frame } => {
                let introduction = self.introduction(state, &frame);
                if let Some(writer) = state.uploads.get(&incoming) {
                    writer.frame(introduction, &frame);
                }
            }
            Command::Send { incoming, object, piece, offset, map } => {
                self.send(state, incoming, object, piece, offset, &map);
            }
            Command::Abort { incoming } => {
                if let Some(writer) = state.uploads.remove(&incoming) {
                    writer.abort();
                }
            }
            // Dropping what it is said through ends an answer.
            Command::Close { incoming } => drop(state.uploads.remove(&incoming)),
            Command::Read { reading, object, size, origin, pieces, offset, credential, all } => {
                self.read(state, reading, object, size, &origin, pieces, offset, credential, all);
            }
            Command::StopRead { reading } => {
                if let Some(read) = state.reading.remove(&reading) {
                    read.task.abort();
                    state.inflight.give_back(Owner::Read(reading), |_, _| None);
                }
            }
            Command::Check { caller, object, origin } => self.check(state, caller, object, origin),
            Command::PeerSize { object, size } => state.sized(&object.0, size),
            Command::Grant { want } => {
                let Some(wanted) = state.wants.get(&want) else { return };
                let known = || state.scheduler.known_size(&Object(wanted.digest));
                let size = wanted.size.or_else(|| self.store.held(&wanted.digest).map(|pin| pin.size())).or_else(known);
                state.admit(want, Ok(size));
            }
            Command::Fail { want, pieces, why } => {
                let Some(wanted) = state.wants.get(&want) else { return };
                let digest = wanted.digest;
                let told = state.errors.get(&digest).filter(|_| why != Failure::Forgotten).cloned();
                let error = told.unwrap_or_else(|| Arc::new(failure(why)));
                if matches!(why, Failure::Denied | Failure::Unproved | Failure::Forgotten) {
                    state.admit(want, Err(error.clone()));
                }
                for piece in pieces.iter() {
                    state.inflight.fail(&digest, piece, Owner::Want(want), &error);
                }
            }
            Command::Report { to, report } => self.report(to, report),
            Command::Gossip { summary } => {
                self.save_tombstones(&summary.forgotten);
                if let Some(node) = self.node() {
                    node.gossip(self.tombstones.audience(&summary.forgotten), summary.encode().into());
                }
            }
            Command::Unlink { object } => {
                self.unlink(object.0);
                self.attestations.forget_all(&object.0);
                state.proved.remove(&object.0);
            }
            Command::Drained => self.drained.notify_one(),
            Command::Quarantine { peer, misbehavior, object, piece } => {
                self.fetcher.metrics.quarantines.inc();
                tracing::warn!(
                    %peer, ?misbehavior, digest = %format_args!("sha256:{}", object.0), piece,
                    "a member gave wrong bytes, vouched for them, or named a wrong size; it is not asked for a while (`swarm.quarantine`)"
                );
            }
            Command::Verify { object } => {
                if let Some(pin) = self.store.held(&object.0) {
                    self.prove(pin);
                }
            }
            Command::Count(event) => {
                let event = match event {
                    Incident::Hedge => "hedge",
                    Incident::Silent => "silent",
                    Incident::RegistryFallback => "alone",
                    Incident::Referral => "referral",
                    Incident::Lease => "lease",
                };
                self.fetcher.metrics.decisions.get_or_create(&Decided { event }).inc();
            }
        }
    }

    fn report(self: &Arc<Self>, to: Peer, report: nydus_scheduler::protocol::Report) {
        let own = self.clone();
        self.spawn(async move {
            let Some(node) = own.node() else { return };
            let Some(member) = view::find(&node.table(), &to) else { return };
            // On a connection that a cut has swallowed the next ones would wait as long as TCP does.
            match tokio::time::timeout(NEWS, node.report(&member, report.encode().into())).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::debug!(%to, %error, "news did not arrive"),
                Err(_) => tracing::debug!(%to, limit = ?NEWS, "news was not acknowledged"),
            }
        });
    }

    /// Leaves the cluster: withdraws what is here, lets what is being sent end, until `end` at most.
    pub(crate) async fn leave(&self, end: tokio::time::Instant) {
        if let Some(node) = self.node() {
            node.say_leaving().await;
        }
        self.feed(Event::Drain);
        let _ = tokio::time::timeout_at(end, self.drained.notified()).await;
        if let Some(node) = self.node() {
            node.leave(end).await;
        }
    }

    /// Waits for what it started; its stop must have been said.
    pub(crate) async fn finish(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }
}

/// Returns where an object is read, as members tell each other.
fn origin(registry: &str, repo: &str) -> Origin {
    format!("{registry}/{repo}").into()
}

/// Returns the number of a piece as members say it; none beyond the largest object.
pub(crate) fn narrow(piece: u64) -> Option<u32> {
    u32::try_from(piece).ok().filter(|piece| *piece <= nydus_scheduler::grid::MOST_PIECES)
}

fn failure(why: Failure) -> UpstreamError {
    let reason = match why {
        Failure::Denied | Failure::Unproved => "the caller's right could not be proved",
        Failure::Refused => "the registry refuses it to this node and to every member that was asked",
        Failure::Unavailable => "no member has it, and the registry fails",
        Failure::Forgotten => "the operator had it forgotten; see `nydusctl swarm forget`",
    };
    UpstreamError::Invalid { by: "the swarm".into(), reason: reason.into() }
}
