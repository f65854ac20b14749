//! Bounds the memory of the pieces that are fetched ahead of callers.
//!
//! A piece is in memory while it is in flight, and until its last caller has read it if the cache has no room. Callers share one budget
//! for that; beyond it each fetches only the piece that it is at. nydusd is exempt: it limits its own requests, and reads them at once.

use std::sync::{Arc, Weak};

use nydus_scheduler::MAX_READ_PIECES;

use super::DriverState;
use super::context::FetchContext;
use crate::cache::inflight::InflightPiece;

/// Pieces that are fetched ahead of one caller.
pub(super) const WINDOW: u64 = MAX_READ_PIECES as u64;
/// The same for all callers together.
const BUDGET: u64 = 8 * WINDOW;

/// The pieces that count against the budget.
#[derive(Debug, Default)]
pub(super) struct PieceBudget(Vec<Weak<InflightPiece>>);

impl PieceBudget {
    pub(super) fn add<'p>(&mut self, context: &FetchContext, pieces: impl Iterator<Item = &'p Arc<InflightPiece>>) {
        if !context.verifies {
            // A blob that needs a digest check is claimed whole, and the scheduler's window limits it.
            self.0.extend(pieces.take(WINDOW as usize).map(Arc::downgrade));
            self.0.retain(is_in_memory);
        }
    }
}

fn is_in_memory(piece: &Weak<InflightPiece>) -> bool {
    piece.upgrade().is_some_and(|piece| !piece.is_stored())
}

impl DriverState {
    /// Returns how many pieces a caller may start to fetch at once. The one that it waits for is never refused.
    pub(super) fn room_ahead(&self, context: &FetchContext) -> u64 {
        if context.verifies {
            return WINDOW;
        }
        let unclaimed = self.readers.values().filter(|reader| reader.is_early && !reader.context.verifies);
        let claimed = self.piece_budget.0.iter().filter(|piece| is_in_memory(piece)).count();
        let used = claimed + unclaimed.map(|reader| reader.pieces.len()).sum::<usize>();
        BUDGET.saturating_sub(used as u64).min(WINDOW)
    }
}
