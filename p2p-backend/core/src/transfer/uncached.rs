//! The last pieces that the disk has not taken. Peers get them from memory, or a crowd with full disks would read each
//! several times.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use nydus_scheduler::Object;

use super::piece_budget::BUDGET;
use crate::cache::inflight::{InflightPiece, PieceSubscription};
use crate::cache::store::Pin;

/// They count against the read-ahead budget, half of which stays free.
const CAPACITY: usize = BUDGET as usize / 2;
/// The nodes of a crowd are less far apart.
pub(crate) const LIFETIME: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct UncachedPiece {
    /// A blob without cached pieces is forgotten unless it is pinned.
    pub pin: Pin,
    pub piece: u32,
    pub bytes: Arc<InflightPiece>,
}

impl UncachedPiece {
    fn is(&self, object: Object, piece: u32) -> bool {
        self.piece == piece && self.pin.digest() == object.0
    }
}

/// The oldest first.
#[derive(Debug, Default)]
pub(crate) struct UncachedPieces(VecDeque<UncachedPiece>);

impl UncachedPieces {
    /// Returns the piece that has made room.
    pub(crate) fn insert(&mut self, new: UncachedPiece) -> Option<UncachedPiece> {
        self.remove(Object(new.pin.digest()), new.piece);
        self.0.push_back(new);
        if self.0.len() > CAPACITY {
            self.0.pop_front()
        } else {
            None
        }
    }

    pub(crate) fn has(&self, object: Object) -> bool {
        self.0.iter().any(|held| held.pin.digest() == object.0)
    }

    pub(crate) fn subscribe(&self, object: Object, piece: u32) -> Option<PieceSubscription> {
        self.0
            .iter()
            .find(|held| held.is(object, piece))
            .map(|held| PieceSubscription::new(&held.bytes))
    }

    pub(crate) fn remove(&mut self, object: Object, piece: u32) {
        self.0.retain(|held| !held.is(object, piece));
    }

    /// Takes this copy of a piece, and no later one.
    pub(crate) fn take(&mut self, bytes: &Arc<InflightPiece>) -> Option<UncachedPiece> {
        self.0
            .remove(self.0.iter().position(|held| Arc::ptr_eq(&held.bytes, bytes))?)
    }
}
