//! Slow, malformed, dead and corrupt upstreams.

use super::*;

const QUICK: &str = "[timeouts]\nfirst_byte_registry = \"300ms\"\nfirst_byte_mirror = \"300ms\"\nstall = \"1500ms\"";

fn behind(mirror: &str, trusted: bool) -> String {
    format!("[[mirror]]\nurl = \"http://{mirror}\"\ntrusted = {trusted}")
}

#[tokio::test(flavor = "multi_thread")]
async fn second_node_reads_from_first() {
    let dirs = [
        tempfile::tempdir().unwrap(),
        tempfile::tempdir().unwrap(),
        tempfile::tempdir().unwrap(),
    ];
    let origin = MockRegistry::start();
    let content = random_bytes(5 * MIB + 3, 60);
    let path = origin.blob("private", &content);
    origin.only("private", "Bearer good");
    let first = Node::start(dirs[0].path(), &origin, "").await;
    let settings = format!("{}\n{LONG_TIMEOUTS}", behind(&first.at.to_string(), true));
    let second = Node::start(dirs[1].path(), &origin, &settings).await;
    let third = Node::start(dirs[2].path(), &origin, &behind(&second.at.to_string(), false)).await;
    let get = async |node: &Node| send(node.get(&path).header("Authorization", "Bearer good")).await;
    assert!(get(&first).await.2 == content);
    let (requests, gets) = (origin.requests().len(), origin.gets().len());
    assert!(get(&second).await.2 == content);
    assert_eq!(
        (origin.requests().len(), origin.gets().len()),
        (requests + 1, gets),
        "a trusted mirror asks the registry for the right, and has the bytes"
    );
    second
        .until("nydus_p2p_source_bytes_total{source=\"mirror\"}", content.len() as u64)
        .await;
    assert_eq!(second.total("nydus_p2p_finished_blobs_total").await, 1);
    assert_eq!(send(second.get(&path)).await.0, 401, "and refuses as the registry does");

    // An untrusted upstream mirror never gets the token, so it cannot supply a private blob.
    assert!(get(&third).await.2 == content);
    assert_eq!(
        third.metric("nydus_p2p_source_bytes_total{source=\"registry\"}").await,
        content.len() as u64
    );
    assert_eq!(third.metric("nydus_p2p_source_bytes_total{source=\"mirror\"}").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_mirror_response_blocks_only_its_pieces() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let mirror = MockRegistry::start();
    let content = random_bytes(3 * MIB, 67);
    let path = origin.blob("open", &content);
    mirror.blob("open", &content);
    mirror.set(Mode::Gated);
    let settings = format!("{}\n{LONG_TIMEOUTS}", behind(&mirror.host, true));
    let node = Node::start(dir.path(), &origin, &settings).await;
    let first = node.get(&path).header("Range", "bytes=0-99999").send().await.unwrap();
    // Requests the next piece while that response is in flight.
    let second = tokio::spawn(node.get(&path).header("Range", "bytes=1048576-1148575").send());
    wait::until_async("a second request to the mirror", async || mirror.gets().len() >= 2)
        .await
        .unwrap();
    mirror.open_gate();
    assert!(first.bytes().await.unwrap() == content[..100_000]);
    assert!(second.await.unwrap().unwrap().bytes().await.unwrap() == content[MIB..MIB + 100_000]);
    assert_eq!(origin.gets(), [], "the mirror has it all");
}

#[tokio::test(flavor = "multi_thread")]
async fn untrusted_mirror_serves_public_blobs() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let origin = MockRegistry::start();
    let content = random_bytes(3 * MIB, 61);
    let path = origin.blob("open", &content);
    let first = Node::start(dirs[0].path(), &origin, "").await;
    let second = Node::start(dirs[1].path(), &origin, &behind(&first.at.to_string(), false)).await;
    assert!(first.whole(&path).await == content);
    let sent = origin.sent();
    assert!(second.whole(&path).await == content);
    assert_eq!(origin.sent(), sent, "no byte of the blob left the registry");
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_mirror_fails_digest_check() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let liar = MockRegistry::start();
    let content = random_bytes(4 * MIB, 62);
    let path = origin.blob("open", &content);
    liar.blob("open", &content);
    liar.set(Mode::Corrupt);
    let node = Node::start(dir.path(), &origin, &behind(&liar.host, false)).await;
    let answer = node.get(&path).header("Range", "bytes=0-").send().await.unwrap();
    assert!(answer.bytes().await.is_err(), "the end of a wrong blob is held back");
    assert_eq!(node.total("nydus_p2p_refuted_blobs_total").await, 1);
    assert!(
        node.whole(&path).await == content,
        "its bytes are gone and it is not asked again for this blob"
    );
    assert_eq!(node.total("nydus_p2p_finished_blobs_total").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_blob_is_dropped_once_for_all_its_readers() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let liar = MockRegistry::start();
    // The blob is larger than the sockets' buffers, so that the slow reader stops in the middle.
    let content = random_bytes(30 * MIB, 66);
    let path = origin.blob("open", &content);
    liar.blob("open", &content);
    liar.set(Mode::Corrupt);
    let node = Node::start(dir.path(), &origin, &behind(&liar.host, false)).await;
    let mut slow = node.get(&path).send().await.unwrap();
    slow.chunk().await.unwrap();
    assert!(node.get(&path).send().await.unwrap().bytes().await.is_err());
    assert_eq!(node.total("nydus_p2p_refuted_blobs_total").await, 1);

    assert!(slow.bytes().await.is_err(), "its first bytes were wrong");
    assert!(node.whole(&path).await == content);
    assert_eq!(node.total("nydus_p2p_refuted_blobs_total").await, 1);
    assert_eq!(
        origin.sent(),
        content.len(),
        "the pieces that replaced the wrong ones are kept"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn large_blob_is_checked_when_a_caller_relies_on_it() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let liar = MockRegistry::start();
    let content = random_bytes(33 * MIB, 65);
    let path = origin.blob("open", &content);
    liar.blob("open", &content);
    liar.set(Mode::Corrupt);
    let node = Node::start(dir.path(), &origin, &behind(&liar.host, false)).await;
    let as_nydusd = node
        .get(&path)
        .header("X-Shoal-Verifies", "1")
        .header("X-Shoal-Offload", "1");
    assert!(send(as_nydusd).await.2 != content);
    node.until("nydus_p2p_disk_usage_bytes", content.len() as u64).await;
    drop(
        node.get(&path)
            .header("Range", "bytes=0-9")
            .send()
            .await
            .unwrap()
            .bytes()
            .await,
    );
    assert_eq!(node.total("nydus_p2p_refuted_blobs_total").await, 1);
    assert!(node.whole(&path).await == content);
    assert_eq!(node.total("nydus_p2p_finished_blobs_total").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_peer_request_reads_registry() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let liar = MockRegistry::start();
    let content = random_bytes(8 * MIB, 63);
    let path = origin.blob("open", &content);
    liar.blob("open", &content);
    liar.set(Mode::Corrupt);
    let node = Node::start(dir.path(), &origin, &behind(&liar.host, false)).await;
    let range = "bytes=2097000-3145800";
    assert!(node.part(&path, range).await.2 != content[2_097_000..=3_145_800]);
    let again = send(node.get(&path).header("Range", range).header("X-Shoal-No-Peer", "1")).await;
    assert!(again.2 == content[2_097_000..=3_145_800]);
    // The registry gets two requests instead of one if a piece from the upstream mirror was still being stored. They
    // never overlap.
    let mut asked = origin.gets();
    asked.sort_unstable();
    assert_eq!(
        (asked[0].0, asked[asked.len() - 1].1),
        (1 << 20, (4 << 20) - 1),
        "the pieces concerned: {asked:?}"
    );
    assert!(
        asked.windows(2).all(|pair| pair[0].1 + 1 == pair[1].0),
        "each once: {asked:?}"
    );
    assert!(
        node.part(&path, range).await.2 == content[2_097_000..=3_145_800],
        "and they are kept"
    );
    assert_eq!(origin.gets().len(), asked.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn registry_resumes_after_mirror_breaks() {
    for mode in [
        Mode::CutAfter(1_500_000),
        Mode::Gated,
        Mode::Silent,
        Mode::GetStatus(500),
        Mode::WrongRange,
        Mode::Html,
    ] {
        let dir = tempfile::tempdir().unwrap();
        let origin = MockRegistry::start();
        let broken = MockRegistry::start();
        let content = random_bytes(3 * MIB, 64);
        let path = origin.blob("open", &content);
        broken.blob("open", &content);
        broken.set(mode.clone());
        let limits = match mode {
            Mode::Gated | Mode::Silent => "[timeouts]\nfirst_byte_mirror = '300ms'",
            _ => LONG_TIMEOUTS,
        };
        let node = Node::start(
            dir.path(),
            &origin,
            &format!("{}\n{limits}", behind(&broken.host, false)),
        )
        .await;
        assert!(node.whole(&path).await == content, "{mode:?}");
        let from = |source| format!("nydus_p2p_source_bytes_total{{source=\"{source}\"}}");
        let mirror = node.metric(&from("mirror")).await;
        let registry = node.metric(&from("registry")).await;
        if !matches!(mode, Mode::Html) {
            assert_eq!(mirror + registry, content.len() as u64, "{mode:?}: not a byte twice");
        }
        if mode == Mode::CutAfter(1_500_000) {
            assert!(mirror > 1 << 20, "what the mirror gave is used");
        }
        assert_eq!(node.total("nydus_p2p_finished_blobs_total").await, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_registry_read_resumes() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let content = random_bytes(4 * MIB, 65);
    let path = origin.blob("open", &content);
    origin.set(Mode::CutAfter(700_000));
    let node = Node::start(dir.path(), &origin, "").await;
    assert!(node.whole(&path).await == content);
    assert!(origin.gets().len() > 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_response_error_is_not_cached() {
    for (mode, wanted) in [
        (Mode::WrongRange, 502),
        (Mode::Encoded, 502),
        (Mode::GetStatus(500), 503),
        (Mode::GetStatus(404), 404),
        (Mode::GetStatus(403), 403),
        (Mode::Silent, 503),
        (Mode::Status(500), 503),
        (Mode::Html, 503),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let origin = MockRegistry::start();
        let content = random_bytes(2 * MIB, 66);
        let path = origin.blob("open", &content);
        origin.set(mode.clone());
        let limits = if mode == Mode::Silent { QUICK } else { "" };
        let node = Node::start(dir.path(), &origin, limits).await;
        let (status, headers, body) = node.part(&path, "bytes=0-9").await;
        let body = String::from_utf8_lossy(&body).into_owned();
        assert_eq!(status, wanted, "{mode:?}: {body}");
        assert!(body.contains(&origin.host), "names the failed upstream: {body}");
        assert_eq!(headers.contains_key("x-dragonfly-error-type"), wanted >= 500);
        origin.set(Mode::Plain);
        let retry = node.part(&path, "bytes=0-9").await;
        assert_eq!((retry.0, &retry.2[..]), (206, &content[..10]), "{mode:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unranged_registry_is_read_once() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let content = random_bytes(6 * MIB + 1, 67);
    let path = origin.blob("open", &content);
    origin.set(Mode::NoRanges);
    let node = Node::start(dir.path(), &origin, "").await;
    for start in [5_000_000, 100, 3_000_000] {
        let (status, _, part) = node.part(&path, &format!("bytes={start}-{}", start + 9)).await;
        assert_eq!((status, &part[..]), (206, &content[start..start + 10]));
    }
    assert_eq!(node.total("nydus_p2p_finished_blobs_total").await, 1);
    assert_eq!(origin.sent(), content.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_head_falls_back_to_get() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let path = origin.blob("open", b"0123456789");
    let empty = origin.blob("open", b"");
    origin.set(Mode::NoHead);
    let node = Node::start(dir.path(), &origin, "").await;
    assert_eq!(node.part(&path, "bytes=3-4").await.2, b"34");
    assert_eq!(node.whole(&empty).await, b"");
}

#[test]
fn metadata_redirect_is_blocked() {
    // The test has its own network namespace, so that a broken guard reaches nothing. Threads and processes inherit it.
    let isolated = || {
        if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err() {
            return nydus_test_support::needs::skip("a network namespace");
        }
        assert!(
            std::process::Command::new("ip")
                .args(["link", "set", "lo", "up"])
                .status()
                .unwrap()
                .success()
        );
        tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(ask_for_metadata_redirect());
    };
    std::thread::spawn(isolated).join().unwrap();
}

async fn ask_for_metadata_redirect() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let path = origin.blob("open", b"0123456789");
    origin.set(Mode::Redirect("http://169.254.169.254".into()));
    let node = Node::start(dir.path(), &origin, "").await;
    let (status, _, body) = node.part(&path, "bytes=3-4").await;
    let body = String::from_utf8(body).unwrap();
    assert!(status >= 500 && body.contains("link-local"), "{status} {body}");
}

#[tokio::test(flavor = "multi_thread")]
async fn mutual_mirrors_do_not_deadlock() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let origin = MockRegistry::start();
    let content = Arc::new(random_bytes(6 * MIB, 68));
    let path = origin.blob("open", &content);
    // The ports are chosen first, because each mirror must know the other's before it starts.
    let free = || SocketAddr::from(([127, 0, 0, 1], nydus_test_support::process::free_port().unwrap()));
    let ports = [free(), free()];
    let mut nodes = Vec::new();
    for number in 0..2 {
        // The timeouts are long, so that none of them can hide a deadlock.
        let long_timeouts = "[timeouts]\nfirst_byte_mirror = \"600s\"\nheaders = \"600s\"\nstall = \"600s\"";
        let more = format!("{}\n{long_timeouts}", behind(&ports[1 - number].to_string(), true));
        let mut config = config(dirs[number].path(), &[&origin], &more);
        config.listen = ports[number];
        nodes.push(Arc::new(Node::with(config, origin.host.clone()).await));
    }
    let callers: Vec<_> = (0..16)
        .map(|caller| {
            let node = nodes[caller % 2].clone();
            let path = path.clone();
            let content = content.clone();
            tokio::spawn(async move { assert!(node.whole(&path).await == *content) })
        })
        .collect();
    for caller in callers {
        tokio::time::timeout(Duration::from_secs(60), caller)
            .await
            .expect("deadlock")
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_mirror_leaves_time_for_registry() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let wedged = MockRegistry::start();
    let content = random_bytes(2 * MIB, 69);
    let path = origin.blob("open", &content);
    wedged.set(Mode::Silent);
    // The mirror may take longer to answer than callers wait for headers.
    let limits = "[timeouts]\nfirst_byte_mirror = \"20s\"\nheaders = \"2s\"";
    let node = Node::start(
        dir.path(),
        &origin,
        &format!("{}\n{limits}", behind(&wedged.host, true)),
    )
    .await;
    assert!(node.whole(&path).await == content);
    assert_eq!(
        wedged.requests().len(),
        1,
        "it is asked once, and then left alone for a while"
    );
}

/// Asks the kernel about the `local` end: the other end sees a hang-up only after it has read all that precedes it.
fn is_established(local: SocketAddr, remote: SocketAddr) -> bool {
    const ESTABLISHED: &str = "01";
    let loopback = u32::from_ne_bytes([127, 0, 0, 1]);
    let row = format!(
        "{loopback:08X}:{:04X} {loopback:08X}:{:04X} {ESTABLISHED} ",
        local.port(),
        remote.port()
    );
    // A table that changes while it is read may skip a row.
    (0..3).any(|_| std::fs::read_to_string("/proc/net/tcp").unwrap().contains(&row))
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_caller_is_disconnected_and_unpinned() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    // Each blob is larger than the buffers of two sockets.
    let contents: Vec<Vec<u8>> = (0..2).map(|seed| random_bytes(40 * MIB, 70 + seed)).collect();
    let paths: Vec<String> = contents.iter().map(|content| origin.blob("open", content)).collect();
    let node = Node::start(dir.path(), &origin, "quota = '46MiB'\n[timeouts]\nstall = '1500ms'").await;
    assert!(node.whole(&paths[0]).await == contents[0]);
    assert_eq!(node.total("nydus_p2p_finished_blobs_total").await, 1);
    let mut idle = tokio::net::TcpStream::connect(node.at).await.unwrap();
    let ask = format!("GET {}?ns={} HTTP/1.1\r\nHost: x\r\n\r\n", paths[0], node.registry);
    idle.write_all(ask.as_bytes()).await.unwrap();
    idle.readable().await.unwrap();
    // The caller holds its next pieces until it is disconnected; only then does the other blob fit.
    let caller = idle.local_addr().unwrap();
    wait::until_async("the mirror to hang up", async || !is_established(node.at, caller))
        .await
        .unwrap();
    assert!(node.whole(&paths[1]).await == contents[1]);
    assert_eq!(node.total("nydus_p2p_finished_blobs_total").await, 2);
    let mut got = Vec::new();
    let _ = idle.read_to_end(&mut got).await;
    assert!(
        got.len() < contents[0].len(),
        "all {} bytes came to a caller that did not read",
        got.len()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn headers_come_early_and_stalled_body_aborts() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let content = random_bytes(4 * MIB, 73);
    let path = origin.blob("open", &content);
    let limits = "[timeouts]\nheaders = \"300ms\"\nfirst_byte_registry = \"60s\"\nstall = \"1s\"";
    let node = Node::start(dir.path(), &origin, limits).await;
    // This gets the grant and no byte. Only the check for a whole blob may outlast the headers timeout.
    assert_eq!(send(node.get(&path).header("If-Match", "\"other\"")).await.0, 412);
    assert_eq!(node.part(&path, "bytes=0-9").await.2, content[..10]);
    origin.set(Mode::Silent);
    // The caller is authorized, but no bytes arrive.
    let begin = Instant::now();
    let answer = node
        .get(&path)
        .header("Range", "bytes=3145728-3145737")
        .send()
        .await
        .unwrap();
    assert_eq!(answer.status(), 206);
    assert!(
        begin.elapsed() < Duration::from_secs(30),
        "headers took {:?}, half of the registry's time",
        begin.elapsed()
    );
    assert!(answer.bytes().await.is_err(), "a body that never came is not whole");
    // Authorization for another repository times out just as soon.
    let (status, ..) = node.part(&path.replace("/open/", "/other/"), "bytes=0-9").await;
    assert_eq!(status, 503);
    origin.set(Mode::Plain);
    assert_eq!(
        node.part(&path, "bytes=3145728-3145737").await.2,
        content[3 * MIB..3 * MIB + 10]
    );
}
