//! Begins the downloads of a local reader, and takes a size from peers if the registry states none.

use super::distrust;
use crate::catalog::NamedBy;
use crate::config::Trust;
use crate::download::Accepts;
use crate::grid::Object;
use crate::node::Node;
use crate::place::Place;
use crate::port::{Command, Failure, ReaderId};
use crate::readers::{LocalReader, Readers};
use crate::traffic::Traffic;

/// Registers a local reader, and begins or joins the downloads of its pieces.
pub(super) fn want(
    node: &mut Node,
    traffic: &mut Traffic,
    readers: &mut Readers,
    want: ReaderId,
    reader: LocalReader,
    size: Option<u64>,
) {
    let object = reader.access.object;
    let pieces = reader.pieces.clone();
    let LocalReader {
        urgency, order, terms, ..
    } = reader;
    // A tombstone marks a blob that was deleted from the cluster, and must not be fetched again.
    if node.tombstones.has(object, node.cx.now) {
        return node.cx.emit(Command::Fail {
            want,
            pieces: pieces.into(),
            why: Failure::Forgotten,
        });
    }

    let blob = traffic.track(node, object);
    blob.size.learn(size);
    blob.offer_origin(&reader.access.origin, NamedBy::LocalReader);
    // A new reader cancels a pending eviction.
    blob.withdrawn = None;
    traffic.abandon_beyond_end(node, object);
    readers.insert(node, want, reader);

    // With `Trust::Proof`, a peer's signature is not enough. Unless the reader verifies the bytes itself, or the
    // blob will be complete and can be compared with its digest, the pieces must come from the registry.
    let coming = |at: Place| pieces.contains(&at.piece) || node.catalog.has(at) || traffic.downloads.get(at).is_some();
    let completes = |all| (0..all).all(|piece| coming(object.at(piece)));
    let needs_proof = node.cx.config.trust == Trust::Proof
        && !terms.verifies
        && !node.catalog.size(object).pieces().is_some_and(completes);

    for at in pieces.map(|piece| object.at(piece)) {
        // A reader sets `no_peer` after it got wrong bytes. A cached copy that it cannot accept is fetched again.
        let registry_only = terms.no_peer || (needs_proof && !node.catalog.get(object).is_proved(at.piece));
        if registry_only {
            distrust::discard(node, &mut traffic.uploads, at);
        }
        if let Some(download) = traffic.begin(node, at, urgency, order) {
            download.add_reader(want, terms);
            // `no_mirror` says that the blob has failed its digest, and peers would bring the same bytes again.
            if registry_only || terms.no_mirror {
                download.restrict(Accepts::RegistryOnly);
            }
        }
    }
}

pub(super) fn size_unknown(node: &mut Node, traffic: &mut Traffic, readers: &Readers, object: Object) {
    traffic.track(node, object).registry.states_no_size = true;
    use_size_hint(node, traffic, readers, object);
}

pub(super) fn use_size_hint(node: &mut Node, traffic: &mut Traffic, readers: &Readers, object: Object) {
    // A home node that only passes pieces on may have no access to the registry, and cannot cache them without a
    // size.
    let only_relays = !readers.has_any(object);
    let blob = node.catalog.entry(object);
    let needed = node.cx.config.trust == Trust::Members
        && (blob.registry.states_no_size || only_relays)
        && blob.size.known().is_none();
    if let Some(claim) = blob.size_hint.take_if(|_| needed) {
        traffic.accept_size(node, object, claim);
    }
}
