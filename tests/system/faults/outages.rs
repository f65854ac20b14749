//! End-to-end tests with a private registry (TLS, tokens, redirects) and outages of every component.

use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use nix::sys::signal::{Signal, kill};
use nydus_rafs::Algorithm;
use nydus_test_support::authority::Authority;
use nydus_test_support::wait;
use nydus_tests::image::{self, rawtar, smoke};
use nydus_tests::node::cri::{Container, Cri, Exit};
use nydus_tests::node::{Node, Private, Setup, cache};
use nydus_tests::process::run;
use nydus_tests::registry::auth_proxy::{PASSWORD, USER};
use nydus_tests::registry::fixture::{Fixture, REPOSITORY};
use nydusd_api::client::Client;
use tokio::task::JoinHandle;

/// Files below `/cold`, of one chunk each. Neighbors are fetched together, so tests use every fourth. So are files with
/// one extension, so each has its own.
const FILES: usize = 24;
const FILE_BYTES: usize = 1 << 20;

/// Returns the content of `/cold/file.NUMBER`: incompressible and unique.
fn cold(number: usize) -> Vec<u8> {
    let mut bytes = smoke::random();
    bytes.truncate(FILE_BYTES);
    for byte in &mut bytes {
        *byte = byte.rotate_left(3) ^ u8::try_from(number * 7 + 1).unwrap_or(0);
    }
    bytes
}

async fn fixture(purpose: &str) -> Result<Fixture> {
    let mut layers = smoke::layers()?;
    let files: Vec<_> = (0..FILES)
        .map(|number| rawtar::file(format!("cold/file.{number}"), cold(number)))
        .collect();
    layers.push(image::Layer::of(&files)?);
    Fixture::new(purpose, &layers).await
}

/// Reads `/cold/file.NUMBER` in a container.
async fn read(cri: &Cri, container: &Container, number: usize) -> Result<Exit> {
    let script = format!("sha256sum < /cold/file.{number}");
    cri.exec(container, &["/bin/sh", "-c", &script], wait::PATIENCE).await
}

/// Starts a read in an outage, and returns once nydusd has it.
async fn start_cold_read(
    cri: &Cri,
    container: &Container,
    number: usize,
    node: &Node,
) -> Result<JoinHandle<Result<Exit>>> {
    let cri = cri.clone();
    let container = container.clone();
    let reading = tokio::spawn(async move { read(&cri, &container, number).await });
    let nydusd = Client::new(node.nydusd_sockets().remove(0));
    let has_arrived = async || reading.is_finished() || nydusd.inflight().await.is_ok_and(|reads| !reads.is_empty());
    wait::until_async("the cold read", has_arrived).await?;
    Ok(reading)
}

fn is_correct(ended: &Exit, number: usize) -> bool {
    ended.code == 0
        && ended
            .output
            .starts_with(&Algorithm::Sha256.digest(&cold(number)).to_string())
}

/// Reads `/cold/file.NUMBER` in a container and compares it.
async fn check(cri: &Cri, container: &Container, number: usize, node: &Node) -> Result<()> {
    let ended = read(cri, container, number).await?;
    ensure!(
        is_correct(&ended, number),
        "/cold/file.{number}: {ended:?}\n{}",
        node.nydusd_log()
    );
    Ok(())
}

async fn idle(cri: &Cri, name: &str, fixture: &Fixture) -> Result<Container> {
    cri.start(
        name,
        &fixture.image(),
        &["/bin/sh", "-c", "trap 'exit 0' TERM; while :; do sleep 0.2; done"],
    )
    .await
}

/// Requests the first bytes of a blob from a node's mirror; returns the headers and status, and the body length.
fn get_from_mirror(node: &Node, registry: &str, path: &str, token: Option<&str>) -> Result<(String, usize)> {
    let body = node.dir.join("asked");
    let mut curl = Command::new("curl");
    curl.args(["-sS", "-r", "0-65535", "-o"])
        .arg(&body)
        .args(["-w", "%{http_code}", "-D", "-"]);
    curl.arg("-H").arg(format!("X-Dragonfly-Registry: https://{registry}"));
    if let Some(token) = token {
        curl.arg("-H").arg(format!("Authorization: Bearer {token}"));
    }
    let response = run(curl.arg(format!("{}{path}", node.mirror_url)))?;
    Ok((response, std::fs::read(body)?.len()))
}

