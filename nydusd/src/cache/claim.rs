//! Claims: the exclusive right to fill a chunk, and the readers that wait for it.
//!
//! Dropping a [`Claim`] (error, panic, cancelled future) restores the chunk's state and wakes the waiters, which then
//! claim it themselves. Waiters get the verified bytes before the cache file has them. This is the only way in which a
//! fetched chunk reaches a waiting reader.
//!
//! Images with a common blob share its claims, but not its source. So an image that waits for the claim of another can
//! get a *rival* claim, which takes the chunk over if it has the bytes first.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use bytes::Bytes;
use nydus_host::sync::lock;
use nydus_registry::Priority;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::identity::Identity;
use super::layout::ChunkLayout;
use super::state::{ChunkState, Slot};

/// The image for which a chunk is fetched.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Claimant(pub usize);

/// Tells a prefetch that a reader waits for one of the chunks that it has claimed, so that the prefetch hurries or
/// gives way.
#[derive(Debug, Clone)]
pub(crate) struct DemandSignal {
    awaited: CancellationToken,
    priority: Priority,
    claimant: Claimant,
    began: Instant,
}

impl Default for DemandSignal {
    fn default() -> Self {
        Self::new(Priority::high(), Claimant::default())
    }
}

impl DemandSignal {
    /// `priority` is the priority that the fetch's request has at the mirror. A reader that waits for the fetch raises
    /// it.
    pub(crate) fn new(priority: Priority, claimant: Claimant) -> Self {
        Self {
            awaited: CancellationToken::new(),
            priority,
            claimant,
            began: Instant::now(),
        }
    }

    /// Completes as soon as a reader has signaled that it waits for one of the fetch's chunks.
    pub(crate) async fn raised(&self) {
        self.awaited.cancelled().await;
    }

    fn raise(&self) {
        self.awaited.cancel();
        self.priority.raise();
    }
}

/// With this handle a reader waits for a chunk that another fetch has claimed. The wait also ends if that fetch fails.
#[derive(Debug, Clone)]
pub(crate) struct InflightChunk {
    outcome: watch::Receiver<Option<Bytes>>,
    signal: DemandSignal,
}

impl InflightChunk {
    /// Tells the fetch that has claimed the chunk that a reader waits. A prefetch then has a short time to finish, or
    /// loses its claims to the reader.
    pub(crate) fn raise(&self) {
        self.signal.raise();
    }

    /// Raises the priority of the fetch's request at the mirror. Unlike [`Self::raise`], it sets a prefetch no time
    /// limit for giving up its claims.
    pub(crate) fn raise_priority(&self) {
        self.signal.priority.raise();
    }

    /// Returns when the fetch began, unless it is one of `claimant`.
    pub(crate) fn foreign_since(&self, claimant: Claimant) -> Option<Instant> {
        (self.signal.claimant != claimant).then_some(self.signal.began)
    }

    /// Waits for the chunk's uncompressed bytes. Returns `None` if the claim was dropped without them, so that the
    /// caller can claim the chunk.
    pub(crate) async fn wait(mut self) -> Option<Bytes> {
        if self.outcome.borrow().is_none() {
            self.outcome.changed().await.ok()?;
        }
        self.outcome.borrow().clone()
    }
}

/// With this handle a reader waits until any claim, present or future, delivers a chunk. The wait goes on if a fetch
/// fails. Unlike a claim, the handle does not block a fetch of the chunk.
#[derive(Debug)]
pub(crate) struct ExpectedChunk(watch::Receiver<Option<Bytes>>);

impl ExpectedChunk {
    /// Completes when a claim has published the chunk's bytes, or the blob's cache was closed.
    pub(crate) async fn wait(&mut self) {
        // The caller finds out from `bytes` which of the two has happened.
        drop(self.0.wait_for(Option::is_some).await);
    }

    /// Returns the plain bytes if a claim has published them.
    pub(crate) fn bytes(&self) -> Option<Bytes> {
        self.0.borrow().clone()
    }
}

