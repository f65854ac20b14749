//! The differ on a host: it is installed by default, and no pull depends on another part of Shoal through it.

use anyhow::{Context as _, Result, ensure};
use nydus_test_support::needs::skip_optional;
use nydus_tests::node::containerd::custom_binaries;
use nydus_tests::node::machine::Machine;

use super::artifacts::{Format, Release, deliver};
use super::testbed::{APP, COUNT_STARTS, ROOT, Testbed, replace_containerd};

const UNPACKS: &str = "Shoal unpacks ordinary layers while they download";
const FILES: &str = "find /etc/containerd -type f | sort | xargs sha256sum";

/// Pulls through CRI, and returns how many of the new layers Shoal has unpacked.
async fn pull(node: &Machine, tag: u8) -> Result<usize> {
    let count = || {
        node.sh(&format!("find {ROOT}/snapshots -maxdepth 2 -name streamed"))
            .map(|all| all.lines().count())
    };
    let before = count()?;
    node.cri().await?.pull(&format!("{APP}:{tag}")).await?;
    Ok(count()? - before)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: containerd 1.7 or newer in SHOAL_CONTAINERD"]
async fn differ_comes_and_goes_without_failing_a_pull() -> Result<()> {
    if custom_binaries().is_empty() {
        skip_optional("containerd 1.7 or newer in SHOAL_CONTAINERD");
    }
    for containerd in custom_binaries() {
        let Some(testbed) = Testbed::boot(1).await? else {
            return Ok(());
        };
        replace_containerd(&testbed.nodes[0], Some(&containerd))?;
        deliver(Format::Deb, Release::Current, &testbed.nodes)?;
        life(&testbed.nodes[0])
            .await
            .with_context(|| containerd.display().to_string())?;
    }
    Ok(())
}

async fn life(node: &Machine) -> Result<()> {
    let says = |words: &str| {
        let report = node.sh("shoal-node doctor || true")?;
        ensure!(report.contains(words), "{report}");
        Ok(())
    };
    node.sh(COUNT_STARTS)?;
    node.sh("systemctl restart containerd; apt-get install -y ./shoal_*.deb")?;
    let files = node.sh(FILES)?;
    node.sh("shoal-node install")?;
    says(UNPACKS)?;
    ensure!(pull(node, 1).await? == 4);

    // The key takes effect at once, and leaves containerd's files at its next start.
    node.sh("cp /etc/nydus/config.toml config; printf '[snapshot]\\nunpack_while_downloading = false\\n' >>/etc/nydus/config.toml")?;
    node.sh("systemctl restart nydus-snapshotter")?;
    node.until("ctr snapshots --snapshotter nydus prepare connected")?;
    ensure!(pull(node, 2).await? == 0);
    node.sh("systemctl restart containerd; if grep -r shoal-differ /etc/containerd; then false; fi")?;

    // A node that is upgraded from a release without the differ is in this state too.
    node.sh("cp config /etc/nydus/config.toml; systemctl restart nydus-snapshotter")?;
    says("containerd has not been restarted")?;
    node.sh("systemctl restart containerd")?;
    says(UNPACKS)?;
    node.sh("systemctl stop shoal-differ.service")?;
    ensure!(pull(node, 3).await? == 1);

    // Without the package and the snapshotter, as after the fallback at a boot.
    node.sh(
        "systemctl stop shoal-differ.service nydus-snapshotter.socket nydus-snapshotter; mv /usr/bin/shoal-node .",
    )?;
    for is_local in [true, false] {
        node.sh(&format!(
            "ctr -n {is_local} images pull --local={is_local} --snapshotter overlayfs {APP}:4"
        ))?;
    }
    node.sh("mv shoal-node /usr/bin; systemctl start nydus-snapshotter.socket nydus-snapshotter")?;

    node.sh("shoal-node retire --wait; test ! -e /usr/local/libexec/shoal-differ; test ! -e /etc/systemd/system/shoal-differ.socket")?;
    ensure!(node.sh(FILES)? == files);
    node.cri().await?.pull(&format!("{APP}:4")).await
}
