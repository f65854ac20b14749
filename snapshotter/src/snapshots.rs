//! The snapshot operations: carries out each call on the database, the directories and the daemons.
//!
//! Each call is one database transaction ([`Meta`]). Directories are created before the commit and removed after it, so
//! a kill leaves at most a directory without a record, which [`Snapshots::cleanup`] removes. Blocking work runs on
//! tokio's blocking threads.

mod admission;
mod backfill;
mod bases;
pub(crate) mod cache;
mod completions;
mod directories;
mod downloads;
mod early;
mod fetcher;
pub(crate) mod filter;
mod helper;
mod imports;
mod lineage;
mod lower;
pub(crate) mod migrate;
pub(crate) mod mounts;
pub(crate) mod outcome;
pub(crate) mod overlay;
mod placeholders;
pub(crate) mod plan;
mod programs32;
mod pulls;
mod readability;
mod removals;
pub(crate) mod sharing;
pub(crate) mod skipped;
mod skipping;
pub(crate) mod unpacking;
mod volumes;
mod walks;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Once};
use std::time::Duration;

use nydus_host::private;
use nydus_node::auth::credentials::end_pauses_of_pull;
use nydus_node::containerd::{CRI_NAMESPACE, namespace_of};
use nydus_node::estargz::Indexer;
use nydus_node::hosts::Watcher;
use nydus_node::jobs;
use nydus_node::labels::{self, Content, IdMap, Labels, Layer};
use nydus_node::layout::Layout;
use nydus_registry::registry::pauses;
use tokio::sync::{Mutex, Notify};
use tokio_util::sync::CancellationToken;

use crate::blocking;
use crate::daemons::{Daemons, Lower, Routes, bootstrap};
use crate::meta::{HIDDEN, Kind, Meta, Record};
use crate::repositories::origins::Origin;
use crate::repositories::{Repositories, chain_id};
use crate::status::SnapshotError;
use crate::usage::{self, Usage};
use admission::Admission;
use backfill::Backfill;
use bases::Bases;
use cache::Cache;
use completions::Completions;
use directories::Directories;
use downloads::Downloads;
pub(crate) use downloads::downloaded_usage;
use fetcher::Fetcher;
use filter::{Filters, Subject as FilterSubject};
use lineage::Lineage;
use lower::{LazyImages, Use};
use mounts::{Chain, Mount, Overlay, Subject};
use placeholders::Placeholders;
use pulls::Pulls;
use readability::Probes;
use removals::Removals;
use skipped::SkippedLayers;
use skipping::Skipper;
use skipping::ahead::Ahead;
use skipping::progress::RecentPulls;
use unpacking::Unpacking;
use walks::Walks;

/// How long a call waits for unmounts, which then continue in the background.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

type Result<T> = std::result::Result<T, SnapshotError>;

/// The snapshots of one root. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Snapshots {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    meta: Arc<Meta>,
    layout: Layout,
    overlay: Overlay,
    always_volatile: bool,
    daemons: Daemons,
    cache: Arc<Cache>,
    skipped: Arc<SkippedLayers>,
    watcher: Arc<Watcher>,
    /// The type of mounts on lazy images, if it is not `overlay`.
    helper: Option<String>,
    directories: Directories,
    images: LazyImages,
    skipper: Arc<Skipper>,
    probes: Arc<Probes>,
    pulls: Pulls,
    placeholders: Arc<Placeholders>,
    admission: Arc<Admission>,
    downloads: Arc<Downloads>,
    bases: Arc<Bases>,
    completions: Arc<Completions>,
    removals: Arc<Removals>,
    unpacking: Unpacking,
    walks: Walks,
    /// Serializes the removal of directory trees in request order. [`Snapshots::cleanup`] queues behind pending
    /// removals.
    removal_lock: Mutex<()>,
    /// Whether [`Snapshots::remove`] waits for the removal.
    sync_remove: bool,
}

/// The settings and further parts of [`Snapshots`].
pub(crate) struct Options {
    pub(crate) indexer: Indexer,
    pub(crate) skipped: Arc<SkippedLayers>,
    pub(crate) watcher: Arc<Watcher>,
    /// The program that mounts the overlays on lazy images.
    pub(crate) helper: Option<String>,
    /// `image.lazy_docker_pulls`.
    pub(crate) lazy_docker_pulls: bool,
    /// Whether [`Snapshots::remove`] waits until the disk space is free.
    pub(crate) sync_remove: bool,
    /// `snapshot.unpack_while_downloading`.
    pub(crate) unpacks: bool,
}

/// UID and GID of a directory.
type Owner = (u32, u32);

