//! `shoal-node adopt` on a node that has discarded its compressed layers and has no registry.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use nydus_test_support::wait;
use nydus_tests::image::{self, debian, smoke};
use nydus_tests::needs::{CONTAINERD, met};
use nydus_tests::node::containerd::custom_binaries;
use nydus_tests::node::{Node, Setup};
use nydus_tests::process::{bin, run};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::Scratch;
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn adopted_images_run_without_registry() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    for containerd in std::iter::once(None).chain(custom_binaries().into_iter().map(Some)) {
        adopt_on(containerd).await?;
    }
    Ok(())
}

async fn adopt_on(containerd: Option<PathBuf>) -> Result<()> {
    let scratch = Scratch::new("adopt")?;
    let mut registry = Registry::start(&scratch.dir("registry")?)?;
    let client = image::client(&registry.host)?;
    let layers = smoke::layers()?;
    let pause = debian::pause(&scratch.dir("pause")?)?;
    image::push(&client, "pause", "1", &[pause], json!({"Entrypoint": ["/pause"]})).await?;
    image::push(&client, "smoke", "1", &layers, json!({"Env": ["PATH=/bin"]})).await?;
    let [pause, smoke] = ["pause", "smoke"].map(|name| format!("{}/{name}:1", registry.host));
    let setup = Setup {
        cri_snapshotter: "overlayfs",
        containerd,
        ..Setup::new(&registry.host, &pause)
    };
    let mut node = Node::start(&scratch.dir("n")?, &setup)?;
    let template = fs::read_to_string(node.containerd.dir.join("config.toml"))?;
    let configure = |node: &mut Node, keys: &str| {
        let text = template.replacen("snapshotter = \"overlayfs\"", keys, 1);
        let newer = format!("[plugins.\"io.containerd.cri.v1.images\"]\nuse_local_image_pull = true\n{keys}\n");
        fs::write(node.containerd.dir.join("config.toml"), text + &newer)?;
        node.containerd.process.stop(wait::PATIENCE)?;
        node.containerd.restart()
    };
    let ctr = |node: &Node, words: &str| run(node.containerd.ctr().args(["-n", "k8s.io"]).args(words.split(' ')));
    let collect = |node: &Node| ctr(node, "leases create --id gc").and_then(|_| ctr(node, "leases rm --sync gc"));
    let count = |node: &Node, name| {
        anyhow::Ok(
            ctr(node, &format!("snapshots --snapshotter {name} ls"))?
                .matches("Committed")
                .count(),
        )
    };
    let adopt = |node: &Node| {
        run(Command::new(bin("shoal-node")?)
            .arg("adopt")
            .arg("--containerd")
            .arg(&node.containerd.socket))
    };
    let check = async |node: &Node| {
        let script = format!("{}; test $(stat -c %h /opaque/new) = 1", smoke::CHECK);
        let ended = node
            .cri()
            .await?
            .run("check", &smoke, &["/bin/sh", "-c", &script])
            .await?;
        ensure!(ended.code == 0, "{ended:?}");
        Ok(())
    };

    configure(&mut node, "snapshotter = \"overlayfs\"\ndiscard_unpacked_layers = true")?;
    for image in [&pause, &smoke] {
        node.cri().await?.pull(image).await?;
    }
    registry.process.crash()?;
    collect(&node)?;
    ensure!(
        ctr(&node, "images check")?.contains("incomplete"),
        "the layers were not discarded"
    );
    configure(&mut node, "snapshotter = \"nydus\"")?;
    ensure!(check(&node).await.is_err(), "the image runs without adoption");

    let total = layers.len() + 1;
    ensure!(adopt(&node)?.contains(&format!("adopted {total} layers")));
    ensure!(adopt(&node)?.contains("no layers to adopt"));
    check(&node).await?;

    // Lost state, as after a forced purge. Deleting it leaves overlayfs's files.
    node.snapshotter.crash()?;
    fs::remove_file(node.dir.join("snap/metadata.redb"))?;
    node.restart_snapshotter()?;
    ensure!(adopt(&node)?.contains("has lost 2 images"));

    // Only the adopted snapshots keep overlayfs's now.
    let blobs = ctr(&node, "content ls")?;
    for line in blobs.lines().filter(|line| line.contains("gc.ref.snapshot.overlayfs")) {
        let digest = line.split_whitespace().next().unwrap_or_default();
        ctr(
            &node,
            &format!("content label {digest} containerd.io/gc.ref.snapshot.overlayfs="),
        )?;
    }
    collect(&node)?;
    ensure!(count(&node, "overlayfs")? == total);
    check(&node).await?;

    node.cri().await?.remove_image(&smoke).await?;
    collect(&node)?;
    ensure!(
        (count(&node, "overlayfs")?, count(&node, "nydus")?) == (1, 1),
        "a removed image keeps its layers"
    );
    Ok(())
}
