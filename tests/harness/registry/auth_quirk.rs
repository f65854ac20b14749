//! Unusual behavior of real registries in redirects, challenges and tokens.

use axum::http::StatusCode;

/// A deviation of the [`AuthProxy`](crate::registry::auth_proxy::AuthProxy) from its default behavior.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum AuthQuirk {
    /// A 307 to the store; a challenge with quoted realm, service and scope; tokens with `expires_in`.
    #[default]
    None,
    /// This status instead of 307.
    Redirects(StatusCode),
    /// A relative redirect within the registry, and from there to the store.
    Relative,
    /// This many additional redirects within the store.
    Hops(u32),
    /// 401 with no challenge.
    NoChallenge,
    /// A challenge of another scheme before the bearer challenge.
    SeveralChallenges,
    /// A challenge without quotes.
    Unquoted,
    /// Basic authentication instead of tokens.
    Basic,
    /// A challenge for two repositories; the token must cover both.
    SeveralScopes,
    /// The token service rejects POST.
    NoPosts,
    /// Tokens have no `expires_in`.
    NoExpiry,
    /// Tokens have an `issued_at` that is years old.
    IssuedLongAgo,
    /// The token service responds with 429 and a date in `Retry-After`.
    TokensLimited,
    /// A redirect to an HTTP/2 store.
    Http2(H2Fault),
}

impl AuthQuirk {
    /// Whether it affects 401 responses.
    pub(crate) fn affects_challenges(self) -> bool {
        matches!(
            self,
            Self::NoChallenge | Self::SeveralChallenges | Self::Unquoted | Self::Basic | Self::SeveralScopes
        )
    }

    /// Whether it affects the token service.
    pub(crate) fn affects_tokens(self) -> bool {
        matches!(
            self,
            Self::NoPosts | Self::NoExpiry | Self::IssuedLongAgo | Self::TokensLimited
        )
    }
}

/// How the HTTP/2 store fails the first requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum H2Fault {
    /// It serves them.
    None,
    /// It sends GOAWAY without processing them.
    GoAway,
    /// It resets their streams before the response head.
    ResetStream,
    /// It resets their streams in the middle of the body.
    ResetBody,
    /// It answers pings, but not requests.
    Silent,
}
