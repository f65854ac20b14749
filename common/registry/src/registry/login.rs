//! Whose credential answers a challenge, and its renewal.
//!
//! A host that the registry leads to may ask for a login of its own. It has a separate identity, which is anonymous
//! unless the program has a lookup that knows that host.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

use futures::future::BoxFuture;
use nydus_host::lru::Lru;
use nydus_host::sync::lock;
use url::{Origin, Url};

use super::call::AuthScheme;
use super::token::Identity;
use super::{Access, Client, MAX_CACHED, RegistryError, Scheme};
use crate::credentials::Credential;
use crate::http::{authority, is_loopback};

/// Returns the current credential of a `host[:port]`; none if that cannot be found out.
type Lookup = Box<dyn Fn(String) -> BoxFuture<'static, Option<Credential>> + Send + Sync>;

/// What a host has demanded, by repository and access.
pub(super) type Schemes = Mutex<Lru<(String, Access), AuthScheme, MAX_CACHED>>;

/// The state of a client's logins, besides its own identity.
#[derive(Default)]
pub(super) struct Logins {
    lookup: OnceLock<Lookup>,
    renewal: tokio::sync::Mutex<Renewal>,
    others: Mutex<Lru<Origin, Arc<OtherHost>, MAX_CACHED>>,
    /// The other host that has denied the last request to any of them.
    pub(super) denier: Mutex<Option<String>>,
}

/// When a credential was last looked up, and when that last gave another one.
#[derive(Default)]
struct Renewal {
    asked: Option<Instant>,
    changed: Option<Instant>,
}

pub(super) struct OtherHost {
    url: Url,
    identity: Identity,
    schemes: Schemes,
    renewal: tokio::sync::Mutex<Renewal>,
}

/// The login at one host.
pub(super) enum Login<'c> {
    Own(&'c Client),
    Other(Arc<OtherHost>),
}

impl Login<'_> {
    pub(super) fn is_own(&self) -> bool {
        matches!(self, Self::Own(_))
    }

    pub(super) fn identity(&self) -> &Identity {
        match self {
            Self::Own(client) => &client.0.identity,
            Self::Other(host) => &host.identity,
        }
    }

    pub(super) fn schemes(&self) -> &Schemes {
        match self {
            Self::Own(client) => &client.0.wanted,
            Self::Other(host) => &host.schemes,
        }
    }
}

impl Client {
    /// Has `lookup` name the current credential of any `host[:port]` that denies a request. Only the first call has an
    /// effect.
    pub fn renew_with<F>(&self, lookup: impl Fn(String) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Option<Credential>> + Send + 'static,
    {
        self.0
            .logins
            .lookup
            .get_or_init(|| Box::new(move |host| Box::pin(lookup(host))));
    }

    /// Returns the host to which this one has redirected last, if that has denied the request.
    pub(crate) fn denied_elsewhere(&self) -> Option<String> {
        lock(&self.0.logins.denier).clone()
    }

    pub(super) fn login_at(&self, url: &Url) -> Login<'_> {
        if self.is_own(url) {
            return Login::Own(self);
        }
        let mut others = lock(&self.0.logins.others);
        let host = others.entry(url.origin()).or_insert_with(|| {
            Arc::new(OtherHost {
                url: url.clone(),
                identity: self.0.identity.anonymous(&authority(url)),
                schemes: Schemes::default(),
                renewal: tokio::sync::Mutex::default(),
            })
        });
        Login::Other(Arc::clone(host))
    }

    /// Returns whether there is a newer credential than that of a request which was `sent` then. Concurrent requests
    /// share one lookup.
    pub(super) async fn renew(&self, login: &Login<'_>, sent: Instant) -> bool {
        let Some(lookup) = self.0.logins.lookup.get() else {
            return false;
        };

        // No credential is looked up for a remote host without TLS, unless plain HTTP was configured.
        let is_safe = |url: &Url| url.scheme() == "https" || is_loopback(url) || self.0.scheme == Scheme::Http;
        let (url, renewal) = match login {
            Login::Own(_) => (self.0.base.get(), &self.0.logins.renewal),
            Login::Other(host) => (Some(&host.url), &host.renewal),
        };
        let Some(url) = url.filter(|url| is_safe(url)) else {
            return false;
        };

        let mut renewal = renewal.lock().await;
        // A lookup that ended after the request was sent is recent enough, and is not repeated.
        if renewal.asked.is_none_or(|asked| asked < sent) {
            let host = if login.is_own() {
                self.0.host.clone()
            } else {
                authority(url)
            };
            if let Some(credential) = lookup(host).await.filter(|found| !login.identity().is(found)) {
                login.identity().replace(credential);
                renewal.changed = Some(Instant::now());
            }
            renewal.asked = Some(Instant::now());
        }
        renewal.changed.is_some_and(|changed| changed >= sent)
    }
}

/// Whether another credential may help. ECR refuses an expired password with 403, and OAuth an expired grant with 400.
pub fn is_denial(error: &RegistryError) -> bool {
    match error.code() {
        Some(401 | 403) => true,
        Some(400) => matches!(error, RegistryError::Token { .. }),
        _ => false,
    }
}
