//! What a node's nydusd and the cluster give each other: startup profiles, and the only copy of large files.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use nydus_test_support::mirror::{Config, Mirror};
use nydus_tests::cluster::noise;
use nydus_tests::image::converted::Converted;
use nydus_tests::image::rawtar::{self, Entry, file};
use nydus_tests::image::{self, Layer};
use nydus_tests::needs::{Need, met};
use nydus_tests::node::fuse::Mounted;
use nydus_tests::node::{SwarmSettings, start_mirror};
use nydus_tests::process::{nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::Scratch;
use serde_json::json;

const NEEDS: &[Need] = &[Need::Root, Need::Fuse, Need::Program("docker-registry")];

struct Cluster {
    registry: Registry,
    seeds: Vec<String>,
    scratch: Scratch,
}

/// A mirror, and a nydusd that reads through it.
struct Member {
    mounted: Mounted,
    mirror: Mirror,
    dir: PathBuf,
}

impl Cluster {
    fn new(purpose: &str) -> Result<Self> {
        let scratch = Scratch::new(purpose)?;
        Ok(Self {
            registry: Registry::start(&scratch.dir("registry")?)?,
            seeds: Vec::new(),
            scratch,
        })
    }

    /// Each entry gets a layer, so that none is fetched as the neighbor of another.
    async fn push(&self, tag: &str, entries: Vec<Entry>) -> Result<Converted> {
        let layers: Vec<Layer> = entries
            .into_iter()
            .map(|it| Layer::stored(&rawtar::tar(&[it])))
            .collect::<Result<_>>()?;
        let client = image::client(&self.registry.host)?;
        let dir = self.scratch.dir(tag)?;
        image::push(&client, "app", "oci", &layers, json!({})).await?;
        let [source, target] = ["oci", tag].map(|tag| format!("{}/app:{tag}", self.registry.host));
        run(&mut nydusify("convert", &source, &target, &dir.join("work"))?)?;
        Converted::pull(&client, "app", tag, &dir).await
    }

    fn join(&mut self, image: &Converted) -> Result<Member> {
        let dir = self.scratch.dir(&format!("n{}", self.seeds.len()))?;
        let host = &self.registry.host;
        let swarm = SwarmSettings::new(self.scratch.path(), &self.seeds)?;
        let config = Config::stable_ports()?.registry(host).text(&swarm.section());
        self.seeds.push(swarm.listen);
        let mirror = start_mirror(&dir, config, &[])?;
        mirror.wait_for_members(self.seeds.len())?;
        let mirrors = [json!({"host": mirror.url()})];
        let config = json!({"mode": "direct", "device": {
            "backend": {"type": "registry", "config": {"scheme": "http", "host": host, "repo": "app", "mirrors": mirrors}},
            "cache": {"type": "blobcache", "config": {"work_dir": dir.join("cache"), "keep_free": "0%"}},
        }});
        Ok(Member {
            mounted: Mounted::start(&image.bootstrap, &config, &dir)?,
            mirror,
            dir,
        })
    }
}

/// Returns the files in `dir` whose names end in `.data`.
fn data_files(dir: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    files
        .filter(|path| path.extension().is_some_and(|extension| extension == "data"))
        .collect()
}

fn allocated(dir: &Path) -> u64 {
    data_files(dir)
        .iter()
        .filter_map(|file| file.metadata().ok())
        .map(|file| file.blocks() * 512)
        .sum()
}

#[tokio::test]
async fn second_node_prefetches_the_first_nodes_start_for_the_next_tag() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let mut cluster = Cluster::new("profile")?;
    let read = noise(1, 100_000);
    let unread = noise(2, 300_000);
    let first = cluster
        .push("one", vec![file("read", &read[..]), file("unread", &unread[..])])
        .await?;
    let next = cluster
        .push("two", vec![file("unread", &unread[..]), file("renamed", &read[..])])
        .await?;
    let one = cluster.join(&first)?;
    ensure!(std::fs::read(one.mounted.path.join("read"))? == read);
    let blob = first.manifest["layers"][0]["digest"].as_str().unwrap_or_default();
    let path = format!("/v2/app/profiles/{blob}?ns={}", cluster.registry.host);
    let has_profile = || {
        one.mirror
            .get(&path, &[])
            .map(|answer| answer.status == 200 && !answer.body.is_empty())
    };
    one.mirror.until("the profile", has_profile)?;

    let mut two = cluster.join(&next)?;
    two.mounted
        .process
        .wait_until(|| allocated(&two.dir.join("cache")) >= read.len() as u64)?;
    ensure!(
        allocated(&two.dir.join("cache")) < unread.len() as u64,
        "more than the profile was fetched"
    );
    Ok(())
}

#[tokio::test]
#[ignore = "slow: takes a minute or more"]
async fn large_file_is_kept_once_and_still_reaches_peers() -> Result<()> {
    if !met(NEEDS) || !met(&[Need::Program("fincore")]) {
        return Ok(());
    }
    let mut cluster = Cluster::new("offload")?;
    let weights = noise(1, (96 << 20) + 12_345);
    let image = cluster.push("one", vec![file("weights", &weights[..])]).await?;
    let mut one = cluster.join(&image)?;
    ensure!(std::fs::read(one.mounted.path.join("weights"))? == weights);

    let cache = one.dir.join("cache");
    let blobs = one.dir.join("p2p/blobs");
    one.mirror.settle()?;
    ensure!(
        allocated(&blobs) < weights.len() as u64 / 4,
        "the mirror has written {} bytes",
        allocated(&blobs)
    );
    one.mirror.until("the offload", || allocated(&blobs) < 2 << 20)?;
    let files = [data_files(&cache), data_files(&blobs)].concat();
    run(Command::new("sync").args(&files))?;
    let resident = run(Command::new("fincore").args(["-bnro", "RES"]).args(&files))?;
    // The first 32 MiB of a blob may be those of a start.
    ensure!(
        resident.lines().map(str::parse::<u64>).sum::<Result<u64, _>>()? < 40 << 20,
        "in the page cache: {resident}"
    );

    one.mirror.restart()?;
    let two = cluster.join(&image)?;
    // The registry confirms the caller's right, and could give only zeros.
    let stored = run(Command::new("find")
        .arg(cluster.scratch.path().join("registry"))
        .args(["-name", "data", "-size", "+90M"]))?;
    ensure!(!stored.is_empty());
    for blob in stored.lines() {
        let size = std::fs::metadata(blob)?.len();
        std::fs::File::create(blob)?.set_len(size)?;
    }
    ensure!(std::fs::read(two.mounted.path.join("weights"))? == weights);
    ensure!(
        allocated(&blobs) < 2 << 20 && !one.mirror.log().contains("WARN"),
        "{}",
        one.mirror.log()
    );
    Ok(())
}
