//! What will be wanted, fetched before it is: hints from the image, in their order, behind every reader.
//!
//! Requests are bounded (`merging_size`) and come last on the [link](super::link). A source that fails is given time; after some failures
//! in a row prefetch gives up, readers do not.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::blob::Blob;
use super::error::ReadError;
use super::link::FetchPriority;
use super::runs;

/// Requests below this cost more than they bring; smaller settings are raised, as upstream does.
const MIN_MERGING: u64 = 128 << 10;
/// Largest request ahead of readers, whatever the settings say: a reader may have to wait for it.
const MAX_MERGING: u64 = 4 << 20;
/// Upstream never limits below this, and its template asks for 1 MiB/s; a drop-in is as fast.
const MIN_RATE: u64 = 16 << 20;
/// Failures in a row after which prefetch gives up.
const TRIES: u32 = 5;

/// Bytes of a blob that will be wanted.
#[derive(Debug, Clone)]
pub struct Hint {
    /// The blob.
    pub blob: Arc<Blob>,
    /// Its plain bytes; those that no chunk holds are passed over.
    pub plain: Range<u64>,
}

/// How fast hints are followed.
#[derive(Debug, Clone)]
pub struct PrefetchOptions {
    /// Requests under way at once (`threads_count`); 0 counts as 1.
    pub threads: usize,
    /// Stored bytes of one request at most (`merging_size`), between 128 KiB and 4 MiB.
    pub merging_size: u64,
    /// Stored bytes per second (`bandwidth_rate`), at least 16 MiB; 0: as fast as they come.
    pub bandwidth_rate: u64,
}

/// One request to be.
#[derive(Debug)]
pub(super) struct ChunkRequest {
    pub(super) blob: Arc<Blob>,
    pub(super) chunks: Range<usize>,
    pub(super) stored: u64,
}

impl ChunkRequest {
    /// For the chunks from the first to the last of these positions, and the rest of the batches at either end.
    pub(super) fn of(blob: &Arc<Blob>, at: impl Iterator<Item = usize> + Clone) -> Option<Self> {
        let (cached, first, last) = (blob.try_cached()?, at.clone().min()?, at.max()?);
        let all = cached.layout.chunks();
        let before = all[..first].iter().rev().take_while(|chunk| chunk.stored == all[first].stored).count();
        let after = all[last..].iter().take_while(|chunk| chunk.stored == all[last].stored).count();
        let chunks = first - before..last + after;
        let span = cached.span(chunks.clone());
        Some(Self { blob: blob.clone(), chunks, stored: span.end - span.start })
    }
}

/// Fetches `hints` in their order, behind every reader, until done or until `stop` is cancelled.
pub async fn prefetch(hints: Vec<Hint>, options: PrefetchOptions, stop: CancellationToken) {
    let merging = options.merging_size.clamp(MIN_MERGING, MAX_MERGING);
    let pace = tokio::sync::Mutex::new(RateLimiter::new(options.bandwidth_rate));
    let failures = Failures::default();
    if let Some(hint) = hints.first() {
        hint.blob.counters().prefetch_began.mark_once();
    }
    let last = hints.last().map(|hint| hint.blob.clone());
    let work = stream::iter(hints).then(|hint| requests(hint, merging)).flat_map(stream::iter).for_each_concurrent(
        options.threads.max(1),
        |ChunkRequest { blob, chunks, stored }| {
            let (pace, failures) = (&pace, &failures);
            async move {
                let Some(cached) = blob.try_cached() else { return };
                if failures.are_too_many().await || chunks.clone().all(|at| cached.readable_or_claimed(at)) {
                    return;
                }
                let due = pace.lock().await.reserve(Instant::now(), stored);
                tokio::time::sleep_until(due).await;
                failures.note(&blob, blob.ahead(cached, chunks, merging, FetchPriority::Bulk).await).await;
            }
        },
    );
    tokio::select! {
        () = work => {}
        () = stop.cancelled() => {}
    }
    if let Some(blob) = last {
        blob.counters().prefetch_ended.mark();
    }
}

/// Failed requests in a row.
#[derive(Debug, Default)]
pub(super) struct Failures(tokio::sync::Mutex<u32>);

impl Failures {
    pub(super) async fn are_too_many(&self) -> bool {
        *self.0.lock().await >= TRIES
    }

    pub(super) async fn note(&self, blob: &Blob, outcome: Result<(), ReadError>) {
        let mut failures = self.0.lock().await;
        let Err(error) = outcome else {
            *failures = 0;
            return;
        };
        *failures += 1;
        if *failures == TRIES {
            tracing::warn!(blob = %blob.id(), %error, "prefetch failed; chunks are fetched on demand");
        } else if *failures < TRIES {
            // Others wait for the lock, and that is meant: a source in trouble is not asked by all at once.
            tokio::time::sleep(Duration::from_millis(200) * *failures).await;
        }
    }
}

/// Cuts a hint into requests.
async fn requests(hint: Hint, merging: u64) -> Vec<ChunkRequest> {
    // Bytes outside of all chunks do not matter here: nothing is fetched for them.
    let cached = match hint.blob.cached(&(0..0)).await {
        Ok(cached) => cached,
        Err(error) => {
            tracing::debug!(blob = %hint.blob.id(), %error, "nothing to prefetch");
            return Vec::new();
        }
    };
    let stored = |&at: &usize| cached.layout.chunk(at).stored.clone();
    let groups = runs::group(cached.layout.covering(&hint.plain).collect(), stored, merging);
    groups.into_iter().filter_map(|group| ChunkRequest::of(&hint.blob, group.into_iter())).collect()
}

/// When the next request may go out.
#[derive(Debug)]
pub(super) struct RateLimiter {
    rate: u64,
    free: Option<Instant>,
}

impl RateLimiter {
    pub(super) fn new(rate: u64) -> Self {
        Self { rate: if rate == 0 { 0 } else { rate.max(MIN_RATE) }, free: None }
    }

    /// Books `bytes`; returns when they may be asked for.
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
    fn requests_are_spread_over_time_and_unused_time_is_not_saved_up() {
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
