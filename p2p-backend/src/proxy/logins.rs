//! Gets a registry's tokens for callers that have only a password.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use http::header::ACCEPT;
use http::{HeaderValue, Method, StatusCode};
use nydus_host::sync::lock;
use nydus_host::text;
use nydus_registry::registry::{Access, Call, Client, RegistryError};
use nydus_scheduler::AuthKeys;

use super::ANY_MANIFEST;
use crate::services::Services;
use crate::upstream::{self, Upstreams};

/// Beyond this many logins all are dropped, which costs a token each.
const MAX_LOGINS: usize = 1024;

#[derive(Debug, Clone)]
struct Login {
    /// It has met the registry's challenge.
    client: Client,
    /// During an outage the caller's grants are found by it.
    last: Option<HeaderValue>,
}

/// Registry, repository and caller.
type Key = (String, String, Option<[u8; 32]>);

/// The status to answer with, and the cause.
#[derive(Debug, thiserror::Error)]
#[error("{1}")]
pub(crate) struct LoginError(pub(crate) StatusCode, pub(crate) String);

/// The logins that the mirror has made for its callers.
#[derive(Debug)]
pub(crate) struct Logins {
    upstreams: Arc<Upstreams>,
    keys: AuthKeys,
    logins: Mutex<HashMap<Key, Login>>,
}

impl Logins {
    pub(crate) fn new(services: &Services) -> Arc<Self> {
        Arc::new(Self { upstreams: services.upstreams.clone(), keys: services.keys, logins: Mutex::default() })
    }

    /// Returns the header with which a caller with the header `theirs` reads a repository. `path` is something that it is about to read there.
    pub(crate) async fn log_in(
        &self,
        registry: &str,
        repository: &str,
        path: &str,
        theirs: Option<&HeaderValue>,
    ) -> Result<Option<HeaderValue>, LoginError> {
        let (_, lends) = self
            .upstreams
            .links()
            .registry_client(registry)
            .ok_or_else(|| LoginError(StatusCode::BAD_REQUEST, format!("{registry} is not configured")))?;

        let account = match theirs.map(|value| value.to_str().unwrap_or_default().strip_prefix("Basic ")) {
            None if !lends => "",
            Some(Some(account)) => account,
            // A token, or the lent account.
            _ => return Ok(theirs.cloned()),
        };
        let key = (registry.to_owned(), repository.to_owned(), theirs.map(|value| self.keys.caller(value.as_bytes())));
        let known = lock(&self.logins).get(&key).cloned();
        let credential = nydus_registry::Credential::from_auth(account)
            .map_err(|error| LoginError(StatusCode::BAD_REQUEST, error.to_string()))?;
        let head = upstream::Call {
            method: Method::HEAD,
            registry,
            repo: repository,
            path,
            accept: Some(&ANY_MANIFEST),
            ..Default::default()
        };
        let own = match Box::pin(self.upstreams.challenger(&head)).await {
            Ok(Some(challenger)) => challenger,
            // The read that follows meets the same failure, and reports it.
            Ok(None) | Err(_) => return Ok(known.and_then(|known| known.last)),
        };
        let known = known.filter(|known| known.client.host() == own.host());
        let attempt = async {
            let client = known.as_ref().map_or_else(|| own.as_user(credential), |known| Ok(known.client.clone()))?;
            let mut call =
                Call::new(Method::HEAD, client.url(path.trim_start_matches('/')).await?, repository, Access::Pull);
            call.headers.insert(ACCEPT, ANY_MANIFEST.clone());
            call.is_tentative = path.rsplit('/').nth(1) == Some("blobs");
            if known.is_none() {
                match client.call(&call).await {
                    // The read itself shows whether the login is good.
                    Err(RegistryError::Refused(_)) if call.is_tentative => {}
                    answer => drop(answer?),
                }
            }
            Ok::<_, RegistryError>(Login { last: client.authorization(&call).await?, client })
        };
        match Box::pin(attempt).await {
            Ok(login) => {
                let mut logins = lock(&self.logins);
                if logins.len() >= MAX_LOGINS {
                    logins.clear();
                }
                Ok(logins.entry(key).insert_entry(login).get().last.clone())
            }
            Err(error) if error.is_transient() => Ok(known.and_then(|known| known.last)),
            Err(error) => Err(LoginError(error.status().unwrap_or(StatusCode::BAD_GATEWAY), text::report(&error))),
        }
    }

    /// Forgets the logins to a repository after a 401: the registry may have begun to ask for a token.
    pub(crate) fn log_out(&self, registry: &str, repository: &str, status: StatusCode) {
        if status == StatusCode::UNAUTHORIZED {
            lock(&self.logins).retain(|key, _| (&*key.0, &*key.1) != (registry, repository));
        }
    }
}
