//! `shoal-node doctor` on a node that is broken in one way at a time.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use nydus_tests::image::{self, estargz, smoke};
use nydus_tests::needs::{CONTAINERD, met};
use nydus_tests::node::{Node, Setup};
use nydus_tests::process::{Process, READY_TIMEOUT, bin, nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::registry::basic_auth::BasicAuthProxy;
use nydus_tests::scratch::Scratch;
use serde_json::json;

/// Returns the report, and checks that the exit status agrees with it.
fn doctor(node: &Node, image: Option<&str>) -> Result<String> {
    let mut command = Command::new(bin("shoal-node")?);
    command.current_dir(&node.dir).env("DOCKER_CONFIG", node.dir.join("docker")).arg("doctor").args(image);
    command.args(["--containerd", "ctd/c.sock", "--config", "snapshotter.toml", "--mirror-config", "p2p.toml"]);
    let output = command.output()?;
    let report = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.success() != report.contains("PROBLEM"), "{report}");
    Ok(report)
}

/// Checks for a problem of `part`, followed by its fix.
fn ensure_found(report: &str, part: &str, problem: &str, fix: &str) -> Result<()> {
    let lines: Vec<&str> = report.lines().collect();
    let fits = |pair: &[&str]| {
        pair[0].starts_with(&format!("PROBLEM  {part}")) && pair[0].contains(problem) && pair[1].contains(fix)
    };
    ensure!(lines.windows(2).any(fits), "no {part} problem {problem:?} with the fix {fix:?}:\n{report}");
    Ok(())
}

/// Returns the report with some replacements in the node's files. An empty pattern appends.
fn broken(node: &Node, edits: &[(&str, &str, &str)]) -> Result<String> {
    let mut originals = Vec::new();
    for (name, old, new) in edits {
        let (path, text) = (node.dir.join(name), fs::read_to_string(node.dir.join(name))?);
        ensure!(text.contains(old), "{name} has no {old:?}");
        fs::write(&path, if old.is_empty() { format!("{text}\n{new}") } else { text.replacen(old, new, 1) })?;
        originals.push((path, text));
    }
    let report = doctor(node, None);
    originals.into_iter().rev().try_for_each(|(path, text)| fs::write(path, text))?;
    report
}

/// One test, because every doctor on this machine would see its kubelet.
#[tokio::test(flavor = "multi_thread")]
async fn each_problem_has_its_fix() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let scratch = Scratch::new("doctor")?;
    let registry = Registry::start(&scratch.dir("registry")?)?;
    let mut node = Node::start(&scratch.dir("n")?, &Setup::new(&registry.host, "unused"))?;
    node.cri().await?;
    fs::write(scratch.dir("n/docker")?.join("config.json"), "{}")?;
    let report = doctor(&node, None)?;
    ensure!(report.lines().filter(|line| line.starts_with("ok")).count() == 9, "{report}");

    images(&node, &registry, &scratch).await?;
    files(&node, &scratch)?;
    kubelet(&node)?;
    layers(&mut node, &registry).await?;

    node.mirror.crash()?;
    node.snapshotter.crash()?;
    let report = doctor(&node, None)?;
    ensure_found(&report, "mirror", "bypasses", "systemctl restart nydus-p2p")?;
    ensure_found(&report, "snapshotter", "does not answer", "systemctl restart nydus-snapshotter")?;
    node.containerd.process.crash()?;
    ensure_found(&doctor(&node, None)?, "containerd", "c.sock", "systemctl start containerd")
}

async fn images(node: &Node, registry: &Registry, scratch: &Scratch) -> Result<()> {
    let (client, tars) = (image::client(&registry.host)?, smoke::tars()?);
    let plain = [smoke::noise("small", b"data", 4)?];
    image::push(&client, "app", "plain", &plain, json!({})).await?;
    image::push(&client, "app", "estargz", &[estargz::layer(&tars[tars.len() - 1], 1 << 20)?], json!({})).await?;
    let name = |tag: &str| format!("{}/app:{tag}", registry.host);
    run(&mut nydusify("convert", &name("plain"), &name("nydus"), &scratch.path().join("work"))?)?;
    run(nydusify("convert", &name("plain"), &name("both"), &scratch.path().join("work"))?.arg("--merge-platform"))?;
    for (tag, format) in [("nydus", "(Nydus)\n"), ("estargz", "(eStargz)\n")] {
        let report = doctor(node, Some(&name(tag)))?;
        ensure!(report.contains(&format!("loads lazily {format}")), "{report}");
    }
    let (open, private) = (
        BasicAuthProxy::start(&registry.host, None).await?,
        BasicAuthProxy::start(&registry.host, Some("secret")).await?,
    );
    let report = doctor(node, Some(&format!("{}/app:nydus", open.host)))?;
    ensure!(report.contains("loads lazily") && report.contains("not through the mirror"), "{report}");
    for (image, problem, fix) in [
        (name("plain"), "neither a Nydus nor", "nydusify convert"),
        (name("both"), "takes the original", "--merge-platform"),
        (name("absent"), "404", "the tag"),
        (format!("{}/app:nydus", private.host), "401", "docker login"),
        ("Not An Image".to_owned(), "does not name", "name an image"),
    ] {
        ensure_found(&doctor(node, Some(&image))?, "image", problem, fix)?;
    }
    Ok(())
}

