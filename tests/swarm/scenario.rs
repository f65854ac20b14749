//! Scenarios: nodes, start times and faults.

use nydus_scheduler::protocol::Urgency;
use nydus_scheduler::{Config, FixedLimits, Zone};

use crate::Outcome;
use crate::attack::Attack;
use crate::host::Host;
use crate::net::{GIGABIT, MEGABIT};
use crate::registry::RegistryMode;
use crate::sickness::Sickness;
use crate::world::World;

/// An injected fault.
#[derive(Debug, Clone)]
pub enum Fault {
    /// Nodes die at the same time.
    Kill {
        /// Their number.
        nodes: usize,
        /// Whether half of them are homes.
        homes: bool,
    },
    /// Nodes are paused, as on an overloaded host.
    Pause {
        /// Their number.
        nodes: usize,
        /// For how long, in microseconds.
        length: u64,
    },
    /// All reads from the disks of the sick nodes hang from now on, or go on again. The nodes keep answering meanwhile.
    HangDisks(bool),
    /// A share of the nodes is cut off from the others.
    Cut {
        /// The share.
        share: f64,
    },
    /// The outliers get the scenario's sickness.
    Sicken,
    /// The partition heals.
    Heal,
    /// The membership protocol updates all views.
    UpdateViews,
    /// The registry changes its behaviour.
    Registry(RegistryMode),
    /// Its link gets this many bytes per second.
    RegistryRate(u64),
    /// The links of all nodes get so many Mbit/s.
    LinkRate(u64),
    /// A node deletes everything.
    Evict {
        /// The node's number.
        node: usize,
    },
    /// A share of the finished nodes deletes everything.
    EvictDone {
        /// The share.
        share: f64,
    },
}

/// The parameters of a run.
#[derive(Debug, Clone)]
pub struct Scenario {
    /// The name that `--scenario` matches.
    pub name: String,
    /// The final number of nodes.
    pub nodes: usize,
    /// The nodes that joined long before the run.
    pub settled: usize,
    /// Microseconds within which the others join, evenly.
    pub storm: u64,
    /// Microseconds within which each begins to read.
    pub spread: u64,
    /// Objects.
    pub objects: u32,
    /// Objects that a node reads at a time.
    pub at_once: u32,
    /// Microseconds between the starts of objects that are read one at a time. With this, a node's time is that of its
    /// last object.
    pub interval: Option<u64>,
    /// Nodes that read nothing, the outliers first.
    pub idle: usize,
    /// Pieces per object.
    pub pieces: u32,
    /// The urgency of the reads.
    pub urgency: Urgency,
    /// The last objects, this many, are demand reads regardless of `urgency`.
    pub urgent: u32,
    /// The machine that all nodes share; without one, processing takes no time.
    pub host: Option<Host>,
    /// Bytes per second of each node's link.
    pub rate: u64,
    /// Bytes per second of each node's disk. Without this, writes take no time.
    pub disk_rate: Option<u64>,
    /// The number of nodes to which the next five fields apply.
    pub outliers: usize,
    /// Bytes per second of their links.
    pub slow: Option<u64>,
    /// Their sickness. Their own readers do not count then.
    pub sickness: Option<Sickness>,
    /// Their attack.
    pub attack: Option<Attack>,
    /// Their disk is full.
    pub full: bool,
    /// The registry refuses their readers.
    pub unauthorized: bool,
    /// One-way latency between nodes in microseconds, including scheduling delay.
    pub latency: u64,
    /// Bytes per second of the registry.
    pub registry_rate: u64,
    /// The same for each of its connections.
    pub connection_rate: Option<u64>,
    /// Microseconds until its first byte.
    pub registry_latency: u64,
    /// The registry's initial behaviour.
    pub registry_mode: RegistryMode,
    /// Readers have tokens.
    pub tokens: bool,
    /// Readers verify digests.
    pub verify: bool,
    /// The number of different membership views; 1 means that all nodes agree.
    pub views: usize,
    /// Zones, evenly filled.
    pub zones: u32,
    /// The faults, with their times in microseconds from the first start.
    pub faults: Vec<(u64, Fault)>,
    /// Bytes of a segment.
    pub segment: u64,
    /// Share of segments that are lost once.
    pub loss: f64,
    /// Messages are really encoded and decoded.
    pub encode: bool,
    /// Events and commands of the schedulers are recorded.
    pub trace: bool,
    /// The time of the first start; settled members joined at zero.
    pub epoch: u64,
    /// The time at which unfinished nodes count as stranded.
    pub limit: u64,
    /// The nodes' scheduler configuration.
    pub config: Config,
    /// The limits of `config` that an operator has set, and that bulk transfers must keep to.
    pub fixed_limits: FixedLimits,
}

