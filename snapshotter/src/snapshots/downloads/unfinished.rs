//! Marks the names that containerd has, or soon will, while their data is still missing.
//!
//! kubelet would start such an image without another pull, so the image service calls it absent, also after a crash. A name that kubelet
//! may have seen is never marked: kubelet asks again for the image's user, and takes root if the image is absent then.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nydus_host::private;
use nydus_rafs::Algorithm;
use nydus_registry::registry::Reference;

use super::{cri_name, full_name};
use crate::snapshots::{Result, Snapshots};
use crate::status::SnapshotError;

/// A mark this old without an image is that of a failed pull.
const ABANDONED: Duration = Duration::from_secs(24 * 3600);

impl Snapshots {
    /// Marks `image`, unless containerd has it.
    pub(super) async fn mark_unfinished(&self, image: &Reference) -> Result<()> {
        let _turn = self.inner.downloads.marking.lock().await;
        let images = self.listed_images().await?;
        let present: HashSet<_> = images.iter().filter_map(cri_name).map(|name| self.mark_of(&name)).collect();
        let mark = self.mark_of(image);
        if present.contains(&mark) {
            return Ok(());
        }
        self.blocking(move |inner| {
            let directory = inner.layout.unfinished();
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
    pub(crate) async fn mark_finished(&self, image: &Reference) -> Result<()> {
        let _turn = self.inner.downloads.marking.lock().await;
        if !self.is_unfinished(image).await? {
            return Ok(());
        }
        let mark = self.mark_of(image);
        tokio::fs::remove_file(&mark).await.map_err(SnapshotError::io("removing", &mark))
    }

    pub(crate) async fn is_unfinished(&self, image: &Reference) -> Result<bool> {
        let mark = self.mark_of(image);
        tokio::fs::try_exists(&mark).await.map_err(SnapshotError::io("inspecting", &mark))
    }

    fn mark_of(&self, image: &Reference) -> PathBuf {
        self.inner.layout.unfinished().join(Algorithm::Sha256.digest(full_name(image).as_bytes()).to_string())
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
