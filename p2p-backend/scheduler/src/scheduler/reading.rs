//! The life of a registry read: which pieces it covers, its bytes, its failures.

use std::collections::BTreeSet;
use std::time::Duration;

use super::leasing::lessor_depth;
use crate::catalog::BlobSize;
use crate::download::{Accepts, Download, Provenance, Received, RegistryRead, Source};
use crate::grid::{GROUP, Object};
use crate::place::Place;
use crate::port::{Command, Credential, Failure, ReadEnd, RegistryReadId, Verdict};
use crate::protocol::{Origin, RequestMode, Sum, Urgency};
use crate::rules::Rule;
use crate::scheduler::Scheduler;

/// How long a credential of this node that the registry refused is not tried for a blob.
const DENIED_FOR: Duration = Duration::from_secs(300);
/// The backoff after a failure, doubled with each further one.
const BACKOFF: Duration = Duration::from_millis(250);
/// Readers fail after so many failures and so much time; until then a peer may bring the piece.
const MOST_FAILURES: u32 = 5;
const LEAST_PATIENCE: Duration = Duration::from_secs(10);

impl Scheduler {
    /// Reads a piece, and the following ones of its group that need the same.
    pub(super) fn read(&mut self, at: Place, origin: Origin, credential: Credential) {
        let Some(first) = self.downloads.get(at) else { return };
        let (object, now) = (at.object, self.cx.now);
        let is_side_request = |source: &Source| {
            self.requests
                .of(*source)
                .is_some_and(|request| request.scope.mode == RequestMode::CachedOnly || request.speculative)
        };
        let kind = |download: &Download| (download.accepts() == Accepts::RegistryOnly, download.lease_from());
        let joins = |download: &Download| {
            (download.needs_source() || download.sources().iter().all(is_side_request))
                && download.received.bytes == 0
                && kind(download) == kind(first)
        };
        let last = (at.group() + 1) * GROUP;
        let pieces =
            at.piece..(at.piece + 1..last).find(|piece| !self.downloads.is(object.at(*piece), joins)).unwrap_or(last);
        let offset = if first.received.from == Provenance::Peers { 0 } else { first.received.bytes };
        // A node that may be refused tells the depth that it would have then.
        let caller = credential.caller();
        let is_authorized = self.access.fresh(caller, object, &origin, now);
        let depth =
            if is_authorized || (first.lease_from().is_some() && caller.is_some()) { 0 } else { lessor_depth(first) };
        // A blob that a peer is receiving whole is taken a second time only if waiting does not help.
        let is_late = first.progress.elapsed(now) >= self.cx.config.registry_fallback_after;
        let all = self.keeper(object).is_none() || (self.is_unranged(object) && (is_late || !self.is_held(object)));
        let for_readers = self.downloads.within(object, pieces.clone()).any(|(_, download)| download.has_readers());
        let read = RegistryRead {
            object,
            origin: origin.clone(),
            credential,
            pieces: pieces.clone(),
            receiving: None,
            urgency: first.urgency(),
            for_readers,
            started: now,
        };
        let reading = RegistryReadId(self.cx.next_id());
        for other in read.places() {
            self.downloads.assign(other, Source::Upstream(reading));
            self.downloads.update(other, |download| {
                download.set_depth_if_unknown(depth);
                let bytes = if other == at || !Rule::Offset.holds() { offset } else { 0 };
                download.received = Received { bytes, from: Provenance::Registry };
            });
        }
        self.reads.insert(reading, read);
        let size = self.catalog.get(object).size.any();
        self.cx.emit(Command::Read { reading, object, size, origin, pieces, offset, credential, all });
    }

