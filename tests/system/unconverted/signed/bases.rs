//! Images that rest on the lazy layers of another.

use nydus_tests::node::cache::data_files;
use nydus_tests::node::containerd::custom_binaries;
use nydus_tests::node::cri::Cri;
use nydus_tests::process::nydusify;

use super::*;

const BASE: u64 = 3 * MIB;
const FETCHED: &str = "the base of an ordinary image is on the node";

/// Pushes the common base, with a small layer of the repository's own.
async fn push_on_base(site: &Site, repository: &str) -> Result<String> {
    site.push(
        repository,
        &[shell()?, noise("data", 1, BASE)?, Layer::of(&[empty(repository)])?],
    )
    .await
}

/// Starts a node whose cache keeps nothing, as on a full disk.
fn cacheless(site: &Site, key: &Key) -> Result<Node> {
    let containerd = custom_binaries().pop();
    lone(
        site,
        "n",
        &Setup {
            cache_quota: Some(0),
            read_deadline: Some(10),
            containerd,
            ..trusting(site, &[key])
        },
    )
}

async fn pull_signed(node: &Node, key: &Key, image: &str) -> Result<()> {
    key.index(image)?;
    pull_lazily(node, image, &noise("data", 1, BASE)?).await
}

fn check_reads(node: &Node, image: &str) -> Result<()> {
    ensure!(read(node, &start(node, image)?)? == Content::noise(1, BASE).bytes());
    Ok(())
}

