//! The one reader of registries and mirrors: carries out a [`ReadRequest`]. The scheduler decides what follows a
//! failure.

use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::StatusCode;
use nydus_host::sync::lock;
use nydus_host::window::Bounds;
use nydus_registry::http::{Bulk, Contact, HttpError};
use nydus_registry::registry::head::{content_range, length, no_blob};
use nydus_scheduler::grid::{GROUP, PIECE};
use nydus_scheduler::port::{ReadEnd, ReadRequest, Upstream};
use nydus_scheduler::protocol::Sum;
use nydus_scheduler::{Access, Event, Object};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

use super::authorize::check_size_limit;
use super::congestion::Arrival;
use super::context::FetchContext;
use super::filling::Fill;
use super::inflight::{Entry, Owner};
use super::peer_requests::STEP_TIME;
use super::sparse::read_sparse;
use super::storing::READERS_FIRST;
use super::stragglers::{Step, StepTimer};
use super::{Driver, DriverState, reach};
use crate::cache::holds::Hold;
use crate::cache::inflight::{FetchGroup, InflightPiece, PieceSubscription};
use crate::cache::pieces::{PieceLookup, PieceSource};
use crate::cache::store::Pin;
use crate::origin::Origin;
use crate::origin::error::UpstreamError;
use crate::upstream::{Answer, Call};

/// Progress is reported to the scheduler after this many bytes.
const STEP: u64 = 64 << 10;

/// The driver's record of a running read.
#[derive(Debug)]
pub(crate) struct Read {
    pub task: AbortHandle,
    /// Its `pieces` are those that are still to come.
    request: ReadRequest,
    /// Cancelled when its headers are accepted, or it ends.
    answered: CancellationToken,
}

impl Read {
    pub(crate) fn object(&self) -> Object {
        self.request.object
    }

    pub(super) fn covers(&self, object: Object, piece: u32) -> bool {
        self.request.object == object && self.request.pieces.contains(&piece)
    }

    /// Returns what to wait for if this read is about to authorize `access`.
    pub(super) fn pending_verdict(&self, access: &Access) -> Option<CancellationToken> {
        (self.request.authorizes && !self.answered.is_cancelled() && self.request.access() == *access)
            .then(|| self.answered.clone())
    }
}

/// The task of a read.
pub(super) struct Transfer {
    pub driver: Arc<Driver>,
    pub context: FetchContext,
    pub request: ReadRequest,
    /// The beginning of the first piece, from an earlier read.
    prefix: Vec<Bytes>,
    /// When the scheduler was last told of its bytes.
    reported: Mutex<Instant>,
    answered: CancellationToken,
}

/// The body of an answer, and the offset in the blob of its next byte.
pub(crate) struct Body {
    pub at: u64,
    answer: Answer,
    buffered: Bytes,
}

/// Starts the task that reads pieces from a registry or a mirror, or tells the scheduler at once that it has failed.
pub(crate) fn read(driver: &Arc<Driver>, state: &mut DriverState, request: ReadRequest) {
    let id = request.reading;
    let access = request.access();
    let piece = request.pieces.start;
    // Mirrors serve only the blobs of registries, and one that has just been unreachable is skipped.
    let has_mirrors = matches!(Origin::parse(&access.origin), Origin::Registry { .. });
    let is_reachable = request.upstream == Upstream::Registry
        || has_mirrors
            && driver
                .upstreams
                .links()
                .reachable_mirrors()
                .any(|mirror| mirror == request.upstream);
    // A peer may have named an origin that must not supply this object.
    let is_permitted = driver.scopes.permits(&access.origin, access.object);
    let Some(mut context) = FetchContext::new(access.clone()).filter(|_| is_reachable && is_permitted) else {
        return state.events.push_back(Event::ReadEnded {
            reading: id,
            end: ReadEnd::Failed,
        });
    };

    // The context takes the credential, the hops, `whole` and `verifies` from the local readers of the first piece.
    // `first` is the byte range that one of them wants before the rest of that piece.
    let first = inherit_from_readers(state, &request, &mut context);
    context.is_for_peers = state.scheduler.keeps_peers_waiting(id, driver.now())
        && !state.readers.values().any(|reader| reader.wants(access.object, piece));
    // A peer does not say how long its caller waits, so such a read gets the longer timeout of a whole blob.
    context.whole |= context.is_for_peers;
    tracing::debug!(
        digest = %access.object.0,
        pieces = ?request.pieces,
        upstream = ?request.upstream,
        "reading upstream"
    );

    // An interrupted piece resumes after the bytes that it already has.
    let resumed = state
        .inflight
        .get_mut((access.object.0, piece))
        .map(|entry| entry.claim.inflight());
    let resumed = resumed.filter(|piece| request.offset > 0 && piece.missing() > 0);
    let prefix = resumed.map(|piece| piece.segments()).unwrap_or_default();
    // This token stops nothing. It wakes the callers that wait for this read's answer to authorize them.
    let answered = CancellationToken::new();
    // Only a single piece without earlier bytes can be read out of order.
    let first = first.filter(|_| request.pieces.len() == 1 && prefix.is_empty());
    // A bulk read may have to wait for a new connection, which the first bytes of a blob and the single pieces of a
    // starting container must not.
    let is_long = request.pieces.len() >= GROUP as usize && piece > 0;
    context.is_bulk = is_long || (state.scheduler.is_bulk(access.object) && first.is_none());

    let transfer = Transfer {
        driver: driver.clone(),
        context,
        request: request.clone(),
        prefix,
        reported: Mutex::new(Instant::now()),
        answered: answered.clone(),
    };
    let read = Read {
        task: driver.tasks.spawn(transfer.run(first)),
        request,
        answered,
    };
    state.reads.insert(id, read);
}

