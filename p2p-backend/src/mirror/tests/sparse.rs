//! Pieces that are read out of order.

use super::*;

const CACHED: &str = "nydus_p2p_disk_usage_bytes";

/// Requests a range as nydusd does.
async fn exact(node: &Node, path: &str, range: std::ops::Range<usize>) -> Vec<u8> {
    let range = format!("bytes={}-{}", range.start, range.end - 1);
    let (status, headers, bytes) = send(node.get(path).header("Range", range).header("X-Shoal-Verifies", "1")).await;
    assert!(
        status == 206 && headers.contains_key("x-shoal-exact-ranges"),
        "{status} {headers:?}"
    );
    bytes
}

#[tokio::test(flavor = "multi_thread")]
async fn piece_is_read_from_demanded_offset_first() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let content = random_bytes(3 * MIB, 31);
    let path = origin.blob("a", &content);
    let node = Node::start(dir.path(), &origin, LONG_TIMEOUTS).await;
    // Bodies stop after 64 KiB: from the start of the piece these bytes would never come.
    origin.set(Mode::Gated);
    assert_eq!(
        node.part(&path, "bytes=900000-900999").await.2,
        content[900_000..901_000]
    );
    assert_eq!(origin.gets(), [(900_000, MIB as u64 - 1)]);
    assert_eq!(node.metric("nydus_p2p_incomplete_pieces").await, 1);
    origin.open_gate();
    node.until(CACHED, MIB as u64).await;
    assert_eq!(origin.gets()[1..], [(0, 899_999)]);
    assert!(node.whole(&path).await == content);
}

#[tokio::test(flavor = "multi_thread")]
async fn exact_ranges_precede_remainders_and_shutdown_completes() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let content = random_bytes(2 * MIB, 32);
    let path = origin.blob("a", &content);
    let node = Node::start(dir.path(), &origin, LONG_TIMEOUTS).await;
    origin.set(Mode::Gated);
    // This transfer stalls, which keeps the link busy.
    node.part(&path, "bytes=1200000-1200009").await;
    for range in [500_000..510_000, 100_000..101_000, 505_000..520_000] {
        assert_eq!(exact(&node, &path, range.clone()).await, content[range]);
    }
    assert_eq!(
        origin.gets()[1..],
        [(500_000, 509_999), (100_000, 100_999), (510_000, 519_999)]
    );
    origin.open_gate();
    node.stop().await;
    let node = Node::start(dir.path(), &origin, "").await;
    assert!(node.whole(&path).await == content);
    let requested: u64 = origin.gets().iter().map(|(first, last)| last + 1 - first).sum();
    assert_eq!(requested, 2 * MIB as u64, "each byte once");
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_range_is_still_served() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let content = random_bytes(2 * MIB, 33);
    let path = origin.blob("a", &content);
    let node = Node::start(dir.path(), &origin, "").await;
    origin.set(Mode::CutAfter(700_000));
    assert!(exact(&node, &path, 100_000..1_400_000).await == content[100_000..1_400_000]);
    assert!(node.whole(&path).await == content);
}

#[tokio::test(flavor = "multi_thread")]
async fn reported_corrupt_partial_piece_is_refetched() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let content = random_bytes(2 * MIB, 34);
    let path = origin.blob("a", &content);
    let node = Node::start(dir.path(), &origin, "").await;
    origin.set(Mode::Corrupt);
    assert_ne!(exact(&node, &path, 500_000..500_100).await, content[500_000..500_100]);
    origin.set(Mode::Plain);
    let again = node
        .get(&path)
        .header("Range", "bytes=500000-500099")
        .header("X-Shoal-No-Peer", "1");
    assert_eq!(send(again).await.2, content[500_000..500_100]);
}
