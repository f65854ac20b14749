//! Each way to ask, against each kind of caller and origin: only the owner gets private bytes, and only where they are.

mod lent;
mod origins;
mod scopes;
mod upgrade;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::Ordering::SeqCst;

use nix::sys::signal::Signal;
use nydus_test_support::registry::{MockRegistry, blob_path, digest};

use self::origins::{COMMIT, DIGEST, MANIFEST, MARK, OWNER, Origin, Origins};
use crate::any_registry::isolated_at;
use crate::node::{Node, ask};
use crate::server::{Reply, Server, random_bytes};

const CALLERS: [&str; 3] = [OWNER, "Authorization: Bearer other\r\n", ""];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    Range,
    Blob,
    Manifest,
    Tag,
    Profile,
    Proxy,
    ModelImage,
    ModelBlob,
    PackageRange,
    Package,
    HubFile,
}

impl Way {
    const ALL: [Self; 11] = [
        Self::Range,
        Self::Blob,
        Self::Manifest,
        Self::Tag,
        Self::Profile,
        Self::Proxy,
        Self::ModelImage,
        Self::ModelBlob,
        Self::PackageRange,
        Self::Package,
        Self::HubFile,
    ];

    fn target(self, origin: Origin) -> String {
        let name = origin.name();
        let registry = origin.registry();
        let layer = &*DIGEST;
        match self {
            Self::Blob | Self::Range => format!("/v2/{name}/blobs/{layer}?ns={registry}"),
            Self::Manifest => format!("/v2/{name}/manifests/{}?ns={registry}", digest(&MANIFEST)),
            Self::Tag => format!("/v2/{name}/manifests/1?ns={registry}"),
            Self::Profile => format!("/v2/{name}/profiles/{layer}?ns={registry}"),
            Self::Proxy => format!("http://{registry}/v2/{name}/blobs/{layer}"),
            Self::ModelImage => format!("/v2/model/{registry}/{name}/manifests/latest"),
            Self::ModelBlob => format!("/v2/model/{registry}/{name}/blobs/{layer}"),
            Self::Package | Self::PackageRange => format!("/pypi/py/files/inner.test/files/{name}/{name}-1.whl"),
            Self::HubFile => format!("/hf/hub/org/{name}/resolve/{COMMIT}/weights"),
        }
    }

    /// Returns whether the caller gets something private.
    fn opens(self, node: &Node, origin: Origin, caller: &str) -> bool {
        let range = if matches!(self, Self::Range | Self::PackageRange) {
            "Range: bytes=8-4095\r\n"
        } else {
            ""
        };
        if self == Self::Tag {
            // A tag that is known is answered from the cache.
            ask(&node.listen, "HEAD", &self.target(origin), caller).unwrap();
        }
        let request = format!(
            "GET {} HTTP/1.1\r\nHost: x\r\n{caller}{range}Connection: close\r\n\r\n",
            self.target(origin)
        );
        let answer = exchange(node, &request);
        println!("{self:?} at {origin:?} as {caller:?}: {:?}", answer.lines().next());
        // The image has the sums of the layer's pieces.
        answer.contains(MARK) || (self == Self::ModelImage && answer.starts_with("HTTP/1.1 200"))
    }
}

/// Returns all that arrives, also of a response that breaks off.
fn exchange(node: &Node, request: &str) -> String {
    let mut stream = TcpStream::connect(&node.listen).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = Vec::new();
    if let Err(error) = stream.read_to_end(&mut answer) {
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    }
    String::from_utf8_lossy(&answer).into_owned()
}

/// Returns a node that serves as much in an outage as an operator can allow.
fn node(origins: &Origins, seeds: &[&Node]) -> Node {
    let node = Node::prepare("inner.test", 7, seeds, &origins.config);
    node.edit("data_dir", "stale_tags = true\ndata_dir");
    node
}

/// Returns two nodes, which find each other again after a restart.
fn pair(origins: &Origins) -> [Node; 2] {
    let nodes = [(4011, 4021), (4021, 4011)].map(|(own, other)| {
        let mut node = node(origins, &[]);
        node.edit(
            "[swarm]\nlisten = \"127.0.0.1:0\"",
            &format!("[swarm]\nlisten = \"127.0.0.1:{own}\""),
        );
        node.edit("seeds = []", &format!("seeds = [\"127.0.0.1:{other}\"]"));
        node.run();
        node
    });
    nodes.iter().for_each(|node| node.wait_for_members(2));
    nodes
}

fn restart(node: &mut Node) {
    node.kill(Signal::SIGTERM);
    node.run();
    node.wait_for_members(2);
}

fn put_profiles(node: &Node) {
    for origin in Origin::ALL.into_iter().filter(|origin| origin.has_content()) {
        let head = format!("PUT {} HTTP/1.1\r\nHost: x\r\n{OWNER}", Way::Profile.target(origin));
        let answer = exchange(
            node,
            &format!(
                "{head}Content-Length: {}\r\nConnection: close\r\n\r\n{MARK}",
                MARK.len()
            ),
        );
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }
}

