//! The front end for Hugging Face hubs: `/hf/NAME/` stands for the hub's root.
//!
//! Clients send their token for public repositories too, so the hub is asked anonymously first: that answer is everyone's.

mod api;
mod file;
mod listing;
mod tree;

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use http::header::{CONTENT_TYPE, LINK};
use http::{HeaderName, Method};
use tokio::sync::OwnedSemaphorePermit;

use super::endpoint::{Endpoint, respond};
use super::failure::Failure;
use super::request::Request;
use crate::cache::document::Document;
use crate::origin::Credential;
use crate::origin::error::UpstreamError;
use crate::upstream::hub::route::Route;
use crate::upstream::source::Source;
use crate::upstream::source::client::Outgoing;
use crate::upstream::source::question::{Outcome, Question, SourceError, successful};

pub(super) use listing::{describe, list, split};

/// Bytes of a request for `paths-info`.
const MAX_FORM: usize = 4 << 20;
/// The answer to `xet-read-token`, for a client that has a tree from the hub itself in its cache.
const XET_HEADERS: [&str; 3] = ["x-xet-access-token", "x-xet-cas-url", "x-xet-token-expiration"];

pub(super) async fn answer(
    endpoint: &Endpoint,
    request: &Request,
    body: Body,
    permit: OwnedSemaphorePermit,
) -> Result<Response, Failure> {
    let source = &endpoint.source;
    match Route::of(&request.path) {
        Route::PathsInfo if request.method == Method::POST => paths_info(source, request, body).await,
        _ if !request.is_read() => Err(Failure::Method),
        Route::File(place) => file::answer(endpoint, request, place, permit).await,
        Route::Revision { place, is_named } => api::revision(source, request, place, is_named).await,
        Route::Tree(place) => api::tree(source, request, place).await,
        Route::Refs => api::refs(source, request).await,
        Route::PathsInfo | Route::Other => relay(endpoint, request, permit).await,
    }
}

/// Returns the anonymous answer if that will do, and else the caller's. `derived` is the last resort during an outage.
async fn ask<D: Future<Output = Option<Document>>>(
    source: &Arc<Source>,
    request: &Request,
    question: impl Fn(&Credential) -> Question,
    derived: impl Fn() -> D,
) -> Outcome {
    let own = question(&request.credential).revalidated(request.revalidates);
    let anonymous = Credential::default();
    let is_known_private = async || source.own_copy(&own).await.is_some_and(|copy| !copy.head.is_refusal);
    if source.caller(&request.credential).is_some() && !is_known_private().await {
        match source.document_or(question(&anonymous).revalidated(request.revalidates), derived()).await {
            Ok(document) if !document.head.is_refusal && !tree::is_masked(&document) => return Ok(document),
            // An account has a rate limit of its own.
            Ok(_) | Err(SourceError::Answer(_)) => {}
            // Anonymous callers may get a login page.
            Err(SourceError::Upstream(error)) if matches!(*error, UpstreamError::Invalid { .. }) => {}
            Err(failure) => return Err(failure),
        }
    }
    source.document_or(own, derived()).await
}

/// Returns the caller's or the public copy of a document, during an outage.
async fn copy(source: &Arc<Source>, name: &str, credential: &Credential) -> Option<Document> {
    if source.caller(credential).is_some()
        && let Some(own) = source.copy(name, credential).await
    {
        return Some(own);
    }
    source.copy(name, &Credential::default()).await
}

/// Points a client at the next page: it would follow the hub's own link past the mirror, with its token, and cannot follow a relative one.
fn link_next(answer: &mut Response, request: &Request, query: Option<&str>) {
    let link =
        request.base.as_ref().zip(query).map(|(base, query)| format!("<{base}{}?{query}>; rel=\"next\"", request.path));
    answer.headers_mut().extend(link.and_then(|link| link.parse().ok()).map(|link| (LINK, link)));
}

async fn paths_info(source: &Source, request: &Request, body: Body) -> Result<Response, Failure> {
    let body = tokio::time::timeout(source.timeouts.stall, axum::body::to_bytes(body, MAX_FORM)).await;
    let Ok(Ok(body)) = body else { return Err(Failure::Body(MAX_FORM)) };
    let outgoing = Outgoing::new(Method::POST, source.url(&request.path, request.query.as_deref()));
    let outgoing =
        Outgoing { body: Some(body), ..outgoing.with(CONTENT_TYPE, request.headers.get(CONTENT_TYPE).cloned()) };
    let received = source.client.receive(outgoing, &request.credential).await?;
    let mut document = successful(received.document)?;
    let mut entries = tree::Tree::default();
    entries.add(&document.body).map_err(|reason| source.client.invalid(reason))?;
    entries.write_into(&mut document);
    Ok(respond(&document))
}

async fn relay(endpoint: &Endpoint, request: &Request, permit: OwnedSemaphorePermit) -> Result<Response, Failure> {
    let source = &endpoint.source;
    // These routes would show the account itself.
    let credential = Credential { is_lent: false, ..request.credential.clone() };
    let response = endpoint.forward(request, source.url(&request.path, request.query.as_deref()), &credential).await?;
    let next = tree::next_query(response.headers());
    let xet = XET_HEADERS.map(|name| Some((HeaderName::from_static(name), response.headers().get(name)?.clone())));
    let mut answer = endpoint.relay(response, None, permit);
    answer.headers_mut().extend(xet.into_iter().flatten());
    link_next(&mut answer, request, next.as_deref());
    Ok(answer)
}

/// For fuzzing only.
pub(super) fn read_route(path: &str) {
    if let Route::File(place) = Route::of(path) {
        assert_eq!(place.locator(), path, "a locator names another file");
    }
}

/// For fuzzing only.
pub(super) fn read_tree(bytes: &[u8]) {
    let mut entries = tree::Tree::default();
    let mut document = Document::default();
    if entries.add(bytes).is_ok() {
        entries.write_into(&mut document);
        assert!(tree::Tree::default().add(&document.body).is_ok(), "the written tree is malformed");
        drop(tree::listing(&document, "a", false));
    }
}
