//! The hub's files: `REPO/resolve/REVISION/PATH`. Their ETag is the sha256 of an LFS file, and else git's id.

use axum::response::Response;
use http::header::{CONTENT_LENGTH, LOCATION, RETRY_AFTER, USER_AGENT};
use http::{HeaderValue, Method, StatusCode};
use tokio::sync::OwnedSemaphorePermit;

use super::lookup::{Lookup, Subject};
use super::relay;
use crate::sources::endpoint::{Endpoint, File};
use crate::sources::failure::Failure;
use crate::sources::hub::permanent;
use crate::sources::hub::route::{Place, is_commit};
use crate::sources::request::Request;
use crate::sources::source::question::successful;

/// Clients refuse to download a file without Xet if HEAD states more.
const MAX_STATED_SIZE: u64 = 50_000_000_000;
/// Earlier versions of `huggingface_hub` also refuse a file whose HEAD states no size.
const ACCEPTS_NO_SIZE: (u32, u32) = (1, 31);

pub(super) async fn answer(
    endpoint: &Endpoint,
    request: &Request,
    place: Place<'_>,
    permit: OwnedSemaphorePermit,
) -> Result<Response, Failure> {
    match serve(endpoint, request, place, permit).await {
        Err(Failure::Corrupt) => Err(Failure::Corrupt),
        // Clients give up at a 5xx to GET, but retry after 429.
        Err(failure) if request.method == Method::GET && failure.status().is_server_error() => {
            tracing::debug!(path = request.path, %failure, "asking the caller to retry");
            let mut answer = failure.answer();
            *answer.status_mut() = StatusCode::TOO_MANY_REQUESTS;
            answer
                .headers_mut()
                .entry(RETRY_AFTER)
                .or_insert(HeaderValue::from_static("2"));
            Ok(answer)
        }
        outcome => outcome,
    }
}

/// Answers GET or HEAD for a file of a hub's repository, at the commit that its revision resolves to.
async fn serve(
    endpoint: &Endpoint,
    request: &Request,
    place: Place<'_>,
    permit: OwnedSemaphorePermit,
) -> Result<Response, Failure> {
    let lookup = Lookup {
        source: &endpoint.source,
        request,
    };
    let document = successful(lookup.about(Subject::File, place).await?)?;
    // A public file is read anonymously first, with the caller's account in reserve.
    let credential = lookup.reader_of(&document);
    let locator = permanent(place, &document).unwrap_or_else(|| place.locator());

    // Clients refuse a plain download if HEAD states too large a size, so it is omitted. Older ones need a size.
    let is_vast = document.head.size.is_some_and(|size| size > MAX_STATED_SIZE);
    let needs_size = client_version(request).is_some_and(|version| version < ACCEPTS_NO_SIZE);
    if is_vast && needs_size && request.method == Method::HEAD {
        tracing::warn!(
            path = request.path,
            "a file above 50 GB goes past the mirror, because its client can fetch it only with Xet: upgrade \
             huggingface_hub to 1.31"
        );
        return relay::answer(endpoint, request, &locator, None, permit).await;
    }

    // Clients send their GET to this `Location`, so that they get this file also if the branch moves after HEAD.
    let pinned = request
        .base
        .as_ref()
        .filter(|_| !is_commit(place.revision))
        .and_then(|base| format!("{base}{locator}").parse().ok());
    let file = File {
        document,
        locator,
        credential,
    };
    let mut answer = endpoint.download(request, file, permit).await?;
    if request.method == Method::HEAD {
        answer.headers_mut().extend(pinned.map(|url| (LOCATION, url)));
        if is_vast {
            answer.headers_mut().remove(CONTENT_LENGTH);
        }
    }
    Ok(answer)
}

/// Returns the major and minor version of a caller's `huggingface_hub`.
fn client_version(request: &Request) -> Option<(u32, u32)> {
    let agent = request.headers.get(USER_AGENT)?.to_str().ok()?;
    let (_, version) = agent.split_once("hf_hub/")?;
    let mut numbers = version.split('.');
    let major = numbers.next()?.parse().ok()?;
    let minor = numbers.next()?.parse().ok()?;
    Some((major, minor))
}
