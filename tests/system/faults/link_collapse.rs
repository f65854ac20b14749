//! The link to the registry becomes many times slower while a large file is being read.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use nydus_test_support::mirror::Config;
use nydus_test_support::wait;
use nydus_tests::cluster::noise;
use nydus_tests::image::converted::Converted;
use nydus_tests::image::{self, Layer, rawtar};
use nydus_tests::needs::{Need, met};
use nydus_tests::node::fuse::Mounted;
use nydus_tests::node::start_mirror;
use nydus_tests::process::{nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::registry::throttling_proxy::{LinkSpeed, ThrottlingProxy};
use nydus_tests::scratch::Scratch;
use serde_json::json;

const MIB: usize = 1 << 20;
/// Each of four readers has a part of this size.
const PART: usize = 60 * MIB;
const FAST: u64 = 640_000_000;

fn read_part(path: &Path, content: &[u8], part: usize) -> Result<()> {
    let file = File::open(path)?;
    let mut block = vec![0; MIB];
    for offset in (part * PART..(part + 1) * PART).step_by(MIB) {
        file.read_exact_at(&mut block, offset as u64)?;
        ensure!(block == content[offset..offset + MIB], "wrong bytes at {offset}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet: bounds the bytes that cross a link in a few seconds"]
async fn readers_of_a_large_file_give_way_to_a_start() -> Result<()> {
    start_after_collapse(Load::Readers, FAST / 80, 12).await
}

/// Each answer then begins after a second or more, as from a registry for which nydusd fetches the whole image.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet: bounds the bytes that cross a link in a few seconds"]
async fn full_link_is_not_taken_for_a_slow_registry() -> Result<()> {
    start_after_collapse(Load::Readers, FAST / 160, 12).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet: bounds the bytes that cross a link in a few seconds"]
async fn ordinary_pull_gives_way_to_a_start() -> Result<()> {
    start_after_collapse(Load::Pull, FAST / 80, 7).await
}

/// What keeps the link busy.
enum Load {
    Readers,
    Pull,
}

async fn start_after_collapse(load: Load, bits_per_second: u64, max_mib: u64) -> Result<()> {
    if !met(&[Need::Root, Need::Fuse, Need::Program("docker-registry")]) {
        return Ok(());
    }
    let scratch = Scratch::new("collapse")?;
    let registry = Registry::start(&scratch.dir("registry")?)?;
    let client = image::client(&registry.host)?;
    let large = noise(1, 4 * PART);
    let small = noise(2, MIB);
    let layer = |name: &str, content: &[u8]| Layer::stored(&rawtar::tar(&[rawtar::file(name, content)]));
    image::push(
        &client,
        "app",
        "oci",
        &[layer("large", &large)?, layer("small", &small)?],
        json!({}),
    )
    .await?;
    let [source, target] = ["oci", "1"].map(|tag| format!("{}/app:{tag}", registry.host));
    run(&mut nydusify("convert", &source, &target, &scratch.dir("work")?)?)?;
    let image = Converted::pull(&client, "app", "1", &scratch.dir("image")?).await?;

    let speed = LinkSpeed {
        bits_per_second: FAST,
        round_trip: Duration::from_millis(80),
    };
    let link = ThrottlingProxy::open(&registry.host, speed)?;
    let dir = scratch.dir("node")?;
    let mirror = start_mirror(&dir, Config::any_ports().registry(&link.host), &[])?;
    let backend = json!({"scheme": "http", "host": link.host, "repo": "app", "mirrors": [{"host": mirror.url()}]});
    let config = json!({"mode": "direct", "device": {
        "backend": {"type": "registry", "config": backend},
        "cache": {"type": "blobcache", "config": {"work_dir": dir.join("cache"), "keep_free": "0%"}},
    }});
    let mounted = Mounted::start(&image.bootstrap, &config, &dir)?;

    let path = &mounted.path.join("large");
    let large = &large;
    let blob = &image.manifest["layers"][0];
    let digest = blob["digest"].as_str().unwrap_or_default();
    let pull = || {
        let answer = mirror.get(&format!("/v2/app/blobs/{digest}?ns={}", link.host), &[])?;
        ensure!(answer.status == 200 && blob["size"] == answer.body.len());
        Ok(())
    };
    std::thread::scope(|scope| {
        let readers = match load {
            Load::Readers => Vec::from_iter((0..4).map(|part| scope.spawn(move || read_part(path, large, part)))),
            Load::Pull => vec![scope.spawn(pull)],
        };
        wait::promptly("half of the file", || link.traffic().bytes > 2 * PART as u64)?;
        link.set_rate(bits_per_second);
        let before = link.traffic();
        let read = std::fs::read(mounted.path.join("small"));
        let crossed = (link.traffic() - before).bytes;
        link.set_rate(FAST);

        for reader in readers {
            reader.join().expect("a reader does not panic")?;
        }
        ensure!(read? == small);
        ensure!(
            crossed <= max_mib * MIB as u64,
            "1 MiB has waited behind {crossed} bytes"
        );
        Ok(())
    })
}
