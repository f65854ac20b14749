//! A piece that is read out of order: first the ranges that callers wait for, then the rest (the *backfill*).
//!
//! A container's start reads a third of the bytes of the pieces that it touches. Each byte is still requested once, and only a complete
//! piece is cached. When a transfer breaks, an ordinary [`Run`] takes the piece over.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use http::StatusCode;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::FetchContext;
use super::run::Run;
use crate::cache::inflight::InflightPiece;
use crate::transfer::upstream::{Answer, UpstreamError, Via};

/// Fewer bytes at either end of a piece are not worth a request of their own.
const SMALLEST_REST: u64 = 64 << 10;
/// After so many requests for ranges of one piece, all the rest of it is requested.
const MOST_REQUESTS: usize = 8;
/// Incomplete pieces in memory; further ones are read in order.
const MOST_PIECES: u32 = 128;
/// Pieces that are backfilled at once: a new request competes with these.
const BACKFILLS: usize = 2;
/// How long no caller must have waited for the registry before a backfill begins.
const QUIET: Duration = Duration::from_millis(50);
/// After this time a backfill does not wait for a quiet link.
const LONGEST_DELAY: Duration = Duration::from_secs(10);

/// Returns the bytes of the piece at `extent` that are read first for a caller of `wanted`. nydusd reads ahead by itself; other
/// callers mostly continue where they stopped, so for them it is read to the end of the piece.
pub(crate) fn urgent_part(context: &FetchContext, wanted: &Range<u64>, extent: Range<u64>) -> Range<u64> {
    let skips_start = wanted.start.saturating_sub(extent.start) >= SMALLEST_REST;
    let skips_end = context.verifies && extent.end.saturating_sub(wanted.end) >= SMALLEST_REST;
    (if skips_start { wanted.start } else { extent.start })..(if skips_end { wanted.end } else { extent.end })
}

/// Limits incomplete pieces, and decides when they are completed.
#[derive(Debug)]
pub(crate) struct Backfill {
    pieces: Arc<Semaphore>,
    turns: Semaphore,
    /// Transfers that callers wait for, and when the last one ended.
    urgent: watch::Sender<(usize, Instant)>,
    draining: CancellationToken,
}

/// A transfer that holds backfills back for as long as this lives.
pub(super) struct Urgent<'b>(&'b Backfill);

impl Backfill {
    pub(super) fn new() -> Self {
        Self {
            pieces: Arc::new(Semaphore::new(MOST_PIECES as usize)),
            turns: Semaphore::new(BACKFILLS),
            urgent: watch::Sender::new((0, Instant::now())),
            draining: CancellationToken::new(),
        }
    }

    /// Reserves the memory of one incomplete piece.
    pub(super) fn reserve(&self) -> Option<OwnedSemaphorePermit> {
        self.pieces.clone().try_acquire_owned().ok()
    }

    /// Returns the number of incomplete pieces.
    pub(crate) fn pending(&self) -> usize {
        MOST_PIECES as usize - self.pieces.available_permits()
    }

    /// Completes all pieces without delay, so that the next process finds what was served.
    pub(crate) async fn drain(&self) {
        self.draining.cancel();
        drop(self.pieces.acquire_many(MOST_PIECES).await);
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
        while let Ok(ended) = urgent.wait_for(|(transfers, _)| *transfers == 0).await.map(|state| state.1)
            && ended.elapsed() < QUIET
        {
            tokio::time::sleep_until(ended + QUIET).await;
        }
    }
}

impl Drop for Urgent<'_> {
    fn drop(&mut self) {
        self.0.urgent.send_modify(|state| *state = (state.0 - 1, Instant::now()));
    }
}

/// The bytes of a piece that were not requested yet, in order.
#[derive(Debug)]
struct Unrequested(Vec<Range<u64>>);

