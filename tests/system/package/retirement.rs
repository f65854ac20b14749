//! `shoal-node install` and `retire` under systemd, with failures and kills.

use anyhow::{Context, Result, ensure};
use nydus_tests::node::containerd::custom_binaries;
use nydus_tests::node::machine::{Machine, WAIT_TIMEOUT};

use super::artifacts::{Format, Release, deliver};
use super::lifecycle::{TRACES, ensure_fails, ensure_stopped};
use super::testbed::{APP, App, Testbed, convert, mount_on_host, replace_containerd};

const FILES: &str = "sha256sum /etc/containerd/config.toml /etc/kubelet.yaml";
const STARTS: &str = "systemctl show --value -p InvocationID containerd kubelet nydus-snapshotter";

/// Discards layers, and adds a kubelet that only has a health port. Either unit fails to start while its file matches
/// `/srv/UNIT.rejects`.
const PREPARE: &str = r#"
printf '[plugins.%s]\ndiscard_unpacked_layers = true\n' '"io.containerd.grpc.v1.cri".containerd' '"io.containerd.cri.v1.images"' >>/etc/containerd/config.toml
printf 'kind: KubeletConfiguration\n' >/etc/kubelet.yaml
mkdir -p /etc/systemd/system/containerd.service.d health; touch health/healthz {containerd,kubelet}.rejects
printf '[Service]\nExecStartPre=/bin/sh -c "! grep -f /srv/containerd.rejects /etc/containerd/config.toml"\n' >/etc/systemd/system/containerd.service.d/test.conf
echo 'grep -f /srv/kubelet.rejects $2 || busybox httpd -f -p 127.0.0.1:10248 -h /srv/health; exit 1' >kubelet.sh
printf '[Service]\nExecStart=/srv/kubelet /srv/kubelet.sh --config /etc/kubelet.yaml\n' >/etc/systemd/system/kubelet.service
# `bash --version` passes for a recent kubelet.
cp /bin/bash kubelet
systemctl daemon-reload; systemctl restart containerd kubelet"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: builds a package and boots a machine"]
async fn node_returns_to_its_first_state() -> Result<()> {
    let Some(testbed) = Testbed::boot(1).await? else {
        return Ok(());
    };
    let log = || {
        testbed.nodes[0]
            .sh("journalctl -u shoal-retire -u init.scope -n 25; journalctl -u containerd | grep -A12 panic || true")
    };
    install_and_retire(&testbed)
        .await
        .with_context(|| log().unwrap_or_default())
}

