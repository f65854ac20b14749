//! The clients of all configured upstreams.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nydus_host::sync::lock;
use nydus_registry::credentials::Credential;
use nydus_registry::hosts::{Host, Hosts};
use nydus_registry::http::{Http, PATIENCE, Pools, Proxy, Reach, Timeouts, Tls, authority};
use nydus_registry::registry::{Client, ClientOptions, Scheme, Traffic};
use nydus_scheduler::port::Upstream;

use super::containerd_route::ContainerdRoute;
use super::hosts::{self, Table};
use super::link::Link;
use super::unlisted::Unlisted;
use crate::counters::{Metrics, NameLabel};
use crate::origin::Origin;
use crate::origin::error::UpstreamError;
use crate::settings::source::SourceConfig;
use crate::settings::{ANY_REGISTRY, PrepareError, Registry, Settings, canonical};

/// The least timeout for the headers of a source: an index may be a cache that fetches a file before it answers.
const FIRST_BYTE: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct Links {
    /// Identifies this mirror in hop lists.
    pub id: String,
    mirrors: Vec<Arc<Link>>,
    /// Registries and sources, by their names in an origin.
    registries: BTreeMap<String, Arc<Link>>,
    unlisted: Option<Unlisted>,
    followers: BTreeMap<String, Follower>,
    /// Those of them that the node has hosts, a proxy or an account for. These links replace the ones in `registries`.
    followed: Mutex<BTreeMap<String, Arc<Link>>>,
    /// None until a program has handed it over.
    table: Mutex<Option<Table>>,
    listen: SocketAddr,
    pools: Pools,
    /// URL scheme by registry name.
    pub(super) schemes: BTreeMap<String, &'static str>,
    /// Request counts for mirrors and for registries.
    pub(super) traffic: [Arc<Traffic>; 2],
    /// The names of the registries by host and port.
    places: BTreeMap<(String, u16), String>,
    /// How long the first byte of a whole blob may take.
    pub whole_blob: Duration,
    /// 27 s by default, which leaves time to answer before containerd gives up after 30 s.
    pub(super) revalidation: Duration,
}

/// A listed registry, before the node's hosts are applied to it.
#[derive(Debug)]
struct Follower {
    options: ClientOptions,
    /// Its `url` in the configuration, which takes the place of those hosts.
    own_url: Option<url::Url>,
}

fn timeouts(settings: &Settings, first_byte: Duration) -> Timeouts {
    Timeouts {
        connect: settings.timeouts.connect,
        first_byte,
        stall: settings.timeouts.stall,
    }
}

impl Links {
    /// Makes clients for what `settings` names; opens no connection. `id` identifies this mirror in hop lists.
    pub fn new(settings: &Settings, id: String, metrics: &Metrics) -> Result<Self, PrepareError> {
        // The first counts the traffic to upstream mirrors, and the second that to registries.
        let traffic: [Arc<Traffic>; 2] = Default::default();
        let pools = Pools::default();

        let mirrors = mirror_links(settings, &pools, &traffic[0])?;

        let mut links = Self {
            id,
            mirrors,
            registries: BTreeMap::new(),
            followers: BTreeMap::new(),
            followed: Mutex::default(),
            table: Mutex::default(),
            listen: settings.listen,
            pools,
            unlisted: None,
            schemes: BTreeMap::new(),
            traffic,
            places: BTreeMap::new(),
            whole_blob: settings.timeouts.whole_blob,
            revalidation: settings.timeouts.first_byte_registry * 27 / 10,
        };
        for registry in &settings.registries {
            links.add_registry(settings, registry)?;
        }
        for source in &settings.sources {
            links.add_source(settings, source, metrics)?;
        }
        Ok(links)
    }

    /// Makes the client of a configured registry, with the account that the operator lends to callers, if any.
    fn add_registry(&mut self, settings: &Settings, registry: &Registry) -> Result<(), PrepareError> {
        let name = registry.name.clone();
        let credential = match &registry.lend {
            Some(account) => account.credential(&name)?,
            None => Credential::Anonymous,
        };
        let options = ClientOptions {
            tls: Tls {
                skip_verify: registry.skip_verify,
                ca_cert_files: registry.ca_files.clone(),
            },
            timeouts: timeouts(settings, settings.timeouts.first_byte_registry),
            proxy: Proxy::Environment,
            credential,
            traffic: self.traffic[1].clone(),
            ..ClientOptions::default()
        };
        // The entry `*` only supplies the options for unlisted registries, whose clients are made on demand.
        if name == ANY_REGISTRY {
            self.unlisted = Some(Unlisted::new(options).map_err(|source| PrepareError::Client { of: name, source })?);
            return Ok(());
        }

        let Some(url) = &registry.url else { return Ok(()) };
        // The options are kept to build further clients when containerd's hosts for this registry become known.
        let follower = Follower {
            options: ClientOptions {
                reach: Reach::NotLinkLocal,
                pools: self.pools.clone(),
                ..options.clone()
            },
            own_url: (!registry.follows_hosts).then(|| url.clone()),
        };
        self.followers.insert(name.clone(), follower);

        // `true` makes the registry trusted, so that it is sent its callers' tokens.
        let link = Link::new(
            name.clone(),
            new_client(&self.pools, &name, url, options)?.below(url),
            true,
            registry.lend.is_some(),
        );
        // Upstream mirrors are told the scheme, and a CONNECT tunnel finds the registry by its host and port.
        self.schemes
            .insert(name.clone(), if url.scheme() == "https" { "https" } else { "http" });
        let place = url.host_str().map(str::to_owned).zip(url.port_or_known_default());
        self.places.extend(place.map(|place| (place, name.clone())));
        self.registries.insert(name, link.into());
        Ok(())
    }

