//! Passes requests for tokens to a registry's token service, for callers that cannot go there themselves.
//!
//! - A client with `http_proxy` cannot exempt one path of a host, and Harbor issues tokens on its own host.
//! - containerd's destination policy does not let the mirror send it to a private address. Its challenge therefore names
//!   a path of the mirror, which stands for the token service.
//!
//! Only a URL that the registry's challenge has named is asked, with the caller's own credential. Nothing is cached.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::response::Response;
use http::header::{
    ACCEPT, AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE, Entry, RETRY_AFTER, USER_AGENT, WWW_AUTHENTICATE,
};
use http::request::Parts;
use http::{HeaderMap, Method, Uri};
use nydus_host::lru::Lru;
use nydus_host::sync::lock;
use nydus_registry::http::{Policy, authority};
use nydus_registry::registry::{Challenge, Client, challenges};
use nydus_scheduler::port::Upstream;
use tokio::time::timeout;
use url::{Position, Url};

use super::containerd::failed_request;
use super::copy_headers;
use super::failure::Failure;
use super::request::{Refused, RequestParser};
use crate::origin::error::UpstreamError;
use crate::serve::base_url;
use crate::services::Services;
use crate::settings::canonical;
use crate::upstream::{Call, Upstreams};

/// Begins the path that stands for a token service. No repository begins with `_`.
const ROUTE: &str = "/v2/_token/";
/// The number of realms that are remembered. A forgotten one is learned again from the next challenge.
const MAX_REALMS: usize = 1024;
const MAX_FORM: usize = 64 << 10;
/// Tokens are a few kilobytes; some with many groups are larger.
const MAX_ANSWER: usize = 1 << 20;
/// For the whole body of a request or an answer.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// The token services that registries have named.
#[derive(Debug)]
pub struct Realms {
    upstreams: Arc<Upstreams>,
    parser: Arc<RequestParser>,
    /// Those on a listed registry's own host, by the realm's URL without its query.
    registries: Mutex<Lru<String, String, MAX_REALMS>>,
    /// Those that containerd asks through the mirror, by the rest of their path.
    stand_ins: Mutex<Lru<String, Realm, MAX_REALMS>>,
}

/// Where a request for a token may go.
#[derive(Debug, Clone)]
pub struct Realm {
    registry: String,
    /// That of the host which has named it, with its certificates and proxy.
    client: Client,
    url: Url,
    /// That of the same host, if the caller is under one.
    policy: Option<Policy>,
}

impl Realm {
    /// Returns its registry if it stands in for containerd's token service.
    pub(super) fn containerds_registry(&self) -> Option<&str> {
        self.policy.map(|_| &*self.registry)
    }
}

impl Realms {
    pub fn new(services: &Services, parser: &Arc<RequestParser>) -> Self {
        Self {
            upstreams: services.upstreams.clone(),
            parser: parser.clone(),
            registries: Mutex::default(),
            stand_ins: Mutex::default(),
        }
    }

    /// Records the token services that a registry's challenge names on its own host. The HTTP proxy relays token
    /// requests only to these.
    pub fn note(&self, registry: &str, error: &UpstreamError) {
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
        let realms = realms_in(&headers).filter_map(|realm| Url::parse(&realm).ok());
        let is_own = |host: &str| canonical(host) == registry || host == client.host();
        // HTTPS goes through a tunnel.
        for realm in realms.filter(|realm| realm.scheme() == "http" && is_own(&authority(realm))) {
            lock(&self.registries).insert(realm[..Position::AfterPath].to_owned(), registry.to_owned());
        }
    }

    /// Returns the realm that a request to the proxy is for, if any.
    pub async fn find(&self, method: &Method, uri: &Uri) -> Option<Realm> {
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
        let registry = known()?;
        Some(Realm {
            client: self.upstreams.links().registry_client(&registry)?.0,
            registry,
            url,
            policy: None,
        })
    }