impl Snapshots {
    /// Creates the snapshot store from its components.
    pub(crate) fn new(
        meta: Arc<Meta>,
        layout: Layout,
        overlay: Overlay,
        always_volatile: bool,
        daemons: Daemons,
        cache: Arc<Cache>,
        options: Options,
    ) -> Self {
        let Options { skipped, watcher, .. } = options;
        let directories = Directories {
            layout: layout.clone(),
            meta: meta.clone(),
        };
        let images = LazyImages {
            layout: layout.clone(),
            daemons: daemons.clone(),
            skipped: skipped.clone(),
        };
        let fetcher = Arc::new(Fetcher::new(layout.clone(), daemons.clone()));
        let backfill = Backfill {
            layout: layout.clone(),
            meta: meta.clone(),
            daemons: daemons.clone(),
            watcher: watcher.clone(),
            lazy_docker_pulls: options.lazy_docker_pulls,
            fetcher: fetcher.clone(),
        };
        // In a user namespace, containerd unpacks through a mount, and leaves devices out.
        let extractor = options
            .indexer
            .builder
            .clone()
            .filter(|_| options.unpacks && !overlay.userxattr);
        let unpacking = Unpacking::new(layout.clone(), daemons.clone(), extractor);
        let skipper = Skipper {
            layout: layout.clone(),
            meta: meta.clone(),
            directories: directories.clone(),
            daemons: daemons.clone(),
            indexer: options.indexer,
            pulls: RecentPulls::start(),
            skipped: skipped.clone(),
            watcher: watcher.clone(),
            backfill: Arc::new(backfill),
            needs_whole_images: options.helper.is_some(),
        };
        let placeholders = Arc::new(Placeholders::new(directories.clone(), images.clone(), fetcher.clone()));
        let admission = Admission {
            layout: layout.clone(),
            meta: meta.clone(),
            daemons: daemons.clone(),
            skipped: skipped.clone(),
            placeholders: placeholders.clone(),
        };
        let downloads = Downloads::new(layout.clone(), meta.clone(), daemons.clone(), skipped.clone(), fetcher);
        let downloads = Arc::new(downloads);
        let bases = Arc::new(Bases::new(downloads.clone(), watcher.clone()));
        let completions = Completions::new(skipper.backfill.clone(), skipped.clone(), bases.clone());
        let probes = Probes::new(layout.clone(), meta.clone(), cache.clone(), daemons.routes().clone());
        let probes = Arc::new(probes);
        Ahead::start(&skipped, meta.clone(), probes.clone());
        let removals = Removals {
            daemons: daemons.clone(),
            cache: cache.clone(),
            bases: bases.clone(),
            removed: Notify::new(),
            pending: removals::Pending::load(layout.removed_repositories()),
        };

        let inner = Inner {
            skipper: Arc::new(skipper),
            probes,
            pulls: Pulls::new(daemons.repositories().clone()),
            placeholders,
            admission: Arc::new(admission),
            downloads,
            bases,
            completions: Arc::new(completions),
            removals: Arc::new(removals),
            helper: options.helper.map(|program| format!("fuse.{program}")),
            unpacking,
            walks: Walks::default(),
            removal_lock: Mutex::default(),
            sync_remove: options.sync_remove,
            meta,
            layout,
            overlay,
            always_volatile,
            daemons,
            cache,
            skipped,
            watcher,
            directories,
            images,
        };
        Self { inner: Arc::new(inner) }
    }

    pub(crate) fn downloads(&self) -> &Arc<Downloads> {
        &self.inner.downloads
    }

    pub(crate) fn bases(&self) -> &Arc<Bases> {
        &self.inner.bases
    }

    pub(crate) fn completions(&self) -> &Arc<Completions> {
        &self.inner.completions
    }

    pub(crate) fn removals(&self) -> &Arc<Removals> {
        &self.inner.removals
    }

    pub(crate) fn unpacking(&self) -> &Unpacking {
        &self.inner.unpacking
    }

    pub(crate) fn routes(&self) -> &Arc<Routes> {
        self.inner.daemons.routes()
    }

    pub(crate) fn placeholders(&self) -> &Arc<Placeholders> {
        &self.inner.placeholders
    }

    pub(crate) fn repositories(&self) -> &Arc<Repositories> {
        self.inner.daemons.repositories()
    }

    pub(crate) fn backfill(&self) -> &Arc<Backfill> {
        &self.inner.skipper.backfill
    }

