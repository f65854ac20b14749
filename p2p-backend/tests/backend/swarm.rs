//! Clusters of real processes on loopback, and their registry traffic.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nydus_registry::overview::{Peer, Status};
use nydus_test_support::registry::{ANY, MockRegistry, Mode, blob_path};
use nydus_test_support::wait;

use crate::node::{Node, ask, cluster, cluster_with, settle};
use crate::server::random_bytes;

/// The `Authorization` that a private registry requires.
const TOKEN: &str = "Bearer only-the-callers-have-it";

/// Returns the method and the `Authorization` of each request since the last call.
fn shown(registry: &MockRegistry) -> Vec<[String; 2]> {
    registry
        .take_requests()
        .iter()
        .map(|request| [&request.method, request.header("authorization")].map(str::to_owned))
        .collect()
}

#[test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
fn simultaneous_nodes_fetch_blob_once() {
    let content = random_bytes(24_500_000);
    let path = blob_path("some/repo", &content);
    let registry = MockRegistry::with_blob(&content);
    let first = Node::start(&registry.host, 7, &[]);
    let nodes = [
        Node::start(&registry.host, 7, &[&first]),
        Node::start(&registry.host, 7, &[&first]),
        first,
    ];
    for node in &nodes {
        node.wait_for_members(3);
    }
    std::thread::scope(|scope| {
        for node in &nodes {
            scope.spawn(|| {
                let (status, bytes) = node.get(&path);
                assert_eq!(status, 200);
                assert!(bytes == *content, "{} bytes, and not the right ones", bytes.len());
            });
        }
    });
    settle(&nodes);
    let sent = registry.sent();
    assert!(
        sent <= content.len() * 105 / 100,
        "the registry sent {sent} bytes of {}",
        content.len()
    );
    let from_peers: u64 = nodes.iter().map(Node::peer_bytes).sum();
    assert!(
        from_peers as usize >= content.len() * 19 / 10,
        "{from_peers} bytes came from peers"
    );
    // Each node verifies the whole blob, and reports that in its log and its status.
    for node in &nodes {
        assert!(node.log().contains("blob finished"));
        let (code, status) = ask(&node.metrics_listen, "GET", "/swarm/status", "").unwrap();
        let status: Status = serde_json::from_slice(&status).unwrap();
        assert_eq!((code, status.members, status.standing.as_str()), (200, 3, "ready"));
        assert_eq!(status.registry_bytes + status.peer_bytes, content.len() as u64);
        let (_, peers) = ask(&node.metrics_listen, "GET", "/swarm/peers", "").unwrap();
        let peers: Vec<Peer> = serde_json::from_slice(&peers).unwrap();
        assert_eq!(
            peers
                .iter()
                .filter(|peer| peer.own)
                .map(|peer| &peer.peer)
                .collect::<Vec<_>>(),
            [&status.peer]
        );
        let blobs = node.public_blobs();
        assert!(blobs[0].proved && blobs[0].stored_bytes == content.len() as u64);
    }
}

#[test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
fn unranged_blob_leaves_registry_once() {
    let content = random_bytes(60_000_000);
    let path = blob_path("some/repo", &content);
    for (says_size, private, at_once) in [
        (true, false, true),
        (false, false, true),
        (false, true, true),
        (false, true, false),
    ] {
        let registry = MockRegistry::with_blob(&content);
        let mode = if says_size { Mode::NoRanges } else { Mode::NoLength };
        // A keeper without a caller leases a private blob to a peer, and reads a second copy if its own caller comes
        // during that transfer. So the registry answers when every node has its caller.
        let awaits_callers = private && at_once;
        registry.set(if awaits_callers { Mode::Stall } else { mode.clone() });
        if private {
            registry.only(ANY, TOKEN);
        }
        let nodes = cluster(&registry, 3);
        let read = |node: &Node| {
            let (status, bytes) = if private {
                node.get_as(&path, TOKEN)
            } else {
                node.get(&path)
            };
            assert_eq!(
                status,
                200,
                "{}",
                String::from_utf8_lossy(&bytes[..bytes.len().min(300)])
            );
            assert!(bytes == *content, "{} bytes, and not the right ones", bytes.len());
        };
        std::thread::scope(|scope| {
            for node in &nodes {
                let reader = scope.spawn(move || read(node));
                if !at_once {
                    reader.join().unwrap();
                }
            }
            if awaits_callers {
                let callers = || {
                    registry
                        .stalled()
                        .iter()
                        .filter(|request| request.header("authorization") == TOKEN)
                        .count()
                };
                wait::until("a request of each node", || callers() >= nodes.len()).unwrap();
                registry.set(mode);
            }
        });
        // An unauthorized caller gets no cached bytes.
        assert!(!private || nodes.iter().all(|node| node.get(&path).0 == 401));
        assert_eq!(
            registry.finished_bodies(),
            1,
            "says a size: {says_size}, private: {private}"
        );
        // Responses that were dropped at once have sent some bytes too.
        settle(&nodes);
        let sent = registry.sent();
        assert!(
            sent <= content.len() * 3 / 2,
            "the registry sent {sent} bytes of {}",
            content.len()
        );
    }
}

