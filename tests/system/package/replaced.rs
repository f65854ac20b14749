//! The checks with which the users of Nydus, Dragonfly and Clyde see that their setup works, as the manual has them.

use std::fs::File;
use std::net::Ipv4Addr;

use anyhow::{Result, anyhow, ensure};
use nix::sched::{CloneFlags, setns};
use nydus_test_support::sources::clients;
use nydus_test_support::sources::content::Content;
use nydus_test_support::sources::hub::Hub;
use nydus_test_support::sources::index::Index;
use nydus_tests::node::machine::Machine;

use super::artifacts::{Format, Release, deliver};
use super::page::Page;
use super::testbed::{App, Testbed, convert};

/// Prints all that `shoal-node sources` may change.
const CLIENT_FILES: &str =
    "find /etc/{environment,pip.conf,profile.d,uv,xdg} -ls -type f -exec cat {} ';' 2>/dev/null |
    sed -E 's#^ *[0-9]+ +[0-9]+ (\\S+) .* /#\\1 /#' || true";

fn install(node: &Machine) -> Result<()> {
    node.sh(Page::read("reference/node.md")?.block("Install the tarball", 0)?)?;
    node.sh("shoal-node install").map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: builds a package and boots a machine"]
async fn logs_are_where_dragonflys_guide_looks() -> Result<()> {
    let Some(testbed) = Testbed::boot(1).await? else {
        return Ok(());
    };
    let node = &testbed.nodes[0];
    deliver(Format::Tarball, Release::Current, &testbed.nodes)?;
    install(node)?;
    node.sh(Page::read("start/host.md")?.block("Add your registry", 0)?)?;
    node.until("curl -fsS 127.0.0.1:4003/healthy")?;
    convert(node, 1)?;
    App::start(node, 1).await?.remove().await?;

    let page = Page::read("guides/migrate.md")?;
    let of_nydusd = node.sh(page.block("Check the logs", 0)?)?;
    ensure!(of_nydusd.contains("http://127.0.0.1:4001"), "{of_nydusd}");
    node.until(page.block("Check the logs", 1)?)?;
    page.ensure_used_except(&[])?;

    node.sh("shoal-node retire --wait; test ! -e /var/lib/containerd-nydus")?;
    node.sh("mkdir -p /var/lib/containerd-nydus/logs")?;
    install(node)?;
    node.sh("shoal-node retire --wait; rmdir /var/lib/containerd-nydus/logs")?;
    Ok(())
}

/// Starts a hub and a package index on the machine's own loopback.
fn start_sources(node: &Machine) -> Result<(Hub, Index)> {
    let network = File::open(format!("/proc/{}/ns/net", node.pid()))?;
    let start = move || {
        setns(network, CloneFlags::CLONE_NEWNET)?;
        let address = Ipv4Addr::LOCALHOST.into();
        anyhow::Ok((Hub::start(address)?, Index::start(address)?))
    };
    let (hub, index) = std::thread::spawn(start)
        .join()
        .map_err(|_| anyhow!("a mock has panicked"))??;
    hub.push("models/example/model", &[("weights.bin", Content::noise(1, 3 << 20))]);
    for project in ["numpy", "scipy"] {
        index.publish(project, "1.0", &[], &Content::noise(2, 1000));
    }
    Ok((hub, index))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: builds a package and boots a machine"]
async fn plain_pip_uv_and_hf_use_the_sources() -> Result<()> {
    let Some(testbed) = Testbed::boot(1).await?.filter(|_| clients::installed()) else {
        return Ok(());
    };
    let node = &testbed.nodes[0];
    deliver(Format::Tarball, Release::Current, &testbed.nodes)?;
    install(node)?;
    let (hub, index) = start_sources(node)?;
    let sources = Page::in_language("guides/models.md", "toml")?
        .block("Add a source", 0)?
        .replace("https://huggingface.co", &hub.server.url())
        .replace("https://index.example.com", &index.server.url());
    let add_sources = || {
        node.until("curl -fsS 127.0.0.1:4003/healthy")?;
        node.sh(&format!("cat >>/etc/nydus/nydus-p2p.toml <<'EOF'\n{sources}EOF"))?;
        let refusal = node.sh("shoal-node sources 2>&1 || true")?;
        ensure!(refusal.contains("systemctl reload nydus-p2p"), "{refusal}");
        node.sh("systemctl reload nydus-p2p")?;
        node.until("curl -fsS 127.0.0.1:4003/healthy")
    };
    add_sources()?;
    node.sh("echo OWN=1 >/etc/environment; mkdir -p /etc/xdg/pip")?;
    node.sh("printf '[global]\\n\\n  timeout = 9\\n' >/etc/xdg/pip/pip.conf")?;
    let before = node.sh(CLIENT_FILES)?;

    let page = Page::read("guides/models.md")?;
    let turn_on = page.block("On a node", 0)?;
    node.sh(&format!("umask 077; {turn_on}"))?;
    node.sh("setpriv --reuid=65534 cat /etc/xdg/pip/pip.conf /etc/uv/uv.toml /etc/profile.d/shoal.sh")?;

    // The machine has no route out, so only the mirror can answer.
    let script = format!(
        "set -e; export HOME=$(mktemp -d) PATH={}:$PATH HF_HUB_DISABLE_TELEMETRY=1 HF_HUB_DISABLE_UPDATE_CHECK=1
         cd; export PIP_TARGET=site; uv venv -q\n{}
         ls site/numpy/1.0.bin .venv/lib/*/site-packages/scipy/1.0.bin .cache/huggingface/hub/*/snapshots/*/weights.bin
         pip config list",
        clients::program("current/bin").display(),
        page.block("On a node", 1)?,
    );
    std::fs::write(node.path("/srv/downloads.sh"), script)?;
    // The first is a session of PAM without a login shell, as for a command over SSH. The second is the reverse.
    for login in ["su root -c 'bash downloads.sh'", "bash -l downloads.sh"] {
        let printed = node.sh(login)?;
        ensure!(printed.contains("global.timeout='9'"), "{login}: {printed}");
    }
    let own = node.sh("HF_ENDPOINT=http://own bash -lc 'echo $HF_ENDPOINT'")?;
    ensure!(own.trim() == "http://own", "{own}");

    node.sh("shoal-node sources; test ! -e /etc/uv; grep 4001 /etc/xdg/pip/pip.conf")?;

    for turn_off in [page.block("On a node", 2)?, "shoal-node retire --wait"] {
        node.sh(turn_on)?;
        node.sh(turn_off)?;
        ensure!(node.sh(CLIENT_FILES)? == before, "{turn_off}");
    }
    install(node)?;
    add_sources()?;
    node.sh(turn_on)?;
    node.sh("shoal-*/install.sh remove")?;
    ensure!(node.sh(CLIENT_FILES)? == before, "the removal of the package");
    page.ensure_used_except(&[])
}
