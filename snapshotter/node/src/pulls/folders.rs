//! Which `hosts.toml` gets the mirror.
//!
//! For a registry containerd reads one folder: in each directory in turn it looks for `HOST_PORT_`, `HOST:PORT` and
//! `_default`. It reads the certificates there only if there is no `hosts.toml`. So a new file repeats all that it
//! hides.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nydus_host::{input, text};
use nydus_node::docker::HUB;
use nydus_node::hosts::registry_of;
use toml::{Table, Value};

use super::Selection;
use super::hosts_file::{self, OtherMirror};
use super::hub_file::HubFile;
use crate::block;
use crate::files;
use crate::files::{CHART_HEADER, Change, list};
use crate::journal::{self, Reader};
use crate::records::{Journal, Security};

const FILE: &str = "hosts.toml";
const DEFAULT: &str = "_default";
/// Begins a file where there was none.
pub(super) const HEADER: &str = "# Written by shoal-node, which also removes it.\n";
/// Marks such a file, among the mirror's lines, once the operator has edited it.
const FOLLOWS: &str = "# shoal-node also keeps the certificates of this folder in `ca` and `client` above.";

/// The `hosts.toml` files have a journal of their own, because they outlast a change of containerd's that is undone.
pub(super) fn open_journal() -> Result<Journal> {
    Journal::open(&Path::new(journal::DIRECTORY).join("hosts"))
}

/// Returns the path of the file for Docker Hub in Docker's directory.
pub(super) fn hub_path(docker: &Path) -> PathBuf {
    real(&docker.join(HUB).join(FILE))
}

/// Returns the change after which that file has the `wanted` hosts, or nothing of ours.
pub(super) fn hub_change(docker: &Path, wanted: Option<&HubFile>, journal: &mut Journal) -> Result<Option<Change>> {
    let path = hub_path(docker);
    let operators = Operators {
        directories: &[docker.to_owned()],
        originals: originals(&[path.clone(), real(&docker.join(DEFAULT).join(FILE))], journal)?,
        journal,
    };
    let edited = match wanted {
        Some(HubFile { mirror, others }) => file_with_mirror(&operators, HUB, None, Table::new(), *mirror, others)?,
        None => None,
    };
    let original = operators.originals.get(&path).cloned();
    match edited.map(|(_, text)| text).or(original) {
        Some(after) => Ok(Change::new(&path, files::read(&path)?, after)),
        None => Ok(None),
    }
}

/// Returns the changes after which exactly the selected registries have the mirror. New files go into the first of
/// containerd's `directories`, and into that of `docker`, which may be one of them.
///
/// A file that cannot be used holds up no other registry. It stays as it is, and the first such error is returned too.
pub(super) fn changes(
    directories: &[PathBuf],
    docker: &Path,
    selection: &Selection,
    journal: &mut Journal,
) -> Result<(Vec<Change>, Option<anyhow::Error>)> {
    let mut folders = Vec::new();
    for directory in directories {
        folders.extend(list(directory)?.into_iter().filter(|path| path.is_dir()));
    }
    let files = folders.iter().map(|folder| real(&folder.join(FILE))).collect();

    // The plan starts from the operator's files as they would be without our edits.
    let originals = originals(&journal.with_edited(Reader::Hosts, files), journal)?;
    let mut wanted = originals.clone();
    let mut planned = Vec::new();
    let docker = [docker.to_owned()];
    let mut operators = Operators {
        directories: &docker,
        originals,
        journal,
    };
    for (name, security) in &selection.docker {
        // A file with two hosts hides `insecure-registries`. With these keys, HTTP follows TLS as it does there.
        let mut keys = Table::new();
        if *security == Security::Insecure {
            keys.insert("server".to_owned(), format!("http://{name}").into());
            keys.insert("skip_verify".to_owned(), true.into());
        }
        planned.push(file_with_mirror(&operators, name, None, keys, selection.mirror, &[]));
    }

    operators.directories = directories;
    let mut names = selection.named.clone();
    // containerd reads only one folder for a registry, so `_default` does not cover those that have their own.
    if selection.all {
        for folder in &folders {
            if operators.has(folder)? {
                names.entry(registry_of(folder)).or_default();
            }
        }
        names.entry(DEFAULT.into()).or_default();
    }
    for (name, server) in &names {
        planned.push(file_with_mirror(
            &operators,
            name,
            server.as_deref(),
            Table::new(),
            selection.mirror,
            &[],
        ));
    }
    let mut unusable = None;
    for file in planned {
        match file {
            Ok(file) => wanted.extend(file),
            Err(error) => unusable = unusable.or(Some(error)),
        }
    }
    if unusable.is_some() {
        wanted.retain(|_, text| text.as_ref().is_none_or(|text| text::from_toml::<Table>(text).is_ok()));
    }

    let mut changes = Vec::new();
    for (path, after) in wanted {
        changes.extend(Change::new(&path, files::read(&path)?, after));
    }
    // `_default` comes last and goes first, so that after a kill it hides no folder of a later directory.
    changes.sort_by_key(|change| change.path.ends_with("_default/hosts.toml") == change.after.is_some());
    Ok((changes, unusable))
}

