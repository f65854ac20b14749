//! Changes configuration files so that a failure, a kill or a retirement can undo it.
//!
//! The journal is on disk before a file changes. A change stays pending until its service has restarted with it, so the
//! run after a kill knows that a restart is due and what to return to.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nydus_host::{input, private, text};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::files::{Change, is_draft, read, replace};

pub(crate) const DIRECTORY: &str = "/var/lib/shoal-node";
/// A directory, so that the lock leaves no file behind.
const LOCK: &str = "/run";

/// Excludes other runs until it is dropped.
#[derive(Debug)]
pub(crate) struct Lock(#[expect(dead_code, reason = "closing it unlocks")] File);

impl Lock {
    pub(crate) fn take() -> Result<Self> {
        anyhow::ensure!(nix::unistd::geteuid().is_root(), "run this as root");
        let file = File::open(LOCK).with_context(|| format!("opening {LOCK}"))?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => {
                say!("waiting for another shoal-node");
                file.lock()
            }
            other => other.map_err(io::Error::from),
        }
        .with_context(|| format!("locking {LOCK}"))?;
        Ok(Self(file))
    }

    pub(crate) fn try_take() -> Result<Self> {
        let file = File::open(LOCK).with_context(|| format!("opening {LOCK}"))?;
        file.try_lock().context("another shoal-node is running")?;
        Ok(Self(file))
    }
}

/// The service that reads a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Reader {
    Containerd,
    /// containerd too, but at each pull: its `hosts.toml` files.
    Hosts,
    Kubelet,
    Snapshotter,
}

/// What is known of a file that was edited.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct History {
    pub(crate) original: Option<String>,
    /// The texts that came from `original` by our edits alone.
    derived: BTreeSet<String>,
}

impl History {
    /// Whether `original` can return as it is: the file has no other edits, and it had nothing of ours.
    pub(crate) fn is_restorable(&self, current: Option<&str>) -> bool {
        current.is_some_and(|text| self.has_written(text)) && !is_configured(self.original.as_deref())
    }

    pub(crate) fn has_written(&self, text: &str) -> bool {
        self.derived.contains(text)
    }
}

fn is_configured(text: Option<&str>) -> bool {
    text.unwrap_or_default()
        .lines()
        .any(|line| line.split('#').next().is_some_and(|code| code.contains("nydus")))
}

/// The edited files, and the `Notes` that their editor keeps in the same file.
#[derive(Debug, Default, Serialize, Deserialize, derive_more::Deref, derive_more::DerefMut)]
#[serde(default)]
pub(crate) struct Journal<Notes> {
    #[serde(skip)]
    path: PathBuf,
    files: BTreeMap<Reader, BTreeMap<PathBuf, History>>,
    pending: BTreeMap<Reader, Vec<Change>>,
    #[serde(flatten)]
    #[deref]
    #[deref_mut]
    notes: Notes,
    /// Those that were made for a file. Even an empty one hides the hosts of `_default`.
    pub(crate) directories: BTreeSet<PathBuf>,
}

impl<Notes: Default + Serialize + DeserializeOwned> Journal<Notes> {
    pub(crate) fn open(directory: &Path) -> Result<Self> {
        let path = directory.join("journal.json");
        let context = || format!("reading {}; if it is damaged, delete it", path.display());
        let journal = match input::read(&path, input::MAX_STATE) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Self::default(),
            other => text::from_json(other.with_context(context)?).with_context(context)?,
        };
        Ok(Self { path, ..journal })
    }

    pub(crate) fn save(&self) -> Result<()> {
        let directory = self.path.parent().context("the journal is in a directory")?;
        private::create_dir(directory).with_context(|| format!("creating {}", directory.display()))?;
        replace(&self.path, Some(&serde_json::to_string_pretty(self)?), 0o600)
    }

    pub(crate) fn history(&self, reader: Reader, path: &Path) -> Option<&History> {
        self.files.get(&reader)?.get(path)
    }

    /// Returns `paths`, and after them the other files that were edited for `reader`.
    pub(crate) fn with_edited(&self, reader: Reader, mut paths: Vec<PathBuf>) -> Vec<PathBuf> {
        let edited = self.files.get(&reader).into_iter().flat_map(BTreeMap::keys);
        paths.extend(edited.filter(|path| !paths.contains(path)).cloned().collect::<Vec<_>>());
        paths
    }

    /// Whether files have changed since the service last started well.
    pub(crate) fn is_pending(&self, reader: Reader) -> bool {
        self.pending.contains_key(&reader)
    }

    /// Returns those changes.
    pub(crate) fn pending(&self, reader: Reader) -> &[Change] {
        self.pending.get(&reader).map_or(&[], Vec::as_slice)
    }

    /// Writes the changes. Each is saved in the journal first, with the history of its file and the directories it
    /// creates.
    pub(crate) fn apply(&mut self, reader: Reader, changes: &[Change]) -> Result<()> {
        for change in changes {
            let fresh = History {
                original: change.before.clone(),
                derived: BTreeSet::new(),
            };
            let files = self.files.entry(reader).or_default();
            let history = files.entry(change.path.clone()).or_insert(fresh.clone());

            // `derived` has the texts that came from the original by our edits alone, from which it can safely be
            // restored.
            let is_derived = change.before.as_ref().is_some_and(|text| history.has_written(text));

            // Any other text without our settings becomes the new original.
            if !is_derived && !is_configured(change.before.as_deref()) {
                *history = fresh;
            }
            if is_derived || history.original == change.before {
                let after = change.after.clone();
                history
                    .derived
                    .extend(after.filter(|text| Some(text) != history.original.as_ref()));
            }

            let above = change.path.ancestors().skip(1);
            let missing = above.take_while(|directory| !directory.exists());
            self.directories.extend(missing.map(Path::to_owned));
            self.pending.entry(reader).or_default().push(change.clone());
            self.save()?;
            replace(&change.path, change.after.as_deref(), 0o644)?;
            say!("changed {}", change.path.display());
        }
        Ok(())
    }

    /// Undoes the pending changes, but not in a file that was edited since. They stay pending.
    pub(crate) fn roll_back(&self, reader: Reader) -> Result<()> {
        for change in self.pending(reader).iter().rev() {
            if read(&change.path)? == change.after {
                replace(&change.path, change.before.as_deref(), 0o644)?;
            }
        }
        Ok(())
    }

    /// Removes those of `directories` that are empty, apart from what a killed run was writing.
    pub(crate) fn remove_empty_directories(&mut self) -> Result<()> {
        for directory in self.directories.clone().iter().rev() {
            let remove = || {
                for entry in fs::read_dir(directory)? {
                    Some(entry?.path())
                        .filter(|path| is_draft(path))
                        .map_or(Ok(()), fs::remove_file)?;
                }
                fs::remove_dir(directory)
            };
            match remove() {
                Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(error).with_context(|| format!("removing {}", directory.display()));
                }
                _ => {
                    self.directories.remove(directory);
                    self.save()?;
                }
            }
        }
        Ok(())
    }

    /// Notes that the service runs with its files as they are.
    pub(crate) fn settle(&mut self, reader: Reader) -> Result<()> {
        if self.pending.remove(&reader).is_some() {
            self.save()
        } else {
            Ok(())
        }
    }
}
