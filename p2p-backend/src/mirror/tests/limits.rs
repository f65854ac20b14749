//! The quota, the shares of the disk, a deleted cache, and what nydusctl and nydusd ask about the cache.

use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use nydus_control::socket::{Cache, Pruned, Verified};
use nydus_registry::{Route, RouteOptions};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

const FINISHED: &str = "nydus_p2p_finished_blobs_total";

/// Returns the allocated bytes of a directory tree.
fn du(path: &Path) -> usize {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    path.metadata().map_or(0, |found| found.blocks() as usize * 512)
        + entries.map(|entry| du(&entry.path())).sum::<usize>()
}

/// Sends GET, or POST with a body, to the control socket.
async fn control<T: serde::de::DeserializeOwned>(
    dir: &Path,
    path: &str,
    body: Option<serde_json::Value>,
) -> Result<T, String> {
    let mut stream = tokio::net::UnixStream::connect(dir.join("control.sock"))
        .await
        .map_err(|error| error.to_string())?;
    let (method, body) = body.map_or(("GET", String::new()), |body| ("POST", body.to_string()));
    let request = format!(
        "{method} {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    serde_json::from_str(answer.split_once("\r\n\r\n").unwrap().1).map_err(|_| answer.clone())
}

fn hex_of(path: &str) -> &str {
    path.rsplit_once(':').unwrap().1
}

fn blob(origin: &MockRegistry, size: usize, seed: u64) -> (String, Vec<u8>) {
    let content = random_bytes(size, seed);
    (origin.blob("a", &content), content)
}

/// Reads a blob, and returns the bytes that the registry sent for it.
async fn read(node: &Node, origin: &MockRegistry, (path, content): &(String, Vec<u8>)) -> usize {
    let before = origin.sent();
    assert!(node.whole(path).await == *content);
    origin.sent() - before
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_blob_spares_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let small = [blob(&origin, 5 * MIB, 1), blob(&origin, 900, 2)];
    let large = blob(&origin, 50 * MIB + 7, 3);
    let node = Node::start(dir.path(), &origin, "quota = \"24MiB\"").await;
    for blob in &small {
        read(&node, &origin, blob).await;
    }
    node.until(FINISHED, 2).await;
    assert_eq!(
        read(&node, &origin, &large).await,
        large.1.len(),
        "nothing is evicted before its reader has it"
    );
    // A reader has its bytes before they are written, and the next one joins a piece that is still in memory.
    let evicted = async || node.metric("nydus_p2p_evicted_bytes_total").await as usize;
    let cached = async || node.metric("nydus_p2p_disk_usage_bytes").await as usize;
    let is_written = async || evicted().await + cached().await == origin.sent();
    wait::until_async("every byte to be cached or evicted", is_written)
        .await
        .unwrap();
    assert!(evicted().await >= 31 * MIB);
    let before = origin.sent();
    // Writes end in any order, so any of its pieces may be the ones that stayed.
    for at in (0..50).rev().map(|piece| piece * MIB) {
        let (_, _, bytes) = node.part(&large.0, &format!("bytes={at}-{}", at + MIB - 1)).await;
        assert!(bytes == large.1[at..at + MIB]);
    }
    for blob in &small {
        assert_eq!(read(&node, &origin, blob).await, 0);
    }
    wait::until_async("every byte to be cached or evicted", is_written)
        .await
        .unwrap();
    let refetched = origin.sent() - before;
    assert!(refetched >= 31 * MIB, "{refetched}");
    assert_eq!(node.metric("nydus_p2p_refetched_bytes_total").await, refetched as u64);
    node.stop().await;
    assert!((16 * MIB..=24 * MIB).contains(&du(dir.path())), "{}", du(dir.path()));

    let _node = Node::start(dir.path(), &origin, "quota = \"4MiB\"").await;
    wait::until_async("the lower quota holds", async || du(dir.path()) <= 4 * MIB)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn zero_quota_serves_and_stores_nothing() {
    for (mode, transfers) in [(Mode::Plain, 1), (Mode::NoRanges, 1), (Mode::PullThrough, 2)] {
        let dir = tempfile::tempdir().unwrap();
        let origin = MockRegistry::start();
        let blob = blob(&origin, 18 * MIB + 1, 4);
        origin.set(mode.clone());
        let node = Node::start(dir.path(), &origin, "quota = 0\nprefetch = true").await;
        assert_eq!(read(&node, &origin, &blob).await, transfers * blob.1.len(), "{mode:?}");
        assert_eq!(
            node.part(&blob.0, "bytes=3000000-3000009").await.2,
            blob.1[3_000_000..3_000_010]
        );
        assert!(
            node.metric("nydus_p2p_disk_allocated_bytes").await < 64 << 10,
            "{mode:?}"
        );
        assert_eq!(std::fs::read_dir(dir.path().join("blobs")).unwrap().count(), 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cache_yields_to_other_programs() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let Some(_mounted) = Tmpfs::mount(dir.path(), "size=100m") else {
        return;
    };
    let data = dir.path().join("data");
    let blobs = [5, 6, 7].map(|seed| blob(&origin, 6 * MIB, seed));
    let node = Node::exactly(
        config(&data, &[&origin], "prefetch = true\nmin_free = '16%'"),
        origin.host.clone(),
    )
    .await;
    for blob in &blobs[..2] {
        read(&node, &origin, blob).await;
    }
    // Storing a piece counts as a use, and can come after its reader has it.
    node.until(FINISHED, 2).await;
    read(&node, &origin, &blobs[0]).await;
    let filler = std::fs::File::create(dir.path().join("filler")).unwrap();
    let fill = |mib: usize| nix::fcntl::posix_fallocate(&filler, 0, (mib * MIB) as i64).unwrap();
    fill(73);
    wait::until_async("20 % are free", async || du(&data) <= 7 * MIB)
        .await
        .unwrap();
    assert_eq!(read(&node, &origin, &blobs[0]).await, 0, "the more recent blob stays");
    fill(90);
    wait::until_async("the working minimum is left", async || du(&data) <= 2 * MIB)
        .await
        .unwrap();
    assert!(du(&data) > MIB);

    let before = origin.sent();
    let tiny = blob(&origin, MIB + 9, 8);
    assert_eq!(node.part(&tiny.0, &format!("bytes={MIB}-")).await.2, tiny.1[MIB..]);
    assert_eq!(read(&node, &origin, &blobs[2]).await, 6 * MIB);
    node.stop().await;
    assert_eq!(origin.sent() - before, 6 * MIB + 9, "nothing is prefetched");
    assert!(du(&data) <= 2 * MIB);
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_replaces_oldest_pieces() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let Some(_mounted) = Tmpfs::mount(dir.path(), "size=8m") else {
        return;
    };
    let node = Node::start(dir.path(), &origin, "").await;
    for number in 0..4 {
        let blob = blob(&origin, 3 * MIB, 10 + number);
        read(&node, &origin, &blob).await;
        node.until(FINISHED, number + 1).await;
        assert_eq!(read(&node, &origin, &blob).await, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn small_blobs_leave_inodes_free() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let Some(_mounted) = Tmpfs::mount(dir.path(), "size=64m,nr_inodes=50") else {
        return;
    };
    let node = Node::exactly(config(dir.path(), &[&origin], "keep_free = '20%'"), origin.host.clone()).await;
    let large = blob(&origin, 2 * MIB, 99);
    read(&node, &origin, &large).await;
    for number in 0..60 {
        read(&node, &origin, &blob(&origin, 100, 100 + number)).await;
        node.until(FINISHED, number + 2).await;
    }
    assert!(nix::sys::statvfs::statvfs(dir.path()).unwrap().files_free() >= 7);
    assert_eq!(read(&node, &origin, &large).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_cache_comes_back() {
    let root = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let dir = root.path().join("data");
    let blobs = [blob(&origin, 3 * MIB, 20), blob(&origin, 100, 21)];
    let node = Node::start(&dir, &origin, "").await;
    for (round, deleted) in (1..).zip([Some("blobs"), Some(""), None]) {
        for blob in &blobs {
            assert_eq!(read(&node, &origin, blob).await, blob.1.len());
        }
        node.until(FINISHED, 2 * round).await;
        let Some(deleted) = deleted else { break };
        // The mirror may write its grants meanwhile.
        wait::until_async("deleted", async || std::fs::remove_dir_all(dir.join(deleted)).is_ok())
            .await
            .unwrap();
        node.until("nydus_p2p_disk_usage_bytes", 0).await;
        let targets = || {
            std::fs::read_dir("/proc/self/fd")
                .unwrap()
                .filter_map(|fd| fd.ok()?.path().read_link().ok())
        };
        wait::until_async("the files are closed", async || {
            !targets().any(|target| target.starts_with(dir.join("blobs")))
        })
        .await
        .unwrap();
        let is_back = async || dir.join("blobs").exists() && control::<Cache>(&dir, "/cache", None).await.is_ok();
        wait::until_async("the directory and the socket are back", is_back)
            .await
            .unwrap();
    }
    assert!(matches!(
        Mirror::open(config(&dir, &[&origin], "")).await,
        Err(MirrorError::Store(StoreError::Taken { .. }))
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_lists_verifies_and_prunes() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let dir = dir.path();
    let blobs = [(4 * MIB, 30), (2000, 31), (3 * MIB, 32)].map(|(size, seed)| blob(&origin, size, seed));
    let [large, small, other] = blobs.each_ref().map(|blob| hex_of(&blob.0));
    let node = Node::start(dir, &origin, "").await;
    for blob in &blobs {
        read(&node, &origin, blob).await;
    }
    node.until(FINISHED, 3).await;
    let listed = control::<Cache>(dir, "/cache", None).await.unwrap().blobs;
    assert_eq!(
        (listed[small].size, listed[small].cached, listed[small].used),
        (2000, 2000, 4096)
    );
    node.stop().await;
    let node = Node::start(dir, &origin, "").await;
    let again = control::<Cache>(dir, "/cache", None).await.unwrap().blobs;
    assert_eq!(
        (again[small], again[large].last_read),
        (listed[small], listed[large].last_read)
    );
    assert_eq!(read(&node, &origin, &blobs[0]).await, 0);

    for (hex, at) in [(large, 2 * MIB as u64), (small, 5)] {
        let file = std::fs::File::options()
            .write(true)
            .open(dir.join(format!("blobs/{hex}.data")))
            .unwrap();
        file.write_all_at(b"damage", at).unwrap();
    }
    let verified: Verified = control(dir, "/cache/verify", Some(json!({"blobs": null})))
        .await
        .unwrap();
    let found = [large, small, other].map(|hex| (verified[hex].pieces, verified[hex].corrupt));
    assert_eq!(found, [(4, 1), (1, 1), (3, 0)]);
    assert_eq!(
        (
            read(&node, &origin, &blobs[0]).await,
            read(&node, &origin, &blobs[1]).await
        ),
        (MIB, 2000)
    );
    node.until(FINISHED, 2).await;

    let prune = async |body| control::<Pruned>(dir, "/cache/prune", Some(body)).await;
    assert!(
        prune(json!({"blobs": ["x"], "to": 0}))
            .await
            .unwrap_err()
            .contains("64 hex digits")
    );
    let pruned = prune(json!({"blobs": [other], "to": 0})).await.unwrap();
    assert!(
        (3 << 20..4 << 20).contains(&pruned.freed) && pruned.kept.is_empty(),
        "{pruned:?}"
    );
    prune(json!({"blobs": null, "to": 3 * MIB})).await.unwrap();
    assert!((2 * MIB..=3 * MIB).contains(&du(dir)), "{}", du(dir));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_upstream_confirms_a_blob() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let (path, id) = (blob(&origin, 4 * MIB, 40).0, |path: &str| hex_of(path).parse().unwrap());
    // Only the account that the mirror lends may read.
    origin.only("a", "Basic dTpw");
    origin.ask_for_password();
    std::fs::write(dir.path().join("password"), "p").unwrap();
    let mut lending = config(&dir.path().join("data"), &[&origin], "");
    lending.registries[0].lend = Some(nydus_backend_core::settings::upstreams::Account {
        username: "u".into(),
        password_file: dir.path().join("password"),
    });
    let node = Node::with(lending, origin.host.clone()).await;
    let route = |mut settings: serde_json::Value| {
        (settings["scheme"], settings["host"], settings["repo"]) = (json!("http"), json!(origin.host), json!("a"));
        let config = nydus_registry::Backend::Registry(serde_json::from_value(settings).unwrap());
        Route::open(&config, RouteOptions::default()).unwrap()
    };
    let direct = route(json!({"auth": "dTpw"}));
    let mirrored = route(json!({"mirrors": [{"host": format!("http://{}", node.at)}]}));
    node.part(&path, &format!("bytes={MIB}-{}", 3 * MIB - 1)).await;
    let cached = Vec::from_iter(std::iter::once(1 << 20..3 << 20));
    wait::until_async("listed", async || mirrored.mirrored(&id(&path)).await == cached)
        .await
        .unwrap();
    assert_eq!(direct.mirrored(&id(&path)).await, []);
    assert!(route(json!({})).confirm(&id(&path)).await.unwrap_err().is_denied());
    for (mode, confirmed) in [
        (Mode::Plain, true),
        (Mode::NoHead, true),
        (Mode::Status(503), false),
        (Mode::Status(404), false),
    ] {
        origin.set(mode.clone());
        for route in [&direct, &mirrored] {
            assert_eq!(route.confirm(&id(&path)).await.is_ok(), confirmed, "{mode:?}");
        }
    }
    assert_eq!(node.metric("nydus_p2p_disk_usage_bytes").await, 2 << 20);

    // A mirror that does not know the question.
    let other = MockRegistry::start();
    blob(&other, 4 * MIB, 40);
    let unaware = route(json!({"mirrors": [{"host": other.url()}]}));
    assert!(unaware.confirm(&id(&path)).await.is_err() && unaware.mirrored(&id(&path)).await.is_empty());
}
