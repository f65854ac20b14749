//! Skips the layers of plain images, and serves their files lazily.
//!
//! containerd prepares one layer after the other, and fetches all above the first that is not skipped. A skipped layer
//! cannot be unpacked later. So everything is decided, fetched and merged at the first Prepare of a pull, and whatever
//! fails there is unpacked as usual.
//!
//! | file | job |
//! | --- | --- |
//! | `manifest` | reads the image that is being pulled from containerd's content store |
//! | `signed` | stages it from the indexes that its publisher has signed |
//! | `lookups` | prepares the searches for those |
//! | `ahead` | begins a pull's requests before its first Prepare |
//! | `apart` | reads such indexes from the index repository |
//! | `earlier` | finds such indexes for its lower layers, if only other versions have any |
//! | `signers` | remembers the keys that have signed a skipped layer |
//! | `cluster` | stages it from the indexes that other nodes have built |
//! | `detect` | stages it from a Nydus image in its index or among its referrers |
//! | `stack` | the files of a skipped layer, and its bootstrap if another image ends or goes on there |
//! | `check` | compares a bootstrap that an image has brought along with the layers |
//! | `copies` | finds a skipped layer among the sources of its images |
//! | `reason` | says why an image is unpacked |
//! | `builder` | runs `nydus-image index` |
//! | `indexing`, `proof` | index the layers that this node has unpacked, and check the indexes of other nodes |
//! | `sharing` | hands the images in containerd's content store to the mirror |
//! | `registries` | tells the mirror which registries those images are from |
//! | `mirror` | the calls of the mirror's control socket |

mod ahead;
mod apart;
mod builder;
mod check;
mod cluster;
mod copies;
mod detect;
mod earlier;
mod indexing;
mod lookups;
mod manifest;
pub(crate) mod mirror;
mod next_release;
mod proof;
mod reason;
pub mod registries;
pub(crate) mod sharing;
mod signed;
mod signers;
mod stack;

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail};
use futures::future::{FutureExt as _, try_join_all};
use nydus_host::sync::lock;
use nydus_host::text;
use nydus_rafs::{BlobId, profile};
use nydus_registry::image::host_architecture;
use nydus_registry::registry::Reference;
use nydus_registry::signed_index::PublicKey;
use nydus_registry::{Route, RouteOptions, SourceError};

use super::estargz::Indexer;
use crate::blocking;
use crate::daemons::index_repository::IndexRepository;
use crate::daemons::{Daemons, bootstrap};
use crate::jobs;
use crate::labels::{self, Content, Labels};
use crate::layout::Layout;
use crate::meta::{Meta, Record};
use crate::names::record_name;
use crate::status::SnapshotError;
use crate::turns::Turns;
pub(super) use ahead::Ahead;
pub(super) use check::Verdict;
use lookups::Lookups;
use manifest::Pulled;
use mirror::Mirror;
pub(crate) use reason::Forecaster;
pub use reason::NotLazy;
pub(super) use signers::assume as assume_signers;
pub(super) use stack::{Detected, Staged, detected, unpacked_below};

/// With fewer bytes left to download, unpacking is as fast.
const MIN_REMAINING: u64 = 8 << 20;
/// For each request to the registry while a pull waits.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the images of a registry that nydusd has twice failed to reach are unpacked without another try.
const UNREACHABLE: Duration = Duration::from_secs(300);
/// A pull without a call for this long has ended.
const ABANDONED: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Options {
    pub(crate) index_keys: Vec<PublicKey>,
    pub(crate) index_repository: Option<IndexRepository>,
    pub(crate) cluster_index: bool,
    pub(crate) index_detect: bool,
    pub(crate) referrer_detect: bool,
}

impl Options {
    fn uses_signatures(&self) -> bool {
        !self.index_keys.is_empty() || self.index_repository.is_some()
    }