/// Gives `context` the credential of its caller, and the hops and flags of the local readers that want the first piece.
/// Returns the bytes that one of them wants first.
fn inherit_from_readers(
    state: &mut DriverState,
    request: &ReadRequest,
    context: &mut FetchContext,
) -> Option<Range<u64>> {
    let access = request.access();
    let piece = request.pieces.start;
    let mut first = None;
    for reader in state.readers.values_mut() {
        let theirs = &reader.context;
        // A token goes only to the repository that its caller named.
        if theirs.access == access && (access.caller.is_some() || reader.wants(access.object, piece)) {
            context.key = theirs.key;
            context.credential = theirs.credential.clone();
            context.revalidates |= theirs.revalidates;
            context.is_containerd |= theirs.is_containerd;
        }
        if !reader.wants(access.object, piece) {
            continue;
        }
        // The hops are the mirrors that a request has passed. They are sent on, so that a loop is detected.
        if theirs.hops.len() > context.hops.len() {
            context.hops.clone_from(&theirs.hops);
        }
        context.whole |= theirs.whole;
        context.verifies |= theirs.verifies;
        // Only the registry is read out of order. The range is taken, so that a retry reads the piece in order.
        first = first.or(reader.first.take_if(|_| request.upstream == Upstream::Registry));
    }
    first
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.answered.cancel();
    }
}

impl Transfer {
    /// Reads from the upstream, and tells the scheduler how the read has ended.
    async fn run(self, first: Option<Range<u64>>) {
        let reading = async {
            // The bytes `first` are read before the rest of their piece only if there is memory for an incomplete one.
            match first.and_then(|first| Some((first, self.driver.remainders.reserve()?))) {
                Some((first, memory)) => read_sparse(&self, first, memory).await,
                None if self.context.is_bulk => {
                    // A long read without an adaptive window cannot slow down, so it goes first after a refusal.
                    let has_window = self.driver.state().scheduler.is_bulk(self.request.object);
                    let bulk = if has_window { Bulk::default() } else { Bulk::fixed() };
                    bulk.of(self.read_in_order()).await
                }
                None => self.read_in_order().await,
            }
        };

        // While the read is silent and peers wait, `watch` tests whether the host takes connections at all.
        let contact = Contact::default();
        let outcome = tokio::select! {
            outcome = contact.of(Box::pin(reading)) => outcome,
            never = reach::watch(&self, &contact) => match never {},
        };
        let cannot_connect = self.request.upstream == Upstream::Registry
            && matches!(
                outcome,
                Err(UpstreamError::Unreachable {
                    source: HttpError::Connect { .. } | HttpError::Untrusted { .. },
                    ..
                })
            );

        let mut state = self.driver.state();
        let id = self.request.reading;
        let mut of_origin = None;
        let end = outcome.unwrap_or_else(|error| {
            tracing::debug!(%error, path = self.context.path, "upstream read failed");
            // A 403 that may only limit concurrent requests must not count as a denial of access.
            if self.is_surplus(&state, &error) {
                return ReadEnd::Failed;
            }
            let end = read_end(&error);
            // Only the origin's errors reach callers and affect their grants. A mirror's do not.
            if self.request.upstream == Upstream::Registry {
                let error = Arc::new(error);
                // A 401 or 403 ends the responses that use this credential, so that their callers can renew it.
                self.driver.expiries.note(&self.context.access, &error);
                state.note_error(&self.context.access, &error);
                of_origin = Some(error);
            }
            end
        });

        state.reads.remove(&id);
        let event = Event::ReadEnded { reading: id, end };
        self.driver
            .feed_and_revoke_grants(&mut state, &self.context, of_origin.as_ref(), event);
        // Unfinished pieces pass to other reads that bring them too, if there are any.
        state.release(Owner::Read(id));
        drop(state);

        // Peers then read the registry in place of this node.
        if cannot_connect {
            self.driver
                .with_scheduler(|scheduler, now| scheduler.cannot_connect(now, &self.request.origin));
        }
    }

