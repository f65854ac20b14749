//! Pulls of one image with different passwords at the same time.

use nix::sys::signal::{Signal, kill};
use nydus_test_support::process::suspend;
use nydus_tests::node::cri::Cri;
use nydus_tests::process::nydusify;
use nydus_tests::registry::basic_auth::{BasicAuthProxy, USER};

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn pull_does_not_borrow_a_password_that_is_being_refused() -> Result<()> {
    let Some(site) = Site::new("signed-passwords")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let layers = [shell()?, noise("data", 1, MIB)?];
    key.index(&site.push("app", &layers).await?)?;
    let [source, target] = ["1", "nydus"].map(|tag| format!("{}/app:{tag}", site.registry.host));
    run(&mut nydusify(
        "convert",
        &source,
        &target,
        &site.scratch.path().join("work"),
    )?)?;

    for (name, tag, is_public) in [
        ("signed", "1", false),
        ("converted", "nydus", false),
        ("public", "1", true),
    ] {
        let proxy = BasicAuthProxy::start(&site.registry.host, Some("right")).await?;
        let setup = Setup {
            registry: proxy.host.clone(),
            image_service: true,
            ..trusting(&site, &[&key])
        };
        let node = lone(&site, name, &setup)?;
        node.cri().await?;
        let kubelet = Cri::connect(&node.dir.join("snap.sock"), &node.dir.join("pods")).await?;
        let image = format!("{}/app:{tag}", proxy.host);
        let gate = proxy.hold_refusals().await;
        let stale = tokio::spawn({
            let kubelet = Cri::connect(&node.dir.join("snap.sock"), &node.dir.join("pods")).await?;
            let image = image.clone();
            async move { kubelet.pull_as(&image, USER, "stale").await }
        });
        until(&node, || Ok(proxy.wrong_logins() == 1))?;

        if is_public {
            proxy.make_public();
            kubelet.pull(&image).await?;
        } else {
            kubelet.pull_as(&image, USER, "right").await?;
        }
        ensure!(!has(&node, &layers[1])?, "{name}: {}", node.snapshotter.log());
        ensure!(read(&node, &start(&node, &image)?)? == Content::noise(1, MIB).bytes());
        ensure!(
            proxy.wrong_logins() == 1,
            "{name}: {} wrong logins",
            proxy.wrong_logins()
        );
        drop(gate);
        ensure!(stale.await?.is_err(), "{name}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: the registry is stopped until a pull stops waiting for its check"]
async fn slow_registry_confirms_a_password() -> Result<()> {
    let Some(site) = Site::new("signed-slow-password")? else {
        return Ok(());
    };
    site.push("app", &[shell()?, noise("data", 1, MIB)?]).await?;
    let [source, target] = ["1", "nydus"].map(|tag| format!("{}/app:{tag}", site.registry.host));
    run(&mut nydusify(
        "convert",
        &source,
        &target,
        &site.scratch.path().join("work"),
    )?)?;
    let proxy = BasicAuthProxy::start(&site.registry.host, Some("right")).await?;
    let setup = Setup {
        registry: proxy.host.clone(),
        image_service: true,
        ..trusting(&site, &[])
    };
    let node = lone(&site, "n", &setup)?;
    node.cri().await?;
    let image = format!("{}/app:nydus", proxy.host);
    let spawn_pull = async |password: &'static str| {
        let kubelet = Cri::connect(&node.dir.join("snap.sock"), &node.dir.join("pods")).await?;
        let image = image.clone();
        anyhow::Ok(tokio::spawn(
            async move { kubelet.pull_as(&image, USER, password).await },
        ))
    };
    let gate = proxy.hold_refusals().await;
    let stale = spawn_pull("stale").await?;
    until(&node, || Ok(proxy.wrong_logins() == 1))?;

    suspend(site.registry.process.pid())?;
    let right = spawn_pull("right").await?;
    let has_begun = until(&node, || Ok(node.snapshotter.log().contains("still being checked")));
    kill(site.registry.process.pid(), Signal::SIGCONT)?;
    has_begun?;
    right.await??;
    ensure!(read(&node, &start(&node, &image)?)? == Content::noise(1, MIB).bytes());
    ensure!(proxy.wrong_logins() == 1, "{} wrong logins", proxy.wrong_logins());
    drop(gate);
    ensure!(stale.await?.is_err());
    Ok(())
}
