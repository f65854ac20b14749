//! A client for the parts of the OCI distribution protocol that Shoal uses.
//!
//! A [`Client`] talks to one host. Repositories are arguments, because they share the host's connections, token service
//! and cached challenges. A mirror is a client too: it has its own address and headers, and shares the registry's
//! credential.
//!
//! Every request is authenticated (`call`, `auth`, `token`), follows the redirects that its method allows (`redirect`),
//! and has its response headers validated (`head`). A refused password is not sent again at once ([`pauses`]).

mod auth;
mod blob;
mod call;
mod endpoint;
mod error;
pub mod head;
pub mod lending;
mod login;
mod manifest;
pub(crate) mod objects;
pub mod pauses;
mod push;
mod redirect;
mod reference;
mod token;

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use nydus_host::sync::lock;
use reqwest::{Request, Url};
use tokio::sync::OnceCell;

pub use auth::{Challenge, challenges};
pub use blob::{BlobRequest, BlobStream, Progress};
pub use error::{Refusal, RegistryError};
pub use manifest::{MAX_MANIFEST, Manifest};
pub use push::{Mounted, Payload, Upload};
pub use reference::{Reference, is_tag};

use crate::credentials::Credential;
use crate::hosts::host_of;
use crate::http::{Http, HttpError, HttpOptions, Pools, Proxy, Reach, Timeouts, Tls, is_loopback};
use call::MAX_ERROR_BODY;
pub use call::{Access, AuthIdentity, Call};
use endpoint::Endpoint;
pub use login::is_denial;
use objects::Objects;
pub use redirect::is_redirect;
use token::Identity;
pub use token::{CHALLENGER, MARK};

/// Capacity of a client's caches of challenges and redirect targets.
const MAX_CACHED: usize = 4096;

/// The first-byte timeout for a whole blob: some registries fetch it from elsewhere, or scan it, first.
pub const WHOLE_BLOB: Duration = Duration::from_secs(180);

/// The URL scheme of a registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Scheme {
    /// TLS, always.
    #[default]
    Https,
    /// Plain text.
    Http,
    /// Plain HTTP for loopback hosts without TLS, and TLS for all other hosts.
    ///
    /// With [`Tls::skip_verify`], any host without TLS gets plain HTTP, but only without a credential, which would be
    /// exposed.
    Auto,
}

/// The options of a [`Client`].
#[derive(Debug, Clone, Default)]
pub struct ClientOptions {
    /// TLS or plain text.
    pub scheme: Scheme,
    /// Certificate verification settings.
    pub tls: Tls,
    /// The timeouts.
    pub timeouts: Timeouts,
    /// The proxy setting. Requests to the token service never use [`Proxy::Url`].
    pub proxy: Proxy,
    /// The allowed addresses, also for redirects.
    pub reach: Reach,
    /// The credential to authenticate with.
    pub credential: Credential,
    /// Sent with every request to this host.
    pub headers: HeaderMap,
    /// Overrides the scheme of blob redirects (`http` or `https`).
    pub blob_url_scheme: Option<String>,
    /// Overrides the host and port of blob redirects.
    pub blob_redirected_host: Option<String>,
    /// Request and byte counters; clients may share them.
    pub traffic: Arc<Traffic>,
    /// The connection pools; clients may share them.
    pub pools: Pools,
}

impl ClientOptions {
    fn http(&self) -> HttpOptions {
        HttpOptions {
            tls: self.tls.clone(),
            timeouts: self.timeouts,
            proxy: self.proxy.clone(),
            reach: self.reach,
        }
    }
}

/// Counts requests.
#[derive(Debug, Default)]
pub struct Traffic {
    requests: AtomicU64,
}

impl Traffic {
    /// Requests sent, including those for tokens and those answered with an error.
    pub fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    pub(crate) fn count_request(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }
}

/// A client for one registry or mirror. Cheap to clone; opens no connection until it is used.
#[derive(Clone, derive_more::Debug)]
#[debug("Client(host: {:?}, scheme: {:?})", self.0.host, self.0.scheme)]
pub struct Client(Arc<Inner>);

struct Inner {
    host: String,
    scheme: Scheme,
    base: OnceCell<Url>,
    endpoint: Endpoint,
    http: Http,
    headers: HeaderMap,
    identity: Arc<Identity>,
    wanted: login::Schemes,
    targets: blob::Targets,
    logins: login::Logins,
    blob_url_scheme: Option<String>,
    blob_redirected_host: Option<String>,
    traffic: Arc<Traffic>,
    /// Whether tokens are requested with push scope.
    pushes: AtomicBool,
    /// Whether requests carry the [`token::MARK`] header.
    sends_mark: AtomicBool,
    /// The first-byte timeout for whole blobs, in seconds.
    whole_blob_timeout: AtomicU64,
    /// The `Warning` headers that were logged.
    warned: Mutex<HashSet<Vec<u8>>>,
    /// Set if the host is an object store. Its blobs are read like a registry's, and the repository is ignored.
    objects: Option<Objects>,
}

