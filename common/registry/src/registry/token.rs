//! Bearer tokens from a registry's token service.
//!
//! A token is valid for some scopes and some minutes. Concurrent readers share one token request and its result, even a
//! failure, since separate retries would fail one after another. Beyond that, a failure is cached only for a mirror
//! that recognizes this client's [mark](MARK), and a refused password [pauses](super::pauses).
//!
//! A token's lifetime counts from its arrival, on the local monotonic clock. `issued_at` is ignored: clock skew at
//! registries is more common than a token that arrives old.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::header::{ACCEPT, AUTHORIZATION};
use http::{HeaderName, HeaderValue, Method, StatusCode};
use nydus_host::sync::lock;
use reqwest::{Request, Response, Url};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::endpoint::TokenHosts;
use super::head::retry_after;
use super::login::is_denial;
use super::pauses::{Attempt, Extent};
use super::redirect::{ask_token_service, is_redirect};
use super::{Call, Refusal, RegistryError, Traffic, secret};
use crate::credentials::Credential;
use crate::http::{Http, HttpError, Step, is_loopback, loggable, step};

/// Sent to the token service; some use it for statistics.
const CLIENT_ID: &str = "shoal-registry-client";
/// The protocol's default token lifetime.
const DEFAULT_LIFETIME: Duration = Duration::from_secs(60);
/// A younger token is not suspected of having expired.
const MIN_LIFETIME: Duration = Duration::from_secs(1);
/// Caps the lifetime that a token service declares.
const MAX_LIFETIME: Duration = Duration::from_secs(86_400);
/// A token is renewed this long before it expires, or a quarter of its lifetime if that is shorter.
const MARGIN: Duration = Duration::from_secs(20);
/// Identifies the caller to a mirror: a hash of the credential. When no token is available, the mirror still knows what
/// the registry allowed this credential to read.
pub const MARK: HeaderName = HeaderName::from_static("x-shoal-caller");
/// A mirror names the host whose challenge it relays, and its caller repeats that with each token. The host may have
/// changed by then.
pub const CHALLENGER: HeaderName = HeaderName::from_static("x-shoal-challenger");
/// Tokens are a few kilobytes; some with many groups are larger.
const MAX_RESPONSE: usize = 1 << 20;

/// The token service and the scopes of a token.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct TokenKey {
    pub(super) realm: Url,
    pub(super) service: Option<String>,
    /// Sorted.
    pub(super) scopes: Vec<String>,
    /// Whether the challenge came over TLS, in which case the credential requires TLS too.
    pub(super) from_tls: bool,
}

#[derive(Default)]
struct Held {
    token: Option<Token>,
    failed: Option<(Instant, RegistryError)>,
}

struct Token {
    text: String,
    since: Instant,
    renew: Instant,
    end: Instant,
    standing: Standing,
}

/// What the registry's answers say about a token. One that is due for replacement is kept, and serves during a pause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    Good,
    /// It follows a refusal, and has had no answer. Some services give an anonymous token for a wrong password, which
    /// only that answer shows.
    OnTrial,
    /// A refusal may mean that it has expired.
    Suspected,
    /// It has had a 401.
    Rejected,
}

impl Token {
    fn new(text: String, since: Instant, life: Duration) -> Self {
        let life = life.min(MAX_LIFETIME);
        Self {
            text,
            since,
            renew: since + (life - MARGIN.min(life / 4)),
            end: since + life,
            standing: Standing::Good,
        }
    }

    fn is_dropped(&self) -> bool {
        matches!(self.standing, Standing::Suspected | Standing::Rejected)
    }

    /// Whether a pause keeps it from being replaced.
    fn has_to_serve(&self, attempt: &Attempt) -> bool {
        attempt.is_paused() || (self.standing != Standing::Rejected && attempt.pauses_renewals())
    }
}

/// The credential for one registry and its mirrors, and the tokens obtained with it.
pub(super) struct Identity {
    /// That of the registry.
    pub(super) host: String,
    http: Http,
    traffic: Arc<Traffic>,
    /// The registry itself uses TLS, even if a mirror relays its challenges in plain text.
    tls_only: bool,
    state: Mutex<State>,
    pub(super) hosts: TokenHosts,
}

