//! Registry errors.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, StatusCode};

use crate::http::HttpError;

/// A response with an unexpected status.
#[derive(Debug, Clone)]
pub struct Refusal {
    /// The request method.
    pub method: Method,
    /// The request URL, without query and user.
    pub url: String,
    /// The response status.
    pub status: StatusCode,
    /// The `Retry-After` delay, if any.
    pub retry_after: Option<Duration>,
    /// The `WWW-Authenticate` headers.
    pub challenges: Vec<HeaderValue>,
    /// `X-Dragonfly-Error-Type: proxy`: the mirror failed, not the registry behind it.
    pub by_mirror: bool,
    /// The beginning of the body.
    pub body: Bytes,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} returned {}", self.method, self.url, self.status)?;
        if let Some(wait) = self.retry_after {
            write!(f, ", retry after {} s", wait.as_secs())?;
        }

        // A registry explains a refusal in the JSON format of the OCI distribution specification.
        #[derive(serde::Deserialize)]
        struct Errors {
            errors: Vec<Explanation>,
        }
        #[derive(serde::Deserialize)]
        struct Explanation {
            #[serde(default)]
            code: String,
            #[serde(default)]
            message: String,
        }
        match serde_json::from_slice::<Errors>(&self.body) {
            Ok(Errors { errors }) => errors
                .iter()
                .try_for_each(|Explanation { code, message }| write!(f, " ({code}: {message})")),
            Err(_) => {
                // Shows one line of plain text, but no markup.
                let text = String::from_utf8_lossy(&self.body);
                match text.lines().next().map(str::trim) {
                    Some(line) if !line.is_empty() && !line.starts_with('<') => {
                        write!(f, " ({})", line.chars().take(200).collect::<String>().escape_debug())
                    }
                    _ => Ok(()),
                }
            }
        }
    }
}

/// Why a registry request failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RegistryError {
    /// The response is missing or incomplete.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// The response has an unexpected status.
    #[error("{0}")]
    Refused(Box<Refusal>),
    /// The token request failed.
    #[error("no token from {realm}: {source}")]
    Token {
        /// The URL of the token service.
        realm: String,
        /// The cause.
        source: Box<RegistryError>,
    },
    /// A name is not valid in a URL.
    #[error("`{0}` is not the name of a host, repository, tag or digest")]
    Name(String),
    /// The credential would be sent in plain text.
    #[error("{to} uses plain HTTP, and the credential is not sent there: use https, or plain HTTP explicitly")]
    WouldLeak {
        /// The destination.
        to: String,
    },
    /// A redirect is invalid.
    #[error("{url} redirects {reason}")]
    Redirect {
        /// The redirecting URL.
        url: String,
        /// The cause.
        reason: &'static str,
    },
    /// The response is malformed, or does not match the request.
    #[error("{url} answered {reason}")]
    Form {
        /// The request URL.
        url: String,
        /// The cause.
        reason: String,
    },
    /// The response is larger than its limit.
    #[error("{url} answered with more than the limit of {limit} bytes for {what}")]
    TooLarge {
        /// The request URL.
        url: String,
        /// What was requested.
        what: &'static str,
        /// In bytes.
        limit: u64,
    },
    /// The response is shorter than the requested range.
    #[error("size mismatch: {url} has {have} bytes, expected {want}")]
    Short {
        /// The request URL.
        url: String,
        /// Bytes expected.
        want: u64,
        /// Bytes available.
        have: u64,
    },
    /// The content does not match the requested digest.
    #[error("digest mismatch: {url} has the digest {have}, not {want}")]
    Digest {
        /// The request URL.
        url: String,
        /// The expected digest.
        want: String,
        /// The actual digest.
        have: String,
    },
    /// The upload's source failed.
    #[error("could not read the data to upload: {0}")]
    Source(String),
}

impl RegistryError {
    pub(super) fn too_large(url: &str, what: &'static str, limit: u64) -> Self {
        let url = url.to_owned();
        Self::TooLarge { url, what, limit }
    }

    pub(crate) fn form(url: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::Form {
            url: url.into(),
            reason: reason.into(),
        }
    }

    pub(super) fn redirect(from: &url::Url, reason: &'static str) -> Self {
        let url = crate::http::loggable(from);
        Self::Redirect { url, reason }
    }

    /// Returns the status of the registry's or token service's response, if any.
    pub fn status(&self) -> Option<StatusCode> {
        match self {
            Self::Refused(refusal) => Some(refusal.status),
            Self::Token { source, .. } => source.status(),
            _ => None,
        }
    }

    /// Returns [`Self::status`] as a number, for patterns.
    pub(crate) fn code(&self) -> Option<u16> {
        self.status().map(u16::from)
    }

    /// Returns the `Retry-After` delay, if any.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Refused(refusal) => refusal.retry_after,
            Self::Token { source, .. } => source.retry_after(),
            _ => None,
        }
    }

    /// Returns whether a retry may succeed.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Http(HttpError::Certificates { .. } | HttpError::Untrusted { .. } | HttpError::Client(_)) => false,
            Self::Http(error) if error.is_without_tls() => false,
            // The next response would be as large.
            Self::TooLarge { .. } => false,
            Self::Http(_) | Self::Short { .. } | Self::Form { .. } | Self::Digest { .. } => true,
            Self::Refused(refusal) => {
                refusal.status.is_server_error()
                    || matches!(
                        refusal.status,
                        StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT
                    )
            }
            Self::Token { source, .. } => source.is_transient(),
            Self::Name(_) | Self::WouldLeak { .. } | Self::Redirect { .. } | Self::Source(_) => false,
        }
    }
}
