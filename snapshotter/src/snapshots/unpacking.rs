//! Unpacks ordinary layers while containerd downloads them.
//!
//! The Prepare of a layer starts a [`Worker`] for it and for the next layers above, and returns. containerd's Apply comes
//! through Shoal's differ, waits for that layer's worker, and moves its files into the snapshot. If anything fails, the
//! snapshot stays empty, and containerd's own differ fills it.

mod download;
mod placing;
mod worker;

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nydus_control::unpacking::{Applied, Apply, DIFFER};
use nydus_host::sync::lock;
use nydus_host::text;
use nydus_node::jobs;
use nydus_node::labels::{self, Labels};
use nydus_node::layout::Layout;

use super::skipped::read_pulled;
use crate::blocking;
use crate::daemons::Daemons;
use worker::{Extractor, Job, Worker};

/// A pull prepares its next layer at once. If it has not after this long, the workers of its upper layers end.
const NEXT_LAYER: Duration = Duration::from_secs(10);
/// A Prepare starts the workers of this many layers, because each one looks for its download until that begins.
const LAYERS_AHEAD: usize = 10;
const PLAIN_TAR: &str = "application/vnd.oci.image.layer.v1.tar";
/// The types whose compression containerd tells by their first bytes.
const COMPRESSED_TARS: [&str; 5] = [
    "application/vnd.oci.image.layer.v1.tar+gzip",
    "application/vnd.oci.image.layer.v1.tar+zstd",
    "application/vnd.docker.image.rootfs.diff.tar",
    "application/vnd.docker.image.rootfs.diff.tar.gzip",
    "application/vnd.docker.image.rootfs.diff.tar.zstd",
];

/// A snapshot that waits for its layer.
#[derive(Debug)]
struct Prepared {
    namespace: String,
    /// Those of its layer and the layers above, which end when no snapshot holds them.
    workers: Vec<Arc<Worker>>,
    has_apply: bool,
}

#[derive(Debug, Default)]
struct State {
    snapshots: HashMap<u64, Prepared>,
    /// Images with a common layer share its worker, until an Apply takes it.
    workers: HashMap<Job, Weak<Worker>>,
    /// Whether the last layer of each namespace has come through the differ. A client that pulls by itself may use
    /// containerd's own, and workers would then only repeat its work.
    uses_differ: HashMap<String, bool>,
}

#[derive(Debug)]
pub(crate) struct Unpacking {
    layout: Layout,
    daemons: Daemons,
    /// `None` leaves all layers to containerd.
    extractor: Option<Arc<Extractor>>,
    state: Mutex<State>,
}

impl Unpacking {
    /// `program` is `nydus-image`.
    pub(super) fn new(layout: Layout, daemons: Daemons, program: Option<PathBuf>) -> Self {
        Self {
            extractor: program.map(|program| Arc::new(Extractor::new(program, layout.index()))),
            layout,
            daemons,
            state: Mutex::default(),
        }
    }

    /// Takes the new snapshot `id`, into which a client in `namespace` is about to unpack a layer.
    pub(super) async fn prepare(&self, id: u64, namespace: &str, labels: &Labels) {
        let Some(extractor) = &self.extractor else { return };
        let started = self.start_workers(extractor, namespace, labels).await;
        let workers = started.unwrap_or_else(|error| {
            tracing::debug!(
                reason = text::report(&*error),
                "a layer is unpacked only after its download"
            );
            Vec::new()
        });
        let prepared = Prepared {
            namespace: namespace.to_owned(),
            workers,
            has_apply: false,
        };
        lock(&self.state).snapshots.insert(id, prepared);
    }

    async fn start_workers(
        &self,
        extractor: &Arc<Extractor>,
        namespace: &str,
        labels: &Labels,
    ) -> Result<Vec<Arc<Worker>>> {
        let pulled = read_pulled(&self.daemons, labels).await?;
        let blobs = self.blob_directory().await?;
        ensure!(
            self.uses_differ(namespace).await?,
            "its client does not use Shoal's differ"
        );

        let mut state = lock(&self.state);
        state.workers.retain(|_, worker| worker.strong_count() > 0);
        let mut workers = Vec::new();
        for (position, layer) in pulled
            .layers
            .into_iter()
            .enumerate()
            .skip(pulled.position)
            .take(LAYERS_AHEAD)
        {
            let job = Job {
                blob: layer.digest,
                size: layer.size,
                is_lowest: position == 0,
            };
            let known = state.workers.get(&job).and_then(Weak::upgrade);
            let worker = known.unwrap_or_else(|| extractor.start(job.clone(), &blobs));
            state.workers.insert(job, Arc::downgrade(&worker));
            workers.push(worker);
        }
        Ok(workers)
    }

