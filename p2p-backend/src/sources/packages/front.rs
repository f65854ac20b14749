//! The front end for Python package indexes (PEP 503, 691 and 658).
//!
//! | route below `/pypi/NAME/` | what |
//! | --- | --- |
//! | `simple/`, `simple/PROJECT/` | the index's page, with links to the next route |
//! | `files/HOST/PATH` | a file that its project's page links to. uv swaps only the prefix, and asks without the page |
//! | `files/PROJECT@HOST/PATH` | the same for a file whose name does not tell its project |
//!
//! An index may list other files for an account than for anonymous callers, so a caller's credential is always used.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use http::header::{ACCEPT, CACHE_CONTROL, ETAG, LOCATION, VARY};
use http::{HeaderValue, StatusCode};
use nydus_backend_core::serve::conditional::Precondition;
use tokio::sync::OwnedSemaphorePermit;

use crate::sources::endpoint::{Endpoint, File, no_body, respond};
use crate::sources::failure::Failure;
use crate::sources::packages::page::Format;
use crate::sources::packages::{about_page, describe_file, is_lasting, name};
use crate::sources::request::{Named, Request};
use crate::sources::source::question::successful;
use crate::sources::source::{Source, file_name};

pub(in crate::sources) async fn answer(
    endpoint: &Endpoint,
    request: &Request,
    permit: OwnedSemaphorePermit,
) -> Result<Response, Failure> {
    let source = &endpoint.source;
    let segments: Vec<&str> = request.path.splitn(4, '/').collect();
    match segments[..] {
        // The links are relative to the slash.
        [last @ "simple"] | ["simple", last] if !last.is_empty() => {
            let mut answer = Response::new(Body::empty());
            *answer.status_mut() = StatusCode::MOVED_PERMANENTLY;
            answer
                .headers_mut()
                .extend(format!("{last}/").parse().ok().map(|url| (LOCATION, url)));
            Ok(answer)
        }
        ["simple", project @ ""] => page(source, request, project).await,
        ["simple", project, ""] => page(source, request, &name::normalize(project).ok_or(Failure::Route)?).await,
        ["files", _, _, ..] => download_file(endpoint, request, permit).await,
        _ => Err(Failure::Route),
    }
}

/// Answers a request below `files/`, and tells the client whether it may keep the file.
async fn download_file(
    endpoint: &Endpoint,
    request: &Request,
    permit: OwnedSemaphorePermit,
) -> Result<Response, Failure> {
    let source = &endpoint.source;
    let locator = request.path["files/".len()..].to_owned();
    let credential = request.credential.clone();
    let named = match source.stored(&file_name(&locator), &credential).await {
        Some(before) if is_lasting(&before) => Named::ByContent,
        _ => Named::ByName,
    };
    let document = successful(describe_file(source, &locator, &credential, request.validation(named)).await?)?;

    let caching = if is_lasting(&document) {
        "private, max-age=31536000, immutable"
    } else {
        "no-cache"
    };
    let file = File {
        document,
        locator,
        credential,
    };
    let mut answer = endpoint.download(request, file, permit).await?;
    if answer.status().is_success() {
        answer
            .headers_mut()
            .insert(CACHE_CONTROL, HeaderValue::from_static(caching));
    }
    Ok(answer)
}

async fn page(source: &Arc<Source>, request: &Request, project: &str) -> Result<Response, Failure> {
    let question = about_page(
        source,
        project,
        Format::accepted(request.header(ACCEPT)),
        &request.credential,
    )
    .await;
    let question = question.validated(request.validation(Named::ByName));
    let mut answer = respond(&successful(source.document(question).await?)?);
    answer.headers_mut().extend([
        (VARY, HeaderValue::from_static("Accept")),
        (CACHE_CONTROL, HeaderValue::from_static("no-cache")),
    ]);
    if Precondition::of(&request.headers, answer.headers().get(ETAG)) == Precondition::NotModified {
        *answer.status_mut() = StatusCode::NOT_MODIFIED;
        *answer.body_mut() = no_body();
    }
    Ok(answer)
}