#[derive(Default)]
struct State {
    credential: Credential,
    /// The static token was refused.
    static_refused: bool,
    /// When tokens were last dropped on suspicion.
    dropped: Option<Instant>,
    slots: HashMap<TokenKey, Arc<tokio::sync::Mutex<Held>>>,
    /// Token services that do not support POST.
    get_only: HashSet<Url>,
}

impl Identity {
    pub(super) fn new(host: &str, http: Http, credential: Credential, traffic: Arc<Traffic>, tls_only: bool) -> Self {
        Self {
            host: host.to_owned(),
            http,
            traffic,
            tls_only,
            hosts: TokenHosts::default(),
            state: Mutex::new(State {
                credential,
                ..State::default()
            }),
        }
    }

    /// Returns an identity at `host` with the same connections, and without the credential and tokens.
    pub(super) fn anonymous(&self, host: &str) -> Self {
        Self::new(
            host,
            self.http.clone(),
            Credential::Anonymous,
            Arc::clone(&self.traffic),
            self.tls_only,
        )
    }

    pub(super) fn replace(&self, credential: Credential) {
        *lock(&self.state) = State {
            credential,
            ..State::default()
        };
    }

    pub(super) fn is(&self, credential: &Credential) -> bool {
        lock(&self.state).credential == *credential
    }

    pub(super) fn credential(&self) -> Credential {
        lock(&self.state).credential.clone()
    }

    pub(super) fn basic(&self) -> Option<HeaderValue> {
        let text = lock(&self.state).credential.basic_header()?;
        secret(&text).ok()
    }

    /// Returns the value of [`MARK`], if the credential is long-lived.
    pub(super) fn mark(&self) -> Option<HeaderValue> {
        secret(&lock(&self.state).credential.mark()?).ok()
    }

    /// Returns the configured access token, until it is refused.
    pub(super) fn static_bearer(&self) -> Option<HeaderValue> {
        match &*lock(&self.state) {
            State {
                credential: Credential::Bearer(token),
                static_refused: false,
                ..
            } => secret(&format!("Bearer {}", token.trim())).ok(),
            _ => None,
        }
    }

    pub(super) fn refuse_static(&self, value: &HeaderValue) {
        if self.static_bearer().as_ref() == Some(value) {
            lock(&self.state).static_refused = true;
        }
    }

    /// Lets the next request try the configured access token again, because requests fail without it too.
    pub(super) fn readmit_static(&self) {
        lock(&self.state).static_refused = false;
    }

    /// Returns the times of the arrival and the expiry of the token `text`, unless it was replaced.
    pub(super) fn validity(&self, key: &TokenKey, text: &str) -> Option<Range<Instant>> {
        let slot = lock(&self.state).slots.get(key).cloned()?;
        let held = slot.try_lock().ok()?;
        let token = held.token.as_ref().filter(|token| token.text == text)?;
        Some(token.since..token.end)
    }

    /// Takes a token that another process has got with the same credential.
    pub(super) fn adopt(&self, key: TokenKey, text: String, since: Instant, life: Duration) {
        let held = Held {
            token: Some(Token::new(text, since, life)),
            failed: None,
        };
        lock(&self.state).slots.insert(key, Arc::new(held.into()));
    }

    /// Takes the registry's answer to a request with a token, unless that was replaced meanwhile. A 401 drops it.
    pub(super) fn note_answer(&self, key: &TokenKey, text: &str, call: &Call<'_>, status: StatusCode) {
        let slot = lock(&self.state).slots.get(key).cloned();
        // A locked slot is being renewed already.
        let Some(mut held) = slot.as_ref().and_then(|slot| slot.try_lock().ok()) else {
            return;
        };
        let Some(token) = held.token.as_mut().filter(|token| token.text == text) else {
            return;
        };

        let before = token.standing;
        let refused = match status.as_u16() {
            _ if status.is_success() || is_redirect(status) => None,
            _ if call.is_tentative => return,
            401 => Some(Extent::Object(call.url.path().to_owned())),
            400 | 403 | 404 => Some(Extent::Renewals),
            _ => return,
        };
        if status == StatusCode::UNAUTHORIZED {
            token.standing = Standing::Rejected;
        } else if before == Standing::OnTrial {
            token.standing = Standing::Good;
        }

        // A token that has served before says nothing about the password.
        if before != Standing::Good
            && let Some(attempt) = attempt(&self.credential(), key, call)
        {
            match refused {
                None => attempt.accept_repository(),
                Some(extent) if before == Standing::OnTrial => attempt.refuse_repository(extent),
                Some(_) => {}
            }
        }
    }