fn export(node: &Node, image: &str) -> Result<()> {
    run(node
        .containerd
        .ctr()
        .args(["-n", "k8s.io", "images", "export"])
        .arg(node.dir.join("image.tar"))
        .arg(image))
    .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn base_is_downloaded_once_and_only_for_an_ordinary_image() -> Result<()> {
    let Some(site) = Site::new("base-once")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let node = cacheless(&site, &key)?;
    for repository in ["signed", "update"] {
        pull_signed(&node, &key, &push_on_base(&site, repository).await?).await?;
    }
    node.settle()?;
    ensure!(!has(&node, &noise("data", 1, BASE)?)?, "{}", node.snapshotter.log());

    let image = push_on_base(&site, "ordinary").await?;
    let before = site.link.traffic();
    node.cri().await?.pull(&image).await?;
    await_log(&node, FETCHED, 1)?;
    check_reads(&node, &image)?;
    node.settle()?;
    let sent = (site.link.traffic() - before).bytes;
    ensure!(sent < BASE + shell()?.gzip.len() as u64 + MIB, "{sent}");
    export(&node, &image)
}

#[tokio::test(flavor = "multi_thread")]
async fn base_that_was_read_lazily_does_not_count_as_served_again() -> Result<()> {
    let Some(mut site) = Site::new("base-saved")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let node = site.join(&trusting(&site, &[&key]))?;
    let signed = push_on_base(&site, "signed").await?;
    pull_signed(&node, &key, &signed).await?;
    check_reads(&node, &signed)?;
    node.settle()?;
    let saved = || {
        let origin = node
            .mirror
            .metric("nydus_p2p_source_bytes_total{source=\"registry\"}")?;
        anyhow::Ok(
            node.mirror
                .metric("nydus_p2p_served_bytes_total")?
                .saturating_sub(origin),
        )
    };
    let before = saved()?;

    node.cri().await?.pull(&push_on_base(&site, "ordinary").await?).await?;
    await_log(&node, FETCHED, 1)?;
    let after = saved()?;
    ensure!(after < before + MIB, "{before} {after}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn ordinary_image_survives_an_outage() -> Result<()> {
    for case in ["same", "bare", "discarded", "chunks", "lost", "ctr"] {
        let Some(site) = Site::new("base-outage")? else {
            return Ok(());
        };
        let key = key(&site, "key")?;
        let mut node = cacheless(&site, &key)?;
        if case == "discarded" {
            let path = node.containerd.dir.join("config.toml");
            let line = "snapshotter = \"nydus\"\n";
            let config = std::fs::read_to_string(&path)?;
            std::fs::write(
                path,
                config.replace(line, &format!("{line}discard_unpacked_layers = true\n")),
            )?;
            node.containerd.process.crash()?;
            node.containerd.restart()?;
        }
        let mut signed = push_on_base(&site, "signed").await?;
        if matches!(case, "chunks" | "lost" | "ctr") {
            push_as_zstd(&client(&site)?, "signed", "1").await?;
            signed = signed.replace("signed:1", "signed:zstd");
        }
        pull_signed(&node, &key, &signed).await?;
        if case == "lost" {
            std::fs::remove_dir_all(storage(&site, "repositories/signed"))?;
        }

        let image = match case {
            "bare" => site.push("ordinary", &[shell()?, noise("data", 1, BASE)?]).await?,
            _ => push_on_base(&site, "ordinary").await?,
        };
        if case == "ctr" {
            run(node.containerd.ctr().args([
                "-n",
                "k8s.io",
                "images",
                "pull",
                "--plain-http",
                "--snapshotter",
                "nydus",
                &image,
            ]))?;
        } else {
            node.cri().await?.pull(&image).await?;
        }
        await_log(&node, FETCHED, 1).context(case)?;
        site.link.block();
        node.cri().await?.remove_image(&signed).await?;
        check_reads(&node, &image).context(case)?;
        ensure!(export(&node, &image).is_ok() == (case != "discarded"), "{case}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn ordinary_image_on_an_attached_one_survives_an_outage() -> Result<()> {
    let Some(site) = Site::new("base-attached")? else {
        return Ok(());
    };
    let layers = [shell()?, noise("data", 1, BASE)?];
    let base = site.push("base", &layers).await?;
    let [source, target] = ["1", "nydus"].map(|tag| format!("{}/base:{tag}", site.registry.host));
    run(nydusify("convert", &source, &target, &site.scratch.path().join("work"))?.arg("--with-referrer"))?;
    let node = lone(
        &site,
        "n",
        &Setup {
            direct: true,
            ..site.setup(&["enable_referrer_detect"])
        },
    )?;
    pull_lazily(&node, &base, &layers[1]).await?;

    let image = push_on_base(&site, "ordinary").await?;
    node.cri().await?.pull(&image).await?;
    await_log(&node, FETCHED, 1)?;
    site.link.block();
    check_reads(&node, &image)?;
    export(&node, &image)
}

#[tokio::test(flavor = "multi_thread")]
async fn download_outlasts_a_failure_and_a_restart() -> Result<()> {
    let Some(site) = Site::new("base-restart")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let mut node = cacheless(&site, &key)?;
    pull_signed(&node, &key, &push_on_base(&site, "signed").await?).await?;
    let image = push_on_base(&site, "ordinary").await?;
    let blob = stored_blob(&site, &digest(&noise("data", 1, BASE)?));
    let hidden = blob.with_extension("hidden");
    std::fs::rename(&blob, &hidden)?;
    node.cri().await?.pull(&image).await?;
    await_log(&node, "cannot download the lazy base", 1)?;

    node.snapshotter.crash()?;
    std::fs::rename(hidden, blob)?;
    node.restart_snapshotter()?;
    await_log(&node, FETCHED, 1)?;
    site.link.block();
    // containerd reconnects to the snapshotter only after a pause.
    until(&node, || Ok(output(&node, &image, "true").is_ok()))?;
    check_reads(&node, &image)?;
    export(&node, &image)
}

#[tokio::test(flavor = "multi_thread")]
async fn kubelet_is_told_what_a_removal_frees() -> Result<()> {
    let Some(site) = Site::new("base-sizes")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let node = lone(
        &site,
        "n",
        &Setup {
            image_service: true,
            ..trusting(&site, &[&key])
        },
    )?;
    let kubelet = Cri::connect(&node.dir.join("snap.sock"), &node.dir.join("pods")).await?;
    let image = site.push("signed", &[shell()?, noise("data", 1, 12 * MIB)?]).await?;
    pull_signed(&node, &key, &image).await?;
    node.settle()?;
    let unread = kubelet.image_size(&image).await?;
    output(&node, &image, "cat /data >/dev/null")?;
    node.settle()?;
    let read = kubelet.image_size(&image).await?;
    ensure!(unread < 4 * MIB && read >= 12 * MIB, "{unread}, then {read}");

    kubelet.remove_image(&image).await?;
    node.settle()?;
    ensure!(
        data_files(&node.dir.join("cache")).is_empty(),
        "{}",
        node.snapshotter.log()
    );
    Ok(())
}