impl Client {
    /// Creates a client for `host`, which is `name[:port]`. Opens no connection; fails for an invalid host, certificate
    /// file or proxy.
    pub fn new(host: &str, options: ClientOptions) -> Result<Self, RegistryError> {
        let host = host_of(host);
        let http = options.pools.get(options.http())?;
        let token_http = match options.proxy {
            Proxy::Url(_) => options.pools.get(HttpOptions {
                proxy: Proxy::Direct,
                ..options.http()
            })?,
            Proxy::Environment | Proxy::Direct => http.clone(),
        };
        let identity = Identity::new(
            host,
            token_http,
            options.credential.clone(),
            Arc::clone(&options.traffic),
            options.scheme != Scheme::Http,
        );
        Self::assemble(host, http, Arc::new(identity), options, None)
    }

    /// Creates a client for an object store. The scheme and the credential of `options` are ignored.
    pub(crate) fn of_store(objects: Objects, options: ClientOptions) -> Result<Self, RegistryError> {
        let http = match &objects.socket {
            Some(socket) => Http::of_socket(socket.clone(), options.timeouts)?,
            None => options.pools.get(options.http())?,
        };
        let host = crate::http::authority(&objects.root);
        let identity = Identity::new(
            &host,
            http.clone(),
            Credential::Anonymous,
            Arc::clone(&options.traffic),
            true,
        );
        Self::assemble(&host, http, Arc::new(identity), options, Some(objects))
    }

    /// Creates a client that reaches `host` through a local program at `socket`, which gets `headers`.
    pub fn through_socket(
        socket: PathBuf,
        host: &str,
        headers: HeaderMap,
        timeouts: Timeouts,
    ) -> Result<Self, RegistryError> {
        let http = Http::of_socket(socket, timeouts)?;
        let options = ClientOptions {
            scheme: Scheme::Http,
            headers,
            ..ClientOptions::default()
        };
        let identity = Identity::new(
            host,
            http.clone(),
            Credential::Anonymous,
            Arc::clone(&options.traffic),
            true,
        );
        Self::assemble(host_of(host), http, Arc::new(identity), options, None)
    }

    /// Returns the objects of a store's client.
    pub(crate) fn objects(&self) -> Option<&Objects> {
        self.0.objects.as_ref()
    }

    /// Returns the headers of every request.
    pub fn headers(&self) -> &HeaderMap {
        &self.0.headers
    }

    /// Creates a client for the registry of an image.
    pub fn for_reference(reference: &Reference, options: ClientOptions) -> Result<Self, RegistryError> {
        Self::new(reference.host(), options)
    }

    /// Creates a client for a mirror of this registry. `options.credential` is ignored: the mirror shares the
    /// registry's credential and tokens.
    pub fn mirror(&self, host: &str, options: ClientOptions) -> Result<Self, RegistryError> {
        let http = options.pools.get(options.http())?;
        Self::assemble(host, http, Arc::clone(&self.0.identity), options, None)
    }

    /// Returns a client of the same host and connections with another credential.
    pub fn as_user(&self, credential: Credential) -> Result<Self, RegistryError> {
        let Inner {
            host, http, traffic, ..
        } = &*self.0;
        let tls_only = self.0.scheme != Scheme::Http;
        let identity = Identity::new(host, http.clone(), credential, Arc::clone(traffic), tls_only);
        let options = ClientOptions {
            scheme: self.0.scheme,
            traffic: Arc::clone(traffic),
            headers: self.0.headers.clone(),
            ..ClientOptions::default()
        };
        Ok(Self::assemble(host, http.clone(), Arc::new(identity), options, None)?
            .at(self.0.endpoint.clone())
            .with_headers_for_tokens())
    }

    /// Creates a client from its parts, without any I/O. `objects` is set if the host is an object store.
    fn assemble(
        host: &str,
        http: Http,
        identity: Arc<Identity>,
        options: ClientOptions,
        objects: Option<Objects>,
    ) -> Result<Self, RegistryError> {
        // Validated here, so that a bad name fails when the configuration is read.
        base_url("https", host)?;
        Ok(Self(Arc::new(Inner {
            host: host.to_owned(),
            scheme: options.scheme,
            base: OnceCell::new_with(objects.as_ref().map(|objects| objects.root.clone())),
            endpoint: Endpoint::default(),
            http,
            headers: options.headers,
            identity,
            wanted: Mutex::default(),
            targets: blob::Targets::default(),
            logins: login::Logins::default(),
            blob_url_scheme: options.blob_url_scheme.filter(|text| !text.is_empty()),
            blob_redirected_host: options.blob_redirected_host.filter(|text| !text.is_empty()),
            traffic: options.traffic,
            pushes: AtomicBool::new(false),
            sends_mark: AtomicBool::new(false),
            whole_blob_timeout: AtomicU64::new(WHOLE_BLOB.as_secs()),
            warned: Mutex::default(),
            objects,
        })))
    }

