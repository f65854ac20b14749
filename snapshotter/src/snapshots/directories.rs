//! The directories of snapshots, which are created before a record is committed and removed after it is deleted.

use std::collections::BTreeSet;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nydus_host::input::if_exists;
use nydus_host::private::{self, is_full};
use nydus_node::labels::{IdMap, Layer};
use nydus_node::layout::Layout;
use nydusd_api::owners::Owners;

use super::{Owner, Result};
use crate::daemons::Lower;
use crate::meta::{Kind, Meta, Record};
use crate::snapshots::mounts::Chain;
use crate::status::SnapshotError;

#[derive(Debug, Clone)]
pub(super) struct Directories {
    pub(super) layout: Layout,
    pub(super) meta: Arc<Meta>,
}

impl Directories {
    /// Creates the directories of a snapshot whose record is about to be committed.
    ///
    /// They are not synced, because on ext4 that would wait for all recently unpacked files. After a power cut
    /// [`Self::restore_directories`] recreates them.
    pub(super) fn make_directories(&self, id: u64, kind: Kind, owner: Option<Owner>) -> Result<()> {
        let top = self.layout.snapshot(id);
        // An uncommitted transaction may have left a directory with this ID.
        remove_tree(&top)?;
        make_directory(&top, 0o700)?;
        let upper = self.layout.upper(id);
        make_directory(&upper, 0o755)?;
        // Only a writable snapshot needs overlayfs's work directory.
        if kind == Kind::Active {
            let work = self.layout.work(id);
            make_directory(&work, 0o711)?;
            // Overlayfs creates this directory itself. If the disk is full it mounts read-only instead, and the
            // container fails with a misleading error.
            let own = work.join("work");
            fs::create_dir(&own).map_err(SnapshotError::io("creating", &own))?;
            fs::remove_dir(&own).map_err(SnapshotError::io("removing", &own))?;
        }
        if let Some((user, group)) = owner {
            std::os::unix::fs::lchown(&upper, Some(user), Some(group))
                .map_err(SnapshotError::io("changing the owner of", &upper))?;
        }
        Ok(())
    }

    /// Recreates the directories of a snapshot if only its record reached the disk. The container's writes were lost
    /// with them.
    pub(super) fn restore_directories(
        &self,
        record: &Record,
        layer: &Layer,
        chain: &Chain,
        served: Option<Owner>,
    ) -> Result<()> {
        let writable = record.kind == Kind::Active;
        if self.layout.upper(record.id).is_dir() && (!writable || self.layout.work(record.id).is_dir()) {
            return Ok(());
        }
        tracing::warn!(
            id = record.id,
            "snapshot directories missing, possibly after a power cut; recreating them"
        );
        let owner = self.root_owner(layer.id_map.as_ref(), chain, served)?;
        self.make_directories(record.id, record.kind, owner)
    }

    /// Records whether a snapshot is on EROFS.
    pub(super) fn mark_lower(&self, id: u64, lower: Option<&Lower>) -> Result<()> {
        let mark = self.layout.erofs_mark(id);
        match lower.map(|lower| (lower.directory.starts_with(self.layout.erofs()), mark.exists())) {
            Some((true, false)) => private::write(&mark, "").map_err(SnapshotError::io("creating", &mark)),
            Some((false, true)) => fs::remove_file(&mark).map_err(SnapshotError::io("removing", &mark)),
            _ => Ok(()),
        }
    }

