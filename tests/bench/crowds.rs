//! Registry egress and read time when many real mirrors with default settings read one blob at the same time.
//!
//! | variable | default | meaning |
//! | --- | --- | --- |
//! | `CROWDS` | the whole table | rows such as `8x25,32x100+busy`: nodes, Mbit/s of their links, and a [`Kind`] |
//! | `MIB` | 32 | the size of the blobs |
//! | `PROGRAMS` | this program's directory | the directory of `nydus-p2p`, `nydusctl` and `nydusd` |
//! | `OTHER_PROGRAMS` | none | the same for a second cluster, which alternates with the first; `+mixed` needs it |
//! | `IMAGE_DIR` | a temporary directory | keeps the converted Python image of `+lazy` for the next run |
//!
//! Neighboring rows with the same nodes use one cluster, and each round a new blob.

mod round;
mod row;
pub(crate) mod uneven;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, ensure};
use nydus_tests::cluster::crowd::{Crowd, Member};
use nydus_tests::cluster::network::NETNS;
use nydus_tests::image;
use nydus_tests::image::converted::Converted;
use nydus_tests::needs::{met, skip_optional};
use nydus_tests::process::programs;
use nydus_tests::scratch::Scratch;

use self::round::Round;
use self::row::{Kind, Row};
use crate::fixture::{Fixture, Workload};
use crate::series::Series;
use crate::variables::{env_dir, env_number};

pub(crate) async fn run(rounds: usize, interrupted: &Arc<AtomicBool>) -> Result<()> {
    if !met(NETNS) {
        return Ok(());
    }
    let this_build = env_dir("PROGRAMS")?.map_or_else(programs, Ok)?;
    let other = env_dir("OTHER_PROGRAMS")?;
    let names = std::env::var("CROWDS").unwrap_or_else(|_| row::ALL.to_owned());
    let mut rows = names.split(',').map(str::parse).collect::<Result<Vec<Row>>>()?;
    if other.is_none() && rows.extract_if(.., |row| row.kind == Kind::Mixed).count() > 0 {
        skip_optional("OTHER_PROGRAMS for +mixed");
    }
    let mebibytes = env_number("MIB", 32)?;
    let scratch = Scratch::new("crowds")?;
    let image = env_dir("IMAGE_DIR")?.unwrap_or_else(|| scratch.path().to_owned());
    let bootstrap = image.join("bootstrap");
    if rows.iter().any(|row| row.kind == Kind::Lazy) && !bootstrap.exists() {
        let fixture = Fixture::new(Arc::clone(interrupted)).await?;
        Converted::pull(&image::client(&fixture.registry.host)?, "image", "nydus", &image).await?;
    }
    let workload = Workload {
        name: "import numpy",
        command: vec!["python3".to_owned(), "/app/main.py".to_owned()],
    };

    println!("\n## Crowds: blobs of {mebibytes} MiB, {rounds} rounds, medians (min-max), counts per round\n");
    println!("| nodes x Mbit/s | egress | limit | slowest, s | median, s | notes | pieces by cause | incidents |");
    println!("| --- | ---: | ---: | ---: | ---: | --- | --- | --- |");
    let mut seed = 0;
    for rows in rows.chunk_by(Row::shares_cluster) {
        let odd = other
            .as_ref()
            .filter(|_| rows[0].kind == Kind::Mixed)
            .unwrap_or(&this_build);
        let mut crowds = vec![start(rows[0], [&this_build, odd])?];
        crowds.extend(other.as_ref().map(|other| start(rows[0], [other, other])).transpose()?);
        for row in rows {
            let mut results: Vec<Vec<Round>> = crowds.iter().map(|_| Vec::new()).collect();
            for crowd in &crowds {
                crowd.shape(row.megabits)?;
                if row.kind == Kind::Lazy {
                    for blob in std::fs::read_dir(image.join("blobs"))? {
                        crowd.registry.put(std::fs::read(blob?.path())?.into());
                    }
                }
            }
            for _ in 0..rounds {
                seed += 1;
                for (crowd, results) in crowds.iter_mut().zip(&mut results) {
                    ensure!(!interrupted.load(Ordering::Relaxed), "interrupted");
                    let round = match row.kind {
                        Kind::Lazy => Round::of_starts(crowd, &bootstrap, &workload),
                        kind => Round::of_blob(crowd, kind, seed, mebibytes << 20),
                    };
                    results.push(round.with_context(|| format!("measuring {row}"))?);
                }
            }
            print(
                &row.to_string(),
                row.limit(),
                &results[0],
                results.get(1).map(Vec::as_slice),
            );
            if let Some(other) = results.get(1) {
                print("… `OTHER_PROGRAMS`", None, other, None);
            }
        }
    }
    Ok(())
}

fn second_zone(nodes: usize) -> Vec<usize> {
    (nodes / 2..nodes).collect()
}

/// Starts the cluster of a row, with the programs of even and of odd nodes.
fn start(row: Row, programs: [&Path; 2]) -> Result<Crowd> {
    let far = second_zone(row.nodes);
    let member = |node: usize| {
        let zone = match row.kind {
            Kind::Zones if far.contains(&node) => "b",
            Kind::Zones => "a",
            _ => "",
        };
        Member {
            programs: programs[node % 2].to_owned(),
            zone,
        }
    };
    let crowd = Crowd::start((0..row.nodes).map(member).collect())?;
    if row.kind == Kind::Zones {
        crowd.net.move_behind_trunk(&far)?;
    }
    Ok(crowd)
}

fn print(name: &str, limit: Option<f64>, rounds: &[Round], other: Option<&[Round]>) {
    let part = |rounds: &[Round], of: fn(&Series) -> f64| -> Series {
        rounds
            .iter()
            .map(|round| of(&round.seconds.iter().copied().collect()))
            .collect()
    };
    let slowest = |rounds| part(rounds, |seconds| seconds.quantile(1.0));
    let egress: Series = rounds.iter().map(|round| round.egress).collect();
    let limit = limit.map_or_else(String::new, |limit| {
        format!("{limit:.2}{}", if egress.median() > limit { " **missed**" } else { "" })
    });
    let figure = |(index, (unit, _)): (usize, &(&str, f64))| {
        format!(
            "{:.2} {unit}",
            rounds
                .iter()
                .map(|round| round.figures[index].1)
                .collect::<Series>()
                .median()
        )
    };
    let mut notes: Vec<String> = rounds[0].figures.iter().enumerate().map(figure).collect();
    notes.extend(other.map(|other| format!("{:.2}x the other's time", slowest(rounds).ratio(&slowest(other)))));
    println!(
        "| {name} | {egress} | {limit} | {} | {:.2} | {} | {} | {} |",
        slowest(rounds),
        part(rounds, Series::median).median(),
        notes.join(", "),
        means(rounds, |round| &round.causes),
        means(rounds, |round| &round.incidents),
    );
}

fn means(rounds: &[Round], counts: fn(&Round) -> &BTreeMap<String, u64>) -> String {
    let mut sums = BTreeMap::<&str, u64>::new();
    // Among incidents, `alone` is a second name of `registry_fallback`.
    let has_alias = rounds
        .iter()
        .any(|round| counts(round).contains_key("registry_fallback"));
    for (label, count) in rounds
        .iter()
        .flat_map(counts)
        .filter(|(label, count)| **count > 0 && !(has_alias && *label == "alone"))
    {
        *sums.entry(label).or_default() += count;
    }
    let mean = |(label, sum): (&str, u64)| format!("{label} {:.1}", sum as f64 / rounds.len() as f64);
    sums.into_iter().map(mean).collect::<Vec<_>>().join(", ")
}
