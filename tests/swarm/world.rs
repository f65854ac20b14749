//! The simulation loop: events, links, connections and the schedulers' commands.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;

use nydus_rafs::Digest;
use nydus_scheduler::grid::PIECE;
use nydus_scheduler::port::{End, OutgoingId, Verdict};
use nydus_scheduler::protocol::Summary;
use nydus_scheduler::{Command, Event, Member, Object, Peer, Time, View};

use crate::call::Call;
use crate::calls::{CONNECT_TIMEOUT, recode};
use crate::event::{Job, Scheduled, SimEvent};
use crate::host::{Cores, Cost};
use crate::livelock::LivelockDetector;
use crate::net::Link;
use crate::node::{Node, number, peer};
use crate::outcome::Outcome;
use crate::registry::{Registry, RegistryMode};
use crate::scenario::Scenario;
use crate::sickness::Sickness;
use crate::stream::Stream;

/// The origin of all objects.
pub(crate) const ORIGIN: &str = "registry.example/team/image";

/// The simulation's state.
#[derive(Debug)]
pub struct World<'s> {
    pub(crate) scenario: &'s Scenario,
    pub(crate) now: u64,
    pub(crate) turn: u64,
    pub(crate) events: BinaryHeap<Reverse<Scheduled>>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) up: Vec<Link>,
    pub(crate) down: Vec<Link>,
    /// These nodes get the bytes of the registry over a link of their own.
    pub(crate) slow_routes: BTreeMap<usize, Link>,
    pub(crate) registry: Registry,
    /// `None` if each node has a dedicated machine.
    pub(crate) cores: Option<Cores>,
    pub(crate) streams: BTreeMap<u64, Box<Stream>>,
    pub(crate) calls: BTreeMap<u64, Call>,
    /// The calls that have promised a piece, by object, piece and receiver. Some may have ended.
    pub(crate) promises: BTreeMap<(u32, u32, usize), Vec<u64>>,
    pub(crate) by_exchange: BTreeMap<(usize, u64), u64>,
    pub(crate) next: u64,
    pub(crate) rng: fastrand::Rng,
    pub(crate) view: Arc<View>,
    /// When `view` was created.
    pub(crate) viewed: u64,
    pub(crate) outcome: Outcome,
    pub(crate) unfinished: usize,
    /// By object and piece.
    pub(crate) read_by_sick_nodes: BTreeSet<(u32, u32)>,
}

/// Returns the object of this number.
pub fn object(number: u32) -> Object {
    let mut name = [7; 32];
    name[..4].copy_from_slice(&number.to_le_bytes());
    Object(Digest(name))
}

pub(crate) fn object_number(object: &Object) -> u32 {
    let [a, b, c, d, ..] = object.0.0;
    u32::from_le_bytes([a, b, c, d])
}

impl<'s> World<'s> {
    /// Runs a scenario to its end.
    pub fn run(scenario: &'s Scenario, seed: u64) -> Outcome {
        let mut world = World::new(scenario, seed);
        let mut detector = LivelockDetector::default();
        while let Some(Reverse(Scheduled(at, _, event))) = world.events.pop() {
            if at > scenario.limit || world.unfinished == 0 {
                break;
            }
            world.now = at;
            world.outcome.steps += 1;
            let what = || world.describe(&event);
            if let Some(livelock) = detector.note(at, scenario.nodes, what) {
                world.outcome.violation(livelock);
                break;
            }
            world.handle(event);
        }
        world.finish()
    }

    /// Describes an event for diagnostics.
    fn describe(&self, event: &SimEvent) -> String {
        match event {
            SimEvent::Alarm(number) => {
                format!(
                    "node {number} wakes for {}",
                    self.nodes[*number].scheduler.alarm().unwrap_or_default()
                )
            }
            SimEvent::Work(number, Job::Event(event)) => format!("node {number} receives {:.60}", format!("{event:?}")),
            other => format!("{:.60}", format!("{other:?}")),
        }
    }

