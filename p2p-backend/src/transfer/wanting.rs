//! What local readers want: their wishes, and the end of them.

use std::ops::Range;
use std::sync::Arc;

use super::flights::Owner;
use super::{Driver, Mind, Wanted, narrow, origin, reading};
use crate::cache::inflight::{Filling, Interest, Launch};
use crate::cache::pieces::Claim;
use crate::cache::store::Pin;
use crate::transfer::fetch::Errand;
use nydus_scheduler::Object;
use nydus_scheduler::message::Urgency;
use nydus_scheduler::port::{Input, Order, Reader, Reading, Want};

impl Driver {
    /// Starts to get the run of absent pieces at the beginning of `within`, as [`Fetcher::launch`] does.
    pub(crate) fn launch(&self, pin: &Pin, errand: &Arc<Errand>, within: Range<u64>) -> Vec<(u64, Interest)> {
        let Some(own) = self.me.upgrade() else { return Vec::new() };
        let launch = Launch::new(errand.key, errand.no_peer);
        let mut mind = self.mind();
        let (claims, interests) = pin.blob().claim(within, &launch);
        let (Some(first), Some(last)) = (claims.first(), claims.last()) else { return Vec::new() };
        let Some(pieces) = narrow(first.piece()).zip(narrow(last.piece() + 1)) else { return Vec::new() };
        let pieces = pieces.0..pieces.1;
        let object = Object(pin.digest());
        let numbers: Vec<u64> = claims.iter().map(Claim::piece).collect();
        let fillings: Vec<Arc<Filling>> = claims.iter().filter_map(Claim::shared).collect();
        mind.next += 1;
        let want = Want(mind.next);
        for claim in claims {
            mind.flights.board(&pin.digest(), claim, Owner::Want(want));
        }
        let wanted =
            Wanted { digest: pin.digest(), errand: errand.clone(), admission: None, admitted: true, size: None };
        mind.wants.insert(want, wanted);
        // What is absent here is lost, whatever was believed; but a piece that did not verify was somebody's lie.
        let lost = pieces.clone().filter(|_| !errand.no_peer).map(|piece| Input::Lost { object, piece });
        let reader = Reader { caller: errand.caller, verifies: errand.verifies, no_peer: errand.no_peer };
        let wish = Input::Want {
            want,
            object,
            size: Some(pin.size()),
            origin: origin(&errand.registry, &errand.repo),
            pieces: pieces.clone(),
            urgency: if errand.prefetch { Urgency::Prefetch } else { Urgency::Demand },
            order: Order::InOrder,
            reader,
        };
        let inputs: Vec<Input> = lost.chain([wish]).collect();
        // Before what the swarm wants done: the task that is spawned last runs first.
        self.spawn(async move {
            while fillings.iter().any(|filling| filling.wanted() && !filling.ended()) {
                launch.left.notified().await;
            }
            own.unwant(want);
        });
        self.feed_all(&mut mind, inputs);
        drop(mind);
        numbers.into_iter().zip(interests).collect()
    }

    pub(super) fn unwant(&self, want: Want) {
        let mut mind = self.mind();
        self.feed_all(&mut mind, [Input::Unwant { want }]);
        if let Some(gone) = mind.wants.remove(&want) {
            let digest = gone.digest;
            if !mind.wants.values().any(|wanted| wanted.digest == digest) {
                mind.errors.remove(&digest);
            }
        }
        let Mind { flights, reading, .. } = &mut *mind;
        // What comes from the registry all the same goes where it went.
        flights.give_back(Owner::Want(want), |digest, piece| {
            let reads = |(_, read): &(&Reading, &reading::Read)| read.digest == *digest && read.pieces.contains(&piece);
            reading.iter().find(reads).map(|(reading, _)| Owner::Reading(*reading))
        });
    }
}
