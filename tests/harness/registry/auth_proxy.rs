//! A proxy that makes a plain registry private: TLS, a separate token service and a separate blob store.
//!
//! It has three TLS listeners, each behind a [`ThrottlingProxy`]: the registry at `127.0.0.1`, and the token service
//! and the blob store at `localhost`. The registry requires a bearer token for the repository and action, and redirects
//! blob reads to expiring URLs of the store. The store counts `Authorization` headers, which no client may send there.
//! Registry and store each have a [`FaultInjector`] for blob responses.

use std::collections::HashMap;
use std::io;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Result;
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, LOCATION, RANGE, TRANSFER_ENCODING, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use nydus_host::sync::lock;
use nydus_registry::credentials::Credential;
use nydus_test_support::authority::Authority;
use serde_json::json;
use tokio_rustls::rustls::crypto;

use crate::registry::auth_quirk::{AuthQuirk, H2Fault};
use crate::registry::fault_injector::{FaultInjector, ResponseFault, is_mirror};
use crate::registry::h2_server;
use crate::registry::response_quirk::ResponseQuirk;
use crate::registry::throttling_proxy::{Disconnect, LinkSpeed, ThrottlingProxy, Traffic};
use crate::registry::tls::TlsListener;

/// The only user of the token service.
pub const USER: &str = "puller";
/// The user's password.
pub const PASSWORD: &str = "s3cret:with colon";

/// Request counters of the three listeners.
#[derive(Debug, Default)]
pub struct Counters {
    /// Tokens issued.
    pub tokens: AtomicU64,
    /// Token requests with a wrong or missing password.
    pub bad_logins: AtomicU64,
    /// Registry requests without a sufficient token.
    pub refused: AtomicU64,
    /// Blob requests at the store.
    pub blobs: AtomicU64,
    /// Store requests with an expired URL.
    pub expired: AtomicU64,
    /// Store requests with an `Authorization` header.
    pub leaked: AtomicU64,
    /// Responses that a quirk has changed.
    pub quirks: AtomicU64,
    /// The part of `quirks` that went to mirrors.
    pub mirror_quirks: AtomicU64,
    /// Requests for which the backing registry was unreachable.
    pub unreachable: AtomicU64,
}

struct Shared {
    upstream: String,
    http: reqwest::Client,
    realm: String,
    store: String,
    h2_store: OnceLock<String>,
    quirk: Mutex<AuthQuirk>,
    /// Requests that the HTTP/2 store will still fail.
    h2_faults_left: AtomicU64,
    /// URLs issued up to this time, in milliseconds, get this status.
    revoked_urls: Mutex<(u128, StatusCode)>,
    /// Lifetime of tokens in milliseconds.
    lifetime: AtomicU64,
    /// Lifetime of store URLs in milliseconds.
    url_lifetime: AtomicU64,
    begin: Instant,
    tokens: Mutex<HashMap<String, Token>>,
    password: Mutex<String>,
    counters: Arc<Counters>,
    registry_faults: FaultInjector,
    store_faults: FaultInjector,
}

struct Token {
    end: Instant,
    /// `repository:NAME:VERBS`.
    scopes: Vec<String>,
}

/// The proxy. It stops with its runtime.
#[derive(Debug)]
pub struct AuthProxy {
    /// `host:port` of the registry, as used in image names.
    pub host: String,
    /// The request counters.
    pub counters: Arc<Counters>,
    links: [ThrottlingProxy; 3],
    shared: Arc<Shared>,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared")
            .field("upstream", &self.upstream)
            .finish_non_exhaustive()
    }
}

impl AuthProxy {
    /// Starts a proxy for the registry at `upstream` (`host:port`, plain HTTP).
    pub async fn start(upstream: &str, authority: &Authority) -> Result<Self> {
        Self::start_at(Ipv4Addr::LOCALHOST, upstream, authority, LinkSpeed::default()).await
    }