/// A second, in microseconds.
pub const SECOND: u64 = 1_000_000;

impl Scenario {
    /// Returns a crowd that starts within a second: 100 MiB, links of 1 Gbit/s, and a registry of 10 Gbit/s with 30 ms
    /// latency.
    pub fn crowd(nodes: usize) -> Self {
        let epoch = 100 * SECOND;
        Self {
            name: format!("crowd of {nodes}"),
            nodes,
            settled: nodes,
            storm: 0,
            spread: SECOND,
            objects: 1,
            pieces: 100,
            at_once: u32::MAX,
            interval: None,
            idle: 0,
            sickness: None,
            urgency: Urgency::Demand,
            urgent: 0,
            host: None,
            rate: GIGABIT,
            disk_rate: None,
            outliers: 0,
            slow: None,
            attack: None,
            full: false,
            unauthorized: false,
            latency: 150,
            registry_rate: 10 * GIGABIT,
            connection_rate: None,
            registry_latency: 30_000,
            registry_mode: RegistryMode::Healthy,
            tokens: false,
            verify: true,
            views: 1,
            zones: 1,
            faults: Vec::new(),
            segment: if nodes > 2000 { 256 << 10 } else { 64 << 10 },
            loss: 0.0,
            encode: nodes <= 1000,
            trace: false,
            epoch,
            limit: epoch + 60 * SECOND,
            config: Config::default(),
            fixed_limits: FixedLimits::default(),
        }
    }

    /// Returns a row of the benchmark of real processes: 32 MiB, read at once by nodes that share two cores with `busy`
    /// other processes, and a registry beside them.
    pub fn bench(nodes: usize, megabits: u64, busy: usize) -> Self {
        let crowd = Self::crowd(nodes);
        Self {
            name: format!("bench {megabits} Mbit/s, {}", if busy > 0 { "busy" } else { "idle" }),
            spread: 10_000,
            pieces: 32,
            host: Some(Host { cores: 2, busy }),
            rate: megabits * MEGABIT,
            latency: 20,
            registry_latency: 500,
            verify: false,
            segment: if megabits < 1000 { 16 << 10 } else { 64 << 10 },
            limit: crowd.epoch + 120 * SECOND,
            ..crowd
        }
    }

    /// Returns a row of the benchmark with a sick node, which reads nothing. The others read one blob before the fault,
    /// and one with it.
    pub fn uneven(nodes: usize, megabits: u64, sickness: Sickness) -> Self {
        let bench = Self::bench(nodes, megabits, 0);
        // The first blob has arrived by then, and its connections are still open.
        let interval = 2 * SECOND * u64::from(bench.pieces << 20) / bench.rate;
        Self {
            name: format!("uneven {megabits} Mbit/s, {sickness:?}"),
            objects: 2,
            at_once: 1,
            interval: Some(interval),
            outliers: 1,
            idle: 1,
            sickness: Some(sickness),
            faults: vec![(interval, Fault::Sicken)],
            registry_rate: bench.rate,
            // The benchmark's cluster has just formed.
            epoch: 3 * SECOND,
            ..bench
        }
    }

    /// Returns the benchmark's rows for `nodes` nodes.
    pub fn benches(nodes: usize) -> Vec<Self> {
        let rows = |busy| [25, 100, 1000].map(|megabits| Self::bench(nodes, megabits, busy));
        let variant = |name: &str| Self {
            name: format!("bench 100 Mbit/s, {name}"),
            ..Self::bench(nodes, 100, 0)
        };
        let kill = Fault::Kill {
            nodes: nodes / 3,
            homes: false,
        };
        let variants = [
            Self {
                faults: vec![(3 * SECOND / 2, kill)],
                ..variant("kill")
            },
            Self {
                zones: 2,
                ..variant("zones")
            },
        ];
        [0, 4].into_iter().flat_map(rows).chain(variants).collect()
    }

