//! Keeps a caller that checks nothing from receiving all of a wrong object.

use std::collections::hash_map::Entry;
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use nydus_rafs::Digest;
use nydus_scheduler::protocol::Sum;
use nydus_scheduler::{Event, Object};
use tokio_util::sync::CancellationToken;

use super::Driver;
use crate::cache::hash::WholeHash;
use crate::cache::pieces::PieceLookup;
use crate::cache::store::Pin;
use crate::cache::{lock, narrow};

/// How long a new caller waits for the check of a refuted blob; less than any client waits for headers.
const MAX_WAIT: Duration = Duration::from_secs(3);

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

/// A caller that hashes a whole blob. The cache puts its own check off until this is dropped, and then takes the caller's result.
#[derive(Debug)]
pub(super) struct Hasher {
    driver: Arc<Driver>,
    pin: Pin,
    revision: u64,
}

impl Hasher {
    /// Call it before the first byte is read.
    pub(super) fn new(driver: &Arc<Driver>, pin: &Pin) -> Self {
        pin.hashers.fetch_add(1, Ordering::SeqCst);
        Self { driver: driver.clone(), pin: pin.clone(), revision: pin.revision() }
    }

    pub(super) fn matched(self) {
        self.pin.note_match(self.revision);
    }
}

impl Drop for Hasher {
    fn drop(&mut self) {
        self.pin.hashers.fetch_sub(1, Ordering::SeqCst);
        if !self.driver.tasks.is_stopping() {
            self.driver.verify_soon(&self.pin);
        }
    }
}

impl Driver {
    /// A reader got wrong bytes. The cache's own check decides about a complete copy; an incomplete one is dropped.
    pub(super) fn refute(self: &Arc<Self>, pin: &Pin) {
        let (own, pin, done) = (self.clone(), pin.clone(), CancellationToken::new());
        match lock(&self.refuting).entry(pin.digest()) {
            Entry::Occupied(_) => return,
            Entry::Vacant(entry) => _ = entry.insert(done.clone()),
        }
        // A stop does not cancel it, or the next start would serve the same bytes.
        self.tasks.spawn_to_end(async move {
            for piece in 0..pin.pieces() {
                if let PieceLookup::Inflight(mut being_stored) = pin.look(piece) {
                    own.tasks.unless_stopped(being_stored.finished()).await;
                }
            }
            let (driver, digest) = (own.clone(), pin.digest());
            // It fails only when the runtime shuts down.
            drop(own.tasks.spawn_blocking(move || driver.drop_unless_proved(&pin)).await);
            lock(&own.refuting).remove(&digest);
            done.cancel();
        });
    }

    /// Blocks.
    fn drop_unless_proved(&self, pin: &Pin) {
        let is_dropped = !self.verify_now(pin) || (pin.is_empty() && self.store.fits(pin.size()));
        if !is_dropped && !pin.proved() {
            pin.registry_only.store(true, Ordering::Relaxed);
            let pieces = (0..pin.pieces()).filter_map(narrow).collect();
            self.discard(&mut self.state(), &pin.digest(), &pieces);
            self.feed(Event::Corrupt { object: Object(pin.digest()), pieces });
            self.metrics.digest_mismatches.inc();
        }
    }

    /// Waits for the end of [`Driver::refute`]: a caller that tries again at once would get the same bytes.
    pub(super) async fn await_refutation(&self, digest: &Digest) {
        let Some(done) = lock(&self.refuting).get(digest).cloned() else { return };
        if tokio::time::timeout(MAX_WAIT, done.cancelled()).await.is_err() {
            tracing::debug!(%digest, "reading a blob whose check is still running");
        }
    }
}