    /// Creates a view or active snapshot and returns its mounts. Creates nothing once `gone` is cancelled.
    ///
    /// # Errors
    /// `AlreadyExists` also signals a layer that needs no download. See [`Meta::create`] and [`Daemons::serve`].
    pub(crate) async fn create(
        &self,
        kind: Kind,
        key: String,
        parent: String,
        mut labels: Labels,
        gone: CancellationToken,
    ) -> Result<Vec<Mount>> {
        let Inner { skipper, images, .. } = &*self.inner;
        check_not_empty("key", &key)?;
        // containerd may have got a new host, or have restarted with other settings, a moment ago.
        self.inner.watcher.refresh().await;

        // Labels may come from an image's annotations, so containerd must confirm the repository that they name.
        let origin = self.confirm_labels(&key, &mut labels).await;
        let is_confirmed = origin.is_some();
        self.note_docker_pull(&key, &labels).await;
        let layer = self.layer_of(&parent, &labels).await?;

        // A pulled layer tells the keychain that the pull's secret was accepted.
        self.announce_pull_or_refuse_bare_blob(&key, &parent, &layer, &labels)
            .await?;

        // Docker's pull must not end before the image can be exported.
        let is_nydus = layer.target.is_some() && matches!(layer.content, Content::Data | Content::Bootstrap);
        if is_nydus && self.backfill().is_for_whole_image(&key) {
            let stored = Box::pin(self.backfill().store_data(&key, &labels, origin.as_ref()));
            gone.run_until_cancelled(stored)
                .await
                .ok_or_else(|| cancelled(&key))??;
        }

        let mut lineage = self.lineage(&parent).await?;
        let target = layer.target.clone().filter(|_| kind == Kind::Active);
        if target.is_none() || layer.content != Content::Data {
            self.refuse_taken(&key)?;
        }

        // The probe tests whether nydusd can read a Nydus image's blobs, so that the pull fails instead of a container.
        let probe = self.inner.probes.probe(&labels, &lineage.records());
        if let Some(target) = target
            && let Some(replacement) = skipper.skip(&key, &layer, &labels, &lineage).await
        {
            // The error `AlreadyExists` tells containerd not to download the layer.
            return Err(skipper
                .supply(target, key, parent, labels, replacement, is_confirmed)
                .await);
        }
        if let Some(probe) = &probe {
            probe.wait_at_prepare().await;
        }

        // Placeholders, the empty snapshots of Nydus data layers, must get their files before anything ordinary stands
        // on them. A bootstrap hides them instead, and its commit shows whether it is one.
        let is_announced = kind == Kind::Active && layer.content == Content::Bootstrap;
        if lineage.has_placeholders() && !is_announced {
            self.inner
                .placeholders
                .fill_for(namespace_of(&key), &lineage.0[0], &labels, origin)
                .await?;
            lineage = self.lineage(&parent).await?;
        }

        // Lazy layers may have to be checked against their diff IDs. A layer that is unpacked on a false one stays its
        // child, so it is enough to do that for containers and views.
        if kind == Kind::View || layer.target.is_none() {
            lineage = self.admit(&key, &parent, lineage).await?;
            self.bases().yield_to_start();
        }

        let chain = lineage.lower_layers(kind)?;
        let served = match chain.image {
            Some(image) => {
                let map = layer.id_map.as_ref();
                Some(images.serve(image, &lineage.records(), map, Use::New(&labels)).await?)
            }
            None => None,
        };
        let (served, lower) = served.unzip();

        let is_ordinary = kind == Kind::Active && layer.content == Content::Files;
        let is_unpacked = is_ordinary && unpacked_chain_id(&key, &labels).is_some();
        let namespace = namespace_of(&key).filter(|_| is_unpacked).map(str::to_owned);
        let creating = self.with_inner(move |inner| {
            let owner = inner.directories.root_owner(layer.id_map.as_ref(), &chain, served)?;
            let set_up = |id: u64| -> Result<()> {
                inner.directories.make_directories(id, kind, owner)?;
                // Marker files tell later calls whether the snapshot is on EROFS, has a confirmed repository, or stands
                // on placeholders.
                inner.directories.mark_lower(id, lower.as_ref())?;
                inner.mark_layer(id, is_confirmed, lineage.has_placeholders())?;
                inner.directories.mount_idmapped(id, &layer, &chain)?;
                if gone.is_cancelled() {
                    return Err(cancelled(&key));
                }
                Ok(())
            };
            let record = inner.meta.create(&key, &parent, kind, &labels, |id| {
                let made = set_up(id);
                if made.is_err() {
                    inner.directories.unmount_idmapped_or_warn(id);
                    inner.directories.discard_or_warn(id);
                }
                made
            })?;
            if let Some(probe) = probe {
                // The probe runs on, and the commit takes its result.
                inner.probes.keep(&key, probe);
            }
            // nydusd is told which images have containers, so that it evicts the others first.
            inner.daemons.caches().containers_changed();
            let mounts = inner.mounts(&record, &layer, &chain, lower.as_ref())?;
            Ok((record, mounts))
        });
        let (record, mounts) = creating.await?;
        if let Some(namespace) = namespace {
            self.unpacking().prepare(record.id, &namespace, &record.labels).await;
        }
        Ok(mounts)
    }

