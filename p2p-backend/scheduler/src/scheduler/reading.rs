//! Starts reads of a registry or an upstream mirror, and handles their bytes and their failures.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use super::{rivals, unranged, widening};
use crate::access::Access;
use crate::announcements::UpdateMode;
use crate::catalog::BlobSize;
use crate::download::{
    Accepts, Download, Mandate, Provenance, RETRY, ReadCause, ReadStage, Received, RegistryRead, Source,
};
use crate::grid::GROUP;
use crate::node::Node;
use crate::place::Place;
use crate::port::{Command, Credential, Failure, ReadEnd, ReadRequest, RegistryReadId, Upstream, Verdict};
use crate::protocol::{Origin, RequestMode, Urgency};
use crate::readers::Readers;
use crate::rules::Rule;
use crate::time::Time;
use crate::traffic::Traffic;

/// After the registry has refused this node's own credential for a blob, the credential is not tried for that blob for
/// this long.
const DENIAL_TTL: Duration = Duration::from_secs(300);
/// The backoff after the first failed read of a piece. Further failures double it, up to a limit.
const BACKOFF: Duration = Duration::from_millis(250);
/// The readers of a piece get an error once this many reads have failed and the download has run for `MIN_RETRY_TIME`.
/// Until then the registry may recover, or a peer may bring the piece.
const MAX_FAILURES: u32 = 5;
const MIN_RETRY_TIME: Duration = Duration::from_secs(10);
/// A node without peers fetches at most this many pieces in one read. With peers, a read ends at the end of its group.
pub const MAX_READ_PIECES: u32 = 8;

/// Starts a read of a piece from an upstream mirror or the registry. The read includes the following pieces that
/// are to be read in the same way.
pub(super) fn read(
    node: &mut Node,
    traffic: &mut Traffic,
    readers: &Readers,
    at: Place,
    origin: Origin,
    credential: Credential,
) {
    let Some((cause, first)) = read_cause(node, traffic, at).zip(traffic.downloads.get(at)) else {
        return;
    };
    let object = at.object;
    let now = node.cx.now;
    let config = &node.cx.config;

    let pieces = pieces_of_read(node, traffic, at, first, cause);
    let upstream = first.next_upstream(config);
    let fresh = Received {
        bytes: 0,
        from: Provenance::of(upstream, config),
    };

    // An interrupted piece is resumed if its first bytes are from an acceptable upstream. It is then trusted only
    // as much as the less trusted of its two upstreams.
    let Received { bytes, from } = first.received;
    let resumed = if bytes > 0 && first.accepts_bytes_from(from) {
        let from = from.min(fresh.from);
        Received { bytes, from }
    } else {
        fresh
    };

    let access = Access {
        caller: credential.caller(),
        object,
        origin: origin.clone(),
    };
    let is_authorized = readers.is_authorized(&access, now);
    // If the registry may still refuse this read, the node may have to lease the piece and wait for the lease
    // holder. A node may wait only for peers of a smaller depth, so it announces the depth of a leasing home node
    // from the start, and not 0.
    let depth = if is_authorized || (first.lease_from().is_some() && access.caller.is_some()) {
        0
    } else {
        first.lessor_depth()
    };

    // With `all`, the read takes the whole blob if the registry ignores the range.
    let all = unranged::may_read_whole_blob(node, object, first);
    let for_readers = traffic
        .downloads
        .within(object, pieces.clone())
        .any(|(_, download)| download.has_readers());

    // The response doubles as the access check if one is pending, or if only peers want a blob whose access is
    // still unknown.
    let authorizes = fresh.from.is_trusted() && (readers.checks().contains(&access) || !(for_readers || is_authorized));

    let reading = RegistryReadId(node.cx.next_id());
    let size = node.catalog.size(object).any();
    let offset = resumed.bytes;
    let request = ReadRequest {
        reading,
        upstream,
        object,
        size,
        origin,
        credential,
        pieces,
        offset,
        all,
        authorizes,
    };
    node.cx.emit(Command::Read(request.clone()));

    let stage = ReadStage::Requested;
    let urgency = first.urgency();
    let read = RegistryRead {
        request,
        stage,
        provenance: resumed.from,
        urgency,
        for_readers,
        started: now,
        heard: now,
        began: now,
        cause,
    };
    if urgency == Urgency::Prefetch && upstream == Upstream::Registry {
        node.registries
            .prefetch
            .charge(&node.cx, read.request.pieces.len() as u32);
    }

    for other in read.places() {
        // This read replaces any second read of the piece that races a late peer.
        traffic.second_reads.stop_for(&mut node.cx, other);
        traffic.downloads.assign(other, Source::Upstream(reading));
        traffic.downloads.update(other, |download| {
            // Only the first piece is resumed. The others are read from their first byte.
            download.received = if other == at || !Rule::Offset.holds() {
                resumed
            } else {
                fresh
            };
            // Bytes of an untrusted mirror cannot be passed to peers. Such a download gets no depth, which keeps
            // peers from waiting for it.
            if download.received.from.is_trusted() {
                download.set_depth_if_unknown(depth);
            }
        });
    }
    traffic.reads.insert(reading, read);
    // The clock watches this read, so that the peers that were dropped as slow are asked again if it gets stuck.
    if node.passes_peers_over() {
        traffic.clock.start(&mut node.cx, &mut node.peers);
    }
}