    pub(crate) fn new(scenario: &'s Scenario, seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let start = scenario.epoch;
        let mut nodes = Vec::new();
        for number in 0..scenario.nodes {
            let mut config = scenario.config.clone();
            config.registries = vec!["registry.example".to_owned()];
            let began = Time(if number < scenario.settled { 0 } else { start });
            let mut scheduler = nydus_scheduler::Scheduler::new(peer(number), 1, config, rng.u64(..), began);
            scheduler.fix_limits(scenario.fixed_limits);
            nodes.push(Node::new(scheduler));
        }
        let link = |_| Link::new(scenario.rate);
        let mut world = World {
            scenario,
            now: start,
            turn: 0,
            events: BinaryHeap::new(),
            up: (0..nodes.len()).map(link).collect(),
            down: (0..nodes.len()).map(link).collect(),
            slow_routes: BTreeMap::new(),
            nodes,
            registry: Registry::new(scenario.registry_rate, scenario.registry_latency),
            cores: scenario.host.map(|host| Cores::new(host, scenario.nodes)),
            streams: BTreeMap::new(),
            calls: BTreeMap::new(),
            promises: BTreeMap::new(),
            by_exchange: BTreeMap::new(),
            next: 0,
            rng,
            view: Arc::default(),
            viewed: 0,
            outcome: Outcome::default(),
            unfinished: 0,
            read_by_sick_nodes: BTreeSet::new(),
        };
        world.registry.mode = scenario.registry_mode;
        // Each seed picks other nodes, so that their roles differ.
        let mut outliers: Vec<usize> = (0..scenario.nodes).collect();
        world.rng.shuffle(&mut outliers);
        if let Some(attack) = scenario.attack {
            outliers
                .iter()
                .take(scenario.outliers)
                .for_each(|node| world.nodes[*node].attack = Some(attack));
        }
        for node in outliers.iter().take(scenario.outliers) {
            world.nodes[*node].full = scenario.full;
            world.nodes[*node].sickness = scenario.sickness;
            world.nodes[*node].authorized = !scenario.unauthorized;
            if let Some(rate) = scenario.slow {
                (world.up[*node].rate, world.down[*node].rate) = (rate, rate);
            }
        }
        outliers
            .iter()
            .take(scenario.idle)
            .for_each(|node| world.nodes[*node].idle = true);
        world.begin();
        world
    }

    pub(crate) fn begin(&mut self) {
        let scenario = self.scenario;
        self.update_views(true);
        for number in 0..scenario.nodes {
            let within = if scenario.spread > 0 {
                self.rng.u64(..scenario.spread)
            } else {
                0
            };
            let join = self.joins(number);
            // A holder reports to the home nodes first.
            let reports = if matches!(scenario.sickness, Some(Sickness::SlowHolder(_))) {
                crate::scenario::SECOND
            } else {
                0
            };
            self.schedule(
                scenario.epoch + join + reports + within,
                SimEvent::Work(number, Job::Begin),
            );
            self.unfinished += usize::from(self.nodes[number].counts());
        }
        for (at, _) in scenario.faults.iter().enumerate() {
            self.schedule(scenario.epoch + scenario.faults[at].0, SimEvent::Fault(at));
        }
    }

    /// Returns how long after the others a node joins.
    pub(crate) fn joins(&self, node: usize) -> u64 {
        let scenario = self.scenario;
        if node < scenario.settled || scenario.storm == 0 {
            return 0;
        }
        scenario.storm * (node - scenario.settled) as u64 / (scenario.nodes - scenario.settled).max(1) as u64
    }

    pub(crate) fn schedule(&mut self, at: u64, event: SimEvent) {
        self.turn += 1;
        self.events.push(Reverse(Scheduled(at.max(self.now), self.turn, event)));
    }

    /// Schedules an event for a node's scheduler.
    pub(crate) fn notify(&mut self, at: u64, node: usize, event: Event) {
        self.schedule(at, SimEvent::Work(node, Job::Event(Box::new(event))));
    }

