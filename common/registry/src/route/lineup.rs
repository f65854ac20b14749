//! Opens the sources of a repository from its backend section and the node's hosts of its registry.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::HeaderValue;
use nydus_control::mirror_port;

use super::RouteOptions;
use super::health::Health;
use super::host::HostAccess;
use super::source::{Common, Kind, RouteSource};
use crate::config::{MirrorEntry, Registry, parse_url};
use crate::credentials::Credential;
use crate::hosts::{Host, Hosts, is_same_host};
use crate::http::{Proxy, authority, is_loopback};
use crate::registry::objects::Objects;
use crate::registry::{Client, ClientOptions, RegistryError, Scheme, headers};

const REGISTRY_HEADER: &str = "x-dragonfly-registry";
/// The registry is probed as often as mirrors are by default.
const ORIGIN_INTERVAL: Duration = Duration::from_secs(5);
/// Consecutive failures after which the registry is marked down.
const ORIGIN_FAILURE_LIMIT: u32 = 3;
/// Probes of the registry pause after this long without reads.
const ORIGIN_PAUSE: Duration = Duration::from_secs(300);

/// What stays the same while the hosts change.
pub(super) struct Setup {
    pub(super) config: Registry,
    pub(super) objects: Option<Objects>,
    pub(super) route: RouteOptions,
    pub(super) common: Arc<Common>,
}

/// The sources for one state of the hosts.
pub(super) struct Lineup {
    /// In the order in which they are tried; the registry's hosts are last, if they are used at all.
    pub(super) all: Vec<Arc<RouteSource>>,
    /// Holds the credential and the tokens of mirrors and proxy.
    pub(super) origin: Client,
}

impl Setup {
    /// Opens the mirrors, the proxy and the registry's hosts, in this order. An error names the key that is wrong.
    pub(super) fn open(&self, table: Option<&Hosts>, credential: &Credential) -> Result<Lineup, String> {
        let Self {
            config, route, common, ..
        } = self;
        // If the image's registry is one of the mirrors, that mirror makes the image itself, and is its only source.
        let maker = self.mirror_at(&config.host);
        let scheme = match config.scheme.as_str() {
            "http" => Scheme::Http,
            _ if maker.is_some_and(|mirror| mirror.url().is_ok_and(|url| url.scheme() == "http")) => Scheme::Http,
            // For compatibility, `skip_verify` also allows a registry without TLS, but never with a credential.
            _ if config.skip_verify => Scheme::Auto,
            _ => Scheme::Https,
        };
        let options = ClientOptions {
            scheme,
            tls: config.tls(),
            timeouts: config.lowered(route.registry_limits),
            credential: credential.clone(),
            blob_url_scheme: Some(config.blob_url_scheme.clone()),
            blob_redirected_host: Some(config.blob_redirected_host.clone()),
            pools: route.pools.clone(),
            ..ClientOptions::default()
        };

        // `table` has containerd's hosts for each registry. `origin` is the client whose login the mirrors share.
        let Lineup { all: hosts, origin } = match (&self.objects, table.filter(|_| maker.is_none())) {
            (Some(objects), _) => {
                self.alone(Client::of_store(objects.clone(), options.clone()).map_err(|error| error.to_string())?)
            }
            (None, None) => {
                self.alone(Client::new(&config.host, options.clone()).map_err(|error| format!("`host`: {error}"))?)
            }
            (None, Some(table)) => self
                .open_hosts(table, &options)
                .map_err(|error| format!("`host`: {error}"))?,
        };

        let mut all = Vec::new();
        let timeouts = config.lowered(route.mirror_limits);
        for (index, mirror) in config.mirrors.iter().enumerate() {
            if maker.is_some_and(|maker| maker != mirror) {
                continue;
            }
            let options = ClientOptions {
                timeouts,
                tls: config.tls(),
                pools: route.pools.clone(),
                ..ClientOptions::default()
            };
            let source = open_mirror(mirror, config, &origin, options, common);
            let source = source.map_err(|error| format!("`mirrors[{index}]`: {error}"))?;
            // A mirror's refusal is final if there is no host behind it.
            all.push(Arc::new(RouteSource {
                refusal_is_final: maker.is_some() || hosts.is_empty(),
                is_registry: maker.is_some(),
                ..source
            }));
        }

        if !config.proxy.url.is_empty() {
            let source = open_proxy(config, &origin, ClientOptions { timeouts, ..options }, common);
            all.push(Arc::new(source.map_err(|error| format!("`proxy`: {error}"))?));
        }
        if maker.is_none() && (config.proxy.url.is_empty() || config.proxy.fallback) {
            all.extend(hosts);
        }
        Ok(Lineup { all, origin })
    }