    /// Returns the keys that the node trusts now. Blocks.
    fn keys(&self) -> Vec<PublicKey> {
        let of_repository = self.index_repository.iter().flat_map(IndexRepository::keys);
        self.index_keys.iter().copied().chain(of_repository).collect()
    }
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
    pub(crate) lookups: Arc<Lookups>,
    /// When a read of each registry has last timed out, and how many have.
    unreachable: Mutex<HashMap<String, (Instant, u32)>>,
    /// The snapshots whose bootstrap is being made or checked.
    merges: Turns<u64>,
    queue: indexing::Queue,
    unproved: proof::Unproved,
}

#[derive(Debug, Default)]
struct Pull {
    staged: Option<Arc<Staged>>,
    /// The chain ID of the last call's layer.
    last: Option<String>,
    /// Until the first unpacked layer is committed.
    unsaved: Option<NotLazy>,
    /// Why a layer was last unpacked.
    reason: Option<NotLazy>,
}

/// The digest of the manifest, and the image's name: what was found beside it in one repository says nothing about
/// another.
type PullKey = (String, String);
type SharedPull = Arc<tokio::sync::Mutex<Pull>>;

impl PlainImages {
    /// Starts the tasks that index layers, and verify the indexes of other nodes. They go on even if all options are off.
    pub(crate) fn start(
        options: Options,
        tools: Indexer,
        mirror: Mirror,
        layout: Layout,
        meta: Arc<Meta>,
        daemons: Daemons,
    ) -> Arc<Self> {
        if let Some(repository) = options.index_repository.clone() {
            daemons.locations().set_index_repository(repository);
        }
        let (queue, layers) = indexing::Queue::new();
        let lookups = Arc::new(Lookups::new(options.clone(), daemons.clone()));
        let own = Arc::new(Self {
            options,
            tools,
            mirror,
            layout,
            meta,
            daemons,
            pulls: Mutex::default(),
            lookups,
            unreachable: Mutex::default(),
            merges: Turns::default(),
            queue,
            unproved: proof::Unproved::default(),
        });
        jobs::spawn(own.clone().keep_indexing(layers));
        jobs::spawn(own.clone().keep_proving());
        own
    }

    /// Returns the staged indexes and bootstrap of an image and the position of the layer with these labels, if its
    /// download is to be skipped. `parent` is the layer below. A `veto` is a reason to unpack, and does not end a pull
    /// that is staged already. `base` has the chain IDs of the unpacked layers on which it may rest, the lowest first.
    pub(super) async fn stage(
        &self,
        labels: &Labels,
        parent: Option<&Record>,
        base: &[String],
        veto: Option<NotLazy>,
    ) -> Option<(Arc<Staged>, usize)> {
        // Only eStargz can be lazy without the manifest, and it reports its own failures.
        let image = labels::reference(labels)?;
        let key = pull_key(labels)?;
        let pull = {
            let mut pulls = lock(&self.pulls);
            let (called, pull) = pulls.entry(key).or_insert_with(|| (Instant::now(), Arc::default()));
            *called = Instant::now();
            pull.clone()
        };
        let mut pull = pull.lock().await;

        // Once a layer of this pull is unpacked, the layer above it is unpacked without another attempt.
        let last = std::mem::replace(&mut pull.last, labels.get(labels::TARGET).cloned());
        let goes_on = last.is_some() && last.as_ref() == parent.and_then(|parent| parent.labels.get(labels::TARGET));
        if goes_on && pull.staged.is_none() {
            // Without a reason so far, the layer below was the last one with an index.
            let layer = labels
                .get(labels::LAYER_DIGEST)
                .and_then(|digest| labels::hex_of(digest));
            pull.reason.get_or_insert(match layer {
                Some(layer) if !self.options.uses_signatures() => NotLazy::NoIndex(layer),
                _ => NotLazy::OnlyLower,
            });
            return None;
        }

        let reason = match self.stage_layer(&mut pull, labels, &image, parent, base, veto).await {
            Ok(staged) => return Some(staged),
            Err(reason) => reason,
        };
        let is_on_lazy = parent.is_some_and(|parent| labels::content(&parent.labels) != Content::Files);
        log_not_lazy(&image, &reason, is_on_lazy);
        if matches!(reason, NotLazy::IndexRepository(..)) {
            self.lookups.note_index_failure();
        }
        pull.reason = Some(reason.clone());

        // The reason is saved for `doctor` when the unpacked layer is committed.
        pull.unsaved = (!is_on_lazy && reason != NotLazy::Off).then_some(reason);
        None
    }

