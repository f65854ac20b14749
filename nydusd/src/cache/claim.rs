//! Who may fetch a chunk, who waits for it, and when it can be read.
//!
//! ```text
//!             claim                 commit
//!   absent ----------> claimed -------------------> ready
//!   unsure -------^       |  ^                        |
//!     ^                   |  bytes are published      | the cache file lost it
//!     +------ drop -------+  to those who wait        v
//!                                              absent, unsure
//! ```
//!
//! *Unsure* chunks were left by an earlier process whose end was not seen; they count as absent until their bytes
//! in the cache file were checked against the digest. A reader that saw *ready* reads without a lock. Whoever may
//! fetch a chunk holds a [`Claim`]; dropping it (error, panic, cancelled future) puts the chunk back as it was and
//! wakes the waiters, who then try themselves: no failure is remembered. Waiters are answered from the verified
//! bytes, before the cache file has them.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use nydus_registry::Priority;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::layout::Layout;

const STATE: u8 = 0x03;
const MARK: u8 = 0x80;

/// What is known of a chunk's bytes in the cache file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum ChunkState {
    /// Nothing that could be read.
    Absent = 0,
    /// Perhaps right; to be checked before use.
    Unverified = 1,
    /// Somebody is fetching or checking them.
    Claimed = 2,
    /// Verified and there.
    Ready = 3,
}

/// What has happened to a chunk since it was opened, for metrics.
#[derive(Debug, Clone, Copy)]
#[repr(u8)]
pub(super) enum Event {
    /// A request ahead of readers brought it.
    Prefetched = 0x10,
    /// A reader's own request brought it.
    Demanded = 0x20,
    Read = 0x40,
}

/// The state of one chunk, its events, and a mark that asks to be told when a reader comes by.
#[derive(Debug)]
pub(super) struct Slot(AtomicU8);

impl Slot {
    pub(super) fn new(state: ChunkState) -> Self {
        Self(AtomicU8::new(state as u8))
    }

    pub(super) fn state(&self) -> ChunkState {
        match self.0.load(Ordering::Acquire) & STATE {
            0 => ChunkState::Absent,
            1 => ChunkState::Unverified,
            2 => ChunkState::Claimed,
            _ => ChunkState::Ready,
        }
    }

    /// Returns whether the chunk is ready and carries no mark.
    pub(super) fn is_ready_unmarked(&self) -> bool {
        self.0.load(Ordering::Acquire) & (STATE | MARK) == ChunkState::Ready as u8
    }

    pub(super) fn note(&self, event: Event) {
        // Hot chunks are read by all processors: no write unless it is news.
        if !self.has(event) {
            self.0.fetch_or(event as u8, Ordering::AcqRel);
        }
    }

    pub(super) fn has(&self, event: Event) -> bool {
        self.0.load(Ordering::Relaxed) & event as u8 != 0
    }

    /// Asks that the next reader be noticed.
    pub(super) fn mark(&self) {
        self.0.fetch_or(MARK, Ordering::AcqRel);
    }

    /// Takes the mark away; returns whether there was one.
    pub(super) fn unmark(&self) -> bool {
        self.0.fetch_and(!MARK, Ordering::AcqRel) & MARK != 0
    }

    /// Changes the state and leaves the rest. Only under the lock of [`Claims`].
    fn set(&self, state: ChunkState) {
        let keep = |old: u8| Some(old & !STATE | state as u8);
        let _ = self.0.fetch_update(Ordering::AcqRel, Ordering::Acquire, keep);
    }
}

/// How a reader tells a fetch made ahead of readers that it now waits.
#[derive(Debug, Clone)]
pub(super) struct DemandSignal {
    awaited: CancellationToken,
    priority: Priority,
}

impl Default for DemandSignal {
    fn default() -> Self {
        Self::of(Priority::high())
    }
}

impl DemandSignal {
    /// For a fetch with this priority at a mirror.
    pub(super) fn of(priority: Priority) -> Self {
        Self { awaited: CancellationToken::new(), priority }
    }

    /// Returns when a reader waits.
    pub(super) async fn raised(&self) {
        self.awaited.cancelled().await;
    }
}

/// A fetch under way, as those see it who wait for it.
#[derive(Debug, Clone)]
pub(super) struct InflightChunk {
    outcome: watch::Receiver<Option<Bytes>>,
    raise: DemandSignal,
}

