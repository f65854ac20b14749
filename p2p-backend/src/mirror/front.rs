//! Takes the requests of `listen` and `pod_listen`: checks the password, applies the proxy rules, and chooses the front
//! end.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Extension, Request};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use http::header::{PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderName, HeaderValue, Method, StatusCode, Uri};
use nydus_backend_core::counters::Metrics;
use nydus_backend_core::origin::Listener;
use nydus_backend_core::proxy::logins::Logins;
use nydus_backend_core::proxy::own_realm::{self, Guarded, OwnRealm};
use nydus_backend_core::proxy::prefixed::Prefixed;
use nydus_backend_core::proxy::request::Refused;
use nydus_backend_core::proxy::{Proxy, pods};
use nydus_backend_core::serve::count_response;
use nydus_backend_core::settings::proxy::{ProxyConfig, Rule};
use nydus_backend_core::settings::{PrepareError, password_in, read_secret};
use nydus_control::listener::{Connection, is_proxied};
use nydus_registry::route::Hint;
use url::Url;

use super::own_pods::OwnPods;
use crate::handoffs::Handoffs;
use crate::models::registry::ModelRegistry;
use crate::sources::catalog::Catalog;
use crate::sources::source::client::FOLLOWED;
use crate::sources::source::path;
use crate::sources::{Failure, Proxied, Sources};

/// Sends a download through the cluster without a rule.
const USE_P2P: &str = "x-dragonfly-use-p2p";

#[derive(Debug)]
pub(super) struct Front {
    pub(super) proxy: Arc<Proxy>,
    pub(super) sources: Sources,
    pub(super) handoffs: Arc<Handoffs>,
    pub(super) catalog: Arc<Catalog>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) models: Arc<ModelRegistry>,
    pub(super) logins: Arc<Logins>,
    pub(super) rules: Vec<Rule>,
    pub(super) password: Option<Password>,
    pub(super) relays_challenges: bool,
    pub(super) has_pod_registries: bool,
    pub(super) own_pods: OwnPods,
}

/// The hash of `USER:PASSWORD`, which compares in constant time.
#[derive(derive_more::Debug)]
#[debug("Password")]
pub(super) struct Password(blake3::Hash);

impl Password {
    /// Blocks.
    pub(super) fn read(config: &ProxyConfig) -> Result<Option<Self>, PrepareError> {
        let Some((user, path)) = config.username.as_ref().zip(config.password_file.as_ref()) else {
            return Ok(None);
        };
        let hash = |line: &str| Ok(blake3::hash(format!("{user}:{}", password_in(line)?).as_bytes()));
        Ok(Some(Self(read_secret("[proxy]", path, hash)?)))
    }

    fn accepts(&self, header: &HeaderValue) -> bool {
        let basic = header
            .as_bytes()
            .split_at_checked(6)
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"basic "));
        let account =
            basic.and_then(|(_, rest)| base64::engine::general_purpose::STANDARD.decode(rest.trim_ascii()).ok());
        account.is_some_and(|account| blake3::hash(&account) == self.0)
    }
}

impl Front {
    pub(super) fn routes(self: &Arc<Self>, listener: Listener) -> Router {
        let own = self.clone();
        Router::new().fallback(move |Extension(connection), request| own.answer(request, listener, connection))
    }

