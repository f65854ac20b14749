//! Runs the commands of the manual as written: from installation to a cluster of three, an upgrade and removal.

use anyhow::{Context, Result, ensure};
use nydus_tests::needs::{program, skip_optional};
use nydus_tests::node::machine::Machine;

use super::artifacts::{Format, Release, deliver};
use super::page::Page;
use super::testbed::{APP, App, ROOT, Testbed, await_cluster, convert};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "builds packages and boots three machines: make test-all"]
async fn manual_commands_work() -> Result<()> {
    let Some(testbed) = Testbed::boot(3).await? else { return Ok(()) };
    let (nodes, page) = (&testbed.nodes[..], Page::read("INSTALL.md")?);
    let first = &nodes[0];
    deliver(Format::Deb, Release::Current, &nodes[..2])?;
    deliver(Format::Tarball, Release::Current, &nodes[2..])?;
    for node in &nodes[..2] {
        node.sh(page.block("Install the Debian package", 0)?)?;
        node.sh(page.block("Configure containerd", 0)?)?;
    }
    nodes[2].sh(page.block("Install the tarball", 0)?)?;
    nodes[2].sh(page.block("Configure containerd", 0)?)?;
    on_all(nodes, page.block("Check the node", 0)?)?;
    first.sh(page.block("Kubernetes", 0)?)?;
    first.sh("printf '[Service]\\nExecStart=/bin/true\\n' > /etc/systemd/system/k3s.service")?;
    first.sh(page.block("Kubernetes", 1)?)?;

    conversion(first).await?;
    first.sh(page.block("Check the node", 1)?)?;
    nerdctl(first)?;
    cluster(nodes).await?;

    let app = App::start(first, 1).await?;
    deliver(Format::Deb, Release::Next, &nodes[..1])?;
    first.sh(page.block("Install the Debian package", 0)?)?;
    let logged = first.until(page.block("Upgrade", 0)?)?;
    ensure!(logged.contains("nydusd upgraded"), "{logged}");
    first.sh(page.block("Upgrade", 1)?)?;
    await_cluster(&nodes[..2])?;
    app.read_cold().await?;
    app.remove().await?;
    troubleshooting(first)?;

    on_all(nodes, page.block("Remove", 0)?)?;
    on_all(nodes, "test ! -e /etc/nydus; ! command -v nydusd")?;
    let (cri, plain) = (first.cri().await?, format!("{APP}:1"));
    cri.pull(&plain).await?;
    ensure!(cri.run("plain", &plain, &["/bin/true"]).await?.code == 0, "containerd is broken without Shoal");
    // The first two need a release build and the network; `lifecycle` runs the third.
    page.ensure_used_except(&["Build the packages", "Install with Cargo", "Remove only the package"])
}

async fn conversion(node: &Machine) -> Result<()> {
    let page = Page::read("CONVERT.md")?;
    let script =
        |heading, index| anyhow::Ok([page.block("Converting images", 0)?, page.block(heading, index)?].concat());
    node.sh(&script("Convert", 0)?)?;
    for heading in ["Build cache", "Back to a plain image", "Object stores"] {
        node.sh(&script(heading, 0)?)?;
    }
    node.sh(&format!("nydusify check --source {APP}:1 --target {APP}:1-plain"))?;
    node.sh(&format!("nydusify copy --source {APP}:1 --target file:///srv/app.tar"))?;
    node.sh(&script("Archives", 0)?)?;
    node.sh(&script("Check, copy and mount", 0)?)?;
    node.sh("tar -tf app-nydus.tar index.json; tar -tf /tmp/app-nydus.tar index.json")?;

    std::fs::write(node.path("/srv/mount.sh"), script("Check, copy and mount", 1)?)?;
    node.sh("systemd-run --unit image-fs --same-dir -p KillSignal=SIGINT bash mount.sh")?;
    node.until("grep 'some text' image-fs/data/text")?;
    node.sh("systemctl stop image-fs; ! grep image-fs /proc/mounts")?;

    let app = App::start(node, 1).await?;
    // nydusd saves the profile once the start has stopped reading.
    node.until(&format!("nydusctl -S {ROOT}/socket/shared/api.sock profile | grep /bin/"))?;
    node.sh(&script("Speed up the first start", 0)?)?;
    let container = format!("CONTAINER=$(ctr -n k8s.io containers ls -q 'image=={APP}:1-nydus')");
    node.sh(&format!("{container}\n{}", script("Commit a container", 0)?))?;
    app.remove().await?;
    node.sh(&format!("nydusify check --source {APP}:1 --target {APP}:1-fast"))?;

    convert(node, 2)?;
    node.sh(&script("Share chunks between images", 0)?)?;
    node.sh("mkdir rootfs; echo content > rootfs/file")?;
    node.sh(&script("Build from a directory", 0)?)?;
    node.sh(&script("Local files: nydus-image", 0)?)?;
    ensure!(node.sh("test -s image.disk; tar -xOf rootfs.tar")? == "content\n");
    // That needs a newer containerd than Debian 12's 1.6.
    page.ensure_used_except(&["Run an archive"])
}

