//! Local readers: their pieces, and their authorization.
//!
//! A node that read a blob without a credential tells waiting peers that it is public, with its size, which saves each
//! a request to the registry. That counts as much as an attestation: nothing with [`Trust::Proof`].

use std::collections::BTreeSet;
use std::time::Duration;

use crate::access::{Access, Authorization, LaterChecks};
use crate::catalog::PublicGrant;
use crate::catalog::{BlobSize, NamedBy, SizeClaim};
use crate::config::Trust;
use crate::context::Timer;
use crate::download::{Accepts, Download};
use crate::grid::Object;
use crate::place::{Place, Scope};
use crate::port::{Command, Credential, Event, Failure, Order, OutgoingId, ReaderId, Verdict};
use crate::protocol::{Origin, Urgency};
use crate::readers::LocalReader;
use crate::rules::Rule;
use crate::scheduler::Scheduler;
use crate::time::Time;
use crate::view::Peer;

/// The longest wait for a peer's notice that a blob is public.
const MAX_DEFERRAL: Duration = Duration::from_secs(1);

impl Scheduler {
    /// Registers a local reader, and begins or joins the downloads of its pieces.
    pub(super) fn want(
        &mut self,
        want: ReaderId,
        reader: LocalReader,
        size: Option<u64>,
        urgency: Urgency,
        order: Order,
    ) {
        let object = reader.access.object;
        let pieces = reader.pieces.clone();
        let terms = reader.terms;
        // A tombstone marks a blob that was deleted from the cluster, and must not be fetched again.
        if self.tombstones.has(object, self.cx.now) {
            return self.cx.emit(Command::Fail {
                want,
                pieces: pieces.into(),
                why: Failure::Forgotten,
            });
        }

        let blob = self.track(object);
        blob.size.learn(size);
        blob.offer_origin(&reader.access.origin, NamedBy::LocalReader);
        // A new reader cancels a pending eviction.
        blob.withdrawn = None;
        self.abandon_beyond_end(object);
        self.authorize(want, &reader);
        self.readers.insert(want, reader);

        // With `Trust::Proof`, a peer's signature is not enough. Unless the reader verifies the bytes itself, or the
        // blob will be complete and can be compared with its digest, the pieces must come from the registry.
        let coming = |at: Place| pieces.contains(&at.piece) || self.catalog.has(at) || self.downloads.get(at).is_some();
        let completes = |all| (0..all).all(|piece| coming(object.at(piece)));
        let needs_proof = self.cx.config.trust == Trust::Proof
            && !terms.verifies
            && !self.catalog.get(object).size.pieces().is_some_and(completes);

        for at in pieces.map(|piece| object.at(piece)) {
            // A reader sets `no_peer` after it got wrong bytes. A cached copy that it cannot accept is fetched again.
            let registry_only = terms.no_peer || (needs_proof && !self.catalog.get(object).is_proved(at.piece));
            if registry_only {
                self.discard(at);
            }
            if let Some(download) = self.begin(at, urgency, order) {
                download.add_reader(want, terms);
                // `no_mirror` says that the blob has failed its digest, and peers would bring the same bytes again.
                let registry_only = registry_only || terms.no_mirror;
                download.restrict(if registry_only {
                    Accepts::RegistryOnly
                } else {
                    Accepts::AnyPeer
                });
            }
        }
    }

    /// Removes a local reader, and ends the downloads that nothing else needs.
    pub(super) fn unwant(&mut self, want: ReaderId) {
        self.checks.remove(want);
        let Some(LocalReader {
            access: Access { object, .. },
            pieces,
            ..
        }) = self.readers.remove(want)
        else {
            return;
        };

        // Pieces that have begun to arrive are normally completed. But a bulk prefetch that pauses for a container
        // start must free the link, so it drops those from peers, which cost little to fetch again.
        let yields = self.is_bulk(object) && self.bulk.has_demand(self.cx.now);
        let is_cheap = |download: &Download| download.urgency() == Urgency::Prefetch && download.read().is_none();
        let cheap = self
            .downloads
            .within(object, pieces.clone())
            .filter(|(_, download)| yields && is_cheap(download));
        let cheap = Vec::from_iter(cheap.map(|(at, _)| at));

        for at in self.downloads.remove_reader(want, object, pieces) {
            self.abandon(at);
        }
        for at in cheap {
            self.abandon_unless_needed(at);
        }
        self.downloads.wake(object);
    }

