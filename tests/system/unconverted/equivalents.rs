//! Images with the same tar in different blobs, of which the registry deletes the first.

use std::os::unix::fs::FileExt as _;
use std::process::Command;

use nydus_tests::image::estargz;
use nydus_tests::process::nydusify;

use super::index::{KEY, PROVED, await_claims, pull_lazily};
use super::*;
use crate::runtime::doctor::doctor;

const STREAMED: &str = "reading an equivalent layer";
const COMPLETE: &str = "image complete";

fn delete(site: &Site, repository: &str, layer: &Layer) -> Result<()> {
    delete_blob(site, repository, &format!("sha256:{}", digest(layer)))
}

pub(super) fn delete_blob(site: &Site, repository: &str, digest: &str) -> Result<()> {
    let url = format!("http://{}/v2/{repository}/blobs/{digest}", site.registry.host);
    run(Command::new("curl").args(["-fsS", "-X", "DELETE", &url])).map(drop)
}

/// Deletes the second blob of `app:nydus`.
async fn delete_converted_data(site: &Site) -> Result<()> {
    let manifest = image::client(&site.registry.host)?.manifest("app", "nydus").await?;
    let manifest: serde_json::Value = serde_json::from_slice(&manifest.bytes)?;
    delete_blob(
        site,
        "app",
        manifest["layers"][1]["digest"].as_str().context("a data layer")?,
    )
}

fn bypass_mirror(site: &Site, node: &Node) -> Result<()> {
    let hosts = node
        .containerd
        .dir
        .join("certs.d")
        .join(&site.link.host)
        .join("hosts.toml");
    std::fs::write(
        hosts,
        format!("server = \"http://{0}\"\n[host.\"http://{0}\"]\n", site.link.host),
    )?;
    Ok(())
}

/// Starts a container, and returns the path of its file `/data`.
pub(super) fn start(node: &Node, image: &str) -> Result<String> {
    let tasks = || run(node.containerd.ctr().args(["-n", "k8s.io", "tasks", "ls"]));
    let before = tasks()?;
    detach(node, image, "sleep 600")?;
    let after = tasks()?;
    let mut pids = after.lines().skip(1).filter_map(|task| task.split_whitespace().nth(1));
    let pid = pids
        .find(|pid| before.split_whitespace().all(|known| known != *pid))
        .context("no new task")?;
    Ok(format!("/proc/{pid}/root/data"))
}

pub(super) fn read(node: &Node, path: &str) -> Result<Vec<u8>> {
    tokio::task::block_in_place(|| std::fs::read(path))
        .with_context(|| format!("{}\n{}", node.snapshotter.log(), node.nydusd_log()))
}

pub(super) fn shell() -> Result<Layer> {
    Layer::stored(&smoke::tars()?[0])
}

/// Returns the same tar under another digest and at other offsets.
fn recompressed(layer: &Layer) -> Result<Layer> {
    Ok(Layer {
        gzip: [Layer::stored(&[])?.gzip, layer.gzip.clone()].concat(),
        annotations: [].into(),
        ..layer.clone()
    })
}

async fn push_labelled(site: &Site, repository: &str, layers: &[Layer], complete_after: &str) -> Result<String> {
    let config = json!({"Env": ["PATH=/bin"], "Labels": {"shoal.complete-after": complete_after}});
    image::push(&image::client(&site.registry.host)?, repository, "1", layers, config).await?;
    Ok(format!("{}/{repository}:1", site.link.host))
}

#[tokio::test(flavor = "multi_thread")]
async fn running_container_survives_deletion_of_its_blob() -> Result<()> {
    let Some(mut site) = Site::new("plain-gzips")? else {
        return Ok(());
    };
    let old = [shell()?, noise("data", 1, 9 * MIB)?];
    let new = [shell()?, recompressed(&old[1])?];
    let forged = [
        shell()?,
        Layer {
            diff_id: old[1].diff_id,
            ..noise("data", 2, 9 * MIB)?
        },
    ];
    let setup = site.setup(&[KEY]);
    let [first, node] = site.cluster([
        &setup,
        &Setup {
            direct: true,
            complete_after: 1,
            ..setup.clone()
        },
    ])?;
    // Peers would still have the blob.
    bypass_mirror(&site, &node)?;
    let image = push_labelled(&site, "old", &old, "never").await?;
    first.cri().await?.pull(&image).await?;
    await_claims(&node, &old)?;
    pull_lazily(&node, &image, &old[1]).await?;
    let data = start(&node, &image)?;
    delete(&site, "old", &old[1])?;

    pull_lazily(
        &node,
        &push_labelled(&site, "forged", &forged, "never").await?,
        &forged[1],
    )
    .await?;
    ensure!(read(&node, &data).is_err(), "another tar was served");
    pull_lazily(&node, &push_labelled(&site, "new", &new, "never").await?, &new[1]).await?;
    ensure!(read(&node, &data)? == Content::noise(1, 9 * MIB).bytes());
    let log = node.nydusd_log();
    ensure!(
        log.lines()
            .filter(|line| line.contains(STREAMED) && line.contains(&digest(&new[1])))
            .count()
            == 1,
        "{log}"
    );
    ensure!(!log.contains("complete"), "the label was ignored: {log}");

    // The earliest label counts. The proof passes over the forged layer, and refutes no index.
    pull_lazily(&node, &push_labelled(&site, "eager", &forged, "0").await?, &forged[1]).await?;
    await_log(&node, PROVED, 1)?;
    until(&node, || Ok(node.nydusd_log().contains(COMPLETE)))
}

