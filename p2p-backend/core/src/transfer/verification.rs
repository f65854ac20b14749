//! Withholds the end of a blob that does not match its hash, so that even a caller that checks nothing sees a failure.
//!
//! containerd compares each blob with its digest itself. On a node without peers, its first download of a large blob is
//! therefore checked only afterwards, and a repeated one waits for that result. In a cluster the check comes first, so
//! that the wrong pieces have left all nodes when that download fails.

use std::collections::HashSet;
use std::collections::hash_map::Entry;
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use nydus_control::socket::Verified;
use nydus_host::sync::lock;
use nydus_rafs::Digest;
use nydus_scheduler::port::Upstream;
use nydus_scheduler::protocol::Sum;
use nydus_scheduler::{Event, Object};
use tokio_util::sync::CancellationToken;

use super::background_hash::BackgroundHash;
use super::context::FetchContext;
use super::filling::Fill;
use super::{Driver, refutation};
use crate::cache::blob::Verdict;
use crate::cache::hash::WholeHash;
use crate::cache::narrow;
use crate::cache::pieces::{PieceLookup, PieceSource};
use crate::cache::store::{Inspector, Pin};

/// A new caller waits this long for the check of a blob that a reader has found wrong. Every client waits longer for
/// headers.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// What a reader checks before it hands bytes on.
#[derive(Debug)]
pub enum Verification {
    None,
    /// The object was proved with these sums. A piece that is evicted and fetched again must have the same.
    Sums(Vec<Sum>),
    /// Sees all bytes of the object in order.
    Stream(Box<dyn Verifier>),
    /// Hashes beside the delivery, and becomes [`Self::Stream`] for the last bytes.
    Background(BackgroundHash),
    /// Nothing: the caller checks the digest itself, and the cache does so after the delivery.
    Deferred,
}

/// Why bytes are held back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection {
    /// The object does not match its hash.
    Object,
    /// The bytes that the caller already has may be wrong.
    Prefix,
}

pub trait Verifier: Debug + Send + Sync {
    fn verify(&mut self, bytes: &[u8]) -> Result<(), Rejection>;
}

impl Verifier for WholeHash {
    fn verify(&mut self, bytes: &[u8]) -> Result<(), Rejection> {
        self.update(bytes).then_some(()).ok_or(Rejection::Object)
    }
}

impl Verification {
    /// Returns the check for any range of a blob, if that blob has matched its hash.
    pub fn of_proved(pin: &Pin) -> Option<Self> {
        let (sums, is_proved) = pin.inventory();
        is_proved.then(|| Self::Sums(sums.into_iter().map(|(_, sum)| sum).collect()))
    }

    /// Returns the check for a read of a whole blob.
    pub fn of_whole(pin: &Pin) -> Self {
        if let Some(sums) = Self::of_proved(pin) {
            return sums;
        }
        match WholeHash::new(pin.digest(), pin.size()) {
            Some(hash) if pin.is_large() => Self::Background(BackgroundHash::start(hash)),
            Some(hash) => Self::Stream(Box::new(hash)),
            None => Self::None,
        }
    }

    /// Passes bytes to the background hash, if there is one. For the last bytes it waits for that hash instead.
    /// Cancel-safe.
    pub(super) async fn feed(&mut self, bytes: &Bytes, are_last: bool) {
        let Self::Background(hash) = self else { return };
        // After a cancelled wait, the last bytes may come again in smaller parts.
        if are_last || hash.is_closed() {
            *self = Self::Stream(Box::new(hash.finish().await));
        } else {
            hash.push(bytes.clone()).await;
        }
    }
}

/// A caller that hashes a whole blob. The cache puts its own check off until this is dropped, and then takes the
/// caller's result if it has reported one.
#[derive(Debug)]
pub struct Hasher {
    driver: Arc<Driver>,
    pin: Pin,
    revision: u64,
}

impl Hasher {
    /// Call it before the first byte is read.
    pub fn new(driver: &Arc<Driver>, pin: &Pin) -> Self {
        pin.hashers.fetch_add(1, Ordering::SeqCst);
        Self {
            driver: driver.clone(),
            pin: pin.clone(),
            revision: pin.revision(),
        }
    }

