//! `shoal-node doctor` on a node that is broken in one way at a time.

use std::fmt::Debug;
use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use axum::http::StatusCode;
use nydus_test_support::registry::{MockRegistry, descriptor};
use nydus_test_support::wait;
use nydus_tests::image::{self, estargz, rawtar, smoke};
use nydus_tests::needs::{CONTAINERD, Need, met};
use nydus_tests::node::{Node, Setup};
use nydus_tests::process::{Process, bin, nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::registry::basic_auth::{BasicAuthProxy, Fault};
use nydus_tests::scratch::Scratch;
use serde_json::json;
use tokio::net::{TcpListener, UnixListener};

const KEYCHAIN: (&str, &str, &str) = ("snapshotter.toml", "", "[remote.auth]\nenable_cri_keychain = true");

pub(crate) fn doctor(node: &Node, image: Option<&str>) -> Result<String> {
    report(Command::new(bin("shoal-node")?), node, image)
}

/// Returns the report, and checks that the exit status agrees with it.
fn report(mut command: Command, node: &Node, image: Option<&str>) -> Result<String> {
    command
        .current_dir(&node.dir)
        .env("DOCKER_CONFIG", node.dir.join("docker"))
        .arg("doctor")
        .args(image);
    command.args([
        "--containerd",
        "ctd/c.sock",
        "--config",
        "snapshotter.toml",
        "--mirror-config",
        "p2p.toml",
    ]);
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
    ensure!(
        lines.windows(2).any(fits),
        "no {part} problem {problem:?} with the fix {fix:?}:\n{report}"
    );
    Ok(())
}

/// Returns the report with some replacements in the node's files. An empty pattern appends.
fn broken(node: &Node, edits: &[(&str, &str, &str)]) -> Result<String> {
    broken_for(node, None, edits)
}

fn broken_for(node: &Node, image: Option<&str>, edits: &[(&str, &str, &str)]) -> Result<String> {
    let mut originals = Vec::new();
    for (name, old, new) in edits {
        let path = node.dir.join(name);
        let text = fs::read_to_string(node.dir.join(name))?;
        ensure!(text.contains(old), "{name} has no {old:?}");
        fs::write(
            &path,
            if old.is_empty() {
                format!("{text}\n{new}")
            } else {
                text.replacen(old, new, 1)
            },
        )?;
        originals.push((path, text));
    }
    let report = doctor(node, image);
    originals
        .into_iter()
        .rev()
        .try_for_each(|(path, text)| fs::write(path, text))?;
    report
}

/// Answers every request alike, until the runtime ends.
fn answer(listener: impl axum::serve::Listener<Addr: Debug>, status: StatusCode, body: String) {
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(async move || (status, body))).into_future());
}

/// Returns the address of a new server with one answer.
async fn server(status: StatusCode, body: String) -> Result<String> {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
    let address = listener.local_addr()?.to_string();
    answer(listener, status, body);
    Ok(address)
}

/// One test, because every doctor on this machine would see its kubelet.
#[tokio::test(flavor = "multi_thread")]
async fn each_problem_has_its_fix() -> Result<()> {
    if !met(CONTAINERD) || !met(&[Need::Program("systemctl")]) {
        return Ok(());
    }
    let scratch = Scratch::new("doctor")?;
    let registry = Registry::start(&scratch.dir("registry")?)?;
    let mut node = Node::start(&scratch.dir("n")?, &Setup::new(&registry.host, "unused"))?;
    node.cri().await?;
    fs::write(scratch.dir("n/docker")?.join("config.json"), "{}")?;
    let report = doctor(&node, None)?;
    ensure!(
        report.lines().filter(|line| line.starts_with("ok")).count() == 10,
        "{report}"
    );

    images(&node, &registry, &scratch).await?;
    manifests(&node).await?;
    files(&node, &scratch)?;
    answers(&node).await?;
    host(&node)?;
    kubelet(&node)?;
    layers(&mut node, &registry).await?;
    containerd(&mut node)?;

    node.mirror.crash()?;
    node.snapshotter.crash()?;
    let report = doctor(&node, None)?;
    ensure_found(&report, "mirror", "bypasses", "systemctl restart nydus-p2p")?;
    ensure_found(
        &report,
        "snapshotter",
        "does not answer",
        "systemctl restart nydus-snapshotter",
    )?;
    node.containerd.process.crash()?;
    ensure_found(
        &doctor(&node, None)?,
        "containerd",
        "c.sock",
        "systemctl start containerd",
    )
}