    pub(super) fn fail_reader(&mut self, want: ReaderId, why: Failure) {
        let Some(reader) = self.readers.get(want) else { return };
        self.cx.emit(Command::Fail {
            want,
            pieces: reader.pieces.clone().into(),
            why,
        });
        self.unwant(want);
    }

    /// Grants a reader access to its blob from the authorization cache, or arranges a check.
    fn authorize(&mut self, want: ReaderId, reader: &LocalReader) {
        let now = self.cx.now;
        let config = &self.cx.config;
        let access @ &Access { object, .. } = &reader.access;
        // A cached grant may date from before the registry stated the blob's size.
        if let Some(size) = self.catalog.get(object).size.confirmed() {
            self.auth.confirm_size(access, size);
        }
        let is_granted = !reader.terms.revalidates && self.auth.is_fresh(access, now);
        // Only the simulator's mutation test can switch the rule off.
        if reader.terms.authorized || is_granted || !Rule::Grant.holds() {
            return self.cx.emit(Command::Grant { want });
        }

        // Readers with the same access share one check.
        if !self.checks.add(want, access) {
            return;
        }

        // If the repository seems public, the check is deferred, because the peer that is asked for pieces will
        // probably say so. With an untrusted mirror (`false` in `mirrors`), the pieces may not come from a peer.
        let asks_peers = self.has_peers()
            && !reader.terms.no_peer
            && !reader.terms.revalidates
            && !config.mirrors.contains(&false)
            && reader.pieces.clone().any(|piece| !self.catalog.has(object.at(piece)));
        if asks_peers && config.trust == Trust::Members && self.checks.seems_public(&access.origin, now) {
            self.checks.defer(access.clone());
            self.cx.set_timer(
                now + config.peer_timeout.min(MAX_DEFERRAL),
                Timer::DeferredCheck(object),
            );
        } else {
            self.cx.emit(Command::Check { access: access.clone() });
        }
    }

    pub(super) fn apply_access_verdict(&mut self, access: &Access, verdict: Verdict) {
        match verdict {
            Verdict::Granted => {
                self.auth
                    .grant(access, self.catalog.get(access.object).size.confirmed(), self.cx.now);
                self.note_if_public(access);
            }
            Verdict::Denied => {
                self.auth.revoke(access);
                self.readers.mark_refused(access);
            }
            Verdict::Unknown => {}
        }
        let answered = self.checks.answered(access, verdict, |_| true);
        self.answer_readers(answered, verdict);
        self.downloads.wake(access.object);
    }

    fn answer_readers(&mut self, readers: BTreeSet<ReaderId>, verdict: Verdict) {
        for want in readers {
            match verdict {
                Verdict::Granted => self.cx.emit(Command::Grant { want }),
                Verdict::Denied => self.fail_reader(want, Failure::Denied),
                Verdict::Unknown => self.fail_reader(want, Failure::Unproved),
            }
        }
    }

    /// The registry has accepted an access; if that was anonymous, peers may be told so.
    pub(super) fn note_if_public(&mut self, access: &Access) {
        let Access {
            caller: None,
            object,
            origin,
        } = access
        else {
            return;
        };
        let now = self.cx.now;
        let until = self.cx.now + self.cx.config.public;
        let size = self.catalog.get(*object).size.confirmed();
        let record = &mut self.catalog.entry(*object).registry;
        record.denied_until = record.denied_until.min(now);
        if !self.cx.config.lends(origin) {
            record.public = Some(PublicGrant {
                origin: origin.clone(),
                until: until.min(now + self.cx.config.grant),
                size,
            });
            self.checks.note_public(origin, until, now);
        }
    }

    /// Returns the accesses of a piece's readers that the registry has not refused.
    pub(super) fn accesses(&self, at: Place) -> impl Iterator<Item = &Access> {
        let readers = self
            .downloads
            .get(at)
            .into_iter()
            .flat_map(Download::readers)
            .filter_map(|id| self.readers.get(id));
        readers.filter(|reader| !reader.refused).map(|reader| &reader.access)
    }

