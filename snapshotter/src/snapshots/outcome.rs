//! Finds out how much of a pulled image is lazy, and why no more is.

use std::time::SystemTime;

use anyhow::{Context as _, Result};
use nydus_node::containerd::{CRI_NAMESPACE, namespace_of};
use nydus_node::labels::Content;
use nydus_node::names::record_name;
use nydus_node::unconverted::NotLazy;
use nydus_rafs::profile;
use nydus_registry::image::host_architecture;
use nydus_registry::registry::Reference;

use super::lineage::Lineage;
use super::{Inner, Snapshots};
use crate::daemons::bootstrap;
use crate::meta::Kind;
use crate::repositories::Description;
use crate::repositories::descriptions::{self, by_manifest};
use crate::status::SnapshotError;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    /// All layers are, but for a base that the node had unpacked before.
    Lazy,
    /// Upper layers are unpacked on lazy ones.
    Partly,
    Whole,
}

#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) extent: Extent,
    /// Of all layers as the registry has them, and of those above the lazy ones.
    pub(crate) size: u64,
    pub(crate) unpacked: u64,
    pub(crate) has_profile: bool,
    /// Shoal has unpacked one of the layers that the pull has added.
    pub(crate) is_streamed: bool,
    /// The pull has added no layer.
    pub(crate) was_there: bool,
    /// `None` if the pull has unpacked nothing. It is about this image by this name, and so about no other tenant's.
    pub(crate) reason: Option<NotLazy>,
}

impl Snapshots {
    /// Examines an image whose pull by CRI `began` then. Returns `None` for one below `min_size`, or of another
    /// snapshotter.
    pub(crate) async fn outcome(&self, image: &Reference, began: SystemTime, min_size: u64) -> Result<Option<Outcome>> {
        let containerd = self.repositories().client_patiently().await;
        let containerd = containerd.context("containerd is not found")?;
        let Some(target) = containerd.target(CRI_NAMESPACE, &record_name(image)).await? else {
            return Ok(None);
        };
        let all = descriptions::read(&containerd, CRI_NAMESPACE, &target).await?.layers;
        // Only this platform's manifest has snapshots.
        for layers in by_manifest(&all).filter(|layers| size_of(layers) >= min_size) {
            let owned = layers.to_vec();
            let name = image.clone();
            let Some(mut outcome) = self
                .with_inner(move |inner| inner.examine(&name, &owned, began))
                .await?
            else {
                continue;
            };
            if outcome.reason.is_none() && outcome.extent != Extent::Lazy {
                outcome.reason = self.inner.skipper.pulls.reason_of(&layers[0].manifest, image).await;
            }
            if !outcome.has_profile && outcome.extent != Extent::Whole {
                outcome.has_profile = self.cluster_has_profile(image).await;
            }
            return Ok(Some(outcome));
        }
        Ok(None)
    }

    /// Whether a node has shared a start of the image's repository on this architecture.
    async fn cluster_has_profile(&self, image: &Reference) -> bool {
        let shared = self.inner.skipped.mirror.profile(&image.name()).await;
        let shared = shared.inspect_err(|error| tracing::debug!(%error, "cannot ask the mirror for a profile"));
        let runs = profile::decode(&shared.unwrap_or_default()).unwrap_or_default();
        runs.iter().any(|run| profile::suits(run, host_architecture()))
    }
}

impl Inner {
    /// Returns `None` if the image has no snapshots here. Blocks.
    fn examine(
        &self,
        image: &Reference,
        layers: &[Description],
        began: SystemTime,
    ) -> Result<Option<Outcome>, SnapshotError> {
        let top = layers.last().map(|layer| &layer.chain_id);
        let mut found = self
            .meta
            .select(|it| it.kind == Kind::Committed && Some(&it.chain_id) == top)?;
        found.retain(|(key, _)| namespace_of(key).is_none_or(|namespace| namespace == CRI_NAMESPACE));
        let Some((key, record)) = found.pop() else {
            return Ok(None);
        };
        let lineage = Lineage::read(&self.meta, &self.layout, &key)?;
        let mut added = lineage.0.iter().filter(|link| link.record.created_at() >= began);
        let mut outcome = Outcome {
            extent: Extent::Whole,
            size: size_of(layers),
            unpacked: 0,
            has_profile: false,
            is_streamed: added.any(|link| self.layout.streamed_mark(link.record.id).exists()),
            was_there: record.created_at() < began,
            reason: None,
        };

        let Some((lazy, above)) = lineage
            .visible()
            .split_last()
            .filter(|(link, _)| link.content().is_image())
        else {
            return Ok(Some(outcome));
        };
        if self.daemons.routes().may_lose_access(image) && self.layout.downloads(lazy.record.id).is_dir() {
            outcome.reason = Some(NotLazy::Unrenewable);
            return Ok(Some(outcome));
        }
        let upper = above.iter().filter(|link| link.content() == Content::Files).count();
        outcome.unpacked = size_of(&layers[layers.len().saturating_sub(upper)..]);
        outcome.extent = if upper == 0 { Extent::Lazy } else { Extent::Partly };
        // A lower layer of another image gets its bootstrap only for its first container.
        let bootstrap = bootstrap::find(&self.layout.upper(lazy.record.id));
        outcome.has_profile = bootstrap.is_ok_and(|it| it.path.with_file_name(profile::FILE_NAME).is_file());
        Ok(Some(outcome))
    }
}

fn size_of(layers: &[Description]) -> u64 {
    layers
        .iter()
        .filter_map(|layer| layer.size)
        .fold(0, u64::saturating_add)
}