fn files(node: &Node, scratch: &Scratch) -> Result<()> {
    let (containerd, snapshotter, template) = ("ctd/config.toml", "snapshotter.toml", "nydusd-config.json");
    let providers = "[remote.auth]\nenable_kubelet_credential_providers = true\ncredential_provider_config = \"absent\"\n\
                     credential_provider_bin_dir = \"absent\"";
    let disk = nydus_test_support::disk::Disk::mount(&scratch.dir("full")?, 16)?;
    let full = format!("data_dir = {:?}\n#", disk.fill()?);
    let report = broken(
        node,
        &[
            (containerd, "disable_snapshot_annotations = false", "disable_snapshot_annotations = true"),
            (snapshotter, "version = 1", "version = 1\ncleanup_on_close = true"),
            (snapshotter, "nydusd_path = \"", "nydusd_path = \"/absent"),
            (snapshotter, "", providers),
            (template, "\"scheme\"", "\"auth\":\"YTpi\",\"scheme\""),
            ("docker/config.json", "}", ""),
            ("p2p.toml", "data_dir", &full),
            ("p2p.toml", "", "[swarm]"),
        ],
    )?;
    for (part, problem, fix) in [
        ("containerd", "disable_snapshot_annotations = false", "shoal-node install"),
        ("snapshotter", "takes the files", "cleanup_on_close = false"),
        ("nydusd", "program is missing", "nydusd_path"),
        ("credentials", "every registry", "`host`"),
        ("credentials", "every user", "chmod 600"),
        ("credentials", "absent", "credential_provider_config"),
        ("credentials", "config.json", "docker login"),
        ("disk", "pulls and starts fail", "cache prune"),
        ("cluster", "no cluster", "restart"),
    ] {
        ensure_found(&report, part, problem, fix)?;
    }
    let report = broken(node, &[(containerd, "", "["), (template, "\"http\"", "\"ftp\""), ("p2p.toml", "", "[")])?;
    ensure_found(&report, "containerd", "rejects", "correct")?;
    ensure_found(&report, "nydusd", "ftp", template)?;
    ensure_found(&report, "mirror", "invalid", "p2p.toml")?;
    ensure_found(&broken(node, &[(snapshotter, "version = 1", "")])?, "snapshotter", "version = 1", snapshotter)
}

fn kubelet(node: &Node) -> Result<()> {
    fs::write(node.dir.join("kubelet.yaml"), "kind: KubeletConfiguration\n")?;
    // A process takes its name from the link.
    std::os::unix::fs::symlink("/bin/sh", node.dir.join("kubelet"))?;
    let mut command = Command::new(node.dir.join("kubelet"));
    command.current_dir(&node.dir).args(["-c", "while sleep 1; do :; done", "--config=kubelet.yaml"]);
    let mut kubelet = Process::start("kubelet", command, &node.dir.join("kubelet.log"))?;
    let endpoint = format!("imageServiceEndpoint: unix://{}/snap.sock", node.dir.display());
    let (endpoint, keychain) =
        (("kubelet.yaml", "", &*endpoint), ("snapshotter.toml", "", "[remote.auth]\nenable_cri_keychain = true"));
    for (edits, problem) in [
        (&[endpoint][..], "service is off"),
        (&[keychain], "no pull secrets"),
        (&[endpoint, keychain], "does not work"),
    ] {
        ensure_found(&broken(node, edits)?, "kubelet", problem, "install --kubelet")?;
    }
    Ok(kubelet.crash()?)
}

async fn layers(node: &mut Node, registry: &Registry) -> Result<()> {
    let ctr = |node: &Node, words: &str| run(node.containerd.ctr().args(["-n", "k8s.io"]).args(words.split(' ')));
    let layer = smoke::noise("discarded", b"data", 4)?;
    let digest = nydus_rafs::Algorithm::Sha256.digest(&layer.gzip);
    image::push(&image::client(&registry.host)?, "app", "old", &[layer], json!({})).await?;
    ctr(node, &format!("images pull --plain-http --snapshotter overlayfs {}/app:old", registry.host))?;
    ctr(node, &format!("content rm sha256:{digest}"))?;
    ensure_found(&doctor(node, None)?, "containerd", "pods cannot start from", "shoal-node adopt")?;
    run(Command::new(bin("shoal-node")?).arg("adopt").arg("--containerd").arg(&node.containerd.socket))?;
    ensure!(!doctor(node, None)?.contains("PROBLEM"));

    let overlayfs = node.dir.join("ctd/root/io.containerd.snapshotter.v1.overlayfs/snapshots");
    fs::rename(&overlayfs, overlayfs.with_extension("moved"))?;
    ensure_found(&doctor(node, None)?, "containerd", "is gone", "root has moved")?;
    fs::rename(overlayfs.with_extension("moved"), &overlayfs)?;

    node.snapshotter.crash()?;
    fs::remove_file(node.dir.join("snap/metadata.redb"))?;
    node.restart_snapshotter()?;
    // containerd starts with overlayfs, and its file changes afterwards.
    let (path, text) = (node.dir.join("ctd/config.toml"), fs::read_to_string(node.dir.join("ctd/config.toml"))?);
    fs::write(&path, text.replacen("\"nydus\"", "\"overlayfs\"", 1))?;
    node.containerd.process.stop(READY_TIMEOUT)?;
    node.containerd.restart()?;
    node.cri().await?;
    fs::write(&path, text)?;
    let report = doctor(node, None)?;
    ensure_found(&report, "containerd", "has not loaded", "shoal-node install")?;
    ensure_found(&report, "containerd", "snapshots are gone", "shoal-node adopt")
}
