//! Downloads the lazy data of an image if the password of its pull cannot be renewed.
//!
//! The image service does so between containerd's answer and its own: containerd reuses snapshots without a call, and an open Prepare
//! would hold up other starts. Each blob is kept in the snapshot of its layer, where nothing evicts it.

mod backfill;
mod unfinished;

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::SystemTime;

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use nydus_host::sync::lock;
use nydus_host::{private, text};
use nydus_rafs::{BlobId, Sha256};
use nydus_registry::registry::Reference;
use nydus_registry::{Avoid, Route, RouteOptions, SourceError, Urgency};
use tokio::io::{AsyncWriteExt as _, BufWriter};

use super::estargz::TempBootstrap;
use super::readability::ORIGINAL_LAYER;
use super::{Inner, Result, Snapshots, plain};
use crate::blocking;
use crate::containerd::CRI_NAMESPACE;
use crate::daemons::bootstrap;
use crate::labels::{self, Content, Labels};
use crate::layout::Layout;
use crate::meta::{Kind, Record};
use crate::names::full_name;
use crate::repositories::{Description, ScannedImage, chain_id};
use crate::status::SnapshotError;
use crate::usage::{self, Usage};

/// containerd's default for a pull.
const CONCURRENT_BLOBS: usize = 3;
const CONCURRENT_READS: usize = 2;
const READ: u64 = 4 << 20;
const WRITE: usize = 1 << 20;
const REASON: &str = "only kubelet can renew this image's password (tokenAttributes), so it is downloaded whole";

type Turn = tokio::sync::Mutex<()>;

#[derive(Debug, Default)]
pub(super) struct Downloads {
    /// By the file that is being downloaded.
    turns: Mutex<HashMap<PathBuf, Weak<Turn>>>,
    marking: Turn,
}

impl Downloads {
    fn turn(&self, file: &Path) -> Arc<Turn> {
        let mut turns = lock(&self.turns);
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(file).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(file.to_owned(), Arc::downgrade(&turn));
        turn
    }
}

/// A blob of an image, and the snapshot that is to keep it.
struct Needed {
    snapshot: u64,
    blob: String,
}

impl Snapshots {
    /// Precedes a pull by kubelet. Returns whether [`Self::download_unless_renewable`] must follow it.
    pub(crate) async fn begin_pull(&self, image: &Reference) -> Result<bool> {
        let owned = image.clone();
        let is_at_risk = self.blocking(move |inner| Ok(inner.daemons.routes().may_lose_access(&owned))).await?;
        if is_at_risk {
            self.mark_unfinished(image).await?;
        }
        Ok(is_at_risk)
    }

    /// Makes all data of an image that containerd has pulled local, unless nydusd can read it later. Stops when it is dropped.
    pub(crate) async fn download_unless_renewable(&self, image: &Reference, began: SystemTime) -> Result<()> {
        self.download_image(image, began).await.map_err(|error| {
            let why = text::report(&*error);
            SnapshotError::Image(format!(
                "{REASON}, which has failed: {why}; mend that, or let the node's own identity read the image"
            ))
        })
    }

    async fn download_image(&self, image: &Reference, began: SystemTime) -> anyhow::Result<()> {
        let images = self.listed_images().await?;
        let is_pulled =
            |other: &&ScannedImage| cri_name(other).is_some_and(|name| full_name(&name) == full_name(image));
        let layers = images.iter().find(is_pulled).context("containerd does not list it")?.layers.clone();
        let Some(sample) = layers.iter().find_map(|layer| layer.blob.clone()) else { return Ok(()) };
        let tops = self.blocking(move |inner| inner.lazy_tops(&layers)).await?;
        let labels = Labels::from([(labels::IMAGE_REF.to_owned(), image.to_string())]);
        if !tops.is_empty() && self.inner.daemons.routes().loses_access(&labels, &sample).await {
            tracing::info!(%image, "{REASON}");
            for new in tops.iter().filter(|top| top.created_at() >= began) {
                self.hold_containers(new.id).await?;
            }
            self.download_tops(&labels, &tops).await?;
        }
        for top in tops {
            self.release_containers(top.id).await?;
        }
        Ok(())
    }

    async fn download_tops(&self, labels: &Labels, tops: &[Record]) -> anyhow::Result<()> {
        let route = self.inner.daemons.routes().route_for_pull(labels, RouteOptions::default()).await?;
        for top in tops {
            if let Some(plain) = self.inner.plain.get().filter(|_| labels::is_skipped(&top.labels)) {
                plain.complete(top, None).await?;
            }
            let inner = self.inner.clone();
            let record = top.clone();
            let needed = blocking::spawn(move || inner.needed_blobs(&record)).await??;
            let download = |needed| self.download_blob(&route, top, needed);
            futures::stream::iter(needed).map(Ok).try_for_each_concurrent(CONCURRENT_BLOBS, download).await?;
        }
        Ok(())
    }

    async fn download_blob(
        &self,
        route: &Route,
        top: &Record,
        Needed { snapshot, blob }: Needed,
    ) -> anyhow::Result<()> {
        let id: BlobId = blob.parse()?;
        let directory = self.inner.layout.downloads(snapshot);
        let kept = directory.join(&blob);
        let _turn = self.inner.downloads.turn(&kept).lock_owned().await;
        if tokio::fs::try_exists(&kept).await.map_err(SnapshotError::io("inspecting", &kept))? {
            return Ok(());
        }
        let scratch = TempBootstrap::new(&self.inner.layout.index())?;
        let path = scratch.path().join(&blob);
        let is_indexed = labels::content(&top.labels) == Content::Indexed;
        match fetch(route, &id, &path).await {
            // The snapshot was made for an image that has the same files in other blobs.
            Err(error) if is_indexed && error.downcast_ref().is_some_and(SourceError::is_missing) => {
                let others = self.inner.daemons.routes().route(top, RouteOptions::default()).await?;
                let fix = "it shares lazy layers with an image that cannot be read, so remove both from the node";
                fetch(&others, &id, &path).await.context(fix)?;
            }
            fetched => fetched?,
        }
        let keep = move || {
            private::create_dir(&directory)?;
            fs::rename(path, directory.join(blob))?;
            File::open(&directory)?.sync_all()
        };
        Ok(blocking::spawn(keep).await?.map_err(SnapshotError::io("creating", &kept))?)
    }

