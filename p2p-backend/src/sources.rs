//! The front ends for sources: model hubs, package indexes and file servers.
//!
//! A front end is one folder with two functions. `answer` serves a caller's request, and `resolve` asks the source which object a locator
//! names. They share the rest: `lookup` for documents and outages, `download` for files, `relay` for what is passed through.
//! `listing` gives the same files to collections.

mod client;
mod download;
mod failure;
mod files;
mod hub;
mod index;
mod listing;
mod lookup;
pub(crate) mod migration;
pub(crate) mod path;
mod relay;
mod request;
mod resume;
mod source;

use std::sync::Arc;

use axum::response::Response;
use http::Uri;
use nydus_scheduler::AuthKeys;
use tokio::sync::Semaphore;

use crate::counters::{Metrics, ResponseLabels};
use crate::settings::source::{Kind, SourceConfig};
use crate::settings::{PrepareError, Settings};
use crate::transfer::Driver;
use request::Request;
use resume::SentPrefixes;
use source::Source;

pub(crate) use client::{Account, FOLLOWED, S3_SCHEME};
pub(crate) use failure::Failure;
pub(crate) use listing::{Listed, Located};

/// Maximum number of concurrent requests on each listener.
const MAX_REQUESTS: usize = 1024;
/// The first segment of each kind's routes, which also labels its metrics.
const ROUTES: [(&str, Kind); 3] = [("hf", Kind::HuggingFace), ("pypi", Kind::PyPi), ("files", Kind::Files)];

/// Where a request arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Listener {
    Node,
    Pods,
}

/// The file that a client with `http_proxy` asks for.
#[derive(Debug)]
pub(crate) struct Proxied {
    pub(crate) source: String,
    pub(crate) locator: String,
    pub(crate) query: Option<String>,
    pub(crate) filter: Option<Arc<[String]>>,
    /// Otherwise it is passed through.
    pub(crate) is_shared: bool,
}

/// The configured sources.
#[derive(Debug)]
pub(crate) struct Sources {
    all: Vec<Arc<Source>>,
    requests: Arc<Semaphore>,
    pod_requests: Arc<Semaphore>,
    metrics: Arc<Metrics>,
}

/// Splits a path into its route, the source's name and the rest.
fn route(path: &str) -> Option<((&'static str, Kind), &str, &str)> {
    let mut parts = path.strip_prefix('/')?.splitn(3, '/');
    let first = parts.next()?;
    let route = ROUTES.into_iter().find(|(name, _)| *name == first)?;
    Some((route, parts.next().unwrap_or_default(), parts.next().unwrap_or_default()))
}

impl Sources {
    /// Blocks briefly.
    pub(crate) fn new(settings: &Settings, driver: &Arc<Driver>, keys: AuthKeys) -> Result<Arc<Self>, PrepareError> {
        let sent = Arc::new(SentPrefixes::load(&settings.data_dir));
        let source = |entry: &SourceConfig| Source::new(entry, settings, driver, keys, &sent);
        let all = settings.sources.iter().map(source).collect::<Result<_, _>>()?;
        Ok(Arc::new(Self {
            all,
            requests: Arc::new(Semaphore::new(MAX_REQUESTS)),
            pod_requests: Arc::new(Semaphore::new(MAX_REQUESTS)),
            metrics: driver.metrics.clone(),
        }))
    }

    pub(crate) fn serves(uri: &Uri) -> bool {
        route(uri.path()).is_some()
    }

    /// Without `proxied`, the request's path names the source.
    pub(crate) async fn answer(
        &self,
        request: axum::extract::Request,
        listener: Listener,
        proxied: Option<Proxied>,
    ) -> Response {
        // Without the query, which may be a signature.
        let (method, path) = (request.method().clone(), request.uri().path().to_owned());
        let kind = if proxied.is_some() { "proxy" } else { route(&path).map_or("refused", |((name, _), ..)| name) };
        let answer = self.respond(request, listener, proxied).await.unwrap_or_else(|failure| {
            tracing::debug!(%method, path, %failure, "refused");
            failure.answer()
        });
        self.metrics.requests.get_or_create(&ResponseLabels { kind, code: answer.status().as_u16() }).inc();
        answer
    }

    async fn respond(
        &self,
        request: axum::extract::Request,
        listener: Listener,
        proxied: Option<Proxied>,
    ) -> Result<Response, Failure> {
        let (parts, body) = request.into_parts();
        let (kind, name, rest) = match &proxied {
            Some(proxied) => (Kind::Files, &*proxied.source, &*proxied.locator),
            None => route(parts.uri.path()).map(|((_, kind), name, rest)| (kind, name, rest)).ok_or(Failure::Route)?,
        };
        let source = self.all.iter().find(|source| source.client.name == name && source.kind == kind);
        let source = source.ok_or_else(|| Failure::Source(name.to_owned()))?;
        let requests = if listener == Listener::Pods { &self.pod_requests } else { &self.requests };
        let permit = requests.clone().try_acquire_owned().map_err(|_| Failure::Overloaded)?;
        let mut request = Request::new(&parts, rest, source.client.lends(listener))?;
        let is_shared = proxied.as_ref().is_none_or(|proxied| proxied.is_shared);
        if let Some(Proxied { query, filter, .. }) = proxied {
            (request.query, request.credential.filter) = (query, filter);
        }
        match kind {
            Kind::HuggingFace => Box::pin(hub::answer(source, &request, body, permit)).await,
            _ if !request.is_read() => Err(Failure::Method),
            Kind::PyPi => Box::pin(index::answer(source, &request, permit)).await,
            Kind::Files if !is_shared => Box::pin(files::relay(source, &request, permit)).await,
            Kind::Files => Box::pin(files::answer(source, &request, permit)).await,
        }
    }
}

/// Parses arbitrary bytes as each thing that sources, their callers and peers send. For fuzzing only.
pub(crate) fn read_documents(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Some(path) = path::canonical(&text) {
        assert_eq!(path::canonical(&path).as_ref(), Some(&path), "not canonical");
        let base = url::Url::parse("http://source.example/base/").expect("a URL");
        assert_eq!(path::below(&base, &path).path(), format!("/base/{path}"), "a path leaves its source");
        hub::read_route(&path);
    }
    hub::read_tree(bytes);
    index::read_page(bytes);
    crate::cache::document::Document::decode(&bytes.to_vec().into()).inspect(|document| drop(document.row("a")));
}
