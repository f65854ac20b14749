//! Compares the route by which containerd reaches a registry with the mirror's.

use nydus_registry::hosts::{Host, OUTAGE_ROUTE};
use nydus_registry::http::authority;
use nydus_registry::registry::host_of;
use url::Url;

use super::hosts::{Table, is_own_host};

/// What the node's table says of containerd and one registry.
#[derive(Debug, Clone, Default)]
pub(crate) struct ContainerdRoute {
    /// containerd has a host, a proxy, a client certificate or a header that the mirror lacks, and so may not share its
    /// outage.
    pub(crate) differs: bool,
    /// containerd's configuration has an account that the mirror is not given.
    pub(crate) has_unlent_account: bool,
    /// Stands for `https://REGISTRY/v2`, if containerd gets there by a redirect just as it would by itself.
    pub(crate) redirect: Option<Redirect>,
    /// containerd asks the mirror again after a failed redirect.
    pub(crate) comes_back: bool,
}

/// containerd's first host after the mirror.
#[derive(Debug, Clone)]
pub(crate) struct Redirect {
    pub(crate) root: String,
    /// It has to be told the registry's name.
    pub(crate) is_foreign: bool,
}

impl ContainerdRoute {
    /// Compares how containerd and this mirror reach a registry, which tells whether containerd may succeed where the
    /// mirror fails, and where it can be redirected.
    ///
    /// `own_url` is the registry's `url` in the mirror's configuration. `lends` says that the mirror reads with the
    /// node's credentials.
    pub(super) fn of(table: &Table, registry: &str, own_url: Option<&Url>, lends: bool) -> Self {
        // Of containerd's hosts for the registry, `entries` point at this mirror, and `hosts` are the others.
        let hosts = table.of(registry);
        let mut entries = table.hosts.of(registry);
        entries.retain(|host| host.url().is_some_and(|url| is_own_host(&url, table.listen)));

        let is_followed = |host: &Host| match own_url {
            None => true,
            Some(url) if authority(url) != host.authority(registry) => false,
            // Such a registry inherits no proxy; see `Table::at`.
            Some(url) => !host.is_foreign_to(registry) || !host.proxy.applies_to(url),
        };
        // The mirror lacks the client certificates and headers of a stripped host.
        let is_equal =
            |host: &Host| is_followed(host) && !host.is_stripped && host.proxy.is_in_force_for(&root(host, registry));
        let is_unlent = |host: &Host| {
            let account = table.hosts.accounts.get(&host.authority(registry));
            account.is_some_and(|account| account.is_empty() || !lends)
        };

        // With TLS settings in the mirror's entry, containerd would fall back to plain HTTP wherever it is redirected.
        let may_redirect = !entries.is_empty() && entries.iter().all(|entry| !entry.has_either_scheme);
        let redirect = hosts.first().filter(|first| may_redirect && needs_no_settings(first));
        Self {
            differs: !hosts.iter().all(is_equal),
            has_unlent_account: hosts.iter().any(is_unlent),
            comes_back: redirect.is_some() && entries.iter().flat_map(Host::url).any(|url| url.path() == OUTAGE_ROUTE),
            redirect: redirect.map(|first| Redirect {
                root: root(first, registry),
                is_foreign: first.is_foreign_to(registry),
            }),
        }
    }
}

fn root(host: &Host, registry: &str) -> String {
    host.root
        .clone()
        .unwrap_or_else(|| format!("https://{}/v2", host_of(registry)))
}

/// A redirected request keeps the TLS settings and headers of the mirror's entry.
fn needs_no_settings(host: &Host) -> bool {
    Host {
        proxy: Default::default(),
        ..host.clone()
    }
    .is_bare()
}
