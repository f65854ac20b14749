//! One sick node among healthy ones, and what it may cost them.

use std::str::FromStr;

use nydus_scheduler::Event;
use nydus_scheduler::grid::{GROUP, PIECE};
use nydus_scheduler::protocol::PieceAttestation;

use crate::event::SimEvent;
use crate::net::{Link, MEGABIT};
use crate::node::{Stored, number, peer, sum};
use crate::registry::RegistryMode;
use crate::scenario::{Fault, SECOND};
use crate::world::{World, object};
use crate::{Outcome, Scenario};

/// A stuttering process is stopped for this many microseconds, and then runs for that many.
const STUTTER: (u64, u64) = (400_000, 50_000);
/// Healthy readers may take this multiple of their usual time, and so many seconds more.
const TIME_LIMIT: (f64, f64) = (1.3, 1.0);
/// Egress without the groups of the sick node.
const EGRESS_LIMIT: f64 = 1.05;

/// What is wrong with a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sickness {
    /// Its link has so many Mbit/s.
    Slow(u64),
    /// Its process does not run.
    Paused,
    /// Its process runs for a ninth of the time.
    Stutters,
    /// Its disk is full or hangs, which the driver treats alike.
    Disk,
    /// Its packets to the registry are dropped.
    NoRoute,
    /// Only its route to the registry is slow, with so many Mbit/s.
    SlowRoute(u64),
    /// The registry accepts its reads, and sends nothing.
    StuckRoute,
    /// The registry answers it alone with 429.
    RateLimited,
    /// The registry answers it alone with 503.
    ServerErrors,
    /// It has the only copy, and a link of so many Mbit/s.
    SlowHolder(u64),
}

impl FromStr for Sickness {
    type Err = String;

    /// Parses the faults that [`Case::draw`] leaves out.
    fn from_str(name: &str) -> Result<Self, String> {
        let megabits = |prefix| name.strip_prefix(prefix)?.parse().ok().filter(|megabits| *megabits > 0);
        let sickness = match name {
            "stuck" => Some(Self::StuckRoute),
            "429" => Some(Self::RateLimited),
            "503" => Some(Self::ServerErrors),
            _ => megabits("route")
                .map(Self::SlowRoute)
                .or(megabits("holder").map(Self::SlowHolder)),
        };
        sickness.ok_or_else(|| "expected stuck, 429, 503, routeMBIT or holderMBIT".to_owned())
    }
}

/// A cluster with one sick node.
#[derive(Debug, Clone, Copy)]
pub struct Case {
    nodes: usize,
    /// Healthy nodes that read.
    readers: usize,
    sickness: Sickness,
    sick_node_reads: bool,
    has_small_blobs: bool,
    has_tokens: bool,
    /// Of the one blob, unless there are small ones.
    pieces: u32,
}

impl Case {
    /// Draws the fault, the cluster and what it reads.
    pub fn draw(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let all = [
            Sickness::Slow(1),
            Sickness::Slow(5),
            Sickness::Paused,
            Sickness::Stutters,
            Sickness::Disk,
            Sickness::NoRoute,
        ];
        let nodes = if rng.bool() { 4 } else { 16 };
        let readers = if rng.bool() { 1 } else { nodes - 1 };
        let sickness = all[rng.usize(..all.len())];
        Self {
            nodes,
            readers,
            sickness,
            sick_node_reads: readers > 1 && rng.bool(),
            has_small_blobs: rng.bool(),
            has_tokens: rng.bool(),
            pieces: 48,
        }
    }

    /// Returns the same cluster with another fault.
    #[must_use]
    pub fn with(self, sickness: Sickness) -> Self {
        Self { sickness, ..self }
    }

    /// Returns the same cluster with one blob of this size.
    #[must_use]
    pub fn with_pieces(self, pieces: u32) -> Self {
        Self {
            pieces,
            has_small_blobs: false,
            ..self
        }
    }

