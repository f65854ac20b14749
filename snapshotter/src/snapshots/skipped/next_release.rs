//! Makes the bootstraps on which an image's next release will most likely rest, so that its pull need not wait for that.
//!
//! A release that changes only small layers is unpacked on the others. It changes the top layer, or all above the last
//! large one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use nydus_node::jobs;
use nydus_node::unconverted::MIN_REMAINING;
use nydus_node::unconverted::layers::{Layer, base_of, chain_ids};

use super::bootstraps::Bootstraps;
use super::files::{index_in, layers_of};
use crate::blocking;
use crate::meta::Record;

/// The container has the processors for so long.
const START: Duration = Duration::from_secs(10);

impl Bootstraps {
    /// Works in the background, after the start of a container of the image whose top layer is `top`.
    pub(crate) fn expect_release(self: &Arc<Self>, top: Record) {
        let this = self.clone();
        jobs::spawn(async move {
            jobs::idle(tokio::time::sleep(START)).await;
            // The image may be gone. Any other cause is reported by the pull that needs the bootstrap.
            if let Err(error) = this.complete_bases(top).await {
                tracing::debug!(
                    error = format!("{error:#}"),
                    "cannot prepare for an image's next release"
                );
            }
        });
    }

    async fn complete_bases(self: &Arc<Self>, top: Record) -> Result<()> {
        let this = self.clone();
        for base in blocking::run(move || this.bases(&top)).await? {
            self.complete(&base, None).await?;
        }
        Ok(())
    }

    /// Returns the snapshots on which a release may rest, unless a layer would have to be read for them. Blocks.
    fn bases(&self, top: &Record) -> Result<Vec<Record>> {
        let layers = layers_of(&self.layout, top)?;
        let ids = chain_ids(&layers);
        let mut bases = Vec::new();
        for position in last_unchanged(&layers) {
            for (_, base) in self.meta.select(|it| it.is_lazy() && it.chain_id == ids[position])? {
                let snapshot = self.layout.snapshot(base.id);
                let own = layers_of(&self.layout, &base)?;
                if own.iter().all(|layer| index_in(&snapshot, &layer.digest).exists()) {
                    bases.push(base);
                }
            }
        }
        Ok(bases)
    }
}

/// Returns the positions of the lazy layers that a small release most likely has as its last unchanged one.
fn last_unchanged(layers: &[Layer]) -> BTreeSet<usize> {
    let is_small =
        |position: &usize| layers[position + 1..].iter().map(|layer| layer.size).sum::<u64>() < MIN_REMAINING;
    let mut candidates = (base_of(layers)..layers.len() - 1).filter(is_small);
    BTreeSet::from_iter(candidates.next().into_iter().chain(candidates.next_back()))
}
