//! The sources of one repository or bucket: its mirrors or its proxy, and the registry or store itself.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::HeaderValue;
use nydus_host::sync::lock;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::health::Health;
use super::renewal::Renewal;
use super::source::{Common, Kind, Source};
use super::{Avoid, RouteOptions, SourceError};
use crate::config::{Backend, BackendKind, Mirror, Proxy as ProxyConfig, Registry, parse_url};
use crate::credentials::Credential;
use crate::http::{Proxy, is_loopback};
use crate::registry::{Client, ClientOptions, RegistryError, Scheme, headers};
use crate::store::Objects;

/// The registry is probed as often as mirrors are by default.
const ORIGIN_INTERVAL: Duration = Duration::from_secs(5);
/// Consecutive failures after which the registry is marked down.
const ORIGIN_FAILURE_LIMIT: u32 = 3;
/// Probes of the registry pause after this long without reads.
const ORIGIN_PAUSE: Duration = Duration::from_secs(300);

/// The sources of one repository's blobs.
pub(super) struct Sources {
    pub(super) kind: BackendKind,
    /// The registry and repository, for messages.
    pub(super) place: Arc<str>,
    pub(super) host: String,
    pub(super) repository: String,
    /// In the order in which they are tried; the registry is last, if it is used at all.
    all: Vec<Arc<Source>>,
    origin: Client,
    common: Arc<Common>,
    pub(super) renewal: Option<Renewal>,
    /// How often the credential was replaced.
    pub(super) replaced: AtomicU64,
    /// When the first failed round since the last success ended.
    unanswered: Mutex<Option<Instant>>,
}

impl Sources {
    pub(super) fn open(backend: &Backend, route: &RouteOptions) -> Result<Self, SourceError> {
        let (refuse, kind) = (SourceError::Config, backend.kind().name());
        let wrong = |key: &str, error: &dyn std::fmt::Display| refuse(format!("backend `{kind}`: `{key}`: {error}"));
        let objects = Objects::of(backend).map_err(|(key, why)| wrong(key, &why))?;
        let config = &match backend {
            Backend::Registry(registry) => Registry::clone(registry),
            other => other.store().map(crate::config::Store::connection).unwrap_or_default(),
        };
        for (key, value) in [("host", &config.host), ("repo", &config.repo)] {
            if value.is_empty() && objects.is_none() {
                return Err(refuse(format!("backend `registry` needs `{key}`: a snapshotter fills it in per image")));
            }
        }
        if !config.mirrors.is_empty() && !config.proxy.url.is_empty() {
            return Err(refuse(format!("backend `{kind}` has both `mirrors` and `proxy`: remove one of them")));
        }
        let (lowered, tls) = (|limits| config.lowered(limits), config.tls());
        let credential = match route.credential.clone() {
            Some(credential) => credential,
            None => configured_credential(config).map_err(|error| wrong("auth", &error))?,
        };
        // An image that a mirror itself makes has no other source.
        let is_host = |mirror: &&Mirror| mirror.url().is_ok_and(|url| is_same_host(&url, &config.host));
        let maker = config.mirrors.iter().find(is_host);
        let scheme = match config.scheme.as_str() {
            "http" => Scheme::Http,
            _ if maker.is_some_and(|mirror| mirror.url().is_ok_and(|url| url.scheme() == "http")) => Scheme::Http,
            // For compatibility, `skip_verify` also allows a registry without TLS, but never with a credential.
            _ if config.skip_verify => Scheme::Auto,
            _ => Scheme::Https,
        };
        let options = ClientOptions {
            scheme,
            tls: tls.clone(),
            timeouts: lowered(route.registry_limits),
            credential,
            blob_url_scheme: Some(config.blob_url_scheme.clone()),
            blob_redirected_host: Some(config.blob_redirected_host.clone()),
            pools: route.pools.clone(),
            ..ClientOptions::default()
        };
        let origin = match &objects {
            Some(objects) => Client::of_store(objects.clone(), options.clone())
                .map_err(|error| refuse(format!("backend `{kind}`: {error}")))?,
            None => Client::new(&config.host, options.clone()).map_err(|error| wrong("host", &error))?,
        };
        let common = Arc::new(Common { used: Mutex::new(Instant::now()), revived: Notify::new() });
        let mut all = Vec::new();
        for (index, mirror) in
            config.mirrors.iter().enumerate().filter(|(_, mirror)| maker.is_none_or(|maker| maker == *mirror))
        {
            let key = format!("mirrors[{index}]");
            let options = ClientOptions {
                timeouts: lowered(route.mirror_limits),
                tls: tls.clone(),
                pools: route.pools.clone(),
                ..ClientOptions::default()
            };
            let source = open_mirror(mirror, config, &origin, options, &common).map_err(|error| wrong(&key, &error))?;
            all.push(Arc::new(Source { last: maker.is_some(), ..source }));
        }
        if !config.proxy.url.is_empty() {
            let source = open_proxy(
                config,
                &origin,
                ClientOptions { timeouts: lowered(route.mirror_limits), ..options },
                &common,
            )
            .map_err(|error| wrong("proxy", &error))?;
            all.push(Arc::new(source));
        }
        if maker.is_none() && (config.proxy.url.is_empty() || config.proxy.fallback) {
            all.push(Arc::new(Source {
                kind: Kind::Origin,
                name: origin.host().into(),
                client: origin.clone(),
                ping: None,
                last: true,
                pause: ORIGIN_PAUSE,
                health: Mutex::new(Health::new(ORIGIN_FAILURE_LIMIT, ORIGIN_INTERVAL)),
                probing: Mutex::new(false),
                logged_refusal: AtomicBool::new(false),
                exact_ranges: AtomicBool::new(false),
                common: Arc::clone(&common),
            }));
        }
        let (place, host) = match &objects {
            Some(objects) => (objects.place.clone(), origin.host().to_owned()),
            None => {
                (format!("{}{}, repository {}", crate::error::REGISTRY, config.host, config.repo), config.host.clone())
            }
        };
        let in_force: Vec<&str> = all.iter().filter(|source| source.is_mirror()).map(|source| &*source.name).collect();
        if in_force.is_empty() {
            tracing::debug!(registry = %host, repo = %config.repo, "blobs come from the registry itself");
        } else {
            let mirrors = in_force.join(", ");
            tracing::info!(registry = %host, repo = %config.repo, "mirrors in force, in this order: {mirrors}");
        }
        // A store has no pull credential.
        let renewal = route.renewal.clone().filter(|_| objects.is_none()).map(Renewal::new);
        Ok(Self {
            kind: backend.kind(),
            place: place.into(),
            host,
            repository: config.repo.clone(),
            all,
            origin,
            common,
            renewal,
            replaced: AtomicU64::new(0),
            unanswered: Mutex::default(),
        })
    }

