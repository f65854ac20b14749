//! Tests a real mirror between a real client and registries that misbehave on demand.

mod abandoned;
mod auth;
mod disk;
mod hosts;
mod large_blobs;
mod layers;
mod limits;
mod neighbors;
mod offloading;
mod priority;
mod quirks;
mod ranges;
mod slow_readers;
mod sparse;
mod tags;
mod upstreams;

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use http::{HeaderMap, Method};
use nydus_test_support::metrics::Metrics as Scrape;
use nydus_test_support::registry::{MockRegistry, Mode, digest};
use nydus_test_support::wait;
use tokio::task::JoinHandle;

use super::*;

const MIB: usize = 1 << 20;
/// For a test that holds bodies at a gate. On a busy machine, the mirror would give them up and ask again.
const LONG_TIMEOUTS: &str =
    "[timeouts]\nstall = '600s'\nheaders = '600s'\nfirst_byte_registry = '600s'\nfirst_byte_mirror = '600s'";

/// Returns `size` bytes that are different for every `seed` and have no period.
fn random_bytes(size: usize, seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; size];
    let mut hash = blake3::Hasher::new();
    hash.update(&seed.to_le_bytes());
    hash.finalize_xof().fill(&mut bytes);
    bytes
}

/// A small file system, mounted until dropped.
struct Tmpfs<'p>(&'p Path);

impl<'p> Tmpfs<'p> {
    /// None if the test has to be skipped.
    fn mount(at: &'p Path, options: &str) -> Option<Self> {
        let mounted = nix::mount::mount(
            Some("tmpfs"),
            at,
            Some("tmpfs"),
            nix::mount::MsFlags::empty(),
            Some(options),
        );
        let skip = |error| nydus_test_support::needs::skip(format_args!("permission to mount a tmpfs ({error})"));
        mounted.map_err(skip).ok().map(|()| Self(at))
    }
}

impl Drop for Tmpfs<'_> {
    fn drop(&mut self) {
        nix::mount::umount2(self.0, nix::mount::MntFlags::MNT_DETACH).unwrap();
    }
}

/// A mirror with its own data directory.
struct Node {
    at: SocketAddr,
    metrics: SocketAddr,
    health: SocketAddr,
    registry: String,
    quit: CancellationToken,
    running: JoinHandle<()>,
    jobs: jobs::Jobs,
    store: Weak<Store>,
    client: reqwest::Client,
}

fn config(dir: &Path, origins: &[&MockRegistry], more: &str) -> Settings {
    let mut text = format!(
        "listen = \"127.0.0.1:0\"\nhealth_listen = \"127.0.0.1:0\"\nmetrics_listen = \"127.0.0.1:0\"\ndata_dir = \"{}\"\n{more}\n",
        dir.display()
    );
    for origin in origins {
        text += &format!("[[registry]]\nname = \"{0}\"\nurl = \"http://{0}\"\n", origin.host);
    }
    Settings::parse(&text, Path::new("test")).unwrap().checked().unwrap()
}

impl Node {
    async fn start(dir: &Path, origin: &MockRegistry, more: &str) -> Self {
        Self::with(config(dir, &[origin], more), origin.host.clone()).await
    }

    async fn with(mut config: Settings, registry: String) -> Self {
        config.limits = space::Limits::NONE;
        config.stale_tags = true;
        config.min_outage = Duration::from_millis(500);
        Self::exactly(config, registry).await
    }

    async fn exactly(config: Settings, registry: String) -> Self {
        let open = async || match Box::pin(Mirror::open(config.clone())).await {
            // The previous mirror may still hold the lock; a process would have exited.
            Err(MirrorError::Store(StoreError::Taken { .. })) => None,
            opened => Some(opened.unwrap()),
        };
        let mirror = wait::until_async("the lock of the data directory", open).await.unwrap();
        let [at, health, metrics] = mirror.addresses().map(Option::unwrap);
        let quit = CancellationToken::new();
        let jobs = mirror.services.tasks.jobs().clone();
        let store = Arc::downgrade(&mirror.services.store);
        let running = tokio::spawn(mirror.run(quit.clone()));
        Self {
            at,
            metrics,
            health,
            registry,
            quit,
            running,
            jobs,
            store,
            client: reqwest::Client::builder().no_proxy().build().unwrap(),
        }
    }

    /// Stops as SIGTERM does; the data directory can be opened again then.
    async fn stop(self) {
        self.quit.cancel();
        drop(self.client);
        self.running.await.unwrap();
    }

    fn request(&self, method: Method, path: &str) -> reqwest::RequestBuilder {
        self.client
            .request(method, format!("http://{}{path}", self.at))
            .header("X-Dragonfly-Registry", format!("http://{}", self.registry))
    }

    fn get(&self, path: &str) -> reqwest::RequestBuilder {
        self.request(Method::GET, path)
    }

    /// Reads a whole blob, and expects success.
    async fn whole(&self, path: &str) -> Vec<u8> {
        let answer = self.get(path).send().await.unwrap();
        assert_eq!(answer.status(), 200, "{}", answer.text().await.unwrap());
        answer.bytes().await.unwrap().to_vec()
    }