    /// Catches up with Docker, whose way to a registry may depend on its address.
    async fn note_docker_pull(&self, key: &str, labels: &Labels) {
        let watcher = &self.inner.watcher;
        if namespace_of(key).is_some_and(|namespace| watcher.is_dockers(namespace))
            && let Some(image) = labels::reference(labels)
        {
            watcher.note_docker_pull(&image.registry().to_lowercase()).await;
        }
    }

    /// Cleans the caller's labels. Returns the origin of a pulled layer if it is confirmed.
    async fn confirm_labels(&self, key: &str, labels: &mut Labels) -> Option<Origin> {
        // Only the snapshotter may set this label.
        labels.remove(labels::STARGZ_LAYER);
        match unpacked_chain_id(key, labels) {
            Some(chain_id) => self.inner.pulls.confirm(key, &chain_id, labels).await,
            None => None,
        }
    }

    /// Announces a pulled layer to the keychain and the TLS probe. Refuses to unpack a bare Nydus blob.
    async fn announce_pull_or_refuse_bare_blob(
        &self,
        key: &str,
        parent: &str,
        layer: &Layer,
        labels: &Labels,
    ) -> Result<()> {
        if layer.target.is_some() && namespace_of(key).is_none_or(|namespace| namespace == CRI_NAMESPACE) {
            self.routes()
                .keychain()
                .note_unpacking(labels::reference(labels).as_ref());
        }
        // containerd has read the manifest, so the registry has accepted the password of this pull.
        if let Some(image) = labels::reference(labels).filter(|_| layer.target.is_some() && pauses::any())
            && !self.routes().keychain().is_pulling(&image)
        {
            let secret = layer.secret.clone();
            let ending = blocking::spawn(move || end_pauses_of_pull(secret.as_ref(), &image));
            ending.await.map_err(|error| SnapshotError::Task(error.to_string()))?;
        }
        match (&layer.target, &layer.image) {
            (Some(_), Some(image)) => self.inner.daemons.expect(image),
            (Some(_), None) => warn_missing_labels(),
            (None, _) if parent.is_empty() => imports::refuse_bare_blob(self.repositories(), key).await?,
            (None, _) => {}
        }
        Ok(())
    }

    /// Returns the mounts of an existing view or active snapshot, and remounts its image if necessary.
    ///
    /// # Errors
    /// `NotFound`, `FailedPrecondition` for a committed snapshot, or the error of [`Daemons::serve`].
    pub(crate) async fn mounts(&self, key: String) -> Result<Vec<Mount>> {
        self.inner.watcher.refresh().await;
        let owned_key = key.clone();
        let record = self.with_inner(move |inner| inner.meta.stat(&owned_key)).await?;
        if record.kind == Kind::Committed {
            return Err(SnapshotError::FailedPrecondition(format!(
                "snapshot {key:?} is neither active nor a view"
            )));
        }

        let requested = self.layer_of(&record.parent, &record.labels).await?;
        let lineage = self.lineage(&record.parent).await?;
        let chain = lineage.lower_layers(record.kind)?;
        let mut layer = requested.clone();
        let Inner { watcher, images, .. } = &*self.inner;

        // CRI copies an image's volumes from these mounts and the runtime then maps their IDs, so the copy must be
        // unmapped.
        if layer.id_map.is_some() && volumes::may_fill_volumes(self.repositories(), &watcher.runtime(), &key).await? {
            layer.id_map = None;
        }

        let served = match chain.image {
            None => None,
            Some(image) => {
                // A container that has been on FUSE must stay there, because EROFS would misread overlayfs's saved file
                // handles.
                let was_on_erofs = self
                    .with_inner(move |inner| Ok(inner.layout.erofs_mark(record.id).exists()))
                    .await?;
                let map = layer.id_map.as_ref();
                let purpose = Use::Again { was_on_erofs };
                Some(images.serve(image, &lineage.records(), map, purpose).await?)
            }
        };
        let (served, lower) = served.unzip();

        // A power cut or a reboot may have taken the directories and the ID-mapped mounts.
        self.with_inner(move |inner| {
            let directories = &inner.directories;
            directories.restore_directories(&record, &requested, &chain, served)?;
            directories.mark_lower(record.id, lower.as_ref())?;
            directories.mount_idmapped(record.id, &layer, &chain)?;
            // overlayfs refuses directories that were once mounted `volatile` until its marker is removed.
            overlay::forget_volatile(&inner.layout.upper(record.id), &inner.layout.work(record.id))
                .map_err(SnapshotError::io("clearing", inner.layout.work(record.id)))?;
            inner.mounts(&record, &layer, &chain, lower.as_ref())
        })
        .await
    }