    /// Returns its scenario, or that of the same cluster without the fault. The registry has a link like a node's.
    pub fn scenario(&self, is_sick: bool) -> Scenario {
        let (objects, pieces) = if self.has_small_blobs {
            (48, 1)
        } else {
            (1, self.pieces)
        };
        let crowd = Scenario::crowd(self.nodes);
        Scenario {
            name: format!("{self:?}"),
            objects,
            pieces,
            at_once: 3,
            spread: SECOND / 100,
            rate: 200 * MEGABIT,
            registry_rate: 200 * MEGABIT,
            registry_latency: 5000,
            segment: 16 << 10,
            registry_mode: if self.has_tokens {
                RegistryMode::RequiresToken
            } else {
                crowd.registry_mode
            },
            tokens: self.has_tokens,
            outliers: 1,
            idle: self.nodes - self.readers - usize::from(self.sick_node_reads),
            sickness: is_sick.then_some(self.sickness),
            faults: if is_sick { vec![(0, Fault::Sicken)] } else { Vec::new() },
            ..crowd
        }
    }

    /// Describes how a run has cost more than it may, beside one without the fault.
    pub fn exceeded(healthy: &Outcome, sick: &Outcome) -> Vec<String> {
        let seconds = healthy.slowest_seconds() * TIME_LIMIT.0 + TIME_LIMIT.1;
        let egress = EGRESS_LIMIT + sick.least_egress() - 1.0;
        let figures = [
            ("s until the slowest was done", sick.slowest_seconds(), seconds),
            ("times the bytes from the registry", sick.egress_ratio(), egress),
        ];
        let exceeded = figures.into_iter().filter(|(_, value, limit)| value > limit);
        let exceeded = exceeded.map(|(what, value, limit)| format!("{value:.2} {what}, at most {limit:.2}"));
        exceeded
            .chain(healthy.violations.iter().chain(&sick.violations).cloned())
            .collect()
    }
}

impl World<'_> {
    /// Carries out the fault of this number, which a stutter repeats.
    pub(crate) fn sicken(&mut self, fault: usize) {
        for number in 0..self.nodes.len() {
            match self.nodes[number].sickness {
                Some(Sickness::Slow(megabits)) => self.shape(number, megabits),
                Some(Sickness::SlowHolder(megabits)) => {
                    self.shape(number, megabits);
                    self.fill_cache(number);
                }
                Some(Sickness::Paused) => self.nodes[number].asleep = self.scenario.limit + SECOND,
                Some(Sickness::Stutters) => {
                    self.nodes[number].asleep = self.now + STUTTER.0;
                    self.schedule(self.now + STUTTER.0 + STUTTER.1, SimEvent::Fault(fault));
                }
                Some(Sickness::Disk) => self.nodes[number].full = true,
                Some(Sickness::SlowRoute(megabits)) => {
                    self.slow_routes.insert(number, Link::new(megabits * MEGABIT));
                }
                None
                | Some(Sickness::NoRoute | Sickness::StuckRoute | Sickness::RateLimited | Sickness::ServerErrors) => {}
            }
        }
    }

    pub(crate) fn shape(&mut self, node: usize, megabits: u64) {
        self.up[node].rate = megabits * MEGABIT;
        self.down[node].rate = megabits * MEGABIT;
    }

    fn fill_cache(&mut self, node: usize) {
        let attestation = PieceAttestation {
            by: peer(node),
            sum: sum(0),
        };
        let all = 0..self.scenario.pieces;
        let size = Some(u64::from(all.end) * PIECE);
        for name in 0..self.scenario.objects {
            self.nodes[node].disk.extend(
                all.clone()
                    .map(|piece| ((name, piece), Stored { taint: 0, attestation })),
            );
            let pieces = all.clone().map(|piece| (piece, attestation)).collect();
            self.step(
                node,
                Event::Restored {
                    object: object(name),
                    size,
                    pieces,
                    sealed: true,
                },
            );
        }
    }

    pub(crate) fn is_sick_or_slow(&self, node: usize) -> bool {
        self.nodes[node].sickness.is_some() || self.scenario.slow == Some(self.up[node].rate)
    }

    /// Returns the bytes of the pieces that a sick or slow node is the home of, or has begun to read.
    pub(crate) fn bytes_of_sick_nodes(&self) -> u64 {
        let mut pieces = self.read_by_sick_nodes.clone();
        for name in
            (0..self.scenario.objects).filter(|_| self.scenario.sickness.is_some() || self.scenario.slow.is_some())
        {
            let home = |piece: &u32| number(&self.view.homes(&peer(0), &object(name), piece / GROUP).all[0]);
            let at_home = (0..self.scenario.pieces).filter(|piece| self.is_sick_or_slow(home(piece)));
            pieces.extend(at_home.map(|piece| (name, piece)));
        }
        pieces.len() as u64 * PIECE
    }
}
