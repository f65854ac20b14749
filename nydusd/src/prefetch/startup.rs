//! Streams the chunks that a start is expected to read, in that order.
//!
//! If a reader overtakes the stream, it continues at the reader's position and fetches the skipped chunks last.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use futures::stream::{self, StreamExt};
use nydus_registry::http::Bulk;
use tokio::time::Instant;

use super::bulk::{Failures, RateLimiter};
use super::forecast::Forecast;
use super::large_files;
use super::profile::{self, ChunkKey};
use super::recorder::MAX_DURATION;
use crate::cache::{CachedBlob, ranges};
use crate::fetch::{Cause, ChunkRef, ChunkRequest, FetchPriority, Permit, merge};

/// Candidates for the gap within a request, in KiB; the largest that adds at most [`OVERHEAD_PERCENT`] is used. A
/// request costs a registry (distribution 2.8) as much time as 100 KB cost a link of 200 Mbit/s.
const GAPS: [u64; 7] = [256, 192, 128, 96, 64, 48, 32];
const OVERHEAD_PERCENT: u64 = 15;
/// The size of a mirror's piece.
pub(crate) const PIECE: u64 = 1 << 20;
/// The least that the first request for a piece is charged if the mirror fetches whole pieces. A cluster needs several
/// pieces in flight, because each crosses two links.
const WHOLE_PIECE_COST: u64 = PIECE / 4;

/// Fetches `wanted` in order, at up to `rate` bytes per second (0: no limit).
pub(crate) async fn stream(wanted: &[ChunkRef], forecast: &Forecast, cause: Cause, rate: u64) {
    let room = wanted.first().map_or(0, |(blob, _)| blob.context.dir.max_ahead());
    let requests = plan(wanted, room);

    // The forecast maps a reader's miss to its request, so that the stream can jump there.
    forecast.expect(request_numbers(&requests));

    let listed = &HashSet::<_>::from_iter(wanted.iter().map(|(blob, at)| (Arc::as_ptr(blob).addr(), *at)));
    let failures = &Failures::default();
    let places = requests
        .iter()
        .enumerate()
        .map(|(number, request)| (place(request), number))
        .collect();
    let requests = requests.into_iter().enumerate().collect();
    let queue = Queue {
        requests,
        places,
        position: 0,
        pieces: HashSet::new(),
        limiter: RateLimiter::new(rate),
    };

    // The queue's permits limit the concurrency. Too many failures end the stream.
    let admitted = stream::unfold(queue, |mut queue| async move {
        if failures.are_too_many().await {
            return None;
        }
        queue.next(forecast).await.map(|next| (next, queue))
    });
    let work = admitted.for_each_concurrent(None, |(ChunkRequest { blob, chunks, .. }, permit)| async move {
        // A large file that the last start has streamed is fetched as a bulk transfer.
        let is_bulk = blob
            .try_cached()
            .is_some_and(|cached| large_files::is_expected(forecast, cached, chunks.start));
        let takes_all = blob.takes_whole_segments(cause);
        let is_taken = |at: &usize| {
            let is_in_segment = |cached: &CachedBlob| cached.layout.chunk(*at).container.is_some();
            takes_all
                || listed.contains(&(Arc::as_ptr(&blob).addr(), *at))
                || !blob.try_cached().is_some_and(is_in_segment)
        };
        let fetch = blob.prefetch_group(chunks.filter(is_taken).collect(), cause, Some(permit));
        let outcome = if is_bulk {
            Bulk::fixed().of(fetch).await
        } else {
            fetch.await
        };
        failures.record_outcome(&blob, outcome).await;
    });

    if tokio::time::timeout(MAX_DURATION, work).await.is_err() {
        tracing::debug!(after = ?MAX_DURATION, "start-up prefetch timed out");
    }
    forecast.expect(HashMap::new());
}

/// The requests that are still to be sent.
struct Queue {
    requests: BTreeMap<usize, ChunkRequest>,
    /// Their numbers by their [`place`], also of those that were sent.
    places: BTreeMap<(usize, usize), usize>,
    position: usize,
    /// The mirror's pieces that were requested, by the address of the blob's fetcher.
    pieces: HashSet<(usize, u64)>,
    limiter: RateLimiter,
}

impl Queue {
    /// Returns the next request when it may be sent.
    async fn next(&mut self, forecast: &Forecast) -> Option<(ChunkRequest, Permit)> {
        loop {
            // If a reader has overtaken the stream, it continues there, and wraps around to the skipped requests.
            if let Some(missed) = forecast
                .take_missed_request()
                .filter(|missed| self.requests.contains_key(missed))
            {
                self.position = missed;
            }
            self.position = *self.requests.range(self.position..).chain(&self.requests).next()?.0;
            let mut request = self.requests.remove(&self.position)?;
            self.absorb_following_requests(&mut request);
            let blob = &request.blob;
            let cached = request.blob.try_cached()?;
            let span = cached.span(request.chunks.clone().filter(|&at| cached.is_missing(at)));
            if span.is_empty() {
                continue;
            }
            let bytes = span.end - span.start;
            let due = self.limiter.reserve(Instant::now(), bytes);
            if due > Instant::now() {
                tokio::time::sleep_until(due).await;
            }

            // A mirror may fetch a whole piece for the first request in it, so that request is charged more.
            let is_new = self.pieces.insert((Arc::as_ptr(blob).addr(), span.start / PIECE));
            let cost = if is_new && blob.source.fetches_whole_pieces() {
                bytes.max(WHOLE_PIECE_COST)
            } else {
                bytes
            };
            let permit = blob.queue.admit(FetchPriority::Startup, cost).await;
            return Some((request, permit));
        }
    }

    /// Adds the requests that follow in the blob, if the link has room for bytes that are needed only later.
    fn absorb_following_requests(&mut self, request: &mut ChunkRequest) {
        if request.blob.queue.max_gap() == 0 {
            return;
        }
        for (_, number) in self.places.range(place(request)..).skip(1) {
            if !self.requests.get(number).is_some_and(|next| request.absorb(next)) {
                return;
            }
            self.requests.remove(number);
        }
    }
}

/// Returns the address of a request's fetcher, and its first chunk.
fn place(request: &ChunkRequest) -> (usize, usize) {
    (Arc::as_ptr(&request.blob).addr(), request.chunks.start)
}

/// Returns the number of the first request for each chunk.
fn request_numbers(requests: &[ChunkRequest]) -> HashMap<ChunkKey, usize> {
    let mut request_numbers = HashMap::new();
    for (number, ChunkRequest { blob, chunks, .. }) in requests.iter().enumerate().rev() {
        let chunks = blob
            .try_cached()
            .map_or(&[][..], |cached| cached.chunks(chunks.clone()));
        request_numbers.extend(chunks.iter().filter_map(|chunk| Some((profile::key(chunk)?, number))));
    }
    request_numbers
}

/// Merges chunks into requests, the most urgent first, up to `cap` stored bytes in total.
pub(crate) fn plan(wanted: &[ChunkRef], cap: u64) -> Vec<ChunkRequest> {
    let bytes = |requests: &[ChunkRequest]| requests.iter().map(|request| request.stored).sum::<u64>();
    let most = bytes(&merge(wanted, 0)) / 100 * (100 + OVERHEAD_PERCENT);
    let requests = GAPS
        .iter()
        .map(|gap| merge(wanted, gap << 10))
        .find(|requests| bytes(requests) <= most);
    let mut requests = requests.unwrap_or_else(|| merge(wanted, ranges::GAP));
    let mut total = 0;
    requests.retain(|request| {
        total += request.stored;
        total <= cap
    });
    requests
}
