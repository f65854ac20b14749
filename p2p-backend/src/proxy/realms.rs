//! Passes requests for tokens to a registry that issues them on its own host, as Harbor does.
//!
//! A client with `http_proxy` cannot exempt one path of a host. Only the path that the registry's challenge names is
//! passed, with the caller's own credential, and nothing is cached.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::response::Response;
use http::header::{ACCEPT, AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderMap, Method, Uri};
use nydus_host::lru::Lru;
use nydus_host::sync::lock;
use nydus_registry::http::authority;
use nydus_registry::registry::{Challenge, challenges};
use nydus_scheduler::port::Upstream;
use tokio::time::timeout;
use url::{Position, Url};

use super::copy_headers;
use super::failure::Failure;
use super::request::{Refused, RequestParser};
use crate::origin::error::UpstreamError;
use crate::services::Services;
use crate::settings::canonical;
use crate::upstream::{Call, Upstreams};

/// The number of realms that are remembered. A forgotten one is learned again from the next challenge.
const MAX_REALMS: usize = 1024;
const MAX_FORM: usize = 64 << 10;
/// Tokens are a few kilobytes; some with many groups are larger.
const MAX_ANSWER: usize = 1 << 20;
/// For the whole body of a request or an answer.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// The token services that listed registries have named on their own hosts.
#[derive(Debug)]
pub(crate) struct Realms {
    upstreams: Arc<Upstreams>,
    parser: Arc<RequestParser>,
    /// By the realm's URL without its query.
    registries: Mutex<Lru<String, String, MAX_REALMS>>,
}

/// Where a request for a token may go.
#[derive(Debug)]
pub(crate) struct Realm {
    registry: String,
    url: Url,
}

impl Realms {
    pub(super) fn new(services: &Services, parser: &Arc<RequestParser>) -> Self {
        Self {
            upstreams: services.upstreams.clone(),
            parser: parser.clone(),
            registries: Mutex::default(),
        }
    }

    /// Records the token services that a registry's challenge names on its own host. The HTTP proxy relays token
    /// requests only to these.
    pub(super) fn note(&self, registry: &str, error: &UpstreamError) {
        let UpstreamError::Refused {
            by,
            challenges: offered,
            ..
        } = error
        else {
            return;
        };

        // Only a listed registry itself may name one, and no mirror in between.
        if by != registry || !self.parser.lists(registry) {
            return;
        }
        let Some((client, _)) = self.upstreams.links().registry_client(registry) else {
            return;
        };

        let headers: HeaderMap = offered.iter().map(|value| (WWW_AUTHENTICATE, value.clone())).collect();
        let realms = challenges(&headers)
            .into_iter()
            .filter_map(|challenge| match challenge {
                Challenge::Bearer { realm, .. } => Url::parse(&realm).ok(),
                Challenge::Basic => None,
            });
        let is_own = |host: &str| canonical(host) == registry || host == client.host();
        // HTTPS goes through a tunnel.
        for realm in realms.filter(|realm| realm.scheme() == "http" && is_own(&authority(realm))) {
            lock(&self.registries).insert(realm[..Position::AfterPath].to_owned(), registry.to_owned());
        }
    }

    /// Returns the realm that a request to the proxy is for, if any.
    pub(crate) async fn find(&self, method: &Method, uri: &Uri) -> Option<Realm> {
        let url = Url::parse(&uri.to_string())
            .ok()
            .filter(|_| matches!(*method, Method::GET | Method::POST))?;
        let known = || lock(&self.registries).get(&url[..Position::AfterPath]).cloned();
        let may_want_token =
            method == Method::POST || url.query_pairs().any(|(key, _)| key == "service" || key == "scope");
        let host = canonical(&authority(&url));
        // The caller may have its challenge from before this mirror started.
        if may_want_token && self.parser.lists(&host) && known().is_none() {
            let ping = Call {
                registry: &host,
                path: "/v2/",
                ..Call::default()
            };
            if let Err(error) = self.upstreams.send(Upstream::Registry, &ping).await {
                self.note(&host, &error);
            }
        }
        Some(Realm {
            registry: known()?,
            url,
        })
    }

    /// Passes a client's token request to the registry's token service, with the client's own credential and no
    /// caching.
    pub(super) async fn relay(&self, realm: Realm, request: Request) -> Result<Response, Failure> {
        let Realm { registry, url } = realm;
        let Some((client, _)) = self.upstreams.links().registry_client(&registry) else {
            return Err(Refused::Registry(registry).into());
        };

        let (theirs, form) = request.into_parts();
        let mut request = reqwest::Request::new(theirs.method, url);
        for name in [ACCEPT, AUTHORIZATION, CONTENT_TYPE] {
            request
                .headers_mut()
                .extend(theirs.headers.get(&name).map(|value| (name, value.clone())));
        }
        if request.method() == Method::POST {
            let Ok(Ok(form)) = timeout(BODY_TIMEOUT, to_bytes(form, MAX_FORM)).await else {
                return Err(Refused::TokenForm.into());
            };
            *request.body_mut() = Some(form.into());
        }
        let upstream = client
            .relay_to_token_service(request)
            .await
            .map_err(|error| UpstreamError::of(&registry, error))?;

        let mut answer = Response::new(Body::empty());
        // A form is not sent on to another host. After 405, clients ask again with GET.
        let is_moved = upstream.status().is_redirection();
        *answer.status_mut() = if is_moved {
            http::StatusCode::METHOD_NOT_ALLOWED
        } else {
            upstream.status()
        };
        copy_headers(
            upstream.headers(),
            [CACHE_CONTROL, CONTENT_TYPE, RETRY_AFTER],
            &mut answer,
        );
        let Ok((body, true)) = timeout(BODY_TIMEOUT, client.http().body(upstream).beginning(MAX_ANSWER)).await else {
            let reason = "the answer of its token service is incomplete, or larger than 1 MiB".to_owned();
            return Err(UpstreamError::Invalid { by: registry, reason }.into());
        };
        *answer.body_mut() = body.into();
        Ok(answer)
    }
}
