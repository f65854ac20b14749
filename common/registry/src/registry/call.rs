//! Authenticated requests.
//!
//! A request uses the scheme that last worked for its repository; after a 401 the challenge is answered and the request
//! repeated, at most twice. A request on behalf of a caller is sent as it is, and its 401 is returned to the caller.
//!
//! Only the client's own scheme, host and port get its credential and headers ([`Client::request`]), and only their
//! challenges are passed on ([`Client::refusal`]). Any other host has its own [`Login`]. So a URL from a response is
//! safe to call, wherever it leads.

use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use http::header::{AUTHORIZATION, WARNING, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use nydus_host::sync::lock;
use reqwest::{Request, Response, Url};

use super::head::retry_after;
use super::login::{Login, is_denial};
use super::pauses::{self, Attempt, Extent};
use super::redirect::is_redirect;
use super::token::{CHALLENGER, MARK, TokenKey};
use super::{Challenge, Client, Refusal, RegistryError, challenges, lending, secret};
use crate::credentials::Credential;
use crate::http::{authority, is_loopback, loggable};

/// Bytes of an error response's body that are kept for the message.
pub(super) const MAX_ERROR_BODY: usize = 2048;

/// The access that a request needs; determines the token's scope.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Access {
    Pull,
    Push,
    /// Push, with blobs mounted from this other repository.
    Mount(String),
}

impl Access {
    fn scopes(&self, repository: &str) -> Vec<String> {
        match self {
            Self::Pull => vec![format!("repository:{repository}:pull")],
            Self::Push => vec![format!("repository:{repository}:pull,push")],
            Self::Mount(from) => {
                vec![
                    format!("repository:{repository}:pull,push"),
                    format!("repository:{from}:pull"),
                ]
            }
        }
    }
}

/// A request without authentication.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "its headers may hold secrets")]
pub struct Call<'c> {
    pub method: Method,
    pub url: Url,
    pub repository: &'c str,
    pub access: Access,
    pub headers: HeaderMap,
    /// Additional headers that are not sent to redirect targets.
    pub own_headers: HeaderMap,
    pub body: Option<Bytes>,
    pub who: AuthIdentity,
    /// Overrides the client's first-byte timeout.
    pub patience: Option<Duration>,
    /// Bypasses the cached redirect target.
    pub revalidate: bool,
    /// A refusal says nothing about the credential, and the caller follows it with GET: public.ecr.aws answers the HEAD
    /// request for a blob with 401 although the token is good.
    pub is_tentative: bool,
    /// Logs in even if the password is [paused](pauses), because a pull of containerd waits for the answer.
    pub ignores_pause: bool,
    /// Follows only the redirects that containerd's [`Policy`](crate::http::Policy) admits.
    pub obeys_policy: bool,
}

/// The identity with which a request is sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthIdentity {
    /// The client's: challenges are answered with its credential.
    Ours,
    /// A caller's, with this `Authorization` or none. The client's credential is not used, and a 401 is final.
    Caller(Option<HeaderValue>),
}

impl<'c> Call<'c> {
    pub fn new(method: Method, url: Url, repository: &'c str, access: Access) -> Self {
        Self {
            method,
            url,
            repository,
            access,
            headers: HeaderMap::new(),
            own_headers: HeaderMap::new(),
            body: None,
            who: AuthIdentity::Ours,
            patience: None,
            revalidate: false,
            is_tentative: false,
            ignores_pause: false,
            obeys_policy: false,
        }
    }
}

/// The authentication scheme that a registry last demanded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AuthScheme {
    Basic,
    /// With the [`CHALLENGER`] that a mirror has named.
    Token(TokenKey, Option<HeaderValue>),
}

/// An `Authorization` value and its origin, which a 401 invalidates.
pub(super) enum Authorization {
    None,
    Given(Option<HeaderValue>),
    Basic(HeaderValue),
    Token(HeaderValue, Box<TokenKey>, String, Option<HeaderValue>),
    Static(HeaderValue),
}

