//! A hub's rate limits. It counts the requests of each account, or of the address, and has one limit for each kind of
//! request.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

use http::{HeaderMap, HeaderValue};
use nydus_backend_core::origin::Credential;
use nydus_backend_core::origin::error::UpstreamError;
use nydus_host::sync::lock;
use nydus_registry::registry::head::retry_after;

/// A longer wait is cut to this. The hub's windows have five minutes.
const MAX_WAIT: Duration = Duration::from_secs(3600);
/// Further limits are reported, and not remembered: callers can make up tokens.
const MAX_LIMITS: usize = 4096;

/// The requests that the hub counts together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Quota {
    account: Option<blake3::Hash>,
    /// As in the header `RateLimit`.
    kind: &'static str,
}

impl Quota {
    /// `path` is below the hub's root.
    pub(crate) fn of(path: &str, credential: &Credential) -> Self {
        let kind = match path.strip_prefix("api/") {
            Some(rest) if rest.starts_with("resolve-cache/") => "resolvers",
            Some(_) => "api",
            None if path.contains("/resolve/") => "resolvers",
            None => "pages",
        };
        let token = credential.authorization.as_ref().map(HeaderValue::as_bytes);
        // No header has a line break.
        let account = if credential.is_lent { Some(&b"\n"[..]) } else { token };
        Self {
            account: account.map(blake3::hash),
            kind,
        }
    }

    fn error(self, by: String, wait: Duration) -> UpstreamError {
        let identity = if self.account.is_some() {
            "this token"
        } else {
            "callers without a token"
        };
        let wait = Duration::from_secs(wait.as_millis().div_ceil(1000).max(1) as u64);
        UpstreamError::Limited {
            by,
            identity,
            kind: self.kind,
            wait,
        }
    }
}

/// The quotas that are used up, each with the end of its window.
#[derive(Debug, Default)]
pub(crate) struct Limits(Mutex<HashMap<Quota, Instant>>);

impl Limits {
    /// Fails while a request has to wait. `by` names the hub.
    pub(crate) fn check(&self, quota: Quota, by: String) -> Result<(), UpstreamError> {
        let left = lock(&self.0)
            .get(&quota)
            .and_then(|end| end.checked_duration_since(Instant::now()));
        left.map_or(Ok(()), |left| Err(quota.error(by, left)))
    }

    /// Takes the headers of a 429, and fails if they name a time.
    pub(crate) fn note(&self, quota: Quota, headers: &HeaderMap, by: String) -> Result<(), UpstreamError> {
        let Some(wait) = wait_of(headers) else { return Ok(()) };
        let error = quota.error(by, wait);
        let now = Instant::now();
        let mut ends = lock(&self.0);
        ends.retain(|_, end| *end > now);
        if ends.len() < MAX_LIMITS && ends.insert(quota, now + wait).is_none() {
            tracing::warn!(kind = quota.kind, "{error}");
        }
        Err(error)
    }
}

/// Reads `Retry-After`, and `RateLimit: "api";r=0;t=280`, which may also list limits that have requests remaining.
fn wait_of(headers: &HeaderMap) -> Option<Duration> {
    let values = headers
        .get_all("ratelimit")
        .iter()
        .filter_map(|value| value.to_str().ok());
    let waits = values.flat_map(|value| value.split(',')).filter_map(|limit| {
        let number = |name| {
            limit
                .split(';')
                .find_map(|part| part.trim().strip_prefix(name)?.parse::<u64>().ok())
        };
        number("t=")
            .filter(|_| number("r=") == Some(0))
            .map(Duration::from_secs)
    });
    waits
        .chain(retry_after(headers, SystemTime::now()))
        .max()
        .map(|wait| wait.min(MAX_WAIT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_used_up_limit_names_the_wait() {
        for (name, value, expected) in [
            ("ratelimit", r#""api";r=0;t=280"#, Some(280)),
            ("ratelimit", r#""day"; r=9; t=999, "api"; t=5; r=0"#, Some(5)),
            ("ratelimit", r#""api";r=3;t=280"#, None),
            ("ratelimit", r#""api";r=0;t=18446744073709551615"#, Some(3600)),
            ("retry-after", "7", Some(7)),
            ("retry-after", "soon", None),
        ] {
            let headers = HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())]);
            assert_eq!(wait_of(&headers), expected.map(Duration::from_secs), "{value}");
        }
    }
}
