//! Where a download lies until it is whole: a private directory `.NAME.part` beside its target, which a later run
//! continues.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use nydus_control::socket::collections::Listing;
use nydus_host::private;
use nydus_rafs::Algorithm;

pub(super) struct Staging {
    dir: PathBuf,
    /// Locked.
    handle: File,
    pub(super) target: PathBuf,
    is_file: bool,
}

/// Returns the absolute path that a download gets, and fails if what is there cannot be replaced.
fn target_of(output: Option<PathBuf>, listing: &Listing) -> anyhow::Result<PathBuf> {
    let target = match output {
        None => PathBuf::from(&listing.name),
        Some(path) if path.as_os_str() == "-" => {
            bail!("a download appears only when it is whole, so it cannot go to a pipe; name a file")
        }
        Some(path)
            if path.as_os_str().as_bytes().ends_with(b"/")
                || path.file_name().is_none()
                || (listing.is_file && path.is_dir()) =>
        {
            path.join(&listing.name)
        }
        Some(path) => path,
    };

    let shown = target.display();
    let target = target.canonicalize().or_else(|_| std::path::absolute(&target))?;
    let Ok(found) = fs::symlink_metadata(&target) else {
        return Ok(target);
    };

    // A file may replace a file, but a directory only an empty directory.
    if listing.is_file {
        ensure!(
            found.is_file(),
            "{shown} exists and is no regular file; give another --output"
        );
    } else {
        ensure!(
            found.is_dir() && fs::read_dir(&target)?.next().is_none(),
            "{shown} exists; remove it, or give another --output"
        );
        let is_mountpoint = nydusd::crashed::is_mountpoint(&target);
        ensure!(
            !is_mountpoint,
            "{shown} is a mount point, which cannot be replaced; give --output {shown}/ for a directory in it"
        );
    }
    Ok(target)
}

/// Returns a name that leaves room for more, and that no other target has.
fn short_name(name: &OsStr) -> String {
    let text = name.to_string_lossy();
    if name.len() <= 240 && *text == *name {
        return text.into_owned();
    }
    format!(
        "{text:.50}-{:.16}",
        Algorithm::Blake3.digest(name.as_bytes()).to_string()
    )
}

impl Staging {
    /// Creates and locks the hidden directory beside the target, in which a download stays until it is complete.
    pub(super) fn open(output: Option<PathBuf>, listing: &Listing) -> anyhow::Result<Self> {
        let target = target_of(output, listing)?;
        let dir = target.with_file_name(format!(".{}.part", short_name(target.file_name().unwrap_or_default())));
        let open = || {
            dir.parent()
                .map_or(Ok(()), fs::create_dir_all)
                .and_then(|()| private::create_dir(&dir))?;
            let found = fs::symlink_metadata(&dir)?;
            ensure!(
                found.is_dir() && found.uid() == nix::unistd::geteuid().as_raw(),
                "it belongs to someone else; remove it"
            );
            let handle = File::open(&dir)?;
            ensure!(handle.try_lock().is_ok(), "another `nydusctl get` is writing it");
            let staging = Self {
                dir: dir.clone(),
                handle,
                target,
                is_file: listing.is_file,
            };

            // The files of an earlier run are resumed only if it had the same listing, whose hash is in `id`.
            let id = Algorithm::Blake3
                .digest(&serde_json::to_vec(&(listing.is_file, &listing.files))?)
                .to_string();
            if fs::read(dir.join("id")).ok().as_deref() != Some(id.as_bytes()) {
                match fs::remove_dir_all(dir.join("files")) {
                    Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
                    _ => staging.sync().and_then(|()| fs::write(dir.join("id"), id))?,
                }
            }
            fs::create_dir_all(dir.join("files"))?;
            Ok(staging)
        };
        open().with_context(|| format!("could not use {}", dir.display()))
    }

    pub(super) fn path(&self, file: &str) -> PathBuf {
        self.dir.join("files").join(file)
    }

    fn sync(&self) -> io::Result<()> {
        self.handle.sync_all()
    }

    /// Gives `new` the owner and mode of what it replaces, which may have been made private for it.
    fn inherit(&self, new: &Path) -> io::Result<()> {
        let Ok(old) = fs::metadata(&self.target) else {
            return Ok(());
        };
        std::os::unix::fs::chown(new, Some(old.uid()), Some(old.gid()))?;
        let special = if old.is_dir() { 0o7000 } else { 0 };
        fs::set_permissions(new, fs::Permissions::from_mode(old.mode() & (0o777 | special)))
    }

    /// Moves the files to the target, after they have reached the disk.
    pub(super) fn finish(self, listing: &Listing) -> anyhow::Result<PathBuf> {
        let from = self.path(
            listing
                .files
                .first()
                .filter(|_| self.is_file)
                .map_or("", |file| &file.path),
        );
        let synced = if self.is_file {
            File::open(&from)?.sync_all()
        } else {
            nix::unistd::syncfs(&self.handle).map_err(Into::into)
        };
        let moved = synced
            .and_then(|()| self.inherit(&from))
            .and_then(|()| fs::rename(&from, &self.target));
        moved.with_context(|| format!("could not move {} to {}", from.display(), self.target.display()))?;
        self.discard()?;
        Ok(self.target)
    }

    pub(super) fn discard(&self) -> anyhow::Result<()> {
        fs::remove_dir_all(&self.dir).with_context(|| format!("could not remove {}", self.dir.display()))
    }
}
