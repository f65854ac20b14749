//! Takes in a piece that has arrived completely from a peer or an upstream: checks it, caches it, and passes it on.

use super::{announcing, distrust, requesting, slow_peers};
use crate::access::LaterChecks;
use crate::announcements::UpdateMode;
use crate::catalog::Finding;
use crate::config::Trust;
use crate::download::{Accepts, Backoff, Provenance, RETRY, ReadCause, ReadStage, Received, Source};
use crate::node::Node;
use crate::place::{Place, Scope};
use crate::port::{Command, Misbehavior, OutgoingId, RegistryReadId};
use crate::protocol::{PASSES_OVER, PieceAttestation, RequestMode, Sum};
use crate::readers::Readers;
use crate::rules::Rule;
use crate::traffic::Traffic;

/// Checks a piece that has arrived from a peer against its attestation, and keeps it or fetches it again.
pub(super) fn arrived(
    node: &mut Node,
    traffic: &mut Traffic,
    readers: &mut Readers,
    id: OutgoingId,
    piece: u32,
    sum: Sum,
    attestation: Option<PieceAttestation>,
) {
    let reject = Command::Reject { outgoing: id, piece };
    let Some(request) = requesting::heard(node, traffic, id).filter(|request| request.expects(piece)) else {
        return node.cx.emit(reject);
    };
    let scope = request.scope;
    let resumes = request.resumes;
    let at = scope.object.at(piece);
    let now = node.cx.now;

    // An attestation is the piece's hash, signed by the node that read it from the registry. Each failure decides
    // when the sender may be asked again, and which sources may supply the piece from now on.
    let (backoff, accepts) = match attestation.filter(|attested| attested.sum == sum || !Rule::Hash.holds()) {
        None => {
            // The first bytes of a resumed piece may be from another peer, so the sender is not blamed for it.
            if !resumes {
                distrust::quarantine(node, traffic, readers, scope.peer, Misbehavior::Bytes, at);
            }
            (Backoff::Failed(now + RETRY), Accepts::AnyPeer)
        }
        // The sender could not know that the attester is quarantined, and other holders have the same bytes.
        Some(attestation) if node.peers.health.quarantined(&attestation.by, now) => {
            // Only the simulator disables this rule, to show that honest senders would be banned without it.
            if !Rule::Evidence.holds() {
                distrust::quarantine(node, traffic, readers, scope.peer, Misbehavior::Bytes, at);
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
        Some(attestation) if node.peers.health.is_doubted(&attestation.by, at.object, now) => {
            (Backoff::Busy(now), Accepts::RegistryOnly)
        }
        Some(attestation) => match node.catalog.entry(at.object).attestations.attested(piece, attestation) {
            Finding::Consistent => return delivered(node, traffic, readers, id, scope, at),
            // The hash contradicts an earlier one of this piece, so only the registry's bytes are accepted.
            finding => {
                distrust::apply_finding(node, traffic, readers, &finding, at);
                (Backoff::Busy(now), Accepts::RegistryOnly)
            }
        },
    };

    node.cx.emit(reject);
    // The piece leaves the request, and its download starts again from the first byte.
    traffic.release_and_back_off(node, id, at, backoff);
    traffic.downloads.update(at, |download| {
        download.received = Received::default();
        download.restrict(accepts);
    });
}

/// Completes a piece from a peer after the piece has passed its checks.
fn delivered(node: &mut Node, traffic: &mut Traffic, readers: &mut Readers, id: OutgoingId, scope: Scope, at: Place) {
    if let Some(request) = traffic.requests.get_mut(id) {
        request.renew_deadline(node.cx.now);
    }
    if scope.mode != RequestMode::CachedOnly {
        readers.check_now(node, at.object, LaterChecks::StopDeferring);
    }
    node.peers.health.delivered(scope.peer, node.cx.now);
    requesting::has_other_readers(node, traffic, id, scope, at.mask());
    traffic.settle(node, id, at);
    complete_piece(node, traffic, readers, Some(id), at);
    // The home node is told that this node now holds the piece, unless the home node has sent the piece itself.
    if !scope.is_to_home() {
        announcing::plan_update(node, at.object, scope.group, UpdateMode::Add);
    }
}

/// Handles a piece that a read has received completely. `sum` is its hash.
pub(super) fn read_piece(
    node: &mut Node,
    traffic: &mut Traffic,
    readers: &mut Readers,
    id: RegistryReadId,
    piece: u32,
    sum: Sum,
) {
    let Some(read) = traffic.reads.expecting(id, piece) else {
        return;
    };

    // The driver skips pieces that another source has taken over, so the read is also done with all pieces before
    // this one.
    let skipped = std::mem::replace(&mut read.request.pieces.start, piece + 1)..piece;
    // A resumed piece may have begun at a less trusted upstream, but the following ones come from this one alone.
    let provenance = read.provenance;
    read.provenance = Provenance::of(read.request.upstream, &node.cx.config);
    read.stage = ReadStage::BetweenPieces;
    let object = read.request.object;
    let is_last = read.request.pieces.is_empty();

    for piece in skipped.chain([piece]) {
        traffic.downloads.unassign(object.at(piece), Source::Upstream(id));
    }
    traffic.downloads.wake(object);
    if !node.catalog.has(object.at(piece)) {
        // Unless the piece is from an untrusted mirror, this also signs its hash and offers it to peers.
        store_upstream_piece(node, traffic, readers, object.at(piece), sum, provenance);
    }

    // This stops the read if none of its remaining pieces is needed any more.
    if !is_last {
        traffic.drop_from_read(node, id, object.at(piece));
    }
}

pub(super) fn second_read_arrived(node: &mut Node, traffic: &mut Traffic, readers: &mut Readers, sum: Sum) {
    let now = node.cx.now;
    let has_won = !traffic.second_reads.is_lost(now);
    let Some(rival) = traffic.second_reads.end(has_won, now) else {
        return;
    };
    traffic.reads.count_piece(ReadCause::Fallback);
    store_upstream_piece(node, traffic, readers, rival.at, sum, Provenance::Registry);
    if !has_won {
        return;
    }
    // A peer that loses twice in a short time is passed over. It has not acted on the first ping, as nodes of an
    // earlier release do not.
    if rival.peer_reads_registry && Rule::Yielding.holds() && !traffic.second_reads.note_loser(rival.peer, now) {
        // The ping tells the peer that its route to the registry is slow. It then leases pieces to others, so that
        // no other node has to race it.
        requesting::ping(node, traffic, rival.peer, rival.at.object, PASSES_OVER);
    } else {
        slow_peers::pass_over(node, traffic, rival.peer);
    }
}

fn store_upstream_piece(
    node: &mut Node,
    traffic: &mut Traffic,
    readers: &mut Readers,
    at: Place,
    sum: Sum,
    provenance: Provenance,
) {
    let Place { object, piece } = at;
    if !provenance.is_trusted() {
        // The piece is from an untrusted mirror, so only local readers get it. It stays out of the catalog,
        // and so away from peers, until the whole blob has matched its digest.
        node.cx.emit(Command::Keep {
            from: None,
            object,
            piece,
        });
        return traffic.abandon(node, at);
    }
    let me = node.peers.me;
    let attestations = &mut node.catalog.entry(object).attestations;
    if provenance == Provenance::Registry {
        let finding = attestations.read(piece, me, sum);
        distrust::apply_finding(node, traffic, readers, &finding, at);
    } else {
        attestations.attested(piece, PieceAttestation { by: me, sum });
    }
    node.cx.emit(Command::Attest { object, piece, sum });
    complete_piece(node, traffic, readers, None, at);
    announcing::plan_update(node, object, at.group(), UpdateMode::Add);
}

/// Caches a piece that has passed its checks, ends its download, and queues it for the peers that wait for it.
fn complete_piece(node: &mut Node, traffic: &mut Traffic, readers: &mut Readers, from: Option<OutgoingId>, at: Place) {
    let Place { object, piece } = at;
    node.cx.emit(Command::Keep { from, object, piece });
    // A reader's authorization check may have been deferred because a read of the registry would answer it as well.
    // Ending this download may stop that read, so the check may have to run now.
    readers.check_now(node, object, LaterChecks::MayDefer);

    let blob = node.catalog.entry(object);
    let is_first = blob.have().is_empty();
    blob.insert(piece);
    // A blob that is now complete is compared with its digest.
    if blob.needs_verification() {
        node.cx.emit(Command::Verify { object });
    }

    // Readers that do not verify get the piece if a member's signature suffices, or if this node has its own proof.
    if node.cx.config.trust == Trust::Members || blob.is_proved(piece) {
        node.cx.emit(Command::Trust {
            object,
            pieces: at.pieces(),
        });
    }

    traffic.end_download(node, at);
    traffic.downloads.wake(object);
    traffic.uploads.enqueue_waiters(at);
    // The summary that is broadcast to the cluster lists the cached blobs, which now include this one.
    if is_first {
        node.announcements.plan_summary(&mut node.cx);
    }
}