/// Returns the path and text of the `hosts.toml` that gives the registry `name` the mirror. It starts from the
/// operator's file for that registry, and is `None` if that file has rewrites. `keys` are for the registry itself.
fn file_with_mirror(
    operators: &Operators<'_>,
    name: &str,
    server: Option<&str>,
    keys: Table,
    mirror: SocketAddr,
    others: &[OtherMirror],
) -> Result<Option<(PathBuf, Option<String>)>> {
    let first = &operators.directories[0];
    // `source` is the folder that containerd reads now. Unless it is the registry's own in the first directory, a new
    // file hides it, and must repeat its hosts and certificates.
    let source = operators.folder_of(name)?;
    let own = source
        .as_ref()
        .filter(|source| source.starts_with(first) && registry_of(source) == name);
    let path = real(&own.cloned().unwrap_or_else(|| first.join(name)).join(FILE));
    let mut defaults = source.as_deref().map(certificates).transpose()?.unwrap_or_default();
    defaults.extend(keys);
    let text = source.as_deref().map_or(Ok(None), |source| operators.text(source))?;

    // k3s can rewrite the names of repositories, which the mirror cannot.
    if text.as_deref().is_some_and(hosts_file::rewrites) {
        return Ok(None);
    }
    if text.is_none()
        && let Some(url) = server
    {
        defaults.insert("server".to_owned(), url.into());
    }

    let current = files::read(&path)?.unwrap_or_default();
    let was_ours = current.starts_with(HEADER) || current.contains(FOLLOWS);
    let follows = was_ours && own.is_some() && text.is_some();

    let edit = || {
        let text = match text.zip(source.as_ref()) {
            Some((text, folder)) if follows => hosts_file::with_certificates(&text, folder, &defaults)?,
            Some((text, _)) if own.is_some() => text,
            Some((text, source)) => HEADER.to_owned() + &hosts_file::with_absolute_paths(&text, source)?,
            // The defaults go outside the mirror's lines, so that they stay if the operator takes the file over.
            None => HEADER.to_owned() + &hosts_file::lines(&defaults),
        };
        let registry = Some(name).filter(|name| *name != DEFAULT);
        let edited = hosts_file::with_mirror(&text, registry, mirror, defaults, others)?;
        anyhow::Ok(match follows {
            true => edited.replacen(block::BEGIN, &format!("{}\n{FOLLOWS}", block::BEGIN), 1),
            false => edited,
        })
    };
    let file = source.as_ref().map_or(path.clone(), |source| source.join(FILE));
    let context = || {
        format!(
            "adding the mirror to {}, which must be TOML with [host.\"URL\"] tables",
            file.display()
        )
    };
    Ok(Some((path, Some(edit().with_context(context)?))))
}

/// Returns, for those of `files` that have something of ours, the text without it; `None` if the whole file is ours.
fn originals(files: &[PathBuf], journal: &mut Journal) -> Result<BTreeMap<PathBuf, Option<String>>> {
    let mut originals = BTreeMap::new();
    for path in files.iter().filter(|path| path.is_file()) {
        // The files of others need not be UTF-8.
        let bytes = input::read(path, input::MAX_CONFIG).with_context(|| format!("reading {}", path.display()))?;
        let text = String::from_utf8_lossy(&bytes);
        let generated = text.strip_prefix(HEADER).or(text.strip_prefix(CHART_HEADER));
        let is_unedited = journal
            .history(Reader::Hosts, path)
            .map(|history| history.has_written(&text));
        let original = match (generated, is_unedited) {
            // A chart that kept no journal has written the file, so its directories are noted for removal here.
            (Some(_), None) => {
                journal
                    .directories
                    .extend(path.ancestors().skip(1).take(2).map(Path::to_owned));
                None
            }
            (Some(_), Some(true)) => None,
            (Some(edited), Some(false)) => Some(block::remove(edited)),
            (None, _) if text.contains(block::BEGIN) => Some(block::remove(&text)),
            (None, _) => continue,
        };
        originals.insert(path.clone(), original);
    }
    Ok(originals)
}

