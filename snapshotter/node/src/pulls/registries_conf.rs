//! The mirror for podman, buildah and CRI-O: one drop-in of their `registries.conf`.
//!
//! An entry there replaces the operator's for the same registry as a whole. So a registry that the operator has
//! blocked, moved or mirrored gets none. Nor does one with [signatures](super::signatures).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use nydus_host::text;
use serde::Deserialize;

use super::engines::Request;
use super::folders::HEADER;
use super::signatures::Signatures;
use crate::files;

pub(super) const DIRECTORY: &str = "/etc/containers";
/// Has the distribution's files, which newer versions read too.
const VENDOR: &str = "usr/share/containers";
/// They are read in the order of their names.
const DROP_IN: &str = "registries.conf.d/zz-shoal.conf";

#[derive(Default, Deserialize)]
#[serde(default)]
struct File {
    registry: Vec<Entry>,
    /// The lists `block` and `insecure` of the format's first version.
    registries: BTreeMap<String, List>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct List {
    registries: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Entry {
    prefix: String,
    location: String,
    insecure: bool,
    blocked: bool,
    mirror: Vec<toml::Table>,
}

/// What becomes of some registries.
#[derive(Debug, Default)]
pub(super) struct DropIn {
    /// `None` if it has no registry.
    pub(super) text: Option<String>,
    pub(super) shared: BTreeSet<String>,
    /// Each with the file that has the operator's entry.
    pub(super) left_alone: BTreeMap<String, PathBuf>,
    /// Each with the file that asks for its signatures.
    pub(super) signed: BTreeMap<String, PathBuf>,
}

pub(super) fn path(directory: &Path) -> PathBuf {
    directory.join(DROP_IN)
}

/// Whether the drop-in with this text has an entry for `registry`.
pub(super) fn has(text: &str, registry: &str) -> bool {
    text.contains(&format!("[[registry]]\nlocation = \"{registry}\"\n"))
}

/// Plans the drop-in below `directory`.
pub(super) fn plan(directory: &Path, request: &Request, signatures: &Signatures) -> Result<DropIn> {
    let mut own_files = vec![directory.join("registries.conf")];
    own_files.extend(drop_ins(&directory.join("registries.conf.d"))?);
    own_files.retain(|file| *file != path(directory));
    let entries = entries_in(own_files)?;
    // Which of these count depends on the version and the user, so the drop-in replaces an entry of none.
    let others = other_files(directory)?.into_iter().map(|file| entries_in(vec![file]));
    let others = others.collect::<Result<Vec<_>>>()?;
    let mut drop_in = DropIn::default();
    for registry in &request.registries {
        let Some(location) = location(request, registry) else {
            continue;
        };
        let own = entry_of(&entries, registry);
        let mut all = own
            .into_iter()
            .chain(others.iter().filter_map(|entries| entry_of(entries, registry)));
        if let Some((_, file)) = all.find(|(entry, _)| {
            entry.blocked || !entry.mirror.is_empty() || !["", &**registry].contains(&&*entry.location)
        }) {
            drop_in.left_alone.insert(registry.clone(), file.clone());
            continue;
        }
        if let Some(file) = signatures.file_for(registry) {
            drop_in.signed.insert(registry.clone(), file.to_owned());
            continue;
        }

        let is_insecure = own.is_some_and(|(entry, _)| entry.insecure);
        *drop_in.text.get_or_insert_with(|| HEADER.to_owned()) += &format!(
            "\n[[registry]]\nlocation = \"{registry}\"\ninsecure = {is_insecure}\n\
             [[registry.mirror]]\nlocation = \"{location}\"\ninsecure = true\n"
        );
        drop_in.shared.insert(registry.clone());
    }
    Ok(drop_in)
}

/// Returns the entry for a whole registry: that of its name, or else of the longest wildcard.
pub(super) fn entry_of<'e, T>(entries: &'e BTreeMap<String, T>, registry: &str) -> Option<&'e T> {
    let host = registry.split(':').next().unwrap_or_default();
    let is_wildcard = |prefix: &&String| prefix.strip_prefix('*').is_some_and(|domain| host.ends_with(domain));
    let wildcard = entries.keys().filter(is_wildcard).max_by_key(|prefix| prefix.len());
    entries.get(registry).or(wildcard.map(|prefix| &entries[prefix]))
}

/// Returns what stands for a registry at the mirror, if these clients can name it there.
fn location(request: &Request, registry: &str) -> Option<String> {
    let mirror = request.mirror;
    match &request.default_registry {
        Some(default) => (default == registry).then(|| mirror.to_string()),
        // An address of IPv6 cannot be part of a repository's name.
        None => (!registry.starts_with('[')).then(|| format!("{mirror}/{}", registry.replace(':', "-"))),
    }
}

fn drop_ins(folder: &Path) -> Result<Vec<PathBuf>> {
    let all = files::list(folder)?.into_iter();
    Ok(all.filter(|file| file.extension() == Some("conf".as_ref())).collect())
}

