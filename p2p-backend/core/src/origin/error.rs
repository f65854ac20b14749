//! Upstream errors.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, StatusCode};
use nydus_control::socket::collections::RetryAfter;
use nydus_registry::http::HttpError;
use nydus_registry::registry::RegistryError;

/// The body of an upstream's error response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ErrorBody {
    /// The `errors` array of the registry protocol.
    Errors(serde_json::Value),
    /// One line of plain text.
    Text(String),
}

/// Why an upstream request failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum UpstreamError {
    /// Access denied, or not found.
    #[error("{by} returned {status}")]
    Refused {
        by: String,
        status: StatusCode,
        challenges: Vec<HeaderValue>,
        body: Bytes,
    },
    /// Rate-limited.
    #[error("{by} returned 429")]
    Busy {
        by: String,
        retry_after: Option<Duration>,
        body: Bytes,
    },
    /// A hub limits the requests of one identity and kind, which says nothing about others.
    #[error("{by} has reached its rate limit for {identity}{}", RetryAfter(*wait))]
    Limited {
        by: String,
        identity: &'static str,
        kind: &'static str,
        wait: Duration,
    },
    /// A server error.
    #[error("{by} returned {status}")]
    Broken {
        by: String,
        status: StatusCode,
        body: Bytes,
    },
    /// The connection failed or was lost.
    #[error("{by}: {source}")]
    Unreachable { by: String, source: HttpError },
    #[error("{by} timed out: sent nothing for {limit:?}")]
    Silent { by: String, limit: Duration },
    /// A malformed or unexpected response.
    #[error("{by}: {reason}")]
    Invalid { by: String, reason: String },
    /// This node has stopped trying, with no answer to blame.
    #[error("{by}: {reason}")]
    GaveUp { by: String, reason: String },
    /// All bytes have arrived, and are not the blob.
    #[error("{by}: digest mismatch: the end is held back, and the next request fetches it again")]
    Mismatch { by: String },
    #[error("{by}: response has no blob size")]
    Unsized { by: String },
    #[error(
        "registry `{by}` is not configured on this mirror, and `*` covers only HTTPS to public addresses without a \
         proxy, also after a redirect; add a [[registry]] entry with this name"
    )]
    Unlisted { by: String },
    /// A mirror requests a piece that this node is fetching from a mirror: waiting could deadlock.
    #[error("the piece is in flight from another mirror; waiting for it could deadlock")]
    Entangled,
}

impl UpstreamError {
    pub fn invalid(by: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::Invalid {
            by: by.into(),
            reason: reason.into(),
        }
    }

    pub fn silent(by: impl Into<String>, limit: Duration) -> Self {
        Self::Silent { by: by.into(), limit }
    }

    /// Returns a refusal without challenges and body.
    pub fn refused(by: impl Into<String>, status: StatusCode) -> Self {
        Self::Refused {
            by: by.into(),
            status,
            challenges: Vec::new(),
            body: Bytes::new(),
        }
    }

    /// Whether the upstream has refused with this status.
    pub(crate) fn is_refused_with(&self, wanted: StatusCode) -> bool {
        matches!(self, Self::Refused { status, .. } if *status == wanted)
    }

    /// Classifies `error` from the upstream named `by`.
    pub fn of(by: &str, error: RegistryError) -> Self {
        let by = by.to_owned();
        match error {
            RegistryError::Refused(refusal) => match refusal.status.as_u16() {
                429 => Self::Busy {
                    by,
                    retry_after: refusal.retry_after,
                    body: refusal.body,
                },
                400..500 => Self::Refused {
                    by,
                    status: refusal.status,
                    challenges: refusal.challenges,
                    body: refusal.body,
                },
                500.. => Self::Broken {
                    by,
                    status: refusal.status,
                    body: refusal.body,
                },
                _ => Self::invalid(by, refusal.to_string()),
            },
            RegistryError::Http(HttpError::Silent { limit, .. } | HttpError::Stalled { limit, .. }) => {
                Self::Silent { by, limit }
            }
            RegistryError::Http(error @ HttpError::Forbidden { .. }) => Self::invalid(by, error.to_string()),
            RegistryError::Http(error) if error.is_against_policy() => Self::invalid(by, error.to_string()),
            // Only a registry with an entry of its own may have an address that is not public.
            RegistryError::Http(error) if error.is_not_public() => Self::Unlisted { by },
            RegistryError::Http(source) => Self::Unreachable { by, source },
            RegistryError::Token { .. } if error.status() == Some(StatusCode::TOO_MANY_REQUESTS) => Self::Busy {
                by,
                retry_after: error.retry_after(),
                body: Bytes::new(),
            },
            // An outage of the token service is one of the registry.
            RegistryError::Token { source, .. } if source.is_transient() => Self::of(&by, *source),
            // Tokens are requested with the lent account, or anonymously after a redirect, so a failure is not the
            // caller's.
            error @ RegistryError::Token { .. } => Self::Invalid {
                by,
                reason: format!("{error}; check its [registry.lend], or whether it redirects to a private registry"),
            },
            other => Self::invalid(by, other.to_string()),
        }
    }