/// The directories as they would be without our changes.
struct Operators<'a> {
    directories: &'a [PathBuf],
    originals: BTreeMap<PathBuf, Option<String>>,
    journal: &'a Journal,
}

impl Operators<'_> {
    fn has(&self, folder: &Path) -> Result<bool> {
        let is_theirs = |path: &PathBuf| self.originals.get(&real(path)) != Some(&None) && !files::is_draft(path);
        Ok(folder.is_dir()
            && (!self.journal.directories.contains(&real(folder)) || list(folder)?.iter().any(is_theirs)))
    }

    /// Returns the folder that containerd would read for a registry.
    fn folder_of(&self, name: &str) -> Result<Option<PathBuf>> {
        let portable = name
            .rsplit_once(':')
            .map_or(name.to_owned(), |(host, port)| format!("{host}_{port}_"));
        let folders = |root: &PathBuf| [&portable, name, DEFAULT].map(|name| root.join(name));
        for folder in self.directories.iter().flat_map(folders) {
            if self.has(&folder)? {
                return Ok(Some(folder));
            }
        }
        Ok(None)
    }

    fn text(&self, folder: &Path) -> Result<Option<String>> {
        let path = real(&folder.join(FILE));
        self.originals
            .get(&path)
            .map_or_else(|| files::read(&path), |text| Ok(text.clone()))
    }
}

/// Whether a `hosts.toml` of ours in `folder` lacks a certificate that it hides, or names one that is gone.
pub(super) fn has_outdated_certificates(folder: &Path) -> Result<bool> {
    let Some(text) = files::read(&folder.join(FILE))?.filter(|text| text.starts_with(HEADER)) else {
        return Ok(false);
    };
    let named = certificate_paths(&text::from_toml(&text)?);
    let present = certificate_paths(&certificates(folder)?);
    Ok(!present.is_subset(&named) || named.iter().any(|path| !folder.join(path).exists()))
}

/// Returns the files that the keys `ca` and `client` name.
fn certificate_paths(keys: &Table) -> BTreeSet<String> {
    let mut values = Vec::from_iter(["ca", "client"].into_iter().filter_map(|key| keys.get(key)));
    let mut paths = BTreeSet::new();
    while let Some(value) = values.pop() {
        values.extend(value.as_array().into_iter().flatten());
        paths.extend(value.as_str().map(str::to_owned));
    }
    paths
}

/// Returns the keys that stand for the certificates in a folder.
pub(super) fn certificates(folder: &Path) -> Result<Table> {
    let files = list(folder)?;
    let ending = |end: &'static str| {
        files
            .iter()
            .filter(move |path| path.is_file() && path.extension() == Some(end.as_ref()))
    };
    let text = |path: &PathBuf| Value::from(&*path.to_string_lossy());
    let pair = |certificate: &PathBuf| {
        let key = files.get(&certificate.with_extension("key")).unwrap_or(certificate);
        Value::Array(vec![text(certificate), text(key)])
    };
    let keys: [(_, Vec<_>); 2] = [
        ("ca", ending("crt").map(text).collect()),
        ("client", ending("cert").map(pair).collect()),
    ];
    Ok(keys
        .into_iter()
        .filter(|(_, list)| !list.is_empty())
        .map(|(key, list)| (key.into(), list.into()))
        .collect())
}

/// Resolves links in the part of a path that exists, so that a file with two names is changed once.
fn real(path: &Path) -> PathBuf {
    path.canonicalize()
        .unwrap_or_else(|_| match path.parent().zip(path.file_name()) {
            Some((parent, name)) => real(parent).join(name),
            None => path.to_owned(),
        })
}

#[cfg(test)]
mod tests;
