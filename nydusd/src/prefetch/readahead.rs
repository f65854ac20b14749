//! Read-ahead within a blob: when it starts, how far it reaches, and at which priority. [`super::window`] selects the
//! chunks.

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use nydus_host::sync::lock;
use nydus_rafs::Chunk;

use super::forecast::{Forecast, MissKind};
use super::large_files::{self, LargeFileReaders, MIN_REST};
use super::neighbours::Neighbours;
use super::window::{MAX_CHUNKS, Windows};
use crate::cache::{BLOCK, CachedBlob};
use crate::fetch::{Cause, FetchPriority, Fetcher, Waiting};

/// After this many sequential stored bytes a reader waits for its own read-ahead, so its misses no longer throttle the
/// queue.
const LONG_READ: u64 = 8 << 20;
/// Until then read-ahead reaches as far as the reader has read, and at least this far: two adjacent page faults in a
/// library are not a sequential read.
const SHORT_REACH: u64 = 2 << 20;
/// Stored bytes that are read ahead beyond the end of a file while [related files](super::related) are fetched.
const BEYOND_FILE: u64 = 128 << 10;

/// The read-ahead state of one blob.
#[derive(Debug)]
pub(crate) struct ReadAhead {
    blob: Arc<Fetcher>,
    windows: Mutex<Windows>,
    neighbours: Neighbours,
    /// `None` if sequential readers get no window.
    large_files: Option<LargeFileReaders>,
}

/// A miss that is being served. It throttles prefetch until it is dropped.
#[must_use]
pub(crate) struct Miss<'r> {
    readahead: &'r ReadAhead,
    waiting: Option<Waiting<'r>>,
    deferred: Option<Plan>,
}

struct Plan {
    read: Range<usize>,
    /// Stored bytes after the read.
    reach: u64,
    priority: FetchPriority,
}

impl ReadAhead {
    pub(super) fn new(blob: Arc<Fetcher>, window_chunks: u32, amplify: u64) -> Self {
        let large_files = (window_chunks > 0).then(LargeFileReaders::default);
        let neighbours = Neighbours::default();
        Self {
            blob,
            neighbours,
            large_files,
            windows: Mutex::new(Windows::new(window_chunks, amplify)),
        }
    }

    fn windows(&self) -> MutexGuard<'_, Windows> {
        lock(&self.windows)
    }

    /// Plans the read-ahead for a read that waits for data, or has reached a chunk that an earlier read-ahead marked as
    /// its trigger. Returns `None` for other reads, and for the reader of a large file.
    pub(super) fn on_miss(&self, forecast: &Forecast, read: Range<usize>, waits: bool) -> Option<Miss<'_>> {
        let cached = self.blob.try_cached()?;
        let marks = read.clone().filter(|&at| cached.layout.slot(at).unmark()).count();
        if !waits && marks == 0 {
            return None;
        }
        let origin = self.windows().origin(&read);
        let sequential = cached.span_len([origin, read.start]);
        let is_long = sequential >= LONG_READ;
        // A miss is expected if the startup prefetch lists its chunks. The call also makes that prefetch jump there.
        let is_expected = forecast.record_miss(cached.chunks(read.clone())) == MissKind::Expected;

        // A reader that streams a large file is left to `large_files`.
        if let Some(readers) = &self.large_files
            && !self.blob.fetches_whole()
        {
            if readers.follow(&self.blob, cached, &read, waits) {
                return None;
            }
            let last = read.end - 1;
            if rest_of_file(cached, last, MIN_REST) >= MIN_REST {
                let first = origin.min(readers.origin(&read));
                let streams = if is_expected {
                    large_files::is_expected(forecast, cached, last)
                } else {
                    cached.span_len([first, read.start]) >= LONG_READ
                };
                if streams {
                    readers.add(&self.blob, first, last);
                    readers.follow(&self.blob, cached, &read, waits);
                    return None;
                }
            }
        }

        // The further a reader has come in sequence, the further read-ahead may reach.
        let mut priority = if forecast.has_many_unexpected_misses() {
            FetchPriority::Unexpected
        } else {
            FetchPriority::ReadAhead
        };
        let mut reach = if is_long {
            u64::MAX
        } else {
            sequential.max(SHORT_REACH).max(self.blob.context.max_request)
        };

        // While related files are prefetched by name, read-ahead need not reach far beyond the end of this one.
        let is_fetching_related = forecast.is_fetching_related() && !is_long;
        if is_fetching_related {
            let rest = rest_of_file(cached, read.end - 1, reach);
            reach = reach.min(rest.saturating_add(BEYOND_FILE)).max(sequential);
            if rest > 0 {
                priority = FetchPriority::Unexpected;
            }
        }

        // A waiting reader throttles prefetch, unless it has read so far that it waits for its own read-ahead.
        let waiting = (waits && !is_long).then(|| self.blob.queue.wait());
        let guesses = waits && !is_expected && forecast.may_guess() && !self.blob.fetches_whole();
        let unrequested = read.clone().find(|&at| guesses && cached.is_missing(at));
        let has_neighbours = unrequested.is_some_and(|at| self.neighbours.on_miss(&self.blob, cached, at));

        // No read-ahead is needed if the startup prefetch or the fetch of the neighbours covers this miss.
        let mut deferred = (!is_expected && !has_neighbours).then_some(Plan { read, reach, priority });
        // The rest of a file is likely enough to share the reader's round trip. Other neighbours must not compete with
        // its bytes.
        if is_fetching_related && let Some(plan) = deferred.take() {
            self.start(plan);
        }
        Some(Miss {
            readahead: self,
            waiting,
            deferred,
        })
    }

    fn start(&self, Plan { read, reach, priority }: Plan) {
        let Some(cached) = self.blob.try_cached() else { return };
        let end = cached
            .span(read.clone())
            .end
            .saturating_add(reach.min(self.blob.context.dir.max_ahead()));
        let stored_len = |at: usize| {
            let stored = &cached.layout.chunks().get(at)?.stored;
            (stored.end <= end).then_some(stored.end - stored.start)
        };
        let Some(window) = self.windows().after(read, stored_len) else {
            return;
        };
        if window.mark {
            cached.layout.slot(window.chunks.start).mark();
        }
        let blob = self.blob.clone();
        self.blob.context.spawn(async move {
            if let Err(error) = blob
                .prefetch(window.chunks, blob.context.max_request, priority, Cause::ReadAhead)
                .await
            {
                // A demand read retries, and reports the error.
                tracing::debug!(blob = %blob.id(), %error, "read-ahead failed");
            }
        });
    }
}

impl Miss<'_> {
    /// Starts the read-ahead that was deferred until the reader had its chunks.
    pub(crate) fn served(self) {
        drop(self.waiting);
        if let Some(plan) = self.deferred {
            self.readahead.start(plan);
        }
    }
}

/// Guesses whether the next chunk belongs to the same file. All chunks of a file but the last have the image's chunk
/// size, which is a power of two.
pub(crate) fn continues_file(chunk: &Chunk) -> bool {
    chunk.plain_len().is_power_of_two() && chunk.plain_len() >= BLOCK
}

/// Estimates the stored bytes of a file after its chunk at `at`, up to about `max`.
pub(crate) fn rest_of_file(cached: &CachedBlob, at: usize, max: u64) -> u64 {
    let chunks = &cached.layout.chunks()[at..];
    let distance = |chunk: &Chunk| chunk.stored.end.saturating_sub(chunks[0].stored.end);

    let last = chunks
        .iter()
        .take(MAX_CHUNKS)
        .find(|chunk| !continues_file(chunk) || distance(chunk) >= max);
    last.map_or(max, distance)
}