#[test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
fn killed_node_fails_no_other_read() {
    let content = random_bytes(60_000_000);
    let path = blob_path("some/repo", &content);
    let registry = MockRegistry::with_blob(&content);
    let mut nodes = cluster(&registry, 4);
    // Pieces that only the victim has die with it, and a home node may be far ahead of the others. So all get the
    // first third, and the registry holds back the rest until the victim is dead.
    let third = 20 << 20;
    let range = format!("Range: bytes=0-{}\r\n", third - 1);
    std::thread::scope(|scope| {
        for node in &nodes {
            scope.spawn(|| assert!(ask(&node.listen, "GET", &path, &range).unwrap().1 == content[..third]));
        }
    });
    settle(&nodes);
    registry.set(Mode::Gated);
    let registry_bytes = |node: &Node| node.metric("nydus_p2p_source_bytes_total{source=\"registry\"}");
    let before: Vec<u64> = nodes.iter().map(registry_bytes).collect();
    std::thread::scope(|scope| {
        let path = &path;
        let addresses = nodes.iter().map(|node| node.listen.clone());
        let mut readers: Vec<_> = addresses
            .map(|address| scope.spawn(move || ask(&address, "GET", path, "")))
            .collect();
        let fetching = || {
            nodes
                .iter()
                .zip(&before)
                .position(|(node, before)| registry_bytes(node) > *before)
        };
        let victim = wait::until("a node that reads the registry", fetching).unwrap();
        nodes[victim].kill(Signal::SIGKILL);
        registry.open_gate();
        // Its own reader may fail.
        readers.remove(victim);
        for reader in readers {
            let (status, bytes) = reader.join().unwrap().unwrap();
            assert_eq!(status, 200);
            assert!(bytes == *content, "{} bytes, and not the right ones", bytes.len());
        }
    });
    let sent = registry.sent();
    assert!(
        sent <= content.len() * 110 / 100,
        "the registry sent {sent} bytes of {}",
        content.len()
    );
}

#[test]
#[ignore = "quiet: compares a time with the seconds for which the scheduler would wait"]
fn expired_token_ends_the_response() {
    const RENEWED: &str = "Bearer renewed";
    let content = random_bytes(60_000_000);
    let path = blob_path("secret/repo", &content);
    let registry = MockRegistry::with_blob(&content);
    registry.only(ANY, TOKEN);
    registry.set(Mode::Gated);
    let nodes = cluster(&registry, 3);
    let pull = |node: &Node| {
        let mut stream = std::net::TcpStream::connect(&node.listen).unwrap();
        write!(stream, "GET {path} HTTP/1.0\r\nAuthorization: {TOKEN}\r\n\r\n").unwrap();
        let mut buffer = vec![0; 1 << 20];
        let mut got = 0;
        let mut last = Instant::now();
        while let Ok(length @ 1..) = stream.read(&mut buffer) {
            got += length;
            last = Instant::now();
        }
        assert!(
            got < content.len() && last.elapsed() < Duration::from_secs(1),
            "{got} bytes, {:?}",
            last.elapsed()
        );
    };
    std::thread::scope(|scope| {
        for node in &nodes {
            scope.spawn(|| pull(node));
        }
        for node in &nodes {
            node.wait_for_metric("nydus_p2p_auth_checks_total{result=\"granted\"}", 1)
                .unwrap();
        }
        wait::until("the first bytes", || registry.sent() > 0).unwrap();
        registry.only(ANY, RENEWED);
        registry.open_gate();
    });
    assert_eq!(nodes[0].get_as(&path, TOKEN).0, 401);
    assert!(nodes[0].get_as(&path, RENEWED) == (200, content.to_vec()));
}

