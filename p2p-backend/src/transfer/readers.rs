//! What local readers want: their wishes, and the end of them.

use std::ops::Range;
use std::sync::Arc;

use super::inflight::Owner;
use super::{Driver, DriverState, Wanted, narrow, origin, registry_reads};
use crate::cache::inflight::{FetchGroup, InflightPiece, PieceSubscription};
use crate::cache::pieces::Claim;
use crate::cache::store::Pin;
use crate::transfer::fetch::FetchContext;
use nydus_scheduler::Object;
use nydus_scheduler::port::{Event, Order, Reader, ReaderId, RegistryReadId};
use nydus_scheduler::protocol::Urgency;

impl Driver {
    /// Starts to get the run of absent pieces at the beginning of `within`, as [`Fetcher::launch`] does.
    pub(crate) fn launch(
        &self,
        pin: &Pin,
        context: &Arc<FetchContext>,
        within: Range<u64>,
    ) -> Vec<(u64, PieceSubscription)> {
        let Some(own) = self.me.upgrade() else { return Vec::new() };
        let launch = FetchGroup::new(context.key, context.no_peer);
        let mut state = self.state();
        let (claims, subscriptions) = pin.blob().claim(within, &launch);
        let (Some(first), Some(last)) = (claims.first(), claims.last()) else { return Vec::new() };
        let Some(pieces) = narrow(first.piece()).zip(narrow(last.piece() + 1)) else { return Vec::new() };
        let pieces = pieces.0..pieces.1;
        let object = Object(pin.digest());
        let numbers: Vec<u64> = claims.iter().map(Claim::piece).collect();
        let inflight: Vec<Arc<InflightPiece>> = claims.iter().filter_map(Claim::shared).collect();
        state.next += 1;
        let want = ReaderId(state.next);
        for claim in claims {
            state.inflight.insert(&pin.digest(), claim, Owner::Want(want));
        }
        let wanted =
            Wanted { digest: pin.digest(), context: context.clone(), admission: None, admitted: true, size: None };
        state.wants.insert(want, wanted);
        // What is absent here is lost, whatever was believed; but a piece that did not verify was somebody's lie.
        let lost = pieces.clone().filter(|_| !context.no_peer).map(|piece| Event::Lost { object, piece });
        let reader = Reader { caller: context.caller, verifies: context.verifies, no_peer: context.no_peer };
        let content = Event::Want {
            want,
            object,
            size: Some(pin.size()),
            origin: origin(&context.registry, &context.repo),
            pieces: pieces.clone(),
            urgency: if context.prefetch { Urgency::Prefetch } else { Urgency::Demand },
            order: Order::InOrder,
            reader,
        };
        let events: Vec<Event> = lost.chain([content]).collect();
        // Before what the swarm wants done: the task that is spawned last runs first.
        self.spawn(async move {
            while inflight.iter().any(|inflight| inflight.wanted() && !inflight.ended()) {
                launch.left.notified().await;
            }
            own.unwant(want);
        });
        self.feed_all(&mut state, events);
        drop(state);
        numbers.into_iter().zip(subscriptions).collect()
    }

    pub(super) fn unwant(&self, want: ReaderId) {
        let mut state = self.state();
        self.feed_all(&mut state, [Event::Unwant { want }]);
        if let Some(gone) = state.wants.remove(&want) {
            let digest = gone.digest;
            if !state.wants.values().any(|wanted| wanted.digest == digest) {
                state.errors.remove(&digest);
            }
        }
        let DriverState { inflight, reading, .. } = &mut *state;
        // What comes from the registry all the same goes where it went.
        inflight.give_back(Owner::Want(want), |digest, piece| {
            let reads = |(_, read): &(&RegistryReadId, &registry_reads::Read)| {
                read.digest == *digest && read.pieces.contains(&piece)
            };
            reading.iter().find(reads).map(|(reading, _)| Owner::Read(*reading))
        });
    }
}
