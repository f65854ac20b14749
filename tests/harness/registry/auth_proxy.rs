//! A proxy that makes a plain registry private: TLS, a separate token service and a separate blob store.
//!
//! It has three TLS listeners, each behind a [`Gate`]: the registry at `127.0.0.1`, and the token service and the blob store at
//! `localhost`. The registry requires a bearer token for the repository and action, and redirects blob reads to expiring URLs of the store.
//! The store counts `Authorization` headers, which no client may send there. Registry and store each have a [`Sky`] for blob responses.

use std::collections::HashMap;
use std::io;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, LOCATION, RANGE, TRANSFER_ENCODING, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use nydus_backend::credentials::Credential;
use serde_json::json;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::{ServerConfig, crypto};

use crate::registry::auth_quirk::{Manner, Temper};
use crate::registry::authority::Authority;
use crate::registry::fault_injector::{Sky, Weather, is_mirror};
use crate::registry::h2_server;
use crate::registry::response_quirk::Oddity;
use crate::registry::throttling_proxy::{Gate, Loss, Pace, Passed};
use crate::registry::tls::Tls;

/// The only user of the token service.
pub const USER: &str = "puller";
/// The user's password.
pub const PASSWORD: &str = "s3cret:with colon";

/// Request counters of the three listeners.
#[derive(Debug, Default)]
pub struct Seen {
    /// Tokens issued.
    pub tokens: AtomicU64,
    /// Token requests with a wrong or missing password.
    pub strangers: AtomicU64,
    /// Registry requests without a sufficient token.
    pub refused: AtomicU64,
    /// Blob requests at the store.
    pub blobs: AtomicU64,
    /// Store requests with an expired URL.
    pub expired: AtomicU64,
    /// Store requests with an `Authorization` header.
    pub leaked: AtomicU64,
    /// Responses that a quirk has changed.
    pub odd: AtomicU64,
    /// The part of `odd` that went to mirrors.
    pub odd_for_mirrors: AtomicU64,
    /// Requests for which the backing registry was unreachable.
    pub unreachable: AtomicU64,
}

struct Shared {
    upstream: String,
    http: reqwest::Client,
    realm: String,
    store: String,
    multiplexed: OnceLock<String>,
    manner: Mutex<Manner>,
    /// Requests that the HTTP/2 store will still fail.
    spell: AtomicU64,
    /// URLs issued up to this time, in milliseconds, get this status.
    void: Mutex<(u128, StatusCode)>,
    /// Lifetime of tokens in milliseconds.
    life: AtomicU64,
    /// Lifetime of store URLs in milliseconds.
    address_life: AtomicU64,
    begin: Instant,
    tokens: Mutex<HashMap<String, Token>>,
    password: Mutex<String>,
    seen: Arc<Seen>,
    registry_sky: Sky,
    store_sky: Sky,
}

struct Token {
    end: Instant,
    /// `repository:NAME:VERBS`.
    scopes: Vec<String>,
}