    /// Returns the host and port.
    pub fn host(&self) -> &str {
        &self.0.host
    }

    /// Returns whether the client uses plain HTTP; with [`Scheme::Auto`] it probes the host.
    pub async fn is_plain(&self) -> Result<bool, RegistryError> {
        Ok(self.url("v2/").await?.scheme() == "http")
    }

    /// Requests push scope from the first request on: some registries create a repository only when push access to it
    /// is requested.
    pub fn will_push(&self) {
        self.0.pushes.store(true, Ordering::Relaxed);
    }

    /// Sends the [`token::MARK`] header to this host, a mirror, which can identify the caller by it when no token is
    /// available.
    pub(crate) fn enable_mark(&self) {
        self.0.sends_mark.store(true, Ordering::Relaxed);
    }

    /// Returns the mark if this host receives it. Never sent in plain text: it allows guessing a weak password.
    fn mark(&self) -> Option<HeaderValue> {
        let told = self.0.sends_mark.load(Ordering::Relaxed);
        let safe = |url: &Url| url.scheme() == "https" || is_loopback(url);
        self.0
            .identity
            .mark()
            .filter(|_| told && self.0.base.get().is_some_and(safe))
    }

    /// Sets the first-byte timeout for whole blobs (default [`WHOLE_BLOB`]); ranges keep the usual one.
    pub fn wait_for_whole_blobs(&self, limit: Duration) {
        self.0
            .whole_blob_timeout
            .store(limit.as_secs().max(1), Ordering::Relaxed);
    }

    /// Returns the access to request for a read.
    fn access(&self) -> Access {
        if self.0.pushes.load(Ordering::Relaxed) {
            Access::Push
        } else {
            Access::Pull
        }
    }

    /// Returns the counters of this client.
    pub(crate) fn traffic(&self) -> &Arc<Traffic> {
        &self.0.traffic
    }

    /// Returns the HTTP client, for requests outside the protocol.
    pub fn http(&self) -> &Http {
        &self.0.http
    }

    /// Replaces the credential, also in clones and mirrors, and drops the tokens obtained with the old one.
    pub fn set_credential(&self, credential: Credential) {
        self.0.identity.replace(credential);
        self.forget();
    }

    /// Returns whether this is the credential in use.
    pub(crate) fn uses(&self, credential: &Credential) -> bool {
        self.0.identity.is(credential)
    }

    /// Returns whether the host has asked for a token or password.
    pub fn was_challenged(&self) -> bool {
        !lock(&self.0.wanted).is_empty()
    }

    /// Returns whether a request that was `sent` then would now get another token.
    pub(crate) fn drop_old_tokens(&self, sent: tokio::time::Instant) -> bool {
        self.0.identity.drop_old_tokens(sent)
    }

    /// Clears the cached challenges and redirect targets.
    pub(crate) fn forget(&self) {
        lock(&self.0.wanted).clear();
        self.0.targets.clear();
    }

    /// Sends `GET /v2/`, which checks that the registry is reachable and accepts the credential.
    pub async fn ping(&self) -> Result<(), RegistryError> {
        let url = self.url("v2/").await?;
        let call = Call::new(Method::GET, url, "", Access::Pull);
        let response = self.call(&call).await?;
        self.expect(&Method::GET, response, &[StatusCode::OK]).await.map(drop)
    }

    /// Returns the URL of `path`; with [`Scheme::Auto`] the first call probes for TLS.
    pub async fn url(&self, path: &str) -> Result<Url, RegistryError> {
        let base = self.0.base.get_or_try_init(|| self.find_base()).await?;
        self.0.endpoint.url(base, path)
    }

    /// Returns the URL of a repository's blob, manifest or list of referrers.
    async fn url_of(&self, repository: &str, kind: &str, target: &str) -> Result<Url, RegistryError> {
        let path = format!("v2/{}/{kind}/{}", name(repository)?, name(target)?);
        self.url(&path).await
    }

