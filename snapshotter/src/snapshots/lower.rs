//! What lies below a container: its image on FUSE or EROFS, and the owner of its root.
//!
//! overlayfs records a file handle of the origin with each copy-up. FUSE rejects those of EROFS, but EROFS would take those of FUSE for its
//! own. So a container that has been on FUSE stays there.

use std::os::unix::fs::MetadataExt as _;
use std::{fs, io};

use super::mounts::Chain;
use super::{Inner, Owner, Result, Snapshots};
use crate::daemons::Lower;
use crate::labels::{self, Labels, Layer};
use crate::meta::Record;
use crate::status::SnapshotError;

/// The snapshot that needs an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Use<'l> {
    /// With its labels.
    New(&'l Labels),
    Again {
        was_on_erofs: bool,
    },
}

impl Snapshots {
    /// Mounts `image` if necessary, and returns the owner of its root.
    pub(super) async fn serve(
        &self,
        image: u64,
        ancestors: &[Record],
        layer: &Layer,
        purpose: Use<'_>,
    ) -> Result<(Owner, Lower)> {
        let (daemons, map) = (&self.inner.daemons, layer.id_map.as_ref());
        let record = ancestors.iter().find(|record| record.id == image).expect("the image is one of the ancestors");
        let mut may_use_erofs = purpose != Use::Again { was_on_erofs: false };
        if let Some(plain) = self.inner.plain.get().filter(|_| labels::is_skipped(&record.labels)) {
            let new = if let Use::New(labels) = purpose { Some(labels) } else { None };
            // The kernel parses no metadata that rests on another node's word.
            may_use_erofs &= plain.is_proved(record, new.is_some()).await?;
            if let Err(error) = plain.complete(record, new).await {
                return Err(self.unreadable_base(record, error).await);
            }
        }
        if may_use_erofs && let Some(lower) = daemons.erofs_lower(record, map).await? {
            return Ok(lower);
        }
        let owner = daemons.serve(record).await?;
        Ok((owner, daemons.lower(image, map, ancestors[0].id != image).await?))
    }
}

impl Inner {
    /// Records whether a snapshot is on EROFS.
    pub(super) fn mark_lower(&self, id: u64, lower: Option<&Lower>) -> Result<()> {
        let mark = self.layout.erofs_mark(id);
        match lower.map(|lower| (lower.directory.starts_with(self.layout.erofs()), mark.exists())) {
            Some((true, false)) => nydus_host::private::write(&mark, "").map_err(SnapshotError::io("creating", &mark)),
            Some((false, true)) => fs::remove_file(&mark).map_err(SnapshotError::io("removing", &mark)),
            _ => Ok(()),
        }
    }

    /// Returns the owner for a snapshot's root. The mount's root is the upper directory, so, as in containerd, it inherits the owner of the
    /// topmost local layer, or else of the image.
    pub(super) fn root_owner(&self, layer: &Layer, chain: &Chain, served: Option<Owner>) -> Result<Option<Owner>> {
        if let Some(map) = &layer.id_map {
            return Ok(Some((map.root_user, map.root_group)));
        }
        let Some(below) = chain.local.first().map(|id| self.layout.upper(*id)) else { return Ok(served) };
        match fs::metadata(&below) {
            Ok(found) => Ok(Some((found.uid(), found.gid()))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(SnapshotError::Image(format!(
                "lower layer {} is missing, possibly after a power cut: remove the image and pull it again",
                below.display()
            ))),
            Err(error) => Err(SnapshotError::io("inspecting", &below)(error)),
        }
    }
}
