//! Checks the indexes of other nodes: when an image is due for completion, this node reads each layer whole and indexes
//! it too.
//!
//! It does not wait for nydusd to complete the image, which a false index would prevent. Both read through the mirror's
//! cache.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Result;
use nydus_control::socket::layers::Claim;
use nydus_host::sync::lock;
use nydus_host::{private, text};
use nydus_node::jobs;
use nydus_node::labels;
use nydus_node::layout::Layout;
use nydus_node::mirror::{IndexLookup, MirrorClient};
use nydus_node::scratch::Scratch;
use nydus_node::unconverted::layers::Layer;
use nydus_node::unconverted::within;
use nydus_registry::Urgency;

use super::builder::Builder;
use super::copies::IndexJob;
use super::files::{READ_TIMEOUT, index_in, layers_of, read_layers};
use super::indexing::Indexing;
use crate::blocking;
use crate::daemons::Daemons;
use crate::meta::{Meta, Record};
use crate::status::SnapshotError;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(30);
const VERDICT: &str = "verdict";
const PROVED: &str = "proved";
const REFUTED: &str = "refuted";

/// Returns the claims of other nodes.
fn foreign(layers: &[Layer]) -> impl Iterator<Item = (&Layer, &Claim)> {
    layers
        .iter()
        .filter_map(|layer| Some((layer, layer.claim.as_ref().filter(|claim| claim.signer.is_some())?)))
}

/// Blocks.
fn write_verdict(layout: &Layout, id: u64, verdict: &str) -> Result<()> {
    let path = layout.snapshot(id).join(VERDICT);
    private::write(&path, verdict)?;
    Ok(std::fs::File::open(path)?.sync_all()?)
}

/// Marks all snapshots that rest on a false index, and returns their containers by image. Blocks.
fn condemn(meta: &Meta, layout: &Layout, lie: &Claim) -> Result<Vec<(String, Vec<String>)>> {
    let mut found = Vec::new();
    let records = meta.list()?.into_iter().map(|(_, record)| record);
    for record in records.filter(|record| labels::is_skipped(&record.labels)) {
        // It may just have been removed.
        if layers_of(layout, &record).is_ok_and(|layers| foreign(&layers).any(|(_, claim)| claim.sha256 == lie.sha256))
        {
            write_verdict(layout, record.id, REFUTED)?;
            let image = record.labels.get(labels::IMAGE_REF).cloned().unwrap_or_default();
            found.push((image, meta.containers(&[record.id])?.concat()));
        }
    }
    found.retain(|(_, containers)| !containers.is_empty());
    Ok(found)
}

#[derive(Debug)]
pub(crate) struct Proofs {
    pub(super) layout: Layout,
    pub(super) meta: Arc<Meta>,
    pub(super) daemons: Daemons,
    pub(super) builder: Arc<Builder>,
    pub(super) mirror: MirrorClient,
    pub(super) indexing: Arc<Indexing>,
    /// The snapshots that were mounted without a verdict, each with the end of its pause after a failed proof.
    pub(super) unproved: Mutex<HashMap<u64, Option<Instant>>>,
}

impl Proofs {
    /// Returns whether a skipped layer uses no unverified index from another node. If an index has proved false,
    /// this fails for a new container (`is_new`).
    pub(crate) async fn has_only_verified_indexes(&self, record: &Record, is_new: bool) -> Result<bool, SnapshotError> {
        let verdict = tokio::fs::read_to_string(self.layout.snapshot(record.id).join(VERDICT))
            .await
            .unwrap_or_default();
        match verdict.as_str() {
            PROVED => return Ok(true),
            REFUTED if !is_new => return Ok(false),
            REFUTED => {
                let image = record.labels.get(labels::IMAGE_REF);
                return Err(SnapshotError::Image(format!(
                    "a node of the cluster has signed a false layer index for a layer of {}: remove its \
                     containers and all images with that layer, and pull them again",
                    image.map_or("this image", String::as_str)
                )));
            }
            _ => {}
        }
        let layers = read_layers(&self.layout, record).await;
        let is_own = layers.is_ok_and(|layers| foreign(&layers).next().is_none());

        // This queues the snapshot for verification in the background.
        if !is_own {
            lock(&self.unproved).entry(record.id).or_default();
        }
        Ok(is_own)
    }

    /// Polls the images whose layer indexes came from other nodes, and verifies each when it is due to be fetched
    /// whole.
    pub(super) async fn keep_proving(self: Arc<Self>, complete_after: Option<u32>) {
        if let Err(error) = self.find_unproved().await {
            tracing::warn!(
                error = text::report(&*error),
                "cannot list the images whose layer indexes are to be checked"
            );
        }
        let after = complete_after.map(|seconds| Duration::from_secs(seconds.into()));
        loop {
            jobs::idle(tokio::time::sleep(POLL_INTERVAL)).await;
            let waiting: Vec<(u64, Option<Instant>)> =
                lock(&self.unproved).iter().map(|(id, due)| (*id, *due)).collect();
            let is_paused = |until: &Option<Instant>| until.is_some_and(|until| Instant::now() < until);
            for (id, _) in waiting.into_iter().filter(|(_, until)| !is_paused(until)) {
                match self.prove_if_due(id).await {
                    Ok(false) => {}
                    Ok(true) => {
                        lock(&self.unproved).remove(&id);
                    }
                    Err(error) => {
                        tracing::warn!(
                            image = id,
                            error = text::report(&*error),
                            "cannot check the index of an image yet"
                        );
                        lock(&self.unproved)
                            .insert(id, Some(Instant::now() + RETRY_DELAY.max(after.unwrap_or_default())));
                    }
                }
            }
        }
    }