impl Authorization {
    pub(super) fn header(&self) -> Option<&HeaderValue> {
        match self {
            Self::None => None,
            Self::Given(value) => value.as_ref(),
            Self::Basic(value) | Self::Token(value, ..) | Self::Static(value) => Some(value),
        }
    }
}

impl Client {
    /// Sends an authenticated request and answers challenges. Returns any response but a 401.
    pub async fn call(&self, call: &Call<'_>) -> Result<Response, RegistryError> {
        // Each host has a separate login. It is the client's "own" unless the URL is at another host, such as a
        // redirect target. An object store has no challenges, and gets signed requests instead.
        let login = self.login_at(&call.url);
        if let Some(objects) = self.objects().filter(|_| login.is_own()) {
            return Box::pin(objects.call(self, call)).await;
        }

        // After a denial, the call is repeated once with a newer credential, unless the caller has supplied its own.
        let mut may_renew = call.who == AuthIdentity::Ours;
        loop {
            let sent = Instant::now();
            let outcome = self.call_as(&login, call).await;
            let is_denied = match &outcome {
                // Some registries refuse a tentative HEAD request although the credential is good.
                Ok(_) | Err(RegistryError::Refused(_)) if call.is_tentative => false,
                // A redirect target that has never asked for a login refuses an expired URL, not the credential.
                Ok(_) if !login.is_own() && lock(login.schemes()).is_empty() => false,
                Ok(response) => response.status() == StatusCode::FORBIDDEN,
                Err(error) => is_denial(error),
            };

            if !(is_denied && may_renew && Box::pin(self.renew(&login, sent)).await) {
                // The host is recorded, so that an error can say where a login is needed.
                if !login.is_own() {
                    *lock(&self.0.logins.denier) = is_denied.then(|| authority(&call.url));
                }
                return outcome;
            }
            may_renew = false;
        }
    }

    /// Sends a call as `login`. What an earlier 401 has taught is given up if it fails.
    async fn call_as(&self, login: &Login<'_>, call: &Call<'_>) -> Result<Response, RegistryError> {
        let key = (call.repository.to_owned(), call.access.clone());
        let learned = lock(login.schemes()).get(&key).cloned();
        let mut outcome = self.answer_challenges(login, call).await;

        // The challenge of an earlier call may have named a wrong token service.
        if matches!(outcome, Err(RegistryError::Token { .. }))
            && let Some(learned) = learned.filter(|_| call.method.is_safe())
            && let Ok(response) = self.send(self.request(call, None), call.patience).await
        {
            if response.status().is_success() || is_redirect(response.status()) {
                return Ok(response);
            }
            if let Some(offered) = choose(login, response.headers(), call).filter(|offered| *offered != learned) {
                lock(login.schemes()).insert(key, offered);
                outcome = Box::pin(self.answer_challenges(login, call)).await;
            }
        }
        let has_passed = outcome
            .as_ref()
            .is_ok_and(|response| !response.status().is_client_error());
        if !has_passed {
            login.identity().readmit_static();
        }
        outcome
    }

