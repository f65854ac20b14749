//! What all front ends share to answer a caller: ranges, preconditions and bodies.

pub mod body;
pub mod conditional;
pub mod prefetch;
pub mod range;

use http::header::HOST;
use http::{HeaderMap, StatusCode, Uri};

use crate::counters::{Metrics, ResponseLabels};
use crate::origin::header_text;

/// Counts a response in the metric of requests.
pub fn count_response(metrics: &Metrics, kind: &'static str, status: StatusCode) {
    let code = status.as_u16();
    metrics.requests.get_or_create(&ResponseLabels { kind, code }).inc();
}

/// Returns the scheme and authority at which the caller has reached this mirror.
pub fn base_url(uri: &Uri, headers: &HeaderMap) -> Option<String> {
    let named = || header_text(headers, HOST)?.parse().ok();
    let host = uri.authority().cloned().or_else(named)?;
    let is_https = header_text(headers, "x-forwarded-proto") == Some("https");
    Some(format!("{}://{host}", if is_https { "https" } else { "http" }))
}
