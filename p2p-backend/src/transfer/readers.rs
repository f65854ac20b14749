//! Turns a local caller's missing pieces into a reader of the scheduler, which lives as long as they have subscribers.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nydus_scheduler::grid::{MAX_PIECES, Pieces};
use nydus_scheduler::port::{Failure, Order, Reader, ReaderId};
use nydus_scheduler::protocol::Urgency;
use nydus_scheduler::{Access, Event, Object, PieceState};
use tokio::sync::oneshot;

use super::context::FetchContext;
use super::inflight::{Entry, Owner};
use super::{Driver, DriverState};
use crate::cache::blob::Hold;
use crate::cache::inflight::{FetchGroup, InflightPiece, PieceSubscription};
use crate::cache::narrow;
use crate::cache::pieces::Claim;
use crate::cache::store::Pin;
use crate::origin::error::UpstreamError;

/// Pieces in flight, by number.
pub(crate) type Held = Vec<(u64, PieceSubscription)>;

#[derive(Debug)]
pub(crate) struct LocalReader {
    pub(super) context: Arc<FetchContext>,
    pub(super) pieces: Range<u32>,
    pub(super) group: Arc<FetchGroup>,
    /// The bytes to read first, if its one piece is to be read out of order.
    pub(super) first: Option<Range<u64>>,
    /// It began before its caller was authorized, and has not claimed its pieces yet.
    pub(super) is_early: bool,
    /// The pieces that a read has begun for it while it is early. Without room in the cache they would be gone before it subscribes.
    pub(super) begun: Held,
    pub(super) hold: Option<Hold>,
    /// Present until it is authorized or refused.
    pub(super) verdict: Option<oneshot::Sender<Result<(), Arc<UpstreamError>>>>,
    /// The readers of the scheduler that want pieces of this prefetch as demand. They end with it.
    raises: Vec<(ReaderId, Range<u32>)>,
    /// The registry's last error for its blob.
    error: Option<Arc<UpstreamError>>,
}

impl LocalReader {
    pub(super) fn new(context: &Arc<FetchContext>, pieces: Range<u64>, first: Option<Range<u64>>) -> Self {
        let pieces = narrow(pieces.start).unwrap_or(MAX_PIECES)..narrow(pieces.end).unwrap_or(MAX_PIECES);
        let group = FetchGroup::new(context.key, context.no_peer);
        Self {
            context: context.clone(),
            pieces,
            group,
            first,
            is_early: false,
            begun: Held::new(),
            hold: None,
            verdict: None,
            raises: Vec::new(),
            error: None,
        }
    }

    pub(super) fn wants(&self, object: Object, piece: u32) -> bool {
        self.context.access.object == object && self.pieces.contains(&piece)
    }

    fn want(&self, want: ReaderId, pieces: Range<u32>, urgency: Urgency, pin: Option<&Pin>) -> Event {
        let Access { caller, object, origin } = self.context.access.clone();
        let reader = Reader {
            caller,
            authorized: self.verdict.is_none(),
            verifies: self.context.verifies,
            no_peer: self.context.no_peer,
            no_mirror: pin.is_some_and(|pin| pin.registry_only.load(Ordering::Relaxed)),
            relayed: self.context.is_relayed_by_cluster(),
        };
        let size = pin.map(|pin| pin.size());
        Event::Want { want, object, size, origin, pieces, urgency, order: Order::InOrder, reader }
    }

    fn decide(&mut self, verdict: Result<(), Arc<UpstreamError>>) {
        // A caller that has left needs no verdict.
        drop(self.verdict.take().map(|waiting| waiting.send(verdict)));
    }
}

impl DriverState {
    /// Returns the reader's id, and the event that registers it with the scheduler.
    pub(super) fn add_reader(&mut self, local: LocalReader, pin: Option<&Pin>) -> (ReaderId, Event) {
        self.next += 1;
        let id = ReaderId(self.next);
        let event = local.want(id, local.pieces.clone(), local.context.urgency, pin);
        self.readers.insert(id, local);
        (id, event)
    }

    pub(super) fn grant(&mut self, id: ReaderId) {
        self.readers.entry(id).and_modify(|reader| reader.decide(Ok(())));
    }

    pub(super) fn note_error(&mut self, object: Object, error: &Arc<UpstreamError>) {
        let readers = self.readers.values_mut().filter(|reader| reader.context.access.object == object);
        readers.for_each(|reader| reader.error = Some(error.clone()));
    }

    pub(super) fn fail(&mut self, id: ReaderId, pieces: &Pieces, why: Failure) {
        let Some(reader) = self.readers.get_mut(&id) else { return };
        let reason = match why {
            Failure::Denied | Failure::Unproved => "the caller could not be authorized",
            Failure::Refused => "the registry refuses this node and every waiting peer",
            Failure::Unavailable => "no peer has the piece, and the registry fails",
            Failure::Forgotten => "the blob was deleted with `nydusctl swarm forget`, and is refused for a day",
        };
        let own = || Arc::new(UpstreamError::Invalid { by: "scheduler".into(), reason: reason.into() });
        let error = reader.error.clone().filter(|_| why != Failure::Forgotten).unwrap_or_else(own);
        // These may concern only the range, such as one beyond the end; the check then continues with HEAD.
        let is_inconclusive = error.is_refusal() || matches!(*error, UpstreamError::Invalid { .. });
        if !(matches!(why, Failure::Unavailable | Failure::Refused) && is_inconclusive) {
            reader.decide(Err(error.clone()));
        }
        for key in pieces.iter().map(|piece| (reader.context.digest(), piece)) {
            if self.inflight.get_mut(key).is_some_and(|entry| entry.owner == Owner::Reader(id))
                && let Some(entry) = self.inflight.remove(key)
            {
                entry.claim.fail(error.clone());
            }
        }
    }

