//! Delays the write of a piece that the node's nydusd is about to cache byte for byte, so that the disk takes those
//! bytes once.
//!
//! The piece stays in flight meanwhile, so callers and peers read it from memory. It is offloaded when nydusd confirms
//! that it has it. In every other case it is written: nydusd does not answer or does not want it, time or memory runs
//! out, or the mirror stops.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nydus_control::offload::{Inquiry, MAX_INQUIRED, Name, Presence};
use nydus_host::sync::lock;
use nydus_rafs::Digest;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::Driver;
use crate::cache::pieces::{PieceClaim, PieceSource};
use crate::cache::store::Pin;

/// The pieces that may wait in memory, of all blobs.
const CAPACITY: u32 = MAX_INQUIRED as u32;
/// The pause between two inquiries about a blob.
const INTERVAL: Duration = Duration::from_millis(15);
/// A piece may end in a chunk of nydusd's next request, which takes up to about a second.
const PATIENCE: Duration = Duration::from_secs(2);

/// The pieces whose writes are delayed.
#[derive(Debug)]
pub(super) struct DelayedWrites {
    /// A blob has an entry for as long as a task asks nydusd about it.
    by_blob: Mutex<HashMap<Digest, Vec<DelayedPiece>>>,
    memory: Arc<Semaphore>,
    is_closed: AtomicBool,
}

#[derive(Debug)]
struct DelayedPiece {
    claim: PieceClaim,
    source: PieceSource,
    since: Instant,
    memory: OwnedSemaphorePermit,
}

impl DelayedWrites {
    pub(crate) fn new() -> Self {
        let memory = Arc::new(Semaphore::new(CAPACITY as usize));
        Self {
            by_blob: Mutex::default(),
            memory,
            is_closed: AtomicBool::new(false),
        }
    }

    /// Delays no further piece, and waits until each present one is offloaded or being written.
    pub(crate) async fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        // The semaphore is never closed.
        drop(self.memory.acquire_many(CAPACITY).await);
    }

    fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    /// Moves the new pieces of a blob to `pieces`. If that stays empty, the blob's task must end.
    fn collect(&self, blob: &Digest, pieces: &mut Vec<DelayedPiece>) {
        let mut by_blob = lock(&self.by_blob);
        if let Some(new) = by_blob.get_mut(blob) {
            pieces.append(new);
        }
        if pieces.is_empty() {
            by_blob.remove(blob);
        }
    }
}

/// Decides between offloading and writing the new pieces of one blob.
#[derive(Debug, Clone)]
pub(super) struct Offloader {
    pub driver: Arc<Driver>,
    pub pin: Pin,
}

impl Offloader {
    /// Takes a complete piece, or returns it if it has to be written now.
    pub(super) fn delay(self, claim: PieceClaim, source: PieceSource) -> Result<(), PieceClaim> {
        let delayed = &self.driver.delayed_writes;
        // The permit comes first, so that a concurrent `close` waits for this piece.
        let Ok(memory) = delayed.memory.clone().try_acquire_owned() else {
            return Err(claim);
        };
        if delayed.is_closed() || self.pin.daemon().is_none() || self.needs_own_copy(&claim) {
            return Err(claim);
        }
        let piece = DelayedPiece {
            claim,
            source,
            since: Instant::now(),
            memory,
        };
        match lock(&delayed.by_blob).entry(self.pin.digest()) {
            Entry::Occupied(entry) => entry.into_mut().push(piece),
            Entry::Vacant(entry) => {
                entry.insert(vec![piece]);
                self.driver.tasks.spawn(self.clone().run());
            }
        }
        Ok(())
    }

    fn needs_own_copy(&self, claim: &PieceClaim) -> bool {
        // A check against the digest would read the piece back at once.
        let will_be_hashed = self.pin.is_relied_on.load(Ordering::SeqCst) || self.driver.peers.wants_proof();
        will_be_hashed || claim.inflight().is_write_required()
    }

    async fn run(self) {
        let mut pieces = Vec::new();
        loop {
            tokio::time::sleep(INTERVAL).await;
            self.driver.delayed_writes.collect(&self.pin.digest(), &mut pieces);
            if pieces.is_empty() {
                return;
            }
            let own = self.clone();
            pieces = self.driver.tasks.blocking(move || own.decide(pieces)).await;
        }
    }

    /// Offloads or writes the pieces, and returns those that go on waiting. Blocks.
    fn decide(&self, pieces: Vec<DelayedPiece>) -> Vec<DelayedPiece> {
        let Some((daemon, answers)) = self.inquire(&pieces) else {
            for piece in pieces {
                self.write(piece);
            }
            return Vec::new();
        };
        let mut waiting = Vec::new();
        for (piece, presence) in pieces.into_iter().zip(answers) {
            let may_wait = piece.since.elapsed() < PATIENCE && !self.driver.delayed_writes.is_closed();
            match presence {
                _ if self.needs_own_copy(&piece.claim) => self.write(piece),
                Presence::Cached => self.offload(piece, daemon),
                Presence::Expected if may_wait => waiting.push(piece),
                Presence::Expected | Presence::Absent => self.write(piece),
            }
        }
        waiting
    }

    fn inquire(&self, pieces: &[DelayedPiece]) -> Option<(Name, Vec<Presence>)> {
        let daemon = self.pin.daemon()?;
        let blob = self.pin.stated_digest().to_string();
        let pieces = pieces.iter().map(|piece| piece.claim.piece()).collect();
        match daemon.inquire(&Inquiry { blob, pieces }) {
            Ok(answers) => Some((daemon, answers)),
            Err(error) => {
                tracing::debug!(digest = %self.pin.digest(), %error, "nydusd did not say what it caches");
                None
            }
        }
    }

    fn offload(&self, piece: DelayedPiece, daemon: Name) {
        let driver = &self.driver;
        let has_peers = driver.state().scheduler.has_peers();
        if has_peers {
            // The other nodes of a crowd are about to ask for it.
            self.pin.keep_in_memory(piece.claim.piece(), piece.claim.inflight());
        }
        let number = piece.claim.piece() as u32;
        let attest = || driver.attestations.keep(&self.pin.digest(), number);
        match driver
            .store
            .keep_offloaded(&self.pin, piece.claim, piece.source, daemon, attest)
        {
            Ok(()) => driver.checker().verify(&self.pin),
            Err(claim) => self.write(DelayedPiece { claim, ..piece }),
        }
    }

    fn write(&self, piece: DelayedPiece) {
        self.driver
            .storer()
            .write(self.pin.clone(), piece.claim, piece.source, vec![piece.memory]);
    }
}
