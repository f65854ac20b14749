//! The hub's files: `REPO/resolve/REVISION/PATH`. Their ETag is the sha256 of an LFS file, and else git's id.

use std::sync::Arc;

use axum::response::Response;
use http::header::{CONTENT_LENGTH, ETAG, LOCATION, RETRY_AFTER};
use http::{HeaderValue, Method, StatusCode};
use nydus_rafs::Digest;
use nydus_registry::registry::head::is_page;
use nydus_registry::registry::head::length;
use nydus_scheduler::Object;
use nydus_scheduler::grid::Check;
use tokio::sync::OwnedSemaphorePermit;

use super::api::{commit_of, no_entry, whole_tree, whole_tree_name};
use super::route::{Place, Route, is_commit};
use super::{COMMIT, ask, classify, copy};
use crate::cache::document::Document;
use crate::origin::Credential;
use crate::sources::client::{Outgoing, describe, location};
use crate::sources::download::File;
use crate::sources::failure::Failure;
use crate::sources::lookup::successful;
use crate::sources::request::Request;
use crate::sources::source::{Resolved, Source, file_name};
use crate::transfer::upstream::consent::may_be_message;

/// Clients refuse to download a file without Xet if HEAD states more.
const MAX_STATED_SIZE: u64 = 50_000_000_000;

pub(super) async fn answer(
    source: &Arc<Source>,
    request: &Request,
    place: Place<'_>,
    permit: OwnedSemaphorePermit,
) -> Result<Response, Failure> {
    match serve(source, request, place, permit).await {
        Err(Failure::Corrupt) => Err(Failure::Corrupt),
        // Clients give up at a 5xx to GET, but retry after 429.
        Err(failure) if request.method == Method::GET && failure.status().is_server_error() => {
            tracing::debug!(path = request.path, %failure, "asking the caller to retry");
            let mut answer = failure.answer();
            *answer.status_mut() = StatusCode::TOO_MANY_REQUESTS;
            answer.headers_mut().entry(RETRY_AFTER).or_insert(HeaderValue::from_static("2"));
            Ok(answer)
        }
        outcome => outcome,
    }
}

async fn serve(
    source: &Arc<Source>,
    request: &Request,
    place: Place<'_>,
    permit: OwnedSemaphorePermit,
) -> Result<Response, Failure> {
    let of_commit = || async {
        let commit = commit_of(source, place, &request.credential).await?;
        if let Some(file) =
            copy(source, &file_name(&Place { revision: &commit, ..place }.locator()), &request.credential).await
        {
            return Some(file);
        }
        let whole = whole_tree(source, place.root_at(&commit), &request.credential).await?;
        whole.row(place.path).is_none().then(|| no_entry(&whole, &commit))
    };
    let asked = place.locator();
    let document =
        successful(ask(source, request, |credential| source.about_file(&asked, credential), of_commit).await?)?;
    let credential = if document.head.is_public { Credential::default() } else { request.credential.clone() };
    let (locator, size) = (permanent(place, &document).unwrap_or(asked), document.head.size);
    // Clients send their GET there, so that they get this file also if the branch moves after HEAD.
    let pinned = request
        .base
        .as_ref()
        .filter(|_| !is_commit(place.revision))
        .and_then(|base| format!("{base}{locator}").parse().ok());
    let mut answer = source.download(request, File { document, locator, credential }, permit).await?;
    if request.method == Method::HEAD {
        answer.headers_mut().extend(pinned.map(|url| (LOCATION, url)));
        if size.is_some_and(|size| size > MAX_STATED_SIZE) {
            answer.headers_mut().remove(CONTENT_LENGTH);
        }
    }
    Ok(answer)
}

/// Returns the locator of a file in the commit that the hub has named.
fn permanent(place: Place<'_>, document: &Document) -> Option<String> {
    document.header(COMMIT).filter(|commit| is_commit(commit)).map(|revision| Place { revision, ..place }.locator())
}

