//! End-to-end tests: containerd, snapshotter, nydusd, mirror, and containers that read lazily.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nydus_test_support::wait;
use nydus_tests::image::{self, debian, smoke};
use nydus_tests::needs::{CONTAINERD, met, program, skip_optional};
use nydus_tests::node::containerd::{Containerd, Options};
use nydus_tests::node::cri::Cri;
use nydus_tests::node::nerdctl::Nerdctl;
use nydus_tests::node::{Node, Setup};
use nydus_tests::process::{nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::registry::throttling_proxy::{LinkSpeed, ThrottlingProxy};
use nydus_tests::scratch::Scratch;
use serde_json::json;

/// A registry with the smoke image in both formats, behind a counting proxy.
struct Fixture {
    throttle: ThrottlingProxy,
    _registry: Registry,
    scratch: Scratch,
}

/// Pushes the unconverted smoke image and the pause image.
async fn push_oci(registry: &str, scratch: &Scratch) -> Result<()> {
    let client = image::client(registry)?;
    let pause = debian::pause(&scratch.dir("pause")?)?;
    image::push(&client, "pause", "1", &[pause], json!({"Entrypoint": ["/pause"]})).await?;
    let config = json!({"Cmd": ["/bin/sh"], "Env": ["PATH=/bin"]});
    image::push(&client, "lib/smoke", "oci", &smoke::layers()?, config).await?;
    Ok(())
}

impl Fixture {
    async fn new(purpose: &str) -> Result<Self> {
        let scratch = Scratch::new(purpose)?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        push_oci(&registry.host, &scratch).await?;
        let [source, target] = ["oci", "nydus"].map(|tag| format!("{}/lib/smoke:{tag}", registry.host));
        run(&mut nydusify(
            "convert",
            &source,
            &target,
            &scratch.path().join("work"),
        )?)?;
        let throttle = ThrottlingProxy::open(&registry.host, LinkSpeed::default())?;
        Ok(Self {
            throttle,
            _registry: registry,
            scratch,
        })
    }

    fn image(&self, tag: &str) -> String {
        format!("{}/lib/smoke:{tag}", self.throttle.host)
    }

    fn node(&self, name: &str) -> Result<Node> {
        let setup = Setup::new(&self.throttle.host, format!("{}/pause:1", self.throttle.host));
        Node::start(&self.scratch.dir(name)?, &setup)
    }
}

fn shell(script: &str) -> [&str; 3] {
    ["/bin/sh", "-c", script]
}

#[tokio::test(flavor = "multi_thread")]
async fn smoke_checks_pass_on_overlayfs() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let scratch = Scratch::new("ovl")?;
    let registry = Registry::start(&scratch.dir("registry")?)?;
    push_oci(&registry.host, &scratch).await?;
    let options = Options {
        pause: format!("{}/pause:1", registry.host),
        ..Options::plain(&registry.host)
    };
    let containerd = Containerd::start(&scratch.dir("ctd")?, &options)?;
    let cri = Cri::connect(&containerd.socket, &scratch.path().join("pods")).await?;
    let image = format!("{}/lib/smoke:oci", registry.host);
    cri.pull(&image).await?;
    let ended = cri.run("control", &image, &shell(smoke::CHECK)).await?;
    ensure!(ended.code == 0 && ended.output.ends_with("checked\n"), "{ended:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn converted_image_runs_lazily() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::new("lazy").await?;
    let node = fixture.node("n")?;
    let cri = node.cri().await?;

    let before = fixture.throttle.traffic();
    cri.pull(&fixture.image("nydus")).await?;
    // Startup prefetch is already running through the mirror, which counts its bytes slightly later than the proxy.
    let pulled = wait::until_ok("the mirror's count", || {
        let streamed = node
            .mirror
            .metric(r#"nydus_p2p_source_bytes_total{source="registry"}"#)?;
        let pulled = fixture.throttle.traffic() - before;
        ensure!(
            pulled.bytes - streamed < 400_000,
            "a pull of metadata alone took {pulled:?}, less {streamed}"
        );
        Ok(pulled)
    })?;

    let ended = cri.run("check", &fixture.image("nydus"), &shell(smoke::CHECK)).await?;
    ensure!(ended.code == 0 && ended.output.ends_with("checked\n"), "{ended:?}");
    let read = fixture.throttle.traffic() - before;
    ensure!(read.bytes > pulled.bytes, "nothing was read lazily: {read:?}");

    // Writes go to the container's upper layer, and a file of several chunks has the right checksum.
    let script = "echo new > /data/written && cat /data/written && sha256sum < /data/random | cut -d' ' -f1";
    let ended = cri.run("write", &fixture.image("nydus"), &shell(script)).await?;
    let sum = nydus_rafs::Algorithm::Sha256.digest(&smoke::random());
    ensure!(ended.output == format!("new\n{sum}\n"), "{ended:?}");

    // A second run is served from nydusd's cache and the page cache.
    node.settle()?;
    let before = fixture.throttle.traffic();
    let ended = cri.run("again", &fixture.image("nydus"), &shell(script)).await?;
    ensure!(ended.code == 0, "{ended:?}");
    ensure!(
        fixture.throttle.traffic() - before == Default::default(),
        "the second run asked the registry"
    );

    let log = node.nydusd_log();
    let mirrors: Vec<&str> = log.lines().filter(|line| line.contains("mirrors")).collect();
    ensure!(
        mirrors.len() == 1 && mirrors[0].contains(&node.mirror_url),
        "the log names the mirrors {mirrors:?}"
    );

    cri.remove_image(&fixture.image("nydus")).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_image_runs_on_nydus_snapshotter() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::new("plain").await?;
    let node = fixture.node("n")?;
    let cri = node.cri().await?;
    cri.pull(&fixture.image("oci")).await?;
    let ended = cri.run("plain", &fixture.image("oci"), &shell(smoke::CHECK)).await?;
    ensure!(ended.code == 0 && ended.output.ends_with("checked\n"), "{ended:?}");
    ensure!(
        node.nydusd_sockets().is_empty() || std::fs::read_dir(node.dir.join("snap/mnt"))?.count() == 0,
        "no RAFS is mounted"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn container_survives_mirror_and_snapshotter_restarts() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::new("restart").await?;
    let mut node = fixture.node("n")?;
    let cri = node.cri().await?;
    cri.pull(&fixture.image("nydus")).await?;
    // Reads one small file every 50 ms.
    let script = "for i in $(ls /data/small); do cat /data/small/$i > /tmp/sum || exit 1; sleep 0.05; done; echo read";
    let script = script.replace(
        "$(ls /data/small)",
        "$(ls /data/small | head -n 100 2>/dev/null || ls /data/small)",
    );
    let container = cri.start("reader", &fixture.image("nydus"), &shell(&script)).await?;

    node.mirror.crash()?;
    // The length of the outage; any other must do as well.
    tokio::time::sleep(Duration::from_millis(500)).await;
    node.mirror.restart()?;
    node.snapshotter.crash()?;
    // The length of the outage; any other must do as well.
    tokio::time::sleep(Duration::from_millis(500)).await;
    node.restart_snapshotter()?;
    node.wait_for_reconnection()?;

    let ended = cri.wait(&container, wait::PATIENCE).await?;
    ensure!(
        ended.code == 0 && ended.output.ends_with("read\n"),
        "{ended:?}\n{}",
        node.nydusd_log()
    );
    cri.remove(container).await?;

    // The restarted snapshotter starts new containers of the existing image.
    let ended = cri.run("after", &fixture.image("nydus"), &shell(smoke::CHECK)).await?;
    ensure!(ended.code == 0, "{ended:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn second_node_reads_from_upstream_mirror() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::new("two").await?;
    let first = fixture.node("n1")?;
    let script = "sha256sum < /data/random | cut -d' ' -f1";
    let sum = nydus_rafs::Algorithm::Sha256.digest(&smoke::random());
    let read = async |node: &Node| -> Result<()> {
        let cri = node.cri().await?;
        cri.pull(&fixture.image("nydus")).await?;
        let ended = cri.run("read", &fixture.image("nydus"), &shell(script)).await?;
        ensure!(ended.output == format!("{sum}\n"), "{ended:?}\n{}", node.nydusd_log());
        Ok(())
    };
    read(&first).await?;
    first.settle()?;

    let setup = Setup {
        upstream_mirrors: vec![first.mirror_url.clone()],
        ..Setup::new(&fixture.throttle.host, format!("{}/pause:1", fixture.throttle.host))
    };
    let second = Node::start(&fixture.scratch.dir("n2")?, &setup)?;
    let before = fixture.throttle.traffic();
    read(&second).await?;
    second.settle()?;
    let traffic = fixture.throttle.traffic() - before;
    // containerd still pulls manifest, config and bootstrap layer from the registry; chunks come from the first node.
    ensure!(
        traffic.bytes < 500_000,
        "the second node took {traffic:?} from the registry"
    );
    let from_first = second
        .mirror
        .metric(r#"nydus_p2p_source_bytes_total{source="mirror"}"#)?;
    ensure!(
        from_first as usize >= smoke::RANDOM_BYTES,
        "only {from_first} bytes came from the first node"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: nerdctl"]
async fn nerdctl_runs_both_formats() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    // Optional: Debian does not package nerdctl, and the CRI tests cover the same path.
    if program("nerdctl").is_none() {
        skip_optional("nerdctl");
        return Ok(());
    }
    let fixture = Fixture::new("nerd").await?;
    let node = fixture.node("n")?;
    let nerdctl = Nerdctl::find(&node.containerd).context("nerdctl is not on PATH")?;
    for tag in ["nydus", "oci"] {
        let image = fixture.image(tag);
        let args = ["run", "--rm", "--net", "host", &image, "/bin/sh", "-c", smoke::CHECK];
        let output = run(&mut nerdctl.command("nydus", &args))?;
        ensure!(output.ends_with("checked\n"), "{tag}: {output}");
        run(&mut nerdctl.command("nydus", &["rmi", "-f", &image]))?;
    }
    Ok(())
}
