//! Fetches all that an image lacks, behind every other request and only into free room.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, TryStreamExt as _};
use nydus_host::space::Size;
use nydus_host::window::{Bounds, Window};
use nydus_registry::http::Bulk;
use tokio::time::Instant;

use super::bulk::RateLimiter;
use crate::cache::{BLOCK, CachedBlob};
use crate::fetch::{FetchPriority, Fetcher, ReadError};

/// Stored bytes of a request.
const REQUEST: u64 = 1 << 20;
/// For the requests in flight. A reader that misses waits behind them on the link, so only a fast one gets more than four.
const BOUNDS: Bounds = Bounds {
    first: 4 * REQUEST,
    least: 4 * REQUEST,
    least_share: REQUEST,
    most: 32 * REQUEST,
    longest_round: Duration::from_millis(500),
};

/// Why an image stays incomplete.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Incomplete {
    #[error("the missing {0} do not fit into the cache without eviction: raise its quota, or free some space")]
    NoRoom(Size),
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// `rate` is in bytes per second; 0 is unlimited.
pub(crate) async fn run(blobs: &[Arc<Fetcher>], rate: u64) -> Result<(), Incomplete> {
    let mut all = Vec::new();
    for blob in blobs {
        all.push((blob, blob.cached().await?));
    }
    let absent = || all.iter().map(|(_, cached)| absent_bytes(cached, cached.all())).sum::<u64>();
    let has_room = |bytes: u64| bytes == 0 || blobs.iter().all(|blob| bytes <= blob.context.dir.free_room());
    let mut limiter = RateLimiter::new(rate);
    if !has_room(absent()) {
        return Err(Incomplete::NoRoom(Size(absent())));
    }
    let begin = Instant::now();
    let mut window = Window::new(BOUNDS);
    for &(blob, cached) in &all {
        let mut groups = cached.missing_groups(cached.all(), REQUEST).into_iter();
        let mut running = FuturesUnordered::new();
        loop {
            let free = ((window.size() / REQUEST) as usize).saturating_sub(running.len());
            for group in groups.by_ref().take(free) {
                let chunks = group.iter().min().map_or(0, |at| *at)..group.iter().max().map_or(0, |at| at + 1);
                if !has_room(absent_bytes(cached, chunks.clone())) {
                    return Err(Incomplete::NoRoom(Size(absent())));
                }
                let due = limiter.reserve(Instant::now(), cached.span_len(group));
                running.push(fetch(blob, chunks, due, window.size() > BOUNDS.least));
            }
            let Some(was_throttled) = running.try_next().await? else { break };
            window.advance(begin.elapsed(), 0, REQUEST, true);
            if was_throttled {
                window.narrow(begin.elapsed());
            }
        }
    }
    // Readers may be fetching the last chunks.
    let lacks = all.iter().any(|(_, cached)| cached.all().any(|at| cached.is_missing(at)));
    if lacks { Err(Incomplete::NoRoom(Size(absent()))) } else { Ok(()) }
}

/// Returns whether the source has refused a bulk request.
async fn fetch(blob: &Arc<Fetcher>, chunks: Range<usize>, due: Instant, is_bulk: bool) -> Result<bool, ReadError> {
    tokio::time::sleep_until(due).await;
    if is_bulk {
        let bulk = Bulk::default();
        match blob.prefetch_bulk(chunks.clone(), FetchPriority::Completion, &bulk).await {
            Ok(()) => return Ok(bulk.was_throttled()),
            Err(error) => {
                tracing::debug!(blob = %blob.id(), %error, "bulk request failed; repeating it through the queue");
            }
        }
    }
    blob.prefetch(chunks, REQUEST, FetchPriority::Completion).await.map(|()| is_bulk)
}

fn absent_bytes(cached: &CachedBlob, chunks: Range<usize>) -> u64 {
    let absent = chunks.filter(|&at| cached.state(at) == crate::cache::ChunkState::Absent);
    absent.map(|at| cached.layout.chunk(at).plain_len().next_multiple_of(BLOCK)).sum()
}
