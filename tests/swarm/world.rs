//! The simulation loop: events, network cards, connections and the schedulers' commands.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;

use nydus_rafs::Digest;
use nydus_scheduler::grid::PIECE;
use nydus_scheduler::port::{End, ReadRequest, Verdict};
use nydus_scheduler::protocol::Summary;
use nydus_scheduler::{Command, Event, Member, Object, Peer, Time, View};

use crate::call::Call;
use crate::calls::recode;
use crate::event::{Happening, Planned};
use crate::liar::silent;
use crate::net::{Flow, Line};
use crate::node::{Node, number, peer};
use crate::outcome::Outcome;
use crate::registry::{Mood, Registry};
use crate::scenario::Scenario;
use crate::standstill::Standstill;

/// Segments between progress reports.
pub(crate) const TELL: u64 = 4;
/// The origin of all objects.
pub(crate) const ORIGIN: &str = "registry.example/team/image";

/// The simulation's state.
#[derive(Debug)]
pub struct World<'s> {
    pub(crate) scenario: &'s Scenario,
    pub(crate) now: u64,
    pub(crate) turn: u64,
    pub(crate) events: BinaryHeap<Reverse<Planned>>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) up: Vec<Line>,
    pub(crate) down: Vec<Line>,
    pub(crate) registry: Registry,
    pub(crate) flows: Vec<Flow>,
    pub(crate) spare_flows: Vec<usize>,
    pub(crate) calls: BTreeMap<u64, Call>,
    /// The requests on which a node is promised a piece of an object; some of them are over.
    pub(crate) promises: BTreeMap<(u32, u32, usize), Vec<u64>>,
    pub(crate) by_exchange: BTreeMap<(usize, u64), u64>,
    pub(crate) next: u64,
    pub(crate) rng: fastrand::Rng,
    pub(crate) view: Arc<View>,
    /// When it was made.
    pub(crate) viewed: u64,
    pub(crate) outcome: Outcome,
    pub(crate) unfinished: usize,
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
        let mut standstill = Standstill::default();
        while let Some(Reverse(Planned(at, _, event))) = world.events.pop() {
            if at > scenario.limit || world.unfinished == 0 {
                break;
            }
            world.now = at;
            world.outcome.steps += 1;
            let what = || world.tell(&event);
            if let Some(circle) = standstill.note(at, scenario.nodes, what) {
                world.outcome.wrong(circle);
                break;
            }
            world.happen(event);
        }
        world.finish()
    }

    /// Describes an event for diagnostics.
    fn tell(&self, event: &Happening) -> String {
        match event {
            Happening::Tick(number) => {
                format!("node {number} wakes for {}", self.nodes[*number].scheduler.alarm().unwrap_or_default())
            }
            Happening::Event(number, event) => format!("node {number} is told {:.60}", format!("{event:?}")),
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
            let scheduler = nydus_scheduler::Scheduler::new(peer(number), 1, config, rng.u64(..), began);
            nodes.push(Node::new(scheduler));
        }
        let line = |_| Line::new(scenario.rate);
        let mut world = World {
            scenario,
            now: start,
            turn: 0,
            events: BinaryHeap::new(),
            up: (0..nodes.len()).map(line).collect(),
            down: (0..nodes.len()).map(line).collect(),
            nodes,
            registry: Registry::new(scenario.registry_rate, scenario.registry_latency),
            flows: Vec::new(),
            spare_flows: Vec::new(),
            calls: BTreeMap::new(),
            promises: BTreeMap::new(),
            by_exchange: BTreeMap::new(),
            next: 0,
            rng,
            view: Arc::default(),
            viewed: 0,
            outcome: Outcome::default(),
            unfinished: 0,
        };
        world.registry.mood = scenario.mood;
        // Other nodes in every seed, so that their duties differ.
        let mut odd: Vec<usize> = (0..scenario.nodes).collect();
        world.rng.shuffle(&mut odd);
        if let Some(lie) = scenario.lie {
            odd.iter().take(scenario.odd).for_each(|node| world.nodes[*node].lie = Some(lie));
        }
        for node in odd.iter().take(scenario.odd) {
            world.nodes[*node].full = scenario.full;
            world.nodes[*node].right = !scenario.strangers;
            if let Some(rate) = scenario.slow {
                (world.up[*node].rate, world.down[*node].rate) = (rate, rate);
            }
        }
        world.begin();
        world
    }

    pub(crate) fn begin(&mut self) {
        let scenario = self.scenario;
        self.look_around(true);
        for number in 0..scenario.nodes {
            let within = if scenario.spread > 0 { self.rng.u64(..scenario.spread) } else { 0 };
            let join = self.joins(number);
            self.plan(scenario.epoch + join + within, Happening::Begin(number));
            self.unfinished += usize::from(self.nodes[number].lie.is_none());
        }
        for (at, _) in scenario.faults.iter().enumerate() {
            self.plan(scenario.epoch + scenario.faults[at].0, Happening::Fault(at));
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

    pub(crate) fn plan(&mut self, at: u64, event: Happening) {
        self.turn += 1;
        self.events.push(Reverse(Planned(at.max(self.now), self.turn, event)));
    }

    /// Updates every node's view. In a partition, each side has its own.
    pub(crate) fn look_around(&mut self, all: bool) {
        let now = Time(self.now);
        let scenario = self.scenario;
        let member = |number: usize| Member {
            peer: peer(number),
            zone: scenario.zone(number),
            since: Time(if number < scenario.settled { 0 } else { scenario.epoch + self.joins(number) }),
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
                self.step(number, Event::View(view));
            }
        }
    }

    /// Whether a node knows where another one is: its view has it, it was asked by it, or it was introduced.
    pub(crate) fn knows(&self, number: usize, other: usize) -> bool {
        let node = &self.nodes[number];
        let joined = self.scenario.epoch + self.joins(other);
        other < self.scenario.settled || joined <= node.viewed || node.met.contains(&other)
    }

    pub(crate) fn reaches(&self, from: usize, to: usize) -> bool {
        self.nodes[from].alive && self.nodes[to].alive && self.nodes[from].side == self.nodes[to].side
    }

    pub(crate) fn step(&mut self, number: usize, event: Event) {
        let node = &mut self.nodes[number];
        if !node.alive {
            return;
        }
        if node.asleep > self.now {
            // Delivered when the node resumes.
            let at = node.asleep;
            self.plan(at, Happening::Event(number, Box::new(event)));
            return;
        }
        let commands = node.scheduler.step(Time(self.now), event);
        if let Some(wake) = node.scheduler.wake()
            && wake.0 < node.tick
        {
            node.tick = wake.0.max(self.now);
            let at = node.tick;
            self.plan(at, Happening::Tick(number));
        }
        for command in commands {
            self.carry_out(number, command);
        }
    }

    pub(crate) fn carry_out(&mut self, number: usize, command: Command) {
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
                    if self.nodes[number].done.is_none() && self.nodes[number].began.is_some() {
                        self.nodes[number].missing.insert((object_number(&object), piece));
                    }
                }
            }
            Command::Attest { .. } | Command::Trust { .. } | Command::PeerSize { .. } | Command::Drained => {}
            Command::Answer { incoming, frame } => self.answer(number, incoming, frame),
            Command::Send { incoming, object, piece, offset, map } => {
                self.send(number, incoming, object_number(&object), piece, u64::from(offset), map);
            }
            Command::Abort { incoming } => {
                self.stop_call_flow(incoming.0);
                self.end_call(incoming.0, End::Broken);
            }
            Command::Close { incoming } => self.end_call(incoming.0, End::Finished),
            Command::Read(ReadRequest { reading, object, pieces, offset, credential, .. }) => {
                self.read(number, reading, object_number(&object), pieces, u64::from(offset), credential);
            }
            Command::StopRead { reading } => {
                if let Some(flow) = self.nodes[number].readings.remove(&reading.0) {
                    self.flows[flow].dead = true;
                } else {
                    self.nodes[number].readings.insert(reading.0, usize::MAX);
                }
            }
            Command::Check { access } => {
                let may = self.nodes[number].right;
                let verdict = match self.registry.mood {
                    Mood::Down => Verdict::Unknown,
                    Mood::Strict if access.caller.is_none() || !may => Verdict::Denied,
                    _ if !may => Verdict::Denied,
                    _ => Verdict::Granted,
                };
                let event = Event::Checked { access, verdict };
                self.plan(self.now + self.registry.latency, Happening::Event(number, Box::new(event)));
            }
            Command::Grant { want } => {
                self.nodes[number].granted.insert(want.0);
                if !self.nodes[number].right {
                    self.outcome.wrong(format!("node {number} gives its reader what that has no right to"));
                }
                self.look_at_reader(number);
            }
            Command::Fail { want, why, pieces } => {
                if self.nodes[number].right {
                    let now = self.now;
                    self.outcome
                        .wrong(format!("{now} us: node {number} failed want {} for {pieces:?}: {why:?}", want.0));
                }
                self.finish_reader(number);
            }
            Command::Report { to, report } => {
                self.outcome.messages += 1;
                *self.outcome.kinds.entry("report").or_default() += 1;
                let to = number_of(&to, self.nodes.len());
                let report = if self.scenario.encode { recode(&report) } else { report };
                if let Some(to) = to.filter(|to| self.reaches(number, *to)) {
                    self.plan(
                        self.now + self.scenario.half,
                        Happening::Report { from: number, to, report: Box::new(report) },
                    );
                }
            }
            Command::Gossip { summary } => self.gossip(number, summary),
            Command::Unlink { object } => {
                let object = object_number(&object);
                let now = self.now;
                let node = &mut self.nodes[number];
                node.disk.retain(|(other, _), _| *other != object);
                node.unlinked.insert(object, now);
            }
            Command::Quarantine { peer, misbehavior, object, piece } => {
                self.blamed(number, peer, misbehavior, object, piece);
            }
            Command::Verify { object } => self.whole(number, object),
            Command::Count(event) => *self.outcome.events.entry(event).or_default() += 1,
        }
    }

    /// Gossip reaches only a few dozen nodes, at once; requests go to one holder of many anyway.
    pub(crate) fn gossip(&mut self, from: usize, summary: Summary) {
        let summary = if self.scenario.encode { recode(&summary) } else { summary };
        let count = self.nodes.len().min(32);
        for _ in 0..count {
            let to = self.rng.usize(..self.nodes.len());
            if to != from && self.reaches(from, to) {
                let event = Event::Summarized { from: peer(from), summary: summary.clone() };
                let delay = self.rng.u64(100_000..1_000_000);
                self.plan(self.now + delay, Happening::Event(to, Box::new(event)));
            }
        }
    }

    pub(crate) fn happen(&mut self, event: Happening) {
        let print = &mut self.outcome.fingerprint;
        *print = (*print ^ self.now).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(7);
        match event {
            // An earlier one may have taken its place since it was planned.
            Happening::Tick(number) if self.nodes[number].tick == self.now => {
                self.nodes[number].tick = u64::MAX;
                self.step(number, Event::Tick);
            }
            Happening::Tick(_) => {}
            Happening::Event(number, event) => {
                if let Event::Lost { object, piece } = &*event {
                    if self.is_being_sent(number, object_number(object), *piece) {
                        // An upload holds the piece until it is sent.
                        self.plan(self.now + 10_000, Happening::Event(number, event));
                        return;
                    }
                    self.nodes[number].disk.remove(&(object_number(object), *piece));
                }
                self.step(number, *event);
            }
            Happening::PieceRequest { call, bytes, request } => self.ask_arrives(call, &bytes, request),
            Happening::Frame { call, frame } => self.frame_arrives(call, *frame),
            Happening::Closed { call, end } => self.closed(call, end),
            Happening::Hung { call } => self.hung(call),
            Happening::Report { from, to, report } => {
                if self.reaches(from, to) && self.nodes[to].lie.is_none_or(|lie| !silent(lie)) {
                    self.step(to, Event::Reported { from: peer(from), report: *report });
                }
            }
            Happening::Open { node, reading, object, pieces, offset } => {
                self.open(node, reading, object, pieces, offset);
            }
            Happening::Left(flow) => self.left(flow),
            Happening::Reached(flow, bytes) => self.reached(flow, bytes),
            Happening::Landed(flow, bytes) => self.landed(flow, bytes),
            Happening::Drip { call, piece, got } => {
                if let Some(call) = self.calls.get(&call).filter(|call| !call.left) {
                    let (from, outgoing) = (call.from, call.outgoing);
                    self.step(from, Event::Bytes { outgoing, piece, got });
                }
            }
            Happening::Begin(number) => self.begin_reader(number),
            Happening::Fault(at) => self.fault(at),
        }
    }

    pub(crate) fn finish(mut self) -> Outcome {
        let scenario = self.scenario;
        let mut times = Vec::new();
        for (number, node) in self.nodes.iter().enumerate() {
            if !node.alive || node.lie.is_some() {
                continue;
            }
            match (node.began, node.done) {
                (Some(began), Some(done)) => {
                    times.push(done - began);
                    self.outcome.last = self.outcome.last.max(done - scenario.epoch);
                }
                _ => {
                    let missing: Vec<_> = node.missing.iter().take(4).collect();
                    let what = format!("node {number} is stranded, {} pieces missing: {missing:?}", node.missing.len());
                    let fetch =
                        node.missing.first().and_then(|(name, piece)| node.scheduler.explain(&object(*name), *piece));
                    self.outcome.wrong(format!("{what}; {fetch:?}"));
                }
            }
        }
        times.sort_unstable();
        self.outcome.nodes = times.len();
        self.outcome.slowest = times.last().copied().unwrap_or(0);
        self.outcome.median = times.get(times.len() / 2).copied().unwrap_or(0);
        self.outcome.wanted = u64::from(scenario.pieces) * PIECE * u64::from(scenario.objects);
        self.outcome.requests = self.registry.requests;
        self.outcome.refused = self.registry.refused;
        self.outcome.busiest = self.nodes.iter().map(|node| node.asked).max().unwrap_or(0);
        self.outcome.most_given = self.up.iter().map(|line| line.carried).max().unwrap_or(0);
        self.outcome
    }
}

pub(crate) fn number_of(peer: &Peer, nodes: usize) -> Option<usize> {
    let found = number(peer);
    (found < nodes && crate::node::peer(found) == *peer).then_some(found)
}
