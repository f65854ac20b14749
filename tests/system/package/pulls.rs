//! `shoal-node mirror` and the chart's installer with a real containerd, on a node that has only the mirror.

use anyhow::{Result, ensure};
use nydus_tests::node::containerd::custom_binaries;
use nydus_tests::node::machine::Machine;
use nydus_tests::process::bin;

use super::artifacts::{Format, Release, deliver};
use super::lifecycle::ensure_fails;
use super::testbed::{APP, Testbed, replace_containerd};

const FILES: &str = "find /etc/containerd | sort; find /etc/containerd -type f | sort | xargs sha256sum";
const STARTS: &str = "systemctl show --value -p InvocationID containerd";

/// containerd fails to start while its file matches `/srv/rejects`.
const PREPARE: &str = r#"
mkdir -p /etc/systemd/system/containerd.service.d; touch rejects
printf '[Service]\nExecStartPre=/bin/sh -c "! grep -f /srv/rejects /etc/containerd/config.toml"\n' >/etc/systemd/system/containerd.service.d/test.conf
printf 'keep_free = "0%%"\n[[registry]]\nname = "registry.example.com"\nca_files = ["/etc/registry/ca.pem"]\n' >mirror.toml
systemctl daemon-reload; systemctl restart containerd
systemd-run --unit mirror nydus-p2p --config /srv/mirror.toml"#;

/// From here on containerd trusts the registry only by the certificate in its folder.
const OWN_FOLDER: &str = r#"
mkdir -p /etc/containerd/certs.d/registry.example.com
cp /etc/registry/ca.pem /etc/containerd/certs.d/registry.example.com/ca.crt
head -n -$(wc -l </etc/registry/ca.pem) /etc/ssl/certs/ca-certificates.crt >bundle; cp bundle /etc/ssl/certs/ca-certificates.crt"#;

/// Only the operator's host resolves tags.
const OWN_FILE: &str = r#"
printf 'server = "https://127.0.0.1:1"\n[host]\n[host."https://registry.example.com"]\nca = "ca.crt"' >/etc/containerd/certs.d/registry.example.com/hosts.toml"#;

/// What the chart runs for `snapshotter.enabled=false`.
const INSTALLER: &str = r#"
mkdir /etc/shoal
echo '{"containerd": {"configure": true}, "mirrorDirectory": "/var/lib/shoal-mirror",
  "mirroredPulls": {"registry.example.com": "https://registry.example.com"}}' >/etc/shoal/node.json
systemd-run --unit installer --setenv=PATH=/opt/shoal/bin shoal-node pod installer --node n1 --state present"#;