    /// Returns the owner for a snapshot's root. The mount's root is the upper directory, so, as in containerd, it
    /// inherits the owner of the topmost local layer, or else of the image.
    pub(super) fn root_owner(
        &self,
        map: Option<&IdMap>,
        chain: &Chain,
        served: Option<Owner>,
    ) -> Result<Option<Owner>> {
        if let Some(map) = map {
            return Ok(Some((map.root_user, map.root_group)));
        }
        let Some(below) = chain.local.first().map(|id| self.layout.upper(*id)) else {
            return Ok(served);
        };
        match fs::metadata(&below) {
            Ok(found) => Ok(Some((found.uid(), found.gid()))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(SnapshotError::Image(format!(
                "lower layer {} is missing, possibly after a power cut: remove the image and pull it again",
                below.display()
            ))),
            Err(error) => Err(SnapshotError::io("inspecting", &below)(error)),
        }
    }

    /// Mounts the layers below a snapshot with the ID mapping of its user namespace, if it has one.
    pub(super) fn mount_idmapped(&self, id: u64, layer: &Layer, chain: &Chain) -> Result<()> {
        let local = || chain.local.iter().chain(&chain.base);
        let (Some(map), Some(first)) = (&layer.id_map, local().next()) else {
            return Ok(());
        };
        let path = self.layout.ids_of(id);
        let owners = Owners::parse(&map.users, &map.groups).expect("it was read from these labels");
        let map_ids = |source: &Path, target: &Path| {
            owners.mount(source, target).map_err(|error| {
                SnapshotError::Unimplemented(format!(
                    "ID-mapped mount of {} failed ({error}): it needs Linux 5.19 and file system support; remove \
                     \"remap-ids\" from the capabilities of containerd's proxy plugin, so that containerd maps the \
                     IDs",
                    source.display()
                ))
            })
        };
        if !self.layout.upper_for(id, *first).is_dir() {
            // A kill or a reboot may have left the mountpoint.
            self.unmount_idmapped(id)?;
            private::create_dir(&path).map_err(SnapshotError::io("creating", &path))?;
            map_ids(&self.layout.snapshots(), &path)?;
        }
        // An adopted layer is a link to a directory of overlayfs, which needs a mount of its own.
        for layer in local() {
            let Ok(adopted) = fs::read_link(self.layout.upper_for(id, *layer)) else {
                continue;
            };
            // Otherwise that mount would propagate to `snapshots/`, where a removal would delete overlayfs's files.
            mount(None::<&str>, &path, None::<&str>, MsFlags::MS_PRIVATE, None::<&str>)
                .map_err(|error| SnapshotError::io("isolating", &path)(error.into()))?;
            map_ids(adopted.parent().unwrap_or(&adopted), &path.join(layer.to_string()))?;
        }
        Ok(())
    }

    fn unmount_idmapped(&self, id: u64) -> Result<()> {
        unmount(&self.layout.ids_of(id))
    }

    pub(super) fn unmount_idmapped_or_warn(&self, id: u64) {
        if let Err(error) = self.unmount_idmapped(id) {
            tracing::warn!(
                id,
                error = error.full_text(),
                "cannot unmount the layers of a removed snapshot"
            );
        }
    }

    /// Renames a snapshot's directory for removal, so that a partly removed one is never used. Returns the path to
    /// delete.
    fn move_to_trash(&self, id: u64) -> Result<PathBuf> {
        let top = self.layout.snapshot(id);
        let trash = self.layout.snapshots().join(format!("rm-{id}"));
        match fs::rename(&top, &trash) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
                remove_tree(&trash)?;
                fs::rename(&top, &trash).map_err(SnapshotError::io("removing", &top))?;
            }
            // The new name may need a block. The ID of a recorded snapshot is never used again.
            Err(error) if is_full(&error) => return Ok(top),
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(SnapshotError::io("removing", &top)(error));
            }
            _ => {}
        }
        Ok(trash)
    }

    pub(super) fn move_to_trash_or_warn(&self, id: u64) {
        warn_if_left(id, self.move_to_trash(id).map(drop));
    }

    pub(super) fn discard_or_warn(&self, id: u64) {
        warn_if_left(id, self.move_to_trash(id).and_then(|trash| remove_tree(&trash)));
    }

    /// Removes directories without a record.
    pub(super) fn sweep(&self) -> Result<()> {
        let (recorded, next) = self.meta.ids()?;
        let snapshots = self.layout.snapshots();
        let names = names_in(&snapshots).map_err(SnapshotError::io("reading", &snapshots))?;
        let mut orphans = self.idmapped();
        orphans.extend(names.iter().filter_map(|name| name.parse::<u64>().ok()));
        orphans.retain(|id| !recorded.contains(id));

        let trash = names.iter().filter(|name| name.starts_with("rm-"));
        let mut trash = Vec::from_iter(trash.map(|name| snapshots.join(name)));
        for id in orphans {
            // The ID of a snapshot that is being created, or whose creation has failed, may yet be recorded.
            if id < next {
                trash.extend(self.set_aside(id)?);
            } else if let Some(path) = self.meta.unless_recorded(id, || self.set_aside(id))? {
                trash.extend(path?);
            }
        }
        for path in &trash {
            remove_or_warn(path);
        }
        Ok(())
    }

    /// Frees the names of a snapshot without a record, so that they cannot collide with a new one. Returns the path
    /// that is left to delete.
    fn set_aside(&self, id: u64) -> Result<Option<PathBuf>> {
        self.unmount_idmapped_or_warn(id);
        let path = self.move_to_trash(id)?;
        if path != self.layout.snapshot(id) {
            return Ok(Some(path));
        }
        remove_or_warn(&path);
        Ok(None)
    }

    /// Returns the snapshots that have ID-mapped layers.
    fn idmapped(&self) -> BTreeSet<u64> {
        // The directory may be missing if no user namespace was ever used.
        let names = names_in(&self.layout.ids()).unwrap_or_default();
        names.iter().filter_map(|name| name.parse().ok()).collect()
    }

    pub(super) fn unmount_all_idmapped(&self) {
        for id in self.idmapped() {
            self.unmount_idmapped_or_warn(id);
        }
    }
}

fn warn_if_left(id: u64, outcome: Result<()>) {
    if let Err(error) = outcome {
        let error = error.full_text();
        tracing::warn!(id, error, "cannot delete the files of a removed snapshot");
    }
}

fn names_in(directory: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(directory)?
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}

/// Unmounts and removes a directory below `ids/`. Never recursively: the mount contains all snapshots.
fn unmount(path: &Path) -> Result<()> {
    match umount2(path, MntFlags::MNT_DETACH) {
        // Missing, or not mounted.
        Ok(()) | Err(Errno::ENOENT | Errno::EINVAL) => {}
        Err(error) => return Err(SnapshotError::io("unmounting", path)(error.into())),
    }
    if_exists(fs::remove_dir(path))
        .map(drop)
        .map_err(SnapshotError::io("removing", path))
}

/// Creates a directory with exactly this mode, regardless of the umask.
pub(super) fn make_directory(path: &Path, mode: u32) -> Result<()> {
    fs::create_dir(path).map_err(SnapshotError::io("creating", path))?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(SnapshotError::io("setting the mode of", path))
}

fn remove_or_warn(path: &Path) {
    if let Err(error) = remove_tree(path) {
        tracing::warn!(path = %path.display(), error = error.full_text(), "cannot delete unused directory");
    }
}

fn remove_tree(path: &Path) -> Result<()> {
    if_exists(fs::remove_dir_all(path))
        .map(drop)
        .map_err(SnapshotError::io("removing", path))
}
