//! A proxy that adds resumable uploads to a registry.
//!
//! It keeps the upload sessions itself: GET reports the received length, and PATCH appends. Complete blobs and all
//! other requests go to the backing registry.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use anyhow::{Context as _, Result};
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{CONTENT_RANGE, LOCATION, RANGE};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use nydus_host::sync::lock;
use tokio::net::TcpListener;

use crate::registry::scripted::{Action, forward};

/// The proxy. It stops with its runtime.
#[derive(Debug)]
pub struct ResumableRegistry {
    /// `host:port`, plain HTTP.
    pub host: String,
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    upstream: String,
    http: reqwest::Client,
    sessions: Mutex<HashMap<String, Vec<u8>>>,
    opened: AtomicU64,
    received: AtomicU64,
}

impl ResumableRegistry {
    /// Starts a proxy for the registry at `upstream` (`host:port`, plain HTTP).
    pub async fn start(upstream: &str) -> Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
        let host = listener.local_addr()?.to_string();
        let inner = Arc::new(Inner {
            upstream: upstream.to_owned(),
            http: reqwest::Client::builder()
                .no_proxy()
                .redirect(reqwest::redirect::Policy::none())
                .build()?,
            sessions: Mutex::default(),
            opened: AtomicU64::new(0),
            received: AtomicU64::new(0),
        });
        let router = Router::new().fallback(serve).with_state(Arc::clone(&inner));
        tokio::spawn(async move { axum::serve(listener, router).await });
        Ok(Self { host, inner })
    }

    /// Returns the blob bytes received so far.
    pub fn received(&self) -> u64 {
        self.inner.received.load(Ordering::Relaxed)
    }
}

async fn serve(State(inner): State<Arc<Inner>>, request: Request) -> Response {
    let answer = match request.uri().path().contains("/blobs/uploads/") {
        true => inner.upload(request).await,
        false => forward(&inner.http, &inner.upstream, request, &Action::Forward).await,
    };
    answer.unwrap_or_else(|_| StatusCode::BAD_GATEWAY.into_response())
}

impl Inner {
    fn sessions(&self) -> MutexGuard<'_, HashMap<String, Vec<u8>>> {
        lock(&self.sessions)
    }

    async fn upload(&self, request: Request) -> Result<Response> {
        let (head, body) = request.into_parts();
        let path = head.uri.path().to_owned();
        if head.method == Method::POST {
            let path = format!("{path}{}", self.opened.fetch_add(1, Ordering::Relaxed));
            self.sessions().insert(path.clone(), Vec::new());
            return Ok((StatusCode::ACCEPTED, [(LOCATION, path)]).into_response());
        }
        let Some(have) = self.sessions().get(&path).map(Vec::len) else {
            return Ok(StatusCode::NOT_FOUND.into_response());
        };
        let begin = head
            .headers
            .get(CONTENT_RANGE)
            .and_then(|range| range.to_str().ok()?.split_once('-')?.0.parse().ok());
        if begin.unwrap_or(have) != have || head.method == Method::PATCH && begin.is_none() && have > 0 {
            return Ok(StatusCode::RANGE_NOT_SATISFIABLE.into_response());
        }
        let mut parts = body.into_data_stream();
        while let Some(part) = parts.next().await {
            let part = part?;
            self.received.fetch_add(part.len() as u64, Ordering::Relaxed);
            if let Some(bytes) = self.sessions().get_mut(&path) {
                bytes.extend_from_slice(&part);
            }
        }
        match head.method {
            Method::PUT => self.close(&path, head.uri.query().unwrap_or_default()).await,
            Method::DELETE => {
                self.sessions().remove(&path);
                Ok(StatusCode::NO_CONTENT.into_response())
            }
            method => {
                let last = self
                    .sessions()
                    .get(&path)
                    .map_or(0, |bytes| bytes.len().saturating_sub(1));
                let status = if method == Method::GET {
                    StatusCode::NO_CONTENT
                } else {
                    StatusCode::ACCEPTED
                };
                Ok((status, [(LOCATION, path), (RANGE, format!("0-{last}"))]).into_response())
            }
        }
    }

    /// Uploads a complete blob to the backing registry.
    async fn close(&self, path: &str, query: &str) -> Result<Response> {
        let bytes = self.sessions().remove(path).unwrap_or_default();
        let uploads = &path[..path.rfind('/').context("a path")? + 1];
        let opened = self
            .http
            .post(format!("http://{}{uploads}", self.upstream))
            .send()
            .await?
            .error_for_status()?;
        let location = opened
            .headers()
            .get(LOCATION)
            .context("the upload has no location")?
            .to_str()?;
        let sign = if location.contains('?') { '&' } else { '?' };
        let closed = self
            .http
            .put(format!("{location}{sign}{query}"))
            .body(bytes)
            .send()
            .await?;
        Ok((closed.status(), Body::empty()).into_response())
    }
}