    /// Like [`Self::start`], with all three listeners at `address`, each behind a separate link.
    pub async fn start_at(address: Ipv4Addr, upstream: &str, authority: &Authority, speed: LinkSpeed) -> Result<Self> {
        // Another test in this process may have installed it.
        drop(crypto::ring::default_provider().install_default());
        let acceptor = authority.acceptor(&[])?;
        let registry = TlsListener::listen(&acceptor).await?;
        let tokens = TlsListener::listen(&acceptor).await?;
        let store = TlsListener::listen(&acceptor).await?;
        let link =
            |tls: &TlsListener| ThrottlingProxy::open_at(&format!("{address}:0"), &tls.address.to_string(), speed);
        let links = [link(&registry)?, link(&tokens)?, link(&store)?];
        let by_name = |link: &ThrottlingProxy| link.host.replace("127.0.0.1", "localhost");
        let counters = Arc::new(Counters::default());
        let shared = Arc::new(Shared {
            upstream: upstream.to_owned(),
            http: reqwest::Client::builder()
                .no_proxy()
                .redirect(reqwest::redirect::Policy::none())
                .build()?,
            realm: format!("https://{}/token", by_name(&links[1])),
            store: format!("https://{}", by_name(&links[2])),
            h2_store: OnceLock::new(),
            quirk: Mutex::default(),
            h2_faults_left: AtomicU64::new(0),
            revoked_urls: Mutex::new((0, StatusCode::FORBIDDEN)),
            lifetime: AtomicU64::new(300_000),
            url_lifetime: AtomicU64::new(300_000),
            begin: Instant::now(),
            tokens: Mutex::default(),
            password: Mutex::new(PASSWORD.to_owned()),
            counters: Arc::clone(&counters),
            registry_faults: FaultInjector::default(),
            store_faults: FaultInjector::default(),
        });
        let routers = [
            (registry, Router::new().fallback(serve_registry)),
            (tokens, Router::new().fallback(serve_token)),
            (store, Router::new().fallback(serve_store)),
        ];
        for (tls, router) in routers {
            let router = router.with_state(Arc::clone(&shared));
            tokio::spawn(async move { axum::serve(tls, router).await });
        }
        let address = h2_server::listen(authority.acceptor(&[b"h2"])?, Arc::clone(&shared)).await?;
        shared
            .h2_store
            .get_or_init(|| format!("https://localhost:{}", address.port()));
        Ok(Self {
            host: links[0].host.clone(),
            counters,
            links,
            shared,
        })
    }

    /// Sets the lifetime of new tokens and store URLs.
    pub fn set_lifetime(&self, lifetime: Duration) {
        self.set_lifetimes(lifetime, lifetime);
    }

    /// Sets the two lifetimes separately.
    pub fn set_lifetimes(&self, tokens: Duration, urls: Duration) {
        let millis = |lifetime: Duration| u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX);
        self.shared.lifetime.store(millis(tokens), Ordering::Relaxed);
        self.shared.url_lifetime.store(millis(urls), Ordering::Relaxed);
    }

    /// Returns the fault injector of the registry's blob endpoint.
    pub fn registry_faults(&self) -> &FaultInjector {
        &self.shared.registry_faults
    }

    /// Returns the fault injector of the store.
    pub fn store_faults(&self) -> &FaultInjector {
        &self.shared.store_faults
    }

    /// Replaces the current quirk.
    pub fn set_quirk(&self, quirk: AuthQuirk) {
        let bad = matches!(quirk, AuthQuirk::Http2(h2_fault) if h2_fault != H2Fault::None);
        // Enough for each of two nodes to hit the fault, and few enough that neither reaches its deadline.
        self.shared
            .h2_faults_left
            .store(if bad { 4 } else { 0 }, Ordering::Relaxed);
        *lock(&self.shared.quirk) = quirk;
    }

    /// Makes the store respond with `status` to all URLs issued so far.
    pub fn revoke_urls(&self, status: StatusCode) {
        *lock(&self.shared.revoked_urls) = (self.shared.begin.elapsed().as_millis(), status);
    }

    /// Breaks all open connections to the registry, the token service and the store.
    pub fn break_connections(&self, disconnect: Disconnect) -> io::Result<()> {
        self.links.iter().try_for_each(|link| link.cut(disconnect))
    }

    /// Revokes all tokens.
    pub fn revoke(&self) {
        lock(&self.shared.tokens).clear();
    }

    /// Changes the password and revokes all tokens.
    pub fn set_password(&self, password: &str) {
        *lock(&self.shared.password) = password.to_owned();
        self.revoke();
    }

    /// Makes all three listeners unreachable until [`AuthProxy::unblock`].
    pub fn block(&self) {
        self.links.iter().for_each(ThrottlingProxy::block);
    }

    /// Makes them reachable again.
    pub fn unblock(&self) {
        self.links.iter().for_each(ThrottlingProxy::unblock);
    }

    /// Returns the traffic of all three listeners, including handshakes and headers.
    pub fn traffic(&self) -> Traffic {
        self.links
            .iter()
            .map(ThrottlingProxy::traffic)
            .fold(Traffic::default(), |all, link| Traffic {
                requests: all.requests + link.requests,
                bytes: all.bytes + link.bytes,
            })
    }

    /// Returns how many connections were refused while blocked.
    pub fn refused_connections(&self) -> u64 {
        self.links.iter().map(ThrottlingProxy::refused_connections).sum()
    }

    /// Issues a pull token for `repository`.
    pub fn token(&self, repository: &str) -> String {
        self.shared.new_token(
            vec![format!("repository:{repository}:pull")],
            lifetime(&self.shared.lifetime, &HeaderMap::new()),
        )
    }

    /// Returns a Docker configuration with valid credentials.
    pub fn docker_config(&self) -> String {
        let header = self.shared.credential().basic_header().unwrap_or_default();
        let auth = header.trim_start_matches("Basic ");
        json!({"auths": {&self.host: {"auth": auth}}}).to_string()
    }
}

