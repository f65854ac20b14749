//! The HTTP client for blob sources: pooled connections, and a timeout for every phase.
//!
//! A source may refuse the connection, accept and never respond, or stall in the middle of a body. Each case has its
//! own limit in [`Timeouts`]; none limits a body that makes progress, however large.
//!
//! Redirects are never followed here: the caller decides whether the next hop gets the credentials. Bodies are never
//! decompressed: blob digests cover the bytes on the wire.
//!
//! Clients with equal options share connections if they use the same [`Pools`]: a daemon with a thousand images of one
//! registry needs one pool and one copy of the system's certificates.
//!
//! A pooled connection may die while idle, which shows only on the next request: as a reset, an EOF or a TCP timeout.
//! That request is retried at once on a new connection, and does not count as a failure. A connection that dies
//! silently, stays open without responding, or answers with 429 or a 5xx, retires its whole pool (`lanes`).

mod authorities;
mod body;
mod bulk;
mod certificates;
mod contact;
mod curves;
mod environment;
mod error;
mod lanes;
mod lookup;
mod mirror_port;
mod policy;
mod pools;
mod precedence;
mod public;
mod resolver;
mod slow_lookup;
mod steps;
mod tunnel;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt as _;
use nydus_host::sync::lock;
use reqwest::header::{HeaderMap, HeaderValue};
use reqwest::{Method, Request, Response, StatusCode, Url};
use rustls::{ClientConfig, RootCertStore};
use tower::util::{MapFutureLayer, MapResultLayer};

pub use body::Body;
pub use bulk::{BULK, Bulk};
pub use certificates::{CertificateFile, Certificates};
pub use contact::Contact;
pub use environment::ProxyVariables;
pub use error::HttpError;
pub use lookup::add_fallback_resolver;
pub use policy::Policy;
pub use pools::Pools;
pub use public::is_public_url;
pub use resolver::Reach;
pub(crate) use steps::step;
pub use steps::{Step, Steps};

use environment::Environment;
use error::{certificate_error, connect_reason, is_unacknowledged, root_cause};
use lanes::{Kind, Lane, Lanes};
use mirror_port::MirrorPort;
use precedence::Precedence;
use resolver::Resolver;
use slow_lookup::SlowLookup;

/// What containerd allows for a name lookup and a connection, and again for a response's headers. The last way to a
/// registry gets as much, so that no read fails where a pull would not.
pub const PATIENCE: Duration = Duration::from_secs(30);

/// How a pool treats its connections.
#[derive(Debug, Clone, Copy)]
struct Tuning {
    /// Unread bytes of a response over HTTP/2. They are in memory.
    stream_window: u32,
    idle_timeout: Duration,
}

impl Tuning {
    /// Load balancers silently drop idle connections after 60 s.
    const SHARED: Self = Self {
        stream_window: 4 << 20,
        idle_timeout: Duration::from_secs(45),
    };
    /// A bulk transfer has dozens of connections, and a server that limits their number would shut other nodes out.
    const BULK: Self = Self {
        stream_window: 2 << 20,
        idle_timeout: Duration::from_secs(1),
    };
}

/// The timeouts for the phases of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Timeouts {
    /// From the first packet to an established connection, TLS included. A slow name lookup has 30 s of its own.
    pub connect: Duration,
    /// From the request to the response headers, including the connect.
    pub first_byte: Duration,
    /// Between two reads of a body.
    pub stall: Duration,
}

impl Timeouts {
    /// The timeouts for a registry: it may have to read cold storage, so the first byte gets 10 s. Only a request with
    /// more patience than that uses all of `connect`. The kernel gives up on a dead address after a third of `stall`.
    pub const REGISTRY: Self = Self {
        connect: PATIENCE,
        first_byte: Duration::from_secs(10),
        stall: Duration::from_secs(10),
    };
    /// The timeouts for a mirror: it is near and the registry is the fallback, so the first byte gets 5 s.
    pub const MIRROR: Self = Self {
        connect: Duration::from_secs(3),
        first_byte: Duration::from_secs(5),
        ..Self::REGISTRY
    };

