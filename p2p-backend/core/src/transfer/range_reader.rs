//! Reads a blob for one caller: from disk, from fetches in flight, and from fetches that it starts.
//!
//! It reads one window ahead, so that the next upstream request starts before the last one ends, and no further:
//! callers with open-ended ranges hang up when they have enough. Dropping it releases its subscriptions.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use nydus_host::uncached;
use nydus_scheduler::grid::PIECE;
use nydus_scheduler::port::Upstream;
use nydus_scheduler::protocol::Urgency;

use super::Driver;
use super::context::FetchContext;
use super::expiry::Expiry;
use super::piece_budget::WINDOW;
use super::read_ahead::ReadAhead;
use super::readers::PieceSubscriptions;
use super::silence::OwnRead;
use super::sparse::urgent_part;
use super::stopwatch::Stopwatch;
use super::verification::{Hasher, Rejection, Verification};
use crate::cache::holds::Hold;
use crate::cache::inflight::{End, PieceSubscription, Step};
use crate::cache::pieces::PieceLookup;
use crate::cache::store::Pin;
use crate::counters::SourceLabel;
use crate::origin::error::UpstreamError;

/// Bytes of one read from the disk.
const READ: u64 = 256 << 10;
/// A request counts as part of a sequential read if this many pieces before it are present.
const STREAM: u64 = 8;
/// Attempts per piece before the read fails.
const MAX_ATTEMPTS: u32 = 8;
/// Attempts after which a reader that needs proof no longer counts on a digest check.
const PROOF_ATTEMPTS: u32 = 4;

#[derive(Debug)]
pub struct RangeReader {
    driver: Arc<Driver>,
    pin: Pin,
    context: Arc<FetchContext>,
    start: u64,
    at: u64,
    end: u64,
    subscriptions: BTreeMap<u64, PieceSubscription>,
    read_ahead: ReadAhead,
    /// It fetches one piece at a time, because a start needs the link.
    gives_way: bool,
    expiry: Option<Expiry>,
    /// Keeps the next pieces in the cache until they are read.
    hold: Hold,
    /// The piece at which read-ahead last ran.
    looked_ahead_at: Option<u64>,
    /// If the caller wants the registry's own bytes, the cached pieces below this index have already been dropped for
    /// it.
    refetched_below: u64,
    tries: u32,
    /// Set if this reader may only get verified pieces.
    needs_proof: bool,
    /// The reader wants the whole blob, whose digest is checked at the end.
    whole: bool,
    /// Only the registry's bytes can be proof, because the cache cannot hold the blob for a digest check.
    registry_only: bool,
    verification: Verification,
    hasher: Option<Hasher>,
    /// Set once its bytes have failed their check.
    mismatch: Option<Arc<UpstreamError>>,
    /// The blob's count of mismatches when this reader began.
    mismatches: u64,
    /// The same count when it last looked ahead.
    seen_mismatches: u64,
    /// Its range is long enough to bypass the page cache.
    is_long: bool,
    /// Times the wait for the current piece, unless that was cached. It pauses while the caller takes bytes.
    wait: Option<Stopwatch>,
    /// It has replaced another repository's silent read of the current piece.
    own_read: Option<OwnRead>,
}