#[tokio::test(flavor = "multi_thread")]
async fn private_registry_serves_only_authorized_clients() -> Result<()> {
    if !Fixture::needs_met() {
        return Ok(());
    }
    let fixture = fixture("private").await?;
    let node = Node::start(&fixture.scratch.dir("n")?, &fixture.setup())?;
    let cri = fixture.pull(&node).await?;
    let ended = cri
        .run("check", &fixture.image(), &["/bin/sh", "-c", smoke::CHECK])
        .await?;
    ensure!(
        ended.code == 0 && ended.output.ends_with("checked\n"),
        "{ended:?}\n{}",
        node.nydusd_log()
    );
    let container = idle(&cri, "reader", &fixture).await?;
    check(&cri, &container, 0, &node).await?;

    // The bytes came through the mirror.
    let mirrored = node.mirror.metric("nydus_p2p_served_bytes_total")?;
    ensure!(
        mirrored as usize >= FILE_BYTES,
        "only {mirrored} bytes came through the mirror\n{}",
        node.nydusd_log()
    );
    ensure!(
        fixture.proxy.counters.blobs.load(Ordering::Relaxed) > 0,
        "the store was not used"
    );

    // The mirror does not serve cached blobs to clients that the registry rejects.
    for digest in fixture.blobs().await? {
        let path = format!("/v2/{REPOSITORY}/blobs/{digest}");
        let (response, bytes) = get_from_mirror(
            &node,
            &fixture.proxy.host,
            &path,
            Some(&fixture.proxy.token(REPOSITORY)),
        )?;
        ensure!(
            response.ends_with("206") && bytes > 0,
            "an authorized client got {response}"
        );
        for token in [
            None,
            Some("unknown-token".to_owned()),
            Some(fixture.proxy.token("another/image")),
        ] {
            let (response, bytes) = get_from_mirror(&node, &fixture.proxy.host, &path, token.as_deref())?;
            ensure!(response.ends_with("401"), "{token:?} got {response}");
            let challenge = response
                .to_ascii_lowercase()
                .contains("www-authenticate: bearer realm=");
            ensure!(challenge && bytes < 1024, "{token:?} got {bytes} bytes and {response}");
            let body = std::fs::read_to_string(node.dir.join("asked"))?;
            ensure!(body.contains("errors"), "{token:?} got {body:?}");
        }
    }

    // Tokens and store URLs expire between two reads.
    fixture.proxy.set_lifetime(Duration::from_secs(1));
    // A new node has no long-lived ones.
    let short = Node::start(&fixture.scratch.dir("n2")?, &fixture.setup())?;
    let short_cri = fixture.pull(&short).await?;
    let short_container = idle(&short_cri, "short", &fixture).await?;
    let before = fixture.proxy.counters.tokens.load(Ordering::Relaxed);
    for number in [0, 6, 12, 18] {
        check(&short_cri, &short_container, number, &short).await?;
        // Time is the subject: a token's lifetime passes.
        tokio::time::sleep(Duration::from_millis(1200)).await;
    }
    ensure!(
        fixture.proxy.counters.tokens.load(Ordering::Relaxed) > before,
        "no token was renewed"
    );
    ensure!(
        fixture.proxy.counters.leaked.load(Ordering::Relaxed) == 0,
        "the store received an Authorization header"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_survive_mirror_and_registry_outages() -> Result<()> {
    if !Fixture::needs_met() {
        return Ok(());
    }
    let mut fixture = fixture("outage").await?;
    let setup = Setup {
        read_deadline: Some(20),
        ..fixture.setup()
    };
    let mut node = Node::start(&fixture.scratch.dir("n")?, &setup)?;
    let cri = fixture.pull(&node).await?;
    let container = idle(&cri, "reader", &fixture).await?;
    check(&cri, &container, 0, &node).await?;

    // Without the mirror, nydusd reads from the registry with its own credential.
    node.mirror.crash()?;
    check(&cri, &container, 4, &node).await?;

    // Without both, cached data is readable, and cold reads wait.
    fixture.proxy.block();
    // Before the cold read, whose deadline a slow start would use up.
    let second = idle(&cri, "second", &fixture).await?;
    let waiting = start_cold_read(&cri, &container, 8, &node).await?;
    check(&cri, &container, 0, &node).await?;
    check(&cri, &second, 4, &node).await?;
    // Time is the subject: the outage outlasts the first retries.
    tokio::time::sleep(Duration::from_secs(2)).await;
    ensure!(
        !waiting.is_finished(),
        "a cold read did not wait for its source: {:?}",
        waiting.await??
    );
    fixture.proxy.unblock();
    let ended = waiting.await??;
    ensure!(is_correct(&ended, 8), "{ended:?}\n{}", node.nydusd_log());

    // The registry restarts behind the proxy, which responds with 502 meanwhile.
    node.mirror.restart()?;
    fixture.registry.process.crash()?;
    let waiting = start_cold_read(&cri, &container, 12, &node).await?;
    // Time is the subject: the outage outlasts the first retries.
    tokio::time::sleep(Duration::from_secs(1)).await;
    check(&cri, &container, 8, &node).await?;
    fixture.registry.restart()?;
    let ended = waiting.await??;
    ensure!(
        is_correct(&ended, 12),
        "{ended:?}\n{}\n{}",
        node.nydusd_log(),
        node.mirror.log()
    );

    // An outage beyond the deadline fails the read, and the failure is not cached.
    fixture.proxy.block();
    let ended = read(&cri, &container, 16).await?;
    ensure!(
        ended.code != 0 && ended.output.contains("Input/output error"),
        "{ended:?}"
    );
    let log = node.nydusd_log();
    ensure!(
        log.lines()
            .any(|line| line.contains("WARN") && line.contains(&fixture.proxy.host)),
        "no warning names the registry:\n{log}"
    );
    fixture.proxy.unblock();
    check(&cri, &container, 16, &node).await?;

    // nydusd dies while all sources are down: old and new containers read cached data, and cold reads wait.
    node.mirror.crash()?;
    fixture.proxy.block();
    let daemons = node.nydusd_pids();
    ensure!(daemons.len() == 1, "{daemons:?}");
    kill(daemons[0], Signal::SIGKILL)?;
    let third = idle(&cri, "third", &fixture).await?;
    check(&cri, &third, 0, &node).await?;
    let waiting = start_cold_read(&cri, &third, 20, &node).await?;
    // Time is the subject: the outage outlasts the first retries.
    tokio::time::sleep(Duration::from_secs(1)).await;
    ensure!(
        !waiting.is_finished(),
        "a cold read did not wait for its source: {:?}",
        waiting.await??
    );
    fixture.proxy.unblock();
    node.mirror.restart()?;
    let ended = waiting.await??;
    ensure!(is_correct(&ended, 20), "{ended:?}\n{}", node.nydusd_log());
    ensure!(
        !node.nydusd_pids().contains(&daemons[0]),
        "the killed daemon still runs"
    );
    let ended = read(&cri, &container, 22).await?;
    ensure!(
        is_correct(&ended, 22),
        "a container did not survive nydusd: {ended:?}\n{}",
        node.nydusd_log()
    );
    ensure!(
        fixture.proxy.counters.leaked.load(Ordering::Relaxed) == 0,
        "the store received an Authorization header"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_serves_private_image_during_outage() -> Result<()> {
    if !Fixture::needs_met() {
        return Ok(());
    }
    let fixture = fixture("cached").await?;
    fixture.proxy.set_lifetimes(Duration::from_secs(1), wait::PATIENCE);
    let mut node = Node::start(&fixture.scratch.dir("n")?, &fixture.setup())?;
    let cri = fixture.pull(&node).await?;
    let container = idle(&cri, "reader", &fixture).await?;
    for number in [0, 6, 12] {
        check(&cri, &container, number, &node).await?;
    }
    node.settle()?;
    // All tokens expire, and none can be renewed.
    fixture.proxy.block();
    // Time is the subject: a token's lifetime passes.
    tokio::time::sleep(Duration::from_millis(1200)).await;
    let own = node.dir.join("cache");
    let forget = || {
        cache::data_files(&own).iter().for_each(|path| cache::truncate(path));
        std::fs::write("/proc/sys/vm/drop_caches", "3")
    };
    forget()?;
    check(&cri, &container, 0, &node).await?;
    let daemons = node.nydusd_pids();
    ensure!(daemons.len() == 1, "{daemons:?}");
    kill(daemons[0], Signal::SIGKILL)?;
    forget()?;
    check(&cri, &container, 6, &node).await?;
    node.mirror.crash()?;
    node.mirror.restart()?;
    check(&cri, &container, 12, &node).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: takes a minute or more"]
async fn container_survives_restarts_during_reads() -> Result<()> {
    if !Fixture::needs_met() {
        return Ok(());
    }
    let mut fixture = fixture("restarts").await?;
    let mut node = Node::start(&fixture.scratch.dir("n")?, &fixture.setup())?;
    let cri = fixture.pull(&node).await?;

    // One container slowly reads all files while each component goes down and comes back.
    let script = format!(
        "for i in $(ls /cold); do sha256sum < /cold/$i || exit 1; sleep 0.2; done; {}",
        smoke::CHECK
    );
    let reader = cri
        .start("reader", &fixture.image(), &["/bin/sh", "-c", &script])
        .await?;
    // The length of each outage; any other must do as well.
    let pause = Duration::from_millis(700);
    tokio::time::sleep(pause).await;
    node.mirror.crash()?;
    tokio::time::sleep(pause).await;
    fixture.registry.process.crash()?;
    tokio::time::sleep(pause).await;
    node.snapshotter.crash()?;
    fixture.registry.restart()?;
    tokio::time::sleep(pause).await;
    node.mirror.restart()?;
    node.restart_snapshotter()?;
    fixture.proxy.block();
    tokio::time::sleep(pause).await;
    fixture.proxy.unblock();
    let ended = cri.wait(&reader, wait::PATIENCE).await?;
    ensure!(
        ended.code == 0 && ended.output.ends_with("checked\n"),
        "{ended:?}\n{}",
        node.nydusd_log()
    );
    for number in 0..FILES {
        let sum = Algorithm::Sha256.digest(&cold(number)).to_string();
        ensure!(
            ended.output.contains(&sum),
            "/cold/file.{number} has wrong content: {ended:?}"
        );
    }
    cri.remove(reader).await?;

    // The same snapshotter unpacks the unconverted image.
    let plain = format!("{}/{REPOSITORY}:oci", fixture.proxy.host);
    cri.pull_as(&plain, USER, PASSWORD).await?;
    let ended = cri.run("plain", &plain, &["/bin/sh", "-c", smoke::CHECK]).await?;
    ensure!(ended.code == 0 && ended.output.ends_with("checked\n"), "{ended:?}");

    // A second node reads from the first node's mirror, with its own tokens.
    let setup = Setup {
        upstream_mirrors: vec![node.mirror_url.clone()],
        ..fixture.setup()
    };
    let second = Node::start(&fixture.scratch.dir("n2")?, &setup)?;
    let second_cri = fixture.pull(&second).await?;
    let container = idle(&second_cri, "second", &fixture).await?;
    for number in [12, 16, 20] {
        check(&second_cri, &container, number, &second).await?;
    }
    let from_peer = second
        .mirror
        .metric(r#"nydus_p2p_source_bytes_total{source="mirror"}"#)?;
    ensure!(
        from_peer as usize >= FILE_BYTES,
        "only {from_peer} bytes came from the first node"
    );
    ensure!(
        fixture.proxy.counters.leaked.load(Ordering::Relaxed) == 0,
        "the store received an Authorization header"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn untrusted_ca_error_names_registry() -> Result<()> {
    if !Fixture::needs_met() {
        return Ok(());
    }
    let fixture = fixture("wrongca").await?;
    let other = Authority::generate(&fixture.scratch.dir("other")?)?;
    let mut setup = fixture.setup();
    setup.private = setup.private.map(|private| Private {
        lazy_ca: other.ca(),
        ..private
    });
    let node = Node::start(&fixture.scratch.dir("n")?, &setup)?;
    let cri = match fixture.pull(&node).await.map_err(|error| format!("{error:#}")) {
        // The pull does not wait for its probe, so either may end first.
        Err(refusal) if refusal.contains("nydusd cannot read") && refusal.contains("certificate") => {
            return Ok(());
        }
        pulled => pulled.map_err(anyhow::Error::msg)?,
    };
    let tokens = fixture.proxy.counters.tokens.load(Ordering::Relaxed);
    let started = idle(&cri, "never", &fixture).await;
    ensure!(started.is_err(), "a container runs from an untrusted registry");
    for (program, log) in [("nydusd", node.nydusd_log()), ("nydus-p2p", node.mirror.log())] {
        let logged = log
            .lines()
            .any(|line| line.contains("WARN") && line.contains(&fixture.proxy.host) && line.contains("certificate"));
        ensure!(
            logged,
            "{program} does not name the registry with the bad certificate:\n{log}"
        );
    }
    ensure!(
        fixture.proxy.counters.tokens.load(Ordering::Relaxed) == tokens,
        "a credential was sent to an untrusted server"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn kubelet_secret_serves_and_refreshes_reads() -> Result<()> {
    if !Fixture::needs_met() {
        return Ok(());
    }
    let fixture = fixture("kubelet").await?;
    let mut setup = Setup {
        image_service: true,
        ..fixture.setup()
    };
    // This node has no Docker credentials.
    let empty = fixture.scratch.dir("no-login")?;
    setup.private = setup.private.map(|private| Private {
        docker_config: empty,
        ..private
    });
    let node = Node::start(&fixture.scratch.dir("n")?, &setup)?;
    let containers = node.cri().await?;
    let images = Cri::connect(&node.dir.join("snap.sock"), &node.dir.join("pods")).await?;
    // Store URLs are signed and need no secret, so they must expire before it does.
    fixture.proxy.set_lifetime(Duration::from_secs(2));
    images.pull_as(&setup.pause, USER, PASSWORD).await?;
    images.pull_as(&fixture.image(), USER, PASSWORD).await?;
    let container = idle(&containers, "reader", &fixture).await?;
    let manifest = containers.image_size(&fixture.image()).await?;
    let unread = images.image_size(&fixture.image()).await?;
    check(&containers, &container, 0, &node).await?;
    let read_once = images.image_size(&fixture.image()).await?;
    ensure!(
        0 < unread && unread + FILE_BYTES as u64 <= read_once,
        "sizes for kubelet: {unread}, then {read_once}"
    );
    ensure!(
        unread < manifest / 2,
        "kubelet is told {unread} of {manifest} bytes for an unread image"
    );
    ensure!(images.image_size(&setup.pause).await? == containers.image_size(&setup.pause).await?);

    // The secret expires under a running container; the error names the remedy.
    fixture.proxy.set_password("the next one");
    // Time is the subject: a token's lifetime passes.
    tokio::time::sleep(Duration::from_millis(3000)).await;
    let begin = Instant::now();
    let refused = read(&containers, &container, 8).await?;
    ensure!(refused.code != 0, "a revoked secret still reads: {refused:?}");
    ensure!(
        begin.elapsed() < Duration::from_secs(30),
        "a refusal took {:?}",
        begin.elapsed()
    );
    ensure!(
        node.snapshotter.log().contains("pull the image again"),
        "{}",
        node.snapshotter.log()
    );

    // kubelet pulls for another pod. The old container can read again, including the file that failed.
    images.pull_as(&fixture.image(), USER, "the next one").await?;
    for number in [8, 16] {
        check(&containers, &container, number, &node).await?;
    }
    for (name, log) in [("snapshotter", node.snapshotter.log()), ("nydusd", node.nydusd_log())] {
        ensure!(
            !log.contains(PASSWORD) && !log.contains("the next one"),
            "{name} logs a secret"
        );
    }
    containers.remove(container).await
}
