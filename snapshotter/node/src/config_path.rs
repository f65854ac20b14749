//! `config_path`, by which CRI and the transfer service find each `hosts.toml`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use nydus_node::hosts::local_pull_causes;
use toml_edit::Item;

use crate::containerd::drop_ins::{self, DropIns};
use crate::containerd::{Containerd, version_of};
use crate::document::Document;
use crate::files;
use crate::files::Change;
use crate::records::PullMode;
use crate::settings::{CRI_HOSTS, Dump, Key, LOCAL_PULL, TRANSFER_HOSTS};

const DIRECTORY: &str = "/etc/containerd/certs.d";
/// Without a `config_path`, containerd 2.2 and newer read this one too.
const DOCKER_DIRECTORY: &str = "/etc/docker/certs.d";

/// Returns CRI's key in force, and its value; `None` if CRI is disabled.
fn in_force(Dump(dump): &Dump) -> Option<(Key, &str)> {
    CRI_HOSTS
        .into_iter()
        .rev()
        .find_map(|key| Some((key, dump.string(key)?)))
}

/// Whether CRI's pulls read no `hosts.toml` of ours. The transfer service takes a list for the name of one directory.
pub(crate) fn is_missing(dump: &Dump) -> bool {
    in_force(dump).is_some_and(|(_, value)| value.is_empty() || (value.contains(':') && !dump.is_local()))
}

