//! Registry egress of a P2P cluster in network namespaces, with a real registry and with faults.
#![expect(clippy::print_stdout, reason = "prints measurements")]

use std::collections::BTreeSet;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nydus_test_support::wait;
use nydus_tests::cluster::crowd::{PIECE, is_on_disk};
use nydus_tests::cluster::network::NETNS;
use nydus_tests::cluster::{Cluster, ClusterOptions, DEBUG_LOG, Endpoint, REPOSITORY, Seeds, noise};
use nydus_tests::image::converted::Converted;
use nydus_tests::image::tree::{self, Table};
use nydus_tests::image::{self, smoke};
use nydus_tests::needs::{CONTAINERD, Need, met};
use nydus_tests::node::fuse::Mounted;
use nydus_tests::process::{bin, nydusify, run};
use nydus_tests::registry::throttling_proxy::LinkSpeed;
use serde_json::json;

/// Both keys only shorten the waits between phases.
const KEYS: &str = "dead = \"2s\"\nsummary = \"1s\"";

/// An image in both formats.
struct Image {
    converted: Converted,
    tree: Table,
    /// Blob bytes of the converted image and of the original.
    lazy: u64,
    plain: u64,
}

impl Image {
    async fn make(cluster: &Cluster) -> Result<Self> {
        let host = &cluster.registry.host;
        let begin = Instant::now();
        let client = image::client(host)?;
        let mut layers = smoke::layers()?;
        for (seed, name) in [(11, "one"), (12, "two")] {
            layers.push(smoke::noise(name, &noise(seed, 52 << 20), 3 << 20)?);
        }
        println!("layers: {:.1} s", begin.elapsed().as_secs_f64());
        let plain = image::push(&client, REPOSITORY, "oci", &layers, json!({"Cmd": ["/bin/sh"]})).await?;
        println!("pushed: {:.1} s", begin.elapsed().as_secs_f64());
        let [source, target] = ["oci", "nydus"].map(|tag| format!("{host}/{REPOSITORY}:{tag}"));
        run(&mut nydusify(
            "convert",
            &source,
            &target,
            &cluster.scratch.dir("work")?,
        )?)?;
        println!("converted: {:.1} s", begin.elapsed().as_secs_f64());
        let converted = Converted::pull(&client, REPOSITORY, "nydus", &cluster.scratch.dir("image")?).await?;
        let blobs = std::fs::read_dir(&converted.blobs)?;
        let lazy = blobs
            .map(|blob| Ok(blob?.metadata()?.len()))
            .sum::<std::io::Result<u64>>()?;
        let local = Mounted::localfs(&converted.bootstrap, &converted.blobs, &cluster.scratch.dir("local")?)?;
        let tree = tree::read(&local.path)?;
        println!("read: {:.1} s", begin.elapsed().as_secs_f64());
        Ok(Self {
            tree,
            converted,
            lazy,
            plain,
        })
    }
}

/// Runs `work`, which reads `size` distinct bytes, and checks that the egress is at most `percent` of that.
fn check_egress(
    cluster: &Cluster,
    what: &str,
    size: u64,
    percent: u64,
    work: impl FnOnce() -> Result<()>,
) -> Result<()> {
    check_egress_with_loss(cluster, what, size, percent, || work().map(|()| 0))
}

/// Like [`check_egress`], but `work` returns how many bytes the cluster has lost. They may leave the registry once
/// more.
fn check_egress_with_loss(
    cluster: &Cluster,
    what: &str,
    size: u64,
    percent: u64,
    work: impl FnOnce() -> Result<u64>,
) -> Result<()> {
    let before = cluster.traffic();
    let begin = Instant::now();
    let lost = work()?;
    let took = begin.elapsed();
    cluster.settle()?;
    let traffic = cluster.traffic() - before;
    let times = traffic.bytes as f64 / size as f64;
    println!(
        "{what}: {times:.3}x of {size} bytes in {} requests, {:.1} s",
        traffic.requests,
        took.as_secs_f64()
    );
    ensure!(
        traffic.bytes <= size * percent / 100 + lost,
        "{what}: {times:.3}x of {size} bytes left the registry\n{}\n{}",
        cluster.decisions(),
        last_lines(cluster)
    );
    Ok(())
}

