//! Gets a registry's tokens for callers that have only a password.

use std::sync::{Arc, Mutex};

use axum::extract::Request;
use axum::response::Response;
use http::header::{ACCEPT, AUTHORIZATION};
use http::{HeaderValue, Method, StatusCode};
use nydus_host::lru::Lru;
use nydus_host::sync::lock;
use nydus_host::text;
use nydus_registry::registry::{Access, Call, Client, MARK, RegistryError};
use nydus_scheduler::AuthKeys;

use super::{ANY_MANIFEST, CONTENT_DIGEST, Proxy};
use crate::services::Services;
use crate::upstream::refusal::Revocation;
use crate::upstream::{self, Upstreams};

/// Beyond this many logins the least recently used one is dropped, which costs a token.
const MAX_LOGINS: usize = 1024;

#[derive(Debug, Clone)]
struct Login {
    /// It has met the registry's challenge.
    client: Client,
    /// During an outage the caller's grants are found by it.
    last: Option<HeaderValue>,
}

impl Login {
    /// Gets the header with which `client` reads `path`. A new client first makes a request to meet the challenge.
    async fn obtain(client: Client, read: &upstream::Call<'_>, is_new: bool) -> Result<Self, RegistryError> {
        let path = read.path;
        let mut call = Call::new(
            Method::HEAD,
            client.url(path.trim_start_matches('/')).await?,
            read.repo,
            Access::Pull,
        );
        call.ignores_pause = read.is_containerd;
        call.headers.insert(ACCEPT, ANY_MANIFEST.clone());

        // public.ecr.aws answers HEAD for a blob with 401 although the token is good.
        call.is_tentative = path.rsplit('/').nth(1) == Some("blobs");
        if is_new {
            match client.call(&call).await {
                // The read itself shows whether the login is good.
                Err(RegistryError::Refused(_)) if call.is_tentative => {}
                // A login that has met no challenge in an outage would never get a token.
                Ok(answer) if answer.status().is_server_error() || answer.status() == StatusCode::TOO_MANY_REQUESTS => {
                    return Err(client.refusal(&Method::HEAD, answer).await);
                }
                answer => drop(answer?),
            }
        }
        Ok(Self {
            last: client.authorization(&call).await?,
            client,
        })
    }
}

/// Registry, repository and caller.
type Key = (String, String, Option<[u8; 32]>);

/// The status to answer with, and the cause.
#[derive(Debug, thiserror::Error)]
#[error("{1}")]
pub struct LoginError(pub StatusCode, pub String);

/// The logins that the mirror has made for its callers.
#[derive(Debug)]
pub struct Logins {
    upstreams: Arc<Upstreams>,
    keys: AuthKeys,
    logins: Mutex<Lru<Key, Login, MAX_LOGINS>>,
}

impl Logins {
    pub fn new(services: &Services) -> Arc<Self> {
        Arc::new(Self {
            upstreams: services.upstreams.clone(),
            keys: services.keys,
            logins: Mutex::default(),
        })
    }

    /// Exchanges a caller's `Authorization`, `theirs`, for the one that the registry accepts for a repository. `path`
    /// is something that the caller is about to read there.
    pub async fn log_in(
        &self,
        registry: &str,
        repository: &str,
        path: &str,
        theirs: Option<&HeaderValue>,
    ) -> Result<Option<HeaderValue>, LoginError> {
        self.log_in_for(registry, repository, path, theirs, false).await
    }