    /// Sends a call, and answers the challenges of 401 responses, in at most three attempts.
    async fn answer_challenges(&self, login: &Login<'_>, call: &Call<'_>) -> Result<Response, RegistryError> {
        let mut is_anonymous = false;
        let mut renewed = false;
        let mut tried_mark_alone = false;
        for last in [false, false, true] {
            // The mark is a hash of the credential, by which a mirror can recognize the caller while the token service
            // is down. If the mirror does not accept it alone, the token is requested again.
            let has_mark = !tried_mark_alone && login.is_own() && self.mark().is_some();
            let proof = if is_anonymous {
                Ok(Authorization::None)
            } else {
                self.proof(login, call, has_mark).await
            };
            let proof = match proof {
                Err(error @ RegistryError::Token { .. }) if has_mark && error.is_transient() => {
                    tried_mark_alone = true;
                    Authorization::None
                }
                proof => proof?,
            };

            let mut request = self.request(call, proof.header());
            // A mirror relays the challenges of several hosts, and has to be told which of them this token is for.
            if let Authorization::Token(.., Some(challenger)) = &proof {
                request.headers_mut().insert(CHALLENGER, challenger.clone());
            }
            let response = match &proof {
                // Boxed: its future would enlarge every request.
                Authorization::Basic(value) => Box::pin(self.send_password(login, call, value, request)).await?,
                _ => self.send(request, call.patience).await?,
            };
            self.log_warnings(&response);
            if let Authorization::Token(_, key, text, challenger) = &proof {
                login.identity().note_answer(key, text, call, response.status());
                if login.is_own() {
                    lending::note_answer(self, call, key, text, challenger.as_ref(), response.status());
                }
            }
            // Only this node's mirror may pause this node's logins.
            if let Some(report) = response.headers().get(pauses::REFUSED)
                && is_loopback(&call.url)
            {
                pauses::adopt(&login.identity().credential(), report);
            }
            if response.status() != StatusCode::UNAUTHORIZED {
                return Ok(response);
            }

            // Some registries refuse a tentative HEAD request although the token is good, so the token is kept.
            if call.is_tentative && proof.header().is_some() {
                return Err(self.refusal(&call.method, response).await);
            }
            let key = (call.repository.to_owned(), call.access.clone());
            // The rejected token is invalidated, even if no attempt follows.
            if let Authorization::Static(value) = &proof {
                login.identity().refuse_static(value);
            }
            // Repeating a rejected password could lock the account.
            let is_final = last || matches!(proof, Authorization::Given(_) | Authorization::Basic(_));
            if is_final {
                if !matches!(proof, Authorization::Given(_)) {
                    lock(login.schemes()).remove(&key);
                }
                return Err(self.refusal(&call.method, response).await);
            }

            match choose(login, response.headers(), call) {
                Some(wanted) => {
                    lock(login.schemes()).insert(key, wanted);
                    is_anonymous = false;
                }
                // Some registries reject a stale token without a challenge; the previous challenge most likely applies.
                None if matches!(proof, Authorization::Token(..)) && !renewed => renewed = true,
                // Otherwise an anonymous request may get a challenge.
                None if proof.header().is_some() => {
                    lock(login.schemes()).remove(&key);
                    is_anonymous = true;
                }
                None => return Err(self.refusal(&call.method, response).await),
            }
        }
        unreachable!("the third attempt returns in every branch")
    }

    /// Sends a request that has the password `basic` unless that is paused, and records the answer.
    async fn send_password(
        &self,
        login: &Login<'_>,
        call: &Call<'_>,
        basic: &HeaderValue,
        request: Request,
    ) -> Result<Response, RegistryError> {
        // The identity may have another credential by now.
        let encoded = basic.to_str().unwrap_or_default().trim_start_matches("Basic ");
        let credential = Credential::from_auth(encoded).unwrap_or_default();
        let registry = &login.identity().host;
        let Some(mut attempt) = Attempt::new(&credential, registry.clone(), call) else {
            return self.send(request, call.patience).await;
        };
        if login.is_own() && *registry != self.0.host {
            attempt = attempt.through(&self.0.host);
        }

        let check = async {
            let url = if login.is_own() {
                self.url("v2/").await?
            } else {
                super::join(&call.url, "/v2/")?
            };
            let ping = Call::new(Method::GET, url, "", Access::Pull);
            let response = self.send(self.request(&ping, Some(basic)), None).await?;
            self.expect(&Method::GET, response, &[StatusCode::OK]).await.map(drop)
        };
        let begun = attempt.begin(check, |error| error.code() == Some(401)).await;
        // The next request has no password, and so gets what is public, or what a mirror grants the mark in an outage.
        begun.inspect_err(|_| {
            lock(login.schemes()).remove(&(call.repository.to_owned(), call.access.clone()));
        })?;

        let response = self.send(request, call.patience).await?;
        let status = response.status();
        if status == StatusCode::UNAUTHORIZED {
            attempt.refuse_login();
            if !call.is_tentative {
                attempt.refuse_repository(Extent::Object(call.url.path().to_owned()));
            }
        } else if status.is_success() || is_redirect(status) || status == StatusCode::NOT_FOUND {
            attempt.accept_login();
            attempt.accept_repository();
        }
        Ok(response)
    }

