//! The scheduler's guarantees, tested on simulated clusters. Seeds that have failed are kept as regression tests.
//!
//! `SHOAL_ALL` runs each scenario with more seeds. The slow tests of a hundred and a thousand nodes run in `make test-all`.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use nydus_swarm::limits::CROWD;
use nydus_swarm::{Bar, Outcome, Scenario, Standstill, circle};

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
                    outcomes.lock().expect("no test thread panics with it").push((seed, outcome));
                }
            });
        }
    });
    outcomes.into_inner().expect("no test thread panics with it")
}

/// Returns the number of seeds: `few`, or `all` with `SHOAL_ALL`.
fn seeds(few: u64, all: u64) -> u64 {
    if std::env::var_os("SHOAL_ALL").is_some() { all } else { few }
}

#[track_caller]
fn holds(scenario: &Scenario, seeds: u64, bar: Bar) -> Vec<(u64, Outcome)> {
    let outcomes = run(scenario, seeds);
    for (seed, outcome) in &outcomes {
        let what = format!("{}, {} nodes, seed {seed}", scenario.name, scenario.nodes);
        assert!(outcome.wrongs.is_empty(), "{what}: {:#?}", outcome.wrongs);
        let over = bar.over(outcome);
        assert!(over.is_empty(), "{what}: {over:?}; {:?}", outcome.kinds);
    }
    outcomes
}

fn named(nodes: usize, name: &str) -> Scenario {
    let mut all = Scenario::all(nodes).into_iter();
    all.find(|scenario| scenario.name == name).unwrap_or_else(|| panic!("there is no scenario {name}"))
}

#[test]
fn a_crowd_takes_each_byte_from_the_registry_once() {
    for (nodes, few) in [(4, 10), (10, 10), (100, 1)] {
        holds(&Scenario::crowd(nodes), seeds(few, 20), CROWD);
    }
}

#[test]
#[ignore = "takes minutes: make test-all"]
fn a_crowd_of_a_thousand_takes_each_byte_from_the_registry_once() {
    holds(&Scenario::crowd(1000), 3, CROWD);
}

/// Registry egress grows by at most 10%, including pieces lost with the homes.
fn homes_die(nodes: usize, seeds: u64) {
    let scenario = named(nodes, "kill homes");
    for (seed, outcome) in holds(&scenario, seeds, Bar::of(&scenario)) {
        let egress = outcome.egress_ratio();
        assert!(egress <= 1.10, "{nodes} nodes, seed {seed}: {egress} times, what died with them included");
    }
}

#[test]
fn homes_that_die_cost_a_tenth_and_no_read() {
    homes_die(100, seeds(1, 20));
}

#[test]
#[ignore = "takes minutes: make test-all"]
fn homes_of_a_thousand_that_die_cost_a_tenth_and_no_read() {
    homes_die(1000, 1);
}

#[test]
#[ignore = "takes minutes: make test-all"]
fn ten_nodes_become_a_thousand_within_five_seconds() {
    let storm = named(1000, "join storm");
    holds(&storm, 1, Bar::of(&storm));
}

fn whatever_goes_wrong(nodes: usize, seeds: u64) {
    for scenario in Scenario::all(nodes) {
        holds(&scenario, seeds, Bar::of(&scenario));
    }
}

#[test]
fn whatever_goes_wrong_nobody_is_stranded_or_fooled() {
    whatever_goes_wrong(10, seeds(2, 8));
}

#[test]
#[ignore = "takes minutes: make test-all"]
fn whatever_goes_wrong_among_a_hundred_nobody_is_stranded_or_fooled() {
    whatever_goes_wrong(100, 1);
}

fn on_shared_processors(nodes: usize, seeds: u64) {
    for scenario in Scenario::benches(nodes) {
        holds(&scenario, seeds, Bar::of(&scenario));
    }
}

#[test]
fn slow_links_and_busy_processors_cost_no_egress() {
    on_shared_processors(8, seeds(1, 5));
}

#[test]
#[ignore = "takes minutes: make test-all"]
fn slow_links_and_busy_processors_cost_thirty_two_nodes_no_egress() {
    on_shared_processors(32, 3);
}

#[test]
fn a_piece_crosses_between_two_zones_once() {
    let scenario = Scenario { zones: 2, ..Scenario::bench(16, 1000, 0) };
    holds(&scenario, seeds(1, 5), Bar::of(&scenario));
}

#[test]
fn a_thousand_objects_are_fetched_side_by_side() {
    holds(&Scenario::many_objects(4), seeds(1, 2), Bar { seconds: 12.0, messages: 6.0, stall: 12.0, ..CROWD });
}

#[test]
fn a_piece_that_was_asked_for_in_vain_does_not_only_wait_its_turn() {
    // These seeds strand readers if a full window restarts the fallback timer of such pieces.
    for (name, seed) in [("partition", 4), ("lie: Busy", 18)] {
        let scenario = named(10, name);
        let outcome = scenario.run(seed);
        assert!(outcome.wrongs.is_empty(), "{name}: {:#?}", outcome.wrongs);
    }
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for name in ["crowd", "kill homes", "lie: Floods"] {
        let scenario = named(20, name);
        let [one, same, other] = [1, 1, 2].map(|seed| scenario.run(seed));
        assert_eq!((one.fingerprint, one.egress, one.messages), (same.fingerprint, same.egress, same.messages));
        assert_ne!(one.fingerprint, other.fingerprint);
    }
}

#[test]
fn a_circle_of_waits_is_found_and_a_tree_is_none() {
    let edges = |pairs: &[(usize, usize)]| {
        let mut edges = BTreeMap::<usize, Vec<usize>>::new();
        pairs.iter().for_each(|(from, to)| edges.entry(*from).or_default().push(*to));
        edges
    };
    assert_eq!(circle(&edges(&[(1, 2), (2, 3), (1, 3), (4, 1)])), None);
    assert!(circle(&edges(&[(1, 2), (2, 3), (3, 4), (4, 2)])).is_some());
}

#[test]
fn a_world_in_which_no_time_passes_is_stopped_and_what_goes_on_is_named() {
    let mut standstill = Standstill::default();
    let busy = (0..Standstill::MOST).find_map(|turn| standstill.note(turn, 1, || "a tick".to_owned()));
    assert_eq!(busy, None, "time passes");
    let found = (0..).find_map(|turn: u64| {
        standstill.note(7, 10, || if turn.is_multiple_of(3) { "a frame".to_owned() } else { "a tick".to_owned() })
    });
    let found = found.expect("it ends");
    assert!(found.starts_with("7 us: 11000 events and no time passes; of the last ones 667 times a tick"), "{found}");
}
