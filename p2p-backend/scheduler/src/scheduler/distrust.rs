//! What follows when pieces or sizes from peers turn out to be wrong.

use super::announcing;
use crate::catalog::{BlobSize, Finding};
use crate::download::Accepts;
use crate::grid::{Check, Object, Pieces};
use crate::node::Node;
use crate::place::Place;
use crate::port::{Command, Misbehavior, Order, Reader};
use crate::protocol::Urgency;
use crate::readers::Readers;
use crate::traffic::Traffic;
use crate::upload::Uploads;
use crate::view::Peer;

/// The registry states a size, which confirms or refutes a peer's claim.
pub(super) fn size_confirmed(node: &mut Node, traffic: &mut Traffic, readers: &mut Readers, object: Object, size: u64) {
    let before = std::mem::replace(&mut traffic.track(node, object).size, BlobSize::Confirmed(size));
    if let Some(claim) = before.claim().filter(|claim| claim.bytes != size) {
        // The origin of a scoped object may have told the peer that size.
        if let Some(peer) = claim.by.filter(|_| !object.is_scoped()) {
            blame_signer(node, traffic, readers, peer, Misbehavior::Size, object.at(0));
        }
        let pieces = node.catalog.get(object).have().clone();
        for piece in pieces.iter() {
            announcing::lost(node, &mut traffic.uploads, object.at(piece));
        }
        node.cx.emit(Command::Drop { object, pieces });
        readers.size_refuted(node, traffic, object);
    }
    traffic.abandon_beyond_end(node, object);
}

pub(super) fn verified(node: &mut Node, traffic: &mut Traffic, readers: &Readers, object: Object) {
    traffic.track(node, object).mark_verified();
    for (peer, (piece, sum)) in node.catalog.entry(object).accused.take().unwrap_or_default() {
        if node.catalog.get(object).attestations.sum(piece) == Some(sum) {
            let at = object.at(piece);
            blame_signer(node, traffic, readers, peer, Misbehavior::FalseAttestation, at);
        }
    }
    node.cx.emit(Command::Trust {
        object,
        pieces: node.catalog.get(object).have().clone(),
    });
}

/// Corrupt pieces are read from the registry, which reveals a false attestation.
pub(super) fn corrupt(node: &mut Node, traffic: &mut Traffic, readers: &mut Readers, object: Object, pieces: &Pieces) {
    if node.catalog.size(object).pieces() == Some(pieces.len()) {
        // A reader may report the same mismatch after the check, when the first pieces have been read again.
        node.catalog.entry(object).accused.get_or_insert_default();
    }
    readers.doubt_size(node, object);
    for piece in pieces.iter() {
        replace(node, traffic, readers, object.at(piece), Accepts::RegistryOnly);
    }
}

pub(super) fn apply_finding(node: &mut Node, traffic: &mut Traffic, readers: &Readers, finding: &Finding, at: Place) {
    if *finding != Finding::Consistent && at.object.check() == Check::None {
        // Its origin may have changed it without a new validator, so no peer is to blame, and no peer's piece is of
        // use.
        let blob = node.catalog.get(at.object);
        let attested: Vec<u32> = blob.have().iter().filter(|piece| !blob.is_proved(*piece)).collect();
        for piece in attested {
            replace(node, traffic, readers, at.object.at(piece), Accepts::RegistryOnly);
        }
    } else if let Finding::Guilty(peer, misbehavior) = *finding {
        let sum = node.catalog.get(at.object).attestations.sum(at.piece);
        match node.catalog.entry(at.object).accused.as_mut().zip(sum) {
            Some((accused, sum)) if misbehavior == Misbehavior::FalseAttestation => {
                accused.insert(peer, (at.piece, sum));
            }
            _ => blame_signer(node, traffic, readers, peer, misbehavior, at),
        }
    }
}

/// The origin may have given the signer a wrong answer, so one such blob costs only the trust in its attestations of
/// that blob. An upload has no origin.
fn blame_signer(
    node: &mut Node,
    traffic: &mut Traffic,
    readers: &Readers,
    peer: Peer,
    misbehavior: Misbehavior,
    at: Place,
) {
    let now = node.cx.now;
    let until = now + node.cx.config.quarantine;
    let has_excuse = at.object.check() != Check::Put;
    if !(has_excuse && node.peers.health.doubt(peer, at.object, now, until)) {
        return quarantine(node, traffic, readers, peer, misbehavior, at);
    }
    let attested = node.catalog.attested_only_by(peer);
    for place in attested.into_iter().filter(|place| place.object == at.object) {
        replace(node, traffic, readers, place, Accepts::RegistryOnly);
    }
}

pub(super) fn quarantine(
    node: &mut Node,
    traffic: &mut Traffic,
    readers: &Readers,
    peer: Peer,
    misbehavior: Misbehavior,
    at: Place,
) {
    let now = node.cx.now;
    if peer != node.peers.me && node.peers.health.quarantine(peer, now, now + node.cx.config.quarantine) {
        node.cx.emit(Command::Quarantine {
            peer,
            misbehavior,
            object: at.object,
            piece: at.piece,
        });
    }
    node.directory.forget(&peer);
    if misbehavior != Misbehavior::Bytes {
        for at in node.catalog.attested_only_by(peer) {
            replace(node, traffic, readers, at, Accepts::HomeOnly);
        }
    }
}

/// Discards a piece, and downloads it again if it has readers.
fn replace(node: &mut Node, traffic: &mut Traffic, readers: &Readers, at: Place, accepts: Accepts) {
    discard(node, &mut traffic.uploads, at);
    let readers = readers.of(at.object, |reader| reader.pieces.contains(&at.piece));
    if !readers.is_empty()
        && let Some(download) = traffic.begin(node, at, Urgency::Demand, Order::InOrder)
    {
        for reader in readers {
            download.add_reader(reader, Reader::default());
        }
        download.restrict(accepts);
    }
}

pub(super) fn discard(node: &mut Node, uploads: &mut Uploads, at: Place) {
    if node.catalog.has(at) {
        node.catalog.entry(at.object).attestations.suspect(at.piece);
        node.cx.emit(Command::Drop {
            object: at.object,
            pieces: at.pieces(),
        });
        announcing::lost(node, uploads, at);
    }
}