    /// Makes the client of a configured hub, package index or file server.
    fn add_source(
        &mut self,
        settings: &Settings,
        source: &SourceConfig,
        metrics: &Metrics,
    ) -> Result<(), PrepareError> {
        let Ok(url) = source.url() else { return Ok(()) };
        let options = ClientOptions {
            tls: Tls {
                skip_verify: source.skip_verify,
                ca_cert_files: source.ca_files.clone(),
            },
            // An index may be a cache that fetches a whole file before it answers.
            timeouts: Timeouts {
                // A source's callers have no other way to it.
                connect: settings.timeouts.connect.max(PATIENCE),
                ..timeouts(settings, settings.timeouts.first_byte_registry.max(FIRST_BYTE))
            },
            ..ClientOptions::default()
        };
        let name = format!("source {}", source.name);
        // The link is trusted and lends no account, because the source's own client adds the credentials.
        let mut link = Link::new(
            name.clone(),
            new_client(&self.pools, &name, &url, options)?,
            true,
            false,
        );
        link.received = Some(metrics.fetched.get_or_create(&NameLabel::new(&source.name)).clone());

        // A client with `http_proxy` mostly has `https_proxy` too. A tunnel reaches all of a host, so only a
        // source that covers its whole host gets one.
        let allows_tunnel = url.scheme() == "https" && url.path() == "/" && !settings.proxy.rules.is_empty();
        let place = url.host_str().map(str::to_owned).zip(url.port_or_known_default());
        if allows_tunnel && let Some(place) = place {
            self.places
                .entry(place)
                .or_insert_with(|| Origin::upstream_of(&source.name));
        }
        self.registries.insert(Origin::upstream_of(&source.name), link.into());
        Ok(())
    }

    /// Applies containerd's host configuration to all further reads of registries.
    ///
    /// `lend` is called for each registry before it is read with the node's account, client certificate or headers.
    /// Returns whether a registry that had any of those has lost them.
    pub fn follow(&self, hosts: Hosts, lend: impl Fn(&str)) -> bool {
        let table = Table {
            hosts: Arc::new(hosts),
            listen: self.listen,
            pools: self.pools.clone(),
        };
        let mut followed = BTreeMap::new();
        for (registry, Follower { options, own_url }) in &self.followers {
            // A `url` in the mirror's own configuration replaces containerd's hosts.
            let hosts = match own_url {
                None => table.of(registry),
                Some(url) => Vec::from_iter(table.at(registry, url)),
            };
            if hosts.iter().any(|host| table.lends(registry, host)) {
                lend(registry);
                tracing::warn!(
                    registry,
                    "every caller of `listen` reads with the node's account, client certificate or headers \
                     (mirror.lend_hosts)"
                );
            } else if hosts.is_empty() || hosts == [Host::default()] {
                // containerd has no settings for this registry, so the configured client stays in use.
                continue;
            }
            match table.link(registry, &hosts, options) {
                Ok(link) => {
                    followed.insert(registry.clone(), Arc::new(link));
                }
                Err(error) => tracing::warn!(registry, %error, "its hosts are not followed; correct its hosts.toml"),
            }
        }

        let before = std::mem::replace(&mut *lock(&self.followed), followed);
        if let Some(unlisted) = &self.unlisted {
            unlisted.follow(table.clone());
        }
        *lock(&self.table) = Some(table);
        before
            .iter()
            .any(|(name, link)| link.lends && !self.registry_client(name).is_some_and(|(_, lends)| lends))
    }

    pub(crate) fn containerd_route(&self, registry: &str) -> ContainerdRoute {
        let Some(table) = lock(&self.table).clone() else {
            return ContainerdRoute::default();
        };
        let lends = lock(&self.followed).get(registry).is_some_and(|link| link.lends);
        ContainerdRoute::of(&table, registry, lends)
    }

    /// The same for a caller that may be under containerd's destination policy.
    pub(crate) async fn route_of(&self, registry: &str, has_policy: bool) -> ContainerdRoute {
        let mut route = self.containerd_route(registry);
        if has_policy && let Some((client, _)) = self.registry_client(registry) {
            Box::pin(route.obey_policy(client.http(), self.has_tag_check())).await;
        }
        route
    }

    /// Whether the node's containerd enforces its destination policy.
    pub(crate) fn enforces_policy(&self) -> bool {
        let table = lock(&self.table);
        table.as_ref().is_some_and(|table| table.hosts.enforces_policy)
    }

