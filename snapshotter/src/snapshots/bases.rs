//! Downloads the lazy layers below an ordinary image, which must not depend on its registry. A version without an index
//! on the signed base of its own repository counts as a lazy image, whose index may yet come.
//!
//! containerd reuses those layers without a call, so the work starts from its image records. The layers go into the
//! content store, for exports. The blobs that nydusd reads go into the snapshots, where no limit of the cache applies.
//! Where both are the same, they share a file.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, io};

use anyhow::Result;
use nydus_host::backoff::doubling;
use nydus_host::sync::lock;
use nydus_host::{private, text};
use nydus_node::containerd::{Containerd, Target};
use nydus_node::hosts::Watcher;
use nydus_node::jobs;
use nydus_node::labels::{self, Content, Labels};
use nydus_node::layout::Layout;
use nydus_node::unconverted::NotLazy;
use nydus_registry::SourceError;
use nydus_registry::registry::Reference;
use tokio::sync::Notify;

use super::downloads::Downloads;
use super::fetcher::{Pace, Place, RETRY_DELAYS, Source};
use super::lineage::is_chain_id;
use super::skipped::{SkippedLayers, files};
use crate::blocking;
use crate::daemons::Daemons;
use crate::meta::{Kind, Meta, Record, Repository, Summary};
use crate::repositories::descriptions::by_manifest;
use crate::repositories::origins::Origin;
use crate::repositories::{Description, ScannedImage};
use crate::status::SnapshotError;
use crate::turns::Turns;

/// The beginnings of the marker files that say of a manifest whether its base stays lazy, or is on the node.
const LAZY: &str = "lazy-";
const ORDINARY: &str = "ordinary-";

/// When a container starts, a download pauses for this long. It then runs for this long without a pause, so that a
/// series of starts cannot stop it for ever.
const START: Duration = Duration::from_secs(5);

/// What the last look at the images has found.
#[derive(Default)]
struct Known {
    /// The image records and snapshots that have got a job.
    started: HashSet<(Target, u64)>,
    /// The manifests that have each snapshot as the top of their base. `None` before the first look.
    manifests: Option<HashMap<u64, HashSet<String>>>,
}

#[derive(Debug)]
pub(crate) struct Bases {
    layout: Layout,
    meta: Arc<Meta>,
    daemons: Daemons,
    skipped: Arc<SkippedLayers>,
    downloads: Arc<Downloads>,
    watcher: Arc<Watcher>,
    outdated: Notify,
    started: Notify,
    last_start: Mutex<Option<Instant>>,
    /// By registry and lowest chain ID, so that images download their common layers once, and a slow registry holds up
    /// no other.
    turns: Turns<(String, String)>,
}

/// The layers of a manifest that are lazy because of another image.
struct Base {
    image: Reference,
    target: Target,
    /// The lowest first.
    layers: Vec<Description>,
    /// Their snapshots, in the same order.
    records: Vec<Record>,
}

impl Base {
    fn top(&self) -> (&Description, &Record) {
        self.layers.last().zip(self.records.last()).expect("a base has a layer")
    }
}

impl Bases {
    pub(super) fn new(downloads: Arc<Downloads>, watcher: Arc<Watcher>) -> Self {
        Self {
            layout: downloads.layout.clone(),
            meta: downloads.meta.clone(),
            daemons: downloads.daemons.clone(),
            skipped: downloads.skipped.clone(),
            downloads,
            watcher,
            outdated: Notify::new(),
            started: Notify::new(),
            last_start: Mutex::default(),
            turns: Turns::default(),
        }
    }

    /// Looks at the images again: one may have been removed, and some clients unpack one after they have recorded it.
    pub(super) fn look_again(&self) {
        self.outdated.notify_one();
    }

    /// Leaves the processors, the disk and the link to a container that is about to start.
    pub(super) fn yield_to_start(&self) {
        *lock(&self.last_start) = Some(Instant::now());
        self.started.notify_waiters();
    }

    /// Runs a download, and lets it wait for starts.
    pub(super) async fn yielding<T>(&self, download: impl Future<Output = T>) -> T {
        let mut download = pin!(download);
        loop {
            let last_start = *lock(&self.last_start);
            if let Some(pause) = last_start.and_then(|last| START.checked_sub(last.elapsed())) {
                tokio::time::sleep(pause).await;
                if let Ok(outcome) = tokio::time::timeout(START, &mut download).await {
                    return outcome;
                }
                continue;
            }
            tokio::select! {
                outcome = &mut download => return outcome,
                () = self.started.notified() => {}
            }
        }
    }

