//! The scheduler's guarantees, tested on simulated clusters. Seeds that have failed are kept as regression tests.
//!
//! `SHOAL_ALL` runs each scenario with more seeds. The slow tests of a hundred and a thousand nodes run in
//! `make test-all`.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use nydus_scheduler::FixedLimits;
use nydus_swarm::disk::FULL;
use nydus_swarm::limits::CROWD;
use nydus_swarm::registry::RegistryMode;
use nydus_swarm::scenario::{Fault, SECOND};
use nydus_swarm::sickness::{Case, Sickness};
use nydus_swarm::{Limits, LivelockDetector, Outcome, Scenario, find_cycle};

/// Runs seeds on all cores; returns their outcomes.
fn run(scenario: &Scenario, seeds: u64) -> Vec<(u64, Outcome)> {
    let next = AtomicU64::new(0);
    let outcomes = Mutex::new(Vec::new());
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds {
                        break;
                    }
                    let outcome = scenario.run(seed);
                    outcomes.lock().expect("the lock is not poisoned").push((seed, outcome));
                }
            });
        }
    });
    outcomes.into_inner().expect("the lock is not poisoned")
}

/// Returns the number of seeds: `few`, or `all` with `SHOAL_ALL`.
fn seeds(few: u64, all: u64) -> u64 {
    if std::env::var_os("SHOAL_ALL").is_some() {
        all
    } else {
        few
    }
}

#[track_caller]
fn assert_limits(scenario: &Scenario, seeds: u64, limits: Limits) -> Vec<(u64, Outcome)> {
    let outcomes = run(scenario, seeds);
    for (seed, outcome) in &outcomes {
        let what = format!("{}, {} nodes, seed {seed}", scenario.name, scenario.nodes);
        assert!(outcome.violations.is_empty(), "{what}: {:#?}", outcome.violations);
        let exceeded = limits.exceeded(outcome);
        assert!(exceeded.is_empty(), "{what}: {exceeded:?}; {:?}", outcome.kinds);
    }
    outcomes
}

fn named(nodes: usize, name: &str) -> Scenario {
    let mut all = Scenario::all(nodes).into_iter();
    all.find(|scenario| scenario.name == name)
        .unwrap_or_else(|| panic!("there is no scenario {name}"))
}

#[test]
fn crowd_reads_registry_once() {
    for (nodes, few) in [(4, 10), (10, 10), (100, 1)] {
        assert_limits(&Scenario::crowd(nodes), seeds(few, 20), CROWD);
    }
}

#[test]
#[ignore = "slow: takes minutes"]
fn crowd_of_1000_reads_registry_once() {
    assert_limits(&Scenario::crowd(1000), 3, CROWD);
}

/// Registry egress grows by at most 10%, including pieces lost with the homes.
fn homes_die(nodes: usize, seeds: u64) {
    let scenario = named(nodes, "kill homes");
    for (seed, outcome) in assert_limits(&scenario, seeds, Limits::of(&scenario)) {
        let egress = outcome.egress_ratio();
        assert!(
            egress <= 1.10,
            "{nodes} nodes, seed {seed}: egress {egress}, including lost pieces"
        );
    }
}

#[test]
fn killed_homes_bound_egress() {
    homes_die(100, seeds(1, 20));
}

#[test]
#[ignore = "slow: takes minutes"]
fn killed_homes_of_1000_bound_egress() {
    homes_die(1000, 1);
}

#[test]
#[ignore = "slow: takes minutes"]
fn join_storm_to_1000_meets_limits() {
    let storm = named(1000, "join storm");
    assert_limits(&storm, 1, Limits::of(&storm));
}

fn all_scenarios(nodes: usize, seeds: u64) {
    for scenario in Scenario::all(nodes) {
        assert_limits(&scenario, seeds, Limits::of(&scenario).on_bytes());
    }
}

#[test]
fn all_scenarios_meet_limits() {
    all_scenarios(10, seeds(2, 8));
}

