//! Complete pieces go to their readers and to the disk, and a complete blob is compared with its digest.

use std::sync::Arc;
use std::time::Duration;

use nydus_scheduler::port::OutgoingId;
use nydus_scheduler::{Event, Object};
use tokio::sync::OwnedSemaphorePermit;

use super::offloading::Offloader;
use super::peer_requests::Arrived;
use super::uncached::{self, UncachedPiece};
use super::writes::Write;
use super::{Driver, DriverState};
use crate::cache::inflight::FetchGroup;
use crate::cache::pieces::{PieceClaim, PieceLookup, PieceSource};
use crate::cache::store::Pin;

/// A piece is written this long after its last bytes: on a busy machine the write would delay its readers.
pub(super) const READERS_FIRST: Duration = Duration::from_millis(4);

/// Writes the pieces that the scheduler has accepted.
#[derive(Debug, Clone)]
pub(super) struct Storer {
    pub driver: Arc<Driver>,
}

impl Storer {
    /// Stores a piece from the peer request `from`, or else from an upstream read.
    pub(crate) fn keep(&self, state: &mut DriverState, from: Option<OutgoingId>, object: Object, piece: u32) {
        // A home node that reads nothing itself may have no file yet.
        let pin = self
            .driver
            .store
            .pin_if_awake(&object.0)
            .or_else(|| self.driver.store.pin(object.0, state.scheduler.known_size(&object)?));
        let read = match from {
            None => state.inflight.remove((object.0, piece)),
            Some(_) => None,
        };
        let arrived = from.and_then(|id| state.take_arrived(id, piece));
        match (pin, read, arrived) {
            (Some(pin), Some(entry), _) => self.store(pin, entry.claim, entry.source, entry.permits),
            (Some(pin), _, Some(arrived)) => self.keep_arrived(state, &pin, piece, arrived),
            (None, _, Some(arrived)) if state.has_early_reader(object) => {
                tracing::debug!(digest = %object.0, piece, "piece held until its caller is authorized");
                state.early.insert((object.0, piece), arrived);
            }
            _ => state.events.push_back(Event::Lost { object, piece }),
        }
    }

    /// Hands a piece from a peer to its readers, and stores it.
    pub(super) fn keep_arrived(&self, state: &mut DriverState, pin: &Pin, piece: u32, arrived: Arrived) {
        let object = Object(pin.digest());
        let number = u64::from(piece);
        // The right to fill the piece is taken from a waiting local fetch, or else claimed anew.
        let claim = state
            .inflight
            .remove((object.0, piece))
            .map(|entry| entry.claim)
            .or_else(|| {
                // A cached copy without attestation is replaced, unless the blob has matched its digest.
                if !pin.proved() {
                    pin.drop_piece(number);
                }
                pin.blob()
                    .claim(number..number + 1, &FetchGroup::new([0; 32], false))
                    .0
                    .pop()
            });
        let Some(claim) = claim else {
            return state.events.push_back(Event::Lost { object, piece });
        };

        // The piece is wrong if the peer's blob has another size than the registry has granted, or if it contradicts
        // the bytes that have already arrived.
        let is_other = arrived.blob_size.is_some_and(|size| size != pin.size());
        if is_other || !claim.inflight().complete(&arrived.bytes, arrived.sum) {
            return state.events.push_back(Event::Corrupt {
                object,
                pieces: (piece..piece + 1).into(),
            });
        }

        self.driver.attestations.note(&object.0, piece, arrived.signed);
        self.driver.metrics.count_peers(claim.inflight().got());
        self.store(pin.clone(), claim, PieceSource::Peer(arrived.from), Vec::new());
    }

    fn store(&self, pin: Pin, claim: PieceClaim, source: PieceSource, permits: Vec<OwnedSemaphorePermit>) {
        if source == PieceSource::Registry {
            claim.inflight().mark_from_registry();
        }
        // Only a piece that was read out of order has permits. Its caller wanted a small part, and others may wait for
        // the permits.
        if !permits.is_empty() {
            return self.write(pin, claim, source, permits);
        }
        let offloader = Offloader {
            driver: self.driver.clone(),
            pin: pin.clone(),
        };
        if let Err(claim) = offloader.delay(claim, source) {
            self.write(pin, claim, source, permits);
        }
    }

    /// Starts to write a piece, and holds `permits` until that has ended.
    pub(crate) fn write(&self, pin: Pin, claim: PieceClaim, source: PieceSource, permits: Vec<OwnedSemaphorePermit>) {
        let write = self.driver.writes.begin();
        if self.driver.writes.are_full() {
            let driver = self.driver.clone();
            self.driver.tasks.spawn(async move {
                driver.writes.room().await;
                driver.feed(Event::Tick);
            });
        }
        let own = self.clone();
        self.driver.tasks.spawn_blocking(move || {
            let _permits = permits;
            std::thread::sleep(READERS_FIRST);
            own.write_or_pass(pin, claim, source, write);
        });
    }

    /// Writes a piece, or else serves it without caching. `write` is `None` if the disk hangs. Blocks.
    fn write_or_pass(&self, pin: Pin, claim: PieceClaim, source: PieceSource, write: Option<Write>) {
        let digest = pin.digest();
        let piece = claim.piece() as u32;
        let bytes = claim.inflight().clone();
        let attest = || {
            // A small blob is compared with its digest at once, and then needs no attestation on the disk.
            if !pin.is_small() {
                self.driver.attestations.keep(&digest, piece);
            }
        };
        let kept = if let Some(_write) = write {
            self.driver.store.keep(&pin, claim, source, attest)
        } else {
            claim.pass();
            Ok(false)
        };

        match kept {
            // This may have been the last piece, after which the blob is compared with its digest.
            Ok(true) => return self.driver.checker().verify(&pin),
            Ok(false) => {
                tracing::debug!(%digest, piece, "the disk has no room, or hangs; piece served without caching");
            }
            // The store reports deleted files, all at once.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(
                    %digest,
                    piece,
                    %error,
                    "could not write a piece to the cache; check the disk of data_dir"
                );
            }
        }

        self.driver.metrics.uncached.inc();
        // Peers get the piece from memory for a few seconds, or each would read it from the registry again.
        self.hold_for_peers(UncachedPiece { pin, piece, bytes });
    }

    fn hold_for_peers(&self, piece: UncachedPiece) {
        let state = &mut *self.driver.state();
        state.scheduler.cannot_store(self.driver.now());
        if !state.scheduler.has_peers() {
            return self.report_lost(state, &piece);
        }
        let bytes = Arc::downgrade(&piece.bytes);
        if let Some(oldest) = state.uncached.insert(piece) {
            self.report_lost(state, &oldest);
        }
        let own = self.clone();
        self.driver.tasks.spawn_service(async move {
            tokio::time::sleep(uncached::LIFETIME).await;
            let state = &mut *own.driver.state();
            if let Some(expired) = bytes.upgrade().and_then(|bytes| state.uncached.take(&bytes)) {
                own.report_lost(state, &expired);
            }
        });
    }

    fn report_lost(&self, state: &mut DriverState, UncachedPiece { pin, piece, .. }: &UncachedPiece) {
        // A later copy may have been cached.
        if !matches!(pin.look((*piece).into()), PieceLookup::Ready) {
            let object = Object(pin.digest());
            self.driver.feed_all(state, [Event::Lost { object, piece: *piece }]);
        }
    }
}
