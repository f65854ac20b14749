//! Bulk prefetch: fetches a list of ranges in order, at the lowest priority.
//!
//! It backs off after a failure, and gives up after several in a row. It ends where it would evict data in use or its
//! own, and below the cache's `keep_free`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::stream::{self, StreamExt};
use nydusd_api::config::Prefetch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::image::BlobRange;
use crate::cache::{BLOCK, ranges};
use crate::fetch::{Cause, ChunkRequest, FetchContext, FetchPriority, Fetcher, ReadError};

/// Smaller settings of `merging_size` are raised to this, as upstream does.
const MIN_MERGING: u64 = 128 << 10;
/// Larger ones are lowered to this, because a reader may have to wait for the request.
const MAX_MERGING: u64 = 4 << 20;
/// The lowest effective `bandwidth_rate`, as upstream, whose template asks for 1 MiB/s.
const MIN_RATE: u64 = 16 << 20;
/// Failures in a row after which prefetch gives up.
const MAX_FAILURES: u32 = 5;

/// Fetches `ranges` in order, until done or until `stop` is cancelled.
pub(crate) async fn run(ranges: Vec<BlobRange>, config: Prefetch, stop: CancellationToken) {
    let Some(FetchContext { counters, dir, .. }) = ranges.first().map(|range| range.blob.context.clone()) else {
        return;
    };
    let dir = &dir;
    let room = &AtomicU64::new(dir.spare_room());
    let full = &CancellationToken::new();
    let max = config.batch_size.clamp(MIN_MERGING, MAX_MERGING);
    let limiter = &tokio::sync::Mutex::new(RateLimiter::new(config.bandwidth_limit));
    let failures = &Failures::default();

    counters.prefetch_began.mark_once();
    let requests = stream::iter(ranges)
        .then(|range| split(range, max))
        .flat_map(stream::iter);
    let requests = requests.take_until(full.cancelled());
    let work = requests.for_each_concurrent(
        config.threads.max(1),
        |ChunkRequest { blob, chunks, stored }| async move {
            let Some(cached) = blob.try_cached() else { return };
            if failures.are_too_many().await || !chunks.clone().any(|at| cached.is_missing(at)) {
                return;
            }

            // The request reserves its space in the cache. The first one that does not fit ends the prefetch.
            let missing = chunks.clone().filter(|&at| cached.is_missing(at));
            let size = missing
                .map(|at| cached.layout.chunk(at).plain_len().next_multiple_of(BLOCK))
                .sum();
            let take = |left: u64| left.min(dir.spare_room()).checked_sub(size);
            if room.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_err() {
                return full.cancel();
            }

            let due = limiter.lock().await.reserve(Instant::now(), stored);
            tokio::time::sleep_until(due).await;
            failures
                .record_outcome(
                    &blob,
                    blob.prefetch(chunks, max, FetchPriority::Bulk, Cause::Whole).await,
                )
                .await;
        },
    );

    tokio::select! {
        () = work => {}
        () = stop.cancelled() => {}
    }
    if full.is_cancelled() {
        tracing::info!("prefetch stopped at the cache's quota or keep_free; the rest is fetched on demand");
    }
    counters.prefetch_ended.mark();
}

/// Failed requests in a row.
#[derive(Debug, Default)]
pub(super) struct Failures(tokio::sync::Mutex<u32>);

impl Failures {
    pub(super) async fn are_too_many(&self) -> bool {
        *self.0.lock().await >= MAX_FAILURES
    }

    pub(super) async fn record_outcome(&self, blob: &Fetcher, outcome: Result<(), ReadError>) {
        let mut failures = self.0.lock().await;
        let Err(error) = outcome else {
            *failures = 0;
            return;
        };
        *failures += 1;
        if *failures == MAX_FAILURES {
            tracing::warn!(blob = %blob.id(), %error, "prefetch failed; chunks are fetched on demand");
        } else if *failures < MAX_FAILURES {
            // Sleeping under the lock makes all requests back off together.
            tokio::time::sleep(Duration::from_millis(200) * *failures).await;
        }
    }
}

async fn split(BlobRange { blob, plain }: BlobRange, max: u64) -> Vec<ChunkRequest> {
    let cached = blob
        .cached()
        .await
        .inspect_err(|error| tracing::debug!(blob = %blob.id(), %error, "nothing to prefetch"));
    let Ok(cached) = cached else { return Vec::new() };
    let groups = ranges::group(cached.layout.covering(&plain).collect(), |&at| cached.span([at]), max);
    groups
        .into_iter()
        .filter_map(|group| ChunkRequest::new(&blob, group.into_iter()))
        .collect()
}

/// Spaces requests by their size, without bursts.
#[derive(Debug)]
pub(super) struct RateLimiter {
    rate: u64,
    free: Option<Instant>,
}

impl RateLimiter {
    pub(super) fn new(rate: u64) -> Self {
        Self {
            rate: if rate == 0 { 0 } else { rate.max(MIN_RATE) },
            free: None,
        }
    }

    /// Returns when a request for `bytes` may be sent.
    pub(super) fn reserve(&mut self, now: Instant, bytes: u64) -> Instant {
        if self.rate == 0 {
            return now;
        }
        let due = self.free.map_or(now, |free| free.max(now));
        self.free = Some(due + Duration::from_secs_f64(bytes as f64 / self.rate as f64));
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limiter_allows_no_burst() {
        let now = Instant::now();
        let mut pace = RateLimiter::new(1);
        assert_eq!(pace.reserve(now, MIN_RATE), now);
        assert_eq!(pace.reserve(now, MIN_RATE), now + Duration::from_secs(1));
        let late = now + Duration::from_secs(60);
        assert_eq!(pace.reserve(late, MIN_RATE), late);
        assert_eq!(pace.reserve(late, MIN_RATE), late + Duration::from_secs(1));
        assert_eq!(RateLimiter::new(0).reserve(now, u64::MAX), now);
    }
}