    /// Returns how many home nodes may be prefetching a blob.
    pub(super) fn prefetching_homes(&self, object: Object) -> usize {
        let groups = self.catalog.get(object).size.pieces().map_or(usize::MAX, |all| all.div_ceil(GROUP) as usize);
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

    pub(super) fn read_bytes(&mut self, id: RegistryReadId, piece: u32, got: u32) {
        let Some(read) = self.reads.get_mut(id).filter(|read| read.pieces.contains(&piece)) else { return };
        let (at, are_first) = (read.object.at(piece), read.receiving.replace(piece) != Some(piece));
        if are_first {
            let (caller, origin) = (read.credential.caller(), read.origin.clone());
            self.checked(caller, at.object, &origin, Verdict::Granted);
        }
        let Some(download) = self.downloads.get_mut(at) else { return };
        (download.progress.last, download.received) =
            (self.cx.now, Received { bytes: got, from: Provenance::Registry });
        if are_first {
            for source in download.sources().to_vec() {
                if source != Source::Upstream(id) {
                    self.drop_source(source, at);
                }
            }
            self.uploads.enqueue_waiters(at);
        }
    }

    pub(super) fn read_piece(&mut self, id: RegistryReadId, piece: u32, sum: Sum) {
        let Some(read) = self.reads.get_mut(id).filter(|read| read.pieces.contains(&piece)) else { return };
        (read.pieces.start, read.receiving) = (piece + 1, None);
        let at = read.object.at(piece);
        if self.catalog.has(at) {
            return;
        }
        let finding = self.catalog.entry(at.object).attestations.read(piece, self.peers.me, sum);
        self.downloads.unassign(at, Source::Upstream(id));
        self.judge(&finding, at);
        self.complete_piece(None, at);
        self.plan_update(at.object, at.group(), false);
    }

    pub(super) fn read_ended(&mut self, id: RegistryReadId, end: ReadEnd) {
        let Some(read) = self.reads.remove(id) else { return };
        let object = read.object;
        if read.urgency == Urgency::Prefetch {
            let homes = self.prefetching_homes(object);
            self.registries.prefetch.read_ended(&mut self.cx, homes, read.started);
        }
        if let Some(piece) = read.receiving {
            self.abort_uploads(object.at(piece));
        }
        read.places().for_each(|at| self.downloads.unassign(at, Source::Upstream(id)));
        self.downloads.wake(object);
        self.back_off_from_registry(&read, end);
    }

    fn back_off_from_registry(&mut self, read: &RegistryRead, end: ReadEnd) {
        let (object, now) = (read.object, self.cx.now);
        let keeps_leases = match end {
            // They are passed on to a waiting peer.
            ReadEnd::Denied => read.credential == Credential::Own && read.places().any(|at| self.has_credential(at)),
            // The keeper cannot read a private blob.
            ReadEnd::RangesIgnored => !self.seems_public(object) && !self.is_held(object),
            _ => false,
        };
        let (mut failures, mut hopeless, mut lessors) = (0, Vec::new(), BTreeSet::new());
        for at in read.places() {
            let Some(download) = self.downloads.get_mut(at) else { continue };
            if !keeps_leases {
                lessors.extend(download.end_lease().map(|home| (home, at.group())));
            }
            if matches!(end, ReadEnd::Failed | ReadEnd::Invalid) {
                download.attempts.registry_failures += 1;
                failures = failures.max(download.attempts.registry_failures);
                if download.attempts.registry_failures >= MOST_FAILURES
                    && download.progress.elapsed(now) >= LEAST_PATIENCE
                {
                    hopeless.push(at);
                }
            }
        }
        let (blob, backoff) =
            (self.catalog.entry(object), |doublings: u32| BACKOFF * (1 << failures.min(doublings + 1)) / 2);
        match end {
            ReadEnd::Finished => {}
            ReadEnd::RangesIgnored => self.registries.ignored_range(&read.origin, now),
            ReadEnd::RateLimited(wait) => self.registries.back_off(&read.origin, wait, now),
            ReadEnd::Failed => self.registries.back_off(&read.origin, backoff(1), now),
            // That concerns this blob only, and a peer's size may be the cause.
            ReadEnd::Invalid => {
                if let BlobSize::Hearsay(_) = blob.size {
                    blob.size = BlobSize::Unknown;
                }
                blob.registry.invalid_until = now + backoff(2);
            }
            ReadEnd::Denied => {
                if read.credential == Credential::Own {
                    blob.registry.denied_until = now + DENIED_FOR;
                }
                self.checked(read.credential.caller(), object, &read.origin, Verdict::Denied);
            }
        }
        lessors.into_iter().for_each(|(home, group)| self.report(home, [((object, group), false)]));
        hopeless.into_iter().for_each(|at| self.fail(at, Failure::Unavailable));
    }
}
