//! Local readers: their pieces, and their authorization.
//!
//! A node that read a blob without a credential tells waiting peers that it is public, with its size, which saves each a request to the
//! registry. That counts as much as an attestation: nothing with [`Trust::Proof`].

use std::time::Duration;

use crate::access::Known;
use crate::catalog::{BlobSize, SizeClaim};
use crate::config::Trust;
use crate::context::Timer;
use crate::download::Accepts;
use crate::grid::Object;
use crate::place::{Place, Scope};
use crate::port::{Caller, Command, Credential, Failure, Order, OutgoingId, ReaderId, Verdict};
use crate::protocol::{Origin, Urgency};
use crate::readers::LocalReader;
use crate::rules::Rule;
use crate::scheduler::Scheduler;

/// The longest wait for a peer's notice that a blob is public.
const LONGEST_DEFERRAL: Duration = Duration::from_secs(1);

impl Scheduler {
    pub(super) fn want(
        &mut self,
        want: ReaderId,
        reader: LocalReader,
        size: Option<u64>,
        urgency: Urgency,
        order: Order,
    ) {
        let (object, pieces, terms) = (reader.object, reader.pieces.clone(), reader.terms);
        if self.tombstones.has(object, self.cx.now) {
            return self.cx.emit(Command::Fail { want, pieces: pieces.into(), why: Failure::Forgotten });
        }
        let blob = self.track(object);
        blob.size.learn(size);
        blob.offer_origin(&reader.origin, true);
        blob.withdrawn = None;
        self.abandon_beyond_end(object);
        self.authorize(want, &reader);
        self.readers.insert(want, reader);
        // Only the registry's own bytes prove a part of a blob; the digest proves the whole.
        let coming = |at: Place| pieces.contains(&at.piece) || self.catalog.has(at) || self.downloads.get(at).is_some();
        let completes = |all| (0..all).all(|piece| coming(object.at(piece)));
        let needs_proof = self.cx.config.trust == Trust::Proof
            && !terms.verifies
            && !self.catalog.get(object).size.pieces().is_some_and(completes);
        for at in pieces.map(|piece| object.at(piece)) {
            let registry_only = terms.no_peer || (needs_proof && !self.catalog.get(object).is_proved(at.piece));
            if registry_only {
                self.discard(at);
            }
            if let Some(download) = self.begin(at, urgency, order) {
                download.add_reader(want);
                download.restrict(if registry_only { Accepts::RegistryOnly } else { Accepts::AnyPeer });
            }
        }
    }

    pub(super) fn unwant(&mut self, want: ReaderId) {
        self.access.unwant(want);
        let Some(LocalReader { object, pieces, .. }) = self.readers.remove(want) else { return };
        self.downloads.remove_reader(want, object, pieces).into_iter().for_each(|at| self.abandon(at));
        self.downloads.wake(object);
    }

    pub(super) fn fail_reader(&mut self, want: ReaderId, why: Failure) {
        let Some(reader) = self.readers.get(want) else { return };
        self.cx.emit(Command::Fail { want, pieces: reader.pieces.clone().into(), why });
        self.unwant(want);
    }

    fn authorize(&mut self, want: ReaderId, reader: &LocalReader) {
        let (now, object, caller, origin) = (self.cx.now, reader.object, reader.terms.caller, &reader.origin);
        let asks_peers =
            !reader.terms.no_peer && reader.pieces.clone().any(|piece| !self.catalog.has(object.at(piece)));
        let may_defer = asks_peers && self.cx.config.trust == Trust::Members;
        match self.access.want(want, caller, object, origin, now) {
            Known::Granted => self.cx.emit(Command::Grant { want }),
            _ if !Rule::Grant.holds() => self.cx.emit(Command::Grant { want }),
            Known::PieceRequest if may_defer && self.access.put_off(caller, object, origin, now) => {
                self.cx
                    .set_timer(now + self.cx.config.peer_timeout.min(LONGEST_DEFERRAL), Timer::DeferredCheck(object));
            }
            Known::PieceRequest => self.cx.emit(Command::Check { caller, object, origin: origin.clone() }),
            Known::Asked => {}
        }
    }