    /// Refuses a request, or hands it to the component that serves it.
    async fn answer(self: Arc<Self>, mut request: Request, listener: Listener, connection: Connection) -> Response {
        let is_local = connection.is_local;
        // With a proxy password, `check_access` demands that from each remote caller instead.
        if listener == Listener::Pods
            && !is_local
            && self.password.is_none()
            && let Some(refusal) = Box::pin(self.refuse_stranger(connection.caller().to_canonical())).await
        {
            return refusal;
        }

        let is_tunnel = request.method() == Method::CONNECT;
        let is_proxied = is_proxied(&request);
        if let Some(refusal) = self.check_access(&mut request, listener, is_local, is_proxied) {
            return refusal;
        }

        if !is_proxied && !is_tunnel && Handoffs::serves(request.uri()) {
            return Box::pin(self.handoffs.answer(request)).await;
        }

        // containerd logs in through the mirror where its destination policy blocks the token service.
        if listener == Listener::Node
            && is_local
            && !is_proxied
            && let Some(realm) = self.proxy.realms.behind(request.method(), request.uri())
        {
            return Box::pin(self.proxy.relay_token(realm, request)).await;
        }

        // Some requests of containerd are meant for the next host in its `hosts.toml`.
        if listener == Listener::Node
            && !is_proxied
            && let Some(answer) = self.proxy.turn_away(&mut request)
        {
            return answer;
        }

        // A token of the mirror's own token service only wraps the caller's login, which is unwrapped here.
        let has_login = own_realm::take_login(request.headers_mut());
        if is_proxied && !is_tunnel {
            // A client with `http_proxy` also sends its token requests here, if the registry's own host issues them.
            if listener == Listener::Node {
                let finding = Box::pin(self.proxy.realms.find(request.method(), request.uri()));
                if let Some(realm) = finding.await {
                    return Box::pin(self.proxy.relay_token(realm, request)).await;
                }
            }
            match self.apply_rules(&request, listener) {
                Ok(Destination::File(proxied)) => return self.sources.answer(request, listener, Some(proxied)).await,
                Ok(Destination::Uri(uri)) => *request.uri_mut() = uri,
                Err(why) => return self.refuse(StatusCode::FORBIDDEN, &why),
            }
        }

        let is_for_registry = !is_proxied && !is_tunnel && request.uri().path().starts_with("/v2");
        if listener == Listener::Pods && is_for_registry && self.has_pod_registries {
            return Box::pin(self.answer_pod(request)).await;
        }
        if listener == Listener::Pods || Sources::serves(request.uri()) {
            return self.sources.answer(request, listener, None).await;
        }

        let path = request.uri().path();
        if !path.starts_with("/v2")
            && !is_tunnel
            && let Err(refused @ Refused::Path(_)) =
                self.proxy
                    .parser
                    .read(request.method(), request.uri(), request.headers())
        {
            return self.refuse(refused.status(), &format!("{refused}. {}", self.sources.routes()));
        }
        if self.models.serves(&request) {
            return Box::pin(self.models.clone().answer(request)).await;
        }

        // podman, CRI-O and skopeo name the registry in the path, and Docker names none.
        if let Some(prefixed) = Prefixed::of(&self.proxy.parser, &request) {
            return Box::pin(prefixed.answer(request, self.proxy.clone(), &self.logins)).await;
        }

        // With a hub, a client's login may be a hub token, which must not go to a registry's token service.
        let has_realm = self.catalog.hubs().next().is_some() && !is_proxied && !is_tunnel;
        self.answer_as_registry(request, has_login, has_realm).await
    }

    /// Returns the refusal for a caller of `pod_listen` that is no pod of this node.
    async fn refuse_stranger(&self, caller: IpAddr) -> Option<Response> {
        let why = match self.own_pods.admits(caller).await {
            Ok(true) => return None,
            Ok(false) => format!("{caller} is neither this node nor one of its pods"),
            Err(error) => format!("could not look up the route to {caller}: {error:#}"),
        };
        let fix = "ask the mirror of your own node, or add the address to `pod_networks`, which the chart takes in \
            `mirror.config`";
        Some(self.refuse(StatusCode::FORBIDDEN, &format!("{why}; {fix}")))
    }

    /// Answers a registry request of `pod_listen`.
    async fn answer_pod(&self, mut request: Request) -> Response {
        if let Err(closed) = pods::admit(&self.proxy, &mut request) {
            return self.refuse(closed.status(), &closed.to_string());
        }
        match Prefixed::of(&self.proxy.parser, &request) {
            Some(prefixed) => prefixed.answer(request, self.proxy.clone(), &self.logins).await,
            None => self.proxy.clone().answer(request).await,
        }
    }

    /// Takes the proxy password out of a request. Returns the refusal if the caller may not make that request.
    fn check_access(
        &self,
        request: &mut Request,
        listener: Listener,
        is_local: bool,
        is_proxied: bool,
    ) -> Option<Response> {
        let theirs = request.headers_mut().remove(PROXY_AUTHORIZATION);
        // containerd and nydusd on this machine need no password.
        if let Some(password) = self.password.as_ref().filter(|_| is_proxied || !is_local)
            && !theirs.is_some_and(|theirs| password.accepts(&theirs))
        {
            return Some(self.ask_for_password());
        }

        // A mirror marks the links and redirects that it follows, so that a source cannot pose as a caller on the node.
        if listener == Listener::Node && !is_proxied && request.headers().contains_key(FOLLOWED) {
            return Some(self.refuse(
                StatusCode::FORBIDDEN,
                "a source has linked or redirected to a mirror's `listen`; use its `pod_listen`",
            ));
        }

        // A hint is all that a caller can store without a token.
        if request.method() == Method::PUT && !is_local && Hint::in_path(request.uri().path()).is_some() {
            return Some(self.refuse(
                StatusCode::FORBIDDEN,
                "startup profiles and artifacts are taken only from this machine",
            ));
        }
        None
    }

