//! The front ends for sources: model hubs, package indexes and file servers.
//!
//! Each kind has a folder: `hub`, `packages` and `files`. Its `front` answers a caller's request, and the rest asks the
//! origin what a name means. `source` is the client and the metadata cache of one configured source, `endpoint` serves
//! the files of all kinds, and `catalog` gives the same files to collections.

pub(crate) mod catalog;
pub(crate) mod endpoint;
mod failure;
pub(crate) mod files;
pub(crate) mod hub;
pub(crate) mod packages;
mod request;
mod resume;
mod samples;
mod slow_resume;
pub(crate) mod source;
mod uncached;

use std::sync::Arc;

use axum::response::Response;
use http::Uri;
use nydus_backend_core::counters::Metrics;
use nydus_backend_core::origin::Listener;
use nydus_backend_core::serve::count_response;
use nydus_backend_core::services::Services;
use nydus_backend_core::settings::source::Kind;
use tokio::sync::Semaphore;

use crate::sources::packages::read_page;
use crate::sources::source::{Source, path};
pub(crate) use catalog::{Catalog, Listed, Located};
pub(crate) use failure::Failure;
use request::Request;

/// Maximum number of concurrent requests on each listener.
const MAX_REQUESTS: usize = 1024;
/// The first segment of each kind's routes, which also labels its metrics.
const ROUTES: [(&str, Kind); 3] = [("hf", Kind::HuggingFace), ("pypi", Kind::PyPi), ("files", Kind::Files)];

/// The file that a client with `http_proxy` asks for.
#[derive(Debug)]
pub(crate) struct Proxied {
    pub(crate) source: String,
    /// As the client has spelled it.
    pub(crate) locator: String,
    pub(crate) query: Option<String>,
    pub(crate) filter: Option<Arc<[String]>>,
    /// Otherwise it is passed through.
    pub(crate) is_shared: bool,
}

/// Routes requests to the front end of their source.
#[derive(Debug)]
pub(crate) struct Sources {
    catalog: Arc<Catalog>,
    requests: Arc<Semaphore>,
    pod_requests: Arc<Semaphore>,
    metrics: Arc<Metrics>,
}

/// Splits a path into its route, the source's name and the rest.
fn route(path: &str) -> Option<((&'static str, Kind), &str, &str)> {
    let mut parts = path.strip_prefix('/')?.splitn(3, '/');
    let first = parts.next()?;
    let route = ROUTES.into_iter().find(|(name, _)| *name == first)?;
    Some((
        route,
        parts.next().unwrap_or_default(),
        parts.next().unwrap_or_default(),
    ))
}

impl Sources {
    pub(crate) fn new(services: &Services, catalog: &Arc<Catalog>) -> Self {
        Self {
            catalog: catalog.clone(),
            requests: Arc::new(Semaphore::new(MAX_REQUESTS)),
            pod_requests: Arc::new(Semaphore::new(MAX_REQUESTS)),
            metrics: services.metrics.clone(),
        }
    }

    pub(crate) fn serves(uri: &Uri) -> bool {
        route(uri.path()).is_some()
    }

    /// Says where the configured sources are served.
    pub(crate) fn routes(&self) -> String {
        let of = |source: &Arc<Source>| {
            let (first, _) = ROUTES.iter().find(|(_, kind)| *kind == source.kind)?;
            Some(format!(
                "/{first}/{}/{}",
                source.client.name,
                if source.kind == Kind::PyPi { "simple/" } else { "" }
            ))
        };
        match &*Vec::from_iter(self.catalog.sources().filter_map(of)).join(", ") {
            "" => "This mirror has no sources".to_owned(),
            routes => format!("The sources of this mirror are at {routes}"),
        }
    }

    /// Answers and counts a request for a hub, a package index or a file server. `proxied` is the file that an HTTP
    /// proxy request asks for; otherwise the path names the source.
    pub(crate) async fn answer(
        &self,
        request: axum::extract::Request,
        listener: Listener,
        proxied: Option<Proxied>,
    ) -> Response {
        // The log omits the query, which may be a signature.
        let method = request.method().clone();
        let path = request.uri().path().to_owned();
        let kind = if proxied.is_some() {
            "proxy"
        } else {
            route(&path).map_or("refused", |((name, _), ..)| name)
        };
        let answer = self
            .respond(request, listener, proxied)
            .await
            .unwrap_or_else(|failure| {
                tracing::debug!(%method, path, %failure, "refused");
                match failure {
                    Failure::Route | Failure::Source(_) => Failure::Unrouted(failure.into(), self.routes()).answer(),
                    _ => failure.answer(),
                }
            });
        count_response(&self.metrics, kind, answer.status());
        answer
    }

    /// Finds the source that a request names, and hands the request to the front end for its kind.
    async fn respond(
        &self,
        request: axum::extract::Request,
        listener: Listener,
        proxied: Option<Proxied>,
    ) -> Result<Response, Failure> {
        let (parts, body) = request.into_parts();
        let (kind, name, rest) = match &proxied {
            Some(proxied) => (Kind::Files, &*proxied.source, &*proxied.locator),
            None => route(parts.uri.path())
                .map(|((_, kind), name, rest)| (kind, name, rest))
                .ok_or(Failure::Route)?,
        };
        let endpoint = self.catalog.endpoint(name)?;
        if endpoint.source.kind != kind {
            return Err(Failure::Source(name.to_owned()));
        }

        // Pods have a limit of their own, so that they cannot crowd out the node's requests.
        let requests = if listener == Listener::Pods {
            &self.pod_requests
        } else {
            &self.requests
        };
        let permit = requests.clone().try_acquire_owned().map_err(|_| Failure::Overloaded)?;

        // The listener decides whether a caller without a credential reads with the source's shared account.
        let mut request = Request::new(&parts, rest, endpoint.source.client.lends(listener))?;
        let is_shared = proxied.as_ref().is_none_or(|proxied| proxied.is_shared);
        if let Some(Proxied { query, filter, .. }) = proxied {
            request.query = query;
            // The filter names the query parameters that do not select the content.
            request.credential.filter = filter;
        }

        match kind {
            Kind::HuggingFace => Box::pin(hub::front::answer(endpoint, &request, body, permit)).await,
            _ if !request.is_read() => Err(Failure::Method),
            Kind::PyPi => Box::pin(packages::front::answer(endpoint, &request, permit)).await,
            // A proxied download that no rule sends through the cluster is passed on uncached.
            Kind::Files if !is_shared => {
                Box::pin(files::front::relay(endpoint, &request, uncached::Reason::Rule, permit)).await
            }
            Kind::Files => Box::pin(files::front::answer(endpoint, &request, permit)).await,
        }
    }
}

/// Parses arbitrary bytes as each thing that sources, their callers and peers send. For fuzzing only.
pub(crate) fn read_documents(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Some(path) = path::canonical(&text) {
        assert_eq!(path::canonical(&path).as_ref(), Some(&path), "not canonical");
        let base = url::Url::parse("http://source.example/base/").expect("a URL");
        assert_eq!(
            path::below(&base, &path).path(),
            format!("/base/{path}"),
            "a path leaves its source"
        );
        hub::front::read_route(&path);
    }
    hub::front::read_tree(bytes);
    read_page(bytes);
    if let Some(document) = nydus_backend_core::cache::document::Document::decode(&bytes.to_vec().into()) {
        drop(document.row("a"));
    }
}
