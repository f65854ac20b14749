//! The front end for files of HTTP and S3 servers: `/files/NAME/PATH`.

use axum::response::Response;
use nydus_backend_core::origin::Credential;
use nydus_backend_core::serve::prefetch::VERIFIES;
use tokio::sync::OwnedSemaphorePermit;

use crate::sources::endpoint::{Endpoint, File, forwarded};
use crate::sources::failure::Failure;
use crate::sources::files::{describe, url};
use crate::sources::request::{Named, Request};
use crate::sources::source::question::successful;
use crate::sources::uncached::Reason;

/// Passes a download through, without the cache.
pub(in crate::sources) async fn relay(
    endpoint: &Endpoint,
    request: &Request,
    reason: Reason,
    permit: OwnedSemaphorePermit,
) -> Result<Response, Failure> {
    let source = &endpoint.source;
    let credential = credential(request);
    let response = source
        .client
        .send(forwarded(request, url(source, &request.path, &credential)), &credential)
        .await?;
    if response.status().is_success() {
        reason.report(endpoint, request);
    }
    Ok(endpoint.relay(response, None, permit))
}

fn credential(request: &Request) -> Credential {
    // With the account a query could reach more than files, such as a bucket's policy.
    let is_lent = request.credential.is_lent && request.query.is_none();
    Credential {
        is_lent,
        spelling: Some(request.spelling.as_str().into()),
        query: request.query.as_deref().map(Into::into),
        ..request.credential.clone()
    }
}

/// Serves a file of an HTTP or S3 server through the cache, or relays the request if that is not possible.
pub(in crate::sources) async fn answer(
    endpoint: &Endpoint,
    request: &Request,
    permit: OwnedSemaphorePermit,
) -> Result<Response, Failure> {
    let source = &endpoint.source;
    let locator = request.path.clone();
    let credential = credential(request);
    // nydusd reads a blob of a bucket by the digests of its chunks, and so cannot get old bytes.
    let named = if request.headers.contains_key(VERIFIES) {
        Named::ByContent
    } else {
        Named::ByName
    };
    let document = describe(source, &locator, &credential, request.validation(named)).await?;
    let is_relayed = match request.method {
        // The URL may be signed for HEAD alone, so the refusal of the mirror's own request proves nothing.
        http::Method::HEAD => document.head.is_refusal && credential.query.is_some(),
        // A file without a content ID, as for lack of a strong ETag, cannot be cached.
        _ => !document.head.is_refusal && document.object().is_none(),
    };
    if is_relayed {
        return relay(endpoint, request, Reason::of(source.kind, &document), permit).await;
    }
    endpoint
        .download(
            request,
            File {
                document: successful(document)?,
                locator,
                credential,
            },
            permit,
        )
        .await
}
