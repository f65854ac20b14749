//! The front end for Hugging Face hubs: `/hf/NAME/` stands for the hub's root.
//!
//! Clients send their token for public repositories too, so the hub is asked anonymously first: that answer is
//! everyone's.

mod api;
mod file;
mod listing;
mod lookup;
mod outage;
mod refs;
mod relay;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http::Method;
use http::header::LINK;
use nydus_backend_core::cache::document::Document;
use tokio::sync::OwnedSemaphorePermit;

use crate::sources::endpoint::Endpoint;
use crate::sources::failure::Failure;
use crate::sources::hub::route::{Place, Route};
use crate::sources::hub::tree;
use crate::sources::request::Request;
use crate::sources::source::Source;
pub(crate) use listing::{catch_up, delivery_keys, prepare_for_outage, split};
pub(in crate::sources) use listing::{describe, list};
use lookup::Lookup;

/// Bytes of a request for `paths-info`.
const MAX_FORM: usize = 4 << 20;

/// Routes a request for a Hugging Face hub. Only reads are served, two of which use POST.
pub(in crate::sources) async fn answer(
    endpoint: &Endpoint,
    request: &Request,
    body: Body,
    permit: OwnedSemaphorePermit,
) -> Result<Response, Failure> {
    let source = &endpoint.source;
    let lookup = Lookup { source, request };
    let is_post = request.method == Method::POST;
    match Route::of(&request.path) {
        Route::PathsInfo(place) if is_post => api::paths_info(lookup, place, form(source, body).await?).await,
        Route::Other if is_post && relay::is_bucket_query(&request.path) => {
            let form = form(source, body).await?;
            relay::answer(endpoint, request, &request.spelling, Some(form), permit).await
        }
        _ if !request.is_read() => Err(Failure::Method),
        Route::File(place) => file::answer(endpoint, request, place, permit).await,
        Route::Revision { place, is_named } => api::revision(lookup, place, is_named).await,
        Route::Tree(place) => api::tree(lookup, place).await,
        Route::Refs(main) => refs::answer(lookup, main).await,
        Route::Commits(place) => {
            // The branch is replaced by its commit, so that the history agrees with this node's other answers.
            let revision = &api::Settled::of(lookup, place).await?.revision;
            let path = Place { revision, ..place }.api("commits");
            relay::answer(endpoint, request, &path, None, permit).await
        }
        Route::PathsInfo(_) | Route::Other => relay::answer(endpoint, request, &request.spelling, None, permit).await,
    }
}

async fn form(source: &Source, body: Body) -> Result<Bytes, Failure> {
    let body = tokio::time::timeout(source.timeouts.stall, axum::body::to_bytes(body, MAX_FORM)).await;
    body.ok().and_then(Result::ok).ok_or(Failure::Body(MAX_FORM))
}

/// Points a client at the next page: it would follow the hub's own link past the mirror, with its token, and cannot
/// follow a relative one.
fn link_next(answer: &mut Response, request: &Request, path: &str, query: Option<&str>) {
    let link = request
        .base
        .as_ref()
        .zip(query)
        .map(|(base, query)| format!("<{base}{path}?{query}>; rel=\"next\""));
    answer
        .headers_mut()
        .extend(link.and_then(|link| link.parse().ok()).map(|link| (LINK, link)));
}

/// For fuzzing only.
pub(crate) fn read_route(path: &str) {
    if let Route::File(place) = Route::of(path) {
        assert_eq!(place.locator(), path, "a locator names another file");
    }
}

/// For fuzzing only.
pub(crate) fn read_tree(bytes: &[u8]) {
    let mut entries = tree::Tree::default();
    let mut document = Document::default();
    if entries.add(bytes).is_ok() {
        entries.write_into(&mut document);
        assert!(
            tree::Tree::default().add(&document.body).is_ok(),
            "the written tree is malformed"
        );
        drop(tree::listing(&[document], "a", false));
    }
}