#[test]
#[ignore = "slow: takes minutes"]
fn all_scenarios_of_100_meet_limits() {
    all_scenarios(100, 1);
}

fn on_shared_processors(nodes: usize, seeds: u64) {
    for scenario in Scenario::benches(nodes) {
        assert_limits(&scenario, seeds, Limits::of(&scenario));
    }
}

#[test]
fn slow_links_and_cpus_bound_egress() {
    on_shared_processors(8, seeds(1, 5));
}

#[test]
#[ignore = "slow: takes minutes"]
fn slow_links_of_32_bound_egress() {
    on_shared_processors(32, 3);
}

#[test]
fn one_sick_node_slows_no_other() {
    // The last two are cases of a node that pauses again and again.
    for seed in (0..seeds(40, 100)).chain([90, 110]) {
        let case = Case::draw(seed);
        let exceeded = Case::exceeded(&case.scenario(false).run(seed), &case.scenario(true).run(seed));
        assert!(exceeded.is_empty(), "seed {seed}, {case:?}: {exceeded:?}");
    }
}

#[test]
fn slow_home_is_left_and_paused_home_is_kept() {
    // With these seeds, either all readers stay with a slow home node, or some leave a paused one, so that its groups
    // are read twice.
    let uneven = Scenario::uneven(16, 100, Sickness::Slow(5));
    for (scenario, seeds) in [(uneven, [0, 6]), (named(10, "naps"), [16, 19])] {
        for seed in seeds {
            let outcome = scenario.run(seed);
            assert!(
                outcome.violations.is_empty(),
                "{}, seed {seed}: {:?}",
                scenario.name,
                outcome.violations
            );
            let exceeded = Limits::of(&scenario).exceeded(&outcome);
            assert!(exceeded.is_empty(), "{}, seed {seed}: {exceeded:?}", scenario.name);
        }
    }
}

#[test]
#[ignore = "slow: takes half a minute in a release build"]
fn long_flood_with_unused_leases_meets_limits() {
    // With this seed, the flood lasts so long that two fifths of all messages answer the attacker.
    let scenario = named(10, "unused leases");
    let outcome = scenario.run(19);
    assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
    let exceeded = Limits::of(&scenario).exceeded(&outcome);
    assert!(exceeded.is_empty(), "{exceeded:?}");
}

#[test]
fn node_with_a_bad_route_to_the_registry_slows_no_other() {
    // In the last five, readers meet the sick node. Those of 21 have no prompt read to compare it with.
    for (seed, sickness) in (0..seeds(6, 40))
        .chain([20, 21, 27, 34, 37])
        .flat_map(|seed| [(seed, Sickness::StuckRoute), (seed, Sickness::SlowRoute(1))])
    {
        let case = Case::draw(seed).with(sickness);
        let exceeded = Case::exceeded(&case.scenario(false).run(seed), &case.scenario(true).run(seed));
        assert!(exceeded.is_empty(), "seed {seed}, {case:?}: {exceeded:?}");
    }
}

#[test]
fn node_that_the_registry_alone_refuses_slows_no_other() {
    // With the last two seeds, readers ask the refused node before they know that the registry accepts their own
    // requests.
    for seed in (0..seeds(4, 30)).chain([12, 17]) {
        for case in [Sickness::RateLimited, Sickness::ServerErrors].map(|sickness| Case::draw(seed).with(sickness)) {
            let exceeded = Case::exceeded(&case.scenario(false).run(seed), &case.scenario(true).run(seed));
            assert!(exceeded.is_empty(), "seed {seed}, {case:?}: {exceeded:?}");
        }
    }
}

