//! Puts skipped layers into containerd's content store, for the clients that read them there:
//!
//! - A runtime handler with a snapshotter of its own unpacks CRI's images from it.
//! - `docker save` leaves out what the store lacks, succeeds, and asks no snapshotter. So Docker's images are whole,
//!   unless `image.lazy_docker_pulls` is set.
//! - Exports, scanners and backups read it too. They get the layers with an image's [completion](super::completions).
//!
//! No pull would bring them, because containerd fetches no layer whose snapshot exists.

use std::collections::HashMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use nydus_host::backoff::doubling;
use nydus_host::text;
use nydus_node::containerd::{CRI_NAMESPACE, Containerd, namespace_of};
use nydus_node::hosts::Watcher;
use nydus_node::jobs;
use nydus_node::labels::{self, Content, Labels};
use nydus_node::layout::Layout;
use tokio::sync::watch;

use super::fetcher::{CONCURRENT_BLOBS, Fetcher, Pace, Place, RETRY_DELAYS, Source, is_missed};
use crate::blocking;
use crate::daemons::Daemons;
use crate::meta::{Meta, Record, Summary};
use crate::repositories::origins::Origin;
use crate::repositories::{Description, ScannedImage, chain_id};
use crate::status::SnapshotError;

#[derive(Debug)]
pub(crate) struct Backfill {
    pub(super) layout: Layout,
    pub(super) meta: Arc<Meta>,
    pub(super) daemons: Daemons,
    pub(super) watcher: Arc<Watcher>,
    pub(super) lazy_docker_pulls: bool,
    pub(super) fetcher: Arc<Fetcher>,
}

/// A skipped layer that the content store lacks.
pub(super) struct Missed<'i> {
    pub(super) layer: &'i Description,
    /// The snapshot with whose sources and credential it may be read.
    source: Option<Record>,
}

impl Missed<'_> {
    /// Returns the sources of its snapshot, or without one the repository in the image's name.
    pub(super) fn source(&self, image: &ScannedImage) -> Result<Source> {
        if let Some(record) = &self.source {
            return Ok(Place::Snapshot(record.clone()).into());
        }
        // An image's ID in CRI would parse as a repository of Docker Hub.
        ensure!(
            !image.name.starts_with("sha256:"),
            "it has no name that says where its layers are"
        );
        Ok(Place::Pull(Labels::from([(labels::IMAGE_REF.to_owned(), image.name.clone())])).into())
    }
}

impl Backfill {
    /// Whether the snapshot `key` is of a Docker whose images must have all their layers.
    pub(super) fn is_for_whole_image(&self, key: &str) -> bool {
        namespace_of(key).is_some_and(|namespace| self.keeps_whole(namespace))
    }

    fn keeps_whole(&self, namespace: &str) -> bool {
        !self.lazy_docker_pulls && self.watcher.is_dockers(namespace)
    }

    /// Downloads the data layers of the Nydus image that Docker pulls as `key`. containerd cannot, because it unpacks
    /// each layer that it downloads.
    pub(super) async fn store_data(&self, key: &str, labels: &Labels, origin: Option<&Origin>) -> super::Result<()> {
        // An archive names no repository, and has brought its layers.
        let Some((namespace, image)) = namespace_of(key).zip(labels::image(labels)) else {
            return Ok(());
        };
        let store_all = async {
            let containerd = self.daemons.repositories().client_patiently().await;
            let (containerd, origin) = containerd
                .as_ref()
                .zip(origin)
                .context("containerd is not found (see containerd.address)")?;
            let source = Place::Repository(labels.clone()).into();
            let store = async |layer: Description| {
                let fetcher = &self.fetcher;
                fetcher
                    .to_content_store(&source, containerd, namespace, &layer, Pace::AWAITED)
                    .await
            };
            let mut layers = origin.layers.to_vec();
            layers.retain(|layer| layer.content == Content::Data);
            futures::stream::iter(layers)
                .map(Ok)
                .try_for_each_concurrent(CONCURRENT_BLOBS, store)
                .await
        };
        store_all.await.map_err(|error| {
            SnapshotError::Image(format!(
                "cannot download the data of {image}, which `docker save` needs: {}; a private image needs `docker \
                 login` as root",
                text::report(&*error)
            ))
        })
    }

    /// Runs until the snapshotter stops. `changes` has containerd after each of its starts, and each change of its
    /// images.
    pub(crate) async fn run(self: Arc<Self>, mut changes: watch::Receiver<Option<Containerd>>) {
        let mut backoff = doubling(RETRY_DELAYS);
        loop {
            let containerd = changes.borrow_and_update().clone();
            if let Some(containerd) = containerd
                && let Err(error) = self.backfill(&containerd).await
            {
                tracing::warn!(
                    error = text::report(&*error),
                    "cannot fetch a skipped layer for a runtime handler with a snapshotter of its own, or for `docker \
                     save`; retrying, or remove the image and pull it again"
                );
                tokio::select! {
                    Ok(()) = changes.changed() => {}
                    () = tokio::time::sleep(backoff.delay()) => {}
                }
            } else if jobs::idle(changes.changed()).await.is_ok() {
                backoff = doubling(RETRY_DELAYS);
            } else {
                return;
            }
        }
    }