    /// Returns these timeouts with `connect` and `first_byte` lowered to the configured values.
    ///
    /// `None`, zero and larger values change nothing: a long timeout in a configuration is meant for whole transfers,
    /// and must not make a dead source cost more.
    #[must_use]
    pub(crate) fn lowered(self, connect: Option<Duration>, first_byte: Option<Duration>) -> Self {
        let lower = |own: Duration, asked: Option<Duration>| match asked {
            Some(asked) if !asked.is_zero() => own.min(asked),
            _ => own,
        };
        Self {
            connect: lower(self.connect, connect),
            first_byte: lower(self.first_byte, first_byte),
            ..self
        }
    }
}

impl Default for Timeouts {
    fn default() -> Self {
        Self::REGISTRY
    }
}

/// Certificate verification settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Tls {
    /// Accepts any certificate. For testing.
    pub skip_verify: bool,
    /// PEM files with CAs to trust besides the system's.
    pub ca_cert_files: Vec<PathBuf>,
}

/// The proxy setting.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub enum Proxy {
    /// Follows `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY` as Go does; loopback addresses are always
    /// reached directly.
    #[default]
    Environment,
    /// No proxy.
    Direct,
    /// This proxy for all requests. The URL may hold a user and password.
    Url(String),
}

/// The options shared by the connections of a pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct HttpOptions {
    /// Certificate verification settings.
    pub tls: Tls,
    /// The timeouts.
    pub timeouts: Timeouts,
    /// The proxy setting.
    pub proxy: Proxy,
    /// The allowed addresses.
    pub reach: Reach,
}