    /// Runs until the snapshotter stops.
    pub(crate) async fn keep_fetching(self: Arc<Self>) {
        let mut changes = self.daemons.repositories().changes();
        let mut known = Known::default();
        loop {
            let containerd = changes.borrow_and_update().clone();
            if let Some(containerd) = containerd
                && let Err(error) = self.start_new(&containerd, &mut known).await
            {
                tracing::warn!(
                    error = error.full_text(),
                    "cannot look for ordinary images on lazy layers"
                );
            }
            let change = async {
                tokio::select! {
                    Ok(()) = changes.changed() => {}
                    () = self.outdated.notified() => {}
                }
            };
            jobs::idle(change).await;
        }
    }

    /// Starts a job for each new base, and deletes the marker files of those that are gone.
    async fn start_new(self: &Arc<Self>, containerd: &Containerd, known: &mut Known) -> Result<(), SnapshotError> {
        // A skipped layer has its chain ID as its name.
        let skipped = |it: &Summary| (it.content == Content::Indexed && is_chain_id(&it.key)).then_some(());
        let skipped = blocking::on(&self.meta, move |meta| meta.summarize(skipped)).await?;
        if skipped.is_empty() {
            return Ok(());
        }
        let images = self.daemons.repositories().scanned_images().await?;
        let bases = blocking::on(&self.meta, move |meta| find(meta, &images)).await?;
        let earlier = std::mem::take(&mut known.started);
        let mut manifests: HashMap<u64, HashSet<String>> = HashMap::new();
        for base in bases {
            let (layer, top) = base.top();
            manifests.entry(top.id).or_default().insert(layer.manifest.clone());
            let key = (base.target.clone(), top.id);
            if known.started.insert(key.clone()) && !earlier.contains(&key) {
                jobs::spawn(self.clone().fetch_until_done(containerd.clone(), base));
            }
        }

        let before = known.manifests.replace(manifests.clone());
        blocking::on(self, move |this| this.delete_marks(before, &manifests)).await
    }

    /// Deletes the marker files of the manifests that snapshots have had `before`, and have no longer. Blocks.
    fn delete_marks(
        &self,
        before: Option<HashMap<u64, HashSet<String>>>,
        manifests: &HashMap<u64, HashSet<String>>,
    ) -> Result<(), SnapshotError> {
        let none = HashSet::new();
        let current = |id: u64| manifests.get(&id).unwrap_or(&none);
        let changed: Vec<u64> = match before {
            Some(before) => before
                .into_iter()
                .filter_map(|(id, had)| (!had.is_subset(current(id))).then_some(id))
                .collect(),
            None => {
                let all = self.meta.select(|it| it.content == Content::Indexed)?;
                all.into_iter().map(|(_, record)| record.id).collect()
            }
        };
        for id in changed {
            let directory = self.layout.snapshot(id);
            match delete_other_marks(&directory, current(id)) {
                // The snapshot was removed too.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                deleted => deleted.map_err(SnapshotError::io("tidying", &directory))?,
            }
        }
        Ok(())
    }

    async fn fetch_until_done(self: Arc<Self>, containerd: Containerd, base: Base) {
        let mut backoff = doubling(RETRY_DELAYS);
        let mut is_first = true;
        while let Err(error) = self.fetch(&containerd, &base, std::mem::take(&mut is_first)).await {
            tracing::warn!(
                image = %base.image,
                error = text::report(&*error),
                "cannot download the lazy base of an image, which needs its registry until then; retrying"
            );
            jobs::idle(tokio::time::sleep(backoff.delay())).await;
        }
    }