    async fn listed_images(&self) -> Result<Arc<[ScannedImage]>> {
        // The listing has logged the cause.
        self.inner.daemons.repositories().current_images().await.map_err(|_| {
            SnapshotError::Unavailable("containerd does not list its images: check containerd.address".to_owned())
        })
    }
}

impl Inner {
    /// Returns the snapshots whose bootstraps are mounted for an image with these layers. Blocks.
    fn lazy_tops(&self, layers: &[Description]) -> Result<Vec<Record>> {
        let mut lazy: HashMap<String, Vec<Record>> = HashMap::new();
        for (key, record) in self.meta.list()? {
            if record.kind == Kind::Committed && labels::content(&record.labels).is_image() {
                lazy.entry(chain_id(&key, &record).to_owned()).or_default().push(record);
            }
        }
        let manifests = layers.chunk_by(|_, next| next.parent.is_some());
        let tops = manifests.filter_map(|layers| layers.iter().rev().find_map(|layer| lazy.get(&layer.chain_id)));
        Ok(tops.flatten().cloned().collect())
    }

    /// Returns all that nydusd reads for the bootstrap in `top`. Blocks.
    fn needed_blobs(&self, top: &Record) -> anyhow::Result<Vec<Needed>> {
        let listed = bootstrap::find(&self.layout.upper(top.id))?.blobs.context("its bootstrap is invalid")?;
        let mut blobs = BTreeSet::from_iter(listed);
        let is_converted = labels::content(&top.labels) == Content::Bootstrap
            || (labels::is_skipped(&top.labels) && plain::detected(&self.layout, top)?.is_some());
        if is_converted {
            // Its chunk tables may be blobs of their own.
            blobs.extend(self.daemons.locations().outline(top.id).layers.iter().cloned());
        }
        let mut owners = HashMap::new();
        for (_, layer) in self.meta.ancestors(&top.parent)? {
            let original = layer.labels.get(ORIGINAL_LAYER).and_then(|digest| labels::hex_of(digest));
            owners.extend(labels::data_blob(&layer.labels).into_iter().chain(original).map(|blob| (blob, layer.id)));
        }
        Ok(blobs.into_iter().map(|blob| Needed { snapshot: *owners.get(&blob).unwrap_or(&top.id), blob }).collect())
    }
}

fn cri_name(image: &ScannedImage) -> Option<Reference> {
    image.name.parse().ok().filter(|_| image.target.namespace == CRI_NAMESPACE)
}

/// Returns what the downloaded blobs of a snapshot take. Blocks.
pub(crate) fn downloaded_usage(layout: &Layout, record: &Record) -> Result<Usage> {
    let directory = layout.downloads(record.id);
    if !directory.is_dir() {
        return Ok(Usage::default());
    }
    usage::of(&directory).map_err(SnapshotError::io("measuring", &directory))
}

async fn fetch(route: &Route, blob: &BlobId, path: &Path) -> anyhow::Result<()> {
    fetch_sized(route, blob, route.size(blob).await?, path).await
}

/// Writes a blob to `path`, and fails unless it has its digest.
pub(super) async fn fetch_sized(route: &Route, blob: &BlobId, size: u64, path: &Path) -> anyhow::Result<()> {
    let is_intact =
        copy(route, blob, size, Avoid::Nothing, path).await? || copy(route, blob, size, Avoid::Mirrors, path).await?;
    ensure!(is_intact, "{} has sent a damaged copy of blob {blob}", route.place());
    Ok(())
}

/// Writes a blob to `path`, and returns whether it has its digest.
async fn copy(route: &Route, blob: &BlobId, size: u64, avoid: Avoid, path: &Path) -> anyhow::Result<bool> {
    let file = File::create(path).map_err(SnapshotError::io("creating", path))?;
    let mut file = BufWriter::with_capacity(WRITE, tokio::fs::File::from_std(file));
    let mut hasher = Sha256::default();
    let mut streamed = 0;
    if avoid == Avoid::Nothing {
        // One request, as containerd makes, outlasts a password that ends meanwhile.
        let mut stream = route.stream(blob, Urgency::Demand).await?;
        let note = |error: &SourceError| tracing::info!(%blob, %error, "a broken download goes on in ranges");
        while streamed < size
            && let Ok(Some(bytes)) = stream.next().await.inspect_err(note)
        {
            streamed += bytes.len() as u64;
            hasher.update(&bytes);
            file.write_all(&bytes).await.map_err(SnapshotError::io("writing", path))?;
        }
    }
    let read = |start: u64| route.read_from(blob, start..size.min(start.saturating_add(READ)), Urgency::Demand, avoid);
    let mut parts = futures::stream::iter((streamed..size).step_by(READ as usize)).map(read).buffered(CONCURRENT_READS);
    while let Some(part) = parts.try_next().await? {
        hasher.update(&part.bytes);
        file.write_all(&part.bytes).await.map_err(SnapshotError::io("writing", path))?;
    }
    file.flush().await.map_err(SnapshotError::io("writing", path))?;
    file.get_ref().sync_all().await.map_err(SnapshotError::io("writing", path))?;
    Ok(Some(hasher.finish()) == blob.digest())
}
