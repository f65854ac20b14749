//! The token service of a mirror whose address stands both for registries and for the images of a hub.
//!
//! A client sends its login for that address to the realm of any challenge, so a registry's would get a hub's token.
//! This realm hands the login back as the token, and the mirror decides for each request where it may go.

use axum::Json;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use http::header::{AUTHORIZATION, CACHE_CONTROL, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use serde_json::json;

use super::ping;
use crate::origin::header_text;
use crate::serve::base_url;
use crate::upstream::REGISTRY;

/// No repository begins with `_`.
const ROUTE: &str = "/v2/_login";
/// Begins a token. The rest is `USER:PASSWORD` in base64, or nothing.
const PREFIX: &str = "shoal-login.";

/// Replaces a token of this realm with the login that it holds. Returns whether the request had one.
pub fn take_login(headers: &mut HeaderMap) -> bool {
    let token = header_text(headers, AUTHORIZATION).and_then(|value| value.strip_prefix("Bearer "));
    let Some(account) = token.and_then(|token| token.strip_prefix(PREFIX)) else {
        return false;
    };
    let login = HeaderValue::try_from(format!("Basic {account}"))
        .ok()
        .filter(|_| !account.is_empty());
    headers.remove(AUTHORIZATION);
    headers.extend(login.map(|login| (AUTHORIZATION, login)));
    true
}

/// The requests that get the challenge of this realm.
#[derive(Debug, Clone, Copy)]
pub struct Guarded {
    /// Those that name no registry.
    pub default_registry: bool,
    /// Those that containerd's resolver sends to a host of `hosts.toml`. nerdctl answers their challenges with its
    /// login for that host.
    pub mirrored_pulls: bool,
}

/// The realm as one request reaches it.
#[derive(Debug)]
pub struct OwnRealm {
    challenge: HeaderValue,
}

impl OwnRealm {
    /// Builds the challenge that sends a client to the mirror's own token service, so that its login, which may be a
    /// hub's token, does not reach a registry's.
    ///
    /// Returns none if the request is to get its registry's challenge. `has_login` means that it has brought a token of
    /// this service.
    pub fn of(request: &Request, has_login: bool, guarded: Guarded) -> Option<Self> {
        let query = request.uri().query().unwrap_or_default().as_bytes();

        // containerd's resolver adds `ns` when it uses the mirror as a host of `hosts.toml`.
        let is_guarded = if url::form_urlencoded::parse(query).any(|(key, _)| key == "ns") {
            guarded.mirrored_pulls
        } else {
            guarded.default_registry || (guarded.mirrored_pulls && request.uri().path() == ROUTE)
        };
        // nydusd names the registry in a header, and sends the credential of that.
        if !is_guarded || request.headers().contains_key(REGISTRY) {
            return None;
        }

        let base = base_url(request.uri(), request.headers())?;
        // containerd tries again only if the challenge names an error.
        let error = if has_login { ",error=\"invalid_token\"" } else { "" };
        let challenge = format!("Bearer realm=\"{base}{ROUTE}\",service=\"nydus-p2p\"{error}");
        Some(Self {
            challenge: challenge.parse().ok()?,
        })
    }

    /// Answers the requests of a login, of which no registry hears. None for any other request.
    pub fn answer(request: &Request, has_login: bool) -> Option<Response> {
        Some(match request.uri().path() {
            "/v2" | "/v2/" if has_login => ping(),
            "/v2" | "/v2/" => StatusCode::UNAUTHORIZED.into_response(),
            ROUTE if request.method() == Method::GET => {
                let login = header_text(request.headers(), AUTHORIZATION);
                let account = login.and_then(|login| login.strip_prefix("Basic ")).unwrap_or_default();
                let token = json!({"token": format!("{PREFIX}{account}"), "expires_in": 3600});
                ([(CACHE_CONTROL, "no-store")], Json(token)).into_response()
            }
            // Clients then ask with GET.
            ROUTE => StatusCode::NOT_FOUND.into_response(),
            _ => return None,
        })
    }

    /// Puts its challenge in the place of the registry's.
    pub fn challenge(self, answer: &mut Response) {
        if answer.status() == StatusCode::UNAUTHORIZED {
            answer.headers_mut().insert(WWW_AUTHENTICATE, self.challenge);
        }
    }
}