    /// Updates every node's view. In a partition, each side has its own.
    pub(crate) fn update_views(&mut self, all: bool) {
        let now = Time(self.now);
        let scenario = self.scenario;
        let member = |number: usize| Member {
            peer: peer(number),
            zone: scenario.zone(number),
            since: Time(if number < scenario.settled {
                0
            } else {
                scenario.epoch + self.joins(number)
            }),
            home: true,
        };
        let joined = |world: &Self, number: usize| {
            world.nodes[number].alive
                && (number < scenario.settled || scenario.epoch + world.joins(number) <= world.now)
        };
        let mut views = BTreeMap::new();
        let splits = scenario.views.max(1);
        for side in self.nodes.iter().map(|node| node.side).collect::<BTreeSet<_>>() {
            for split in 0..splits {
                let known = (0..self.nodes.len()).filter(|number| {
                    joined(self, *number)
                        && self.nodes[*number].side == side
                        // A split view lacks every seventh node, another one in each.
                        && (splits == 1 || number % 7 != split)
                });
                let view = Arc::new(View::new(known.map(member).collect(), now));
                views.insert((side, split), view);
            }
        }
        self.view = views.values().next().cloned().unwrap_or_default();
        self.viewed = self.now;
        let numbers: Vec<usize> = (0..self.nodes.len()).filter(|number| joined(self, *number)).collect();
        for number in numbers {
            let view = views[&(self.nodes[number].side, number % splits)].clone();
            if all || self.nodes[number].began.is_some() || number < scenario.settled {
                self.nodes[number].viewed = self.now;
                self.notify(self.now, number, Event::View(view));
            }
        }
    }

    /// Whether a node has another one's address: from its view, a request or an introduction.
    pub(crate) fn knows(&self, number: usize, other: usize) -> bool {
        let node = &self.nodes[number];
        let joined = self.scenario.epoch + self.joins(other);
        other < self.scenario.settled || joined <= node.viewed || node.known_peers.contains(&other)
    }

    pub(crate) fn reaches(&self, from: usize, to: usize) -> bool {
        self.nodes[from].alive && self.nodes[to].alive && self.nodes[from].side == self.nodes[to].side
    }

    /// Passes an event to a node's scheduler. Only that node's jobs may call this.
    pub(crate) fn step(&mut self, number: usize, event: Event) {
        self.charge(Cost::Step);
        if !matches!(event, Event::View(_)) {
            self.trace(number, "<-", &event);
        }
        if let Event::ReadEnded { reading, .. } = &event {
            self.nodes[number].open_reads.remove(&reading.0);
        }
        let is_behind = self.is_disk_behind(number);
        self.nodes[number].scheduler.set_disk_behind(is_behind);
        let commands = self.nodes[number].scheduler.step(Time(self.now), event);
        self.apply_commands(number, commands);
    }

    /// Tells a node's scheduler that a peer has answered a step of a handshake.
    pub(crate) fn connecting(&mut self, number: usize, outgoing: OutgoingId) {
        self.trace(number, "<- connecting", &outgoing);
        let commands = self.nodes[number].scheduler.connecting(Time(self.now), outgoing);
        self.apply_commands(number, commands);
    }

    fn apply_commands(&mut self, number: usize, commands: Vec<Command>) {
        let node = &mut self.nodes[number];
        if let Some(wake) = node.scheduler.wake()
            && wake.0 < node.tick
        {
            node.tick = wake.0.max(self.now);
            let at = node.tick;
            self.schedule(at, SimEvent::Alarm(number));
        }
        for command in commands {
            self.trace(number, "->", &command);
            self.execute(number, command);
        }
    }

    /// Records a line in which peers have their numbers.
    fn trace(&mut self, number: usize, direction: &str, what: &impl std::fmt::Debug) {
        if self.scenario.trace {
            let line = format!("{} us: node {number} {direction} {what:?}", self.now);
            let name = |line: String, node| line.replace(&format!("{:?}", peer(node)), &format!("node {node}"));
            self.outcome.trace.push((0..self.nodes.len()).fold(line, name));
        }
    }

