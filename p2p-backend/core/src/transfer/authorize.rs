//! Asks the registry whether a caller may read a blob, while its first pieces are already being fetched.
//!
//! If this node reads the registry with the caller's token, that answer is the check; otherwise it is a probe. Pieces
//! that come from peers before the size of the blob is known wait in memory, a group at most.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use nydus_scheduler::grid::{GROUP, MAX_PIECES, PIECE};
use nydus_scheduler::port::{ReaderId, Verdict};
use nydus_scheduler::{Access, Authorization, Event, MAX_READ_PIECES, Object};
use tokio::sync::oneshot;

use super::context::{ENDLESS, FetchContext};
use super::readers::{LocalReader, PieceSubscriptions};
use super::stopwatch::Stopwatch;
use super::{Driver, DriverState};
use crate::cache::inflight::{InflightPiece, PieceSubscription};
use crate::cache::narrow;
use crate::cache::pieces::PieceLookup;
use crate::cache::store::Pin;
use crate::origin::Origin;
use crate::origin::error::UpstreamError;
use crate::tasks::abandoned;
use crate::upstream::Call;
use crate::upstream::refusal::Revocation;

/// Interval between checks for a size from a peer.
const SIZE_POLL: Duration = Duration::from_millis(20);

/// What a probe does if the registry states no size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WithoutSize {
    Fail,
    ReadAll,
    /// Pieces are in flight, and may bring it.
    AwaitPeers,
}

/// The reader of a caller that is not authorized yet.
struct EarlyReader<'d> {
    driver: &'d Arc<Driver>,
    id: ReaderId,
    object: Object,
    /// Pieces that a read claimed for it, which keep it alive.
    claimed: Vec<Arc<InflightPiece>>,
}

impl EarlyReader<'_> {
    fn take_begun(&self, piece: u64) -> Option<(u64, PieceSubscription)> {
        let mut state = self.driver.state();
        state
            .readers
            .get_mut(&self.id)?
            .begun
            .extract_if(.., |(number, _)| *number == piece)
            .last()
    }
}

impl Drop for EarlyReader<'_> {
    fn drop(&mut self) {
        let mut state = self.driver.state();
        let object = self.object;
        state.readers.entry(self.id).and_modify(|reader| {
            reader.verdict = None;
            reader.is_early = false;
            reader.begun = Default::default();
        });
        if !state.has_early_reader(object) {
            let lost = state
                .take_early(object)
                .into_iter()
                .map(|(piece, _)| Event::Lost { object, piece });
            self.driver.feed_all(&mut state, lost);
        }
        if self.claimed.is_empty() {
            self.driver.remove_reader(&mut state, self.id);
        } else {
            self.driver
                .remove_reader_when_unsubscribed(self.id, std::mem::take(&mut self.claimed));
        }
    }
}

impl Driver {
    /// Passes `event`, the end of a request to the origin, to the scheduler. If a registry has refused the request,
    /// this also revokes those of the caller's cached grants that the refusal covers.
    pub(super) fn feed_and_revoke_grants(
        &self,
        state: &mut DriverState,
        context: &FetchContext,
        error: Option<&Arc<UpstreamError>>,
        event: Event,
    ) {
        let FetchContext { access, credential, .. } = context;
        let is_registry = matches!(Origin::parse(&access.origin), Origin::Registry { .. });
        let Some(error) = error.filter(|_| is_registry) else {
            return self.feed_all(state, [event]);
        };

        // A read whose caller has left is sent without its token, so a refusal of it says nothing about that caller.
        let is_callers = access.caller.is_some() == credential.authorization.is_some();
        let revocation = if is_callers {
            Revocation::of(error, credential.authorization.as_ref())
        } else {
            Revocation::Nothing
        };
        let now = self.now();
        revocation.apply(state.scheduler.auth_cache(), access, None, now);

        // The scheduler drops the grant at any refusal, so that it stops reading. A grant that was not revoked above is
        // put back, because it may still serve in an outage.
        let spared = state.scheduler.auth_cache().copy(access, now);
        self.feed_all(state, [event]);
        if let Some(grant) = spared {
            state.scheduler.auth_cache().put_back(grant, now);
        }
    }
}

