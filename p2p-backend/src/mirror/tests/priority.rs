//! Demand before prefetch.

use nydus_registry::{Avoid, Priority, Route, RouteOptions, Urgency};

use super::*;

/// A mirror whose prefetch reads are all stalled at the registry, and one more blob.
struct Fixture {
    node: Node,
    origin: MockRegistry,
    content: Vec<u8>,
    path: String,
    _running: Vec<reqwest::Response>,
    _dir: tempfile::TempDir,
}

impl Fixture {
    async fn start(more: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let origin = MockRegistry::start();
        let content = random_bytes(3 * MIB, 90);
        let path = origin.blob("a", &content);
        let node = Node::start(dir.path(), &origin, more).await;
        assert_eq!(send(node.request(Method::HEAD, &path)).await.0, 200);
        origin.set(Mode::Gated);
        let mut running = Vec::new();
        for seed in 0..nydus_scheduler::Config::default().prefetch_reads {
            let path = origin.blob("a", &random_bytes(MIB / 4, seed as u64));
            running.push(prefetch(&node, &path, "bytes=0-199999").send().await.unwrap());
        }
        // Only new bodies flow.
        origin.set(Mode::Plain);
        Self {
            node,
            origin,
            content,
            path,
            _running: running,
            _dir: dir,
        }
    }

    /// Returns the start offsets of the registry reads of that blob.
    fn reads(&self) -> Vec<u64> {
        let seen = self
            .origin
            .requests()
            .into_iter()
            .filter(|seen| seen.path() == self.path);
        seen.filter_map(|seen| Some(seen.range()?.0)).collect()
    }

    /// Waits for the response headers, which arrive before any byte.
    async fn queue(&self, range: &str) -> reqwest::Response {
        let answer = prefetch(&self.node, &self.path, range).send().await.unwrap();
        assert_eq!(
            (answer.status().as_u16(), self.reads()),
            (206, vec![]),
            "it is beyond the budget"
        );
        answer
    }
}

fn prefetch(node: &Node, path: &str, range: &str) -> reqwest::RequestBuilder {
    node.get(path)
        .header("Range", range)
        .header("X-Dragonfly-Priority", "3")
        .header("X-Shoal-Verifies", "1")
}

/// Stalled reads do not time out, and headers are sent early.
const NO_STALL_TIMEOUT: &str = "[timeouts]\nheaders = \"1s\"\nstall = \"600s\"";

#[tokio::test(flavor = "multi_thread")]
async fn prefetch_queues_until_demand_joins() {
    let fixture = Fixture::start(NO_STALL_TIMEOUT).await;
    let queued = fixture.queue("bytes=1048576-1048585").await;
    assert_eq!(
        fixture.node.part(&fixture.path, "bytes=1048600-1048609").await.2,
        fixture.content[MIB + 24..MIB + 34]
    );
    assert_eq!(queued.bytes().await.unwrap(), fixture.content[MIB..MIB + 10]);
    assert_eq!(fixture.reads(), [MIB as u64]);
}

#[tokio::test(flavor = "multi_thread")]
async fn route_awaits_and_raises_queued_prefetch() {
    let fixture = Fixture::start(NO_STALL_TIMEOUT).await;
    let config = serde_json::json!({"type": "registry", "config": {
        "scheme": "http", "host": fixture.origin.host, "repo": "a", "mirrors": [{"host": format!("http://{}", fixture.node.at)}],
    }});
    let mut options = RouteOptions {
        prefetch_deadline: Duration::from_secs(3600),
        ..RouteOptions::default()
    };
    options.mirror_limits.stall = Duration::from_millis(500);
    let route = Route::open(&serde_json::from_value(config).unwrap(), options).unwrap();
    let blob = fixture.path.rsplit(':').next().unwrap().parse().unwrap();
    let priority = Priority::low();
    let range = 1_000_000..1_100_000;
    let read = route.read_with_priority(&blob, range, Urgency::Prefetch, &priority, Avoid::Nothing, &|_| {});
    let (served, ()) = tokio::join!(read, async {
        // Headers, and then twice the route's stall limit.
        for _ in 0..2 {
            fixture.queue("bytes=3000000-3000009").await;
        }
        priority.raise();
    });
    let served = served.unwrap();
    assert!(served.from_mirror && served.bytes == fixture.content[1_000_000..1_100_000]);
    assert_eq!((fixture.reads(), route.counters().snapshot().errors), (vec![0], 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn raised_prefetch_leaves_a_frozen_mirror() {
    let [origin, mirror] = [(); 2].map(|()| MockRegistry::start());
    let content = random_bytes(MIB, 90);
    mirror.blob("a", &content);
    mirror.set(Mode::Gated);
    let blob = origin.blob("a", &content).rsplit(':').next().unwrap().parse().unwrap();
    let config = serde_json::json!({"type": "registry", "config": {
        "scheme": "http", "host": origin.host, "repo": "a", "mirrors": [{"host": format!("http://{}", mirror.host)}],
    }});
    let options = RouteOptions {
        prefetch_deadline: Duration::from_secs(3600),
        ..RouteOptions::default()
    };
    let route = Route::open(&serde_json::from_value(config).unwrap(), options).unwrap();
    let priority = Priority::low();
    let raise = |_: &[u8]| priority.raise();
    let read = route.read_with_priority(
        &blob,
        0..MIB as u64,
        Urgency::Prefetch,
        &priority,
        Avoid::Nothing,
        &raise,
    );
    let served = tokio::time::timeout(wait::PATIENCE, read).await.unwrap().unwrap();
    assert!(!served.from_mirror && served.bytes == content);
}

#[tokio::test(flavor = "multi_thread")]
async fn prefetch_outlasts_demand_timeout() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let content = random_bytes(2 * MIB, 91);
    let path = origin.blob("a", &content);
    let limits = "[timeouts]\nheaders = \"300ms\"\nfirst_byte_registry = \"60s\"\nstall = \"500ms\"";
    let node = Node::start(dir.path(), &origin, limits).await;
    // The check outlives a request that has reached the short headers timeout.
    wait::until_async("the grant", async || {
        send(node.request(Method::HEAD, &path)).await.0 == 200
    })
    .await
    .unwrap();
    origin.set(Mode::Stall);
    let waiting = prefetch(&node, &path, "bytes=0-9").send().await.unwrap();
    let demand = node
        .get(&path)
        .header("Range", "bytes=1048576-1048585")
        .send()
        .await
        .unwrap();
    assert!(demand.bytes().await.is_err());
    origin.set(Mode::Plain);
    assert_eq!(waiting.bytes().await.unwrap(), content[..10]);
}