    /// Returns the header with which a request would be sent now; none before a challenge for its repository.
    pub async fn authorization(&self, call: &Call<'_>) -> Result<Option<HeaderValue>, RegistryError> {
        Ok(self
            .proof(&self.login_at(&call.url), call, false)
            .await?
            .header()
            .cloned())
    }

    /// Whether `url` has the scheme, host and port of this client.
    pub(super) fn is_own(&self, url: &Url) -> bool {
        self.0.base.get().is_some_and(|base| base.origin() == url.origin())
    }

    /// Builds every request to a registry or to a URL that it names. `proof` is from the [`Login`] at that URL. Another
    /// origin gets nothing that identifies the client or its caller at the registry.
    pub(super) fn request(&self, call: &Call<'_>, proof: Option<&HeaderValue>) -> Request {
        let mut request = Request::new(call.method.clone(), call.url.clone());
        *request.body_mut() = call.body.clone().map(Into::into);
        let headers = request.headers_mut();
        if !self.is_own(&call.url) {
            headers.extend(call.headers.clone());
            headers.remove(AUTHORIZATION);
            headers.extend(proof.map(|proof| (AUTHORIZATION, proof.clone())));
            return request;
        }
        headers.extend(self.0.headers.clone());
        headers.extend(call.own_headers.clone());
        headers.extend(call.headers.clone());
        if let Some(proof) = proof {
            headers.insert(AUTHORIZATION, proof.clone());
        }
        if call.who == AuthIdentity::Ours
            && let Some(mark) = self.mark()
        {
            headers.insert(MARK, mark);
        }
        request
    }

    /// Sends a request unchanged, with an optional first-byte timeout.
    pub(crate) async fn send(&self, request: Request, timeout: Option<Duration>) -> Result<Response, RegistryError> {
        self.0.traffic.count_request();
        let limit = timeout.unwrap_or(self.http().timeouts().first_byte);
        // Boxed: it would enlarge every caller's future, which is moved before it is polled.
        Ok(Box::pin(self.http().send_for(self.0.base.get(), request, limit)).await?)
    }

    /// Logs each distinct `Warning` header once.
    fn log_warnings(&self, response: &Response) {
        const MAX_WARNINGS: usize = 64;
        for warning in response.headers().get_all(WARNING) {
            let mut warned = lock(&self.0.warned);
            if warned.len() < MAX_WARNINGS && warned.insert(warning.as_bytes().to_vec()) {
                let text = String::from_utf8_lossy(warning.as_bytes()).into_owned();
                tracing::warn!(registry = self.0.host, "the registry says: {}", text.escape_debug());
            }
        }
    }

    /// Returns the authorization for a request; `is_optional` is passed to
    /// [`Identity::token`](super::token::Identity::token).
    pub(super) async fn proof(
        &self,
        login: &Login<'_>,
        call: &Call<'_>,
        is_optional: bool,
    ) -> Result<Authorization, RegistryError> {
        // A caller's own header goes only to the registry, and never to a redirect target.
        if let AuthIdentity::Caller(given) = &call.who
            && login.is_own()
        {
            return Ok(Authorization::Given(given.clone()));
        }
        if let Some(value) = login.identity().static_bearer() {
            return Ok(Authorization::Static(value));
        }

        // The scheme is that of the host's last challenge. Before the first one, requests are anonymous.
        let wanted = lock(login.schemes())
            .get(&(call.repository.to_owned(), call.access.clone()))
            .cloned();
        match wanted {
            None => Ok(Authorization::None),
            Some(AuthScheme::Basic) => Ok(login
                .identity()
                .basic()
                .map_or(Authorization::None, Authorization::Basic)),
            Some(AuthScheme::Token(key, named)) => {
                // The token service may be on loopback only if the challenger is. A remote registry therefore counts as
                // the challenger, even if the call goes to another host.
                let challenger = self.0.base.get().filter(|base| !is_loopback(base)).unwrap_or(&call.url);
                // Boxed: this rare future would enlarge every request.
                let token = Box::pin(login.identity().token(&key, challenger, call, is_optional)).await;
                let text = token.inspect_err(|_| {
                    // Storage may challenge an expired URL, and yet need no token for the next one.
                    if !login.is_own() {
                        lock(login.schemes()).clear();
                    }
                })?;
                let value = secret(&format!("Bearer {text}"))?;
                Ok(Authorization::Token(value, Box::new(key), text, named))
            }
        }
    }