    /// Whether the error may only mean that too many reads of the blob are open. Some servers limit concurrent
    /// requests with 403. If access is really denied, the oldest read gets that status too.
    fn is_surplus(&self, state: &DriverState, error: &UpstreamError) -> bool {
        let is_forbidden = error.is_refused_with(StatusCode::FORBIDDEN);
        let has_older_read = || {
            state
                .reads
                .iter()
                .any(|(other, read)| *other < self.request.reading && read.object() == self.request.object)
        };
        is_forbidden && self.context.is_bulk && !self.request.authorizes && has_older_read()
    }

    /// Reads the pieces of the request front to back, and delivers their bytes to the waiting readers as they arrive.
    async fn read_in_order(&self) -> Result<ReadEnd, UpstreamError> {
        // While nydusd (the caller that `verifies`) waits, partly read pieces are not completed in the background.
        let _urgent = self.context.verifies.then(|| self.driver.remainders.hold_back());
        let pieces = &self.request.pieces;
        // `prefix` is what an interrupted read has already received of the first piece.
        let resumed = self.prefix.iter().map(|bytes| bytes.len() as u64).sum::<u64>();
        let range = u64::from(pieces.start) * PIECE + resumed..u64::from(pieces.end) * PIECE;

        // Some of the many requests for a large blob meet a slow server. The timer has those repeated.
        let is_large = self.request.size.is_some_and(|size| size > Bounds::MIRROR.least);
        let may_repeat = is_large && self.request.upstream == Upstream::Registry;
        let mut timer = self.driver.usual_times.timer(may_repeat.then_some(self.request.object));
        let Some((pin, mut body)) = self.open_in_time(range.clone(), &mut timer).await? else {
            return Ok(ReadEnd::RangesIgnored);
        };

        let mut may_reconnect = self.context.whole && self.request.upstream == Upstream::Registry;
        for piece in pieces.clone().take_while(|piece| u64::from(*piece) < pin.pieces()) {
            let extent = pin.extent(piece.into());
            let mut hash = blake3::Hasher::new();
            let prefix = if piece == pieces.start { &self.prefix[..] } else { &[] };
            // Waiting for room in the write queue keeps a slow disk from filling the memory.
            self.driver.writes.room().await;
            // This read becomes the piece's only writer, so that the stored bytes are those that it hashes.
            self.take_over(&pin, piece, prefix).await;
            for bytes in prefix.iter() {
                hash.update(bytes);
            }

            let start = body.at;
            let arrival = Arrival::begin(self.request.object, piece);
            let mut _expected = None;
            timer.begin();
            while body.at < extent.end {
                let at = body.at;
                let Some(next) = timer.limit(Step::Piece, self.next(&mut body, extent.end)).await else {
                    // The piece has exceeded its time limit, so the rest is requested again.
                    drop(body);
                    let Some((_, rest)) = self.open_in_time(at..range.end, &mut timer).await? else {
                        return Ok(ReadEnd::RangesIgnored);
                    };
                    body = rest;
                    timer.begin();
                    continue;
                };
                let bytes = match next {
                    // A stalled body is requested once more while peers are being served. A failure would break those
                    // uploads off, and their receivers would read the same registry.
                    Err(error @ UpstreamError::Silent { .. })
                        if may_reconnect && at > range.start && !self.driver.state().uploads.is_empty() =>
                    {
                        may_reconnect = false;
                        (_, body) = self.open(at..range.end, Some(pin.size())).await?.ok_or(error)?;
                        continue;
                    }
                    next => next?,
                };

                if body.at == extent.end {
                    timer.end(Step::Piece);
                    // Readers are about to have the whole piece, so this guard makes a shutdown wait for its write.
                    _expected = Some(self.driver.writes.hold_off_finish().await);
                }
                self.deliver(piece, at - extent.start, bytes.clone(), at == start);
                if body.at == extent.end {
                    // Hashing and signing the piece would delay the delivery of its last bytes.
                    self.let_readers_go_first(at == start).await;
                } else {
                    // A very slow piece pauses read-ahead if a container waits for it, or may be given up if no one
                    // does.
                    arrival.give_up_if_crawling(&self.driver, body.at - extent.start);
                }
                hash.update(&bytes);
            }
            self.complete(piece, hash.finalize().into());
        }
        Ok(ReadEnd::Finished)
    }

