//! Sends containerd's own pulls through the mirror, with a `hosts.toml` for each registry.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::files;
use super::package::HEADER;
use super::settings::Containerd;
use crate::settings::Dump;

const HOSTS: &str = "/etc/containerd/certs.d";

/// Fails if CRI is known not to read the files. Runs on the node.
pub(super) fn check(containerd: &Containerd) -> Result<()> {
    // The mirror alone also runs where containerd cannot be inspected.
    let Some((containerd, dump)) = containerd.inspect() else { return Ok(()) };
    ensure!(
        !ignores_hosts(&dump),
        "containerd pulls past the mirror: set config_path = \"{HOSTS}\" in CRI's section `registry` of {}, without `mirrors` beside it, \
         and restart containerd",
        containerd.config.display()
    );
    Ok(())
}

/// containerd 2 may have a default that its dump does not show.
fn ignores_hosts(Dump(dump): &Dump) -> bool {
    let path = |plugin| dump.string(&["plugins", plugin, "registry", "config_path"]);
    let path = path("io.containerd.cri.v1.images")
        .filter(|path| !path.is_empty())
        .or_else(|| path("io.containerd.grpc.v1.cri"));
    path.is_some_and(|path| !path.split(':').any(|directory| Path::new(directory) == Path::new(HOSTS)))
}

/// Makes `registries` the only ones with a `hosts.toml` of the chart. `etc` is the node's `/etc`.
pub(super) fn mirror(etc: &Path, registries: &BTreeMap<String, String>) -> Result<()> {
    let (hosts, docker) = (etc.join("containerd/certs.d"), etc.join("docker/certs.d"));
    let is_ours =
        |directory: &Path| fs::read_to_string(directory.join("hosts.toml")).is_ok_and(|text| text.starts_with(HEADER));
    if hosts.is_dir() {
        let context = || format!("listing {}", hosts.display());
        for entry in fs::read_dir(&hosts).with_context(context)?.collect::<Result<Vec<_>, _>>().with_context(context)? {
            if is_ours(&entry.path()) && !registries.contains_key(&*entry.file_name().to_string_lossy()) {
                files::remove(&entry.path().join("hosts.toml"))?;
                remove_if_empty(&entry.path())?;
                remove_if_empty(&hosts)?;
            }
        }
    }
    for (name, url) in registries {
        // containerd reads only the first directory that it finds, and beside a hosts.toml no certificate.
        let with_port = name.rsplit_once(':').map_or(name.clone(), |(host, port)| format!("{host}_{port}_"));
        let places =
            [&hosts, &docker].into_iter().flat_map(|root| [name, &with_port, "_default"].map(|name| root.join(name)));
        if let Some(theirs) = places.into_iter().find(|place| place.exists() && !is_ours(place)) {
            say!("containerd's pulls from {name} are left as {} has them", theirs.display());
            continue;
        }
        let server = toml::Value::from(url.as_str());
        let text =
            format!("{HEADER}server = {server}\n\n[host.\"http://127.0.0.1:4001\"]\ncapabilities = [\"pull\"]\n");
        files::write(&hosts.join(name).join("hosts.toml"), text.as_bytes(), 0o644)?;
    }
    Ok(())
}

fn remove_if_empty(directory: &Path) -> Result<()> {
    match fs::remove_dir(directory) {
        Err(error) if error.kind() != std::io::ErrorKind::DirectoryNotEmpty => {
            Err(error).with_context(|| format!("removing {}", directory.display()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operators_registry_settings_are_kept() {
        let etc = tempfile::tempdir().unwrap();
        let hosts = etc.path().join("containerd/certs.d");
        let names = || {
            let mut names: Vec<_> = fs::read_dir(&hosts).unwrap().map(|entry| entry.unwrap().file_name()).collect();
            names.sort();
            names
        };
        files::write(&hosts.join("own.example_5000_/ca.crt"), b"PEM", 0o644).unwrap();
        let registries = ["free.example", "own.example:5000"].map(|name| (name.into(), format!("https://{name}")));
        mirror(etc.path(), &registries.into()).unwrap();
        assert_eq!(names(), ["free.example", "own.example_5000_"]);
        mirror(etc.path(), &BTreeMap::new()).unwrap();
        assert_eq!(names(), ["own.example_5000_"]);
    }

    #[test]
    fn config_path_must_name_the_directory() {
        for (plugin, path, is_ignored) in [
            ("grpc.v1.cri", "", true),
            ("grpc.v1.cri", "/etc/docker/certs.d:/etc/containerd/certs.d/", false),
            ("cri.v1.images", "/opt/hosts", true),
            ("cri.v1.images", "", false),
        ] {
            let text = format!("[plugins.'io.containerd.{plugin}'.registry]\nconfig_path = '{path}'");
            assert_eq!(ignores_hosts(&Dump(crate::document::Document::parse(&text).unwrap())), is_ignored, "{text}");
        }
    }
}
