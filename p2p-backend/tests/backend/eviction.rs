//! Caches that are too small, and caches of many blobs, in real processes.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;

use nix::sys::signal::Signal;
use nydus_test_support::mirror::Mirror;
use nydus_test_support::registry::{MockRegistry, blob_path};

use crate::node::{Node, ask, cluster, config};
use crate::server::random_bytes;

/// A node has new ports after it is configured, so each is done before the next joins.
fn cluster_with_quotas(registry: &MockRegistry, keys: &str, quotas: &[&str]) -> Vec<Node> {
    let mut nodes: Vec<Node> = Vec::new();
    for quota in quotas {
        let mut node = Node::start_with(&registry.host, 7, nodes.first().as_slice(), keys);
        node.configure("keep_free", &format!("quota = \"{quota}\"\nkeep_free"));
        nodes.push(node);
    }
    nodes.iter().for_each(|node| node.wait_for_members(nodes.len()));
    nodes
}

#[test]
fn small_caches_fail_no_read() {
    let content = random_bytes(21_000_000);
    let path = blob_path("some/repo", &content);
    for trust in ["members", "proof"] {
        let registry = MockRegistry::with_blob(&content);
        let nodes = cluster_with_quotas(&registry, &format!("trust = \"{trust}\""), &["0", "12MiB", "20GiB"]);
        let read = |node: &Node| assert!(node.get(&path) == (200, content.to_vec()), "{trust}");
        std::thread::scope(|scope| nodes.iter().for_each(|node| _ = scope.spawn(move || read(node))));
        nodes.iter().for_each(read);
        assert!(nodes.iter().all(|node| node.metric("nydus_p2p_swarm_quarantines_total") == 0));
        assert_eq!(nodes[0].metric("nydus_p2p_disk_usage_bytes"), 0);
        assert!((1..=12 << 20).contains(&nodes[1].metric("nydus_p2p_disk_usage_bytes")));
    }
}

#[test]
fn small_blob_is_one_file_and_reaches_peers() {
    let content = random_bytes(1500);
    let path = blob_path("some/repo", &content);
    let registry = MockRegistry::with_blob(&content);
    let mut nodes = cluster(&registry, 1);
    assert!(nodes[0].get(&path) == (200, content.to_vec()));
    nodes[0].wait_for_log(&["blob finished"]);
    nodes[0].kill(Signal::SIGTERM);
    // Beside it is the cache's id.
    assert_eq!(std::fs::read_dir(nodes[0].dir.path().join("data/blobs")).unwrap().count(), 2);
    // So many newer ones keep it asleep.
    for number in 0..1100 {
        let content = format!("{number}");
        let hex = blob_path("", content.as_bytes()).rsplit_once(':').unwrap().1.to_owned();
        std::fs::write(nodes[0].dir.path().join(format!("data/blobs/{hex}.data")), content).unwrap();
    }
    nodes[0].run();
    assert_eq!(nodes[0].metric("nydus_p2p_blobs"), 1101);
    // A newcomer that is itself the home node knows of no holder.
    let is_served_by_peer = |_| {
        let mut other = Node::start(&registry.host, 7, &[&nodes[0]]);
        other.wait_for_members(2);
        assert!(other.get(&path) == (200, content.to_vec()));
        let from_peer = other.peer_bytes() > 0;
        let sent = registry.take_sent().len();
        other.kill(Signal::SIGTERM);
        from_peer && sent == 0
    };
    registry.take_sent();
    assert!((0..20).any(is_served_by_peer));
}

#[test]
fn descriptors_follow_use_and_recover() {
    let dir = tempfile::tempdir().unwrap();
    let contents: Vec<_> = (1..=100).map(|size| random_bytes(1000 + size)).collect();
    let registry = MockRegistry::start();
    registry.answer_any_digest(&contents[0]);
    let blobs = dir.path().join("data/blobs");
    let mut limited = std::process::Command::new("prlimit");
    limited.args(["--nofile=64:64", env!("CARGO_BIN_EXE_nydus-p2p")]);
    let daemon = Mirror::start(limited, dir.path(), &config(&registry.host)).unwrap();
    let path = blob_path("some/repo", &contents[0]);
    let open = || std::fs::read_dir(format!("/proc/{}/fd", daemon.pid())).unwrap().flatten().collect::<Vec<_>>();
    let open_blobs = || open().iter().filter(|fd| fd.path().read_link().is_ok_and(|to| to.starts_with(&blobs))).count();
    // The registry sends the same bytes under every name, so each of these is written and then refuted.
    for content in &contents {
        drop(ask(&daemon.listen, "GET", &blob_path("some/repo", content), ""));
        assert!(open_blobs() <= 16);
    }
    let before = open().len();
    // No TCP listener takes so many.
    let control = dir.path().join("data/control.sock");
    let callers: Vec<_> = (0..70).map(|_| UnixStream::connect(&control).unwrap()).collect();
    daemon.until("the last descriptor", || open().len() >= 63).unwrap();
    drop(callers);
    // It accepts in order, so none of them is left in the backlog when it hangs up on this one.
    let mut last = UnixStream::connect(&control).unwrap();
    last.write_all(b"GET /cache HTTP/1.0\r\n\r\n").unwrap();
    last.read_to_end(&mut Vec::new()).unwrap();
    daemon.until("free descriptors", || open().len() <= before).unwrap();
    assert!(ask(&daemon.listen, "GET", &path, "").unwrap() == (200, contents[0].to_vec()));
    daemon.until("closed blobs", || open_blobs() == 0).unwrap();
}
