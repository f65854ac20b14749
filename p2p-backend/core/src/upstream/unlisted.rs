//! The registries that only `name = "*"` admits. Callers and peers choose them, so their clients reach only public
//! addresses, and few are kept.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use nydus_host::sync::lock;
use nydus_registry::http::Pools;
use nydus_registry::registry::{Client, ClientOptions, RegistryError};

use super::hosts::Table;
use super::link::Link;
use crate::origin::error::UpstreamError;
use crate::origin::may_be_public;

const MAX_LINKS: usize = 64;

#[derive(Debug)]
pub(super) struct Unlisted {
    options: ClientOptions,
    /// The most recently used first. A placeholder keeps the connections and the CAs that all share.
    links: Mutex<VecDeque<Arc<Link>>>,
    table: Mutex<Option<Table>>,
}

impl Unlisted {
    pub(crate) fn new(options: ClientOptions) -> Result<Self, RegistryError> {
        let options = ClientOptions {
            pools: Pools::public_only(),
            ..options
        };
        let placeholder = Link::new(
            String::new(),
            Client::new("unlisted.invalid", options.clone())?,
            false,
            false,
        );
        Ok(Self {
            options,
            links: Mutex::new([Arc::new(placeholder)].into()),
            table: Mutex::default(),
        })
    }

    pub(crate) fn follow(&self, mut table: Table) {
        // Nothing is lent to a registry that a caller chooses.
        Arc::make_mut(&mut table.hosts).accounts.clear();
        *lock(&self.table) = Some(table);
        lock(&self.links).retain(|link| !link.trusted);
    }

    fn open(&self, name: &str) -> Result<Link, RegistryError> {
        let Some(table) = lock(&self.table).clone() else {
            return Ok(Link::new(
                name.to_owned(),
                Client::new(name, self.options.clone())?,
                true,
                false,
            ));
        };
        let mut hosts = table.of(name);
        for host in &mut hosts {
            host.strip();
        }
        table.link(name, &hosts, &self.options)
    }

    pub(crate) fn link(&self, name: &str) -> Result<Arc<Link>, UpstreamError> {
        let mut links = lock(&self.links);
        let known = links
            .iter()
            .position(|link| link.name == name && link.trusted)
            .and_then(|index| links.remove(index));
        let link = match known {
            Some(link) => link,
            None if may_be_public(name) => Arc::new(self.open(name).map_err(|error| UpstreamError::of(name, error))?),
            None => return Err(UpstreamError::Unlisted { by: name.to_owned() }),
        };
        links.truncate(MAX_LINKS - 1);
        links.push_front(link.clone());
        Ok(link)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_bounded_and_the_used_one_stays() {
        let unlisted = Unlisted::new(ClientOptions::default()).unwrap();
        let used = unlisted.link("used.example").unwrap();
        for number in 0..2 * MAX_LINKS {
            unlisted.link(&format!("r{number}.example")).unwrap();
            assert!(Arc::ptr_eq(&used, &unlisted.link("used.example").unwrap()));
        }
        assert_eq!(unlisted.links.lock().unwrap().len(), MAX_LINKS);
    }

    #[test]
    fn names_from_peers_are_checked() {
        let unlisted = Unlisted::new(ClientOptions::default()).unwrap();
        for name in [
            "",
            "*",
            "@hub",
            "a@r.example",
            "r.example?x",
            "r.example:x",
            "127.0.0.1:5000",
            &"a.".repeat(200),
        ] {
            assert!(
                matches!(unlisted.link(name), Err(UpstreamError::Unlisted { .. })),
                "{name}"
            );
        }
    }
}
