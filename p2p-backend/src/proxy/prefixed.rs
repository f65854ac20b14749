//! Requests that name their registry in the path, as podman, CRI-O and skopeo do: `/v2/REGISTRY/REPOSITORY/…`.
//!
//! These clients learn how to authenticate from `/v2/`, which names no registry, and ignore later challenges. So the
//! mirror gets their token.

use std::sync::Arc;

use axum::extract::Request;
use axum::response::Response;
use http::header::LINK;
use http::{HeaderValue, Method, Uri};

use super::Proxy;
use super::logins::Logins;
use super::request::RequestParser;
use crate::settings::canonical;
use crate::upstream::REGISTRY;

/// The first components of the mirror's own images.
const RESERVED: [&str; 3] = ["hf", "model", "put"];

/// A path, split into its registry and the rest.
#[derive(Debug)]
pub(crate) struct Prefixed {
    /// As in the path.
    prefix: String,
    registry: HeaderValue,
    uri: Uri,
}

impl Prefixed {
    /// None for a request that has a registry without its path, also by `default_registry`.
    pub(crate) fn of(parser: &RequestParser, request: &Request) -> Option<Self> {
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
        // A repository's name has no colon, so a port follows a hyphen.
        let with_port = prefix.rsplit_once('-').filter(|(_, port)| port.parse::<u16>().is_ok());
        let with_port = with_port.map(|(host, port)| format!("{host}:{port}"));
        let name = canonical(with_port.as_deref().filter(|_| !parser.lists(prefix)).unwrap_or(prefix));
        let is_registry = !RESERVED.contains(&prefix) && (parser.lists(&name) || name.contains('.'));
        let registry = name.parse().ok()?;
        let uri = format!("/v2/{rest}").parse().ok()?;
        is_registry.then(|| Self {
            prefix: prefix.to_owned(),
            registry,
            uri,
        })
    }

    pub(crate) async fn answer(self, mut request: Request, proxy: Arc<Proxy>, logins: &Logins) -> Response {
        *request.uri_mut() = self.uri;
        request.headers_mut().insert(REGISTRY, self.registry);
        let mut answer = logins.answer(request, &proxy).await;
        // The next page of a list.
        let next = answer
            .headers()
            .get(LINK)
            .and_then(|link| link.to_str().ok()?.strip_prefix("</v2/"));
        if let Some(next) = next.and_then(|rest| HeaderValue::try_from(format!("</v2/{}/{rest}", self.prefix)).ok()) {
            answer.headers_mut().insert(LINK, next);
        }
        answer
    }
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
        ] {
            let found = split(None, &format!("/v2/{prefix}/a/b/tags/list?n=1"));
            assert_eq!(found, Some(format!("{registry} /v2/a/b/tags/list?n=1")));
        }
    }

    #[test]
    fn other_requests_keep_their_meaning() {
        assert_eq!(split(Some("docker.io"), "/v2/r.example/a/manifests/1"), None);
        for uri in [
            "/v2/r.example/a/manifests/1?ns=docker.io",
            "http://docker.io/v2/r.example/a/manifests/1",
            "/v2/model/r.example/a/manifests/1",
            "/v2/library/a/manifests/1",
            "/v2/",
        ] {
            assert_eq!(split(None, uri), None, "{uri}");
        }
    }
}