    /// Like [`Self::open`], and repeats a request that takes much longer than the others.
    async fn open_in_time(
        &self,
        range: Range<u64>,
        timer: &mut StepTimer<'_>,
    ) -> Result<Option<(Pin, Body)>, UpstreamError> {
        loop {
            timer.begin();
            let opening = Box::pin(self.open(range.clone(), self.request.size));
            let Some(opened) = timer.limit(Step::Headers, opening).await.transpose()? else {
                continue;
            };
            if opened.as_ref().is_some_and(|(_, body)| body.answer.is_ranged()) {
                timer.end(Step::Headers);
            } else {
                timer.disable();
            }
            return Ok(opened);
        }
    }

    /// Requests a range of a blob whose size may be `known`, checks the headers, and returns the cache entry and the
    /// body. Returns `None` if the registry sends the whole blob instead, and a peer is in charge of that download.
    pub(crate) async fn open(
        &self,
        range: Range<u64>,
        known: Option<u64>,
    ) -> Result<Option<(Pin, Body)>, UpstreamError> {
        let driver = &self.driver;
        let &ReadRequest {
            upstream, object, all, ..
        } = &self.request;
        let range = range.start..range.end.min(known.unwrap_or(u64::MAX));
        // Only the first response of a read serves as the caller's authorization check.
        let authorizes = self.request.authorizes && !self.answered.is_cancelled();
        let call = Call {
            range: Some(range.clone()),
            takes_all: all,
            size: known,
            authorizes,
            ..self.context.call()
        };
        let answer = driver
            .upstreams
            .in_time(upstream, &call, driver.upstreams.send(upstream, &call))
            .await?;

        if let Some(reason) = no_blob(&answer.headers) {
            return Err(self.invalid(format!("answers a range {reason}")));
        }
        if answer.ignores_range(&range) {
            tracing::debug!(digest = %object.0, "range ignored; leaving the blob to its keeper");
            if let Some(size) = length(&answer.headers) {
                // The body stays unread, but the scheduler learns the size and that the request was accepted.
                self.accept(Some(check_size_limit(size, call.registry)?));
            }
            return Ok(None);
        }

        let stated = match (answer.status, content_range(&answer.headers)) {
            (StatusCode::PARTIAL_CONTENT, Some((got, total))) if got.start == range.start => total,
            (StatusCode::OK, _) => length(&answer.headers),
            (status, got) => return Err(self.invalid(format!("answers the range {range:?} with {status}, {got:?}"))),
        };
        let stated = stated.map(|size| check_size_limit(size, call.registry)).transpose()?;
        let is_trusted = upstream == Upstream::Registry
            || driver
                .upstreams
                .links()
                .reachable_trusted_mirrors()
                .any(|mirror| mirror == upstream);
        // The word of a trusted upstream replaces a size that only a peer has claimed, even if this read fails below.
        if let Some(size) = stated.filter(|_| is_trusted && driver.state().scheduler.size_is_claimed(&object)) {
            driver.feed(Event::Sized { object, size });
        }

        let size = stated
            .or(known)
            .filter(|size| known.is_none_or(|known| known == *size) && range.start < *size);
        let pin = size.and_then(|size| driver.store.pin(object.0, size));
        let pin =
            pin.ok_or_else(|| self.invalid(format!("size mismatch: states {stated:?} bytes, expected {known:?}")))?;
        // This reports the answer to the scheduler, and wakes the callers that wait for it to authorize them.
        self.accept(stated.filter(|_| is_trusted));
        // The upstream ignores ranges and is sending all of the blob, which is cached so that it is downloaded once.
        if answer.brings_all() {
            self.cache_spooled(&pin);
        }
        let body = Body {
            at: range.start,
            answer,
            buffered: Bytes::new(),
        };
        Ok(Some((pin, body)))
    }

