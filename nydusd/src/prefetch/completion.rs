//! Fetches all that an image lacks, behind every other request and without evicting data in use.

use std::fs::{File, TryLockError};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt as _;
use futures::stream::{FuturesUnordered, TryStreamExt as _};
use nydus_host::space::Size;
use nydus_host::window::{Bounds, Window};
use nydus_registry::http::Bulk;
use tokio::time::Instant;

use super::bulk::RateLimiter;
use crate::cache::{BLOCK, CacheDir, CachedBlob};
use crate::fetch::{Cause, FetchPriority, Fetcher, ReadError};

/// Stored bytes of a request.
const REQUEST: u64 = 1 << 20;
/// For the requests in flight. A reader that misses waits behind them on the link, so only a fast one gets more than
/// four.
const BOUNDS: Bounds = Bounds {
    first: 4 * REQUEST,
    least: 4 * REQUEST,
    least_share: REQUEST,
    most: 32 * REQUEST,
    longest_round: Duration::from_millis(500),
};

/// The time in which both caches evict idle data: each looks at the disk once a second.
const EVICTION_TIME: Duration = Duration::from_secs(3);
const ROOM_POLL: Duration = Duration::from_millis(100);

/// The room that a completion may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Room {
    /// Nothing is evicted for it.
    Free,
    /// Idle data may give way.
    OfIdleData,
}

impl Room {
    /// Returns the bytes that may be added now. Blocks briefly.
    fn now(self, dir: &CacheDir) -> u64 {
        match self {
            Self::Free => dir.free_room(),
            Self::OfIdleData => dir.completion_room(),
        }
    }

    /// Returns whether `bytes` fit, or may fit once others have given way.
    fn may_fit(self, dir: &CacheDir, bytes: u64) -> bool {
        match self {
            Self::Free => bytes <= dir.free_room(),
            Self::OfIdleData => dir.may_complete(bytes),
        }
    }
}

/// Why an image stays incomplete.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Incomplete {
    #[error("the missing {missing} do not fit into the cache without eviction; {remedy}")]
    NoRoom { missing: Size, remedy: String },
    #[error("{0} were requested but not cached; if this repeats, check the cache's disk")]
    NotCached(Size),
    #[error("{0}")]
    NotLoaded(String),
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// Fetches all missing chunks of an image, blob by blob, for as long as the cache has room for them.
/// `rate` is in bytes per second; 0 is unlimited.
pub(crate) async fn run(blobs: &[Arc<Fetcher>], rate: u64, room: Room) -> Result<(), Incomplete> {
    let Some(dir) = blobs.first().map(|blob| &blob.context.dir) else {
        return Ok(());
    };
    let mut all = Vec::new();
    for blob in blobs {
        all.push((blob, blob.cached().await?));
    }
    let absent = || {
        all.iter()
            .map(|(_, cached)| absent_bytes(cached, cached.all()))
            .sum::<u64>()
    };
    let no_room = || Incomplete::NoRoom {
        missing: Size(absent()),
        remedy: dir.remedy(absent()),
    };
    if !room.may_fit(dir, absent()) {
        return Err(no_room());
    }

    // Daemons that share the directory take turns, or each would count on the same free space.
    let _turn = take_turn(dir).await;
    if let Some((first, _)) = all.first().filter(|_| absent() > 0) {
        // This looks up the equivalent layers of all blobs.
        first.source.others(first.id()).await;
    }
    for &(blob, cached) in &all {
        // A pass over a layer does not wait for idle data to give way.
        if (1..=room.now(dir)).contains(&absent_bytes(cached, cached.all())) {
            blob.fill_from_local_layers(cached).await;
        }
    }

    let begin = Instant::now();
    let mut limiter = RateLimiter::new(rate);
    let mut window = Window::new(BOUNDS);
    let mut has_fetched = false;
    for &(blob, cached) in &all {
        let mut groups = cached.missing_groups(cached.all(), REQUEST).into_iter().peekable();
        let mut running = FuturesUnordered::new();
        // The plain bytes of the running requests, which the disk does not show yet.
        let mut unwritten = 0;
        loop {
            // Each turn fills the window with requests, and then waits for one of them.
            while let Some(group) = groups.peek()
                && (running.len() as u64) < window.size() / REQUEST
            {
                let chunks = span(group);
                let bytes = absent_bytes(cached, chunks.clone());
                if unwritten + bytes > room.now(dir) {
                    if !running.is_empty() {
                        break;
                    }
                    // What was just fetched may displace idle data.
                    if !(has_fetched && room == Room::OfIdleData && room_appears(dir, bytes).await) {
                        return Err(no_room());
                    }
                }
                let due = limiter.reserve(Instant::now(), cached.span_len(group.iter().copied()));
                // Once the window has grown beyond its minimum, the requests are sent as a bulk transfer.
                let request = fetch(blob, chunks, due, window.size() > BOUNDS.least);
                running.push(request.map_ok(move |was_throttled| (bytes, was_throttled)));
                unwritten += bytes;
                groups.next();
            }
            let Some((bytes, was_throttled)) = running.try_next().await? else {
                break;
            };
            unwritten -= bytes;
            has_fetched = true;
            // This loop is the window's only reader (0), and has always waited, so its rate is that of the link.
            window.advance(begin.elapsed(), 0, REQUEST, true);
            if was_throttled {
                window.narrow(begin.elapsed());
            }
        }
    }

    // Readers may be fetching the last chunks.
    let lacks = all
        .iter()
        .any(|(_, cached)| cached.all().any(|at| cached.is_missing(at)));
    if lacks {
        Err(Incomplete::NotCached(Size(absent())))
    } else {
        Ok(())
    }
}

