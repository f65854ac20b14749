//! A node whose seed is not up yet.

use std::time::{Duration, Instant};

use nydus_registry::registry::head::AWAITED;
use nydus_test_support::process::free_port;
use nydus_test_support::registry::{MockRegistry, Mode};
use nydus_test_support::wait;

use crate::node::{Node, ask};
use crate::server::random_bytes;

const FORMING: Duration = Duration::from_secs(3);

fn start_without_seed(registry: &MockRegistry) -> Node {
    let mut node = Node::prepare(&registry.host, 7, &[], "");
    node.configure(
        "seeds = []",
        &format!("seeds = [\"127.0.0.1:{}\"]", free_port().unwrap()),
    );
    node
}

#[test]
fn pull_waits_for_missing_seed() {
    let registry = MockRegistry::start();
    let path = registry.blob("some/repo", b"a layer");
    let begin = Instant::now();
    let node = start_without_seed(&registry);
    std::thread::scope(|scope| {
        scope.spawn(|| assert_eq!(node.get(&path), (200, b"a layer".to_vec())));
        wait::until("a read of the registry", || registry.sent() > 0).unwrap();
        assert!(begin.elapsed() >= FORMING);
    });
}

#[test]
fn pull_of_blob_without_size_waits_too() {
    let registry = MockRegistry::start();
    let content = random_bytes(3 << 20);
    let path = registry.blob("some/repo", &content);
    registry.set(Mode::NoLength);
    let begin = Instant::now();
    let node = start_without_seed(&registry);
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(node.get(&path) == (200, content.to_vec())));
        node.wait_for_log(&["spooling the whole blob"]);
        assert!(begin.elapsed() >= FORMING);
    });
}

#[test]
#[ignore = "quiet: its reads must fit into the first 3 s of a node"]
fn lazy_read_and_its_prefetch_pass_a_waiting_pull() {
    let registry = MockRegistry::start();
    let path = registry.blob("some/repo", &random_bytes(3 << 20));
    let begin = Instant::now();
    let node = start_without_seed(&registry);
    let status = |method, headers: &str| ask(&node.listen, method, &path, headers).unwrap().0;
    std::thread::scope(|scope| {
        let pull = scope.spawn(|| status("GET", ""));
        let prefetch = scope.spawn(|| status("GET", "Range: bytes=2000000-2999999\r\nX-Dragonfly-Priority: 1\r\n"));
        assert_eq!(status("GET", "Range: bytes=0-99\r\n"), 206);
        std::thread::sleep(FORMING / 6);
        assert!(!prefetch.is_finished());
        assert_eq!(
            status("HEAD", &format!("Range: bytes=2000000-2000099\r\n{AWAITED}: 1\r\n")),
            200
        );
        assert_eq!(prefetch.join().unwrap(), 206);
        assert!(begin.elapsed() < FORMING && !pull.is_finished());
    });
}