/// Returns the pieces that one read fetches: that of `first`, and those after it that are read in the same way.
fn pieces_of_read(node: &Node, traffic: &Traffic, at: Place, first: &Download, cause: ReadCause) -> Range<u32> {
    let object = at.object;
    let now = node.cx.now;
    let config = &node.cx.config;
    // Searches for cached copies and speculative requests run beside a read, so their pieces may still join it.
    let is_side_request = |source: &Source| {
        traffic.requests.is(*source, |request| {
            request.scope.mode == RequestMode::CachedOnly || request.speculative
        })
    };
    let kind = |download: &Download| {
        let is_exclusive = download.accepts() == Accepts::RegistryOnly;
        (
            is_exclusive,
            download.lease_from(),
            download.next_upstream(config),
            download.urgency(),
        )
    };
    let is_compatible = |download: &Download| {
        (download.needs_source() || download.sources().iter().all(is_side_request))
            && download.received.bytes == 0
            && kind(download) == kind(first)
            && widening::may_merge(node, object, first, download)
    };

    // The read stops before a piece that a peer holds or has a lease for, because peers may have only some pieces
    // of a group.
    let joins = |piece: &u32| {
        let at = object.at(*piece);
        let is_held = || node.directory.is_leased(at, now) || node.has_usable_holder(at);
        traffic.downloads.is(at, is_compatible)
            && !(matches!(cause, ReadCause::Home | ReadCause::Takeover) && is_held())
    };

    // In a cluster, the next group has a home node of its own, which chooses the reading node.
    let last = if node.peers.is_empty() {
        at.piece + MAX_READ_PIECES
    } else {
        (at.group() + 1) * GROUP
    };
    let end = (at.piece + 1..last).find(|piece| !joins(piece)).unwrap_or(last);
    at.piece..end
}

fn read_cause(node: &mut Node, traffic: &Traffic, at: Place) -> Option<ReadCause> {
    let is_home = node.is_first_home(at);
    let download = traffic.downloads.get(at)?;
    let speculates = |source: &Source| traffic.requests.is(*source, |request| request.speculative);
    Some(match download.mandate {
        _ if download.accepts() != Accepts::AnyPeer => ReadCause::Proof,
        _ if traffic.uploads.is_alone(node, at.object) || node.peers.epoch() == 0 => ReadCause::Alone,
        _ if is_home || node.catalog.get(at.object).registry.spooled_until > node.cx.now => ReadCause::Home,
        Some(Mandate::LeaseFrom(_)) => ReadCause::Lease,
        Some(Mandate::Fallback) => ReadCause::Fallback,
        Some(Mandate::Relayed) => ReadCause::Relay,
        None if download.sources().iter().any(speculates) => ReadCause::Lease,
        None => ReadCause::Takeover,
    })
}

/// Gives up the reads that peers depend on and that a registry has not accepted yet.
pub(super) fn leave_to_peers(node: &mut Node, traffic: &mut Traffic, origin: &Origin) {
    let is_waiting = |read: &&RegistryRead| read.stage == ReadStage::Requested && read.request.origin == *origin;
    let waiting = traffic.reads.of_registries().filter(is_waiting);
    let waiting: Vec<_> = waiting.map(|read| (read.request.reading, read.places())).collect();
    for (id, places) in waiting {
        for at in places {
            give_way(node, traffic, id, at);
        }
    }
    traffic.downloads.wake_all();
}

fn give_way(node: &mut Node, traffic: &mut Traffic, id: RegistryReadId, at: Place) {
    if let Some(download) = traffic.downloads.get_mut(at)
        && download.is_needed_by_peers()
        && !std::mem::replace(&mut download.attempts.has_abandoned_read, true)
    {
        traffic.drop_from_read(node, id, at);
        traffic.return_lease(node, at);
        traffic.downloads.wake(at.object);
        dismiss_unable_waiters(node, traffic, at);
    }
}