/// Debian 12 has no nerdctl, so this runs only where it is installed.
fn nerdctl(node: &Machine) -> Result<()> {
    if let Some(nerdctl) = program("nerdctl") {
        std::fs::copy(nerdctl, node.path("/usr/local/bin/nerdctl"))?;
        let output =
            node.sh(&format!("nerdctl --snapshotter nydus run --rm --net host {APP}:1-nydus cat /data/text"))?;
        ensure!(output.contains("some text"), "{output}");
    } else {
        skip_optional("nerdctl");
    }
    Ok(())
}

async fn cluster(nodes: &[Machine]) -> Result<()> {
    let (page, first) = (Page::read("P2P.md")?, &nodes[0]);
    on_all(nodes, page.block("Registries", 0)?)?;
    first.sh(page.block("Registries", 1)?)?;
    first.until("curl -fsS 127.0.0.1:4003/healthy")?;
    first.sh(&format!("ctr images pull --hosts-dir /etc/containerd/certs.d {APP}:4"))?;
    ensure!(metric(first, "served_bytes_total")? > 0, "containerd bypasses the mirror");

    let key = "/etc/nydus/cluster.key";
    first.sh(page.block("Set up a cluster", 0)?)?;
    for node in &nodes[1..] {
        std::fs::copy(first.path(key), node.path(key))?;
    }
    on_all(nodes, page.block("Set up a cluster", 1)?)?;
    await_cluster(nodes)?;
    let status = first.sh(page.block("Set up a cluster", 2)?)?;
    ensure!(status.contains("ready") && status.contains("10.0.0.3:4011"), "{status}");
    share(nodes, 2).await?;

    let new_key = first.sh("openssl rand -hex 32")?;
    for step in 0..3 {
        for node in nodes {
            node.sh(&format!("NEW_KEY={new_key}{}", page.block("Rotate the key", step)?))?;
            await_cluster(nodes)?;
        }
    }
    ensure!(std::fs::read_to_string(first.path(key))? == new_key);
    share(nodes, 3).await?;

    let blobs = nodes[2].sh("nydusctl swarm blobs | grep -oE '[0-9a-f]{64}'")?;
    let digest = blobs.lines().next().context("the cache is empty")?;
    first.sh(&format!("DIGEST={digest}\n{}", page.block("Delete a blob everywhere", 0)?))?;
    for node in nodes {
        node.until(&format!("nydusctl swarm blobs > cached; ! grep {digest} cached"))?;
    }
    nodes[2].sh(page.block("Remove a node", 0)?)?;
    nodes[2].until("curl -fsS 127.0.0.1:4003/healthy")?;
    await_cluster(&nodes[..2])?;
    page.ensure_used_except(&[])
}

/// Reads an image on every node, and checks that peers supplied data.
async fn share(nodes: &[Machine], tag: u8) -> Result<()> {
    let mut from_peers = 0;
    for node in nodes {
        let app = App::start(node, tag).await?;
        app.read_cold().await?;
        app.remove().await?;
        from_peers += metric(node, r#"source_bytes_total{source="peer"}"#)?;
    }
    ensure!(from_peers > 0, "no node received data from a peer");
    Ok(())
}

fn troubleshooting(node: &Machine) -> Result<()> {
    let page = Page::read("TROUBLESHOOTING.md")?;
    for (heading, expected) in [
        ("Logs", "image mounted"),
        ("A start is slow", "reads waited"),
        ("The mirror is bypassed", "127.0.0.1:4001"),
        ("Disk space", "/var/lib/nydus-p2p"),
    ] {
        let output = node.sh(&format!("ROOT={ROOT}\n{}", page.block(heading, 0)?))?;
        ensure!(output.contains(expected), "{heading}: {output}");
    }
    node.sh(&format!("ROOT={ROOT}\n{}", page.block("nydusd keeps running after the snapshotter stops", 0)?))?;
    node.until("! pgrep -ax 'nydusd|nydus-holder'")?;
    node.sh("systemctl start nydus-snapshotter.socket nydus-snapshotter")?;
    page.ensure_used_except(&[])
}

fn on_all(nodes: &[Machine], script: &str) -> Result<()> {
    nodes.iter().try_for_each(|node| node.sh(script).map(drop))
}

/// A counter of the mirror; one with labels is absent until its first increment.
fn metric(node: &Machine, name: &str) -> Result<u64> {
    let (text, prefix) = (node.sh("curl -fsS 127.0.0.1:4002/metrics")?, format!("nydus_p2p_{name} "));
    Ok(text.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap_or("0").parse()?)
}
