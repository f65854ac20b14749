//! A complete unconverted image has its layers in containerd's content store.

use std::os::unix::fs::MetadataExt as _;

use nydus_tests::node::cache::data_files;

use super::releases::push_version;
use super::*;
use crate::aged_disk::{AgedDisk, with_kubelet};
use crate::runtime::complete::use_shipped_limits;

const DATA: u64 = 12 * MIB;

fn exports(node: &Node, image: &str, layers: &[Layer]) -> Result<()> {
    exports_from(node, "k8s.io", image, layers)
}

fn exports_from(node: &Node, namespace: &str, image: &str, layers: &[Layer]) -> Result<()> {
    let archive = node.dir.join("export.tar");
    let mut export = node.containerd.ctr();
    run(export
        .args(["-n", namespace, "images", "export"])
        .arg(&archive)
        .arg(image))?;
    let names = run(std::process::Command::new("tar").arg("-tf").arg(&archive))?;
    ensure!(layers.iter().all(|layer| names.contains(&digest(layer))), "{names}");
    Ok(())
}

fn await_completions(node: &Node, count: usize) -> Result<()> {
    until(
        node,
        || Ok(node.nydusd_log().matches("image complete").count() >= count),
    )?;
    node.settle()
}

#[tokio::test(flavor = "multi_thread")]
async fn images_without_containers_become_whole_by_one_download() -> Result<()> {
    let Some(site) = Site::new("whole")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let base = [shell()?, noise("data", 1, DATA)?];
    let version = |text: &str| anyhow::Ok([&base[..], &[Layer::of(&[file("version", text)])?]].concat());
    let signed = push_version(&site, "app", "1", &version("1")?).await?;
    key.index(&signed)?;
    let unindexed = push_version(&site, "app", "2", &version("2")?).await?;
    let setup = Setup {
        complete_after: 2,
        ..trusting(&site, &[&key])
    };
    let node = lone(&site, "n", &setup)?;

    let before = site.link.traffic();
    node.cri().await?.pull(&signed).await?;
    ensure!(node.snapshotter.log().contains(LAZY), "{}", node.snapshotter.log());
    await_completions(&node, 1)?;
    let sent = (site.link.traffic() - before).bytes;
    ensure!((DATA..DATA + DATA / 2).contains(&sent), "{sent}: {}", node.nydusd_log());
    exports(&node, &signed, &version("1")?)?;

    // Its base is a snapshot of its own, which no container has had mounted.
    node.cri().await?.pull(&unindexed).await?;
    await_completions(&node, 2)?;
    exports(&node, &unindexed, &version("2")?)?;

    // The layers replace the cache too.
    drop(site.registry);
    crate::runtime::cache::expect(&node, "prune --unused", 0, &[])?;
    for file in data_files(&node.dir.join("cache")) {
        // The file of a loaded image stays, without its data.
        ensure!(file.metadata().map_or(0, |it| it.blocks()) == 0, "{}", file.display());
    }
    for image in [&signed, &unindexed] {
        ensure!(read(&node, &start(&node, image)?)? == Content::noise(1, DATA).bytes());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn image_of_a_second_namespace_gets_the_base_that_the_first_has_unpacked() -> Result<()> {
    let Some(site) = Site::new("whole-namespace")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let layers = [shell()?, noise("data", 1, DATA)?];
    let base = site.push("base", &layers[..1]).await?;
    let image = site.push("app", &layers).await?;
    key.index(&image)?;
    let setup = Setup {
        complete_after: 5,
        ..trusting(&site, &[&key])
    };
    let node = lone(&site, "n", &setup)?;
    let cri = node.cri().await?;
    cri.pull(&base).await?;
    cri.pull(&image).await?;
    let ctr = |words: &str| run(node.containerd.ctr().args(["-n", "second"]).args(words.split(' ')));
    ctr(&format!("images pull --plain-http --snapshotter nydus {image}"))?;
    // The collection removes the lazy snapshot of the base that this pull has made.
    ctr("leases create --id collect")?;
    ctr("leases rm --sync collect")?;

    await_completions(&node, 1)?;
    until(&node, || Ok(exports_from(&node, "second", &image, &layers).is_ok()))
}

#[tokio::test(flavor = "multi_thread")]
async fn images_of_a_silent_registry_hold_up_no_other() -> Result<()> {
    let Some(site) = Site::new("whole-silent")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let silent = ThrottlingProxy::open(&site.registry.host, LinkSpeed::default())?;
    let mut images = Vec::new();
    for (seed, name) in (1..).zip(["one", "two", "healthy"]) {
        let image = site.push(name, &[noise("data", seed, DATA)?]).await?;
        key.index(&image)?;
        images.push(image);
    }
    let healthy = images.pop().context("the last image")?;
    let setup = Setup {
        complete_after: 5,
        ..trusting(&site, &[&key])
    };
    let node = lone(&site, "n", &setup)?;
    let cri = node.cri().await?;
    for image in images {
        cri.pull(&image.replace(&site.link.host, &silent.host)).await?;
    }
    silent.block();
    cri.pull(&healthy).await?;
    ensure!(
        node.snapshotter.log().matches(LAZY).count() == 3,
        "{}",
        node.snapshotter.log()
    );
    until(&node, || Ok(exports(&node, &healthy, &[]).is_ok()))
}

#[tokio::test(flavor = "multi_thread")]
async fn recompressed_chunks_are_made_from_the_downloaded_layers() -> Result<()> {
    let Some(site) = Site::new("whole-zstd")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    // zstd would find the repetitions of `noise`.
    let data = nydus_tests::cluster::noise(1, DATA as usize);
    let layer = Layer::stored(&tar(&[file("data", &data)]))?;
    site.push("app", &[shell()?, layer]).await?;
    push_as_zstd(&client(&site)?, "app", "1").await?;
    let image = format!("{}/app:zstd", site.link.host);
    key.index(&image)?;
    let setup = Setup {
        complete_after: 2,
        ..trusting(&site, &[&key])
    };
    let node = lone(&site, "n", &setup)?;

    let before = site.link.traffic();
    node.cri().await?.pull(&image).await?;
    await_completions(&node, 1)?;
    let sent = (site.link.traffic() - before).bytes;
    ensure!((DATA..DATA + DATA / 2).contains(&sent), "{sent}: {}", node.nydusd_log());
    exports(&node, &image, &[])?;
    drop(site.registry);
    ensure!(read(&node, &start(&node, &image)?)? == data);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn layers_displace_idle_data_only_for_an_image_with_containers() -> Result<()> {
    let Some(site) = Site::new("whole-room")?.filter(|_| met(&[Need::Program("mkfs.ext4")])) else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let data = noise("data", 1, DATA)?;
    let image = site.push("app", &[shell()?, data.clone()]).await?;
    key.index(&image)?;
    let dir = site.scratch.dir("n")?;
    // The layer takes 1.2 %, which is more than lies between the lines of idle data and of completions.
    let disk = AgedDisk::mount(&dir, 1000)?;
    let setup = Setup {
        complete_after: 0,
        environment: with_kubelet(site.scratch.path(), 15)?,
        ..trusting(&site, &[&key])
    };
    let mut node = Node::start(&dir, &setup)?;
    use_shipped_limits(&mut node)?;

    disk.leave_free(30.0)?;
    let idle = site.push("idle", &[shell()?, noise("data", 2, 4 * DATA)?]).await?;
    key.index(&idle)?;
    node.cri().await?.pull(&idle).await?;
    await_completions(&node, 1)?;
    let evicted = |node: &Node| anyhow::Ok(node.nydusd("/api/v1/cache")?[0]["directories"][0]["evicted_bytes"] != 0);

    disk.leave_free(16.6)?;
    node.cri().await?.pull(&image).await?;
    await_log(&node, "does not fit beside the space that stays free", 1)?;
    ensure!(!has(&node, &data)? && !evicted(&node)?, "{}", node.snapshotter.log());

    start(&node, &image)?;
    until(&node, || has(&node, &data))?;
    ensure!(evicted(&node)? && disk.free()? > 15.0, "{} % are free", disk.free()?);
    Ok(())
}