impl RangeReader {
    /// Starts at `range.start`, which must be inside the blob; `subscriptions` are pieces that are in flight for it.
    pub fn new(
        driver: Arc<Driver>,
        pin: Pin,
        context: Arc<FetchContext>,
        range: Range<u64>,
        subscriptions: PieceSubscriptions,
    ) -> Self {
        // A caller that verifies nothing relies on the cache's digest check, which may have been put off until now.
        pin.is_relied_on.fetch_or(!context.verifies, Ordering::SeqCst);
        driver.checker().verify(&pin);

        let Range { start: at, end } = range;
        let pieces = at / PIECE..end.div_ceil(PIECE);
        let subscriptions: BTreeMap<u64, PieceSubscription> = subscriptions
            .into_iter()
            .filter(|(piece, _)| pieces.contains(piece))
            .collect();
        // If the caller has asked for fresh bytes from the registry, the subscribed pieces need not be fetched again.
        let refetched_below = subscriptions.keys().last().map_or(pieces.start, |last| last + 1);

        // With `trust = "proof"`, a peer's bytes reach such a caller only after the whole blob has matched its digest.
        // A blob that has no hash, or does not fit into the cache, is therefore read directly from the registry.
        let needs_proof = driver.peers.wants_proof() && !context.verifies;
        let registry_only = needs_proof && !(pin.has_check() && driver.store.space().fits(pin.size()));
        let whole = at == 0 && end == pin.size() && !registry_only;

        // The hold protects the next pieces from eviction until they are read.
        let hold = Hold::new(&pin.holds, pieces.start..pieces.end.min(pieces.start + WINDOW));
        let read_ahead = ReadAhead::new(&driver, &pin, &context, at, end);
        let mismatches = pin.mismatches.load(Ordering::SeqCst);
        Self {
            // This ends the response once the origin stops accepting the caller's credential.
            expiry: Expiry::watch(&driver, &context),
            mismatches,
            seen_mismatches: mismatches,
            driver,
            pin,
            context,
            start: at,
            at,
            end,
            subscriptions,
            read_ahead,
            gives_way: false,
            hold,
            looked_ahead_at: None,
            refetched_below,
            tries: 0,
            needs_proof,
            whole,
            registry_only,
            verification: Verification::None,
            hasher: None,
            mismatch: None,
            wait: None,
            own_read: None,
            is_long: end - at >= uncached::MIN_SIZE as u64,
        }
    }

    pub fn with(self, verification: Verification) -> Self {
        let hashes = !matches!(verification, Verification::None | Verification::Sums(_)) && self.pin.is_large();
        // The reader's hash counts for the cache only if both have the same bytes, which is not sure of a held piece
        // that was never stored.
        let is_current = |(piece, subscription): (&u64, &PieceSubscription)| {
            matches!(self.pin.look(*piece), PieceLookup::Inflight(now) if Arc::ptr_eq(&now.piece, &subscription.piece))
                || subscription.piece.is_stored()
        };
        let hasher = hashes
            .then(|| Hasher::new(&self.driver, &self.pin))
            .filter(|_| self.subscriptions.iter().all(is_current));
        Self {
            hasher,
            verification,
            ..self
        }
    }

    /// Returns how long its next bytes may be queued: behind demand, or in a busy cluster behind later pieces of a long
    /// range.
    pub fn patience(&self) -> Option<Duration> {
        let reads_far_ahead = (self.read_ahead.is_on() || self.gives_way) && self.left() > WINDOW * PIECE;
        (self.context.whole || reads_far_ahead || self.context.urgency == Urgency::Prefetch)
            .then(|| self.driver.upstreams.whole_blob())
    }

    /// Has the rest of its blob fetched in the background.
    pub fn prefetch_rest(&self) {
        self.driver.filler().fill_later(&self.pin, &self.context);
    }

    pub fn path(&self) -> &str {
        &self.context.path
    }

    /// Returns how many bytes are still to come.
    pub fn left(&self) -> u64 {
        self.end - self.at
    }

