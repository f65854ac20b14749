//! Local readers: their pieces, and their authorization.
//!
//! A node that read a blob without a credential tells waiting peers that it is public, with its size, which saves each
//! a request to the registry. That counts as much as an attestation: nothing with [`Trust::Proof`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use crate::access::{Access, AuthCache, Authorization, LaterChecks, PendingChecks};
use crate::catalog::{BlobSize, PublicGrant, SizeClaim};
use crate::config::{Config, Trust};
use crate::context::Timer;
use crate::download::Download;
use crate::grid::Object;
use crate::node::Node;
use crate::place::{Place, Scope};
use crate::port::{Command, Credential, Failure, IncomingId, Order, OutgoingId, Reader, ReaderId, Verdict};
use crate::protocol::{Frame, Origin, Urgency};
use crate::rules::Rule;
use crate::time::Time;
use crate::traffic::Traffic;
use crate::upload::Uploads;

/// The longest wait for a peer's notice that a blob is public.
const MAX_DEFERRAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct LocalReader {
    pub(crate) access: Access,
    pub(crate) pieces: Range<u32>,
    pub(crate) urgency: Urgency,
    pub(crate) order: Order,
    pub(crate) terms: Reader,
    /// The registry has refused its caller since it was granted; peers may still serve it.
    pub(crate) refused: bool,
    /// Its origin has kept a reader of another one waiting.
    pub(crate) is_silent: bool,
}

#[derive(Debug)]
pub(crate) struct Readers {
    by_id: BTreeMap<ReaderId, LocalReader>,
    auth: AuthCache,
    checks: PendingChecks,
}

