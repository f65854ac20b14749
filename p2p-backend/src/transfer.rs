//! Does what the swarm decides: the one place where its decisions meet sockets, the disk and the clock.
//!
//! Whatever happens is told to [`Swarm::step`] under one lock, and what it wants done is begun there in order; nothing in here
//! waits. What takes time is a task that tells of its end: `asking` (a request to a member), `answering` (a member's request to
//! us), `reading` (a request to the registry), `admitting` (a question about a caller's right). What local readers want is
//! `wanting`, the pieces on their way are `flights`, what has come is for `keeping`, and who vouches for it is kept by `vouches`.
//! There are no opinions in here: who is asked, believed or refused is decided in [`swarm`](nydus_scheduler).

mod admitting;
mod answering;
mod asking;
mod belief;
pub(crate) mod blob_reader;
pub(crate) mod fetch;
mod flights;
mod keeping;
mod overview;
pub(crate) mod rate_limit;
mod reading;
mod tombs;
pub(crate) mod upstream;
mod view;
mod wanting;

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::{Instant, SystemTime};

use nydus_rafs::Digest;
use tokio::sync::{Notify, oneshot};
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::cache::attestations::Vouches;
use crate::cache::store::Store;
use crate::cluster::{self, Node};
use crate::mirror::metrics::Decided;
use crate::transfer::fetch::{Errand, Fetcher};
use crate::transfer::rate_limit::Limits;
use crate::transfer::upstream::UpstreamError;
use admitting::Admission;
use answering::Saying;
use asking::Arrived;
use flights::{Flights, Owner};
use nydus_scheduler::config::Trust;
use nydus_scheduler::grid::Pieces;
use nydus_scheduler::message::Origin;
use nydus_scheduler::port::{Event, Exchange, Failure, Inbound, Input, Output, Reading, Want};
use nydus_scheduler::wire::Message as _;
use nydus_scheduler::{Config, Object, Peer, Swarm, Time};
use tombs::Tombs;

/// How long news may take.
const NEWS: std::time::Duration = std::time::Duration::from_secs(3);
/// How often it is looked whether the cache is nearly full.
const LOOK: std::time::Duration = std::time::Duration::from_secs(1);