    fn accept(&self, size: Option<u64>) {
        let ReadRequest { object, reading, .. } = self.request;
        let sized = size.map(|size| Event::Sized { object, size });
        let events = sized.into_iter().chain([Event::ReadAccepted { reading }]);
        self.driver.feed_all(&mut self.driver.state(), events);
        self.answered.cancel();
    }

    /// The spool of a blob that was sent whole is short-lived, so all of it goes into the cache if it fits.
    fn cache_spooled(&self, pin: &Pin) {
        if self.request.upstream == Upstream::Registry {
            self.driver.feed(Event::RangesIgnored {
                object: self.request.object,
            });
        }
        let context = Arc::new(FetchContext {
            hops: Vec::new(),
            verifies: true,
            whole: true,
            is_containerd: false,
            ..self.context.clone()
        });
        let driver = self.driver.clone();
        let pin = pin.clone();
        // Its readers see their own failures.
        self.driver.tasks.spawn(async move {
            drop(
                driver
                    .filler()
                    .fill_range(&pin, &context, 0..pin.pieces(), Fill::Background, || true)
                    .await,
            );
        });
    }

    pub(crate) fn invalid(&self, reason: String) -> UpstreamError {
        let links = self.driver.upstreams.links();
        UpstreamError::invalid(links.name(self.request.upstream, self.context.registry()), reason)
    }

    /// Returns the next bytes before the offset `end`.
    pub(crate) async fn next(&self, body: &mut Body, end: u64) -> Result<Bytes, UpstreamError> {
        while body.buffered.is_empty() {
            let next = self.driver.upstreams.next(&mut body.answer).await?;
            body.buffered = next.ok_or_else(|| self.invalid("ended the body early".into()))?;
            self.driver.limits.source.take(body.buffered.len() as u64).await;
        }
        let bytes = body
            .buffered
            .split_to(body.buffered.len().min((end - body.at) as usize));
        body.at += bytes.len() as u64;
        Ok(bytes)
    }

    /// Makes this read the only writer of a piece, which starts again with the bytes `prefix`. Returns `None` if the
    /// piece is cached, a later read writes it, or this read was stopped.
    pub(crate) async fn take_over(&self, pin: &Pin, piece: u32, prefix: &[Bytes]) -> Option<Arc<InflightPiece>> {
        let id = self.request.reading;
        let key = (pin.digest(), piece);
        // A copy that is on its way to the disk must get there before the piece can be claimed.
        while let Some(mut being_stored) = self.claim(pin, piece) {
            being_stored.finished().await;
        }

        let state = &mut *self.driver.state();
        let is_free = |entry: &&mut Entry| {
            entry
                .writer
                .is_none_or(|other| other < id || !state.reads.contains_key(&other))
        };
        let entry = state
            .inflight
            .get_mut(key)
            .filter(is_free)
            .filter(|_| state.reads.contains_key(&id))?;

        // A resumed piece keeps its earlier source, because not all of its bytes are the registry's.
        entry.source = match self.request.upstream {
            Upstream::Mirror(index) => PieceSource::Mirror(index),
            Upstream::Registry if prefix.is_empty() => PieceSource::Registry,
            Upstream::Registry => entry.source,
        };
        entry.writer = Some(id);
        // This releases the memory permits of the earlier writer.
        entry.permits = Vec::new();
        entry.claim.inflight().restart(prefix);
        // The signed hash of an earlier copy need not fit the new bytes.
        self.driver.attestations.forget(&key.0, piece);
        Some(entry.claim.inflight().clone())
    }

