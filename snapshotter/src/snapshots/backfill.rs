//! Puts the skipped layers of CRI's images into containerd's content store, once a runtime handler has a snapshotter of
//! its own.
//!
//! No pull would bring them, because containerd fetches no layer whose snapshot exists.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nydus_host::text;
use nydus_registry::{Route, RouteOptions};
use tokio::sync::watch;

use super::RuntimeSettings;
use super::estargz::TempBootstrap;
use super::whole_blob::fetch;
use crate::blocking;
use crate::containerd::{CRI_NAMESPACE, Containerd};
use crate::daemons::Daemons;
use crate::jobs;
use crate::labels::{self, Content, Labels};
use crate::layout::Layout;
use crate::meta::{Meta, Record};
use crate::repositories::{Description, ScannedImage, chain_id};

/// The first and the longest delay after a failure.
pub(super) const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(300));

pub(crate) struct Backfill {
    pub(super) layout: Layout,
    pub(super) meta: Arc<Meta>,
    pub(super) daemons: Daemons,
    pub(super) runtime: RuntimeSettings,
}

impl Backfill {
    /// Runs until the snapshotter stops. `changes` has containerd after each of its starts, and each change of its
    /// images.
    pub(crate) async fn run(self, mut changes: watch::Receiver<Option<Containerd>>) {
        let mut delay = RETRY_DELAYS.0;
        loop {
            let containerd = changes.borrow_and_update().clone();
            if let Some(containerd) = containerd
                && let Err(error) = self.backfill(&containerd).await
            {
                tracing::warn!(
                    error = text::report(&*error),
                    "cannot fetch a skipped layer for a runtime handler with a snapshotter of its own; retrying, \
                     or remove the image and pull it again"
                );
                tokio::select! {
                    Ok(()) = changes.changed() => {}
                    () = tokio::time::sleep(delay) => delay = (delay * 2).min(RETRY_DELAYS.1),
                }
            } else if jobs::idle(changes.changed()).await.is_ok() {
                delay = RETRY_DELAYS.0;
            } else {
                return;
            }
        }
    }

    /// Downloads the lazy layers of CRI's images into the content store, if a runtime handler has a snapshotter of its
    /// own, which unpacks them from there. Tries all layers, and returns the first failure.
    async fn backfill(&self, containerd: &Containerd) -> Result<()> {
        self.runtime.refresh().await;
        if self.runtime.current().foreign_handler.is_none() {
            return Ok(());
        }
        let records = blocking::on(&self.meta, |meta| meta.select(|it| it.content == Content::Indexed)).await?;
        if records.is_empty() {
            return Ok(());
        }
        let skipped: HashMap<_, _> = records
            .iter()
            .map(|(key, record)| (chain_id(key, record), record))
            .collect();
        let mut outcome = Ok(());
        let images = self.daemons.repositories().require_images().await?;
        for image in images.iter().filter(|image| image.target.namespace == CRI_NAMESPACE) {
            for layer in image.layers.iter() {
                let Some(record) = skipped.get(&*layer.chain_id) else {
                    continue;
                };
                let filled = self.backfill_layer(containerd, image, layer, record).await;
                outcome = outcome.and(filled.with_context(|| image.name.clone()));
            }
        }
        outcome
    }

    /// Fetches a skipped layer into the content store, where another runtime handler's snapshotter can unpack it.
    async fn backfill_layer(
        &self,
        containerd: &Containerd,
        image: &ScannedImage,
        layer: &Description,
        record: &Record,
    ) -> Result<()> {
        let Some(blob) = &layer.blob else { return Ok(()) };
        if !is_missed(containerd, CRI_NAMESPACE, &layer.manifest, blob).await? {
            return Ok(());
        }
        let daemons = &self.daemons;
        // An image that names another blob for the layer must not get it with the credential of the snapshot's image.
        let route = if labels::indexed_blob(&record.labels) == layer.blob {
            daemons.routes().route(record, RouteOptions::default()).await?
        } else {
            // An image's ID in CRI would parse as a repository of Docker Hub.
            ensure!(
                !image.name.starts_with("sha256:"),
                "it has no name that says where its layers are"
            );
            let labels = Labels::from([(labels::IMAGE_REF.to_owned(), image.name.clone())]);
            daemons
                .routes()
                .route_for_pull(&labels, RouteOptions::default())
                .await?
        };
        store_layer(containerd, CRI_NAMESPACE, &self.layout, &route, blob).await?;
        tracing::info!(
            image = image.name,
            layer = blob,
            "a skipped layer was fetched for a runtime handler"
        );
        Ok(())
    }
}

/// Whether the content store lacks a layer of `manifest`, and would keep it.
pub(super) async fn is_missed(containerd: &Containerd, namespace: &str, manifest: &str, blob: &str) -> Result<bool> {
    let digest = format!("sha256:{blob}");
    if containerd.has_blob(namespace, &digest).await? {
        return Ok(false);
    }
    // With `discard_unpacked_layers` no label of the manifest holds the layer, so containerd would delete it again.
    Ok(containerd
        .labels(namespace, manifest)
        .await?
        .values()
        .any(|held| *held == digest))
}

/// Downloads a layer into the content store.
pub(super) async fn store_layer(
    containerd: &Containerd,
    namespace: &str,
    layout: &Layout,
    route: &Route,
    blob: &str,
) -> Result<()> {
    let scratch = TempBootstrap::new(&layout.index())?;
    let path = scratch.path().join(blob);
    fetch(route, &blob.parse()?, &path).await?;
    let file = tokio::fs::File::open(&path).await?;
    Ok(containerd
        .write_blob(namespace, &format!("sha256:{blob}"), file)
        .await?)
}
