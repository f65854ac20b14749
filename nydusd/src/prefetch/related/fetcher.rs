//! Fetches related files in order of likelihood, within a budget.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use futures::future::join;
use futures::stream::{FuturesUnordered, TryStreamExt};

use crate::cache::{ChunkBytes, ClaimResult, DemandSignal};
use crate::fetch::{Cause, ChunkRequest, FetchPriority, ReadError, coalesce, merge};
use crate::prefetch::forecast::Forecast;
use crate::prefetch::image::BlobRange;
use crate::prefetch::reuse;

/// Stored bytes that are fetched for one load of an image, as a multiple of what a round trip is worth.
pub(crate) const BUDGET: u64 = 32;
/// Unneeded stored bytes between two chunks of one request.
const GAP: u64 = 128 << 10;

/// The reason for a fetch, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Relation {
    /// The parts of a program or library that the dynamic linker reads.
    Headers,
    /// The rest of it.
    Code,
    /// Modules beside and below one that was read.
    Package,
    /// Packages beside those that were read.
    Siblings,
    /// Programs that another names.
    Helpers,
}

impl Relation {
    fn cause(self) -> Cause {
        match self {
            Self::Headers | Self::Code => Cause::Code,
            Self::Package => Cause::Package,
            Self::Siblings => Cause::Siblings,
            Self::Helpers => Cause::Helpers,
        }
    }
}

/// From its first fetch until it is dropped, read-ahead stops soon after the end of a file.
#[derive(Debug)]
pub(crate) struct RelatedFetcher {
    forecast: Arc<Forecast>,
    /// Stored bytes of the budget, including those of a request that has exceeded it.
    spent: AtomicU64,
}

impl RelatedFetcher {
    pub(crate) fn new(forecast: Arc<Forecast>, spent: u64) -> Self {
        Self {
            forecast,
            spent: AtomicU64::new(spent),
        }
    }

    pub(crate) fn spent(&self) -> u64 {
        self.spent.load(Relaxed)
    }

    /// Fetches the absent chunks of `ranges`, roughly in order.
    pub(crate) async fn fetch(&self, ranges: &[BlobRange], relation: Relation) -> Result<(), ReadError> {
        // This keeps the ordinary read-ahead from reaching far beyond the end of a file.
        self.forecast.related_fetch_began();

        // What a program is about to read outranks the startup prefetch. A guess does so only if that predicts poorly.
        let is_needed = relation <= Relation::Code || self.forecast.has_many_unexpected_misses();
        let priority = if is_needed {
            FetchPriority::Needed(relation as u8)
        } else {
            FetchPriority::Likely(relation as u8)
        };

        let mut wanted = Vec::new();
        for BlobRange { blob, plain } in ranges {
            let cached = blob.cached().await?;
            wanted.extend(
                cached
                    .absent(cached.layout.covering(plain))
                    .map(|at| (blob.clone(), at)),
            );
        }

        // Chunks that other cached blobs offer are copied. The rest is downloaded, as far as the cache has room.
        let (offered, wanted) = reuse::split(wanted).await;
        let mut room = wanted.first().map_or(0, |(blob, _)| blob.context.dir.max_ahead());
        let fits = |request: &ChunkRequest| {
            let has_room = request.stored <= room;
            if has_room {
                room -= request.stored;
            }
            has_room
        };
        let requests = coalesce(merge(&wanted, GAP))
            .into_iter()
            .take_while(fits)
            .map(|request| self.send(request, priority, relation));
        join(
            requests.collect::<FuturesUnordered<_>>().try_collect(),
            reuse::copy(&offered, priority),
        )
        .await
        .0
    }

    async fn send(
        &self,
        ChunkRequest { blob, chunks, stored }: ChunkRequest,
        priority: FetchPriority,
        relation: Relation,
    ) -> Result<(), ReadError> {
        let permit = blob.queue.admit(priority, stored).await;
        let Some(cached) = blob.try_cached().filter(|_| !blob.fetches_whole()) else {
            return Ok(());
        };
        // Headers are no guess: the dynamic linker reads them.
        let cause = relation.cause();
        if relation != Relation::Headers && !blob.may_guess(cause) {
            return Ok(());
        }
        let missing = cached.span_len(chunks.clone().filter(|&at| cached.is_missing(at)));
        if self.spent.fetch_add(missing, Relaxed) + missing > BUDGET * blob.round_trip_bytes() {
            return Ok(());
        }
        blob.prefetch_group(chunks.collect(), cause, Some(permit)).await
    }
}

impl Drop for RelatedFetcher {
    fn drop(&mut self) {
        self.forecast.related_fetch_ended();
    }
}

/// Returns bytes that are cached or in flight, without counting as a read.
pub(crate) async fn peek(BlobRange { blob, plain }: &BlobRange) -> Option<Vec<u8>> {
    let cached = blob
        .cached()
        .await
        .ok()
        .filter(|cached| cached.layout.outside(plain).is_none())?;
    let pin = cached.pin(plain);
    let mut fetched = ChunkBytes::new();
    for at in pin.chunks() {
        match cached.claim(at, &DemandSignal::default()) {
            ClaimResult::Ready => {}
            ClaimResult::Inflight(chunk) => {
                chunk.raise_priority();
                fetched.insert(at, chunk.wait().await?);
            }
            ClaimResult::Claimed(_) => return None,
        }
    }
    pin.peek(&fetched)
}
