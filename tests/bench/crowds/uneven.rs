//! Crowds with a sick node, distant peers, a late registry, late seeds or churn. docs/dev/benches.md has the rows and
//! the options.
//!
//! Each round has a new cluster, because nodes remember a sick peer.

mod fault;
mod row;
mod trial;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nydus_tests::cluster::network::NETNS;
use nydus_tests::needs::met;
use nydus_tests::process::programs;

use self::row::Row;
use self::trial::{Options, Outcome, Trial};
use super::means;
use super::round::Round;
use crate::series::Series;
use crate::variables::{env_dir, env_number};

pub(crate) fn run(rounds: usize, interrupted: &AtomicBool) -> Result<()> {
    if !met(NETNS) {
        return Ok(());
    }
    let rows = row::select(&std::env::var("UNEVEN").unwrap_or_default())?;
    let seconds = |variable, default| env_number(variable, default).map(|number| Duration::from_secs(number as u64));
    let options = Options {
        mebibytes: env_number("MIB", 32)?,
        small_blobs: env_number("BLOBS", 100)?,
        limit: seconds("LIMIT", 30)?,
        age: seconds("AGE", 3)?,
        delay: seconds("DELAY", 15)?,
        period: seconds("PERIOD", 10)?,
    };
    let mut builds = vec![env_dir("PROGRAMS")?.map_or_else(programs, Ok)?];
    builds.extend(env_dir("OTHER_PROGRAMS")?);

    let Options {
        mebibytes, small_blobs, ..
    } = options;
    println!("\n## Uneven crowds: {mebibytes} MiB or {small_blobs} small blobs, {rounds} rounds, medians (min-max)\n");
    println!("| row | slowest, s | control, s | limit, s | egress | limit | verdict | pieces by cause | incidents |");
    println!("| --- | ---: | ---: | ---: | ---: | ---: | --- | --- | --- |");
    for row in rows {
        let mut results: Vec<Vec<Outcome>> = builds.iter().map(|_| Vec::new()).collect();
        for _ in 0..rounds {
            for (programs, outcomes) in builds.iter().zip(&mut results) {
                ensure!(!interrupted.load(Ordering::Relaxed), "interrupted");
                // The row is missed already, and each further round would take the whole limit.
                if outcomes.iter().all(|outcome| outcome.failure.is_none()) {
                    let outcome = Trial::run(&row, options, programs);
                    outcomes.push(outcome.with_context(|| format!("measuring {}", row.name))?);
                }
            }
        }
        for (name, outcomes) in [&row.name, "… `OTHER_PROGRAMS`"].into_iter().zip(results) {
            print(name, &row, if row.is_small { small_blobs } else { 1 }, outcomes);
        }
    }
    Ok(())
}

fn print(name: &str, row: &Row, blobs: usize, outcomes: Vec<Outcome>) {
    let series = |of: fn(&Outcome) -> f64| outcomes.iter().map(of).collect::<Series>();
    let time = series(Outcome::slowest);
    let control = series(|outcome| outcome.control);
    let egress = series(|outcome| outcome.round.egress);
    let time_limit = row.time_limit(control.median(), blobs);
    let egress_limit = row.egress_limit(series(|outcome| outcome.sick_share).median());

    let exceeds = |series: &Series, limit: Option<f64>| limit.is_some_and(|limit| series.median() > limit);
    let mut misses = Vec::from_iter(outcomes.iter().find_map(|outcome| outcome.failure.as_deref()));
    misses.extend(exceeds(&time, time_limit).then_some("time"));
    misses.extend(exceeds(&egress, egress_limit).then_some("egress"));
    let verdict = if misses.is_empty() {
        "met".to_owned()
    } else {
        format!("**missed**: {}", misses.join(", "))
    };
    let shown = |limit: Option<f64>| limit.map_or_else(String::new, |limit| format!("{limit:.2}"));
    let rounds: Vec<Round> = outcomes.into_iter().map(|outcome| outcome.round).collect();
    println!(
        "| {name} | {time} | {control} | {} | {egress} | {} | {verdict} | {} | {} |",
        shown(time_limit),
        shown(egress_limit),
        means(&rounds, |round| &round.causes),
        means(&rounds, |round| &round.incidents),
    );
}
