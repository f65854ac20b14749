//! No installation, upgrade or removal reloads systemd beside a container that would lose its GPUs.

use anyhow::{Result, ensure};
use nydus_tests::node::machine::Machine;

use super::artifacts::{Format, Release, deliver};
use super::lifecycle::{TRACES, ensure_stopped};
use super::testbed::{App, Testbed, convert};

const LAST_RELOAD: &str = "systemctl show --value -p UnitsLoadTimestampMonotonic";
/// It has no configuration file, and so gets its image endpoint as a flag.
const KUBELET: &str = r"
mkdir health; touch health/healthz; cp /bin/bash kubelet
echo 'busybox httpd -f -p 127.0.0.1:10248 -h /srv/health; exit 1' >kubelet.sh
printf '[Unit]\nStartLimitIntervalSec=0\n[Service]\nExecStart=/srv/kubelet /srv/kubelet.sh --kubeconfig /none\n' >/etc/systemd/system/kubelet.service
systemctl daemon-reload; systemctl start kubelet";
const HAS_FLAG: &str = "grep -a image-service-endpoint /proc/$(systemctl show --value -p MainPID kubelet)/cmdline";

/// Starts a process in `NAME.scope` that has a GPU's device, and may use the device `allowed`.
fn start_container(node: &Machine, name: &str, allowed: &str) -> Result<()> {
    node.sh(&format!(
        "systemd-run --unit start-{name} systemd-run --scope --unit {name} -p DevicePolicy=strict \
           -p 'DeviceAllow=char-* m' -p 'DeviceAllow={allowed} rw' unshare --mount sh -ec \
           'mount -t tmpfs dev /dev; mknod /dev/nvidia0 c 195 0; touch /run/{name}; exec sleep 1d'"
    ))?;
    node.until(&format!("rm /run/{name}")).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: builds packages and boots a machine"]
async fn packages_come_and_go_without_a_reload() -> Result<()> {
    let Some(testbed) = Testbed::boot(1).await? else {
        return Ok(());
    };
    let node = &testbed.nodes[0];
    start_container(node, "hooked", "/dev/null")?;
    let traces = node.sh(TRACES)?;
    for (format, prefix, install, remove) in [
        (Format::Deb, "/usr", "dpkg -i shoal_*.deb", "dpkg -r shoal"),
        (
            Format::Tarball,
            "/usr/local",
            "tar -xzf shoal-*.tar.gz; shoal-*/install.sh",
            "shoal-*/install.sh remove",
        ),
    ] {
        deliver(format, Release::Current, &testbed.nodes)?;
        let reloaded = node.sh(LAST_RELOAD)?;
        let step = |script: &str| {
            let said = node.sh(script)?;
            ensure!(node.sh(LAST_RELOAD)? == reloaded, "`{script}` has reloaded: {said}");
            Ok(said)
        };
        ensure!(step(install)?.contains("systemd is not reloaded"));
        step(remove)?;
        step(install)?;
        step("systemctl --no-reload disable nydus-snapshotter; shoal-node install")?;
        step(&format!(
            "echo '# Earlier.' >>{prefix}/lib/systemd/system/nydus-p2p.service; {install}"
        ))?;
        convert(node, 1)?;
        let app = App::start(node, 1).await?;
        app.read_cold().await?;
        step("shoal-node retire; shoal-node retire --cancel")?;
        app.remove().await?;
        step("shoal-node retire --wait")?;
        node.until("! systemctl is-active shoal-retire")?;
        step("systemctl restart containerd")?;
        ensure_stopped(node)?;
        let left = node.sh(TRACES)?;
        ensure!(left == traces, "left behind: {left}");
        node.sh("systemctl daemon-reload")?;
    }

    // With NVIDIA's runtime, a container may get a GPU at any moment.
    node.sh("systemctl stop hooked.scope; shoal-*/install.sh; shoal-node check-reload")?;
    node.sh(
        r#"printf '%s\n' '[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.nvidia.options]' \
                 'BinaryName = "/opt/nvidia-container-runtime"' 'SystemdCgroup = true' >>/etc/containerd/config.toml"#,
    )?;
    let reloaded = node.sh(LAST_RELOAD)?;
    node.sh("shoal-*/install.sh remove; shoal-*/install.sh")?;
    ensure!(node.sh(LAST_RELOAD)? == reloaded);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: builds a package and boots a machine"]
async fn flag_of_kubelet_waits_for_containers_or_the_operator() -> Result<()> {
    let Some(testbed) = Testbed::boot(1).await? else {
        return Ok(());
    };
    let node = &testbed.nodes[0];
    deliver(Format::Tarball, Release::Current, &testbed.nodes)?;
    node.sh(KUBELET)?;
    node.sh("tar -xzf shoal-*.tar.gz; shoal-*/install.sh")?;
    // systemd knows this one's GPU, as with CDI.
    start_container(node, "declared", "/dev/char/195:0")?;

    for (verb, flag, release, end) in [
        (
            "install",
            "--kubelet",
            "systemctl stop install-gpu.scope",
            "containerd is configured",
        ),
        ("retire", "--wait", "touch /run/shoal-allow-reload", "Shoal is removed"),
    ] {
        start_container(node, &format!("{verb}-gpu"), "/dev/null")?;
        let state = format!("{LAST_RELOAD}; cat /etc/containerd/config.toml; {HAS_FLAG} || true");
        let before = node.sh(&state)?;
        node.sh(&format!("systemd-run --unit {verb} shoal-node {verb} {flag}"))?;
        node.until(&format!(
            "journalctl -u {verb} | grep 'waiting: .* in {verb}-gpu.scope. Stop'"
        ))?;
        ensure!(node.sh(&state)? == before, "{verb} has not waited");
        node.sh(release)?;
        node.until(&format!("journalctl -u {verb} | grep '{end}'"))?;
        ensure!(node.sh(HAS_FLAG).is_ok() == (verb == "install"));
    }
    Ok(())
}