#[test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
fn caller_token_authorizes_only_its_caller() {
    let content = random_bytes(9_000_000);
    let path = blob_path("secret/repo", &content);
    let registry = MockRegistry::with_blob(&content);
    registry.only(ANY, TOKEN);
    let nodes = cluster(&registry, 3);
    for token in ["Bearer wrong", "Basic b25seS10aGU="] {
        let (status, body) = nodes[1].get_as(&path, token);
        assert_eq!(status, 401, "{}", String::from_utf8_lossy(&body));
    }
    std::thread::scope(|scope| {
        for node in &nodes {
            scope.spawn(|| assert!(node.get_as(&path, TOKEN) == (200, content.to_vec())));
        }
    });
    settle(&nodes);
    let sent = registry.sent();
    assert!(
        sent <= content.len() * 105 / 100,
        "the registry sent {sent} bytes of {}",
        content.len()
    );
    // The blob is cached now, for authorized callers only.
    for node in &nodes {
        for token in ["", "Bearer wrong"] {
            let (status, body) = node.get_as(&path, token);
            assert_eq!(status, 401);
            assert!(
                !content
                    .windows(64)
                    .step_by(1 << 20)
                    .any(|part| body.windows(64).any(|logged| logged == part))
            );
        }
        // The same digest in another repository needs its own authorization.
        assert_eq!(node.get_as(&blob_path("own/repo", &content), "Bearer wrong").0, 401);
        assert!(!node.log().contains("only-the-callers-have-it"), "a token is in a log");
    }
}

#[test]
fn miss_fetches_and_authorizes_in_one_request() {
    let content = random_bytes(3_000_000);
    let path = blob_path("some/repo", &content);
    let registry = MockRegistry::with_blob(&content);
    let node = Node::start(&registry.host, 7, &[]);
    node.wait_for_members(1);
    let part = |token: &str| {
        let headers = format!("Range: bytes=0-999999\r\n{token}");
        ask(&node.listen, "GET", &path, &headers).unwrap()
    };
    registry.only(ANY, TOKEN);
    assert_eq!(part("Authorization: Bearer wrong\r\n").0, 401);
    assert_eq!(shown(&registry), [["GET", "Bearer wrong"]]);
    let (status, bytes) = part(&format!("Authorization: {TOKEN}\r\n"));
    assert!(status == 206 && bytes == content[..1_000_000]);
    assert_eq!(shown(&registry), [["GET", TOKEN]]);
    // The grant is cached, for this caller only.
    assert_eq!(part(&format!("Authorization: {TOKEN}\r\n")).0, 206);
    assert_eq!(registry.take_requests(), []);
    assert_eq!(part("").0, 401);
}

#[test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
fn peer_bytes_wait_for_parallel_authorization() {
    let content = random_bytes(41_000_000);
    let path = blob_path("some/repo", &content);
    let registry = MockRegistry::with_blob(&content);
    // Finds a group whose home is the other node, so that the reader did not fetch it from the registry.
    let draw_cluster = |_| {
        let mut nodes = cluster(&registry, 2);
        let reader = nodes.pop().unwrap();
        assert!(nodes[0].get_as(&path, TOKEN) == (200, content.to_vec()));
        let blobs = reader.dir.path().join("data/blobs");
        let taken =
            std::fs::read(blobs.join(path.rsplit_once(':').unwrap().1).with_extension("data")).unwrap_or_default();
        let at = (0..content.len())
            .step_by(4 << 20)
            .find(|at| taken.get(at + 5) != content.get(at + 5))?;
        Some((nodes, reader, blobs, at))
    };
    // Peer IDs are random, and in one cluster of 1,024 the reader is the home of all ten.
    let (nodes, mut reader, blobs, at) = (0..3).find_map(draw_cluster).expect("a group that is not its own");
    reader.kill(Signal::SIGKILL);
    std::fs::remove_dir_all(blobs).unwrap();
    reader.run();
    nodes[0].wait_for_members(2);
    reader.wait_for_members(2);
    let sent = registry.sent();
    // The other node's grant does not apply to another repository.
    let path = blob_path("other/repo", &content);
    registry.only(ANY, TOKEN);
    for (token, may) in [("Bearer wrong", false), (TOKEN, true)] {
        registry.set(Mode::StallHead);
        let logged = reader.log().len();
        std::thread::scope(|scope| {
            let reading = scope.spawn(|| {
                let headers = format!(
                    "Range: bytes={}-{}\r\nAuthorization: {token}\r\n",
                    at + 100,
                    at + 2_000_000
                );
                ask(&reader.listen, "GET", &path, &headers).unwrap()
            });
            let is_held = || reader.log()[logged..].contains("piece held until its caller is authorized");
            reader.until("a piece from the peer", is_held).unwrap();
            assert!(!reading.is_finished(), "this caller is not authorized yet");
            registry.set(Mode::Plain);
            let (status, bytes) = reading.join().unwrap();
            if may {
                assert!(status == 206 && bytes == content[at + 100..=at + 2_000_000], "{status}");
            } else {
                assert_eq!(status, 401, "{}", String::from_utf8_lossy(&bytes));
                assert!(bytes.len() < 1000);
            }
        });
    }
    assert!(reader.peer_bytes() > 0);
    assert_eq!(registry.sent(), sent, "a member has it");
}