/// Answers `Busy` to the peers that wait for a piece, if none of them has said that it can read the registry.
///
/// They then ask again, and a new request may say that its sender can read by now, so that it can get a lease.
fn dismiss_unable_waiters(node: &mut Node, traffic: &mut Traffic, at: Place) {
    if !traffic.uploads.has_able_waiter(at) {
        traffic.uploads.dismiss_waiters(node, at);
        traffic.abandon_unless_needed(node, at);
    }
}

/// Ends a read because peers reach the registry faster than this node. The peers that waited for its pieces ask
/// again, and can then get a lease.
pub(super) fn give_up_read(node: &mut Node, traffic: &mut Traffic, readers: &mut Readers, id: RegistryReadId) {
    let is_exclusive = |at| {
        traffic
            .downloads
            .is(at, |download| download.accepts() != Accepts::AnyPeer)
    };
    let Some(read) = traffic.reads.get(id).filter(|read| !read.places().any(is_exclusive)) else {
        return;
    };
    let places = read.places();
    node.cx.emit(Command::StopRead { reading: id });
    read_ended(node, traffic, readers, id, ReadEnd::Finished);
    for at in places {
        traffic.uploads.dismiss_waiters(node, at);
        traffic.abandon_unless_needed(node, at);
        traffic.downloads.update(at, |download| {
            download.received = Received::default();
            // This node pauses before it fetches the piece again, so that the dismissed peers have time to
            // ask again and one of them gets a lease.
            download.attempts.not_before = node.cx.now + RETRY / 2;
        });
    }
}

/// Ends a read whose origin is silent. The readers of other origins then supply the credential.
pub(super) fn replace_read(node: &mut Node, traffic: &mut Traffic, readers: &mut Readers, id: RegistryReadId) {
    let Some(read) = traffic.reads.get(id) else { return };
    readers.note_silence(read.request.object, &read.request.origin);
    node.cx.emit(Command::StopRead { reading: id });
    read_ended(node, traffic, readers, id, ReadEnd::Finished);
}

/// Gives up this node's slow read of a piece, so that the piece can be leased to a requesting peer that can read
/// the registry itself.
pub(super) fn make_way(node: &mut Node, traffic: &mut Traffic, readers: &mut Readers, at: Place) {
    if let Some(Source::Upstream(id)) = traffic.downloads.get(at).and_then(Download::read)
        && traffic.downloads.lessor(at).is_none()
    {
        give_up_read(node, traffic, readers, id);
    }
    traffic
        .downloads
        .update(at, |download| download.attempts.not_before = Time::default());
}

pub(super) fn read_accepted(node: &mut Node, traffic: &mut Traffic, readers: &mut Readers, id: RegistryReadId) {
    let Some(read) = traffic
        .reads
        .get_mut(id)
        .filter(|read| read.stage == ReadStage::Requested)
    else {
        return;
    };
    read.stage = ReadStage::Accepted;
    if read.request.upstream == Upstream::Registry {
        node.registries.entry(&read.request.origin).mark_in_reach();
    }
    let access = read.request.access();
    if read.request.authorizes {
        readers.apply_verdict(node, traffic, &access, Verdict::Granted);
    } else if read.provenance.is_trusted() && readers.is_authorized(&access, node.cx.now) {
        readers.note_if_public(node, &access);
    }
}

/// Records that a read has received `got` bytes of `piece` so far.
pub(super) fn note_read_progress(
    node: &mut Node,
    traffic: &mut Traffic,
    readers: &mut Readers,
    id: RegistryReadId,
    piece: u32,
    got: u32,
) {
    // Bytes imply that the request was accepted, which grants access if this read doubles as the access check.
    read_accepted(node, traffic, readers, id);
    let Some(read) = traffic.reads.expecting(id, piece) else {
        return;
    };

    let at = read.request.object.at(piece);
    let from = read.provenance;
    let are_first = read.received(piece, node.cx.now);
    if are_first && read.request.upstream == Upstream::Registry {
        node.registries.entry(&read.request.origin).has_sent_bytes(node.cx.now);
        let cause = read.cause;
        traffic.reads.count_piece(cause);
    }

    let Some(download) = traffic.downloads.get_mut(at) else {
        return;
    };

    // `got` is a running total, but the speed estimates need the number of new bytes.
    let more = (!are_first).then(|| got.saturating_sub(download.received.bytes));
    download.progress.last = node.cx.now;
    download.received = Received { bytes: got, from };

    traffic.sample_throughput(node, more);
    rivals::note_bytes(node, traffic, node.peers.me, at.object, more.unwrap_or(got));

    // Once trusted bytes arrive, the piece needs no other source.
    if are_first && from.is_trusted() {
        for source in traffic.downloads.sources(at) {
            if source != Source::Upstream(id) {
                traffic.drop_source(node, source, at);
            }
        }

        // Waiting peers get the piece as it arrives, except in a bulk transfer on a fast link, where such a slow
        // upload would hold up others.
        if !node.sends_only_complete(at.object) {
            traffic.uploads.enqueue_waiters(at);
        }
    }
}