#[tokio::test(flavor = "multi_thread")]
async fn base_is_merged_from_image_that_is_being_pulled() -> Result<()> {
    let Some(site) = Site::new("plain-merge")? else {
        return Ok(());
    };
    let old = [shell()?, noise("data", 3, MIB)?, Layer::of(&[file("old", "1")])?];
    let new = [shell()?, recompressed(&old[1])?, Layer::of(&[file("new", "2")])?];
    let image = site.push("old", &old).await?;
    let [source, target] = ["1", "nydus"].map(|tag| format!("{}/old:{tag}", site.registry.host));
    run(nydusify("convert", &source, &target, &site.scratch.path().join("work"))?.arg("--with-referrer"))?;
    let node = Node::start(
        &site.scratch.dir("n")?,
        &Setup {
            direct: true,
            ..site.setup(&["enable_referrer_detect"])
        },
    )?;
    pull_lazily(&node, &image, &old[2]).await?;
    old.iter().try_for_each(|layer| delete(&site, "old", layer))?;

    let image = push_labelled(&site, "new", &new, "5m").await?;
    node.cri().await?.pull(&image).await?;
    ensure!(read(&node, &start(&node, &image)?)? == Content::noise(3, MIB).bytes());
    let report = doctor(&node, Some(&image))?;
    ensure!(
        report.contains("loads lazily (by layers that are lazy on this node already)"),
        "{report}"
    );
    await_log(&node, "label ignored", 1)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: reads more than nydusd keeps in memory"]
async fn estargz_layer_is_checked_and_read_from_equivalent_without_cache() -> Result<()> {
    let Some(site) = Site::new("plain-uncached")? else {
        return Ok(());
    };
    let data = Content::noise(4, 48 * MIB).bytes();
    let old = [
        estargz::layer(&smoke::tars()?[0], 4 << 20)?,
        estargz::layer(&tar(&[file("data", data.clone())]), 4 << 20)?,
    ];
    let forged = [
        old[0].clone(),
        Layer {
            diff_id: old[1].diff_id,
            ..noise("data", 5, MIB)?
        },
    ];
    let new = [old[0].clone(), recompressed(&old[1])?];
    let node = Node::start(
        &site.scratch.dir("n")?,
        &Setup {
            direct: true,
            cache_quota: Some(0),
            ..site.setup(&[])
        },
    )?;
    pull_lazily(&node, &site.push("old", &old).await?, &old[1]).await?;
    delete(&site, "old", &old[1])?;

    let image = site.push("forged", &forged).await?;
    node.cri().await?.pull(&image).await?;
    let refusal = format!("{:#}", start(&node, &image).expect_err("nothing proves the layer"));
    ensure!(
        refusal.contains("could not be checked against its diff ID yet"),
        "{refusal}"
    );

    let image = site.push("new", &new).await?;
    node.cri().await?.pull(&image).await?;
    ensure!(read(&node, &start(&node, &image)?)? == data);
    ensure!(
        node.nydusd_log().matches(STREAMED).count() <= 2,
        "{}",
        node.nydusd_log()
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: waits for reads to stall"]
async fn attached_image_is_read_from_original_while_one_host_is_down() -> Result<()> {
    let Some(site) = Site::new("plain-original")? else {
        return Ok(());
    };
    let layers = [shell()?, noise("data", 6, 3 * MIB)?];
    let image = site.push("app", &layers).await?;
    let [source, target] = ["1", "nydus"].map(|tag| format!("{}/app:{tag}", site.registry.host));
    run(nydusify("convert", &source, &target, &site.scratch.path().join("work"))?.arg("--with-referrer"))?;
    let mut node = Node::start(
        &site.scratch.dir("n")?,
        &Setup {
            direct: true,
            ..site.setup(&["enable_referrer_detect"])
        },
    )?;
    pull_lazily(&node, &image, &layers[1]).await?;
    let data = start(&node, &image)?;

    // The mirror is the first host of the node's hosts.toml.
    node.mirror.crash()?;
    delete_converted_data(&site).await?;
    ensure!(read(&node, &data)? == Content::noise(6, 3 * MIB).bytes());
    ensure!(
        node.nydusd_log().matches(STREAMED).count() == 1,
        "{}",
        node.nydusd_log()
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: outlasts the read's deadline and the holder's patience"]
async fn deep_read_waits_for_slow_equivalent() -> Result<()> {
    const SIZE: u64 = 24 * MIB;
    const TAIL: u64 = 4096;
    let Some(mut site) = Site::new("plain-deep")? else {
        return Ok(());
    };
    // Too slow for the first request of a pass, too.
    let speed = LinkSpeed {
        bits_per_second: 8 * MIB,
        ..LinkSpeed::default()
    };
    site.link = ThrottlingProxy::open(&site.registry.host, speed)?;
    let layers = [shell()?, noise("data", 7, SIZE)?];
    let image = site.push("app", &layers).await?;
    let [source, target] = ["1", "nydus"].map(|tag| format!("{}/app:{tag}", site.registry.host));
    run(nydusify("convert", &source, &target, &site.scratch.path().join("work"))?.arg("--with-referrer"))?;
    let setup = Setup {
        direct: true,
        read_deadline: Some(6),
        ..site.setup(&["enable_referrer_detect"])
    };
    let node = Node::start(&site.scratch.dir("n")?, &setup)?;
    bypass_mirror(&site, &node)?;
    pull_lazily(&node, &image, &layers[1]).await?;
    let data = std::fs::File::open(start(&node, &image)?)?;
    delete_converted_data(&site).await?;

    let mut tail = [0; TAIL as usize];
    tokio::task::block_in_place(|| data.read_exact_at(&mut tail, SIZE - TAIL)).with_context(|| node.nydusd_log())?;
    ensure!(Content::noise(7, SIZE).bytes().ends_with(&tail));
    ensure!(
        node.nydusd_log().matches(STREAMED).count() == 1,
        "{}",
        node.nydusd_log()
    );
    Ok(())
}
