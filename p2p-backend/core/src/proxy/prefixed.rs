//! Requests of clients that name their registry in the path or not at all: podman, CRI-O and skopeo ask for
//! `/v2/REGISTRY/REPOSITORY/…`, and Docker's classic store asks a mirror only for Docker Hub.
//!
//! These clients learn how to authenticate from `/v2/`, which names no registry, and ignore later challenges. So the
//! mirror gets their token.

use std::sync::Arc;

use axum::extract::Request;
use axum::response::Response;
use http::header::{AUTHORIZATION, LINK, WWW_AUTHENTICATE};
use http::{HeaderValue, Method, StatusCode, Uri};

use super::Proxy;
use super::logins::Logins;
use super::request::RequestParser;
use crate::settings::canonical;
use crate::upstream::REGISTRY;

/// The first components of the mirror's own images.
const RESERVED: [&str; 3] = ["hf", "model", "put"];
const DOCKER_HUB: &str = "docker.io";

/// A path, split into its registry and the rest.
#[derive(Debug)]
pub struct Prefixed {
    /// As in the path. None if Docker Hub is only implied.
    prefix: Option<String>,
    registry: HeaderValue,
    uri: Uri,
}

impl Prefixed {
    /// None for a request that has a registry without its path, also by `default_registry`.
    pub fn of(parser: &RequestParser, request: &Request) -> Option<Self> {
        let is_read = [Method::GET, Method::HEAD].contains(request.method());
        if !is_read || parser.registry(request.uri(), request.headers()) != Ok(None) {
            return None;
        }
        let (prefix, rest) = request
            .uri()
            .path_and_query()?
            .as_str()
            .strip_prefix("/v2/")?
            .split_once('/')?;
        if RESERVED.contains(&prefix) {
            return None;
        }

        // A repository's name has no colon, so a port follows a hyphen.
        let with_port = prefix.rsplit_once('-').filter(|(_, port)| port.parse::<u16>().is_ok());
        let with_port = with_port.map(|(host, port)| format!("{host}:{port}"));
        let name = canonical(with_port.as_deref().filter(|_| !parser.lists(prefix)).unwrap_or(prefix));
        // The last two are the rule by which all clients tell a host from a user of Docker Hub.
        let is_host = parser.lists(&name) || name.contains(['.', ':']) || name == "localhost";
        if !is_host {
            return Some(Self {
                prefix: None,
                registry: HeaderValue::from_static(DOCKER_HUB),
                uri: request.uri().clone(),
            });
        }
        Some(Self {
            prefix: Some(prefix.to_owned()),
            registry: name.parse().ok()?,
            uri: format!("/v2/{rest}").parse().ok()?,
        })
    }

    /// Returns the canonical name, which the mirror need not serve.
    pub fn registry(&self) -> &str {
        self.registry.to_str().unwrap_or_default()
    }

    pub async fn answer(self, mut request: Request, proxy: Arc<Proxy>, logins: &Logins) -> Response {
        *request.uri_mut() = self.uri;
        request.headers_mut().insert(REGISTRY, self.registry);
        let Some(prefix) = self.prefix else {
            return answer_for_hub(request, &proxy, logins).await;
        };
        let is_anonymous = !request.headers().contains_key(AUTHORIZATION);
        let is_manifest = request.uri().path().rsplit('/').nth(1) == Some("manifests");
        let mut answer = logins.answer(request, &proxy).await;
        // podman waits out a 429 for half a minute. At any other error it goes to the registry, with its own login.
        if is_anonymous && is_manifest && answer.status() == StatusCode::TOO_MANY_REQUESTS {
            *answer.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        }
        // The next page of a list.
        let next = answer
            .headers()
            .get(LINK)
            .and_then(|link| link.to_str().ok()?.strip_prefix("</v2/"));
        if let Some(next) = next.and_then(|rest| HeaderValue::try_from(format!("</v2/{prefix}/{rest}")).ok()) {
            answer.headers_mut().insert(LINK, next);
        }
        answer
    }
}

/// A caller that has only left out a prefix must not show Docker Hub its login for the mirror. So a password is not
/// passed on, and neither is the challenge that would draw it.
async fn answer_for_hub(mut request: Request, proxy: &Arc<Proxy>, logins: &Logins) -> Response {
    let is_token = |value: &HeaderValue| value.as_bytes().starts_with(b"Bearer ");
    if !request.headers().get(AUTHORIZATION).is_some_and(is_token) {
        request.headers_mut().remove(AUTHORIZATION);
    }
    let mut answer = logins.answer(request, proxy).await;
    answer.headers_mut().remove(WWW_AUTHENTICATE);
    answer
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    fn split(default_registry: Option<&str>, uri: &str) -> Option<String> {
        let registries = ["docker.io", "lan:5000", "rack-1", "model"].map(String::from).into();
        let parser = RequestParser {
            registries,
            default_registry: default_registry.map(String::from),
            id: "me".into(),
        };
        let found = Prefixed::of(&parser, &Request::get(uri).body(Body::empty()).unwrap())?;
        Some(format!("{} {}", found.registry.to_str().unwrap(), found.uri))
    }

    #[test]
    fn first_component_names_the_registry() {
        for (prefix, registry) in [
            ("index.docker.io", "docker.io"),
            ("lan-5000", "lan:5000"),
            ("rack-1", "rack-1"),
            ("r-1.example-8443", "r-1.example:8443"),
            ("unlisted-5000", "unlisted:5000"),
            ("localhost", "localhost"),
        ] {
            let found = split(None, &format!("/v2/{prefix}/a/b/tags/list?n=1"));
            assert_eq!(found, Some(format!("{registry} /v2/a/b/tags/list?n=1")));
        }
    }

    #[test]
    fn path_without_a_host_is_for_docker_hub() {
        for path in ["/v2/library/a/manifests/1", "/v2/a-team/r.example/tags/list?n=1"] {
            assert_eq!(split(None, path), Some(format!("docker.io {path}")));
            assert_eq!(split(Some("lan:5000"), path), None);
        }
    }

    #[test]
    fn other_requests_keep_their_meaning() {
        assert_eq!(split(Some("docker.io"), "/v2/r.example/a/manifests/1"), None);
        for uri in [
            "/v2/r.example/a/manifests/1?ns=docker.io",
            "http://docker.io/v2/r.example/a/manifests/1",
            "/v2/model/r.example/a/manifests/1",
            "/v2/hf/hub/a/manifests/1",
            "/v2/put/a/manifests/1",
            "/v2/",
        ] {
            assert_eq!(split(None, uri), None, "{uri}");
        }
    }
}
