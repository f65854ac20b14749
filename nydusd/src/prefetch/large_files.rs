//! Read-ahead for the sequential readers of large files, with a window that follows the link.
//!
//! It ends with the file. The first chunk of each request is marked, so that a reader of fetched chunks is noticed too.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use nydus_host::sync::lock;
use nydus_registry::http::Bulk;

use super::forecast::Forecast;
use super::readahead::continues_file;
use super::window::MAX_CHUNKS;
use crate::cache::CachedBlob;
use crate::fetch::{Cause, FetchPriority, Fetcher, MIN_WORTH};

/// Stored bytes that a file must have left. The ordinary read-ahead reaches as far.
pub(super) const MIN_REST: u64 = 16 << 20;
/// Stored bytes in a row that a start-up profile must have. Those of a large library are scattered.
const MIN_EXPECTED: u64 = 64 << 20;
/// Readers that are tracked per blob.
const MAX_READERS: usize = 64;
/// Threads that take blocks in turn are spread over the next part of the file. After so many chunks in sequence, a read
/// continues them although it is beyond the window, by up to the second number.
const DENSE_RUN: usize = 24;
const MAX_LEAD: usize = 64;
/// A wider window has larger requests instead of more, if `amplify_io` has its default.
const REQUESTS: u64 = 32;
/// On fast connections a window is split into only so many requests, because each costs processor time.
const MIN_REQUESTS: u64 = 8;
const DEFAULT_REQUEST: u64 = 1 << 20;
const MAX_REQUEST: u64 = 4 << 20;
/// A reader may want only a part of the file, so it gets at most this many times what it has read.
const AHEAD_FACTOR: u64 = 4;

static NEXT_ID: AtomicU64 = AtomicU64::new(0);

/// Those of one blob. In both lists the most recently seen is last.
#[derive(Debug, Default)]
pub(super) struct LargeFileReaders {
    readers: Mutex<Vec<Reader>>,
    /// The chunks that were read in sequence lately. A model loader has more threads than the ordinary
    /// read-ahead tracks.
    runs: Mutex<Vec<Range<usize>>>,
}

/// Positions are those of chunks in the blob.
#[derive(Debug)]
struct Reader {
    id: u64,
    first: usize,
    at: usize,
    /// The end of what was requested.
    until: usize,
    has_waited: bool,
    /// A request has left a gap.
    has_failed: Arc<AtomicBool>,
}

/// Whether the last start has read so much of a file from the chunk `at` on that this one is likely to stream it.
pub(super) fn is_expected(forecast: &Forecast, cached: &CachedBlob, at: usize) -> bool {
    let chunks = &cached.layout.chunks()[at..];
    let mut expected = chunks
        .iter()
        .take(MAX_CHUNKS)
        .take_while(|chunk| continues_file(chunk) && forecast.expects(chunk));
    expected.any(|chunk| chunk.stored.end >= chunks[0].stored.start + MIN_EXPECTED)
}

impl LargeFileReaders {
    /// Records a miss in a large file, and returns the first chunk of the run that it continues.
    pub(super) fn origin(&self, read: &Range<usize>) -> usize {
        let mut runs = lock(&self.runs);
        // A miss far inside a run is of an evicted chunk, and shows no sequence.
        runs.retain(|run| !(run.start <= read.start && read.end + 2 * MAX_LEAD < run.end));
        // The chunk after a miss may have been read ahead.
        let touches = |run: &mut Range<usize>| run.start <= read.end && read.start <= run.end + 2;
        let own = runs
            .extract_if(.., touches)
            .fold(read.clone(), |own, run| own.start.min(run.start)..own.end.max(run.end));
        if runs.len() == MAX_READERS {
            runs.remove(0);
        }
        let first = own.start;
        runs.push(own);
        first
    }

    /// Tracks a reader that has come from the chunk `first` to `at`.
    pub(super) fn add(&self, blob: &Fetcher, first: usize, at: usize) {
        let mut readers = lock(&self.readers);
        if readers.len() == MAX_READERS {
            readers.remove(0);
        }
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        readers.push(Reader {
            id,
            first,
            at,
            until: at + 1,
            has_waited: false,
            has_failed: Arc::default(),
        });
        blob.queue.forget_wait();
        // The ordinary read-ahead has requested the next bytes.
        blob.queue.window(|window, now| {
            window.advance(now, id, 0, false);
            if window.share() == window.size() {
                window.skip(MIN_REST / 2);
            }
        });
    }

    /// Finds the sequential reader that `read` continues, and fetches ahead of it; returns false if there is none. A
    /// reader has come from chunk `first` to `at`, and has requested up to `until`.
    pub(super) fn follow(&self, blob: &Arc<Fetcher>, cached: &CachedBlob, read: &Range<usize>, waits: bool) -> bool {
        let mut readers = lock(&self.readers);
        // The kernel's reads overtake each other, so after a long run a read a little beyond `until` still counts.
        let max_gap = blob.queue.max_backlog().min(blob.context.dir.max_ahead());
        let leads = |reader: &Reader| {
            reader.at >= reader.first + DENSE_RUN
                && read.start <= reader.until + MAX_LEAD
                && cached.span_len([reader.until, read.start]) <= max_gap
                && cached.chunks(reader.until - 1..read.start).iter().all(continues_file)
        };
        let continues = |reader: &&Reader| reader.at <= read.end && (read.start <= reader.until || leads(reader));

        // The window of one reader may reach into the part of the next.
        let nearest = readers
            .iter()
            .enumerate()
            .filter(|(_, reader)| continues(reader))
            .max_by_key(|(_, reader)| reader.at);
        let Some((index, _)) = nearest else {
            // A thread behind the others waits for what they have requested.
            let passed = readers
                .iter_mut()
                .find(|reader| (reader.first..reader.at).contains(&read.start));
            let Some(reader) = passed.filter(|_| !read.clone().any(|at| cached.is_missing(at))) else {
                return false;
            };
            reader.has_waited |= waits;
            return true;
        };

        // The reader advances, and is dropped at the end of its file or of the blob.
        let mut reader = readers.remove(index);

        // This call records the chunks as read in sequence.
        self.origin(&(reader.at..read.end));
        reader.advance(blob, cached, read.end - 1, waits);
        if continues_file(cached.layout.chunk(reader.at)) && reader.at + 1 < cached.all().end {
            readers.push(reader);
        } else {
            blob.queue.window(|window, _| window.leave(reader.id));
        }
        true
    }
}