#[test]
fn token_goes_only_to_its_own_registry() {
    let content = random_bytes(9_000_000);
    let path = blob_path("some/repo", &content);
    let open = MockRegistry::with_blob(&content);
    let private = MockRegistry::with_blob(&content);
    private.only(ANY, TOKEN);
    let mut node = Node::start(&open.host, 7, &[]);
    node.configure(
        "[swarm]",
        &format!(
            "[[registry]]\nname = {0:?}\nurl = \"http://{0}\"\n[swarm]",
            private.host
        ),
    );
    assert_eq!(ask(&node.listen, "GET", &path, "Range: bytes=0-99\r\n").unwrap().0, 206);
    let headers = format!("X-Dragonfly-Registry: {}\r\nAuthorization: {TOKEN}\r\n", private.host);
    assert!(ask(&node.listen, "GET", &path, &headers).unwrap() == (200, content.to_vec()));
    assert!(
        private
            .take_requests()
            .iter()
            .any(|request| request.header("authorization") == TOKEN)
    );
    let shown: Vec<_> = open
        .take_requests()
        .into_iter()
        .filter(|request| !request.header("authorization").is_empty())
        .collect();
    assert_eq!(shown, []);
}

#[test]
fn cached_blob_survives_registry_outage() {
    let content = random_bytes(12_000_000);
    let path = blob_path("some/repo", &content);
    let registry = MockRegistry::with_blob(&content);
    let mut nodes = cluster(&registry, 3);
    // The callers were authorized while the registry was up.
    for node in &nodes {
        assert_eq!(ask(&node.listen, "HEAD", &path, "").unwrap().0, 200);
    }
    let [seed, first, second] = &mut nodes[..] else {
        panic!("three nodes")
    };
    assert!(first.get(&path) == (200, content.to_vec()));
    registry.set(Mode::Down);
    assert!(second.get(&path) == (200, content.to_vec()));
    // A restarted node keeps its cache, and announces it.
    assert_eq!(first.kill(Signal::SIGTERM), Some(0));
    seed.wait_for_members(2);
    first.run();
    seed.wait_for_members(3);
    assert_eq!(second.kill(Signal::SIGTERM), Some(0));
    seed.wait_for_members(2);
    assert!(seed.get(&path) == (200, content.to_vec()));
}

#[test]
fn corrupt_peer_reaches_no_reader_and_loses_trust() {
    let content = random_bytes(24_000_000);
    let path = blob_path("some/repo", &content);
    let registry = MockRegistry::with_blob(&content);
    let mut nodes = cluster(&registry, 3);
    assert!(nodes[2].get(&path) == (200, content.to_vec()));
    // Peer ids are random, so one node may be home to all groups. It would have nothing to ask for.
    nodes[..2].sort_by_cached_key(|node| node.metric("nydus_p2p_swarm_sent_bytes_total"));
    let [reader, others @ ..] = &nodes[..] else {
        panic!("three nodes")
    };
    // Corrupts on disk the pieces that these processes have verified once.
    for node in others {
        let data = node
            .dir
            .path()
            .join(format!("data/blobs/{}.data", path.rsplit_once(':').unwrap().1));
        // A node that is home to none of the groups (peer ids are random) does not have the blob.
        if !data.exists() {
            continue;
        }
        let mut bytes = std::fs::read(&data).unwrap();
        bytes.iter_mut().step_by(1000).for_each(|byte| *byte ^= 1);
        std::fs::write(&data, bytes).unwrap();
    }
    let (status, bytes) = reader.get(&path);
    assert_eq!(status, 200);
    assert!(bytes == *content, "wrong bytes reached a reader");
    assert!(reader.metric("nydus_p2p_swarm_quarantines_total") >= 1);
    // A reader that finds a chunk wrong is given the registry's own bytes of these pieces.
    let before = registry.sent();
    let headers = "Range: bytes=3000000-5000000\r\nX-Shoal-No-Peer: 1\r\n";
    let (status, part) = ask(&reader.listen, "GET", &path, headers).unwrap();
    assert!(status == 206 && part == content[3_000_000..=5_000_000]);
    let again = registry.sent() - before;
    assert!(
        (2_000_000..=4 << 20).contains(&again),
        "the registry sent {again} bytes again"
    );
    reader.wait_for_log(&["WARN", "peer quarantined", "Bytes"]);
}