/// Whether local pulls find a registry's folder that the transfer service would not. Sharing shortens a list to its
/// first directory.
pub(crate) fn has_hosts_beyond_transfer(containerd: &Containerd, dump: &Dump, is_sharing: bool) -> Result<bool> {
    let list = match in_force(dump) {
        Some((_, "")) if containerd.version >= (2, 2) => ConfigPath::usual(),
        Some((_, value)) if value.contains(':') => ConfigPath(value.into()),
        _ => return Ok(false),
    };
    for directory in list.directories().iter().skip(is_sharing.into()) {
        if files::list(directory)?.iter().any(|path| path.is_dir()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The value that sharing needs: directories, separated by colons.
#[derive(Debug)]
pub(crate) struct ConfigPath(String);

impl ConfigPath {
    pub(crate) fn usual() -> Self {
        Self(format!("{DIRECTORY}:{DOCKER_DIRECTORY}"))
    }

    /// Returns the operator's value, or else the default, as far as pulls in `mode` can read it.
    pub(crate) fn of(containerd: &Containerd, dump: &Dump, mode: PullMode) -> Self {
        let whole = match in_force(dump) {
            Some((_, value)) if !value.trim_matches(':').is_empty() => Self(value.into()),
            _ if containerd.version >= (2, 2) && Path::new(DOCKER_DIRECTORY).exists() => Self::usual(),
            _ => Self(DIRECTORY.into()),
        };
        if mode == PullMode::Transfer {
            Self(whole.directories()[0].display().to_string())
        } else {
            whole
        }
    }

    /// Returns at least one.
    pub(crate) fn directories(&self) -> Vec<PathBuf> {
        self.0
            .split(':')
            .filter(|directory| !directory.is_empty())
            .map(PathBuf::from)
            .collect()
    }

    /// Returns the changes that set it, and keep CRI pulling in `mode`.
    pub(crate) fn additions(&self, containerd: &Containerd, dump: &Dump, mode: PullMode) -> Result<Vec<Change>> {
        // A drop-in cannot take a setting away.
        let first = self.directories().into_iter().next();
        let copies = first.filter(|_| matches!(DropIns::of(containerd), Ok(None)));
        refuse_older_settings(dump, copies.as_deref())
            .with_context(|| format!("{} is left as it is", containerd.config.display()))?;
        containerd.edit(drop_ins::PULLS, |files| self.add(files, containerd, dump, mode))
    }

    /// Sets this `config_path` for CRI and the transfer service, and makes CRI pull in `mode`.
    fn add(&self, files: &mut [Document], containerd: &Containerd, dump: &Dump, mode: PullMode) -> Result<()> {
        let version = files.iter().rev().find_map(version_of).unwrap_or(1);
        let is_old = containerd.version.0 == 1;

        // A key goes into the last file that has its table. On containerd 1.x an import replaces a plugin's whole
        // section, so there it is the last file with that section.
        let owner = |files: &[Document], key: Key| {
            files
                .iter()
                .rposition(|file| file.get(&key[..if is_old { 2 } else { key.len() - 1 }]).is_some())
        };

        // `CRI` has the key's path for each version of the file format. The key replaces the older `registry.mirrors`.
        let is_new = in_force(dump).is_some_and(|(_, value)| value != self.0);
        for (key, of_version) in CRI_HOSTS.into_iter().zip(1..).filter(|_| is_new) {
            let has_mirrors = |file: &&mut Document| {
                file.get(&mirrors(key))
                    .and_then(Item::as_table_like)
                    .is_some_and(|table| !table.is_empty())
            };
            for file in files.iter_mut().filter(has_mirrors) {
                file.remove(&mirrors(key));
            }
            // containerd 2.x may migrate the table of an older version over the new one, but its dump lacks that of
            // version 1.
            let is_wanted = of_version == version.clamp(1, 3) || (version, of_version, is_old) == (1, 3, false);
            let existing = owner(files, key).filter(|_| is_wanted || !is_old);
            if let Some(index) = existing.or(is_wanted.then_some(0)) {
                files[index].set(key, self.0.as_str().into())?;
            }
        }

        // `use_local_image_pull` is set only where CRI would otherwise pull in another mode.
        let switch = match mode {
            // In this mode the key can only be Shoal's.
            PullMode::Transfer => (dump.cri_switch(LOCAL_PULL[2]) == Some(true)).then_some(false),
            // `registry.mirrors` has just gone, and may have been the only cause of local pulls.
            PullMode::Local | PullMode::LocalForHosts => {
                matches!(local_pull_causes(dump.0.root())[..], [] | ["registry.mirrors"]).then_some(true)
            }
        };
        if let Some(is_local) = switch {
            let has_key = files.iter().rposition(|file| file.get(LOCAL_PULL).is_some());
            files[has_key.or(owner(files, LOCAL_PULL)).unwrap_or(0)].set(LOCAL_PULL, is_local.into())?;
        }

        // k0s restarts containerd for any drop-in, and this key is not worth that.
        if version > 1 && dump.0.string(TRANSFER_HOSTS) == Some("") && DropIns::of(containerd)?.is_none() {
            let index = owner(files, TRANSFER_HOSTS).unwrap_or(0);
            let first = &self.directories()[0];
            files[index].set(TRANSFER_HOSTS, (&*first.to_string_lossy()).into())?;
        }
        Ok(())
    }
}

/// Returns the key of the older form of mirrors, beside a `config_path`.
fn mirrors(key: Key) -> Vec<&'static str> {
    [&key[..3], &["mirrors"]].concat()
}

/// Whether a `hosts.toml` in `directory` has all endpoints of an entry of `mirrors`. A boot of GKE brings that entry
/// back.
fn is_copied(host: &str, entry: &Item, directory: &Path) -> bool {
    let path = directory
        .join(if host == "*" { "_default" } else { host })
        .join("hosts.toml");
    let mut endpoints = entry
        .get("endpoint")
        .and_then(Item::as_array)
        .into_iter()
        .flatten()
        .filter_map(|url| url.as_str());
    fs::read_to_string(path).is_ok_and(|text| endpoints.all(|url| text.contains(url.trim_end_matches('/'))))
}

/// CRI does not load with these beside a `config_path`. Mirrors that are also in `copies` can be taken out.
fn refuse_older_settings(dump: &Dump, copies: Option<&Path>) -> Result<()> {
    let Some((key, "")) = in_force(dump) else { return Ok(()) };
    let entries = |name| {
        let table = dump.0.get(&[&key[..3], &[name]].concat()).and_then(Item::as_table_like);
        table.into_iter().flat_map(|table| table.iter())
    };
    let mirrors = entries("mirrors")
        .filter(|(host, entry)| !copies.is_some_and(|directory| is_copied(host, entry, directory)))
        .map(|(host, _)| format!("registry.mirrors.{host:?}"));
    let tls = entries("configs").filter(|(_, config)| config.get("tls").is_some());
    let found: Vec<_> = mirrors
        .chain(tls.map(|(host, _)| format!("registry.configs.{host:?}.tls")))
        .collect();
    ensure!(
        found.is_empty(),
        "CRI does not start with config_path beside {}: move each to {DIRECTORY}/HOST/hosts.toml, and try again",
        found.join(", ")
    );
    Ok(())
}

fn value(file: &Document, key: Key) -> Option<(Option<&str>, Option<bool>)> {
    file.get(key).map(|found| (found.as_str(), found.as_bool()))
}

fn parse(text: &Option<String>) -> Result<Document> {
    Document::parse(text.as_deref().unwrap_or_default())
}

/// Returns the changes that undo those that were `made`, and keep later edits.
pub(crate) fn removals(containerd: &Containerd, made: &[Change]) -> Result<Vec<Change>> {
    let mut texts = BTreeMap::new();
    for change in made.iter().rev() {
        let found = containerd.read(&change.path)?;
        let (_, text) = texts.entry(&change.path).or_insert((found.clone(), found));

        // A file that was not edited since is restored whole. In any other, only keys that still have our value are
        // reset.
        if *text == change.after {
            text.clone_from(&change.before);
        } else if text.is_some() {
            let mut file = parse(text)?;
            let before = parse(&change.before)?;
            let after = parse(&change.after)?;
            for key in CRI_HOSTS.into_iter().chain([TRANSFER_HOSTS, LOCAL_PULL]) {
                if value(&after, key) != value(&before, key) && value(&after, key) == value(&file, key) {
                    match before.get(key).and_then(Item::as_value) {
                        Some(old) => file.set(key, old.clone())?,
                        None => file.remove(key),
                    }
                    // `registry.mirrors` was removed when `config_path` was set.
                    if let Some(taken) = before.get(&mirrors(key)).filter(|_| file.get(&mirrors(key)).is_none()) {
                        file.insert(&mirrors(key), taken.clone())?;
                    }
                    file.prune(&key[..key.len() - 1], Some(&before));
                }
            }
            *text = Some(file.text());
        }
    }
    Ok(texts
        .into_iter()
        .filter_map(|(path, (before, after))| Change::new(path, before, after))
        .collect())
}

/// Whether a key of CRI changes. The other is worth no restart: CRI and `ctr` pass their own directory to the transfer
/// service.
pub(crate) fn concerns_cri(changes: &[Change]) -> Result<bool> {
    for change in changes {
        let before = parse(&change.before)?;
        let after = parse(&change.after)?;
        let mut keys = CRI_HOSTS.into_iter().chain([LOCAL_PULL]);
        if keys.any(|key| value(&before, key) != value(&after, key)) {
            return Ok(true);
        }
    }
    Ok(false)
}
