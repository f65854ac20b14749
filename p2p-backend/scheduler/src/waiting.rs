//! Members that wait here for pieces on their way to us: who may, how deep we stand above them, and how a wait ends.

use std::collections::BTreeSet;

use super::Scheduler;
use super::blob::Blob;
use super::grid::{Mask, Object, group_of};
use super::lease::below_lessee;
use super::port::IncomingId;
use super::view::Peer;

/// Members that may wait for one piece in a small cluster: with more, the last of them waits for the others' copies.
const FEW_WAIT: usize = 3;
/// For so many members one more may wait, so that the trees of those who wait do not become deep.
const ONE_MORE_FOR: usize = 1000;

impl Scheduler {
    /// Whether as many members wait here for a piece as may; one that asks again and again is still one.
    pub(super) fn is_crowded(&self, blob: &Blob, piece: u32) -> bool {
        let most = (FEW_WAIT + self.view.members().len() / ONE_MORE_FOR).min(self.config.waiters_per_piece);
        let Some(waiting) = blob.waiting.get(&piece).filter(|waiting| waiting.len() >= most) else { return most == 0 };
        let who = waiting.iter().filter_map(|incoming| self.counter.serving.get(incoming)).map(|serving| serving.from);
        who.collect::<BTreeSet<Peer>>().len() >= most
    }

    pub(super) fn is_coming(&self, object: Object, piece: u32) -> bool {
        self.blobs.get(&object).is_some_and(|blob| blob.fetches.contains_key(&piece))
    }

    /// Returns how deep we stand for a piece that is on its way to us, if we know.
    pub(super) fn depth_of(&self, object: Object, piece: u32) -> Option<u8> {
        let blob = self.blobs.get(&object)?;
        let fetch = blob.fetches.get(&piece)?;
        let leased = || blob.ledgers.get(&group_of(piece)).is_some_and(|ledger| ledger.is_leased(piece, self.now));
        // Whoever only waits until the registry may be read stands where one stands who reads it.
        let waits = || fetch.next_is_registry.then_some(0);
        fetch.depth.or_else(waits).or_else(|| leased().then(|| below_lessee(fetch.lessor.is_some())))
    }

    /// Whether an asker may wait here for a piece on its way to us: few others do, and we stand above all that it ever said.
    pub(super) fn may_wait(&self, incoming: IncomingId, piece: u32) -> bool {
        let Some(serving) = self.counter.serving.get(&incoming) else { return false };
        let Some(depth) = self.depth_of(serving.object, piece) else { return false };
        let blob = self.blobs.get(&serving.object);
        depth < serving.below && blob.is_some_and(|blob| !self.is_crowded(blob, piece))
    }

    pub(super) fn hold(&mut self, incoming: IncomingId, piece: u32) {
        let Some(serving) = self.counter.serving.get_mut(&incoming) else { return };
        serving.held = serving.held.or(Mask::of(piece));
        let object = serving.object;
        let depth = self.depth_of(object, piece);
        if let Some(blob) = self.blobs.get_mut(&object) {
            blob.waiting.entry(piece).or_default().push(incoming);
            // Now somebody relies on where we stand.
            if let Some(fetch) = blob.fetches.get_mut(&piece)
                && let Some(depth) = depth
            {
                fetch.ceiling = fetch.ceiling.min(depth);
            }
        }
        if self.register.flowing(object, piece) {
            self.serve_waiting(object, piece);
        }
    }

    /// A piece is here, or flows from the registry: those who waited for it stand in line.
    pub(super) fn serve_waiting(&mut self, object: Object, piece: u32) {
        let waiting = self.blobs.get_mut(&object).and_then(|blob| blob.waiting.remove(&piece));
        for incoming in waiting.into_iter().flatten() {
            self.queue(incoming, piece);
        }
    }

    /// A piece will not come: those who waited for it look elsewhere.
    pub(super) fn refuse_waiting(&mut self, object: Object, piece: u32) {
        let waiting = self.blobs.get_mut(&object).and_then(|blob| blob.waiting.remove(&piece));
        for incoming in waiting.into_iter().flatten() {
            self.stop_holding(incoming, piece);
        }
    }

    pub(super) fn stop_holding(&mut self, incoming: IncomingId, piece: u32) {
        if let Some(serving) = self.counter.serving.get_mut(&incoming) {
            serving.held = serving.held.without(Mask::of(piece));
            self.say_busy(incoming, Mask::of(piece));
        }
        self.close_if_done(incoming);
    }

    /// Whether the registry may be read for a piece with the right of somebody here, or of one who waits here for it.
    pub(super) fn can_read(&self, object: Object, piece: u32) -> bool {
        let waiting = self.blobs.get(&object).and_then(|blob| blob.waiting.get(&piece)).into_iter().flatten();
        let mut waiting = waiting.filter_map(|incoming| self.counter.serving.get(incoming));
        self.token_for(object, piece).is_some() || waiting.any(|serving| serving.can_read)
    }

    /// Whether the home of a piece may tell us to read it: somebody can here, or probably anybody can and the registry answers us.
    pub(super) fn may_be_told(&self, object: Object, piece: u32) -> bool {
        let answers = |blob: &Blob| {
            blob.denied.is_none_or(|until| until <= self.now)
                && self.register.rests(&blob.origin, false, self.now).is_none()
        };
        let free = self.is_free(object) && !self.is_undivided(object);
        self.can_read(object, piece) || free && self.blobs.get(&object).is_some_and(answers)
    }
}
