//! What the driver keeps under its one lock: the scheduler, and a record of each reader, read, request and upload.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use nydus_rafs::Digest;
use nydus_scheduler::grid::Pieces;
use nydus_scheduler::port::{Failure, IncomingId, OutgoingId, ReaderId, RegistryReadId};
use nydus_scheduler::read_ahead::Windows;
use nydus_scheduler::{Access, Event, Object, Scheduler, Time};

use super::context::FetchContext;
use super::inflight::{InflightPieces, Owner};
use super::peer_requests::{Arrived, PeerRequest};
use super::piece_budget::{BUDGET, PieceBudget, WINDOW};
use super::readers::LocalReader;
use super::registry_reads::Read;
use super::uncached::UncachedPieces;
use super::uploads::{ResponsePart, ResponseWriter};
use crate::cache::store::Pin;
use crate::origin::error::UpstreamError;

#[derive(Debug)]
pub(crate) struct DriverState {
    pub(super) scheduler: Scheduler,
    /// Until when the driver's timer task sleeps.
    pub(super) alarm: Option<Time>,
    pub(super) events: VecDeque<Event>,
    pub next: u64,
    pub(super) inflight: InflightPieces,
    pub(crate) uncached: UncachedPieces,
    pub readers: BTreeMap<ReaderId, LocalReader>,
    pub(super) piece_budget: PieceBudget,
    pub windows: Windows,
    pub(super) peer_requests: HashMap<OutgoingId, PeerRequest>,
    pub uploads: HashMap<IncomingId, ResponseWriter>,
    pub reads: HashMap<RegistryReadId, Read>,
    /// Pieces that rest on more than an attestation; only with `trust = "proof"`.
    pub proved: HashMap<Digest, Pieces>,
    /// Pieces from peers whose blob has no known size yet.
    pub(crate) early: HashMap<(Digest, u32), Arrived>,
}

impl DriverState {
    pub(crate) fn new(scheduler: Scheduler) -> Self {
        Self {
            scheduler,
            alarm: None,
            events: VecDeque::new(),
            next: 0,
            inflight: InflightPieces::default(),
            uncached: UncachedPieces::default(),
            readers: BTreeMap::new(),
            piece_budget: PieceBudget::default(),
            windows: Windows::default(),
            peer_requests: HashMap::new(),
            uploads: HashMap::new(),
            reads: HashMap::new(),
            proved: HashMap::new(),
            early: HashMap::new(),
        }
    }

    /// Returns the reader's id, and the event that registers it with the scheduler.
    pub(super) fn add_reader(&mut self, local: LocalReader, pin: Option<&Pin>) -> (ReaderId, Event) {
        self.next += 1;
        let id = ReaderId(self.next);
        let event = local.want(id, local.pieces.clone(), local.context.urgency, pin);
        self.readers.insert(id, local);
        (id, event)
    }

    pub(crate) fn grant(&mut self, id: ReaderId) {
        self.readers.entry(id).and_modify(|reader| reader.decide(Ok(())));
    }

    /// Tells the readers of a blob why a request for `access` has failed. The refusal of one caller is no answer to
    /// another.
    pub(super) fn note_error(&mut self, access: &Access, error: &Arc<UpstreamError>) {
        for reader in self.readers.values_mut() {
            let own = &reader.context.access;
            // A public blob is read anonymously for every caller that has been admitted.
            let is_asker = own == access || (reader.verdict.is_none() && own.by(None) == *access);
            if own.object == access.object && (is_asker || !error.concerns_credential()) {
                reader.error = Some(error.clone());
            }
        }
    }

    /// Fails these pieces of a reader, and its caller's authorization if that is still pending.
    pub(super) fn fail(&mut self, id: ReaderId, pieces: &Pieces, why: Failure) {
        let Some(reader) = self.readers.get_mut(&id) else {
            return;
        };

        let reason = match why {
            Failure::Denied | Failure::Unproved => "the caller could not be authorized",
            Failure::Refused => "the registry refuses this node and every waiting peer",
            Failure::Unavailable => "no peer has the piece, and the registry fails",
            Failure::Forgotten => "the blob was deleted with `nydusctl swarm forget`, and is refused for a day",
        };
        let own = || {
            Arc::new(UpstreamError::GaveUp {
                by: "scheduler".into(),
                reason: reason.into(),
            })
        };
        // The registry's last error tells more than the scheduler's reason, unless the operator has deleted the blob.
        let error = reader
            .error
            .clone()
            .filter(|_| why != Failure::Forgotten)
            .unwrap_or_else(own);

        // Such an error may concern only the range, as one beyond the end does. The authorization then goes on with a
        // HEAD request.
        let is_inconclusive =
            error.is_refusal() || matches!(*error, UpstreamError::Invalid { .. } | UpstreamError::GaveUp { .. });
        if !(matches!(why, Failure::Unavailable | Failure::Refused) && is_inconclusive) {
            reader.decide(Err(error.clone()));
        }

        // Pieces that another reader or a read has claimed may still arrive.
        for key in pieces.iter().map(|piece| (reader.context.digest(), piece)) {
            if self
                .inflight
                .get_mut(key)
                .is_some_and(|entry| entry.owner == Owner::Reader(id))
                && let Some(entry) = self.inflight.remove(key)
            {
                entry.claim.fail(error.clone());
            }
        }
    }

    /// Passes an owner's claims on to the reads that still bring their pieces.
    pub(crate) fn release(&mut self, owner: Owner) {
        self.inflight.release(owner, |(digest, piece)| {
            self.reads
                .iter()
                .filter(|(_, read)| read.covers(Object(digest), piece))
                .map(|(id, _)| *id)
                .max()
                .map(Owner::Read)
        });
    }

    pub(super) fn has_early_reader(&self, object: Object) -> bool {
        self.readers
            .values()
            .any(|reader| reader.is_early && reader.context.access.object == object)
    }

    pub(super) fn take_early(&mut self, object: Object) -> Vec<(u32, Arrived)> {
        self.early
            .extract_if(|(digest, _), _| *digest == object.0)
            .map(|((_, piece), arrived)| (piece, arrived))
            .collect()
    }

    /// Returns how many pieces a caller may start to fetch at once. The one that it waits for is never refused.
    pub(super) fn room_ahead(&self, context: &FetchContext) -> u64 {
        if context.verifies {
            return WINDOW;
        }
        let unclaimed = self
            .readers
            .values()
            .filter(|reader| reader.is_early && !reader.context.verifies);
        let claimed = self.piece_budget.used();
        let used = claimed + unclaimed.map(|reader| reader.pieces.len()).sum::<usize>();
        BUDGET.saturating_sub(used as u64).min(WINDOW)
    }

    pub(super) fn take_arrived(&mut self, id: OutgoingId, piece: u32) -> Option<Arrived> {
        self.peer_requests.get_mut(&id)?.arrived.remove(&piece)
    }

    pub(crate) fn queue(&self, id: IncomingId, part: ResponsePart) {
        if let Some(writer) = self.uploads.get(&id) {
            drop(writer.send(part));
        }
    }

    pub(super) fn abort_upload(&mut self, id: IncomingId) {
        self.queue(id, ResponsePart::Abort);
        self.uploads.remove(&id);
    }
}
