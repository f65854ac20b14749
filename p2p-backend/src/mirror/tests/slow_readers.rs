//! The memory cost of slow callers.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn callers_share_read_ahead_budget() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let node = Node::start(dir.path(), &origin, LONG_TIMEOUTS).await;
    let content = random_bytes(8 * MIB + 12, 95);
    origin.set(Mode::Gated);
    let mut answers = Vec::new();
    for caller in 0..12 {
        answers.push(
            node.get(&origin.blob("a", &content[caller..][..8 * MIB]))
                .send()
                .await
                .unwrap(),
        );
    }
    let pieces: Vec<u64> = origin
        .gets()
        .iter()
        .map(|(first, last)| (last + 1 - first) / MIB as u64)
        .collect();
    assert_eq!(pieces, [8, 8, 8, 8, 8, 8, 8, 8, 1, 1, 1, 1]);
    let last = answers.pop().unwrap();
    drop(answers);
    origin.open_gate();
    assert!(last.bytes().await.unwrap() == content[11..][..8 * MIB]);
}
