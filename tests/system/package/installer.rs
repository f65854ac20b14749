//! What `shoal-node install` refuses, and when it restarts containerd.

use anyhow::{Context, Result, ensure};
use nydus_tests::node::containerd::custom_binaries;
use nydus_tests::node::machine::{Machine, WAIT_TIMEOUT};

use super::artifacts::{Format, Release, deliver};
use super::lifecycle::ensure_fails;
use super::testbed::{APP, COUNT_STARTS, SWEEP, Testbed, convert, replace_containerd, take_starts};

const FILES: &str = "sha256sum /etc/containerd/config.toml /etc/nydus/config.toml; ls /var/lib";

const NYDUS3: &str = "/run/nydus-snapshotter/nydus-snapshotter.sock";
const OTHER_ROOT: &str = "/var/lib/containerd/other";
const OTHER_PLUGIN: &str = r#"printf '[proxy_plugins.nydus]\ntype = "snapshot"\naddress = "/run/other.sock"\n'"#;
const OTHER_SNAPSHOTTER: &str = r#"printf '[plugins.%s]\nsnapshotter = "native"\ndiscard_unpacked_layers = true\n' \
  '"io.containerd.grpc.v1.cri".containerd' '"io.containerd.cri.v1.images"'"#;
const OTHER_ENDPOINT: &str = r#"
printf 'kind: KubeletConfiguration\nimageServiceEndpoint: unix:///run/other.sock\n' >/etc/kubelet.yaml
cp /bin/bash kubelet
systemd-run --unit kubelet --service-type exec /srv/kubelet -c 'sleep 1d; :' kubelet --config /etc/kubelet.yaml"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: builds a package and boots a machine"]
async fn restarts_are_few_and_refusals_have_none() -> Result<()> {
    let Some(testbed) = Testbed::boot(1).await? else {
        return Ok(());
    };
    let node = &testbed.nodes[0];
    replace_containerd(node, custom_binaries().last())?;
    deliver(Format::Tarball, Release::Current, &testbed.nodes)?;
    node.sh("tar -xzf shoal-*.tar.gz")?;
    package_refuses_other_nydus(node)?;
    node.sh("shoal-*/install.sh; cp /etc/containerd/config.toml first.toml")?;
    node.sh(COUNT_STARTS)?;
    refuses_other_products(node).await?;
    keeps_images_on_adopted_base(node).await?;
    waits_and_restarts_once(node).await?;
    retries_after_fallback(node).with_context(|| node.sh("journalctl -u shoal-fallback").unwrap_or_default())?;
    let said = node.sh(": >starts; shoal-node retire --wait; cmp first.toml /etc/containerd/config.toml")?;
    ensure!(take_starts(node)? == 1, "{said}");
    let said = node.sh("shoal-*/install.sh; shoal-node install")?;
    ensure!(take_starts(node)? == 1, "{said}");
    follows_other_versions(node).await?;
    follows_a_moved_containerd(node)
}

/// Goes from the last of `SHOAL_CONTAINERD` down to the first, and up again.
async fn follows_other_versions(node: &Machine) -> Result<()> {
    convert(node, 3)?;
    node.sh("mkdir -p /opt/containerd/image-verifier/bin; ln -s /bin/true /opt/containerd/image-verifier/bin/")?;
    let image = format!("{APP}:3-nydus");
    let all = custom_binaries();
    for containerd in all.iter().rev().skip(1).chain(all.last()) {
        replace_containerd(node, Some(containerd))?;
        node.sh("systemctl restart containerd")?;
        let cri = node.cri().await?;
        cri.pull(&image)
            .await
            .with_context(|| containerd.display().to_string())?;
        cri.remove_image(&image).await?;
        let report = node.sh(&format!("{SWEEP}; shoal-node doctor || true"))?;
        ensure!(
            report.contains("ok       containerd") && !report.contains("are idle"),
            "{containerd:?}: {report}"
        );
    }
    Ok(())
}

fn follows_a_moved_containerd(node: &Machine) -> Result<()> {
    node.sh("mkdir v1; mv /usr/bin/containerd v1/; ln -s /srv/v1/containerd /usr/bin/; systemctl restart containerd; shoal-node install")?;
    node.sh("mv v1 v2; ln -sf /srv/v2/containerd /usr/bin/")?;
    configure(node, ":")?;
    node.sh("grep proxy_plugins.nydus /etc/containerd/config.toml")
        .map(drop)
}