/// The driver of one node; a handle is shared by all its tasks.
#[derive(Debug)]
pub(crate) struct Driver {
    me: Weak<Self>,
    mind: Mutex<Mind>,
    /// Told when the swarm wants to be woken before [`Mind::alarm`].
    sooner: Notify,
    begin: Instant,
    store: Arc<Store>,
    fetcher: Arc<Fetcher>,
    vouches: Vouches,
    limits: Limits,
    tombs: Tombs,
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
struct Mind {
    swarm: Swarm,
    /// Until when [`Driver::keep_time`] sleeps.
    alarm: Option<Time>,
    inputs: VecDeque<Input>,
    next: u64,
    flights: Flights,
    wants: HashMap<Want, Wanted>,
    asking: HashMap<Exchange, asking::Asking>,
    answering: HashMap<Inbound, Saying>,
    reading: HashMap<Reading, reading::Read>,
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
    errand: Arc<Errand>,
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
        let swarm = Swarm::new(identity.peer(), identity.generation(), config, seed, Time(0));
        let vouches = Vouches::new(store.dir());
        // Beside the blobs: among them it would be a stray file.
        let tombs = Tombs::new(store.dir().parent().unwrap_or(store.dir()));
        Arc::new_cyclic(|me| Self {
            me: me.clone(),
            mind: Mutex::new(Mind {
                swarm,
                alarm: None,
                inputs: VecDeque::new(),
                next: 0,
                flights: Flights::default(),
                wants: HashMap::new(),
                asking: HashMap::new(),
                answering: HashMap::new(),
                reading: HashMap::new(),
                proved: HashMap::new(),
                early: HashMap::new(),
                errors: HashMap::new(),
            }),
            sooner: Notify::new(),
            begin: Instant::now(),
            store,
            fetcher,
            vouches,
            limits,
            tombs,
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
            for input in driver.vouches.restore(&driver.store, &identity) {
                driver.feed(input);
            }
            for (object, lasts) in driver.tombs.read(SystemTime::now()) {
                driver.bury(object, lasts);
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

    fn mind(&self) -> MutexGuard<'_, Mind> {
        self.mind.lock().unwrap_or_else(PoisonError::into_inner)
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
    fn feed(&self, input: Input) {
        let mut mind = self.mind();
        self.feed_all(&mut mind, [input]);
    }

    fn feed_all(&self, mind: &mut Mind, inputs: impl IntoIterator<Item = Input>) {
        let Some(own) = self.me.upgrade() else { return };
        mind.inputs.extend(inputs);
        while let Some(input) = mind.inputs.pop_front() {
            if let Input::Lost { object, piece } = &input {
                self.doubt(mind, &object.0, *piece);
            }
            let mut outputs = mind.swarm.step(self.now(), input);
            // Members are asked last: what else is to be done, above all a request to the registry, would wait for it.
            outputs.sort_by_key(|output| matches!(output, Output::Ask { .. }));
            for output in outputs {
                own.carry_out(mind, output);
            }
        }
        // Deadlines move with every part of an answer, nearly always further away: to be woken in vain once costs less than that.
        let wake = mind.swarm.wake();
        if wake.is_some_and(|wake| mind.alarm.is_none_or(|alarm| wake < alarm)) {
            mind.alarm = wake;
            self.sooner.notify_one();
        }
    }

    /// Wakes the swarm when it wants to be.
    async fn keep_time(self: Arc<Self>) {
        loop {
            let wake = {
                let mut mind = self.mind();
                mind.alarm = mind.swarm.wake();
                mind.alarm
            };
            let sleeping = async {
                match wake {
                    Some(at) => tokio::time::sleep(at.since(self.now())).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = sleeping => self.feed(Input::Tick),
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
                self.feed(Input::Evict { object: Object(digest) });
            }
        }
    }

    /// Begins one thing that the swarm wants done.
    fn carry_out(self: &Arc<Self>, mind: &mut Mind, output: Output) {
        match output {
            Output::Ask { exchange, to, ask } => self.ask(mind, exchange, to, ask),
            Output::Leave { exchange } => {
                if let Some(asking) = mind.asking.remove(&exchange) {
                    asking.leave();
                }
            }
            Output::Keep { from, object, piece } => self.keep(mind, from, object, piece),
            Output::Reject { exchange, piece } => {
                if let Some(asking) = mind.asking.get_mut(&exchange) {
                    asking.take(piece);
                }
            }
            Output::Drop { object, pieces } => {
                if let Some(pin) = self.store.held(&object.0) {
                    for piece in pieces.iter() {
                        pin.drop_piece(u64::from(piece));
                        self.vouches.forget(&object.0, piece);
                        self.doubt(mind, &object.0, piece);
                    }
                }
            }
            Output::Trust { object, pieces } => self.believe(mind, object.0, &pieces),
            Output::Answer { inbound, frame } => {
                let introduction = self.introduction(mind, &frame);
                if let Some(saying) = mind.answering.get(&inbound) {
                    saying.frame(introduction, &frame);
                }
            }
            Output::Send { inbound, object, piece, offset, map } => {
                self.send(mind, inbound, object, piece, offset, &map);
            }
            Output::Abort { inbound } => {
                if let Some(saying) = mind.answering.remove(&inbound) {
                    saying.abort();
                }
            }
            // Dropping what it is said through ends an answer.
            Output::Close { inbound } => drop(mind.answering.remove(&inbound)),
            Output::Read { reading, object, size, origin, pieces, offset, credential, all } => {
                self.read(mind, reading, object, size, &origin, pieces, offset, credential, all);
            }
            Output::StopRead { reading } => {
                if let Some(read) = mind.reading.remove(&reading) {
                    read.task.abort();
                    mind.flights.give_back(Owner::Reading(reading), |_, _| None);
                }
            }
            Output::Check { caller, object, origin } => self.check(mind, caller, object, origin),
            Output::Told { object, size } => mind.sized(&object.0, size),
            Output::Grant { want } => {
                let Some(wanted) = mind.wants.get(&want) else { return };
                let known = || mind.swarm.known_size(&Object(wanted.digest));
                let size = wanted.size.or_else(|| self.store.held(&wanted.digest).map(|pin| pin.size())).or_else(known);
                mind.admit(want, Ok(size));
            }
            Output::Fail { want, pieces, why } => {
                let Some(wanted) = mind.wants.get(&want) else { return };
                let digest = wanted.digest;
                let told = mind.errors.get(&digest).filter(|_| why != Failure::Forgotten).cloned();
                let error = told.unwrap_or_else(|| Arc::new(failure(why)));
                if matches!(why, Failure::Denied | Failure::Unproved | Failure::Forgotten) {
                    mind.admit(want, Err(error.clone()));
                }
                for piece in pieces.iter() {
                    mind.flights.fail(&digest, piece, Owner::Want(want), &error);
                }
            }
            Output::Report { to, report } => self.report(to, report),
            Output::Gossip { summary } => {
                self.keep_tombs(&summary.forgotten);
                if let Some(node) = self.node() {
                    node.gossip(self.tombs.audience(&summary.forgotten), summary.encode().into());
                }
            }
            Output::Unlink { object } => {
                self.unlink(object.0);
                self.vouches.forget_all(&object.0);
                mind.proved.remove(&object.0);
            }
            Output::Drained => self.drained.notify_one(),
            Output::Quarantine { peer, blame, object, piece } => {
                self.fetcher.metrics.quarantines.inc();
                tracing::warn!(
                    %peer, ?blame, digest = %format_args!("sha256:{}", object.0), piece,
                    "a member gave wrong bytes, vouched for them, or named a wrong size; it is not asked for a while (`swarm.quarantine`)"
                );
            }
            Output::Whole { object } => {
                if let Some(pin) = self.store.held(&object.0) {
                    self.prove(pin);
                }
            }
            Output::Count(event) => {
                let event = match event {
                    Event::Hedge => "hedge",
                    Event::Silent => "silent",
                    Event::Alone => "alone",
                    Event::Referral => "referral",
                    Event::Lease => "lease",
                };
                self.fetcher.metrics.decisions.get_or_create(&Decided { event }).inc();
            }
        }
    }

    fn report(self: &Arc<Self>, to: Peer, report: nydus_scheduler::message::Report) {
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
        self.feed(Input::Drain);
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
    UpstreamError::Odd { by: "the swarm".into(), reason: reason.into() }
}