    /// Returns the staged indexes and bootstrap of a pull with this layer's position, or why the layer must be
    /// unpacked. `veto` is such a reason that the caller knows.
    async fn stage_layer(
        &self,
        pull: &mut Pull,
        labels: &Labels,
        image: &Reference,
        parent: Option<&Record>,
        base: &[String],
        veto: Option<NotLazy>,
    ) -> Result<(Arc<Staged>, usize), NotLazy> {
        if self.options == Options::default() {
            // An eStargz layer needs none of the options.
            return Err(veto
                .filter(|_| labels::toc_digest(labels).is_some())
                .unwrap_or(NotLazy::Off));
        }
        if let Some(reason) = veto.filter(|_| pull.staged.is_none()) {
            return Err(reason);
        }
        let mut pulled = self.pulled(labels).await?;
        pulled.rest_on(base);

        // The first Prepare of a pull stages all its lazy layers. The result is kept until the last of them.
        let staged = match pull.staged.take().filter(|staged| pulled.position < staged.count) {
            Some(staged) => staged,
            None => Arc::new(self.stage_image(&pulled, labels, image, parent).await?),
        };
        pull.staged = (pulled.position + 1 < staged.count).then(|| staged.clone());
        Ok((staged, pulled.position))
    }

    /// Returns why a recent pull of this manifest by this name has unpacked a layer.
    pub(super) async fn reason_of(&self, manifest: &str, image: &Reference) -> Option<NotLazy> {
        let is_meant = |(digest, name): &PullKey| {
            digest == manifest && name.parse().is_ok_and(|name| record_name(&name) == record_name(image))
        };
        let pull = lock(&self.pulls).iter().find(|(key, _)| is_meant(key))?.1.1.clone();
        pull.lock().await.reason.clone()
    }

    /// Whether a node has shared a start of the image's repository on this architecture.
    pub(super) async fn cluster_has_profile(&self, image: &Reference) -> bool {
        let shared = self.mirror.profile(&image.name()).await;
        let shared = shared.inspect_err(|error| tracing::debug!(%error, "cannot ask the mirror for a profile"));
        let runs = profile::decode(&shared.unwrap_or_default()).unwrap_or_default();
        runs.iter().any(|run| profile::suits(run, host_architecture()))
    }

    /// Keeps the reason for which a layer that was just committed has been unpacked.
    pub(super) async fn save_reason(&self, record: &Record) {
        let Some(key) = pull_key(&record.labels) else { return };
        let pull = lock(&self.pulls).get(&key).map(|(_, pull)| pull.clone());
        // A commit must not wait for another pull of the image.
        let Some(reason) = pull.and_then(|pull| pull.try_lock().ok()?.unsaved.take()) else {
            return;
        };
        let layout = self.layout.clone();
        let id = record.id;
        if let Err(error) = blocking::run(move || reason.save(&layout, id, &key.0)).await {
            tracing::warn!(error = text::report(&*error), "cannot save why an image is unpacked");
        }
    }

    /// Returns the IDs of the keys on which a skipped layer rests, and which the node no longer has. Blocks.
    pub(super) fn removed_keys(&self, id: u64) -> Result<Vec<String>, SnapshotError> {
        signers::removed(&self.layout, id, &self.options.keys())
    }

