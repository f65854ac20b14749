//! Many small files from a hub that is far away, beside its own client.

use std::net::Ipv4Addr;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use nydus_test_support::mirror::Config;
use nydus_test_support::sources::clients::User;
use nydus_test_support::sources::content::Content;
use nydus_test_support::sources::hub::Hub;
use nydus_tests::node::{SwarmSettings, start_mirror};
use nydus_tests::process::{bin, run as run_command};
use nydus_tests::scratch::Scratch;

use crate::series::Series;

const FILES: u32 = 3000;
const DELAY: Duration = Duration::from_millis(100);

pub(crate) fn run(rounds: usize) -> Result<()> {
    let hub = Hub::start(Ipv4Addr::LOCALHOST.into())?;
    let files = Vec::from_iter((0..FILES).map(|at| (format!("{at}.json"), Content::of(format!("{at:2000}")))));
    hub.push("org/many", &files);
    hub.server.state().delay = DELAY;
    println!("\n## {FILES} files of 2 KB from a hub that answers after {DELAY:?}\n");
    println!("| | files a second | counted requests |\n| --- | ---: | ---: |");
    for nodes in [1, 3] {
        let mut rate = Series::default();
        let mut requests = Series::default();
        for _ in 0..rounds {
            hub.limit().reset(None);
            rate.push(f64::from(FILES) / get(&hub, nodes, &files)?.as_secs_f64());
            requests.push(hub.limit().counted as f64);
        }
        println!("| `nydusctl get`, on one of {nodes} | {rate} | {requests} |");
    }
    // A tenth shows its rate.
    let words = ["current/bin/hf", "download", "org/many", "--include", "*0.json"];
    let begin = Instant::now();
    User::new()?.run(&words, &[("HF_ENDPOINT", &hub.server.url())])?;
    println!(
        "| `hf download`, directly | {:.0} | |",
        f64::from(FILES / 10) / begin.elapsed().as_secs_f64()
    );
    Ok(())
}

/// Times a download in a cold cluster.
fn get(hub: &Hub, nodes: usize, files: &[(String, Content)]) -> Result<Duration> {
    let scratch = Scratch::new("small")?;
    let mut seeds = Vec::new();
    let mut mirrors = Vec::new();
    for node in 0..nodes {
        let swarm = SwarmSettings::new(scratch.path(), &seeds)?;
        let config = Config::stable_ports()?
            .source("hub", "huggingface", &hub.server.url())
            .text(&swarm.section());
        seeds.push(swarm.listen);
        mirrors.push(start_mirror(&scratch.dir(&node.to_string())?, config, &[])?);
    }
    mirrors.iter().try_for_each(|mirror| mirror.wait_for_members(nodes))?;
    let mut command = Command::new(bin("nydusctl")?);
    command
        .current_dir(scratch.path())
        .env_remove("HF_TOKEN")
        .args(["get", "hf://org/many", "--mirror-dir=0/p2p"]);
    let begin = Instant::now();
    run_command(&mut command)?;
    let took = begin.elapsed();
    for (name, content) in files {
        ensure!(
            std::fs::read(scratch.path().join("many").join(name))? == content.bytes(),
            "{name} has wrong bytes"
        );
    }
    Ok(took)
}
