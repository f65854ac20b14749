//! `nydusctl top` and `doctor` name the registries from which containerd pulls past the mirror.

use std::process::Command;

use nydus_tests::process::bin;

use super::*;
use crate::runtime::doctor::doctor;

fn top(node: &Node) -> Result<String> {
    let places = ["--mirror-dir", "p2p", "--root", "snap"];
    run(Command::new(bin("nydusctl")?)
        .current_dir(&node.dir)
        .args(["top", "--once"])
        .args(places))
}

#[tokio::test(flavor = "multi_thread")]
async fn unlisted_and_bypassed_registries_are_named() -> Result<()> {
    let Some(mut site) = Site::new("plain-unshared")? else {
        return Ok(());
    };
    let image = site.push("app", &[Layer::of(&[file("data", "")])?]).await?;
    let setup = site.setup(&[]);
    let [first, second] = site.cluster([&setup, &setup])?;
    let listed = &site.link.host;
    let unlisted = &site.registry.host;
    first.cri().await?.pull(&image).await?;
    let report = doctor(&first, Some(&image))?;
    ensure!(
        report.contains(&format!(
            "uses the mirror for the registries of its images, and for {listed}"
        )),
        "{report}"
    );

    let other = image.replace(listed, unlisted);
    let not_served = format!("images of {unlisted} are not shared");
    ensure!(doctor(&second, Some(&other))?.contains(&not_served));
    ensure!(
        !top(&first)?.contains("not shared"),
        "a question has changed the status"
    );
    run(second.containerd.ctr().args(["images", "pull", "--plain-http", &other]))?;
    until(&first, || Ok(top(&first)?.contains(&not_served)))?;

    let hosts = first.containerd.dir.join("certs.d").join(listed).join("hosts.toml");
    let with_header = format!(
        "server = \"http://{listed}\"\n[header]\nx-key = \"secret\"\n[host.\"http://{}\"]\ncapabilities = [\"pull\", \"resolve\"]\n",
        first.mirror.listen
    );
    std::fs::write(&hosts, with_header)?;
    until(&first, || {
        Ok(top(&second)?.contains(&format!("images of {listed} that need the client certificate")))
    })?;
    ensure!(doctor(&first, None)?.contains("mirror.lend_hosts"));

    std::fs::write(hosts, format!("server = \"http://{listed}\"\n"))?;
    let bypassed = format!("ordinary images of {listed} are not shared");
    until(&first, || Ok(top(&second)?.contains(&bypassed)))?;
    let report = doctor(&first, None)?;
    ensure!(
        report.contains(&bypassed) && report.contains("shoal-node mirror") && !report.contains(&not_served),
        "{report}"
    );
    Ok(())
}