    /// Converts an unexpected response to an error.
    pub async fn refusal(&self, method: &Method, response: Response) -> RegistryError {
        let url = loggable(response.url());
        let status = response.status();
        let headers = response.headers();
        // Only the registry's own challenges are kept, and not a redirect target's. A mirror relays them, and its
        // caller sends its password to the token service that they name.
        let challenges = headers
            .get_all(WWW_AUTHENTICATE)
            .iter()
            .filter(|_| self.is_own(response.url()))
            .cloned()
            .collect();
        let retry_after = retry_after(headers, SystemTime::now());
        let by_mirror = headers
            .get("x-dragonfly-error-type")
            .is_some_and(|value| value == "proxy");
        let (body, _) = match *method {
            Method::HEAD => (Bytes::new(), true),
            _ => self.http().body(response).message(MAX_ERROR_BODY).await,
        };
        let mut refusal = Refusal {
            method: method.clone(),
            url,
            status,
            retry_after,
            challenges,
            by_mirror,
            body,
        };

        // An object store's XML error is cut to its code and message, because the rest has the session token.
        if self.objects().is_some() {
            super::objects::refusal::summarize(&mut refusal);
        }
        RegistryError::Refused(Box::new(refusal))
    }

    /// Returns the response if its status is one of `wanted`.
    pub(crate) async fn expect(
        &self,
        method: &Method,
        response: Response,
        wanted: &[StatusCode],
    ) -> Result<Response, RegistryError> {
        if wanted.contains(&response.status()) {
            Ok(response)
        } else {
            Err(self.refusal(method, response).await)
        }
    }
}

/// Selects a supported challenge; Bearer first, because it shows the password to fewer hosts.
fn choose(login: &Login<'_>, headers: &HeaderMap, call: &Call<'_>) -> Option<AuthScheme> {
    let offered = challenges(headers);
    // A gateway may lead to a repository of another name.
    let repository = repository_in(&call.url)
        .filter(|_| !login.is_own())
        .unwrap_or(call.repository);
    let bearer = offered.iter().find_map(|challenge| match challenge {
        Challenge::Bearer { realm, service, scope } => {
            let realm = call.url.join(realm).ok()?;
            let own = if repository.is_empty() {
                Vec::new()
            } else {
                call.access.scopes(repository)
            };
            let mut scopes: Vec<String> = scope
                .iter()
                .flat_map(|text| text.split_ascii_whitespace())
                .map(str::to_owned)
                .collect();
            // The registry's scope suffices for a pull, but may not cover the next steps of a push.
            if scopes.is_empty() || call.access != Access::Pull {
                let less = format!("repository:{repository}:");
                scopes.retain(|scope| !scope.starts_with(&less));
                scopes.extend(own);
            }

            // The scopes are part of the token's cache key, so their order must not matter.
            scopes.sort_unstable();
            scopes.dedup();
            let key = TokenKey {
                realm,
                service: service.clone(),
                scopes,
                // After a challenge over TLS, no secret goes to a remote token service over plain HTTP.
                from_tls: call.url.scheme() == "https",
            };
            Some(AuthScheme::Token(key, headers.get(CHALLENGER).cloned()))
        }
        Challenge::Basic => None,
    });
    bearer.or_else(|| {
        let basic = offered.contains(&Challenge::Basic) && login.identity().basic().is_some();
        basic.then_some(AuthScheme::Basic)
    })
}

fn repository_in(url: &Url) -> Option<&str> {
    let path = url.path().strip_prefix("/v2/")?;
    let end = ["/blobs/", "/manifests/", "/referrers/", "/tags/"]
        .iter()
        .filter_map(|kind| path.rfind(kind))
        .max()?;
    Some(&path[..end])
}