/// Returns the lifetime of a token or URL. containerd always gets a long one, because it fails a pull whose token
/// expires.
fn lifetime(millis: &AtomicU64, headers: &HeaderMap) -> Duration {
    let is_containerd = headers
        .get("user-agent")
        .is_some_and(|agent| agent.as_bytes().starts_with(b"containerd"));
    Duration::from_millis(if is_containerd {
        300_000
    } else {
        millis.load(Ordering::Relaxed)
    })
}

impl Shared {
    fn credential(&self) -> Credential {
        Credential::Basic {
            user: USER.into(),
            password: lock(&self.password).clone(),
        }
    }

    fn new_token(&self, scopes: Vec<String>, lifetime: Duration) -> String {
        let number = self.counters.tokens.fetch_add(1, Ordering::Relaxed);
        let text = format!("token-{number}");
        lock(&self.tokens).insert(
            text.clone(),
            Token {
                end: Instant::now() + lifetime,
                scopes,
            },
        );
        text
    }

    /// Whether the request's token allows `verb` on `repository`; an empty repository needs only a token.
    fn allows(&self, request: &Request, repository: &str, verb: &str) -> bool {
        let header = request
            .headers()
            .get(AUTHORIZATION)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default();
        let quirk = self.quirk();
        if quirk == AuthQuirk::Basic {
            return self.credential().basic_header().as_deref() == Some(header);
        }
        let tokens = lock(&self.tokens);
        let Some(token) = header.strip_prefix("Bearer ").and_then(|text| tokens.get(text)) else {
            return false;
        };
        let grants = |repository: &str, verb: &str| {
            let mut scopes = token
                .scopes
                .iter()
                .filter_map(|scope| scope.strip_prefix("repository:")?.rsplit_once(':'));
            scopes.any(|(name, verbs)| name == repository && verbs.split(',').any(|given| given == verb))
        };
        let granted = grants(repository, verb) && (quirk != AuthQuirk::SeveralScopes || grants(SIBLING, "pull"));
        Instant::now() < token.end && (granted || repository.is_empty())
    }

    fn quirk(&self) -> AuthQuirk {
        *lock(&self.quirk)
    }

    fn count_quirk(&self, headers: &HeaderMap) {
        self.counters.quirks.fetch_add(1, Ordering::Relaxed);
        self.counters
            .mirror_quirks
            .fetch_add(u64::from(is_mirror(headers)), Ordering::Relaxed);
    }

    /// Redirects a blob request to the store.
    fn redirect(&self, request: &Request) -> Response {
        let path = request.uri().path();
        let now = self.begin.elapsed().as_millis();
        let until = now + lifetime(&self.url_lifetime, request.headers()).as_millis();
        let quirk = self.quirk();
        let mut status = StatusCode::TEMPORARY_REDIRECT;
        let mut location = format!("{}{path}?since={now}&until={until}", self.store);
        match (quirk, path.strip_prefix(RELATIVE_PREFIX)) {
            (_, Some(path)) => location = format!("{}{path}?since={now}&until={until}", self.store),
            (AuthQuirk::Relative, _) => location = format!("{RELATIVE_PREFIX}{path}"),
            (AuthQuirk::Redirects(other), _) => status = other,
            (AuthQuirk::Hops(number), _) => location.push_str(&format!("&hops={number}")),
            (AuthQuirk::Http2(_), _) => {
                location = location.replace(&self.store, self.h2_store.get().map_or("", String::as_str));
            }
            _ => {}
        }
        if matches!(quirk, AuthQuirk::Relative | AuthQuirk::Redirects(_)) {
            self.count_quirk(request.headers());
        }
        (status, [(LOCATION, location)]).into_response()
    }