    /// Drops the tokens that may have expired when a request was `sent`. Returns whether any were dropped since then.
    pub(super) fn drop_old_tokens(&self, sent: Instant) -> bool {
        let state = &mut *lock(&self.state);
        for mut held in state.slots.values().filter_map(|slot| slot.try_lock().ok()) {
            if let Some(token) = &mut held.token
                && !token.is_dropped()
                && token.since + MIN_LIFETIME < sent
            {
                token.standing = Standing::Suspected;
                state.dropped = Some(Instant::now());
            }
        }
        state.dropped.is_some_and(|dropped| dropped >= sent)
    }

    /// Returns a token for `key`, from the cache or from the token service. With `is_optional`, a cached failure is
    /// returned without a new request.
    pub(super) async fn token(
        &self,
        key: &TokenKey,
        challenger: &Url,
        call: &Call<'_>,
        is_optional: bool,
    ) -> Result<String, RegistryError> {
        let called_at = Instant::now();
        let slot = Arc::clone(lock(&self.state).slots.entry(key.clone()).or_default());
        let mut held = slot.lock().await;
        let now = Instant::now();
        if let Some(token) = held
            .token
            .as_ref()
            .filter(|token| !token.is_dropped() && now < token.renew)
        {
            return Ok(token.text.clone());
        }

        // Callers that waited for the lock during a failed request share its error, and do not repeat it.
        if let Some((when, error)) = &held.failed
            && (*when >= called_at || is_optional)
        {
            return Err(error.clone());
        }

        let credential = self.credential();
        let attempt = attempt(&credential, key, call);
        if let Some((token, attempt)) = held.token.as_ref().zip(attempt.as_ref())
            && now < token.end
            && token.has_to_serve(attempt)
        {
            return Ok(token.text.clone());
        }

        let follows_refusal = held.token.as_ref().is_some_and(Token::is_dropped)
            || attempt.as_ref().is_some_and(Attempt::was_repository_refused);
        let is_valid = |token: &Token| !token.is_dropped() && Instant::now() < token.end;
        match step(Step::Token, self.log_in(key, challenger, &credential, attempt)).await {
            Ok(mut token) => {
                if follows_refusal {
                    token.standing = Standing::OnTrial;
                }
                let text = token.text.clone();
                *held = Held {
                    token: Some(token),
                    failed: None,
                };
                Ok(text)
            }
            // The early renewal failed, but the token is still valid.
            Err(error) if held.token.as_ref().is_some_and(is_valid) => {
                tracing::debug!(%error, "a token could not be renewed yet");
                Ok(held.token.as_ref().map(|token| token.text.clone()).unwrap_or_default())
            }
            Err(error) => {
                let error = RegistryError::Token {
                    realm: loggable(&key.realm),
                    source: Box::new(error),
                };
                *held = Held {
                    token: None,
                    failed: Some((Instant::now(), error.clone())),
                };
                Err(error)
            }
        }
    }

    /// Asks the token service unless the password is paused, and records its answer.
    async fn log_in(
        &self,
        key: &TokenKey,
        challenger: &Url,
        credential: &Credential,
        attempt: Option<Attempt>,
    ) -> Result<Token, RegistryError> {
        let Some(mut attempt) = attempt else {
            return self.fetch(key, challenger, credential, false).await;
        };

        // This is the request of `docker login`.
        let unscoped = TokenKey {
            scopes: Vec::new(),
            ..key.clone()
        };
        let check = async { self.fetch(&unscoped, challenger, credential, true).await.map(drop) };
        // OAuth refuses a refresh token with 400. For a password that status only objects to the request.
        let is_refusal = |error: &RegistryError| {
            is_denial(error) || (error.code() == Some(400) && matches!(credential, Credential::Identity(_)))
        };
        attempt.begin(Box::pin(check), is_refusal).await?;

        let fetched = self
            .fetch(key, challenger, credential, attempt.was_login_refused())
            .await;
        match &fetched {
            Ok(_) => attempt.accept_login(),
            Err(error) if is_refusal(error) => {
                attempt.refuse_login();
                attempt.refuse_repository(Extent::All);
            }
            Err(_) => {}
        }
        fetched
    }

