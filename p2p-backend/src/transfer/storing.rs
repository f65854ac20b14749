//! Pieces that have come: into the hands of those who wait for them, onto the disk, and compared with the blob's name.

use std::sync::Arc;

use super::peer_requests::Arrived;
use super::{Driver, DriverState, narrow};
use crate::cache::inflight::FetchGroup;
use crate::cache::pieces::PieceSource;
use crate::cache::store::Pin;
use crate::transfer::fetch::READERS_FIRST;
use nydus_scheduler::Object;
use nydus_scheduler::port::{Event, OutgoingId};

impl Driver {
    /// Keeps a piece that has come.
    pub(super) fn keep(
        self: &Arc<Self>,
        state: &mut DriverState,
        from: Option<OutgoingId>,
        object: Object,
        piece: u32,
    ) {
        let digest = object.0;
        let arrived = match from {
            None => None,
            Some(outgoing) => {
                let Some(arrived) =
                    state.peer_requests.get_mut(&outgoing).and_then(|peer_requests| peer_requests.take(piece))
                else {
                    state.events.push_back(Event::Lost { object, piece });
                    return;
                };
                Some(arrived)
            }
        };
        // A home that reads nothing itself may have no file for it yet.
        let size = state.scheduler.known_size(&object);
        let pin = self.store.held(&digest).or_else(|| self.store.pin(digest, size?));
        let Some(pin) = pin else {
            if !arrived.is_some_and(|arrived| state.keep_early(digest, piece, arrived)) {
                state.events.push_back(Event::Lost { object, piece });
            }
            return;
        };
        self.keep_in(state, &pin, piece, arrived);
    }

    /// Keeps a piece of a blob: what has arrived from a member, or what has come from the registry.
    pub(super) fn keep_in(self: &Arc<Self>, state: &mut DriverState, pin: &Pin, piece: u32, arrived: Option<Arrived>) {
        let digest = pin.digest();
        let object = Object(digest);
        let claim = state.inflight.remove(&digest, piece).or_else(|| {
            // Nobody here has claimed it. While it goes to the disk, who wants the registry's own bytes does not want a member's.
            let launch = FetchGroup::new([0; 32], arrived.is_none());
            pin.blob().claim(u64::from(piece)..u64::from(piece) + 1, &launch).0.pop()
        });
        // It is here already, from a time before the swarm knew of it.
        let Some(claim) = claim else { return };
        let whole = match &arrived {
            Some(arrived) => claim.inflight().complete(&arrived.bytes, arrived.sum),
            None => claim.inflight().missing() == 0,
        };
        if !whole {
            // What the registry sent of it is something else.
            drop(claim);
            state.events.push_back(Event::Corrupt { object, pieces: std::iter::once(piece).collect() });
            return;
        }
        let mut source = PieceSource::Registry;
        if let Some(arrived) = arrived {
            source = PieceSource::Peer(arrived.from);
            self.attestations.note(&digest, piece, arrived.signed);
            self.fetcher.metrics.count_peers(claim.inflight().got());
        }
        let (own, pin) = (self.clone(), pin.clone());
        self.tasks.spawn_blocking(move || {
            std::thread::sleep(READERS_FIRST);
            if !own.fetcher.commit_now(&pin, claim, source) {
                own.feed(Event::Lost { object, piece });
                return;
            }
            own.attestations.keep(&digest, piece);
            own.prove(pin);
        });
    }

    /// Compares a whole object with its name, if that was not done.
    pub(super) fn prove(self: &Arc<Self>, pin: Pin) {
        if !pin.wants_proof() {
            return;
        }
        let own = self.clone();
        self.tasks.spawn_blocking(move || {
            let object = Object(pin.digest());
            match own.fetcher.prove_now(&pin) {
                Some(true) => own.feed(Event::Verified { object }),
                Some(false) => {
                    let pieces = (0..pin.pieces()).filter_map(narrow).collect();
                    own.feed(Event::Corrupt { object, pieces });
                    // Those who wait for it to be proved look for its pieces anew.
                    own.beliefs.notify_waiters();
                }
                None => {}
            }
        });
    }
}
