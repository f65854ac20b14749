//! The hosts at which a node reaches each registry, as containerd is configured.
//!
//! The snapshotter reads containerd's files into one table, which has the contents of certificates and no paths. It
//! writes the table to a file that its own routes and those of nydusd [`follow`], and hands it to the mirror.

mod followed;

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use url::Url;

pub(crate) use followed::recent;
pub use followed::{FILE, follow, of_node};

use crate::http::{Certificates, ProxyVariables, authority, is_loopback};

/// The entry of every registry that has none of its own.
pub const DEFAULT: &str = "_default";
/// The path of the mirror's second entry in a `hosts.toml`. containerd comes there after its own attempt at the
/// registry has failed.
pub const OUTAGE_ROUTE: &str = "/v2/_outage";
const DOCKER_HUB: &str = "docker.io";

/// The hosts of all registries.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[serde(default)]
#[debug("{registries:?}")]
pub struct Hosts {
    /// By `host[:port]` in lower case.
    pub registries: BTreeMap<String, Vec<Host>>,
    /// The accounts in containerd's configuration by `host[:port]`, as base64 of `user:password`. One that is not lent
    /// is empty.
    pub accounts: BTreeMap<String, String>,
    /// The CAs of each file, by a name that stands for them in `registries`. Hundreds of hosts may share one large
    /// file.
    pub bundles: BTreeMap<String, Vec<String>>,
    /// containerd's proxy.
    pub proxy: ProxyVariables,
    /// The program that hands the table to the mirror stays, and answers its questions about tags.
    pub has_tag_check: bool,
    /// containerd enforces its [destination policy](crate::http::Policy).
    pub enforces_policy: bool,
    /// What was passed over in containerd's files.
    pub problems: Vec<String>,
}

/// One place that serves a registry's content.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug, smart_default::SmartDefault)]
#[serde(default)]
#[debug("Host(root: {root:?})")]
pub struct Host {
    /// What stands for `https://REGISTRY/v2`; none for the registry itself.
    pub root: Option<String>,
    /// Without this capability it is the last resort: containerd 1.6 to 2.1 fetch by digest from every host.
    #[default(true)]
    pub pulls: bool,
    /// It is trusted to say what a tag names.
    #[default(true)]
    pub resolves: bool,
    /// It is spoken to with TLS if it answers to that, and else without.
    pub has_either_scheme: bool,
    pub skip_verify: bool,
    pub certificates: Certificates,
    pub headers: Vec<(String, String)>,
    /// Its client certificates and headers were taken out.
    pub is_stripped: bool,
    /// Only nerdctl uses it, which does not show it the image's credential.
    pub is_ignored_by_cri: bool,
    /// k3s asks it for repositories under other names.
    pub rewrites: bool,
    /// That of the table, which [`Hosts::of`] fills in.
    #[serde(skip)]
    pub proxy: ProxyVariables,
}

impl Hosts {
    /// Returns the entry that applies to a name, as it is stored.
    pub fn entry(&self, name: &str) -> Option<&Vec<Host>> {
        self.registries.get(name).or(self.registries.get(DEFAULT))
    }

    /// Returns the hosts of a registry, in the order in which they are tried.
    pub fn of(&self, registry: &str) -> Vec<Host> {
        let named = self.entry(&namespace(registry)).cloned();
        // Many files name one server twice, as a `host` and as `server`, and Shoal's lines may repeat it. A second
        // refusal could lock the account.
        let mut hosts: Vec<Host> = Vec::new();
        for host in named.unwrap_or_else(|| vec![Host::default()]) {
            if !hosts.iter().any(|earlier| earlier.covers(&host, registry)) {
                hosts.push(host);
            }
        }

        // Hosts without the `pull` capability are the last resort, because containerd fetches by digest from all hosts.
        hosts.sort_by_key(|host| !host.pulls);
        // The table names its CA bundles, so each name is replaced by the certificates of that bundle.
        for Certificates { authorities, .. } in hosts.iter_mut().map(|host| &mut host.certificates) {
            *authorities = authorities
                .iter()
                .filter_map(|name| self.bundles.get(name))
                .flatten()
                .cloned()
                .collect();
        }
        for host in hosts.iter_mut() {
            host.proxy.clone_from(&self.proxy);
        }

        // Like containerd, this accepts plain HTTP or any certificate from a registry on this machine.
        if Url::parse(&format!("https://{registry}")).is_ok_and(|url| is_loopback(&url)) {
            for own in hosts.iter_mut().filter(|host| host.root.is_none()) {
                own.has_either_scheme = true;
                own.skip_verify = true;
            }
        }
        hosts
    }
}