    /// Passes an owner's claims on to the reads that still bring their pieces.
    pub(super) fn release(&mut self, owner: Owner) {
        self.inflight.release(owner, |(digest, piece)| {
            self.reads
                .iter()
                .filter(|(_, read)| read.covers(Object(digest), piece))
                .map(|(id, _)| *id)
                .max()
                .map(Owner::Read)
        });
    }
}

impl Driver {
    /// Starts to fetch the run of absent pieces at the beginning of `within`; empty if another caller was first.
    pub(super) fn launch(
        self: &Arc<Self>,
        pin: &Pin,
        context: &Arc<FetchContext>,
        within: Range<u64>,
        first: Option<Range<u64>>,
    ) -> Held {
        let mut state = self.state();
        let end = within.clone().find(|piece| self.would_deadlock(&state, context, *piece)).unwrap_or(within.end);
        let mut reader = LocalReader::new(context, within.start..end, first);
        let (claims, subscriptions) = pin.blob().claim(within.start..end, &reader.group);
        if claims.is_empty() {
            return Held::new();
        }
        reader.pieces.end = reader.pieces.start + claims.len() as u32;
        let (pieces, object) = (reader.pieces.clone(), context.access.object);
        let (id, event) = state.add_reader(reader, Some(pin));
        state.piece_budget.add(context, claims.iter().map(Claim::inflight));
        // Before the commands: the task that is spawned last runs first.
        self.unwant_when_left(id, claims.iter().map(|claim| claim.inflight().clone()).collect());
        for (piece, claim) in pieces.clone().zip(claims) {
            state.inflight.insert((object.0, piece), Entry::new(claim, Owner::Reader(id)));
        }
        // An absent piece is lost, whatever the scheduler recorded; but one that a reader rejected keeps its attestation as evidence.
        let lost = pieces.filter(|_| !context.no_peer).map(|piece| Event::Lost { object, piece });
        self.feed_all(&mut state, lost.chain([event]));
        (within.start..).zip(subscriptions).collect()
    }

    /// Tells the scheduler that a caller waits for those of these pieces that are being prefetched.
    pub(super) fn raise(&self, pin: &Pin, pieces: Range<u64>) {
        let (mut state, object, mut wants) = (self.state(), Object(pin.digest()), Vec::new());
        let DriverState { readers, scheduler, next, .. } = &mut *state;
        let prefetches = readers.values_mut().filter(|reader| {
            reader.context.urgency == Urgency::Prefetch && reader.context.access.object == object && !reader.is_early
        });
        for reader in prefetches {
            // A want for a piece that has arrived or failed would fetch it again.
            let is_due = |piece: &u32| {
                pieces.contains(&u64::from(*piece))
                    && scheduler.piece_state(&object, *piece).is_some()
                    && !reader.raises.iter().any(|(_, raised)| raised.contains(piece))
            };
            let due: Vec<u32> = reader.pieces.clone().filter(is_due).collect();
            for run in due.chunk_by(|piece, following| piece + 1 == *following) {
                *next += 1;
                let (id, run) = (ReaderId(*next), run[0]..run[0] + run.len() as u32);
                wants.push(reader.want(id, run.clone(), Urgency::Demand, Some(pin)));
                reader.raises.push((id, run));
            }
        }
        if !wants.is_empty() {
            self.feed_all(&mut state, wants);
        }
    }

    /// Ends a reader once each of these pieces of its group has ended or lost its subscribers.
    pub(super) fn unwant_when_left(self: &Arc<Self>, id: ReaderId, pieces: Vec<Arc<InflightPiece>>) {
        let own = self.clone();
        self.tasks.spawn(async move {
            while let Some(piece) = pieces.iter().find(|piece| piece.wanted() && !piece.ended()) {
                piece.group.left.notified().await;
            }
            own.unwant(&mut own.state(), id);
        });
    }

    pub(super) fn unwant(&self, state: &mut DriverState, id: ReaderId) {
        let raises = state.readers.get_mut(&id).map(|reader| std::mem::take(&mut reader.raises)).unwrap_or_default();
        let wants = raises.into_iter().map(|(raise, _)| raise).chain([id]);
        self.feed_all(state, wants.map(|want| Event::Unwant { want }));
        state.readers.remove(&id);
        state.release(Owner::Reader(id));
    }

    /// Whether a download on this node could be waiting for a mirror that a request came through.
    pub(super) fn may_deadlock(&self, context: &FetchContext) -> bool {
        (!context.hops.is_empty() && self.upstreams.links().has_mirrors())
            || (context.is_relayed_by_cluster() & self.peers.identity().is_some())
    }

    /// Such a request joins only a download that reads the registry.
    pub(super) fn would_deadlock(&self, state: &DriverState, context: &FetchContext, piece: u64) -> bool {
        let piece_state = || state.scheduler.piece_state(&context.access.object, narrow(piece)?);
        self.may_deadlock(context) && piece_state().is_some_and(|state| state != PieceState::ReadingRegistry)
    }
}
