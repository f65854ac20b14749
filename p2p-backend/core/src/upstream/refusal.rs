//! What a registry's refusal takes from the caller that it was given to. It takes nothing from any other.
//!
//! A refused list of tags or referrers takes nothing, because some registries have separate permissions for these.

use http::{HeaderValue, StatusCode};
use nydus_registry::registry::RegistryError;
use nydus_scheduler::port::Caller;
use nydus_scheduler::{Access, AuthCache, Time};

use crate::origin::error::UpstreamError;

/// The grants that a refusal ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Revocation {
    /// It is not the registry's word about the caller, as the 403 of a firewall or a CDN is not.
    Nothing,
    /// That of the one blob, manifest or tag.
    Content,
    /// All that the token has in the repository. It may only have expired, so its credential keeps its own.
    Token,
    /// All that the token and its credential have in the repository.
    Credential,
}

impl Revocation {
    /// Reads the answer to a request with the header `authorization`.
    pub(crate) fn of(error: &UpstreamError, authorization: Option<&HeaderValue>) -> Self {
        match error {
            UpstreamError::Refused {
                status,
                challenges,
                body,
                ..
            } => Self::of_answer(*status, challenges, body, authorization),
            _ => Self::Nothing,
        }
    }

    /// Reads the answer to a client that gets its own tokens.
    pub(crate) fn of_login(error: &RegistryError) -> Self {
        match error {
            RegistryError::Refused(it) => Self::of_answer(it.status, &it.challenges, &it.body, None),
            RegistryError::Token { source, .. } => Self::of_login(source),
            _ => Self::Content,
        }
    }

    fn of_answer(status: StatusCode, challenges: &[HeaderValue], body: &[u8], sent: Option<&HeaderValue>) -> Self {
        let body = serde_json::from_slice::<serde_json::Value>(body).unwrap_or_default();
        let is_password = sent.is_some_and(|sent| sent.as_bytes().starts_with(b"Basic "));
        let lacks_scope = challenges
            .iter()
            .any(|it| it.to_str().is_ok_and(|it| it.contains("insufficient_scope")));
        // The codes are those of the distribution spec.
        let ends = match (status.as_u16(), body["errors"][0]["code"].as_str()) {
            (401, _) if is_password || lacks_scope => Self::Credential,
            (401, _) => Self::Token,
            (403, Some("DENIED" | "UNAUTHORIZED")) | (404, Some("NAME_UNKNOWN")) => Self::Credential,
            (403, Some(_)) | (404 | 410, _) => Self::Content,
            _ => Self::Nothing,
        };
        if sent.is_none() { ends.min(Self::Token) } else { ends }
    }

    pub(crate) fn is_repository(self) -> bool {
        self >= Self::Token
    }

    /// Removes those grants. `mark` is that of the caller's credential, if it has sent one with a token.
    pub(crate) fn apply(self, cache: &mut AuthCache, access: &Access, mark: Caller, now: Time) {
        let mark = mark
            .filter(|_| access.caller.is_some() && self != Self::Token)
            .map(|mark| access.by(Some(mark)));
        for access in mark.iter().chain([access]) {
            match self {
                Self::Nothing => {}
                Self::Content => cache.revoke(access),
                Self::Token | Self::Credential => cache.revoke_repository(access, now),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Revocation::{Content, Credential, Nothing, Token};
    use super::*;

    #[test]
    fn only_the_registry_ends_a_repository() {
        let code = |code: &str| format!(r#"{{"errors": [{{"code": "{code}"}}]}}"#);
        let scope = r#"Bearer realm="r",error="insufficient_scope""#;
        // For a token, a password, and neither.
        for (status, challenge, body, expected) in [
            (
                401,
                r#"Bearer realm="r""#,
                code("UNAUTHORIZED"),
                [Token, Credential, Token],
            ),
            (401, scope, String::new(), [Credential, Credential, Token]),
            (403, "", code("DENIED"), [Credential, Credential, Token]),
            (404, "", code("NAME_UNKNOWN"), [Credential, Credential, Token]),
            (403, "", code("QUARANTINED"), [Content; 3]),
            (404, "", code("BLOB_UNKNOWN"), [Content; 3]),
            (404, "", String::new(), [Content; 3]),
            (410, "", String::new(), [Content; 3]),
            (403, "", "<html>Request blocked</html>".into(), [Nothing; 3]),
            (403, "", "<Error><Code>AccessDenied</Code></Error>".into(), [Nothing; 3]),
            (403, "", r#"{"message": "Forbidden"}"#.into(), [Nothing; 3]),
            (403, "", String::new(), [Nothing; 3]),
            (416, "", code("RANGE_INVALID"), [Nothing; 3]),
        ] {
            let found = [Some("Bearer t"), Some("Basic cA=="), None].map(|sent| {
                let sent = sent.map(HeaderValue::from_static);
                let challenges = [HeaderValue::from_static(challenge)];
                Revocation::of_answer(
                    StatusCode::from_u16(status).unwrap(),
                    &challenges,
                    body.as_bytes(),
                    sent.as_ref(),
                )
            });
            assert_eq!(found, expected, "{status} {challenge} {body}");
        }
    }
}