    pub(crate) fn execute(&mut self, number: usize, command: Command) {
        match command {
            Command::Request { outgoing, to, request } => self.call(number, outgoing, to, request),
            Command::Cancel { outgoing } => self.leave(number, outgoing),
            Command::Keep { from, object, piece } => self.keep(number, from, object_number(&object), piece),
            Command::Reject { outgoing, piece } => {
                self.nodes[number].arrived.remove(&(outgoing.0, piece));
            }
            Command::Drop { object, pieces } => {
                for piece in pieces.iter() {
                    self.nodes[number].disk.remove(&(object_number(&object), piece));
                    self.break_uploads(number, object_number(&object), piece);
                }
            }
            Command::Attest { .. } | Command::Trust { .. } | Command::PeerSize { .. } | Command::Drained => {}
            Command::Answer { incoming, frame } => self.answer(number, incoming, frame),
            Command::Send {
                incoming,
                object,
                piece,
                offset,
                map,
            } => {
                self.send(number, incoming, object_number(&object), piece, u64::from(offset), map);
            }
            Command::Abort { incoming } => self.abort_call(incoming.0),
            Command::Close { incoming } => self.end_call(incoming.0, End::Finished),
            Command::Read(request) => self.read(number, request),
            Command::StopRead { reading } => self.stop_read(number, reading.0),
            Command::Check { access } if self.nodes[number].sickness == Some(Sickness::NoRoute) => {
                self.notify(
                    self.now + CONNECT_TIMEOUT,
                    number,
                    Event::Checked {
                        access,
                        verdict: Verdict::Unknown,
                    },
                );
            }
            Command::Check { access } => {
                let may = self.nodes[number].authorized;
                let verdict = match self.registry.mode {
                    RegistryMode::Down => Verdict::Unknown,
                    RegistryMode::RequiresToken if access.caller.is_none() || !may => Verdict::Denied,
                    _ if !may => Verdict::Denied,
                    _ => Verdict::Granted,
                };
                self.notify(
                    self.now + self.registry_round_trip(number),
                    number,
                    Event::Checked { access, verdict },
                );
            }
            Command::Grant { want } => self.granted(number, want),
            Command::Fail { want, why, pieces } => {
                if self.nodes[number].authorized && self.nodes[number].sickness != Some(Sickness::NoRoute) {
                    let now = self.now;
                    self.outcome.violation(format!(
                        "{now} us: node {number} failed want {} for {pieces:?}: {why:?}",
                        want.0
                    ));
                }
                self.finish_reader(number);
            }
            Command::Report { to, report } => self.report(number, to, report),
            Command::Gossip { summary } => self.gossip(number, summary),
            Command::Unlink { object } => {
                let object = object_number(&object);
                let now = self.now;
                let node = &mut self.nodes[number];
                node.disk.retain(|(other, _), _| *other != object);
                node.unlinked.insert(object, now);
            }
            Command::Quarantine {
                peer,
                misbehavior,
                object,
                piece,
            } => {
                self.check_quarantine(number, peer, misbehavior, object, piece);
            }
            Command::Verify { object } => self.verify_blob(number, object),
            Command::Count(event) => *self.outcome.events.entry(event).or_default() += 1,
        }
    }

    /// Gossip reaches only a few dozen nodes, at once; requests go to one holder of many anyway.
    pub(crate) fn gossip(&mut self, from: usize, summary: Summary) {
        let summary = if self.scenario.encode {
            recode(&summary)
        } else {
            summary
        };
        let count = self.nodes.len().min(32);
        for _ in 0..count {
            let to = self.rng.usize(..self.nodes.len());
            if to != from && self.reaches(from, to) {
                let event = Event::Summarized {
                    from: peer(from),
                    summary: summary.clone(),
                };
                let delay = self.rng.u64(100_000..1_000_000);
                self.notify(self.now + delay, to, event);
            }
        }
    }