    /// Returns the next bytes, or none at the end. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Arc<UpstreamError>> {
        let expiry = self.expiry.clone();
        let piece = self.at / PIECE;
        let driver = self.driver.clone();
        let context = self.context.clone();
        loop {
            let may_give_way = self.read_ahead.is_on() && !self.context.is_for_start();
            let patience = OwnRead::patience(self.own_read.as_ref());
            tokio::select! {
                biased;
                next = self.next_bytes() => return next,
                Some(refusal) = async { expiry.clone()?.blocks(piece).await } => return Err(refusal),
                () = driver.congestion.begun(), if may_give_way => {}
                Some(own) = OwnRead::after_silence(&driver, &context, piece, patience) => {
                    self.own_read = Some(own);
                    continue;
                }
            }
            self.read_ahead.stop();
            self.subscriptions
                .retain(|number, _| *number == piece || self.needs_proof);
            self.gives_way = true;
        }
    }

    /// Returns the next bytes of the range, from a piece in flight or else from the cache.
    async fn next_bytes(&mut self) -> Result<Option<Bytes>, Arc<UpstreamError>> {
        while self.at < self.end {
            // The failure comes last, because the caller's next try may go to another node.
            if let Some(mismatch) = self.mismatch.clone() {
                self.driver.checker().await_refutation(&self.pin.digest()).await;
                return Err(mismatch);
            }

            let piece = self.at / PIECE;
            // This does not wait: it starts the stopwatch for the metric of waits for uncached pieces.
            self.time_wait(piece);
            // Fetches are started once per piece, and again after each `retry`.
            if self.looked_ahead_at != Some(piece) {
                self.look_ahead(piece).await?;
            }

            let extent = self.pin.extent(piece);
            // A caller that needs verified bytes cannot stream a piece, and so waits for its end.
            let from = if self.needs_proof { extent.end } else { self.at } - extent.start;
            // A piece must be complete before it can be compared with its known checksum.
            if let (Verification::Sums(_), Some(subscription)) =
                (&self.verification, self.subscriptions.get_mut(&piece))
                && !subscription.received().await
            {
                self.retry()?;
                continue;
            }

            let got = match self.subscriptions.get_mut(&piece) {
                Some(subscription) => match subscription.after(from).await {
                    Step::Bytes(bytes) => Some(bytes),
                    // The cache had no room, but the registry's own bytes need no proof and are served from memory.
                    Step::End(End::Unstored) if self.needs_proof && subscription.piece.is_from_registry() => {
                        match subscription.after(self.at - extent.start).await {
                            Step::Bytes(bytes) => Some(bytes),
                            Step::End(_) => None,
                        }
                    }
                    Step::End(end) => {
                        let is_other_caller = subscription.piece.group.key != self.context.key;
                        self.subscriptions.remove(&piece);
                        match end {
                            End::Stored => None,
                            // The refusal of another caller's token does not apply to this one.
                            End::Failed(error) if !(error.concerns_credential() && is_other_caller) => {
                                return Err(error);
                            }
                            End::Failed(_) | End::Unstored | End::Abandoned => {
                                // A blob that cannot be cached gets no digest check, so only the registry's bytes can
                                // count as verified.
                                if matches!(end, End::Unstored) {
                                    self.switch_to_registry_only();
                                }
                                self.retry()?;
                                continue;
                            }
                        }
                    }
                },
                None => None,
            };

            // Without bytes from a download, the piece is read from the cache once this caller may have it.
            if got.is_none() && !self.may_serve_cached(piece).await? {
                self.retry()?;
                continue;
            }
            let got = match got {
                Some(bytes) => Some(bytes),
                None => self.read(piece).await,
            };
            let Some(mut bytes) = got else {
                self.retry()?;
                continue;
            };

            if self.starts_over()? {
                continue;
            }

            bytes.truncate(usize::try_from(self.end - self.at).unwrap_or(usize::MAX));
            // The check comes before the delivery, so that a caller never gets the end of a wrong blob.
            let are_last = bytes.len() as u64 == self.left();
            self.verification.feed(&bytes, are_last).await;
            match self.verify(piece, &bytes) {
                Ok(true) => {}
                Ok(false) => {
                    self.retry()?;
                    continue;
                }
                Err(mismatch) => {
                    self.mismatch = Some(mismatch);
                    continue;
                }
            }
            self.advance(bytes.len() as u64, extent.end);
            return Ok(Some(bytes));
        }
        self.subscriptions.clear();
        Ok(None)
    }

    /// Whether a file without a hash was replaced before the first bytes were sent. Fails if that was later, because
    /// nothing would show that the caller has parts of two files.
    fn starts_over(&mut self) -> Result<bool, Arc<UpstreamError>> {
        let mismatches = self.pin.mismatches.load(Ordering::SeqCst);
        if self.pin.has_check() || mismatches == self.mismatches {
            return Ok(false);
        }
        if self.at > self.start {
            let by = self
                .driver
                .upstreams
                .links()
                .name(Upstream::Registry, self.context.registry());
            let reason = "the file was replaced while it was being sent; download it again";
            return Err(Arc::new(UpstreamError::invalid(by, reason)));
        }
        self.mismatches = mismatches;
        self.subscriptions.clear();
        self.retry()?;
        Ok(true)
    }

    /// Moves past `length` bytes of the piece that ends at the offset `piece_end`.
    fn advance(&mut self, length: u64, piece_end: u64) {
        self.at += length;
        self.tries = 0;
        if let Some(wait) = &mut self.wait {
            wait.pause();
        }
        if self.at == piece_end.min(self.end) {
            self.wait = None;
            self.own_read = None;
        }
        if self.at == self.pin.size()
            && let Some(hasher) = self.hasher.take()
            && !matches!(self.verification, Verification::Deferred)
        {
            hasher.report(true);
        }
    }

    fn time_wait(&mut self, piece: u64) {
        match &mut self.wait {
            Some(wait) => wait.resume(),
            None if self.subscriptions.contains_key(&piece) || self.pin.ready(piece).is_none() => {
                self.wait = Stopwatch::start(&self.driver.metrics.waits.piece, &self.context);
            }
            None => {}
        }
    }

    /// Checks the next bytes. Returns false if their piece has gone meanwhile.
    fn verify(&mut self, piece: u64, bytes: &[u8]) -> Result<bool, Arc<UpstreamError>> {
        let rejection = match &mut self.verification {
            // A background hash gets its bytes elsewhere, and turns into `Stream` for the last ones.
            Verification::None | Verification::Deferred | Verification::Background(_) => None,
            Verification::Stream(verifier) => verifier.verify(bytes).err(),
            // The blob has matched its digest with these checksums, so a piece that is fetched again must have the
            // same.
            Verification::Sums(sums) => {
                let inflight = self
                    .subscriptions
                    .get(&piece)
                    .map(|subscription| subscription.piece.sum());
                let Some(sum) = inflight.or_else(|| Some(self.pin.ready(piece)?.0)) else {
                    return Ok(false);
                };
                (sums.get(piece as usize) != Some(&sum)).then_some(Rejection::Object)
            }
        };

        let by = self
            .driver
            .upstreams
            .links()
            .name(Upstream::Registry, self.context.registry());
        let error = match rejection {
            None => return Ok(true),
            Some(Rejection::Prefix) => UpstreamError::invalid(
                by,
                "wrong bytes of this file were sent earlier; download it from its beginning",
            ),
            Some(Rejection::Object) => {
                tracing::warn!(
                    upstream = by,
                    path = self.context.path,
                    "wrong bytes from the upstream or a peer"
                );
                if let Some(hasher) = self.hasher.take() {
                    hasher.report(false);
                }
                // The cached copy is checked or dropped, so that the caller's next try does not get the same bytes.
                self.driver.checker().recheck_after_mismatch(&self.pin, self.mismatches);
                UpstreamError::Mismatch { by: by.into() }
            }
        };
        Err(Arc::new(error))
    }

    /// Fetches the rest without reading it.
    pub async fn skip(mut self) -> Result<(), Arc<UpstreamError>> {
        while self.at < self.end {
            let piece = self.at / PIECE;
            self.wait = None;
            self.time_wait(piece);
            self.look_ahead(piece).await?;
            let extent = self.pin.extent(piece);
            self.at = extent.end.min(self.end);
            if let Some(subscription) = self.subscriptions.get_mut(&piece)
                && let Step::End(End::Failed(error)) = subscription.after(self.at - 1 - extent.start).await
                && !(error.concerns_credential() && subscription.piece.group.key != self.context.key)
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Counts a failed attempt, after which the piece is looked up again.
    fn retry(&mut self) -> Result<(), Arc<UpstreamError>> {
        self.looked_ahead_at = None;
        self.tries += 1;
        if self.tries == PROOF_ATTEMPTS {
            self.switch_to_registry_only();
        }
        if self.tries < MAX_ATTEMPTS {
            return Ok(());
        }
        let reason = format!("piece {} could not be fetched in {MAX_ATTEMPTS} tries", self.at / PIECE);
        Err(Arc::new(UpstreamError::GaveUp {
            by: self.context.registry().into(),
            reason,
        }))
    }

    /// Gives up on a digest check of the whole blob.
    fn switch_to_registry_only(&mut self) {
        if self.needs_proof && !self.registry_only {
            self.registry_only = true;
            self.whole = false;
            self.looked_ahead_at = None;
            self.subscriptions.clear();
        }
    }

    /// Whether a cached piece may be served to this reader. May wait for verification.
    async fn may_serve_cached(&mut self, piece: u64) -> Result<bool, Arc<UpstreamError>> {
        if !self.needs_proof {
            return Ok(true);
        }

        let driver = self.driver.clone();
        loop {
            let changed = driver.proofs_changed.notified();
            if driver.is_proved(&self.pin, piece) {
                return Ok(true);
            }

            // The blob cannot become complete for a digest check if it does not fit, or if an earlier piece is missing,
            // which this reader does not fetch again. The reader then turns to the registry.
            if self.pin.next_absent(0).is_some_and(|absent| absent < piece)
                || !driver.store.space().fits(self.pin.size())
            {
                self.switch_to_registry_only();
            }
            // Only a reader of the whole blob waits for that check. Any other fetches the piece again.
            if !self.whole || !matches!(self.pin.look(piece), PieceLookup::Ready) {
                return Ok(false);
            }

            // The check needs all pieces. After too many attempts to get them, this too turns to the registry.
            self.want_rest(piece)?;
            if self.registry_only {
                return Ok(false);
            }
            // The caller now waits for every piece, so none may stay at the priority of prefetch.
            if self.context.urgency == Urgency::Demand {
                self.driver.raise_to_demand(&self.pin, 0..self.pin.pieces());
            }
            changed.await;
        }
    }

    /// Fetches all missing pieces: only the digest of the whole blob verifies the cached ones.
    fn want_rest(&mut self, piece: u64) -> Result<(), Arc<UpstreamError>> {
        // A reader that demands registry bytes gets them piece by piece; they need no further proof.
        if self.context.no_peer || self.pin.next_absent(piece).is_none() {
            return Ok(());
        }
        self.retry()?;
        let mut from = piece;
        while let Some(absent) = self.pin.next_absent(from).filter(|_| self.whole) {
            from = absent + 1;
            for (number, subscription) in self
                .driver
                .launch(&self.pin, &self.context, absent..self.pin.pieces(), None)
            {
                self.subscriptions.insert(number, subscription);
                from = number + 1;
            }
        }
        Ok(())
    }

    async fn read(&self, piece: u64) -> Option<Bytes> {
        let extent = self.pin.extent(piece);
        let within = self.at..extent.end.min(self.end).min(self.at + READ);
        let bytes = self.driver.store.read(&self.pin, piece, within, self.is_long).await?;
        self.driver
            .metrics
            .bytes
            .get_or_create(&SourceLabel { source: "cache" })
            .inc_by(bytes.len() as u64);
        Some(bytes)
    }

    /// Subscribes to the uncached pieces of the window that begins at `piece`, and starts to fetch the absent ones.
    async fn look_ahead(&mut self, piece: u64) -> Result<(), Arc<UpstreamError>> {
        // Prefetch and whole pulls wait while the cluster is forming, or each node would read the registry itself.
        self.driver
            .start_gate
            .pass(&self.context, &self.pin, piece..self.end.div_ceil(PIECE))
            .await;

        // The pieces ahead are protected from eviction, or all pieces if the caller waits for the digest check.
        self.subscriptions = self.subscriptions.split_off(&piece);
        let ahead = piece
            ..self
                .end
                .div_ceil(PIECE)
                .min(piece + WINDOW.max(self.read_ahead.distance()));
        self.hold.move_to(if self.needs_proof && self.whole {
            0..self.pin.pieces()
        } else {
            ahead
        });
        // A piece that failed before the caller reached it is fetched again.
        self.subscriptions.retain(|_, subscription| !subscription.failed());

        // The pieces that it holds of a dropped blob are fetched anew. If it passed them by, that download would end,
        // and its bytes would come again.
        let mismatches = self.pin.mismatches.load(Ordering::SeqCst);
        if std::mem::replace(&mut self.seen_mismatches, mismatches) != mismatches {
            self.subscriptions.retain(|_, held| !held.piece.is_stored());
        }

        // While a starting container needs the congested link, this reader fetches one piece at a time.
        if self.gives_way && !self.driver.congestion.is_on() {
            self.gives_way = false;
            self.read_ahead = ReadAhead::new(&self.driver, &self.pin, &self.context, self.at, self.end);
        }
        let window = if self.gives_way { 1 } else { WINDOW };
        let end = (piece + window).min((self.end - 1) / PIECE + 1);
        // A caller that has reported wrong bytes must not get the cached copies again.
        self.drop_reported(piece, end);

        let mut next = piece;
        while next < end {
            if self.subscriptions.contains_key(&next) {
                next += 1;
                continue;
            }
            match self.pin.look(next) {
                // The piece was cached after `drop_reported`, and may have the same wrong bytes.
                PieceLookup::Ready if self.must_refetch(next) => {
                    self.pin.drop_piece(next);
                }
                // A peer's attestation is not enough and no proof is pending, so read the piece from the registry.
                PieceLookup::Ready if self.must_prove(next) => {
                    self.pin.drop_piece(next);
                }
                PieceLookup::Ready => next += 1,
                // The download of this piece may be waiting for the mirror that this request came through.
                _ if self.driver.would_deadlock(&self.driver.state(), &self.context, next) => {
                    if next > piece {
                        break;
                    }
                    return Err(Arc::new(UpstreamError::Entangled));
                }
                // The piece in flight may have the very bytes that the caller found wrong, so it is dropped once it is
                // stored.
                PieceLookup::Inflight(mut subscription)
                    if self.must_refetch(next) && !subscription.piece.group.registry_only =>
                {
                    if next > piece {
                        break;
                    }
                    self.driver.raise_to_demand(&self.pin, next..next + 1);
                    subscription.finished().await;
                }
                PieceLookup::Inflight(subscription) => {
                    self.driver.metrics.joins.inc();
                    self.refetched_below = self.refetched_below.max(next + 1);
                    self.subscriptions.insert(next, subscription);
                    next += 1;
                }
                // Read-ahead is far enough; wait to batch more pieces into one request.
                PieceLookup::Absent if next > piece + WINDOW / 2 => break,
                PieceLookup::Absent => {
                    // All callers share a memory budget for read-ahead, but each gets the piece that it waits for.
                    let room = self.driver.state().room_ahead(&self.context);
                    if room == 0 && next > piece {
                        break;
                    }
                    for (number, subscription) in self.launch(next, if self.gives_way { 1 } else { room.max(1) }) {
                        self.refetched_below = self.refetched_below.max(number + 1);
                        self.subscriptions.insert(number, subscription);
                    }
                }
            }
        }

        self.mark_urgent(piece, end);
        // `read_ahead` fetches pieces beyond this window onto the disk, without subscribing to them.
        self.read_ahead.advance(&self.pin, piece);
        self.looked_ahead_at = Some(piece);
        Ok(())
    }

    /// Drops all pieces in `first..end` that must be fetched again, so that one request can ask for them.
    fn drop_reported(&self, first: u64, end: u64) {
        for piece in (first..end).filter(|piece| self.must_refetch(*piece)) {
            if let PieceLookup::Ready = self.pin.look(piece)
                && let Some(source) = self.pin.drop_piece(piece)
            {
                tracing::warn!(
                    digest = %self.pin.digest(), piece, ?source,
                    "a reader reported a digest mismatch in this piece; reading it from the registry"
                );
            }
        }
    }

    /// Marks what the caller waits for in the pieces `piece..end` as urgent.
    fn mark_urgent(&self, piece: u64, end: u64) {
        if self.context.urgency == Urgency::Demand && !self.subscriptions.is_empty() {
            self.driver.raise_to_demand(&self.pin, piece..end);
        }
        for (number, subscription) in &self.subscriptions {
            let part = urgent_part(&self.context, &(self.at..self.end), self.pin.extent(*number));
            subscription.piece.demand(part);
        }
    }

    /// Starts to fetch an absent piece and the following ones that the range covers completely, up to `most` pieces in
    /// all.
    fn launch(&self, piece: u64, most: u64) -> PieceSubscriptions {
        // A sequential caller will ask for the rest of the piece next, so the whole piece is fetched for it.
        let is_stream = self.is_long
            && piece >= STREAM
            && self
                .pin
                .next_absent(piece - STREAM)
                .is_none_or(|absent| absent >= piece);
        // A piece of which the caller wants only a part gets a request of its own, which reads that part first.
        let part = |piece| {
            self.driver
                .sparse_part(&self.context, &(self.at..self.end), self.pin.extent(piece))
                .filter(|_| !is_stream)
        };
        if let Some(first) = part(piece) {
            return self
                .driver
                .launch(&self.pin, &self.context, piece..piece + 1, Some(first));
        }

        let last = (self.end - 1) / PIECE;
        let end = if last > piece && part(last).is_some() {
            last
        } else {
            last + 1
        };
        // A blob that needs a digest check is requested whole.
        let until = if self.needs_proof && self.whole {
            end
        } else {
            (piece + most).min(end)
        };
        // Where no digest check can verify the bytes of peers, only the registry is asked.
        let registry_only = self.registry_only.then(|| {
            Arc::new(FetchContext {
                no_peer: true,
                ..(*self.context).clone()
            })
        });
        let context = registry_only.as_ref().unwrap_or(&self.context);
        self.driver.launch(&self.pin, context, piece..until, None)
    }

    fn must_prove(&self, piece: u64) -> bool {
        self.needs_proof && !self.whole && !self.driver.is_proved(&self.pin, piece)
    }

    fn must_refetch(&self, piece: u64) -> bool {
        self.context.no_peer && piece >= self.refetched_below
    }
}
