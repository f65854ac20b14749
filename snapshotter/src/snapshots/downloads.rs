//! Downloads the lazy data of an image if the password of its pull cannot be renewed.
//!
//! The image service does so between containerd's answer and its own: containerd reuses snapshots without a call, and
//! an open Prepare would hold up other starts. Each blob is kept in the snapshot of its layer, where nothing evicts it.

mod unfinished;

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::Context as _;
use futures::{StreamExt as _, TryStreamExt as _};
use nydus_host::text;
use nydus_node::containerd::CRI_NAMESPACE;
use nydus_node::labels::{self, Content, Labels};
use nydus_node::layout::Layout;
use nydus_node::names::record_name;
use nydus_registry::registry::Reference;

use super::Result;
use super::fetcher::{CONCURRENT_BLOBS, Fetcher, Place, Source};
use super::readability::ORIGINAL_LAYER;
use super::skipped::{SkippedLayers, files};
use crate::blocking;
use crate::daemons::{Daemons, bootstrap};
use crate::meta::{Meta, Record, Summary};
use crate::repositories::descriptions::by_manifest;
use crate::repositories::{Description, ScannedImage, chain_id};
use crate::status::SnapshotError;
use crate::usage::{self, Usage};
use unfinished::Unfinished;

const REASON: &str = "only kubelet can renew this image's password (tokenAttributes), so it is downloaded whole";

/// A blob of an image, and the snapshot that is to keep it.
struct Needed {
    snapshot: u64,
    blob: String,
}

#[derive(Debug)]
pub(crate) struct Downloads {
    pub(super) layout: Layout,
    pub(super) meta: Arc<Meta>,
    pub(super) daemons: Daemons,
    pub(super) skipped: Arc<SkippedLayers>,
    unfinished: Arc<Unfinished>,
    pub(super) fetcher: Arc<Fetcher>,
}

impl Downloads {
    pub(super) fn new(
        layout: Layout,
        meta: Arc<Meta>,
        daemons: Daemons,
        skipped: Arc<SkippedLayers>,
        fetcher: Arc<Fetcher>,
    ) -> Self {
        let unfinished = Arc::new(Unfinished::new(layout.clone(), meta.clone(), daemons.clone()));
        Self {
            layout,
            meta,
            daemons,
            skipped,
            unfinished,
            fetcher,
        }
    }

    pub(crate) fn unfinished(&self) -> &Arc<Unfinished> {
        &self.unfinished
    }

    /// Precedes a pull by kubelet. Returns whether [`Self::download_unless_renewable`] must follow it.
    pub(crate) async fn begin_pull(self: &Arc<Self>, image: &Reference) -> Result<bool> {
        let owned = image.clone();
        let is_at_risk = blocking::on(self, move |this| Ok(this.daemons.routes().may_lose_access(&owned))).await?;
        if is_at_risk {
            self.unfinished.mark(image).await?;
        }
        Ok(is_at_risk)
    }

    /// Makes all data of an image that containerd has pulled local, unless nydusd can read it later. Stops when it is
    /// dropped.
    pub(crate) async fn download_unless_renewable(
        self: &Arc<Self>,
        image: &Reference,
        began: SystemTime,
    ) -> Result<()> {
        self.download_image(image, began).await.map_err(|error| {
            let why = text::report(&*error);
            SnapshotError::Image(format!(
                "{REASON}, which has failed: {why}; mend that, or let the node's own identity read the image"
            ))
        })
    }

    /// Downloads the lazy data of an image whose pull `began` then, if nydusd would lose access when its password
    /// expires.
    async fn download_image(self: &Arc<Self>, image: &Reference, began: SystemTime) -> anyhow::Result<()> {
        let images = self.daemons.repositories().require_images().await?;
        let is_pulled =
            |other: &&ScannedImage| cri_name(other).is_some_and(|name| record_name(&name) == record_name(image));
        let pulled = images.iter().find(is_pulled).context("containerd does not list it")?;
        let layers = pulled.layers.clone();
        let Some(sample) = layers.iter().find_map(|layer| layer.blob.clone()) else {
            return Ok(());
        };

        // These are the snapshots whose bootstraps are mounted for the image. One sample blob tests the access.
        let tops = blocking::on(self, move |this| this.lazy_tops(&layers)).await?;
        let labels = Labels::from([(labels::IMAGE_REF.to_owned(), image.to_string())]);
        if !tops.is_empty() && self.daemons.routes().loses_access(&labels, &sample).await {
            tracing::info!(%image, "{REASON}");
            // Snapshots that this pull has made refuse containers until their data has arrived.
            for new in tops.iter().filter(|top| top.created_at() >= began) {
                self.unfinished.hold_containers(new.id).await?;
            }
            let source = Place::Pull(labels).into();
            for top in &tops {
                self.download_top(&source, top, &[]).await?;
            }
        }
        for top in tops {
            self.unfinished.release_containers(top.id).await?;
        }
        Ok(())
    }

