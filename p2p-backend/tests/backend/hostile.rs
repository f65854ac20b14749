//! Hostile input: lying members, non-members at a node's ports, and members that exhaust resources.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use libp2p::futures::StreamExt as _;
use libp2p::swarm::SwarmEvent;
use nydus_backend_core::cluster::identity::Identity;
use nydus_backend_core::cluster::peer::Peer;
use nydus_backend_core::cluster::{
    Bound, BrokenOff, Config, Node as Member, Parts, PeerHandler, Record, SignedAttestation,
};
use nydus_rafs::Digest;
use nydus_scheduler::grid::PIECE;
use nydus_scheduler::protocol::{Frame, HaveMap, PieceRequest, RequestMode, Urgency};
use nydus_scheduler::wire::Message as _;
use nydus_test_support::registry::{MockRegistry, blob_path};
use nydus_test_support::wait;
use tempfile::TempDir;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::mpsc;

use crate::node::{Node, ask, cluster_with};
use crate::server::random_bytes;

/// A member that answers every piece request with wrong bytes, and attests them as the registry's.
pub(crate) struct MaliciousPeer {
    identity: Arc<Identity>,
    pub(crate) reported: AtomicUsize,
    /// The size that it claims for every blob, which it declares public; zero makes no claim.
    size: AtomicU64,
    /// How often it has made that claim.
    size_claims: AtomicUsize,
}

impl PeerHandler for MaliciousPeer {
    fn requested(&self, _: Peer, request: &[u8]) -> Result<Parts, String> {
        let request = PieceRequest::decode(request).map_err(|error| error.to_string())?;
        let (sender, parts) = mpsc::channel(64);
        let say = |record: Record| {
            sender
                .try_send(Ok::<_, BrokenOff>(record.encode()))
                .expect("there is room");
        };
        let size = self.size.load(Ordering::SeqCst);
        if size > 0 && request.unauthorized {
            say(Record::Message(Frame::Public { size, lasts: 60 }.encode().into()));
            self.size_claims.fetch_add(1, Ordering::SeqCst);
        }
        for piece in request.mask.pieces(request.group) {
            let start = u64::from(piece) * PIECE;
            let length = request.size.map_or(PIECE, |size| size.saturating_sub(start).min(PIECE));
            let lie = vec![0x66; usize::try_from(length).unwrap()];
            let signed =
                SignedAttestation::sign(&self.identity, &request.object.0, piece, *blake3::hash(&lie).as_bytes());
            say(Record::Message(Frame::Map(HaveMap::default()).encode().into()));
            say(Record::Piece {
                piece,
                offset: 0,
                length: u32::try_from(length).unwrap(),
            });
            say(Record::Bytes(lie.into()));
            say(Record::Attestation { piece, signed });
            self.reported.fetch_add(1, Ordering::SeqCst);
        }
        Ok(parts)
    }

    fn reported(&self, _: Peer, _: &[u8]) -> Result<(), String> {
        Ok(())
    }

    fn gossiped(&self, _: Peer, _: &[u8]) {}
}

