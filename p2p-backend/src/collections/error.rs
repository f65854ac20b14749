//! Why a request about a collection fails.

use std::sync::Arc;

use http::StatusCode;
use nydus_backend_core::origin::error::UpstreamError;
use nydus_backend_core::proxy;
use nydus_backend_core::proxy::logins::LoginError;

use crate::sources;

const LOG_IN: &str = "give a credential that may read it: --credential-file, or for a pod a pull secret, whose \
    password may be a hub's token";

#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum Error {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Unauthorized(String),
    #[error("{0}")]
    Forbidden(String),
    #[error("{0}")]
    Missing(String),
    /// Another version than the one that the caller has begun with.
    #[error("{0} has changed at its origin; start again")]
    Changed(String),
    #[error("{0}")]
    NoRoom(String),
    #[error("{0}")]
    Busy(String),
    #[error("{0}")]
    Unavailable(String),
    /// The bytes do not match their digest.
    #[error("{0}")]
    Mismatch(String),
}

impl Error {
    pub(crate) fn of_status(status: StatusCode, text: String) -> Self {
        match status.as_u16() {
            401 => Self::Unauthorized(format!("{text}; {LOG_IN}")),
            403 => Self::Forbidden(text),
            404 | 410 => Self::Missing(text),
            429 => Self::Busy(text),
            400..500 => Self::Invalid(text),
            _ => Self::Unavailable(text),
        }
    }

    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::Invalid(_) => StatusCode::BAD_REQUEST,
            Self::Unauthorized(_) => StatusCode::UNAUTHORIZED,
            Self::Forbidden(_) => StatusCode::FORBIDDEN,
            Self::Missing(_) => StatusCode::NOT_FOUND,
            Self::Changed(_) => StatusCode::PRECONDITION_FAILED,
            Self::NoRoom(_) => StatusCode::INSUFFICIENT_STORAGE,
            Self::Busy(_) => StatusCode::TOO_MANY_REQUESTS,
            Self::Unavailable(_) | Self::Mismatch(_) => StatusCode::BAD_GATEWAY,
        }
    }

    /// Names the thing that failed.
    pub(crate) fn about(mut self, thing: impl std::fmt::Display) -> Self {
        match &mut self {
            Self::Changed(_) => {}
            Self::Invalid(text)
            | Self::Unauthorized(text)
            | Self::Forbidden(text)
            | Self::Missing(text)
            | Self::NoRoom(text)
            | Self::Busy(text)
            | Self::Unavailable(text)
            | Self::Mismatch(text) => *text = format!("{thing}: {text}"),
        }
        self
    }
}

impl From<sources::Failure> for Error {
    fn from(failure: sources::Failure) -> Self {
        let said = match &failure {
            sources::Failure::Answer(document) => document.header("x-error-message"),
            // Its status makes containerd send the pull secret.
            sources::Failure::Repository(StatusCode::UNAUTHORIZED) => return Self::Unauthorized(failure.to_string()),
            _ => None,
        };
        Self::of_status(
            failure.status(),
            said.map_or_else(|| failure.to_string(), |said| format!("{failure} ({said})")),
        )
    }
}

impl From<proxy::failure::Failure> for Error {
    fn from(failure: proxy::failure::Failure) -> Self {
        if let proxy::failure::Failure::Upstream(error) = &failure
            && let UpstreamError::Mismatch { .. } = **error
        {
            return Self::Mismatch(failure.to_string());
        }
        Self::of_status(failure.status(), failure.to_string())
    }
}

impl From<Arc<UpstreamError>> for Error {
    fn from(error: Arc<UpstreamError>) -> Self {
        proxy::failure::Failure::Upstream(error).into()
    }
}

/// Of the cache's disk.
impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        let text = format!("could not write to the mirror's data_dir: {error}; check its disk");
        if nydus_host::private::is_full(&error) {
            Self::NoRoom(text)
        } else {
            Self::Unavailable(text)
        }
    }
}

impl From<LoginError> for Error {
    fn from(LoginError(status, text): LoginError) -> Self {
        Self::of_status(status, text)
    }
}
