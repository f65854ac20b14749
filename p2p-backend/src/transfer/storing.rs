//! Complete pieces go to their readers and to the disk, and a complete blob is compared with its digest.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use nydus_rafs::Digest;
use nydus_scheduler::grid::Pieces;
use nydus_scheduler::port::{OutgoingId, Upstream};
use nydus_scheduler::protocol::Sum;
use nydus_scheduler::{Event, Object};
use tokio::sync::OwnedSemaphorePermit;

use super::peer_requests::Arrived;
use super::{Driver, DriverState};
use crate::cache::blob::Verdict;
use crate::cache::inflight::FetchGroup;
use crate::cache::pieces::{Claim, PieceSource};
use crate::cache::store::Pin;
use crate::cache::{lock, narrow};
use crate::cluster::SignedAttestation;

/// A piece is written this long after its last bytes: on a busy machine the write would delay its readers.
pub(super) const READERS_FIRST: Duration = Duration::from_millis(4);

impl Driver {
    pub(super) fn attest(&self, digest: &Digest, piece: u32, sum: Sum) {
        if let Some(identity) = self.peers.identity() {
            self.attestations.note(digest, piece, SignedAttestation::sign(identity, digest, piece, sum));
        }
    }

    /// Notifies the scheduler of cached pieces that it does not know and that can be attested. Blocks.
    pub(super) fn advertise(&self, pin: &Pin) {
        if let Some(event) = self.peers.identity().and_then(|identity| self.attestations.restore(pin, identity)) {
            self.feed(event);
        }
    }

    pub(super) fn keep(
        self: &Arc<Self>,
        state: &mut DriverState,
        from: Option<OutgoingId>,
        object: Object,
        piece: u32,
    ) {
        // A home node that reads nothing itself may have no file yet.
        let pin = self.store.held(&object.0).or_else(|| self.store.pin(object.0, state.scheduler.known_size(&object)?));
        let read = from.is_none().then(|| state.inflight.remove((object.0, piece))).flatten();
        match (pin, read, from.and_then(|id| state.take_arrived(id, piece))) {
            (Some(pin), Some(entry), _) => self.write(pin, entry.claim, entry.source, entry.permits),
            (Some(pin), _, Some(arrived)) => self.keep_arrived(state, &pin, piece, arrived),
            (None, _, Some(arrived)) if state.has_early_reader(object) => {
                tracing::debug!(digest = %object.0, piece, "piece held until its caller is authorized");
                state.early.insert((object.0, piece), arrived);
            }
            _ => state.events.push_back(Event::Lost { object, piece }),
        }
    }

    pub(super) fn keep_arrived(self: &Arc<Self>, state: &mut DriverState, pin: &Pin, piece: u32, arrived: Arrived) {
        let (object, number) = (Object(pin.digest()), u64::from(piece));
        let claim = state.inflight.remove((object.0, piece)).map(|entry| entry.claim).or_else(|| {
            // A cached copy without attestation is replaced, unless the blob has matched its digest.
            if !pin.proved() {
                pin.drop_piece(number);
            }
            pin.blob().claim(number..number + 1, &FetchGroup::new([0; 32], false)).0.pop()
        });
        let Some(claim) = claim else { return state.events.push_back(Event::Lost { object, piece }) };
        // What the registry has granted with another size is not the blob that the peer holds.
        let is_other = arrived.blob_size.is_some_and(|size| size != pin.size());
        if is_other || !claim.inflight().complete(&arrived.bytes, arrived.sum) {
            return state.events.push_back(Event::Corrupt { object, pieces: (piece..piece + 1).into() });
        }
        self.attestations.note(&object.0, piece, arrived.signed);
        self.metrics.count_peers(claim.inflight().got());
        self.write(pin.clone(), claim, PieceSource::Peer(arrived.from), Vec::new());
    }