    /// Forwards the request to the backing registry.
    async fn forward(&self, request: Request) -> Response {
        let (head, body) = request.into_parts();
        let url = format!(
            "http://{}{}",
            self.upstream,
            head.uri.path_and_query().map_or("", |path| path.as_str())
        );
        let mut headers = head.headers;
        headers.remove(AUTHORIZATION);
        headers.insert("x-forwarded-proto", HeaderValue::from_static("https"));
        let sent = self.http.request(head.method, url).headers(headers);
        let reply = match sent
            .body(reqwest::Body::wrap_stream(body.into_data_stream()))
            .send()
            .await
        {
            Ok(reply) => reply,
            Err(_) => {
                self.counters.unreachable.fetch_add(1, Ordering::Relaxed);
                return StatusCode::BAD_GATEWAY.into_response();
            }
        };
        let mut response = Response::new(Body::empty());
        *response.status_mut() = reply.status();
        *response.headers_mut() = reply.headers().clone();
        response.headers_mut().remove(TRANSFER_ENCODING);
        *response.body_mut() = Body::from_stream(reply.bytes_stream());
        response
    }
}

impl h2_server::Handler for Shared {
    fn h2_fault(&self) -> H2Fault {
        match self.quirk() {
            AuthQuirk::Http2(h2_fault) if try_decrement(&self.h2_faults_left) => {
                self.counters.quirks.fetch_add(1, Ordering::Relaxed);
                h2_fault
            }
            _ => H2Fault::None,
        }
    }

    async fn respond(self: Arc<Self>, request: Request) -> Response {
        if self.quirk() == AuthQuirk::Http2(H2Fault::None) {
            self.count_quirk(request.headers());
        }
        serve_store(State(self), request).await
    }
}

/// Decrements the counter; returns false if it was zero.
fn try_decrement(left: &AtomicU64) -> bool {
    left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1))
        .is_ok()
}

/// The second repository that tokens must cover under [`AuthQuirk::SeveralScopes`].
const SIBLING: &str = "team/base";
/// The path prefix of relative redirects.
const RELATIVE_PREFIX: &str = "/elsewhere";

async fn serve_registry(State(shared): State<Arc<Shared>>, request: Request) -> Response {
    let path = request.uri().path().to_owned();
    let reads = matches!(*request.method(), Method::GET | Method::HEAD);
    let verb = if reads { "pull" } else { "push" };
    let inner = path
        .strip_prefix(RELATIVE_PREFIX)
        .unwrap_or(&path)
        .strip_prefix("/v2/")
        .unwrap_or_default();
    let repository = ["/blobs/", "/manifests/", "/tags/"]
        .iter()
        .find_map(|part| Some(inner.split_once(part)?.0));
    let repository = repository.unwrap_or_default();
    if !shared.allows(&request, repository, verb) {
        shared.counters.refused.fetch_add(1, Ordering::Relaxed);
        let mut challenge = format!("Bearer realm=\"{}\",service=\"shoal tests\"", shared.realm);
        if !repository.is_empty() {
            let verbs = if reads { "pull" } else { "pull,push" };
            let also = if shared.quirk() == AuthQuirk::SeveralScopes {
                format!(" repository:{SIBLING}:pull")
            } else {
                String::new()
            };
            challenge.push_str(&format!(",scope=\"repository:{repository}:{verbs}{also}\""));
        }
        let body = json!({"errors": [{"code": "UNAUTHORIZED", "message": "authentication required"}]}).to_string();
        let mut response = (StatusCode::UNAUTHORIZED, body).into_response();
        let challenges = match shared.quirk() {
            AuthQuirk::NoChallenge => vec![],
            AuthQuirk::SeveralChallenges => vec!["Negotiate".to_owned(), challenge],
            AuthQuirk::Basic => vec!["Basic realm=\"shoal tests\"".to_owned()],
            AuthQuirk::Unquoted => vec![
                challenge
                    .replace("service=\"shoal tests\"", "service=shoal")
                    .replace('"', ""),
            ],
            _ => vec![challenge],
        };
        if shared.quirk().affects_challenges() {
            shared.count_quirk(request.headers());
        }
        for challenge in challenges.iter().filter_map(|text| HeaderValue::try_from(text).ok()) {
            response.headers_mut().append(WWW_AUTHENTICATE, challenge);
        }
        return response;
    }
    if !reads || !inner.contains("/blobs/sha256:") {
        return shared.forward(request).await;
    }
    let method = request.method().clone();
    let headers = request.headers().clone();
    // A redirect has no blob length anyway, so this quirk needs the real response.
    if method == Method::HEAD && shared.registry_faults.current() == ResponseFault::Quirk(ResponseQuirk::NoLength) {
        return shared
            .registry_faults
            .apply(&method, &headers, shared.forward(request))
            .await;
    }
    let response = shared.redirect(&request);
    shared
        .registry_faults
        .apply(&method, &headers, async { response })
        .await
}

