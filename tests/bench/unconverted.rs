//! Starts of an unconverted image in a cluster whose nodes index plain layers, and the egress of a crowd that pulls it.
//!
//! The registry's link has 200 Mbit/s and 20 ms, and each node takes 200 Mbit/s from its peers.

pub(crate) mod signed;

use std::path::Path;
use std::time::Instant;

use anyhow::{Result, ensure};
use nydus_tests::node::runner::Runner;
use nydus_tests::node::{Node, Setup, SwarmSettings};

use crate::fixture::{Fixture, LINK, Variant, Workload};
use crate::series::Series;

const ROWS: [&str; 4] = [
    "overlayfs, without Shoal",
    "first node: unpacks and indexes",
    "second node: lazy",
    "third node: lazy, with a profile",
];
const CROWD: usize = 8;

async fn cluster(fixture: &Fixture, setup: &Setup, dir: &Path, size: usize) -> Result<Vec<(Node, Runner)>> {
    let mut nodes = Vec::new();
    let mut seeds = Vec::new();
    let rate = LINK.bits_per_second / 8;
    for number in 0..size {
        let member = SwarmSettings {
            upload_rate: rate,
            download_rate: rate,
            ..SwarmSettings::new(dir, &seeds)?
        };
        seeds.push(member.listen.clone());
        let setup = Setup {
            member: Some(member),
            shares_content: true,
            ..setup.clone()
        };
        let node = Node::start(&dir.join(number.to_string()), &setup)?;
        let runner = fixture.runner(&node.containerd, "nydus").await?;
        nodes.push((node, runner));
    }
    nodes
        .iter()
        .try_for_each(|(node, _)| node.mirror.wait_for_members(size))?;
    Ok(nodes)
}

/// Adds the seconds of the pull, and those until the command has exited.
async fn start(runner: &Runner, image: &str, workload: &Workload, [pull, total]: &mut [Series; 2]) -> Result<()> {
    nix::unistd::sync();
    let begin = Instant::now();
    runner.pull(image).await?;
    let pulled = begin.elapsed();
    let took = runner.time(image, &workload.command).await?;
    pull.push(pulled.as_secs_f64());
    total.push((pulled + took.create + took.run_time).as_secs_f64());
    Ok(())
}

pub(crate) async fn run(fixture: &Fixture) -> Result<()> {
    let image = fixture.throttled_name(Variant::Source);
    let workload = &fixture.workloads[fixture.workloads.len() - 1];
    let manifest = nydus_tests::image::client(&fixture.registry.host)?
        .manifest("image", "source")
        .await?;
    let manifest: serde_json::Value = serde_json::from_slice(&manifest.bytes)?;
    let layers = manifest["layers"].as_array().map_or(&[][..], Vec::as_slice);
    let (mut rows, mut indexing, mut indexes): ([[Series; 2]; 4], Series, u64) = Default::default();
    let setup = Setup {
        experimental: vec!["enable_cluster_index"],
        ..fixture.setup()
    };
    for round in 0..fixture.rounds {
        let dir = fixture.dir(&format!("plain-{round}"))?;
        let containerd = fixture.setup().plain_containerd(&dir.join("overlayfs"))?;
        start(
            &fixture.runner(&containerd, "overlayfs").await?,
            &image,
            workload,
            &mut rows[0],
        )
        .await?;
        drop(containerd);
        for (number, (node, runner)) in cluster(fixture, &setup, &dir, 3).await?.iter_mut().enumerate() {
            let log = node.dir.join("snapshotter.log");
            let profiles = node.dir.join("cache/profiles");
            start(runner, &image, workload, &mut rows[number + 1]).await?;
            let text = || std::fs::read_to_string(&log).unwrap_or_default();
            let ended = Instant::now();
            ensure!(
                text().contains("are read lazily") == (number > 0),
                "{}: {}",
                ROWS[number + 1],
                text()
            );
            if number == 0 {
                node.wait_for_indexes(layers)?;
                indexing.push(ended.elapsed().as_secs_f64());
                indexes = text()
                    .lines()
                    .filter(|line| line.contains("layer indexed"))
                    .filter_map(|line| line.rsplit("size=").next()?.parse::<u64>().ok())
                    .sum();
            } else if number == 1 {
                node.snapshotter
                    .wait_until(|| nydus_tests::node::cache::has_profile(&profiles))?;
            }
        }
    }
    let size: u64 = layers.iter().filter_map(|layer| layer["size"].as_u64()).sum();
    println!(
        "\n## An unconverted image of {:.0} MB, until `{}` exits\n",
        size as f64 / 1e6,
        workload.name
    );
    println!("| seconds | total | of the first row | pull |\n| --- | ---: | ---: | ---: |");
    for (name, [pull, total]) in ROWS.iter().zip(&rows) {
        println!(
            "| {name} | {total} | {:.2} | {:.2} |",
            total.ratio(&rows[0][1]),
            pull.median()
        );
    }
    println!(
        "\nThe indexes have {:.1} MB, and are ready {indexing} s after the first start.",
        indexes as f64 / 1e6
    );

    let nodes = cluster(fixture, &setup, &fixture.dir("plain-crowd")?, CROWD).await?;
    let before = fixture.throttle.traffic();
    let runtime = tokio::runtime::Handle::current();
    std::thread::scope(|scope| {
        let pulls: Vec<_> = nodes
            .iter()
            .map(|(_, runner)| scope.spawn(|| runtime.block_on(runner.pull(&image))))
            .collect();
        pulls
            .into_iter()
            .try_for_each(|pull| pull.join().expect("no pull panics"))
    })?;
    let egress = (fixture.throttle.traffic() - before).bytes as f64 / size as f64;
    println!("{CROWD} nodes that pull it at once take {egress:.2}x from the registry (one round).");
    Ok(())
}