impl Unrequested {
    /// Removes and returns those within `wanted`.
    fn take(&mut self, wanted: &Range<u64>) -> Vec<Range<u64>> {
        let (mut taken, mut left) = (Vec::new(), Vec::new());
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

/// The out-of-order read of the one piece that `run` has claimed.
pub(super) struct Sparse {
    pub(super) run: Run,
    /// The bytes of the blob that are read first.
    pub(super) first: Range<u64>,
    /// The answer to a request for them, if the check of the caller's right has made one.
    pub(super) opened: Option<Answer>,
    /// Those that further callers wait for.
    pub(super) wanted: mpsc::UnboundedReceiver<Range<u64>>,
    pub(super) _memory: OwnedSemaphorePermit,
}

impl Sparse {
    pub(super) async fn go(mut self) {
        let Some(claim) = self.run.claims.pop_front() else { return };
        match self.read(claim.inflight(), self.run.pin.extent(claim.piece())).await {
            Ok(()) if claim.inflight().missing() == 0 => self.run.commit(Via::Registry, claim).await,
            Ok(()) => {}
            Err(
                error @ (UpstreamError::Refused { .. } | UpstreamError::Busy { .. } | UpstreamError::Silent { .. }),
            ) => claim.fail(Arc::new(error)),
            Err(error) => {
                tracing::debug!(%error, path = self.run.context.path, "range request failed, reading the piece in order");
                claim.inflight().keep_prefix();
                self.run.claims.push_front(claim);
                self.run.go().await;
            }
        }
    }

    /// Fills the piece, unless all callers leave before its first byte.
    async fn read(&mut self, inflight: &InflightPiece, extent: Range<u64>) -> Result<(), UpstreamError> {
        let Self { run, first, opened, wanted, .. } = self;
        let (run, backfill) = (&*run, &run.fetcher.backfill);
        let begin = |range, opened, urgent| transfer(run, inflight, extent.start, range, opened, urgent);
        let latest = Instant::now() + if run.context.verifies { LONGEST_DELAY } else { Duration::ZERO };
        let mut unrequested = Unrequested(vec![extent.clone()]);
        unrequested.take(first);
        let mut transfers = FuturesUnordered::new();
        transfers.push(begin(first.clone(), opened.take(), Some(backfill.hold_back())));
        let (mut requests, mut _turn) = (1, None);
        while inflight.missing() > 0 {
            let is_idle = transfers.is_empty();
            tokio::select! {
                Some(done) = transfers.next() => done?,
                Some(range) = wanted.recv() => {
                    let mut ranges = unrequested.take(&range);
                    requests += ranges.len();
                    if requests > MOST_REQUESTS {
                        ranges.extend(unrequested.take(&extent));
                    }
                    transfers.extend(ranges.into_iter().map(|range| begin(range, None, Some(backfill.hold_back()))));
                }
                turn = backfill.turn(latest), if is_idle => {
                    _turn = turn;
                    transfers.extend(unrequested.take(&extent).into_iter().map(|range| begin(range, None, None)));
                }
                () = run.launch.left.notified(), if inflight.got() == 0 => {
                    if !inflight.wanted() && inflight.got() == 0 {
                        break;
                    }
                }
            }
        }
        Ok(())
    }
}

/// Reads the bytes `range` of the blob into the piece that begins at `base`.
async fn transfer(
    run: &Run,
    inflight: &InflightPiece,
    base: u64,
    range: Range<u64>,
    opened: Option<Answer>,
    _urgent: Option<Urgent<'_>>,
) -> Result<(), UpstreamError> {
    let upstream = &run.fetcher.upstream;
    let mut answer = match opened {
        Some(answer) => answer,
        None => upstream.send(Via::Registry, &run.context.request(range.clone())).await?,
    };
    run.accept(Via::Registry, &answer, &range)?;
    if answer.status != StatusCode::PARTIAL_CONTENT {
        return Err(run.invalid(Via::Registry, "answers a range with the whole blob".into()));
    }
    let mut at = range.start;
    while at < range.end {
        let bytes = upstream.next(&mut answer).await?;
        let bytes = bytes.ok_or_else(|| run.invalid(Via::Registry, "ended the body early".into()))?;
        let length = bytes.len().min(usize::try_from(range.end - at).unwrap_or(usize::MAX));
        inflight.insert(at - base, &bytes[..length]);
        at += length as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn each_byte_is_requested_once_and_as_soon_as_it_is_wanted(
            wishes in proptest::collection::vec((0u64..120, 1u64..40), 0..12),
        ) {
            let extent = 10..100;
            let (mut unrequested, mut requested) = (Unrequested(vec![extent.clone()]), Vec::new());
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