#[test]
fn sole_holder_is_left_only_if_it_is_slow() {
    for seed in [0, 5, 6, 8, 9, 14] {
        let run = |megabits| {
            Case::draw(seed)
                .with(Sickness::SlowHolder(megabits))
                .scenario(true)
                .run(seed)
        };
        assert_eq!(run(200).egress, 0, "seed {seed}");
        // One copy takes 13.4 s to pass the faster of these links.
        for slow in [run(5), run(30)] {
            assert!(slow.violations.is_empty(), "seed {seed}: {:?}", slow.violations);
            assert!(
                slow.slowest_seconds() < 8.0,
                "seed {seed}: {} s",
                slow.slowest_seconds()
            );
            assert!(slow.egress_ratio() <= 1.05, "seed {seed}: {}x", slow.egress_ratio());
        }
    }
}

#[test]
fn sole_holder_of_a_large_blob_is_kept_when_its_disk_pauses() {
    let pause = 3 * SECOND / 2;
    let faults = vec![
        (0, Fault::Sicken),
        (3 * SECOND, Fault::HangDisks(true)),
        (3 * SECOND + pause, Fault::HangDisks(false)),
    ];
    for nodes in [2, 4] {
        let scenario = Scenario {
            pieces: 1024,
            outliers: 1,
            idle: 1,
            sickness: Some(Sickness::SlowHolder(1000)),
            faults: faults.clone(),
            segment: 256 << 10,
            ..Scenario::crowd(nodes)
        };
        for (seed, outcome) in run(&scenario, seeds(1, 5)) {
            assert!(
                outcome.violations.is_empty(),
                "{nodes} nodes, seed {seed}: {:?}",
                outcome.violations
            );
            assert_eq!(
                outcome.egress >> 20,
                0,
                "{nodes} nodes, seed {seed}: {:?}",
                outcome.causes
            );
            assert!(
                outcome.longest_blob_stall >= pause / 2,
                "{nodes} nodes, seed {seed}: no reader has waited"
            );
        }
    }
}

#[test]
fn links_that_all_slow_down_cost_a_group_for_each_node() {
    let faults = vec![(4 * SECOND, Fault::LinkRate(5))];
    let scenario = Scenario {
        objects: 12,
        at_once: 1,
        pieces: 6,
        faults,
        limit: 400 * SECOND,
        ..Scenario::bench(4, 100, 0)
    };
    for (seed, outcome) in run(&scenario, seeds(2, 8)) {
        assert!(outcome.violations.is_empty(), "seed {seed}: {:?}", outcome.violations);
        assert!(
            outcome.egress <= (12 * 6 + 4 * 4) << 20,
            "seed {seed}: {} MiB",
            outcome.egress >> 20
        );
    }
}

#[test]
fn registry_that_pauses_within_responses_sends_each_piece_once() {
    // Of two blobs, the first comes without a pause, so that the nodes have measured their links. Among eight nodes,
    // some wait behind other peers, and get no byte of the paused response.
    for (nodes, objects, failed_seeds) in [(4, 2, &[41, 88, 126, 297][..]), (8, 1, &[57]), (8, 2, &[60])] {
        let begin = if objects == 1 { 0 } else { SECOND / 2 };
        let faults = vec![
            (begin, Fault::Registry(RegistryMode::Pausing)),
            (6 * SECOND, Fault::Registry(RegistryMode::Healthy)),
        ];
        let scenario = Scenario {
            objects,
            at_once: 1,
            pieces: 8,
            faults,
            ..Scenario::bench(nodes, 100, 0)
        };
        for seed in (0..20).chain(failed_seeds.iter().copied()) {
            let outcome = scenario.run(seed);
            let what = format!("{nodes} nodes, {objects} blobs, seed {seed}");
            assert!(outcome.violations.is_empty(), "{what}: {:?}", outcome.violations);
            assert!(outcome.slowest_seconds() > 8.0, "{what}: no response has paused");
            // A lost race costs a fraction of a piece.
            let limit = (u64::from(objects * scenario.pieces) << 20) + (1 << 19);
            assert!(outcome.egress < limit, "{what}: {} KiB", outcome.egress >> 10);
        }
    }
}

