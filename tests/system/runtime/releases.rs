//! Upgrades from the last release, and rollbacks to it.

use anyhow::{Context as _, Result, ensure};
use nydus_test_support::needs::released;
use nydus_test_support::wait;
use nydus_tests::image::{self, smoke};
use nydus_tests::needs::{CONTAINERD, met};
use nydus_tests::node::stack::Stack;
use nydus_tests::process::{nydusify, programs, run};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::Scratch;
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: the programs of the last release"]
async fn released_root_is_upgraded_rolled_back_and_upgraded_again() -> Result<()> {
    let Some(released) = released("nydusd").filter(|_| met(CONTAINERD)) else {
        return Ok(());
    };
    let released = released.parent().context("a directory")?;
    let scratch = Scratch::new("releases")?;
    let registry = Registry::start(&scratch.dir("registry")?)?;
    let client = image::client(&registry.host)?;
    let mut stack = Stack::start(&scratch.dir("n")?, &registry.host, "nydus", None)?;

    let current = programs()?;
    let mut images = Vec::new();
    // The programs, and the compressor of the round's image. Images with the same blobs share files.
    let rounds = [
        (released, "zstd"),
        (&current, "lz4_block"),
        (released, "zstd"),
        (&current, "zstd"),
        (released, "zstd"),
    ];
    for (round, (programs, compressor)) in rounds.into_iter().enumerate() {
        stack.switch_to(programs)?;

        // Each release pulls an image, and runs those of all earlier rounds.
        let name = format!("app{round}");
        let mut layers = smoke::layers()?;
        layers.push(image::Layer::of(&[image::rawtar::file("round", &name)])?);
        image::push(&client, &name, "oci", &layers, json!({"Env": ["PATH=/bin"]})).await?;
        let [source, target] = ["oci", "nydus"].map(|tag| format!("{}/{name}:{tag}", registry.host));
        run(nydusify("convert", &source, &target, &scratch.path().join("work"))?.args(["--compressor", compressor]))?;
        stack.cri().await?.pull(&target).await?;
        images.push((name, target));
        for (name, image) in &images {
            let script = format!("{}\ncat /round", smoke::CHECK);
            let output = stack.output(image, &format!("{name}-{round}"), &["/bin/sh", "-c", &script])?;
            ensure!(output.ends_with(&format!("checked\n{name}")), "round {round}: {output}");
        }
        wait::until("the nydusd of this round", || {
            let runs = |pid: &nix::unistd::Pid| nydusd_api::holder::runs(pid.as_raw(), &programs.join("nydusd"));
            stack.processes("nydusd").iter().any(|pid| runs(pid).unwrap_or(false))
        })?;
    }
    let log = stack.log();
    ensure!(
        log.contains("nydusd upgraded") && !log.contains("upgrade failed") && !log.contains("cannot migrate"),
        "{log}"
    );
    Ok(())
}
