//! What readers may be given who do not verify, where a member's word is not enough.

use nydus_rafs::Digest;
use tokio::sync::futures::Notified;

use super::{Driver, DriverState, narrow};
use crate::cache::store::Pin;
use nydus_scheduler::config::Trust;
use nydus_scheduler::grid::Pieces;

impl Driver {
    /// Whether readers that do not verify are given proved bytes only.
    pub(crate) fn wants_proof(&self) -> bool {
        self.trust == Trust::Proof
    }

    /// Notes that a piece is not what it was believed to be, or not here any more.
    pub(super) fn doubt(&self, state: &mut DriverState, digest: &Digest, piece: u32) {
        if let Some(proved) = state.proved.get_mut(digest) {
            proved.remove(piece);
        }
        self.beliefs.notify_waiters();
    }

    pub(super) fn believe(&self, state: &mut DriverState, digest: Digest, pieces: &Pieces) {
        if self.wants_proof() {
            let proved = state.proved.entry(digest).or_default();
            for piece in pieces.iter() {
                proved.insert(piece);
            }
            self.beliefs.notify_waiters();
        }
    }

    /// Whether there is more than a member's word behind a piece.
    pub(crate) fn believes(&self, pin: &Pin, piece: u64) -> bool {
        let proved = |piece| self.state().proved.get(&pin.digest()).is_some_and(|proved| proved.has(piece));
        pin.proved() || narrow(piece).is_some_and(proved)
    }

    /// Returns the next moment at which more or less is believed than now.
    pub(crate) fn news(&self) -> Notified<'_> {
        self.beliefs.notified()
    }
}