    /// Registers a piece as in flight, unless it is already. If an earlier copy is still being stored, this returns a
    /// subscription to that copy, and has to be called again when that has ended.
    fn claim(&self, pin: &Pin, piece: u32) -> Option<PieceSubscription> {
        let mut state = self.driver.state();
        let object = self.request.object;
        let number = u64::from(piece);
        // A stopped read runs on until its next wait, and nothing would release its claim.
        if !state.reads.contains_key(&self.request.reading) || state.inflight.get_mut((object.0, piece)).is_some() {
            return None;
        }
        match pin.look(number) {
            PieceLookup::Inflight(earlier) => return Some(earlier),
            // The scheduler downloads a cached piece if that copy has no attestation, so the copy is replaced.
            PieceLookup::Ready if state.scheduler.piece_state(&object, piece).is_some() => {
                pin.drop_piece(number);
            }
            PieceLookup::Ready | PieceLookup::Absent => {}
        }

        // An early reader still waits for its caller's authorization, so the piece is claimed in its name.
        let early = state
            .readers
            .iter_mut()
            .find(|(_, reader)| reader.is_early && reader.wants(object, piece));
        let (owner, group) = match &early {
            Some((id, reader)) => (Owner::Reader(**id), reader.group.clone()),
            None => (
                Owner::Read(self.request.reading),
                FetchGroup::new(self.context.key, false),
            ),
        };
        let (mut claims, mut subscriptions) = pin.blob().claim(number..number + 1, &group);
        let (claim, subscription) = claims.pop().zip(subscriptions.pop())?;
        // In a full cache the piece would otherwise be gone before that caller subscribes to it.
        if let Some((_, reader)) = early {
            reader
                .hold
                .get_or_insert_with(|| Hold::new(&pin.holds, reader.pieces.start.into()..reader.pieces.end.into()));
            reader.begun.push((number, subscription));
        }
        state.inflight.insert((object.0, piece), Entry::new(claim, owner));
        None
    }

    /// Changes a piece if this read still writes it, and passes the resulting event on.
    fn as_writer(&self, state: &mut DriverState, piece: u32, change: impl FnOnce(&mut Entry) -> Option<Event>) {
        let entry = state.inflight.get_mut((self.request.object.0, piece));
        let event = entry
            .filter(|entry| entry.writer == Some(self.request.reading))
            .and_then(change);
        self.driver.feed_all(state, event);
    }

    pub(crate) fn hold(&self, piece: u32, permit: Option<OwnedSemaphorePermit>) {
        self.as_writer(&mut self.driver.state(), piece, |entry| {
            entry.permits.extend(permit);
            None
        });
    }

    pub(super) fn deliver(&self, piece: u32, offset: u64, bytes: Bytes, are_first: bool) {
        self.as_writer(&mut self.driver.state(), piece, |entry| {
            let before = entry.claim.inflight().got();
            let got = before + bytes.len() as u64;
            entry.claim.inflight().insert(offset, bytes);
            let is_due = are_first || got / STEP > before / STEP || lock(&self.reported).elapsed() >= STEP_TIME;
            if is_due {
                *lock(&self.reported) = Instant::now();
            }
            is_due.then_some(Event::ReadBytes {
                reading: self.request.reading,
                piece,
                got: got as u32,
            })
        });
    }

    pub(crate) fn complete(&self, piece: u32, sum: Sum) {
        let mut state = self.driver.state();
        let reading = self.request.reading;
        state
            .reads
            .entry(reading)
            .and_modify(|read| read.request.pieces.start = piece + 1);
        self.as_writer(&mut state, piece, |entry| {
            entry.claim.inflight().set_sum(sum);
            Some(Event::ReadPiece { reading, piece, sum })
        });
    }

    /// Yields to the readers: hashing and signing a piece take longer than delivering its last bytes.
    async fn let_readers_go_first(&self, came_at_once: bool) {
        // A caller that slept until now wakes up on this processor, which the kernel expects to be free in a moment.
        if came_at_once && !self.driver.peers.wants_proof() && self.driver.state().uploads.is_empty() {
            tokio::time::sleep(READERS_FIRST).await;
        } else {
            tokio::task::yield_now().await;
        }
    }
}

/// Translates the failure of an upstream read for the scheduler.
fn read_end(error: &UpstreamError) -> ReadEnd {
    match error {
        UpstreamError::Refused { status, .. } if [401, 403, 404].contains(&status.as_u16()) => ReadEnd::Denied,
        // A peer that lists the registry then reads it itself.
        UpstreamError::Unlisted { .. } => ReadEnd::Denied,
        // A backoff would also hold up other accounts, and reads of the hub's CDN.
        UpstreamError::Limited { .. } => ReadEnd::Denied,
        UpstreamError::Busy { retry_after, .. } => ReadEnd::RateLimited(retry_after.unwrap_or(Duration::from_secs(1))),
        UpstreamError::Invalid { .. } | UpstreamError::Refused { .. } => ReadEnd::Invalid,
        UpstreamError::Silent { .. } => ReadEnd::TimedOut,
        _ => ReadEnd::Failed,
    }
}