    pub(super) fn checked(&mut self, caller: Caller, object: Object, origin: &Origin, verdict: Verdict) {
        let (now, config) = (self.cx.now, &self.cx.config);
        if verdict == Verdict::Granted && caller.is_none() && !config.lends(origin) {
            self.catalog.entry(object).registry.public = Some((origin.clone(), now + config.public));
            self.access.public(origin, now + config.public, now);
        }
        let (waiting, may) =
            self.access.checked(caller, object, origin, verdict, now, (config.grant, config.public, config.grace));
        for want in waiting {
            match verdict {
                _ if may => self.cx.emit(Command::Grant { want }),
                Verdict::Denied => self.fail_reader(want, Failure::Denied),
                _ => self.fail_reader(want, Failure::Unproved),
            }
        }
        self.downloads.wake(object);
    }

    /// Returns the token of a reader of a piece with its origin, the only place to which it may be sent.
    pub(super) fn token_for(&self, at: Place) -> Option<(Credential, &Origin)> {
        self.downloads.get(at)?.readers().filter_map(|id| self.readers.get(id)).find_map(|reader| {
            let usable = self.access.reads(reader.terms.caller, at.object, &reader.origin, self.cx.now);
            Some((Credential::Caller(reader.terms.caller.filter(|_| usable)?), &reader.origin))
        })
    }

    /// Whether a blob, or another one of its repository, was read without a credential.
    pub(super) fn seems_public(&self, object: Object) -> bool {
        self.access.is_free(object, self.catalog.origin(object), self.cx.now)
    }

    /// A peer says that a blob is public.
    pub(super) fn declared_public(&mut self, id: OutgoingId, scope: Scope, bytes: u64, lasts: Duration) {
        let Some(origin) = self.requests.get_mut(id).and_then(|request| request.unauthorized.take()) else { return };
        let object = scope.object;
        match self.known_size(&object) {
            Some(known) if known != bytes => {
                self.doubt_size(object);
                return self.not_public(object);
            }
            Some(_) => {}
            None => self.accept_size(object, SizeClaim { bytes, by: Some(scope.peer) }),
        }
        let (now, config) = (self.cx.now, &self.cx.config);
        let public = lasts.min(config.public);
        self.access.public(&origin, now + public, now);
        let (waiting, _) =
            self.access.checked(None, object, &origin, Verdict::Granted, now, (config.grant, public, config.grace));
        waiting.into_iter().for_each(|want| self.cx.emit(Command::Grant { want }));
    }

    pub(super) fn run_deferred_checks(&mut self, object: Object) {
        for (caller, origin) in self.access.overdue(object) {
            self.cx.emit(Command::Check { caller, object, origin });
        }
    }

    pub(super) fn not_public(&mut self, object: Object) {
        self.access.unsaid(object);
        self.run_deferred_checks(object);
    }

    pub(super) fn size_unknown(&mut self, object: Object) {
        self.track(object).registry.states_no_size = true;
        self.use_size_hint(object);
    }

    pub(super) fn use_size_hint(&mut self, object: Object) {
        let blob = self.catalog.entry(object);
        let needed =
            self.cx.config.trust == Trust::Members && blob.registry.states_no_size && blob.size.known().is_none();
        if let Some(claim) = blob.size_hint.take_if(|_| needed) {
            self.accept_size(object, claim);
        }
    }

    fn accept_size(&mut self, object: Object, claim: SizeClaim) {
        self.track(object).size = BlobSize::Claimed(claim);
        self.abandon_beyond_end(object);
        self.cx.emit(Command::PeerSize { object, size: claim.bytes });
    }

    pub(super) fn abandon_beyond_end(&mut self, object: Object) {
        let Some(end) = self.catalog.get(object).size.known_pieces() else { return };
        let beyond: Vec<Place> = self.downloads.within(object, end..).map(|(at, _)| at).collect();
        beyond.into_iter().for_each(|at| self.abandon(at));
    }
}
