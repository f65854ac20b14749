//! Marks the names that containerd has, or soon will, while their data is still missing.
//!
//! kubelet would start such an image without another pull, so the image service calls it absent, also after a crash. A
//! name that kubelet may have seen is never marked: kubelet asks again for the image's user, and takes root if the
//! image is absent then. A moved tag and a digest thus lead to the new snapshot, which is marked too, and refuses
//! containers.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nydus_host::input::if_exists;
use nydus_host::private;
use nydus_node::labels;
use nydus_node::layout::Layout;
use nydus_rafs::Algorithm;
use nydus_registry::registry::Reference;

use super::cri_name;
use crate::blocking;
use crate::daemons::Daemons;
use crate::meta::{Meta, Repository};
use crate::snapshots::Result;
use crate::status::SnapshotError;

/// A mark this old without an image is that of a failed pull.
const ABANDONED: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug)]
pub(crate) struct Unfinished {
    layout: Layout,
    meta: Arc<Meta>,
    daemons: Daemons,
    /// Held while a name's mark changes.
    marking: tokio::sync::Mutex<()>,
}

impl Unfinished {
    pub(super) fn new(layout: Layout, meta: Arc<Meta>, daemons: Daemons) -> Self {
        Self {
            layout,
            meta,
            daemons,
            marking: tokio::sync::Mutex::default(),
        }
    }

    /// Marks `image`, unless containerd has it.
    pub(super) async fn mark(self: &Arc<Self>, image: &Reference) -> Result<()> {
        let _turn = self.marking.lock().await;
        let images = self.daemons.repositories().require_images().await?;
        let names = images.iter().filter_map(cri_name);
        let present: HashSet<_> = names.map(|name| self.mark_of(&name)).collect();
        let mark = self.mark_of(image);
        if present.contains(&mark) {
            return Ok(());
        }
        blocking::on(self, move |this| {
            let directory = this.layout.unfinished();
            let write = || {
                private::create_dir(&directory)?;
                remove_abandoned(&directory, &present)?;
                private::write(&mark, "")?;
                File::open(&directory)?.sync_all()
            };
            write().map_err(SnapshotError::io("creating", &mark))
        })
        .await
    }

    /// Notes that a pull of `image` has succeeded.
    pub(crate) async fn unmark(&self, image: &Reference) -> Result<()> {
        let _turn = self.marking.lock().await;
        if !self.is_marked(image).await? {
            return Ok(());
        }
        let mark = self.mark_of(image);
        tokio::fs::remove_file(&mark)
            .await
            .map_err(SnapshotError::io("removing", &mark))
    }

    pub(crate) async fn is_marked(&self, image: &Reference) -> Result<bool> {
        let mark = self.mark_of(image);
        tokio::fs::try_exists(&mark)
            .await
            .map_err(SnapshotError::io("inspecting", &mark))
    }

    /// Marks the snapshot of a bootstrap.
    pub(super) async fn hold_containers(self: &Arc<Self>, top: u64) -> Result<()> {
        let mark = self.layout.download_mark(top);
        blocking::on(self, move |_| {
            private::write(&mark, "").map_err(SnapshotError::io("creating", &mark))
        })
        .await
    }

    pub(super) async fn release_containers(&self, top: u64) -> Result<()> {
        let mark = self.layout.download_mark(top);
        if_exists(tokio::fs::remove_file(&mark).await)
            .map(drop)
            .map_err(SnapshotError::io("removing", &mark))
    }

    /// Refuses a container on a marked snapshot, unless its password has become renewable.
    pub(in crate::snapshots) async fn check_downloaded(self: &Arc<Self>, top: u64) -> Result<()> {
        blocking::on(self, move |this| {
            let mark = this.layout.download_mark(top);
            if !mark.try_exists().map_err(SnapshotError::io("inspecting", &mark))? {
                return Ok(());
            }
            let unrenewable = this.daemons.routes().unrenewable();
            let is_renewable = |other: &Repository| other.name.parse().is_ok_and(|other| !unrenewable.contains(&other));
            // Another tenant has pulled the same image from a repository that stays readable.
            if this.meta.repositories(top)?.iter().any(is_renewable) {
                return Ok(());
            }
            let record = this.meta.by_id(top)?;
            match record.and_then(|record| labels::reference(&record.labels)) {
                Some(image) if unrenewable.contains(&image) => Err(SnapshotError::Image(format!(
                    "the download of {image} has not ended: wait for its pull, or pull it again if that has failed"
                ))),
                _ => Ok(()),
            }
        })
        .await
    }

    fn mark_of(&self, image: &Reference) -> PathBuf {
        let name = format!("{} {}", image.name(), image.target());
        self.layout
            .unfinished()
            .join(Algorithm::Sha256.digest(name.as_bytes()).to_string())
    }
}

fn remove_abandoned(directory: &Path, present: &HashSet<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let mark = entry?.path();
        if !present.contains(&mark) && mark.metadata()?.modified()?.elapsed().is_ok_and(|age| age > ABANDONED) {
            fs::remove_file(mark)?;
        }
    }
    Ok(())
}