    async fn find_unproved(&self) -> Result<()> {
        let mounted = blocking::on(&self.meta, |meta| {
            let records = meta.instances()?.into_iter().map(|it| meta.by_id(it.id));
            records.collect::<Result<Vec<_>, _>>()
        });
        let mounted = mounted.await?.into_iter().flatten();
        for record in mounted.filter(|record| labels::is_skipped(&record.labels)) {
            self.has_only_verified_indexes(&record, false).await?;
        }
        Ok(())
    }

    /// Returns whether the snapshot needs no proof any more, because it has one or was removed.
    async fn prove_if_due(&self, id: u64) -> Result<bool> {
        let Some(record) = blocking::on(&self.meta, move |meta| meta.by_id(id)).await? else {
            return Ok(true);
        };
        let daemons = self.daemons.clone();
        let scheduled = record.clone();
        if blocking::run(move || Ok(daemons.schedule().time_left(&scheduled)?)).await? != Some(Duration::ZERO) {
            return Ok(false);
        }
        self.prove(record).await.map(|()| true)
    }

    /// Builds each index that came from another node again, and compares the two. Records the image as proved if all
    /// are equal, and otherwise refutes the first that differs.
    async fn prove(&self, record: Record) -> Result<()> {
        let snapshot = self.layout.snapshot(record.id);
        let verdict = tokio::fs::read(snapshot.join(VERDICT)).await;
        if verdict.is_ok_and(|verdict| verdict == REFUTED.as_bytes()) {
            return Ok(());
        }

        let layers = read_layers(&self.layout, &record).await?;
        let mut seen = BTreeSet::new();
        let route = self.daemons.routes().route(&record, within(READ_TIMEOUT)).await?;
        route.prefer_local();
        let unproved = Vec::from_iter(foreign(&layers).filter(|(layer, _)| seen.insert(&layer.digest)));
        for (layer, claim) in unproved {
            if self.has_built_same_index(layer, claim).await {
                continue;
            }

            let scratch = Scratch::new(&self.builder.scratch)?;
            let index = scratch.path().join("index");
            let theirs = index_in(&snapshot, &layer.digest);
            let job = IndexJob {
                layer,
                urgency: Urgency::Prefetch,
                output: &index,
                other: Some(&theirs),
            };
            let built = self.builder.index_any_copy(&job, &route, None).await?;
            if !built.is_equal {
                self.refute(claim).await?;
            }

            // An index that was built from another image's blob is not published: that image may be a loaded one, which
            // is not shared.
            if built.layer == layer.digest
                && let Err(error) = self.indexing.publish(&built, &index).await
            {
                tracing::warn!(
                    layer = layer.digest,
                    error = text::report(&*error),
                    "cannot hand a layer index to the mirror"
                );
            }
            if !built.is_equal {
                return Ok(());
            }
        }
        let layout = self.layout.clone();
        let id = record.id;
        blocking::run(move || write_verdict(&layout, id, PROVED)).await?;
        tracing::info!(
            image = id,
            reference = record.labels.get(labels::IMAGE_REF),
            "the index of an image matches its layers"
        );
        Ok(())
    }

    /// Whether the mirror knows the claimed index as one that this node has built itself.
    async fn has_built_same_index(&self, layer: &Layer, claim: &Claim) -> bool {
        // Without the mirror the layer is read from the registry.
        let known = self.mirror.claim_of(&layer.digest, IndexLookup::Urgent).await;
        matches!(known, Ok(Some(own)) if own.signer.is_none() && own.sha256 == claim.sha256)
    }

    /// Handles a layer index that has proved false: marks the snapshots that use it, has the mirror quarantine its
    /// signer, and logs the affected containers.
    async fn refute(&self, claim: &Claim) -> Result<()> {
        let meta = self.meta.clone();
        let layout = self.layout.clone();
        let lie = claim.clone();
        let layer = &claim.layer;
        let signer = &claim.signer;
        let images = blocking::run(move || condemn(&meta, &layout, &lie)).await?;
        if let Err(error) = self.mirror.refute(claim).await {
            tracing::warn!(
                signer,
                error = text::report(&*error),
                "cannot have the signer of a false layer index quarantined"
            );
        }
        for (image, containers) in images {
            tracing::error!(
                image,
                ?containers,
                layer,
                signer,
                "this image rests on a false layer index; stop its containers, and remove it"
            );
        }
        Ok(())
    }
}