/// The claims on the chunks of one cache file.
#[derive(Debug, Default)]
pub(super) struct Claims {
    /// The key is the chunk's offset in the uncompressed blob.
    /// An entry is removed only when a claim ends, so one whose waiters have left may stay until the chunk has been
    /// claimed again.
    entries: Mutex<HashMap<u64, Entry>>,
}

/// The state of a chunk that a fetch has claimed, or for which a reader waits with an [`ExpectedChunk`].
#[derive(Debug, Default)]
struct Entry {
    outcome: watch::Sender<Option<Bytes>>,
    /// Waiting readers use this signal to hurry the fetch that has claimed the chunk. It is `None` while the chunk is
    /// not claimed.
    signal: Option<DemandSignal>,
    /// The current [`Claim`] has a clone of this pointer. A claim that was taken over has an older one, and so learns
    /// that it must not write.
    holder: Arc<()>,
    /// The same pointer of each rival claim.
    rivals: Vec<(Claimant, Weak<()>)>,
}

impl Entry {
    fn is_published(&self) -> bool {
        self.outcome.borrow().is_some()
    }

    fn is_awaited(&self) -> bool {
        self.outcome.receiver_count() > 0 && !self.is_published()
    }
}

#[derive(Debug)]
pub(crate) enum ClaimResult {
    Ready,
    Claimed(Claim),
    Inflight(InflightChunk),
}

impl Claims {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Entry>> {
        lock(&self.entries)
    }

    pub(super) fn claim(self: &Arc<Self>, layout: &Arc<ChunkLayout>, at: usize, signal: &DemandSignal) -> ClaimResult {
        let slot = layout.slot(at);
        // Most chunks are cached already, so this first check avoids the lock. It is repeated under the lock.
        if slot.state() == ChunkState::Ready {
            return ClaimResult::Ready;
        }
        let mut entries = self.lock();
        let before = slot.state();
        if before == ChunkState::Ready {
            return ClaimResult::Ready;
        }
        let entry = entries.entry(layout.chunk(at).plain.start).or_default();
        match entry.signal.clone() {
            Some(signal) => ClaimResult::Inflight(InflightChunk {
                outcome: entry.outcome.subscribe(),
                signal,
            }),
            None => ClaimResult::Claimed(self.grant(entry, layout, at, signal.clone(), before)),
        }
    }

    /// Claims a chunk for a caller that has its bytes at hand, even if a fetch has claimed it. That fetch then stores
    /// nothing.
    ///
    /// Returns `None` if the chunk is ready or is being stored.
    pub(super) fn take_over(self: &Arc<Self>, layout: &Arc<ChunkLayout>, at: usize) -> Option<Claim> {
        let mut entries = self.lock();
        if layout.slot(at).state() == ChunkState::Ready {
            return None;
        }
        let entry = entries.entry(layout.chunk(at).plain.start).or_default();
        if entry.is_published() {
            return None;
        }
        // A prefetch that gets this signal gives up soon, instead of waiting for bytes that are no longer needed.
        if let Some(signal) = &entry.signal {
            signal.raise();
        }
        Some(self.grant(entry, layout, at, DemandSignal::default(), ChunkState::Absent))
    }

    /// Returns a rival claim for a chunk that a fetch has claimed, unless `claimant` has one already.
    pub(super) fn rival(self: &Arc<Self>, layout: &Arc<ChunkLayout>, at: usize, claimant: Claimant) -> Option<Claim> {
        let mut entries = self.lock();
        let entry = entries.get_mut(&layout.chunk(at).plain.start)?;
        entry.rivals.retain(|(_, holder)| holder.strong_count() > 0);
        if entry.is_published() || entry.rivals.iter().any(|(other, _)| *other == claimant) {
            return None;
        }
        let holder = Arc::default();
        entry.rivals.push((claimant, Arc::downgrade(&holder)));
        Some(Claim {
            claims: self.clone(),
            layout: layout.clone(),
            at,
            holder,
            final_state: ChunkState::Absent,
            is_rival: true,
        })
    }

