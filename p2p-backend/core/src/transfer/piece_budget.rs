//! Bounds the memory of the pieces that are fetched ahead of callers.
//!
//! A piece is in memory while it is in flight, and until its last caller has read it if the cache has no room. Callers
//! share one budget for that; beyond it each fetches only the piece that it is at. nydusd is exempt: it limits its own
//! requests, and reads them at once.

use std::sync::{Arc, Weak};

use nydus_scheduler::MAX_READ_PIECES;

use super::context::FetchContext;
use crate::cache::inflight::InflightPiece;

/// Pieces that are fetched ahead of one caller.
pub(super) const WINDOW: u64 = MAX_READ_PIECES as u64;
/// The same for all callers together.
pub(super) const BUDGET: u64 = 8 * WINDOW;

/// The pieces that count against the budget.
#[derive(Debug, Default)]
pub(super) struct PieceBudget(Vec<Weak<InflightPiece>>);

impl PieceBudget {
    pub(crate) fn add<'p>(&mut self, context: &FetchContext, pieces: impl Iterator<Item = &'p Arc<InflightPiece>>) {
        if !context.verifies {
            // A blob that needs a digest check is claimed whole, and the scheduler's window limits it.
            self.0.extend(pieces.take(WINDOW as usize).map(Arc::downgrade));
            self.0.retain(is_in_memory);
        }
    }

    pub(crate) fn used(&self) -> usize {
        self.0.iter().filter(|piece| is_in_memory(piece)).count()
    }
}

fn is_in_memory(piece: &Weak<InflightPiece>) -> bool {
    piece.upgrade().is_some_and(|piece| !piece.is_stored())
}
