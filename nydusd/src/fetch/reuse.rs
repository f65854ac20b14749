//! Takes chunks from the cached blobs of an image's repository in place of the network, and offers the image's blobs in
//! turn.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nydus_host::sync::lock;
use nydus_host::uncached;
use nydus_rafs::{BlobId, Chunk};
use tokio::sync::{Mutex, OnceCell, watch};

use super::source::ChunkSource;
use super::transfer::{FetchContext, blocking};
use crate::cache::{CachedBlob, ChunkBytes, Claim, Donors, Fill, Provenance, Scope};

/// What the blobs of one loaded image have in common.
#[derive(Debug)]
pub(crate) struct Reuse {
    pub(crate) repository: Scope,
    /// A snapshotter mounts an image by its labels, and checks the repository in them only before the first container.
    is_claimed: bool,
    /// `None` until the first scan has ended.
    donors: watch::Sender<Option<Arc<Donors>>>,
    /// Locked during a copy. A scan meanwhile would drop the deleted donors that the copy keeps open.
    pub(crate) copying: Mutex<()>,
}

impl Reuse {
    pub(crate) fn new(repository: Scope, is_claimed: bool) -> Self {
        Self {
            repository,
            is_claimed,
            donors: watch::Sender::default(),
            copying: Mutex::default(),
        }
    }

    /// Returns the same for another load of the image.
    pub(crate) fn renewed(&self) -> Self {
        Self::new(self.repository, self.is_claimed)
    }

    pub(crate) fn set_donors(&self, donors: Arc<Donors>) {
        self.donors.send_replace(Some(donors));
    }

    /// Waits for the first scan.
    pub(crate) async fn donors(&self) -> Arc<Donors> {
        let mut receiver = self.donors.subscribe();
        let scanned = receiver
            .wait_for(Option::is_some)
            .await
            .expect("the sender is borrowed");
        scanned.clone().unwrap_or_default()
    }

    fn try_donors(&self) -> Option<Arc<Donors>> {
        self.donors.borrow().clone()
    }
}

/// The part of one blob in that.
#[derive(Debug)]
pub(crate) struct BlobReuse {
    pub(crate) image: Arc<Reuse>,
    blob: BlobId,
    context: FetchContext,
    source: Arc<dyn ChunkSource>,
    provenance: Provenance,
    /// The first answer to whether the repository has the blob.
    is_served: OnceCell<bool>,
    /// The image's other repositories that were asked about the blob.
    asked: std::sync::Mutex<Vec<Scope>>,
    has_reused: AtomicBool,
}

impl BlobReuse {
    /// `None` if the image has no repository or no cache directory.
    pub(super) fn new(context: &FetchContext, blob: &BlobId, source: &Arc<dyn ChunkSource>) -> Option<Self> {
        Some(Self {
            image: context.reuse.clone()?,
            blob: blob.clone(),
            context: context.clone(),
            source: source.clone(),
            provenance: Provenance::new(context.dir.path()?, blob),
            is_served: OnceCell::new(),
            asked: std::sync::Mutex::default(),
            has_reused: AtomicBool::new(false),
        })
    }

    /// Returns whether a donor is known to have a chunk. Never waits.
    pub(crate) fn has_donor(&self, chunk: &Chunk) -> bool {
        self.image
            .donors
            .borrow()
            .as_ref()
            .is_some_and(|donors| donors.has(chunk))
    }

    /// Returns whether prefetch may take chunks. An image with a false label would otherwise move them into a blob that
    /// the next one can name.
    pub(super) async fn may_prefetch(&self) -> bool {
        let is_admitted = || !self.image.is_claimed || self.context.counters.reads.get() > 0;
        is_admitted() || *self.is_served.get_or_init(|| self.is_of_repository()).await || is_admitted()
    }

    /// Returns whether the repository has served the blob, and asks it if that is not known.
    pub(super) async fn is_of_repository(&self) -> bool {
        self.is_donor(self.image.repository).await || self.source.serves(&self.blob).await
    }

    /// Asks the image's other repositories about the blob, each once, and returns those that confirm it. containerd
    /// reuses a layer for all of them, so the image is mounted only from the first.
    ///
    /// They are those with its `top` blob. A common base is known in every repository that was ever used with it.
    pub(super) async fn confirming_repositories(&self, top: &BlobId) -> Vec<Scope> {
        let mut confirming = Vec::new();
        for route in self.source.others(top).await {
            let Some(repository) = route.repository().map(|name| Scope::of(&name)) else {
                continue;
            };
            if repository == self.image.repository || lock(&self.asked).contains(&repository) {
                continue;
            }
            lock(&self.asked).push(repository);
            if self.is_donor(repository).await || route.serves(&self.blob).await {
                confirming.push(repository);
            }
        }
        confirming
    }

    async fn is_donor(&self, repository: Scope) -> bool {
        let provenance = self.provenance.clone();
        blocking(move || provenance.is_donor(repository)).await == Some(true)
    }

    /// Makes the blob a donor for a repository that has confirmed it. Blocks.
    pub(super) fn offer(&self, repository: Scope, cached: &CachedBlob) {
        if let Err(error) = self.provenance.offer(repository, cached.layout.chunks()) {
            tracing::debug!(blob = %self.blob, %error, "cannot offer a blob to other versions of its image");
        }
    }

    /// Copies claimed chunks from donors, the other cached blobs of the repository. Returns those chunks, and the other
    /// claims. `fill` chooses by a chunk's length whether its write bypasses the page cache. Blocks.
    pub(super) fn take(
        self: &Arc<Self>,
        cached: &CachedBlob,
        claims: Vec<Claim>,
        fill: impl Fn(u64) -> Fill,
    ) -> (ChunkBytes, Vec<Claim>) {
        let mut taken = ChunkBytes::new();
        let Some(donors) = self.image.try_donors() else {
            return (taken, claims);
        };
        let mut rest = Vec::new();
        for claim in claims {
            let at = claim.at();
            let Some(verified) = donors.read(cached.layout.chunk(at)) else {
                rest.push(claim);
                continue;
            };

            // Copied chunks may be in no mirror, so the blob is marked for the mirrors to fetch later.
            self.mark_reused();
            let length = verified.chunk().plain_len();
            self.context.reused.add(length);
            self.context.dir.history().reused.add(length);
            let fill = if length < uncached::MIN_SIZE as u64 {
                Fill::Buffered
            } else {
                fill(length)
            };
            let (bytes, place) = cached.insert(claim, verified, fill);
            self.context.counters.count_chunk(place);
            taken.insert(at, bytes);
        }
        (taken, rest)
    }

    fn mark_reused(self: &Arc<Self>) {
        if !self.context.dir.keeps_files() || self.has_reused.swap(true, Ordering::Relaxed) {
            return;
        }
        // A reader must not wait for a file to be created: it may be the scanner that has to allow that.
        let reuse = self.clone();
        self.context.spawn_blocking(move || {
            if let Err(error) = reuse.provenance.mark_reused() {
                tracing::debug!(blob = %reuse.blob, %error, "cannot record that a blob has reused chunks");
                reuse.has_reused.store(false, Ordering::Relaxed);
            }
        });
    }
}