async fn images(node: &Node, registry: &Registry, scratch: &Scratch) -> Result<()> {
    let client = image::client(&registry.host)?;
    let tars = smoke::tars()?;
    let plain = [smoke::noise("small", b"data", 4)?];
    image::push(&client, "app", "plain", &plain, json!({})).await?;
    image::push(
        &client,
        "app",
        "estargz",
        &[estargz::layer(&tars[tars.len() - 1], 1 << 20)?],
        json!({}),
    )
    .await?;
    // No RAFS image has chunks of this size, so the snapshotter unpacks the layer.
    let uneven = estargz::layer(&rawtar::tar(&[rawtar::file("large", vec![1; 2_000_000])]), 1_000_000)?;
    let good = estargz::layer(&tars[tars.len() - 1], 1 << 20)?;
    image::push(&client, "app", "uneven", std::slice::from_ref(&uneven), json!({})).await?;
    image::push(&client, "app", "partly", &[good, uneven], json!({})).await?;
    let name = |tag: &str| format!("{}/app:{tag}", registry.host);
    run(&mut nydusify(
        "convert",
        &name("plain"),
        &name("nydus"),
        &scratch.path().join("work"),
    )?)?;
    run(nydusify("convert", &name("plain"), &name("both"), &scratch.path().join("work"))?.arg("--merge-platform"))?;
    for (tag, format) in [
        ("nydus", "(Nydus)\n"),
        ("estargz", "(eStargz)\n"),
        ("partly", "(its lower layers, eStargz)\n"),
    ] {
        let report = doctor(node, Some(&name(tag)))?;
        ensure!(report.contains(&format!("loads lazily {format}")), "{report}");
    }
    let open = BasicAuthProxy::start(&registry.host, None).await?;
    let private = BasicAuthProxy::start(&registry.host, Some("secret")).await?;
    let report = doctor(node, Some(&format!("{}/app:nydus", open.host)))?;
    ensure!(
        report.contains("loads lazily") && report.contains("not through the mirror"),
        "{report}"
    );
    ensure!(!report.contains("Bad Gateway"), "{report}");
    let report = doctor(node, Some(&name("plain")))?;
    ensure!(
        report.contains("neither a Nydus nor") && report.contains("nydusify convert"),
        "{report}"
    );
    ensure!(!report.contains("PROBLEM"), "{report}");
    for (image, problem, fix) in [
        (name("both"), "takes the original", "--merge-platform"),
        (name("uneven"), "1000000 bytes", "nydusify convert"),
        (name("absent"), "404", "the tag"),
        (format!("{}/app:nydus", private.host), "401", "docker login"),
        (
            format!("{}/app:1", server(StatusCode::GONE, String::new()).await?),
            "410",
            "check the registry",
        ),
        ("Not An Image".to_owned(), "does not name", "name an image"),
    ] {
        ensure_found(&doctor(node, Some(&image))?, "image", problem, fix)?;
    }
    let snapshotter = "snapshotter.toml";
    let template = "nydusd-config.json";
    let estargz = name("estargz");
    let behind = |proxy: &BasicAuthProxy| format!("{}/app:nydus", proxy.host);
    let only_tls = (template, r#""http","skip_verify":true"#, r#""https""#);
    let absent = format!("127.0.0.1:{}/app:nydus", nydus_tests::process::free_port()?);
    for (image, edit, problem, fix) in [
        (
            &estargz,
            (snapshotter, "enable_stargz = true", ""),
            "turned off",
            "enable_stargz = true",
        ),
        (
            &estargz,
            (snapshotter, "[daemon]", "[daemon]\nnydusimage_path = '/absent'"),
            "is missing",
            "nydusimage_path",
        ),
        (
            &estargz,
            (template, "\"scheme\"", "\"ca_cert_files\":[\"p2p.toml\"],\"scheme\""),
            "p2p.toml",
            "correct",
        ),
        (&absent, only_tls, "cannot read", "ca_cert_files or scheme"),
        (&behind(&private), KEYCHAIN, "401", "start a pod of it"),
    ] {
        ensure_found(&broken_for(node, Some(image), &[edit])?, "image", problem, fix)?;
    }
    run(node
        .containerd
        .ctr()
        .args(["content", "fetch", "--plain-http", &estargz]))?;
    let report = doctor(node, Some(&estargz))?;
    ensure!(report.contains("is unpacked: its layers are in"), "{report}");
    open.fail(Some(Fault::Status(403)));
    ensure_found(
        &doctor(node, Some(&behind(&open)))?,
        "image",
        "read errors",
        "docker login",
    )
}

/// Images that a converter does not make.
async fn manifests(node: &Node) -> Result<()> {
    let registry = MockRegistry::start();
    let plain = descriptor("application/vnd.oci.image.layer.v1.tar+gzip", b"absent");
    let mut estargz = plain.clone();
    estargz["annotations"] = json!({"containerd.io/snapshot/stargz/toc.digest": plain["digest"]});
    let foreign = json!({"digest": plain["digest"], "platform": {"os": "windows", "architecture": "amd64"}});
    for (document, problem, fix) in [
        (
            json!({"manifests": [foreign]}),
            "has no image for linux/",
            "this platform",
        ),
        (
            json!({"config": {}, "layers": [plain, estargz]}),
            "lowest layer",
            "nydusify convert",
        ),
        (
            json!({"config": {}, "layers": [estargz]}),
            "read errors",
            "copy the image again",
        ),
    ] {
        registry
            .repository("app")
            .document_as("1", "application/vnd.oci.image.manifest.v1+json", &document);
        ensure_found(
            &doctor(node, Some(&format!("{}/app:1", registry.host)))?,
            "image",
            problem,
            fix,
        )?;
    }
    Ok(())
}

/// What the snapshotter says of its daemons, and the mirror of its cluster.
async fn answers(node: &Node) -> Result<()> {
    let dead = json!([{"id": "dead", "api_socket": node.dir.join("absent.sock"), "reference": 1}]);
    let failing = |name: &str, cause: &str| -> Result<_> {
        let failure = |error, age| json!({"mountpoint": "/1", "cause": cause, "count": 3, "error": error, "age": age});
        let failures = json!([failure("long ago", 9000), failure("just now", 2)]);
        answer(
            UnixListener::bind(node.dir.join(name))?,
            StatusCode::OK,
            failures.to_string(),
        );
        Ok(json!([{"id": name, "api_socket": node.dir.join(name), "reference": 1}]))
    };
    for (name, list, problem, fix) in [
        (
            "denied",
            failing("a", "denied")?,
            "3 I/O errors, the last 2 s ago: just now",
            "imagePullPolicy",
        ),
        ("missing", failing("b", "missing")?, "3 I/O errors", "logs/b/nydusd.log"),
        ("dead", dead, "daemon dead does not answer", "logs/dead/nydusd.log"),
        ("odd", json!([{}]), "missing field", "restart the snapshotter"),
    ] {
        // The edit makes a comment of the true root.
        let root = node.dir.join(name);
        fs::create_dir_all(root.join("socket"))?;
        answer(
            UnixListener::bind(root.join("socket/own.sock"))?,
            StatusCode::OK,
            list.to_string(),
        );
        let report = broken(node, &[("snapshotter.toml", "root =", &format!("root = {root:?} #"))])?;
        ensure_found(&report, "nydusd", problem, fix)?;
        ensure!(!report.contains("long ago"), "{report}");
    }
    for (standing, problems, problem, fix) in [
        (
            "ready",
            &["a peer has another key; copy the key"][..],
            "another key",
            "fix: copy the key",
        ),
        ("ready", &["no seed answers"], "no seed answers", "swarm.seeds"),
        ("joining", &[], "this node is joining", "nydusctl swarm status"),
    ] {
        let status = json!({
            "standing": standing, "problems": problems, "peer": "", "address": "", "zone": "", "members": 1,
            "stored_bytes": 0, "registry_bytes": 0, "peer_bytes": 0, "sent_bytes": 0, "quarantines": 0,
        });
        let listen = format!(
            "metrics_listen = {:?}\n#",
            server(StatusCode::OK, status.to_string()).await?
        );
        ensure_found(
            &broken(node, &[("p2p.toml", "metrics_listen", &listen)])?,
            "cluster",
            problem,
            fix,
        )?;
    }
    Ok(())
}

/// Returns the report after `script`, in a mount namespace whose system directories are empty. `fake PROGRAM SCRIPT`
/// replaces a program.
fn after(node: &Node, script: &str) -> Result<String> {
    let prepare = r#"for directory in /run /var/lib /etc/systemd/system; do mount -t tmpfs empty $directory; done
        mkdir /var/lib/shoal-node; journal=/var/lib/shoal-node/journal.json
        fake() { printf '#!/bin/sh\n%s\n' "$2" >/run/$1; chmod +x /run/$1; mount --bind /run/$1 "$(command -v $1)"; }
        systemd() { mkdir -p /run/systemd/system; fake systemctl "$1"; }"#;
    let mut command = Command::new("unshare");
    command.args([
        "--mount",
        "--propagation=private",
        "sh",
        "-euc",
        &format!("{prepare}\n{script}\nexec \"$@\""),
        "sh",
    ]);
    command.arg(bin("shoal-node")?);
    report(command, node, None)
}

fn host(node: &Node) -> Result<()> {
    for (script, part, problem, fix) in [
        (
            "systemd 'echo $3=disabled'",
            "snapshotter",
            "next boot",
            "systemctl enable nydus-snapshotter",
        ),
        (
            "systemd 'test $3 != UnitFileState'",
            "snapshotter",
            "UnitFileState",
            "systemctl status",
        ),
        (
            "fake containerd 'echo containerd v1.5.18'",
            "containerd",
            "1.5 is too old",
            "newer containerd",
        ),
        (
            "touch /etc/systemd/system/shoal-retire.service",
            "containerd",
            "being removed",
            "-u shoal-retire",
        ),
        ("echo '{' >$journal", "containerd", "journal.json", "shoal-node install"),
        (
            r#"echo '{"pending": {"kubelet": []}}' >$journal"#,
            "containerd",
            "has not finished",
            "repeat it",
        ),
        (
            "mount -t tmpfs empty snap",
            "containerd",
            "snap/snapshots",
            "systemctl restart containerd",
        ),
    ] {
        ensure_found(&after(node, script)?, part, problem, fix)?;
    }
    Ok(())
}

fn containerd(node: &mut Node) -> Result<()> {
    let path = node.dir.join("ctd/config.toml");
    let debug = node.dir.join("ctd/debug.sock");
    let text = fs::read_to_string(&path)?.replacen("runtime_name = \"runc\"", "runtime_name = \"absent\"", 1);
    fs::write(&path, format!("{text}[debug]\naddress = {debug:?}\n"))?;
    node.containerd.process.stop(wait::PATIENCE)?;
    node.containerd.restart()?;
    ensure_found(
        &doctor(node, None)?,
        "containerd",
        "CRI has not started",
        "restart containerd",
    )?;
    // This socket is containerd's too, but has no gRPC.
    let report = after(node, "mount --bind ctd/debug.sock ctd/c.sock")?;
    ensure_found(&report, "containerd", "it does not answer", "journalctl -u containerd")
}

fn files(node: &Node, scratch: &Scratch) -> Result<()> {
    let containerd = "ctd/config.toml";
    let snapshotter = "snapshotter.toml";
    let template = "nydusd-config.json";
    let providers = "[remote.auth]\nenable_kubelet_credential_providers = true\ncredential_provider_config = \"absent\"\n\
                     credential_provider_bin_dir = \"absent\"";
    let disk = nydus_test_support::disk::Disk::mount(&scratch.dir("full")?, 16)?;
    let full = format!("data_dir = {:?}\n#", disk.fill()?);
    let report = broken(
        node,
        &[
            (
                containerd,
                "disable_snapshot_annotations = false",
                "disable_snapshot_annotations = true",
            ),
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
        (
            "containerd",
            "disable_snapshot_annotations = false",
            "shoal-node install",
        ),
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
    let report = broken(
        node,
        &[
            (containerd, "", "["),
            (template, "\"http\"", "\"ftp\""),
            ("p2p.toml", "", "["),
        ],
    )?;
    ensure_found(&report, "containerd", "rejects", "correct")?;
    ensure_found(&report, "nydusd", "ftp", template)?;
    ensure_found(&report, "mirror", "invalid", "p2p.toml")?;
    let report = broken(node, &[("p2p.toml", "/p2p\"", "/p2p.toml/cache\"")])?;
    ensure_found(&report, "disk", "cannot measure", "correct that path")?;
    ensure_found(
        &broken(node, &[(snapshotter, "version = 1", "")])?,
        "snapshotter",
        "version = 1",
        snapshotter,
    )
}

fn kubelet(node: &Node) -> Result<()> {
    fs::write(node.dir.join("kubelet.yaml"), "kind: KubeletConfiguration\n")?;
    // A process takes its name from the link.
    std::os::unix::fs::symlink("/bin/sh", node.dir.join("kubelet"))?;
    let start = || {
        let mut command = Command::new(node.dir.join("kubelet"));
        command.current_dir(&node.dir).args([
            "-c",
            "while sleep 1; do :; done",
            "--config=kubelet.yaml",
            "--root-dir=p2p",
        ]);
        command.args([
            "--image-credential-provider-config=.",
            "--image-credential-provider-bin-dir=.",
        ]);
        Process::start("kubelet", command, &node.dir.join("kubelet.log"))
    };
    let mut kubelet = start()?;
    let endpoint = format!("imageServiceEndpoint: unix://{}/snap.sock", node.dir.display());
    let endpoint = ("kubelet.yaml", "", &*endpoint);
    for (edits, problem, fix) in [
        (&[endpoint][..], "service is off", "install --kubelet"),
        (&[], "lacks its credential providers", "shoal-node install"),
        // It has no unit, so `install` could not restart it.
        (&[KEYCHAIN], "no pull secrets", "start it with --image-service-endpoint"),
        (&[endpoint, KEYCHAIN], "does not work", "install --kubelet"),
        (&[("kubelet.yaml", "", "[")], "not valid YAML", "correct that file"),
    ] {
        ensure_found(&broken(node, edits)?, "kubelet", problem, fix)?;
    }
    let report = after(
        node,
        "mount -t tmpfs -o size=10m small p2p; fallocate -l 9400K p2p/filler",
    )?;
    ensure_found(&report, "disk", "kubelet evicts pods", "cache prune")?;
    let mut second = start()?;
    ensure_found(&doctor(node, None)?, "kubelet", "2 processes", "stop the kubelet")?;
    second.crash()?;
    Ok(kubelet.crash()?)
}

async fn layers(node: &mut Node, registry: &Registry) -> Result<()> {
    let ctr = |node: &Node, words: &str| run(node.containerd.ctr().args(["-n", "k8s.io"]).args(words.split(' ')));
    let pull_and_discard = async |node: &Node, snapshotter: &str| {
        let layer = smoke::noise(snapshotter, b"data", 4)?;
        let digest = nydus_rafs::Algorithm::Sha256.digest(&layer.gzip);
        image::push(&image::client(&registry.host)?, "app", snapshotter, &[layer], json!({})).await?;
        ctr(
            node,
            &format!(
                "images pull --plain-http --snapshotter {snapshotter} {}/app:{snapshotter}",
                registry.host
            ),
        )?;
        ctr(node, &format!("content rm sha256:{digest}"))
    };
    pull_and_discard(node, "overlayfs").await?;
    ensure_found(
        &doctor(node, None)?,
        "containerd",
        "pods cannot start from",
        "shoal-node adopt",
    )?;
    run(Command::new(bin("shoal-node")?)
        .arg("adopt")
        .arg("--containerd")
        .arg(&node.containerd.socket))?;
    ensure!(!doctor(node, None)?.contains("PROBLEM"));
    pull_and_discard(node, "native").await?;
    ensure_found(&doctor(node, None)?, "containerd", "app:native", "content fetch")?;

    let overlayfs = node
        .dir
        .join("ctd/root/io.containerd.snapshotter.v1.overlayfs/snapshots");
    fs::rename(&overlayfs, overlayfs.with_extension("moved"))?;
    ensure_found(&doctor(node, None)?, "containerd", "is gone", "root has moved")?;
    fs::rename(overlayfs.with_extension("moved"), &overlayfs)?;

    node.snapshotter.crash()?;
    fs::remove_file(node.dir.join("snap/metadata.redb"))?;
    node.restart_snapshotter()?;
    // containerd starts with overlayfs, and its file changes afterwards.
    let path = node.dir.join("ctd/config.toml");
    let text = fs::read_to_string(node.dir.join("ctd/config.toml"))?;
    fs::write(&path, text.replacen("\"nydus\"", "\"overlayfs\"", 1))?;
    node.containerd.process.stop(wait::PATIENCE)?;
    node.containerd.restart()?;
    node.cri().await?;
    fs::write(&path, text)?;
    let report = doctor(node, None)?;
    ensure_found(&report, "containerd", "has not loaded", "shoal-node install")?;
    ensure_found(&report, "containerd", "snapshots are gone", "shoal-node adopt")
}