/// Restarts containerd with its first file and the output of `more`.
fn configure(node: &Machine, more: &str) -> Result<()> {
    node.sh(&format!(
        "{{ cat first.toml; {more}; }} >/etc/containerd/config.toml; systemctl restart containerd; : >starts"
    ))
    .map(drop)
}

fn ensure_refused(node: &Machine, flags: &str, message: &str) -> Result<()> {
    let files = node.sh(FILES)?;
    ensure_fails(node, &format!("shoal-node install {flags}"), message)?;
    ensure!(take_starts(node)? == 0 && node.sh(FILES)? == files, "{message}");
    Ok(())
}

fn package_refuses_other_nydus(node: &Machine) -> Result<()> {
    node.sh(
        "systemd-run --unit other --socket-property ListenStream=/run/containerd-nydus/containerd-nydus-grpc.sock true",
    )?;
    ensure_fails(node, "shoal-*/install.sh", "another nydus snapshotter is running")?;
    node.sh("systemctl stop other.socket; echo other >/usr/local/bin/nydusd")?;
    ensure_fails(node, "shoal-*/install.sh", "nydusd is of another installation")?;
    node.sh("grep -x other /usr/local/bin/nydusd; rm /usr/local/bin/nydusd; test ! -e /etc/nydus")
        .map(drop)
}

async fn refuses_other_products(node: &Machine) -> Result<()> {
    node.sh(OTHER_ENDPOINT)?;
    ensure_refused(node, "--kubelet", "snapshotter.kubeletEndpoint=false")?;
    node.sh("systemctl stop kubelet")?;

    configure(node, OTHER_PLUGIN)?;
    ensure_refused(node, "", "another product's, at /run/other.sock")?;
    ensure_fails(node, "shoal-node retire", "would lose its snapshots")?;

    configure(node, OTHER_SNAPSHOTTER)?;
    let image = format!("{APP}:2");
    node.cri().await?.pull(&image).await?;
    node.sh(SWEEP)?;
    ensure_refused(node, "", "snapshotter.enabled=false")?;
    ensure_refused(node, "--take-over", "ctr -n k8s.io content fetch IMAGE")?;
    node.sh(&format!(
        "ctr -n k8s.io content fetch {image}; {SWEEP}; shoal-node install --take-over"
    ))?;
    ensure!(node.cri().await?.run("taken", &image, &["/bin/true"]).await?.code == 0);
    node.sh("shoal-node retire --wait; grep native /etc/containerd/config.toml")
        .map(drop)
}

/// A second snapshotter of this build stands in for that of Nydus 3, at its socket.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: builds a package and boots a machine"]
async fn node_is_taken_over_from_nydus3() -> Result<()> {
    let Some(testbed) = Testbed::boot(1).await? else {
        return Ok(());
    };
    let node = &testbed.nodes[0];
    replace_containerd(node, custom_binaries().last())?;
    deliver(Format::Tarball, Release::Current, &testbed.nodes)?;
    node.sh("tar -xzf shoal-*.tar.gz; shoal-*/install.sh; cp /etc/containerd/config.toml first.toml")?;
    node.sh(COUNT_STARTS)?;
    node.sh("mkdir -p /run/nydus-snapshotter; printf 'version = 1\\n[system]\\nenable = false\\n' >other.toml")?;
    node.sh(&format!(
        "systemd-run --unit other containerd-nydus-grpc --config /srv/other.toml \
         --root {OTHER_ROOT} --address {NYDUS3} --nydusd-config /etc/nydus/config.json"
    ))?;
    node.until(&format!("test -S {NYDUS3}"))?;
    let cri = OTHER_SNAPSHOTTER.replace("native", "nydus");
    let cri = cri.replace("discard_unpacked_layers = true", "disable_snapshot_annotations = false");
    configure(
        node,
        &format!("{}; {cri}", OTHER_PLUGIN.replace("/run/other.sock", NYDUS3)),
    )?;
    convert(node, 1)?;
    let image = format!("{APP}:1-nydus");
    let cri = node.cri().await?;
    cri.pull(&image).await?;
    let container = cri.start("old", &image, &["/bin/sleep", "1000"]).await?;

    ensure_refused(node, "", "is that of Nydus 3")?;
    ensure_refused(node, "--take-over", "Nydus 3 has the files of")?;
    cri.remove(container).await?;
    cri.remove_pods().await?;
    node.sh(&format!(
        "shoal-node install --take-over --dry-run | grep 'would remove .*{image}'"
    ))?;
    ensure!(cri.has_image(&image).await?);

    node.sh("shoal-node install --take-over; systemctl stop other")?;
    let cri = node.cri().await?;
    ensure!(!cri.has_image(&image).await?);
    cri.pull(&image).await?;
    ensure!(cri.run("new", &image, &["/bin/true"]).await?.code == 0);
    Ok(())
}

