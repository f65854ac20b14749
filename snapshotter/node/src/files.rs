//! Reads and replaces the files of other programs.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nydus_host::{input, private};
use serde::{Deserialize, Serialize};

/// What `--dry-run` prints on a node that is configured.
pub(crate) const NO_CHANGE: &str = "no file would change";
/// Begins each TOML file of the chart, and tells the chart's installation from one by hand.
pub(crate) const CHART_HEADER: &str = "# Written by Shoal's Helm chart. Change its values, not this file.\n";
/// The ending of a file that is being written. It keeps the file out of containerd's and kubelet's drop-ins.
const DRAFT: &str = "shoal-new";

/// A file's text before and after; `None` if it does not exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Change {
    pub(crate) path: PathBuf,
    pub(crate) before: Option<String>,
    pub(crate) after: Option<String>,
}

impl Change {
    /// Returns `None` if the texts are equal.
    pub(crate) fn new(path: &Path, before: Option<String>, after: Option<String>) -> Option<Self> {
        (before != after).then(|| Self {
            path: path.to_owned(),
            before,
            after,
        })
    }

    pub(crate) fn diff(&self) -> String {
        let name = |text: &Option<String>| {
            if text.is_some() {
                self.path.to_string_lossy()
            } else {
                "/dev/null".into()
            }
        };
        let [before, after] = [&self.before, &self.after].map(|text| text.as_deref().unwrap_or_default());
        let diff = similar::TextDiff::from_lines(before, after);
        diff.unified_diff()
            .header(&name(&self.before), &name(&self.after))
            .to_string()
    }
}

pub(crate) fn is_draft(path: &Path) -> bool {
    path.extension() == Some(DRAFT.as_ref())
}

/// Reads a file as it is, with its byte order mark; `None` if it does not exist.
pub(crate) fn read(path: &Path) -> Result<Option<String>> {
    let bytes = input::if_exists(input::read(path, input::MAX_CONFIG));
    let bytes = bytes.with_context(|| format!("reading {}", path.display()))?;
    let text = bytes.map(String::from_utf8).transpose();
    text.with_context(|| format!("{} is not UTF-8: save it as UTF-8", path.display()))
}

/// Replaces or deletes a file, durably and in one step. Keeps its owner, mode, label and a link to it; a new one gets
/// `mode`.
pub(crate) fn replace(path: &Path, text: Option<&str>, mode: u32) -> Result<()> {
    let write = || {
        let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let directory = path.parent().unwrap_or(Path::new("/"));
        let Some(text) = text else {
            return fs::remove_file(&path).and_then(|()| File::open(directory)?.sync_all());
        };
        // Every user must get to the file, whatever root's umask is.
        let missing = Vec::from_iter(directory.ancestors().take_while(|directory| !directory.exists()));
        for directory in missing.into_iter().rev() {
            fs::create_dir(directory)?;
            fs::set_permissions(directory, fs::Permissions::from_mode(0o755))?;
        }
        let temporary = path.with_extension(DRAFT);
        let mut file = private::options()
            .write(true)
            .create(true)
            .truncate(true)
            .open(&temporary)?;
        let mut fill = || {
            let old = fs::metadata(&path).ok();
            let (user, group) = old.as_ref().map(|old| (old.uid(), old.gid())).unzip();
            std::os::unix::fs::fchown(&file, user, group)?;
            file.set_permissions(fs::Permissions::from_mode(old.map_or(mode, |old| old.mode())))?;
            crate::selinux::keep_label(&path, &file)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&temporary, &path)
        };
        let Err(error) = fill() else {
            return File::open(directory)?.sync_all();
        };
        fs::remove_file(&temporary)?;
        // The file is a mountpoint, as in nodes that are containers.
        if error.kind() == io::ErrorKind::ResourceBusy {
            fs::write(&path, text)
        } else {
            Err(error)
        }
    };
    write().with_context(|| format!("writing {}", path.display()))
}

/// Lists a directory, which may be missing.
pub(crate) fn list(directory: &Path) -> Result<BTreeSet<PathBuf>> {
    match fs::read_dir(directory).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
        other => other.with_context(|| format!("listing {}", directory.display())),
    }
}

pub(crate) fn remove_if_empty(directory: &Path) -> Result<()> {
    match fs::remove_dir(directory) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::DirectoryNotEmpty) => Ok(()),
        other => other.with_context(|| format!("deleting {}", directory.display())),
    }
}