/// Returns the end of each running mirror's log, which lists its reads from the registry.
fn last_lines(cluster: &Cluster) -> String {
    let tail = |node| {
        let log = cluster.mirror(node).ok()?.log();
        let lines = Vec::from_iter(log.lines());
        Some(format!(
            "node {node}:\n{}\n",
            lines[lines.len().saturating_sub(20)..].join("\n")
        ))
    };
    cluster.all_nodes().into_iter().filter_map(tail).collect()
}

fn read_lazy_image(cluster: &Cluster, endpoint: Endpoint, image: &Image) -> Result<()> {
    let check = |node: usize| {
        let mounted = cluster.mount(node, endpoint, &image.converted.bootstrap, &format!("{endpoint:?}"))?;
        let found = tree::differences(&tree::read(&mounted.path)?, &image.tree, |_, _, _| {});
        ensure!(found.is_empty(), "node {node}: {found:#?}");
        Ok(())
    };
    check_egress(
        cluster,
        &format!("lazy image, {endpoint:?} endpoint"),
        image.lazy,
        105,
        || Cluster::in_parallel(&cluster.all_nodes(), check, || Ok(())),
    )
}

/// Pulls and unpacks the plain image with the containerd of every node.
fn pull_plain_image(cluster: &Cluster, endpoint: Endpoint, image: &Image) -> Result<()> {
    let start = |node: usize| cluster.containerd(node, endpoint, &format!("containerd-{endpoint:?}"));
    let mut containerds = cluster.all_nodes().into_iter().map(start).collect::<Result<Vec<_>>>()?;
    let pull = |node: usize| {
        let got = cluster.pull(&containerds[node], endpoint, "oci")?;
        let found = tree::differences(&got, &image.tree, |_, got, want| {
            // containerd gives implied directories the time of unpacking.
            if got.kind == 'd' {
                got.mtime = want.mtime;
            }
        });
        ensure!(found.is_empty(), "node {node}: {found:#?}");
        Ok(())
    };
    check_egress(
        cluster,
        &format!("plain image, {endpoint:?} endpoint"),
        image.plain,
        105,
        || Cluster::in_parallel(&cluster.all_nodes(), pull, || Ok(())),
    )?;
    for containerd in &mut containerds {
        ensure!(
            containerd.process.stop(wait::PATIENCE)?,
            "containerd did not stop: {}",
            containerd.process.log()
        );
    }
    Ok(())
}

/// No node serves cached bytes to a client without a valid token.
fn check_unauthorized(cluster: &Cluster, image: &Image) -> Result<()> {
    for blob in std::fs::read_dir(&image.converted.blobs)? {
        let name = blob?.file_name();
        let path = format!("/v2/{REPOSITORY}/blobs/sha256:{}", name.to_str().context("a digest")?);
        for node in cluster.all_nodes() {
            let get = |headers: &str| cluster.get(node, 4001, &path, &format!("Range: bytes=0-99999\r\n{headers}"));
            let (status, body) = get(&cluster.invalid_auth_headers())?;
            let text = String::from_utf8_lossy(&body);
            ensure!(
                status == 401 && body.len() < 1000,
                "node {node} responds {status} to an invalid token: {text}"
            );
            ensure!(
                get(&cluster.auth_headers(Endpoint::Private))?.0 == 206,
                "node {node}: {path}"
            );
        }
    }
    Ok(())
}

fn check_nydusctl(cluster: &Cluster) -> Result<()> {
    let show = |view: &str| {
        let address = format!("{}:4002", cluster.net.address(0));
        run(Command::new(bin("nydusctl")?).args(["swarm", "--address", &address, view]))
    };
    let status = show("status")?;
    let peers = show("peers")?;
    let blobs = show("blobs")?;
    println!("{status}\n{peers}\n{blobs}");
    let ready = status.contains("Standing:               ready") && status.contains("Members ready:          4");
    ensure!(ready, "{status}");
    ensure!(peers.lines().count() == 5 && peers.contains("(this node)"), "{peers}");
    // `forget` removes a blob from other nodes too.
    let digest = blobs
        .lines()
        .find_map(|line| line.split(' ').find(|word| word.starts_with("sha256:")));
    let digest = digest.context("a blob")?;
    let socket = cluster.dir(1).join("data/control.sock");
    run(Command::new(bin("nydusctl")?)
        .args(["swarm", "forget", digest, "--socket"])
        .arg(socket))?;
    wait::until("the blob to be forgotten", || {
        show("blobs").map(|blobs| !blobs.contains(digest))
    })
}