    /// Downloads the lazy layers on which an ordinary image stands.
    /// Does nothing for an image or base that was removed, has never had a registry, or is meant to be lazy.
    async fn fetch(&self, containerd: &Containerd, base: &Base, is_first_try: bool) -> Result<()> {
        // Images with a common base take turns, so that it is downloaded once.
        let key = (base.image.registry().to_owned(), base.layers[0].chain_id.clone());
        let _turn = self.turns.take(key).await;
        let repositories = self.daemons.repositories();
        let images = if is_first_try {
            repositories.scanned_images().await?
        } else {
            repositories.require_images().await?
        };
        let Some(image) = images.iter().find(|image| image.target == base.target) else {
            return Ok(());
        };
        if !repositories.was_pulled(image, &base.image).await? {
            return Ok(());
        }

        // An image that would be lazy by itself keeps its lazy base. Marker files save the answer, so that the registry
        // is not asked again after each restart.
        let (layer, top) = base.top();
        let mark = |kind: &str| self.layout.snapshot(top.id).join(format!("{kind}{}", layer.manifest));
        let id = top.id;
        let is_removed = blocking::on(&self.meta, move |meta| meta.by_id(id)).await?.is_none();
        if is_removed || tokio::fs::try_exists(mark(LAZY)).await? {
            return Ok(());
        }
        let labels = self.pull_labels(base).await?;
        if !tokio::fs::try_exists(mark(ORDINARY)).await? {
            if self.is_version_of_base(base).await? {
                return write_mark(mark(LAZY)).await;
            }
            match self.skipped.lookups.check_lazy_alone(&labels, &base.image, top).await {
                Ok(()) => return write_mark(mark(LAZY)).await,
                // The secret of kubelet's pull is stored only after containerd has recorded the image.
                Err(reason @ (NotLazy::Failed(_) | NotLazy::IndexRepository(..))) if is_first_try => {
                    return Err(reason.into());
                }
                Err(reason) => {
                    tracing::info!(image = %base.image, %reason, "downloading the lazy base of an ordinary image");
                }
            }
        }

        // `own` leads to the image's repository, and `shared` to all sources of the lazy snapshots.
        let own = Place::Repository(labels).into();
        let shared = Place::LocalSnapshot(top.clone()).into();

        // The content store gets the layers for exports, and the snapshots get the blobs for containers. The second
        // must happen even if the first fails.
        let stored = self.yielding(self.store_layers(containerd, base, &own, &shared)).await;
        self.yielding(self.keep_blobs(containerd, base, &own, &shared)).await?;

        // A nydusd that has the base mounted is told to read the downloaded blobs before it asks a registry.
        self.daemons.prefer_local(top.id).await;
        stored?;
        write_mark(mark(ORDINARY)).await?;
        tracing::info!(image = %base.image, "the base of an ordinary image is on the node");
        Ok(())
    }

    /// Whether the image is on the signed base of its own repository. Docker must be able to export all its images.
    async fn is_version_of_base(&self, base: &Base) -> Result<bool> {
        if self.watcher.is_dockers(&base.target.namespace) {
            return Ok(false);
        }
        let image = base.image.clone();
        let top = base.top().1.clone();
        Ok(blocking::on(&self.skipped, move |skipped| {
            skipped.lookups.is_signed_base_of(&image, &top)
        })
        .await?)
    }

    /// Returns the labels that the image's pull would have given the topmost layer of its base.
    async fn pull_labels(&self, base: &Base) -> Result<Labels> {
        let (layer, top) = base.top();
        let id = top.id;
        let recorded = blocking::on(&self.meta, move |meta| meta.repositories(id)).await?;
        let own = recorded
            .into_iter()
            .find(|repository| repository.name == base.image.name());
        let mut labels = own.map(Repository::into_labels).unwrap_or_default();
        let origin = Origin {
            image: Some(base.image.clone()),
            layers: Arc::default(),
        };
        labels.extend(origin.labels_of(layer));
        labels.insert(labels::TARGET.to_owned(), layer.chain_id.clone());
        Ok(labels)
    }

    /// `own` leads to the image's repository, and `shared` to all sources of the snapshots.
    async fn store_layers(&self, containerd: &Containerd, base: &Base, own: &Source, shared: &Source) -> Result<()> {
        let namespace = &base.target.namespace;
        for (layer, record) in base.layers.iter().zip(&base.records) {
            // An image that names another blob for the layer must not get it with the credential of the snapshot's image.
            let is_same_blob = labels::indexed_blob(&record.labels) == layer.blob;
            let source = if is_same_blob { shared } else { own };
            let fetcher = &self.downloads.fetcher;
            fetcher
                .to_content_store(source, containerd, namespace, layer, Pace::AWAITED)
                .await?;
        }
        Ok(())
    }

