//! Why a request to a source is answered with an error. No failure is a 404: pip would take the package from another
//! index.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use http::header::{CONTENT_RANGE, CONTENT_TYPE, RETRY_AFTER, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, StatusCode};
use nydus_backend_core::cache::document::Document;
use nydus_backend_core::origin::error::UpstreamError;

use super::endpoint::respond;
use crate::sources::hub::{ERROR_CODE, GATED, NO_REVISION};
use crate::sources::source::question::SourceError;

#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum Failure {
    #[error("not a route of a source; these begin with /hf/NAME/, /pypi/NAME/simple/ and /files/NAME/")]
    Route,
    #[error("no source {0:?} of this kind is configured on this mirror; add a [[source]] entry to its configuration")]
    Source(String),
    /// One of those two, with the routes that exist.
    #[error("{0}. {1}")]
    Unrouted(Box<Failure>, String),
    /// A hub does not tell a missing repository from a private one.
    #[error(
        "the hub knows no such repository: check its spelling, and its prefix if it is no model \
         (datasets/, spaces/, kernels/). A private one is found only with its token, in HF_TOKEN or a pull secret"
    )]
    Repository(StatusCode),
    #[error("the path has `.`, `..`, a backslash or a control character; name the file directly")]
    Path,
    #[error("only downloads are served; send this request to the source itself")]
    Method,
    #[error("the request's body is broken, too slow or longer than {0} bytes; ask for fewer paths")]
    Body(usize),
    #[error("too many concurrent requests; try again")]
    Overloaded,
    #[error("the range lies outside the file of {size} bytes")]
    Range { size: u64 },
    #[error("the content does not match If-Match")]
    Precondition,
    #[error(
        "the source keeps sending other bytes than the hash that it states for this file; it is asked again in a minute"
    )]
    Corrupt,
    #[error(
        "the file cannot be shared: its server states no strong ETag or no length, or it exceeds 1 TiB; download it \
         directly"
    )]
    Unshared,
    #[error("{0}")]
    Upstream(Arc<UpstreamError>),
    /// The source's own refusal or failure, which is relayed.
    #[error("the source returned {}{}", .0.status(), explanation(.0))]
    Answer(Box<Document>),
}

/// Returns what a hub's error code adds to the status.
fn explanation(answer: &Document) -> &'static str {
    match answer.header(ERROR_CODE) {
        Some(GATED) => ": the repository is gated, and needs the token of an account that has accepted its terms",
        Some(NO_REVISION) => ": the repository has no such branch, tag or commit; write a slash in its name as %2F",
        _ => "",
    }
}

impl From<UpstreamError> for Failure {
    fn from(error: UpstreamError) -> Self {
        Self::Upstream(error.into())
    }
}

impl From<SourceError> for Failure {
    fn from(error: SourceError) -> Self {
        match error {
            SourceError::Route => Self::Route,
            SourceError::Path => Self::Path,
            SourceError::Upstream(error) => Self::Upstream(error),
            SourceError::Answer(document) => Self::Answer(document),
        }
    }
}

impl Failure {
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::Route | Self::Source(_) | Self::Path | Self::Unshared => StatusCode::BAD_REQUEST,
            Self::Unrouted(cause, _) => cause.status(),
            Self::Repository(status) => *status,
            Self::Method => StatusCode::METHOD_NOT_ALLOWED,
            Self::Body(_) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Overloaded => StatusCode::SERVICE_UNAVAILABLE,
            Self::Corrupt => StatusCode::BAD_GATEWAY,
            Self::Range { .. } => StatusCode::RANGE_NOT_SATISFIABLE,
            Self::Precondition => StatusCode::PRECONDITION_FAILED,
            Self::Upstream(error) => match &**error {
                UpstreamError::Refused { status, .. } if matches!(status.as_u16(), 401 | 403) => *status,
                UpstreamError::Busy { .. } | UpstreamError::Limited { .. } => StatusCode::TOO_MANY_REQUESTS,
                UpstreamError::Silent { .. } => StatusCode::GATEWAY_TIMEOUT,
                _ => StatusCode::BAD_GATEWAY,
            },
            Self::Answer(document) => match document.head.status {
                408 | 500 | 501 | 505.. => StatusCode::BAD_GATEWAY,
                _ => document.status(),
            },
        }
    }

    /// Returns the error response. A source's own refusal or failure is relayed.
    pub(super) fn answer(&self) -> Response {
        let text = format!("nydus-p2p: {self}");
        let mut answer = Response::new(Body::from(format!("{text}\n")));
        let headers = answer.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));

        // A hub's clients print this header, also for HEAD.
        headers.extend(
            text.parse()
                .ok()
                .map(|text| (http::HeaderName::from_static("x-error-message"), text)),
        );

        match self {
            // The text is ours, unless the source has one.
            Self::Answer(document) if document.is_failure() && document.body.is_empty() => {
                let (mut theirs, _) = respond(document).into_parts();
                theirs.headers.remove(CONTENT_TYPE);
                headers.extend(theirs.headers);
            }
            Self::Answer(document) => answer = respond(document),
            Self::Range { size } => {
                headers.extend(
                    format!("bytes */{size}")
                        .parse()
                        .ok()
                        .map(|range| (CONTENT_RANGE, range)),
                );
            }
            Self::Upstream(error) => match **error {
                UpstreamError::Busy {
                    retry_after: Some(after),
                    ..
                } => {
                    headers.insert(RETRY_AFTER, after.as_secs().into());
                }
                // Some releases of the hub's client read only `RateLimit`, and not `Retry-After`.
                UpstreamError::Limited { kind, wait, .. } => {
                    headers.insert(RETRY_AFTER, wait.as_secs().into());
                    let limit = format!("\"{kind}\";r=0;t={}", wait.as_secs()).parse().ok();
                    headers.extend(limit.map(|limit| (http::HeaderName::from_static("ratelimit"), limit)));
                }
                _ => {}
            },
            _ => {}
        }
        *answer.status_mut() = self.status();
        answer
    }
}
