//! Pieces that the node's nydusd caches too.

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};

use nydus_control::offload::{self, Message, Name, Presence, Request};

use super::*;

/// The pieces that nydusd reads of a large blob.
const READ: usize = 4;

struct Fixture {
    dir: tempfile::TempDir,
    origin: MockRegistry,
    content: bytes::Bytes,
    path: String,
    nydusd: Name,
}

impl Fixture {
    /// Without an `answer`, nydusd is of a release that knows no inquiries.
    async fn new(answer: Option<fn(u64) -> Presence>) -> Self {
        let origin = MockRegistry::start();
        let mut content = random_bytes(READ * MIB, 99);
        content.resize(32 * MIB, 0);
        let content = bytes::Bytes::from(content);
        let path = origin.blob("a", &content);
        let nydusd = Name(fastrand::u64(..));
        let cache = content.clone();
        tokio::spawn(nydusd.serve_messages(move |message| match (message, answer) {
            (Message::Inquiry(inquiry), Some(answer)) => Ok(serde_json::to_vec(&Vec::from_iter(
                inquiry.pieces.into_iter().map(answer),
            ))?),
            (Message::Request(Request::Read { piece, .. }), _) => Ok(cache[piece as usize * MIB..][..MIB].to_vec()),
            _ => Err(std::io::ErrorKind::InvalidData.into()),
        }));
        let listens = async || UnixStream::connect_addr(&nydusd.address().unwrap()).is_ok();
        wait::until_async("nydusd's socket", listens).await.unwrap();
        Self {
            dir: tempfile::tempdir().unwrap(),
            origin,
            content,
            path,
            nydusd,
        }
    }

    /// Starts a mirror, and reads from it as nydusd does.
    async fn read(&self, config: &str) -> Node {
        let node = Node::start(self.dir.path(), &self.origin, config).await;
        self.read_from(&node).await;
        node
    }

    async fn read_from(&self, node: &Node) {
        // The pieces of the first request may arrive before the mirror has admitted its caller.
        for end in [MIB, READ * MIB] {
            let request = node
                .get(&self.path)
                .header("X-Shoal-Verifies", "1")
                .header(offload::HEADER, self.nydusd.0);
            let (_, _, bytes) = send(request.header("Range", format!("bytes=0-{}", end - 1))).await;
            assert!(bytes == self.content[..end]);
        }
    }