    pub(super) fn set_credential(&self, credential: Credential) {
        self.origin.set_credential(credential);
        // The mirrors share the identity, but cache their own redirects and challenges.
        for source in &self.all {
            source.client.forget();
            lock(&source.health).end_pause();
        }
        self.replaced.fetch_add(1, Ordering::Release);
    }

    /// Returns whether this is the credential in use.
    pub(super) fn uses(&self, credential: &Credential) -> bool {
        self.origin.uses(credential)
    }

    pub(super) fn note_traffic(&self) {
        *lock(&self.common.used) = Instant::now();
        for source in &self.all {
            if source.down_since().is_some() {
                source.probe();
            }
        }
    }

    /// Waits until a source recovers.
    pub(super) async fn revived(&self) {
        self.common.revived.notified().await;
    }

    /// Records whether a round succeeded.
    pub(super) fn note_round(&self, answered: bool) {
        let mut unanswered = lock(&self.unanswered);
        *unanswered = if answered { None } else { unanswered.or_else(|| Some(Instant::now())) };
    }

    /// Returns since when all reads have failed. A mirror may be healthy meanwhile, yet have nothing to serve without the registry.
    pub(super) fn down_since(&self) -> Option<Instant> {
        *lock(&self.unanswered)
    }

    /// Returns the sources to try, in order.
    pub(super) fn choose(&self, avoid: Avoid) -> Vec<Arc<Source>> {
        let now = Instant::now();
        let open: Vec<_> = self.all.iter().filter(|source| lock(&source.health).paused(now).is_none()).collect();
        let healthy = open.iter().filter(|source| source.down_since().is_none());
        let mut chosen: Vec<Arc<Source>> = healthy.map(|source| Arc::clone(source)).collect();
        if chosen.is_empty() {
            // No source is healthy. Those that fail quickly cost nothing to try; if there are none, all are tried.
            let quick = open.iter().filter(|source| !lock(&source.health).is_silent());
            chosen = quick.map(|source| Arc::clone(source)).collect();
        }
        if chosen.is_empty() {
            chosen = open.into_iter().cloned().collect();
        }
        if avoid == Avoid::Mirrors {
            // The registry comes first even if it is unhealthy: the mirrors' caches are suspect.
            chosen.retain(|source| source.is_mirror());
            let origin = self.all.iter().filter(|source| !source.is_mirror());
            chosen = origin.cloned().chain(chosen).collect();
        }
        chosen
    }