impl Readers {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            by_id: BTreeMap::new(),
            auth: AuthCache::new(config),
            checks: PendingChecks::default(),
        }
    }

    pub(crate) fn auth_cache(&mut self) -> &mut AuthCache {
        &mut self.auth
    }

    pub(crate) fn is_authorized(&self, access: &Access, now: Time) -> bool {
        self.auth.is_fresh(access, now)
    }

    pub(crate) fn checks(&self) -> &PendingChecks {
        &self.checks
    }

    /// Sends the deferred access checks of a blob.
    pub(crate) fn check_now(&mut self, node: &mut Node, object: Object, later: LaterChecks) {
        self.checks.run_deferred(&mut node.cx, object, later);
    }

    pub(crate) fn has_any(&self, object: Object) -> bool {
        self.by_id.values().any(|reader| reader.access.object == object)
    }

    /// Returns the readers of a blob that pass `test`.
    pub(crate) fn of(&self, object: Object, test: impl Fn(&LocalReader) -> bool) -> Vec<ReaderId> {
        self.by_id
            .iter()
            .filter(|(_, reader)| reader.access.object == object && test(reader))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Removes a local reader, and ends the downloads that nothing else needs.
    pub(crate) fn unwant(&mut self, node: &mut Node, traffic: &mut Traffic, want: ReaderId) {
        self.checks.remove(want);
        let Some(reader) = self.by_id.remove(&want) else { return };
        let object = reader.access.object;
        let pieces = reader.pieces;

        // Pieces that have begun to arrive are normally completed. But a bulk prefetch that pauses for a container
        // start must free the link, so it drops those from peers, which cost little to fetch again.
        let yields = node.is_bulk(object) && node.bulk.has_demand(node.cx.now);
        let is_cheap = |download: &Download| download.urgency() == Urgency::Prefetch && download.read().is_none();
        let cheap = traffic
            .downloads
            .within(object, pieces.clone())
            .filter(|(_, download)| yields && is_cheap(download));
        let cheap = Vec::from_iter(cheap.map(|(at, _)| at));

        for at in traffic.downloads.remove_reader(want, object, pieces) {
            traffic.abandon(node, at);
        }
        for at in cheap {
            traffic.abandon_unless_needed(node, at);
        }
        traffic.downloads.wake(object);
    }

    pub(crate) fn fail_reader(&mut self, node: &mut Node, traffic: &mut Traffic, want: ReaderId, why: Failure) {
        let Some(reader) = self.by_id.get(&want) else { return };
        node.cx.emit(Command::Fail {
            want,
            pieces: reader.pieces.clone().into(),
            why,
        });
        self.unwant(node, traffic, want);
    }

    pub(crate) fn insert(&mut self, node: &mut Node, want: ReaderId, reader: LocalReader) {
        self.authorize(node, want, &reader);
        self.by_id.insert(want, reader);
    }

    /// Grants a reader access to its blob from the authorization cache, or arranges a check.
    fn authorize(&mut self, node: &mut Node, want: ReaderId, reader: &LocalReader) {
        let now = node.cx.now;
        let config = &node.cx.config;
        let access @ &Access { object, .. } = &reader.access;
        // A cached grant may date from before the registry stated the blob's size.
        if let Some(size) = node.catalog.size(object).confirmed() {
            self.auth.confirm_size(access, size);
        }
        let is_granted = !reader.terms.revalidates && self.auth.is_fresh(access, now);
        // Only the simulator's mutation test can switch the rule off.
        if reader.terms.authorized || is_granted || !Rule::Grant.holds() {
            return node.cx.emit(Command::Grant { want });
        }

        // Readers with the same access share one check.
        if !self.checks.add(want, access) {
            return;
        }

        // If the repository seems public, the check is deferred, because the peer that is asked for pieces will
        // probably say so. With an untrusted mirror (`false` in `mirrors`), the pieces may not come from a peer.
        let asks_peers = !node.peers.is_empty()
            && !reader.terms.no_peer
            && !reader.terms.revalidates
            && !config.mirrors.contains(&false)
            && reader.pieces.clone().any(|piece| !node.catalog.has(object.at(piece)));
        if asks_peers && config.trust == Trust::Members && self.checks.seems_public(&access.origin, now) {
            self.checks.defer(access.clone());
            node.cx.set_timer(
                now + config.peer_timeout.min(MAX_DEFERRAL),
                Timer::DeferredCheck(object),
            );
        } else {
            node.cx.emit(Command::Check { access: access.clone() });
        }
    }

    pub(crate) fn apply_verdict(&mut self, node: &mut Node, traffic: &mut Traffic, access: &Access, verdict: Verdict) {
        match verdict {
            Verdict::Granted => {
                self.auth
                    .grant(access, node.catalog.size(access.object).confirmed(), node.cx.now);
                self.note_if_public(node, access);
            }
            Verdict::Denied => {
                self.auth.revoke(access);
                for reader in self.by_id.values_mut() {
                    reader.refused |= reader.access == *access;
                }
            }
            Verdict::Unknown => {}
        }
        let answered = self.checks.answered(access, verdict, |_| true);
        self.answer(node, traffic, answered, verdict);
        traffic.downloads.wake(access.object);
    }

    fn answer(&mut self, node: &mut Node, traffic: &mut Traffic, readers: BTreeSet<ReaderId>, verdict: Verdict) {
        for want in readers {
            match verdict {
                Verdict::Granted => node.cx.emit(Command::Grant { want }),
                Verdict::Denied => self.fail_reader(node, traffic, want, Failure::Denied),
                Verdict::Unknown => self.fail_reader(node, traffic, want, Failure::Unproved),
            }
        }
    }

    /// The registry has accepted an access; if that was anonymous, peers may be told so.
    pub(crate) fn note_if_public(&mut self, node: &mut Node, access: &Access) {
        if access.caller.is_some() {
            return;
        }
        let Access { object, origin, .. } = access;
        let now = node.cx.now;
        let until = node.cx.now + node.cx.config.public;
        let size = node.catalog.size(*object).confirmed();
        let record = &mut node.catalog.entry(*object).registry;
        record.denied_until = record.denied_until.min(now);
        if !node.cx.config.lends(origin) {
            record.public = Some(PublicGrant {
                origin: origin.clone(),
                until: until.min(now + node.cx.config.grant),
                size,
            });
            self.checks.note_public(origin, until, now);
        }
    }

    /// Handles a peer's statement that a blob of `bytes` bytes is public, which authorizes the waiting readers.
    pub(crate) fn declared_public(
        &mut self,
        node: &mut Node,
        traffic: &mut Traffic,
        id: OutgoingId,
        scope: Scope,
        bytes: u64,
        lasts: Duration,
    ) {
        // The statement counts only once, and only if the request has asked for it.
        let Some(origin) = traffic
            .requests
            .get_mut(id)
            .and_then(|request| request.origin_awaiting_grant.take())
        else {
            return;
        };

        let object = scope.object;
        match node.catalog.size(object).known() {
            // The sizes conflict, so the deferred access checks go to the registry, which also states the true size.
            Some(known) if known != bytes => {
                self.doubt_size(node, object);
                return self.check_now(node, object, LaterChecks::StopDeferring);
            }
            Some(_) => {}
            None => traffic.accept_size(node, object, SizeClaim::by(scope.peer, bytes)),
        }

        let now = node.cx.now;
        let access = Access::anonymous(object, origin);
        // The peer may not have heard yet that the repository is private now.
        if self.auth.is_refused(&access) {
            return self.check_now(node, object, LaterChecks::StopDeferring);
        }

        self.checks
            .note_public(&access.origin, now + lasts.min(node.cx.config.public), now);
        self.auth
            .grant_for(&access, node.catalog.size(object).confirmed(), lasts, now);
        let takes_word = |want| self.by_id.get(&want).is_none_or(|reader| !reader.terms.revalidates);
        let answered = self.checks.answered(&access, Verdict::Granted, takes_word);
        self.answer(node, traffic, answered, Verdict::Granted);
    }

    /// The next reader is authorized by the registry, which then states the size.
    pub(crate) fn doubt_size(&mut self, node: &mut Node, object: Object) {
        if let Some(claim) = node.catalog.size(object).claim() {
            node.catalog.entry(object).size = BlobSize::Doubted(claim);
            self.auth.revoke_claimed(object);
        }
    }

    /// Readers that were served with the wrong size start over.
    pub(crate) fn size_refuted(&mut self, node: &mut Node, traffic: &mut Traffic, object: Object) {
        self.auth.revoke_claimed(object);
        for want in self.of(object, |_| true) {
            if !self.checks.has_reader(want) {
                self.fail_reader(node, traffic, want, Failure::Unavailable);
            }
        }
    }

    /// Records that of a blob's origins only this one is known to be silent.
    pub(crate) fn note_silence(&mut self, object: Object, origin: &Origin) {
        for reader in self.by_id.values_mut().filter(|reader| reader.access.object == object) {
            reader.is_silent = reader.access.origin == *origin;
        }
    }

    /// Returns the accesses of a piece's readers that the registry has not refused. Those at a silent origin count only
    /// if there is no other.
    fn accesses(&self, traffic: &Traffic, at: Place) -> impl Iterator<Item = &Access> {
        let download = traffic.downloads.get(at);
        let accepted = move || {
            let readers = download.into_iter().flat_map(Download::readers);
            readers.filter_map(|id| self.by_id.get(&id)).filter(|it| !it.refused)
        };
        let are_silent = accepted().all(|reader| reader.is_silent);
        let usable = accepted().filter(move |reader| reader.is_silent == are_silent);
        usable.map(|reader| &reader.access)
    }

    /// Returns the token of a reader of a piece with its origin, the only place to which it may be sent. A token that
    /// only a public grant let in may be invalid.
    fn reader_token_for(&self, node: &Node, traffic: &Traffic, at: Place) -> Option<(Credential, &Origin)> {
        // A piece that only peers want is read with the token of a local reader of other pieces.
        let is_for_peers = !traffic.downloads.is(at, Download::has_readers);
        let of_blob = self.by_id.values().filter(|reader| reader.access.object == at.object);
        let others = of_blob.filter(|reader| !reader.refused && !reader.is_silent);
        let others = is_for_peers.then_some(others).into_iter().flatten();
        let mut accesses = self.accesses(traffic, at).chain(others.map(|reader| &reader.access));
        accesses.find_map(|access| {
            let token = Credential::Caller(access.caller?);
            let now = node.cx.now;
            (self.auth.exact(access, now) != Authorization::Unknown || !self.auth.is_fresh(access, now))
                .then_some((token, &access.origin))
        })
    }

    pub(crate) fn credential_for<'n>(
        &'n self,
        node: &'n Node,
        traffic: &Traffic,
        at: Place,
    ) -> Option<(Credential, &'n Origin)> {
        self.reader_token_for(node, traffic, at).or_else(|| {
            let usual = node.catalog.origin(at.object);
            let origin = self.accesses(traffic, at).next().map_or(usual, |access| &access.origin);
            let denied = origin == usual && node.catalog.get(at.object).registry.denied_until > node.cx.now;
            (!denied).then_some((Credential::Own, origin))
        })
    }

    /// Whether a local reader or a waiting peer has a credential for a piece.
    pub(crate) fn has_credential(&self, node: &Node, traffic: &Traffic, at: Place) -> bool {
        self.reader_token_for(node, traffic, at).is_some() || traffic.uploads.has_able_waiter(at)
    }

    pub(crate) fn can_take_lease(&self, node: &Node, traffic: &Traffic, at: Place) -> bool {
        let object = at.object;
        let now = node.cx.now;
        let registry_answers = node.catalog.get(object).registry.denied_until <= now
            && node.registry(object).backoff(now).is_none()
            && !node.registry(object).is_out_of_reach(now);
        self.has_credential(node, traffic, at)
            || (registry_answers && self.seems_public(node, object) && !node.is_unranged(object))
    }

    /// Whether this node, a waiting peer or a lease holder has a credential for a piece.
    pub(crate) fn can_be_read(&self, node: &Node, traffic: &Traffic, at: Place) -> bool {
        self.credential_for(node, traffic, at).is_some()
            || self.has_credential(node, traffic, at)
            || node.directory.is_leased(at, node.cx.now)
    }

    /// Whether a piece has local readers, and the registry has refused all of them, so that none has a valid grant or a
    /// pending check.
    pub(crate) fn are_readers_refused(&self, node: &Node, traffic: &Traffic, at: Place) -> bool {
        let is_revoked = |access| {
            self.credential_for(node, traffic, at).is_none()
                && !self.auth.is_fresh(access, node.cx.now)
                && !self.checks.contains(access)
        };
        traffic.downloads.is(at, Download::has_readers) && self.accesses(traffic, at).all(is_revoked)
    }

    /// Whether a blob, or another one of its repository, was read without a credential.
    pub(crate) fn seems_public(&self, node: &Node, object: Object) -> bool {
        let origin = node.catalog.origin(object).clone();
        let now = node.cx.now;
        self.checks.seems_public(&origin, now) || self.auth.is_fresh(&Access::anonymous(object, origin), now)
    }

    /// Tells a peer that waits for authorization that the blob is public, which saves the peer a request to the
    /// registry.
    ///
    /// This node says so only if it has had that answer from the registry itself, and not from another peer.
    pub(crate) fn declare_public(&self, node: &mut Node, uploads: &mut Uploads, id: IncomingId) {
        let Some(request) = uploads.get_mut(id) else {
            return;
        };
        let blob = node.catalog.get(request.scope.object);
        if let (Some(size), None, Some(grant)) = (blob.size.any(), blob.size.claim(), &blob.registry.public)
            && grant.size.is_none_or(|granted| granted == size)
            && !self
                .auth
                .is_refused(&Access::anonymous(request.scope.object, grant.origin.clone()))
            && request
                .origin_awaiting_grant
                .take_if(|asked| *asked == grant.origin && grant.until > node.cx.now)
                .is_some()
        {
            let lasts = u32::try_from(grant.until.since(node.cx.now).as_secs()).unwrap_or(u32::MAX);
            node.cx.answer(id, Frame::Public { size, lasts });
        }
    }
}