/// Finds out whether callers may read blobs.
#[derive(Debug, Clone)]
pub(crate) struct Authorizer {
    pub driver: Arc<Driver>,
}

impl Authorizer {
    /// Returns the size of a blob if the caller may read it, and those pieces of the bytes `first` that are in flight
    /// by then.
    pub(crate) async fn authorize(
        &self,
        context: &Arc<FetchContext>,
        first: Option<Range<u64>>,
    ) -> Result<(u64, PieceSubscriptions), Arc<UpstreamError>> {
        let _wait = Stopwatch::start(&self.driver.metrics.waits.access, context);
        // A request that came through a mirror must not share a check that may be waiting for that mirror.
        let first = first.filter(|_| !context.no_peer && !self.driver.may_deadlock(context));
        if first.is_some() && context.whole && self.driver.start_gate.holds(context) {
            match self.probe(context, WithoutSize::Fail).await {
                // Each node of a forming cluster would read the whole blob to learn its size.
                Err(error) if matches!(*error, UpstreamError::Unsized { .. }) => self.driver.start_gate.opened().await,
                probed => return Ok((probed?, PieceSubscriptions::new())),
            }
        }
        if let Some(first) = first
            && !self.driver.start_gate.holds(context)
            && let Some(granted) = self.authorize_reading(context, &first).await?
        {
            return Ok(granted);
        }
        Ok((
            self.probe(context, WithoutSize::ReadAll).await?,
            PieceSubscriptions::new(),
        ))
    }

    /// Authorizes a caller by reading the bytes `first`. Returns the size of the blob and the pieces in flight, or
    /// `None` if the registry still has to state the size.
    async fn authorize_reading(
        &self,
        context: &Arc<FetchContext>,
        first: &Range<u64>,
    ) -> Result<Option<(u64, PieceSubscriptions)>, Arc<UpstreamError>> {
        // An early reader starts the download before its caller is authorized, and is told the verdict.
        let object = context.access.object;
        let pin = self.driver.store.pin_if_awake(&context.digest());
        let (pieces, part) = self.first_pieces(context, first, pin.as_ref());
        let mut reader = LocalReader::new(context, pieces.clone(), part);
        let (sender, verdict) = oneshot::channel();
        reader.verdict = Some(sender);
        reader.is_early = true;
        let group = reader.group.clone();
        let (id, event) = self.driver.state().add_reader(reader, pin.as_ref());
        drop(pin);
        let mut early = EarlyReader {
            driver: &self.driver,
            id,
            object,
            claimed: Vec::new(),
        };
        self.driver.feed(event);
        verdict.await.expect("the sender lives as long as `early`")?;

        let mut state = self.driver.state();
        // Only the registry can say that a range is beyond the end, so a size that a peer claims does not do for that.
        let is_usable = |size: &u64| !(reaches_past_end(first, *size) && state.scheduler.size_is_claimed(&object));
        let Some(size) = state.scheduler.known_size(&object).filter(is_usable) else {
            return Ok(None);
        };
        // The known size may be from the answer to another caller.
        let grant = state.scheduler.auth_cache().lookup(&context.access, self.driver.now());
        if matches!(grant, Authorization::Fresh(Some(granted)) if granted != size) {
            return Ok(None);
        }

        // Pinning fails only if the blob is cached with another size and is in use.
        let Some(pin) = self.driver.store.pin(object.0, size) else {
            return Ok(Some((size, PieceSubscriptions::new())));
        };
        // Pieces that came from peers before the size was known have waited in memory, and can be stored now.
        for (piece, arrived) in state.take_early(object) {
            self.driver.storer().keep_arrived(&mut state, &pin, piece, arrived);
        }
        // This passes on the events that storing those pieces has queued.
        self.driver.feed_all(&mut state, []);
        drop(state);

        // The caller subscribes to each piece: one that a read has begun for it, a new fetch, or another caller's.
        let mut subscriptions = PieceSubscriptions::new();
        for piece in pieces.clone() {
            if subscriptions.last().is_some_and(|(last, _)| *last >= piece) {
                continue;
            }
            if let Some(begun) = early.take_begun(piece) {
                subscriptions.push(begun);
                continue;
            }
            let launched = self.driver.launch(&pin, context, piece..pieces.end, None);
            match pin.look(piece) {
                PieceLookup::Inflight(subscription) if launched.is_empty() => subscriptions.push((piece, subscription)),
                // A read may have begun and finished the piece since the check above.
                _ if launched.is_empty() => subscriptions.extend(early.take_begun(piece)),
                _ => subscriptions.extend(launched),
            }
        }

        // The early reader must live on for as long as the pieces that were claimed in its name have subscribers.
        let inflight = subscriptions.iter().map(|(_, subscription)| subscription.piece.clone());
        early.claimed = inflight.filter(|piece| Arc::ptr_eq(&piece.group, &group)).collect();
        // They count toward the read-ahead budget that all callers share, unless this one verifies them, like nydusd.
        self.driver.state().piece_budget.add(context, early.claimed.iter());
        Ok(Some((size, subscriptions)))
    }