#[test]
fn small_crowd_is_nearly_as_fast_as_direct_reads() {
    // Each of these blobs has other home nodes, and some have one for most of their groups.
    // The seed draws the homes, and the time of eight nodes varies with them.
    for (nodes, mean_limit, seed_limit) in [(4, 1.3, 1.3), (8, 1.35, 1.5)] {
        let scenario = Scenario {
            objects: 8,
            at_once: 1,
            ..Scenario::bench(nodes, 200, 0)
        };
        let direct = f64::from(scenario.objects * (scenario.pieces << 20)) / scenario.rate as f64;
        let limits = Limits {
            seconds: seed_limit * direct,
            ..Limits::of(&scenario)
        };
        let outcomes = assert_limits(&scenario, seeds(8, 20), limits);
        let ratios: Vec<f64> = outcomes
            .iter()
            .map(|(_, outcome)| outcome.slowest_seconds() / direct)
            .collect();
        let mean = ratios.iter().sum::<f64>() / ratios.len() as f64;
        assert!(
            mean <= mean_limit,
            "{nodes} nodes: the mean of {ratios:?} is above {mean_limit}"
        );
        assert!(
            ratios.iter().any(|ratio| *ratio <= 1.3),
            "{nodes} nodes: all of {ratios:?} are above 1.3"
        );
    }
}

#[test]
fn piece_crosses_zones_once() {
    let scenario = Scenario {
        zones: 2,
        ..Scenario::bench(16, 1000, 0)
    };
    assert_limits(&scenario, seeds(1, 5), Limits::of(&scenario));
}

#[test]
fn many_objects_fetch_concurrently() {
    assert_limits(
        &Scenario::many_objects(4),
        seeds(1, 2),
        Limits {
            seconds: 12.0,
            messages: 6.0,
            stall: 12.0,
            ..CROWD
        },
    );
}

#[test]
fn files_behind_slow_registry_come_once_and_steadily() {
    // A model of eight files at 200 Mbit/s, which takes 21.5 s: pieces wait for seconds until the node has room for
    // them.
    let crowd = Scenario::crowd(8);
    let scenario = Scenario {
        objects: 8,
        pieces: 64,
        spread: 200_000,
        registry_rate: 25_000_000,
        ..crowd
    };
    let limits = Limits {
        seconds: 22.5,
        messages: 6.5,
        stall: 2.0,
        ..CROWD
    };
    for (seed, outcome) in assert_limits(&scenario, seeds(2, 8), limits) {
        // The hub's client gives up after 10 s without a byte.
        assert!(
            outcome.longest_blob_stall < 4_000_000,
            "seed {seed}: a file paused {} us",
            outcome.longest_blob_stall
        );
    }
}

#[test]
fn full_window_keeps_fallback_timer() {
    // These seeds strand readers if a full window restarts the timer after which a piece with a failed request is read
    // from the registry.
    for (name, seed) in [("partition", 4), ("lie: Busy", 18)] {
        let scenario = named(10, name);
        let outcome = scenario.run(seed);
        assert!(outcome.violations.is_empty(), "{name}: {:#?}", outcome.violations);
    }
}

#[test]
fn same_seed_gives_same_run() {
    for name in ["crowd", "kill homes", "lie: Floods"] {
        let scenario = named(20, name);
        let [one, same, other] = [1, 1, 2].map(|seed| scenario.run(seed));
        assert_eq!(
            (one.fingerprint, one.egress, one.messages),
            (same.fingerprint, same.egress, same.messages)
        );
        assert_ne!(one.fingerprint, other.fingerprint);
    }
}

#[test]
fn find_cycle_detects_only_cycles() {
    let edges = |pairs: &[(usize, usize)]| {
        let mut edges = BTreeMap::<usize, Vec<usize>>::new();
        pairs
            .iter()
            .for_each(|(from, to)| edges.entry(*from).or_default().push(*to));
        edges
    };
    assert_eq!(find_cycle(&edges(&[(1, 2), (2, 3), (1, 3), (4, 1)])), None);
    assert!(find_cycle(&edges(&[(1, 2), (2, 3), (3, 4), (4, 2)])).is_some());
}