    /// Puts all that a container of the image may need into the snapshots. `own` leads to the image's repository, and
    /// `shared` to all sources of its lazy base.
    async fn keep_blobs(&self, containerd: &Containerd, base: &Base, own: &Source, shared: &Source) -> Result<()> {
        let (_, top) = base.top();
        let layers = Vec::from_iter(base.layers.iter().filter_map(|layer| layer.blob.clone()));

        // Layers that the content store has need no download.
        let store = self.daemons.repositories().blob_directory().await?;
        let mut stored = Vec::new();
        for blob in &layers {
            let digest = format!("sha256:{blob}");
            if containerd.has_blob(&base.target.namespace, &digest).await? {
                stored.extend(store.as_ref().map(|store| store.join(blob)));
            }
        }

        let is_lost = |error: &SourceError| error.is_missing() || error.is_denied();
        let needs_layers = match self.downloads.download_top(shared, top, &stored).await {
            // An attached Nydus image is compared with the layers when another image first starts on it.
            Ok(()) => self.is_detected(top).await?,
            Err(error) if error.downcast_ref().is_some_and(is_lost) => {
                tracing::info!(
                    image = %base.image,
                    error = text::report(&*error),
                    "an image's own layers replace the lost blobs of its base"
                );
                true
            }
            Err(error) => return Err(error),
        };
        if needs_layers {
            self.downloads.download_blobs(own, top, layers, &stored).await?;
        }
        Ok(())
    }

    async fn is_detected(&self, top: &Record) -> Result<bool> {
        let layout = self.layout.clone();
        let record = top.clone();
        let detected = move || files::detected(&layout, &record);
        Ok(labels::is_skipped(&top.labels) && blocking::spawn(detected).await??.is_some())
    }
}

async fn write_mark(path: PathBuf) -> Result<()> {
    Ok(blocking::spawn(move || private::write(&path, "").map_err(SnapshotError::io("creating", &path))).await??)
}

/// Deletes the marker files in a snapshot's directory, except those of `manifests`.
fn delete_other_marks(directory: &Path, manifests: &HashSet<String>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        let manifest = name.strip_prefix(LAZY).or_else(|| name.strip_prefix(ORDINARY));
        if manifest.is_some_and(|manifest| is_chain_id(manifest) && !manifests.contains(manifest)) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Returns the base of each manifest that is unpacked here: its layers that are lazy because of another image. Blocks.
fn find(meta: &Meta, images: &[ScannedImage]) -> Result<Vec<Base>, SnapshotError> {
    let committed = |it: &Summary| (it.kind == Kind::Committed).then(|| (it.chain_id.clone(), it.key.clone()));
    let mut keys: HashMap<String, Vec<String>> = HashMap::new();
    for (chain_id, key) in meta.summarize(committed)? {
        keys.entry(chain_id).or_default().push(key);
    }
    let indexed = meta.summarize(|it| (it.content == Content::Indexed).then(|| it.chain_id.clone()))?;
    let indexed = HashSet::<String>::from_iter(indexed);

    let mut bases = Vec::new();
    for image in images {
        let has_indexed = |layers: &&[Description]| layers.iter().any(|layer| indexed.contains(&layer.chain_id));
        for layers in by_manifest(&image.layers).filter(has_indexed) {
            let tops = layers.last().and_then(|top| keys.get(&*top.chain_id));
            for key in tops.into_iter().flatten() {
                // The topmost layer alone tells most images that are lazy by themselves.
                let chain = match meta.stat(key) {
                    Ok(top) if layers.last().is_some_and(|layer| is_own(&top, layer)) => continue,
                    Ok(_) => meta.ancestors(key),
                    Err(error) => Err(error),
                };
                match chain {
                    Ok(chain) => bases.extend(base_of(image, layers, chain.into_iter().rev().collect())),
                    // It was removed meanwhile.
                    Err(SnapshotError::NotFound(_)) => {}
                    Err(error) => return Err(error),
                }
            }
        }
    }
    Ok(bases)
}

/// Whether the snapshot of `layer` is lazy because of that layer's own manifest.
fn is_own(record: &Record, layer: &Description) -> bool {
    labels::content(&record.labels).is_image() && record.labels.get(labels::MANIFEST_DIGEST) == Some(&layer.manifest)
}

/// Returns the base of a manifest with these layers and snapshots, unless the manifest itself has made it lazy, or
/// would have as eStargz.
fn base_of(image: &ScannedImage, layers: &[Description], mut records: Vec<Record>) -> Option<Base> {
    let position = records
        .iter()
        .rposition(|record| labels::content(&record.labels).is_image())?;
    let top = &records[position].labels;
    if records.len() != layers.len() || labels::content(top) != Content::Indexed {
        return None;
    }
    let layers = &layers[..=position];
    let is_estargz = !labels::is_skipped(top) && layers.iter().all(|layer| layer.toc.is_some());
    if is_own(&records[position], &layers[position]) || is_estargz {
        return None;
    }
    records.truncate(layers.len());
    Some(Base {
        image: image.name.parse().ok()?,
        target: image.target.clone(),
        layers: layers.to_vec(),
        records,
    })
}