pub(super) fn object_of(etag: &str) -> Option<Object> {
    let hash = hex::decode(etag).ok()?;
    let sha256 =
        hash[..].try_into().map(|hash| Object(Digest(hash))).ok().filter(|object| object.check() == Check::Sha256);
    sha256.or_else(|| hash[..].try_into().map(Object::git).ok())
}

/// Returns the hash and size of a file if this node has its commit's tree from the hub.
async fn listed(source: &Source, place: Place<'_>, credential: &Credential) -> Option<(String, u64)> {
    let name = is_commit(place.revision).then(|| whole_tree_name(place.root_at(place.revision)))?;
    for credential in [credential, &Credential::default()] {
        if let Some(tree) = source.driver.document(source.key(&name, credential)).await
            && let Some([hash, size]) = tree.row(place.path).as_deref()
            && object_of(hash).is_some()
        {
            return Some(((*hash).to_owned(), size.parse().ok()?));
        }
    }
    None
}

/// Asks with HEAD: the signature in the redirect of a GET would hold for its range only.
pub(in crate::sources) async fn resolve(
    source: &Source,
    locator: &str,
    credential: &Credential,
) -> Result<Resolved, Failure> {
    let Route::File(place) = Route::of(locator) else { return Err(Failure::Route) };
    let (listed, mut commit, mut etag, mut size) = (listed(source, place, credential).await, None, None, None);
    let mut states_hash = false;
    // The redirect describes the file. The ETag of its target has 64 digits too, but is not the sha256.
    let note = |response: &reqwest::Response| {
        let text = |name| response.headers().get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
        commit = text(COMMIT).or(commit.take());
        // Without a commit it may be the redirect of a renamed repository, which anyone gets.
        let (listed_etag, listed_size) = listed.clone().filter(|_| commit.is_some()).unzip();
        etag = text("x-linked-etag").or(etag.take()).or(listed_etag);
        states_hash |= text("x-linked-etag").is_some();
        size = text("x-linked-size").and_then(|size| size.parse().ok()).or(size).or(listed_size);
        // Any other redirect may lead to a refusal or to a login page.
        commit.is_some() && states_hash && size.is_some()
    };
    let response =
        source.client.send_until(Outgoing::new(Method::HEAD, source.url(locator, None)), credential, note).await?;
    let (mut document, target) = (describe(&response), location(&response));
    // A file of a repository may be a web page, but then the hub describes it.
    let is_described = document.header(COMMIT).is_some() || (commit.is_some() && states_hash);
    if !is_described && response.status().is_success() {
        let stated = length(response.headers());
        if is_page(response.headers())
            || (commit.is_none() && may_be_message(response.headers()))
            || size.zip(stated).is_some_and(|(size, stated)| size != stated)
        {
            let reason = "answers with a web page or another size in place of the file; is its `url` that of a hub?";
            return Err(source.client.invalid(reason).into());
        }
    }
    let commit = document.header(COMMIT).map(str::to_owned).or(commit);
    if target.is_some() {
        document = Document::default();
        document.head.status = StatusCode::OK.as_u16();
    }
    document.set_header(COMMIT, commit);
    let url = target.unwrap_or_else(|| response.url().clone());
    if document.status().is_success() {
        let text = |name| response.headers().get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
        let etag = etag.or_else(|| text("x-linked-etag")).or_else(|| text(ETAG.as_str())).unwrap_or_default();
        let etag = etag.trim_start_matches("W/").trim_matches('"');
        let no_hash = || source.client.invalid("states no sha256 or git id for the file; is its `url` that of a hub?");
        document.head.object = Some(object_of(etag).ok_or_else(no_hash)?.0.0);
        document.set_header(ETAG.as_str(), Some(format!("\"{etag}\"")));
        let size = size.or_else(|| text("x-linked-size")?.parse().ok());
        let size = match size.or(length(response.headers()).filter(|length| *length > 0)) {
            None => successful(source.client.probe(&url, credential).await?)?.head.size,
            size => size,
        };
        document.head.size = Some(size.ok_or_else(|| source.client.invalid("states no size for the file"))?);
    }
    classify(&mut document, is_commit(place.revision));
    Ok(Resolved { permanent: permanent(place, &document).filter(|_| !document.head.is_refusal), document, url })
}