    /// Returns every scenario for `nodes` nodes, the plain crowd first.
    pub fn all(nodes: usize) -> Vec<Self> {
        let crowd = |name: &str| Self {
            name: name.to_owned(),
            ..Self::crowd(nodes)
        };
        let some = |share: usize| (nodes / share).max(1);
        let attacker = |attack: Attack| Self {
            attack: Some(attack),
            outliers: some(20),
            ..crowd(&format!("lie: {attack:?}"))
        };
        let mut all = vec![
            crowd("crowd"),
            // One wrong blob may be the origin's fault, so only the second gets its signer quarantined.
            Self {
                name: "forged twice".into(),
                objects: 2,
                ..attacker(Attack::FalseAttestation)
            },
            Self {
                spread: 0,
                ..crowd("same instant")
            },
            // The first one reads alone for a while, from a registry that answers nearly as soon as homes do.
            Self {
                spread: 20 * SECOND,
                registry_latency: 1000,
                ..crowd("one by one")
            },
            Self {
                loss: 0.01,
                ..crowd("loss")
            },
            Self {
                zones: 3,
                ..crowd("zones")
            },
            Self {
                urgency: Urgency::Prefetch,
                ..crowd("prefetch")
            },
            Self {
                faults: vec![(
                    SECOND / 2,
                    Fault::Kill {
                        nodes: some(20),
                        homes: false,
                    },
                )],
                ..crowd("kill")
            },
            Self {
                faults: vec![
                    (
                        SECOND / 2,
                        Fault::Kill {
                            nodes: some(20).max(2),
                            homes: true,
                        },
                    ),
                    (17 * SECOND, Fault::UpdateViews),
                ],
                ..crowd("kill homes")
            },
            Self {
                faults: vec![(
                    SECOND / 10,
                    Fault::Kill {
                        nodes: some(20).max(2),
                        homes: true,
                    },
                )],
                ..crowd("kill homes early")
            },
            Self {
                faults: (1..6)
                    .map(|turn| {
                        (
                            turn * SECOND / 5,
                            Fault::Pause {
                                nodes: some(20),
                                length: SECOND,
                            },
                        )
                    })
                    .collect(),
                ..crowd("naps")
            },
            Self {
                faults: vec![(SECOND / 2, Fault::Cut { share: 0.3 }), (5 * SECOND, Fault::Heal)],
                ..crowd("partition")
            },
            // All nodes have just started, so home nodes first look for copies on their peers.
            Self {
                epoch: 10 * SECOND,
                ..crowd("new cluster")
            },
            // The same with a third of a second for each round trip.
            Self {
                epoch: 10 * SECOND,
                latency: 150_000,
                pieces: 32,
                spread: SECOND / 5,
                ..crowd("long distances")
            },
            Self {
                settled: (nodes / 10).clamp(1, 10),
                storm: 5 * SECOND,
                spread: 0,
                faults: (1..8).map(|second| (second * SECOND, Fault::UpdateViews)).collect(),
                ..crowd("join storm")
            },
            Self {
                slow: Some(GIGABIT / 20),
                outliers: some(20),
                ..crowd("slow nodes")
            },
            Self {
                registry_rate: GIGABIT / 2,
                registry_latency: 300_000,
                ..crowd("slow registry")
            },
            Self {
                registry_latency: 15 * SECOND,
                pieces: 16,
                limit: 200 * SECOND,
                ..crowd("late registry")
            },
            Self {
                registry_latency: 15 * SECOND,
                pieces: 16,
                limit: 200 * SECOND,
                registry_mode: RegistryMode::RequiresToken,
                tokens: true,
                ..crowd("late registry, tokens")
            },
            // The nodes have measured a fast registry by then.
            Self {
                objects: 3,
                at_once: 1,
                pieces: 16,
                spread: SECOND / 10,
                faults: vec![(SECOND / 5, Fault::RegistryRate(20 * MEGABIT))],
                ..crowd("registry slows down")
            },
            Self {
                registry_mode: RegistryMode::RateLimited(10),
                ..crowd("429")
            },
            Self {
                registry_rate: GIGABIT / 2,
                faults: vec![
                    (11 * SECOND / 10, Fault::Registry(RegistryMode::Down)),
                    (3 * SECOND, Fault::Registry(RegistryMode::Healthy)),
                ],
                ..crowd("registry down")
            },
            Self {
                registry_mode: RegistryMode::RequiresToken,
                tokens: true,
                ..crowd("tokens")
            },
            Self {
                registry_mode: RegistryMode::RequiresToken,
                tokens: true,
                unauthorized: true,
                outliers: some(10),
                ..crowd("strangers")
            },
            Self {
                views: 3,
                ..crowd("split views")
            },
            Self {
                full: true,
                outliers: some(5),
                ..crowd("full disks")
            },
            Self {
                faults: vec![(SECOND / 2, Fault::Evict { node: 1 })],
                ..crowd("eviction")
            },
            // Half of the early nodes evict the blob after eight seconds and delete it ten seconds later, when the last
            // nodes start.
            Self {
                spread: 24 * SECOND,
                faults: vec![(8 * SECOND, Fault::EvictDone { share: 0.5 })],
                ..crowd("late eviction")
            },
            Self {
                registry_mode: RegistryMode::RequiresToken,
                tokens: true,
                faults: (1..6)
                    .map(|turn| {
                        (
                            turn * SECOND / 5,
                            Fault::Kill {
                                nodes: some(20),
                                homes: false,
                            },
                        )
                    })
                    .collect(),
                ..crowd("tokens, kill")
            },
            Self {
                spread: 0,
                config: Config {
                    queue: 4,
                    ..Config::default()
                },
                ..crowd("busy homes")
            },
            Self {
                objects: 3,
                pieces: 32,
                urgency: Urgency::Prefetch,
                urgent: 1,
                spread: SECOND / 5,
                registry_rate: GIGABIT / 4,
                ..crowd("demand beside prefetch")
            },
            // Transfers are slow, so many are in flight when their senders die.
            Self {
                spread: 0,
                pieces: 24,
                rate: GIGABIT / 10,
                faults: (1..8)
                    .map(|turn| {
                        (
                            turn * SECOND / 2,
                            Fault::Kill {
                                nodes: some(20),
                                homes: false,
                            },
                        )
                    })
                    .collect(),
                ..crowd("weak links")
            },
        ];
        all.extend(crate::attack::ALL.map(attacker));
        all.push(Self {
            name: "unused leases".to_owned(),
            registry_mode: RegistryMode::RequiresToken,
            tokens: true,
            outliers: 1,
            ..attacker(Attack::Floods)
        });
        all
    }

