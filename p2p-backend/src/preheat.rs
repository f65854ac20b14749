//! Brings a collection onto many nodes.
//!
//! This node reads it with the caller's credential, order by order. The others get an order only after this node has
//! carried it out, so the cluster has every piece that they ask for, and the credential stays here. No state is kept: a
//! repetition finds the pieces cached.

mod named;
mod pause;

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::{join, join_all};
use futures::stream::{FuturesOrdered, StreamExt as _};
use nydus_backend_core::cache::store::Store;
use nydus_backend_core::cluster::member::{Member, Standing};
use nydus_backend_core::orders::{Answer, DEMAND, MAX_ANSWER, MAX_BYTES, MAX_PARTS, ORDER, Order, Part, Worker};
use nydus_backend_core::origin::Origin;
use nydus_backend_core::peers::{Peers, host_name};
use nydus_backend_core::proxy::Proxy;
use nydus_backend_core::proxy::naming::Naming;
use nydus_backend_core::services::Services;
use nydus_backend_core::transfer::Driver;
use nydus_control::socket::preheat::{NodeReport, Preheat, Report, State};
use nydus_host::space::Size;
use nydus_host::sync::lock;
use nydus_host::window::{Bounds, Window};
use nydus_scheduler::grid::PIECE;
use tokio::sync::watch;

use crate::collections::address::Address;
use crate::collections::artifact::Platform;
use crate::collections::lister::Lister;
use crate::collections::listing::{File, Listing, Shape};
use crate::collections::providers::{Loan, Providers};
use crate::collections::reading::Reader;
use crate::collections::{Caller, Collections, Error};
use crate::sources::catalog::Catalog;
use pause::Pause;

/// Orders that another node has at once: it has connections for no more, and its peers answer at once. This node waits
/// for the origin, and has a window.
const IN_FLIGHT: usize = 3;
/// For the orders of this node. At a pause each read still ends its piece, so a slow link gets few.
const BOUNDS: Bounds = Bounds {
    first: 2 * MAX_BYTES,
    least: 2 * MAX_BYTES,
    least_share: MAX_BYTES,
    longest_round: Duration::from_millis(1200),
    ..Bounds::MIRROR
};
/// Attempts of an order.
const TRIES: u32 = 4;
/// Between them.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// For an order. A member that has died is noticed sooner, and the hash of a large blob takes minutes.
const TIMEOUT: Duration = Duration::from_secs(3600);
/// Without progress the origin is asked at this interval. The download path cannot tell: its prefetch waits minutes for
/// an origin that is only slow.
const OUTAGE_INTERVAL: Duration = Duration::from_secs(3);
/// After so many failures in a row the preheat ends.
const OUTAGE_FAILURES: u32 = 6;
/// For a node that has just started to find its cluster.
const JOINING: Duration = Duration::from_secs(30);

/// The state that the caller is shown.
pub(crate) type Shown = Arc<Mutex<Report>>;

/// The nodes that may take part in a preheat.
struct Candidates {
    own: Option<Member>,
    /// Whether this node, which reads in any case, is one of those asked for.
    counts: bool,
    others: Vec<Member>,
}

struct Run<'r> {
    preheater: &'r Preheater,
    orders: Vec<Order>,
    /// The number of orders that this node has carried out; none after its failure.
    read: watch::Sender<Option<usize>>,
    report: &'r Shown,
    pause: Pause,
}