    /// Returns the upstream's own error message.
    pub(crate) fn error_body(&self) -> Option<ErrorBody> {
        let (Self::Refused { body, .. } | Self::Busy { body, .. } | Self::Broken { body, .. }) = self else {
            return None;
        };
        if let Ok(mut answer) = serde_json::from_slice::<serde_json::Value>(body) {
            let errors = answer.get_mut("errors").map(serde_json::Value::take);
            return errors
                .filter(|errors| errors.as_array().is_some_and(|all| !all.is_empty()))
                .map(ErrorBody::Errors);
        }
        // Keep one line of text, but no markup.
        let text = String::from_utf8_lossy(body);
        let line = text
            .lines()
            .next()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('<'))?;
        Some(ErrorBody::Text(line.chars().take(400).collect()))
    }

    /// Whether it concerns the caller or the resource rather than the upstream's health.
    pub fn is_refusal(&self) -> bool {
        matches!(self, Self::Refused { .. })
    }

    /// Whether the upstream has failed, and so has said nothing about the request.
    pub(crate) fn says_nothing(&self) -> bool {
        matches!(
            self,
            Self::Busy { .. } | Self::Broken { .. } | Self::Unreachable { .. } | Self::Silent { .. }
        )
    }

    pub fn is_rate_limit(&self) -> bool {
        matches!(self, Self::Busy { .. } | Self::Limited { .. })
    }

    /// Whether another credential may fare better.
    pub fn concerns_credential(&self) -> bool {
        matches!(self, Self::Refused { .. } | Self::Limited { .. })
    }

    /// Whether the upstream has answered with something that cannot be used.
    pub fn is_invalid(&self) -> bool {
        matches!(self, Self::Invalid { .. } | Self::Mismatch { .. })
    }

    /// Whether it is a timeout, which used up the caller's time.
    pub fn is_timeout(&self) -> bool {
        matches!(
            self,
            Self::Silent { .. }
                | Self::Unreachable {
                    source: HttpError::Connect { slow: true, .. },
                    ..
                }
        )
    }

    /// Whether it concerns the upstream's health, so that an operator can act.
    pub(crate) fn is_upstream_fault(&self) -> bool {
        !matches!(
            self,
            Self::Refused { .. } | Self::Busy { .. } | Self::Limited { .. } | Self::Entangled
        )
    }

    /// Whether the upstream is unreachable or timed out.
    pub(crate) fn is_outage(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Silent { .. })
    }

    /// Returns the suggested fix; begins with `; ` or is empty.
    pub(crate) fn advice(&self) -> &'static str {
        match self {
            Self::Unreachable {
                source: HttpError::Untrusted { .. },
                ..
            } => "; add its CA certificate to its `ca_files`",
            Self::Unreachable {
                source: HttpError::Connect { proxy: Some(_), .. },
                ..
            } => "; check HTTPS_PROXY, HTTP_PROXY and NO_PROXY, and whether the proxy lets us through",
            Self::Unreachable { .. } => "; check its `url`, DNS and that it is running",
            Self::Silent { .. } => "; it accepts connections but does not answer: check its load and the network",
            Self::Broken { .. } => "; see its own log",
            _ => "",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_normal_but_certificate_errors_warn() {
        let by = String::from("r.example");
        let refused = UpstreamError::Refused {
            by: by.clone(),
            status: StatusCode::UNAUTHORIZED,
            challenges: vec![],
            body: Bytes::new(),
        };
        assert!(!refused.is_upstream_fault());
        let source = HttpError::Untrusted {
            host: by.clone(),
            reason: "UnknownIssuer".into(),
        };
        let wrong = UpstreamError::Unreachable { by, source };
        assert!(wrong.is_upstream_fault() && wrong.advice().contains("ca_files"));
    }

    #[test]
    fn registry_message_is_kept() {
        let error_body = |body: &'static str| {
            let by = "r.example".to_owned();
            let status = StatusCode::BAD_GATEWAY;
            UpstreamError::Broken {
                by,
                status,
                body: Bytes::from_static(body.as_bytes()),
            }
            .error_body()
        };
        let errors = r#"[{"code":"DENIED","message":"pay first","detail":{"url":"https://r.example"}}]"#;
        let errors: serde_json::Value = serde_json::from_str(errors).unwrap();
        assert_eq!(
            error_body(r#"{"errors":[{"code":"DENIED","message":"pay first","detail":{"url":"https://r.example"}}]}"#),
            Some(ErrorBody::Errors(errors))
        );
        assert_eq!(
            error_body("toomanyrequests: wait\nmore"),
            Some(ErrorBody::Text("toomanyrequests: wait".into()))
        );
        for nothing in ["", "<html>", "{}", r#"{"errors":[]}"#] {
            assert_eq!(error_body(nothing), None, "{nothing}");
        }
    }
}