    fn written_pieces(&self) -> usize {
        let digest = self.path.rsplit(':').next().unwrap();
        let data = self.dir.path().join(format!("blobs/{digest}.data"));
        data.metadata().unwrap().blocks() as usize * 512 / MIB
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_pieces_that_nydusd_confirms_stay_unwritten() {
    let answer = |piece| [Presence::Absent, Presence::Expected, Presence::Cached, Presence::Cached][piece as usize];
    let fixture = Fixture::new(Some(answer)).await;
    let node = fixture.read("").await;
    node.settle().await;
    assert_eq!(fixture.written_pieces(), 2);

    node.stop().await;
    fixture.origin.take_requests();
    fixture.read("").await.settle().await;
    assert_eq!(fixture.origin.gets(), []);
    assert_eq!(fixture.written_pieces(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_writes_the_pieces_that_wait_for_nydusd() {
    let fixture = Fixture::new(Some(|_| Presence::Expected)).await;
    fixture.read("").await.stop().await;
    assert_eq!(fixture.written_pieces(), READ);
}

#[tokio::test(flavor = "multi_thread")]
async fn pieces_of_a_silent_nydusd_are_written() {
    let fixture = Fixture::new(None).await;
    fixture.read("").await.settle().await;
    assert_eq!(fixture.written_pieces(), READ);
}

#[tokio::test(flavor = "multi_thread")]
async fn pieces_of_pins_and_uploads_are_written() {
    let fixture = Fixture::new(Some(|_| Presence::Cached)).await;
    let node = Node::start(fixture.dir.path(), &fixture.origin, "").await;
    let digest = fixture.path.rsplit(':').next().unwrap().parse().unwrap();
    let retained = [(digest, fixture.content.len() as u64)];
    node.store.upgrade().unwrap().retain(retained.into());
    fixture.read_from(&node).await;
    node.settle().await;
    assert_eq!(fixture.written_pieces(), READ);
}

#[tokio::test(flavor = "multi_thread")]
async fn pieces_that_the_mirror_prefetches_are_written() {
    let fixture = Fixture::new(Some(|_| Presence::Cached)).await;
    fixture.read("prefetch = true").await.settle().await;
    assert!(fixture.written_pieces() >= 32 - READ);
}

#[tokio::test(flavor = "multi_thread")]
async fn blob_returns_with_nydusd_although_a_read_has_failed_in_the_outage() {
    const PIECES: usize = 64;
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let mut content = random_bytes(MIB, 98);
    content.resize(PIECES * MIB, 0);
    // Each connection to nydusd clones what its closure holds.
    let content = bytes::Bytes::from(content);
    let path = origin.blob("a", &content);
    let nydusd = Name(fastrand::u64(..));
    let is_up = Arc::new(AtomicBool::new(true));
    let cache = content.clone();
    let serves = is_up.clone();
    tokio::spawn(nydusd.serve_messages(move |message| match message {
        _ if !serves.load(Ordering::Relaxed) => Err(std::io::ErrorKind::NotFound.into()),
        Message::Request(Request::Read { piece, .. }) => Ok(cache[piece as usize * MIB..][..MIB].to_vec()),
        Message::Request(_) => Ok(serde_json::to_vec(&offload::Listing {
            version: 1,
            pieces: Some(Vec::from_iter(std::iter::once(0..PIECES as u64 - 1))),
            evicts: false,
        })?),
        Message::Inquiry(inquiry) => {
            let presence = |piece| {
                if piece < PIECES as u64 - 1 {
                    Presence::Cached
                } else {
                    Presence::Absent
                }
            };
            Ok(serde_json::to_vec(&Vec::from_iter(
                inquiry.pieces.into_iter().map(presence),
            ))?)
        }
    }));
    let node = Node::start(dir.path(), &origin, "").await;
    // The pieces of the first request may arrive before the mirror has admitted its caller.
    for start in [(PIECES - 1) * MIB, 0] {
        let request = node
            .get(&path)
            .header("X-Shoal-Verifies", "1")
            .header(offload::HEADER, nydusd.0);
        let range = format!("bytes={start}-{}", content.len() - 1);
        assert!(send(request.header("Range", range)).await.2 == content[start..]);
    }
    node.settle().await;
    node.stop().await;

    origin.set(Mode::Down);
    // A read waits seconds for a silent nydusd, and a failure after `timeouts.headers` cannot become a status.
    let node = Node::start(dir.path(), &origin, LONG_TIMEOUTS).await;
    let is_offloaded = async || node.metric("nydus_p2p_offloaded_bytes").await == (content.len() - MIB) as u64;
    wait::until_async("the offloaded pieces", is_offloaded).await.unwrap();
    assert!(node.whole(&path).await == content, "after the restart");
    node.settle().await;
    is_up.store(false, Ordering::Relaxed);
    // A piece that was just read stays in memory for a few seconds.
    let has_expired = async || node.part(&path, "bytes=0-9").await.0 == 502;
    wait::until_async("the recent piece to go", has_expired).await.unwrap();
    assert_eq!(send(node.get(&path)).await.0, 502);
    // The mirror has this piece itself.
    let last = (PIECES - 1) * MIB;
    assert!(node.part(&path, &format!("bytes={last}-")).await.2 == content[last..]);
    is_up.store(true, Ordering::Relaxed);
    // A piece that is still being downloaded for the failed read comes back with a later listing.
    let is_served = async || is_offloaded().await && send(node.get(&path)).await.2 == content;
    wait::until_async("the blob's return", is_served).await.unwrap();
}