/// Splits a preheat into requests of limited size. The first is empty, and finds the nodes that cannot take part. The
/// next ones fetch pieces, and the last ones, whose parts name no pieces, verify whole files.
fn orders(listing: &Listing) -> Vec<Order> {
    let part = |file: &File, pieces| Part {
        digest: file.object.0.0,
        size: file.size,
        origin: file.origin.clone(),
        pieces,
    };
    let pieces = listing.distinct().flat_map(|file| {
        let all = file.size.div_ceil(PIECE);
        let step = MAX_BYTES / PIECE;
        (0..all)
            .step_by(step as usize)
            .map(move |start| part(file, Some(start..all.min(start + step))))
    });

    let empty = Order {
        total: listing.size(),
        ..Order::default()
    };
    let mut orders = vec![Order {
        snapshot: listing.snapshot.clone(),
        ..empty.clone()
    }];
    for part in pieces.chain(listing.distinct().map(|file| part(file, None))) {
        // Fetching and verifying run as separate phases, so no order mixes them.
        let takes = |order: &&mut Order| {
            order
                .parts
                .last()
                .is_some_and(|last| last.pieces.is_some() == part.pieces.is_some())
                && order.parts.len() < MAX_PARTS
                && order.bytes() + part.bytes() <= MAX_BYTES
        };
        match orders.last_mut().filter(takes) {
            Some(order) => order.parts.push(part),
            None => orders.push(Order {
                parts: vec![part],
                ..empty.clone()
            }),
        }
    }
    orders
}

/// Leads preheats.
#[derive(Debug)]
pub(crate) struct Preheater {
    driver: Arc<Driver>,
    store: Arc<Store>,
    peers: Arc<Peers>,
    lister: Arc<Lister>,
    providers: Arc<Providers>,
    reader: Arc<Reader>,
    naming: Arc<Naming>,
    catalog: Arc<Catalog>,
    worker: Arc<Worker>,
}

impl Preheater {
    pub(crate) fn new(
        services: &Services,
        collections: &Collections,
        proxy: &Arc<Proxy>,
        catalog: &Arc<Catalog>,
        worker: &Arc<Worker>,
    ) -> Arc<Self> {
        Arc::new(Self {
            driver: services.driver.clone(),
            store: services.store.clone(),
            peers: services.peers.clone(),
            lister: collections.lister.clone(),
            providers: collections.providers.clone(),
            reader: collections.reader.clone(),
            naming: proxy.naming.clone(),
            catalog: catalog.clone(),
            worker: worker.clone(),
        })
    }

    /// Brings the files at a URL onto this node and others. Without `names`, any node may take part.
    ///
    /// It ends when every node has succeeded or failed, and fails only if it cannot begin or this node cannot read
    /// them.
    pub(crate) async fn preheat(
        self: &Arc<Self>,
        asked: &Preheat,
        names: &[String],
        mut caller: Caller,
        report: &Shown,
    ) -> Result<Report, Error> {
        caller.platform = asked.platform.as_deref().map(Platform::parse).transpose()?;
        let resolve = |mut caller: Caller| {
            Box::pin(async move { Ok((self.lister.resolve(&asked.url, &mut caller).await?, caller)) })
        };

        // A caller without a credential may borrow one from the node's credential providers.
        let ((named, caller), loan) = self.providers.with_loan(&asked.url, caller, resolve).await?;
        let listing = self.lister.with_signed_indexes(&named, &caller).await;
        self.check_keepable(&listing)?;
        self.note_names(&listing);
        self.peers.await_joining(JOINING).await;
        self.lister.prepare_for_outage(&listing, &caller).await?;

        // This node reads in any case. `counts` says whether it is also one of the nodes that were asked for.
        let Candidates { own, counts, others } = self.candidates(asked, names, &listing).await?;
        let wanted = asked
            .nodes
            .map_or(others.len() + usize::from(counts), |nodes| nodes.get() as usize);
        *lock(report) = first_report(&listing, own, counts, wanted);

        let read = watch::Sender::new(Some(0));
        let pause = Pause::default();
        let run = Run {
            preheater: self,
            orders: orders(&listing),
            read,
            report,
            pause,
        };
        let places = others.len().min(wanted - usize::from(counts));
        let others = Mutex::new(others);
        let followers = join_all((0..places).map(|_| run.fill_place(&others)));

        // This node reads from the origin and the others follow it. All pause while readers on one wait for pieces.
        let (read, _) = tokio::select! {
            done = join(run.read(&listing, &caller, &loan), followers) => done,
            never = run.pause.control() => match never {},
            never = run.pause.watch(|known| self.worker.watch_demand(known)) => match never {},
        };
        read.map_err(|why| Error::Unavailable(format!("{}: this node could not read it: {why}", listing.address)))?;

        let mut report = lock(report).clone();

        // nydusctl needs the layers of an unconverted image to build their indexes.
        if listing.shape == (Shape::Layers { bootstrap: None }) {
            report.plain_blobs = named
                .distinct()
                .filter_map(|file| Some(file.sha256?.to_string()))
                .collect();
        }
        let complete = report.complete();
        let url = &report.url;
        tracing::info!(url, size = report.size, complete, wanted, "preheat ended");
        Ok(report)
    }