    /// Returns the absent pieces that one request brings for the bytes `first`, and the part to read first if that is
    /// out of order.
    fn first_pieces(
        &self,
        context: &FetchContext,
        first: &Range<u64>,
        pin: Option<&Pin>,
    ) -> (Range<u64>, Option<Range<u64>>) {
        let start = first.start / PIECE;
        let end = first.end.min(pin.map_or(u64::MAX, |pin| pin.size())).div_ceil(PIECE);
        let has_peers = self.driver.state().scheduler.has_peers();
        let end = end.min(match has_peers {
            // Nothing is fetched early beyond the largest blob, or for a caller that needs verified pieces: each node
            // would read those from the registry.
            _ if start >= MAX_PIECES.into() || (self.driver.peers.wants_proof() && !context.verifies) => {
                return (0..0, None);
            }
            false => start + u64::from(MAX_READ_PIECES),
            // Peers refuse a request that reaches beyond the end.
            true if end > MAX_PIECES.into() => start + 1,
            // A request to a peer covers only one group of pieces.
            true => (start + 1).next_multiple_of(GROUP.into()),
        });
        // All callers share a memory budget for read-ahead, but each may fetch one piece.
        let end = end.min(start + self.driver.state().room_ahead(context).max(1));

        let is_absent = |piece: &u64| pin.is_none_or(|pin| matches!(pin.look(*piece), PieceLookup::Absent));
        let Some(start) = (start..end).find(is_absent) else {
            return (0..0, None);
        };
        let extent = pin.map_or(start * PIECE..(start + 1) * PIECE, |pin| pin.extent(start));
        let part = self.driver.sparse_part(context, first, extent);
        // A piece that is read out of order is requested alone. Otherwise the run ends where a piece is not absent.
        (
            start
                ..(start + 1..end)
                    .find(|piece| part.is_some() || !is_absent(piece))
                    .unwrap_or(end),
            part,
        )
    }

    /// Carries out [`Command::Check`](nydus_scheduler::Command::Check).
    pub(crate) async fn check(self, access: Access) {
        loop {
            let (context, read) = {
                let state = self.driver.state();
                let waits = |reader: &&LocalReader| reader.verdict.is_some() && reader.context.access == access;
                let Some(reader) = state.readers.values().find(waits) else {
                    return;
                };
                (
                    reader.context.clone(),
                    state.reads.values().find_map(|read| read.pending_verdict(&access)),
                )
            };
            match read {
                Some(answered) => answered.cancelled().await,
                // The readers get the result from the scheduler.
                None => return drop(self.probe(&context, WithoutSize::AwaitPeers).await),
            }
        }
    }

