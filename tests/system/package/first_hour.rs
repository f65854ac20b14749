//! A snapshot of the messages that a new user sees. After rewording one, run this test with `INSTA_UPDATE=always`.

use anyhow::{Context, Result, ensure};

use nydus_tests::node::machine::Machine;

use super::artifacts::{Format, Release, deliver};
use super::page::Page;
use super::testbed::{APP, App, ROOT, Testbed, await_cluster, convert};

const SNAPSHOTTER: &str = "journalctl -o cat -t containerd-nydus-grpc";
const MIRROR: &str = "journalctl -o cat -t nydus-p2p";
const NYDUSD: &str = "cat $ROOT/logs/shared/nydusd.log";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: builds a package and boots two machines"]
async fn messages_match_snapshot() -> Result<()> {
    let Some(testbed) = Testbed::boot(2).await? else {
        return Ok(());
    };
    let node = &testbed.nodes[0];
    let peer = &testbed.nodes[1];
    let install = Page::read("start/host.md")?;
    let p2p = Page::read("guides/cluster.md")?;
    let mut seen = Transcript {
        node,
        text: String::new(),
    };

    seen.section("start");
    node.sh(&format!(
        "mkdir -p {ROOT}/cache; mount -t tmpfs -o size=64m cache {ROOT}/cache"
    ))?;
    deliver(Format::Deb, Release::Current, &testbed.nodes)?;
    for node in &testbed.nodes {
        node.sh(install.block("Install the package", 0)?)?;
    }
    node.sh(install.block("Configure containerd", 0)?)?;
    seen.logged(SNAPSHOTTER, "address=")?;
    seen.logged(NYDUSD, "state=")?;
    seen.logged(MIRROR, "health=")?;
    // A single read is then enough to mark the mirror as down.
    node.sh(
        r#"sed -i 's/"ping_url"/"failure_limit": 1, &/' /etc/nydus/config.json; systemctl restart nydus-snapshotter"#,
    )?;
    node.until("ctr snapshots --snapshotter nydus ls")?;

    seen.section("convert");
    seen.printed(&convert(node, 1)?)?;
    for tag in 2..=4 {
        convert(node, tag)?;
    }

    seen.section("pull from a registry that the mirror does not list");
    App::start(node, 1).await?.read_cold().await?;
    seen.logged(SNAPSHOTTER, "app:1-nydus")?;
    seen.logged(NYDUSD, "INFO.*:4001")?;
    seen.logged(NYDUSD, "WARN.*502 Bad")?;

    // A registry on localhost needs no settings, and so has no message.
    let cri = node.cri().await?;
    let plain = "localhost:5000/app:4-nydus";
    cri.pull(plain).await?;
    ensure!(cri.run("plain", plain, &["/bin/true"]).await?.code == 0);

    seen.section("mirror unreachable");
    let second = App::start(node, 2).await?;
    let third = App::start(node, 3).await?;
    node.sh(&format!(
        "systemctl stop nydus-p2p; truncate -s 0 {ROOT}/logs/shared/nydusd.log"
    ))?;
    second.read_cold().await?;
    seen.logged(NYDUSD, "WARN.*:4001")?;

    seen.section("registry denies access");
    let edit_registry = |edit: &str| {
        node.sh(&format!(
            "sed -i '{edit}' /etc/registry/tls.yml; systemctl restart registry-tls"
        ))?;
        node.until("curl -sS https://registry.example.com/v2/")
    };
    edit_registry("$a auth: {htpasswd: {realm: test, path: /etc/registry/users}}")?;
    ensure!(third.read_cold().await.is_err(), "the registry was not needed");
    seen.logged(NYDUSD, "401 Unauthorized")?;
    seen.logged(SNAPSHOTTER, "WARN.*app:3-nydus")?;
    seen.printed(&node.sh(&format!("! nydusify convert --source {APP}:1 --target {APP}:denied"))?)?;
    edit_registry("/^auth/d")?;

    seen.section("disk full");
    // With chunks to evict, nydusd may make room before a write fails.
    node.sh("nydusctl cache prune --to 0")?;

    node.sh(&format!("! cat /dev/zero > {ROOT}/cache/filler"))?;
    third.read_cold().await?;
    seen.logged(NYDUSD, "No space left")?;

    seen.section("a node joins and leaves");
    node.sh(p2p.block("Set up a cluster", 0)?)?;
    std::fs::copy(node.path("/etc/nydus/cluster.key"), peer.path("/etc/nydus/cluster.key"))?;
    for count in 1..=2 {
        testbed.nodes[count - 1].sh(p2p.block("Set up a cluster", 1)?)?;
        await_cluster(&testbed.nodes[..count])?;
    }
    seen.printed(&node.sh("nydusctl swarm peers | sed 1d | sort -k 2")?)?;
    node.until(&format!("{MIRROR} | grep 'peer joined'"))?;
    peer.sh(p2p.block("Remove a node", 0)?)?;
    await_cluster(&testbed.nodes[..1])?;
    node.until(&format!("{MIRROR} | grep 'peer left'"))?;
    node.sh("systemctl stop nydus-p2p; journalctl --sync")?;
    // A blob of the earlier sections may finish in the background.
    seen.printed(&node.sh(&format!("{MIRROR} | sed '1,/SIGTERM/d; /blob finished/d' | grep INFO"))?)?;
    insta::assert_snapshot!("messages", seen.text);
    Ok(())
}

struct Transcript<'n> {
    node: &'n Machine,
    text: String,
}

impl Transcript<'_> {
    fn section(&mut self, title: &str) {
        self.text += &format!("\n# {title}\n");
    }

    /// Waits for the first line of a log that matches. Patterns name levels and values, so they survive a rewording.
    fn logged(&mut self, log: &str, pattern: &str) -> Result<()> {
        let lines = self.node.until(&format!("ROOT={ROOT}; {log} | grep -a '{pattern}'"))?;
        self.printed(lines.lines().next().context("grep printed nothing")?)
    }

    /// Adds the distinct lines, without the values that differ between runs.
    fn printed(&mut self, output: &str) -> Result<()> {
        std::fs::write(self.node.path("/srv/printed"), output)?;
        self.text += &self.node.sh(&format!(
            "sed -E '{}' printed | awk '!seen[$0]++'",
            include_str!("redact.sed")
        ))?;
        Ok(())
    }
}
