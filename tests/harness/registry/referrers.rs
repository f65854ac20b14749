//! A proxy that gives a registry the referrers API of the distribution specification 1.1, Harbor's policy for
//! signatures, and Quay's habits.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use anyhow::Result;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use nydus_host::sync::lock;
use nydus_test_support::registry::descriptor;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::registry::scripted::{Action, forward};

const INDEX: &str = "application/vnd.oci.image.index.v1+json";

/// The proxy. It stops with its runtime.
#[derive(Debug)]
pub struct ReferrersApi {
    /// `host:port`, plain HTTP.
    pub host: String,
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    upstream: String,
    http: reqwest::Client,
    /// The descriptors by the path of their list, and then by digest. The specification prescribes no order.
    lists: Mutex<BTreeMap<String, BTreeMap<String, Value>>>,
    demands_signatures: AtomicBool,
    pulls: AtomicU64,
    is_quay: AtomicBool,
    /// The first answer for each list.
    cached: Mutex<BTreeMap<String, Vec<Value>>>,
    untagged_arrivals: AtomicU64,
}

impl ReferrersApi {
    /// Starts a proxy for the registry at `upstream` (`host:port`, plain HTTP).
    pub async fn start(upstream: &str) -> Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
        // It fails if another test has installed one.
        drop(tokio_rustls::rustls::crypto::ring::default_provider().install_default());
        let host = listener.local_addr()?.to_string();
        let inner = Arc::new(Inner {
            upstream: upstream.to_owned(),
            http: reqwest::Client::builder().no_proxy().build()?,
            lists: Mutex::default(),
            demands_signatures: false.into(),
            pulls: 0.into(),
            is_quay: false.into(),
            cached: Mutex::default(),
            untagged_arrivals: 0.into(),
        });
        tokio::spawn(axum::serve(listener, Router::new().fallback(serve).with_state(inner.clone())).into_future());
        Ok(Self { host, inner })
    }

    /// Answers 412 for each referrer, as if only the images were signed; or ends that.
    pub fn demand_signatures(&self, demands: bool) {
        self.inner.demands_signatures.store(demands, Ordering::Relaxed);
    }

    /// Sends no `OCI-Subject`, and repeats each list until [`Self::expire_lists`], as Quay 3.18.0 does with Redis.
    pub fn imitate_quay(&self) {
        self.inner.is_quay.store(true, Ordering::Relaxed);
    }

    /// Forgets the cached lists.
    pub fn expire_lists(&self) {
        lock(&self.inner.cached).clear();
    }

    /// Returns how many referrers were first pushed by digest. Quay keeps those, and their subjects, forever.
    pub fn untagged_arrivals(&self) -> u64 {
        self.inner.untagged_arrivals.load(Ordering::Relaxed)
    }

    /// Returns how many manifests it has sent since the last call. Docker Hub counts those against its limit.
    pub fn take_pulls(&self) -> u64 {
        self.inner.pulls.swap(0, Ordering::Relaxed)
    }
}

async fn serve(State(inner): State<Arc<Inner>>, request: Request) -> Response {
    inner
        .answer(request)
        .await
        .unwrap_or_else(|error| (StatusCode::BAD_GATEWAY, error.to_string()).into_response())
}

impl Inner {
    fn lists(&self) -> MutexGuard<'_, BTreeMap<String, BTreeMap<String, Value>>> {
        lock(&self.lists)
    }

    async fn answer(&self, request: Request) -> Result<Response> {
        let method = request.method().clone();
        let path = request.uri().path().to_owned();
        if path.contains("/referrers/") {
            let mut entries = Vec::from_iter(self.lists().get(&path).cloned().unwrap_or_default().into_values());
            if self.is_quay.load(Ordering::Relaxed) {
                entries = lock(&self.cached).entry(path).or_insert(entries).clone();
            }
            let list = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": entries});
            return Ok(([(CONTENT_TYPE, INDEX)], list.to_string()).into_response());
        }
        let Some((repository, _)) = path.split_once("/manifests/") else {
            return self.forward(request).await;
        };
        if method == Method::PUT {
            return self.put(repository, request).await;
        }
        let response = self.forward(request).await?;
        let digest = response
            .headers()
            .get("docker-content-digest")
            .and_then(|digest| digest.to_str().ok());
        let is_referrer = digest.is_some_and(|digest| self.lists().values().any(|list| list.contains_key(digest)));
        if is_referrer && self.demands_signatures.load(Ordering::Relaxed) {
            let error = json!({"code": "PROJECTPOLICYVIOLATION", "message": "a signature is missing"});
            return Ok((StatusCode::PRECONDITION_FAILED, json!({"errors": [error]}).to_string()).into_response());
        }
        self.pulls.fetch_add(
            (method == Method::GET && response.status().is_success()).into(),
            Ordering::Relaxed,
        );
        Ok(response)
    }

    async fn put(&self, repository: &str, request: Request) -> Result<Response> {
        let is_by_digest = request.uri().path().contains("/manifests/sha256:");
        let (head, body) = request.into_parts();
        let bytes = to_bytes(body, usize::MAX).await?;
        let mut response = self
            .forward(Request::from_parts(head, Body::from(bytes.clone())))
            .await?;
        let manifest: Value = serde_json::from_slice(&bytes)?;
        if let Some(subject) = manifest["subject"]["digest"]
            .as_str()
            .filter(|_| response.status().is_success())
        {
            let mut entry = descriptor(manifest["mediaType"].as_str().unwrap_or_default(), &bytes);
            for field in ["artifactType", "annotations"] {
                entry[field] = manifest[field].clone();
            }
            let digest = entry["digest"].as_str().unwrap_or_default().to_owned();
            let known = self
                .lists()
                .entry(format!("{repository}/referrers/{subject}"))
                .or_default()
                .insert(digest, entry);
            if is_by_digest && known.is_none() {
                self.untagged_arrivals.fetch_add(1, Ordering::Relaxed);
            }
            if !self.is_quay.load(Ordering::Relaxed) {
                response.headers_mut().insert("oci-subject", subject.parse()?);
            }
        }
        Ok(response)
    }

    async fn forward(&self, request: Request) -> Result<Response> {
        forward(&self.http, &self.upstream, request, &Action::Forward).await
    }
}
