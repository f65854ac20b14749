//! A registry with one repository that can stall or corrupt its responses.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode, header};
use axum::response::Response;
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

/// How the registry handles blob requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Behavior {
    Serve,
    /// Stalls until the behavior changes.
    Stall,
    /// Flips one bit in each byte.
    Corrupt,
}

#[derive(Clone)]
struct Inner {
    dir: PathBuf,
    behavior: watch::Receiver<Behavior>,
    requests: Arc<AtomicUsize>,
    stalled: Arc<AtomicUsize>,
    lengths: Arc<Mutex<Vec<usize>>>,
}

/// A registry on a free local port. It stops when dropped.
pub(crate) struct TestRegistry {
    runtime: Option<Runtime>,
    behavior: watch::Sender<Behavior>,
    inner: Inner,
    address: String,
}

impl TestRegistry {
    pub(crate) fn serve(dir: PathBuf, behavior: Behavior) -> Self {
        let (sender, receiver) = watch::channel(behavior);
        let inner = Inner {
            dir,
            behavior: receiver,
            requests: Arc::default(),
            stalled: Arc::default(),
            lengths: Arc::default(),
        };
        let mut registry = Self { runtime: None, behavior: sender, inner, address: "127.0.0.1:0".to_owned() };
        registry.start();
        registry
    }

    /// Closes all connections and refuses new ones.
    pub(crate) fn stop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_timeout(Duration::from_secs(5));
        }
        self.inner.stalled.store(0, Ordering::SeqCst);
    }

    /// Starts listening, at the same address after a stop.
    pub(crate) fn start(&mut self) {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(tokio::net::TcpListener::bind(&self.address)).unwrap();
        self.address = listener.local_addr().unwrap().to_string();
        let router = Router::new().fallback(handle).with_state(self.inner.clone());
        runtime.spawn(async move { axum::serve(listener, router).await });
        self.runtime = Some(runtime);
    }

    pub(crate) fn set(&self, behavior: Behavior) {
        self.behavior.send_replace(behavior);
    }

    pub(crate) fn requests(&self) -> usize {
        self.inner.requests.load(Ordering::SeqCst)
    }

    /// Returns the body length of each response so far.
    pub(crate) fn lengths(&self) -> Vec<usize> {
        self.inner.lengths.lock().unwrap().clone()
    }

    /// Returns the number of stalled requests, without a mount's one-byte warm-up.
    pub(crate) fn stalled(&self) -> usize {
        self.inner.stalled.load(Ordering::SeqCst)
    }

    pub(crate) fn backend(&self) -> Value {
        json!({"type": "registry", "config": {"scheme": "http", "host": self.address, "repo": "library/test"}})
    }
}

async fn handle(State(inner): State<Inner>, request: Request) -> Response {
    let status = |status: StatusCode| Response::builder().status(status).body(Body::empty()).unwrap();
    inner.requests.fetch_add(1, Ordering::SeqCst);
    let Some(id) = request.uri().path().strip_prefix("/v2/library/test/blobs/sha256:") else {
        return status(if request.uri().path() == "/v2/" { StatusCode::OK } else { StatusCode::NOT_FOUND });
    };
    let mut behavior = inner.behavior.clone();
    if *behavior.borrow_and_update() == Behavior::Stall {
        let count = usize::from(request.headers().get(header::RANGE).is_none_or(|range| range != "bytes=0-0"));
        inner.stalled.fetch_add(count, Ordering::SeqCst);
        let _ = behavior.wait_for(|behavior| *behavior != Behavior::Stall).await;
        inner.stalled.fetch_sub(count, Ordering::SeqCst);
    }
    let Ok(mut blob) = tokio::fs::read(inner.dir.join(id)).await else {
        return status(StatusCode::NOT_FOUND);
    };
    if *behavior.borrow() == Behavior::Corrupt {
        blob.iter_mut().for_each(|byte| *byte ^= 1);
    }
    let total = blob.len();
    let range = request
        .headers()
        .get(header::RANGE)
        .and_then(|value| value.to_str().ok()?.strip_prefix("bytes=")?.split_once('-'));
    let (first, last) = match range {
        Some((first, last)) => (first.parse().unwrap_or(0), last.parse().unwrap_or(total - 1).min(total - 1)),
        None => (0, total - 1),
    };
    let head = request.method() == Method::HEAD;
    let part = if head { Vec::new() } else { blob[first..=last].to_vec() };
    inner.lengths.lock().unwrap().push(part.len());
    let response = Response::builder().header("content-type", "application/octet-stream");
    match range {
        Some(_) => response
            .status(StatusCode::PARTIAL_CONTENT)
            .header(header::CONTENT_RANGE, format!("bytes {first}-{last}/{total}"))
            .body(Body::from(part)),
        None => response.header(header::CONTENT_LENGTH, total).body(Body::from(part)),
    }
    .unwrap()
}
