//! Claims: the exclusive right to fill a chunk, and the readers that wait for it.
//!
//! Dropping a [`Claim`] (error, panic, cancelled future) restores the chunk's state and wakes the waiters, which then claim it themselves.
//! Waiters get the verified bytes before the cache file has them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use nydus_host::sync::lock;
use nydus_registry::Priority;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::identity::Identity;
use super::layout::Layout;
use super::state::{ChunkState, Slot};

/// Tells a prefetch that a reader waits for it.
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
    /// `priority` is that of the request at a mirror.
    pub(crate) fn new(priority: Priority) -> Self {
        Self { awaited: CancellationToken::new(), priority }
    }

    /// Completes when a reader waits.
    pub(crate) async fn raised(&self) {
        self.awaited.cancelled().await;
    }
}

/// A waiter's handle to a claimed chunk.
#[derive(Debug, Clone)]
pub(crate) struct InflightChunk {
    outcome: watch::Receiver<Option<Bytes>>,
    signal: DemandSignal,
}

impl InflightChunk {
    pub(crate) fn raise(&self) {
        self.signal.awaited.cancel();
        self.raise_priority();
    }

    /// Raises the priority at a mirror, without starting the takeover timer.
    pub(crate) fn raise_priority(&self) {
        self.signal.priority.raise();
    }

    /// Returns the plain bytes; `None` if the claim was dropped without them.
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
    /// By plain offset.
    inflight: Mutex<HashMap<u64, InflightChunk>>,
}

#[derive(Debug)]
pub(crate) enum ClaimResult {
    Ready,
    Claimed(Claim),
    Inflight(InflightChunk),
}

impl Claims {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, InflightChunk>> {
        // Single inserts and removes leave the map consistent after a panic.
        lock(&self.inflight)
    }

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
                // State and map change together under the lock, and a claim keeps its layout alive.
                None => unreachable!("a claimed chunk is in the map"),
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

    /// Sets a cached chunk to `now`; leaves absent and claimed ones alone.
    pub(super) fn mark_lost(&self, slot: &Slot, now: ChunkState) {
        let _inflight = self.lock();
        if matches!(slot.state(), ChunkState::Ready | ChunkState::Unverified) {
            slot.set(now);
        }
    }

    /// Sets an absent chunk to `now`.
    pub(super) fn mark_found(&self, slot: &Slot, now: ChunkState) {
        let _inflight = self.lock();
        if slot.state() == ChunkState::Absent {
            slot.set(now);
        }
    }

    /// Makes a cached, unpinned chunk absent; returns whether it did.
    pub(super) fn evict(&self, slot: &Slot) -> bool {
        let _inflight = self.lock();
        slot.evict()
    }
}

/// The exclusive right to fill one chunk.
#[derive(Debug)]
#[must_use = "dropping a claim releases the chunk"]
pub(crate) struct Claim {
    claims: Arc<Claims>,
    layout: Arc<Layout>,
    at: usize,
    sender: watch::Sender<Option<Bytes>>,
    final_state: ChunkState,
}

impl Claim {
    pub(crate) fn at(&self) -> usize {
        self.at
    }

    pub(crate) fn chunk(&self) -> &nydus_rafs::Chunk {
        self.layout.chunk(self.at)
    }

    pub(super) fn identity(&self) -> Identity {
        self.layout.identity(self.at)
    }

    pub(super) fn slot(&self) -> &Arc<Slot> {
        self.layout.slot(self.at)
    }

    /// Returns whether a reader waits for this chunk. One receiver belongs to [`Claims`].
    pub(crate) fn is_awaited(&self) -> bool {
        self.sender.receiver_count() > 1
    }

    /// Returns whether the cache file may hold the chunk already.
    pub(crate) fn is_unverified(&self) -> bool {
        self.final_state == ChunkState::Unverified
    }

    /// Records that the cache file's bytes failed verification.
    pub(super) fn mark_absent(&mut self) {
        self.final_state = ChunkState::Absent;
    }

    /// Hands verified bytes to the waiters.
    pub(super) fn publish(&self, bytes: Bytes) {
        self.sender.send_replace(Some(bytes));
    }

    /// Marks the chunk ready.
    pub(super) fn commit(mut self) {
        self.final_state = ChunkState::Ready;
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut inflight = self.claims.lock();
        inflight.remove(&self.chunk().plain.start);
        self.layout.slot(self.at).set(self.final_state);
        // The sender is dropped after the lock, so waiters wake to a chunk that is ready or can be claimed.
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
        Arc::new(Layout::new((0..states.len()).map(chunk).collect(), slots, crate::cache::Scope::of("")))
    }

    fn claimed(result: ClaimResult) -> Claim {
        match result {
            ClaimResult::Claimed(claim) => claim,
            other => panic!("not claimed: {other:?}"),
        }
    }

    #[tokio::test]
    async fn dropped_claim_wakes_waiters() {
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
    async fn panic_releases_claim() {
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
    async fn waiters_get_bytes_before_commit() {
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
    async fn waiters_get_bytes_without_commit() {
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
    fn mark_survives_state_changes() {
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