    pub(super) fn mirror_at(&self, host: &str) -> Option<&MirrorEntry> {
        self.config
            .mirrors
            .iter()
            .find(|mirror| mirror.url().is_ok_and(|url| is_same_host(&url, host)))
    }

    fn alone(&self, origin: Client) -> Lineup {
        Lineup {
            all: vec![self.origin(origin.clone(), None, true)],
            origin,
        }
    }

    /// Opens the hosts that containerd's configuration lists for the registry, and the `origin` client, whose login the
    /// mirrors share.
    fn open_hosts(&self, table: &Hosts, options: &ClientOptions) -> Result<Lineup, RegistryError> {
        let registry = &self.config.host;
        // A host that is also a configured mirror would otherwise be asked twice.
        let is_mirror = |host: &Host| host.url().is_some_and(|url| self.mirror_at(&authority(&url)).is_some());
        let mut hosts = table.of(registry);
        hosts.retain(|host| !is_mirror(host));

        // If the registry is not among them, the last one is the `server` that has its place.
        let has_own = hosts.iter().any(|host| !host.is_foreign_to(registry));
        let server = hosts.iter().rfind(|host| host.pulls).filter(|_| !has_own);

        let mut all = Vec::new();
        for host in &hosts {
            let client = Client::for_host(registry, host, options.clone())?;
            let access = HostAccess::new(table, registry, host, &client, &options.credential);
            let is_registry = !host.is_foreign_to(registry) || server == Some(host);
            all.push(self.origin(client, Some(access), is_registry));
        }

        let origin = match &hosts[..] {
            [own] if !own.is_foreign_to(registry) => all[0].client.clone(),
            // A mirror may relay the challenge of any host, so this client needs the CA certificates and the token
            // settings of all of them.
            _ => {
                let mut any = Host {
                    proxy: table.proxy.clone(),
                    ..Host::default()
                };
                any.certificates.authorities = hosts
                    .iter()
                    .flat_map(|host| host.certificates.authorities.clone())
                    .collect();
                let origin = Client::for_host(registry, &any, options.clone())?;
                for source in all.iter() {
                    origin.ask_for_tokens_like(&source.client);
                }
                origin
            }
        };
        Ok(Lineup { all, origin })
    }

    fn origin(&self, client: Client, host: Option<HostAccess>, is_registry: bool) -> Arc<RouteSource> {
        Arc::new(RouteSource {
            kind: Kind::Origin,
            name: client.host().into(),
            client,
            ping: None,
            refusal_is_final: true,
            is_registry,
            pause: ORIGIN_PAUSE,
            health: Mutex::new(Health::new(ORIGIN_FAILURE_LIMIT, ORIGIN_INTERVAL)),
            probing: Mutex::new(false),
            logged_refusal: AtomicBool::new(false),
            exact_ranges: AtomicBool::new(false),
            common: Arc::clone(&self.common),
            host,
        })
    }
}

