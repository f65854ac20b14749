//! Readers that wait for authorization. Their pieces are downloaded meanwhile, but they get no byte.

use std::collections::{BTreeMap, BTreeSet};

use crate::access::Access;
use crate::context::Context;
use crate::grid::Object;
use crate::port::{Command, ReaderId, Verdict};
use crate::protocol::Origin;
use crate::registries::repository;
use crate::time::Time;

/// Whether further access checks of a repository may be deferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LaterChecks {
    MayDefer,
    /// A peer has failed to declare the blob public, so no check is deferred until one does.
    StopDeferring,
}

#[derive(Debug, Default)]
pub(crate) struct PendingChecks {
    waiting: BTreeMap<Access, BTreeSet<ReaderId>>,
    /// Checks that were not sent, because a peer will probably declare the blob public. At the registry they would
    /// queue beside the read.
    deferred: BTreeSet<Access>,
    /// Repositories with a public blob, and until when that counts. It authorizes nothing.
    public_origins: BTreeMap<Origin, Time>,
}

impl PendingChecks {
    /// Returns whether a check is needed: readers with the same access share one.
    pub(crate) fn add(&mut self, reader: ReaderId, access: &Access) -> bool {
        let waiting = self.waiting.entry(access.clone()).or_default();
        waiting.insert(reader) && waiting.len() == 1
    }

    pub(crate) fn remove(&mut self, reader: ReaderId) {
        self.waiting
            .retain(|_, waiting| !(waiting.remove(&reader) && waiting.is_empty()));
    }

    /// Takes the readers that a verdict answers; a grant to an anonymous caller answers all callers. Those that `takes`
    /// rejects keep waiting.
    pub(crate) fn answered(
        &mut self,
        access: &Access,
        verdict: Verdict,
        takes: impl Fn(ReaderId) -> bool,
    ) -> BTreeSet<ReaderId> {
        let mut readers = BTreeSet::new();
        self.waiting.retain(|other, waiting| {
            if other == access || (verdict == Verdict::Granted && other.by(None) == *access) {
                readers.extend(waiting.iter().filter(|reader| takes(**reader)));
                waiting.retain(|reader| !readers.contains(reader));
            }
            !waiting.is_empty()
        });
        readers
    }

    pub(crate) fn contains(&self, access: &Access) -> bool {
        self.waiting.contains_key(access)
    }

    pub(crate) fn has_reader(&self, reader: ReaderId) -> bool {
        self.waiting.values().any(|waiting| waiting.contains(&reader))
    }

    pub(crate) fn has_blob(&self, object: Object, origin: &Origin) -> bool {
        self.waiting
            .keys()
            .any(|access| access.object == object && access.origin == *origin)
    }

    pub(crate) fn note_public(&mut self, origin: &Origin, until: Time, now: Time) {
        self.public_origins.retain(|_, until| *until > now);
        self.public_origins.insert(repository(origin).into(), until);
    }

    pub(crate) fn seems_public(&self, origin: &Origin, now: Time) -> bool {
        self.public_origins
            .get(repository(origin))
            .is_some_and(|until| *until > now)
    }

    pub(crate) fn defer(&mut self, access: Access) {
        self.deferred.insert(access);
    }

    /// Sends the deferred checks of a blob.
    pub(crate) fn run_deferred(&mut self, cx: &mut Context, object: Object, later: LaterChecks) {
        self.deferred.retain(|access| {
            if access.object == object && self.waiting.contains_key(access) {
                self.public_origins
                    .retain(|origin, _| later == LaterChecks::MayDefer || **origin != *repository(&access.origin));
                cx.emit(Command::Check { access: access.clone() });
            }
            access.object != object
        });
    }
}