/// The proxy. It stops with its runtime.
#[derive(Debug)]
pub struct Front {
    /// `host:port` of the registry, as used in image names.
    pub host: String,
    /// The request counters.
    pub seen: Arc<Seen>,
    gates: [Gate; 3],
    shared: Arc<Shared>,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("upstream", &self.upstream).finish_non_exhaustive()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Front {
    /// Starts a proxy for the registry at `upstream` (`host:port`, plain HTTP).
    pub async fn start(upstream: &str, authority: &Authority) -> Result<Self> {
        Self::start_at(Ipv4Addr::LOCALHOST, upstream, authority, Pace::default()).await
    }

    /// Like [`Self::start`], with all three listeners at `address`, each behind a separate link.
    pub async fn start_at(address: Ipv4Addr, upstream: &str, authority: &Authority, pace: Pace) -> Result<Self> {
        // Another test in this process may have installed it.
        drop(crypto::ring::default_provider().install_default());
        let acceptor = TlsAcceptor::from(authority.server()?);
        let (registry, tokens, store) =
            (Tls::listen(&acceptor).await?, Tls::listen(&acceptor).await?, Tls::listen(&acceptor).await?);
        let gate = |tls: &Tls| Gate::open_at(&format!("{address}:0"), &tls.address.to_string(), pace);
        let gates = [gate(&registry)?, gate(&tokens)?, gate(&store)?];
        let elsewhere = |gate: &Gate| gate.host.replace("127.0.0.1", "localhost");
        let seen = Arc::new(Seen::default());
        let shared = Arc::new(Shared {
            upstream: upstream.to_owned(),
            http: reqwest::Client::builder().no_proxy().redirect(reqwest::redirect::Policy::none()).build()?,
            realm: format!("https://{}/token", elsewhere(&gates[1])),
            store: format!("https://{}", elsewhere(&gates[2])),
            multiplexed: OnceLock::new(),
            manner: Mutex::default(),
            spell: AtomicU64::new(0),
            void: Mutex::new((0, StatusCode::FORBIDDEN)),
            life: AtomicU64::new(300_000),
            address_life: AtomicU64::new(300_000),
            begin: Instant::now(),
            tokens: Mutex::default(),
            password: Mutex::new(PASSWORD.to_owned()),
            seen: Arc::clone(&seen),
            registry_sky: Sky::default(),
            store_sky: Sky::default(),
        });
        let routers = [
            (registry, Router::new().fallback(registry_answer)),
            (tokens, Router::new().fallback(token_answer)),
            (store, Router::new().fallback(store_answer)),
        ];
        for (tls, router) in routers {
            let router = router.with_state(Arc::clone(&shared));
            tokio::spawn(async move { axum::serve(tls, router).await });
        }
        let mut http2 = ServerConfig::clone(&*authority.server()?);
        http2.alpn_protocols = vec![b"h2".to_vec()];
        let address = h2_server::listen(TlsAcceptor::from(Arc::new(http2)), Arc::clone(&shared)).await?;
        shared.multiplexed.get_or_init(|| format!("https://localhost:{}", address.port()));
        Ok(Self { host: gates[0].host.clone(), seen, gates, shared })
    }

    /// Sets the lifetime of new tokens and store URLs.
    pub fn set_life(&self, life: Duration) {
        self.set_lives(life, life);
    }

    /// Sets the two lifetimes separately.
    pub fn set_lives(&self, tokens: Duration, addresses: Duration) {
        let millis = |life: Duration| u64::try_from(life.as_millis()).unwrap_or(u64::MAX);
        self.shared.life.store(millis(tokens), Ordering::Relaxed);
        self.shared.address_life.store(millis(addresses), Ordering::Relaxed);
    }

    /// Returns the fault injector of the registry's blob endpoint.
    pub fn registry_sky(&self) -> &Sky {
        &self.shared.registry_sky
    }

    /// Returns the fault injector of the store.
    pub fn store_sky(&self) -> &Sky {
        &self.shared.store_sky
    }

    /// Replaces the current quirk.
    pub fn behave(&self, manner: Manner) {
        let bad = matches!(manner, Manner::Multiplexed(temper) if temper != Temper::Good);
        // Enough for each of two nodes to hit the fault, and few enough that neither reaches its deadline.
        self.shared.spell.store(if bad { 4 } else { 0 }, Ordering::Relaxed);
        *lock(&self.shared.manner) = manner;
    }

    /// Makes the store respond with `status` to all URLs issued so far.
    pub fn void_addresses(&self, status: StatusCode) {
        *lock(&self.shared.void) = (self.shared.begin.elapsed().as_millis(), status);
    }

    /// Breaks all open connections to the registry, the token service and the store.
    pub fn cut_connections(&self, loss: Loss) -> io::Result<()> {
        self.gates.iter().try_for_each(|gate| gate.cut(loss))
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

    /// Makes all three listeners unreachable until [`Front::reopen`].
    pub fn shut(&self) {
        self.gates.iter().for_each(Gate::shut);
    }

    /// Makes them reachable again.
    pub fn reopen(&self) {
        self.gates.iter().for_each(Gate::reopen);
    }

    /// Returns the traffic of all three listeners, including handshakes and headers.
    pub fn passed(&self) -> Passed {
        self.gates.iter().map(Gate::passed).fold(Passed::default(), |all, gate| Passed {
            requests: all.requests + gate.requests,
            bytes: all.bytes + gate.bytes,
        })
    }

    /// Returns how many connections were refused while blocked.
    pub fn turned_away(&self) -> u64 {
        self.gates.iter().map(Gate::turned_away).sum()
    }

    /// Issues a pull token for `repository`.
    pub fn token(&self, repository: &str) -> String {
        self.shared.new_token(vec![format!("repository:{repository}:pull")], life(&self.shared.life, &HeaderMap::new()))
    }

    /// Returns a Docker configuration with valid credentials.
    pub fn docker_config(&self) -> String {
        let header = self.shared.credential().basic_header().unwrap_or_default();
        let auth = header.trim_start_matches("Basic ");
        json!({"auths": {&self.host: {"auth": auth}}}).to_string()
    }
}

/// Returns the lifetime of a token or URL. containerd always gets a long one, because it fails a pull whose token expires.
fn life(millis: &AtomicU64, asked: &HeaderMap) -> Duration {
    let is_containerd = asked.get("user-agent").is_some_and(|agent| agent.as_bytes().starts_with(b"containerd"));
    Duration::from_millis(if is_containerd { 300_000 } else { millis.load(Ordering::Relaxed) })
}

impl Shared {
    fn credential(&self) -> Credential {
        Credential::Basic { user: USER.into(), password: lock(&self.password).clone() }
    }

    fn new_token(&self, scopes: Vec<String>, life: Duration) -> String {
        let number = self.seen.tokens.fetch_add(1, Ordering::Relaxed);
        let text = format!("token-{number}");
        lock(&self.tokens).insert(text.clone(), Token { end: Instant::now() + life, scopes });
        text
    }

    /// Whether the request's token allows `verb` on `repository`; an empty repository needs only a token.
    fn allows(&self, request: &Request, repository: &str, verb: &str) -> bool {
        let header = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let manner = self.manner();
        if manner == Manner::Basic {
            return self.credential().basic_header().as_deref() == Some(header);
        }
        let tokens = lock(&self.tokens);
        let Some(token) = header.strip_prefix("Bearer ").and_then(|text| tokens.get(text)) else { return false };
        let grants = |repository: &str, verb: &str| {
            let mut scopes =
                token.scopes.iter().filter_map(|scope| scope.strip_prefix("repository:")?.rsplit_once(':'));
            scopes.any(|(name, verbs)| name == repository && verbs.split(',').any(|given| given == verb))
        };
        let granted = grants(repository, verb) && (manner != Manner::SeveralScopes || grants(SIBLING, "pull"));
        Instant::now() < token.end && (granted || repository.is_empty())
    }

    fn manner(&self) -> Manner {
        *lock(&self.manner)
    }

    fn note_odd(&self, asked: &HeaderMap) {
        self.seen.odd.fetch_add(1, Ordering::Relaxed);
        self.seen.odd_for_mirrors.fetch_add(u64::from(is_mirror(asked)), Ordering::Relaxed);
    }

    /// Redirects a blob request to the store.
    fn redirect(&self, request: &Request) -> Response {
        let path = request.uri().path();
        let now = self.begin.elapsed().as_millis();
        let until = now + life(&self.address_life, request.headers()).as_millis();
        let manner = self.manner();
        let (mut status, mut place) =
            (StatusCode::TEMPORARY_REDIRECT, format!("{}{path}?since={now}&until={until}", self.store));
        match (manner, path.strip_prefix(ELSEWHERE)) {
            (_, Some(path)) => place = format!("{}{path}?since={now}&until={until}", self.store),
            (Manner::Relative, _) => place = format!("{ELSEWHERE}{path}"),
            (Manner::Redirects(other), _) => status = other,
            (Manner::Hops(number), _) => place.push_str(&format!("&hops={number}")),
            (Manner::Multiplexed(_), _) => {
                place = place.replace(&self.store, self.multiplexed.get().map_or("", String::as_str));
            }
            _ => {}
        }
        if matches!(manner, Manner::Relative | Manner::Redirects(_)) {
            self.note_odd(request.headers());
        }
        (status, [(LOCATION, place)]).into_response()
    }

    /// Forwards the request to the backing registry.
    async fn pass_on(&self, request: Request) -> Response {
        let (head, body) = request.into_parts();
        let url = format!("http://{}{}", self.upstream, head.uri.path_and_query().map_or("", |path| path.as_str()));
        let mut headers = head.headers;
        headers.remove(AUTHORIZATION);
        headers.insert("x-forwarded-proto", HeaderValue::from_static("https"));
        let sent = self.http.request(head.method, url).headers(headers);
        let answer = match sent.body(reqwest::Body::wrap_stream(body.into_data_stream())).send().await {
            Ok(answer) => answer,
            Err(_) => {
                self.seen.unreachable.fetch_add(1, Ordering::Relaxed);
                return StatusCode::BAD_GATEWAY.into_response();
            }
        };
        let mut response = Response::new(Body::empty());
        *response.status_mut() = answer.status();
        *response.headers_mut() = answer.headers().clone();
        response.headers_mut().remove(TRANSFER_ENCODING);
        *response.body_mut() = Body::from_stream(answer.bytes_stream());
        response
    }
}

impl h2_server::Host for Shared {
    fn temper(&self) -> Temper {
        match self.manner() {
            Manner::Multiplexed(temper) if take_one(&self.spell) => {
                self.seen.odd.fetch_add(1, Ordering::Relaxed);
                temper
            }
            _ => Temper::Good,
        }
    }

    async fn answer(self: Arc<Self>, request: Request) -> Response {
        if self.manner() == Manner::Multiplexed(Temper::Good) {
            self.note_odd(request.headers());
        }
        store_answer(State(self), request).await
    }
}

/// Decrements the counter; returns false if it was zero.
fn take_one(left: &AtomicU64) -> bool {
    left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok()
}

/// The second repository that tokens must cover under [`Manner::SeveralScopes`].
const SIBLING: &str = "team/base";
/// The path prefix of relative redirects.
const ELSEWHERE: &str = "/elsewhere";

async fn registry_answer(State(shared): State<Arc<Shared>>, request: Request) -> Response {
    let path = request.uri().path().to_owned();
    let reads = matches!(*request.method(), Method::GET | Method::HEAD);
    let verb = if reads { "pull" } else { "push" };
    let inner = path.strip_prefix(ELSEWHERE).unwrap_or(&path).strip_prefix("/v2/").unwrap_or_default();
    let repository = ["/blobs/", "/manifests/", "/tags/"].iter().find_map(|part| Some(inner.split_once(part)?.0));
    let repository = repository.unwrap_or_default();
    if !shared.allows(&request, repository, verb) {
        shared.seen.refused.fetch_add(1, Ordering::Relaxed);
        let mut challenge = format!("Bearer realm=\"{}\",service=\"shoal tests\"", shared.realm);
        if !repository.is_empty() {
            let verbs = if reads { "pull" } else { "pull,push" };
            let also = if shared.manner() == Manner::SeveralScopes {
                format!(" repository:{SIBLING}:pull")
            } else {
                String::new()
            };
            challenge.push_str(&format!(",scope=\"repository:{repository}:{verbs}{also}\""));
        }
        let body = json!({"errors": [{"code": "UNAUTHORIZED", "message": "authentication required"}]}).to_string();
        let mut answer = (StatusCode::UNAUTHORIZED, body).into_response();
        let challenges = match shared.manner() {
            Manner::NoChallenge => vec![],
            Manner::SeveralChallenges => vec!["Negotiate".to_owned(), challenge],
            Manner::Basic => vec!["Basic realm=\"shoal tests\"".to_owned()],
            Manner::Unquoted => vec![challenge.replace("service=\"shoal tests\"", "service=shoal").replace('"', "")],
            _ => vec![challenge],
        };
        if shared.manner().is_of_challenges() {
            shared.note_odd(request.headers());
        }
        for challenge in challenges.iter().filter_map(|text| HeaderValue::try_from(text).ok()) {
            answer.headers_mut().append(WWW_AUTHENTICATE, challenge);
        }
        return answer;
    }
    if !reads || !inner.contains("/blobs/sha256:") {
        return shared.pass_on(request).await;
    }
    let (method, asked) = (request.method().clone(), request.headers().clone());
    // A redirect has no blob length anyway, so this quirk needs the real response.
    if method == Method::HEAD && shared.registry_sky.now() == Weather::Odd(Oddity::NoLength) {
        return shared.registry_sky.through(&method, &asked, shared.pass_on(request)).await;
    }
    let answer = shared.redirect(&request);
    shared.registry_sky.through(&method, &asked, async { answer }).await
}

async fn store_answer(State(shared): State<Arc<Shared>>, mut request: Request) -> Response {
    if request.headers().contains_key(AUTHORIZATION) {
        shared.seen.leaked.fetch_add(1, Ordering::Relaxed);
        return StatusCode::BAD_REQUEST.into_response();
    }
    let query = request.uri().query().unwrap_or_default().to_owned();
    let field = |name: &str| query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    let time = |name: &str| field(name).and_then(|text| text.parse::<u128>().ok());
    let (since, until) = (time("since").unwrap_or(0), time("until").unwrap_or(0));
    let (void, status) = *lock(&shared.void);
    if until < shared.begin.elapsed().as_millis() || since <= void {
        shared.seen.expired.fetch_add(1, Ordering::Relaxed);
        shared.note_odd(request.headers());
        return (if since <= void { status } else { StatusCode::FORBIDDEN }).into_response();
    }
    if let Some(hops) = field("hops").and_then(|text| text.parse::<u32>().ok()?.checked_sub(1)) {
        shared.note_odd(request.headers());
        let place = format!("{}?since={since}&until={until}&hops={hops}", request.uri().path());
        return (StatusCode::FOUND, [(LOCATION, place)]).into_response();
    }
    shared.seen.blobs.fetch_add(1, Ordering::Relaxed);
    let (method, asked) = (request.method().clone(), request.headers().clone());
    if shared.store_sky.now() == Weather::Odd(Oddity::Whole) {
        request.headers_mut().remove(RANGE);
    }
    shared.store_sky.through(&method, &asked, shared.pass_on(request)).await
}

/// Issues a token for a GET with a query or a POST with a form, if the password is right.
async fn token_answer(State(shared): State<Arc<Shared>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let manner = shared.manner();
    if manner.is_of_tokens() {
        shared.note_odd(&head.headers);
    }
    match manner {
        Manner::NoPosts if head.method == Method::POST => return StatusCode::METHOD_NOT_ALLOWED.into_response(),
        Manner::TokensLimited => return Weather::too_many_until_date(),
        _ => {}
    }
    let Ok(body) = axum::body::to_bytes(body, 64 << 10).await else { return StatusCode::BAD_REQUEST.into_response() };
    let form = String::from_utf8_lossy(&body);
    let form = head.uri.query().unwrap_or(&form);
    let Ok(url) = reqwest::Url::parse(&format!("http://form.invalid/?{form}")) else {
        return StatusCode::BAD_REQUEST.into_response();
    };
    let pairs: Vec<(String, String)> = url.query_pairs().into_owned().collect();
    let field = |name: &str| pairs.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str());
    let by_form = field("username") == Some(USER) && field("password") == Some(lock(&shared.password).as_str());
    let shown = head.headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()).map(str::to_owned);
    if !by_form && shown != shared.credential().basic_header() {
        shared.seen.strangers.fetch_add(1, Ordering::Relaxed);
        return StatusCode::UNAUTHORIZED.into_response();
    }
    let scopes = pairs.iter().filter(|(key, _)| key == "scope");
    let scopes = scopes.flat_map(|(_, value)| value.split(' ').map(str::to_owned)).collect();
    let life = life(&shared.life, &head.headers);
    let token = shared.new_token(scopes, life);
    let mut given = json!({"token": token, "access_token": token});
    if manner != Manner::NoExpiry {
        given["expires_in"] = json!(life.as_secs().max(1));
    }
    if manner == Manner::IssuedLongAgo {
        given["issued_at"] = json!("2001-09-09T01:46:40Z");
    }
    axum::Json(given).into_response()
}