/// Creates the source for a mirror of `origin`, which is a registry or an object store.
fn open_mirror(
    mirror: &MirrorEntry,
    config: &Registry,
    origin: &Client,
    mut options: ClientOptions,
    common: &Arc<Common>,
) -> Result<RouteSource, String> {
    let url = mirror.url().map_err(|error| format!("`host`: {error}"))?;
    options.scheme = if url.scheme() == "https" {
        Scheme::Https
    } else {
        Scheme::Http
    };
    options.headers = headers(&mirror.headers).map_err(|name| format!("`headers`: `{name}` cannot be sent"))?;
    options.pools = options.pools.for_mirror(&url);
    // Rootless containerd cannot tell the host's mirror from a stranger, so it reads only without a login there.
    let has_secrets =
        !origin.uses(&Credential::Anonymous) || options.headers.keys().any(|name| name != REGISTRY_HEADER);
    let stays_anonymous = !has_secrets && is_loopback(&url) && url.port().is_some_and(mirror_port::is_masked);
    // This header tells the mirror from which registry to read.
    if !options.headers.contains_key(REGISTRY_HEADER) && origin.objects().is_none() {
        let scheme = if config.scheme == "http" { "http" } else { "https" };
        let registry =
            HeaderValue::try_from(format!("{scheme}://{}", origin.host())).map_err(|error| error.to_string())?;
        options.headers.insert(REGISTRY_HEADER, registry);
    }

    let ping = mirror.ping().map_err(|error| format!("`ping_url`: {error}"))?;
    let authority = authority(&url);
    let client = match origin.objects() {
        Some(objects) => Client::of_store(objects.through(url.clone()), options),
        // Unlike a mirror of `origin`, this client does not get a credential that arrives later.
        None if stays_anonymous => {
            options.pools = options.pools.without_secrets();
            Client::new(&authority, options).map(|client| client.below(&url))
        }
        None => origin.mirror(&authority, options).map(|client| {
            let client = client.below(&url);
            // The mark, a hash of the credential, lets the mirror recognize this caller when no token is available.
            client.enable_mark();
            client
        }),
    };
    let client = client.map_err(|error| error.to_string())?;
    Ok(RouteSource {
        kind: Kind::Mirror,
        name: format!("{}://{authority}", url.scheme()).into(),
        client,
        ping: Some(ping),
        refusal_is_final: false,
        is_registry: false,
        pause: Duration::from_secs(mirror.health_check_pause_elapsed),
        health: Mutex::new(Health::new(
            mirror.failure_limit,
            Duration::from_secs(mirror.health_check_interval),
        )),
        probing: Mutex::new(false),
        logged_refusal: AtomicBool::new(false),
        exact_ranges: AtomicBool::new(false),
        common: Arc::clone(common),
        host: None,
    })
}

/// Creates the source that reads `origin`, a registry or an object store, through the configured HTTP proxy.
fn open_proxy(
    config: &Registry,
    origin: &Client,
    options: ClientOptions,
    common: &Arc<Common>,
) -> Result<RouteSource, String> {
    let proxy = &config.proxy;
    let parsed = parse_url(&proxy.url).map_err(|error| format!("`url`: {error}"))?;
    let ping = match proxy.ping_url.as_str() {
        "" => None,
        text => Some(parse_url(text).map_err(|error| format!("`ping_url`: {error}"))?),
    };

    let scheme = if proxy.use_http { Scheme::Http } else { options.scheme };
    // A proxy that can read the requests has the place of a mirror. Any other only carries TLS to the registry.
    let is_store_plain = origin
        .objects()
        .map(|objects| proxy.use_http || objects.root.scheme() != "https");
    let is_tunnel = !is_store_plain.unwrap_or(scheme != Scheme::Https) && !options.tls.skip_verify;
    let pools = if is_tunnel {
        options.pools.clone()
    } else {
        options.pools.for_mirror(&parsed)
    };
    let options = ClientOptions {
        proxy: Proxy::Url(parsed.to_string()),
        scheme,
        pools,
        ..options
    };
    let client = match origin.objects().cloned() {
        Some(mut objects) => {
            if proxy.use_http {
                objects
                    .root
                    .set_scheme("http")
                    .map_err(|()| "`use_http` cannot be applied".to_owned())?;
            }
            Client::of_store(objects, options)
        }
        None => origin.mirror(origin.host(), options),
    };
    let client = client.map_err(|error| error.to_string())?;
    // Without `fallback` the origin is never read directly, so the proxy's refusals are final.
    Ok(RouteSource {
        kind: Kind::Proxy,
        name: format!("proxy {}", crate::http::loggable(&parsed).trim_end_matches('/')).into(),
        client,
        ping,
        refusal_is_final: !proxy.fallback,
        is_registry: is_tunnel,
        // Probes of a proxy that is down stop after this long without reads.
        pause: Duration::from_secs(proxy.check_pause_elapsed),
        // The proxy is marked down after five connection failures in a row, or one timeout.
        health: Mutex::new(Health::new(5, Duration::from_secs(proxy.check_interval))),
        probing: Mutex::new(false),
        logged_refusal: AtomicBool::new(false),
        exact_ranges: AtomicBool::new(false),
        common: Arc::clone(common),
        host: None,
    })
}
