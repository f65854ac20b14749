//! Why a host gave no answer, or not all of it.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

/// Why there was no answer, or not all of it.
#[derive(Clone, thiserror::Error)]
pub enum HttpError {
    /// A file with certificates cannot be used.
    #[error("could not use the certificates in {}: {reason}", path.display())]
    Certificates {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// A client cannot be made from the options.
    #[error("could not prepare an HTTP client: {0}")]
    Client(String),
    /// An address that is never asked: see [`Reach`](super::Reach).
    #[error("{host} is a link-local address, which is blocked")]
    Forbidden {
        /// Host and port.
        host: String,
    },
    /// No connection: refused, unreachable, no such name, or TLS failed.
    #[error("could not connect to {host}{}: {reason}", through(proxy))]
    Connect {
        /// Host and port.
        host: String,
        /// The proxy in between, host and port.
        proxy: Option<String>,
        /// The innermost reason.
        reason: String,
        /// It took the whole time limit to find out.
        slow: bool,
    },
    /// The host's certificate is not trusted.
    #[error("the certificate of {host} is not trusted: {reason}")]
    Untrusted {
        /// Host and port.
        host: String,
        /// What is wrong with it.
        reason: String,
    },
    /// No head of an answer in time.
    #[error("{host} did not answer{} within {} s", through(proxy), limit.as_secs_f32())]
    Silent {
        /// Host and port.
        host: String,
        /// The proxy in between, host and port.
        proxy: Option<String>,
        /// The limit that ran out.
        limit: Duration,
    },
    /// The body stopped moving.
    #[error("{host} sent nothing for {} s in the middle of a body", limit.as_secs_f32())]
    Stalled {
        /// Host and port.
        host: String,
        /// The limit that ran out.
        limit: Duration,
    },
    /// The connection broke.
    #[error("the connection to {host} broke: {reason}")]
    Broken {
        /// Host and port.
        host: String,
        /// The innermost reason.
        reason: String,
    },
}

/// The reason where a host has no TLS.
const PLAIN: &str = "it answered the TLS handshake in plain text";

impl HttpError {
    /// Tells whether the host was asked by TLS and has none. It will not have it at the next attempt either.
    pub fn is_without_tls(&self) -> bool {
        matches!(self, Self::Connect { reason, .. } if reason == PLAIN)
    }
}

impl fmt::Debug for HttpError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Names the proxy in between, if there is one.
fn through(proxy: &Option<String>) -> String {
    proxy.as_ref().map(|proxy| format!(" through the proxy {proxy}")).unwrap_or_default()
}

/// Returns why a connection did not come about.
pub(super) fn no_connection(error: &(dyn std::error::Error + 'static)) -> String {
    match tls(error) {
        Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => PLAIN.to_owned(),
        _ => innermost(error),
    }
}

/// Returns the text of the last error in the chain: the others only say that something failed, and may hold a
/// signed URL.
pub(super) fn innermost(error: &(dyn std::error::Error + 'static)) -> String {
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

/// Tells whether the far end of a connection did not even acknowledge what was sent to it.
pub(super) fn is_unacknowledged(error: &(dyn std::error::Error + 'static)) -> bool {
    use std::io::ErrorKind;
    std::iter::successors(Some(error), |error| error.source())
        .filter_map(|error| error.downcast_ref::<std::io::Error>())
        .any(|error| {
            matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable)
        })
}

/// Returns what is wrong with the certificate, if that is what an error is about.
pub(super) fn distrust(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    match tls(error)? {
        rustls::Error::InvalidCertificate(reason) => Some(format!("{reason:?}")),
        _ => None,
    }
}

/// Returns what TLS says, if an error is about that.
fn tls<'e>(error: &'e (dyn std::error::Error + 'static)) -> Option<&'e rustls::Error> {
    let mut next = Some(error);
    while let Some(error) = next {
        // An I/O error hides what it wraps from `source`.
        let inner = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
        let tls = error.downcast_ref::<rustls::Error>().or(inner.and_then(|inner| inner.downcast_ref()));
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