    /// Whether the node's keys have signed the indexes of such a layer too, as after the change of a key. It rests on
    /// those from then on.
    pub(super) async fn is_signed_again(&self, record: &Record) -> bool {
        let renew = async {
            let route = self.daemons.routes().route(record, within(READ_TIMEOUT)).await?;
            signers::renew(&self.layout, record, &self.lookups.along(route).await?).await
        };
        let image = record.labels.get(labels::IMAGE_REF);
        let log = |error: &anyhow::Error| {
            tracing::info!(
                image,
                reason = text::report(&**error),
                "no current key has signed a layer of a removed key"
            );
        };
        Box::pin(renew).await.inspect_err(log).is_ok()
    }

    /// Whether the lazy `base` was skipped by a signature, for an image of this repository. Blocks.
    pub(super) fn is_signed_base_of(&self, image: &Reference, base: &Record) -> Result<bool, SnapshotError> {
        let is_own = labels::reference(&base.labels).is_some_and(|own| own.name() == image.name());
        Ok(is_own && labels::is_skipped(&base.labels) && !signers::removed(&self.layout, base.id, &[])?.is_empty())
    }

    /// Fails unless the image with these labels would be lazy on a node without its `base`, which was skipped for
    /// another image.
    pub(super) async fn check_lazy_alone(
        &self,
        labels: &Labels,
        image: &Reference,
        base: &Record,
    ) -> Result<(), NotLazy> {
        if self.options.cluster_index && labels::is_skipped(&base.labels) {
            let layers = stack::read_layers(&self.layout, base).await?;
            // The indexes of other nodes serve every image that has their layers.
            let mut claims = layers.iter().flat_map(|layer| &layer.claim);
            if claims.any(|claim| claim.signer.is_some()) {
                return Ok(());
            }
        }

        // Otherwise the image needs a signed index or an attached Nydus image of its own.
        let pulled = self.pulled(labels).await?;
        let route = self.route(labels, READ_TIMEOUT).await?;
        let mut reason = NotLazy::Off;
        if self.options.uses_signatures() {
            let lookup = self.lookups.along(route.clone()).await?;
            let Err(error) = Box::pin(lookup.find(&pulled)).await else {
                return Ok(());
            };
            reason = error.into();
        }
        let attached = Box::pin(detect::find(&self.options, &route, &pulled, image)).await?;
        attached.map(drop).ok_or(reason)
    }

    async fn pulled(&self, labels: &Labels) -> Result<Pulled> {
        let store = self.daemons.repositories().blob_directory().await?;
        let store = store.ok_or_else(|| anyhow!("containerd's content store is not known"))?;
        let labels = labels.clone();
        blocking::run(move || Pulled::read(&store, &labels)).await
    }

    /// Makes a bootstrap for a plain image from the first that works: its signed index, its Nydus variant, or the
    /// cluster's index.
    async fn stage_image(
        &self,
        pulled: &Pulled,
        labels: &Labels,
        image: &Reference,
        parent: Option<&Record>,
    ) -> Result<Staged, NotLazy> {
        // Shoal's own image has the mirror, which must not wait for itself to read its program.
        if pulled.is_shoal {
            return Err(NotLazy::OwnImage);
        }

        // A registry that has timed out repeatedly is not waited for again.
        let timeouts = lock(&self.unreachable).get(image.registry()).map(|(_, times)| *times);
        if timeouts.is_some_and(|times| times > 1) {
            return Err(NotLazy::Unreachable);
        }

        // Lazy reads would fail after the expiry of a password that only kubelet can renew.
        let daemons = self.daemons.clone();
        let unrenewable = blocking::run(move || Ok(daemons.routes().unrenewable())).await?;
        if unrenewable.contains(image) {
            return Err(NotLazy::Unrenewable);
        }

        let began = Instant::now();
        let reason = |error: anyhow::Error| {
            if let Some(SourceError::Deadline { .. }) = error.downcast_ref() {
                self.count_timeout(image.registry());
            }
            NotLazy::from(error)
        };
        let (source, staged) = async {
            let unsigned = match Box::pin(signed::stage(self, pulled, labels, image, parent)).await {
                Ok(staged) => return Ok(staged),
                Err(error) => reason(error),
            };
            let undetected = match self.stage_detected(pulled, labels, image, parent).await {
                Ok(Some(staged)) => return Ok(("its Nydus image", staged)),
                detected => detected.err().map(reason),
            };
            let indexed = self.stage_indexed(pulled, labels, image).await.map_err(reason);
            // If all three fail, `or` picks the reason that says the most.
            indexed
                .map(|staged| ("the cluster's index", staged))
                .map_err(|last| unsigned.or(undetected.unwrap_or(last)))
        }
        .await?;

        // Only unpacked layers give a 32-bit program the inode numbers of overlayfs. On a lazy layer it is too late for
        // that, and nydusd makes them small.
        let directory = staged.path().to_owned();
        let is_on_lazy = parent.is_some_and(|parent| labels::content(&parent.labels) != Content::Files);
        if !is_on_lazy && blocking::run(move || bootstrap::has_32_bit_program(&directory)).await? {
            return Err(NotLazy::Program32);
        }

        let layers = staged.count - pulled.position;
        tracing::info!(
            image = image.to_string(),
            source,
            layers,
            took = ?began.elapsed(),
            "layers of a plain image are read lazily"
        );
        Ok(staged)
    }

