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
