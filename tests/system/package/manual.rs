//! Runs the commands of the manual as written: from installation to a cluster of three, an upgrade and removal.

use anyhow::{Context, Result, ensure};
use nydus_tests::needs::{program, skip_optional};
use nydus_tests::node::machine::Machine;

use super::artifacts::{Format, Release, deliver};
use super::page::Page;
use super::testbed::{APP, App, ROOT, Testbed, await_cluster, convert};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: builds packages and boots three machines"]
async fn manual_commands_work() -> Result<()> {
    let Some(testbed) = Testbed::boot(3).await? else {
        return Ok(());
    };
    let nodes = &testbed.nodes[..];
    let page = Page::read("reference/node.md")?;
    let start = Page::read("start/host.md")?;
    let upgrade = Page::read("guides/upgrade.md")?;
    let remove = Page::read("guides/remove.md")?;
    let first = &nodes[0];
    deliver(Format::Deb, Release::Current, &nodes[..2])?;
    deliver(Format::Tarball, Release::Current, &nodes[2..])?;
    for node in &nodes[..2] {
        node.sh(start.block("Install the package", 0)?)?;
        node.sh(start.block("Configure containerd", 0)?)?;
    }
    nodes[2].sh(page.block("Install the tarball", 0)?)?;
    on_all(
        nodes,
        "cd $(dirname $(command -v nydusd))/../share/doc/shoal; test -s docs/reference/commands/nydusd.md",
    )?;
    nodes[2].sh(start.block("Configure containerd", 0)?)?;
    on_all(nodes, start.block("Configure containerd", 1)?)?;
    first.sh(page.block("Kubernetes without the chart", 0)?)?;

    first.sh(start.block("Convert an image", 0)?)?;
    conversion(first).await?;
    nerdctl(first, start.block("Run it", 0)?)?;
    // Only now, so that the log has a refusal to look for. The test of README has the page's order.
    first.sh(start.block("Add your registry", 0)?)?;
    first.until("curl -fsS 127.0.0.1:4003/healthy")?;
    is_lazy_and_mirrored(first, start.block("Check that it works", 0)?)?;
    cluster(nodes).await?;

    let app = App::start(first, 1).await?;
    prints(
        first,
        upgrade.block("Find out which release you have", 0)?,
        "Git Commit:",
    )?;
    deliver(Format::Deb, Release::Next, &nodes[..1])?;
    first.sh(start.block("Install the package", 0)?)?;
    let logged = first.until(upgrade.block("On a host", 0)?)?;
    ensure!(logged.contains("nydusd upgraded"), "{logged}");
    first.sh(upgrade.block("Replace only nydusd", 0)?)?;
    await_cluster(&nodes[..2])?;
    app.read_cold().await?;
    app.remove().await?;
    disk_space(first)?;
    troubleshooting(first)?;

    on_all(nodes, remove.block("On a host", 0)?)?;
    on_all(nodes, "test ! -e /etc/nydus; ! command -v nydusd")?;
    let cri = first.cri().await?;
    let plain = format!("{APP}:1");
    cri.pull(&plain).await?;
    ensure!(
        cri.run("plain", &plain, &["/bin/true"]).await?.code == 0,
        "containerd is broken without Shoal"
    );
    upgrade.ensure_used_except(&[])?;
    remove.ensure_used_except(&[])?;
    // The first two need a release build and the network; `lifecycle` runs the third.
    start.ensure_used_except(&["Build the package"])?;
    page.ensure_used_except(&["Install with Cargo", "Remove only the package"])
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: builds a package and boots a machine"]
async fn readme_runs_a_lazy_container_through_the_mirror() -> Result<()> {
    let Some(nerdctl) = program("nerdctl") else {
        skip_optional("nerdctl");
        return Ok(());
    };
    let Some(testbed) = Testbed::boot(1).await? else {
        return Ok(());
    };
    let node = &testbed.nodes[0];
    std::fs::copy(nerdctl, node.path("/usr/local/bin/nerdctl"))?;
    deliver(Format::Deb, Release::Current, &testbed.nodes)?;
    node.sh("mkdir -p target/dist; mv shoal_*.deb target/dist/")?;

    let readme = Page::read("../README.md")?;
    prints(node, readme.block("On one host", 0)?, "\nhello\n")?;
    readme.ensure_used_except(&[])?;
    ensure!(served_bytes(node)? > 0, "nydusd bypasses the mirror");
    is_lazy_and_mirrored(node, &format!("shoal-node doctor {APP}:1-nydus"))?;

    // README's JSON is enough for a whole template.
    let text = include_str!("../../../README.md");
    let json = text
        .split("```json")
        .nth(1)
        .and_then(|rest| rest.split("```").next())
        .context("README has no JSON")?;
    std::fs::write(node.path("/etc/nydus/config.json"), json)?;
    node.sh("systemctl restart nydus-snapshotter")?;
    convert(node, 2)?;
    let before = served_bytes(node)?;
    node.sh(&format!(
        "nerdctl --snapshotter nydus run --rm --net host {APP}:2-nydus sh -c 'cat /noise/* >/dev/null'"
    ))?;
    ensure!(
        served_bytes(node)? > before,
        "with README's JSON, nydusd bypasses the mirror"
    );
    Ok(())
}

fn is_lazy_and_mirrored(node: &Machine, doctor: &str) -> Result<()> {
    let output = node.sh(doctor)?;
    ensure!(
        output.contains("app:1-nydus loads lazily (Nydus)") && !output.contains("not through the mirror"),
        "{output}"
    );
    Ok(())
}

fn served_bytes(node: &Machine) -> Result<u64> {
    Ok(node.mirror_metrics()?.count("nydus_p2p_served_bytes_total"))
}

async fn conversion(node: &Machine) -> Result<()> {
    let page = Page::read("guides/convert.md")?;
    let task = |heading| anyhow::Ok([page.block("Convert images", 0)?, page.block(heading, 0)?].concat());
    let script = |heading, index| anyhow::Ok([page.block("Convert images", 0)?, page.block(heading, index)?].concat());
    prints(node, &task("Convert")?, "pushed image verified")?;
    node.sh(&task("Convert only what changed")?)?;
    for heading in ["Back to an ordinary image", "Object stores"] {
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
    node.until(&format!(
        "nydusctl -S {ROOT}/socket/shared/api.sock profile | grep /bin/"
    ))?;
    node.sh(&task("Speed up the first start")?)?;
    node.sh(&format!("nydusify profile {APP}:1-nydus --from-node --tag 1-profiled"))?;
    let container = format!("CONTAINER=$(ctr -n k8s.io containers ls -q 'image=={APP}:1-nydus')");
    node.sh(&format!("{container}\n{}", script("Commit a container", 0)?))?;
    app.remove().await?;
    node.sh(&format!("nydusify check --source {APP}:1 --target {APP}:1-fast"))?;

    convert(node, 2)?;
    node.sh(&script("Share chunks between images", 0)?)?;
    node.sh("mkdir rootfs; echo content > rootfs/file")?;
    node.sh(&script("Build from a directory", 0)?)?;
    std::fs::write(node.path("/srv/mount.sh"), script("Mount the result", 0)?)?;
    node.sh("systemd-run --unit app-fs --same-dir bash mount.sh")?;
    node.until("grep content app-fs/file")?;
    node.sh("umount app-fs")?;
    node.sh(&script("Local files: nydus-image", 0)?)?;
    ensure!(node.sh("test -s image.disk; tar -xOf rootfs.tar")? == "content\n");
    // That needs a newer containerd than Debian 12's 1.6.
    page.ensure_used_except(&["Run an archive"])
}

/// Debian 12 has no nerdctl, so this runs only where it is installed.
fn nerdctl(node: &Machine, script: &str) -> Result<()> {
    if let Some(nerdctl) = program("nerdctl") {
        std::fs::copy(nerdctl, node.path("/usr/local/bin/nerdctl"))?;
        prints(node, script, "hello")?;
        let output = node.sh(&format!(
            "nerdctl --snapshotter nydus run --rm --net host {APP}:1-nydus cat /data/text"
        ))?;
        ensure!(output.contains("some text"), "{output}");
    } else {
        skip_optional("nerdctl");
    }
    Ok(())
}

async fn cluster(nodes: &[Machine]) -> Result<()> {
    let page = Page::read("guides/cluster.md")?;
    let first = &nodes[0];
    on_all(&nodes[1..], page.block("Registries", 0)?)?;
    first.sh(page.block("Registries", 1)?)?;
    first.until("curl -fsS 127.0.0.1:4003/healthy")?;
    let before = served_bytes(first)?;
    first.sh(&format!("ctr images pull --hosts-dir /etc/containerd/certs.d {APP}:4"))?;
    ensure!(served_bytes(first)? > before, "containerd bypasses the mirror");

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
    first.sh(&format!(
        "DIGEST={digest}\n{}",
        page.block("Delete a blob everywhere", 0)?
    ))?;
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
        from_peers += node
            .mirror_metrics()?
            .count(r#"nydus_p2p_source_bytes_total{source="peer"}"#);
    }
    ensure!(from_peers > 0, "no node received data from a peer");
    Ok(())
}

fn disk_space(node: &Machine) -> Result<()> {
    let page = Page::read("operate/caches.md")?;
    prints(node, page.block("See what takes the space", 0)?, "KEEP FREE")?;
    prints(node, page.block("Free space now", 0)?, "nydusd: freed")?;
    page.ensure_used_except(&[])
}

fn troubleshooting(node: &Machine) -> Result<()> {
    let page = Page::read("operate/troubleshooting.md")?;
    for (heading, expected) in [
        ("Logs", "image mounted"),
        ("A container gets I/O errors", "a mirror refuses this repository"),
        ("A start is slow", "reads waited"),
        ("Nodes do not share", "127.0.0.1:4001"),
        ("The disk is filling up", "/var/lib/nydus-p2p"),
    ] {
        prints(node, &format!("ROOT={ROOT}\n{}", page.block(heading, 0)?), expected)?;
    }
    node.sh(&format!(
        "ROOT={ROOT}\n{}",
        page.block("nydusd keeps running after the snapshotter stops", 0)?
    ))?;
    node.until("! pgrep -ax 'nydusd|nydus-holder'")?;
    node.sh("systemctl start nydus-snapshotter.socket nydus-snapshotter")?;
    page.ensure_used_except(&[])
}

fn prints(node: &Machine, script: &str, expected: &str) -> Result<()> {
    let output = node.sh(script)?;
    ensure!(
        output.contains(expected),
        "`{expected}` is missing from the output of\n{script}\n{output}"
    );
    Ok(())
}

fn on_all(nodes: &[Machine], script: &str) -> Result<()> {
    nodes.iter().try_for_each(|node| node.sh(script).map(drop))
}