    /// Answers a registry request. With `has_realm`, the mirror's own realm may answer it or add its challenge.
    async fn answer_as_registry(&self, request: Request, has_login: bool, has_realm: bool) -> Response {
        let guarded = Guarded {
            default_registry: self.proxy.parser.default_registry.is_some(),
            mirrored_pulls: !self.relays_challenges,
        };
        let realm = has_realm.then(|| OwnRealm::of(&request, has_login, guarded)).flatten();
        let mut answer = match realm.as_ref().and_then(|_| OwnRealm::answer(&request, has_login)) {
            Some(answer) => {
                count_response(&self.metrics, "ping", answer.status());
                answer
            }
            None if has_login => Box::pin(self.logins.answer(request, &self.proxy)).await,
            None => self.proxy.clone().answer(request).await,
        };
        if let Some(realm) = realm {
            realm.challenge(&mut answer);
        }
        answer
    }

    fn ask_for_password(&self) -> Response {
        let why = "send the account of this mirror's [proxy] section as Proxy-Authorization, as in \
            http_proxy=http://USER:PASSWORD@HOST:PORT";
        let mut answer = self.refuse(StatusCode::PROXY_AUTHENTICATION_REQUIRED, why);
        answer.headers_mut().insert(
            PROXY_AUTHENTICATE,
            HeaderValue::from_static("Basic realm=\"nydus-p2p\""),
        );
        answer
    }

    /// Rewrites the URL of an HTTP proxy request by the first matching rule, and finds the registry or file server that
    /// it names. Fails with the text of the refusal if none is configured.
    fn apply_rules(&self, request: &Request, listener: Listener) -> Result<Destination, String> {
        let asked = Url::parse(&request.uri().to_string()).map_err(|error| format!("the URL is malformed: {error}"))?;
        let rule = self.rules.iter().find(|rule| rule.matches(&asked));
        let url = rule.map_or_else(|| Some(asked.clone()), |rule| rule.rewrite(&asked));
        let url = url.ok_or("the `redirect` of the matching rule gives no URL; correct it")?;

        let is_for_registry = |uri: &Uri| self.proxy.parser.read(request.method(), uri, request.headers()).is_ok();
        if let Some(uri) = url
            .as_str()
            .parse()
            .ok()
            .filter(|uri| listener == Listener::Node && is_for_registry(uri))
        {
            return Ok(Destination::Uri(uri));
        }

        // Dragonfly's header sends a download through the cluster although no rule matches.
        let is_forced = request
            .headers()
            .get(USE_P2P)
            .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"true"));
        if let Some((source, locator)) = self.catalog.server_of(&url) {
            return Ok(Destination::File(Proxied {
                source,
                locator,
                query: url.query().filter(|query| !query.is_empty()).map(str::to_owned),
                filter: rule.and_then(|rule| rule.filtered_query_params.clone()),
                is_shared: rule.map_or(is_forced, |rule| !rule.direct),
            }));
        }

        // A client with a proxy may name the mirror's own routes, and those of registries have their own refusals.
        if Sources::serves(request.uri()) || request.uri().path().starts_with("/v2") {
            return Ok(Destination::Uri(request.uri().clone()));
        }
        if path::canonical(url.path()).is_none() {
            return Err(Failure::Path.to_string());
        }
        let origin = url.origin().ascii_serialization();
        Err(format!(
            "this mirror is no open proxy, and has no source for that URL: add a [[source]] with kind = \"files\" \
             and url = \"{origin}\", or name the host in no_proxy. A source with https needs a rule with use_tls"
        ))
    }

    fn refuse(&self, status: StatusCode, why: &str) -> Response {
        count_response(&self.metrics, "refused", status);
        let headers = [
            ("x-dragonfly-error-type", "proxy"),
            (X_CONTENT_TYPE_OPTIONS.as_str(), "nosniff"),
        ];
        let mut answer = (status, headers, format!("nydus-p2p: {why}\n")).into_response();
        // A hub's clients print it, also for HEAD.
        answer.headers_mut().extend(
            why.parse()
                .ok()
                .map(|why| (HeaderName::from_static("x-error-message"), why)),
        );
        answer
    }
}

enum Destination {
    File(Proxied),
    /// For the front ends that read a request's own target.
    Uri(Uri),
}
