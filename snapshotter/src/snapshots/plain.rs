//! Skips the layers of plain images, and serves their files lazily.
//!
//! containerd prepares one layer after the other, and fetches all above the first that is not skipped. A skipped layer cannot be unpacked
//! later. So everything is decided, fetched and merged at the first Prepare of a pull, and whatever fails there is unpacked as usual.
//!
//! | file | job |
//! | --- | --- |
//! | `manifest` | reads the image that is being pulled from containerd's content store |
//! | `cluster` | stages it from the indexes that other nodes have built |
//! | `detect` | stages it from a Nydus image in its index or among its referrers |
//! | `stack` | the files of a skipped layer, and its bootstrap if another image ends or goes on there |
//! | `check` | compares a bootstrap that an image has brought along with the layers |
//! | `builder` | runs `nydus-image index` |
//! | `indexing`, `proof` | index the layers that this node has unpacked, and check the indexes of other nodes |
//! | `sharing` | hands the images in containerd's content store to the mirror |
//! | `mirror` | the calls of the mirror's control socket |

mod builder;
mod check;
mod cluster;
mod detect;
mod indexing;
mod manifest;
pub(crate) mod mirror;
mod proof;
pub(crate) mod sharing;
mod stack;

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use futures::future::try_join_all;
use nydus_host::sync::lock;
use nydus_host::text;
use nydus_rafs::BlobId;
use nydus_registry::{Route, RouteOptions, SourceError};

use super::estargz::Indexer;
use crate::daemons::{Daemons, template};
use crate::labels::{self, Labels};
use crate::layout::Layout;
use crate::meta::{Meta, Record};
pub(super) use check::Verdict;
use manifest::Pulled;
use mirror::Mirror;
pub(super) use stack::{Detected, Staged, detected};

/// With fewer bytes left to download, unpacking is as fast.
const MIN_REMAINING: u64 = 8 << 20;
/// For each request to the registry while a pull waits.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the images of a registry that nydusd has twice failed to reach are unpacked without another try.
const UNREACHABLE: Duration = Duration::from_secs(300);
/// A pull without a call for this long has ended.
const ABANDONED: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Options {
    pub(crate) cluster_index: bool,
    pub(crate) index_detect: bool,
    pub(crate) referrer_detect: bool,
}

#[derive(Debug)]
pub(crate) struct PlainImages {
    options: Options,
    tools: Indexer,
    mirror: Mirror,
    layout: Layout,
    meta: Arc<Meta>,
    daemons: Daemons,
    /// Each with the time of its last call.
    pulls: Mutex<HashMap<PullKey, (Instant, SharedPull)>>,
    /// When a read of each registry has last timed out, and how many have.
    unreachable: Mutex<HashMap<String, (Instant, u32)>>,
    merges: stack::Merges,
    queue: indexing::Queue,
    unproved: proof::Unproved,
}

#[derive(Debug, Default)]
struct Pull {
    staged: Option<Arc<Staged>>,
    /// The layer that follows the last call's; none before the first.
    next: Option<usize>,
}

/// The digest of the manifest, and the image's name: what was found beside it in one repository says nothing about another.
type PullKey = (String, String);
type SharedPull = Arc<tokio::sync::Mutex<Pull>>;

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await?
}

impl PlainImages {
    /// Starts the background tasks. Proofs go on when all options are off.
    pub(crate) fn start(
        options: Options,
        tools: Indexer,
        mirror: Mirror,
        layout: Layout,
        meta: Arc<Meta>,
        daemons: Daemons,
    ) -> Arc<Self> {
        let (queue, layers) = indexing::Queue::new();
        let own = Arc::new(Self {
            options,
            tools,
            mirror,
            layout,
            meta,
            daemons,
            pulls: Mutex::default(),
            unreachable: Mutex::default(),
            merges: stack::Merges::default(),
            queue,
            unproved: proof::Unproved::default(),
        });
        tokio::spawn(own.clone().keep_indexing(layers));
        tokio::spawn(own.clone().keep_proving());
        own
    }

    /// Returns the files and the position of the layer with these labels, if it is to be skipped. `parent` is the layer below.
    pub(super) async fn stage(&self, labels: &Labels, parent: Option<&Record>) -> Option<(Arc<Staged>, usize)> {
        if self.options == Options::default() {
            return None;
        }
        let digest = labels.get(labels::MANIFEST_DIGEST)?;
        let pulled = self.pulled(labels).await;
        let pulled =
            pulled.inspect_err(|error| tracing::debug!(digest, error = text::report(&**error), "not lazy")).ok()?;
        let key = (digest.clone(), labels::reference(labels)?.to_string());
        let pull = {
            let mut pulls = lock(&self.pulls);
            let (called, pull) = pulls.entry(key).or_insert_with(|| (Instant::now(), Arc::default()));
            *called = Instant::now();
            pull.clone()
        };
        let (mut pull, position) = (pull.lock().await, pulled.position);
        if pull.next != Some(position) && pull.staged.as_ref().is_none_or(|staged| position >= staged.count) {
            pull.staged = self.stage_image(&pulled, labels, parent).await.map(Arc::new);
        }
        pull.next = Some(position + 1);
        let staged = pull.staged.take().filter(|staged| position < staged.count)?;
        pull.staged = (position + 1 < staged.count).then(|| staged.clone());
        Some((staged, position))
    }