    /// Returns the nodes that match the zone and the names. Fails if there is none.
    async fn candidates(&self, asked: &Preheat, names: &[String], listing: &Listing) -> Result<Candidates, Error> {
        let (own, mut others) = self.peers.members();
        let is_in_zone = |zone: &str| asked.zone.as_deref().is_none_or(|wanted| wanted == zone);
        let mut counts = is_in_zone(own.as_ref().map_or("", |own| &own.zone));
        let zones: BTreeSet<Box<str>> = others.iter().chain(&own).map(|member| member.zone.clone()).collect();
        others.retain(|member| is_in_zone(&member.zone) && member.standing != Standing::Leaving);
        if !names.is_empty() {
            counts &= named::retain(&self.peers, names, own.as_ref(), &mut others).await?;
        }
        if others.is_empty() && !counts {
            let zone = asked.zone.as_deref().unwrap_or_default();
            return Err(Error::Invalid(format!(
                "no node is in the zone {zone:?}; the cluster has {zones:?}"
            )));
        }
        // A repeated preheat finds the same order of nodes, and another collection gets another order.
        let id = listing.id();
        others.sort_by_cached_key(|member| *blake3::keyed_hash(&member.peer().0, &id.0).as_bytes());
        Ok(Candidates { own, counts, others })
    }

    /// Refuses a put, and a listing for which the pins and uploads of this node leave no room.
    fn check_keepable(&self, listing: &Listing) -> Result<(), Error> {
        if let Address::Put { .. } = listing.address {
            return Err(Error::Invalid(
                "a put stays only on its replicas; repeat it with `--replicas`".into(),
            ));
        }
        // The first order refuses what exceeds the whole cache. It cannot tell the pins of this listing from others.
        let room = self.store.space().room_for(&listing.blobs());
        if room < listing.size() && self.store.space().can_keep(listing.size()) {
            return Err(Error::NoRoom(format!(
                "{}: no room for {} on this node, whose pins and uploads leave {}; {}, or use `nydusctl cache unpin`",
                listing.address,
                Size(listing.size()),
                Size(room),
                self.store.space().remedy(listing.size())
            )));
        }
        Ok(())
    }

    /// Records the names of the files of sources, and publishes that of a public artifact.
    fn note_names(&self, listing: &Listing) {
        for file in listing.distinct() {
            if let Origin::Source { name, locator } = Origin::parse(&file.origin) {
                self.catalog.note_name(name, locator, file.object, file.size);
            }
        }
        if let Address::Artifact {
            registry,
            repository,
            revision,
        } = &listing.address
        {
            self.naming.publish_if_public(registry, repository, revision);
        }
    }
}

/// Returns the report of a preheat in which only this node has begun.
fn first_report(listing: &Listing, own: Option<Member>, counts: bool, wanted: usize) -> Report {
    let address = own.map(|own| own.address.to_string()).unwrap_or_default();
    let nodes = vec![NodeReport {
        name: host_name(),
        address,
        counts,
        done: 0,
        state: State::Running,
    }];
    Report {
        url: listing.url(),
        size: listing.size(),
        wanted,
        nodes,
        plain_blobs: Vec::new(),
    }
}

/// Repeats an attempt that fails.
async fn persist<F: Future<Output = Result<(), State>>>(attempt: impl Fn() -> F) -> Result<(), State> {
    for _ in 1..TRIES {
        match attempt().await {
            Err(State::Failed(_)) => tokio::time::sleep(RETRY_PAUSE).await,
            outcome => return outcome,
        }
    }
    attempt().await
}