    /// Asks the upstreams whether the caller may read the blob, returns its size, and reports both to the scheduler.
    /// `without_size` says what to do if the registry grants access but states no size.
    async fn probe(&self, context: &FetchContext, without_size: WithoutSize) -> Result<u64, Arc<UpstreamError>> {
        let access = context.access.clone();
        let object = context.access.object;
        let is_unrefuted = |pin: &Pin| pin.proved() || pin.mismatches.load(Ordering::SeqCst) == 0;
        let cached = self
            .driver
            .store
            .pin_if_awake(&object.0)
            .filter(is_unrefuted)
            .map(|pin| pin.size());
        // The cached size stands in for one that the registry omits, unless it is only a peer's claim.
        let size = cached.filter(|_| !self.driver.state().scheduler.size_is_claimed(&object));
        // A registry that ignores ranges may reveal the size only by sending the whole blob. This node accepts that
        // download at once only if no peer has the blob or is in charge of downloading it.
        let takes_all = without_size != WithoutSize::Fail && self.driver.state().scheduler.takes_unranged(object);
        let call = Call {
            size,
            takes_all,
            authorizes: true,
            ..context.call()
        };
        let mut probed = self.driver.upstreams.probe().size(&call, context.no_peer).await;

        if matches!(probed, Err(UpstreamError::Unsized { .. })) && !takes_all {
            if without_size == WithoutSize::Fail {
                return probed.map_err(Arc::new);
            }
            // The registry has granted access, so a size from a peer saves the download.
            if without_size == WithoutSize::AwaitPeers
                && let Some(size) = self.size_from_peers(object).await
            {
                self.driver.feed(Event::Checked {
                    access,
                    verdict: Verdict::Granted,
                });
                return Ok(size);
            }
            // As a last resort, this node downloads the whole blob to count its bytes.
            let whole = Call {
                takes_all: true,
                ..call
            };
            probed = self.driver.upstreams.probe().size(&whole, context.no_peer).await;
        }

        // The size must be within the limit for blobs, and equal that of a cached copy that has matched its digest.
        let probed = probed.and_then(|size| check_size_limit(size, context.registry()));
        let probed = probed
            .and_then(|size| self.driver.agreed_size(object, size, context.registry()))
            .map_err(Arc::new);
        self.report_probe(context, access, &probed);
        probed
    }

    /// Tells the scheduler the size and the verdict that a probe has found.
    fn report_probe(&self, context: &FetchContext, access: Access, probed: &Result<u64, Arc<UpstreamError>>) {
        let object = access.object;
        let mut state = self.driver.state();
        let verdict = match probed {
            Ok(size) => {
                state.events.push_back(Event::Sized { object, size: *size });
                Verdict::Granted
            }
            Err(error) => {
                state.note_error(&access, error);
                if error.is_refusal() {
                    Verdict::Denied
                } else {
                    Verdict::Unknown
                }
            }
        };
        let event = Event::Checked { access, verdict };
        self.driver
            .feed_and_revoke_grants(&mut state, context, probed.as_ref().err(), event);
    }

    /// None if pieces come without a size, or the readers have left.
    async fn size_from_peers(&self, object: Object) -> Option<u64> {
        let end = Instant::now() + self.driver.upstreams.whole_blob();
        self.driver.feed(Event::SizeUnknown { object });
        while !self.driver.peers.wants_proof() && Instant::now() < end {
            {
                let state = self.driver.state();
                let size = state.scheduler.undoubted_size(&object);
                if size.is_some()
                    || state.early.keys().any(|(digest, _)| *digest == object.0)
                    || !state.has_early_reader(object)
                {
                    return size;
                }
            }
            tokio::time::sleep(SIZE_POLL).await;
        }
        None
    }

    /// Runs an authorization check that outlives its callers. It may read a whole body to learn the size.
    pub(crate) async fn check_in_background(self, object: Object, check: impl Future) {
        tokio::select! {
            _ = check => {}
            () = abandoned(self.driver.upstreams.abandon_after, || self.driver.state().has_early_reader(object)) => {
                self.driver.upstreams.give_up(&object.0);
            }
        }
    }
}

/// Whether `wanted` names bytes past the end of a body of `size` bytes.
fn reaches_past_end(wanted: &Range<u64>, size: u64) -> bool {
    wanted.start >= size || (size + 1..ENDLESS).contains(&wanted.end)
}

/// Refuses a blob with more pieces than can be numbered.
pub(super) fn check_size_limit(size: u64, by: &str) -> Result<u64, UpstreamError> {
    let reason = || format!("a blob of {size} bytes exceeds the limit of 1 TiB; read it without the mirror");
    narrow(size.div_ceil(PIECE))
        .map(|_| size)
        .ok_or_else(|| UpstreamError::invalid(by, reason()))
}
