//! Fetches the neighbours of a missed chunk, where a round trip is worth many of them.
//!
//! A blob has its files in the order of their paths. So the neighbours of a module are the rest of its package, and
//! those of a page are the code or the tensors around it. A miss in a large file takes chunks of that file, and any
//! other miss takes small files. A miss close to an earlier area doubles the radius. Misses that are never close to one
//! another, as those of random reads, soon take nothing.

use std::sync::{Arc, Mutex};

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use nydus_host::sync::lock;

use super::readahead::continues_file;
use super::reuse;
use crate::cache::CachedBlob;
use crate::fetch::{Cause, ChunkRequest, FetchPriority, Fetcher, MAX_REQUESTS, MIN_WORTH, ReadError, coalesce};

/// The largest radius, in round trips' worth. The first is half of one.
const MAX_RADIUS: u64 = 4;
/// Chunks that are looked at on each side.
const MAX_CHUNKS: usize = 8192;
/// Areas that are remembered for one blob.
const MAX_AREAS: usize = 64;
/// Isolated misses in a row that get an area.
const MAX_ISOLATED: usize = 8;

/// Those of one blob.
#[derive(Debug, Default)]
pub(crate) struct Neighbours(Mutex<Areas>);

#[derive(Debug, Default)]
struct Areas {
    /// The latest is last.
    all: Vec<Area>,
    /// Misses since the last one that was close to an area.
    isolated: usize,
}

#[derive(Debug)]
struct Area {
    /// Whether it is within one large file. Otherwise it leaves such files out.
    is_in_file: bool,
    /// Positions in the blob, in order. The miss is one of them.
    chunks: Vec<usize>,
    /// Stored bytes on each side of the miss.
    radius: u64,
}

impl Neighbours {
    /// Called when a reader has to request the chunk `at` itself. Returns whether its neighbours are taken care of.
    pub(super) fn on_miss(&self, blob: &Arc<Fetcher>, cached: &CachedBlob, at: usize) -> bool {
        if !blob.may_guess(Cause::Neighbours) {
            return false;
        }
        let Some(chunks) = self.choose(cached, at, blob.round_trip_bytes()) else {
            return false;
        };
        let context = &blob.context;
        let blob = blob.clone();
        context.spawn(async move {
            if let Err(error) = fetch(&blob, chunks, at).await {
                // A demand read retries, and reports the error.
                tracing::debug!(blob = %blob.id(), %error, "read-ahead failed");
            }
        });
        true
    }

    /// Returns the chunks to fetch around a miss at `at`; `None` if it gets only the ordinary read-ahead. `worth` is
    /// the number of bytes that are worth fetching to save one round trip.
    pub(crate) fn choose(&self, cached: &CachedBlob, at: usize, worth: u64) -> Option<Vec<usize>> {
        let is_in_file = is_in_large_file(cached, at);
        // Many programs read only a file's header.
        let is_header = is_in_file && (at == 0 || !continues_file(cached.layout.chunk(at - 1)));
        if worth <= MIN_WORTH || is_header {
            return None;
        }

        // An area is what an earlier miss fetched. A miss close to one doubles the radius, while a series of isolated
        // misses indicates random reads and gets nothing.
        let Areas { all, isolated } = &mut *lock(&self.0);
        let is_close = |area: &&Area| area.is_in_file == is_in_file && area.distance(cached, at) <= area.radius + worth;
        let widest = all.iter().filter(is_close).map(|area| area.radius).max();
        *isolated = if widest.is_some() { 0 } else { *isolated + 1 };
        let is_queued = all.iter().any(|area| area.chunks.binary_search(&at).is_ok());
        let radius = match widest {
            // The reader has overtaken an area, or its chunks were evicted.
            Some(_) if is_queued => return None,
            Some(widest) => (2 * widest).clamp(worth / 2, MAX_RADIUS * worth),
            None if *isolated <= MAX_ISOLATED => worth / 2,
            None => 0,
        };

        let area = Area::around(cached, at, radius);
        let others = Vec::from_iter(area.chunks.iter().copied().filter(|&other| other != at));
        if all.len() == MAX_AREAS {
            all.remove(0);
        }
        all.push(area);
        (radius > 0).then_some(others)
    }
}

impl Area {
    /// Collects about `radius` stored bytes of chunks on each side of `at`. Within a large file it stays in that file,
    /// and elsewhere it takes only small files.
    fn around(cached: &CachedBlob, at: usize, radius: u64) -> Self {
        let is_in_file = is_in_large_file(cached, at);
        let side = |others: &mut dyn Iterator<Item = usize>| {
            let mut taken = Vec::new();
            let mut bytes = 0;
            let mut last = at;
            for other in others.take(MAX_CHUNKS) {
                let has_left_file = is_in_file && !continues_file(cached.layout.chunk(other.min(last)));
                if has_left_file || bytes >= radius {
                    break;
                }
                if is_in_file || !is_in_large_file(cached, other) {
                    // The chunks of a batch or a gzip segment share their stored bytes.
                    let is_shared = cached.layout.chunk(last).stored == cached.layout.chunk(other).stored;
                    bytes += if is_shared { 0 } else { cached.span_len([other]) };
                    taken.push(other);
                    last = other;
                }
            }
            taken
        };
        let before = side(&mut (0..at).rev());
        let after = side(&mut (at + 1..cached.all().end));
        Self {
            is_in_file,
            radius,
            chunks: before.into_iter().rev().chain([at]).chain(after).collect(),
        }
    }

    /// Returns the stored bytes from its nearest end to the chunk `at`.
    fn distance(&self, cached: &CachedBlob, at: usize) -> u64 {
        cached.span_len([at, at.clamp(self.chunks[0], self.chunks[self.chunks.len() - 1])])
    }
}

/// Guesses whether a chunk is one of at least three of its file.
fn is_in_large_file(cached: &CachedBlob, at: usize) -> bool {
    let around = cached.chunks(at.saturating_sub(2)..cached.all().end.min(at + 2));
    let continues = |at: usize| continues_file(cached.layout.chunk(at));
    let is_own = continues(at) || (at > 0 && continues(at - 1));
    is_own && around.windows(2).any(|pair| pair.iter().all(continues_file))
}

/// Fetches the absent ones of `chunks`, the nearest to `center` first.
async fn fetch(blob: &Arc<Fetcher>, chunks: Vec<usize>, center: usize) -> Result<(), ReadError> {
    let cached = blob.cached().await?;
    let absent = chunks
        .into_iter()
        .flat_map(|at| cached.absent(at..at + 1))
        .map(|at| (blob.clone(), at));
    // What a donor has is copied quickly when it is read.
    let (_, wanted) = reuse::split(absent.collect()).await;
    let mut requests = coalesce(
        wanted
            .iter()
            .filter_map(|(blob, at)| ChunkRequest::new(blob, [*at].into_iter())),
    );
    requests.sort_by_key(|request| cached.span_len([center, request.chunks.start]));
    let requests = stream::iter(requests).map(|ChunkRequest { blob, chunks, stored }| async move {
        let permit = blob.queue.admit(FetchPriority::Unexpected, stored).await;
        if !blob.may_guess(Cause::Neighbours) {
            return Ok(());
        }
        blob.prefetch_group(chunks.collect(), Cause::Neighbours, Some(permit))
            .await
    });
    requests.buffer_unordered(2 * MAX_REQUESTS).try_collect().await
}
