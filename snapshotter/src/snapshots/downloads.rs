//! Downloads the blobs of a Nydus image during its pull, if the password of that cannot be renewed.
//!
//! Each blob is kept in the snapshot of its data layer, where nothing evicts it. While a Prepare is open, containerd's garbage collection
//! waits, and every other start waits for that. So a long download fails the Prepare and goes on, and the image service repeats the pull.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::ensure;
use futures::future::{BoxFuture, Shared, join_all, try_join_all};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use nydus_host::sync::lock;
use nydus_host::{private, text};
use nydus_rafs::{BlobId, Sha256};
use nydus_registry::registry::Reference;
use nydus_registry::{Avoid, Route, RouteOptions, Urgency};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio_util::task::AbortOnDropHandle;

use super::estargz::TempBootstrap;
use super::readability::ORIGINAL_LAYER;
use super::{Inner, Result, Snapshots};
use crate::labels::{self, Content, Labels};
use crate::layout::Layout;
use crate::meta::Record;
use crate::repositories::name_of;
use crate::status::SnapshotError;
use crate::usage::{self, Usage};

const PREPARE_WAIT: Duration = Duration::from_secs(3);
/// How long a result waits for the next pull. kubelet backs off for five minutes at most.
const UNCLAIMED: Duration = Duration::from_secs(600);
/// containerd's default for a pull.
const CONCURRENT_BLOBS: usize = 3;
const CONCURRENT_READS: usize = 2;
const READ: u64 = 4 << 20;
const REASON: &str = "only kubelet can renew this image's password (tokenAttributes), so it is downloaded whole";

/// Gives the temporary directory that has the blob, or the cause of the failure.
type Download = Shared<BoxFuture<'static, std::result::Result<Arc<TempBootstrap>, String>>>;

#[derive(Debug)]
pub(super) struct Downloads {
    /// Those whose result no pull has taken yet, by repository and blob.
    open: Mutex<HashMap<(String, String), Download>>,
    slots: Semaphore,
}

impl Default for Downloads {
    fn default() -> Self {
        Self { open: Mutex::default(), slots: Semaphore::new(CONCURRENT_BLOBS) }
    }
}

/// A blob that the snapshot of a data layer lacks.
struct Absent {
    snapshot: u64,
    blob: String,
}

impl Snapshots {
    /// Fills the data layers below the bootstrap with these `labels`, unless nydusd can read them later. Returns whether it has.
    pub(super) async fn download_unless_renewable(&self, labels: &Labels, ancestors: &[Record]) -> Result<bool> {
        let is_bootstrap = labels::content(labels) == Content::Bootstrap && labels.contains_key(labels::TARGET);
        let Some(image) = labels::reference(labels).filter(|_| is_bootstrap) else { return Ok(false) };
        let ancestors = ancestors.to_vec();
        let absent = self.blocking(move |inner| Ok(inner.absent_blobs(&ancestors))).await?;
        let Some(first) = absent.first() else { return Ok(false) };
        if !self.inner.daemons.loses_access(labels, &first.blob).await {
            return Ok(false);
        }
        let failed = |why: String| {
            SnapshotError::Image(format!(
                "{REASON}, which has failed: {why}; mend that, or let the node's own identity read the image"
            ))
        };
        let route = self.inner.daemons.route_for_pull(labels, RouteOptions::default()).await;
        let route = route.map_err(|error| failed(text::report(&*error)))?;
        let repository = name_of(&image);
        let downloads = Vec::from_iter(absent.iter().map(|absent| self.download(&route, &repository, &absent.blob)));
        let Ok(outcome) = tokio::time::timeout(PREPARE_WAIT, try_join_all(downloads)).await else {
            return Err(SnapshotError::Image(format!("{REASON}, which goes on in the background: pull it again")));
        };
        // Also after a failure, which may be a full disk.
        let taken =
            Vec::from_iter(absent.iter().filter_map(|absent| {
                lock(&self.inner.downloads.open).remove(&(repository.clone(), absent.blob.clone()))
            }));
        let directories = outcome.map_err(failed)?;
        self.blocking(move |inner| {
            drop(taken);
            absent.iter().zip(directories).try_for_each(|(absent, directory)| inner.keep_blob(absent, directory.path()))
        })
        .await?;
        tracing::info!(%image, "{REASON}");
        Ok(true)
    }

    /// Waits for the downloads that a failed pull of `image` has left. Returns whether there were any.
    pub(crate) async fn finish_downloads(&self, image: &Reference) -> bool {
        let repository = name_of(image);
        let mut open = lock(&self.inner.downloads.open).clone();
        open.retain(|(of, _), _| *of == repository);
        !join_all(open.into_values()).await.is_empty()
    }