    pub fn report(self, matches: bool) {
        self.pin.note_hashed(self.revision, matches);
    }
}

impl Drop for Hasher {
    fn drop(&mut self) {
        self.pin.hashers.fetch_sub(1, Ordering::SeqCst);
        if !self.driver.tasks.is_stopping() {
            self.driver.checker().verify_soon(&self.pin);
        }
    }
}

/// Compares cached blobs with their hashes, and drops the wrong ones.
#[derive(Debug, Clone)]
pub struct Checker {
    pub driver: Arc<Driver>,
}

impl Checker {
    /// Checks a blob in the background after a reader got wrong bytes of it. A complete copy stays if it matches its
    /// digest, and an incomplete one is dropped.
    ///
    /// `mismatches` says how often the blob had been dropped as wrong when the reader began.
    pub(super) fn recheck_after_mismatch(&self, pin: &Pin, mismatches: u64) {
        let own = self.clone();
        let pin = pin.clone();
        let done = CancellationToken::new();
        // One check runs per blob, and new callers wait for `done`.
        match lock(&self.driver.mismatch_checks).entry(pin.digest()) {
            Entry::Occupied(_) => return,
            Entry::Vacant(entry) => {
                entry.insert(done.clone());
            }
        }

        // A shutdown does not cancel this task, or the next start would serve the same bytes.
        self.driver.tasks.spawn_to_end(async move {
            // Pieces in flight may have the wrong bytes too, and can be dropped only once they are stored.
            own.await_pieces_in_flight(&pin).await;

            let checker = own.clone();
            let checked = pin.clone();
            // It fails only when the runtime shuts down.
            drop(
                own.driver
                    .tasks
                    .spawn_blocking(move || checker.drop_unless_proved(&checked, mismatches))
                    .await,
            );
            // If a peer has reported it since the reader began, the members know already.
            if !pin.proved() && pin.refuted_by_peer.load(Ordering::SeqCst) <= mismatches {
                refutation::tell_members(&own.driver, &pin).await;
            }
            lock(&own.driver.mismatch_checks).remove(&pin.digest());
            done.cancel();
        });
    }

    async fn await_pieces_in_flight(&self, pin: &Pin) {
        for piece in 0..pin.pieces() {
            if let PieceLookup::Inflight(mut being_stored) = pin.look(piece) {
                self.driver.tasks.unless_stopped(being_stored.finished()).await;
            }
        }
    }

    /// Completes and checks a blob of which earlier callers have left unchecked pieces, so that a wrong one among them
    /// fails no download. Returns whether pieces were dropped.
    pub(crate) async fn check_leftovers(&self, pin: &Pin, context: &Arc<FetchContext>) -> bool {
        let has_leftovers = pin.was_read_in_part.swap(false, Ordering::SeqCst);
        if !has_leftovers || pin.proved() || !pin.has_check() || !context.hops.is_empty() {
            return false;
        }
        let mismatches = pin.mismatches.load(Ordering::SeqCst);
        let check = async {
            let filler = self.driver.filler();
            // The download itself reports what keeps it from getting the rest.
            if filler
                .fill_range(pin, context, 0..pin.pieces(), Fill::Awaited, || true)
                .await
                .is_ok()
                && !self.is_whole(pin).await
            {
                refutation::tell_members(&self.driver, pin).await;
            }
        };
        if tokio::time::timeout(MAX_WAIT, check).await.is_err() {
            tracing::debug!(digest = %pin.digest(), "reading a blob whose check is still running");
        }
        pin.mismatches.load(Ordering::SeqCst) != mismatches
    }

