//! EROFS mounts of complete images. nydusd makes them, and they are unmounted here when no container needs them.
//!
//! An overlay keeps its own reference, so an unmount never affects a running container.

use std::collections::{HashMap, HashSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, io};

use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use nydus_host::mounts::{self, is_mounted};
use nydus_host::private;
use nydus_host::sync::lock;
use nydus_node::jobs;
use nydus_node::labels::{self, IdMap};
use nydus_node::layout::Layout;
use nydusd_api::config::Template;
use nydusd_api::erofs::{ErofsRequest, ErofsState};
use nydusd_api::owners::Owners;
use tokio_util::sync::CancellationToken;

use super::{Daemons, Lower, Owner};
use crate::blocking;
use crate::meta::{Meta, Record};
use crate::status::SnapshotError;

/// A mount stays this long after its last container, with its page cache. Its cache files cannot be evicted meanwhile.
const LINGER: Duration = Duration::from_secs(60);
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// nydusd may have to load an idle image.
const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct ErofsMounts {
    layout: Layout,
    meta: Arc<Meta>,
    /// These two are the template's.
    is_enabled: bool,
    has_small_inode_numbers: bool,
    /// When each directory was last needed. Locked while one is unmounted.
    needed: Mutex<HashMap<PathBuf, Instant>>,
    logged: Mutex<HashSet<String>>,
}

impl ErofsMounts {
    pub(super) fn new(layout: Layout, meta: Arc<Meta>, template: &Template) -> Self {
        let extensions = template.extensions();
        Self {
            layout,
            meta,
            is_enabled: extensions.erofs,
            has_small_inode_numbers: extensions.small_inode_numbers,
            needed: Mutex::default(),
            logged: Mutex::default(),
        }
    }

    fn log_refusal(&self, image: u64, reason: String) {
        if lock(&self.logged).insert(reason.clone()) {
            tracing::warn!(image, reason, "no EROFS mount; such images stay on FUSE");
        }
    }

    /// Returns the EROFS mount of the image `record`, and the owner of its root; `None` if a container is to use FUSE.
    pub(super) async fn lower(
        self: &Arc<Self>,
        daemons: &Daemons,
        record: &Record,
        map: Option<&IdMap>,
    ) -> Result<Option<(Owner, Lower)>, SnapshotError> {
        let image = record.id;
        if !self.is_enabled {
            return Ok(None);
        }
        let target = self.layout.erofs().join(image.to_string());

        // The reservation keeps the mountpoint from being unmounted as unused meanwhile.
        let found = {
            let target = target.clone();
            blocking::on(self, move |this| Ok(this.reserve(&target))).await?
        };
        let lower = match found {
            Ok(was_mounted) if self.has_erofs(daemons, record, &target, was_mounted).await? => {
                let map = map.cloned();
                blocking::on(self, move |this| Ok(this.mapped(image, target, map.as_ref()))).await?
            }
            Ok(_) => return Ok(None),
            Err(error) => Err(error),
        };
        match lower {
            Ok((owner, directory)) => {
                let lower = Lower {
                    directory,
                    xino: !self.has_small_inode_numbers,
                    empty: None,
                };
                Ok(Some((owner, lower)))
            }
            Err(error) => {
                self.log_refusal(image, error.to_string());
                Ok(None)
            }
        }
    }

    /// Returns whether the image is mounted as EROFS at `target`, and has it mounted if possible.
    /// Asks nydusd, which knows whether the files are still good. An existing mount needs no answer.
    async fn has_erofs(
        &self,
        daemons: &Daemons,
        record: &Record,
        target: &Path,
        was_mounted: bool,
    ) -> Result<bool, SnapshotError> {
        let image = record.id;
        if !was_mounted {
            daemons.serve(record).await?;
        }
        let Some(daemon) = daemons.inner.daemon_serving(image) else {
            return Ok(was_mounted);
        };
        let request = ErofsRequest {
            mountpoint: daemon.path_of(image),
            target: target.to_owned(),
        };
        let reason = match daemon.client().with_timeout(TIMEOUT).mount_erofs(&request).await {
            Ok(ErofsState::Mounted) => return Ok(true),
            Ok(ErofsState::Incomplete | ErofsState::Verifying) => return Ok(false),
            Ok(ErofsState::Refused(reason)) => reason,
            Err(error) if error.is_not_found() => "nydusd is outdated".to_owned(),
            Err(error) => {
                tracing::debug!(image, %error, "nydusd did not answer about EROFS");
                return Ok(was_mounted);
            }
        };
        self.log_refusal(image, reason);
        Ok(false)
    }

    /// Keeps a mountpoint from the sweep for a while, and returns whether it is mounted. Blocks.
    fn reserve(&self, directory: &Path) -> io::Result<bool> {
        lock(&self.needed).insert(directory.to_owned(), Instant::now());
        private::create_dir(directory).and_then(|()| is_mounted(directory))
    }

