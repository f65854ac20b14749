//! How containerd gets to a registry when the mirror has failed.

use nydus_registry::hosts::host_of;
use nydus_registry::hosts::{Host, OUTAGE_ROUTE};

use super::hosts::{Table, is_own_host};

/// What the node's table says of containerd and one registry.
#[derive(Debug, Clone, Default)]
pub(crate) struct ContainerdRoute {
    /// containerd's configuration has an account that the mirror is not given.
    pub(crate) has_unlent_account: bool,
    /// Stands for `https://REGISTRY/v2`, if containerd gets there by a redirect just as it would by itself.
    pub(crate) redirect: Option<Redirect>,
    /// containerd asks the mirror again after its own attempt at the registry, and only then.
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
    /// `lends` says that the mirror reads with the node's credentials.
    pub(super) fn of(table: &Table, registry: &str, lends: bool) -> Self {
        let all = table.hosts.of(registry);
        let is_mirror = |host: &&Host| host.url().is_some_and(|url| is_own_host(&url, table.listen));
        let entries = Vec::from_iter(all.iter().filter(is_mirror));
        let hosts = table.of(registry);
        let is_unlent = |host: &Host| {
            let account = table.hosts.accounts.get(&host.authority(registry));
            account.is_some_and(|account| account.is_empty() || !lends)
        };

        // With TLS settings in the mirror's entry, containerd would fall back to plain HTTP wherever it is redirected.
        let may_redirect = !entries.is_empty() && entries.iter().all(|entry| !entry.has_either_scheme);
        let redirect = hosts.first().filter(|first| may_redirect && needs_no_settings(first));
        let is_outage_entry = |host: &Host| host.url().is_some_and(|url| url.path() == OUTAGE_ROUTE);
        let tries_registry_before = |entry: usize| redirect.is_some() || !all[..entry].iter().all(|it| is_mirror(&it));
        Self {
            has_unlent_account: hosts.iter().any(is_unlent),
            comes_back: all.iter().position(is_outage_entry).is_some_and(tries_registry_before),
            redirect: redirect.map(|first| Redirect {
                root: first
                    .root
                    .clone()
                    .unwrap_or_else(|| format!("https://{}/v2", host_of(registry))),
                is_foreign: first.is_foreign_to(registry),
            }),
        }
    }
}

/// A redirected request keeps the TLS settings and headers of the mirror's entry.
fn needs_no_settings(host: &Host) -> bool {
    Host {
        proxy: Default::default(),
        ..host.clone()
    }
    .is_bare()
}