    /// Starts a download, or joins it.
    fn download(&self, route: &Route, repository: &str, blob: &str) -> Download {
        let key = (repository.to_owned(), blob.to_owned());
        let mut open = lock(&self.inner.downloads.open);
        if let Some(running) = open.get(&key) {
            return running.clone();
        }
        let fetching = self.inner.clone().fetch_blob(route.clone(), blob.to_owned());
        let task = AbortOnDropHandle::new(tokio::spawn(fetching));
        let download = async { task.await?.map(Arc::new) };
        let download = download.map(|outcome| outcome.map_err(|error| text::report(&*error))).boxed().shared();
        open.insert(key.clone(), download.clone());
        tokio::spawn(self.inner.clone().expire_download(key));
        download
    }
}

impl Inner {
    /// Blocks.
    fn absent_blobs(&self, ancestors: &[Record]) -> Vec<Absent> {
        let mut absent = Vec::new();
        for layer in ancestors.iter().filter(|layer| labels::content(&layer.labels) == Content::Data) {
            let original = layer.labels.get(ORIGINAL_LAYER).and_then(|digest| labels::hex_of(digest));
            for blob in labels::data_blob(&layer.labels).into_iter().chain(original) {
                if !self.layout.blobs(layer.id).join(&blob).is_file() {
                    absent.push(Absent { snapshot: layer.id, blob });
                }
            }
        }
        absent
    }

    async fn fetch_blob(self: Arc<Self>, route: Route, blob: String) -> anyhow::Result<TempBootstrap> {
        let _slot = self.downloads.slots.acquire().await?;
        let directory = TempBootstrap::new(&self.layout.index())?;
        let path = directory.path().join(&blob);
        let id = blob.parse()?;
        let is_intact =
            copy(&route, &id, Avoid::Nothing, &path).await? || copy(&route, &id, Avoid::Mirrors, &path).await?;
        ensure!(is_intact, "{} has sent a damaged copy of blob {blob}", route.place());
        Ok(directory)
    }

    /// Drops a download that has had its result for a whole period.
    async fn expire_download(self: Arc<Self>, key: (String, String)) {
        let mut had_ended = false;
        loop {
            tokio::time::sleep(UNCLAIMED).await;
            let mut open = lock(&self.downloads.open);
            let Some(download) = open.get(&key) else { return };
            let has_ended = download.clone().now_or_never().is_some();
            if had_ended && has_ended {
                open.remove(&key);
                return;
            }
            had_ended = has_ended;
        }
    }

    /// Blocks.
    fn keep_blob(&self, Absent { snapshot, blob }: &Absent, from: &Path) -> Result<()> {
        let directory = self.layout.blobs(*snapshot);
        let keep = || {
            private::create_dir(&directory)?;
            match fs::hard_link(from.join(blob), directory.join(blob)) {
                // Another pull has the same layer.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                linked => linked?,
            }
            File::open(&directory)?.sync_all()
        };
        keep().map_err(SnapshotError::io("filling", &directory))
    }
}

/// Returns what the downloaded blobs of a snapshot take. Blocks.
pub(crate) fn downloaded_usage(layout: &Layout, record: &Record) -> Result<Usage> {
    let directory = layout.blobs(record.id);
    if labels::content(&record.labels) != Content::Data || !directory.is_dir() {
        return Ok(Usage::default());
    }
    usage::of(&directory).map_err(SnapshotError::io("measuring", &directory))
}

/// Writes a blob to `path`, and returns whether it has its digest.
async fn copy(route: &Route, blob: &BlobId, avoid: Avoid, path: &Path) -> anyhow::Result<bool> {
    let size = route.size(blob).await?;
    let read = |start: u64| route.read_from(blob, start..size.min(start.saturating_add(READ)), Urgency::Demand, avoid);
    let mut parts = futures::stream::iter((0..size).step_by(READ as usize)).map(read).buffered(CONCURRENT_READS);
    let mut file = File::create(path).map_err(SnapshotError::io("creating", path))?;
    let mut hasher = Sha256::default();
    while let Some(part) = parts.try_next().await? {
        let write = move || {
            hasher.update(&part.bytes);
            file.write_all(&part.bytes).map(|()| (file, hasher))
        };
        (file, hasher) = spawn_blocking(write).await?.map_err(SnapshotError::io("writing", path))?;
    }
    spawn_blocking(move || file.sync_all()).await?.map_err(SnapshotError::io("writing", path))?;
    Ok(Some(hasher.finish()) == blob.digest())
}