    fn write(self: &Arc<Self>, pin: Pin, claim: Claim, source: PieceSource, permits: Vec<OwnedSemaphorePermit>) {
        let (own, digest, piece) = (self.clone(), pin.digest(), claim.piece() as u32);
        if source == PieceSource::Registry {
            claim.inflight().mark_from_registry();
        }
        self.tasks.spawn_blocking(move || {
            let _permits = permits;
            std::thread::sleep(READERS_FIRST);
            // A small blob is compared with its digest at once, and then needs no attestation on the disk.
            let attest = || _ = (!pin.is_small()).then(|| own.attestations.keep(&digest, piece));
            match own.store.keep(&pin, claim, source, attest) {
                Ok(true) => return own.verify(&pin),
                Ok(false) => tracing::debug!(%digest, piece, "no room; piece served without caching"),
                // The store reports deleted files, all at once.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => tracing::warn!(%digest, piece, %error, "could not write a piece to the cache; check the disk of data_dir"),
            }
            own.metrics.uncached.inc();
            own.feed(Event::Lost { object: Object(digest), piece });
        });
    }

    pub(super) fn discard(&self, state: &mut DriverState, digest: &Digest, pieces: &Pieces) {
        let Some(pin) = self.store.held(digest) else { return };
        for piece in pieces.iter() {
            pin.drop_piece(piece.into());
            self.attestations.forget(digest, piece);
            self.forget_proof(state, digest, piece);
        }
    }

    /// Compares a complete blob with its digest in the background, once. For a large one that may be put off.
    pub(super) fn verify(self: &Arc<Self>, pin: &Pin) {
        // nydusd verifies every chunk, and a caller that hashes all of it does the work of this check.
        let is_only_for_nydusd = pin.has_daemon() && !pin.is_relied_on.load(Ordering::SeqCst);
        let can_wait = is_only_for_nydusd || pin.hashers.load(Ordering::SeqCst) > 0;
        if !(can_wait && pin.is_large() && !self.peers.wants_proof()) {
            self.verify_soon(pin);
        }
    }

    pub(super) fn verify_soon(self: &Arc<Self>, pin: &Pin) {
        if pin.has_check() && pin.wants_proof() {
            let (own, pin) = (self.clone(), pin.clone());
            self.tasks.spawn_blocking(move || _ = own.verify_now(&pin));
        }
    }

    /// Returns false after a mismatch. Blocks.
    pub(crate) fn verify_now(&self, pin: &Pin) -> bool {
        let _alone = lock(&pin.verifying);
        let (object, digest, size) = (Object(pin.digest()), format!("sha256:{}", pin.stated()), pin.size());
        // An interrupted check is repeated when the blob is next read.
        match pin.prove_until(|| self.tasks.is_stopping()) {
            Verdict::NotNow => {}
            Verdict::Proved(sources) => {
                self.advertise(pin);
                self.feed(Event::Verified { object });
                let from = |is: fn(&PieceSource) -> bool| -> u64 {
                    sources.iter().filter(|of| is(&of.0)).map(|of| of.1).sum()
                };
                tracing::info!(
                    %digest,
                    size,
                    from_registry = from(|source| *source == PieceSource::Registry),
                    from_mirrors = from(|source| matches!(source, PieceSource::Mirror(_))),
                    from_peers = from(|source| matches!(source, PieceSource::Peer(_))),
                    from_before = from(|source| *source == PieceSource::Earlier),
                    "blob finished"
                );
                self.metrics.finished.inc();
            }
            Verdict::Mismatch(sources) => {
                self.feed(Event::Corrupt { object, pieces: (0..pin.pieces()).filter_map(narrow).collect() });
                self.proofs_changed.notify_waiters();
                let name = |(source, bytes): &(PieceSource, u64)| match source {
                    PieceSource::Registry => format!("the registry: {bytes}"),
                    PieceSource::Mirror(index) => {
                        format!("{}: {bytes}", self.upstreams.links().name(Upstream::Mirror(*index), ""))
                    }
                    PieceSource::Peer(peer) => format!("peer {peer}: {bytes}"),
                    PieceSource::Earlier => format!("an earlier run: {bytes}"),
                };
                let from = sources.iter().map(name).collect::<Vec<_>>().join(", ");
                tracing::error!(%digest, size, %from, "digest mismatch: blob dropped, to be read from its origin; check its sources");
                self.metrics.digest_mismatches.inc();
                return false;
            }
        }
        true
    }
}