    fn grant(
        self: &Arc<Self>,
        entry: &mut Entry,
        layout: &Arc<ChunkLayout>,
        at: usize,
        signal: DemandSignal,
        final_state: ChunkState,
    ) -> Claim {
        entry.signal = Some(signal);
        entry.holder = Arc::default();
        layout.slot(at).set(ChunkState::Claimed);
        Claim {
            claims: self.clone(),
            layout: layout.clone(),
            at,
            holder: entry.holder.clone(),
            final_state,
            is_rival: false,
        }
    }

    /// Returns a handle that waits for a chunk's bytes without claiming the chunk. Returns `None` if the chunk is
    /// cached and ready to be read.
    pub(super) fn expect(&self, layout: &ChunkLayout, at: usize) -> Option<ExpectedChunk> {
        let mut entries = self.lock();
        if layout.slot(at).state() == ChunkState::Ready {
            return None;
        }
        Some(ExpectedChunk(
            entries
                .entry(layout.chunk(at).plain.start)
                .or_default()
                .outcome
                .subscribe(),
        ))
    }

    /// Returns the bytes of a claimed chunk that is verified, and is still to be stored.
    pub(super) fn published(&self, chunk: &nydus_rafs::Chunk) -> Option<Bytes> {
        let entries = self.lock();
        entries.get(&chunk.plain.start)?.outcome.borrow().clone()
    }

    /// Returns whether a reader waits for any chunk.
    pub(super) fn has_waiters(&self) -> bool {
        self.lock().values().any(Entry::is_awaited)
    }

    /// Gives a cached chunk the state `now`, because its bytes in the cache file are gone or in doubt. Absent and
    /// claimed chunks keep their state.
    pub(super) fn mark_lost(&self, slot: &Slot, now: ChunkState) {
        let _entries = self.lock();
        if matches!(slot.state(), ChunkState::Ready | ChunkState::Unverified) {
            slot.set(now);
        }
    }

    /// Gives an absent chunk the state `now`, because the cache file turns out to have it. Any other chunk keeps its
    /// state.
    pub(super) fn mark_found(&self, slot: &Slot, now: ChunkState) {
        let _entries = self.lock();
        if slot.state() == ChunkState::Absent {
            slot.set(now);
        }
    }

    /// Makes a cached, unpinned chunk absent; returns whether it did.
    pub(super) fn evict(&self, slot: &Slot) -> bool {
        let _entries = self.lock();
        slot.evict()
    }
}

/// The exclusive right to fill one chunk.
#[derive(Debug)]
#[must_use = "dropping a claim releases the chunk"]
pub(crate) struct Claim {
    claims: Arc<Claims>,
    layout: Arc<ChunkLayout>,
    at: usize,
    holder: Arc<()>,
    final_state: ChunkState,
    is_rival: bool,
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

