//! The errors of object stores.

use bytes::Bytes;
use http::{Method, StatusCode};

use crate::registry::{Refusal, RegistryError};

use super::elements;

/// The codes that deny access with status 400.
const DENIALS: [&str; 4] = [
    "ExpiredToken",
    "InvalidToken",
    "TokenRefreshRequired",
    "AuthorizationHeaderMalformed",
];

/// Reduces an XML body to its code and message. The other elements repeat the request, with its session token.
pub(crate) fn summarize(refusal: &mut Refusal) {
    let body = String::from_utf8_lossy(&refusal.body);
    if body.trim_start().starts_with('<') {
        let parts: Vec<_> = ["Code", "Message"]
            .iter()
            .filter_map(|name| elements(&body, name).next())
            .collect();
        refusal.body = parts.join(": ").into();
    }
}

/// Returns the error for a response with this `body`, summarized.
pub(crate) fn refused(method: Method, url: String, status: StatusCode, body: Bytes) -> RegistryError {
    let mut refusal = Refusal {
        method,
        url,
        status,
        retry_after: None,
        challenges: Vec::new(),
        by_mirror: false,
        body,
    };
    summarize(&mut refusal);
    RegistryError::Refused(Box::new(refusal))
}

/// Puts `note` before the summary, of which a message shows only the beginning.
pub(super) fn annotate(refusal: &mut Refusal, note: &str) {
    let body = String::from_utf8_lossy(&refusal.body);
    let code = body.split(':').next().filter(|code| !code.is_empty());
    refusal.body = code
        .map_or_else(|| note.to_owned(), |code| format!("{code}: {note}"))
        .into();
}

pub(crate) fn has_code(error: &RegistryError, code: &str) -> bool {
    let RegistryError::Refused(refusal) = error else {
        return false;
    };
    refusal.body.split(|byte| *byte == b':').next() == Some(code.as_bytes())
}

/// Returns whether a store has rejected the access key with another status than 401 and 403.
pub(crate) fn is_denial(error: &RegistryError) -> bool {
    DENIALS.iter().any(|code| has_code(error, code))
}

/// Returns whether a store asks for fewer requests. It is healthy, although the status is 503.
pub(crate) fn is_slow_down(error: &RegistryError) -> bool {
    has_code(error, "SlowDown")
}