#[test]
fn misconfigured_nodes_log_fix_and_read_alone() {
    let content = random_bytes(3_000_000);
    let path = blob_path("some/repo", &content);
    let registry = MockRegistry::with_blob(&content);
    let first = Node::start(&registry.host, 7, &[]);
    first.wait_for_members(1);
    let outsider = Node::start(&registry.host, 8, &[&first]);
    outsider.wait_for_log(&["WARN", "cluster key mismatch", "cluster_key_file"]);
    let mut copy = Node::start(&registry.host, 7, &[&first]);
    first.wait_for_members(2);
    copy.kill(Signal::SIGKILL);
    std::fs::copy(
        first.dir.path().join("data/identity"),
        copy.dir.path().join("data/identity"),
    )
    .unwrap();
    copy.run();
    copy.wait_for_log(&["ERROR", "a data directory was copied", "remove `identity`"]);
    first.wait_for_log(&["ERROR", "a data directory was copied"]);
    let mut hidden = Node::start(&registry.host, 7, &[]);
    hidden.configure(
        "seeds = []",
        &format!("seeds = [{:?}]\nadvertise = \"127.0.0.1:1\"", first.swarm),
    );
    hidden.wait_for_log(&["ERROR", "a member cannot reach us", "swarm.advertise", "127.0.0.1:1"]);
    for node in [&outsider, &copy, &hidden, &first] {
        assert!(node.get(&path) == (200, content.to_vec()));
        assert!(!node.log().contains(&hex::encode([7; 32])) && !node.log().contains(&hex::encode([8; 32])));
    }
}

/// Runs `swarm forget` for a blob on `node`.
fn forget(node: &Node, path: &str) {
    let digest = path.rsplit_once('/').unwrap().1;
    let mut stream = UnixStream::connect(node.dir.path().join("data/control.sock")).unwrap();
    write!(
        stream,
        "POST /swarm/forget/{digest} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
    )
    .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 202"), "{answer}");
}

fn holds_nothing(node: &Node) -> bool {
    node.blobs().is_empty()
}

#[test]
fn forgotten_blob_stays_deleted_everywhere() {
    let content = random_bytes(6_000_000);
    let path = blob_path("some/repo", &content);
    let registry = MockRegistry::with_blob(&content);
    let mut nodes = cluster_with(&registry, 2, "summary = \"1s\"");
    for node in &nodes {
        assert!(node.get(&path) == (200, content.to_vec()));
    }
    let digest = path.rsplit_once('/').unwrap().1;
    forget(&nodes[0], &path);
    for node in &nodes {
        node.until("an empty cache", || holds_nothing(node)).unwrap();
        let files = std::fs::read_dir(node.dir.path().join("data/blobs")).unwrap().flatten();
        let names: Vec<String> = files.map(|file| file.file_name().into_string().unwrap()).collect();
        assert!(!names.iter().any(|name| name.contains(&digest[7..])), "{names:?}");
        let (status, logged) = node.get(&path);
        assert!(
            status >= 500 && String::from_utf8_lossy(&logged).contains("nydusctl swarm forget"),
            "{status}"
        );
    }
    nodes[1].kill(Signal::SIGTERM);
    nodes[1].run();
    nodes[1].wait_for_members(2);
    assert!(nodes[1].get(&path).0 >= 500 && holds_nothing(&nodes[1]));
}

