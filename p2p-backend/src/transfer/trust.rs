//! With `trust = "proof"`: which pieces readers that do not verify may have.

use nydus_rafs::Digest;
use nydus_scheduler::grid::Pieces;

use super::{Driver, DriverState};
use crate::cache::narrow;
use crate::cache::store::Pin;

impl Driver {
    pub(super) fn note_proof(&self, state: &mut DriverState, digest: Digest, pieces: &Pieces) {
        if self.peers.wants_proof() {
            state.proved.entry(digest).or_default().extend(pieces);
            self.proofs_changed.notify_waiters();
        }
    }

    pub(super) fn forget_proof(&self, state: &mut DriverState, digest: &Digest, piece: u32) {
        state.proved.entry(*digest).and_modify(|proved| _ = proved.remove(piece));
        self.proofs_changed.notify_waiters();
    }

    pub(super) fn is_proved(&self, pin: &Pin, piece: u64) -> bool {
        let proved = |piece| self.state().proved.get(&pin.digest()).is_some_and(|proved| proved.has(piece));
        pin.proved() || narrow(piece).is_some_and(proved)
    }
}
