//! `[[mirror]]` as a source in a cluster.

use std::time::Duration;

use nydus_test_support::registry::{MockRegistry, Mode, blob_path};

use crate::node::{Node, ask, cluster, cluster_with};
use crate::server::random_bytes;

const SIZE: u32 = 12 << 20;

fn behind(mirror: &str, trusted: bool) -> String {
    format!("[[mirror]]\nurl = \"http://{mirror}\"\ntrusted = {trusted}")
}

/// Adds a node with an upstream mirror to a cluster.
fn join(registry: &MockRegistry, nodes: &mut Vec<Node>, mirror: &str) {
    nodes.push(Node::start_with(&registry.host, 7, &[&nodes[0]], mirror));
    nodes.iter().for_each(|node| node.wait_for_members(nodes.len()));
}

#[test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
fn trusted_mirror_bytes_reach_peers() {
    let content = random_bytes(SIZE);
    let [registry, mirror] = [(); 2].map(|()| MockRegistry::with_blob(&content));
    for node in &cluster_with(&registry, 3, &behind(&mirror.host, true)) {
        assert!(node.get(&blob_path("a", &content)).1 == *content);
    }
    assert_eq!(registry.take_requests(), []);
    assert!(mirror.sent() < 2 * content.len(), "three nodes read it");
}

#[test]
fn untrusted_mirror_bytes_need_digest_match() {
    let content = random_bytes(SIZE);
    let path = blob_path("a", &content);
    for lies in [true, false] {
        let served: Vec<u8> = content.iter().map(|byte| byte ^ u8::from(lies)).collect();
        let registry = MockRegistry::with_blob(&content);
        let mirror = MockRegistry::start();
        mirror.answer_any_digest(&served);
        let mut nodes = cluster(&registry, 1);
        join(&registry, &mut nodes, &behind(&mirror.host, false));
        // Reads all but the last piece of the wrong bytes, so that no digest check detects them.
        let end = content.len() - (usize::from(lies) << 20);
        let range = format!("Range: bytes=0-{}\r\n", end - 1);
        assert!(ask(&nodes[1].listen, "GET", &path, &range).unwrap().1 == served[..end]);
        if !lies {
            nodes[1].settle();
            // Only HEAD works from here on.
            registry.set(Mode::CutAfter(0));
        }
        assert!(nodes[0].get(&path).1 == *content);
        assert_eq!(nodes[0].metric("nydus_p2p_swarm_quarantines_total"), 0);
    }
}

#[test]
fn member_mirror_does_not_deadlock() {
    let content = random_bytes(3 * SIZE);
    let registry = MockRegistry::with_blob(&content);
    // No timeout that would resolve a cycle before the reader gives up.
    let long_timeouts =
        "deadline = \"600s\"\n[timeouts]\nfirst_byte_mirror = \"600s\"\nheaders = \"60s\"\nstall = \"60s\"\n";
    let mut nodes = cluster_with(&registry, 1, long_timeouts);
    let mirror = long_timeouts.to_owned() + &behind(&nodes[0].listen, true);
    join(&registry, &mut nodes, &mirror);
    assert!(nodes[1].get(&blob_path("a", &content)).1 == *content);
    assert!(nodes.iter().all(|node| !node.log().contains("sent nothing")));
}

#[test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
fn registry_that_pauses_in_every_body_is_read_once() {
    let content = random_bytes(4 << 20);
    let registry = MockRegistry::with_blob(&content);
    registry.set(Mode::Pausing(Duration::from_secs(3)));
    let nodes = cluster_with(&registry, 3, "[timeouts]\nstall = '2s'\n");
    std::thread::scope(|scope| {
        for node in &nodes {
            scope.spawn(|| assert!(node.get(&blob_path("a", &content)).1 == *content));
        }
    });
    assert!(
        registry.sent() <= content.len() / 4 * 5,
        "{} bytes for {}",
        registry.sent(),
        content.len()
    );
}