#[test]
fn rate_limits_are_enforced() {
    let content = random_bytes(9_000_000);
    let path = blob_path("some/repo", &content);
    for (first, second) in [
        ("source_rate = \"4MiB\"", ""),
        ("upload_rate = \"4MiB\"", ""),
        ("", "download_rate = \"4MiB\""),
    ] {
        let registry = MockRegistry::with_blob(&content);
        let holder = Node::start_with(&registry.host, 7, &[], first);
        holder.wait_for_members(1);
        let begin = Instant::now();
        assert!(holder.get(&path) == (200, content.to_vec()));
        let mut took = begin.elapsed();
        if !first.contains("source") {
            let reader = Node::start_with(&registry.host, 7, &[&holder], second);
            holder.wait_for_members(2);
            reader.wait_for_members(2);
            let begin = Instant::now();
            assert!(reader.get(&path) == (200, content.to_vec()));
            // Bytes that it read from the registry do not count.
            let part = reader.peer_bytes() as f64 / content.len() as f64;
            assert!(part > 0.2, "only {part} of it came from the member");
            took = begin.elapsed().div_f64(part);
        }
        let least = Duration::from_secs_f64(content.len() as f64 / f64::from(4 << 20)) - Duration::from_millis(300);
        assert!(took >= least, "{first}{second}: {took:?} instead of {least:?}");
    }
}

#[test]
fn summaries_stay_in_zone_and_forget_crosses() {
    let content = random_bytes(6_000_000);
    let path = blob_path("some/repo", &content);
    let registry = MockRegistry::with_blob(&content);
    let mut nodes: Vec<Node> = Vec::new();
    for zone in ["east", "west", "east", "west"] {
        let keys = format!("zone = {zone:?}\ngossip_members = 3\nsummary = \"1s\"");
        nodes.push(Node::start_with(
            &registry.host,
            7,
            &nodes.first().into_iter().collect::<Vec<_>>(),
            &keys,
        ));
    }
    nodes.iter().for_each(|node| node.wait_for_members(4));
    for node in &nodes {
        assert!(node.get(&path) == (200, content.to_vec()));
    }
    let peer = |node: &Node| -> String {
        let (_, status) = ask(&node.metrics_listen, "GET", "/swarm/status", "").unwrap();
        serde_json::from_slice::<Status>(&status).unwrap().peer
    };
    let peers: Vec<String> = nodes.iter().map(peer).collect();
    let hears = |node: usize, other: usize| {
        let log = nodes[node].log();
        log.lines()
            .any(|line| line.contains("summary received") && line.contains(&peers[other]))
    };
    for (one, other) in [(0, 2), (2, 0), (1, 3), (3, 1)] {
        nodes[one].until("a summary", || hears(one, other)).unwrap();
    }
    for (one, other) in [(0, 1), (0, 3), (1, 0), (1, 2), (2, 1), (2, 3), (3, 0), (3, 2)] {
        assert!(!hears(one, other), "node {one} hears of another zone");
    }
    forget(&nodes[0], &path);
    for node in &nodes {
        node.until("an empty cache", || holds_nothing(node)).unwrap();
    }
}

#[test]
fn peer_restart_causes_no_warning() {
    let registry = MockRegistry::with_blob(&random_bytes(1000));
    let mut nodes = cluster(&registry, 2);
    let before = nodes[0].log().len();
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        nodes[1].kill(signal);
        nodes[1].run();
        nodes[1].wait_for_members(2);
        nodes[0].wait_for_members(2);
    }
    let log = nodes[0].log().split_off(before);
    assert!(!log.contains("WARN") && !log.contains("ERROR"), "{log}");
}

#[test]
fn restarted_node_serves_cache_to_peers() {
    let content = random_bytes(3_000_000);
    let path = blob_path("some/repo", &content);
    let registry = MockRegistry::with_blob(&content);
    let mut holder = Node::start(&registry.host, 7, &[]);
    holder.wait_for_members(1);
    assert!(holder.get(&path) == (200, content.to_vec()));
    holder.settle();
    holder.kill(Signal::SIGTERM);
    holder.run();
    let reader = Node::start(&registry.host, 7, &[&holder]);
    holder.wait_for_members(2);
    reader.wait_for_members(2);
    // Authorization needs the registry; afterwards the holder is the only source.
    assert_eq!(ask(&reader.listen, "HEAD", &path, "").unwrap().0, 200);
    registry.set(Mode::Down);
    assert!(reader.get(&path) == (200, content.to_vec()));
}
