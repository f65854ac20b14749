//! Fetches files that are related to what a program has read: in order of likelihood, and within a budget.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use futures::stream::{FuturesUnordered, TryStreamExt};

use super::blob::Blob;
use super::claim::{ChunkState, ClaimResult, DemandSignal};
use super::fill::ChunkBytes;
use super::link::FetchPriority;
use super::prefetch::ChunkRequest;
use super::{Forecast, Hint, ReadError, Store, startup};

/// Unneeded stored bytes between two chunks of one request.
const GAP: u64 = 128 << 10;

/// Why bytes are fetched; the first goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Relation {
    /// What the dynamic linker reads of a program or library.
    Headers,
    /// The rest of it.
    Code,
    /// Modules beside and below one that was read.
    Package,
    /// Packages beside those that were read.
    Siblings,
}

/// The fetches of related files for one image. From the first one until it is dropped, read-ahead stops soon after the end of a file.
#[derive(Debug)]
pub(crate) struct RelatedFetcher {
    forecast: Arc<Forecast>,
    budget: AtomicU64,
}

impl RelatedFetcher {
    /// Requests at most `budget` stored bytes.
    pub(crate) fn new(store: &Store, budget: u64) -> Self {
        Self { forecast: store.forecast.clone(), budget: AtomicU64::new(budget) }
    }

    /// Returns the stored bytes that it may still request.
    pub(crate) fn budget(&self) -> u64 {
        self.budget.load(Relaxed)
    }

    /// Fetches the chunks of `hints` that are absent, in about their order.
    pub(crate) async fn fetch(&self, hints: &[Hint], relation: Relation) -> Result<(), ReadError> {
        self.forecast.follow_files(true);
        let is_needed = relation <= Relation::Code || self.forecast.is_poor();
        let class = if is_needed { FetchPriority::Needed(relation) } else { FetchPriority::Likely(relation) };
        let mut wanted = Vec::new();
        for Hint { blob, plain } in hints {
            let cached = blob.cached(&(0..0)).await?;
            let is_wanted =
                |at: &usize| cached.cache.file().is_some() && cached.layout.slot(*at).state() == ChunkState::Absent;
            wanted.extend(cached.layout.covering(plain).filter(is_wanted).map(|at| (blob.clone(), at)));
        }
        let requests = startup::join(&wanted, GAP).into_iter().map(|request| self.send(request, class));
        requests.collect::<FuturesUnordered<_>>().try_collect().await
    }

    async fn send(
        &self,
        ChunkRequest { blob, chunks, stored }: ChunkRequest,
        class: FetchPriority,
    ) -> Result<(), ReadError> {
        let permit = blob.link().admit(class, stored).await;
        let Some(cached) = blob.try_cached().filter(|_| !blob.is_fetched_whole()) else { return Ok(()) };
        let missing = cached.span(chunks.clone().filter(|&at| !cached.readable_or_claimed(at)));
        if self.budget.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(missing.end - missing.start)).is_err() {
            self.budget.store(0, Relaxed);
            return Ok(());
        }
        blob.request_ahead(cached, chunks.collect(), Some(permit)).await
    }
}

impl Drop for RelatedFetcher {
    fn drop(&mut self) {
        self.forecast.follow_files(false);
    }
}

impl Blob {
    /// Returns bytes that are cached or on their way, without counting as a read. Only for hints: a cache file that another program
    /// has changed is not noticed.
    pub(crate) async fn peek(&self, plain: &Range<u64>) -> Option<Vec<u8>> {
        let (cached, mut fetched) = (self.cached(plain).await.ok()?, ChunkBytes::new());
        let chunks = cached.layout.covering(plain);
        for at in chunks.clone() {
            match cached.cache.claims().claim(&cached.layout, at, &DemandSignal::default()) {
                ClaimResult::Ready => {}
                ClaimResult::Inflight(flight) => {
                    flight.raise_priority();
                    fetched.insert(at, flight.wait().await?);
                }
                ClaimResult::Claimed(_) => return None,
            }
        }
        let mut bytes = vec![0; usize::try_from(plain.end - plain.start).ok()?];
        cached.copy(&mut bytes, plain, chunks, &fetched).ok().map(|()| bytes)
    }

    /// Returns the digest of the chunk that holds a plain byte, once the chunk table is known.
    pub(crate) fn digest_at(&self, plain: u64) -> Option<nydus_rafs::Digest> {
        let layout = &self.try_cached()?.layout;
        layout.chunk(layout.covering(&(plain..plain.saturating_add(1))).next()?).digest
    }
}