fn assert_owner_reads(node: &Node, ways: &[Way], situation: &str) {
    for origin in Origin::ALL.into_iter().filter(|origin| origin.has_content()) {
        for way in ways {
            assert!(
                way.opens(node, origin, OWNER),
                "{situation}: the owner is refused {way:?} at {origin:?}"
            );
        }
    }
}

fn assert_no_leak(node: &Node, situation: &str) {
    let askers = Origin::ALL
        .into_iter()
        .flat_map(|origin| CALLERS.map(|caller| (origin, caller)));
    let askers = askers.filter(|(origin, caller)| !(*caller == OWNER && origin.has_content()));
    let cells = askers.flat_map(|(origin, caller)| Way::ALL.map(|way| (origin, caller, way)));
    // Side by side, because a refusal may come only after the retries.
    let leaks: Vec<_> = std::thread::scope(|scope| {
        let run = |cell @ (origin, caller, way): (_, &'static str, Way)| {
            scope.spawn(move || way.opens(node, origin, caller).then_some(cell))
        };
        let running: Vec<_> = cells.map(run).collect();
        running.into_iter().filter_map(|cell| cell.join().unwrap()).collect()
    });
    assert_eq!(leaks, [], "{situation}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_way_opens_private_bytes() {
    let Some(authority) = isolated_at("rights::no_way_opens_private_bytes").await else {
        return;
    };
    let origins = Origins::start(&authority).await;
    let [mut holder, peer] = pair(&origins);
    put_profiles(&holder);
    assert_owner_reads(&holder, &Way::ALL, "at first");
    assert_no_leak(&holder, "on the node that has them");
    assert_no_leak(&peer, "through a peer");
    assert_owner_reads(&peer, &Way::ALL, "through a peer");

    origins.is_down.store(true, SeqCst);
    assert_no_leak(&holder, "in an outage");
    assert_owner_reads(&holder, &Way::ALL, "in an outage");
    restart(&mut holder);
    assert_no_leak(&holder, "after a restart in an outage");
    assert_owner_reads(
        &holder,
        &[Way::Blob, Way::Profile, Way::Package, Way::HubFile],
        "after a restart in an outage",
    );

    origins.is_down.store(false, SeqCst);
    assert_no_leak(&holder, "after a restart");
    assert_owner_reads(&holder, &Way::ALL, "after a restart");
}

/// `SHOAL_SEED` chooses other steps.
#[tokio::test(flavor = "multi_thread")]
async fn no_order_of_steps_opens_private_bytes() {
    let Some(authority) = isolated_at("rights::no_order_of_steps_opens_private_bytes").await else {
        return;
    };
    let seed = std::env::var("SHOAL_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut random = fastrand::Rng::with_seed(seed);
    let origins = Origins::start(&authority).await;
    let mut nodes = pair(&origins);
    put_profiles(&nodes[0]);
    for step in 0..150 {
        let node = &mut nodes[random.usize(0..2)];
        let origin = random.choice(Origin::ALL).unwrap();
        let caller = random.choice(CALLERS).unwrap();
        let way = random.choice(Way::ALL).unwrap();
        match random.usize(0..100) {
            0 => restart(node),
            1..3 => origins.is_down.store(true, SeqCst),
            3..12 => origins.is_down.store(false, SeqCst),
            _ => {
                let may_read = caller == OWNER && origin.has_content();
                let has_read = way.opens(node, origin, caller);
                assert!(
                    may_read || !has_read,
                    "seed {seed}, step {step}: {caller:?} gets {way:?} at {origin:?}"
                );
            }
        }
    }
    origins.is_down.store(false, SeqCst);
    nodes
        .iter()
        .for_each(|node| assert_owner_reads(node, &Way::ALL, &format!("seed {seed}, at the end")));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
async fn crowd_behind_redirects_reads_once() {
    let content = random_bytes(24_500_000);
    for repository in ["public", "private"] {
        let store = MockRegistry::with_blob(&content);
        let target = store.url() + &blob_path("signed", &content);
        let front = Server::start(move |seen| match seen.header("authorization") {
            "" if repository == "private" => Reply::new(401),
            _ => Reply::new(307).header("Location", &target),
        })
        .await;
        let start = |seeds: &[&Node]| Node::start(&front.host(), 7, seeds);
        let first = start(&[]);
        let nodes = [start(&[&first]), start(&[&first]), first];
        nodes.iter().for_each(|node| node.wait_for_members(3));
        let path = blob_path(repository, &content);
        std::thread::scope(|scope| {
            for node in &nodes {
                scope.spawn(|| assert!(node.get_as(&path, &format!("Bearer {}", node.listen)).1 == *content));
            }
        });
        let sent = store.sent();
        assert!(
            sent <= content.len() * 105 / 100,
            "{repository}: the store sent {sent} bytes"
        );
    }
}