    /// Downloads the skipped layers of the images that need them. Tries all layers, and returns the first failure.
    async fn backfill(&self, containerd: &Containerd) -> Result<()> {
        self.watcher.refresh().await;
        let has_handler = self.watcher.runtime().foreign_handler.is_some();
        let is_for_handler = |namespace: &str| has_handler && namespace == CRI_NAMESPACE;
        let images = self.daemons.repositories().scanned_images().await?;
        let images = Vec::from_iter(images.iter().filter(|image| {
            let namespace = &image.target.namespace;
            is_for_handler(namespace) || self.keeps_whole(namespace)
        }));
        if images.is_empty() {
            return Ok(());
        }

        let lazy = self.lazy_snapshots(|_| true).await?;
        let mut outcome = Ok(());
        for image in images {
            // No other snapshotter unpacks Nydus data.
            let with_data = !is_for_handler(&image.target.namespace);
            for missed in skipped_layers(image, &lazy, with_data) {
                let stored = self.store_missed(containerd, image, &missed, Pace::AWAITED).await;
                outcome = outcome.and(stored.with_context(|| image.name.clone()));
            }
        }
        outcome
    }

    /// Returns the lazy snapshots whose chain IDs `filter` accepts, by those.
    async fn lazy_snapshots(&self, filter: impl Fn(&str) -> bool + Send + 'static) -> Result<HashMap<String, Record>> {
        let is_wanted = move |it: &Summary| it.content != Content::Files && filter(&it.chain_id);
        let records = blocking::on(&self.meta, move |meta| meta.select(is_wanted)).await?;
        let by_chain_id = |(key, record): (String, Record)| (chain_id(&key, &record).to_owned(), record);
        Ok(records.into_iter().map(by_chain_id).collect())
    }

    /// Returns the skipped layers of an unconverted image that the content store lacks, and would keep.
    pub(super) async fn missed_layers<'i>(
        &self,
        containerd: &Containerd,
        image: &'i ScannedImage,
    ) -> Result<Vec<Missed<'i>>> {
        let layers = image.layers.clone();
        let is_own = move |chain_id: &str| layers.iter().any(|layer| layer.chain_id == chain_id);
        let mut missed = Vec::new();
        for skipped in skipped_layers(image, &self.lazy_snapshots(is_own).await?, false) {
            let Description { manifest, blob, .. } = skipped.layer;
            if let Some(blob) = blob
                && is_missed(containerd, &image.target.namespace, manifest, blob).await?
            {
                missed.push(skipped);
            }
        }
        Ok(missed)
    }

    pub(super) async fn store_missed(
        &self,
        containerd: &Containerd,
        image: &ScannedImage,
        missed: &Missed<'_>,
        pace: Pace,
    ) -> Result<()> {
        let namespace = &image.target.namespace;
        let Description { manifest, blob, .. } = missed.layer;
        let source = match (missed.source(image), blob) {
            // An image without a source needs none for a layer that the store has.
            (Err(_), Some(blob)) if !is_missed(containerd, namespace, manifest, blob).await? => return Ok(()),
            (source, _) => source?,
        };
        self.fetcher
            .to_content_store(&source, containerd, namespace, missed.layer, pace)
            .await
    }
}

/// Returns the layers of an image that have a snapshot in `lazy`, or lie below an indexed one. Those of Nydus data count
/// only `with_data`.
fn skipped_layers<'i>(image: &'i ScannedImage, lazy: &HashMap<String, Record>, with_data: bool) -> Vec<Missed<'i>> {
    let mut skipped = Vec::new();
    for (position, layer) in image.layers.iter().enumerate() {
        let Some(record) = lazy.get(&layer.chain_id) else {
            // It may be unpacked for another namespace, whose blob this one cannot see.
            let above = lazy_above(&image.layers[position..], lazy, Content::Indexed);
            skipped.extend(above.map(|record| Missed {
                layer,
                source:
                    Some(record.clone()).filter(|it| it.labels.get(labels::MANIFEST_DIGEST) == Some(&layer.manifest)),
            }));
            continue;
        };
        // An image that names another blob for the layer must not get it with the credential of the snapshot's image.
        // The chain ID of a bootstrap covers the data below it.
        let source = match labels::content(&record.labels) {
            Content::Indexed => Some(record).filter(|_| labels::indexed_blob(&record.labels) == layer.blob),
            Content::Data if with_data => lazy_above(&image.layers[position..], lazy, Content::Bootstrap)
                .filter(|bootstrap| labels::reference(&bootstrap.labels).is_some()),
            _ => continue,
        };
        skipped.push(Missed {
            layer,
            source: source.cloned(),
        });
    }
    skipped
}

/// Returns the next snapshot with this content above the first of `layers`, in the same manifest.
fn lazy_above<'r>(layers: &[Description], lazy: &'r HashMap<String, Record>, content: Content) -> Option<&'r Record> {
    let own = layers.iter().take_while(|layer| layer.manifest == layers[0].manifest);
    own.filter_map(|layer| lazy.get(&layer.chain_id))
        .find(|record| labels::content(&record.labels) == content)
}