    async fn part(&self, path: &str, range: &str) -> (u16, HeaderMap, Vec<u8>) {
        send(self.get(path).header("Range", range)).await
    }

    async fn metric(&self, name: &str) -> u64 {
        let text = self
            .client
            .get(format!("http://{}/metrics", self.metrics))
            .send()
            .await
            .unwrap()
            .text()
            .await
            .unwrap();
        Scrape::parse(&text).unwrap().count(name)
    }

    /// Waits until it has no background work.
    async fn settle(&self) {
        let waited = wait::until_async("its jobs", async || self.jobs.report().running.is_empty()).await;
        assert!(waited.is_ok(), "it has not settled: {:?}", self.jobs.report());
    }

    /// Returns a metric once the mirror has settled.
    async fn total(&self, name: &str) -> u64 {
        self.settle().await;
        self.metric(name).await
    }

    /// Waits until a metric has a value.
    async fn until(&self, name: &str, value: u64) {
        let waited = wait::until_async(name, async || self.metric(name).await == value).await;
        assert!(waited.is_ok(), "{name} is {}, not {value}", self.metric(name).await);
    }
}

async fn send(request: reqwest::RequestBuilder) -> (u16, HeaderMap, Vec<u8>) {
    let answer = request.send().await.unwrap();
    let status = answer.status().as_u16();
    let headers = answer.headers().clone();
    (status, headers, answer.bytes().await.unwrap().to_vec())
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_callers_fetch_each_piece_once() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let content = Arc::new(random_bytes(11 * MIB + 77, 1));
    let path = origin.blob("a/b", &content);
    origin.set(Mode::Gated);
    let node = Arc::new(Node::start(dir.path(), &origin, LONG_TIMEOUTS).await);
    let callers: Vec<_> = (0..50_usize)
        .map(|caller| {
            let node = node.clone();
            let path = path.clone();
            let content = content.clone();
            tokio::spawn(async move {
                let start = caller * 200_000;
                let end = (start + (1 + caller % 5) * MIB).min(content.len());
                let (status, _, bytes) = if caller % 7 == 0 {
                    send(node.get(&path)).await
                } else {
                    node.part(&path, &format!("bytes={start}-{}", end - 1)).await
                };
                let wanted = if status == 200 {
                    &content[..]
                } else {
                    &content[start..end]
                };
                assert!(bytes == wanted, "caller {caller}: {} bytes", bytes.len());
            })
        })
        .collect();
    wait::until_async("a body at the gate", async || origin.open_bodies() > 0)
        .await
        .unwrap();
    origin.open_gate();
    for caller in callers {
        caller.await.unwrap();
    }
    let mut gets = origin.gets();
    // Only the first request may be sent before the size is known.
    gets[0].1 = gets[0].1.min(content.len() as u64 - 1);
    gets.sort_unstable();
    let mut next = 0;
    for (first, last) in gets {
        assert_eq!(first, next, "pieces are asked for once, and all of them");
        next = last + 1;
    }
    assert_eq!(next, content.len() as u64);
    // The first request for bytes is the check of the ranges too. Each of the eight whole downloads has its own.
    assert!(origin.count("HEAD") <= 8, "{} checks", origin.count("HEAD"));
    assert_eq!(node.total("nydus_p2p_finished_blobs_total").await, 1);
    assert!(node.metric("nydus_p2p_joins_total").await > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnecting_caller_does_not_affect_others() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let content = random_bytes(3 * MIB, 2);
    let path = origin.blob("a", &content);
    origin.set(Mode::Gated);
    let node = Arc::new(Node::start(dir.path(), &origin, LONG_TIMEOUTS).await);
    let first = {
        let node = node.clone();
        let path = path.clone();
        tokio::spawn(async move { node.whole(&path).await })
    };
    node.until("nydus_p2p_source_bytes_total{source=\"registry\"}", 64 << 10)
        .await;
    let second = {
        let node = node.clone();
        let path = path.clone();
        tokio::spawn(async move { node.whole(&path).await })
    };
    node.until("nydus_p2p_joins_total", 3).await;
    first.abort();
    assert!(first.await.unwrap_err().is_cancelled());
    origin.open_gate();
    assert!(second.await.unwrap() == content);
    assert_eq!(origin.gets().len(), 1, "the fetch continued for the remaining caller");
}

#[tokio::test(flavor = "multi_thread")]
async fn abandoned_pieces_are_not_fetched() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let content = random_bytes(64 * MIB, 3);
    let path = origin.blob("a", &content);
    origin.set(Mode::Gated);
    let node = Node::start(dir.path(), &origin, LONG_TIMEOUTS).await;
    let mut answer = node.get(&path).header("Range", "bytes=5-").send().await.unwrap();
    assert_eq!(answer.status(), 206);
    assert!(answer.chunk().await.unwrap().is_some());
    drop(answer);
    origin.open_gate();
    wait::until_async("the end of the body", async || origin.open_bodies() == 0)
        .await
        .unwrap();
    assert_eq!(origin.gets().len(), 1, "no further window is asked for");
    assert!(node.metric("nydus_p2p_disk_usage_bytes").await <= 8 * MIB as u64);
    // The next caller uses the fetched pieces.
    assert!(node.whole(&path).await == content);
    assert_eq!(node.total("nydus_p2p_finished_blobs_total").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn prefetch_option_fetches_whole_blob() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let content = random_bytes(20 * MIB + 5, 4);
    let path = origin.blob("a", &content);
    let node = Node::start(dir.path(), &origin, "prefetch = true").await;
    let (status, _, bytes) = node.part(&path, "bytes=9000000-9000009").await;
    assert_eq!((status, &bytes[..]), (206, &content[9_000_000..9_000_010]));
    assert_eq!(node.total("nydus_p2p_finished_blobs_total").await, 1);
    assert_eq!(
        node.metric("nydus_p2p_source_bytes_total{source=\"registry\"}").await,
        content.len() as u64
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn ns_query_selects_registry() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let path = origin.blob("a", b"hello");
    let node = Node::start(dir.path(), &origin, "").await;
    let url = |ns: &str| format!("http://{}{path}?ns={ns}", node.at);
    let answer = node.client.get(url(&origin.host)).send().await.unwrap();
    assert_eq!(answer.text().await.unwrap(), "hello");
    let (status, _, body) = send(node.client.get(url("evil.example"))).await;
    let body = String::from_utf8(body).unwrap();
    assert!(
        status == 502 && body.contains("evil.example") && body.contains("[[registry]]"),
        "{status} {body}"
    );
    let (status, headers, _) = send(node.request(Method::HEAD, &path)).await;
    assert_eq!((status, headers["content-length"].to_str().unwrap()), (200, "5"));
    assert_eq!(headers["docker-content-digest"].to_str().unwrap(), digest(b"hello"));
    let (status, ..) = send(node.request(Method::PUT, &path)).await;
    assert_eq!(status, 405);
}

#[tokio::test(flavor = "multi_thread")]
async fn health_ignores_registry_outage() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    origin.set(Mode::Status(500));
    let node = Node::start(dir.path(), &origin, "").await;
    let healthy = async || {
        node.client
            .get(format!("http://{}/healthy", node.health))
            .send()
            .await
            .unwrap()
            .status()
            .as_u16()
    };
    assert_eq!(healthy().await, 200);
    std::fs::remove_file(dir.path().join("healthy")).unwrap();
    std::fs::create_dir(dir.path().join("healthy")).unwrap();
    assert_eq!(healthy().await, 503);
}

#[tokio::test(flavor = "multi_thread")]
async fn manifests_are_cached_and_tags_revalidated() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let by_digest = origin.manifest("a/b", "v1", "{\"one\":1}");
    let node = Node::start(dir.path(), &origin, "").await;
    for _ in 0..2 {
        let (status, headers, body) = send(node.get(&by_digest)).await;
        assert_eq!((status, &body[..]), (200, &b"{\"one\":1}"[..]));
        assert_eq!(headers["content-type"], "application/vnd.oci.image.manifest.v1+json");
    }
    assert_eq!(
        (origin.count("GET"), origin.count("HEAD")),
        (1, 1),
        "the second came from memory"
    );
    let tag = "/v2/a/b/manifests/v1";
    assert_eq!(node.whole(tag).await, b"{\"one\":1}");
    origin.manifest("a/b", "v1", "{\"two\":2}");
    assert_eq!(node.whole(tag).await, b"{\"two\":2}", "a tag that moved is followed");
    origin.set(Mode::Status(503));
    assert_eq!(
        node.whole(tag).await,
        b"{\"two\":2}",
        "a registry that is down leaves its last answer"
    );
    let (status, headers, body) = send(node.request(Method::HEAD, tag)).await;
    assert_eq!((status, body.len()), (200, 0));
    assert_eq!(
        headers["docker-content-digest"].to_str().unwrap(),
        digest(b"{\"two\":2}")
    );
    let (status, ..) = send(node.get(tag).header("Authorization", "Bearer x")).await;
    assert_eq!(status, 502, "but only to authorized callers");
    origin.set(Mode::Plain);
    assert_eq!(send(node.get("/v2/a/b/manifests/v2")).await.0, 404);
    origin.set(Mode::Corrupt);
    let other = origin.manifest("a/b", "v3", "{\"three\":3}");
    assert_eq!(
        send(node.get(&other)).await.0,
        502,
        "a manifest with a wrong digest is not relayed"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_finishes_responses() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let content = random_bytes(2 * MIB, 5);
    let path = origin.blob("a", &content);
    origin.set(Mode::Gated);
    let node = Node::start(dir.path(), &origin, LONG_TIMEOUTS).await;
    let answer = node.get(&path).send().await.unwrap();
    node.quit.cancel();
    origin.open_gate();
    assert!(answer.bytes().await.unwrap() == content);
    node.stop().await;
    let origin_bytes = origin.sent();
    let node = Node::start(dir.path(), &origin, "").await;
    assert!(node.whole(&path).await == content);
    assert_eq!(origin.sent(), origin_bytes, "all of it was kept");
}