    /// Keeps all that nydusd reads for the bootstrap in `top`. The `stored` files, which are named by their digests,
    /// need no download.
    pub(super) async fn download_top(
        self: &Arc<Self>,
        source: &Source,
        top: &Record,
        stored: &[PathBuf],
    ) -> anyhow::Result<()> {
        if labels::is_skipped(&top.labels) {
            self.skipped.bootstraps.complete(top, None).await?;
        }
        let this = self.clone();
        let record = top.clone();
        let blobs = blocking::spawn(move || this.needed_blobs(&record)).await??;
        self.download_blobs(source, top, blobs, stored).await
    }

    /// Keeps these blobs in `top` or the layers below it, likewise.
    pub(super) async fn download_blobs(
        self: &Arc<Self>,
        source: &Source,
        top: &Record,
        blobs: Vec<String>,
        stored: &[PathBuf],
    ) -> anyhow::Result<()> {
        let record = top.clone();
        let needed = blocking::on(self, move |this| this.with_owners(&record, blobs)).await?;
        let download = |Needed { snapshot, blob }| self.fetcher.to_snapshot(source, top, snapshot, blob, stored);
        futures::stream::iter(needed)
            .map(Ok)
            .try_for_each_concurrent(CONCURRENT_BLOBS, download)
            .await
    }

    /// Returns the snapshots whose bootstraps are mounted for an image with these layers. Blocks.
    fn lazy_tops(&self, layers: &[Description]) -> Result<Vec<Record>> {
        let mut lazy: HashMap<String, Vec<Record>> = HashMap::new();
        let is_wanted = |it: &Summary| it.is_lazy() && layers.iter().any(|layer| layer.chain_id == it.chain_id);
        for (key, record) in self.meta.select(is_wanted)? {
            lazy.entry(chain_id(&key, &record).to_owned()).or_default().push(record);
        }
        let manifests = by_manifest(layers);
        let tops = manifests.filter_map(|layers| layers.iter().rev().find_map(|layer| lazy.get(&layer.chain_id)));
        Ok(tops.flatten().cloned().collect())
    }

    /// Returns all that nydusd reads for the bootstrap in `top`. Blocks.
    fn needed_blobs(&self, top: &Record) -> anyhow::Result<Vec<String>> {
        let listed = bootstrap::find(&self.layout.upper(top.id))?
            .blobs
            .context("its bootstrap is invalid")?;
        let mut blobs = BTreeSet::from_iter(listed);
        let is_converted = labels::content(&top.labels) == Content::Bootstrap
            || (labels::is_skipped(&top.labels) && files::detected(&self.layout, top)?.is_some());
        if is_converted {
            // Its chunk tables may be blobs of their own.
            blobs.extend(self.daemons.locations().outline(top.id).layers.iter().cloned());
        }
        Ok(blobs.into_iter().collect())
    }

    /// Blocks.
    fn with_owners(&self, top: &Record, blobs: Vec<String>) -> Result<Vec<Needed>> {
        let mut owners = HashMap::new();
        for layer in self.meta.ancestors(&top.parent)? {
            let original = layer.labels.get(ORIGINAL_LAYER).and_then(|it| labels::hex_of(it));
            for blob in labels::data_blob(&layer.labels).into_iter().chain(original) {
                owners.insert(blob, layer.id);
            }
        }
        Ok(blobs
            .into_iter()
            .map(|blob| Needed {
                snapshot: *owners.get(&blob).unwrap_or(&top.id),
                blob,
            })
            .collect())
    }
}

fn cri_name(image: &ScannedImage) -> Option<Reference> {
    let is_cris = image.target.namespace == CRI_NAMESPACE;
    image.name.parse().ok().filter(|_| is_cris)
}

/// Returns what the downloaded blobs of a snapshot take. Blocks.
pub(crate) fn downloaded_usage(layout: &Layout, record: &Record) -> Result<Usage> {
    let directory = layout.downloads(record.id);
    if !directory.is_dir() {
        return Ok(Usage::default());
    }
    usage::of(&directory).map_err(SnapshotError::io("measuring", &directory))
}