    /// Returns the root's owner and the directory for a container. Blocks.
    fn mapped(&self, image: u64, unmapped: PathBuf, map: Option<&IdMap>) -> io::Result<(Owner, PathBuf)> {
        let root = fs::metadata(&unmapped)?;
        let Some(map) = map else {
            return Ok(((root.uid(), root.gid()), unmapped));
        };
        let (owners, directory) = self
            .view(image, map)
            .ok_or_else(|| io::Error::other("too many ID ranges"))?;
        // nydusd mounts anew after it has replaced a cache file.
        if !self.reserve(&directory)? || fs::metadata(&directory)?.dev() != root.dev() {
            owners
                .mount(&unmapped, &directory)
                .map_err(|error| io::Error::other(format!("cannot map IDs: {error}")))?;
        }
        Ok(((root.uid(), root.gid()), directory))
    }

    fn view(&self, image: u64, map: &IdMap) -> Option<(Owners, PathBuf)> {
        let owners = Owners::parse(&map.users, &map.groups)?;
        let directory = self.layout.erofs().join(owners.name_of(&image.to_string())?);
        Some((owners, directory))
    }

    /// Unmounts unused images until the snapshotter stops.
    pub(super) async fn keep_sweeping(self: Arc<Self>, closing: CancellationToken) {
        if !self.is_enabled && !self.layout.erofs().exists() {
            return;
        }
        while closing
            .run_until_cancelled(tokio::time::sleep(SWEEP_INTERVAL))
            .await
            .is_some()
        {
            jobs::JOBS.track(self.sweep()).await;
        }
    }

    pub(super) async fn sweep(self: &Arc<Self>) {
        if let Err(error) = blocking::on(self, |this| this.unmount_unused(|image| this.directories_in_use(image))).await
        {
            tracing::warn!(error = error.full_text(), "cannot unmount unused EROFS mounts");
        }
    }

    /// Returns the mounts that an image's containers may need; `None` if the image is gone.
    fn directories_in_use(&self, image: u64) -> Result<Option<HashSet<PathBuf>>, SnapshotError> {
        let mut directories = HashSet::new();
        for key in self.meta.containers(&[image])?.concat() {
            // It may just have been removed.
            let record = self.meta.stat(&key).ok();
            let Some(record) = record.filter(|it| self.layout.erofs_mark(it.id).exists()) else {
                continue;
            };
            let map = labels::parse(&record.labels).ok().and_then(|layer| layer.id_map);
            directories.insert(self.layout.erofs().join(image.to_string()));
            let view = map.and_then(|map| self.view(image, &map));
            directories.extend(view.map(|(_, directory)| directory));
        }
        Ok(self.meta.by_id(image)?.map(|_| directories))
    }

    /// Unmounts what `in_use` has not listed for a while, and at once the images for which it has no list. Blocks.
    pub(super) fn unmount_unused(
        &self,
        in_use: impl Fn(u64) -> Result<Option<HashSet<PathBuf>>, SnapshotError>,
    ) -> Result<(), SnapshotError> {
        // The directory exists only where the key was ever set.
        let Ok(entries) = fs::read_dir(self.layout.erofs()) else {
            return Ok(());
        };
        // A superseded mount holds deleted files, and can only go with the one above it. The next container gets a new
        // one.
        let stacked = stacked().map_err(SnapshotError::io("listing the mounts in", &self.layout.erofs()))?;
        let mut images = HashMap::new();
        for entry in entries.flatten() {
            let name = entry.file_name();
            let directory = entry.path();

            // A mountpoint is named `ID`, or `ID~MAPPING` for a user namespace.
            let Some(image) = name.to_str().and_then(|name| name.split('~').next()?.parse().ok()) else {
                continue;
            };
            if let std::collections::hash_map::Entry::Vacant(unknown) = images.entry(image) {
                unknown.insert(in_use(image)?);
            }
            let mut needed = lock(&self.needed);
            let last = needed.entry(directory.clone()).or_insert_with(Instant::now);
            match &images[&image] {
                Some(used) if used.contains(&directory) && !stacked.contains(&directory) => *last = Instant::now(),
                Some(_) if last.elapsed() < LINGER => {}
                _ => {
                    unmount_all(&directory).map_err(SnapshotError::io("unmounting", &directory))?;
                    needed.remove(&directory);
                }
            }
        }
        Ok(())
    }
}

/// The directory goes too, so that a late overlay fails instead of finding it empty.
fn unmount_all(directory: &Path) -> io::Result<()> {
    loop {
        match umount2(directory, MntFlags::MNT_DETACH) {
            Ok(()) => {}
            Err(Errno::EINVAL) => return fs::remove_dir(directory),
            Err(Errno::ENOENT) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Returns the mountpoints at which one file system covers another.
fn stacked() -> io::Result<HashSet<PathBuf>> {
    let table = mounts::list()?;
    let mut lowest = HashMap::new();
    let covering = table
        .iter()
        .filter(|mount| **lowest.entry(&mount.path).or_insert(&mount.device) != mount.device);
    Ok(covering.map(|mount| mount.path.clone()).collect())
}
