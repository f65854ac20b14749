//! How containerd gets to a registry when the mirror has failed.

use nydus_registry::hosts::host_of;
use nydus_registry::hosts::{Host, OUTAGE_ROUTE};
use nydus_registry::http::{Http, Policy};

use super::hosts::{Table, is_own_host};

/// What the node's table says of containerd and one registry.
#[derive(Debug, Clone, Default)]
pub(crate) struct ContainerdRoute {
    /// containerd's configuration has an account that the mirror is not given.
    pub(crate) has_unlent_account: bool,
    /// Stands for `https://REGISTRY/v2`, if containerd gets there by a redirect just as it would by itself.
    pub redirect: Option<Redirect>,
    has_outage_entry: bool,
    /// The node tries the registry even without a redirect.
    has_own_attempt: bool,
}

/// containerd's first host after the mirror.
#[derive(Debug, Clone)]
pub(crate) struct Redirect {
    pub root: String,
    /// It has to be told the registry's name.
    pub is_foreign: bool,
}

impl ContainerdRoute {
    /// `lends` says that the mirror reads with the node's credentials.
    pub(crate) fn of(table: &Table, registry: &str, lends: bool) -> Self {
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
        let outage_entry = all.iter().position(is_outage_entry);
        Self {
            has_unlent_account: hosts.iter().any(is_unlent),
            has_outage_entry: outage_entry.is_some(),
            has_own_attempt: outage_entry.is_some_and(|entry| !all[..entry].iter().all(|it| is_mirror(&it))),
            redirect: redirect.map(|first| Redirect {
                root: first
                    .root
                    .clone()
                    .unwrap_or_else(|| format!("https://{}/v2", host_of(registry))),
                is_foreign: first.is_foreign_to(registry),
            }),
        }
    }

    /// Whether containerd asks the mirror again after the node's own attempt at the registry, and only then.
    pub(crate) fn comes_back(&self) -> bool {
        self.has_outage_entry && (self.has_own_attempt || self.redirect.is_some())
    }

    /// Gives the redirect up if containerd's destination policy may refuse it. A tag check then makes the attempt.
    pub(super) async fn obey_policy(&mut self, http: &Http, has_tag_check: bool) {
        let Some(root) = self.redirect.as_ref().and_then(|it| it.root.parse().ok()) else {
            return;
        };
        if http.is_admitted(Policy::OF_MIRROR, &root).await != Some(true) {
            self.redirect = None;
            self.has_own_attempt |= has_tag_check;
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
