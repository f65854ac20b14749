//! `shoal-swarm`: runs a scenario, or prints the tables of docs/dev/simulator.md.
#![expect(clippy::print_stdout, reason = "prints results")]

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use nydus_swarm::sickness::{Case, Sickness};
use nydus_swarm::{Limits, Outcome, Scenario};

/// Simulates a P2P cluster.
#[derive(Debug, Parser)]
struct Options {
    /// Nodes.
    #[arg(long, default_value_t = 100)]
    nodes: usize,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    first: u64,
    /// Prints the messages by kind.
    #[arg(long)]
    kinds: bool,
    /// Prints every event and command of the schedulers.
    #[arg(long)]
    trace: bool,
    /// Draws a cluster with one sick node for each seed, instead of running scenarios.
    #[arg(long)]
    sick: bool,
    /// With `--sick`: the fault is not drawn, but `stuck`, `429`, `503`, `routeMBIT` or `holderMBIT`.
    #[arg(long, requires = "sick")]
    fault: Option<Sickness>,
    /// Seeds.
    #[arg(long, default_value_t = 3)]
    seeds: u64,
    /// Runs every scenario whose name contains this.
    #[arg(long)]
    scenario: Option<String>,
    /// Plots the time of a crowd from ten nodes to `--nodes` into this file and prints the table, instead of running
    /// scenarios.
    #[arg(long)]
    plot: Option<PathBuf>,
    /// Bytes per second of each node's link.
    #[arg(long)]
    rate: Option<u64>,
    /// MiB of each blob. The limits on time stay those of the usual size.
    #[arg(long)]
    pieces: Option<u32>,
    /// Bytes of a segment, the unit of transmission.
    #[arg(long)]
    segment: Option<u64>,
}

fn main() -> ExitCode {
    let options = Options::parse();
    if let Some(path) = &options.plot {
        return plot(path, options.nodes, options.seeds);
    }
    if options.sick {
        return sick(&options);
    }
    let mut failures = 0;
    for mut scenario in selected_scenarios(&options) {
        scenario.rate = options.rate.unwrap_or(scenario.rate);
        scenario.segment = options.segment.unwrap_or(scenario.segment);
        scenario.pieces = options.pieces.unwrap_or(scenario.pieces);
        scenario.trace = options.trace;
        failures += run_seeds(&scenario, &options);
    }
    if failures > 0 {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    }
}

fn selected_scenarios(options: &Options) -> Vec<Scenario> {
    let nodes = options.nodes;
    let Some(name) = &options.scenario else {
        return vec![Scenario::crowd(nodes)];
    };
    let mut scenarios = Scenario::all(nodes);
    // This is slow for many nodes, so it must be selected by name.
    if !name.is_empty() || nodes <= 10 {
        scenarios.push(Scenario::many_objects(nodes));
    }
    if !name.is_empty() {
        scenarios.extend(Scenario::benches(nodes));
        scenarios.push(Scenario::cloud(nodes, 4096));
        scenarios.push(Scenario::uneven(nodes, 100, Sickness::Slow(5)));
    }
    scenarios.retain(|scenario| scenario.name.contains(name.as_str()));
    scenarios
}

/// Runs and prints each seed, and returns the number of broken invariants and limits.
fn run_seeds(scenario: &Scenario, options: &Options) -> usize {
    let limits = Limits::of(scenario);
    let mut failures = 0;
    for seed in options.first..options.first + options.seeds {
        let begin = Instant::now();
        let outcome = scenario.run(seed);
        print_run(scenario, seed, &outcome, begin.elapsed(), options);

        for violation in &outcome.violations {
            println!("  WRONG: broken invariant: {violation}");
            failures += 1;
        }
        for exceeded in limits.exceeded(&outcome) {
            println!("  WRONG: {exceeded}");
            failures += 1;
        }
    }
    failures
}