    /// Asks the token service: with POST first if there is a secret to send, and otherwise with GET first. A password
    /// that `was_refused` in both forms is sent in one.
    async fn fetch(
        &self,
        key: &TokenKey,
        challenger: &Url,
        credential: &Credential,
        was_refused: bool,
    ) -> Result<Token, RegistryError> {
        let get_only = was_refused || lock(&self.state).get_only.contains(&key.realm);
        let sends_secret = matches!(credential, Credential::Basic { .. } | Credential::Identity(_));
        // A challenge must not downgrade a secret to plain HTTP, except to a token service on this machine.
        let needs_tls = key.from_tls || (self.tls_only && !self.hosts.is_plain(&key.realm));
        if sends_secret && needs_tls && key.realm.scheme() != "https" && !is_loopback(&key.realm) {
            return Err(RegistryError::WouldLeak {
                to: loggable(&key.realm),
            });
        }

        // A refresh token can only be sent in the OAuth 2 form of a POST.
        if let Credential::Identity(_) = credential {
            return self.post(key, challenger, credential).await;
        }
        let can_post = sends_secret && !get_only;
        if !can_post {
            return match self.get(key, challenger, credential).await {
                Err(error) if error.code() == Some(405) || (was_refused && error.code() == Some(404)) => {
                    self.post(key, challenger, credential).await
                }
                outcome => outcome,
            };
        }

        let error = match self.post(key, challenger, credential).await {
            Ok(token) => return Ok(token),
            Err(error) => error,
        };
        // Services without POST fail in many ways: 404, 405, 401, 400, 500, a web page, a closed connection.
        let unreachable = matches!(
            error,
            RegistryError::Http(HttpError::Connect { .. } | HttpError::Silent { .. })
        );
        if unreachable || error.status() == Some(StatusCode::TOO_MANY_REQUESTS) {
            return Err(error);
        }
        let token = self.get(key, challenger, credential).await?;
        // POST is skipped from now on only if the service has rejected it, because other failures may be temporary.
        if error
            .status()
            .is_some_and(|status| status.is_client_error() || status.is_redirection())
        {
            lock(&self.state).get_only.insert(key.realm.clone());
        }
        Ok(token)
    }

    async fn post(&self, key: &TokenKey, challenger: &Url, credential: &Credential) -> Result<Token, RegistryError> {
        let form = form(key, credential);
        let mut request = Request::new(Method::POST, key.realm.clone());
        let kind = HeaderValue::from_static("application/x-www-form-urlencoded");
        request.headers_mut().insert(http::header::CONTENT_TYPE, kind);
        *request.body_mut() = Some(form.into());
        self.ask(request, challenger, credential).await
    }

    /// Requests a token with GET, as in Docker's token protocol. A password is sent as basic authentication.
    async fn get(&self, key: &TokenKey, challenger: &Url, credential: &Credential) -> Result<Token, RegistryError> {
        let mut url = key.realm.clone();
        {
            let mut query = url.query_pairs_mut();
            if let Some(service) = &key.service {
                query.append_pair("service", service);
            }
            for scope in &key.scopes {
                query.append_pair("scope", scope);
            }
            query.append_pair("client_id", CLIENT_ID);
            if let Credential::Basic { user, .. } = credential {
                query.append_pair("account", user);
            }
        }

        self.ask(Request::new(Method::GET, url), challenger, credential).await
    }

    async fn ask(
        &self,
        mut request: Request,
        challenger: &Url,
        credential: &Credential,
    ) -> Result<Token, RegistryError> {
        let method = request.method().clone();
        request
            .headers_mut()
            .insert(ACCEPT, HeaderValue::from_static("application/json"));
        // Some services look only at the header, and would give an anonymous token for the form alone.
        if let Some(basic) = credential.basic_header() {
            request.headers_mut().insert(AUTHORIZATION, secret(&basic)?);
        }

        // The settings of a configured host, such as its headers and certificates, may apply to this service too.
        let http = self.hosts.prepare(&mut request).unwrap_or_else(|| self.http.clone());
        let response = Box::pin(ask_token_service(&http, &self.traffic, challenger, request)).await?;
        self.read(method, response).await
    }

