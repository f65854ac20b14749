//! A piece that is read out of order: first the ranges that callers wait for, then the *remainder*.
//!
//! A container's start reads a third of the bytes of the pieces that it touches. Each byte is still requested once, and
//! only a complete piece is cached. When a transfer breaks, the scheduler has the piece read in order.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use nydus_scheduler::grid::PIECE;
use nydus_scheduler::port::ReadEnd;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::congestion::Arrival;
use super::context::FetchContext;
use super::registry_reads::{Body, Transfer};
use crate::origin::error::UpstreamError;

/// Fewer bytes at either end of a piece are not worth a separate request.
const MIN_REMAINDER: u64 = 64 << 10;
/// After this many range requests for one piece, all the rest of it is requested.
const MAX_REQUESTS: usize = 8;
/// Incomplete pieces in memory; further ones are read in order.
const MAX_INCOMPLETE: u32 = 128;
/// Remainders that are read at once: a new request competes with these.
const REMAINDERS: usize = 2;
/// How long no caller must have waited for the registry before a remainder begins.
const QUIET: Duration = Duration::from_millis(50);
/// After this time a remainder does not wait for a quiet link.
const MAX_REMAINDER_DELAY: Duration = Duration::from_secs(10);

/// Returns the bytes of the piece at `extent` that are read first for a caller of `wanted`. nydusd reads ahead by
/// itself; other callers mostly continue where they stopped, so for them it is read to the end of the piece.
pub(crate) fn urgent_part(context: &FetchContext, wanted: &Range<u64>, extent: Range<u64>) -> Range<u64> {
    let skips_start = wanted.start.saturating_sub(extent.start) >= MIN_REMAINDER;
    let skips_end = context.verifies && extent.end.saturating_sub(wanted.end) >= MIN_REMAINDER;
    (if skips_start { wanted.start } else { extent.start })..(if skips_end { wanted.end } else { extent.end })
}

/// Limits incomplete pieces, and decides when they are completed.
#[derive(Debug)]
pub(crate) struct Remainders {
    pieces: Arc<Semaphore>,
    turns: Semaphore,
    /// Transfers that callers wait for, and when the last one ended.
    urgent: watch::Sender<(usize, Instant)>,
    draining: CancellationToken,
}

/// A transfer that holds remainders back for as long as this lives.
pub(super) struct Urgent<'b>(&'b Remainders);

impl Remainders {
    pub(crate) fn new() -> Self {
        Self {
            pieces: Arc::new(Semaphore::new(MAX_INCOMPLETE as usize)),
            turns: Semaphore::new(REMAINDERS),
            urgent: watch::Sender::new((0, Instant::now())),
            draining: CancellationToken::new(),
        }
    }

    /// Reserves the memory of one incomplete piece.
    pub(crate) fn reserve(&self) -> Option<OwnedSemaphorePermit> {
        self.pieces.clone().try_acquire_owned().ok()
    }

    /// Returns the number of incomplete pieces.
    pub(crate) fn pending(&self) -> usize {
        MAX_INCOMPLETE as usize - self.pieces.available_permits()
    }

    /// Completes all pieces without delay, so that the next process finds what was served.
    pub(crate) async fn drain(&self) {
        self.draining.cancel();
        drop(self.pieces.acquire_many(MAX_INCOMPLETE).await);
    }

    pub(super) fn hold_back(&self) -> Urgent<'_> {
        self.urgent.send_modify(|(transfers, _)| *transfers += 1);
        Urgent(self)
    }

    async fn turn(&self, latest: Instant) -> Option<SemaphorePermit<'_>> {
        let in_turn = async {
            let turn = self.turns.acquire().await.ok();
            tokio::select! {
                () = self.quiet() => {}
                () = tokio::time::sleep_until(latest) => {}
            }
            turn
        };
        self.draining.run_until_cancelled(in_turn).await.flatten()
    }

    async fn quiet(&self) {
        let mut urgent = self.urgent.subscribe();
        while let Ok(ended) = urgent
            .wait_for(|(transfers, _)| *transfers == 0)
            .await
            .map(|state| state.1)
            && ended.elapsed() < QUIET
        {
            tokio::time::sleep_until(ended + QUIET).await;
        }
    }
}

impl Drop for Urgent<'_> {
    fn drop(&mut self) {
        self.0
            .urgent
            .send_modify(|state| *state = (state.0 - 1, Instant::now()));
    }
}

/// The bytes of a piece that were not requested yet, in order.
#[derive(Debug)]
struct Unrequested(Vec<Range<u64>>);

impl Unrequested {
    /// Removes and returns those within `wanted`.
    fn take(&mut self, wanted: &Range<u64>) -> Vec<Range<u64>> {
        let mut taken = Vec::new();
        let mut left = Vec::new();
        for range in &self.0 {
            let start = wanted.start.clamp(range.start, range.end);
            let end = wanted.end.clamp(start, range.end);
            taken.push(start..end);
            left.extend([range.start..start, end..range.end]);
        }
        left.retain(|range| !range.is_empty());
        taken.retain(|range| !range.is_empty());
        self.0 = left;
        taken
    }
}

