//! Keeps a caller that checks nothing from receiving all of a wrong object.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nydus_scheduler::protocol::Sum;
use nydus_scheduler::{Event, Object};

use super::{Driver, narrow};
use crate::cache::hash::WholeHash;
use crate::cache::pieces::PieceLookup;
use crate::cache::store::Pin;

/// What a reader checks before it hands bytes on.
#[derive(Debug)]
pub(crate) enum Verification {
    None,
    /// The object was proved with these sums. A piece that is evicted and fetched again must have the same.
    Sums(Vec<Sum>),
    /// Sees all bytes of the object in order.
    Stream(Box<dyn Verifier>),
}

/// Why bytes are held back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// The object does not match its hash.
    Object,
    /// The bytes that the caller already has may be wrong.
    Prefix,
}

pub(crate) trait Verifier: Debug + Send + Sync {
    fn verify(&mut self, bytes: &[u8]) -> Result<(), Rejection>;
}

impl Verifier for WholeHash {
    fn verify(&mut self, bytes: &[u8]) -> Result<(), Rejection> {
        self.update(bytes).then_some(()).ok_or(Rejection::Object)
    }
}

impl Verification {
    /// For any range of an object that has matched its hash.
    pub(crate) fn of_proved(pin: &Pin) -> Option<Self> {
        let (sums, is_proved) = pin.inventory();
        is_proved.then(|| Self::Sums(sums.into_iter().map(|(_, sum)| sum).collect()))
    }

    /// For a read of all of an object.
    pub(crate) fn of_whole(pin: &Pin) -> Self {
        let hash = || WholeHash::new(pin.digest(), pin.size()).map_or(Self::None, |hash| Self::Stream(Box::new(hash)));
        Self::of_proved(pin).unwrap_or_else(hash)
    }
}

impl Driver {
    /// A reader got wrong bytes. The cache's own check decides about a complete copy; an incomplete one is dropped.
    pub(super) fn refute(self: &Arc<Self>, pin: &Pin) {
        let (own, pin) = (self.clone(), pin.clone());
        self.spawn(async move {
            for piece in 0..pin.pieces() {
                if let PieceLookup::Inflight(mut being_stored) = pin.look(piece) {
                    being_stored.finished().await;
                }
            }
            if pin.next_absent(0).is_none() {
                return own.verify(&pin);
            }
            if !pin.is_empty() || !own.store.fits(pin.size()) {
                pin.registry_only.store(true, Ordering::Relaxed);
                let pieces = (0..pin.pieces()).filter_map(narrow).collect();
                own.discard(&mut own.state(), &pin.digest(), &pieces);
                own.feed(Event::Corrupt { object: Object(pin.digest()), pieces });
                own.metrics.digest_mismatches.inc();
            }
        });
    }
}
