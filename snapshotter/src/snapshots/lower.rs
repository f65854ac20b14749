//! What lies below a container: its image on FUSE or EROFS.
//!
//! overlayfs records a file handle of the origin with each copy-up. FUSE rejects those of EROFS, but EROFS would take
//! those of FUSE for its own. So a container that has been on FUSE stays there.

use std::sync::Arc;

use nydus_node::labels::{self, IdMap, Labels};
use nydus_node::layout::Layout;

use super::admission::unreadable_base;
use super::skipped::SkippedLayers;
use super::{Owner, Result, programs32};
use crate::blocking;
use crate::daemons::{Daemons, Lower};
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

#[derive(Debug, Clone)]
pub(super) struct LazyImages {
    pub(super) layout: Layout,
    pub(super) daemons: Daemons,
    pub(super) skipped: Arc<SkippedLayers>,
}

impl LazyImages {
    /// Mounts `image` if necessary, and returns the owner of its root.
    pub(super) async fn serve(
        &self,
        image: u64,
        ancestors: &[Record],
        map: Option<&IdMap>,
        purpose: Use<'_>,
    ) -> Result<(Owner, Lower)> {
        let daemons = &self.daemons;
        let record = ancestors
            .iter()
            .find(|record| record.id == image)
            .expect("the image is one of the ancestors");

        // A container that has been on FUSE must stay there, because EROFS would misread overlayfs's saved file
        // handles.
        let mut may_use_erofs = purpose != Use::Again { was_on_erofs: false };
        if labels::is_skipped(&record.labels) {
            let skipped = &self.skipped;
            let new = match purpose {
                Use::New(labels) => Some(labels),
                Use::Again { .. } => None,
            };

            // The kernel must not parse a layer index from another node before this node has verified it.
            may_use_erofs &= skipped.proofs.has_only_verified_indexes(record, new.is_some()).await?;

            // Of the unconverted layers whose download was skipped, only an image's topmost has a bootstrap at first.
            if let Err(error) = skipped.bootstraps.complete(record, new).await {
                return Err(unreadable_base(daemons.repositories(), record, error).await);
            }
            if ancestors[0].id == image && new.is_some_and(|labels| !labels.contains_key(labels::TARGET)) {
                skipped.bootstraps.expect_release(record.clone());
            }
        }

        let mut small = None;
        if map.is_none() && self.has_32_bit_program_above(image, ancestors).await? {
            small = daemons.small_numbers_map();
            may_use_erofs = false;
        }
        let map = map.or(small.as_ref());

        if may_use_erofs && let Some(lower) = daemons.erofs_lower(record, map).await? {
            return Ok(lower);
        }
        let owner = daemons.serve(record).await?;

        // The last argument says whether local layers are stacked on the image.
        Ok((owner, daemons.lower(image, map, ancestors[0].id != image).await?))
    }

    async fn has_32_bit_program_above(&self, image: u64, ancestors: &[Record]) -> Result<bool> {
        let above = Vec::from_iter(ancestors.iter().map(|record| record.id).take_while(|id| *id != image));
        if above.is_empty() {
            return Ok(false);
        }
        let layout = self.layout.clone();
        let search = move || above.into_iter().any(|id| programs32::is_in_layer(&layout, id));
        blocking::spawn(search)
            .await
            .map_err(|error| SnapshotError::Task(error.to_string()))
    }
}
