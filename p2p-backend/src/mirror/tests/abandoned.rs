//! Bodies of origins that drip or have no end. Time is the subject: how long such a body is read.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::*;

const ABANDON_AFTER: Duration = Duration::from_millis(300);
const BEFORE_OTHER_TIMEOUTS: Duration = Duration::from_secs(25);
const PAUSE: Duration = Duration::from_millis(10);
/// They take several times the limit, and more than one round of the upkeep.
const DRIPS: usize = 150;
const SIZE: usize = 3 * MIB;

#[derive(Debug, Clone, Copy)]
enum Framing {
    Range,
    Whole,
    NoSize,
}

/// Sends each body byte by byte.
#[derive(Default)]
struct Dripping {
    open: AtomicUsize,
    /// The most bytes that one body has got to.
    longest: AtomicUsize,
    requests: AtomicUsize,
}

impl Dripping {
    async fn answer(self: Arc<Self>, mut stream: TcpStream, framing: Framing) -> std::io::Result<()> {
        let mut head = String::new();
        let mut reader = BufReader::new(&mut stream);
        while reader.read_line(&mut head).await? > "\r\n".len() {}
        let range = head
            .lines()
            .find_map(|line| line.strip_prefix("range: bytes=")?.split_once('-'));
        let status = match (framing, range) {
            (Framing::NoSize, _) => "200 OK".to_owned(),
            (Framing::Range, Some((first, last))) => {
                let last = last.parse::<usize>().unwrap().min(SIZE - 1);
                format!("206 Partial Content\r\nContent-Range: bytes {first}-{last}/{SIZE}")
            }
            _ => format!("200 OK\r\nContent-Length: {SIZE}"),
        };
        stream
            .write_all(format!("HTTP/1.1 {status}\r\nConnection: close\r\n\r\n").as_bytes())
            .await?;
        if head.starts_with("GET") {
            self.requests.fetch_add(1, SeqCst);
            self.open.fetch_add(1, SeqCst);
            let mut sent = 0;
            while stream.write_all(b"x").await.is_ok() {
                sent += 1;
                self.longest.fetch_max(sent, SeqCst);
                tokio::time::sleep(PAUSE).await;
            }
            self.open.fetch_sub(1, SeqCst);
        }
        Ok(())
    }
}

async fn ends_only_without_caller(framing: Framing, path: &str, headers: &str) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let name = listener.local_addr().unwrap().to_string();
    let origin = Arc::new(Dripping::default());
    let answering = origin.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(answering.clone().answer(stream, framing));
        }
    });
    let dir = tempfile::tempdir().unwrap();
    let registry = format!("default_registry = '{name}'\n[[registry]]\nname = '{name}'\nurl = 'http://{name}'");
    let source = format!("[[source]]\nname = 's'\nkind = 'pypi'\nurl = 'http://{name}'");
    let mut settings = config(dir.path(), &[], &format!("keep_free = '0%'\n{registry}\n{source}"));
    settings.abandon_after = ABANDON_AFTER;
    let node = Node::exactly(settings, name).await;
    let case = format!("{framing:?} {path} {headers:?}");

    let mut caller = TcpStream::connect(node.at).await.unwrap();
    caller
        .write_all(format!("GET {path} HTTP/1.1\r\nHost: x\r\n{headers}\r\n").as_bytes())
        .await
        .unwrap();
    wait::until_async("a body that lasts while its caller waits", async || {
        origin.longest.load(SeqCst) >= DRIPS
    })
    .await
    .expect(&case);
    drop(caller);
    let left = Instant::now();
    wait::until_async("the end of a body without a caller", async || {
        origin.open.load(SeqCst) == 0
    })
    .await
    .expect(&case);
    assert!(
        left.elapsed() < BEFORE_OTHER_TIMEOUTS,
        "{case}: still read without a caller"
    );
    let requests = origin.requests.load(SeqCst);
    tokio::time::sleep(ABANDON_AFTER).await;
    assert_eq!(origin.requests.load(SeqCst), requests, "{case}: requested again");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dripping_bodies_end_only_without_caller() {
    let blob = format!("/v2/a/blobs/{}", digest(b"dripping"));
    let cases = [
        (Framing::Range, &*blob, ""),
        (
            Framing::Range,
            &blob,
            "Range: bytes=0-9999\r\nX-Dragonfly-Prefetch: true\r\n",
        ),
        (Framing::Range, &blob, "Range: bytes=500000-509999\r\n"),
        (Framing::Whole, &blob, "Range: bytes=0-9999\r\n"),
        (Framing::NoSize, &blob, ""),
        (Framing::NoSize, "/v2/a/manifests/1", ""),
        (Framing::NoSize, "/v2/a/tags/list", ""),
        (Framing::NoSize, "/pypi/s/simple/a/", ""),
    ];
    futures::future::join_all(cases.map(|(framing, path, headers)| ends_only_without_caller(framing, path, headers)))
        .await;
}