impl Reader {
    /// Moves a sequential reader of a large file to chunk `to`, and requests the chunks ahead of it. `waits` tells
    /// whether this read has to wait for data.
    fn advance(&mut self, blob: &Arc<Fetcher>, cached: &CachedBlob, to: usize, waits: bool) {
        let offset = |at: usize| cached.layout.chunk(at).stored.start;
        let consumed = offset(to).saturating_sub(offset(self.at));
        self.at = self.at.max(to);
        let has_waited = std::mem::replace(&mut self.has_waited, waits);

        // While other reads compete for the link, this reader's rate says nothing about the best window size.
        let yields = blob.queue.is_contended();
        let (size, share) = blob.queue.window(|window, now| {
            if yields {
                window.skip(consumed + 1);
            }
            window.advance(now, self.id, consumed, has_waited);
            (window.size(), window.share())
        });

        // The distance ahead is limited by the room in the cache and the queue, by the reader's share of the window,
        // and by how much it has read.
        let room = blob.context.dir.max_ahead().min(blob.queue.max_backlog()) / (size / share);
        let earned = AHEAD_FACTOR * cached.span_len([self.first, self.at]).max(MIN_REST / 2);
        // Readers that have stopped still have a share for a while.
        let own = share.max(size.min(MIN_REST / 2));
        // The window learns nothing while a start competes. A wide link then stays busy with two round trips' worth.
        let usual = 2 * blob.round_trip_bytes();
        let ahead = room.min(match yields {
            true if blob.round_trip_bytes() > MIN_WORTH => usual,
            true => own.min(usual),
            false => own.min(earned),
        });

        // The request size adapts to the window, unless one is configured.
        let request = match blob.context.max_request {
            DEFAULT_REQUEST => {
                let affordable = blob.queue.bulk_request_size().min(size / MIN_REQUESTS);
                let wanted = affordable.max(size / REQUESTS).min(ahead / 2);
                // Few sizes let the buffers be reused.
                1 << wanted.clamp(DEFAULT_REQUEST, MAX_REQUEST).ilog2()
            }
            configured => configured,
        };

        // After a failure or a move into another file, the requests start again at the reader's position.
        let has_left_file = self.until < self.at && !continues_file(cached.layout.chunk(self.until - 1));
        if self.has_failed.swap(false, Ordering::Relaxed) || self.until == self.at || has_left_file {
            self.until = self.at + 1;
        }
        let is_in_file = |at: usize| at < cached.all().end && continues_file(cached.layout.chunk(at - 1));
        while is_in_file(self.until) && cached.span_len([self.at, self.until.max(self.at)]) <= ahead.max(2 * request) {
            let start = self.until;
            self.until += 1;
            while is_in_file(self.until) && cached.span_len([start, self.until]) <= request {
                self.until += 1;
            }

            // A read of a marked chunk is reported even if it hits the cache, which keeps the read-ahead going.
            cached.layout.slot(start).mark();
            if (start..self.until).any(|at| cached.is_missing(at)) {
                blob.context
                    .spawn(fetch(blob.clone(), start..self.until, self.has_failed.clone()));
            }
        }
    }
}

async fn fetch(blob: Arc<Fetcher>, chunks: Range<usize>, has_failed: Arc<AtomicBool>) {
    let bulk = Bulk::default();
    let outcome = blob
        .prefetch_bulk(chunks, FetchPriority::ReadAhead, Cause::ReadAhead, &bulk)
        .await;
    if bulk.was_throttled() || outcome.is_err() {
        blob.queue.window(|window, now| window.narrow(now));
    }
    if let Err(error) = outcome {
        // A demand read retries, and reports the error.
        tracing::debug!(blob = %blob.id(), %error, "read-ahead failed");
        has_failed.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_that_threads_take_in_turn_are_one_run() {
        let readers = LargeFileReaders::default();
        for at in (0..8).flat_map(|step| (step..64).step_by(8)) {
            readers.origin(&(at..at + 1));
        }
        assert_eq!([64, 500].map(|at| readers.origin(&(at..at + 1))), [0, 500]);
    }

    #[test]
    fn runs_of_many_threads_are_told_apart() {
        let readers = LargeFileReaders::default();
        for step in [0, 0, 2, 1, 3, 5, 7, 8] {
            for first in (0..3200).step_by(100) {
                assert_eq!(readers.origin(&(first + step..first + step + 1)), first);
            }
        }
        assert_eq!(readers.origin(&(20..21)), 20);
    }
}
