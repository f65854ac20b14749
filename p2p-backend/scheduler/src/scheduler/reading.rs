//! Starts reads of a registry or an upstream mirror, and handles their bytes and their failures.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use crate::access::Access;
use crate::announcements::UpdateMode;
use crate::catalog::BlobSize;
use crate::download::{
    Accepts, Download, Mandate, Provenance, RETRY, ReadCause, ReadStage, Received, RegistryRead, Source,
};
use crate::grid::{GROUP, Object};
use crate::place::Place;
use crate::port::{Command, Credential, Event, Failure, ReadEnd, ReadRequest, RegistryReadId, Upstream, Verdict};
use crate::protocol::{Origin, PieceAttestation, RequestMode, Sum, Urgency};
use crate::rules::Rule;
use crate::scheduler::Scheduler;
use crate::time::Time;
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

impl Scheduler {
    /// Starts a read of a piece from an upstream mirror or the registry. The read includes the following pieces that
    /// are to be read in the same way.
    pub(super) fn read(&mut self, at: Place, origin: Origin, credential: Credential) {
        let Some((cause, first)) = self.read_cause(at).zip(self.downloads.get(at)) else {
            return;
        };
        let object = at.object;
        let now = self.cx.now;
        let config = &self.cx.config;

        let pieces = self.pieces_of_read(at, first, cause);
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
        let is_authorized = self.auth.is_fresh(&access, now);
        // If the registry may still refuse this read, the node may have to lease the piece and wait for the lease
        // holder. A node may wait only for peers of a smaller depth, so it announces the depth of a leasing home node
        // from the start, and not 0.
        let depth = if is_authorized || (first.lease_from().is_some() && access.caller.is_some()) {
            0
        } else {
            first.lessor_depth()
        };

        // With `all`, the read takes the whole blob if the registry ignores the range.
        let all = self.may_read_whole_blob(object, first);
        let for_readers = self
            .downloads
            .within(object, pieces.clone())
            .any(|(_, download)| download.has_readers());

        // The response doubles as the access check if one is pending, or if only peers want a blob whose access is
        // still unknown.
        let authorizes = fresh.from.is_trusted() && (self.checks.contains(&access) || !(for_readers || is_authorized));

        let reading = RegistryReadId(self.cx.next_id());
        let size = self.catalog.get(object).size.any();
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
        self.cx.emit(Command::Read(request.clone()));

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
            self.registries
                .prefetch
                .charge(&self.cx, read.request.pieces.len() as u32);
        }