    /// Decides between HTTPS and plain HTTP, probing the host if the settings allow both, and returns its base URL.
    async fn find_base(&self) -> Result<Url, RegistryError> {
        let https = base_url("https", &self.0.host)?;
        let plain = base_url("http", &self.0.host)?;
        match self.0.scheme {
            _ if self.0.endpoint.has_either_scheme => Box::pin(self.prefer_tls(https, plain)).await,
            Scheme::Https => Ok(https),
            Scheme::Http => Ok(plain),
            Scheme::Auto if is_loopback(&plain) => {
                if self.accepts_plain_http(&plain).await? {
                    Ok(plain)
                } else {
                    Ok(https)
                }
            }
            // A remote host may fall back to plain HTTP only with `skip_verify`, and never with a credential.
            Scheme::Auto if !self.0.http.skips_verification() => Ok(https),
            Scheme::Auto => {
                let probe = Request::new(Method::GET, join(&https, "v2/")?);
                self.0.traffic.count_request();
                match self.0.http.send(probe).await {
                    Ok(_) => Ok(https),
                    // A host that is down shows nothing, so the next call asks again.
                    Err(error) if !self.accepts_plain_http(&plain).await.unwrap_or(false) => Err(error.into()),
                    Err(_) if self.0.identity.is(&Credential::Anonymous) => Ok(plain),
                    Err(_) => Err(RegistryError::WouldLeak {
                        to: self.0.host.clone(),
                    }),
                }
            }
        }
    }

    /// Probes whether the host answers plain HTTP. Safe, since it sends no credential.
    async fn accepts_plain_http(&self, plain: &Url) -> Result<bool, RegistryError> {
        self.0.traffic.count_request();
        let mut probe = Request::new(Method::GET, join(plain, "v2/")?);
        *probe.headers_mut() = self.0.headers.clone();
        match self.0.http.send(probe).await {
            // Go and nginx answer a plain request on a TLS port with 400 and an explanation.
            Ok(response) if response.status() == StatusCode::BAD_REQUEST => {
                let (body, _) = self.0.http.body(response).message(MAX_ERROR_BODY).await;
                Ok(!String::from_utf8_lossy(&body).contains("HTTPS"))
            }
            Ok(_) => Ok(true),
            Err(error @ (HttpError::Connect { .. } | HttpError::Silent { .. })) => Err(error.into()),
            // Other TLS servers close the connection.
            Err(_) => Ok(false),
        }
    }
}

fn base_url(scheme: &str, host: &str) -> Result<Url, RegistryError> {
    let is_invalid = |character: char| character.is_whitespace() || matches!(character, '/' | '?' | '#' | '@' | '\\');
    if host.is_empty() || host.contains(is_invalid) {
        return Err(RegistryError::Name(host.to_owned()));
    }
    Url::parse(&format!("{scheme}://{host}/")).map_err(|_| RegistryError::Name(host.to_owned()))
}

fn join(base: &Url, path: &str) -> Result<Url, RegistryError> {
    base.join(path).map_err(|_| RegistryError::Name(path.to_owned()))
}

/// Validates a repository, tag or digest, so that it cannot escape its part of a URL.
pub(crate) fn name(text: &str) -> Result<&str, RegistryError> {
    let fits = |part: &str| {
        !part.is_empty()
            && part != "."
            && part != ".."
            && part
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"._-:+".contains(&byte))
    };
    if text.split('/').all(fits) {
        Ok(text)
    } else {
        Err(RegistryError::Name(text.to_owned()))
    }
}

/// Creates a header value that is marked sensitive.
fn secret(text: &str) -> Result<HeaderValue, RegistryError> {
    let mut value = HeaderValue::from_str(text).map_err(|_| RegistryError::Name("a credential".to_owned()))?;
    value.set_sensitive(true);
    Ok(value)
}

/// Converts configured `name: value` pairs to headers. The error is the name of the first invalid pair.
pub fn headers<'h>(pairs: impl IntoIterator<Item = (&'h String, &'h String)>) -> Result<HeaderMap, String> {
    let mut map = HeaderMap::new();
    for (name, value) in pairs {
        let (Ok(key), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) else {
            return Err(name.clone());
        };
        map.insert(key, value);
    }
    Ok(map)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn mark_requires_tls_or_loopback() {
        for (host, scheme, is_sent) in [
            ("127.0.0.1:4001", Scheme::Http, true),
            ("mirror.invalid", Scheme::Https, true),
            ("mirror.invalid", Scheme::Http, false),
        ] {
            let credential = Credential::Basic {
                user: "u".into(),
                password: "p".into(),
            };
            let client = Client::new(
                host,
                ClientOptions {
                    scheme,
                    credential,
                    ..ClientOptions::default()
                },
            )
            .unwrap();
            client.url("v2/").await.unwrap();
            assert_eq!(client.mark(), None, "only mirrors get it");
            client.enable_mark();
            assert_eq!(client.mark().is_some(), is_sent, "{host}");
        }
    }
}