impl InflightChunk {
    /// Tells the fetch that a reader waits.
    pub(super) fn raise(&self) {
        self.raise.awaited.cancel();
        self.raise_priority();
    }

    /// Raises only its priority at a mirror.
    pub(super) fn raise_priority(&self) {
        self.raise.priority.raise();
    }

    /// Returns the chunk's plain bytes, or `None` when the claim was given back.
    pub(super) async fn wait(mut self) -> Option<Bytes> {
        match self.outcome.wait_for(Option::is_some).await {
            Ok(bytes) => bytes.clone(),
            Err(_) => None,
        }
    }
}

/// The claims on the chunks of one cache file.
#[derive(Debug, Default)]
pub(super) struct Claims {
    /// By the start of the chunk's plain bytes.
    flights: Mutex<HashMap<u64, InflightChunk>>,
}

/// What came of asking for a claim.
#[derive(Debug)]
pub(super) enum ClaimResult {
    /// The chunk can be read.
    Ready,
    /// The caller is to fetch it.
    Claimed(Claim),
    /// Somebody else fetches it.
    Inflight(InflightChunk),
}

impl Claims {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, InflightChunk>> {
        // The map is changed by single inserts and removes, which a panic elsewhere cannot leave half done.
        self.flights.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Claims the chunk at position `at`, if it is free.
    pub(super) fn claim(self: &Arc<Self>, layout: &Arc<Layout>, at: usize, raise: &DemandSignal) -> ClaimResult {
        let slot = layout.slot(at);
        if slot.state() == ChunkState::Ready {
            return ClaimResult::Ready;
        }
        let key = layout.chunk(at).plain.start;
        let mut flights = self.lock();
        let before = slot.state();
        match before {
            ChunkState::Ready => ClaimResult::Ready,
            ChunkState::Claimed => match flights.get(&key) {
                Some(flight) => ClaimResult::Inflight(flight.clone()),
                // State and flight change together under the lock, and claims keep their layout alive.
                None => unreachable!("a claimed chunk has a flight"),
            },
            ChunkState::Absent | ChunkState::Unverified => {
                let (sender, outcome) = watch::channel(None);
                flights.insert(key, InflightChunk { outcome, raise: raise.clone() });
                slot.set(ChunkState::Claimed);
                drop(flights);
                ClaimResult::Claimed(Claim {
                    claims: self.clone(),
                    layout: layout.clone(),
                    at,
                    sender,
                    final_state: before,
                })
            }
        }
    }

    /// Says that the cache file does not hold what was believed ready, or perhaps not; `now` is what is known. A chunk
    /// claimed meanwhile is left alone.
    pub(super) fn mark_lost(&self, slot: &Slot, now: ChunkState) {
        let _flights = self.lock();
        if slot.state() == ChunkState::Ready {
            slot.set(now);
        }
    }
}

/// The right and duty to bring one chunk.
#[derive(Debug)]
#[must_use = "dropping a claim gives the chunk back"]
pub(super) struct Claim {
    claims: Arc<Claims>,
    layout: Arc<Layout>,
    at: usize,
    sender: watch::Sender<Option<Bytes>>,
    final_state: ChunkState,
}

impl Claim {
    /// Returns the chunk's position.
    pub(super) fn at(&self) -> usize {
        self.at
    }

    /// Returns the chunk.
    pub(super) fn chunk(&self) -> &nydus_rafs::Chunk {
        self.layout.chunk(self.at)
    }

    pub(super) fn slot(&self) -> &Slot {
        self.layout.slot(self.at)
    }

    /// Returns whether a reader waits for this chunk. One receiver is that of [`Claims`].
    pub(super) fn is_awaited(&self) -> bool {
        self.sender.receiver_count() > 1
    }

    /// Returns whether the cache file may hold the chunk already.
    pub(super) fn is_unverified(&self) -> bool {
        self.final_state == ChunkState::Unverified
    }

    /// Says that what the cache file holds is not the chunk.
    pub(super) fn mark_absent(&mut self) {
        self.final_state = ChunkState::Absent;
    }

    /// Answers those who wait, with verified bytes.
    pub(super) fn publish(&self, bytes: Bytes) {
        self.sender.send_replace(Some(bytes));
    }

    /// Says that the cache file holds the verified bytes.
    pub(super) fn commit(mut self) {
        self.final_state = ChunkState::Ready;
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut flights = self.claims.lock();
        flights.remove(&self.chunk().plain.start);
        self.layout.slot(self.at).set(self.final_state);
        // The sender goes after the lock: waiters wake to a chunk that is ready, or theirs to claim.
    }
}

#[cfg(test)]
mod tests {
    use nydus_rafs::{Algorithm, Chunk, ChunkIndex, Codec};