    /// Makes the challenge in `answer` end for containerd as it would at the registry, although containerd applies the
    /// mirror's destination policy to it. `refusal` is where it comes from.
    pub(super) async fn adapt_challenge(
        &self,
        request: &Parts,
        refusal: &UpstreamError,
        mut answer: Response,
    ) -> Response {
        let Some((named, realm)) = self.realm_of(request, &answer) else {
            return answer;
        };
        let http = realm.client.http();
        let policy = async { http.policy_of(&realm.client.url("v2/").await.ok()?).await };
        let (is_reachable, policy) = tokio::join!(http.is_admitted(Policy::OF_MIRROR, &realm.url), policy);
        let Some(policy) = policy else { return answer };
        if http.is_admitted(policy, &realm.url).await == Some(false) {
            return match self.upstreams.links().enforces_policy() {
                true => failed_request("the destination policy forbids the registry's token service"),
                false => answer,
            };
        }
        // Only the registry itself may say where a password goes, and no mirror in between.
        let is_own = matches!(refusal, UpstreamError::Refused { by, .. } if *by == realm.registry);
        let mirror = base_url(&request.uri, &request.headers);
        let Some(mirror) = mirror.filter(|_| is_own && is_reachable == Some(false)) else {
            return answer;
        };

        let name = blake3::hash(format!("{} {} {named}", realm.registry, realm.client.host()).as_bytes()).to_string();
        let stand_in = format!("{mirror}{ROUTE}{name}");
        if let Entry::Occupied(mut challenges) = answer.headers_mut().entry(WWW_AUTHENTICATE) {
            for challenge in challenges.iter_mut() {
                let moved = challenge
                    .to_str()
                    .map(|text| with_realm(text, &named, &stand_in).parse());
                if let Ok(Ok(moved)) = moved {
                    *challenge = moved;
                }
            }
        }
        let policy = Some(policy);
        lock(&self.stand_ins).insert(name, Realm { policy, ..realm });
        answer
    }

    /// Returns the token service to which `answer` sends containerd, also as it is spelled there.
    fn realm_of(&self, request: &Parts, answer: &Response) -> Option<(String, Realm)> {
        let named = realms_in(answer.headers()).next()?;
        let parsed = self.parser.read(&request.method, &request.uri, &request.headers).ok()?;
        let registry = parsed.registry.clone()?;
        let chosen = self.upstreams.callers_host(&registry, parsed.target.repo()?);
        let realm = Realm {
            client: chosen.or_else(|| Some(self.upstreams.links().registry_client(&registry)?.0))?,
            registry,
            url: named.parse().ok()?,
            policy: None,
        };
        Some((named, realm))
    }

    /// Returns the token service for which a path of the mirror stands, with the request's query.
    pub fn behind(&self, method: &Method, uri: &Uri) -> Option<Realm> {
        let name = uri.path().strip_prefix(ROUTE)?;
        let mut realm = lock(&self.stand_ins).get(name).cloned()?;
        if let Some(query) = uri.query() {
            let pairs = url::form_urlencoded::parse(query.as_bytes());
            realm.url.query_pairs_mut().extend_pairs(pairs);
        }
        matches!(*method, Method::GET | Method::POST).then_some(realm)
    }

    /// Passes a client's token request to the registry's token service, with the client's own credential and no
    /// caching.
    pub async fn relay(&self, realm: Realm, request: Request) -> Result<Response, Failure> {
        let Realm {
            registry,
            client,
            url,
            policy,
        } = realm;
        let (theirs, form) = request.into_parts();
        let mut request = reqwest::Request::new(theirs.method, url);
        for name in [ACCEPT, AUTHORIZATION, CONTENT_TYPE, USER_AGENT] {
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
            .relay_to_token_service(request, policy)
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

fn realms_in(headers: &HeaderMap) -> impl Iterator<Item = String> + use<> {
    challenges(headers).into_iter().filter_map(|challenge| match challenge {
        Challenge::Bearer { realm, .. } => Some(realm),
        Challenge::Basic => None,
    })
}

/// Replaces the parameter `realm`, and not a `service` that begins with the same URL.
fn with_realm(challenge: &str, old: &str, new: &str) -> String {
    let (before, rest) = challenge.split_at(challenge.to_ascii_lowercase().find("realm").unwrap_or(0));
    format!("{before}{}", rest.replacen(old, new, 1))
}