/// Waits until no other daemon completes an image in `dir`: each would count on the same free space.
async fn take_turn(dir: &CacheDir) -> Option<File> {
    let path = dir.path().filter(|_| dir.limits().follows_kubelet())?;
    let lock = async {
        let directory = File::open(path)?;
        loop {
            match directory.try_lock() {
                Ok(()) => return Ok(directory),
                Err(TryLockError::WouldBlock) => tokio::time::sleep(ROOM_POLL).await,
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
    };
    // A directory that was deleted comes back with the first chunk.
    lock.await
        .inspect_err(|error| tracing::debug!(%error, "cannot lock the cache for a completion"))
        .ok()
}

/// Returns the smallest range that has all chunks of `group`.
fn span(group: &[usize]) -> Range<usize> {
    let start = group.iter().min().map_or(0, |at| *at);
    let end = group.iter().max().map_or(0, |at| at + 1);
    start..end
}

/// Returns whether there is room for `bytes` within [`EVICTION_TIME`].
async fn room_appears(dir: &CacheDir, bytes: u64) -> bool {
    dir.review();
    let poll = async {
        while bytes > dir.completion_room() {
            tokio::time::sleep(ROOM_POLL).await;
        }
    };
    tokio::time::timeout(EVICTION_TIME, poll).await.is_ok()
}

/// Returns whether the source has refused a bulk request.
async fn fetch(blob: &Arc<Fetcher>, chunks: Range<usize>, due: Instant, is_bulk: bool) -> Result<bool, ReadError> {
    tokio::time::sleep_until(due).await;
    if is_bulk {
        let bulk = Bulk::default();
        match blob
            .prefetch_bulk(chunks.clone(), FetchPriority::Completion, Cause::Whole, &bulk)
            .await
        {
            Ok(()) => return Ok(bulk.was_throttled()),
            Err(error) => {
                tracing::debug!(blob = %blob.id(), %error, "bulk request failed; repeating it through the queue");
            }
        }
    }
    blob.prefetch(chunks, REQUEST, FetchPriority::Completion, Cause::Whole)
        .await
        .map(|()| is_bulk)
}

fn absent_bytes(cached: &CachedBlob, chunks: Range<usize>) -> u64 {
    let absent = chunks.filter(|&at| cached.state(at) == crate::cache::ChunkState::Absent);
    absent
        .map(|at| cached.layout.chunk(at).plain_len().next_multiple_of(BLOCK))
        .sum()
}