    /// Returns how long all sources remain paused, and the response of the first to resume.
    pub(super) fn pause(&self, now: Instant) -> (Duration, Option<RegistryError>) {
        let mut shortest: Option<(Instant, RegistryError)> = None;
        for source in &self.all {
            let health = lock(&source.health);
            let Some(pause) = health.paused(now) else { return (Duration::ZERO, None) };
            if shortest.as_ref().is_none_or(|(until, _)| pause.until < *until) {
                shortest = Some((pause.until, pause.response.clone()));
            }
        }
        match shortest {
            Some((until, response)) => (until.duration_since(now), Some(response)),
            None => (Duration::ZERO, None),
        }
    }
}

/// Whether `host[:port]` is that of `url`; all names of the loopback address count as one.
fn is_same_host(url: &url::Url, host: &str) -> bool {
    url::Url::parse(&format!("{}://{host}", url.scheme())).is_ok_and(|other| {
        other.port() == url.port() && (other.host() == url.host() || (is_loopback(&other) && is_loopback(url)))
    })
}

fn configured_credential(config: &Registry) -> Result<Credential, crate::credentials::CredentialError> {
    let token = config.registry_token.as_deref().unwrap_or("").trim();
    let basic = Credential::from_auth(config.auth.as_deref().unwrap_or(""))?;
    // The password wins over a token: it can get new tokens, while the token would only save the first request.
    Ok(if token.is_empty() || basic != Credential::Anonymous { basic } else { Credential::Bearer(token.to_owned()) })
}

fn open_mirror(
    mirror: &Mirror,
    config: &Registry,
    origin: &Client,
    mut options: ClientOptions,
    common: &Arc<Common>,
) -> Result<Source, String> {
    let url = mirror.url().map_err(|error| format!("`host`: {error}"))?;
    options.scheme = if url.scheme() == "https" { Scheme::Https } else { Scheme::Http };
    options.headers = headers(&mirror.headers).map_err(|name| format!("`headers`: `{name}` cannot be sent"))?;
    if !options.headers.contains_key("x-dragonfly-registry") && origin.objects().is_none() {
        let scheme = if config.scheme == "http" { "http" } else { "https" };
        let registry =
            HeaderValue::try_from(format!("{scheme}://{}", origin.host())).map_err(|error| error.to_string())?;
        options.headers.insert("x-dragonfly-registry", registry);
    }
    let ping = mirror.ping().map_err(|error| format!("`ping_url`: {error}"))?;
    let authority = crate::http::authority(&url);
    let client = match origin.objects() {
        Some(objects) => Client::of_store(objects.through(url.clone()), options),
        None => origin.mirror(&authority, options).inspect(Client::enable_mark),
    };
    let client = client.map_err(|error| error.to_string())?;
    Ok(Source {
        kind: Kind::Mirror,
        name: format!("{}://{authority}", url.scheme()).into(),
        client,
        ping: Some(ping),
        last: false,
        pause: Duration::from_secs(mirror.health_check_pause_elapsed),
        health: Mutex::new(Health::new(mirror.failure_limit, Duration::from_secs(mirror.health_check_interval))),
        probing: Mutex::new(false),
        logged_refusal: AtomicBool::new(false),
        exact_ranges: AtomicBool::new(false),
        common: Arc::clone(common),
    })
}

fn open_proxy(
    config: &Registry,
    origin: &Client,
    options: ClientOptions,
    common: &Arc<Common>,
) -> Result<Source, String> {
    let ProxyConfig { url, ping_url, fallback, check_interval, check_pause_elapsed, use_http, .. } = &config.proxy;
    let parsed = parse_url(url).map_err(|error| format!("`url`: {error}"))?;
    let ping = match ping_url.as_str() {
        "" => None,
        text => Some(parse_url(text).map_err(|error| format!("`ping_url`: {error}"))?),
    };
    let scheme = if *use_http { Scheme::Http } else { options.scheme };
    let options = ClientOptions { proxy: Proxy::Url(parsed.to_string()), scheme, ..options };
    let client = match origin.objects().cloned() {
        Some(mut objects) => {
            if *use_http {
                objects.root.set_scheme("http").map_err(|()| "`use_http` cannot be applied".to_owned())?;
            }
            Client::of_store(objects, options)
        }
        None => origin.mirror(origin.host(), options),
    };
    let client = client.map_err(|error| error.to_string())?;
    Ok(Source {
        kind: Kind::Proxy,
        name: format!("proxy {}", crate::http::loggable(&parsed).trim_end_matches('/')).into(),
        client,
        ping,
        last: !fallback,
        pause: Duration::from_secs(*check_pause_elapsed),
        health: Mutex::new(Health::new(5, Duration::from_secs(*check_interval))),
        probing: Mutex::new(false),
        logged_refusal: AtomicBool::new(false),
        exact_ranges: AtomicBool::new(false),
        common: Arc::clone(common),
    })
}