impl Run<'_> {
    /// Runs all orders of the preheat through `attempt`, and shows the progress in row `node` of the report. `done` is
    /// called with each finished order, and returns how many may then run at once.
    async fn follow<F: Future<Output = Result<(), State>>>(
        &self,
        node: usize,
        attempt: impl Fn(usize) -> F,
        mut done: impl FnMut(usize) -> usize,
    ) -> State {
        let fetches = |at: &usize| self.orders[*at].parts.first().is_none_or(|part| part.pieces.is_some());
        let attempt = &attempt;
        let all = self.orders.len();
        let confirmations = (0..all).find(|at| !fetches(at)).unwrap_or(all);
        let mut state = State::Complete;
        let mut in_flight = IN_FLIGHT;
        // The first order runs alone, then those that fetch, and last those that confirm.
        let mut phases = VecDeque::from([0..1, 1..confirmations, confirmations..all]);
        let mut may_repeat = true;
        while let Some(phase) = phases.pop_front().filter(|_| state == State::Complete) {
            let carry_out = |at: usize| async move {
                let work = || persist(move || attempt(at));
                // After a pause the hash of a confirmation would start over.
                let can_pause = (1..confirmations).contains(&at);
                let outcome = if can_pause {
                    self.pause.around(work).await
                } else {
                    work().await
                };
                outcome.map(|()| at)
            };
            let mut waiting = phase.map(carry_out);
            let mut running = FuturesOrdered::new();
            while state == State::Complete {
                running.extend(waiting.by_ref().take(in_flight.saturating_sub(running.len())));
                match running.next().await {
                    Some(Ok(at)) => {
                        lock(self.report).nodes[node].done += self.orders[at].bytes();
                        in_flight = done(at);
                    }
                    Some(Err(failed)) => state = failed,
                    None => break,
                }
            }

            // A file that has not matched its hash is dropped, and the origin may send it right the second time.
            if phases.is_empty() && state != State::Complete && std::mem::take(&mut may_repeat) {
                state = State::Complete;
                lock(self.report).nodes[node].done = 0;
                phases.extend([1..confirmations, confirmations..all]);
            }
        }
        lock(self.report).nodes[node].state = state.clone();
        state
    }

    /// Carries out all orders on this node, which alone has the caller's credential for the origin.
    async fn read(&self, listing: &Listing, caller: &Caller, loan: &Loan) -> Result<(), String> {
        let own = self.preheater;
        // Each part is admitted anew, because tokens expire.
        let admit = |part: Part| async move {
            let file = listing.find(part.object()).ok_or("a file has left the listing")?;
            own.reader
                .admit(file, &loan.apply(caller))
                .await
                .map_err(|error| error.about(format_args!("{:?}", file.path)).to_string())
        };
        let attempt = |at: usize| async move {
            let outcome = own.worker.carry_out(self.orders[at].clone(), admit).await;
            if outcome.is_err() {
                // A password from a credential provider may have expired.
                loan.renew().await;
            }
            outcome.map_err(State::Failed)
        };

        let begin = Instant::now();

        // The window adapts the number of concurrent orders to the speed of the origin.
        let mut window = Window::new(BOUNDS);
        let done = |at: usize| {
            // Other nodes may now get this order, because the cluster has its pieces.
            self.read.send_replace(Some(at + 1));
            // The preheat is the window's only reader, number 0, and always counts as having waited for its bytes.
            window.advance(begin.elapsed(), 0, self.orders[at].bytes(), true);
            if self.orders[at]
                .parts
                .iter()
                .any(|part| own.driver.is_throttled(part.object()))
            {
                window.narrow(begin.elapsed());
            }
            // An order with many parts already has many requests, or many blobs to hash, so no window applies.
            let is_large = |order: &Order| order.bytes() > 0 && order.parts.len() <= 2;
            if self.orders.get(at + 1).is_some_and(is_large) {
                (window.size() / MAX_BYTES) as usize
            } else {
                IN_FLIGHT
            }
        };

        let state = tokio::select! {
            state = self.follow(0, attempt, done) => state,
            why = self.await_outage(listing, caller, loan) => {
                State::Failed(format!("{why}; repeat the command when its origin is back"))
            }
        };
        match state {
            State::Failed(why) => {
                // This stops the other nodes.
                self.read.send_replace(None);
                Err(why)
            }
            _ => Ok(()),
        }
    }

    /// Returns the cause when this node makes no progress, and the origin keeps failing.
    async fn await_outage(&self, listing: &Listing, caller: &Caller, loan: &Loan) -> Error {
        let mut last = None;
        let mut failures = 0;
        loop {
            tokio::time::sleep(OUTAGE_INTERVAL).await;
            let done = *self.read.borrow();
            let is_stalled = std::mem::replace(&mut last, done) == done;
            let part = done
                .and_then(|at| self.orders.get(at)?.parts.first())
                .filter(|part| is_stalled && part.pieces.is_some());
            let outcome = match part.and_then(|part| listing.find(part.object())) {
                Some(file) => self.preheater.reader.confirm(file, &loan.apply(caller)).await,
                None => Ok(()),
            };
            if outcome.is_err() {
                loan.renew().await;
            }
            failures = if outcome.is_ok() { 0 } else { failures + 1 };
            if let Some(error) = outcome.err().filter(|_| failures == OUTAGE_FAILURES) {
                return error;
            }
        }
    }

    /// Brings the collection onto one of the candidates. One that fails is replaced.
    async fn fill_place(&self, candidates: &Mutex<Vec<Member>>) {
        let next = || lock(candidates).pop();
        while let Some(member) = next() {
            let node = {
                let nodes = &mut lock(self.report).nodes;
                let address = member.address.to_string();
                nodes.push(NodeReport {
                    name: String::new(),
                    address,
                    counts: true,
                    done: 0,
                    state: State::Running,
                });
                nodes.len() - 1
            };
            let mut read = self.read.subscribe();
            // `None` means that this node could not read the origin, so no candidate can finish.
            let has_failed = async move { read.wait_for(Option::is_none).await.is_ok() };
            tokio::select! {
                state = self.follow(node, |at| self.send(node, &member, at), |_| IN_FLIGHT) => {
                    if state == State::Complete {
                        return;
                    }
                }
                _ = has_failed => return,
                never = self.pause.watch(|known| self.watch_demand(&member, known)) => match never {},
            }
        }
    }

    /// A member that does not answer has none; its orders report why.
    async fn watch_demand(&self, member: &Member, known: bool) -> bool {
        let request = vec![u8::from(known)].into();
        let answer = self.preheater.peers.ask_member(member, DEMAND, request, 1).await;
        if answer.is_err() {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        answer.is_ok_and(|answer| *answer == [1])
    }

    /// Has `member`, which is row `node` of the report, carry out order number `at`.
    async fn send(&self, node: usize, member: &Member, at: usize) -> Result<(), State> {
        let failed = |why: &str| State::Failed(why.to_owned());

        // The member gets no credential, so this node must have fetched the pieces. The first order fetches nothing.
        if self
            .read
            .subscribe()
            .wait_for(|read| at == 0 || *read > Some(at))
            .await
            .is_err()
        {
            return Err(failed("the preheat has ended"));
        }

        // The order names blobs by their digests, because each node derives its own cache names.
        let order =
            serde_json::to_vec(&self.orders[at].clone().unscoped()).map_err(|error| failed(&error.to_string()))?;
        let asked = self.preheater.peers.ask_member(member, ORDER, order.into(), MAX_ANSWER);
        let answer = match tokio::time::timeout(TIMEOUT, asked).await {
            Ok(Ok(answer)) => serde_json::from_slice(&answer).map_err(|_| failed("its answer is malformed"))?,
            Ok(Err(error)) => return Err(failed(&format!("it {error}"))),
            Err(_) => return Err(failed("it does not finish a request")),
        };

        let Answer { name, failure } = answer;
        lock(self.report).nodes[node].name = name;
        failure.map_or(Ok(()), |why| Err(State::Failed(why)))
    }
}
