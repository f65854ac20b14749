//! A withdrawn right ends at the next manifest or whole blob, and the status port shows only what needs no login.

use std::time::Duration;

use nix::sys::signal::Signal;
use nydus_test_support::registry::{MockRegistry, Mode, digest};
use nydus_test_support::wait;

use crate::node::{Node, ask, cluster, settle};
use crate::server::random_bytes;

const OWNER: &str = "Bearer owner";
const MANIFEST: &str = r#"{"schemaVersion": 2}"#;

fn status(node: &Node, path: &str, headers: &str) -> u16 {
    ask(&node.listen, "GET", path, headers).unwrap().0
}

fn methods(registry: &MockRegistry) -> Vec<String> {
    registry
        .take_requests()
        .into_iter()
        .map(|request| request.method)
        .collect()
}

/// Returns the path of a new blob in `repository`, with its digest.
fn push(registry: &MockRegistry, repository: &str, size: u32) -> (String, String) {
    let content = random_bytes(size);
    registry.blob(repository, &content);
    (format!("/v2/{repository}/blobs/{}", digest(&content)), digest(&content))
}

#[test]
fn whole_download_and_manifest_ask_again_by_head() {
    for (is_manifest, headers) in [
        (true, ""),
        (false, ""),
        (false, "Range: bytes=0-\r\n"),
        (false, "Range: bytes=5-\r\nIf-Range: \"other\"\r\n"),
    ] {
        let registry = MockRegistry::start();
        registry.manifest("app", "1", MANIFEST);
        let (blob, _) = push(&registry, "app", 5000);
        let path = if is_manifest {
            format!("/v2/app/manifests/{}", digest(MANIFEST.as_bytes()))
        } else {
            blob
        };
        let node = Node::start(&registry.host, 7, &[]);
        node.wait_for_members(1);
        assert_eq!(node.get(&path).0, 200);
        node.settle();
        registry.take_requests();
        assert!(status(&node, &path, headers) < 300);
        assert_eq!(methods(&registry), ["HEAD"], "{path} {headers}");

        for outage in [Mode::Down, Mode::Status(429)] {
            registry.set(outage);
            assert!(status(&node, &path, headers) < 300);
        }
        registry.set(Mode::Plain);
        registry.only("app", OWNER);
        assert_eq!(status(&node, &path, headers), 401, "{path} {headers}");
    }
}

#[test]
fn slow_refusal_is_waited_for() {
    let registry = MockRegistry::start();
    let (path, _) = push(&registry, "app", 5000);
    let mut node = Node::prepare(&registry.host, 7, &[], "");
    node.configure("[swarm]", "[timeouts]\nheaders = \"50ms\"\n[swarm]");
    wait::until("the blob", || node.get(&path).0 == 200).unwrap();
    node.settle();

    registry.set(Mode::StallHead);
    std::thread::scope(|scope| {
        let download = scope.spawn(|| node.get(&path).0);
        wait::until("the check", || !registry.stalled().is_empty()).unwrap();
        // A range would have got its earlier grant by then.
        std::thread::sleep(Duration::from_millis(300));
        registry.only("app", OWNER);
        registry.set(Mode::Plain);
        assert_eq!(download.join().unwrap(), 401);
    });
}

#[test]
fn no_peer_and_no_upstream_mirror_vouches_for_a_whole_download() {
    let registry = MockRegistry::start();
    let (first, _) = push(&registry, "app", 5000);
    let (path, _) = push(&registry, "app", 3 << 20);
    let nodes = cluster(&registry, 2);
    let upstream = format!("[[mirror]]\nurl = \"http://{}\"\ntrusted = true\n", nodes[0].listen);
    let downstream = Node::start_with(&registry.host, 8, &[], &upstream);
    for node in [&nodes[1], &downstream] {
        for blob in [&path, &first] {
            assert_eq!(nodes[0].get(blob).0, 200);
        }
        assert_eq!(node.get(&first).0, 200);
        settle(&nodes);

        registry.only("app", OWNER);
        assert_eq!(node.get(&path).0, 401);
        registry.also("app", "");
    }
}

#[test]
fn public_grant_admits_ranges_no_longer_than_a_private_one() {
    let registry = MockRegistry::start();
    let (path, _) = push(&registry, "app", 5000);
    let mut node = Node::prepare(&registry.host, 7, &[], "");
    node.configure("[swarm]", "[rights]\ngrant = \"1s\"\npublic = \"60m\"\n[swarm]");
    assert_eq!(node.get(&path).0, 200);
    registry.only("app", OWNER);
    wait::until("the refusal", || status(&node, &path, "Range: bytes=5-9\r\n") == 401).unwrap();
}

#[test]
fn status_port_lists_only_public_blobs() {
    let registry = MockRegistry::start();
    registry.ask_for_password();
    let (open, open_digest) = push(&registry, "open", 5000);
    let (secret, _) = push(&registry, "secret", 6000);
    registry.only("secret", OWNER);
    let mut node = Node::start(&registry.host, 7, &[]);
    assert_eq!((node.get(&open).0, node.get_as(&secret, OWNER).0), (200, 200));
    let listed = |node: &Node| Vec::from_iter(node.public_blobs().into_iter().map(|blob| blob.digest));
    node.settle();
    assert_eq!(listed(&node), [&*open_digest]);
    assert_eq!(node.blobs().len(), 2);

    // A repository that was public gets a private blob.
    registry.only("open", OWNER);
    let (later, _) = push(&registry, "open", 7000);
    assert_eq!(node.get_as(&later, OWNER).0, 200);
    node.settle();
    node.kill(Signal::SIGTERM);
    node.run();
    assert_eq!(listed(&node), [open_digest]);

    assert_eq!(node.get(&open).0, 401);
    assert!(listed(&node).is_empty());
}