    fn count_timeout(&self, registry: &str) {
        let mut unreachable = lock(&self.unreachable);
        let times = unreachable.get(registry).map_or(0, |(_, times)| *times);
        unreachable.insert(registry.to_owned(), (Instant::now(), times + 1));
    }

    fn expire_pulls_and_outages(&self) {
        let ended: Vec<_> = lock(&self.pulls)
            .extract_if(|_, (called, _)| called.elapsed() >= ABANDONED)
            .collect();
        drop(ended);
        lock(&self.unreachable).retain(|_, (since, _)| since.elapsed() < UNREACHABLE);
    }

    /// Opens the route that nydusd will have for an image with these labels.
    async fn route(&self, labels: &Labels, deadline: Duration) -> Result<Route> {
        self.daemons.routes().route_for_pull(labels, within(deadline)).await
    }
}

fn log_not_lazy(image: &Reference, reason: &NotLazy, is_on_lazy: bool) {
    let what = if is_on_lazy {
        "the upper layers of an image are unpacked"
    } else {
        "a plain image is not read lazily"
    };
    if reason.is_fault() {
        tracing::warn!(%image, reason = reason.to_string(), "{what}");
    } else {
        tracing::info!(%image, reason = reason.to_string(), "{what}");
    }
}

fn within(deadline: Duration) -> RouteOptions {
    RouteOptions {
        deadline,
        prefetch_deadline: deadline,
        ..RouteOptions::default()
    }
}

fn pull_key(labels: &Labels) -> Option<PullKey> {
    Some((
        labels.get(labels::MANIFEST_DIGEST)?.clone(),
        labels::reference(labels)?.to_string(),
    ))
}

/// Fails unless nydusd will be able to read all `blobs`, and in ranges: containerd's credentials and CAs do not reach
/// it. It reads from the first, which should be small.
async fn check_readable(route: &Route, blobs: Vec<String>) -> Result<()> {
    let blobs: Vec<BlobId> = blobs.iter().map(|blob| blob.parse()).collect::<Result<_, _>>()?;
    let Some((first, others)) = blobs.split_first() else {
        return Ok(());
    };
    let sizes = try_join_all(Vec::from_iter(others.iter().map(|blob| route.size(blob))));
    // Only a read follows the redirect to the registry's storage.
    let read = route.read_from(first, 1..2, nydus_registry::Urgency::Demand, Default::default());
    // In an outage the mirror answers for blobs that no node may have. A download then fails at the pull, and not in
    // the container.
    let (_, (), served) = tokio::try_join!(sizes, route.confirm(first), read.map(Ok))?;
    // Its size is asked for only now: a mirror would have the read wait for that answer.
    if served.as_ref().is_ok_and(|served| !served.ignores_ranges) || route.size(first).await? <= 2 {
        return Ok(());
    }
    served?;
    bail!("its registry ignores ranges")
}