/// Reads the request's one piece out of order: the bytes `first` of the blob, then any that other callers wait for,
/// then the remainder. `memory` is the permit for keeping an incomplete piece.
pub(super) async fn read_sparse(
    read: &Transfer,
    first: Range<u64>,
    memory: OwnedSemaphorePermit,
) -> Result<ReadEnd, UpstreamError> {
    let piece = read.request.pieces.start;
    let remainders = &read.driver.remainders;
    // Only for nydusd (the caller that `verifies`) does the remainder wait until the link is quiet.
    let max_delay = if read.context.verifies {
        MAX_REMAINDER_DELAY
    } else {
        Duration::ZERO
    };
    let latest = Instant::now() + max_delay;
    // The remainders of all pieces wait while such a guard lives.
    let urgent = remainders.hold_back();

    // With a known size, further callers' ranges are requested without waiting for the first answer.
    let known = read
        .request
        .size
        .and_then(|size| read.driver.store.pin(read.request.object.0, size));
    let (pin, opened) = match known {
        Some(pin) => (pin, None),
        None => match read.open(first.clone(), read.request.size).await? {
            Some((pin, body)) => (pin, Some(body)),
            None => return Ok(ReadEnd::RangesIgnored),
        },
    };
    let extent = pin.extent(piece.into());
    let size = pin.size();
    // There is nothing to do if the piece is cached, or a later read writes it.
    let Some(inflight) = read.take_over(&pin, piece, &[]).await else {
        return Ok(ReadEnd::Finished);
    };
    // The piece takes over the permit, and keeps it until it is on disk.
    read.hold(piece, Some(memory));

    let begin = |range, opened, urgent| read_range(read, range, size, opened, urgent);
    let mut unrequested = Unrequested(vec![extent.clone()]);
    let first = unrequested
        .take(&first)
        .pop()
        .map(|first| begin(first, opened, Some(urgent)));
    let mut transfers = FuturesUnordered::from_iter(first);
    let mut requests = 1;
    let mut _turn = None;
    // Ranges that callers demand are requested at once. The rest of the piece waits for its turn.
    while !(transfers.is_empty() && unrequested.0.is_empty()) {
        let is_idle = transfers.is_empty();
        tokio::select! {
            Some(done) = transfers.next() => done?,
            demands = inflight.demands() => {
                let mut ranges: Vec<_> = demands.iter().flat_map(|range| unrequested.take(range)).collect();
                requests += ranges.len();
                if requests > MAX_REQUESTS {
                    ranges.extend(unrequested.take(&extent));
                }
                transfers.extend(ranges.into_iter().map(|range| begin(range, None, Some(remainders.hold_back()))));
            }
            turn = remainders.turn(latest), if is_idle => {
                _turn = turn;
                transfers.extend(unrequested.take(&extent).into_iter().map(|range| begin(range, None, None)));
            }
        }
    }
    read.complete(piece, inflight.sum());
    Ok(ReadEnd::Finished)
}

/// Reads one range of a piece and delivers it to the readers. `opened` is its response if it was requested already, and
/// `_urgent` keeps background reads waiting until this one ends.
async fn read_range(
    read: &Transfer,
    range: Range<u64>,
    size: u64,
    opened: Option<Body>,
    _urgent: Option<Urgent<'_>>,
) -> Result<(), UpstreamError> {
    let ignored = || read.invalid("answers a range with the whole blob".into());
    let mut body = match opened {
        Some(body) => body,
        None => read.open(range.clone(), Some(size)).await?.ok_or_else(ignored)?.1,
    };

    let piece = read.request.pieces.start;
    let arrival = Arrival::begin(read.request.object, piece);
    while body.at < range.end {
        let at = body.at;
        let bytes = read.next(&mut body, range.end).await?;
        // If a starting container waits and the bytes come very slowly, long reads stop reading ahead.
        arrival.protect_start(&read.driver, body.at - range.start);
        // The bytes are copied, because a slice would hold its connection's whole buffer for seconds. The scheduler
        // hears at once of a range's first bytes, and of later ones in steps.
        read.deliver(piece, at % PIECE, Bytes::copy_from_slice(&bytes), at == range.start);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn each_byte_is_requested_once_on_demand(
            wishes in proptest::collection::vec((0u64..120, 1u64..40), 0..12),
        ) {
            let extent = 10..100;
            let mut unrequested = Unrequested(vec![extent.clone()]);
            let mut requested = Vec::new();
            for wanted in wishes.into_iter().map(|(at, length)| at..at + length).chain([extent.clone()]) {
                let taken: Vec<u64> = unrequested.take(&wanted).into_iter().flatten().collect();
                let new: Vec<u64> = wanted.filter(|at| extent.contains(at) && !requested.contains(at)).collect();
                prop_assert_eq!(&taken, &new);
                requested.extend(taken);
            }
            prop_assert!(unrequested.0.is_empty());
        }
    }
}
