//! Changes configuration files so that a failure, a kill or a retirement can undo it.
//!
//! The journal is on disk before a file changes. A change stays pending until its service has restarted with it, so the
//! run after a kill knows that a restart is due and what to return to.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nydus_host::{input, private, text};
use serde::{Deserialize, Serialize};

use crate::pull_mode::PullMode;
use crate::pulls::Selection;
use crate::pulls::daemon_json::Addition;
use crate::pulls::engines::Request;
use crate::pulls::folders::Security;
use crate::service::Service;

pub(crate) const DIRECTORY: &str = "/var/lib/shoal-node";
/// A directory, so that the lock leaves no file behind.
const LOCK: &str = "/run";
/// The ending of a file that is being written. It keeps the file out of containerd's and kubelet's drop-ins.
const DRAFT: &str = "shoal-new";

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

/// What the second phase of a retirement does.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Retirement {
    pub(crate) no_containerd: bool,
    pub(crate) remove: Vec<PathBuf>,
}

/// What is known of containerd's pulls through the mirror.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Pulls {
    /// The edits that have set `config_path`, oldest first.
    pub(crate) config: Vec<Change>,
    /// The chart's mirror outlives the snapshotter, so a retirement leaves them, and this journal.
    pub(crate) are_the_charts: bool,
    /// What `shoal-node mirror` was last asked for; only in the journal of Docker and podman.
    pub(crate) request: Option<Request>,
    /// The edit that has given Docker the mirror; likewise.
    pub(crate) docker: Option<Addition>,
    /// The registries that have got a `hosts.toml` for Docker; likewise.
    pub(crate) docker_hosts: BTreeMap<String, Security>,
    /// Docker has got its file for Docker Hub; likewise.
    pub(crate) has_hub_file: bool,
}

/// The services whose settings `reapply` puts back, each as it ran: the command of a unit may have only variables.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Kept {
    pub(crate) containerd: Option<Service>,
    /// containerd gets the snapshotter, and not only the mirror.
    pub(crate) has_snapshotter: bool,
    pub(crate) pulls: Option<Selection>,
    /// The mode for which containerd's files were last edited.
    pub(crate) pull_mode: Option<PullMode>,
    /// Shoal has left `disable_snapshot_annotations` at its default, so another value is not its to take back.
    pub(crate) has_left_annotations: bool,
    pub(crate) kubelet: Option<Service>,
    /// The snapshotter's configuration.
    pub(crate) config: PathBuf,
    /// Its socket, which must be known also when that file is broken.
    pub(crate) socket: PathBuf,
    /// Pods use overlayfs until the snapshotter answers.
    pub(crate) is_falling_back: bool,
    /// By a retirement, even a cancelled one. Only `install` undoes that, because it adopts the layers that have come
    /// since.
    pub(crate) is_deselected: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Journal {
    #[serde(skip)]
    path: PathBuf,
    files: BTreeMap<Reader, BTreeMap<PathBuf, History>>,
    pending: BTreeMap<Reader, Vec<Change>>,
    pub(crate) retirement: Retirement,
    pub(crate) pulls: Pulls,
    pub(crate) kept: Kept,
    /// Those that were made for a file. Even an empty one hides the hosts of `_default`.
    pub(crate) directories: BTreeSet<PathBuf>,
}

impl Journal {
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

    /// Whether pulls through the mirror are wanted, or containerd's files still have the settings for them.
    pub(crate) fn has_sharing(&self) -> bool {
        self.kept.pulls.is_some() || !self.pulls.config.is_empty()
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
            let history = self
                .files
                .entry(reader)
                .or_default()
                .entry(change.path.clone())
                .or_insert(fresh.clone());

            // `derived` has the texts that came from the original by our edits alone, from which it can safely be
            // restored.
            let is_derived = change
                .before
                .as_ref()
                .is_some_and(|text| history.derived.contains(text));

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

            let missing = change
                .path
                .ancestors()
                .skip(1)
                .take_while(|directory| !directory.exists());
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

pub(crate) fn is_draft(path: &Path) -> bool {
    path.extension() == Some(DRAFT.as_ref())
}

/// Reads a file as it is, with its byte order mark; `None` if it does not exist.
pub(crate) fn read(path: &Path) -> Result<Option<String>> {
    match input::read(path, input::MAX_CONFIG) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => {
            let bytes = other.with_context(|| format!("reading {}", path.display()))?;
            String::from_utf8(bytes)
                .map(Some)
                .with_context(|| format!("{} is not UTF-8: save it as UTF-8", path.display()))
        }
    }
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
            std::os::unix::fs::fchown(
                &file,
                old.as_ref().map(|old| old.uid()),
                old.as_ref().map(|old| old.gid()),
            )?;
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
