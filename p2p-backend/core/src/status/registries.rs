//! Judges whether containerd pulls through this mirror: by its settings for each registry of its images, and by its
//! recent pulls.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use nydus_control::socket::unshared::{Pull, Unshared};
use nydus_host::sync::lock;
use nydus_registry::hosts::{Host, Hosts};

use crate::counters::{Metrics, NameLabel};
use crate::names::shortened;
use crate::proxy::Proxy;
use crate::proxy::pulls::Cause;
use crate::settings::canonical;
use crate::upstream::hosts::is_own_host;

/// The registries that a node names.
const MAX_REGISTRIES: usize = 64;

#[derive(Debug)]
pub struct Registries {
    proxy: Arc<Proxy>,
    metrics: Arc<Metrics>,
    listen: SocketAddr,
    /// Those of containerd's images.
    pulled: Mutex<Vec<String>>,
    /// The registries whose recent pulls went past the mirror.
    passed: Mutex<Vec<(String, Cause)>>,
    /// Without their certificates.
    hosts: Mutex<Hosts>,
}

impl Registries {
    pub fn new(proxy: Arc<Proxy>, metrics: Arc<Metrics>, listen: SocketAddr) -> Self {
        Self {
            proxy,
            metrics,
            listen,
            pulled: Mutex::default(),
            passed: Mutex::default(),
            hosts: Mutex::default(),
        }
    }

    pub fn set_pulled(&self, mut registries: Vec<String>) {
        registries.truncate(MAX_REGISTRIES);
        *lock(&self.pulled) = registries;
    }

    pub fn set_pulls(&self, pulls: &[Pull]) {
        let passed = pulls
            .iter()
            .filter_map(|pull| Some((canonical(&pull.registry), self.proxy.pulls.failure_cause(pull)?)));
        let passed = Vec::from_iter(passed.filter(|(registry, _)| !self.is_mirror(registry)));
        self.metrics.passed_by.clear();
        for (registry, _) in passed.iter().take(MAX_REGISTRIES) {
            let name = NameLabel::new(&shortened(registry));
            self.metrics.passed_by.get_or_create(&name).inc();
        }
        *lock(&self.passed) = passed;
    }

    /// The images of models are named after the mirror.
    fn is_mirror(&self, registry: &str) -> bool {
        let url = format!("http://{registry}").parse();
        url.is_ok_and(|url| is_own_host(&url, self.listen))
    }

    pub fn set_hosts(&self, hosts: &Hosts) {
        *lock(&self.hosts) = Hosts {
            registries: hosts.registries.clone(),
            ..Hosts::default()
        };
    }

    /// Finds the registries whose pulls do not go through this mirror, by cause. It checks those of containerd's
    /// images, and `others`.
    pub fn unshared(&self, others: &[String]) -> Unshared {
        let mut unshared = Unshared::default();
        let pulled = lock(&self.pulled).clone();
        for registry in pulled.iter().chain(others).map(|name| canonical(name)) {
            if self.is_mirror(&registry) {
                continue;
            }
            let hosts = lock(&self.hosts).of(&registry);
            let is_own = |host: &Host| host.url().is_some_and(|url| is_own_host(&url, self.listen));
            if !self.proxy.parser.admits(&registry) {
                unshared.unlisted.insert(registry);
            } else if !hosts.iter().any(|host| !host.is_ignored_by_cri && is_own(host)) {
                // The mirror is not among containerd's hosts. A `hosts.toml` with k3s's `rewrite` is left alone.
                let rewrites = hosts.iter().any(|host| host.rewrites);
                let reason = if rewrites {
                    &mut unshared.rewritten
                } else {
                    &mut unshared.bypassed
                };
                reason.insert(registry);
            } else if hosts
                .iter()
                .find(|host| !is_own(host))
                .is_some_and(|first| first.is_stripped)
            {
                // containerd has a client certificate or headers for the registry that the mirror is not given.
                unshared.unlent.insert(registry);
            } else {
                // The settings are right, but recent pulls may still have gone past the mirror.
                self.add_passes(&registry, &mut unshared);
            }
        }
        unshared
    }

    fn add_passes(&self, registry: &str, unshared: &mut Unshared) {
        for (name, cause) in lock(&self.passed).iter().filter(|(name, _)| name == registry).cloned() {
            match cause {
                Cause::Login if self.proxy.lacks_account(registry) => unshared.with_account.extend([name]),
                Cause::Login => unshared.with_login.extend([name]),
                Cause::Unasked => unshared.unasked.extend([name]),
                Cause::Failed(error) => unshared.failed.extend([(name, error)]),
            }
        }
    }
}

/// Adds the registries that a node has named to those of the cluster.
pub fn merge(all: &mut Unshared, of_node: &Unshared) {
    let add = |all: &mut BTreeSet<String>, names: &BTreeSet<String>| {
        let room = MAX_REGISTRIES.saturating_sub(all.len());
        all.extend(names.iter().take(room).map(|name| shortened(name)));
    };
    add(&mut all.unlisted, &of_node.unlisted);
    add(&mut all.bypassed, &of_node.bypassed);
    add(&mut all.unlent, &of_node.unlent);
    add(&mut all.rewritten, &of_node.rewritten);
    add(&mut all.with_account, &of_node.with_account);
    add(&mut all.with_login, &of_node.with_login);
    add(&mut all.unasked, &of_node.unasked);
    let room = MAX_REGISTRIES.saturating_sub(all.failed.len());
    all.failed.extend(
        of_node
            .failed
            .iter()
            .take(room)
            .map(|(name, cause)| (shortened(name), shortened(cause))),
    );
}