    /// The same for any caller. No pause of a refused password holds back a pull of containerd.
    async fn log_in_for(
        &self,
        registry: &str,
        repository: &str,
        path: &str,
        theirs: Option<&HeaderValue>,
        is_containerd: bool,
    ) -> Result<Option<HeaderValue>, LoginError> {
        let (_, lends) = self
            .upstreams
            .links()
            .registry_client(registry)
            .ok_or_else(|| LoginError(StatusCode::BAD_REQUEST, format!("{registry} is not configured")))?;

        // A client has one login for this mirror, and a hub's token must not reach a registry.
        let theirs = self.upstreams.meant_for(registry, theirs);
        let account = match theirs.map(|value| value.to_str().unwrap_or_default().strip_prefix("Basic ")) {
            // Without a shared account (`lend`), a caller that has no credential gets an anonymous token.
            None if !lends => "",
            Some(Some(account)) => account,
            // The caller has a token, or reads with the lent account.
            _ => return Ok(theirs.cloned()),
        };
        let key = self.key(registry, repository, theirs);
        let known = lock(&self.logins).get(&key).cloned();
        let credential = nydus_registry::Credential::from_auth(account)
            .map_err(|error| LoginError(StatusCode::BAD_REQUEST, error.to_string()))?;

        // A registry may have several hosts, and the login is for the one that challenges this request.
        let head = upstream::Call {
            method: Method::HEAD,
            registry,
            repo: repository,
            path,
            accept: Some(&ANY_MANIFEST),
            is_containerd,
            ..Default::default()
        };
        let own = match Box::pin(self.upstreams.challenger(&head)).await {
            Ok(Some(challenger)) => challenger,
            // Either no login is needed, or the read that follows meets the same failure and reports it.
            Ok(None) | Err(_) => return Ok(known.and_then(|known| known.last)),
        };

        let known = known.filter(|known| known.client.host() == own.host());
        let attempt = async {
            let client = known
                .as_ref()
                .map_or_else(|| own.as_user(credential), |known| Ok(known.client.clone()))?;
            Login::obtain(client, &head, known.is_none()).await
        };

        match Box::pin(attempt).await {
            Ok(login) => {
                let header = login.last.clone();
                lock(&self.logins).insert(key, login);
                Ok(header)
            }
            // During an outage the caller's cached grants are found by its last token.
            Err(error) if error.is_transient() => Ok(known.and_then(|known| known.last)),
            Err(error) => {
                // A refused login is dropped, because its last token would go on opening the cache in an outage.
                if Revocation::of_login(&error).is_repository() {
                    lock(&self.logins).remove(&key);
                }
                Err(LoginError(
                    error.status().unwrap_or(StatusCode::BAD_GATEWAY),
                    text::report(&error),
                ))
            }
        }
    }

    /// Forgets the login of one caller after a 401: the registry may have begun to ask for a token.
    pub fn log_out(&self, registry: &str, repository: &str, theirs: Option<&HeaderValue>, status: StatusCode) {
        if status == StatusCode::UNAUTHORIZED {
            let key = self.key(registry, repository, self.upstreams.meant_for(registry, theirs));
            lock(&self.logins).remove(&key);
        }
    }

    fn key(&self, registry: &str, repository: &str, theirs: Option<&HeaderValue>) -> Key {
        (
            registry.to_owned(),
            repository.to_owned(),
            theirs.map(|value| self.keys.caller(value.as_bytes())),
        )
    }

    /// Answers a request whose caller has a password or nothing, with the token that the mirror gets for it.
    pub async fn answer(&self, mut request: Request, proxy: &Arc<Proxy>) -> Response {
        let mut logged_in = None;
        // The proxy reports a request that does not parse, and the registry's answer to one without a token.
        let parsed = proxy
            .parser
            .read(request.method(), request.uri(), request.headers())
            .ok();
        if let Some(parsed) = &parsed
            && let Some((registry, repo)) = parsed.registry.as_deref().zip(parsed.target.repo())
        {
            // The token hides the password, whose mark keeps the grants across a restart.
            request.headers_mut().extend(parsed.mark().map(|mark| (MARK, mark)));
            let is_containerd = parsed.containerd.is_some();
            match self
                .log_in_for(
                    registry,
                    repo,
                    request.uri().path(),
                    parsed.authorization.as_ref(),
                    is_containerd,
                )
                .await
            {
                Ok(token) => {
                    logged_in = Some((registry, repo, parsed.authorization.as_ref(), token.is_some()));
                    token.map(|token| request.headers_mut().insert(AUTHORIZATION, token));
                }
                Err(error) => tracing::debug!(%error, registry, repo, "could not get a token for a caller"),
            }
        }

        let answer = proxy.clone().answer(request).await;
        if let Some((registry, repo, theirs, has_token)) = logged_in {
            // This drops the login only after a 401: the registry may have begun to ask for a token.
            self.log_out(registry, repo, theirs, answer.status());
            // The status page names only public images, and a read with a token does not show whether this is one.
            if let Some(Ok(digest)) = answer
                .headers()
                .get(CONTENT_DIGEST)
                .filter(|_| has_token)
                .map(HeaderValue::to_str)
            {
                proxy.naming.publish_if_public(registry, repo, digest);
            }
        }
        answer
    }
}