    async fn uses_differ(&self, namespace: &str) -> Result<bool> {
        if let Some(known) = lock(&self.state).uses_differ.get(namespace) {
            return Ok(*known);
        }
        let containerd = self.daemons.repositories().client().await;
        Ok(containerd
            .context("containerd is not found")?
            .has_differ(DIFFER)
            .await?)
    }

    async fn blob_directory(&self) -> Result<PathBuf> {
        let directory = self.daemons.repositories().blob_directory().await?;
        directory.context("containerd's content store is not known")
    }

    /// Fills a snapshot with its layer. Returns `None` if that is left to containerd.
    pub(crate) async fn apply(&self, request: Apply) -> Option<Applied> {
        let extractor = self.extractor.as_ref()?;
        {
            let state = &mut *lock(&self.state);
            let prepared = state.snapshots.get_mut(&request.snapshot)?;
            prepared.has_apply = true;
            state.uses_differ.insert(prepared.namespace.clone(), true);
        }
        let layer = request.digest.clone();
        let log = |error: &anyhow::Error| {
            tracing::info!(
                layer,
                reason = text::report(&**error),
                "a layer is left to containerd's differ"
            );
        };
        self.fill(extractor, request).await.inspect_err(log).ok()
    }

    async fn fill(&self, extractor: &Arc<Extractor>, request: Apply) -> Result<Applied> {
        let job = Job {
            blob: labels::hex_of(&request.digest).context("it has no SHA-256 digest")?,
            size: request.size,
            is_lowest: request.lowers.is_empty(),
        };
        let worker = lock(&self.state)
            .workers
            .remove(&job)
            .and_then(|worker| worker.upgrade());
        let is_plain = request.media_type == PLAIN_TAR;
        let is_known = is_plain || COMPRESSED_TARS.contains(&request.media_type.as_str());
        ensure!(is_known, "its type is {:?}", request.media_type);
        // containerd writes through a mount of any other type, which follows the links of the layers below.
        let is_direct = matches!(request.mount_type.as_str(), "overlay" | "bind");
        ensure!(is_direct, "its snapshot is mounted as {:?}", request.mount_type);

        // A worker that has not begun, or follows a file that containerd has abandoned, is replaced.
        let path = self.blob_directory().await?.join(&job.blob);
        let blob = tokio::fs::File::open(&path).await;
        let blob = blob.with_context(|| format!("opening {}", path.display()))?;
        let inode = blob.metadata().await?.ino();
        let staged = match worker.and_then(|worker| worker.take_if_following(inode)) {
            Some(following) => following.await??,
            None => extractor.extract(&job, blob.into_std().await).await?,
        };
        let extracted = &staged.extracted;
        ensure!(
            extracted.blob == job.blob,
            "the bytes that were followed are not those of its blob"
        );
        ensure!(
            !is_plain || extracted.diff_id == job.blob,
            "it is compressed, against its type"
        );

        let applied = Applied {
            diff_id: format!("sha256:{}", extracted.diff_id),
            size: extracted.tar_size,
        };
        let layout = self.layout.clone();
        blocking::run(move || placing::place(&staged, &layout, &request)).await?;
        Ok(applied)
    }

    /// Notes that the snapshot `id` is committed.
    pub(super) fn commit(&self, id: u64) {
        let mut state = lock(&self.state);
        let Some(mut prepared) = state.snapshots.remove(&id).filter(|it| !it.workers.is_empty()) else {
            return;
        };
        if !prepared.has_apply {
            state.uses_differ.insert(prepared.namespace, false);
            return;
        }
        let above = prepared.workers.split_off(1);
        if !above.is_empty() {
            jobs::spawn(async move {
                jobs::idle(tokio::time::sleep(NEXT_LAYER)).await;
                drop(above);
            });
        }
    }

    /// Notes that the snapshot `id` is removed, as after a pull that has failed or was cancelled.
    pub(super) fn remove(&self, id: u64) {
        lock(&self.state).snapshots.remove(&id);
    }
}
