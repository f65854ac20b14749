//! Checks what peers deliver, and what follows when it is wrong. Every reason for a quarantine is here.

use crate::catalog::{BlobSize, Finding};
use crate::download::{Accepts, Backoff, RETRY, Received};
use crate::grid::{Check, Object, Pieces};
use crate::place::Place;
use crate::port::{Command, Event, Failure, Misbehavior, Order, OutgoingId, Reader};
use crate::protocol::{PieceAttestation, RequestMode, Sum, Urgency};
use crate::rules::Rule;
use crate::scheduler::Scheduler;
use crate::time::Time;
use crate::view::Peer;

impl Scheduler {
    /// Quarantines a peer that the driver has found to have signed false checksums of `object`.
    pub fn distrust(&mut self, now: Time, peer: Peer, object: Object) -> Vec<Command> {
        self.advance(now);
        self.quarantine(peer, Misbehavior::FalseAttestation, object.at(0));
        self.step(now, Event::Tick)
    }

    /// Checks a piece that has arrived from a peer against its attestation, and keeps it or fetches it again.
    pub(super) fn arrived(&mut self, id: OutgoingId, piece: u32, sum: Sum, attestation: Option<PieceAttestation>) {
        let reject = Command::Reject { outgoing: id, piece };
        let Some(request) = self.heard(id).filter(|request| request.expects(piece)) else {
            return self.cx.emit(reject);
        };
        let scope = request.scope;
        let resumes = request.resumes;
        let at = scope.object.at(piece);
        let now = self.cx.now;

        // An attestation is the piece's hash, signed by the node that read it from the registry. Each failure decides
        // when the sender may be asked again, and which sources may supply the piece from now on.
        let (backoff, accepts) = match attestation.filter(|attested| attested.sum == sum || !Rule::Hash.holds()) {
            None => {
                // The first bytes of a resumed piece may be from another peer, so the sender is not blamed for it.
                if !resumes {
                    self.quarantine(scope.peer, Misbehavior::Bytes, at);
                }
                (Backoff::Failed(now + RETRY), Accepts::AnyPeer)
            }
            // The sender could not know that the attester is quarantined, and other holders have the same bytes.
            Some(attestation) if self.peers.health.quarantined(&attestation.by, now) => {
                // Only the simulator disables this rule, to show that honest senders would be banned without it.
                if !Rule::Evidence.holds() {
                    self.quarantine(scope.peer, Misbehavior::Bytes, at);
                }

                // A home node counts only as busy, so that the next in rank does not replace it.
                let backoff = if scope.mode == RequestMode::Home {
                    Backoff::Busy
                } else {
                    Backoff::Failed
                };
                (backoff(now + RETRY), Accepts::HomeOnly)
            }
            // The attester has signed a false hash of this file before.
            Some(attestation) if self.peers.health.is_doubted(&attestation.by, at.object, now) => {
                (Backoff::Busy(now), Accepts::RegistryOnly)
            }
            Some(attestation) => match self.catalog.entry(at.object).attestations.attested(piece, attestation) {
                Finding::Consistent => return self.delivered(id, scope, at),
                // The hash contradicts an earlier one of this piece, so only the registry's bytes are accepted.
                finding => {
                    self.apply_finding(&finding, at);
                    (Backoff::Busy(now), Accepts::RegistryOnly)
                }
            },
        };

        self.cx.emit(reject);
        // The piece leaves the request, and its download starts again from the first byte.
        self.release_and_back_off(id, at, backoff);
        self.downloads.update(at, |download| {
            download.received = Received::default();
            download.restrict(accepts);
        });
    }

    /// The registry states a size, which confirms or refutes a peer's claim.
    pub(super) fn size_confirmed(&mut self, object: Object, size: u64) {
        let before = std::mem::replace(&mut self.track(object).size, BlobSize::Confirmed(size));
        if let Some(claim) = before.claim().filter(|claim| claim.bytes != size) {
            // The origin of a scoped object may have told the peer that size.
            if let Some(peer) = claim.by.filter(|_| !object.is_scoped()) {
                self.blame_signer(peer, Misbehavior::Size, object.at(0));
            }
            self.auth.revoke_claimed(object);
            let pieces = self.catalog.get(object).have().clone();
            for piece in pieces.iter() {
                self.lost(object.at(piece));
            }
            self.cx.emit(Command::Drop { object, pieces });
            // Readers that were served with the wrong size start over.
            for want in self.readers.of(object, |_| true) {
                if !self.checks.has_reader(want) {
                    self.fail_reader(want, Failure::Unavailable);
                }
            }
        }
        self.abandon_beyond_end(object);
    }