/// Handles the end of a read, successful or not, and decides how the pieces that it has not delivered go on.
pub(super) fn read_ended(
    node: &mut Node,
    traffic: &mut Traffic,
    readers: &mut Readers,
    id: RegistryReadId,
    end: ReadEnd,
) {
    let Some(read) = traffic.reads.remove(id) else { return };
    let object = read.request.object;
    // Home nodes take turns to prefetch, paced by the duration of their last read.
    if read.urgency == Urgency::Prefetch {
        let homes = node.prefetching_homes(object);
        node.registries.prefetch.read_ended(&mut node.cx, homes, read.started);
    }

    // Peers may have been receiving the unfinished piece as it arrived.
    if let Some(piece) = read.receiving() {
        traffic.abort_uploads(node, object.at(piece));
    }
    for at in read.places() {
        traffic.downloads.unassign(at, Source::Upstream(id));
    }
    traffic.downloads.wake(object);
    if node.is_bulk(object) {
        // The number of open reads is limited across blobs, so downloads of other blobs may have been waiting for
        // this read to end.
        traffic.downloads.wake_all();
    }

    match read.request.upstream {
        // Each mirror is tried only once per piece.
        Upstream::Mirror(index) => {
            for at in read.places() {
                traffic.downloads.update(at, |Download { attempts, .. }| {
                    attempts.next_mirror = attempts.next_mirror.max(index + 1);
                });
            }
        }
        // A refusal lowers the concurrency of a bulk transfer. Without peers, that transfer pauses and tries again.
        Upstream::Registry => match widening::throttle(node, traffic, &read, end) {
            _ if !traffic.uploads.is_alone(node, object) => back_off_from_registry(node, traffic, readers, &read, end),
            Some(pause) => node.catalog.entry(object).registry.paused_until = node.cx.now + pause,
            None => retry_or_fail(node, traffic, readers, &read, end),
        },
    }
}

/// Handles the end of a registry read on a node without peers: each missing piece is read again at once, or its
/// readers get an error.
///
/// There is no backoff, because no peer could bring the piece meanwhile, and callers have their own retries and
/// other routes. A read is repeated as long as it brings bytes, and once more if it brings none, because one broken
/// connection says little about the next.
fn retry_or_fail(node: &mut Node, traffic: &mut Traffic, readers: &mut Readers, read: &RegistryRead, end: ReadEnd) {
    if end == ReadEnd::Denied {
        // The denial counts as a failed access check, which marks the readers with this credential as `refused`.
        readers.apply_verdict(node, traffic, &read.request.access(), Verdict::Denied);
        let refused = readers.of(read.request.object, |reader| reader.refused);
        for want in refused {
            readers.fail_reader(node, traffic, want, Failure::Denied);
        }
    }

    for at in read.places() {
        let Some(download) = traffic
            .downloads
            .get_mut(at)
            .filter(|download| download.sources().is_empty())
        else {
            continue;
        };

        // Only consecutive reads that ended before their first byte count as failures.
        let failures = &mut download.attempts.registry_failures;
        *failures = if matches!(read.stage, ReadStage::Requested | ReadStage::Accepted) {
            *failures + 1
        } else {
            0
        };
        let retries = match end {
            // After a denial, the remaining readers have other credentials to try.
            ReadEnd::Finished | ReadEnd::Denied | ReadEnd::RangesIgnored => true,
            ReadEnd::RateLimited(_) => false,
            // A read that timed out without any bytes is not repeated, because no caller would wait through a
            // second timeout.
            ReadEnd::TimedOut => *failures == 0,
            // A read that doubles as the caller's access check is not repeated if the registry never accepted it.
            ReadEnd::Failed | ReadEnd::Invalid => {
                *failures < 2 && !(read.request.authorizes && read.stage == ReadStage::Requested)
            }
        };
        if !retries || !download.has_readers() {
            traffic.fail(node, at, Failure::Unavailable);
        }
    }
}

