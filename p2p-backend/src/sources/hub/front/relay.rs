//! Passes on the hub's other routes, such as searches and buckets.

use std::time::Instant;

use axum::response::Response;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, LINK};
use http::{HeaderMap, HeaderName};
use nydus_backend_core::origin::{Credential, header_text};
use nydus_registry::registry::head::next_query;
use tokio::sync::OwnedSemaphorePermit;

use super::link_next;
use crate::sources::endpoint::{Endpoint, forwarded};
use crate::sources::failure::Failure;
use crate::sources::hub::branches::Branch;
use crate::sources::hub::route::{Route, is_commit};
use crate::sources::hub::{COMMIT, refusals};
use crate::sources::request::Request;
use crate::sources::source::client::{Outgoing, describe};
use crate::sources::uncached::Reason;

/// Clients read a bucket only with Xet, and turn to it too if they have a tree from the hub itself in their cache.
const PREFIXES: [&str; 4] = ["x-xet-", "x-linked-", "x-file-mode", COMMIT];

/// Whether a POST only reads.
pub(super) fn is_bucket_query(path: &str) -> bool {
    matches!(
        Vec::from_iter(path.split('/'))[..],
        ["api", "buckets", _, _, "paths-info"]
    )
}

/// Passes a request to the hub without caching, and records what the answer says of branches and access rights.
pub(super) async fn answer(
    endpoint: &Endpoint,
    request: &Request,
    path: &str,
    body: Option<Bytes>,
    permit: OwnedSemaphorePermit,
) -> Result<Response, Failure> {
    let source = &endpoint.source;

    // The mirror's shared account is not used, because these routes would reveal the account itself.
    let credential = Credential {
        is_lent: false,
        ..request.credential.clone()
    };
    let outgoing = forwarded(request, source.url(path, request.query.as_deref()));
    let outgoing = Outgoing {
        body,
        ..outgoing.with(CONTENT_TYPE, request.headers.get(CONTENT_TYPE).cloned())
    };

    // The hub describes a file in the headers of its redirect, so these are collected on the way.
    let mut stated = HeaderMap::new();
    let mut note = |response: &reqwest::Response| {
        if response.url().origin() == source.client.url.origin() {
            copy_hub_headers(response.headers(), &mut stated);
        }
        false
    };
    let asked = Instant::now();
    let response = source.client.send_until(outgoing, &credential, &mut note).await?;
    note(&response);

    // A `/raw/` path names a revision and a file as a `/resolve/` path does, so it is parsed as one.
    let as_file = request.path.replacen("/raw/", "/resolve/", 1);
    let commit = header_text(&stated, COMMIT).filter(|commit| is_commit(commit));
    if let (Route::File(place), Some(_)) = (Route::of(&as_file), commit) {
        Branch::of(source, place).note(commit, &credential, asked).await;
    }
    if let Route::File(place) | Route::Commits(place) = Route::of(&as_file) {
        refusals::note(source, place, &credential, &describe(&response)).await;
    }
    if as_file.contains("/resolve") && response.status().is_success() {
        // The operator is told that a download has bypassed the cache.
        Reason::Route.report(endpoint, request);
    }

    // A client would follow the hub's own link to the next page past the mirror.
    let next = next_query(response.headers());
    let mut answer = endpoint.relay(response, None, permit);
    answer.headers_mut().extend(stated);
    link_next(&mut answer, request, path, next.as_deref());
    Ok(answer)
}

/// Copies the headers with which a hub describes a file.
fn copy_hub_headers(headers: &HeaderMap, stated: &mut HeaderMap) {
    let is_kept = |name: &HeaderName| PREFIXES.iter().any(|prefix| name.as_str().starts_with(prefix));
    for (name, value) in headers {
        if is_kept(name) || (name == LINK && value.to_str().is_ok_and(|link| link.contains("xet-auth"))) {
            stated.insert(name.clone(), value.clone());
        }
    }
}
