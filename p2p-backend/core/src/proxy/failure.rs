//! Maps failures to HTTP responses.
//!
//! A registry's refusal is forwarded with its challenge, because the caller holds the credentials. A failure of this
//! node or of a registry is a 5xx with `X-Dragonfly-Error-Type: proxy`, on which callers fall back to the registry.

use axum::body::Body;
use axum::response::Response;
use http::header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderValue, StatusCode};

use super::request::Refused;
use crate::origin::error::{ErrorBody, UpstreamError};

/// Why a request is answered with an error.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The request is invalid.
    #[error(transparent)]
    Request(#[from] Refused),
    #[error("{0}")]
    Upstream(std::sync::Arc<UpstreamError>),
    /// No upstream could authorize the caller.
    #[error("authorization could not be checked: {0}")]
    Unchecked(std::sync::Arc<UpstreamError>),
    /// The range is unsatisfiable.
    #[error("the range lies outside the blob of {size} bytes")]
    Range {
        /// The blob's size.
        size: u64,
    },
    #[error("the content does not match If-Match")]
    Precondition,
    /// Two sources disagree about the size of a blob that is being read.
    #[error("sources disagree about the size of the blob; try again")]
    Size,
    #[error("too many concurrent requests; try again")]
    Overloaded,
}

/// The kind of resource requested, which selects the protocol's error code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource {
    Blob,
    Manifest,
    Repository,
}

impl Resource {
    /// Returns the "not found" code.
    fn unknown(self) -> &'static str {
        match self {
            Self::Blob => "BLOB_UNKNOWN",
            Self::Manifest => "MANIFEST_UNKNOWN",
            Self::Repository => "NAME_UNKNOWN",
        }
    }
}

fn error(code: &str, message: &str) -> serde_json::Value {
    serde_json::json!({ "errors": [{ "code": code, "message": message }] })
}

impl From<UpstreamError> for Failure {
    fn from(error: UpstreamError) -> Self {
        Self::Upstream(error.into())
    }
}

impl Failure {
    /// Whether the upstreams have failed, and so have said nothing about the request.
    pub(super) fn is_outage(&self) -> bool {
        self.upstream_error().is_some_and(UpstreamError::says_nothing)
    }

    pub(super) fn upstream_error(&self) -> Option<&UpstreamError> {
        match self {
            Self::Upstream(error) | Self::Unchecked(error) => Some(error),
            _ => None,
        }
    }

    pub fn status(&self) -> StatusCode {
        match self {
            Self::Request(refused) => refused.status(),
            Self::Range { .. } => StatusCode::RANGE_NOT_SATISFIABLE,
            Self::Precondition => StatusCode::PRECONDITION_FAILED,
            Self::Unchecked(_) | Self::Size | Self::Overloaded => StatusCode::SERVICE_UNAVAILABLE,
            Self::Upstream(error) => match &**error {
                UpstreamError::Refused { status, .. } if matches!(status.as_u16(), 401 | 403 | 404 | 410) => *status,
                UpstreamError::Busy { .. } | UpstreamError::Limited { .. } => StatusCode::TOO_MANY_REQUESTS,
                UpstreamError::Silent { .. } => StatusCode::GATEWAY_TIMEOUT,
                UpstreamError::Entangled => StatusCode::SERVICE_UNAVAILABLE,
                _ => StatusCode::BAD_GATEWAY,
            },
        }
    }

    /// Returns the error response, without a body for HEAD.
    pub fn answer(&self, head: bool, about: Resource) -> Response {
        let status = self.status();
        let code = self.error_code(status, about);
        let error_body = match self {
            Self::Upstream(error) => error.error_body(),
            _ => None,
        };
        let body = match error_body {
            // Forward the registry's message: it may explain how to raise a pull limit or get support.
            Some(ErrorBody::Errors(errors)) => serde_json::json!({ "errors": errors }),
            Some(ErrorBody::Text(text)) => error(code, &format!("nydus-p2p: {self}: {text}")),
            None => error(code, &format!("nydus-p2p: {self}")),
        };

        let mut answer = Response::new(if head {
            Body::empty()
        } else {
            Body::from(body.to_string())
        });
        *answer.status_mut() = status;
        let headers = answer.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        self.add_headers(status, headers);
        answer
    }

    /// Returns the `code` for the error's JSON body.
    fn error_code(&self, status: StatusCode, about: Resource) -> &'static str {
        match (status.as_u16(), self) {
            (401, _) => "UNAUTHORIZED",
            (403, _) => "DENIED",
            (404 | 410, _) => about.unknown(),
            (405, _) | (_, Self::Request(Refused::Registry(_))) => "UNSUPPORTED",
            (_, Self::Upstream(error)) if matches!(**error, UpstreamError::Unlisted { .. }) => "UNSUPPORTED",
            (412, _) => "PRECONDITION_FAILED",
            (416, _) => "RANGE_INVALID",
            (429, _) => "TOOMANYREQUESTS",
            _ => "UNAVAILABLE",
        }
    }

    /// Adds the headers that belong to this kind of failure, and marks one that is the mirror's own.
    fn add_headers(&self, status: StatusCode, headers: &mut http::HeaderMap) {
        let mut ours = true;
        match self {
            Self::Upstream(error) => match &**error {
                UpstreamError::Refused { challenges, .. } => {
                    ours = status == StatusCode::BAD_GATEWAY;
                    for challenge in challenges.iter().filter(|_| status == StatusCode::UNAUTHORIZED) {
                        headers.append(WWW_AUTHENTICATE, challenge.clone());
                    }
                }
                UpstreamError::Busy { retry_after, .. } => {
                    ours = false;
                    if let Some(after) = retry_after {
                        headers.insert(RETRY_AFTER, after.as_secs().into());
                    }
                }
                _ => {}
            },
            Self::Range { size } => {
                ours = false;
                if let Ok(value) = format!("bytes */{size}").parse() {
                    headers.insert(http::header::CONTENT_RANGE, value);
                }
            }
            Self::Precondition => ours = false,
            Self::Request(_) | Self::Unchecked(_) | Self::Size | Self::Overloaded => {}
        }

        // On this header, callers fall back to the registry.
        if ours {
            headers.insert("x-dragonfly-error-type", HeaderValue::from_static("proxy"));
        }
    }
}
