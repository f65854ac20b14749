//! containerd replaces an image with its next version.

use anyhow::{Result, ensure};
use nydus_test_support::metrics::Metrics;
use nydus_test_support::wait;
use nydus_tests::image::versions::Version;
use nydus_tests::image::{self, Layer, estargz};
use nydus_tests::needs::{CONTAINERD, Need, met};
use nydus_tests::node::{Node, Setup};
use nydus_tests::process::{free_port, nydusify, run};
use serde_json::json;

use super::cache::{Images, expect, raw};
use super::complete::start_on_erofs;

const SLEEP: &[&str] = &["/bin/sh", "-c", "sleep 1000"];
const FILE: u64 = 1 << 19;

async fn update(is_estargz: bool) -> Result<()> {
    let images = Images::push("update", &[]).await?;
    let host = images.registry.host.clone();
    let old = Version::new(1, 8, FILE);
    let new = old.changed(2, 1);
    let name = |tag: &str| format!("{host}/app:{tag}");
    for (version, tag) in [(&old, "1"), (&new, "2")] {
        let mut tars = super::estargz::tars()?;
        tars.push(version.tar());
        let layer = |tar: &Vec<u8>| {
            if is_estargz {
                estargz::layer(tar, 1 << 20)
            } else {
                Layer::stored(tar)
            }
        };
        let layers = tars.iter().map(layer).collect::<Result<Vec<_>>>()?;
        let pushed = if is_estargz { tag } else { "oci" };
        image::push(
            &image::client(&host)?,
            "app",
            pushed,
            &layers,
            json!({"Env": ["PATH=/bin"]}),
        )
        .await?;
        if !is_estargz {
            run(&mut nydusify(
                "convert",
                &name(pushed),
                &name(tag),
                &images.scratch.path().join("work"),
            )?)?;
        }
    }
    let metrics = format!("127.0.0.1:{}", free_port()?);
    let setup = Setup {
        complete_after: 0,
        erofs: !is_estargz,
        metrics: Some(metrics.clone()),
        ..images.setup()
    };
    let mut node = Node::start(&images.scratch.dir("node")?, &setup)?;
    let cri = node.cri().await?;
    let mut containers = Vec::new();
    for tag in ["1", "2"] {
        cri.pull(&name(tag)).await?;
        containers.push(cri.start(tag, &name(tag), SLEEP).await?);
        wait::until("a complete image", || {
            node.nydusd_log().matches("image complete").count() == containers.len()
        })?;
    }
    let listed = raw(&node, "ls")?;
    let row = listed["images"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|image| image["names"].to_string().contains("/app:2"));
    ensure!(row.is_some_and(|row| row["reused"] == 7 * FILE), "{listed}");
    expect(&node, "ls", 0, &["REUSED", " 3.5 MiB\n"])?;
    let scraped = run(std::process::Command::new("curl").args(["-fsS", &format!("http://{metrics}/v1/metrics")]))?;
    ensure!(
        Metrics::parse(&scraped)?.count("nydusd_cache_reused_bytes_total") >= 7 * FILE,
        "{scraped}"
    );

    cri.remove(containers.remove(0)).await?;
    cri.remove_image(&name("1")).await?;
    drop(images.registry);
    node.mirror.crash()?;
    let container = match is_estargz {
        true => containers.remove(0),
        false => start_on_erofs(&node, &cri, "erofs", &name("2")).await?,
    };
    let read = cri
        .exec(&container, &["/bin/sh", "-c", "sha256sum /file-*"], wait::PATIENCE)
        .await?;
    let sums = read.output.lines().filter_map(|line| line.split(' ').next());
    ensure!(sums.eq(new.0.iter().map(|file| file.sha256())), "{read:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn reused_image_runs_on_erofs_without_its_registry() -> Result<()> {
    if met(CONTAINERD) && met(&[Need::ErofsFiles]) {
        update(false).await
    } else {
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn estargz_image_reuses_its_old_version() -> Result<()> {
    if met(CONTAINERD) { update(true).await } else { Ok(()) }
}
