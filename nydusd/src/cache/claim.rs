//! Claims: the exclusive right to fill a chunk, and the readers that wait for it.
//!
//! Dropping a [`Claim`] (error, panic, cancelled future) restores the chunk's state and wakes the waiters, which then claim it themselves.
//! Waiters get the verified bytes before the cache file has them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use nydus_registry::Priority;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::layout::Layout;
use super::state::{ChunkState, Slot};

/// How a reader tells a fetch made ahead of readers that it now waits.
#[derive(Debug, Clone)]
pub(crate) struct DemandSignal {
    awaited: CancellationToken,
    priority: Priority,
}

impl Default for DemandSignal {
    fn default() -> Self {
        Self::new(Priority::high())
    }
}

impl DemandSignal {
    /// For a fetch with this priority at a mirror.
    pub(crate) fn new(priority: Priority) -> Self {
        Self { awaited: CancellationToken::new(), priority }
    }

    /// Returns when a reader waits.
    pub(crate) async fn raised(&self) {
        self.awaited.cancelled().await;
    }
}

/// A fetch under way, as those see it who wait for it.
#[derive(Debug, Clone)]
pub(crate) struct InflightChunk {
    outcome: watch::Receiver<Option<Bytes>>,
    signal: DemandSignal,
}

impl InflightChunk {
    /// Tells the fetch that a reader waits.
    pub(crate) fn raise(&self) {
        self.signal.awaited.cancel();
        self.raise_priority();
    }

    /// Raises only its priority at a mirror.
    pub(crate) fn raise_priority(&self) {
        self.signal.priority.raise();
    }

    /// Returns the chunk's plain bytes, or `None` when the claim was given back.
    pub(crate) async fn wait(mut self) -> Option<Bytes> {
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
    inflight: Mutex<HashMap<u64, InflightChunk>>,
}

/// What came of asking for a claim.
#[derive(Debug)]
pub(crate) enum ClaimResult {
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
        self.inflight.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Claims the chunk at position `at`, if it is free.
    pub(super) fn claim(self: &Arc<Self>, layout: &Arc<Layout>, at: usize, signal: &DemandSignal) -> ClaimResult {
        let slot = layout.slot(at);
        if slot.state() == ChunkState::Ready {
            return ClaimResult::Ready;
        }
        let key = layout.chunk(at).plain.start;
        let mut inflight = self.lock();
        let before = slot.state();
        match before {
            ChunkState::Ready => ClaimResult::Ready,
            ChunkState::Claimed => match inflight.get(&key) {
                Some(chunk) => ClaimResult::Inflight(chunk.clone()),
                // State and flight change together under the lock, and claims keep their layout alive.
                None => unreachable!("a claimed chunk has a flight"),
            },
            ChunkState::Absent | ChunkState::Unverified => {
                let (sender, outcome) = watch::channel(None);
                inflight.insert(key, InflightChunk { outcome, signal: signal.clone() });
                slot.set(ChunkState::Claimed);
                drop(inflight);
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
        let _inflight = self.lock();
        if slot.state() == ChunkState::Ready {
            slot.set(now);
        }
    }
}

/// The right and duty to bring one chunk.
#[derive(Debug)]
#[must_use = "dropping a claim gives the chunk back"]
pub(crate) struct Claim {
    claims: Arc<Claims>,
    layout: Arc<Layout>,
    at: usize,
    sender: watch::Sender<Option<Bytes>>,
    final_state: ChunkState,
}

impl Claim {
    /// Returns the chunk's position.
    pub(crate) fn at(&self) -> usize {
        self.at
    }

    /// Returns the chunk.
    pub(crate) fn chunk(&self) -> &nydus_rafs::Chunk {
        self.layout.chunk(self.at)
    }

    /// Returns whether a reader waits for this chunk. One receiver is that of [`Claims`].
    pub(crate) fn is_awaited(&self) -> bool {
        self.sender.receiver_count() > 1
    }

    /// Returns whether the cache file may hold the chunk already.
    pub(crate) fn is_unverified(&self) -> bool {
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
        let mut inflight = self.claims.lock();
        inflight.remove(&self.chunk().plain.start);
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

    fn claimed(result: ClaimResult) -> Claim {
        match result {
            ClaimResult::Claimed(claim) => claim,
            other => panic!("not mine: {other:?}"),
        }
    }

    #[tokio::test]
    async fn a_dropped_claim_gives_the_chunk_back_and_wakes_those_who_wait() {
        let (claims, layout) = (Arc::new(Claims::default()), layout(&[ChunkState::Absent]));
        let claim = claimed(claims.claim(&layout, 0, &DemandSignal::default()));
        let ClaimResult::Inflight(chunk) = claims.claim(&layout, 0, &DemandSignal::default()) else {
            panic!("claimed twice")
        };
        let waiter = tokio::spawn(chunk.wait());
        drop(claim);
        assert_eq!(waiter.await.unwrap(), None);
        assert_eq!(layout.slot(0).state(), ChunkState::Absent);
        drop(claimed(claims.claim(&layout, 0, &DemandSignal::default())));
    }

    #[tokio::test]
    async fn a_panic_gives_the_chunk_back() {
        let (claims, layout) = (Arc::new(Claims::default()), layout(&[ChunkState::Unverified]));
        let claim = claimed(claims.claim(&layout, 0, &DemandSignal::default()));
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
        let claim = claimed(claims.claim(&layout, 0, &DemandSignal::default()));
        let ClaimResult::Inflight(chunk) = claims.claim(&layout, 0, &DemandSignal::default()) else {
            panic!("claimed twice")
        };
        claim.publish(Bytes::from_static(b"chunk"));
        assert_eq!(chunk.clone().wait().await.unwrap(), "chunk");
        assert_eq!(layout.slot(0).state(), ChunkState::Claimed);
        claim.commit();
        assert_eq!(chunk.wait().await.unwrap(), "chunk");
        assert!(matches!(claims.claim(&layout, 0, &DemandSignal::default()), ClaimResult::Ready));
    }

    #[tokio::test]
    async fn bytes_published_and_then_not_cached_still_answer() {
        let (claims, layout) = (Arc::new(Claims::default()), layout(&[ChunkState::Absent]));
        let claim = claimed(claims.claim(&layout, 0, &DemandSignal::default()));
        let ClaimResult::Inflight(chunk) = claims.claim(&layout, 0, &DemandSignal::default()) else {
            panic!("claimed twice")
        };
        claim.publish(Bytes::from_static(b"chunk"));
        drop(claim);
        assert_eq!(chunk.wait().await.unwrap(), "chunk");
        assert_eq!(layout.slot(0).state(), ChunkState::Absent);
    }

    #[test]
    fn a_mark_survives_changes_of_state_and_is_taken_once() {
        let (claims, layout) = (Arc::new(Claims::default()), layout(&[ChunkState::Absent]));
        let slot = layout.slot(0);
        let claim = claimed(claims.claim(&layout, 0, &DemandSignal::default()));
        slot.mark();
        claim.commit();
        assert_eq!(slot.state(), ChunkState::Ready);
        assert!(!slot.is_ready_unmarked());
        assert!(slot.unmark());
        assert!(!slot.unmark());
        assert!(slot.is_ready_unmarked());
    }
}
