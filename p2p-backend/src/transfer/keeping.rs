//! Pieces that have come: into the hands of those who wait for them, onto the disk, and compared with the blob's name.

use std::sync::Arc;

use super::asking::Arrived;
use super::{Driver, Mind, narrow};
use crate::cache::inflight::Launch;
use crate::cache::pieces::Giver;
use crate::cache::store::Pin;
use crate::transfer::fetch::READERS_FIRST;
use nydus_scheduler::Object;
use nydus_scheduler::port::{Exchange, Input};

impl Driver {
    /// Keeps a piece that has come.
    pub(super) fn keep(self: &Arc<Self>, mind: &mut Mind, from: Option<Exchange>, object: Object, piece: u32) {
        let digest = object.0;
        let arrived = match from {
            None => None,
            Some(exchange) => {
                let Some(arrived) = mind.asking.get_mut(&exchange).and_then(|asking| asking.take(piece)) else {
                    mind.inputs.push_back(Input::Lost { object, piece });
                    return;
                };
                Some(arrived)
            }
        };
        // A home that reads nothing itself may have no file for it yet.
        let size = mind.swarm.known_size(&object);
        let pin = self.store.held(&digest).or_else(|| self.store.pin(digest, size?));
        let Some(pin) = pin else {
            if !arrived.is_some_and(|arrived| mind.keep_early(digest, piece, arrived)) {
                mind.inputs.push_back(Input::Lost { object, piece });
            }
            return;
        };
        self.keep_in(mind, &pin, piece, arrived);
    }

    /// Keeps a piece of a blob: what has arrived from a member, or what has come from the registry.
    pub(super) fn keep_in(self: &Arc<Self>, mind: &mut Mind, pin: &Pin, piece: u32, arrived: Option<Arrived>) {
        let digest = pin.digest();
        let object = Object(digest);
        let claim = mind.flights.land(&digest, piece).or_else(|| {
            // Nobody here has claimed it. While it goes to the disk, who wants the registry's own bytes does not want a member's.
            let launch = Launch::new([0; 32], arrived.is_none());
            pin.blob().claim(u64::from(piece)..u64::from(piece) + 1, &launch).0.pop()
        });
        // It is here already, from a time before the swarm knew of it.
        let Some(claim) = claim else { return };
        let whole = match &arrived {
            Some(arrived) => claim.filling().complete(&arrived.bytes, arrived.sum),
            None => claim.filling().missing() == 0,
        };
        if !whole {
            // What the registry sent of it is something else.
            drop(claim);
            mind.inputs.push_back(Input::Wrong { object, pieces: std::iter::once(piece).collect() });
            return;
        }
        let mut giver = Giver::Registry;
        if let Some(arrived) = arrived {
            giver = Giver::Peer(arrived.from);
            self.vouches.note(&digest, piece, arrived.vouched);
            self.fetcher.metrics.count_peers(claim.filling().got());
        }
        let (own, pin) = (self.clone(), pin.clone());
        self.tasks.spawn_blocking(move || {
            std::thread::sleep(READERS_FIRST);
            if !own.fetcher.commit_now(&pin, claim, giver) {
                own.feed(Input::Lost { object, piece });
                return;
            }
            own.vouches.keep(&digest, piece);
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
                Some(true) => own.feed(Input::Sealed { object }),
                Some(false) => {
                    let pieces = (0..pin.pieces()).filter_map(narrow).collect();
                    own.feed(Input::Wrong { object, pieces });
                    // Those who wait for it to be proved look for its pieces anew.
                    own.beliefs.notify_waiters();
                }
                None => {}
            }
        });
    }
}
