//! HTTP transport errors.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Why a response is missing or incomplete.
#[derive(Clone, thiserror::Error)]
pub enum HttpError {
    /// A certificate file is unreadable or invalid.
    #[error("could not use the certificates in {}: {reason}", path.display())]
    Certificates {
        /// The file.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// The options are invalid.
    #[error("could not prepare an HTTP client: {0}")]
    Client(String),
    /// The address is blocked: see [`Reach`](super::Reach).
    #[error("{host} is a link-local address, which is blocked")]
    Forbidden {
        /// Host and port.
        host: String,
    },
    /// Connecting failed: refused, unreachable, unknown host or a TLS error.
    #[error("could not connect to {host}{}: {reason}", through(proxy))]
    Connect {
        /// Host and port.
        host: String,
        /// Host and port of the proxy, if any.
        proxy: Option<String>,
        /// The root cause.
        reason: String,
        /// Whether the connect timed out.
        slow: bool,
    },
    /// The host's certificate is not trusted.
    #[error("the certificate of {host} is not trusted: {reason}")]
    Untrusted {
        /// Host and port.
        host: String,
        /// The cause.
        reason: String,
    },
    /// The response headers did not arrive in time.
    #[error("{host} did not answer{} within {} s", through(proxy), limit.as_secs_f32())]
    Silent {
        /// Host and port.
        host: String,
        /// Host and port of the proxy, if any.
        proxy: Option<String>,
        /// The timeout.
        limit: Duration,
    },
    /// The body stalled.
    #[error("{host} sent nothing for {} s in the middle of a body", limit.as_secs_f32())]
    Stalled {
        /// Host and port.
        host: String,
        /// The timeout.
        limit: Duration,
    },
    /// The connection broke.
    #[error("the connection to {host} broke: {reason}")]
    Broken {
        /// Host and port.
        host: String,
        /// The root cause.
        reason: String,
    },
}

/// The reason reported for a host without TLS.
const PLAIN: &str = "it answered the TLS handshake in plain text";
/// The reason reported for a host that refuses what the handshake offers.
const TLS_MISMATCH: &str = "it refused the TLS handshake";

impl HttpError {
    pub(crate) fn is_tls_mismatch(&self) -> bool {
        matches!(self, Self::Connect { reason, .. } if reason == TLS_MISMATCH)
    }

    pub(super) fn certificates(path: &Path, reason: impl ToString) -> Self {
        Self::Certificates {
            path: path.to_owned(),
            reason: reason.to_string(),
        }
    }

    /// Returns whether the host answered a TLS handshake in plain text. A retry cannot help.
    pub fn is_without_tls(&self) -> bool {
        matches!(self, Self::Connect { reason, .. } if reason == PLAIN)
    }

    /// Returns whether the proxy has refused the login.
    pub fn is_refused_by_proxy(&self) -> bool {
        // hyper-util has no public type for it.
        matches!(self, Self::Connect { proxy: Some(_), reason, .. } if reason.contains("proxy authorization required"))
    }

    /// Returns whether a [`Policy`](super::Policy) has refused the host.
    pub fn is_against_policy(&self) -> bool {
        matches!(self, Self::Connect { reason, .. } if reason == super::policy::FORBIDDEN)
    }

    /// Returns whether [`Pools::public_only`](super::Pools::public_only) has refused the host.
    pub fn is_not_public(&self) -> bool {
        matches!(self, Self::Connect { reason, .. } if reason == super::public::NOT_PUBLIC)
    }
}

impl fmt::Debug for HttpError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

fn through(proxy: &Option<String>) -> String {
    proxy
        .as_ref()
        .map(|proxy| format!(" through the proxy {proxy}"))
        .unwrap_or_default()
}

/// Returns the cause of a connect error.
pub(super) fn connect_reason(error: &(dyn std::error::Error + 'static)) -> String {
    use rustls::AlertDescription::{HandshakeFailure, InsufficientSecurity, ProtocolVersion};
    match tls(error) {
        Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => PLAIN.to_owned(),
        Some(rustls::Error::AlertReceived(HandshakeFailure | InsufficientSecurity | ProtocolVersion)) => {
            TLS_MISMATCH.to_owned()
        }
        _ => root_cause(error),
    }
}

/// Returns the message of the root cause: the outer errors add nothing, and may contain a signed URL.
pub(super) fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        last = source;
    }
    match last.downcast_ref::<reqwest::Error>() {
        Some(error) if error.is_timeout() => "timed out".to_owned(),
        Some(error) if error.url().is_some() => "the request failed".to_owned(),
        _ => last.to_string(),
    }
}

/// Returns whether the remote end failed to acknowledge data at the TCP level.
pub(super) fn is_unacknowledged(error: &(dyn std::error::Error + 'static)) -> bool {
    use std::io::ErrorKind;
    std::iter::successors(Some(error), |error| error.source())
        .filter_map(|error| error.downcast_ref::<std::io::Error>())
        .any(|error| {
            matches!(
                error.kind(),
                ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable
            )
        })
}

/// Returns the certificate error in the chain, if any.
pub(super) fn certificate_error(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    match tls(error)? {
        rustls::Error::InvalidCertificate(reason) => Some(format!("{reason:?}")),
        _ => None,
    }
}

/// Returns the TLS error in the chain, if any.
fn tls<'e>(error: &'e (dyn std::error::Error + 'static)) -> Option<&'e rustls::Error> {
    let mut next = Some(error);
    while let Some(error) = next {
        // `io::Error::source` skips the wrapped error.
        let inner = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
        let tls = error
            .downcast_ref::<rustls::Error>()
            .or(inner.and_then(|inner| inner.downcast_ref()));
        if tls.is_some() {
            return tls;
        }
        next = match inner {
            Some(inner) => Some(inner),
            None => error.source(),
        };
    }
    None
}