    /// Returns the check for containerd's download of a whole blob. It waits at most for `limit`.
    pub(crate) async fn for_containerd(&self, pin: &Pin, limit: Duration) -> Verification {
        // Only a blob that the cache can hold is checked later.
        let can_defer = pin.is_large()
            && pin.has_check()
            && !self.driver.peers.wants_proof()
            && !self.driver.has_peers()
            && self.driver.store.space().fits(pin.size());
        if !can_defer || pin.proved() {
            return Verification::of_whole(pin);
        }

        let is_complete = pin.next_absent(0).is_none();
        let is_repeated = pin.is_check_deferred.swap(true, Ordering::SeqCst);
        if !is_repeated && !pin.wants_proof() {
            return Verification::Deferred;
        }

        // The last download may have failed on wrong bytes, which must be gone before this one begins.
        let check = async {
            self.await_pieces_in_flight(pin).await;
            self.is_whole(pin).await;
        };
        if is_complete && tokio::time::timeout(limit, check).await.is_err() {
            tracing::debug!(digest = %pin.digest(), "reading a blob whose check is still running");
        }
        Verification::of_whole(pin)
    }

    /// Drops a blob of which a reader got wrong bytes, unless the cached copy matches its hash. It blocks while it
    /// hashes that copy.
    fn drop_unless_proved(&self, pin: &Pin, mismatches: u64) {
        let is_gone = || pin.is_empty() && !self.driver.state().uncached.has(Object(pin.digest()));
        let is_dropped = !self.verify_now(pin) || (is_gone() && self.driver.store.space().fits(pin.size()));
        // If the blob was dropped while the reader ran, its wrong bytes are gone already, and the cached pieces are
        // their replacements.
        let is_replaced = pin.mismatches.load(Ordering::SeqCst) != mismatches;
        if !is_dropped && !is_replaced && !pin.proved() {
            pin.registry_only.store(true, Ordering::Relaxed);
            self.drop_wrong(pin);
        }
    }

    fn drop_wrong(&self, pin: &Pin) {
        self.drop_pieces(pin);
        self.driver.metrics.digest_mismatches.inc();
    }

    /// Drops all pieces in one step: a running reader asks for a piece as soon as it is gone, and the replacement must
    /// not be dropped too.
    pub(super) fn drop_pieces(&self, pin: &Pin) {
        self.driver.upstreams.discard(&pin.digest());
        let state = &mut *self.driver.state();
        let object = Object(pin.digest());
        let pieces = (0..pin.pieces()).filter_map(narrow).collect();
        self.driver.discard(state, &object.0, &pieces);
        self.driver.feed_all(state, [Event::Corrupt { object, pieces }]);
        // This count tells running readers that their wrong bytes are already dropped.
        pin.mismatches.fetch_add(1, Ordering::SeqCst);
    }

    /// Waits for the end of [`Checker::recheck_after_mismatch`]: a caller that tries again at once would get the
    /// same bytes.
    pub(super) async fn await_refutation(&self, digest: &Digest) {
        let Some(done) = lock(&self.driver.mismatch_checks).get(digest).cloned() else {
            return;
        };
        if tokio::time::timeout(MAX_WAIT, done.cancelled()).await.is_err() {
            tracing::debug!(%digest, "reading a blob whose check is still running");
        }
    }

    /// Compares a complete blob with its digest in the background, once. For a large one that may be put off.
    pub fn verify(&self, pin: &Pin) {
        // nydusd verifies every chunk, and a caller that hashes all of it does the work of this check.
        let is_only_for_nydusd = pin.has_daemon() && !pin.is_relied_on.load(Ordering::SeqCst);
        let can_wait = is_only_for_nydusd || pin.hashers.load(Ordering::SeqCst) > 0;
        if !(can_wait && pin.is_large() && !self.driver.peers.wants_proof()) {
            self.verify_soon(pin);
        }
    }

    pub(super) fn verify_soon(&self, pin: &Pin) {
        if pin.has_check() && pin.wants_proof() {
            let own = self.clone();
            let pin = pin.clone();
            self.driver.tasks.spawn_blocking(move || {
                own.check(&pin);
            });
        }
    }

    /// Hashes a complete blob with blocking I/O, and returns false if it was wrong and has been dropped.
    pub fn verify_now(&self, pin: &Pin) -> bool {
        pin.check_waiters.fetch_add(1, Ordering::SeqCst);
        let is_kept = self.check(pin);
        pin.check_waiters.fetch_sub(1, Ordering::SeqCst);
        is_kept
    }