/// Returns the pieces of a blob that a mirror has requested from the registry, according to its log.
fn requested_pieces(log: &str, digest: &str) -> Result<BTreeSet<usize>> {
    let mut pieces = BTreeSet::new();
    for line in log
        .lines()
        .filter(|line| line.contains("reading upstream") && line.contains(digest))
    {
        let range = line
            .split(' ')
            .find_map(|field| field.strip_prefix("pieces=")?.split_once(".."));
        let (start, end) = range.with_context(|| format!("no range of pieces in {line}"))?;
        pieces.extend(start.parse::<usize>()?..end.parse()?);
    }
    Ok(pieces)
}

async fn kill_node_during_read(cluster: &mut Cluster, endpoint: Endpoint, seed: u64) -> Result<()> {
    let (path, bytes) = cluster.push(seed, 160 << 20).await?;
    let (_, digest) = path.rsplit_once(':').context("a digest")?;
    let mut victim = cluster.take(3)?;
    let survivors = [0, 1, 2];
    let is_saved = |piece: usize| {
        survivors
            .iter()
            .any(|&node| is_on_disk(&cluster.dir(node), digest, &bytes, piece))
    };
    let size = bytes.len() as u64;
    let before = cluster.traffic();
    check_egress_with_loss(
        cluster,
        &format!("one of four dies, {endpoint:?} endpoint"),
        size,
        105,
        || {
            let mut lost = 0;
            // Reads on the killed node may fail; the others must not.
            std::thread::scope(|scope| {
                scope.spawn(|| drop(cluster.get(3, 4001, &path, &cluster.auth_headers(endpoint))));
                cluster.read_while(&survivors, endpoint, &path, &bytes, || {
                    wait::promptly("a third of the blob", || (cluster.traffic() - before).bytes >= size / 3)?;
                    // The survivors fetch the victim's pieces again as soon as it dies, so their disks are looked at first.
                    let mut saved = requested_pieces(&victim.log(), digest)?;
                    saved.retain(|&piece| is_saved(piece));
                    victim.crash()?;
                    // The nodes read ahead, so one of them may die with several groups that no peer has fetched yet.
                    lost = requested_pieces(&victim.log(), digest)?.difference(&saved).count();
                    Ok(())
                })
            })?;
            println!("pieces lost with the killed node: {lost}");
            Ok((lost * PIECE) as u64)
        },
    )?;
    cluster.start_node(3)?;
    cluster.wait_converged()
}

/// In a partition each side reads the blob once; after healing, the cluster reads it once.
async fn partition_and_heal(cluster: &Cluster) -> Result<()> {
    for node in [0, 1] {
        cluster.net.cut(node, [2, 3])?;
    }
    let (path, bytes) = cluster.push(22, 24 << 20).await?;
    let size = bytes.len() as u64;
    check_egress(cluster, "partition", size * 2, 110, || {
        cluster.read_in_parallel(&cluster.all_nodes(), Endpoint::Public, &path, &bytes)
    })?;
    for node in [0, 1] {
        cluster.net.heal(node, [2, 3])?;
    }
    cluster.wait_converged()?;
    // The rule is one of time: after twice `dead`, nodes retry the peers that were unreachable.
    std::thread::sleep(Duration::from_secs(4));
    let (path, bytes) = cluster.push(23, 24 << 20).await?;
    check_egress(cluster, "healed", size, 105, || {
        cluster.read_in_parallel(&cluster.all_nodes(), Endpoint::Public, &path, &bytes)
    })
}

