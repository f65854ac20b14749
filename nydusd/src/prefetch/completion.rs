//! Fetches all that an image lacks, behind every other request and only into free room.

use std::sync::Arc;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use nydus_host::space::Size;
use tokio::time::Instant;

use super::bulk::RateLimiter;
use crate::cache::{BLOCK, CachedBlob};
use crate::fetch::{FetchPriority, Fetcher, ReadError};

/// Stored bytes of a request, and requests in flight. A reader that misses waits behind them on the link.
const REQUEST: u64 = 1 << 20;
const CONCURRENT: usize = 4;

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
    for &(blob, cached) in &all {
        let requests = stream::iter(cached.missing_groups(cached.all(), REQUEST)).map(|group| {
            let chunks = group.iter().min().map_or(0, |at| *at)..group.iter().max().map_or(0, |at| at + 1);
            if !has_room(absent_bytes(cached, chunks.clone())) {
                return Err(Incomplete::NoRoom(Size(absent())));
            }
            Ok((limiter.reserve(Instant::now(), cached.span_len(group)), chunks))
        });
        let fetch = |(due, chunks)| async move {
            tokio::time::sleep_until(due).await;
            Ok(blob.prefetch(chunks, REQUEST, FetchPriority::Completion).await?)
        };
        requests.try_for_each_concurrent(CONCURRENT, fetch).await?;
    }
    // Readers may be fetching the last chunks.
    let lacks = all.iter().any(|(_, cached)| cached.all().any(|at| cached.is_missing(at)));
    if lacks { Err(Incomplete::NoRoom(Size(absent()))) } else { Ok(()) }
}

fn absent_bytes(cached: &CachedBlob, chunks: std::ops::Range<usize>) -> u64 {
    let absent = chunks.filter(|&at| cached.state(at) == crate::cache::ChunkState::Absent);
    absent.map(|at| cached.layout.chunk(at).plain_len().next_multiple_of(BLOCK)).sum()
}