    async fn pulled(&self, labels: &Labels) -> Result<Pulled> {
        let store = self.daemons.repositories().blob_directory().await?;
        let (store, labels) =
            (store.ok_or_else(|| anyhow!("containerd's content store is not known"))?, labels.clone());
        blocking(move || Pulled::read(&store, &labels)).await
    }

    async fn stage_image(&self, pulled: &Pulled, labels: &Labels, parent: Option<&Record>) -> Option<Staged> {
        let (reference, began) = (labels::reference(labels)?, Instant::now());
        let image = reference.to_string();
        if lock(&self.unreachable).get(reference.registry()).is_some_and(|(_, times)| *times > 1) {
            tracing::info!(image, "the image is unpacked: nydusd has just failed to reach its registry");
            return None;
        }
        let report = |source: &'static str, outcome: Result<Option<Staged>>| match outcome {
            Ok(staged) => staged.inspect(|staged| {
                let (layers, took) = (staged.count - pulled.position, began.elapsed());
                tracing::info!(image, source, layers, ?took, "layers of a plain image are read lazily");
            }),
            Err(error) => {
                if let Some(SourceError::Deadline { .. }) = error.downcast_ref() {
                    let mut unreachable = lock(&self.unreachable);
                    let times = unreachable.get(reference.registry()).map_or(0, |(_, times)| *times);
                    unreachable.insert(reference.registry().to_owned(), (Instant::now(), times + 1));
                }
                tracing::warn!(image, source, error = text::report(&*error), "a plain image is not read lazily");
                None
            }
        };
        match report("its Nydus image", self.stage_detected(pulled, labels, &reference, parent).await) {
            None => report("the cluster's index", self.stage_indexed(pulled, labels).await),
            staged => staged,
        }
    }

    fn forget_old(&self) {
        let ended: Vec<_> = lock(&self.pulls).extract_if(|_, (called, _)| called.elapsed() >= ABANDONED).collect();
        drop(ended);
        lock(&self.unreachable).retain(|_, (since, _)| since.elapsed() < UNREACHABLE);
    }

    /// Opens the route that nydusd has for an image with these labels. `mounted` is its snapshot, whose credential is kept.
    async fn route(&self, labels: &Labels, mounted: Option<u64>, deadline: Duration) -> Result<Route> {
        let (tools, labels, meta, layout) =
            (self.tools.clone(), labels.clone(), self.meta.clone(), self.layout.clone());
        let config = blocking(move || {
            let instance = mounted.map(|id| meta.instance(id)).transpose()?.flatten();
            let earlier = instance.map(|instance| layout.image_config(&instance.daemon, instance.id));
            let Indexer { template, work_dir, skip_verify, keychain, .. } = tools;
            let filled = template::fill(template, 0, &labels, &work_dir, skip_verify, &keychain, earlier.as_deref())?;
            Ok(nydusd::config::parse_any(&filled.text)?.config)
        });
        let options = RouteOptions { deadline, prefetch_deadline: deadline, ..RouteOptions::default() };
        Ok(Route::to(&config.await?.backend, options)?)
    }
}

/// Fails unless nydusd will be able to read all `blobs`, and in ranges: containerd's credentials and CAs do not reach it.
async fn check_readable(route: &Route, blobs: Vec<String>) -> Result<()> {
    let blobs: Vec<BlobId> = blobs.iter().map(|blob| blob.parse()).collect::<Result<_, _>>()?;
    let Some(first) = blobs.first() else { return Ok(()) };
    // In an outage the mirror answers for blobs that no node may have. A download then fails at the pull, and not in the container.
    let sizes = try_join_all(Vec::from_iter(blobs.iter().map(|blob| route.size(blob))));
    let (sizes, ()) = tokio::try_join!(sizes, route.confirm(first))?;
    // Only a read follows the redirect to the registry's storage.
    let Some((_, smallest)) = sizes.into_iter().zip(&blobs).filter(|(size, _)| *size > 2).min() else { return Ok(()) };
    let served = route.read_from(smallest, 1..2, nydus_registry::Urgency::Demand, Default::default()).await?;
    anyhow::ensure!(!served.ignores_ranges, "its registry ignores ranges");
    Ok(())
}