    /// Turns the response of a token service into a token or an error.
    async fn read(&self, method: Method, response: Response) -> Result<Token, RegistryError> {
        let url = loggable(response.url());
        let status = response.status();
        let wait = retry_after(response.headers(), std::time::SystemTime::now());
        let (body, whole) = self.http.body(response).message(MAX_RESPONSE).await;
        if !status.is_success() {
            return Err(RegistryError::Refused(Box::new(Refusal {
                method,
                url,
                status,
                retry_after: wait,
                challenges: Vec::new(),
                by_mirror: false,
                body: body.slice(..body.len().min(super::MAX_ERROR_BODY)),
            })));
        }

        let form = |reason: &str| RegistryError::form(&url, reason);
        if !whole && body.len() >= MAX_RESPONSE {
            return Err(RegistryError::too_large(&url, "a token", MAX_RESPONSE as u64));
        }
        if !whole {
            return Err(form("with a truncated token"));
        }
        parse(&body, Instant::now()).ok_or_else(|| form("with invalid JSON or no token"))
    }
}

fn attempt(credential: &Credential, key: &TokenKey, call: &Call<'_>) -> Option<Attempt> {
    // One token service may keep separate accounts for each of its registries.
    let service = key.service.as_ref().map(|service| format!("?service={service}"));
    Attempt::new(credential, loggable(&key.realm) + &service.unwrap_or_default(), call)
}

/// Returns the body of a POST to a token service.
fn form(key: &TokenKey, credential: &Credential) -> String {
    let mut form = url::form_urlencoded::Serializer::new(String::new());
    form.append_pair("client_id", CLIENT_ID);
    if let Some(service) = &key.service {
        form.append_pair("service", service);
    }
    if !key.scopes.is_empty() {
        form.append_pair("scope", &key.scopes.join(" "));
    }
    match credential {
        Credential::Basic { user, password } => {
            form.append_pair("grant_type", "password")
                .append_pair("username", user)
                .append_pair("password", password);
        }
        Credential::Identity(token) => {
            form.append_pair("grant_type", "refresh_token")
                .append_pair("refresh_token", token);
        }
        Credential::Anonymous | Credential::Bearer(_) => {}
    }
    form.finish()
}

fn parse(body: &[u8], now: Instant) -> Option<Token> {
    let answer: serde_json::Value = nydus_host::text::from_json(body).ok()?;
    let text = ["token", "access_token"]
        .into_iter()
        .filter_map(|name| answer.get(name)?.as_str())
        .find(|text| !text.is_empty())?
        .to_owned();
    // Numbers, numbers with fractions, and numbers in quotes are all seen in the wild.
    let life = answer.get("expires_in").and_then(|life| match life {
        serde_json::Value::String(text) => text.trim().parse::<f64>().ok(),
        other => other.as_f64(),
    });
    let life = match life {
        Some(seconds) if seconds >= 1.0 => Duration::from_secs_f64(seconds.min(MAX_LIFETIME.as_secs_f64())),
        _ => DEFAULT_LIFETIME,
    };
    Some(Token::new(text, now, life))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_response_variants_parse() {
        let now = Instant::now();
        for (body, expected) in [
            (
                r#"{"token":"t","expires_in":300,"issued_at":"1999-01-01T00:00:00Z"}"#,
                Some(("t", 280, 300)),
            ),
            (r#"{"access_token":"a"}"#, Some(("a", 45, 60))),
            (
                r#"{"token":"","access_token":"a","expires_in":"40"}"#,
                Some(("a", 30, 40)),
            ),
            (r#"{"token":"t","expires_in":0}"#, Some(("t", 45, 60))),
            (r#"{"token":"t","expires_in":-5}"#, Some(("t", 45, 60))),
            (r#"{"token":"t","expires_in":1e300}"#, Some(("t", 86_380, 86_400))),
            (r#"{"token":7}"#, None),
            ("<html>", None),
        ] {
            let token = parse(body.as_bytes(), now);
            let found = token.as_ref().map(|token| {
                (
                    token.text.as_str(),
                    (token.renew - now).as_secs(),
                    (token.end - now).as_secs(),
                )
            });
            assert_eq!(found, expected, "{body}");
        }
    }
}