    pub(crate) fn handle(&mut self, event: SimEvent) {
        let print = &mut self.outcome.fingerprint;
        *print = (*print ^ self.now).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(7);
        match event {
            // An earlier timer may have replaced this one.
            SimEvent::Alarm(number) if self.nodes[number].tick == self.now => {
                self.nodes[number].tick = u64::MAX;
                self.work(number, Job::Event(Box::new(Event::Tick)));
            }
            SimEvent::Alarm(_) => {}
            SimEvent::Work(number, job) => self.work(number, job),
            SimEvent::Run { process, until } => self.run_process(process, until),
            SimEvent::Flight { call, left } => self.flight_arrives(call, left),
            SimEvent::Open(stream) => self.write(stream),
            SimEvent::Reached(segment) => self.reached(segment),
            SimEvent::Landed(segment) => self.landed(segment),
            SimEvent::Acknowledged(segment) => self.acknowledged(segment),
            SimEvent::Fault(at) => self.fault(at),
        }
    }

    pub(crate) fn run_job(&mut self, number: usize, job: Job) {
        match job {
            Job::Event(event) => {
                if let Event::Lost { object, piece } = &*event {
                    if self.is_being_sent(number, object_number(object), *piece) {
                        // An upload holds the piece until it is sent.
                        return self.notify(self.now + 10_000, number, *event);
                    }
                    self.nodes[number].disk.remove(&(object_number(object), *piece));
                }
                self.step(number, *event);
            }
            Job::WatchRead(reading) => self.watch_read(number, reading),
            Job::CanConnect => self.nodes[number].scheduler.can_connect(&ORIGIN.into()),
            Job::CannotConnect => {
                let commands = self.nodes[number]
                    .scheduler
                    .cannot_connect(Time(self.now), &ORIGIN.into());
                self.apply_commands(number, commands);
            }
            Job::Begin => self.begin_reader(number),
            Job::Advance(object) => self.advance(number, object),
            Job::Flight { call, left } => self.answer_flight(call, left),
            Job::Write(stream) => self.write(stream),
            Job::Read(stream) => self.read_stream(stream),
            Job::Closed { call, end } => self.closed(call, end),
            Job::Hung { call } => self.hung(call),
            Job::Frame { call, frame } => self.frame_arrives(call, *frame),
            Job::Drip { call, piece, got } => {
                if let Some(outgoing) = self
                    .calls
                    .get(&call)
                    .filter(|call| !call.left)
                    .map(|call| call.outgoing)
                {
                    self.step(number, Event::Bytes { outgoing, piece, got });
                }
            }
        }
    }

    pub(crate) fn finish(mut self) -> Outcome {
        let scenario = self.scenario;
        let mut times = Vec::new();
        for (number, node) in self.nodes.iter().enumerate() {
            for (cause, pieces) in node.scheduler.registry_pieces() {
                *self.outcome.causes.entry(cause).or_default() += pieces;
            }
            if !node.alive || !node.counts() {
                continue;
            }
            match (node.began, node.done) {
                (Some(began), Some(done)) => {
                    times.push(done - began);
                    self.outcome.last = self.outcome.last.max(done - scenario.epoch);
                }
                _ => {
                    let next = node
                        .readers
                        .first_key_value()
                        .map(|(name, reader)| (*name, reader.next));
                    let fetch = next.and_then(|(name, piece)| node.scheduler.explain(&object(name), piece));
                    self.outcome.violation(format!(
                        "node {number} is stranded at (object, piece) {next:?}; {fetch:?}"
                    ));
                }
            }
        }
        self.outcome.unavoidable += self.bytes_of_sick_nodes();
        times.sort_unstable();
        self.outcome.nodes = times.len();
        self.outcome.slowest = times.last().copied().unwrap_or(0);
        self.outcome.median = times.get(times.len() / 2).copied().unwrap_or(0);
        self.outcome.wanted = u64::from(scenario.pieces) * PIECE * u64::from(scenario.objects);
        self.outcome.requests = self.registry.requests;
        self.outcome.refused = self.registry.refused;
        self.outcome.busiest = self.nodes.iter().map(|node| node.requests_received).max().unwrap_or(0);
        self.outcome.max_uploaded = self.up.iter().map(|link| link.carried).max().unwrap_or(0);
        self.outcome
    }
}

pub(crate) fn number_of(peer: &Peer, nodes: usize) -> Option<usize> {
    let found = number(peer);
    (found < nodes && crate::node::peer(found) == *peer).then_some(found)
}