/// Handles the end of a registry read on a node with peers: returns its leases, starts a backoff if it failed, and
/// fails the pieces that have used up their retries.
fn back_off_from_registry(
    node: &mut Node,
    traffic: &mut Traffic,
    readers: &mut Readers,
    read: &RegistryRead,
    end: ReadEnd,
) {
    let object = read.request.object;
    let origin = &read.request.origin;
    let now = node.cx.now;
    let is_own = read.request.credential == Credential::Own && origin == node.catalog.origin(object);

    let keeps_leases = match end {
        // Only this node's own credential was refused. The leases are kept, because a reader's token or a
        // waiting peer can still read the pieces.
        ReadEnd::Denied => is_own && read.places().any(|at| readers.has_credential(node, traffic, at)),
        // The keeper, which normally reads the whole blob if ranges are ignored, has no token for a private blob.
        // So this node keeps its leases.
        ReadEnd::RangesIgnored => !readers.seems_public(node, object) && !node.is_held(object),
        _ => false,
    };

    let mut failures = 0;
    let mut hopeless = Vec::new();
    let mut lessors = BTreeSet::new();
    for at in read.places() {
        let Some(download) = traffic.downloads.get_mut(at) else {
            continue;
        };
        if !keeps_leases {
            lessors.extend(download.end_lease().map(|home| (home, at.group())));
        }
        if matches!(end, ReadEnd::Failed | ReadEnd::TimedOut | ReadEnd::Invalid) {
            download.attempts.registry_failures += 1;
            failures = failures.max(download.attempts.registry_failures);
            if download.attempts.registry_failures >= MAX_FAILURES && download.progress.elapsed(now) >= MIN_RETRY_TIME {
                hopeless.push(at);
            }
        }
    }

    note_read_end(node, traffic, readers, read, end, failures, is_own);

    // A report that no longer lists a lease returns it to the home node that granted it.
    for (home, group) in lessors {
        traffic.report(node, home, [((object, group), UpdateMode::Add)]);
    }
    for at in hopeless {
        traffic.fail(node, at, Failure::Unavailable);
    }

    // The failure may concern only this node. Waiting peers that could not take a lease are made to ask again,
    // because they may be able to read the registry by now.
    if node.registries.get(origin).begins_to_fail_alone(now) && read.stage == ReadStage::Requested {
        for at in read.places() {
            dismiss_unable_waiters(node, traffic, at);
        }
    }
}

/// Records what the end of a read says about the registry, the blob or the credential.
///
/// `failures` is the highest count of failed reads among its pieces. `is_own` says that it used this node's own
/// credential at the blob's origin.
fn note_read_end(
    node: &mut Node,
    traffic: &mut Traffic,
    readers: &mut Readers,
    read: &RegistryRead,
    end: ReadEnd,
    failures: u32,
    is_own: bool,
) {
    let now = node.cx.now;
    let origin = &read.request.origin;
    let blob = node.catalog.entry(read.request.object);
    // The backoff doubles with each failure after the first, at most `doublings` times.
    let backoff = |doublings: u32| BACKOFF * (1 << failures.min(doublings + 1)) / 2;
    match end {
        ReadEnd::Finished => {}
        ReadEnd::RangesIgnored => node.registries.entry(origin).ignored_range(now),
        ReadEnd::RateLimited(wait) => node.registries.entry(origin).back_off(wait, now),
        ReadEnd::Failed => node.registries.entry(origin).back_off(backoff(1), now),
        ReadEnd::TimedOut => {
            node.registries.entry(origin).back_off(backoff(1), now);
            // This node's route may be the cause, so a waiting peer has the next try.
            node.registries.entry(origin).timed_out(now);
        }
        // An invalid response concerns only this blob, so only its reads pause. A size that a peer has
        // claimed may be the cause, and is forgotten.
        ReadEnd::Invalid => {
            if let BlobSize::Requested(_) = blob.size {
                blob.size = BlobSize::Unknown;
            }
            blob.registry.paused_until = now + backoff(2);
        }
        ReadEnd::Denied => {
            if is_own {
                blob.registry.denied_until = now + DENIAL_TTL;
            }
            // The denial counts as a failed access check, which revokes the credential's cached grant.
            readers.apply_verdict(node, traffic, &read.request.access(), Verdict::Denied);
        }
    }
}