impl MaliciousPeer {
    /// Starts one as a member of the cluster of `node`.
    pub(crate) async fn join(node: &Node) -> (Arc<Self>, Member, TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("key");
        std::fs::copy(node.dir.path().join("key"), &key).unwrap();
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
        let anywhere = SocketAddr::from(([127, 0, 0, 1], 0));
        let config = Config {
            listen: anywhere,
            gossip_listen: anywhere,
            cluster_key_file: key,
            seeds: vec![node.swarm.clone()],
            ..Config::default()
        };
        let bound = Bound::bind(config, dir.path()).await.unwrap();
        let attacker = Arc::new(Self {
            identity: bound.identity().clone(),
            reported: AtomicUsize::new(0),
            size: AtomicU64::new(0),
            size_claims: AtomicUsize::new(0),
        });
        (attacker.clone(), bound.start(attacker).unwrap(), dir)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn verifying_reader_exposes_false_attestation() {
    // With this many groups the liar is the home node of some.
    let content = random_bytes(41_000_000);
    let first = Vec::from_iter(content.iter().rev().copied());
    let registry = MockRegistry::start();
    let node = Node::start(&registry.host, 7, &[]);
    node.wait_for_members(1);
    let (attacker, _member, _dir) = MaliciousPeer::join(&node).await;
    node.wait_for_members(2);
    let count_lies = |content: &[u8]| {
        let path = registry.blob("some/repo", content);
        let is_right = |at: usize, headers: &str| {
            let end = (at + PIECE as usize).min(content.len());
            let headers = format!("Range: bytes={at}-{}\r\nX-Shoal-Verifies: 1\r\n{headers}", end - 1);
            let (status, bytes) = ask(&node.listen, "GET", &path, &headers).unwrap();
            assert_eq!(status, 206);
            bytes == content[at..end]
        };
        let mut lies = 0;
        for at in (0..content.len())
            .step_by(PIECE as usize)
            .filter(|at| !is_right(*at, ""))
        {
            lies += 1;
            // As nydusd does when a chunk does not match its digest.
            assert!(
                is_right(at, "X-Shoal-No-Peer: 1\r\n"),
                "the registry's own bytes at {at}"
            );
            // The reader has these bytes before they are hashed.
            node.settle();
        }
        lies
    };
    // The registry may have misled the peer once, so the first blob costs it only the trust for that blob.
    assert_eq!(count_lies(&first), 1);
    assert_eq!(node.metric("nydus_p2p_swarm_quarantines_total"), 0);
    assert_eq!(count_lies(&content), 1);
    let path = blob_path("some/repo", &content);
    let peer = attacker.identity.peer().to_string();
    node.wait_for_log(&["WARN", "peer quarantined", "FalseAttestation", &peer]);
    // The liar gets no more requests, and reads succeed.
    let reported = attacker.reported.load(Ordering::SeqCst);
    assert!(node.get(&path) == (200, content.to_vec()));
    assert_eq!(attacker.reported.load(Ordering::SeqCst), reported);
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_peer_size_is_detected() {
    let content = random_bytes(3_000_000);
    let registry = MockRegistry::start();
    registry.answer_any_digest(&content);
    let node = Node::start(&registry.host, 7, &[]);
    node.wait_for_members(1);
    let read = |name: u8, begin: usize| {
        let path = format!("/v2/some/repo/blobs/sha256:{}", hex::encode([name; 32]));
        ask(
            &node.listen,
            "GET",
            &path,
            &format!("Range: bytes={begin}-{}\r\n", begin + 99),
        )
        .unwrap()
    };
    // One anonymous read succeeds, so the registry is not asked about blobs that members declare public.
    assert_eq!(read(0, 0).0, 206);
    let (attacker, _member, _dir) = MaliciousPeer::join(&node).await;
    node.wait_for_members(2);
    let mut names = 1..;
    // Returns the next name whose home is the liar.
    let mut next = |size| {
        attacker.size.store(size, Ordering::SeqCst);
        let before = attacker.size_claims.load(Ordering::SeqCst);
        let read = |name: &u8| {
            registry.take_requests();
            assert_eq!(read(*name, 0).0, 206);
            attacker.size_claims.load(Ordering::SeqCst) > before
        };
        names.find(read).unwrap()
    };
    next(3_000_000);
    assert_eq!(registry.take_requests(), []);
    for _ in 0..2 {
        assert_eq!(node.metric("nydus_p2p_swarm_quarantines_total"), 0);
        let name = next(2_000_000);
        assert_eq!(registry.take_requests(), []);
        assert_eq!(read(name, 1_000_000).0, 206);
        assert_eq!(read(name, 2_500_000), (206, content[2_500_000..2_500_100].to_vec()));
    }
    node.wait_for_log(&[
        "WARN",
        "peer quarantined",
        "Size",
        &attacker.identity.peer().to_string(),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
async fn proof_mode_serves_no_unproved_bytes() {
    let content = random_bytes(25_000_000);
    let path = blob_path("some/repo", &content);
    let registry = MockRegistry::with_blob(&content);
    let strict = "trust = \"proof\"";
    let nodes = cluster_with(&registry, 3, strict);
    // A blob that is read whole still leaves the registry once.
    std::thread::scope(|scope| {
        for node in &nodes {
            scope.spawn(|| assert!(node.get(&path) == (200, content.to_vec())));
        }
    });
    // One group may have two homes while the members' lists are still being compared.
    let sent = registry.sent();
    let group = 4 * PIECE as usize;
    assert!(
        sent <= content.len() * 105 / 100 + group,
        "the registry sent {sent} bytes of {}",
        content.len()
    );

    let content = random_bytes(24_999_999);
    let path = blob_path("some/repo", &content);
    let registry = MockRegistry::with_blob(&content);
    let node = Node::start_with(&registry.host, 9, &[], strict);
    node.wait_for_members(1);
    let (attacker, _member, _dir) = MaliciousPeer::join(&node).await;
    node.wait_for_members(2);
    let (status, part) = ask(&node.listen, "GET", &path, "Range: bytes=3000000-14000000\r\n").unwrap();
    assert!(
        status == 206 && part == content[3_000_000..=14_000_000],
        "a part is read from the registry"
    );
    assert_eq!(attacker.reported.load(Ordering::SeqCst), 0);
    let (status, bytes) = node.get(&path);
    assert_eq!(status, 200);
    assert!(content.starts_with(&bytes), "not one wrong byte");
    let (status, bytes) = node.get(&path);
    assert!(status == 200 && bytes == *content);
}

#[tokio::test(flavor = "multi_thread")]
async fn non_members_are_refused_with_fix_logged() {
    let content = random_bytes(1_000_000);
    let registry = MockRegistry::with_blob(&content);
    let node = Node::start(&registry.host, 7, &[]);
    node.wait_for_members(1);
    // A node with another cluster key.
    let outsider = Node::start(&registry.host, 8, &[&node]);
    for log in [&outsider, &node] {
        log.wait_for_log(&["WARN", "cluster key mismatch", "swarm.cluster_key_file"]);
    }
    // A non-member at the gossip port.
    let find_port = || {
        // The port is not reported; it is the process's only other TCP listener.
        let reported = [&node.listen, &node.metrics_listen, &node.swarm]
            .map(|address| address.parse::<SocketAddr>().unwrap().port());
        ports_of(node.pid())
            .into_iter()
            .find(|port| !reported.contains(port) && speaks_multistream(*port))
    };
    let gossip = node.until("the gossip port", find_port).unwrap();
    let mut dialler = libp2p::SwarmBuilder::with_new_identity()
        .with_tokio()
        .with_tcp(
            libp2p::tcp::Config::default(),
            libp2p::noise::Config::new,
            libp2p::yamux::Config::default,
        )
        .unwrap()
        .with_behaviour(|_| libp2p::allow_block_list::Behaviour::<libp2p::allow_block_list::BlockedPeers>::default())
        .unwrap()
        .build();
    let address: libp2p::Multiaddr = format!("/ip4/127.0.0.1/tcp/{gossip}").parse().unwrap();
    // A single rejection may concern a member whose join has not propagated yet.
    let is_logged = async || {
        dialler.dial(address.clone()).unwrap();
        let closed = async {
            loop {
                match dialler.select_next_some().await {
                    SwarmEvent::ConnectionClosed { .. } | SwarmEvent::OutgoingConnectionError { .. } => return,
                    _ => {}
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(20), closed)
            .await
            .expect("a non-member is disconnected");
        node.log().contains("gossip connection from a non-member")
    };
    wait::until_async("the rejection in the log", is_logged).await.unwrap();
    node.wait_for_log(&["WARN", "gossip connection from a non-member", "swarm.cluster_key_file"]);
    assert!(node.get(&blob_path("some/repo", &content)).0 == 200);
}

/// Returns the TCP ports of 127.0.0.1 on which a process listens.
fn ports_of(process: nix::unistd::Pid) -> Vec<u16> {
    let links = std::fs::read_dir(format!("/proc/{process}/fd")).unwrap().flatten();
    let sockets: Vec<String> = links
        .filter_map(|link| {
            std::fs::read_link(link.path())
                .ok()?
                .to_str()?
                .strip_prefix("socket:[")?
                .strip_suffix(']')
                .map(str::to_owned)
        })
        .collect();
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let listening = table.lines().filter_map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let local = words.get(1)?;
        let state = words.get(3)?;
        let inode = words.get(9)?;
        (*state == "0A" && sockets.iter().any(|socket| socket == inode)).then_some(())?;
        u16::from_str_radix(local.split_once(':')?.1, 16).ok()
    });
    listening.collect()
}

fn speaks_multistream(port: u16) -> bool {
    let greet = || -> std::io::Result<bool> {
        let mut stream = std::net::TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(Duration::from_secs(2)))?;
        stream.write_all(b"\x13/multistream/1.0.0\n")?;
        let mut answer = [0; 20];
        stream.read_exact(&mut answer)?;
        Ok(answer.starts_with(b"\x13/multistream"))
    };
    greet().unwrap_or(false)
}

/// A member's unencrypted connection, for sending arbitrary bytes.
struct Raw(TcpStream);

impl Raw {
    /// Connects to a node whose cluster has no TLS and this key, and proves that it is a member.
    async fn connect(address: &str, key: u8, seed: u8) -> std::io::Result<Self> {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let identity = Identity::from_seed([seed; 32]);
        let mut stream = TcpStream::connect(address).await?;
        let mut hello = [0; 8 + 1 + 32 + 32];
        stream.read_exact(&mut hello).await?;
        let nonce = [seed; 32];
        let peer = identity.peer().0;
        let mut transcript = blake3::Hasher::new();
        transcript
            .update(&hello[..9])
            .update(&hello[9..41])
            .update(&nonce)
            .update(&hello[41..])
            .update(&peer)
            .update(&[0; 32]);
        let text = [&b"shoal swarm membership client "[..], transcript.finalize().as_bytes()].concat();
        let proof = blake3::derive_key("shoal swarm: proof of membership, version 1", &[key; 32]);
        let fingerprint = blake3::derive_key("shoal swarm: fingerprint of a cluster key, version 1", &[key; 32]);
        let mut message = [&hello[..9], &nonce, &peer, &fingerprint[..4]].concat();
        message.extend(blake3::keyed_hash(&proof, &text).as_bytes());
        message.extend(identity.sign(&text).0);
        stream.write_all(&message).await?;
        let mut answer = [0; 1 + 4 + 32 + 64];
        stream.read_exact(&mut answer).await?;
        if answer[0] == 0 {
            Ok(Self(stream))
        } else {
            Err(std::io::ErrorKind::PermissionDenied.into())
        }
    }

    /// Sends `again` repeatedly until the node closes the connection; returns the number of bytes sent.
    async fn send_endlessly(mut self, head: &[u8], again: &[u8]) -> usize {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let mut bytes_sent = 0;
        if self.0.write_all(head).await.is_err() {
            return bytes_sent;
        }
        let (mut from, mut to) = self.0.split();
        let saying = async {
            while bytes_sent < 1 << 30 && to.write_all(again).await.is_ok() {
                bytes_sent += again.len();
            }
        };
        // The node may respond before it closes.
        let draining = async { while from.read(&mut [0; 4096]).await.is_ok_and(|read| read > 0) {} };
        let both = async {
            tokio::select! { () = saying => {}, () = draining => {} }
        };
        tokio::time::timeout(Duration::from_secs(30), both)
            .await
            .expect("the node ends it");
        bytes_sent
    }
}

/// Returns the memory of a node's process, in bytes.
fn memory(node: &Node) -> u64 {
    let statm = std::fs::read_to_string(format!("/proc/{}/statm", node.pid())).unwrap();
    statm.split(' ').nth(1).unwrap().parse::<u64>().unwrap() * 4096
}

#[tokio::test(flavor = "multi_thread")]
async fn greedy_members_are_limited() {
    let content = random_bytes(30_000_000);
    let path = blob_path("some/repo", &content);
    let registry = MockRegistry::with_blob(&content);
    let node = Node::start_with(&registry.host, 7, &[], "tls = false");
    node.wait_for_members(1);
    assert!(node.get(&path) == (200, content.to_vec()));
    let before = memory(&node);

    // Endless headers and bodies.
    let raw = Raw::connect(&node.swarm, 7, 1).await.unwrap();
    let bytes_sent = raw
        .send_endlessly(
            b"POST /swarm/1/ask HTTP/1.1\r\n",
            &[b"X: ", &[b'x'; 1000][..], b"\r\n"].concat(),
        )
        .await;
    assert!(bytes_sent < 16 << 20, "{bytes_sent} bytes of headers were taken");
    let raw = Raw::connect(&node.swarm, 7, 1).await.unwrap();
    let bytes_sent = raw
        .send_endlessly(
            b"POST /swarm/1/report HTTP/1.1\r\nHost: x\r\nContent-Length: 9999999999\r\n\r\n",
            &[0; 64 << 10],
        )
        .await;
    assert!(bytes_sent < 16 << 20, "{bytes_sent} bytes of a body were taken");

    // Requests whose responses are never read, on more connections than a member may have.
    let digest: Digest = path.rsplit_once(':').unwrap().1.parse().unwrap();
    let request = PieceRequest {
        object: nydus_scheduler::Object(digest),
        size: Some(content.len() as u64),
        origin: format!("{}/some/repo", registry.host).into(),
        group: 0,
        mask: (0..4).fold(nydus_scheduler::grid::Mask::NONE, |all, piece| {
            all.or(nydus_scheduler::grid::Mask::of(piece))
        }),
        offset: 0,
        mode: RequestMode::NoReferral,
        below: u8::MAX,
        urgency: Urgency::Demand,
        can_read: false,
        unauthorized: false,
        have: Default::default(),
        backlog: 0,
    }
    .encode();
    let held = Mutex::new(Vec::new());
    for _ in 0..40 {
        use tokio::io::AsyncWriteExt as _;
        let Ok(mut raw) = Raw::connect(&node.swarm, 7, 2).await else {
            continue;
        };
        let head = format!(
            "POST /swarm/1/ask HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n",
            request.len()
        );
        let _ = raw.0.write_all(&[head.as_bytes(), &request].concat()).await;
        held.lock().unwrap().push(raw);
    }
    // Another member is served meanwhile.
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let mut other = Raw::connect(&node.swarm, 7, 3).await.unwrap();
    other
        .0
        .write_all(b"POST /swarm/1/members HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n")
        .await
        .unwrap();
    let mut answer = [0; 12];
    other.0.read_exact(&mut answer).await.unwrap();
    assert_eq!(&answer, b"HTTP/1.1 200");
    node.wait_for_log(&["WARN", "limit of 16 connections per peer"]);
    let grown = memory(&node).saturating_sub(before);
    assert!(grown < 64 << 20, "{grown} bytes of memory for one member");
    // A peer that reads nothing is disconnected.
    let mut last = held.into_inner().unwrap().swap_remove(0);
    let rest = tokio::time::timeout(Duration::from_secs(60), async {
        // Time is the subject: a write may block for 10 s.
        tokio::time::sleep(Duration::from_secs(12)).await;
        let mut sink = Vec::new();
        // The bytes in the socket buffers, and then EOF.
        let _ = last.0.read_to_end(&mut sink).await;
        sink.len()
    });
    assert!(rest.await.expect("the node hangs up") < 16 << 20);
    assert!(node.get(&path) == (200, content.to_vec()));
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_non_members_do_not_block_members() {
    let content = random_bytes(3_000_000);
    let registry = MockRegistry::with_blob(&content);
    let node = Node::start(&registry.host, 7, &[]);
    node.wait_for_members(1);
    let to: SocketAddr = node.swarm.parse().unwrap();
    let mut silent = Vec::new();
    for _ in 0..300 {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 9], 0).into()).unwrap();
        silent.push(socket.connect(to).await.unwrap());
    }
    node.wait_for_log(&["WARN", "unauthenticated connections per address"]);
    let member = Node::start(&registry.host, 7, &[&node]);
    member.wait_for_members(2);
    drop(silent);
    assert!(member.get(&blob_path("some/repo", &content)) == (200, content.to_vec()));
}