    /// Parses the labels of a snapshot on `parent`, and drops an ID mapping that does not apply.
    async fn layer_of(&self, parent: &str, labels: &Labels) -> Result<Layer> {
        let mut layer = labels::parse(labels).map_err(|error| SnapshotError::InvalidArgument(error.to_string()))?;
        // An annotation could otherwise choose the owner of the root for all images with this layer.
        if let Some(map) = layer.id_map.take().filter(|_| layer.target.is_none()) {
            let parent = parent.to_owned();
            layer.id_map = self
                .with_inner(move |inner| Ok((!inner.is_mapped(&parent, &map)?).then_some(map)))
                .await?;
        }
        Ok(layer)
    }

    async fn lineage(&self, parent: &str) -> Result<Lineage> {
        let parent = parent.to_owned();
        self.with_inner(move |inner| Lineage::read(&inner.meta, &inner.layout, &parent))
            .await
    }

    /// Fails if the snapshot `key` exists. The transaction checks this again; the early check avoids a needless mount.
    fn refuse_taken(&self, key: &str) -> Result<()> {
        match self.stat(key) {
            Ok(_) => Err(SnapshotError::AlreadyExists(key.to_owned())),
            Err(SnapshotError::NotFound(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the layers on which the new container or view `key` may stand.
    async fn admit(&self, key: &str, parent: &str, mut lineage: Lineage) -> Result<Lineage> {
        // Unpacked raw tars may uncover another image.
        while let Some(image) = plan::chain(&lineage.ancestors()).image {
            self.inner.downloads.unfinished().check_downloaded(image).await?;
            if !self.inner.admission.admit(namespace_of(key), &lineage).await? {
                break;
            }
            lineage = self.lineage(parent).await?;
        }
        Ok(lineage)
    }

    /// Commits an active snapshot. Its disk usage is measured in the background, because containerd holds its database
    /// lock during the call.
    ///
    /// # Errors
    /// If it has the bootstrap of an image that nydusd cannot read, or lacks the one that was announced. See also
    /// [`Meta::commit`].
    pub(crate) async fn commit(&self, name: String, key: String, mut labels: Labels) -> Result<()> {
        check_not_empty("name", &name)?;

        // Only the snapshotter may set this label.
        labels.remove(labels::STARGZ_LAYER);

        // These are the blobs that the pull's probe has found unreadable for nydusd.
        let refusals = self.inner.probes.conclude(&key).await;
        let (record, mounts_ahead) = self
            .with_inner(move |inner| {
                inner.probes.refuse_unreadable(&key, &refusals)?;
                let labels = inner.committed_labels(&name, &key, labels)?;
                inner.accept_bootstrap(&key, &labels)?;
                let record = inner.meta.commit(&name, &key, &labels)?;
                // An image that is about to be downloaded is mounted from its files.
                let mounts_ahead = labels::content(&record.labels) == Content::Bootstrap
                    && !labels::reference(&record.labels)
                        .is_some_and(|image| inner.daemons.routes().may_lose_access(&image));
                Ok((record, mounts_ahead))
            })
            .await?;

        self.unpacking().commit(record.id);
        self.inner.daemons.caches().containers_changed();
        if mounts_ahead {
            self.inner.daemons.mount_ahead(&record);
        }

        // An unpacked layer keeps the reason why it is not lazy, for `doctor`, and may be indexed for other nodes.
        self.inner.skipper.pulls.save_reason(&self.inner.layout, &record).await;
        self.inner.skipped.indexing.index_unpacked(&record).await;

        // Some clients unpack an image after recording it, so the search for lazy layers below ordinary images runs
        // again.
        if !record.labels.contains_key(labels::TARGET) {
            self.bases().look_again();
        }
        self.measure_in_background(record.id);
        Ok(())
    }

    fn measure_in_background(&self, id: u64) {
        let snapshots = self.clone();
        jobs::spawn(async move {
            if let Err(error) = snapshots.measured(id).await {
                tracing::debug!(
                    id,
                    error = error.full_text(),
                    "cannot measure the disk usage of a committed snapshot"
                );
            }
        });
    }

    /// Removes a snapshot and its files, and unmounts its image if it is a bootstrap. Unless
    /// [`Options::sync_remove`] is set, the space is freed in the background, because containerd blocks other
    /// operations while it collects garbage.
    ///
    /// # Errors
    /// See [`Meta::remove`].
    pub(crate) async fn remove(&self, key: String) -> Result<()> {
        // This ends any test of whether nydusd can read the blobs of the snapshot's image.
        drop(self.inner.probes.take(&key));
        let remove = move |inner: &Inner| {
            // The removal reports a key that is unknown.
            let known = inner.meta.stat(&key).ok();
            let repositories = known.map(|record| inner.meta.repository_names(&record));
            let record = inner.meta.remove(&key)?;
            if record.kind == Kind::Committed {
                let repositories = repositories.transpose()?.unwrap_or_default();
                inner.removals.pending.add(repositories);
            }
            Ok(record)
        };
        let record = self.with_inner(remove).await?;
        self.inner.daemons.caches().containers_changed();

        // This ends any download or unpacking that was filling the snapshot.
        self.unpacking().remove(record.id);
        self.inner.placeholders.note_removal();
        let content = labels::content(&record.labels);
        if content.is_image() {
            let daemons = self.inner.daemons.clone();
            wait_for_release(async move { daemons.release(record.id).await }).await;
        }

        // The record is gone, so the call has succeeded, and an error would abort containerd's garbage collection. The
        // next cleanup removes any leftovers.
        self.with_inner(move |inner| {
            inner.directories.unmount_idmapped_or_warn(record.id);
            inner.directories.move_to_trash_or_warn(record.id);
            Ok(())
        })
        .await?;
        let is_awaited = self.inner.sync_remove || self.inner.watcher.runtime().overlayfs.sync_remove;
        let snapshots = self.clone();
        let freed = jobs::spawn(async move {
            if let Err(error) = snapshots.free_space(record.id, content, is_awaited).await {
                tracing::warn!(error = error.full_text(), "cannot delete unused cached blobs");
            }
        });
        if is_awaited {
            freed.await.map_err(|error| SnapshotError::Task(error.to_string()))?;
        }
        if record.kind == Kind::Committed {
            self.inner.removals.removed.notify_one();
        }
        Ok(())
    }

    /// Deletes the directory of a removed snapshot and, for a lazy layer, the cached blobs that no image uses.
    async fn free_space(&self, id: u64, content: Content, is_awaited: bool) -> Result<()> {
        let Inner { cache, meta, .. } = &*self.inner;
        if content != Content::Files && !is_awaited {
            cache.reclaim_soon(meta);
        }
        let guard = self.inner.removal_lock.lock().await;
        self.with_inner(move |inner| {
            inner.directories.discard_or_warn(id);
            Ok(())
        })
        .await?;
        drop(guard);
        if content != Content::Files && is_awaited {
            cache.reclaim_and_retry(meta).await?;
        }
        Ok(())
    }

    /// Returns the record of a snapshot.
    ///
    /// # Errors
    /// `NotFound`.
    pub(crate) fn stat(&self, key: &str) -> Result<Record> {
        // containerd asks for every snapshot every ten seconds. The database has the pages in memory, and the way to
        // a blocking thread and back would cost more than the read.
        self.inner.meta.stat(key).map(|record| self.inner.shown(record))
    }

    /// Changes labels.
    ///
    /// # Errors
    /// See [`Meta::update`].
    pub(crate) async fn update(&self, key: String, labels: Labels, fields: Vec<String>) -> Result<Record> {
        let updated = self.with_inner(move |inner| inner.meta.update(&key, &labels, &fields));
        Ok(self.inner.shown(updated.await?))
    }

    /// Returns the snapshots that match one of the filters, sorted by key.
    ///
    /// # Errors
    /// `InvalidArgument` for an invalid filter.
    pub(crate) async fn list(&self, filters: Vec<String>) -> Result<Vec<(String, Record)>> {
        let filters = Filters::parse(&filters).map_err(|error| SnapshotError::InvalidArgument(error.to_string()))?;
        // containerd searches for each skipped layer by its target.
        let all = match filters.required_label(labels::TARGET).map(str::to_owned) {
            Some(target) => {
                self.with_inner(move |inner| inner.meta.select(|it| it.chain_id == target))
                    .await?
            }
            None => self.with_inner(|inner| inner.meta.list()).await?,
        };
        let mut all = Vec::from_iter(all.into_iter().map(|(name, record)| (name, self.inner.shown(record))));
        all.retain(|(name, record)| {
            !name.starts_with(HIDDEN)
                && filters.admit(FilterSubject {
                    kind: record.kind.name(),
                    name,
                    parent: &record.parent,
                    labels: &record.labels,
                })
        });
        Ok(all)
    }

    /// Returns the disk usage of a snapshot without its parents; for a data layer, that of its cached and downloaded
    /// blobs.
    ///
    /// # Errors
    /// `NotFound`, or an unreadable directory.
    pub(crate) async fn usage(&self, key: String) -> Result<Usage> {
        let record = self.stat(&key)?;
        let mut usage = match (record.kind, record.usage) {
            (Kind::Committed, Some(stored)) => stored,
            (Kind::Committed, None) => self.measured(record.id).await?,
            (Kind::Active | Kind::View, _) => {
                let walk = self.with_inner(move |inner| inner.walk(record.id));
                self.inner.walks.join(record.id, walk).await?
            }
        };
        if let Some(blob) = labels::data_blob(&record.labels) {
            usage += self.with_inner(move |inner| Ok(inner.cache.usage(&blob))).await?;
        }
        usage += self
            .with_inner(move |inner| downloaded_usage(&inner.layout, &record))
            .await?;
        Ok(usage)
    }

    /// Measures a committed snapshot. Concurrent callers share one walk.
    async fn measured(&self, id: u64) -> Result<Usage> {
        let measure = self.with_inner(move |inner| inner.measure(id));
        self.inner.walks.join(id, measure).await
    }

    /// Removes unreferenced directories, mounts and cached blobs. Their space is free when it returns.
    ///
    /// # Errors
    /// If the database or the directory of snapshots cannot be read.
    pub(crate) async fn cleanup(&self) -> Result<()> {
        // containerd cannot remove the layers that it does not know. The topmost of them comes first.
        let hidden = self.with_inner(|inner| inner.meta.starting_with(HIDDEN)).await?;
        for (key, _) in hidden.into_iter().rev() {
            match self.remove(key).await {
                Ok(()) | Err(SnapshotError::FailedPrecondition(_) | SnapshotError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let daemons = self.inner.daemons.clone();
        wait_for_release(async move { daemons.release_orphans().await }).await;
        let guard = self.inner.removal_lock.lock().await;
        self.with_inner(|inner| inner.directories.sweep()).await?;
        drop(guard);
        self.inner.cache.reclaim_and_retry(&self.inner.meta).await?;
        self.with_inner(|inner| inner.meta.flush()).await
    }

    /// Unmounts all ID-mapped layers. [`Snapshots::mounts`] mounts them again.
    pub(crate) async fn hide_all(&self) {
        let hidden = self.with_inner(|inner| {
            inner.directories.unmount_all_idmapped();
            Ok(())
        });
        if let Err(error) = hidden.await {
            tracing::warn!(error = error.full_text(), "cannot unmount ID-mapped layers");
        }
    }

    /// Runs blocking work with the store's components.
    async fn with_inner<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Inner) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        blocking::on(&self.inner, work).await
    }
}

impl Inner {
    /// Returns a record as containerd is to see it.
    fn shown(&self, mut record: Record) -> Record {
        if record.parent.starts_with(HIDDEN) {
            record.parent.clear();
        }
        // This follows overlayfs's `upperdir_label`. A lazy layer gets no label, because no directory has its files.
        if self.watcher.runtime().overlayfs.upperdir_label && labels::content(&record.labels) == Content::Files {
            let upper = self.layout.upper(record.id).to_string_lossy().into_owned();
            record.labels.insert(labels::UPPER_DIRECTORY.to_owned(), upper);
        }
        record
    }

    /// Notes what the commit of a new snapshot must know.
    fn mark_layer(&self, id: u64, is_confirmed: bool, is_on_placeholders: bool) -> Result<()> {
        if is_confirmed {
            pulls::mark_confirmed(&self.layout, id)?;
        }
        if is_on_placeholders {
            let mark = self.layout.placeholders_mark(id);
            private::write(&mark, "").map_err(SnapshotError::io("creating", &mark))?;
        }
        Ok(())
    }

    /// Returns the labels with which the active snapshot `key` is committed as `name`. A layer of an image gets those
    /// that its files and its Prepare have confirmed, because containerd repeats the image's annotations.
    fn committed_labels(&self, name: &str, key: &str, labels: Labels) -> Result<Labels> {
        let active = match self.meta.stat(key) {
            Ok(active) if active.kind == Kind::Active => active,
            // The commit fails, with the code that containerd expects.
            Ok(_) | Err(SnapshotError::NotFound(_)) => return Ok(labels),
            Err(error) => return Err(error),
        };
        let is_pulled = unpacked_chain_id(key, &active.labels).is_some();
        let mut layer = Record {
            labels,
            ..active.clone()
        };

        // A label for the repository or credential that Prepare has dropped must not return.
        if is_pulled {
            layer
                .labels
                .retain(|label, _| !labels::ORIGIN.contains(&label.as_str()) || active.labels.contains_key(label));
        }

        // No diff ID covers annotations, so the files decide whether a layer is a bootstrap.
        if is_pulled || lineage::is_chain_id(chain_id(name, &layer)) {
            let below = Lineage::read(&self.meta, &self.layout, &active.parent)?;
            let content = lineage::content_of(&self.layout.upper(active.id), &below.0)?;
            labels::set_unpacked(&mut layer.labels, content);
        }

        // The mark says that the layer was unpacked without the files of those below, which only a bootstrap can do
        // without.
        if labels::content(&layer.labels) != Content::Bootstrap && self.layout.placeholders_mark(active.id).exists() {
            return Err(SnapshotError::Image(
                "a layer is announced as a Nydus bootstrap, and holds none that is valid in Nydus 2 or 3: convert the \
                 image again"
                    .to_owned(),
            ));
        }
        Ok(layer.labels)
    }

    /// Checks and syncs the snapshot `key` if it is about to be committed as a bootstrap. One that cannot be mounted fails
    /// the pull, and not each start. containerd syncs no layer, and no pull repairs one that a power cut has emptied.
    fn accept_bootstrap(&self, key: &str, labels: &Labels) -> Result<()> {
        if labels::content(labels) != Content::Bootstrap {
            return Ok(());
        }
        let upper = self.layout.upper(self.meta.stat(key)?.id);
        let refused = |error| SnapshotError::Image(format!("the bootstrap cannot be mounted: {error:#}"));
        bootstrap::check(&upper).map_err(refused)?;
        bootstrap::sync(&upper).map_err(SnapshotError::io("syncing", &upper))
    }

    /// Whether containerd has already mapped the IDs, as it does if the proxy plugin lacks the capability `remap-ids`.
    /// The labels are the same then, but the parent is a separate snapshot whose root belongs to the namespace's root.
    fn is_mapped(&self, parent: &str, map: &IdMap) -> Result<bool> {
        let ancestors = self.meta.ancestors(parent)?;
        let Some(record) = ancestors.first().filter(|it| !it.labels.contains_key(labels::TARGET)) else {
            return Ok(false);
        };
        let root = (map.root_user, map.root_group);
        let found = fs::metadata(self.layout.upper(record.id));
        Ok(root != (0, 0) && found.is_ok_and(|found| (found.uid(), found.gid()) == root))
    }

    fn mounts(&self, record: &Record, layer: &Layer, chain: &Chain, image: Option<&Lower>) -> Result<Vec<Mount>> {
        let subject = Subject {
            id: record.id,
            kind: record.kind,
            volatile: layer.volatile || self.always_volatile,
            id_map: layer.id_map.as_ref(),
        };
        let mut mounts = mounts::on(subject, chain, image, &self.layout, self.overlay);
        let configured = self.watcher.runtime().overlayfs.mount_options;
        mounts::add_options(&mut mounts, configured, image.is_some());
        if let Some((kind, id)) = self.helper.as_deref().zip(chain.image.filter(|_| image.is_some())) {
            if !chain.base.is_empty() {
                return Err(SnapshotError::Image(
                    "the image was pulled without enable_nydus_overlayfs, and rests on unpacked layers: remove it, and pull it again".to_owned(),
                ));
            }
            for mount in &mut mounts {
                helper::through_helper(&self.meta, &self.layout, mount, kind, record.id, id)?;
            }
        }
        Ok(mounts)
    }

    fn walk(&self, id: u64) -> Result<Usage> {
        let upper = self.layout.upper(id);
        // The trailing slash follows the link of an adopted layer.
        usage::of(&upper.join("")).map_err(SnapshotError::io("measuring", &upper))
    }

    fn measure(&self, id: u64) -> Result<Usage> {
        let usage = self.walk(id)?;
        match self.meta.measured(id, usage) {
            // kubelet needs the figure most on a full disk. The next call measures again.
            Err(error) if error.is_full() => Ok(usage),
            stored => stored.map(|()| usage),
        }
    }
}

/// Waits briefly for an unmount, so that a starting or unresponsive nydusd does not block containerd. A later cleanup
/// removes what stays mounted.
async fn wait_for_release(release: impl Future<Output = ()> + Send + 'static) {
    let release = jobs::spawn(release);
    if tokio::time::timeout(RELEASE_TIMEOUT, release).await.is_err() {
        tracing::warn!("unmounting unused images is slow; continuing in the background");
    }
}

/// Returns the chain ID of the layer that containerd unpacks into the snapshot `key`; none for a container.
fn unpacked_chain_id(key: &str, labels: &Labels) -> Option<String> {
    let target = labels.get(labels::TARGET).filter(|target| !target.is_empty()).cloned();
    target.or_else(|| imports::extracted(key).map(|digest| format!("sha256:{digest}")))
}

/// Warns once that containerd pulls layers without the image reference.
fn warn_missing_labels() {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        tracing::warn!(
            "image pulled without the labels for lazy loading, or loaded from an archive: eStargz layers are unpacked, \
             and a Nydus image depends on containerd's content store and image records. For pulls, run \
             `shoal-node install`: the transfer service needs enable_remote_snapshot_annotations = \"true\" in \
             the exports of the proxy plugin, and CRI's local pull needs disable_snapshot_annotations = false \
             (`ctr` 1.x never passes labels; nerdctl does)"
        );
    });
}

/// Rejects the empty name, which means "no parent".
fn check_not_empty(what: &str, name: &str) -> Result<()> {
    match name {
        "" => Err(SnapshotError::InvalidArgument(format!(
            "the {what} of a snapshot must not be empty"
        ))),
        _ => Ok(()),
    }
}

fn cancelled(key: &str) -> SnapshotError {
    SnapshotError::Unavailable(format!("request for snapshot {key:?} was cancelled by the caller"))
}
