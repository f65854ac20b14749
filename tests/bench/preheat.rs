//! A preheat of 16 nodes whose links, like the registry's, have 100 Mbit/s: its time and egress, and what it costs a
//! start on one of them.
//!
//! A start mounts an image that no node has, and reads its files one after the other. An undisturbed preheat is
//! compared with a pull of as many bytes by all nodes. `PREHEAT_MIB` is the size, 192 by default.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use nydus_test_support::wait;
use nydus_tests::cluster::network::NETNS;
use nydus_tests::cluster::{Cluster, ClusterOptions, Endpoint, REPOSITORY, Seeds, noise};
use nydus_tests::image::converted::Converted;
use nydus_tests::image::{self, smoke, tree};
use nydus_tests::needs::met;
use nydus_tests::process::{nydusify, run as output};
use nydus_tests::registry::throttling_proxy::LinkSpeed;
use serde_json::json;

use crate::series::Series;
use crate::variables::env_number;

const NODES: usize = 16;
/// The target for a preheat, in times of the pull.
const TARGET: f64 = 1.25;
/// Until then the members of a new cluster are no home nodes.
const HOME_ELIGIBLE_AFTER: Duration = Duration::from_secs(6);
const STARTED: usize = 16 << 20;

/// Pushes an image of new bytes, and returns its tag.
async fn push(cluster: &Cluster, seed: u64, size: usize) -> Result<String> {
    let tag = seed.to_string();
    let layers = [smoke::noise("data", &noise(seed, size), 512 << 10)?];
    image::push(
        &image::client(&cluster.registry.host)?,
        REPOSITORY,
        &tag,
        &layers,
        json!({}),
    )
    .await?;
    Ok(tag)
}

/// The same with a converted one; returns its bootstrap.
async fn push_lazy(cluster: &Cluster, seed: u64) -> Result<PathBuf> {
    let host = &cluster.registry.host;
    let tag = push(cluster, seed, STARTED).await?;
    let name = format!("{host}/{REPOSITORY}:{tag}");
    let dir = cluster.scratch.dir(&tag)?;
    output(&mut nydusify("convert", &name, &format!("{name}-nydus"), &dir)?)?;
    Ok(
        Converted::pull(&image::client(host)?, REPOSITORY, &format!("{tag}-nydus"), &dir)
            .await?
            .bootstrap,
    )
}

fn preheat_command(cluster: &Cluster, tag: &str) -> Result<Command> {
    let mut command = cluster.nydusctl(0, "preheat")?;
    command.arg(format!("{}/{REPOSITORY}:{tag}", cluster.host(Endpoint::Public)));
    Ok(command)
}

/// Returns the seconds of `work`, and then empties the caches, which hold a copy for each node.
fn time_and_prune(cluster: &Cluster, work: impl FnOnce() -> Result<()>) -> Result<f64> {
    nix::unistd::sync();
    let begin = Instant::now();
    work()?;
    let seconds = begin.elapsed().as_secs_f64();
    for node in cluster.all_nodes() {
        let mut curl = Command::new("curl");
        curl.args([
            "-fsS",
            "--noproxy",
            "*",
            "-d",
            "{}",
            "http://localhost/cache/prune",
            "--unix-socket",
        ]);
        output(curl.arg(cluster.dir(node).join("data/control.sock")))?;
    }
    Ok(seconds)
}

async fn compare_with_pull(cluster: &Cluster, size: usize, rounds: usize) -> Result<()> {
    tokio::time::sleep(HOME_ELIGIBLE_AFTER).await;
    let mut preheats = Series::default();
    let mut pulls = Series::default();
    for round in 0..rounds {
        let seed = 10 * round as u64;
        let tag = push(cluster, seed + 4, size).await?;
        preheats.push(time_and_prune(cluster, || {
            output(&mut preheat_command(cluster, &tag)?).map(drop)
        })?);
        let (blob, _) = cluster.push(seed + 5, size).await?;
        let pull = |node| {
            let url = cluster.mirror(node)?.url() + &blob;
            // On the node, so that the bytes do not cross its link a second time.
            output(
                cluster
                    .net
                    .command(node, "curl")
                    .args(["-fsS", "--noproxy", "*", "-o", "/dev/null", &url]),
            )
            .map(drop)
        };
        pulls.push(time_and_prune(cluster, || {
            Cluster::in_parallel(&cluster.all_nodes(), pull, || Ok(()))
        })?);
    }
    let ratio = preheats.ratio(&pulls);
    println!(
        "Undisturbed it takes {preheats} s, and a pull by all nodes {pulls} s: {ratio:.2}x, with a target of {TARGET}."
    );
    Ok(())
}

pub(crate) async fn run(rounds: usize) -> Result<()> {
    if !met(NETNS) {
        return Ok(());
    }
    let size = env_number("PREHEAT_MIB", 192)? << 20;
    let speed = LinkSpeed {
        bits_per_second: 100_000_000,
        round_trip: Duration::from_millis(20),
    };
    let cluster = Cluster::start_with(
        NODES,
        ClusterOptions {
            keys: Some(""),
            speed,
            seeds: Seeds::Address,
            log: "info",
        },
    )
    .await?;
    cluster
        .all_nodes()
        .into_iter()
        .try_for_each(|node| cluster.net.shape(node, "100mbit"))?;
    println!("\n## A preheat of {} MiB on {NODES} nodes at 100 Mbit/s\n", size >> 20);
    compare_with_pull(&cluster, size, rounds).await?;
    let [mut time, mut egress, mut usual, mut meanwhile] = [(); 4].map(|()| Series::default());
    for round in 0..rounds {
        let seed = 10 * round as u64;
        let lazy = [
            push_lazy(&cluster, seed + 1).await?,
            push_lazy(&cluster, seed + 2).await?,
        ];
        let tag = push(&cluster, seed + 3, size).await?;
        let start = |at: usize| {
            let begin = Instant::now();
            let mounted = cluster.mount(
                1 + round % (NODES - 1),
                Endpoint::Public,
                &lazy[at],
                &format!("{round}-{at}"),
            )?;
            tree::read(&mounted.path)?;
            anyhow::Ok(begin.elapsed().as_secs_f64())
        };
        nix::unistd::sync();
        usual.push(start(0)?);
        let before = cluster.traffic();
        let begin = Instant::now();
        let mut preheat = preheat_command(&cluster, &tag)?
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        // By then all nodes are receiving.
        wait::until("a quarter of the preheat", || {
            anyhow::Ok((cluster.traffic() - before).bytes >= size as u64 / 4 || preheat.try_wait()?.is_some())
        })?;
        meanwhile.push(start(1)?);
        ensure!(
            preheat.try_wait()?.is_none(),
            "the preheat has ended before the start; raise `PREHEAT_MIB`"
        );
        ensure!(
            preheat.wait()?.success(),
            "the preheat has failed\n{}",
            cluster.decisions()
        );
        time.push(begin.elapsed().as_secs_f64());
        egress.push((cluster.traffic() - before).bytes as f64 / (size + STARTED) as f64);
    }
    let link = (size + STARTED) as f64 * 8.0 / speed.bits_per_second as f64;
    println!(
        "With a start it takes {time} s, of which the link needs {link:.1} s, and {egress} of its size from the registry."
    );
    println!(
        "A start takes {usual} s, and {meanwhile} s meanwhile: {:.2}x.",
        meanwhile.ratio(&usual)
    );
    Ok(())
}
