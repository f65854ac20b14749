//! Turns a local caller's missing pieces into a reader of the scheduler, which lives as long as they have subscribers.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nydus_scheduler::grid::MAX_PIECES;
use nydus_scheduler::port::{Order, Reader, ReaderId};
use nydus_scheduler::protocol::Urgency;
use nydus_scheduler::{Access, Event, Object};
use tokio::sync::oneshot;

use super::context::FetchContext;
use crate::cache::holds::Hold;
use crate::cache::inflight::{FetchGroup, PieceSubscription};
use crate::cache::narrow;
use crate::cache::store::Pin;
use crate::origin::error::UpstreamError;

/// Pieces in flight, by number.
pub type PieceSubscriptions = Vec<(u64, PieceSubscription)>;

#[derive(Debug)]
pub(crate) struct LocalReader {
    pub context: Arc<FetchContext>,
    pub pieces: Range<u32>,
    pub group: Arc<FetchGroup>,
    /// The bytes to read first, if its one piece is to be read out of order.
    pub first: Option<Range<u64>>,
    /// It began before its caller was authorized, and has not claimed its pieces yet.
    pub(super) is_early: bool,
    /// The pieces that a read has begun for it while it is early. Without room in the cache they would be gone before
    /// it subscribes.
    pub begun: PieceSubscriptions,
    pub hold: Option<Hold>,
    /// Present until it is authorized or refused.
    pub verdict: Option<oneshot::Sender<Result<(), Arc<UpstreamError>>>>,
    /// The readers of the scheduler that want pieces of this prefetch as demand. They end with it.
    pub(super) demand_readers: Vec<(ReaderId, Range<u32>)>,
    /// The registry's last error for its blob.
    pub error: Option<Arc<UpstreamError>>,
}

impl LocalReader {
    pub(crate) fn new(context: &Arc<FetchContext>, pieces: Range<u64>, first: Option<Range<u64>>) -> Self {
        let pieces = narrow(pieces.start).unwrap_or(MAX_PIECES)..narrow(pieces.end).unwrap_or(MAX_PIECES);
        let group = FetchGroup::new(context.key, context.no_peer);
        Self {
            context: context.clone(),
            pieces,
            group,
            first,
            is_early: false,
            begun: PieceSubscriptions::new(),
            hold: None,
            verdict: None,
            demand_readers: Vec::new(),
            error: None,
        }
    }

    pub(super) fn wants(&self, object: Object, piece: u32) -> bool {
        self.context.access.object == object && self.pieces.contains(&piece)
    }

    pub(super) fn want(&self, want: ReaderId, pieces: Range<u32>, urgency: Urgency, pin: Option<&Pin>) -> Event {
        let Access { caller, object, origin } = self.context.access.clone();
        let reader = Reader {
            caller,
            authorized: self.verdict.is_none(),
            revalidates: self.context.revalidates,
            verifies: self.context.verifies,
            no_peer: self.context.no_peer,
            no_mirror: pin.is_some_and(|pin| pin.registry_only.load(Ordering::Relaxed)),
            relayed: self.context.is_relayed_by_cluster(),
        };
        let size = pin.map(|pin| pin.size());
        Event::Want {
            want,
            object,
            size,
            origin,
            pieces,
            urgency,
            order: Order::InOrder,
            reader,
        }
    }

    pub(super) fn decide(&mut self, verdict: Result<(), Arc<UpstreamError>>) {
        // A caller that has left needs no verdict.
        drop(self.verdict.take().map(|waiting| waiting.send(verdict)));
    }
}