    /// The next reader is authorized by the registry, which then states the size.
    pub(super) fn doubt_size(&mut self, object: Object) {
        if let Some(claim) = self.catalog.get(object).size.claim() {
            self.catalog.entry(object).size = BlobSize::Doubted(claim);
            self.auth.revoke_claimed(object);
        }
    }

    pub(super) fn verified(&mut self, object: Object) {
        self.track(object).mark_verified();
        for (peer, (piece, sum)) in self.catalog.entry(object).accused.take().unwrap_or_default() {
            if self.catalog.get(object).attestations.sum(piece) == Some(sum) {
                self.blame_signer(peer, Misbehavior::FalseAttestation, object.at(piece));
            }
        }
        self.cx.emit(Command::Trust {
            object,
            pieces: self.catalog.get(object).have().clone(),
        });
    }

    /// Corrupt pieces are read from the registry, which reveals a false attestation.
    pub(super) fn corrupt(&mut self, object: Object, pieces: &Pieces) {
        if self.catalog.get(object).size.pieces() == Some(pieces.len()) {
            // A reader may report the same mismatch after the check, when the first pieces have been read again.
            self.catalog.entry(object).accused.get_or_insert_default();
        }
        self.doubt_size(object);
        for piece in pieces.iter() {
            self.replace(object.at(piece), Accepts::RegistryOnly);
        }
    }

    pub(super) fn apply_finding(&mut self, finding: &Finding, at: Place) {
        if *finding != Finding::Consistent && at.object.check() == Check::None {
            // Its origin may have changed it without a new validator, so no peer is to blame, and no peer's piece is of
            // use.
            let blob = self.catalog.get(at.object);
            let attested: Vec<u32> = blob.have().iter().filter(|piece| !blob.is_proved(*piece)).collect();
            for piece in attested {
                self.replace(at.object.at(piece), Accepts::RegistryOnly);
            }
        } else if let Finding::Guilty(peer, misbehavior) = *finding {
            let sum = self.catalog.get(at.object).attestations.sum(at.piece);
            match self.catalog.entry(at.object).accused.as_mut().zip(sum) {
                Some((accused, sum)) if misbehavior == Misbehavior::FalseAttestation => {
                    accused.insert(peer, (at.piece, sum));
                }
                _ => self.blame_signer(peer, misbehavior, at),
            }
        }
    }

    /// The origin may have given the signer a wrong answer, so one such blob costs only the trust in its attestations of
    /// that blob. An upload has no origin.
    fn blame_signer(&mut self, peer: Peer, misbehavior: Misbehavior, at: Place) {
        let now = self.cx.now;
        let has_excuse = at.object.check() != Check::Put;
        if !(has_excuse
            && self
                .peers
                .health
                .doubt(peer, at.object, now, now + self.cx.config.quarantine))
        {
            return self.quarantine(peer, misbehavior, at);
        }
        for place in self
            .catalog
            .attested_only_by(peer)
            .into_iter()
            .filter(|place| place.object == at.object)
        {
            self.replace(place, Accepts::RegistryOnly);
        }
    }

    fn quarantine(&mut self, peer: Peer, misbehavior: Misbehavior, at: Place) {
        let now = self.cx.now;
        if peer != self.peers.me && self.peers.health.quarantine(peer, now, now + self.cx.config.quarantine) {
            self.cx.emit(Command::Quarantine {
                peer,
                misbehavior,
                object: at.object,
                piece: at.piece,
            });
        }
        self.directory.forget(&peer);
        if misbehavior != Misbehavior::Bytes {
            for at in self.catalog.attested_only_by(peer) {
                self.replace(at, Accepts::HomeOnly);
            }
        }
    }

    /// Discards a piece, and downloads it again if it has readers.
    fn replace(&mut self, at: Place, accepts: Accepts) {
        self.discard(at);
        let readers = self.readers.of(at.object, |reader| reader.pieces.contains(&at.piece));
        if !readers.is_empty()
            && let Some(download) = self.begin(at, Urgency::Demand, Order::InOrder)
        {
            for reader in readers {
                download.add_reader(reader, Reader::default());
            }
            download.restrict(accepts);
        }
    }

    pub(super) fn discard(&mut self, at: Place) {
        if self.catalog.has(at) {
            self.catalog.entry(at.object).attestations.suspect(at.piece);
            self.cx.emit(Command::Drop {
                object: at.object,
                pieces: at.pieces(),
            });
            self.lost(at);
        }
    }
}