async fn install_and_retire(testbed: &Testbed) -> Result<()> {
    let node = &testbed.nodes[0];
    let plain = format!("{APP}:1");
    replace_containerd(node, custom_binaries().last())?;
    node.sh(PREPARE)?;
    node.cri().await?.pull(&plain).await?;
    let old = node.cri().await?.start("old", &plain, &["/bin/sleep", "86400"]).await?;
    let files = node.sh(FILES)?;
    let traces = node.sh(TRACES)?;
    deliver(Format::Tarball, Release::Current, &testbed.nodes)?;
    node.sh("tar -xzf shoal-*.tar.gz; shoal-*/install.sh install --no-mirror")?;
    ensure_fails(node, "systemctl is-active nydus-p2p", "inactive")?;
    node.sh("rm /etc/nydus/nydus-p2p.disabled; systemctl start nydus-p2p")?;
    convert(node, 2)?;

    let diff = node.sh("shoal-node install --kubelet --dry-run")?;
    ensure!(
        diff.contains("-discard_unpacked_layers = true") && diff.contains("+imageServiceEndpoint"),
        "{diff}"
    );
    node.sh("shoal-node install --no-containerd")?;
    node.sh("echo 'snapshotter = .nydus' >containerd.rejects")?;
    ensure_fails(node, "shoal-node install", "configuration was restored")?;
    ensure!(node.sh(FILES)? == files);
    ensure_runs(node, &plain).await?;

    node.sh(": >containerd.rejects; echo imageService >kubelet.rejects; systemctl stop registry-tls")?;
    kill_at(node, "install", "changed")?;
    ensure_fails(
        node,
        "shoal-node install --kubelet",
        "kubelet's configuration was restored",
    )?;
    node.sh(": >kubelet.rejects; systemctl is-active kubelet")?;
    ensure!(!node.sh("cat /etc/kubelet.yaml")?.contains("imageService"));
    node.sh("shoal-node install --kubelet & shoal-node install --kubelet; wait $!")?;
    node.sh("shoal-node mirror --all; test -e /etc/containerd/certs.d/_default/hosts.toml")?;
    ensure_healthy(node)?;
    ensure_runs(node, &plain).await?;
    let starts = node.sh(STARTS)?;
    node.sh("shoal-node install --kubelet")?;
    ensure!(node.sh(STARTS)? == starts, "a service was restarted without a change");

    node.sh("systemd-run --unit registry-tls docker-registry serve /etc/registry/tls.yml")?;
    node.until("curl -fsS https://registry.example.com/v2/")?;
    let app = App::start(node, 2).await?;
    let cri = node.cri().await?;
    let ended = cri.start("ended", &plain, &["/bin/true"]).await?;
    cri.wait(&ended, WAIT_TIMEOUT).await?;
    // Its sandbox ends too, as in a reboot.
    node.sh("kill -KILL $(pgrep -nx pause)")?;

    node.sh("shoal-node retire; shoal-node install --kubelet; test ! -e /etc/systemd/system/shoal-retire.service")?;
    kill_at(node, "retire", "changed")?;
    let this_run = "_SYSTEMD_INVOCATION_ID=$(systemctl show --value -p InvocationID shoal-retire)";
    node.until(&format!("journalctl {this_run} | grep 'waiting for 2 containers'"))?;
    ensure_fails(node, "shoal-node doctor", "being removed")?;
    let images = node.sh("ctr -n k8s.io images ls -q")?;
    ensure!(!images.contains("nydus"), "{images}");
    node.sh("systemctl is-enabled shoal-retire; systemctl restart shoal-retire")?;
    ensure_runs(node, &plain).await?;
    app.read_cold().await?;
    mount_on_host(node, 2)?;
    app.remove().await?;
    node.until(&format!("journalctl {this_run} | grep 'nydusctl umount /srv/mounted'"))?;
    node.sh("cat /srv/mounted/noise/* >/dev/null; nydusctl umount /srv/mounted")?;

    node.until("test ! -e /usr/local/lib/shoal; ! pgrep shoal-node")?;
    ensure_stopped(node)?;
    node.sh("test ! -e /etc/containerd/certs.d")?;
    let left = node.sh(TRACES)?;
    ensure!(node.sh(FILES)? == files && left == traces, "left behind: {left}");
    let cri = node.cri().await?;
    ensure!(cri.exec(&old, &["/bin/true"], WAIT_TIMEOUT).await?.code == 0);
    cri.remove(ended).await?;
    ensure_runs(node, &plain).await?;

    node.sh("shoal-*/install.sh; shoal-node install")?;
    ensure_healthy(node)?;
    ensure_runs(node, &plain).await
}

async fn ensure_runs(node: &Machine, image: &str) -> Result<()> {
    let ended = node.cri().await?.run("new", image, &["/bin/cat", "/data/text"]).await?;
    ensure!(ended.output.contains("some text"), "{ended:?}");
    Ok(())
}

/// The disk is this machine's, and may be too full for kubelet.
fn ensure_healthy(node: &Machine) -> Result<()> {
    let report = node.sh("shoal-node doctor || true")?;
    ensure!(
        report
            .lines()
            .filter(|line| line.starts_with("ok") && !line.contains("disk"))
            .count()
            == 8,
        "{report}"
    );
    Ok(())
}

/// Kills a run when it prints `word`.
fn kill_at(node: &Machine, command: &str, word: &str) -> Result<()> {
    node.sh(&format!(
        "exec 3< <(exec shoal-node {command}); grep -m1 {word} <&3; kill -KILL $!"
    ))
    .map(drop)
}