/// Returns the files of the distribution, and those for root or for other users.
fn other_files(directory: &Path) -> Result<Vec<PathBuf>> {
    let root = directory.ancestors().nth(2).unwrap_or(directory);
    let vendor = root.join(VENDOR);
    let mut folders = vec![vendor.join("registries.conf.d")];
    for parent in [directory, &vendor] {
        let rootless = parent.join("registries.rootless.conf.d");
        folders.extend(files::list(&rootless)?.into_iter().filter(|of_user| of_user.is_dir()));
        folders.extend([rootless, parent.join("registries.rootful.conf.d")]);
    }
    let mut all = vec![vendor.join("registries.conf")];
    for folder in folders {
        all.extend(drop_ins(&folder)?);
    }
    // The operator's file of the same name replaces the distribution's.
    let is_replaced = |name: &Path| directory.join(name).exists();
    all.retain(|file| !file.strip_prefix(&vendor).is_ok_and(is_replaced));
    Ok(all)
}

/// Returns the entries that these files leave in force, by prefix, each with its file.
fn entries_in(paths: Vec<PathBuf>) -> Result<BTreeMap<String, (Entry, PathBuf)>> {
    let mut entries = BTreeMap::new();
    for path in paths {
        let text = files::read(&path)?.unwrap_or_default();
        let mut file: File = text::from_toml(&text).with_context(|| format!("{} is invalid", path.display()))?;
        let [blocked, insecure] = ["block", "insecure"].map(|key| file.registries.remove(key).unwrap_or_default());
        for name in blocked.registries.iter().chain(&insecure.registries) {
            file.registry.push(Entry {
                location: name.clone(),
                blocked: blocked.registries.contains(name),
                insecure: insecure.registries.contains(name),
                ..Entry::default()
            });
        }
        for mut entry in file.registry {
            entry.location = entry.location.trim_end_matches('/').to_owned();
            let prefix = Some(entry.prefix.trim_end_matches('/')).filter(|prefix| !prefix.is_empty());
            entries.insert(prefix.unwrap_or(&entry.location).to_owned(), (entry, path.clone()));
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use nydus_control::mirror_config::LISTEN;

    use super::*;

    fn planned(main: &str, drop_in: &str, default_registry: Option<&str>) -> DropIn {
        let files = [
            ("etc/containers/registries.conf", main),
            ("etc/containers/registries.conf.d/a.conf", drop_in),
        ];
        planned_with(&files, default_registry)
    }

    fn planned_with(files: &[(&str, &str)], default_registry: Option<&str>) -> DropIn {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            files::replace(&root.path().join(name), Some(text), 0o644).unwrap();
        }
        let request = Request {
            is_all: true,
            registries: ["docker.io", "r.example:5000"].map(String::from).into(),
            default_registry: default_registry.map(String::from),
            mirror: LISTEN,
        };
        plan(&root.path().join("etc/containers"), &request, &Signatures::default()).unwrap()
    }

    #[test]
    fn insecure_registry_stays_insecure() {
        let expected = "location = \"r.example:5000\"\ninsecure = true\n[[registry.mirror]]\n\
                        location = \"127.0.0.1:4001/r.example-5000\"";
        for main in [
            "[[registry]]\nlocation = 'r.example:5000/'\ninsecure = true",
            "[[registry]]\nprefix = '*.example'\ninsecure = true",
            "[registries.insecure]\nregistries = ['r.example:5000']",
        ] {
            let text = planned(main, "", None).text.unwrap();
            assert!(
                text.contains(expected) && text.contains("\"docker.io\"\ninsecure = false"),
                "{text}"
            );
        }
    }

    #[test]
    fn operators_routes_and_blocks_are_not_replaced() {
        for own in [
            "[[registry]]\nlocation = 'docker.io'\nblocked = true",
            "[[registry]]\nprefix = '*.io'\nblocked = true",
            "[[registry]]\nprefix = 'docker.io'\nlocation = 'm.example/hub'",
            "[[registry]]\nlocation = 'docker.io'\n[[registry.mirror]]\nlocation = 'm.example'",
            "[registries.block]\nregistries = ['docker.io']",
        ] {
            for drop_in in [planned(own, "", None), planned("", own, None)] {
                assert!(drop_in.left_alone.contains_key("docker.io"), "{own}");
                assert!(!drop_in.text.unwrap().contains("docker.io"), "{own}");
            }
        }
    }

    #[test]
    fn blocks_of_the_distribution_and_for_some_users_stay() {
        for (name, counts) in [
            ("usr/share/containers/registries.conf.d/a.conf", true),
            ("usr/share/containers/registries.rootful.conf.d/a.conf", true),
            ("etc/containers/registries.rootless.conf.d/1000/a.conf", true),
            ("usr/share/containers/registries.conf", false),
        ] {
            let block = "[[registry]]\nlocation = 'docker.io'\nblocked = true";
            let drop_in = planned_with(&[("etc/containers/registries.conf", ""), (name, block)], None);
            assert_eq!(drop_in.left_alone.contains_key("docker.io"), counts, "{name}");
        }
    }

    #[test]
    fn no_name_goes_to_the_default_registry() {
        let text = planned("", "", Some("docker.io")).text.unwrap();
        assert!(
            text.contains("\"127.0.0.1:4001\"") && !text.contains("r.example"),
            "{text}"
        );
    }
}