async fn serve_store(State(shared): State<Arc<Shared>>, mut request: Request) -> Response {
    if request.headers().contains_key(AUTHORIZATION) {
        shared.counters.leaked.fetch_add(1, Ordering::Relaxed);
        return StatusCode::BAD_REQUEST.into_response();
    }
    let query = request.uri().query().unwrap_or_default().to_owned();
    let field = |name: &str| {
        query
            .split('&')
            .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
    };
    let time = |name: &str| field(name).and_then(|text| text.parse::<u128>().ok());
    let since = time("since").unwrap_or(0);
    let until = time("until").unwrap_or(0);
    let (revoked_urls, status) = *lock(&shared.revoked_urls);
    if until < shared.begin.elapsed().as_millis() || since <= revoked_urls {
        shared.counters.expired.fetch_add(1, Ordering::Relaxed);
        shared.count_quirk(request.headers());
        return (if since <= revoked_urls {
            status
        } else {
            StatusCode::FORBIDDEN
        })
        .into_response();
    }
    if let Some(hops) = field("hops").and_then(|text| text.parse::<u32>().ok()?.checked_sub(1)) {
        shared.count_quirk(request.headers());
        let location = format!("{}?since={since}&until={until}&hops={hops}", request.uri().path());
        return (StatusCode::FOUND, [(LOCATION, location)]).into_response();
    }
    shared.counters.blobs.fetch_add(1, Ordering::Relaxed);
    let method = request.method().clone();
    let headers = request.headers().clone();
    if shared.store_faults.current() == ResponseFault::Quirk(ResponseQuirk::Whole) {
        request.headers_mut().remove(RANGE);
    }
    shared
        .store_faults
        .apply(&method, &headers, shared.forward(request))
        .await
}

/// Issues a token for a GET with a query or a POST with a form, if the password is right.
async fn serve_token(State(shared): State<Arc<Shared>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let quirk = shared.quirk();
    if quirk.affects_tokens() {
        shared.count_quirk(&head.headers);
    }
    match quirk {
        AuthQuirk::NoPosts if head.method == Method::POST => return StatusCode::METHOD_NOT_ALLOWED.into_response(),
        AuthQuirk::TokensLimited => return ResponseFault::retry_after_date(),
        _ => {}
    }
    let Ok(body) = axum::body::to_bytes(body, 64 << 10).await else {
        return StatusCode::BAD_REQUEST.into_response();
    };
    let form = String::from_utf8_lossy(&body);
    let form = head.uri.query().unwrap_or(&form);
    let Ok(url) = reqwest::Url::parse(&format!("http://form.invalid/?{form}")) else {
        return StatusCode::BAD_REQUEST.into_response();
    };
    let pairs: Vec<(String, String)> = url.query_pairs().into_owned().collect();
    let field = |name: &str| {
        pairs
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.as_str())
    };
    let by_form = field("username") == Some(USER) && field("password") == Some(lock(&shared.password).as_str());
    let authorization = head
        .headers
        .get(AUTHORIZATION)
        .and_then(|value| value.to_str().ok())
        .map(str::to_owned);
    if !by_form && authorization != shared.credential().basic_header() {
        shared.counters.bad_logins.fetch_add(1, Ordering::Relaxed);
        return StatusCode::UNAUTHORIZED.into_response();
    }
    let scopes = pairs.iter().filter(|(key, _)| key == "scope");
    let scopes = scopes
        .flat_map(|(_, value)| value.split(' ').map(str::to_owned))
        .collect();
    let lifetime = lifetime(&shared.lifetime, &head.headers);
    let token = shared.new_token(scopes, lifetime);
    let mut given = json!({"token": token, "access_token": token});
    if quirk != AuthQuirk::NoExpiry {
        given["expires_in"] = json!(lifetime.as_secs().max(1));
    }
    if quirk == AuthQuirk::IssuedLongAgo {
        given["issued_at"] = json!("2001-09-09T01:46:40Z");
    }
    axum::Json(given).into_response()
}