/// Returns the User-Agent: program and version, so that registry logs distinguish the mirror from its callers.
fn agent() -> String {
    let program = std::env::current_exe()
        .ok()
        .and_then(|path| Some(path.file_name()?.to_str()?.to_owned()));
    let program = program.filter(|name| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-'));
    format!(
        "{}/{}",
        program.as_deref().unwrap_or("shoal"),
        env!("CARGO_PKG_VERSION")
    )
}

/// A pool of connections with one set of options. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("Http(options: {:?})", self.0.options)]
pub struct Http(Arc<Inner>);

struct Inner {
    options: HttpOptions,
    tls: ClientConfig,
    /// For the proxy of a tunnel, which is always verified.
    proxy_tls: ClientConfig,
    lanes: Arc<Lanes>,
    precedence: Precedence,
    environment: Environment,
    /// Whether the rule of `public` applies.
    is_public_only: bool,
    mirror_port: MirrorPort,
    /// Replaces the host of every request.
    socket: Option<PathBuf>,
    /// Whether each configured host is on loopback.
    local_hosts: Mutex<HashMap<String, bool>>,
}

impl Http {
    /// Creates a client. `contents` holds the PEM text of each of the options' `ca_cert_files`.
    fn new(
        pools: &Pools,
        options: HttpOptions,
        contents: &[Vec<u8>],
        socket: Option<PathBuf>,
    ) -> Result<Self, HttpError> {
        // A process has one provider; the first one installed wins, and any will do.
        drop(rustls::crypto::ring::default_provider().install_default());

        let mut authorities = RootCertStore::empty();
        for (path, pem) in options.tls.ca_cert_files.iter().zip(contents) {
            authorities::read(pem, &mut authorities).map_err(|reason| HttpError::certificates(path, reason))?;
        }
        authorities.add_parsable_certificates(pools.certificates.roots().map_err(HttpError::Client)?);
        let config = |skip_verify| {
            authorities::config(authorities.clone(), skip_verify).map_err(|error| HttpError::Client(error.to_string()))
        };

        // A tunnel's proxy is always verified, and is shown no client certificate.
        let proxy_tls = config(false)?;
        let mut tls = config(options.tls.skip_verify)?;
        tls.client_auth_cert_resolver = pools.certificates.resolver().map_err(HttpError::Client)?;

        let proxied = matches!(options.proxy, Proxy::Url(_));
        let environment = Environment::of_process().inheriting(&pools.inherited);
        let http = Self(Arc::new(Inner {
            options,
            tls,
            proxy_tls,
            lanes: Arc::default(),
            precedence: Precedence::default(),
            environment,
            is_public_only: pools.is_public_only,
            mirror_port: pools.mirror_port,
            socket,
            local_hosts: Mutex::default(),
        }));
        // Built eagerly, so that invalid options fail here and not in the first request.
        http.lane(Kind::of(proxied))?;
        Ok(http)
    }

    /// Returns a pool whose connections all go to a unix socket.
    pub(crate) fn of_socket(socket: PathBuf, timeouts: Timeouts) -> Result<Self, HttpError> {
        let options = HttpOptions {
            timeouts,
            proxy: Proxy::Direct,
            ..HttpOptions::default()
        };
        Self::new(&Pools::default(), options, &[], Some(socket))
    }

    /// Returns the timeouts.
    pub fn timeouts(&self) -> Timeouts {
        self.0.options.timeouts
    }

    /// Returns whether certificate verification is disabled.
    pub(crate) fn skips_verification(&self) -> bool {
        self.0.options.tls.skip_verify
    }

    /// Sends `request` and returns the response headers; [`Body`] reads the body. An error status is not an error here.
    pub async fn send(&self, request: Request) -> Result<Response, HttpError> {
        // Boxed: it would enlarge every caller's future, which is moved before it is polled.
        Box::pin(self.send_within(request, self.timeouts().first_byte)).await
    }

    /// Like [`Http::send`], with `limit` as the first-byte timeout.
    pub(crate) async fn send_within(&self, request: Request, limit: Duration) -> Result<Response, HttpError> {
        self.send_for(None, request, limit).await
    }

    /// The same for a URL that the configured host `own` may have named, by a redirect, a link or a challenge. Where
    /// addresses are restricted, only a host on loopback can lead there.
    pub async fn send_for(&self, own: Option<&Url>, request: Request, limit: Duration) -> Result<Response, HttpError> {
        self.0
            .precedence
            .send(request, |request| self.send_after_lookups(own, request, limit).boxed())
            .await
    }

    /// Sends a request, and again after a slow name lookup, which thereby takes nothing from the other timeouts.
    async fn send_after_lookups(
        &self,
        own: Option<&Url>,
        request: Request,
        limit: Duration,
    ) -> Result<Response, HttpError> {
        let again = request.try_clone();
        let mut slow_lookup = None;
        let outcome = self.send_once(own, request, limit, &mut slow_lookup).await;
        let (Some(lookup), Some(again), Err(HttpError::Connect { host, proxy, .. })) = (slow_lookup, again, &outcome)
        else {
            return outcome;
        };
        if let Err(error) = step(Step::Connection, lookup.finish()).await {
            return Err(HttpError::Connect {
                host: host.clone(),
                proxy: proxy.clone(),
                reason: error.to_string(),
                slow: true,
            });
        }
        self.send_once(own, again, limit, &mut None).await
    }

    /// Sends a request, and waits at most `limit` for its headers. `own` is the host that has directed this client to
    /// the request's URL. If the connection fails for want of a lookup, that is left in `slow_lookup`.
    async fn send_once(
        &self,
        own: Option<&Url>,
        request: Request,
        limit: Duration,
        slow_lookup: &mut Option<SlowLookup>,
    ) -> Result<Response, HttpError> {
        let url = request.url().clone();
        let kind = self.permitted_kind(own, &url).await?;
        // A host that the operator has named is recorded, so that a caller can test whether it is late or unreachable.
        if kind != Kind::Remote && !self.0.is_public_only && self.0.options.proxy == Proxy::Environment {
            contact::note(self, &url);
        }

        // Only a GET or a HEAD is repeated if its connection breaks.
        let again = match *request.method() {
            Method::GET | Method::HEAD => request.try_clone(),
            _ => None,
        };

        // A lane is a connection pool, and each request of a bulk transfer has one to itself. If a server has recently
        // left new connections waiting, that pool is a `fresh` one, which keeps no idle connection.
        let bulk = Bulk::current();
        let lane = match bulk {
            Some(_) if self.0.lanes.are_queued() => self
                .0
                .lanes
                .unshared(kind.fresh(), || self.build(kind.fresh(), Tuning::BULK))?,
            Some(_) => self.0.lanes.unshared(kind, || self.build(kind, Tuning::BULK))?,
            None => self.lane(kind)?,
        };

        // This guard retires the pool if it is dropped after a long wait, because the connection may be dead.
        let wait = lane.wait(limit);
        let sending = async {
            let error = match lane.client.execute(request).await {
                Ok(response) => return Ok((response, lane.clone())),
                Err(error) => {
                    if !error.is_connect() && is_unacknowledged(&error) {
                        // The network has dropped the other idle connections too, to any host, and each would cost the
                        // same wait.
                        lane.retire();
                    }

                    // The server may limit connections, so a failed bulk request closes the idle shared ones.
                    lane.make_room();
                    *slow_lookup = SlowLookup::behind(&error);
                    self.failure(&url, kind, &error)
                }
            };
            match (again, &error) {
                (Some(again), HttpError::Broken { .. }) => {
                    tracing::debug!(host = authority(&url), %error, "repeating the request on a new connection");
                    let fresh = self.lane(kind.fresh())?;
                    let response = fresh.client.execute(again).await;
                    response
                        .map(|response| (response, fresh))
                        .inspect_err(|error| *slow_lookup = SlowLookup::behind(error))
                        .map_err(|error| self.failure(&url, kind, &error))
                }
                _ => Err(error),
            }
        };
        let Ok(outcome) = step(Step::FirstByte, tokio::time::timeout(limit, sending)).await else {
            return Err(HttpError::Silent {
                host: authority(&url),
                proxy: self.proxy_for(&url, kind),
                limit,
            });
        };
        wait.complete();

        let (mut response, lane) = outcome?;
        // The resolver has not seen a connection that was open already.
        if let Some((policy, address)) = Policy::current().zip(response.remote_addr())
            && !(kind.is_proxied() || policy.admits(address.ip()))
        {
            return Err(blocked(&url, policy::FORBIDDEN));
        }
        // A load balancer keeps a connection on its replica, even on a sick one.
        if response.status().is_server_error() || response.status() == StatusCode::TOO_MANY_REQUESTS {
            lane.retire();
        }
        if let Some(bulk) = bulk {
            // A status that means overload marks the transfer as throttled, so that it can lower its concurrency.
            bulk.note(response.status());
        }

        // The response holds the pool, so that no other bulk request takes it while the body is read.
        response.extensions_mut().insert(lane.answered());
        // The headers are copied, so that a cached value does not keep the connection's read buffer allocated.
        detach(response.headers_mut());
        Ok(response)
    }

    /// Chooses the kind of connection for `url`, or fails if this client may not contact it.
    async fn permitted_kind(&self, own: Option<&Url>, url: &Url) -> Result<Kind, HttpError> {
        if !self.0.options.reach.covers_url(url) {
            return Err(HttpError::Forbidden { host: authority(url) });
        }
        let mut kind = Kind::of(self.is_proxied(url));
        if Policy::current().is_some_and(|policy| !policy.admits_url(url, kind.is_proxied())) {
            return Err(blocked(url, policy::FORBIDDEN));
        }

        // A client for public addresses uses no proxy, because it could not check what the proxy connects to.
        if self.0.is_public_only && (kind.is_proxied() || !is_public_url(url)) {
            return Err(blocked(url, public::NOT_PUBLIC));
        }

        // A remote host (`own`) must not direct this client to a service on this machine. `Kind::Remote` also refuses
        // names that resolve to loopback.
        let is_restricted = self.0.options.reach != Reach::Everywhere && !self.0.is_public_only && !kind.is_proxied();
        if let Some(own) = own.filter(|own| is_restricted && own.origin() != url.origin())
            && !self.is_local(own).await
        {
            if resolver::names_this_machine(url) {
                return Err(blocked(url, resolver::TO_LOOPBACK));
            }
            kind = Kind::Remote;
        }
        Ok(kind)
    }

    fn is_proxied(&self, url: &Url) -> bool {
        match self.0.options.proxy {
            Proxy::Direct => false,
            Proxy::Environment => self.0.environment.proxy_for(url).is_some(),
            Proxy::Url(_) => true,
        }
    }

    /// Awaits `hop`, the request to `url` that `redirect` has asked for. Where addresses are restricted, a host
    /// elsewhere may not lead to this machine's loopback: a literal address is not contacted, and the response of a
    /// name that resolves to it is dropped.
    pub async fn after_redirect<E: From<HttpError>>(
        &self,
        redirect: Response,
        url: &Url,
        hop: impl Future<Output = Result<Response, E>>,
    ) -> Result<Response, E> {
        let is_guarded = self.0.options.reach != Reach::Everywhere && !self.is_from_loopback(&redirect);
        drop(redirect);
        let refusal = || Err(blocked(url, resolver::TO_LOOPBACK).into());
        if is_guarded && resolver::names_this_machine(url) {
            return refusal();
        }
        let response = hop.await?;
        if is_guarded && self.is_from_loopback(&response) {
            refusal()
        } else {
            Ok(response)
        }
    }

    fn is_from_loopback(&self, response: &Response) -> bool {
        let is_direct = self.0.options.proxy == Proxy::Direct || self.0.environment.proxy_for(response.url()).is_none();
        is_direct
            && response
                .remote_addr()
                .is_some_and(|address| resolver::is_this_machine(address.ip()))
    }

    /// Whether a configured host is on loopback. One that cannot be resolved here is not.
    async fn is_local(&self, own: &Url) -> bool {
        let Some(name) = own.domain() else {
            return resolver::names_this_machine(own);
        };
        if let Some(is_local) = lock(&self.0.local_hosts).get(name) {
            return *is_local;
        }
        let found = lookup::look_up(name, 0).await;
        let is_local = found.is_ok_and(|found| found.iter().any(|address| resolver::is_this_machine(address.ip())));
        lock(&self.0.local_hosts).insert(name.to_owned(), is_local);
        is_local
    }

    /// Returns the body of a response, with the stall timeout.
    pub fn body(&self, response: Response) -> Body {
        let lane = response.extensions().get::<Lane>().cloned();
        Body {
            host: authority(response.url()),
            stall: self.timeouts().stall,
            response,
            lane,
            peeked: Vec::new(),
        }
    }

    fn failure(&self, url: &Url, kind: Kind, error: &reqwest::Error) -> HttpError {
        let host = authority(url);
        if let Some(reason) = certificate_error(error) {
            HttpError::Untrusted { host, reason }
        } else if error.is_connect() {
            let slow = error.is_timeout();
            let reason = if slow {
                format!("no connection within {} s", self.timeouts().connect.as_secs_f32())
            } else {
                connect_reason(error)
            };
            HttpError::Connect {
                host,
                proxy: self.proxy_for(url, kind),
                reason,
                slow,
            }
        } else {
            HttpError::Broken {
                host,
                reason: root_cause(error),
            }
        }
    }

    /// Returns the host and port of the proxy for `url`.
    fn proxy_for(&self, url: &Url, kind: Kind) -> Option<String> {
        match &self.0.options.proxy {
            Proxy::Url(proxy) => Url::parse(proxy).ok().map(|proxy| authority(&proxy)),
            Proxy::Environment if kind.is_proxied() => self.0.environment.proxy_for(url).map(authority),
            Proxy::Environment | Proxy::Direct => None,
        }
    }

    fn lane(&self, kind: Kind) -> Result<Lane, HttpError> {
        self.0.lanes.get(kind, || self.build(kind, Tuning::SHARED))
    }

    /// Builds the client behind one connection pool.
    fn build(&self, kind: Kind, tuning: Tuning) -> Result<reqwest::Client, HttpError> {
        let refuse = |error: reqwest::Error| HttpError::Client(root_cause(&error));
        let HttpOptions {
            proxy, timeouts, reach, ..
        } = &self.0.options;
        // For the `Remote` kinds, the resolver refuses names that resolve to this machine.
        let resolver = Resolver {
            turn: Arc::default(),
            reach: *reach,
            is_public_only: self.0.is_public_only,
            is_remote_only: kind.fresh() == Kind::RemoteFresh,
            is_for_proxy: kind.is_proxied(),
        };
        let port = self.0.mirror_port;
        let mut builder = reqwest::Client::builder()
            .user_agent(agent())
            .redirect(reqwest::redirect::Policy::none())
            .referer(false)
            .connect_timeout(timeouts.connect)
            .dns_resolver(Arc::new(resolver))
            // Records the time that connecting takes.
            .connector_layer(MapFutureLayer::new(|connecting| step(Step::Connection, connecting)))
            .connector_layer(MapResultLayer::new(move |connection| port.admit(connection)))
            .tcp_nodelay(true)
            .tcp_keepalive(Duration::from_secs(15))
            // A dead connection must be detected while there is still time to retry on another.
            .tcp_user_timeout(timeouts.stall / 3)
            .pool_idle_timeout(tuning.idle_timeout)
            .http2_initial_stream_window_size(tuning.stream_window)
            .http2_initial_connection_window_size(16 << 20)
            .http2_keep_alive_interval(Duration::from_secs(5))
            .http2_keep_alive_timeout(timeouts.stall)
            .tls_backend_preconfigured(self.0.tls.clone());

        builder = match proxy {
            _ if !kind.is_proxied() => builder.no_proxy(),
            Proxy::Direct => builder.no_proxy(),
            Proxy::Environment => {
                let environment = self.0.environment.clone();
                builder.proxy(reqwest::Proxy::custom(move |url| environment.proxy_for(url).cloned()))
            }
            Proxy::Url(url) => builder.proxy(reqwest::Proxy::all(url).map_err(refuse)?),
        };
        if let Some(socket) = &self.0.socket {
            builder = builder.unix_socket(socket.clone());
        }

        // A fresh pool keeps no idle connection, so that each request opens a new one.
        if kind == kind.fresh() {
            builder = builder.pool_max_idle_per_host(0);
        }
        builder.build().map_err(refuse)
    }
}

fn blocked(url: &Url, reason: &str) -> HttpError {
    HttpError::Connect {
        host: authority(url),
        proxy: None,
        reason: reason.to_owned(),
        slow: false,
    }
}

/// Returns `host:port` of `url`.
pub fn authority(url: &Url) -> String {
    match (url.host_str(), url.port()) {
        (Some(host), Some(port)) => format!("{host}:{port}"),
        (Some(host), None) => host.to_owned(),
        (None, _) => url.scheme().to_owned(),
    }
}

/// Returns `url` without query and user info, which hold signatures and passwords.
pub(crate) fn loggable(url: &Url) -> String {
    format!("{}://{}{}", url.scheme(), authority(url), url.path())
}

/// Copies the values out of the connection's read buffer. A cached media type or `ETag` would otherwise keep up to 408
/// KiB allocated.
fn detach(headers: &mut HeaderMap) {
    for value in headers.values_mut() {
        // The bytes of a header value are valid as another one.
        if let Ok(mut copy) = HeaderValue::from_bytes(value.as_bytes()) {
            copy.set_sensitive(value.is_sensitive());
            *value = copy;
        }
    }
}

/// Returns whether `url` has a loopback host.
pub fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(url::Host::Ipv4(address)) => address.is_loopback(),
        Some(url::Host::Ipv6(address)) => address.to_canonical().is_loopback(),
        Some(url::Host::Domain(name)) => name == "localhost" || name.ends_with(".localhost"),
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_only_lowers_timeouts() {
        let seconds = |seconds| Some(Duration::from_secs(seconds));
        let lowered = Timeouts::REGISTRY.lowered(seconds(1), seconds(60));
        assert_eq!(
            lowered,
            Timeouts {
                connect: Duration::from_secs(1),
                ..Timeouts::REGISTRY
            }
        );
        assert_eq!(Timeouts::MIRROR.lowered(seconds(0), None), Timeouts::MIRROR);
    }

    #[test]
    fn logged_url_hides_secrets() {
        let url = Url::parse("https://user:hidden@host.example:8443/path?signature=hidden#hidden").unwrap();
        assert_eq!(loggable(&url), "https://host.example:8443/path");
    }
}