fn print_run(scenario: &Scenario, seed: u64, outcome: &Outcome, took: Duration, options: &Options) {
    for line in &outcome.trace {
        println!("{line}");
    }
    println!(
        "{:20} seed {seed}: egress {:.3} (least {:.3}) slowest {:.2} s median {:.2} last {:.2} stall {:.2} \
         msgs {:.2} busiest {} reqs {} ({} throttled, {} at once) uploaded {} {:?} {:?} in {took:.1?}",
        scenario.name,
        outcome.egress_ratio(),
        outcome.least_egress(),
        outcome.slowest_seconds(),
        outcome.median as f64 / 1e6,
        outcome.last as f64 / 1e6,
        outcome.longest_stall as f64 / 1e6,
        outcome.messages_per_piece(),
        outcome.busiest,
        outcome.requests,
        outcome.refused,
        outcome.open_requests,
        outcome.max_uploaded >> 20,
        outcome.causes,
        outcome.events,
    );
    if options.kinds {
        println!("  {:?}", outcome.kinds);
    }
    if scenario.connection_rate.is_some() {
        println!(
            "  the second half used {:.0} % of the link",
            100.0 * scenario.link_used(outcome)
        );
    }
    if scenario.zones > 1 {
        println!("  {:.2} times the bytes went between zones", outcome.crossings());
    }
    if scenario.urgent > 0 {
        println!("  demand reads finished after {:.2} s", outcome.urgent as f64 / 1e6);
    }
}

fn sick(options: &Options) -> ExitCode {
    let mut code = ExitCode::SUCCESS;
    for seed in options.first..options.first + options.seeds {
        let case = Case::draw(seed);
        let case = options.fault.map_or(case, |sickness| case.with(sickness));
        let case = options.pieces.map_or(case, |pieces| case.with_pieces(pieces));
        let healthy = case.scenario(false).run(seed);
        let sick = Scenario {
            trace: options.trace,
            ..case.scenario(true)
        }
        .run(seed);
        sick.trace.iter().for_each(|line| println!("{line}"));
        println!(
            "seed {seed}, {case:?}: {:.2} s and {:.2}x, healthy {:.2} s and {:.2}x",
            sick.slowest_seconds(),
            sick.egress_ratio(),
            healthy.slowest_seconds(),
            healthy.egress_ratio()
        );
        for exceeded in Case::exceeded(&healthy, &sick) {
            println!("  WRONG: {exceeded}");
            code = ExitCode::FAILURE;
        }
    }
    code
}

/// Runs crowds of ten, a hundred and so on, and plots the worst seed of each.
fn plot(path: &Path, largest: usize, seeds: u64) -> ExitCode {
    let mut points = Vec::new();
    println!("| nodes | registry egress | requests | slowest node | last node | messages per piece | busiest node |");
    println!("| --- | --- | --- | --- | --- | --- | --- |");
    for nodes in std::iter::successors(Some(10), |nodes| Some(nodes * 10)).take_while(|nodes| *nodes <= largest) {
        let scenario = Scenario::crowd(nodes);
        // The largest crowds take minutes and gigabytes.
        let seeds = if nodes > 1000 { 1 } else { seeds };
        let outcomes: Vec<_> = (0..seeds).map(|seed| scenario.run(seed)).collect();
        let worst = |figure: fn(&Outcome) -> f64| outcomes.iter().map(figure).fold(0.0, f64::max);
        let median = worst(|outcome| outcome.median as f64 / 1e6);
        let slowest = worst(Outcome::slowest_seconds);
        println!(
            "| {nodes} | {:.3}x | {} | {slowest:.2} s | {:.1} s | {:.1} | {} |",
            worst(Outcome::egress_ratio),
            worst(|outcome| outcome.requests as f64),
            worst(|outcome| outcome.last as f64 / 1e6),
            worst(Outcome::messages_per_piece),
            worst(|outcome| outcome.busiest as f64),
        );
        points.push((nodes, median, slowest));
    }
    let scenario = Scenario::crowd(10);
    let least = f64::from(scenario.pieces) * f64::from(1 << 20) / scenario.rate as f64;
    match std::fs::write(
        path,
        nydus_swarm::plot::growth(&points, least, nydus_swarm::limits::CROWD.seconds),
    ) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("could not write {}: {error}", path.display());
            ExitCode::FAILURE
        }
    }
}
