//! Downloads that take many requests.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn large_blob_is_read_in_several_ranges_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let node = Node::start(dir.path(), &origin, LONG_TIMEOUTS).await;
    let content = random_bytes(64 * MIB, 96);
    origin.set(Mode::Gated);
    let answer = node.get(&origin.blob("a", &content)).send().await.unwrap();
    wait::until_async("four bodies at the gate", async || origin.open_bodies() == 4)
        .await
        .unwrap();
    origin.open_gate();
    assert!(answer.bytes().await.unwrap() == content);
    assert_eq!(origin.lengths(), [8 * MIB; 8]);
}

/// Has a caller read so much of a large blob that the mirror knows its registry, and then gives that a fault until
/// `is_enough`.
async fn read_through(fault: Mode, is_enough: impl Fn(&MockRegistry) -> bool) {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let node = Node::start(dir.path(), &origin, "").await;
    let content = random_bytes(80 * MIB, 97);
    let answer = node.get(&origin.blob("a", &content)).send().await.unwrap();
    wait::until_async("the first window", async || origin.finished_bodies() >= 4)
        .await
        .unwrap();
    origin.set(fault);
    origin.take_requests();
    let rest = tokio::spawn(answer.bytes());
    wait::until_async("requests during the fault", async || is_enough(&origin))
        .await
        .unwrap();
    origin.set(Mode::Plain);
    assert!(rest.await.unwrap().unwrap() == content);
}

#[tokio::test(flavor = "multi_thread")]
async fn unanswered_or_dripping_range_is_requested_again() {
    for fault in [Mode::Silent, Mode::Throttled(Duration::from_secs(2))] {
        let reading = read_through(fault, |origin| !origin.gets().is_empty());
        tokio::time::timeout(Duration::from_secs(120), reading)
            .await
            .expect("either fault would last for minutes");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn short_outage_does_not_end_a_large_download() {
    let tries = |gets: Vec<(u64, u64)>| gets.iter().filter(|range| Some(*range) == gets.iter().min()).count();
    read_through(Mode::Down, |origin| tries(origin.gets()) >= 6).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resumed_download_is_told_to_renew_its_token() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let node = Node::start(dir.path(), &origin, "").await;
    let path = origin.blob("a", &random_bytes(MIB, 98));
    origin.only("a", "Bearer new");
    for (range, addition) in [("bytes=5-", ",error=\"invalid_token\""), ("bytes=5-9", "")] {
        let answer = node
            .get(&path)
            .bearer_auth("old")
            .header("range", range)
            .send()
            .await
            .unwrap();
        assert_eq!(answer.headers()["www-authenticate"], origin.challenge("a") + addition);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_blob_with_a_wrong_byte_breaks_off() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let node = Node::start(dir.path(), &origin, "").await;
    let mut content = vec![7; 32 * MIB + 5];
    let digest = nydus_rafs::Algorithm::Sha256.digest(&content);
    content[MIB] = 8;
    origin.answer_any_digest(&content);
    let answer = node.get(&format!("/v2/a/blobs/sha256:{digest}")).send().await.unwrap();
    assert_eq!(answer.status(), 200);
    assert!(answer.bytes().await.is_err());
}

async fn as_containerd(node: &Node, path: &str) -> reqwest::Result<bytes::Bytes> {
    let url = format!("http://{}{path}?ns={}", node.at, node.registry);
    let request = node.client.get(url).header("User-Agent", "containerd/2.1.0");
    request.send().await?.error_for_status()?.bytes().await
}

#[tokio::test(flavor = "multi_thread")]
async fn blob_is_checked_after_containerd_has_it() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let node = Node::start(dir.path(), &origin, "").await;
    let content = random_bytes(32 * MIB + 5, 99);
    let path = origin.blob("a", &content);
    assert!(as_containerd(&node, &path).await.unwrap() == content);
    node.until("nydus_p2p_finished_blobs_total", 1).await;

    origin.take_sent();
    assert!(as_containerd(&node, &path).await.unwrap() == content);
    assert_eq!(origin.sent(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn containerd_gets_wrong_bytes_only_once() {
    for retries_at_once in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let origin = MockRegistry::start();
        let liar = MockRegistry::start();
        let content = random_bytes(32 * MIB + 5, 100);
        let path = origin.blob("open", &content);
        liar.blob("open", &content);
        liar.set(Mode::Corrupt);
        let settings = format!("[[mirror]]\nurl = \"http://{}\"", liar.host);
        let node = Node::start(dir.path(), &origin, &settings).await;

        let first = as_containerd(&node, &path).await.unwrap();
        assert!(
            first.len() == content.len() && first != content,
            "the first download does not wait for the check"
        );
        if !retries_at_once {
            node.until("nydus_p2p_refuted_blobs_total", 1).await;
        }
        assert!(as_containerd(&node, &path).await.unwrap() == content);
        assert_eq!(node.total("nydus_p2p_refuted_blobs_total").await, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn blob_that_cannot_be_checked_later_is_checked_for_containerd() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let node = Node::start(dir.path(), &origin, "quota = \"16MiB\"").await;
    let path = origin.blob("a", &random_bytes(32 * MIB + 5, 101));
    origin.set(Mode::Corrupt);
    assert!(as_containerd(&node, &path).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn layers_of_a_start_are_fetched_when_containerd_reads_their_manifest() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let node = Node::start(dir.path(), &origin, "").await;
    let mut seeds = 0..;
    for image in [
        [("nydus-blob-optimized", false), ("other", false)],
        [("nydus-blob", false), ("nydus-bootstrap", true)],
        [("nydus-blob-optimized", true), ("nydus-bootstrap", true)],
    ] {
        let contents = image.map(|_| random_bytes(3 * MIB, seeds.next().unwrap()));
        let paths = contents.each_ref().map(|content| origin.blob("a", content));
        let layers = [0, 1].map(|at| {
            let annotations = serde_json::json!({format!("containerd.io/snapshot/{}", image[at].0): "true"});
            serde_json::json!({"digest": paths[at].rsplit('/').next(), "size": 3 * MIB, "annotations": annotations})
        });
        let manifest = serde_json::json!({"schemaVersion": 2, "layers": layers});
        origin.manifest("a", "1", &manifest.to_string());
        as_containerd(&node, "/v2/a/manifests/1").await.unwrap();
        node.settle().await;

        for (at, (annotation, is_fetched)) in image.into_iter().enumerate() {
            origin.take_sent();
            assert!(as_containerd(&node, &paths[at]).await.unwrap() == contents[at]);
            assert_eq!(origin.sent() == 0, is_fetched, "{annotation} in {image:?}");
        }
    }
}