    /// Returns the chunk's entry, unless this claim has been taken over.
    fn entry<'e>(&self, entries: &'e mut HashMap<u64, Entry>) -> Option<&'e mut Entry> {
        entries
            .get_mut(&self.chunk().plain.start)
            .filter(|entry| Arc::ptr_eq(&entry.holder, &self.holder))
    }

    /// Returns whether a reader waits for this chunk.
    pub(crate) fn is_awaited(&self) -> bool {
        self.entry(&mut self.claims.lock())
            .is_some_and(|entry| entry.is_awaited())
    }

    /// Returns whether the cache file may have the chunk already, so that checking those bytes against the digest may
    /// save the fetch.
    pub(crate) fn is_unverified(&self) -> bool {
        self.final_state == ChunkState::Unverified
    }

    /// Records that the cache file's bytes failed verification, so that the chunk becomes absent if this claim is
    /// dropped.
    pub(super) fn mark_absent(&mut self) {
        self.final_state = ChunkState::Absent;
    }

    /// Returns the claim with which bytes at hand are published. A rival gets none if it comes too late.
    pub(super) fn with_bytes(self) -> Option<Self> {
        if self.is_rival {
            self.claims.take_over(&self.layout, self.at)
        } else {
            Some(self)
        }
    }

    /// Hands verified bytes to the waiting readers, after which the claim cannot be taken over.
    /// Returns `false`, and hands over nothing, if the claim has been taken over already.
    #[must_use = "a claim that was taken over must not write"]
    pub(super) fn publish(&self, bytes: Bytes) -> bool {
        let mut entries = self.claims.lock();
        let Some(entry) = self.entry(&mut entries) else {
            return false;
        };
        entry.outcome.send_replace(Some(bytes));
        true
    }

    /// Ends the claim and marks the chunk as ready, so that reads take it from the cache file.
    pub(super) fn commit(mut self) {
        self.final_state = ChunkState::Ready;
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut entries = self.claims.lock();
        let Some(entry) = self.entry(&mut entries) else { return };
        self.layout.slot(self.at).set(self.final_state);
        if entry.is_awaited() {
            // The claim ends without bytes. Sending `None` wakes the readers in `InflightChunk::wait`, which then claim
            // the chunk themselves. The entry is kept for the readers in `ExpectedChunk::wait`, which ignore `None` and
            // wait for a later claim.
            entry.signal = None;
            entry.outcome.send_replace(None);
        } else {
            entries.remove(&self.chunk().plain.start);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use nydus_rafs::{Algorithm, Chunk, ChunkIndex, Codec};

    use super::*;

    fn layout(states: &[ChunkState]) -> Arc<ChunkLayout> {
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
        Arc::new(ChunkLayout::new(
            (0..states.len()).map(chunk).collect(),
            slots,
            crate::cache::Scope::of(""),
        ))
    }

    fn claimed(result: ClaimResult) -> Claim {
        match result {
            ClaimResult::Claimed(claim) => claim,
            other => panic!("not claimed: {other:?}"),
        }
    }

    #[tokio::test]
    async fn dropped_claim_wakes_waiters() {
        let claims = Arc::new(Claims::default());
        let layout = layout(&[ChunkState::Absent]);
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
        let claims = Arc::new(Claims::default());
        let layout = layout(&[ChunkState::Unverified]);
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
        let claims = Arc::new(Claims::default());
        let layout = layout(&[ChunkState::Absent]);
        let claim = claimed(claims.claim(&layout, 0, &DemandSignal::default()));
        let ClaimResult::Inflight(chunk) = claims.claim(&layout, 0, &DemandSignal::default()) else {
            panic!("claimed twice")
        };
        assert!(claim.publish(Bytes::from_static(b"chunk")));
        assert_eq!(chunk.clone().wait().await.unwrap(), "chunk");
        assert_eq!(layout.slot(0).state(), ChunkState::Claimed);
        claim.commit();
        assert_eq!(chunk.wait().await.unwrap(), "chunk");
        assert!(matches!(
            claims.claim(&layout, 0, &DemandSignal::default()),
            ClaimResult::Ready
        ));
    }

    #[tokio::test]
    async fn waiters_get_bytes_without_commit() {
        let claims = Arc::new(Claims::default());
        let layout = layout(&[ChunkState::Absent]);
        let claim = claimed(claims.claim(&layout, 0, &DemandSignal::default()));
        let ClaimResult::Inflight(chunk) = claims.claim(&layout, 0, &DemandSignal::default()) else {
            panic!("claimed twice")
        };
        assert!(claim.publish(Bytes::from_static(b"chunk")));
        drop(claim);
        assert_eq!(chunk.wait().await.unwrap(), "chunk");
        assert_eq!(layout.slot(0).state(), ChunkState::Absent);
    }

    #[tokio::test]
    async fn first_of_two_images_delivers_the_chunk() {
        for rival_is_first in [true, false] {
            let claims = Arc::new(Claims::default());
            let layout = layout(&[ChunkState::Absent]);
            let original = claimed(claims.claim(&layout, 0, &DemandSignal::default()));
            let waiter = claims.expect(&layout, 0).unwrap();
            drop(claims.rival(&layout, 0, Claimant(1)).unwrap());
            let rival = claims.rival(&layout, 0, Claimant(1)).unwrap();
            assert!(claims.rival(&layout, 0, Claimant(1)).is_none(), "one for each image");

            let [first, second] = if rival_is_first {
                [rival, original]
            } else {
                [original, rival]
            };
            let first = first.with_bytes().unwrap();
            assert!(first.publish(Bytes::from_static(b"first")));
            assert!(!second.with_bytes().is_some_and(|late| late.publish(Bytes::new())));
            first.commit();
            assert_eq!(waiter.bytes().unwrap(), "first");
            assert_eq!(layout.slot(0).state(), ChunkState::Ready);
        }
    }

    /// Plays every sequence of five steps. The model has only what the module promises.
    #[test]
    fn any_order_of_claims_and_takeovers_has_one_writer_and_loses_no_waiter() {
        const STEPS: u32 = 8;
        for script in 0..STEPS.pow(5) {
            let claims = Arc::new(Claims::default());
            let layout = layout(&[ChunkState::Absent]);
            // The last one holds the right to fill the chunk, if `is_held`.
            let mut granted: Vec<Claim> = Vec::new();
            let mut is_held = false;
            let mut is_published = false;
            let mut is_ready = false;
            // Each waiter is paired with whether it should have woken.
            let mut joined: Vec<(InflightChunk, bool)> = Vec::new();
            let mut expecting: Vec<(ExpectedChunk, bool)> = Vec::new();
            for step in (0..5).map(|place| script / STEPS.pow(place) % STEPS) {
                match step {
                    0 => match claims.claim(&layout, 0, &DemandSignal::default()) {
                        ClaimResult::Ready => assert!(is_ready, "{script:o}"),
                        ClaimResult::Inflight(chunk) => {
                            assert!(is_held, "{script:o}");
                            joined.push((chunk, is_published));
                        }
                        ClaimResult::Claimed(claim) => {
                            assert!(!is_held && !is_ready, "{script:o}");
                            granted.push(claim);
                            is_held = true;
                        }
                    },
                    1 => {
                        let claim = claims.take_over(&layout, 0);
                        assert_eq!(claim.is_none(), is_ready || is_published, "{script:o}");
                        is_held |= claim.is_some();
                        granted.extend(claim);
                    }
                    2 => {
                        let chunk = claims.expect(&layout, 0);
                        assert_eq!(chunk.is_none(), is_ready, "{script:o}");
                        expecting.extend(chunk.map(|chunk| (chunk, is_published)));
                    }
                    3 if is_held => {
                        assert!(
                            granted.last().unwrap().publish(Bytes::from_static(b"chunk")),
                            "{script:o}"
                        );
                        is_published = true;
                        joined.iter_mut().for_each(|(_, wakes)| *wakes = true);
                        expecting.iter_mut().for_each(|(_, wakes)| *wakes = true);
                    }
                    4 | 5 if is_held => {
                        let claim = granted.pop().unwrap();
                        if step == 5 && is_published {
                            claim.commit();
                            is_ready = true;
                        }
                        is_held = false;
                        is_published = false;
                        joined.iter_mut().for_each(|(_, wakes)| *wakes = true);
                    }
                    6 if granted.len() > usize::from(is_held) => {
                        assert!(!granted[0].publish(Bytes::from_static(b"late")), "{script:o}");
                    }
                    7 if granted.len() > usize::from(is_held) => drop(granted.remove(0)),
                    _ => {}
                }
                let state = layout.slot(0).state();
                assert_eq!(
                    [state == ChunkState::Claimed, state == ChunkState::Ready],
                    [is_held, is_ready],
                    "{script:o}"
                );
            }
            for (chunk, wakes) in joined {
                assert_eq!(chunk.wait().now_or_never().is_some(), wakes, "{script:o}");
            }
            for (mut chunk, wakes) in expecting {
                assert_eq!(chunk.wait().now_or_never().is_some(), wakes, "{script:o}");
                assert_eq!(chunk.bytes().is_some(), wakes, "{script:o}");
            }
            assert!(!claims.has_waiters(), "{script:o}");
        }
    }

    #[test]
    fn mark_survives_state_changes() {
        let claims = Arc::new(Claims::default());
        let layout = layout(&[ChunkState::Absent]);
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