impl Host {
    pub fn url(&self) -> Option<Url> {
        self.root.as_ref()?.parse().ok()
    }

    /// Returns the `host[:port]` under which containerd looks up its account.
    pub fn authority(&self, registry: &str) -> String {
        self.url()
            .map_or_else(|| host_of(registry).to_owned(), |url| authority(&url))
    }

    /// Whether it is another server than the registry, and so has to be told the registry's name.
    pub fn is_foreign_to(&self, registry: &str) -> bool {
        self.url().is_some_and(|url| {
            let own = Url::parse(&format!("{}://{}", url.scheme(), host_of(registry)));
            !own.is_ok_and(|own| own.origin() == url.origin())
        })
    }

    /// Whether it has no settings but its address.
    pub fn is_bare(&self) -> bool {
        *self
            == Self {
                root: self.root.clone(),
                ..Self::default()
            }
    }

    /// Whether `later` can serve nothing that this one does not.
    fn covers(&self, later: &Self, registry: &str) -> bool {
        let root = later
            .root
            .clone()
            .unwrap_or_else(|| format!("https://{}/v2", host_of(registry)));

        let is_local = later.root.is_none() && root.parse().is_ok_and(|url| is_loopback(&url));
        let has_same_settings = *self
            == Self {
                root: self.root.clone(),
                ..later.clone()
            };
        let serves_as_much = has_same_settings || (later.is_bare() && self.pulls && self.resolves);
        self == later || (serves_as_much && !is_local && self.root == Some(root))
    }

    /// Whether its requests show something that may open private content.
    pub fn has_secrets(&self) -> bool {
        !self.headers.is_empty() || !self.certificates.clients.is_empty()
    }

    /// Takes that out.
    pub fn strip(&mut self) {
        self.is_stripped |= self.has_secrets();
        // A header may select the tenant or the registry, and with it what a tag names.
        self.resolves &= self.headers.is_empty();
        self.headers.clear();
        self.certificates.clients.clear();
    }
}

/// Returns the host (and port) to connect to for the registry name `registry`.
pub fn host_of(registry: &str) -> &str {
    match registry {
        "docker.io" | "index.docker.io" => "registry-1.docker.io",
        other => other,
    }
}

/// Returns a registry's name as in the names of images.
pub(crate) fn namespace(registry: &str) -> String {
    if host_of(registry) == host_of(DOCKER_HUB) {
        DOCKER_HUB.to_owned()
    } else {
        registry.to_ascii_lowercase()
    }
}

/// Whether `network` is written as in `10.0.0.0/8`, and has `address`.
pub fn is_in_network(address: IpAddr, network: &str) -> bool {
    network.parse::<IpNet>().is_ok_and(|network| network.contains(&address))
}

/// Whether `host[:port]` is that of `url`; all names of the loopback address count as one.
pub fn is_same_host(url: &Url, host: &str) -> bool {
    Url::parse(&format!("{}://{host}", url.scheme())).is_ok_and(|other| {
        other.port() == url.port() && (other.host() == url.host() || (is_loopback(&other) && is_loopback(url)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_that_is_named_three_times_is_tried_once() {
        let bare = |root: &str| Host {
            root: Some(root.to_owned()),
            ..Host::default()
        };
        let server = bare("https://r.example/v2");
        let lenient = Host {
            skip_verify: true,
            ..server.clone()
        };
        let other = bare("https://other.example/v2");
        let named = vec![lenient.clone(), other.clone(), lenient.clone(), server];
        let table = Hosts {
            registries: [("r.example".to_owned(), named)].into(),
            ..Hosts::default()
        };
        assert_eq!(table.of("r.example"), [lenient, other]);
    }
}