    /// Like [`Self::verify_now`], for a caller that does not wait for the result.
    fn check(&self, pin: &Pin) -> bool {
        let _alone = lock(&pin.verifying);
        let object = Object(pin.digest());
        let digest = format!("sha256:{}", pin.stated_digest());
        let size = pin.size();
        // An interrupted check is repeated when the blob is next read.
        match pin.prove_until(|| self.driver.tasks.is_stopping()) {
            Verdict::NotNow => {}
            Verdict::Proved(sources) => {
                // This node can now attest the pieces that had no attestation, and offer them to peers.
                self.driver.advertise(pin);
                self.driver.feed(Event::Verified { object });
                log_finished(&digest, size, &sources);
                self.driver.metrics.finished.inc();
            }
            Verdict::Mismatch(sources) => {
                self.drop_wrong(pin);
                // Readers that wait for this check must fetch their pieces again.
                self.driver.proofs_changed.notify_waiters();
                let driver = self.driver.clone();
                let refuted = pin.clone();
                self.driver
                    .tasks
                    .spawn(async move { refutation::tell_members(&driver, &refuted).await });
                let from = self.describe_sources(&sources);
                tracing::error!(
                    %digest,
                    size,
                    %from,
                    "digest mismatch: blob dropped, to be read from its origin; check its sources"
                );
                return false;
            }
        }
        true
    }

    /// Lists how many bytes each source has supplied.
    fn describe_sources(&self, sources: &[(PieceSource, u64)]) -> String {
        let links = self.driver.upstreams.links();
        let name = |(source, bytes): &(PieceSource, u64)| match source {
            PieceSource::Registry => format!("the registry: {bytes}"),
            PieceSource::Mirror(index) => format!("{}: {bytes}", links.name(Upstream::Mirror(*index), "")),
            PieceSource::Peer(peer) => format!("peer {peer}: {bytes}"),
            PieceSource::Earlier => format!("an earlier run: {bytes}"),
        };
        sources.iter().map(name).collect::<Vec<_>>().join(", ")
    }

    /// Returns whether all of a blob is cached and matches its hash, if it has one; peers then learn of it.
    pub async fn is_whole(&self, pin: &Pin) -> bool {
        let own = self.clone();
        let pin = pin.clone();
        self.driver
            .tasks
            .blocking(move || own.verify_now(&pin) && pin.stored() == pin.size() && (pin.proved() || !pin.has_check()))
            .await
    }

    /// Checks the pieces of `blobs`, or of all, and compares complete ones with their digests. Blocks.
    pub fn verify_cache(&self, blobs: Option<HashSet<Digest>>) -> Verified {
        let blobs = blobs.unwrap_or_else(|| {
            Inspector::of(&self.driver.store)
                .list()
                .into_iter()
                .map(|(digest, ..)| digest)
                .collect()
        });
        let verify = |digest: &Digest| {
            let mut result = Inspector::of(&self.driver.store).verify(digest)?;
            // The checksums of a blob that has matched its digest are as good as the digest.
            if self
                .driver
                .store
                .pin_if_awake(digest)
                .is_some_and(|pin| !self.verify_now(&pin))
            {
                result.corrupt = result.pieces;
            }
            Some((digest.to_string(), result))
        };
        blobs
            .iter()
            .take_while(|_| !self.driver.tasks.is_stopping())
            .filter_map(verify)
            .collect()
    }
}

fn log_finished(digest: &str, size: u64, sources: &[(PieceSource, u64)]) {
    let from = |is: fn(&PieceSource) -> bool| -> u64 { sources.iter().filter(|of| is(&of.0)).map(|of| of.1).sum() };
    tracing::info!(
        %digest,
        size,
        from_registry = from(|source| *source == PieceSource::Registry),
        from_mirrors = from(|source| matches!(source, PieceSource::Mirror(_))),
        from_peers = from(|source| matches!(source, PieceSource::Peer(_))),
        from_before = from(|source| *source == PieceSource::Earlier),
        "blob finished"
    );
}