    /// Returns the token of a reader of a piece with its origin, the only place to which it may be sent. A token that
    /// only a public grant let in may be invalid.
    pub(super) fn reader_token_for(&self, at: Place) -> Option<(Credential, &Origin)> {
        self.accesses(at).find_map(|access| {
            let token = Credential::Caller(access.caller?);
            let now = self.cx.now;
            (self.auth.exact(access, now) != Authorization::Unknown || !self.auth.is_fresh(access, now))
                .then_some((token, &access.origin))
        })
    }

    /// Whether a blob, or another one of its repository, was read without a credential.
    pub(super) fn seems_public(&self, object: Object) -> bool {
        let origin = self.catalog.origin(object).clone();
        let now = self.cx.now;
        self.checks.seems_public(&origin, now) || self.auth.is_fresh(&Access::anonymous(object, origin), now)
    }

    /// Handles a peer's statement that a blob of `bytes` bytes is public, which authorizes the waiting readers.
    pub(super) fn declared_public(&mut self, id: OutgoingId, scope: Scope, bytes: u64, lasts: Duration) {
        // The statement counts only once, and only if the request has asked for it.
        let Some(origin) = self
            .requests
            .get_mut(id)
            .and_then(|request| request.origin_awaiting_grant.take())
        else {
            return;
        };

        let object = scope.object;
        match self.known_size(&object) {
            // The sizes conflict, so the deferred access checks go to the registry, which also states the true size.
            Some(known) if known != bytes => {
                self.doubt_size(object);
                return self
                    .checks
                    .run_deferred(&mut self.cx, object, LaterChecks::StopDeferring);
            }
            Some(_) => {}
            None => self.accept_size(object, SizeClaim::by(scope.peer, bytes)),
        }

        let now = self.cx.now;
        let access = Access::anonymous(object, origin);
        // The peer may not have heard yet that the repository is private now.
        if self.auth.is_refused(&access) {
            return self
                .checks
                .run_deferred(&mut self.cx, object, LaterChecks::StopDeferring);
        }

        self.checks
            .note_public(&access.origin, now + lasts.min(self.cx.config.public), now);
        self.auth
            .grant_for(&access, self.catalog.get(object).size.confirmed(), lasts, now);
        let takes_word = |want| self.readers.get(want).is_none_or(|reader| !reader.terms.revalidates);
        let answered = self.checks.answered(&access, Verdict::Granted, takes_word);
        self.answer_readers(answered, Verdict::Granted);
    }

    pub(super) fn size_unknown(&mut self, object: Object) {
        self.track(object).registry.states_no_size = true;
        self.use_size_hint(object);
    }

    pub(super) fn use_size_hint(&mut self, object: Object) {
        // A home node that only passes pieces on may have no access to the registry, and cannot cache them without a
        // size.
        let only_relays = !self.readers.has_any(object);
        let blob = self.catalog.entry(object);
        let needed = self.cx.config.trust == Trust::Members
            && (blob.registry.states_no_size || only_relays)
            && blob.size.known().is_none();
        if let Some(claim) = blob.size_hint.take_if(|_| needed) {
            self.accept_size(object, claim);
        }
    }

    /// Takes a peer's word for the size of a blob that it asks this node to fetch, unless a size is known.
    pub fn claim_size(&mut self, now: Time, peer: Peer, object: Object, bytes: u64) -> Vec<Command> {
        self.advance(now);
        if self.known_size(&object).is_none() {
            self.accept_size(object, SizeClaim::by(peer, bytes));
        }
        self.step(now, Event::Tick)
    }

    fn accept_size(&mut self, object: Object, claim: SizeClaim) {
        self.track(object).size = BlobSize::Claimed(claim);
        self.abandon_beyond_end(object);
        self.cx.emit(Command::PeerSize {
            object,
            size: claim.bytes,
        });
    }

    pub(super) fn abandon_beyond_end(&mut self, object: Object) {
        let Some(end) = self.catalog.get(object).size.known_pieces() else {
            return;
        };
        for at in self.downloads.places(object, end..) {
            self.abandon(at);
        }
    }
}
