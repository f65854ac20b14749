//! Caches that are too small, and caches of many blobs, in real processes.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;

use nix::sys::signal::Signal;
use nydus_backend_core::cluster::identity::Identity;
use nydus_rafs::Algorithm;
use nydus_scheduler::{Member, Object, Time, View, Zone};
use nydus_test_support::mirror::Mirror;
use nydus_test_support::registry::{MockRegistry, blob_path};
use nydus_test_support::wait;

use crate::node::{Node, ask, config};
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
        assert!(
            nodes
                .iter()
                .all(|node| node.metric("nydus_p2p_swarm_quarantines_total") == 0)
        );
        assert_eq!(nodes[0].metric("nydus_p2p_disk_usage_bytes"), 0);
        assert!((1..=12 << 20).contains(&nodes[1].metric("nydus_p2p_disk_usage_bytes")));
    }
}

#[test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
fn nodes_without_room_share_pieces_from_memory() {
    let content = random_bytes(6_000_000);
    let path = blob_path("some/repo", &content);
    let registry = MockRegistry::with_blob(&content);
    let nodes = cluster_with_quotas(&registry, "", &["0", "0", "0"]);
    let read = |node: &Node| assert!(node.get(&path) == (200, content.to_vec()));
    read(&nodes[0]);
    read(&nodes[1]);
    assert!(nodes[1].peer_bytes() > 0);
    assert!(
        registry.sent() < 2 * content.len(),
        "the registry sent {} bytes",
        registry.sent()
    );
    assert!(nodes.iter().all(|node| node.metric("nydus_p2p_disk_usage_bytes") == 0));
    for node in &nodes {
        wait::until("the memory to be freed", || node.metric("nydus_p2p_blobs") == 0).unwrap();
    }
    read(&nodes[2]);
}

/// Prepares two nodes, of which the first is the home node of a small blob.
fn ranked_as_homes(registry: &MockRegistry, content: &[u8]) -> [Node; 2] {
    let mut nodes = [(); 2].map(|()| Node::prepare(&registry.host, 7, &[], ""));
    let members = nodes.each_ref().map(|node| {
        let data_dir = node.dir.path().join("data");
        std::fs::create_dir(&data_dir).unwrap();
        Member {
            peer: Identity::take_up(&data_dir).unwrap().peer(),
            zone: Zone::default(),
            since: Time(0),
            home: true,
        }
    });
    let object = Object(Algorithm::Sha256.digest(content));
    let homes = View::new(members.to_vec(), Time(0)).homes_among(&object, 0, |_| true);
    if homes[0] != members[0].peer {
        nodes.reverse();
    }
    nodes
}

#[test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
fn small_blob_is_one_file_and_reaches_peers() {
    let content = random_bytes(1500);
    let path = blob_path("some/repo", &content);
    let registry = MockRegistry::with_blob(&content);
    // A sleeping blob is not announced. A home node that lacks it asks the others, but lets the registry race them.
    let [mut holder, mut newcomer] = ranked_as_homes(&registry, &content);
    holder.run();
    holder.wait_for_members(1);
    assert!(holder.get(&path) == (200, content.to_vec()));
    holder.settle();
    holder.kill(Signal::SIGTERM);
    // Beside it is the cache's id.
    assert_eq!(
        std::fs::read_dir(holder.dir.path().join("data/blobs")).unwrap().count(),
        2
    );
    // So many newer ones keep it asleep.
    for number in 0..1100 {
        let content = format!("{number}");
        let hex = blob_path("", content.as_bytes()).rsplit_once(':').unwrap().1.to_owned();
        std::fs::write(holder.dir.path().join(format!("data/blobs/{hex}.data")), content).unwrap();
    }
    holder.run();
    assert_eq!(holder.metric("nydus_p2p_blobs"), 1101);
    newcomer.edit("seeds = []", &format!("seeds = [{:?}]", holder.swarm));
    newcomer.run();
    holder.wait_for_members(2);
    newcomer.wait_for_members(2);
    assert!(newcomer.get(&path) == (200, content.to_vec()));
    assert_eq!((newcomer.peer_bytes(), registry.sent()), (1500, 1500));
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
    let open = || {
        std::fs::read_dir(format!("/proc/{}/fd", daemon.pid()))
            .unwrap()
            .flatten()
            .collect::<Vec<_>>()
    };
    let open_blobs = || {
        open()
            .iter()
            .filter(|fd| fd.path().read_link().is_ok_and(|to| to.starts_with(&blobs)))
            .count()
    };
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