    /// Returns GPU nodes that read a file of weights at once: links of 25 Gbit/s, and an object store that takes 100 ms
    /// to the first byte and sends 80 MB/s on each connection.
    pub fn cloud(nodes: usize, pieces: u32) -> Self {
        Self {
            name: "cloud".to_owned(),
            pieces,
            spread: SECOND / 10,
            rate: 25 * GIGABIT,
            latency: 50,
            registry_rate: 400 * GIGABIT,
            connection_rate: Some(80_000_000),
            registry_latency: 100_000,
            segment: 256 << 10,
            encode: false,
            ..Self::crowd(nodes)
        }
    }

    /// Returns a few nodes that read a thousand small objects.
    pub fn many_objects(nodes: usize) -> Self {
        Self {
            name: "a thousand objects".to_owned(),
            objects: 1000,
            pieces: 1,
            ..Self::crowd(nodes)
        }
    }

    /// Returns the part of its link that the slowest reader has used for the second half of a blob.
    pub fn link_used(&self, outcome: &Outcome) -> f64 {
        let bytes = f64::from(self.pieces / 2) * f64::from(1 << 20);
        bytes / self.rate as f64 * SECOND as f64 / outcome.second_half as f64
    }

    /// Returns the zone of a node.
    pub fn zone(&self, node: usize) -> Zone {
        Zone(u32::try_from(node).unwrap_or(0) % self.zones)
    }

    /// Whether a reader waits for an object although others are only prefetched.
    pub fn is_urgent(&self, object: u32) -> bool {
        object + self.urgent >= self.objects && self.urgent > 0
    }

    /// Runs the scenario with this seed.
    pub fn run(&self, seed: u64) -> Outcome {
        World::run(self, seed)
    }
}