/// The registry dies after one node has the blob and all clients are authorized.
async fn kill_registry_after_first_copy(cluster: &mut Cluster) -> Result<()> {
    let (path, bytes) = cluster.push(24, 24 << 20).await?;
    for node in cluster.all_nodes() {
        let (status, body) = cluster.get(node, 4001, &path, "Range: bytes=0-0\r\n")?;
        ensure!(status == 206 && body == bytes[..1], "node {node} answers {status}");
    }
    cluster.read_in_parallel(&[0], Endpoint::Public, &path, &bytes)?;
    cluster.registry.process.crash()?;
    cluster.read_in_parallel(&cluster.all_nodes(), Endpoint::Public, &path, &bytes)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet: a node without a processor is a slow peer, whose pieces are read again"]
async fn egress_stays_bounded_under_faults() -> Result<()> {
    let needs = [Need::Program("openssl")];
    if !met(&[NETNS, CONTAINERD, &needs].concat()) {
        return Ok(());
    }
    let mut cluster = Cluster::start(4, KEYS).await?;
    for node in cluster.all_nodes() {
        cluster.net.shape(node, "1gbit")?;
    }
    let image = Image::make(&cluster).await?;
    ensure!(
        image.lazy.min(image.plain) >= 100 << 20,
        "an image of {} and {} bytes",
        image.lazy,
        image.plain
    );
    read_lazy_image(&cluster, Endpoint::Public, &image)?;
    pull_plain_image(&cluster, Endpoint::Public, &image)?;
    check_nydusctl(&cluster)?;
    cluster.reset()?;
    read_lazy_image(&cluster, Endpoint::Private, &image)?;
    pull_plain_image(&cluster, Endpoint::Private, &image)?;
    check_unauthorized(&cluster, &image)?;
    kill_node_during_read(&mut cluster, Endpoint::Private, 20).await?;
    kill_node_during_read(&mut cluster, Endpoint::Public, 21).await?;
    partition_and_heal(&cluster).await?;
    kill_registry_after_first_copy(&mut cluster).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
async fn mdns_discovers_members() -> Result<()> {
    if !met(&[NETNS, &[Need::Program("docker-registry"), Need::Program("openssl")]].concat()) {
        return Ok(());
    }
    let speed = LinkSpeed {
        bits_per_second: 0,
        round_trip: Duration::from_millis(20),
    };
    let keys = format!("mdns = true\n{KEYS}");
    let options = ClusterOptions {
        keys: Some(&keys),
        speed,
        seeds: Seeds::None,
        log: DEBUG_LOG,
    };
    // Returns when all nodes know each other.
    let cluster = Cluster::start_with(3, options).await?;
    // Large enough that one piece of 1 MiB, read twice because of a slow peer, stays within 5%.
    let (path, bytes) = cluster.push(40, 64 << 20).await?;
    check_egress(&cluster, "three nodes found by mDNS", bytes.len() as u64, 105, || {
        cluster.read_in_parallel(&cluster.all_nodes(), Endpoint::Public, &path, &bytes)
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn dns_seeds_rejoin_after_partition() -> Result<()> {
    let programs = ["docker-registry", "openssl", "unshare", "mount"].map(Need::Program);
    if !met(&[NETNS, &programs].concat()) {
        return Ok(());
    }
    let speed = LinkSpeed {
        bits_per_second: 0,
        round_trip: Duration::from_millis(20),
    };
    let options = ClusterOptions {
        keys: Some(""),
        speed,
        seeds: Seeds::Names,
        log: DEBUG_LOG,
    };
    let begin = Instant::now();
    let cluster = Cluster::start_with(4, options).await?;
    let named = begin.elapsed();
    for node in [0, 1] {
        cluster.net.cut(node, [2, 3])?;
    }
    cluster.wait_for_members(2)?;
    let parted = begin.elapsed();
    for node in [0, 1] {
        cluster.net.heal(node, [2, 3])?;
    }
    cluster.wait_converged()?;
    println!(
        "joined after {named:.1?}, partitioned {:.1?} later, healed {:.1?} later",
        parted - named,
        begin.elapsed() - parted
    );
    Ok(())
}