        for other in read.places() {
            // This read replaces any second read of the piece that races a late peer.
            self.second_reads.stop_for(&mut self.cx, other);
            self.downloads.assign(other, Source::Upstream(reading));
            self.downloads.update(other, |download| {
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
        self.reads.insert(reading, read);
        // The clock watches this read, so that the peers that were dropped as slow are asked again if it gets stuck.
        if self.passes_peers_over() {
            self.start_clock();
        }
    }

    /// Whether a read may take the whole blob if the registry ignores the range.
    ///
    /// That is the task of one node, the keeper. Another node does it only if no peer is receiving the blob, or if it
    /// has waited too long for that peer.
    fn may_read_whole_blob(&self, object: Object, first: &Download) -> bool {
        let is_late = first.progress.elapsed(self.cx.now) >= self.cx.config.registry_fallback_after;
        self.keeper(object).is_none() || (self.is_unranged(object) && (is_late || !self.is_held(object)))
    }

    /// Returns the pieces that one read fetches: that of `first`, and those after it that are read in the same way.
    fn pieces_of_read(&self, at: Place, first: &Download, cause: ReadCause) -> Range<u32> {
        let object = at.object;
        let now = self.cx.now;
        let config = &self.cx.config;
        // Searches for cached copies and speculative requests run beside a read, so their pieces may still join it.
        let is_side_request = |source: &Source| {
            self.requests.is(*source, |request| {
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
                && self.may_merge(object, first, download)
        };

        // The read stops before a piece that a peer holds or has a lease for, because peers may have only some pieces
        // of a group.
        let joins = |piece: &u32| {
            let at = object.at(*piece);
            let is_held = || self.directory.is_leased(at, now) || self.has_usable_holder(at);
            self.downloads.is(at, is_compatible)
                && !(matches!(cause, ReadCause::Home | ReadCause::Takeover) && is_held())
        };

        // In a cluster, the next group has a home node of its own, which chooses the reading node.
        let last = if self.has_peers() {
            (at.group() + 1) * GROUP
        } else {
            at.piece + MAX_READ_PIECES
        };
        let end = (at.piece + 1..last).find(|piece| !joins(piece)).unwrap_or(last);
        at.piece..end
    }

    fn read_cause(&mut self, at: Place) -> Option<ReadCause> {
        let is_home = self.is_first_home(at);
        let download = self.downloads.get(at)?;
        let speculates = |source: &Source| self.requests.is(*source, |request| request.speculative);
        Some(match download.mandate {
            _ if download.accepts() != Accepts::AnyPeer => ReadCause::Proof,
            _ if self.is_alone(at.object) || self.peers.epoch() == 0 => ReadCause::Alone,
            _ if is_home || self.catalog.get(at.object).registry.spooled_until > self.cx.now => ReadCause::Home,
            Some(Mandate::LeaseFrom(_)) => ReadCause::Lease,
            Some(Mandate::Fallback) => ReadCause::Fallback,
            Some(Mandate::Relayed) => ReadCause::Relay,
            None if download.sources().iter().any(speculates) => ReadCause::Lease,
            None => ReadCause::Takeover,
        })
    }

    /// Returns how many home nodes may be prefetching a blob.
    pub(super) fn prefetching_homes(&self, object: Object) -> usize {
        let groups = self
            .catalog
            .get(object)
            .size
            .pieces()
            .map_or(usize::MAX, |all| all.div_ceil(GROUP) as usize);
        self.peers.view().home_count().min(groups).max(1)
    }

    pub(super) fn drop_from_read(&mut self, id: RegistryReadId, at: Place) {
        let source = Source::Upstream(id);
        self.downloads.unassign(at, source);
        let is_needed = |at| self.downloads.is(at, |download| download.sources().contains(&source));
        if self.reads.get(id).is_some_and(|read| !read.places().any(is_needed)) {
            self.reads.remove(id);
            self.cx.emit(Command::StopRead { reading: id });
        }
    }

    /// Whether peers wait for a piece of a registry read that has received nothing after `since`.
    pub fn keeps_peers_waiting(&self, reading: RegistryReadId, since: Time) -> bool {
        self.reads.get(reading).is_some_and(|read| {
            read.request.upstream == Upstream::Registry
                && read.heard <= since
                && read
                    .places()
                    .any(|at| self.downloads.is(at, Download::is_needed_by_peers))
        })
    }

    /// Ends the download of a piece that no reader or peer waits for, although it has begun to arrive or is leased.
    pub fn give_up_if_unwanted(&mut self, now: Time, object: Object, piece: u32) -> Vec<Command> {
        self.advance(now);
        let at = object.at(piece);
        let has_no_readers = self.downloads.is(at, |download| !download.has_readers());
        if has_no_readers && !self.uploads.has_waiters(at) {
            self.abandon(at);
        }
        self.cx.take_commands()
    }

    /// Tells the scheduler that this node cannot connect to the registry of `origin` in time. Peers then read in its
    /// place, if they can.
    pub fn cannot_connect(&mut self, now: Time, origin: &Origin) -> Vec<Command> {
        self.advance(now);
        self.registries.entry(origin).mark_out_of_reach(now);
        let is_waiting = |read: &&RegistryRead| {
            read.stage == ReadStage::Requested
                && read.request.upstream == Upstream::Registry
                && read.request.origin == *origin
        };
        let waiting: Vec<_> = self
            .reads
            .iter()
            .filter(is_waiting)
            .map(|read| (read.request.reading, read.places()))
            .collect();
        for (id, places) in waiting {
            for at in places {
                self.give_way(id, at);
            }
        }
        self.downloads.wake_all();
        self.step(now, Event::Tick)
    }

    /// Tells the scheduler that this node has connected to the registry of `origin`, which undoes
    /// [`Self::cannot_connect`].
    pub fn can_connect(&mut self, origin: &Origin) {
        self.registries.entry(origin).mark_in_reach();
    }

    fn give_way(&mut self, id: RegistryReadId, at: Place) {
        let Some(download) = self
            .downloads
            .get_mut(at)
            .filter(|download| download.is_needed_by_peers())
        else {
            return;
        };
        if !std::mem::replace(&mut download.attempts.has_abandoned_read, true) {
            self.drop_from_read(id, at);
            self.return_lease(at);
            self.downloads.wake(at.object);
            self.dismiss_unable_waiters(at);
        }
    }

    /// Answers `Busy` to the peers that wait for a piece, if none of them has said that it can read the registry.
    ///
    /// They then ask again, and a new request may say that its sender can read by now, so that it can get a lease.
    fn dismiss_unable_waiters(&mut self, at: Place) {
        if !self.uploads.has_able_waiter(at) {
            self.dismiss_waiters(at);
            self.abandon_unless_needed(at);
        }
    }

    /// Ends a read because peers reach the registry faster than this node. The peers that waited for its pieces ask
    /// again, and can then get a lease.
    pub(super) fn give_up_read(&mut self, id: RegistryReadId) {
        let is_exclusive = |at| self.downloads.is(at, |download| download.accepts() != Accepts::AnyPeer);
        let Some(read) = self.reads.get(id).filter(|read| !read.places().any(is_exclusive)) else {
            return;
        };
        let places = read.places();
        self.cx.emit(Command::StopRead { reading: id });
        self.read_ended(id, ReadEnd::Finished);
        for at in places {
            self.dismiss_waiters(at);
            self.abandon_unless_needed(at);
            self.downloads.update(at, |download| {
                download.received = Received::default();
                // This node pauses before it fetches the piece again, so that the dismissed peers have time to
                // ask again and one of them gets a lease.
                download.attempts.not_before = self.cx.now + RETRY / 2;
            });
        }
    }

    /// Gives up this node's slow read of a piece, so that the piece can be leased to a requesting peer that can read
    /// the registry itself.
    pub(super) fn make_way(&mut self, at: Place) {
        if let Some(Source::Upstream(id)) = self.downloads.get(at).and_then(Download::read)
            && self.downloads.lessor(at).is_none()
        {
            self.give_up_read(id);
        }
        self.downloads
            .update(at, |download| download.attempts.not_before = Time::default());
    }

    pub(super) fn read_accepted(&mut self, id: RegistryReadId) {
        let Some(read) = self.reads.get_mut(id).filter(|read| read.stage == ReadStage::Requested) else {
            return;
        };
        read.stage = ReadStage::Accepted;
        if read.request.upstream == Upstream::Registry {
            self.registries.entry(&read.request.origin).mark_in_reach();
        }
        let access = read.request.access();
        if read.request.authorizes {
            self.apply_access_verdict(&access, Verdict::Granted);
        } else if read.provenance.is_trusted() && self.auth.is_fresh(&access, self.cx.now) {
            self.note_if_public(&access);
        }
    }

    /// Records that a read has received `got` bytes of `piece` so far.
    pub(super) fn note_read_progress(&mut self, id: RegistryReadId, piece: u32, got: u32) {
        // Bytes imply that the request was accepted, which grants access if this read doubles as the access check.
        self.read_accepted(id);
        let Some(read) = self.reads.expecting(id, piece) else {
            return;
        };

        let at = read.request.object.at(piece);
        let from = read.provenance;
        let are_first = read.receiving() != Some(piece);
        read.stage = ReadStage::Receiving(piece);
        read.heard = self.cx.now;
        if are_first {
            read.began = self.cx.now;
        }
        if are_first && read.request.upstream == Upstream::Registry {
            self.registries.entry(&read.request.origin).has_sent_bytes(self.cx.now);
            let cause = read.cause;
            self.reads.count_piece(cause);
        }

        let Some(download) = self.downloads.get_mut(at) else {
            return;
        };

        // `got` is a running total, but the speed estimates need the number of new bytes.
        let more = (!are_first).then(|| got.saturating_sub(download.received.bytes));
        download.progress.last = self.cx.now;
        download.received = Received { bytes: got, from };

        self.sample_throughput(more);
        self.note_bytes(self.peers.me, at.object, more.unwrap_or(got));

        // Once trusted bytes arrive, the piece needs no other source.
        if are_first && from.is_trusted() {
            for source in self.downloads.sources(at) {
                if source != Source::Upstream(id) {
                    self.drop_source(source, at);
                }
            }

            // Waiting peers get the piece as it arrives, except in a bulk transfer on a fast link, where such a slow
            // upload would hold up others.
            if !self.sends_only_complete(at.object) {
                self.uploads.enqueue_waiters(at);
            }
        }
    }

    /// Handles a piece that a read has received completely. `sum` is its hash.
    pub(super) fn read_piece(&mut self, id: RegistryReadId, piece: u32, sum: Sum) {
        let Some(read) = self.reads.expecting(id, piece) else {
            return;
        };

        // The driver skips pieces that another source has taken over, so the read is also done with all pieces before
        // this one.
        let skipped = std::mem::replace(&mut read.request.pieces.start, piece + 1)..piece;
        // A resumed piece may have begun at a less trusted upstream, but the following ones come from this one alone.
        let provenance = std::mem::replace(
            &mut read.provenance,
            Provenance::of(read.request.upstream, &self.cx.config),
        );
        read.stage = ReadStage::BetweenPieces;
        let object = read.request.object;
        let is_last = read.request.pieces.is_empty();

        for piece in skipped.chain([piece]) {
            self.downloads.unassign(object.at(piece), Source::Upstream(id));
        }
        self.downloads.wake(object);
        if !self.catalog.has(object.at(piece)) {
            // Unless the piece is from an untrusted mirror, this also signs its hash and offers it to peers.
            self.store_upstream_piece(object.at(piece), sum, provenance);
        }

        // This stops the read if none of its remaining pieces is needed any more.
        if !is_last {
            self.drop_from_read(id, object.at(piece));
        }
    }

    pub(super) fn store_upstream_piece(
        &mut self,
        at @ Place { object, piece }: Place,
        sum: Sum,
        provenance: Provenance,
    ) {
        if !provenance.is_trusted() {
            // The piece is from an untrusted mirror, so only local readers get it. It stays out of the catalog,
            // and so away from peers, until the whole blob has matched its digest.
            self.cx.emit(Command::Keep {
                from: None,
                object,
                piece,
            });
            return self.abandon(at);
        }
        let me = self.peers.me;
        let attestations = &mut self.catalog.entry(object).attestations;
        if provenance == Provenance::Registry {
            let finding = attestations.read(piece, me, sum);
            self.apply_finding(&finding, at);
        } else {
            attestations.attested(piece, PieceAttestation { by: me, sum });
        }
        self.cx.emit(Command::Attest { object, piece, sum });
        self.complete_piece(None, at);
        self.plan_update(object, at.group(), UpdateMode::Add);
    }

    /// Handles the end of a read, successful or not, and decides how the pieces that it has not delivered go on.
    pub(super) fn read_ended(&mut self, id: RegistryReadId, end: ReadEnd) {
        let Some(read) = self.reads.remove(id) else { return };
        let object = read.request.object;
        // Home nodes take turns to prefetch, paced by the duration of their last read.
        if read.urgency == Urgency::Prefetch {
            let homes = self.prefetching_homes(object);
            self.registries.prefetch.read_ended(&mut self.cx, homes, read.started);
        }

        // Peers may have been receiving the unfinished piece as it arrived.
        if let Some(piece) = read.receiving() {
            self.abort_uploads(object.at(piece));
        }
        for at in read.places() {
            self.downloads.unassign(at, Source::Upstream(id));
        }
        self.downloads.wake(object);
        if self.is_bulk(object) {
            // The number of open reads is limited across blobs, so downloads of other blobs may have been waiting for
            // this read to end.
            self.downloads.wake_all();
        }

        match read.request.upstream {
            // Each mirror is tried only once per piece.
            Upstream::Mirror(index) => {
                for at in read.places() {
                    self.downloads.update(at, |Download { attempts, .. }| {
                        attempts.next_mirror = attempts.next_mirror.max(index + 1);
                    });
                }
            }
            // A refusal lowers the concurrency of a bulk transfer. Without peers, that transfer pauses and tries again.
            Upstream::Registry => match self.throttle(&read, end) {
                _ if !self.is_alone(object) => self.back_off_from_registry(&read, end),
                Some(pause) => self.catalog.entry(object).registry.paused_until = self.cx.now + pause,
                None => self.retry_or_fail(&read, end),
            },
        }
    }

    /// Handles the end of a registry read on a node without peers: each missing piece is read again at once, or its
    /// readers get an error.
    ///
    /// There is no backoff, because no peer could bring the piece meanwhile, and callers have their own retries and
    /// other routes. A read is repeated as long as it brings bytes, and once more if it brings none, because one broken
    /// connection says little about the next.
    fn retry_or_fail(&mut self, read: &RegistryRead, end: ReadEnd) {
        if end == ReadEnd::Denied {
            // The denial counts as a failed access check, which marks the readers with this credential as `refused`.
            self.apply_access_verdict(&read.request.access(), Verdict::Denied);
            let refused = self.readers.of(read.request.object, |reader| reader.refused);
            for want in refused {
                self.fail_reader(want, Failure::Denied);
            }
        }

        for at in read.places() {
            let Some(download) = self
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
                self.fail(at, Failure::Unavailable);
            }
        }
    }

    /// Handles the end of a registry read on a node with peers: returns its leases, starts a backoff if it failed, and
    /// fails the pieces that have used up their retries.
    fn back_off_from_registry(&mut self, read: &RegistryRead, end: ReadEnd) {
        let object = read.request.object;
        let origin = &read.request.origin;
        let now = self.cx.now;
        let is_own = read.request.credential == Credential::Own && origin == self.catalog.origin(object);

        let keeps_leases = match end {
            // Only this node's own credential was refused. The leases are kept, because a reader's token or a
            // waiting peer can still read the pieces.
            ReadEnd::Denied => is_own && read.places().any(|at| self.has_credential(at)),
            // The keeper, which normally reads the whole blob if ranges are ignored, has no token for a private blob.
            // So this node keeps its leases.
            ReadEnd::RangesIgnored => !self.seems_public(object) && !self.is_held(object),
            _ => false,
        };

        let mut failures = 0;
        let mut hopeless = Vec::new();
        let mut lessors = BTreeSet::new();
        for at in read.places() {
            let Some(download) = self.downloads.get_mut(at) else {
                continue;
            };
            if !keeps_leases {
                lessors.extend(download.end_lease().map(|home| (home, at.group())));
            }
            if matches!(end, ReadEnd::Failed | ReadEnd::TimedOut | ReadEnd::Invalid) {
                download.attempts.registry_failures += 1;
                failures = failures.max(download.attempts.registry_failures);
                if download.attempts.registry_failures >= MAX_FAILURES
                    && download.progress.elapsed(now) >= MIN_RETRY_TIME
                {
                    hopeless.push(at);
                }
            }
        }

        self.note_read_end(read, end, failures, is_own);

        // A report that no longer lists a lease returns it to the home node that granted it.
        for (home, group) in lessors {
            self.report(home, [((object, group), UpdateMode::Add)]);
        }
        for at in hopeless {
            self.fail(at, Failure::Unavailable);
        }

        // The failure may concern only this node. Waiting peers that could not take a lease are made to ask again,
        // because they may be able to read the registry by now.
        if self.registries.get(origin).begins_to_fail_alone(now) && read.stage == ReadStage::Requested {
            for at in read.places() {
                self.dismiss_unable_waiters(at);
            }
        }
    }

    /// Records what the end of a read says about the registry, the blob or the credential.
    ///
    /// `failures` is the highest count of failed reads among its pieces. `is_own` says that it used this node's own
    /// credential at the blob's origin.
    fn note_read_end(&mut self, read: &RegistryRead, end: ReadEnd, failures: u32, is_own: bool) {
        let now = self.cx.now;
        let origin = &read.request.origin;
        let blob = self.catalog.entry(read.request.object);
        // The backoff doubles with each failure after the first, at most `doublings` times.
        let backoff = |doublings: u32| BACKOFF * (1 << failures.min(doublings + 1)) / 2;
        match end {
            ReadEnd::Finished => {}
            ReadEnd::RangesIgnored => self.registries.entry(origin).ignored_range(now),
            ReadEnd::RateLimited(wait) => self.registries.entry(origin).back_off(wait, now),
            ReadEnd::Failed => self.registries.entry(origin).back_off(backoff(1), now),
            ReadEnd::TimedOut => {
                self.registries.entry(origin).back_off(backoff(1), now);
                // This node's route may be the cause, so a waiting peer has the next try.
                self.registries.entry(origin).timed_out(now);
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
                self.apply_access_verdict(&read.request.access(), Verdict::Denied);
            }
        }
    }
}
