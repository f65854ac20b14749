//! Adds the ways by which Docker reaches registries to those of containerd.

use std::collections::BTreeMap;

use nydus_registry::hosts::{DEFAULT, Host, Hosts};
use nydus_registry::http::{Certificates, ProxyVariables, is_loopback};

use super::section;
use crate::docker::{Docker, HUB};

/// Returns the hosts of each registry for which Docker has a setting. `folders` are those of its `certs.d`. Blocks.
pub(crate) fn hosts_of(docker: &mut Docker, folders: &Hosts) -> BTreeMap<String, Vec<Host>> {
    let mut table = folders.registries.clone();
    // Docker ignores `daemon.json` for a registry whose `hosts.toml` names further hosts.
    let only_host = |name: &str| match folders.entry(name).map(Vec::as_slice) {
        None => Some(Host::default()),
        Some([only]) => Some(only.clone()),
        Some(_) => None,
    };

    if let Some(hub) = only_host(HUB).filter(|_| !docker.mirrors.is_empty()) {
        let mut hosts = Vec::new();
        // dockerd does not start with a URL that is invalid.
        for root in docker.mirrors.clone().iter().flat_map(|url| section::root(url)) {
            let mut host = Host {
                root: Some(format!("{}/v2", root.trim_end_matches("/v2"))),
                // Docker shows a login only to the host that it is for.
                is_ignored_by_cri: true,
                ..hub.clone()
            };
            let name = host.authority(HUB);
            if let Some(own) = folders.registries.get(&name).and_then(|hosts| hosts.last()) {
                // The containerd image store takes those of Docker Hub's folder, and the classic one these.
                let Certificates { authorities, clients } = own.certificates.clone();
                host.certificates.authorities.extend(authorities);
                host.certificates.clients.extend(clients);
            }
            let is_insecure = root.starts_with("https:") && docker.is_insecure(&name);
            hosts.push(if is_insecure { insecure(host) } else { host });
        }
        hosts.push(hub);
        table.insert(HUB.to_owned(), hosts);
    }

    for name in docker.insecure_registries() {
        if let Some(host) = only_host(&name) {
            table.insert(name, vec![insecure(host)]);
        }
    }
    table
}

pub(crate) fn insecure(host: Host) -> Host {
    Host {
        skip_verify: true,
        has_either_scheme: true,
        ..host
    }
}

/// Whether Docker pulls through a mirror on this machine.
pub(super) fn has_local_mirror(table: &BTreeMap<String, Vec<Host>>) -> bool {
    let is_local = |host: &Host| host.url().is_some_and(|url| is_loopback(&url));
    table
        .values()
        .any(|hosts| hosts.len() > 1 && hosts.iter().any(is_local))
}

/// Returns containerd's hosts, continued with Docker's. containerd's proxy stays if it has one.
pub(crate) fn join(containerd: &Hosts, docker: BTreeMap<String, Vec<Host>>, proxy: &ProxyVariables) -> Hosts {
    let mut joined = containerd.clone();
    for (name, theirs) in docker {
        let mut hosts = containerd.entry(&name).cloned().unwrap_or_default();
        // The registry itself must not come before Docker's mirrors, nor without Docker's settings.
        let is_repeated = |last: &Host| {
            theirs
                .iter()
                .any(|host| host == last || *host == insecure(last.clone()))
        };
        hosts.pop_if(|last| name != DEFAULT && !last.is_foreign_to(&name) && (last.is_bare() || is_repeated(last)));
        for host in theirs {
            let is_known = |known: &Host| known.root == host.root && (host.is_foreign_to(&name) || *known == host);
            if !hosts.iter().any(is_known) {
                hosts.push(host);
            }
        }
        joined.registries.insert(name, hosts);
    }
    if joined.proxy == ProxyVariables::default() {
        joined.proxy.clone_from(proxy);
    }
    joined
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::docker::Launch;

    fn at(root: &str) -> Host {
        Host {
            root: Some(root.into()),
            ..Host::default()
        }
    }

    fn table(name: &str, hosts: &[Host]) -> Hosts {
        Hosts {
            registries: [(name.to_owned(), hosts.to_vec())].into(),
            ..Hosts::default()
        }
    }

    fn joined(containerd: &Hosts, folders: &Hosts, file: &str) -> Hosts {
        let mut docker = Docker::parse(Launch::default(), file).unwrap();
        join(containerd, hosts_of(&mut docker, folders), &docker.proxy)
    }

    #[test]
    fn dockers_mirror_comes_between_ours_and_the_hub() {
        let containerd = table(DEFAULT, &[at("http://127.0.0.1:4001/v2"), Host::default()]);
        let file = r#"{"registry-mirrors": ["http://127.0.0.1:4001/", "https://m.example/cache"]}"#;
        let hosts = joined(&containerd, &Hosts::default(), file).of(HUB);
        let roots = Vec::from_iter(hosts.iter().map(|host| host.root.as_deref()));
        let expected = [
            Some("http://127.0.0.1:4001/v2"),
            Some("https://m.example/cache/v2"),
            None,
        ];
        assert_eq!(roots, expected);
    }

    #[test]
    fn dockers_folder_counts_although_containerd_has_a_default() {
        let containerd = table(DEFAULT, &[at("http://127.0.0.1:4001/v2"), Host::default()]);
        let own = Host {
            headers: vec![("x".into(), "y".into())],
            ..Host::default()
        };
        let hosts = joined(&containerd, &table("r.example", std::slice::from_ref(&own)), "");
        assert_eq!(hosts.of("r.example")[1..], [own]);
        assert_eq!(hosts.of("other.example"), containerd.of("other.example"));
    }

    #[test]
    fn hosts_file_hides_insecure_registries() {
        let file = r#"{"insecure-registries": ["lan:5000"]}"#;
        let none = Hosts::default();
        assert_eq!(joined(&none, &none, file).of("lan:5000"), [insecure(Host::default())]);
        let folders = table("lan:5000", &[at("https://m.example/v2"), Host::default()]);
        assert_eq!(joined(&none, &folders, file).of("lan:5000"), folders.of("lan:5000"));
    }
}