    use super::*;

    fn layout(states: &[ChunkState]) -> Arc<Layout> {
        let chunk = |at: usize| Chunk {
            index: ChunkIndex(u32::try_from(at).unwrap()),
            plain: at as u64 * 4096..at as u64 * 4096 + 4096,
            stored: at as u64 * 100..at as u64 * 100 + 100,
            codec: Codec::Plain,
            encrypted: false,
            algorithm: Algorithm::Blake3,
            digest: None,
            container: None,
            crc32: None,
        };
        let slots = states.iter().map(|&state| Arc::new(Slot::new(state))).collect();
        Arc::new(Layout::new((0..states.len()).map(chunk).collect(), slots))
    }

    fn mine(look: ClaimResult) -> Claim {
        match look {
            ClaimResult::Claimed(claim) => claim,
            other => panic!("not mine: {other:?}"),
        }
    }

    #[tokio::test]
    async fn a_dropped_claim_gives_the_chunk_back_and_wakes_those_who_wait() {
        let (claims, layout) = (Arc::new(Claims::default()), layout(&[ChunkState::Absent]));
        let claim = mine(claims.claim(&layout, 0, &DemandSignal::default()));
        let ClaimResult::Inflight(flight) = claims.claim(&layout, 0, &DemandSignal::default()) else {
            panic!("claimed twice")
        };
        let waiter = tokio::spawn(flight.wait());
        drop(claim);
        assert_eq!(waiter.await.unwrap(), None);
        assert_eq!(layout.slot(0).state(), ChunkState::Absent);
        drop(mine(claims.claim(&layout, 0, &DemandSignal::default())));
    }

    #[tokio::test]
    async fn a_panic_gives_the_chunk_back() {
        let (claims, layout) = (Arc::new(Claims::default()), layout(&[ChunkState::Unverified]));
        let claim = mine(claims.claim(&layout, 0, &DemandSignal::default()));
        let task = tokio::spawn(async move {
            let _held = claim;
            panic!("on purpose");
        });
        assert!(task.await.is_err());
        assert_eq!(layout.slot(0).state(), ChunkState::Unverified);
    }

    #[tokio::test]
    async fn those_who_wait_are_answered_before_the_cache_file_has_the_bytes() {
        let (claims, layout) = (Arc::new(Claims::default()), layout(&[ChunkState::Absent]));
        let claim = mine(claims.claim(&layout, 0, &DemandSignal::default()));
        let ClaimResult::Inflight(flight) = claims.claim(&layout, 0, &DemandSignal::default()) else {
            panic!("claimed twice")
        };
        claim.publish(Bytes::from_static(b"chunk"));
        assert_eq!(flight.clone().wait().await.unwrap(), "chunk");
        assert_eq!(layout.slot(0).state(), ChunkState::Claimed);
        claim.commit();
        assert_eq!(flight.wait().await.unwrap(), "chunk");
        assert!(matches!(claims.claim(&layout, 0, &DemandSignal::default()), ClaimResult::Ready));
    }

    #[tokio::test]
    async fn bytes_published_and_then_not_cached_still_answer() {
        let (claims, layout) = (Arc::new(Claims::default()), layout(&[ChunkState::Absent]));
        let claim = mine(claims.claim(&layout, 0, &DemandSignal::default()));
        let ClaimResult::Inflight(flight) = claims.claim(&layout, 0, &DemandSignal::default()) else {
            panic!("claimed twice")
        };
        claim.publish(Bytes::from_static(b"chunk"));
        drop(claim);
        assert_eq!(flight.wait().await.unwrap(), "chunk");
        assert_eq!(layout.slot(0).state(), ChunkState::Absent);
    }

    #[test]
    fn a_mark_survives_changes_of_state_and_is_taken_once() {
        let (claims, layout) = (Arc::new(Claims::default()), layout(&[ChunkState::Absent]));
        let slot = layout.slot(0);
        let claim = mine(claims.claim(&layout, 0, &DemandSignal::default()));
        slot.mark();
        claim.commit();
        assert_eq!(slot.state(), ChunkState::Ready);
        assert!(!slot.is_ready_unmarked());
        assert!(slot.unmark());
        assert!(!slot.unmark());
        assert!(slot.is_ready_unmarked());
    }
}