/// The base of these images exists only in overlayfs, and its own image is gone.
async fn keeps_images_on_adopted_base(node: &Machine) -> Result<()> {
    let wipe = "systemctl stop containerd; rm -r /var/lib/containerd/*; shoal-*/install.sh";
    node.sh(wipe)?;
    configure(node, &OTHER_SNAPSHOTTER.replace("native", "overlayfs"))?;
    let [base, first, second] = [1, 2, 3].map(|tag| format!("{APP}:{tag}"));
    node.cri().await?.pull(&base).await?;
    node.sh(&format!("{SWEEP}; shoal-node install"))?;
    let cri = node.cri().await?;
    cri.pull(&first).await?;
    cri.pull(&second).await?;
    cri.remove_image(&base).await?;
    for (step, image) in [
        ("shoal-node retire --wait", &first),
        ("shoal-*/install.sh; shoal-node install", &second),
    ] {
        node.sh(&format!("{SWEEP}; {step}; {SWEEP}"))?;
        let cri = node.cri().await?;
        ensure!(cri.run("kept", image, &["/bin/true"]).await.context(step)?.code == 0);
        cri.remove_image(image).await?;
    }
    node.sh(&format!("shoal-node retire --wait; {wipe}")).map(drop)
}

async fn waits_and_restarts_once(node: &Machine) -> Result<()> {
    configure(node, ":")?;
    let image = format!("{APP}:1");
    let cri = node.cri().await?;
    cri.pull(&image).await?;
    let starting = cri.create("starting", &image, &["/bin/sleep", "86400"]).await?;
    node.sh("shoal-node mirror --all --no-containerd")?;
    ensure_fails(node, "shoal-node doctor", "pulls past the mirror")?;
    node.sh("systemctl kill --signal STOP registry-tls")?;
    let (puller, pulled) = (cri.clone(), format!("{APP}:2"));
    let pull = tokio::spawn(async move { puller.pull(&pulled).await });
    node.until("ctr -n k8s.io leases ls | grep gc.expire")?;
    node.sh("systemd-run --unit install shoal-node install")?;
    node.until("journalctl -u install | grep 'for images that are being pulled'")?;
    node.sh("systemctl kill --signal CONT registry-tls")?;
    pull.await??;
    node.until("journalctl -u install | grep 'for containers that are starting'")?;
    ensure!(take_starts(node)? == 0, "the restart has not waited");
    cri.launch(&starting).await?;
    node.until("journalctl -u install | grep 'containerd is configured'")?;
    let said = node.sh("shoal-node mirror --all")?;
    ensure!(take_starts(node)? == 1, "{said}");
    let cri = node.cri().await?;
    ensure!(cri.exec(&starting, &["/bin/true"], WAIT_TIMEOUT).await?.code == 0);
    cri.remove(starting).await
}

fn retries_after_fallback(node: &Machine) -> Result<()> {
    node.sh(
        "cp /etc/nydus/config.toml good.toml; echo broken >>/etc/nydus/config.toml
        systemctl stop nydus-snapshotter.{socket,service}; systemctl restart containerd",
    )?;
    // The snapshotter answers again, but the installation cannot read its file yet.
    node.sh(
        "flock /run sh -ec 'cp good.toml /etc/nydus/config.toml; systemctl reset-failed; systemctl restart nydus-snapshotter
        echo broken >>/etc/nydus/config.toml'",
    )?;
    node.until("journalctl -u shoal-fallback | grep 'trying again in 20s'")?;
    node.sh("cp good.toml /etc/nydus/config.toml")?;
    node.until("journalctl -u shoal-fallback | grep 'containerd is configured'")
        .map(drop)
}