#[test]
fn livelock_is_detected_and_described() {
    let mut detector = LivelockDetector::default();
    let busy = (0..LivelockDetector::MAX_EVENTS).find_map(|turn| detector.note(turn, 1, || "a tick".to_owned()));
    assert_eq!(busy, None, "time passes");
    let found = (0..).find_map(|turn: u64| {
        detector.note(7, 10, || {
            if turn.is_multiple_of(3) {
                "a frame".to_owned()
            } else {
                "a tick".to_owned()
            }
        })
    });
    let found = found.expect("the livelock is detected");
    assert!(
        found.starts_with("7 us: livelock after 11000 events; most frequent: 667 times a tick"),
        "{found}"
    );
}

#[test]
fn sole_reader_of_an_object_store_opens_many_ranges() {
    let scenario = Scenario {
        idle: 3,
        ..Scenario::cloud(4, 1024)
    };
    for (_, outcome) in assert_limits(&scenario, 2, Limits::of(&scenario)) {
        assert!(outcome.open_requests >= 32, "{}", outcome.open_requests);
        assert_eq!(outcome.requests, 256);
    }
}

#[test]
fn bulk_transfer_keeps_to_a_window_that_the_operator_has_set() {
    let fixed_limits = FixedLimits {
        window: true,
        node_window: true,
        ..FixedLimits::default()
    };
    let scenario = Scenario {
        idle: 3,
        fixed_limits,
        ..Scenario::cloud(4, 512)
    };
    let outcome = scenario.run(0);
    assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
    // Without the setting, there are 32 or more.
    assert!(
        outcome.open_requests <= scenario.config.node_window,
        "{}",
        outcome.open_requests
    );
}

#[test]
fn slow_disks_bound_the_pieces_in_memory() {
    let scenario = Scenario {
        disk_rate: Some(200_000_000),
        ..Scenario::cloud(4, 1024)
    };
    let outcome = scenario.run(0);
    assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
    // The requests that are open when the disk falls behind still deliver their pieces.
    assert!(
        (FULL..2 * FULL).contains(&outcome.most_unwritten),
        "{}",
        outcome.most_unwritten
    );
    assert!(outcome.egress_ratio() <= 1.01, "{}", outcome.egress_ratio());
}

#[test]
#[ignore = "slow: takes minutes"]
fn crowd_fills_links_of_25_gigabits() {
    let scenario = Scenario::cloud(32, 4096);
    let outcomes = assert_limits(&scenario, 3, Limits::of(&scenario));
    let mut used: Vec<f64> = outcomes
        .iter()
        .map(|(_, outcome)| scenario.link_used(outcome))
        .collect();
    used.sort_by(f64::total_cmp);
    // The slowest of 32 nodes differs by a few percent from seed to seed.
    assert!(used[0] >= 0.75, "the least of {used:?}");
    assert!(used[1] >= 0.8, "the median of {used:?}");
}

#[test]
fn faults_cost_a_wide_window_no_more_egress() {
    for name in ["kill homes", "429", "registry down", "tokens"] {
        let scenario = Scenario {
            pieces: 256,
            ..named(10, name)
        };
        assert_limits(&scenario, 1, Limits::of(&scenario).on_bytes());
    }
}

#[test]
fn wide_windows_on_a_slow_uplink_read_little_twice() {
    let scenario = Scenario {
        objects: 3,
        registry_rate: 31_250_000,
        segment: 64 << 10,
        ..Scenario::cloud(8, 256)
    };
    for (seed, outcome) in run(&scenario, seeds(1, 4)) {
        assert!(outcome.violations.is_empty(), "seed {seed}: {:?}", outcome.violations);
        // The seed decides how often a home node waits so long for the saturated registry that the next one takes over.
        assert!(
            outcome.egress_ratio() <= 1.03,
            "seed {seed}: {}",
            outcome.egress_ratio()
        );
    }
}
