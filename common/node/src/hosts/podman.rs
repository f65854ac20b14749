//! The ways by which podman and CRI-O reach the registries that they pull through the mirror.

use std::collections::BTreeMap;

use nydus_host::text;
use nydus_registry::hosts::{Host, Hosts};
use serde::Deserialize;

use super::docker::insecure;

/// Shoal's entries in `registries.conf`. They repeat the operator's `insecure`.
pub(crate) const DROP_IN: &str = "/etc/containers/registries.conf.d/zz-shoal.conf";
/// For a registry, they read the first folder that exists.
pub(crate) const CERTS: &str = "/etc/containers/certs.d:/etc/docker/certs.d";

#[derive(Deserialize)]
struct DropIn {
    #[serde(default)]
    registry: Vec<Entry>,
}

#[derive(Deserialize)]
struct Entry {
    location: String,
    #[serde(default)]
    insecure: bool,
}

/// Returns the host of each registry in `drop_in` that has a setting. `folders` are those of [`CERTS`].
pub(crate) fn hosts_of(drop_in: &str, folders: &Hosts) -> anyhow::Result<BTreeMap<String, Vec<Host>>> {
    let mut table = BTreeMap::new();
    for entry in text::from_toml::<DropIn>(drop_in)?.registry {
        // A `hosts.toml` in such a folder is another engine's.
        let own = folders.registries.get(&entry.location).and_then(|hosts| hosts.last());
        let host = Host {
            certificates: own.map(|own| own.certificates.clone()).unwrap_or_default(),
            ..Host::default()
        };
        let host = if entry.insecure { insecure(host) } else { host };
        if host != Host::default() {
            table.insert(entry.location, vec![host]);
        }
    }
    Ok(table)
}