    /// Whether the program that has handed over the table also checks tags.
    pub(crate) fn has_tag_check(&self) -> bool {
        lock(&self.table)
            .as_ref()
            .is_some_and(|table| table.hosts.has_tag_check)
    }

    /// Returns the `host:port` by which programs of the node reach this mirror.
    pub(crate) fn own_address(&self) -> String {
        hosts::own_address(self.listen)
    }

    /// Returns the mirrors not known to be unhealthy, in order.
    pub(crate) fn reachable_mirrors(&self) -> impl Iterator<Item = Upstream> + '_ {
        self.reachable_mirrors_where(|_| true)
    }

    pub(crate) fn reachable_trusted_mirrors(&self) -> impl Iterator<Item = Upstream> + '_ {
        self.reachable_mirrors_where(|link| link.trusted)
    }

    fn reachable_mirrors_where(&self, selects: fn(&Link) -> bool) -> impl Iterator<Item = Upstream> + '_ {
        let counts = move |link: &Link| selects(link) && !link.is_unreachable();
        self.mirrors
            .iter()
            .enumerate()
            .filter(move |(_, link)| counts(link))
            .map(|(number, _)| Upstream::Mirror(number))
    }

    pub(crate) fn has_mirrors(&self) -> bool {
        !self.mirrors.is_empty()
    }

    /// Returns the client of the configured registry that has the host and port of `url` as its name or address.
    pub(crate) fn client_at(&self, url: &url::Url) -> Option<&Http> {
        let host = url.host_str()?;
        let port = url.port_or_known_default()?;
        let names = [authority(url), format!("{host}:{port}")].map(|name| canonical(&name));
        let mut names = names.iter().chain(self.places.get(&(host.to_owned(), port)));
        names.find_map(|name| Some(self.registries.get(name)?.client.http()))
    }

    /// Returns the name of `via` for logs.
    pub fn name<'a>(&'a self, via: Upstream, registry: &'a str) -> &'a str {
        match via {
            Upstream::Mirror(number) => self.mirrors.get(number).map_or("?", |link| &link.name),
            Upstream::Registry => self.registries.get(registry).map_or(registry, |link| &link.name),
        }
    }

    /// Describes the recent failures of the configured upstreams.
    pub(crate) fn problems(&self) -> impl Iterator<Item = String> {
        let followed = lock(&self.followed).clone();
        self.mirrors
            .iter()
            .chain(self.registries.values())
            .cloned()
            .chain(followed.into_values())
            .filter_map(|link| link.problem())
    }

    pub fn get(&self, via: Upstream, registry: &str) -> Result<Arc<Link>, UpstreamError> {
        let link = match via {
            Upstream::Mirror(number) => self.mirrors.get(number).cloned(),
            Upstream::Registry => lock(&self.followed)
                .get(registry)
                .or(self.registries.get(registry))
                .cloned(),
        };
        match (link, &self.unlisted) {
            (Some(link), _) => Ok(link),
            (None, Some(unlisted)) if via == Upstream::Registry => unlisted.link(registry),
            (None, _) => Err(UpstreamError::invalid(registry, "is not configured")),
        }
    }

    /// Returns the client of a configured registry, and whether it has a lent account.
    pub(crate) fn registry_client(&self, name: &str) -> Option<(Client, bool)> {
        self.get(Upstream::Registry, name)
            .ok()
            .map(|link| (link.client.clone(), link.lends))
    }
}

/// Makes a client for each configured upstream mirror, in their order.
fn mirror_links(settings: &Settings, pools: &Pools, traffic: &Arc<Traffic>) -> Result<Vec<Arc<Link>>, PrepareError> {
    let times = &settings.timeouts;
    let mut mirrors = Vec::new();
    for mirror in &settings.mirrors {
        let name = mirror.url.origin().ascii_serialization();
        let first_byte = times.first_byte_mirror;
        let options = ClientOptions {
            tls: Tls {
                skip_verify: mirror.skip_verify,
                ca_cert_files: mirror.ca_files.clone(),
            },
            // These are shorter than the callers' timeout, so that there is time for the registry.
            timeouts: Timeouts {
                stall: times.stall.min(first_byte),
                connect: times.connect,
                first_byte,
            },
            proxy: Proxy::Direct,
            traffic: traffic.clone(),
            ..ClientOptions::default()
        };
        let client = new_client(pools, &name, &mirror.url, options)?.below(&mirror.url);
        // `false` says that no account is lent for requests to a mirror.
        mirrors.push(Link::new(name, client, mirror.trusted, false).into());
    }
    Ok(mirrors)
}

/// Makes the client for `url`. An error calls it `name`.
fn new_client(pools: &Pools, name: &str, url: &url::Url, options: ClientOptions) -> Result<Client, PrepareError> {
    let scheme = if url.scheme() == "https" {
        Scheme::Https
    } else {
        Scheme::Http
    };
    let options = ClientOptions {
        scheme,
        reach: Reach::NotLinkLocal,
        pools: pools.clone(),
        ..options
    };
    let client = Client::new(&authority(url), options);
    client.map_err(|source| PrepareError::Client {
        of: name.to_owned(),
        source,
    })
}