#[tokio::test(flavor = "multi_thread")]
async fn pulls_use_the_mirror_until_it_stops() -> Result<()> {
    let Some(testbed) = Testbed::boot(1).await? else {
        return Ok(());
    };
    let node = &testbed.nodes[0];
    replace_containerd(node, custom_binaries().last())?;
    for name in ["shoal-node", "nydus-p2p"] {
        std::fs::copy(bin(name)?, node.path("/usr/local/bin").join(name))?;
    }
    node.sh(PREPARE)?;
    node.until("curl -fsS 127.0.0.1:4003/healthy")?;

    let files = node.sh(FILES)?;
    node.sh("systemd-run --unit web python3 -m http.server --bind 127.0.0.1 4101")?;
    node.until("curl -fsS 127.0.0.1:4101")?;
    ensure_fails(
        node,
        "shoal-node mirror --all --address 127.0.0.1:4101",
        "does not answer as the mirror",
    )?;
    ensure!(node.sh(FILES)? == files);
    node.sh("echo config_path >rejects")?;
    ensure_fails(node, "shoal-node mirror --all", "configuration was restored")?;
    ensure!(node.sh(FILES)? == files);
    node.sh(": >rejects; systemctl reset-failed; shoal-node mirror --all")?;
    let starts = node.sh(STARTS)?;
    node.sh("shoal-node mirror --all")?;
    ensure!(node.sh(STARTS)? == starts, "containerd was restarted without a change");
    ensure_mirrored(node, 1).await?;
    node.sh("shoal-node mirror --off; systemctl reset-failed")?;
    ensure!(node.sh(FILES)? == files);

    node.sh(OWN_FOLDER)?;
    let files = node.sh(FILES)?;
    node.sh(INSTALLER)?;
    node.until("test -e /run/shoal/ready")?;
    ensure_mirrored(node, 2).await?;
    node.sh("systemctl stop mirror")?;
    node.cri().await?.pull(&format!("{APP}:3")).await?;
    node.sh("systemctl stop installer; shoal-node pod leave; test ! -e /var/lib/shoal-node")?;
    ensure!(node.sh(FILES)? == files);

    node.sh(OWN_FILE)?;
    let files = node.sh(FILES)?;
    node.sh("systemctl reset-failed; systemd-run --unit second nydus-p2p --config /srv/mirror.toml; shoal-node mirror --all")?;
    node.until("curl -fsS 127.0.0.1:4003/healthy")?;
    ensure_mirrored(node, 4).await?;
    node.sh("systemctl stop second; systemd-run --unit squatter python3 -m http.server --bind 127.0.0.1 4001")?;
    node.until("curl -fsS 127.0.0.1:4001")?;
    ensure_fails(node, "shoal-node mirror --all", "does not answer as the mirror")?;
    let hosts = node.sh("cat /etc/containerd/certs.d/*/hosts.toml")?;
    ensure!(
        !hosts.contains(":4001"),
        "containerd is still sent to the other program: {hosts}"
    );
    node.sh("shoal-node mirror --off")?;
    ensure!(node.sh(FILES)? == files);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: builds a package, and waits for systemd's watchdog"]
async fn systemd_replaces_only_a_hung_mirror() -> Result<()> {
    let Some(testbed) = Testbed::boot(1).await? else {
        return Ok(());
    };
    let node = &testbed.nodes[0];
    deliver(Format::Deb, Release::Current, &testbed.nodes)?;
    node.sh("apt-get install -y ./shoal_*.deb")?;
    node.until("curl -fsS 127.0.0.1:4003/healthy")?;
    let property = |name: &str| node.sh(&format!("systemctl show --value -p {name} nydus-p2p"));
    let pid = property("MainPID")?;
    let fed = property("WatchdogTimestampMonotonic")?;
    node.until(&format!(
        "[ $(systemctl show --value -p WatchdogTimestampMonotonic nydus-p2p) -gt {} ]",
        fed.trim()
    ))?;
    ensure!(property("MainPID")? == pid && property("WatchdogUSec")?.trim() == "35s");

    node.sh(&format!("kill -STOP {pid}"))?;
    node.until("curl -fsS --max-time 1 127.0.0.1:4003/healthy")?;
    ensure!(property("MainPID")? != pid && property("NRestarts")?.trim() == "1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: builds a package, and waits for the files' renewal"]
async fn operators_edits_take_effect_without_a_command() -> Result<()> {
    let Some(testbed) = Testbed::boot(1).await? else {
        return Ok(());
    };
    let node = &testbed.nodes[0];
    replace_containerd(node, custom_binaries().last())?;
    deliver(Format::Deb, Release::Current, &testbed.nodes)?;
    node.sh("apt-get install -y ./shoal_*.deb")?;
    node.sh(r#"printf '[[registry]]\nname = "registry.example.com"\n' >>/etc/nydus/nydus-p2p.toml"#)?;
    node.sh("systemctl restart nydus-p2p; shoal-node mirror --all")?;

    node.sh(OWN_FOLDER)?;
    node.sh("systemctl restart containerd nydus-p2p")?;
    let starts = node.sh(STARTS)?;
    node.until("grep ca.crt /etc/containerd/certs.d/registry.example.com/hosts.toml")?;
    let hex = node.sh("grep -v ^- /etc/registry/ca.pem | base64 -d | od -An -v -tx1 | tr -dc 0-9a-f")?;
    node.until(&format!("grep {hex} /var/lib/nydus-p2p/hosts.json"))?;
    ensure_mirrored(node, 1).await?;
    node.sh("systemctl stop nydus-p2p")?;
    node.cri().await?.pull(&format!("{APP}:2")).await?;
    ensure!(node.sh(STARTS)? == starts, "containerd was restarted");
    Ok(())
}

async fn ensure_mirrored(node: &Machine, tag: u8) -> Result<()> {
    let served = || {
        node.mirror_metrics()
            .map(|metrics| metrics.count("nydus_p2p_served_bytes_total"))
    };
    let before = served()?;
    node.cri().await?.pull(&format!("{APP}:{tag}")).await?;
    ensure!(served()? != before, "containerd pulls past the mirror");
    Ok(())
}
